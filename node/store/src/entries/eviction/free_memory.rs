//! Evicts entries from a [`Store`].

use bytes::Bytes;

use super::{Policy, Victims, accounting::Accounting, window::Window};
use crate::{
    entries::{
        Cause, INVALIDATED_TAGS, INVALIDATIONS, Store, Value, collection::Kind, entry::EntryBox, hash::mix,
        hash_table::Location, map_names::is_invalidation,
    },
    version::Version,
};

/// An eviction of several victims frees at least this many bytes, even if fewer are needed: their memory was prefetched
/// together.
pub(crate) const MIN_EVICTION: u64 = 1 << 10;

/// A collection above this size adds only `WEIGHT_OF_HUGE` to its partition's share of evictions. With its full size,
/// the partition would lose all other entries, and then the collection, however often that is read.
const HUGE_BYTES: u64 = 4 << 20;
const WEIGHT_OF_HUGE: u64 = 64 << 10;

/// The number of entries that were evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evicted {
    pub entries: usize,
    /// The number of evicted entries that were protected.
    pub protected: usize,
    /// The number of evicted entries that were lists without a TTL.
    pub lists: usize,
}

impl Evicted {
    fn count(&mut self, entry: &EntryBox) {
        let is_list = || matches!(entry.value(), Value::Collection(items) if items.kind() == Kind::List);
        self.entries += 1;
        self.lists += usize::from(entry.deadline().is_none() && is_list());
    }
}

impl Store {
    /// Accounted bytes of the entries that `victims` allows to evict.
    pub fn evictable_bytes(&self, victims: Victims) -> u64 {
        let counts = &self.accounting;
        let invalidations = || self.map_len(INVALIDATIONS) + self.map_len(INVALIDATED_TAGS);
        match victims {
            Victims::Old => counts.bytes - counts.protected_bytes() - counts.window.bytes(),
            Victims::Unprotected => counts.bytes - counts.protected_bytes(),
            Victims::Any if self.len() == invalidations() + counts.pinned_entries => 0,
            Victims::Any => counts.bytes - counts.pinned_bytes(),
        }
    }

    /// Returns this partition's relative share of the node's evictions. 0 only if the partition has no such victims.
    pub fn eviction_weight(&self, victims: Victims) -> u64 {
        let is_victim = |entry: &&EntryBox| match victims {
            Victims::Old => !entry.uses().is_protected() && !self.accounting.window.contains(entry.version()),
            Victims::Unprotected => !entry.uses().is_protected(),
            Victims::Any => !self.accounting.groups.is_pinned(self.maps.name(entry.map()), entry.key()),
        };
        let huge = self.statistics.largest.hashes_above(HUGE_BYTES).flat_map(|hash| self.with_hash(hash));
        let huge = huge.filter(|entry| entry.large_collection().is_some()).filter(is_victim);
        let discount: u64 = huge.map(|entry| entry.bytes().saturating_sub(WEIGHT_OF_HUGE)).sum();
        self.evictions.weight(self.evictable_bytes(victims).saturating_sub(discount))
    }

    /// Evicts entries until at least `bytes` are free, and passes map and key of each to `removed`, because replicas
    /// must remove them too. Frees less if `victims` allows no more, or if those entries are so rare that a bounded
    /// search finds none.
    pub fn evict(
        &mut self,
        bytes: u64,
        victims: Victims,
        policy: Policy,
        random: u64,
        mut removed: impl FnMut(&Bytes, &[u8]),
    ) -> Evicted {
        let before = self.bytes();
        let target = before.saturating_sub(bytes);
        let mut evicted = Evicted::default();
        while self.bytes() > target {
            let first = Victims::ALL.into_iter().find(|first| self.evictable_bytes(*first) > 0);
            let Some(first) = first.filter(|first| *first <= victims) else { break };
            let Self { table, evictions, maps, accounting: Accounting { window, groups, .. }, .. } = self;
            let may_go = |entry: &EntryBox| match first {
                Victims::Old => !window.contains(entry.version()),
                Victims::Unprotected => true,
                Victims::Any => {
                    let map = maps.name(entry.map());
                    // Without its invalidation, an invalid entry would be valid again.
                    !is_invalidation(map) && !groups.is_pinned(map, entry.key())
                }
            };
            let batch = evictions.choose_victims(table, first, policy, mix(random ^ evicted.entries as u64), may_go);
            if batch.is_empty() {
                break;
            }
            for victim in batch {
                let Some(entry) = self.table.take(victim) else { continue };
                removed(self.maps.name(entry.map()), entry.key());
                self.evictions.entry_evicted(victim.bucket, self.table.buckets(), &entry);
                self.entry_removed(self.hash_of(&entry), &entry, Cause::Evicted);
                evicted.count(&entry);
                evicted.protected += usize::from(first == Victims::Any);
                if self.bytes() <= target && (first != Victims::Old || before - self.bytes() >= MIN_EVICTION) {
                    break;
                }
            }
            self.table.shrink();
        }
        evicted
    }

    /// Evicts entries until each group has freed its bytes in `wanted`, or until `searched` entries were examined, and
    /// decrements both. Passes each map and key to `removed`. `wanted` must be 0 for pinned groups.
    ///
    /// The search starts at a random bucket. Entries used since the last search get a second chance.
    pub fn evict_groups(
        &mut self,
        wanted: &mut [u64],
        searched: &mut usize,
        random: u64,
        mut removed: impl FnMut(&Bytes, &[u8]),
    ) -> Evicted {
        let first = self.table.random_bucket(random);
        let buckets = self.table.buckets();
        let mut evicted = Evicted::default();
        for bucket in (first..buckets).chain(0..first) {
            if *searched == 0 || wanted.iter().all(|bytes| *bytes == 0) {
                break;
            }
            self.table.bucket(bucket).iter().for_each(EntryBox::prefetch_head);
            let mut index = 0;
            while let Some(entry) = self.table.bucket(bucket).get(index) {
                *searched = searched.saturating_sub(1);
                let group = self.group_of(entry.map(), entry.key());
                let uses = entry.uses();
                let Some(group) = group.filter(|group| wanted[*group] > 0) else {
                    index += 1;
                    continue;
                };
                if !uses.is_unused() {
                    self.table.bucket_mut(bucket)[index].set_uses(uses.halved());
                    index += 1;
                    continue;
                }
                let Some(entry) = self.table.take(Location { bucket, index }) else { break };
                wanted[group] = wanted[group].saturating_sub(entry.bytes());
                removed(self.maps.name(entry.map()), entry.key());
                self.evictions.entry_evicted(bucket, buckets, &entry);
                self.entry_removed(self.hash_of(&entry), &entry, Cause::Evicted);
                evicted.count(&entry);
            }
        }
        self.table.shrink();
        evicted
    }

    /// Begins a window for entries that will be copied from a primary or a snapshot: `last` is the source's last
    /// change, and entries up to `start` are old. Call this while the store is empty, because it iterates over all
    /// entries.
    pub fn restart_window(&mut self, start: Version, last: Version) {
        self.accounting.window = Window::new(start, last);
        self.recount();
    }
}
