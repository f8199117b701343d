//! The real failure detector, over lossy datagrams: a node that pauses for less than the suspicion time is not declared
//! down (rule T10, failure detection).

use std::ops::Range;

use mizuya_settings::Environment;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    cluster::Cluster,
    histories::play_suite,
    spec::{ClusterSpec, FaultModel},
    world::Trace,
};

const PAUSES_PER_HISTORY: usize = 6;

fn suspicion_time() -> u64 {
    Environment::Local.timing().suspicion.as_millis() as u64
}

/// Pauses nodes, sometimes concurrently, each for a number of milliseconds in `lengths`. Returns the trace if a node
/// was declared down.
fn pause_nodes(seed: u64, pauses: usize, lengths: &Range<u64>, trace: Trace) -> Option<String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let members = rng.random_range(3..=5);
    let spec = ClusterSpec { members, gossip: true, ..ClusterSpec::THREE_NODES };
    let mut cluster = Cluster::new(FaultModel::Unlimited, spec, rng, trace);
    // Encoding would slow down thousands of histories, and pauses add no kind of message.
    cluster.encodes_messages = false;
    if !cluster.run_until(30_000, Cluster::is_healthy) {
        return Some(format!("no cluster formed\n{}", cluster.trace()));
    }
    cluster.start_clients();
    for _ in 0..pauses {
        if let Some(host) = cluster.random_node() {
            let millis = cluster.world.rng.random_range(lengths.clone());
            cluster.pause(host, millis);
        }
        let between = cluster.world.rng.random_range(20..1200);
        cluster.run_for(between);
    }
    cluster.run_for(suspicion_time() * 3);
    cluster.run_until(3000, Cluster::is_healthy);
    // A node that was declared down either rejoins or restarts.
    let was_down = cluster.world.statistics.rejoins > 0 || cluster.world.statistics.starts > members as u64;
    let is_fine = cluster.world.violation.is_none() && cluster.is_healthy() && !was_down;
    (!is_fine).then(|| format!("{:?}\n{}", cluster.world.violation, cluster.trace()))
}

#[test]
fn no_history_declares_a_node_down_that_pauses_for_less_than_the_suspicion_time() {
    play_suite(250, |seed| {
        let failure = |trace| pause_nodes(seed, PAUSES_PER_HISTORY, &(1..suspicion_time()), trace);
        assert!(failure(Trace::default()).is_none(), "seed {seed}: {}", failure(Trace::recorded()).unwrap_or_default());
    });
}

#[test]
fn a_node_that_pauses_for_much_longer_is_declared_down() {
    for seed in 0..20 {
        assert!(
            pause_nodes(seed, 1, &(suspicion_time() * 5..suspicion_time() * 6), Trace::default()).is_some(),
            "{seed}"
        );
    }
}
