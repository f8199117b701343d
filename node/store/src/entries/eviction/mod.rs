//! Chooses the entries to evict from one hash table: a partition's, or a miniature's.
//!
//! # LFU and LRU
//!
//! As in Redis, a few entries are sampled and the best victim among them is evicted; there is no global list. Here the
//! samples are whole buckets of the hash table, which keep their entries sorted by last use:
//!
//! - `lru` evicts the least recently used entry of a bucket: its first one.
//! - `lfu` evicts the entry with the fewest [`Uses`], of equal ones the least recently used. Now and then the counts of
//!   a bucket are halved, so that former favourites leave.
//!
//! Buckets are picked at random and not sequentially, because a clock hand favours keys behind a gap, and a client that
//! knows the hand's position could target certain keys. Buckets are searched sequentially only if the samples have no
//! evictable entry.
//!
//! # Ghosts
//!
//! An evicted entry leaves a ghost of two bytes ([`Ghosts`]) with its use count. If the key is added again soon, it
//! continues with that count plus one. So a key that is read every few minutes differs from one that is read once, even
//! though both are evicted before their next use.
//!
//! # Batches
//!
//! An eviction spends most of its time on CPU cache misses. So several victims are chosen at a time, and their memory
//! is prefetched together.

pub(super) mod accounting;
pub(super) mod free_memory;
pub(super) mod groups;
pub(super) mod loading;
pub(super) mod window;

use mizuya_settings::Eviction;
use smallvec::SmallVec;

use super::{
    entry::{prefetch_all, uses::Uses},
    hash::{GOLDEN_GAMMA, mix},
    hash_table::{HashTable, Location, Tagged},
};

/// Limits of one sequential search: buckets examined, and unprotected entries whose blocks are read. Each limit stands
/// for about 0.1 ms.
const MAX_SEARCHED_BUCKETS: usize = 4096;
const MAX_SEARCHED_ENTRIES: usize = 1024;
/// How many buckets are sampled for a victim, unless one has an entry that was never used again. About one sample in
/// five is rejected.
const SAMPLES: usize = 5;
/// One in this many evictions from a bucket halves the bucket's use counts.
const HALVE_INTERVAL: u64 = 1024;
/// Re-adding an evicted key raises its use count only up to this value. Otherwise all keys of a long loop would reach
/// the highest count and evict each other.
const MAX_USES_BY_RETURN: u8 = 6;
/// One in this many added ghosts decrements the use counts in its set.
const GHOST_DECAY_INTERVAL: usize = 8;
/// Maximum number of victims in a batch.
const MAX_BATCH: usize = 8;
/// Minimum number of buckets per victim of a batch, so that a small partition doesn't lose many entries in one step.
const BUCKETS_PER_VICTIM: usize = 8;
/// The maximum of [`Evictions::regret`], and the number of evictions or returns over which it is averaged.
const REGRET: u32 = 1 << 16;
const REGRET_MEMORY: u32 = 64;
/// A partition's eviction weight is at least 1/16 of its weight without regret, so that it keeps evicting and notices
/// when evicted keys stop returning.
const LEAST_WEIGHT: u32 = 16;
/// Bits for an index in a bucket.
const INDEX_BITS: u32 = 32;

/// Entries to evict, each from a different bucket.
pub(super) type Batch = SmallVec<Location, MAX_BATCH>;

/// An item of a table from which [`Evictions`] chooses.
pub(super) trait Evictable: Tagged {
    fn uses(&self) -> Uses;
    fn set_uses(&mut self, uses: Uses);
}

/// Which entries may be evicted. Each variant includes the preceding ones, whose entries are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Victims {
    /// Unprotected entries that have left the window of new entries.
    Old,
    /// Also new entries.
    Unprotected,
    /// Also entries with `eviction: last` and, under `volatile-lru`, entries without a TTL. Never pinned entries.
    Any,
}

impl Victims {
    pub const ALL: [Self; 3] = [Self::Old, Self::Unprotected, Self::Any];
}

/// The order in which old entries are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Lru,
    Lfu,
}

impl Policy {
    /// The policy with which a node starts.
    pub fn initial(eviction: Eviction) -> Self {
        match eviction {
            Eviction::Lru | Eviction::VolatileLru => Self::Lru,
            Eviction::Lfu | Eviction::Auto => Self::Lfu,
        }
    }
}

/// The eviction history of one table.
#[derive(Clone, Default)]
pub(super) struct Evictions {
    /// For each bucket. Empty before the first eviction.
    ghosts: Vec<Ghosts>,
    /// Share of the latest evictions that were a mistake, because the entry returned soon: a moving average, up to
    /// [`REGRET`].
    regret: u32,
    /// The bucket at which the sequential search continues.
    cursor: usize,
}

/// The latest evicted entries of a bucket, in eight sets of four; three bits of the hash choose the set. A ghost has
/// twelve other bits of the hash and the use count that the entry returns with, or 0 if it is free. A set is sorted
/// from new to old, and a new ghost replaces the one with the fewest uses.
#[derive(Clone, Default)]
#[repr(align(64))]
pub(super) struct Ghosts(pub(super) [[u16; 4]; 8]);

/// The hash's bits in a ghost.
const HASH_MASK: u16 = !(Uses::MASK as u16);

impl Ghosts {
    fn add(&mut self, tag: u16, uses: u8) {
        let set = &mut self.0[usize::from(tag) % 8];
        if usize::from(tag >> 4).is_multiple_of(GHOST_DECAY_INTERVAL) {
            for ghost in set.iter_mut() {
                *ghost -= u16::from(*ghost & !HASH_MASK > 1);
            }
        }
        // Among ghosts with equal counts, the oldest is replaced.
        let replaced = (0..set.len()).rev().min_by_key(|at| set[*at] & !HASH_MASK).unwrap_or(0);
        set[..=replaced].rotate_right(1);
        set[0] = tag & HASH_MASK | u16::from(uses.max(MAX_USES_BY_RETURN.min(uses + 1)));
    }

    /// Removes the ghost of an entry that is added again. Returns the entry's use count, 0 if there was no ghost.
    fn take(&mut self, tag: u16) -> u8 {
        let set = &mut self.0[usize::from(tag) % 8];
        let same = |ghost: &u16| ghost & HASH_MASK == tag & HASH_MASK && ghost & !HASH_MASK != 0;
        let Some(found) = set.iter().position(same) else { return 0 };
        let uses = set[found] & !HASH_MASK;
        set[found] = 0;
        set[found..].rotate_left(1);
        uses as u8
    }
}

impl Evictions {
    /// Prefetches what [`Evictions::entry_added`] reads for a bucket.
    pub(super) fn prefetch(&self, bucket: usize) {
        self.ghosts.get(bucket..=bucket).into_iter().for_each(prefetch_all);
    }

    /// Notes that an entry is added. Returns the use count that it starts with.
    pub(super) fn entry_added(&mut self, bucket: usize, tag: u16) -> Uses {
        let uses = self.ghosts.get_mut(bucket).map_or(0, |ghosts| ghosts.take(tag));
        if uses > 0 {
            self.regret += (REGRET - self.regret) / REGRET_MEMORY;
        }
        Uses::from_bits(uses).min(Uses::MAX)
    }

    /// Notes that an entry was evicted from a bucket, of which there are `buckets` in all.
    pub(super) fn entry_evicted(&mut self, bucket: usize, buckets: usize, entry: &impl Evictable) {
        if !entry.uses().is_protected() {
            self.ghosts_mut(bucket, buckets).add(entry.tag(), entry.uses().bits());
        }
        self.regret -= self.regret / REGRET_MEMORY;
    }

    /// Returns a bucket's ghosts, or `None` before the first eviction.
    pub(super) fn ghosts(&self, bucket: usize) -> Option<&Ghosts> {
        self.ghosts.get(bucket)
    }

    pub(super) fn ghosts_mut(&mut self, bucket: usize, buckets: usize) -> &mut Ghosts {
        if self.ghosts.len() != buckets {
            self.resize(buckets);
        }
        &mut self.ghosts[bucket]
    }

    /// Returns the relative share of evictions for a partition of `bytes`. Among partitions of equal size, those whose
    /// evicted keys return more often evict less.
    pub(super) fn weight(&self, bytes: u64) -> u64 {
        // If every evicted key returns, returns make up half of all events, so the regret peaks at `REGRET / 2`.
        let kept = REGRET.saturating_sub(2 * self.regret).max(REGRET / LEAST_WEIGHT);
        (u128::from(bytes) * u128::from(kept)).div_ceil(u128::from(REGRET)) as u64
    }

    /// Resizes the ghosts to match the hash table. Both halves of a split bucket inherit its ghosts.
    fn resize(&mut self, buckets: usize) {
        self.ghosts.truncate(buckets);
        if self.ghosts.capacity() > buckets * 2 {
            self.ghosts.shrink_to(buckets);
        }
        if self.ghosts.capacity() < buckets {
            self.ghosts.reserve_exact(buckets - self.ghosts.len() + buckets / 16);
        }
        for bucket in self.ghosts.len()..buckets {
            let parent = bucket.checked_ilog2().and_then(|bit| self.ghosts.get(bucket ^ 1 << bit));
            self.ghosts.push(parent.cloned().unwrap_or_default());
        }
    }

    /// Chooses entries that `victims` allows. `may_go` checks what the use counts don't show: whether an entry is old,
    /// or may be evicted at all. The batch is empty if a bounded search found no such entry; the next search continues
    /// there.
    pub(super) fn choose_victims<T: Evictable>(
        &mut self,
        table: &mut HashTable<T>,
        victims: Victims,
        policy: Policy,
        mut random: u64,
        may_go: impl Fn(&T) -> bool,
    ) -> Batch {
        // New and protected entries are evicted in LRU order, so that the newest lock and the active session stay
        // longest.
        let policy = if victims == Victims::Old { policy } else { Policy::Lru };
        let highest = if victims == Victims::Any { Uses::from_bits(Uses::MASK) } else { Uses::MAX };
        let filter = Filter { policy, highest, may_go };
        let batch = (table.buckets() / BUCKETS_PER_VICTIM).clamp(1, MAX_BATCH);
        let mut searches: SmallVec<Search, MAX_BATCH> = std::iter::repeat_n(Search::default(), batch).collect();
        let mut open: SmallVec<usize, MAX_BATCH> = (0..batch).collect();
        for _ in 0..SAMPLES {
            for at in &open {
                let search = &mut searches[*at];
                search.random = next_random(&mut random);
                search.bucket = table.random_bucket(search.random);
                table.prefetch(search.bucket);
            }
            for at in &open {
                table.prefetch_items(searches[*at].bucket);
            }
            for at in &open {
                let search = &mut searches[*at];
                search.candidate = filter.next_rank(table.bucket(search.bucket), 0);
                if let Some(rank) = search.candidate {
                    table.bucket(search.bucket)[index_of(rank)].prefetch_head();
                }
            }
            open.retain(|at| {
                let Search { random, bucket, .. } = searches[*at];
                let taken = searches.iter().any(|other| other.victim.is_some_and(|victim| victim.bucket == bucket));
                !(table.accepts_sample(bucket, random) && !taken && searches[*at].improve(table, &filter))
            });
        }
        let mut batch: Batch = searches.iter().filter_map(|search| search.victim).collect();
        if batch.is_empty() {
            batch.extend(self.search_in_turn(table, &filter));
        }
        for victim in &batch {
            self.prefetch(victim.bucket);
        }
        batch
    }

    fn search_in_turn<T: Evictable>(
        &mut self,
        table: &HashTable<T>,
        filter: &Filter<impl Fn(&T) -> bool>,
    ) -> Option<Location> {
        let mut entries_read = 0;
        for _ in 0..table.buckets().min(MAX_SEARCHED_BUCKETS) {
            self.cursor = (self.cursor + 1) % table.buckets();
            let entries = table.bucket(self.cursor);
            let Some(first) = filter.next_rank(entries, 0) else { continue };
            if let Some(rank) = filter.first_that_may_go(entries, first, usize::MAX) {
                return Some(Location { bucket: self.cursor, index: index_of(rank) });
            }
            entries_read += entries.len();
            if entries_read >= MAX_SEARCHED_ENTRIES {
                break;
            }
        }
        None
    }
}

/// Which entries of a bucket are victims, and in which order.
///
/// The order is that of *ranks*: the use count (0 under LRU) and the index in one integer. Comparing pairs would take
/// longer than everything else here.
struct Filter<F> {
    policy: Policy,
    highest: Uses,
    may_go: F,
}

fn index_of(rank: usize) -> usize {
    rank & ((1 << INDEX_BITS) - 1)
}

impl<F> Filter<F> {
    /// The lowest rank from `least` on. Reads no block.
    fn next_rank<T: Evictable>(&self, entries: &[T], least: usize) -> Option<usize> {
        if self.policy == Policy::Lru {
            return (least..entries.len()).find(|index| entries[*index].uses() <= self.highest);
        }
        let rank = |(index, entry): (usize, &T)| usize::from(entry.uses().bits()) << INDEX_BITS | index;
        // Ranks below `least` wrap around, and so are higher than all others.
        let distance = entries.iter().enumerate().map(|entry| rank(entry).wrapping_sub(least)).min()?;
        least.checked_add(distance).filter(|rank| rank >> INDEX_BITS <= usize::from(self.highest.bits()))
    }

    /// Returns the lowest rank in `first..end` whose entry may be evicted. `first` must be an entry's rank.
    fn first_that_may_go<T: Evictable>(&self, entries: &[T], first: usize, end: usize) -> Option<usize>
    where
        F: Fn(&T) -> bool,
    {
        let mut rank = first;
        while rank < end {
            if (self.may_go)(&entries[index_of(rank)]) {
                return Some(rank);
            }
            rank = self.next_rank(entries, rank + 1)?;
        }
        None
    }
}

/// The search for one victim.
#[derive(Clone, Copy, Default)]
struct Search {
    /// The best victim so far.
    victim: Option<Location>,
    /// The victim's use count; 0 under LRU.
    uses: usize,
    /// The latest random number, the bucket that it picked, and the lowest rank there.
    random: u64,
    bucket: usize,
    candidate: Option<usize>,
}

impl Search {
    /// Looks for a better victim in the sampled bucket. Returns true if no other sample can have a better one.
    fn improve<T: Evictable>(&mut self, table: &mut HashTable<T>, filter: &Filter<impl Fn(&T) -> bool>) -> bool {
        let bucket = self.bucket;
        let end = if self.victim.is_some() { self.uses << INDEX_BITS } else { usize::MAX };
        let found = self.candidate.and_then(|first| filter.first_that_may_go(table.bucket(bucket), first, end));
        let Some(rank) = found else { return false };
        if self.victim.is_none() && mix(self.random).is_multiple_of(HALVE_INTERVAL) {
            table.bucket_mut(bucket).iter_mut().for_each(|entry| entry.set_uses(entry.uses().halved()));
        }
        self.uses = rank >> INDEX_BITS;
        self.victim = Some(Location { bucket, index: index_of(rank) });
        self.uses == 0
    }
}

/// `SplitMix64` (Steele, Lea, Flood: "Fast splittable pseudorandom number generators").
fn next_random(state: &mut u64) -> u64 {
    let number = mix(*state);
    *state = state.wrapping_add(GOLDEN_GAMMA);
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Evictions {
        /// Bytes that ghosts take for each bucket, with the spare capacity for more buckets.
        pub(in crate::entries) const BUCKET_BYTES: usize = size_of::<Ghosts>() + size_of::<Ghosts>() / 16;

        /// Bytes that the ghosts have allocated.
        pub(in crate::entries) fn memory(&self) -> usize {
            self.ghosts.capacity() * size_of::<Ghosts>()
        }
    }

    #[test]
    fn a_ghost_returns_once_with_its_uses_and_at_first_with_one_more() {
        for uses in 0..=Uses::MAX.bits() {
            let mut ghosts = Ghosts::default();
            ghosts.add(0x1230, uses);
            ghosts.add(0x4560, 0);
            assert_eq!(ghosts.take(0x9990), 0);
            assert_eq!(ghosts.take(0x1230), if uses < MAX_USES_BY_RETURN { uses + 1 } else { uses });
            assert_eq!(ghosts.take(0x1230), 0);
            assert_eq!(ghosts.take(0x4560), 1);
        }
    }

    #[test]
    fn ghosts_with_more_uses_stay_longer_but_not_for_ever() {
        let mut ghosts = Ghosts::default();
        ghosts.add(0x1210, 5);
        // All in one set.
        for i in 1..12 {
            ghosts.add(i << 8 | 0x10, 0);
        }
        assert_eq!(ghosts.take(0x1210), 6);
        ghosts.add(0x1210, 5);
        for i in 0..200 {
            ghosts.add(i << 7, 0);
        }
        assert_eq!(ghosts.take(0x1210), 0);
    }

    #[test]
    fn both_halves_of_a_split_bucket_have_its_ghosts() {
        let mut evictions = Evictions::default();
        evictions.resize(1);
        evictions.ghosts[0].add(0x1230, 3);
        evictions.resize(2);
        evictions.resize(5);
        assert_eq!([0, 1, 2, 3, 4].map(|bucket| evictions.entry_added(bucket, 0x1230).bits()), [4; 5]);
        evictions.resize(2);
        assert_eq!(evictions.ghosts.len(), 2);
    }
}
