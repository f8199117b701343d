//! In one epoch of a partition, only one process acts as its primary: it alone acknowledges writes and sends changes to
//! copies. Two of them would both acknowledge writes, and one side's would be lost when they meet.

use std::collections::BTreeMap;

use mizuya_cluster::{membership::member::Generation, topology::ClusterId};
use mizuya_store::version::PartitionEpoch;

use crate::world::Violation;

pub(crate) const NAME: &str = "one_primary_per_epoch";

/// The process that acted as primary, by cluster, partition and epoch.
#[derive(Default)]
pub(super) struct Primaries {
    seen: BTreeMap<(u128, usize, PartitionEpoch), Generation>,
}

impl Primaries {
    /// A process acts as the primary of a partition.
    pub(super) fn check(
        &mut self,
        cluster: ClusterId,
        partition: usize,
        epoch: PartitionEpoch,
        generation: Generation,
    ) -> Option<Violation> {
        let first = *self.seen.entry((cluster.0, partition, epoch)).or_insert(generation);
        (first != generation).then(|| {
            let text = format!(
                "generations {:x} and {:x} are both primary of partition {partition} in epoch {}",
                first.0, generation.0, epoch.0
            );
            Violation::new(NAME, text)
        })
    }
}
