//! Chooses the entries to evict.
//!
//! # LFU and LRU
//!
//! As in Redis, a few entries are sampled and the best victim among them goes; there is no global list. Here the
//! samples are whole buckets of the hash table, which keep their entries sorted by last use:
//!
//! - `lru` evicts the least recently used entry of a bucket: its first one.
//! - `lfu` evicts the entry with the fewest uses, of equal ones the least recently used. Uses are counted up to 15,
//!   in four bits beside the entry's pointer. Now and then the counts of a bucket are halved, so that former favourites
//!   leave.
//!
//! Buckets are picked at random and not in turn, because a clock hand favours keys behind a gap, and whoever knows
//! where it is could aim at certain keys.
//!
//! # Ghosts
//!
//! An evicted entry leaves a ghost of two bytes ([`Ghosts`]) with its use count. If the key is added again soon, it
//! continues with that count plus one. So a key that is read every few minutes differs from one that is read once, even
//! though both are evicted before their next use.
//!
//! # `auto`
//!
//! `lfu` keeps a scan from emptying the cache, but `lru` is better where mostly recent keys are read again. `auto` lets
//! them compete (set dueling: Qureshi and others, "Adaptive insertion policies for high performance caching"). One
//! bucket in 256 always uses LRU, another one always LFU. A ghost that returns to one of them is a miss that the policy
//! caused. All other buckets use the policy with fewer such misses at present. Small partitions have few such buckets, or none, so
//! all partitions of a node learn together ([`Evictions::learn`]).
//!
//! # Batches
//!
//! An eviction mostly waits for memory. So several victims are chosen at a time, and what they need is prefetched
//! together.

use mizuya_wire::settings::Eviction;
use smallvec::{SmallVec, smallvec};

use super::{
    entry::{EntryBox, MAX_USES, prefetch_all},
    hash::{GOLDEN_GAMMA, mix},
    hash_table::{HashTable, Location},
};

/// In `auto`, one of this many buckets always uses LRU, and another one LFU.
const DUEL_BUCKETS: usize = 256;
/// Limit of [`Evictions::lfu_lead`], so that a new workload is noticed after a few misses.
const MAX_LEAD: i32 = 64;
/// How many buckets are sampled for a victim, unless one has an entry that was never used again. About one sample in
/// five is rejected.
const SAMPLES: usize = 5;
/// The use counts of a bucket are halved with one in this many of its evictions.
const HALVE_INTERVAL: u64 = 1024;
/// Returning counts as a use only up to this count. Otherwise all keys of a long loop would reach the highest count and
/// evict each other.
const MAX_USES_BY_RETURN: u8 = 6;
/// The use counts in a set of ghosts drop by one with one in so many ghosts that are added.
const GHOST_DECAY_INTERVAL: usize = 8;
/// Most victims of a batch.
const MAX_BATCH: usize = 8;
/// Buckets that there must be for each victim of a batch, so that a small partition doesn't lose many entries at once.
const BUCKETS_PER_VICTIM: usize = 8;
/// The highest [`Evictions::regret`], and how many evictions or returns it remembers.
const REGRET: u32 = 1 << 16;
const REGRET_MEMORY: u32 = 64;
/// A partition loses at least this part of what it would lose without regret, so that it is noticed when its entries don't return any
/// more: 1/16.
const LEAST_WEIGHT: u32 = 16;
/// Bytes that ghosts take for each bucket, with the spare capacity for more buckets.
#[cfg(test)]
pub(super) const BUCKET_BYTES: usize = size_of::<Ghosts>() + size_of::<Ghosts>() / 16;
/// Bits for an index in a bucket.
const INDEX_BITS: u32 = 32;

/// Entries to evict, each of another bucket.
pub(super) type Victims = SmallVec<[Location; MAX_BATCH]>;

/// A partition's memory of its evictions.
#[derive(Default)]
pub(super) struct Evictions {
    /// Misses that LRU caused in its buckets, minus those that LFU caused in its own. Keys that are added for the first
    /// time don't count, since no policy could have kept them.
    lfu_lead: i32,
    /// The same of the node's other partitions.
    lead_elsewhere: i32,
    /// Shifts which buckets always use the same policy: in small partitions they would otherwise be many.
    shift: usize,
    /// For each bucket. Empty before the first eviction.
    ghosts: Vec<Ghosts>,
    /// Share of the latest evictions that were a mistake, because the entry returned soon: a moving average, up to [`REGRET`].
    regret: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Lru,
    Lfu,
}

/// The latest evicted entries of a bucket, in eight sets of four; three bits of the hash choose the set. A ghost has
/// twelve other bits of the hash and the use count that the entry returns with, or 0 if it is free. A set is sorted
/// from new to old, and a new ghost replaces the one with the fewest uses.
#[derive(Clone, Default)]
#[repr(align(64))]
struct Ghosts([[u16; 4]; 8]);

/// The hash's bits in a ghost.
const HASH_MASK: u16 = !(MAX_USES as u16);

impl Ghosts {
    fn add(&mut self, tag: u16, uses: u8) {
        let set = &mut self.0[usize::from(tag) % 8];
        if usize::from(tag >> 4).is_multiple_of(GHOST_DECAY_INTERVAL) {
            for ghost in set.iter_mut() {
                *ghost -= u16::from(*ghost & !HASH_MASK > 1);
            }
        }
        // Of equal ones the oldest is replaced.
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
    pub(super) fn entry_added(&mut self, bucket: usize, tag: u16) -> u8 {
        let uses = self.ghosts.get_mut(bucket).map_or(0, |ghosts| ghosts.take(tag));
        if uses > 0 {
            self.regret += (REGRET - self.regret) / REGRET_MEMORY;
        }
        let step = match self.place_in_duel(bucket) {
            0 if uses > 0 => 1,
            1 if uses > 0 => -1,
            _ => 0,
        };
        self.lfu_lead = (self.lfu_lead + step).clamp(-MAX_LEAD, MAX_LEAD);
        uses
    }

    /// Notes that an entry was evicted from a bucket, of which there are `buckets` in all.
    pub(super) fn entry_evicted(&mut self, bucket: usize, buckets: usize, entry: &EntryBox) {
        if self.ghosts.len() != buckets {
            self.resize(buckets);
        }
        self.ghosts[bucket].add(entry.tag(), entry.uses());
        self.regret -= self.regret / REGRET_MEMORY;
    }

    /// Only entries are left that are to go last.
    pub(super) fn only_last_left(&mut self) {
        self.regret = REGRET;
    }

    /// What a partition of `bytes` should lose, compared with others. Of partitions of one size, those lose less whose entries
    /// return more often.
    pub(super) fn weight(&self, bytes: u64) -> u64 {
        // If all return, half of all evictions and returns are returns.
        let kept = REGRET.saturating_sub(2 * self.regret).max(REGRET / LEAST_WEIGHT);
        (u128::from(bytes) * u128::from(kept) / u128::from(REGRET)) as u64
    }

    /// Follows the hash table's size. Both halves of a bucket that was split get its ghosts.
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

    /// Learns what all partitions of the node have found out together. `place` is that of this one among them, from 0 to 1. Returns
    /// what it adds.
    pub(super) fn learn(&mut self, lfu_lead: i32, place: f64) -> i32 {
        self.lead_elsewhere = lfu_lead - self.lfu_lead;
        self.shift = (place * DUEL_BUCKETS as f64) as usize;
        self.lfu_lead
    }

    /// In `auto`, a bucket at place 0 always uses LRU, and one at place 1 LFU.
    fn place_in_duel(&self, bucket: usize) -> usize {
        (bucket + self.shift) % DUEL_BUCKETS
    }

    fn policy(&self, bucket: usize, eviction: Eviction) -> Policy {
        match (eviction, self.place_in_duel(bucket)) {
            (Eviction::Lru | Eviction::VolatileLru, _) | (Eviction::Auto, 0) => Policy::Lru,
            (Eviction::Lfu, _) | (Eviction::Auto, 1) => Policy::Lfu,
            (Eviction::Auto, _) if self.lfu_lead + self.lead_elsewhere < 0 => Policy::Lru,
            (Eviction::Auto, _) => Policy::Lfu,
        }
    }

    /// Chooses at least one victim, unless the table is empty.
    pub(super) fn choose_victims(
        &self,
        table: &mut HashTable<EntryBox>,
        eviction: Eviction,
        mut random: u64,
    ) -> Victims {
        let batch = (table.buckets() / BUCKETS_PER_VICTIM).clamp(1, MAX_BATCH);
        let mut searches: SmallVec<[Search; MAX_BATCH]> = smallvec![Search::default(); batch];
        let mut open: SmallVec<[usize; MAX_BATCH]> = (0..batch).collect();
        for _ in 0..SAMPLES {
            for at in &open {
                let random = next_random(&mut random);
                searches[*at].sample = (random, table.random_bucket(random));
                table.prefetch(searches[*at].sample.1);
            }
            for at in &open {
                table.prefetch_items(searches[*at].sample.1);
            }
            open.retain(|at| {
                let (random, bucket) = searches[*at].sample;
                let taken = searches.iter().any(|other| other.victim.is_some_and(|victim| victim.bucket == bucket));
                !(table.accepts_sample(bucket, random) && !taken && self.search(table, eviction, &mut searches[*at]))
            });
        }
        let mut victims: Victims = searches.iter().filter_map(|search| search.victim).collect();
        if victims.is_empty() {
            victims.extend(table.first_from(table.random_bucket(next_random(&mut random))));
        }
        for victim in &victims {
            table.at(*victim).into_iter().for_each(EntryBox::prefetch_head);
            self.prefetch(victim.bucket);
        }
        victims
    }

    /// Looks for a better victim in the sampled bucket. Returns true if no other sample can have a better one. The last
    /// entry of a bucket is spared, since it may have been written just now.
    fn search(&self, table: &mut HashTable<EntryBox>, eviction: Eviction, search: &mut Search) -> bool {
        let (random, bucket) = search.sample;
        let policy = self.policy(bucket, eviction);
        if search.victim.is_some() && policy == Policy::Lru {
            return false;
        }
        let Some((_, entries)) = table.bucket(bucket).split_last() else { return false };
        // Use count and index in one integer: comparing pairs would take longer than everything else here.
        let mut ranks =
            entries.iter().enumerate().map(|(index, entry)| usize::from(entry.uses()) << INDEX_BITS | index);
        let lowest = match policy {
            Policy::Lru => ranks.next(),
            Policy::Lfu => ranks.min(),
        };
        let Some(rank) = lowest else { return false };
        let uses = rank >> INDEX_BITS;
        let index = rank & ((1 << INDEX_BITS) - 1);
        if search.victim.is_none() && mix(random).is_multiple_of(HALVE_INTERVAL) {
            table.bucket_mut(bucket).iter_mut().for_each(|entry| entry.set_uses(entry.uses() / 2));
        }
        if search.victim.is_none() || uses < search.uses {
            *search = Search { uses, victim: Some(Location { bucket, index }), ..*search };
        }
        uses == 0 || policy == Policy::Lru
    }
}

/// The search for one victim.
#[derive(Clone, Copy, Default)]
struct Search {
    /// The best one so far.
    victim: Option<Location>,
    /// Its use count.
    uses: usize,
    /// The latest random number and the bucket that it picked.
    sample: (u64, usize),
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

    #[test]
    fn a_ghost_returns_once_with_its_uses_and_at_first_with_one_more() {
        for uses in 0..=MAX_USES {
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
        assert_eq!([0, 1, 2, 3, 4].map(|bucket| evictions.entry_added(bucket, 0x1230)), [4; 5]);
        evictions.resize(2);
        assert_eq!(evictions.ghosts.len(), 2);
    }
}
