//! Brings a partition's eviction metadata to its primary: from the former primary (rule W13, usage follows the
//! primary), and from replicas that answer reads (rule H10, reported hits).
//!
//! Only a primary has complete use counts and an order of use. Entries are identified by their 16-bit hash tags in the
//! table: that takes three bytes per entry, and neither side has to read an entry's block.

use std::ops::Range;

use super::{HASH_BITS, KeyUse, Store, entry::uses::Uses, eviction::Ghosts, hash_table::Location};
use crate::clock::Millis;

/// Bytes of an entry in [`BucketUsage::entries`].
const ENTRY_BYTES: usize = 3;
/// One sent bucket is applied to at most this many buckets of the receiver. Tables with the same entries differ in size
/// by up to a factor of two.
const MAX_BUCKETS: usize = 4;

/// The usage of the entries in one bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketUsage {
    /// The positions in hash order that the bucket covers.
    pub hashes: Range<u64>,
    /// For each entry, the least recently used first: its tag in two bytes (little-endian), and its use count in one.
    pub entries: Vec<u8>,
    /// The bucket's 32 ghosts of evicted entries in two bytes each (little-endian), or nothing.
    pub ghosts: Vec<u8>,
}

impl Store {
    /// Reads the usage of at most `buckets` buckets from a position on. The first position is 0, and the next one is
    /// the end of the last bucket. Returns nothing after the last bucket.
    pub fn read_usage(&self, position: u64, buckets: usize) -> Vec<BucketUsage> {
        let usage = |(bucket, hashes)| {
            let entries = self.table.bucket(bucket).iter().flat_map(|entry| {
                let [low, high] = entry.tag().to_le_bytes();
                [low, high, entry.uses().bits()]
            });
            let ghosts = self.evictions.ghosts(bucket).into_iter().flat_map(|ghosts| ghosts.0.as_flattened());
            BucketUsage {
                hashes,
                entries: entries.collect(),
                ghosts: ghosts.flat_map(|ghost| ghost.to_le_bytes()).collect(),
            }
        };
        self.table.buckets_from(position).take(buckets).map(usage).collect()
    }

    /// Counts reads that another copy has answered, as [`Store::read`] would have. `positions` are in hash order. Any
    /// input is harmless.
    pub fn replay_hits(&mut self, positions: &[u64], now: Millis) {
        let hashes = || positions.iter().map(|position| position & ((1 << HASH_BITS) - 1));
        hashes().for_each(|hash| self.table.prefetch_items(self.table.bucket_of(hash)));
        for hash in hashes() {
            let Some((index, _)) = self.table.candidate(hash) else { continue };
            let location = Location { bucket: self.table.bucket_of(hash), index };
            if self.statistics.key_events.draws() {
                self.record_replayed_hit(hash, location, now);
            }
            if self.statistics.sampler.selects(hash) {
                self.sample_replayed_hit(hash, location, now);
            }
            Self::used(&mut self.table, false, location);
        }
    }

    #[cold]
    fn record_replayed_hit(&mut self, hash: u64, location: Location, now: Millis) {
        let Some(stored) = self.table.at(location) else { return };
        let map = self.maps.named(self.maps.name(stored.map()));
        self.statistics.record_access(hash, map, stored.key(), KeyUse::of_read(stored.view(now)));
    }

    #[cold]
    fn sample_replayed_hit(&mut self, hash: u64, location: Location, now: Millis) {
        let Some((map, key)) = self.table.at(location).map(|stored| self.map_and_key(stored)) else { return };
        self.sample_read(hash, Some(location), &map, &key, now);
    }

    /// Adopts another store's usage. Any input is harmless: it changes only the order of evictions, never whether an
    /// entry is protected.
    pub fn apply_usage(&mut self, usage: &BucketUsage) {
        let covered = self.table.buckets_from(usage.hashes.start).take(MAX_BUCKETS);
        let covered = covered.take_while(|(_, hashes)| hashes.start < usage.hashes.end).map(|(bucket, _)| bucket);
        for bucket in covered.collect::<smallvec::SmallVec<usize, MAX_BUCKETS>>() {
            for [low, high, uses] in usage.entries.as_chunks::<ENTRY_BYTES>().0 {
                let tag = u16::from_le_bytes([*low, *high]);
                let index = self.table.bucket(bucket).iter().position(|entry| entry.tag() == tag);
                if let Some(entry) = index.and_then(|index| self.table.touch(Location { bucket, index })) {
                    entry.set_uses(Uses::from_bits(*uses).with_protection(entry.uses().protection()));
                }
            }
            if usage.ghosts.len() == size_of::<Ghosts>() {
                let ghosts = self.evictions.ghosts_mut(bucket, self.table.buckets()).0.as_flattened_mut();
                for (ghost, bytes) in ghosts.iter_mut().zip(usage.ghosts.as_chunks().0) {
                    *ghost = u16::from_le_bytes(*bytes);
                }
            }
        }
    }
}
