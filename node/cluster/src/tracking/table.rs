//! The keys that clients of this member have read, each with the connections that read it.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::partition::Partition;
use smallvec::SmallVec;

/// Accounted bytes per key in addition to its name, and per reader.
const KEY_OVERHEAD: usize = 256;
const READER_BYTES: usize = 16;

/// Connection IDs, in ascending order. Closed connections stay until their key is removed.
pub(super) type Readers = SmallVec<[u64; 2]>;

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
    readers: Readers,
}

impl TrackingTable {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, partition: Partition, key: &[u8], reader: u64) {
        let keys = self.partitions.entry(partition).or_default();
        if let Some(TrackedKey { readers, .. }) = keys.get_mut(key) {
            if let Err(place) = readers.binary_search(&reader) {
                readers.insert(place, reader);
                self.bytes += READER_BYTES;
            }
            return;
        }
        let key = Bytes::copy_from_slice(key);
        self.reads += 1;
        self.bytes += KEY_OVERHEAD + key.len() + READER_BYTES;
        self.by_age.insert(self.reads, (partition, key.clone()));
        keys.insert(key, TrackedKey { first_read: self.reads, readers: Readers::from_slice(&[reader]) });
    }

    /// Removes the readers of a key that `is_wanted` selects, and returns them.
    pub(super) fn take(&mut self, partition: Partition, key: &[u8], is_wanted: impl Fn(u64) -> bool) -> Readers {
        let Some(keys) = self.partitions.get_mut(&partition) else { return Readers::new() };
        let Some(tracked) = keys.get_mut(key) else { return Readers::new() };
        let taken: Readers = tracked.readers.iter().copied().filter(|reader| is_wanted(*reader)).collect();
        tracked.readers.retain(|reader| !is_wanted(*reader));
        self.bytes -= taken.len() * READER_BYTES;
        if tracked.readers.is_empty() {
            self.by_age.remove(&tracked.first_read);
            keys.remove(key);
            self.bytes -= KEY_OVERHEAD + key.len();
        } else if !taken.is_empty() {
            tracked.readers.shrink_to_fit();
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
