//! The order of a partition's changes.
//!
//! All changes of a partition are made by its primary, which numbers them without a gap. The number alone isn't unique:
//! a primary that lost its role may have made changes that no other node has. So a version also has the epoch, as a
//! Raft log entry has its term. For example (3, 17) is followed by (3, 18), or by (5, 18) under the next primary, and
//! the latter is newer.

use bytes::Bytes;

/// Changes with each new primary: the topology's counter at that time (rule W1, versions). Like a term in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionEpoch(pub u64);

/// Identifies a change of a partition. Versions compare by epoch first (rule W1, versions).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The epoch of the primary that made the change.
    pub epoch: PartitionEpoch,
    /// Counts the partition's changes, also across epochs.
    pub sequence: u64,
}

/// Encodes the version of a key's value for `WATCH`. Empty if the key has no value.
pub fn watched(version: Option<Version>) -> Bytes {
    version.map_or_else(Bytes::new, |version| Bytes::from(format!("{}-{}", version.epoch.0, version.sequence)))
}
