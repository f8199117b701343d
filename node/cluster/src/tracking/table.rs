//! The keys that clients of this member have read, each with the connections that read it.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::partition::Partition;
use smallvec::SmallVec;

/// Accounted bytes per key in addition to its name, and per tracker.
const KEY_OVERHEAD: usize = 256;
const TRACKER_BYTES: usize = 16;

/// Connection IDs, in ascending order. Closed connections stay until their key is removed.
pub(super) type Trackers = SmallVec<u64, 2>;

#[derive(Default)]
pub(super) struct TrackingTable {
    partitions: BTreeMap<Partition, BTreeMap<Bytes, TrackedKey>>,
    /// The keys in the order of their first read, for evicting the oldest.
    by_age: BTreeMap<u64, (Partition, Bytes)>,
    reads: u64,
    bytes: usize,
}

struct TrackedKey {
    first_read: u64,
    trackers: Trackers,
}

impl TrackingTable {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, partition: Partition, key: &[u8], tracker: u64) {
        let keys = self.partitions.entry(partition).or_default();
        if let Some(TrackedKey { trackers, .. }) = keys.get_mut(key) {
            if let Err(place) = trackers.binary_search(&tracker) {
                trackers.insert(place, tracker);
                self.bytes += TRACKER_BYTES;
            }
            return;
        }
        let key = Bytes::copy_from_slice(key);
        self.reads += 1;
        self.bytes += KEY_OVERHEAD + key.len() + TRACKER_BYTES;
        self.by_age.insert(self.reads, (partition, key.clone()));
        keys.insert(key, TrackedKey { first_read: self.reads, trackers: Trackers::from([tracker]) });
    }

    /// Removes the trackers of a key that `is_wanted` selects, and returns them.
    pub(super) fn take(&mut self, partition: Partition, key: &[u8], is_wanted: impl Fn(u64) -> bool) -> Trackers {
        let Some(keys) = self.partitions.get_mut(&partition) else { return Trackers::new() };
        let Some(tracked) = keys.get_mut(key) else { return Trackers::new() };
        let taken: Trackers = tracked.trackers.iter().copied().filter(|tracker| is_wanted(*tracker)).collect();
        tracked.trackers.retain(|tracker| !is_wanted(*tracker));
        self.bytes -= taken.len() * TRACKER_BYTES;
        if tracked.trackers.is_empty() {
            self.by_age.remove(&tracked.first_read);
            keys.remove(key);
            self.bytes -= KEY_OVERHEAD + key.len();
        } else if !taken.is_empty() {
            tracked.trackers.shrink_to_fit();
        }
        taken
    }

    pub(super) fn oldest(&self) -> Option<(Partition, Bytes)> {
        self.by_age.values().next().cloned()
    }

    pub(super) fn keys_of(&self, partition: Partition) -> Vec<Bytes> {
        self.partitions.get(&partition).into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }
}
