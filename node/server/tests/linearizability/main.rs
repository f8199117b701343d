//! A Jepsen-style test from outside: concurrent clients send pipelines, transactions, scripts and messages to real
//! nodes, which are paused and restarted meanwhile, and some clients close their sockets without reading. Porcupine
//! checks the histories against a model of each level of `isolation` (rule X11, levels). Redis is the control.
//!
//!     make linearizability
//!
//! [`request`] defines what clients send, [`round`] records one history, [`model`] says which orders a level allows,
//! and [`faults`] runs rounds under faults.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]

mod faults;
mod model;
mod request;
mod round;

use mizuya_settings::{Isolation, ReadFrom};

#[test]
fn redis_passes_the_model_of_one_redis() {
    model::check(&faults::record_redis(), Isolation::Strict);
}

#[test]
fn strict_passes_the_model_of_one_redis() {
    model::check(&faults::record_cluster(Isolation::Strict), Isolation::Strict);
}

#[test]
fn transactions_passes_its_own_model_and_not_that_of_one_redis() {
    let histories = faults::record_cluster(Isolation::Transactions);
    model::check(&histories, Isolation::Transactions);
    assert!(model::refutes_any(&histories, Isolation::Strict));
}

#[test]
fn auto_passes_its_own_model_and_not_that_of_transactions() {
    let histories = faults::record_cluster(Isolation::Auto);
    model::check(&histories, Isolation::Auto);
    assert!(model::refutes_any(&histories, Isolation::Transactions));
}

#[test]
fn reads_from_replicas_pass_the_same_models() {
    for (isolation, copies) in [(Isolation::Strict, 3), (Isolation::Strict, 2), (Isolation::Auto, 3)] {
        model::check(&faults::record_cluster_with(isolation, ReadFrom::Nearest, copies), isolation);
    }
}
