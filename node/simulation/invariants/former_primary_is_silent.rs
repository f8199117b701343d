//! Once a partition's new primary may serve, its former primaries no longer do (rule T2, commits; rule W7, leases).
//! They lack the newer writes, so their clients would read stale values.

use std::collections::BTreeMap;

use mizuya_cluster::topology::ClusterId;
use mizuya_store::{partition::Partition, version::PartitionEpoch};

use super::one_primary_per_epoch;
use crate::{
    nodes::Nodes,
    world::{PARTITIONS, Violation},
};

pub(crate) const NAME: &str = "former_primary_is_silent";

/// The highest epoch in which each partition has answered, by cluster and partition.
#[derive(Default)]
pub(super) struct AnsweredEpochs {
    highest: BTreeMap<(u128, usize), PartitionEpoch>,
}

impl AnsweredEpochs {
    /// Records that the primary of `epoch` answers a command, and checks that no later primary has answered before.
    pub(super) fn check(&mut self, cluster: ClusterId, partition: usize, epoch: PartitionEpoch) -> Option<Violation> {
        let highest = self.highest.entry((cluster.0, partition)).or_insert(epoch);
        let before = std::mem::replace(highest, epoch.max(*highest));
        (epoch < before).then(|| {
            let text = format!("partition {partition} answers in epoch {} after epoch {}", epoch.0, before.0);
            Violation::new(NAME, text)
        })
    }
}

/// Whether two members would answer commands for one partition now.
pub(crate) fn check(nodes: &Nodes, now: u64) -> Option<Violation> {
    (0..PARTITIONS).find_map(|number| {
        let partition = Partition(number);
        let serving =
            nodes.processes().filter(|process| process.node.requests().serves(partition, process.clock.read(now).now));
        let mut primaries = serving.filter_map(|process| {
            let routing = process.node.routing();
            let topology = routing.topology.as_ref()?;
            Some((topology.cluster, topology.assignment(partition).epoch, process.generation))
        });
        let first = primaries.next()?;
        let second = primaries.next()?;
        let name = if first.1 == second.1 { one_primary_per_epoch::NAME } else { NAME };
        Some(Violation::new(name, format!("two members would answer for {partition:?}: {first:?} and {second:?}")))
    })
}
