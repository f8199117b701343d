//! Tracks the partitions in which a connection has requests in flight.
//!
//! A connection may pipeline commands, and those for one partition keep their order (rule F2, order of commands). Under
//! one topology they all take the same route. Under the next topology the route may be shorter, so a command then waits
//! until the earlier commands for its partition are answered.

use hashbrown::HashMap;
use mizuya_store::partition::Partition;

use super::ReadSource;

#[derive(Default)]
pub struct AwaitedPartitions {
    /// The number of unanswered requests, and the topology's epoch when the last of them was sent.
    partitions: HashMap<Partition, (u32, u64)>,
}

impl AwaitedPartitions {
    /// Returns false while a request for this partition that was sent under another topology is in flight, because it
    /// may still be on its way to another primary.
    pub fn may_send(&self, partition: Partition, epoch: u64) -> bool {
        self.partitions
            .get(&partition)
            .is_none_or(|(_, sent)| *sent == epoch || mutant!("pipeline_does_not_wait_when_the_topology_changes"))
    }

    /// Returns `wanted`, unless a read from there could overtake an earlier request (rule H6, own requests).
    #[inline]
    pub fn read_source(&self, partition: Partition, wanted: ReadSource) -> ReadSource {
        if self.contains(partition) && !mutant!("replica_read_overtakes_its_connection") {
            ReadSource::Primary
        } else {
            wanted
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    #[inline]
    pub fn contains(&self, partition: Partition) -> bool {
        self.partitions.contains_key(&partition)
    }

    /// Whether no request for another partition is unanswered.
    pub fn has_only(&self, partition: Partition) -> bool {
        self.partitions.len() == usize::from(self.contains(partition))
    }

    pub fn capacity(&self) -> usize {
        self.partitions.capacity()
    }

    /// Reserves capacity for this many more partitions.
    pub fn reserve(&mut self, additional: usize) {
        self.partitions.reserve(additional);
    }

    /// Records a request that was sent under the topology of this epoch.
    pub fn sent(&mut self, partition: Partition, epoch: u64) {
        let entry = self.partitions.entry(partition).or_default();
        debug_assert!(
            entry.0 == 0 || entry.1 == epoch,
            "rule F2: topology {epoch} overtakes {entry:?} in {partition:?}"
        );
        *entry = (entry.0 + 1, epoch);
    }

    pub fn answered(&mut self, partition: Partition) {
        let Some(entry) = self.partitions.get_mut(&partition) else { return };
        entry.0 -= 1;
        if entry.0 == 0 {
            self.partitions.remove(&partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_topology_change_a_command_waits_for_all_earlier_ones_of_its_partition() {
        let mut awaited = AwaitedPartitions::default();
        for _ in 0..2 {
            assert!(awaited.may_send(Partition(0), 1));
            awaited.sent(Partition(0), 1);
        }
        assert!(awaited.may_send(Partition(1), 2));
        for _ in 0..2 {
            assert!(!awaited.may_send(Partition(0), 2));
            awaited.answered(Partition(0));
        }
        assert!(awaited.may_send(Partition(0), 2));
    }
}
