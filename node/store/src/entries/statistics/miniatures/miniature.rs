//! A small cache without keys and values, which evicts with the store's own table and eviction code.

use crate::{
    entries::{
        entry::uses::Uses,
        eviction::{Evictable, Evictions, Policy, Victims, window::WINDOW_SHARE},
        hash::{HASH_BITS, mix},
        hash_table::{HashTable, Location, Tagged},
        statistics::sampler::{Access, CoarseTime, Contents, Sample},
    },
    partition::Partition,
};

/// [`Miniature::written`] counts in units of this many bytes.
const WRITTEN_UNIT: u64 = 16;

#[derive(Clone)]
pub(super) struct Miniature {
    table: HashTable<Item>,
    evictions: Evictions,
    /// The memory limit for the entries, in bytes.
    pub(super) budget: u64,
    pub(super) policy: Policy,
    bytes: u64,
    protected_bytes: u64,
    /// All writes so far, in [`WRITTEN_UNIT`]s. It wraps around.
    written: u32,
    /// No entry expires before this.
    next_deadline: CoarseTime,
    random: u64,
}

#[derive(Clone, Copy)]
struct Item {
    /// The key's position in its partition.
    hash: u64,
    partition: Partition,
    bytes: u32,
    expires: CoarseTime,
    /// [`Miniature::written`] at its last write.
    written: u32,
    uses: Uses,
    /// The last read missed in the store but hit here, so the next write is a refill that this cache would not get.
    skips_write: bool,
}

impl Item {
    fn has_size_and_tier_of(&self, contents: Contents) -> bool {
        self.bytes == contents.bytes && self.uses.protection() == contents.protection
    }
}

impl Tagged for Item {
    fn tag(&self) -> u16 {
        self.hash as u16
    }
}

impl Evictable for Item {
    fn uses(&self) -> Uses {
        self.uses
    }

    fn set_uses(&mut self, uses: Uses) {
        self.uses = uses;
    }
}

/// Sampled hashes begin with zeros, and the table chooses buckets by the first bits. This moves middle bits there.
fn position(hash: u64) -> u64 {
    hash ^ (hash >> 16 & 0xffff) << (HASH_BITS - 16)
}

impl Miniature {
    pub(super) fn new(policy: Policy) -> Self {
        Self {
            table: HashTable::new(),
            evictions: Evictions::default(),
            budget: 0,
            policy,
            bytes: 0,
            protected_bytes: 0,
            written: 0,
            next_deadline: CoarseTime::NEVER,
            random: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    #[cfg(test)]
    pub(super) fn memory(&self) -> usize {
        self.table.memory() + self.evictions.memory()
    }

    /// Replays an access. Returns whether it was a read that missed here.
    pub(super) fn replay(&mut self, partition: Partition, sample: Sample, now: CoarseTime) -> bool {
        let Sample { hash, access } = sample;
        let found = self.table.find(position(hash), None, |item| item.hash == hash);
        let live = found.filter(|found| self.table.at(*found).is_some_and(|item| item.expires >= now));
        let item = live.and_then(|location| self.table.touch(location));
        match (access, item) {
            (Access::Read(stored), Some(item)) => {
                item.uses = item.uses.incremented();
                item.skips_write = stored.is_none();
                return false;
            }
            (Access::Write(_), Some(item)) if item.skips_write => item.skips_write = false,
            (Access::Write(contents), Some(item)) if item.has_size_and_tier_of(contents) => {
                // Most writes replace a value by one of the same size, which evicts nothing.
                self.written = self.written.wrapping_add(contents.bytes.div_ceil(WRITTEN_UNIT as u32));
                self.next_deadline = self.next_deadline.min(contents.expires);
                *item =
                    Item { expires: contents.expires, written: self.written, uses: item.uses.incremented(), ..*item };
            }
            (Access::Write(contents) | Access::Read(Some(contents)), _) => self.put(partition, hash, contents),
            (Access::Read(None), None) => {}
            (Access::Delete, _) => {
                self.take(hash);
                self.table.shrink();
            }
        }
        matches!(access, Access::Read(_))
    }

    /// Adds an entry that is already in the store, as an old entry. Doesn't evict.
    pub(super) fn seed(&mut self, partition: Partition, hash: u64, contents: Contents, uses: Uses) {
        let Contents { bytes, expires, .. } = contents;
        // Half a wrap-around ago, so that the entry is not new.
        let written = self.written ^ 1 << 31;
        self.take(hash);
        self.insert(Item { hash, partition, bytes, expires, written, uses, skips_write: false });
    }

    fn put(&mut self, partition: Partition, hash: u64, contents: Contents) {
        let Contents { bytes, expires, protection } = contents;
        let uses = match self.take(hash) {
            Some(former) => former.uses.incremented(),
            None => self.evictions.entry_added(self.table.bucket_of(position(hash)), hash as u16),
        };
        self.written = self.written.wrapping_add(bytes.div_ceil(WRITTEN_UNIT as u32));
        let uses = uses.with_protection(protection);
        self.insert(Item { hash, partition, bytes, expires, written: self.written, uses, skips_write: false });
        self.evict();
    }

    fn insert(&mut self, item: Item) {
        self.account(&item, 1);
        self.next_deadline = self.next_deadline.min(item.expires);
        self.table.insert(position(item.hash), item, |item| position(item.hash));
    }

    fn take(&mut self, hash: u64) -> Option<Item> {
        self.take_at(self.table.find(position(hash), None, |item| item.hash == hash)?)
    }

    fn take_at(&mut self, location: Location) -> Option<Item> {
        let item = self.table.take(location)?;
        self.account(&item, -1);
        Some(item)
    }

    fn account(&mut self, item: &Item, sign: i64) {
        let bytes = sign * i64::from(item.bytes);
        self.bytes = self.bytes.wrapping_add_signed(bytes);
        if item.uses.is_protected() {
            self.protected_bytes = self.protected_bytes.wrapping_add_signed(bytes);
        }
    }

    /// Evicts until the entries fit the budget.
    pub(super) fn evict(&mut self) {
        let window = self.budget / WINDOW_SHARE;
        while self.bytes > self.budget {
            let victims = match self.bytes - self.protected_bytes {
                0 => Victims::Any,
                unprotected if unprotected <= window => Victims::Unprotected,
                _ => Victims::Old,
            };
            self.random += 1;
            let written = self.written;
            let is_old = |item: &Item| u64::from(written.wrapping_sub(item.written)) * WRITTEN_UNIT >= window;
            let Self { table, evictions, policy, random, .. } = self;
            let may_go = |item: &Item| victims != Victims::Old || is_old(item);
            let mut batch = evictions.choose_victims(table, victims, *policy, mix(*random), may_go);
            if batch.is_empty() {
                batch = evictions.choose_victims(table, Victims::Any, *policy, mix(*random), |_| true);
            }
            for victim in batch {
                let Some(item) = self.take_at(victim) else { return };
                self.evictions.entry_evicted(victim.bucket, self.table.buckets(), &item);
            }
            self.table.shrink();
        }
    }

    /// Drops the entries that have expired.
    pub(super) fn expire(&mut self, now: CoarseTime) {
        if self.next_deadline < now {
            self.retain(|_, _, expires| expires >= now);
        }
    }

    /// Drops the entries that `keep` rejects by their partition, hash and deadline.
    pub(super) fn retain(&mut self, keep: impl Fn(Partition, u64, CoarseTime) -> bool) {
        let Self { table, bytes, protected_bytes, next_deadline, .. } = self;
        *next_deadline = CoarseTime::NEVER;
        table.retain(|item| {
            let stays = keep(item.partition, item.hash, item.expires);
            if stays {
                *next_deadline = item.expires.min(*next_deadline);
            } else {
                *bytes -= u64::from(item.bytes);
                *protected_bytes -= if item.uses.is_protected() { u64::from(item.bytes) } else { 0 };
            }
            stays
        });
    }
}
