//! What an earlier generation of a member left on its volume (rules S1 and S2, volumes).

use std::sync::Arc;

use mizuya_store::{partition::Partition, version::Version};

use super::memory_map::Size;
use crate::{
    membership::member::MemberId,
    topology::{ClusterId, Topology},
};

/// The state loaded from the volume. It informs other members, but grants no vote (rule T4, who may vote).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// The highest topology that was accepted.
    pub topology: Option<Arc<Topology>>,
    /// The snapshot's contents.
    pub snapshot: Arc<SnapshotIndex>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotIndex {
    pub cluster: ClusterId,
    /// Sorted by partition number.
    pub partitions: Vec<SavedPartition>,
}

/// One partition of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPartition {
    pub partition: Partition,
    /// The version of the last change that the snapshot contains.
    pub last: Version,
    /// The member whose final state this is, if it had every acknowledged write.
    pub final_of: Option<MemberId>,
    /// The checksum of the entries, if they are exactly those at `last` (rule U4, equal snapshots).
    pub digest: Option<u64>,
    pub size: Size,
}

impl SnapshotIndex {
    pub fn get(&self, partition: Partition) -> Option<&SavedPartition> {
        let at = self.partitions.binary_search_by_key(&partition, |kept| kept.partition).ok()?;
        Some(&self.partitions[at])
    }
}
