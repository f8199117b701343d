//! Real nodes on loopback addresses, for tests and benchmarks. The kit uses a node only as users do: through its
//! settings file, its ports and signals.
//!
//! ```no_run
//! use mizuya_testkit::Cluster;
//! use mizuya_settings::Settings;
//!
//! let mut cluster = Cluster::new(3).with(|settings| Settings { write_quorum: 2, ..settings }).started();
//! cluster.client(1).expect(&[("SET greeting hello", "+OK")]);
//! cluster.kill(1);
//! cluster.settled();
//! cluster.client(2).expect(&[("GET greeting", "$5 hello")]);
//! ```
//!
//! - [`Network`] has the addresses and secrets of one cluster, and queries the nodes that run there.
//! - [`Process`] is a running program, and [`Cluster`] starts, stops, kills and pauses one for each member.
//! - [`Client`] speaks RESP to a node or to a real [`Redis`], and [`workload`] reads and writes many keys.
//! - [`wait_until`] polls a state, and prints the last one if it times out.
//! - [`root`] has the faults and limits that need root.
//!
//! Every function blocks, and panics if it fails or takes longer than [`TIMEOUT`].

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod client;
mod cluster;
mod network;
mod process;
mod redis;
mod resp;
pub mod root;
mod wait;
pub mod workload;

pub use self::{
    client::Client,
    cluster::Cluster,
    network::{HASH_SEED, Network, channel, is_settled},
    process::{Process, node_after, node_program},
    redis::Redis,
    resp::{Answer, Reply, Words, frame, parse, split},
    wait::{TIMEOUT, block_on, try_wait_until, wait_until, wait_until_async, wait_within},
};
