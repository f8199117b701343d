//! What primaries report about their copies (rule W2, acknowledged writes).

use mizuya_store::{partition::Partition, version::PartitionEpoch};

use crate::membership::member::MemberId;

/// Names exactly one build of one copy, so that a late report about an earlier one is void.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyId {
    pub partition: Partition,
    /// Of the primary that reports.
    pub epoch: PartitionEpoch,
    /// Who holds the copy.
    pub member: MemberId,
    /// The copy's `since` in the topology.
    pub since: u64,
}

/// Why a copy must not count as in sync. If both are reported, the higher one holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demotion {
    /// It was silent, or has changes that the primary doesn't know. It still has what was acknowledged while it counted.
    Silent,
    /// Its entries differ from the primary's, or may be from before the partition started empty (rule W6, comparison of
    /// copies).
    Diverged,
}
