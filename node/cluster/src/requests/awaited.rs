//! Tracks the partitions in which a connection has requests in flight.
//!
//! A connection may pipeline commands, and those for one partition keep their order (rule F2, order of commands). Under
//! one topology they all take the same route. Under the next topology the route may be shorter, so a command then waits
//! until the earlier commands for its partition are answered.

use mizuya_store::partition::Partition;

use super::ReadSource;

/// Beyond this many, partitions share an entry. A command may then wait, or go to the primary, without need.
const ENTRIES: usize = 256;

#[derive(Default)]
pub struct AwaitedPartitions {
    unanswered: u32,
    /// The partition of all requests since none was unanswered, unless there is a `table`.
    only: (Partition, Entry),
    /// By partition. Most connections have one request at a time, and need none.
    table: Option<Box<[Entry; ENTRIES]>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    unanswered: u16,
    /// The low bits of the epoch under which they were sent. No request lasts for 65,536 topologies.
    epoch: u16,
}

impl AwaitedPartitions {
    #[inline]
    fn entry(&self, partition: Partition) -> Entry {
        match &self.table {
            Some(table) => table[partition.index() % ENTRIES],
            None if self.only.0 == partition => self.only.1,
            None => Entry::default(),
        }
    }

    #[inline]
    fn entry_mut(&mut self, partition: Partition) -> &mut Entry {
        self.table.as_mut().map_or(&mut self.only.1, |table| &mut table[partition.index() % ENTRIES])
    }

    /// Returns false while a request for this partition that was sent under another topology is in flight, because it
    /// may still be on its way to another primary.
    #[inline]
    pub fn may_send(&self, partition: Partition, epoch: impl FnOnce() -> u64) -> bool {
        let entry = self.entry(partition);
        entry.unanswered == 0
            || entry.epoch == epoch() as u16
            || mutant!("pipeline_does_not_wait_when_the_topology_changes")
    }

    /// Returns `wanted`, unless a read from there could overtake an earlier request (rule H6, own requests).
    #[inline]
    pub fn read_source(&self, partition: Partition, wanted: ReadSource) -> ReadSource {
        if self.entry(partition).unanswered > 0 && !mutant!("replica_read_overtakes_its_connection") {
            ReadSource::Primary
        } else {
            wanted
        }
    }

    /// The number of unanswered requests and parts.
    #[inline]
    pub fn len(&self) -> usize {
        self.unanswered as usize
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.unanswered == 0
    }

    /// Whether no request was for another partition since none was unanswered.
    pub fn has_only(&self, partition: Partition) -> bool {
        self.is_empty() || self.table.is_none() && self.only.0 == partition
    }

    /// Records a request that was sent under the topology of this epoch.
    #[inline]
    pub fn sent(&mut self, partition: Partition, epoch: u64) {
        debug_assert!(
            self.may_send(partition, || epoch),
            "rule F2: topology {epoch} overtakes a request in {partition:?}"
        );
        if self.is_empty() {
            self.only.0 = partition;
        } else if self.table.is_none() && self.only.0 != partition {
            let (first, entry) = std::mem::take(&mut self.only);
            self.table.insert(Box::new([Entry::default(); ENTRIES]))[first.index() % ENTRIES] = entry;
        }
        self.unanswered += 1;
        let entry = self.entry_mut(partition);
        *entry = Entry { unanswered: entry.unanswered + 1, epoch: epoch as u16 };
    }

    /// Records the reply to a request that was [sent](Self::sent).
    #[inline]
    pub fn answered(&mut self, partition: Partition) {
        self.entry_mut(partition).unanswered -= 1;
        self.unanswered -= 1;
        if self.is_empty() {
            self.table = None;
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
            assert!(awaited.may_send(Partition(0), || 1));
            awaited.sent(Partition(0), 1);
        }
        assert!(awaited.may_send(Partition(1), || 2));
        for _ in 0..2 {
            assert!(!awaited.may_send(Partition(0), || 2));
            awaited.answered(Partition(0));
        }
        assert!(awaited.may_send(Partition(0), || 2));
    }

    #[test]
    fn a_partition_is_awaited_until_its_last_reply_whatever_others_share_its_entry() {
        let mut awaited = AwaitedPartitions::default();
        let is_awaited = |awaited: &AwaitedPartitions, number| {
            awaited.read_source(Partition(number), ReadSource::Replica) == ReadSource::Primary
        };
        awaited.sent(Partition(7), 1);
        assert!(awaited.has_only(Partition(7)) && !awaited.has_only(Partition(263)));
        awaited.sent(Partition(263), 1);
        awaited.sent(Partition(8), 1);
        awaited.answered(Partition(263));
        assert!(is_awaited(&awaited, 7) && is_awaited(&awaited, 8) && !is_awaited(&awaited, 9));
        awaited.answered(Partition(7));
        assert!(!is_awaited(&awaited, 7) && !awaited.has_only(Partition(7)));
        awaited.answered(Partition(8));
        assert!(awaited.is_empty() && !is_awaited(&awaited, 0) && !is_awaited(&awaited, 8));
    }
}
