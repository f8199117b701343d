//! Primaries' reports about the sync state of their replicas (rule W2, acknowledged writes).

use mizuya_store::{partition::Partition, version::PartitionEpoch};

use crate::membership::member::MemberId;

/// Identifies one build of one copy, so that a late report about an earlier build is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyId {
    pub partition: Partition,
    /// The epoch of the reporting primary.
    pub epoch: PartitionEpoch,
    /// The member that holds the copy.
    pub member: MemberId,
    /// Counter of the topology that added or demoted this copy.
    pub since: u64,
}

/// Why a copy must no longer count as in sync. If both are reported, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demotion {
    /// The copy's own member needs the memory (rule U1, spare copies).
    Dropped,
    /// The copy was unresponsive, or has changes that the primary lacks. It still has every write that was acknowledged
    /// while it was in sync.
    Silent,
    /// The copy's entries differ from the primary's, or may predate the partition's empty start (rule W6, comparison of
    /// copies).
    Diverged,
}
