//! Digests of ranges of entries, by which a reconnecting replica finds the differences without a full sync (rule W3,
//! replication streams).
//!
//! An entry's digest is a hash of its map, key and version, and of whether it expires; the digest of a range is their
//! sum, as [`Store::digest`] is the sum of all. The version stands for the value and the deadline, because each change
//! of either has its own. The deadline itself can't be included, since every node counts it by its own clock.
//!
//! The primary sends the digests of its ranges, some KiB of entries each. The replica computes its own for the same
//! ranges and requests those that differ. Ranges are positions in hash order, which mean the same on both.

use bytes::Bytes;

use super::Store;

impl Store {
    /// Divides the entries from a position on into ranges of about `bytes` and returns the digests of the first
    /// `count`. The first position is 0.
    pub fn range_digests(&self, position: u64, bytes: usize, count: usize) -> Vec<RangeDigest> {
        let mut ranges = Vec::new();
        let mut digest = 0_u64;
        let mut size = 0;
        let mut last = None;
        for (hash, entry) in self.from(position) {
            if size >= bytes as u64 && last != Some(hash) {
                ranges.push(RangeDigest { next: Some(hash), digest });
                if ranges.len() == count {
                    return ranges;
                }
                digest = 0;
                size = 0;
            }
            last = Some(hash);
            digest = digest.wrapping_add(entry.stats(hash).digest);
            size += entry.bytes();
        }
        ranges.push(RangeDigest { next: None, digest });
        ranges
    }

    /// The digest of the entries from a position up to `next`, exclusive, or to the end.
    pub fn range_digest(&self, from: u64, next: Option<u64>) -> u64 {
        let range = self.from(from).take_while(|(hash, _)| next.is_none_or(|next| *hash < next));
        range.fold(0, |sum: u64, (hash, entry)| sum.wrapping_add(entry.stats(hash).digest))
    }

    /// The entries from a position up to `next`, exclusive, or to the end, as (map, key).
    pub fn keys_between(&self, from: u64, next: Option<u64>) -> Vec<(Bytes, Bytes)> {
        let range = self.from(from).take_while(|(hash, _)| next.is_none_or(|next| *hash < next));
        range.map(|(_, entry)| self.map_and_key(entry)).collect()
    }
}

/// The digest of the entries between two positions in hash order. A range starts where the previous one ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeDigest {
    /// Where the next range starts, or none for the last one.
    pub next: Option<u64>,
    /// Sum of the entries' digests.
    pub digest: u64,
}
