//! A tick visits only the partitions that have work.

use mizuya_store::resp::Reply;

use super::isolation::with_keys;
use crate::{cluster::Cluster, spec::ClusterSpec};

/// The writes arrive at all stages of a rest, and each replica is a few ticks late.
#[test]
fn a_partition_that_has_rested_waits_for_its_replica_and_expires_its_keys_like_a_busy_one() {
    let (mut cluster, [key, ..]) = with_keys(Cluster::healthy(ClusterSpec::THREE_NODES, 9));
    let state = |cluster: &Cluster| {
        cluster
            .nodes
            .processes()
            .map(|process| (process.node.epoch(), process.node.reports().totals().keys))
            .collect::<Vec<_>>()
    };
    let before = state(&cluster);
    for _ in 0..20 {
        cluster.run_for(1550);
        cluster.pause(1, 100);
        cluster.pause(2, 100);
        assert_eq!(cluster.ask(0, &format!("SET {key} value PX 200")), Reply::OK);
        cluster.run_for(300);
        assert_eq!(state(&cluster), before);
    }
}
