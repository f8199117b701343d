//! A hash table that is iterated in hash order and never pauses to resize.
//!
//! This is linear hashing (Litwin: "Linear hashing: a new tool for file and table addressing"): the table grows by one
//! bucket at a time, by splitting the next bucket in turn. Redis' incremental rehashing also avoids a pause, but there
//! the order of keys depends on the table's size.
//!
//! Here a bucket holds the items whose hashes start with the same bits, and the bucket's number is these bits *in
//! reverse*. So when a bucket is split by one more bit, the half with a 0 keeps its number, and the half with a 1 goes
//! to the end of the table. From four buckets to five:
//!
//! ```text
//! bucket      0    1    2    3              0     1    2    3    4
//! hashes      00…  10…  01…  11…     →      000…  10…  01…  11…  001…
//! hash order: 0, 2, 1, 3                    0, 4, 2, 1, 3
//! ```
//!
//! Whatever the size, going through the buckets by their first bits visits the items by hash. A position in the
//! iteration is therefore just a hash, which stays valid while the table grows, shrinks and changes (rule C2, cursors).
//! `SCAN` and the synchronisation of replicas rely on it.
//!
//! Within a bucket, items are sorted by their last use, so eviction finds the least recently used one without
//! timestamps.

use std::ops::Range;

use super::{entry::prefetch_all, hash::HASH_BITS};

/// Most items per bucket on average, before another bucket is added.
const MEAN_BUCKET_LEN: usize = 20;

/// An item that carries a part of its hash, so that most comparisons need no access to its key.
pub(super) trait Tagged {
    /// The lowest 16 bits of the hash.
    fn tag(&self) -> u16;

    /// Prefetches what is read to hash or drop the item.
    fn prefetch_head(&self) {}
}

/// Where an item is, until the table's next change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) bucket: usize,
    pub(super) index: usize,
}

/// A table of items. Several may have the same hash.
#[derive(Clone)]
pub(super) struct HashTable<T> {
    /// 2^`bits` buckets and `split` more.
    buckets: Vec<Vec<T>>,
    bits: u32,
    /// How many of the first buckets are split already. The other half of bucket `b` is bucket `b + 2^bits`.
    split: usize,
    len: usize,
}

impl<T: Tagged> HashTable<T> {
    pub(super) fn new() -> Self {
        Self { buckets: vec![Vec::new()], bits: 0, split: 0, len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The number of buckets, at least one.
    pub(super) fn buckets(&self) -> usize {
        self.buckets.len()
    }

    /// The items of a bucket, the least recently used first.
    pub(super) fn bucket(&self, bucket: usize) -> &[T] {
        self.buckets.get(bucket).map_or(&[], |bucket| bucket)
    }

    pub(super) fn bucket_mut(&mut self, bucket: usize) -> &mut [T] {
        self.buckets.get_mut(bucket).map_or(&mut [], |bucket| bucket)
    }

    /// Returns a bucket's allocation, for defragmentation. The caller must keep its items and their order.
    pub(super) fn bucket_vec_mut(&mut self, bucket: usize) -> Option<&mut Vec<T>> {
        self.buckets.get_mut(bucket)
    }

    /// The bucket for a hash.
    pub(super) fn bucket_of(&self, hash: u64) -> usize {
        let reversed = (hash << (64 - HASH_BITS)).reverse_bits() as usize;
        let bucket = reversed & ((1 << self.bits) - 1);
        if bucket < self.split { reversed & ((2 << self.bits) - 1) } else { bucket }
    }

    /// How many leading bits the hashes in a bucket have in common.
    fn prefix_bits(&self, bucket: usize) -> u32 {
        self.bits + u32::from(bucket < self.split || bucket >= 1 << self.bits)
    }

    /// Finds the item with this hash that `same` accepts. `seen` is the item's last known index in its bucket, which is
    /// tried first.
    pub(super) fn find(&self, hash: u64, seen: Option<usize>, same: impl Fn(&T) -> bool) -> Option<Location> {
        let bucket = self.bucket_of(hash);
        let items = &self.buckets[bucket];
        let is_it = |item: &T| item.tag() == hash as u16 && same(item);
        let index = match seen {
            Some(index) if items.get(index).is_some_and(is_it) => index,
            _ => items.iter().rposition(is_it)?,
        };
        Some(Location { bucket, index })
    }

    /// The item that [`HashTable::find`] would compare first, and its index in its bucket.
    pub(super) fn candidate(&self, hash: u64) -> Option<(usize, &T)> {
        let items = self.bucket(self.bucket_of(hash));
        let index = items.iter().rposition(|item| item.tag() == hash as u16)?;
        Some((index, &items[index]))
    }

    pub(super) fn at(&self, location: Location) -> Option<&T> {
        self.buckets.get(location.bucket)?.get(location.index)
    }

    /// Marks an item as the most recently used of its bucket.
    pub(super) fn touch(&mut self, location: Location) -> Option<&mut T> {
        let bucket = self.buckets.get_mut(location.bucket)?;
        bucket.get_mut(location.index..)?.rotate_left(1);
        bucket.last_mut()
    }

    /// Picks a bucket by a random number. Buckets that aren't split yet cover twice as many hashes and are picked twice
    /// as often.
    pub(super) fn random_bucket(&self, random: u64) -> usize {
        self.bucket_of(random >> (64 - HASH_BITS))
    }

    /// Whether to sample the bucket that was picked (rejection sampling). Longer buckets are accepted more often, so
    /// that all items have the same chance. Buckets that are more than a quarter longer than average are always
    /// accepted.
    pub(super) fn accepts_sample(&self, bucket: usize, random: u64) -> bool {
        let length = self.buckets.get(bucket).map_or(0, Vec::len) as u64;
        let longest = (self.len as u64 * 5) >> (self.prefix_bits(bucket) + 2);
        (random & 0xffff) * longest < length << 16
    }

    /// Prefetches the bucket's pointer to its items.
    pub(super) fn prefetch(&self, bucket: usize) {
        self.buckets.get(bucket..=bucket).into_iter().for_each(prefetch_all);
    }

    /// Prefetches the bucket's items. Call [`HashTable::prefetch`] for the bucket some time before.
    pub(super) fn prefetch_items(&self, bucket: usize) {
        prefetch_all(self.bucket(bucket));
    }

    /// Adds an item as the most recently used of its bucket, without checking for duplicates. `hash_of` computes any
    /// item's hash.
    pub(super) fn insert(&mut self, hash: u64, item: T, hash_of: impl Fn(&T) -> u64) {
        let bucket = self.bucket_of(hash);
        push(&mut self.buckets[bucket], item);
        self.len += 1;
        if self.len > MEAN_BUCKET_LEN * self.buckets.len() {
            self.split(hash_of);
        }
    }

    pub(super) fn remove(&mut self, location: Location) -> Option<T> {
        let removed = self.take(location);
        self.shrink();
        removed
    }

    /// Removes an item without joining buckets, so that locations in other buckets stay valid. Call
    /// [`HashTable::shrink`] afterwards.
    pub(super) fn take(&mut self, location: Location) -> Option<T> {
        let bucket = self.buckets.get_mut(location.bucket)?;
        let removed = (location.index < bucket.len()).then(|| bucket.remove(location.index))?;
        shrink_to_fit(bucket);
        self.len -= 1;
        Some(removed)
    }

    /// Joins buckets while they are less than half full. The gap to the threshold for splits is a hysteresis.
    pub(super) fn shrink(&mut self) {
        while self.len * 2 < MEAN_BUCKET_LEN * self.buckets.len() && self.buckets.len() > 1 {
            self.join();
        }
    }

    /// Removes the items that `keep` rejects.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        for bucket in &mut self.buckets {
            bucket.retain(&mut keep);
            shrink_to_fit(bucket);
        }
        self.len = self.buckets.iter().map(Vec::len).sum();
        self.shrink();
    }

    /// Drops about this many items, in whole buckets. Afterwards the table can't be used for anything else.
    pub(super) fn drop_some(&mut self, items: usize, mut before_drop: impl FnMut(&T)) {
        let mut left = items;
        while left > 0 {
            let Some(bucket) = self.buckets.pop() else { break };
            bucket.iter().for_each(T::prefetch_head);
            bucket.iter().for_each(&mut before_drop);
            left = left.saturating_sub(bucket.len().max(1));
            self.len -= bucket.len();
        }
    }

    /// Iterates over the items from this hash on, in hash order.
    pub(super) fn from(&self, hash: u64, hash_of: impl Fn(&T) -> u64 + Copy) -> impl Iterator<Item = (u64, &T)> {
        self.buckets_from(hash).flat_map(move |(bucket, hashes)| {
            self.buckets[bucket].iter().for_each(T::prefetch_head);
            let mut items: Vec<_> = self.buckets[bucket].iter().map(|item| (hash_of(item), item)).collect();
            items.retain(|(hash, _)| *hash >= hashes.start);
            items.sort_by_key(|(hash, _)| *hash);
            items
        })
    }

    /// Iterates over the buckets from this hash on, in hash order, each with the hashes from there on that it covers.
    pub(super) fn buckets_from(&self, hash: u64) -> impl Iterator<Item = (usize, Range<u64>)> {
        let mut start = hash;
        std::iter::from_fn(move || {
            let bucket = (start >> HASH_BITS == 0).then(|| self.bucket_of(start))?;
            let unit = 1 << (HASH_BITS - self.prefix_bits(bucket));
            let hashes = start..(start / unit + 1) * unit;
            start = hashes.end;
            Some((bucket, hashes))
        })
    }

    /// Splits the next bucket by one more bit.
    fn split(&mut self, hash_of: impl Fn(&T) -> u64) {
        let bit = 1 << (HASH_BITS - 1 - self.bits);
        let both = std::mem::take(&mut self.buckets[self.split]);
        both.iter().for_each(T::prefetch_head);
        let (high, low): (Vec<T>, Vec<T>) = both.into_iter().partition(|item| hash_of(item) & bit != 0);
        self.buckets[self.split] = low;
        if self.buckets.len() == self.buckets.capacity() {
            self.buckets.reserve_exact(self.buckets.len() / 4 + 1);
        }
        self.buckets.push(high);
        let new = self.buckets.len() - 1;
        shrink_to_fit(&mut self.buckets[self.split]);
        shrink_to_fit(&mut self.buckets[new]);
        self.split += 1;
        if self.split == 1 << self.bits {
            self.bits += 1;
            self.split = 0;
        }
    }

    /// Undoes the latest split.
    fn join(&mut self) {
        if self.split == 0 {
            (self.bits, self.split) = (self.bits - 1, 1 << (self.bits - 1));
        }
        self.split -= 1;
        let Some(high) = self.buckets.pop() else { return };
        for item in high {
            push(&mut self.buckets[self.split], item);
        }
        if self.buckets.len() < self.buckets.capacity() / 2 {
            self.buckets.shrink_to(self.buckets.len() * 5 / 4);
        }
    }
}

/// Adds an item. A full bucket grows to the allocator's next size instead of twice its length, which saves memory.
fn push<T>(bucket: &mut Vec<T>, item: T) {
    if bucket.len() == bucket.capacity() {
        bucket.reserve_exact(capacity(bucket.len() + 1) - bucket.len());
    }
    bucket.push(item);
}

/// Frees spare capacity if it is more than a quarter.
fn shrink_to_fit<T>(bucket: &mut Vec<T>) {
    if bucket.capacity() > capacity(bucket.len() + bucket.len() / 4 + 1) {
        bucket.shrink_to(capacity(bucket.len()));
    }
}

/// The capacity of the allocator's smallest block (see `allocated_size`) for this many items of eight bytes.
fn capacity(length: usize) -> usize {
    let unit = if length <= 8 { 2 } else { 1 << ((length - 1).ilog2() - 2) };
    length.next_multiple_of(unit)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl<T> HashTable<T> {
        /// Bytes that the table has allocated.
        pub(in crate::entries) fn memory(&self) -> usize {
            let items: usize = self.buckets.iter().map(Vec::capacity).sum();
            items * size_of::<T>() + self.buckets.capacity() * size_of::<Vec<T>>()
        }
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Item {
        hash: u64,
        name: u8,
    }

    impl Tagged for Item {
        fn tag(&self) -> u16 {
            self.hash as u16
        }
    }

    fn hash_of(item: &Item) -> u64 {
        item.hash
    }

    impl HashTable<Item> {
        fn check(&self) {
            for (number, bucket) in self.buckets.iter().enumerate() {
                assert!(bucket.iter().all(|item| self.bucket_of(item.hash) == number), "an item in the wrong bucket");
                assert!(bucket.capacity() <= capacity(bucket.len() + bucket.len() / 4 + 1), "too much spare capacity");
            }
            assert_eq!(self.buckets.iter().map(Vec::len).sum::<usize>(), self.len);
            assert_eq!(self.buckets.len(), (1 << self.bits) + self.split);
            assert!(self.len <= MEAN_BUCKET_LEN * self.buckets.len() && self.split < 1 << self.bits);
        }

        fn bytes(&self) -> usize {
            let buckets = self.buckets.iter().map(|bucket| bucket.capacity() * 8).sum::<usize>();
            buckets + self.buckets.capacity() * size_of::<Vec<Item>>()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn it_is_iterated_in_hash_order(
            // Few distinct hashes at both ends of the range, and many between.
            changes in prop::collection::vec((any::<bool>(), 0..40_u64, 0..3_u8, 0..4_u8, prop::option::of(0..30_usize)), 0..400))
        {
            let mut table = HashTable::new();
            let mut model: Vec<(u64, u8)> = Vec::new();
            for (add, step, kind, name, seen) in changes {
                let hash = match kind {
                    0 => (1 << HASH_BITS) - 1 - step,
                    1 => step,
                    _ => step * ((1 << HASH_BITS) / 40),
                };
                let found = table.find(hash, seen, |item: &Item| item.hash == hash && item.name == name);
                prop_assert_eq!(found.is_some(), model.contains(&(hash, name)));
                match found {
                    None if add => {
                        table.insert(hash, Item { hash, name }, hash_of);
                        model.push((hash, name));
                    }
                    Some(location) if !add => {
                        prop_assert_eq!(table.remove(location), Some(Item { hash, name }));
                        model.retain(|entry| *entry != (hash, name));
                    }
                    Some(location) => {
                        prop_assert_eq!(table.touch(location).copied(), Some(Item { hash, name }));
                        prop_assert_eq!(table.bucket(location.bucket).last().copied(), Some(Item { hash, name }));
                    }
                    None => {}
                }
                table.check();
                let mut rest: Vec<_> = table.from(hash, hash_of).map(|(hash, item)| (hash, item.name)).collect();
                prop_assert!(rest.is_sorted_by_key(|(hash, _)| *hash));
                rest.sort_unstable();
                let mut expected: Vec<_> = model.iter().copied().filter(|(h, _)| *h >= hash).collect();
                expected.sort_unstable();
                prop_assert_eq!(rest, expected);
            }
            table.retain(|item| item.name == 1);
            table.check();
            prop_assert_eq!(table.len(), model.iter().filter(|(_, name)| *name == 1).count());
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "minutes of steps")]
    fn it_grows_and_shrinks_within_the_accounted_bytes() {
        let mut table = HashTable::new();
        let hash =
            |i: u64| i.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16;
        for i in 0..20_000 {
            table.insert(hash(i), Item { hash: hash(i), name: 0 }, hash_of);
            let allowed = table.len() * super::super::entry::SLOT_BYTES as usize;
            let beside = table.buckets() * super::super::eviction::Evictions::BUCKET_BYTES;
            assert!(i < 1000 || table.bytes() + beside <= allowed, "{} + {beside} for {i}", table.bytes());
        }
        table.check();
        assert_eq!(table.buckets(), 1000);
        for i in 0..19_990 {
            let location = table.find(hash(i), None, |item| item.hash == hash(i)).unwrap();
            table.remove(location);
        }
        table.check();
        assert!(table.buckets() <= 2 && table.bytes() < 400);
    }
}
