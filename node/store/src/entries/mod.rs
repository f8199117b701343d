//! The entries of one partition: Redis' keyspace, with maps in place of numbered databases.
//!
//! A [`Store`] is deterministic: it changes only by [`Change`]s and knows neither clock nor cluster, so a primary and
//! its replicas have equal stores after the same changes. It consists of
//!
//! - a hash table of all maps' entries, iterated in hash order (`hash_table`). The hash depends on the cluster's
//!   seed only, so a position in this order means the same on every node. `SCAN` cursors (rule C2, cursors) and the
//!   synchronisation of replicas are such positions;
//! - one block of memory for each entry (`entry`), and the maps' names (`maps`);
//! - the deadlines in order (`deadlines`), and the prefixes and tags whose keys were invalidated (`invalidations`);
//! - the accounted bytes, and what eviction remembers (`eviction`);
//! - samples of its accesses, from which a node finds hot keys and estimates the miss-ratio curve ([`statistics`]);
//! - a digest by which two stores are compared (`digest`).

mod allocation;
mod change;
pub mod collection;
mod deadlines;
mod defrag;
mod digest;
mod entry;
mod eviction;
mod hash;
mod hash_table;
mod invalidations;
mod key;
mod map_names;
mod maps;
mod pieces;
pub mod statistics;
mod tags;
mod usage;

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use mizuya_settings::memory::MAX_VALUE_BYTES;
use mizuya_wire::admin::DatabaseSize;

pub use self::{
    allocation::page_usage::PageUsage,
    change::{
        Cause, Change, ChangeOf, CollectionEdit, MIN_ADOPTED_VALUE, NewValue, Op, Record, StringPatch, fills_buffer,
    },
    defrag::DefragCursor,
    digest::RangeDigest,
    entry::{CompressedView, DEADLINE_BYTES, Entry, MIN_SHARED_VALUE, SLOT_BYTES, Value},
    eviction::{
        Policy, Victims,
        accounting::Accounting,
        free_memory::Evicted,
        groups::{GroupRule, Groups},
        loading::LoadPriority,
        window::{WINDOW_GENERATIONS, WINDOW_SHARE},
    },
    hash::{HASH_BITS, HashOrder, mix},
    invalidations::{Invalidated, Urgency},
    key::{Key, LookupHint},
    map_names::{
        DELETED, DELETIONS, Database, FLUSHES, INVALIDATED, INVALIDATED_TAGS, INVALIDATIONS, SCRIPTS, is_hidden,
        is_invalidation, is_refills,
    },
    maps::MAP_OVERHEAD,
    pieces::{LargeEntry, Piece},
    statistics::key_events::GOLDEN_STEP,
    tags::{MAX_TAG_BYTES, MAX_TAGS, Tags},
    usage::BucketUsage,
};
pub(crate) use self::{change::overwritten, invalidations::invalidation, statistics::key_events::KeyUse};
use self::{
    collection::{Collection, DiscardedPages, Edited, Kind, edit_packed},
    deadlines::{Deadlines, TickAndHash, fields::FieldDeadlines},
    entry::{EntryBox, EntryValue, NewEntry, uses::Uses},
    eviction::{Evictable, Evictions, groups::Class},
    hash_table::{HashTable, Location, Tagged},
    invalidations::retired_tags::RetiredTags,
    maps::{MapId, Maps},
    statistics::{
        Statistics,
        key_events::LifeEvent,
        sampler::{Access, Contents, Sampler},
    },
};
use crate::{clock::Millis, compression::Compressed, version::Version};

/// A scan resumes only at positions in which this many low bits are zero. All entries between two such positions are
/// visited in one step; there are several only in a partition with millions of entries.
pub const SCAN_STEP_BITS: u32 = 24;

/// The map name that seeds the hash order of the elements in all collections.
const ELEMENTS: &[u8] = b"\0elements";
/// A collection of more bytes is freed in steps.
const MAX_FREED_AT_ONCE: usize = 256 << 10;

/// The entries of a store that was cleared, or a large collection, to be freed in steps (Redis' lazy freeing). Freeing
/// a million in one step would block other commands.
pub struct Discarded {
    entries: HashTable<EntryBox>,
    pages: DiscardedPages,
}

impl Discarded {
    fn new(entries: HashTable<EntryBox>) -> Self {
        Self { entries, pages: DiscardedPages::default() }
    }

    /// Frees about this many entries or pages. Returns false once all are freed.
    pub fn free(&mut self, count: usize) -> bool {
        if self.pages.free(count) {
            return true;
        }
        self.entries.drop_some(count, |entry| {
            if let Some(large) = entry.large_collection() {
                Collection::clone(large).discard(&mut self.pages);
            }
        });
        self.entries.len() > 0 || self.pages.free(count)
    }
}

impl std::fmt::Debug for Discarded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Discarded({})", self.entries.len())
    }
}

/// An entry as it was, for [`Store::restore`].
#[derive(Clone)]
pub struct SavedEntry {
    value: EntryValue<'static>,
    tags: Tags,
    expires: u64,
    pub version: Version,
}

impl SavedEntry {
    /// Whether the value is a collection that fits into no message, and so is only transferred in pieces.
    pub fn is_too_large_to_copy(&self) -> bool {
        matches!(&self.value, EntryValue::Collection(Edited::Large(large)) if large.bytes() > MAX_VALUE_BYTES)
    }
}

/// The part of a long string that a patch replaces, for [`Store::restore_range`].
pub struct SavedRange {
    offset: usize,
    bytes: Vec<u8>,
    /// The length of the whole string.
    length: usize,
    expires: u64,
    version: Version,
}

/// The entries of one partition.
pub struct Store {
    seed: u64,
    elements_order: HashOrder,
    table: HashTable<EntryBox>,
    maps: Maps,
    deadlines: Deadlines,
    field_deadlines: FieldDeadlines,
    evictions: Evictions,
    pub accounting: Accounting,
    statistics: Statistics,
    pub invalidated: Invalidated,
    /// Sum of the entries' digests.
    digest: u64,
    discarded: Vec<Discarded>,
    /// Where the next search for expired entries begins.
    next_expired: Option<TickAndHash>,
    /// While this is set, [`Store::get`] doesn't count as a use.
    pub no_touch: bool,
}

/// The arguments of [`Store::put`].
struct Put<'a> {
    map: &'a [u8],
    key: Key<'a>,
    tags: &'a Tags,
    value: EntryValue<'a>,
    expires: u64,
    version: Version,
}

/// How much of an existing entry a change writes.
#[derive(Clone, Copy)]
enum Written {
    Whole,
    Part,
}

impl Written {
    /// Returns the bytes that count towards the window of new entries. One changed field of a huge hash must not flush
    /// the window.
    fn bytes(self, before: u64, after: u64) -> u64 {
        match self {
            Self::Whole => after,
            Self::Part => after.saturating_sub(before).max(after.min(MIN_SHARED_VALUE as u64)),
        }
    }
}

/// The entries that [`Store::scan`] visits.
#[derive(Clone, Copy)]
pub enum Listed {
    LiveAt(Millis),
    /// Includes those that have expired or were invalidated, and may be served stale.
    Stored,
}

/// The result of applying a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    Whole,
    /// The change was ignored: this copy lacks the collection or has another version of it (rule W10, changes of
    /// elements).
    NotForThisCopy,
}

impl Tagged for EntryBox {
    fn tag(&self) -> u16 {
        Self::tag(self)
    }

    fn prefetch_head(&self) {
        Self::prefetch_head(self);
    }
}

impl Evictable for EntryBox {
    fn uses(&self) -> Uses {
        Self::uses(self)
    }

    fn set_uses(&mut self, uses: Uses) {
        Self::set_uses(self, uses);
    }
}

impl Store {
    /// An empty store. All nodes of a cluster use the same `seed`, which decides the order of entries.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            elements_order: HashOrder::new(seed, ELEMENTS),
            table: HashTable::new(),
            maps: Maps::new(seed),
            deadlines: Deadlines::default(),
            field_deadlines: FieldDeadlines::default(),
            evictions: Evictions::default(),
            invalidated: Invalidated::default(),
            accounting: Accounting::default(),
            statistics: Statistics::default(),
            digest: 0,
            discarded: Vec::new(),
            next_expired: None,
            no_touch: false,
        }
    }

    /// Removes all entries of all maps in constant time. Their memory stays allocated until the caller frees what
    /// [`Store::take_discarded`] returns.
    pub fn clear_all(&mut self) {
        let former = std::mem::replace(self, Self::new(self.seed));
        self.discarded = former.discarded;
        self.count_groups(&former.accounting.groups);
        if former.table.len() > 0 {
            self.discarded.push(Discarded::new(former.table));
        }
    }

    /// As [`Store::clear_all`], but scripts stay.
    fn clear_databases(&mut self) {
        if self.map_len(SCRIPTS) == 0 {
            return self.clear_all();
        }
        for map in self.maps.names() {
            if !is_hidden(&map) || is_refills(&map) {
                self.clear_map(&map);
            }
        }
    }

    /// The entries that were cleared since the last call, for the caller to free.
    pub fn take_discarded(&mut self) -> Vec<Discarded> {
        std::mem::take(&mut self.discarded)
    }

    /// The entry, if it exists, hasn't expired and wasn't invalidated. Counts as a use.
    #[inline]
    pub fn get<'k>(&mut self, map: &[u8], key: impl Into<Key<'k>>, now: Millis) -> Option<Entry<'_>> {
        let key = key.into();
        let (hash, location) = self.find(map, key)?;
        if self.statistics.sampler.selects(hash) {
            self.statistics.record_life(hash, self.maps.named(map), &key, LifeEvent::Read);
        }
        let entry = Self::used(&mut self.table, self.no_touch, location?)?.view(now)?;
        self.invalidated.ended(map, &key, entry).is_none().then_some(entry)
    }

    /// As [`Store::get`], for a read that counts as a hit or a miss. Such reads feed the miss-ratio curve.
    #[inline]
    pub fn read<'k>(&mut self, map: &[u8], key: impl Into<Key<'k>>, now: Millis) -> Option<Entry<'_>> {
        let key = key.into();
        let (hash, location) = self.find(map, key).unwrap_or_else(|| (self.position_in(map, key), None));
        if self.statistics.sampler.selects(hash) {
            self.sample_read(hash, location, map, &key, now);
        }
        if self.statistics.key_events.draws() {
            let access = KeyUse::of_read(self.peek(map, key, now));
            self.statistics.record_access(hash, self.maps.named(map), &key, access);
        }
        let entry = Self::used(&mut self.table, self.no_touch, location?)?.view(now)?;
        self.invalidated.ended(map, &key, entry).is_none().then_some(entry)
    }

    /// Records a read of a key that the sampler selects.
    #[cold]
    fn sample_read(&mut self, hash: u64, location: Option<Location>, map: &[u8], key: &[u8], now: Millis) {
        let stored = location.and_then(|location| self.table.at(location));
        let is_stored = stored.is_some();
        let is_valid = |entry: Entry<'_>| self.invalidated.ended(map, key, entry).is_none();
        let found = stored.filter(|stored| stored.view(now).is_some_and(is_valid)).map(Contents::of);
        self.statistics.sampler.record(hash, Access::Read(found));
        if is_stored && found.is_none() {
            // A later tick removes the expired entry.
            self.statistics.record_life(hash, self.maps.named(map), key, LifeEvent::Removed(Cause::Expired));
        }
        self.statistics.record_life(
            hash,
            self.maps.named(map),
            key,
            if found.is_some() { LifeEvent::Read } else { LifeEvent::Missed },
        );
    }

    /// Returns the entry at a location, and counts a use unless `no_touch` is set.
    #[inline]
    fn used(table: &mut HashTable<EntryBox>, no_touch: bool, location: Location) -> Option<&EntryBox> {
        if no_touch {
            return table.at(location);
        }
        let entry = table.touch(location)?;
        entry.set_uses(entry.uses().incremented());
        Some(entry)
    }

    /// As [`Store::get`], but also returns an expired entry that is still stored, with its deadline or invalidation
    /// time, if any.
    pub fn get_including_expired<'k>(
        &mut self,
        map: &[u8],
        key: impl Into<Key<'k>>,
    ) -> Option<(Entry<'_>, Option<Millis>)> {
        let key = key.into();
        let location = self.find(map, key)?.1?;
        // No entry has expired at time 0.
        let entry = Self::used(&mut self.table, self.no_touch, location)?.view(Millis(0))?;
        let invalidated = self.invalidated.ended(map, &key, entry);
        Some((entry, entry.expires().into_iter().chain(invalidated).min()))
    }

    /// As [`Store::get`], but doesn't count as a use.
    #[inline]
    pub fn peek<'k>(&self, map: &[u8], key: impl Into<Key<'k>>, now: Millis) -> Option<Entry<'_>> {
        let key = key.into();
        let entry = self.table.at(self.find(map, key)?.1?)?;
        entry.view(now).filter(|entry| self.invalidated.ended(map, &key, *entry).is_none())
    }

    /// Returns the version of an entry that no deadline changes before `until`. `None` for a hash with field TTLs.
    #[inline]
    pub fn version_until(&self, map: &[u8], key: Key<'_>, until: Millis) -> Option<Version> {
        let stored = self.table.at(self.find(map, key)?.1?)?;
        let entry = stored.view(until).filter(|entry| self.invalidated.ended(map, &key, *entry).is_none())?;
        let has_field_ttls = self.field_deadlines.len() > 0
            && stored.fields().is_some_and(|fields| fields.expiring_fields().next().is_some());
        (!has_field_ttls).then(|| entry.version())
    }

    /// Loads what [`Store::prefetch_bucket`] reads. Pays only if other work comes between the two.
    #[inline]
    pub fn prefetch_bucket_address(&self, hint: LookupHint) {
        self.table.prefetch(self.table.bucket_of(hint.position()));
    }

    /// The first step to prefetch an entry that will be looked up: its bucket in the hash table. A batch of commands
    /// does each step for all of its keys, so that their cache misses overlap.
    #[inline]
    pub fn prefetch_bucket(&self, hint: LookupHint) {
        self.table.prefetch_items(self.table.bucket_of(hint.position()));
    }

    /// The second prefetch step: loads the entry itself. Returns a better hint for the lookup.
    #[inline]
    pub fn prefetch_entry(&self, hint: LookupHint) -> LookupHint {
        let Some((index, entry)) = self.table.candidate(hint.position()) else { return hint };
        entry.prefetch();
        hint.seen_at(index)
    }

    /// As [`Store::change`], for a change that was received or stored.
    pub fn apply(&mut self, op: &Op, version: Version) -> Applied {
        self.change(&op.change(), version)
    }

    /// Applies a change. Keys and values are copied, so that they don't keep a read buffer alive, except for a long
    /// [`NewValue::Owned`], which is shared.
    pub fn change(&mut self, change: &Change<'_>, version: Version) -> Applied {
        match change {
            Change::Put { map, key, value, dictionary, expires, tags } => {
                let expires = expires.map_or(entry::NEVER, |at| at.0);
                let stored = EntryValue::of_put(value.clone(), dictionary.as_ref());
                self.put(Put { map, key: *key, tags, value: stored, expires, version }, Written::Whole);
                if is_invalidation(map) {
                    self.invalidated.of_kind_mut(map).add(key, value, Millis(expires), version);
                }
            }
            Change::Edit { map, key, edit, expires } => return self.edit(map, *key, edit, *expires, version),
            Change::Patch { map, key, patch, expires } => return self.patch(map, *key, patch, *expires, version),
            Change::Remove { map, key, cause } => self.remove(map, *key, *cause),
            Change::Clear { map: Some(map) } => self.clear_map(map),
            Change::Clear { map: None } => self.clear_databases(),
        }
        Applied::Whole
    }

    /// Reads a page of entries of all maps, from a position on, as changes that recreate them. Returns the position of
    /// the next page, or none after the last one. The first position is 0.
    ///
    /// A page has about `max_bytes`, and at least one entry if there is any. It includes expired entries that weren't
    /// removed yet. A page ends before a collection of more than `max_bytes`, even if that leaves the page empty: see
    /// [`Store::large_entry_at`].
    pub fn read_from(&self, position: u64, max_bytes: usize) -> (Vec<Record>, Option<u64>) {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        for (hash, entry) in self.from(position) {
            // Entries with the same hash stay on one page, since the next one starts at a hash.
            let is_large = entry.large_collection().is_some_and(|large| large.bytes() > max_bytes);
            if (bytes >= (max_bytes as u64).max(1) || is_large && hash > position) && last != Some(hash) {
                return (records, Some(hash));
            }
            last = Some(hash);
            bytes = bytes.saturating_add(entry.bytes());
            records.push(self.record_of(entry));
        }
        (records, None)
    }

    /// Saves an entry's current state, even if it has expired or was invalidated. A large value is shared, not copied.
    pub fn save(&self, map: &[u8], key: &[u8]) -> Option<SavedEntry> {
        let entry = self.stored(map, key)?;
        let tags = Tags::from_bytes(entry.tags());
        Some(SavedEntry { value: entry.clone_value(), tags, expires: entry.expires(), version: entry.version() })
    }

    /// Restores a key to the state that [`Store::save`] returned. `None` removes the key.
    pub fn restore(&mut self, map: &[u8], key: &[u8], saved: Option<SavedEntry>) {
        let Some(SavedEntry { value, tags, expires, version }) = saved else {
            return self.remove(map, key.into(), Cause::Deleted);
        };
        self.put(Put { map, key: key.into(), tags: &tags, value, expires, version }, Written::Whole);
        self.index_field_deadlines(map, key);
    }

    /// Saves what a patch is about to change. Unlike [`Store::save`], this doesn't make the patch copy the string.
    pub fn save_range(&self, map: &[u8], key: &[u8], patch: &StringPatch) -> Option<SavedRange> {
        let entry = self.stored(map, key)?;
        let Value::Shared(value) = entry.value() else { return None };
        let offset = patch.offset.min(value.len());
        let bytes = value[offset..].iter().take(patch.bytes.len()).copied().collect();
        Some(SavedRange { offset, bytes, length: value.len(), expires: entry.expires(), version: entry.version() })
    }

    /// Undoes the string's last patch.
    pub fn restore_range(&mut self, map: &[u8], key: &[u8], saved: &SavedRange) {
        let SavedRange { offset, ref bytes, length, expires, version } = *saved;
        let restore = |mut value: Vec<u8>| {
            if value.len() > length {
                value.truncate(length);
                value.shrink_to_fit();
            }
            overwritten(value, offset, bytes)
        };
        let Some((value, tags)) = self.take_long_string(map, key.into(), |_| true) else { return };
        let value = if bytes.is_empty() && value.len() == length { value } else { restore(value.into()) };
        let value = EntryValue::String(value.into());
        self.put(Put { map, key: key.into(), tags: &tags, value, expires, version }, Written::Part);
    }

    /// Takes a long string out of its entry if the version is right. The caller must put a value back.
    fn take_long_string(
        &mut self,
        map: &[u8],
        key: Key<'_>,
        is_right: impl Fn(Version) -> bool,
    ) -> Option<(Bytes, Tags)> {
        let location = self.find(map, key)?.1?;
        let entry = self.table.touch(location).filter(|entry| is_right(entry.version()))?;
        Some((entry.take_long_string()?, Tags::from_bytes(entry.tags())))
    }

    fn patch(
        &mut self,
        map: &[u8],
        key: Key<'_>,
        patch: &StringPatch,
        expires: Option<Millis>,
        version: Version,
    ) -> Applied {
        let patched = if patch.bytes.is_empty() {
            let entry = self.find(map, key).and_then(|(_, location)| self.table.at(location?));
            let entry = entry.filter(|it| it.version() == patch.base && !matches!(it.value(), Value::Collection(_)));
            entry.map(|entry| (entry.clone_value(), Tags::from_bytes(entry.tags())))
        } else {
            // This copies the value only if a reply or the log still shares it.
            let patch_in = |value: Bytes| overwritten(value.into(), patch.offset, &patch.bytes);
            let taken = self.take_long_string(map, key, |version| version == patch.base);
            taken.map(|(value, tags)| (EntryValue::String(patch_in(value).into()), tags))
        };
        let Some((value, tags)) = patched else { return Applied::NotForThisCopy };
        let expires = expires.map_or(entry::NEVER, |at| at.0);
        self.put(Put { map, key, tags: &tags, value, expires, version }, Written::Part);
        Applied::Whole
    }

    /// Returns the length of a string, even if it has expired or was invalidated. 0 for a collection or a missing key.
    pub fn string_len(&self, map: &[u8], key: &[u8]) -> usize {
        self.stored(map, key).and_then(|entry| entry.view(Millis(0))?.string_len()).unwrap_or(0)
    }

    /// Returns the version of an entry, even if it has expired or was invalidated.
    pub fn stored_version(&self, map: &[u8], key: &[u8]) -> Option<Version> {
        self.stored(map, key).map(EntryBox::version)
    }

    /// Returns the change that recreates a key's current state, including its absence.
    pub fn recreating(&self, map: &Bytes, key: &Bytes) -> Op {
        let removal = || Op::Remove { map: map.clone(), key: key.clone(), cause: Cause::Deleted };
        self.stored(map, key).map_or_else(removal, |entry| self.record_of(entry).op)
    }

    fn stored(&self, map: &[u8], key: &[u8]) -> Option<&EntryBox> {
        self.table.at(self.find(map, key.into())?.1?)
    }

    /// The change that recreates an entry.
    fn record_of(&self, entry: &EntryBox) -> Record {
        let version = entry.version();
        let map = self.maps.name(entry.map()).clone();
        let key = Bytes::copy_from_slice(entry.key());
        let expires = entry.deadline();
        let (value, dictionary) = match entry.value() {
            Value::Embedded(value) => (Bytes::copy_from_slice(value), None),
            Value::Shared(value) => (value.clone(), None),
            Value::Compressed(value) => {
                let Compressed { frame, dictionary } = value.to_owned();
                (frame, Some(dictionary))
            }
            Value::Collection(collection) => {
                let edit = CollectionEdit { kind: collection.kind(), base: None, elements: collection.to_packed() };
                return Record { version, op: Op::Edit { map, key, edit, expires } };
            }
        };
        let tags = Tags::from_bytes(entry.tags());
        Record { version, op: Op::Put { map, key, value, dictionary, expires, tags } }
    }

    /// One step of a `SCAN`: examines `count` entries of all maps from a position on, and visits the `listed` ones of
    /// this map. It ends soon after `visit` breaks. Returns the next position, or none at the end, and how many entries
    /// were examined. A key that exists during the whole scan is never missed, whatever changes meanwhile.
    pub fn scan(
        &self,
        map: &[u8],
        position: u64,
        mut count: usize,
        listed: Listed,
        mut visit: impl FnMut(&[u8], &Entry<'_>) -> ControlFlow<()>,
    ) -> (Option<u64>, usize) {
        let name = map;
        let Some(map) = self.maps.find(map) else { return (None, 0) };
        let mut seen = 0;
        let mut last = None;
        for (hash, entry) in self.from(position) {
            let step = hash >> SCAN_STEP_BITS;
            if seen >= count.max(1) && last != Some(step) {
                return (Some(step << SCAN_STEP_BITS), seen);
            }
            last = Some(step);
            seen += 1;
            let is_valid = |entry: &Entry<'_>| self.invalidated.ended(name, entry.key(), *entry).is_none();
            let view = match listed {
                _ if entry.map() != map => None,
                Listed::LiveAt(now) => entry.view(now).filter(is_valid),
                Listed::Stored => entry.view(Millis(0)),
            };
            if view.is_some_and(|entry| visit(entry.key(), &entry).is_break()) {
                count = 0;
            }
        }
        (None, seen)
    }

    /// Applies these eviction rules from now on. Iterates over all entries.
    pub fn count_groups(&mut self, groups: &Arc<Groups>) {
        let former = std::mem::replace(&mut self.accounting.groups, groups.clone());
        self.recount();
        if former.serve_stale() || groups.serve_stale() {
            let mut deadlines = Deadlines::default();
            let entries = (0..self.table.buckets()).flat_map(|bucket| self.table.bucket(bucket));
            entries.for_each(|entry| deadlines.add(self.kept_until(entry), self.hash_of(entry)));
            self.deadlines = deadlines;
        }
    }

    /// Classifies all entries again, and recomputes the byte counts that depend on their classes.
    fn recount(&mut self) {
        self.accounting.reset_classes();
        for bucket in 0..self.table.buckets() {
            self.table.bucket(bucket).iter().for_each(EntryBox::prefetch_head);
            for index in 0..self.table.bucket(bucket).len() {
                let entry = &mut self.table.bucket_mut(bucket)[index];
                let class = self.accounting.groups.classify(
                    self.maps.name(entry.map()),
                    entry.key(),
                    entry.deadline().is_some(),
                );
                entry.set_uses(entry.uses().with_protection(class.protection));
                let version = entry.version();
                let bytes = entry.bytes() as i64;
                self.accounting.window.include(version);
                self.accounting.count(class, version, bytes);
            }
        }
    }

    fn group_of(&self, map: MapId, key: &[u8]) -> Option<usize> {
        self.accounting.groups.of(self.maps.name(map), key)
    }

    /// The number of entries of all maps, including expired ones that weren't removed yet.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// As [`Store::len`], without hidden maps.
    pub fn visible_len(&self) -> usize {
        self.len() - self.maps.hidden_entries()
    }

    /// Whether no map has an entry.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of entries of one map.
    #[inline]
    pub fn map_len(&self, map: &[u8]) -> usize {
        self.maps.entries(map)
    }

    /// The default map and the named maps, sorted by name, with their numbers of entries.
    pub fn map_sizes(&self) -> impl Iterator<Item = (&Bytes, usize)> {
        self.maps.named_sizes()
    }

    /// Whether any recent deletions or invalidations of keys are recorded.
    #[inline]
    pub fn has_deletions(&self) -> bool {
        let has_invalidations = !self.invalidated.is_empty();
        has_invalidations || self.map_len(DELETIONS) > 0 || self.map_len(FLUSHES) > 0
    }

    /// The keys and TTLs of each numbered database that has entries, including expired ones that weren't removed yet.
    pub fn database_sizes(&self, default_map: &[u8], now: Millis) -> impl Iterator<Item = DatabaseSize> {
        self.maps.database_sizes(default_map, now)
    }

    /// Accounted bytes: what the allocator uses for entries and names of maps, with their share of tables and indexes.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.accounting.bytes + self.maps.bytes() + self.field_deadlines.bytes()
    }

    /// Returns the size of the largest hash, set or list, or 0 if all are small.
    pub fn largest_collection_bytes(&self) -> u64 {
        let largest = self.statistics.largest.hashes().flat_map(|hash| self.with_hash(hash));
        largest.filter(|entry| entry.large_collection().is_some()).map(EntryBox::bytes).max().unwrap_or(0)
    }

    /// A checksum of all entries: two stores with the same one have the same entries, except with a chance of 2^-64.
    #[inline]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the key's hash, and its entry's location if it exists. `None` if the map has no entries.
    #[inline]
    fn find(&self, map: &[u8], key: Key<'_>) -> Option<(u64, Option<Location>)> {
        let map = self.maps.find(map)?;
        let hash = self.position(map, key);
        Some((hash, self.locate(map, key, hash)))
    }

    #[inline]
    fn position(&self, map: MapId, key: Key<'_>) -> u64 {
        key.hint.map_or_else(|| self.maps.position(map, &key), LookupHint::position)
    }

    /// Returns a key's position in hash order, also for a map without entries.
    pub fn position_in(&self, map: &[u8], key: Key<'_>) -> u64 {
        key.hint.map_or_else(|| HashOrder::new(self.seed, map).position(&key), LookupHint::position)
    }

    #[inline]
    fn locate(&self, map: MapId, key: Key<'_>, hash: u64) -> Option<Location> {
        self.table.find(hash, key.hint.and_then(LookupHint::index), |entry| entry.is(map, &key))
    }

    /// Applies an edit to a collection, unless the stored version differs from the edit's base.
    fn edit(
        &mut self,
        map: &[u8],
        key: Key<'_>,
        edit: &CollectionEdit,
        expires: Option<Millis>,
        version: Version,
    ) -> Applied {
        let CollectionEdit { kind, base, elements } = edit;
        let order = self.elements_order;
        let value = match base {
            None => edit_packed(*kind, &[], elements, order),
            Some(base) => {
                let location = self.find(map, key).and_then(|(_, location)| location);
                let entry = location.and_then(|location| self.table.touch(location));
                let is_same = |entry: &&mut EntryBox| entry.version() == *base;
                let ignores_version = mutant!("elements_are_added_to_another_version");
                let Some(entry) = entry.filter(|entry| is_same(entry) || ignores_version) else {
                    return Applied::NotForThisCopy;
                };
                entry.edited(*kind, elements, order)
            }
        };
        let expires = expires.map_or(entry::NEVER, |at| at.0);
        let may_have_deadlines = *kind == Kind::Hash && (self.field_deadlines.len() > 0 || edit.has_deadlines());
        let put = Put { map, key, tags: &Tags::default(), value: EntryValue::Collection(value), expires, version };
        self.put(put, if base.is_some() { Written::Part } else { Written::Whole });
        if may_have_deadlines {
            self.index_field_deadlines(map, &key);
        }
        Applied::Whole
    }

    fn index_field_deadlines(&mut self, map: &[u8], key: &[u8]) {
        let Some(entry) = self.stored(map, key) else { return };
        if let Some(next) = entry.fields().and_then(|fields| fields.expiring_fields().next()?.rank) {
            self.field_deadlines.set(self.hash_of(entry), Millis(next));
        }
    }

    /// Drops the field deadlines of a removed or replaced collection, and queues it for lazy freeing if it is very
    /// large.
    fn collection_removed(&mut self, hash: u64, large: Option<Collection>) {
        self.field_deadlines.remove(hash);
        if let Some(large) = large.filter(|large| large.bytes() > MAX_FREED_AT_ONCE) {
            let mut discarded = Discarded::new(HashTable::new());
            large.discard(&mut discarded.pages);
            self.discarded.push(discarded);
        }
    }

    fn put(&mut self, put: Put<'_>, written: Written) {
        let Put { map: map_name, key, tags, value, expires, version } = put;
        let class = self.accounting.groups.classify(map_name, &key, expires != entry::NEVER);
        let map = self.maps.find_or_add(map_name);
        let hash = self.position(map, key);
        self.evictions.prefetch(self.table.bucket_of(hash));
        let location = self.locate(map, key, hash);
        let new = NewEntry { map, key: &key, tags: tags.as_bytes(), value, expires, version };
        let bytes = if let Some(entry) = location.and_then(|location| self.table.touch(location)) {
            let former = entry.large_collection().cloned();
            let (before, after) = entry.replace(hash, &new);
            let protection = entry.uses().protection();
            entry.set_uses(entry.uses().with_protection(class.protection).incremented());
            self.accounting.bytes = self.accounting.bytes - before.bytes + after.bytes;
            if before.is_collection {
                // After a partial edit the entry still shares the `Arc`, so nothing is discarded.
                self.collection_removed(hash, former.and_then(Arc::into_inner));
            }
            self.accounting.count(Class { protection, ..class }, before.version, -(before.bytes as i64));
            self.accounting.window.count_write(version, written.bytes(before.bytes, after.bytes));
            self.digest = self.digest.wrapping_sub(before.digest).wrapping_add(after.digest);
            self.remove_deadline(self.accounting.groups.kept_until(map_name, &key, before.expires), hash);
            self.maps.deadline_removed(map, entry::deadline(before.expires));
            self.statistics.largest.resize(hash, before.bytes, after.bytes);
            after.bytes
        } else {
            self.maps.entry_added(map);
            let mut entry = EntryBox::new(hash, &new);
            let uses = self.evictions.entry_added(self.table.bucket_of(hash), entry.tag());
            entry.set_uses(uses.with_protection(class.protection));
            let stats = entry.stats(hash);
            self.accounting.bytes += stats.bytes;
            self.statistics.largest.resize(hash, 0, stats.bytes);
            self.accounting.window.count_write(version, stats.bytes);
            self.digest = self.digest.wrapping_add(stats.digest);
            let maps = &self.maps;
            self.table.insert(hash, entry, |entry| maps.position(entry.map(), entry.key()));
            stats.bytes
        };
        self.accounting.count(class, version, bytes as i64);
        self.deadlines.add(self.accounting.groups.kept_until(map_name, &key, expires), hash);
        self.maps.deadline_added(map, entry::deadline(expires));
        if self.statistics.sampler.selects(hash) {
            self.statistics.sampler.record(hash, Access::Write(Contents::new(bytes, expires, class.protection)));
            if matches!(written, Written::Whole) {
                self.statistics.record_life(hash, self.maps.named(map_name), &key, LifeEvent::Stored);
            }
        }
    }

    fn remove(&mut self, map: &[u8], key: Key<'_>, cause: Cause) {
        let Some((hash, Some(location))) = self.find(map, key) else { return };
        let buckets = self.table.buckets();
        let Some(entry) = self.table.remove(location) else { return };
        if cause == Cause::Evicted {
            self.evictions.entry_evicted(location.bucket, buckets, &entry);
        } else if self.statistics.sampler.selects(hash) {
            self.statistics.sampler.record(hash, Access::Delete);
        }
        if is_invalidation(map) {
            self.invalidated.of_kind_mut(map).remove(&key);
            if map == INVALIDATED_TAGS {
                self.retire_tag(&key, entry.version());
            }
        }
        self.entry_removed(hash, &entry, cause);
    }

    /// Records a swept tag invalidation if any fill is in progress. Otherwise clears that history.
    fn retire_tag(&mut self, tag: &[u8], invalidated: Version) {
        if Database::all().any(|database| self.map_len(database.refills()) > 0) {
            self.invalidated.retired_tags.add(tag, invalidated);
        } else {
            self.invalidated.retired_tags = RetiredTags::default();
        }
    }

    /// Updates everything beside the table after an entry was taken out of it.
    fn entry_removed(&mut self, hash: u64, entry: &EntryBox, cause: Cause) {
        if self.statistics.sampler.selects(hash) {
            self.statistics.record_life(
                hash,
                self.maps.named(self.maps.name(entry.map())),
                entry.key(),
                LifeEvent::Removed(cause),
            );
        }
        let stats = entry.stats(hash);
        self.statistics.largest.resize(hash, stats.bytes, 0);
        self.accounting.bytes -= stats.bytes;
        if stats.is_collection {
            self.collection_removed(hash, entry.large_collection().map(|large| Collection::clone(large)));
        }
        self.digest = self.digest.wrapping_sub(stats.digest);
        if stats.expires != entry::NEVER {
            self.remove_deadline(self.kept_until(entry), hash);
        }
        let group =
            if self.accounting.group_bytes().is_empty() { None } else { self.group_of(entry.map(), entry.key()) };
        let is_pinned =
            entry.uses().is_protected() && self.accounting.groups.is_pinned(self.maps.name(entry.map()), entry.key());
        let class = Class { group, protection: entry.uses().protection(), is_pinned };
        self.accounting.count(class, stats.version, -(stats.bytes as i64));
        self.maps.deadline_removed(entry.map(), entry::deadline(stats.expires));
        self.maps.entry_removed(entry.map());
    }

    /// Removes the former deadline of an entry from the index. Call it after the entry was removed or replaced.
    fn remove_deadline(&mut self, kept_until: u64, hash: u64) {
        if kept_until != entry::NEVER {
            let tick = deadlines::tick(kept_until);
            let same = |until: u64| until != entry::NEVER && deadlines::tick(until) == tick;
            let shared = self.with_hash(hash).any(|entry| same(self.kept_until(entry)));
            self.deadlines.remove(kept_until, hash, shared);
        }
    }

    fn kept_until(&self, entry: &EntryBox) -> u64 {
        self.accounting.groups.kept_until(self.maps.name(entry.map()), entry.key(), entry.expires())
    }

    fn clear_map(&mut self, map: &[u8]) {
        if self.map_len(map) == self.table.len() {
            // The usual case, which takes constant time.
            return self.clear_all();
        }
        let Some(map) = self.maps.find(map) else { return };
        let maps = &self.maps;
        let mut bytes = 0;
        let mut collections = Vec::new();
        let mut digest = 0_u64;
        let mut deadlines = Vec::new();
        self.table.retain(|entry| {
            let removed = entry.map() == map;
            if removed {
                let hash = maps.position(map, entry.key());
                let stats = entry.stats(hash);
                bytes += stats.bytes;
                self.statistics.largest.resize(hash, stats.bytes, 0);
                if stats.is_collection {
                    collections.push((hash, entry.large_collection().cloned()));
                }
                digest = digest.wrapping_add(stats.digest);
                let kept_until = |at: Millis| self.accounting.groups.kept_until(maps.name(map), entry.key(), at.0);
                deadlines.extend(entry.deadline().map(|at| (kept_until(at), hash)));
            }
            !removed
        });
        self.accounting.bytes -= bytes;
        for (hash, large) in collections {
            self.collection_removed(hash, large.and_then(Arc::into_inner));
        }
        self.digest = self.digest.wrapping_sub(digest);
        for (kept_until, hash) in deadlines {
            self.remove_deadline(kept_until, hash);
        }
        self.maps.remove(map);
        self.recount();
        self.statistics.sampler = Sampler::default();
    }

    /// Entries from a position on, with their positions, in hash order.
    fn from(&self, position: u64) -> impl Iterator<Item = (u64, &EntryBox)> {
        self.table.from(position, |entry| self.hash_of(entry))
    }

    fn with_hash(&self, hash: u64) -> impl Iterator<Item = &EntryBox> {
        let bucket = self.table.bucket(self.table.bucket_of(hash)).iter();
        bucket.filter(move |entry| entry.tag() == hash as u16 && self.hash_of(entry) == hash)
    }

    fn hash_of(&self, entry: &EntryBox) -> u64 {
        self.maps.position(entry.map(), entry.key())
    }

    fn map_and_key(&self, entry: &EntryBox) -> (Bytes, Bytes) {
        (self.maps.name(entry.map()).clone(), Bytes::copy_from_slice(entry.key()))
    }
}

#[cfg(test)]
mod tests;
