//! The entries of one partition: Redis' keyspace, with maps in place of numbered databases.
//!
//! A [`Store`] is deterministic: it changes only by [`Change`]s and knows neither clock nor cluster, so a primary and
//! its replicas have equal stores after the same changes. It consists of
//!
//! - a hash table of all maps' entries, iterated in hash order (`hash_table`). The hash depends on the cluster's
//!   seed only, so a position in this order means the same on every node. `SCAN` cursors (rule C2, cursors) and the
//!   synchronisation of replicas are such positions;
//! - one block of memory for each entry (`entry`), and the maps' names (`maps`);
//! - the deadlines in order (`deadlines`, `field_deadlines`), prefixes whose keys were invalidated (`invalidations`), and what eviction
//!   remembers (`eviction`);
//! - the accounted bytes, also those of keys whose memory has a limit (`groups`), and a digest by which two stores are compared (`digest`).

mod allocation;
mod change;
pub mod collection;
mod deadlines;
mod digest;
mod entry;
mod eviction;
mod field_deadlines;
mod groups;
mod hash;
mod hash_table;
mod invalidations;
mod key;
mod map_names;
mod maps;
mod pieces;
mod tags;

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use mizuya_wire::settings::Eviction;

pub(crate) use self::{change::overwritten, invalidations::invalidation};
pub use self::{
    change::{Cause, Change, CollectionEdit, NewValue, Op, Record, StringPatch},
    digest::RangeDigest,
    entry::{DEADLINE_BYTES, Entry, MIN_SHARED_VALUE, SLOT_BYTES, Value},
    groups::{GroupRule, Groups},
    hash::{HASH_BITS, HashOrder, mix},
    key::{Key, LookupHint},
    map_names::{
        DELETED, DELETIONS, Database, FLUSHES, INVALIDATED, INVALIDATED_TAGS, INVALIDATIONS, SCRIPTS, is_invalidation,
    },
    maps::MAP_OVERHEAD,
    pieces::{LargeEntry, Piece},
    tags::{MAX_TAG_BYTES, MAX_TAGS, Tags},
};
use self::{
    collection::{Collection, DiscardedPages, Edit, Element, Kind, edit_packed, push},
    deadlines::{Deadlines, TickAndHash},
    entry::{EntryBox, EntryValue, MAX_USES, NewEntry},
    eviction::Evictions,
    field_deadlines::FieldDeadlines,
    hash_table::{HashTable, Location, Tagged},
    invalidations::Invalidated,
    map_names::{is_hidden, is_refills},
    maps::{MapId, Maps},
};
use crate::{clock::Millis, version::Version};

/// A scan can continue at positions whose lower bits, this many, are zero. Entries between two of them are found together: more than one
/// are there only in a partition with millions.
pub const SCAN_STEP_BITS: u32 = 24;

/// Entries that a search for invalidated ones looks at.
const SWEPT_AT_ONCE: usize = 2000;
/// Expired entries that a search looks at and leaves, for each that it may remove.
const KEPT_FOR_EACH: usize = 2;
/// The names of all collections' elements are in the order of this map's keys.
const ELEMENTS: &[u8] = b"\0elements";
/// An eviction of several victims frees at least this many bytes, even if fewer are needed: their memory was prefetched
/// together.
const MIN_EVICTION: u64 = 1 << 10;
/// An eviction that finds this many entries which are to go last gives up: there are hardly any others.
const MAX_SPARED: usize = 16;
/// A collection of more bytes is freed in steps.
const MAX_FREED_AT_ONCE: usize = 256 << 10;

/// The entries of a store that was cleared, or a large collection, to be freed in steps (Redis' lazy freeing). Freeing a million at
/// once would block other commands.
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

/// The entries of one partition.
pub struct Store {
    seed: u64,
    elements_order: HashOrder,
    table: HashTable<EntryBox>,
    maps: Maps,
    deadlines: Deadlines,
    field_deadlines: FieldDeadlines,
    evictions: Evictions,
    invalidated: Invalidated,
    /// Accounted bytes of all entries. `maps` accounts for the names of maps.
    bytes: u64,
    groups: Arc<Groups>,
    /// Accounted bytes of each group. Empty if there are none.
    group_bytes: Vec<u64>,
    /// Sum of the entries' digests.
    digest: u64,
    discarded: Vec<Discarded>,
    /// Where the next search for expired entries begins.
    next_expired: Option<TickAndHash>,
    /// While this is set, [`Store::get`] doesn't count as a use.
    pub no_touch: bool,
}

/// Which entries may be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Victims {
    /// All but those that a rule with `evictLast` protects.
    ExceptEvictLast,
    Any,
}

/// What became of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    Whole,
    /// It is for a collection that this copy has in another version, or not at all. Nothing has changed (rule W10, changes of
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
            bytes: 0,
            groups: Arc::default(),
            group_bytes: Vec::new(),
            digest: 0,
            discarded: Vec::new(),
            next_expired: None,
            no_touch: false,
        }
    }

    /// Removes all entries of all maps at once. Their memory stays allocated until the caller frees what
    /// [`Store::take_discarded`] returns.
    pub fn clear_all(&mut self) {
        let former = std::mem::replace(self, Self::new(self.seed));
        self.discarded = former.discarded;
        self.count_groups(&former.groups);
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
        let location = self.find(map, key)?.1?;
        let entry = Self::used(&mut self.table, self.no_touch, location)?.view(now)?;
        self.invalidated.ended(map, &key, entry).is_none().then_some(entry)
    }

    /// The entry at a location, with one more use.
    #[inline]
    fn used(table: &mut HashTable<EntryBox>, no_touch: bool, location: Location) -> Option<&EntryBox> {
        if no_touch {
            return table.at(location);
        }
        let entry = table.touch(location)?;
        entry.set_uses(entry.uses() + 1);
        Some(entry)
    }

    /// As [`Store::get`], also if the entry has ended and is still here. With the time when it did, if it has a deadline or was
    /// invalidated.
    pub fn get_including_expired<'k>(
        &mut self,
        map: &[u8],
        key: impl Into<Key<'k>>,
    ) -> Option<(Entry<'_>, Option<Millis>)> {
        let key = key.into();
        let location = self.find(map, key)?.1?;
        // Every deadline is later.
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

    /// When a prefix or tag was first invalidated, if values that ended then may still be here. `kind`: its hidden map.
    pub fn invalidation_began(&self, kind: &[u8], name: &[u8]) -> Option<Millis> {
        self.invalidated.of_kind(kind).began(name)
    }

    /// Call this when a copy was rebuilt from entries instead of changes: it may have missed invalidations.
    pub fn forget_details_of_invalidations(&mut self) {
        self.invalidated.prefixes.forget_details();
        self.invalidated.tags.forget_details();
    }

    /// When one of these tags was last invalidated, and by which change.
    pub fn last_invalidation_of(&self, tags: &Tags) -> Option<(Millis, Version)> {
        tags.iter().filter_map(|tag| self.invalidated.tags.last_of_tag(tag)).max_by_key(|(_, version)| *version)
    }

    /// When a key was last invalidated with each of its prefixes, whether or not it had an entry.
    pub fn invalidations_of(&self, map: &[u8], key: &[u8]) -> impl Iterator<Item = Millis> {
        self.invalidated.prefixes.times(map, key)
    }

    /// Whether one more prefix or tag can be invalidated, if all may take about `most` bytes.
    pub fn has_room_for_invalidation(&self, kind: &[u8], name: &[u8], most: usize) -> bool {
        self.invalidated.of_kind(kind).has_room(name, most)
    }

    /// The first step to prefetch an entry that will be looked up: its bucket in the hash table. A batch of commands
    /// does each step for all of its keys, so that their cache misses overlap.
    #[inline]
    pub fn prefetch_bucket(&self, hint: LookupHint) {
        self.table.prefetch_items(self.table.bucket_of(hint.position()));
    }

    /// The second step: the entry itself. Returns a better hint for the lookup.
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

    /// Makes a change. Keys and values are copied, so that they don't keep a read buffer alive, except for a long
    /// [`NewValue::Owned`], which is shared.
    pub fn change(&mut self, change: &Change<'_>, version: Version) -> Applied {
        match change {
            Change::Put { map, key, value, expires, tags } => {
                let expires = expires.map_or(entry::NEVER, |at| at.0);
                self.put(map, *key, tags, EntryValue::String(value.clone()), expires, version);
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
    /// removed yet. It ends before a larger collection, even if it is empty then: see [`Store::large_entry_at`].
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

    /// An entry as it is now, even if it has ended. This takes no longer for a large value.
    pub fn save(&self, map: &[u8], key: &[u8]) -> Option<SavedEntry> {
        let entry = self.stored(map, key)?;
        let tags = Tags::from_bytes(entry.tags());
        Some(SavedEntry { value: entry.clone_value(), tags, expires: entry.expires(), version: entry.version() })
    }

    /// Gives a key what [`Store::save`] has returned.
    pub fn restore(&mut self, map: &[u8], key: &[u8], saved: Option<SavedEntry>) {
        let Some(SavedEntry { value, tags, expires, version }) = saved else {
            return self.remove(map, key.into(), Cause::Deleted);
        };
        self.put(map, key.into(), &tags, value, expires, version);
        self.index_field_deadlines(map, key);
    }

    fn patch(
        &mut self,
        map: &[u8],
        key: Key<'_>,
        patch: &StringPatch,
        expires: Option<Millis>,
        version: Version,
    ) -> Applied {
        let location = self.find(map, key).and_then(|(_, location)| location);
        let entry = location.and_then(|location| self.table.touch(location));
        let entry = entry.filter(|entry| entry.version() == patch.base);
        let Some((value, tags)) =
            entry.and_then(|entry| Some((entry.take_long_string()?, Tags::from_bytes(entry.tags()))))
        else {
            return Applied::NotForThisCopy;
        };
        // This copies the value only if a reply or the log still shares it.
        let value = if patch.bytes.is_empty() { value } else { overwritten(value.into(), patch.offset, &patch.bytes) };
        self.put(map, key, &tags, EntryValue::String(value.into()), expires.map_or(entry::NEVER, |at| at.0), version);
        Applied::Whole
    }

    /// The length of a string, even if it has ended. 0 for anything else.
    pub fn string_len(&self, map: &[u8], key: &[u8]) -> usize {
        self.stored(map, key).and_then(|entry| entry.view(Millis(0))?.string()).map_or(0, <[u8]>::len)
    }

    /// The version of an entry, even if it has ended.
    pub fn stored_version(&self, map: &[u8], key: &[u8]) -> Option<Version> {
        self.stored(map, key).map(EntryBox::version)
    }

    /// The change that gives a key what it has now, even if that is nothing.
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
        let value = match entry.value() {
            Value::Embedded(value) => Bytes::copy_from_slice(value),
            Value::Shared(value) => value.clone(),
            Value::Collection(collection) => {
                let edit = CollectionEdit { kind: collection.kind(), base: None, elements: collection.to_packed() };
                return Record { version, op: Op::Edit { map, key, edit, expires } };
            }
        };
        let tags = Tags::from_bytes(entry.tags());
        Record { version, op: Op::Put { map, key, value, expires, tags } }
    }

    /// One step of a `SCAN`: examines `count` entries of all maps from a position on, and visits the live ones of this map. It ends soon
    /// after `visit` breaks. Returns the next position, or none at the end, and how many entries were examined. A key that exists during
    /// the whole scan is never missed, whatever changes meanwhile.
    pub fn scan(
        &self,
        map: &[u8],
        position: u64,
        mut count: usize,
        now: Millis,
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
            let live = entry.view(now).filter(|live| entry.map() == map && is_valid(live));
            if live.is_some_and(|entry| visit(entry.key(), &entry).is_break()) {
                count = 0;
            }
        }
        (None, seen)
    }

    /// Up to `limit` expired entries to remove, as (map, key). Cheap if there are none. `is_kept` tells by map, key and deadline
    /// whether an entry stays for now. A call looks at a limited number of those, and the next one continues behind them.
    pub fn expired(
        &mut self,
        now: Millis,
        limit: usize,
        is_kept: impl Fn(&[u8], &[u8], Millis) -> bool,
    ) -> Vec<(Bytes, Bytes)> {
        let mut removed = Vec::new();
        let mut kept = 0;
        let most_kept = limit.saturating_mul(KEPT_FOR_EACH);
        let mut next = None;
        'search: for (tick, hash) in self.deadlines.due(self.next_expired, now) {
            let expired = |entry: &&EntryBox| {
                let is_due = !entry.is_live(now) && deadlines::tick(entry.expires()) == tick;
                // What an invalidation is about goes first.
                is_due && !is_invalidation(self.maps.name(entry.map()))
            };
            for entry in self.with_hash(hash).filter(expired) {
                if removed.len() >= limit || kept >= most_kept {
                    next = Some(deadlines::pair(tick, hash));
                    break 'search;
                }
                if is_kept(self.maps.name(entry.map()), entry.key(), Millis(entry.expires())) {
                    kept += 1;
                } else {
                    removed.push(self.map_and_key(entry));
                }
            }
        }
        self.next_expired = next;
        removed
    }

    /// The changes that remove expired fields of hashes: at most `limit` of them, with about `max_bytes` (rule C11, field expiry).
    pub fn expired_fields(&self, now: Millis, limit: usize, mut max_bytes: usize) -> Vec<Op> {
        let mut changes = Vec::new();
        for entry in self.field_deadlines.due(now).flat_map(|position| self.with_hash(position)).take(limit) {
            let Some(fields) = entry.fields().filter(|_| max_bytes > 0) else { continue };
            let (map, key) = self.map_and_key(entry);
            // A new version would make an invalidated hash valid again.
            if self.peek(&map, &key[..], now).is_none() {
                changes.push(Op::Remove { map, key, cause: Cause::Expired });
                continue;
            }
            let mut removals = Vec::new();
            for field in fields.expiring_fields() {
                if field.rank >= Some(now.0) || removals.len() >= max_bytes {
                    break;
                }
                push(Edit::Remove(Element { name: field.name, rank: None, data: &[] }), &mut removals);
            }
            max_bytes = max_bytes.saturating_sub(removals.len());
            let edit = CollectionEdit { kind: Kind::Hash, base: Some(entry.version()), elements: removals.into() };
            changes.push(Op::Edit { map, key, edit, expires: entry.deadline() });
        }
        changes
    }

    /// As [`Store::expired`], for entries that were invalidated with their prefix or tag, and at last for the invalidation itself.
    pub fn swept(&mut self, now: Millis, limit: usize) -> Vec<(Bytes, Bytes)> {
        let mut removed = self.swept_by(INVALIDATIONS, now, limit);
        removed.append(&mut self.swept_by(INVALIDATED_TAGS, now, limit));
        removed
    }

    fn swept_by(&mut self, kind: &'static [u8], now: Millis, limit: usize) -> Vec<(Bytes, Bytes)> {
        let Some(sweep) = self.invalidated.of_kind(kind).sweep(now) else { return Vec::new() };
        let mut removed = Vec::new();
        let mut last = None;
        let mut next = None;
        for (seen, (hash, entry)) in self.from(sweep.position).enumerate() {
            if (seen >= SWEPT_AT_ONCE || removed.len() >= limit) && last != Some(hash) {
                next = Some(hash);
                break;
            }
            last = Some(hash);
            let is_swept = if kind == INVALIDATED_TAGS {
                sweep.removes(self.invalidated.tags.of_tags(tags::iter(entry.tags())), entry.version())
            } else {
                sweep.removes(self.invalidated.prefixes.of(self.maps.name(entry.map()), entry.key()), entry.version())
            };
            if is_swept {
                removed.push(self.map_and_key(entry));
            }
        }
        let over = self.invalidated.of_kind_mut(kind).swept_to(sweep, next);
        removed.extend(over.into_iter().map(|name| (Bytes::from_static(kind), name)));
        removed
    }

    /// Evicts entries until at least `bytes` are free, or hardly any are left but those that are to go last. `eviction` chooses them.
    /// Returns their number, and passes map and key of each to `removed`, because replicas must remove them too.
    pub fn evict(&mut self, bytes: u64, eviction: Eviction, random: u64, removed: impl FnMut(&Bytes, &[u8])) -> usize {
        self.evict_some(bytes, eviction, Victims::ExceptEvictLast, random, removed)
    }

    /// As [`Store::evict`], until at least `bytes` are free or nothing is left.
    pub fn evict_any(
        &mut self,
        bytes: u64,
        eviction: Eviction,
        random: u64,
        removed: impl FnMut(&Bytes, &[u8]),
    ) -> usize {
        self.evict_some(bytes, eviction, Victims::Any, random, removed)
    }

    fn evict_some(
        &mut self,
        bytes: u64,
        eviction: Eviction,
        victims: Victims,
        random: u64,
        mut removed: impl FnMut(&Bytes, &[u8]),
    ) -> usize {
        let before = self.bytes();
        let target = self.bytes().saturating_sub(bytes);
        let mut count = 0;
        let mut kept = 0;
        let mut spared = 0;
        while self.bytes() > target && self.len() > self.invalidations_len() && spared < MAX_SPARED {
            for victim in self.evictions.choose_victims(&mut self.table, eviction, mix(random ^ (count + kept) as u64))
            {
                if self.is_invalidation(victim) {
                    // Without it, invalid entries would be valid again. From now on others of its bucket go first.
                    if let Some(entry) = self.table.touch(victim) {
                        entry.set_uses(MAX_USES);
                    }
                    kept += 1;
                    continue;
                }
                let victim =
                    if victims == Victims::ExceptEvictLast { self.not_last(victim, eviction) } else { Some(victim) };
                let Some(victim) = victim else {
                    kept += 1;
                    spared += 1;
                    continue;
                };
                let Some(entry) = self.table.take(victim) else { continue };
                removed(self.maps.name(entry.map()), entry.key());
                self.evictions.entry_evicted(victim.bucket, self.table.buckets(), &entry);
                self.entry_removed(self.hash_of(&entry), &entry);
                count += 1;
                if self.bytes() <= target && before - self.bytes() >= MIN_EVICTION {
                    break;
                }
            }
            self.table.shrink();
        }
        if count == 0 && spared > 0 {
            self.evictions.only_last_left();
        }
        count
    }

    /// In policy `auto`, the partitions of a node learn together which of LRU and LFU is better now. Takes the sum of what they have
    /// found out, and the place of this one among them, from 0 to 1. Returns its part of the next sum.
    pub fn learn_eviction(&mut self, sum: i32, place: f64) -> i32 {
        self.evictions.learn(sum, place)
    }

    /// How much of what all partitions lose should come from this one, compared with others.
    pub fn eviction_weight(&self) -> u64 {
        if self.is_empty() { 0 } else { self.evictions.weight(self.bytes()) }
    }

    /// Evicts entries of each group until as many of its bytes are free as `wanted` says, or until `searched` entries were looked at.
    /// Lowers both. Otherwise as [`Store::evict`].
    ///
    /// The search passes through the buckets from a random one on. What was used since the last time gets a second chance.
    pub fn evict_groups(
        &mut self,
        wanted: &mut [u64],
        searched: &mut usize,
        random: u64,
        mut removed: impl FnMut(&Bytes, &[u8]),
    ) -> usize {
        let first = self.table.random_bucket(random);
        let buckets = self.table.buckets();
        let mut count = 0;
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
                if uses > 0 {
                    self.table.bucket_mut(bucket)[index].set_uses(uses / 2);
                    index += 1;
                    continue;
                }
                let Some(entry) = self.table.take(Location { bucket, index }) else { break };
                wanted[group] = wanted[group].saturating_sub(entry.bytes());
                removed(self.maps.name(entry.map()), entry.key());
                self.evictions.entry_evicted(bucket, buckets, &entry);
                self.entry_removed(self.hash_of(&entry), &entry);
                count += 1;
            }
        }
        self.table.shrink();
        count
    }

    /// Whether [`Store::group_bytes`] is about these groups.
    #[inline]
    pub fn counts(&self, groups: &Arc<Groups>) -> bool {
        Arc::ptr_eq(&self.groups, groups)
    }

    /// Counts these groups from now on. Looks at all entries.
    pub fn count_groups(&mut self, groups: &Arc<Groups>) {
        self.groups = groups.clone();
        self.group_bytes = vec![0; groups.prefixes().count()];
        if self.group_bytes.is_empty() {
            return;
        }
        for bucket in 0..self.table.buckets() {
            let entries = self.table.bucket(bucket);
            entries.iter().for_each(EntryBox::prefetch_head);
            for entry in entries {
                if let Some(group) = groups.of(self.maps.name(entry.map()), entry.key()) {
                    self.group_bytes[group] += entry.bytes();
                }
            }
        }
    }

    /// Accounted bytes of each group of keys.
    #[inline]
    pub fn group_bytes(&self) -> &[u64] {
        &self.group_bytes
    }

    fn group_of(&self, map: MapId, key: &[u8]) -> Option<usize> {
        self.groups.of(self.maps.name(map), key)
    }

    #[inline]
    fn count_in_group(&mut self, map: MapId, key: &[u8], more: i64) {
        if !self.group_bytes.is_empty()
            && let Some(group) = self.group_of(map, key)
        {
            self.group_bytes[group] = self.group_bytes[group].wrapping_add_signed(more);
        }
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

    /// Whether it is remembered that keys were deleted or invalidated.
    #[inline]
    pub fn has_deletions(&self) -> bool {
        let has_invalidations = !self.invalidated.is_empty();
        has_invalidations || self.map_len(DELETIONS) > 0 || self.map_len(FLUSHES) > 0
    }

    /// The number of entries with a deadline.
    pub fn expiring(&self) -> usize {
        self.deadlines.len()
    }

    /// Mean time to live of the entries with a deadline, in milliseconds.
    pub fn average_ttl(&self, now: Millis) -> u64 {
        self.deadlines.average_ttl(now)
    }

    /// Accounted bytes: what the allocator uses for entries and names of maps, with their share of tables and indexes.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes + self.maps.bytes() + self.field_deadlines.bytes()
    }

    /// A checksum of all entries: two stores with the same one have the same entries, except with a chance of 2^-64.
    #[inline]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// The entry's hash and its location if it exists. None if the map has no entries.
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

    #[inline]
    fn locate(&self, map: MapId, key: Key<'_>, hash: u64) -> Option<Location> {
        self.table.find(hash, key.hint.and_then(LookupHint::index), |entry| entry.is(map, &key))
    }

    /// Changes a collection, unless this store has another one than the change is for.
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
        self.put(map, key, &Tags::default(), EntryValue::Collection(value), expires, version);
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

    /// The entry at this position doesn't have its collection any more.
    fn collection_removed(&mut self, hash: u64, large: Option<Collection>) {
        self.field_deadlines.remove(hash);
        if let Some(large) = large.filter(|large| large.bytes() > MAX_FREED_AT_ONCE) {
            let mut discarded = Discarded::new(HashTable::new());
            large.discard(&mut discarded.pages);
            self.discarded.push(discarded);
        }
    }

    fn put(&mut self, map: &[u8], key: Key<'_>, tags: &Tags, value: EntryValue<'_>, expires: u64, version: Version) {
        let map = self.maps.find_or_add(map);
        let hash = self.position(map, key);
        self.evictions.prefetch(self.table.bucket_of(hash));
        let location = self.locate(map, key, hash);
        let new = NewEntry { map, key: &key, tags: tags.as_bytes(), value, expires, version };
        if let Some(entry) = location.and_then(|location| self.table.touch(location)) {
            let former = entry.large_collection().cloned();
            let (before, after) = entry.replace(hash, &new);
            entry.set_uses(entry.uses() + 1);
            self.bytes = self.bytes - before.bytes + after.bytes;
            if before.is_collection {
                // After a change of some elements, the entry still has it.
                self.collection_removed(hash, former.and_then(Arc::into_inner));
            }
            self.count_in_group(map, &key, after.bytes as i64 - before.bytes as i64);
            self.digest = self.digest.wrapping_sub(before.digest).wrapping_add(after.digest);
            self.remove_deadline(before.expires, hash);
        } else {
            self.maps.entry_added(map);
            let mut entry = EntryBox::new(hash, &new);
            entry.set_uses(self.evictions.entry_added(self.table.bucket_of(hash), entry.tag()));
            let stats = entry.stats(hash);
            self.bytes += stats.bytes;
            self.count_in_group(map, &key, stats.bytes as i64);
            self.digest = self.digest.wrapping_add(stats.digest);
            let maps = &self.maps;
            self.table.insert(hash, entry, |entry| maps.position(entry.map(), entry.key()));
        }
        self.deadlines.add(expires, hash);
    }

    fn invalidations_len(&self) -> usize {
        self.map_len(INVALIDATIONS) + self.map_len(INVALIDATED_TAGS)
    }

    fn is_invalidation(&self, location: Location) -> bool {
        let is_one = |entry: &EntryBox| is_invalidation(self.maps.name(entry.map()));
        let has_any = !self.invalidated.is_empty();
        has_any && self.table.at(location).is_some_and(is_one)
    }

    /// The victim, or another one of its bucket if it is to go last. The newest entry may have been written just now.
    fn not_last(&self, victim: Location, eviction: Eviction) -> Option<Location> {
        let is_volatile = eviction == Eviction::VolatileLru;
        let has_rules = is_volatile || self.groups.any_is_last();
        let is_last = |entry: &EntryBox| {
            let map = self.maps.name(entry.map());
            // Nodes run a loaded script from their own memory, so its entry looks unused.
            (is_volatile || map == SCRIPTS) && entry.deadline().is_none()
                || has_rules && self.groups.evicts_last(map, entry.key())
        };
        if !self.table.at(victim).is_some_and(is_last) {
            return Some(victim);
        }
        let (_, entries) = self.table.bucket(victim.bucket).split_last()?;
        let others = entries.iter().enumerate().filter(|(_, entry)| !is_last(entry));
        let (index, _) = others.min_by_key(|(_, entry)| entry.uses())?;
        Some(Location { index, ..victim })
    }

    fn remove(&mut self, map: &[u8], key: Key<'_>, cause: Cause) {
        let Some((hash, Some(location))) = self.find(map, key) else { return };
        let buckets = self.table.buckets();
        let Some(entry) = self.table.remove(location) else { return };
        if cause == Cause::Evicted {
            self.evictions.entry_evicted(location.bucket, buckets, &entry);
        }
        if is_invalidation(map) {
            self.invalidated.of_kind_mut(map).remove(&key);
        }
        self.entry_removed(hash, &entry);
    }

    /// Updates everything beside the table after an entry was taken out of it.
    fn entry_removed(&mut self, hash: u64, entry: &EntryBox) {
        let stats = entry.stats(hash);
        self.bytes -= stats.bytes;
        if stats.is_collection {
            self.collection_removed(hash, entry.large_collection().map(|large| Collection::clone(large)));
        }
        self.digest = self.digest.wrapping_sub(stats.digest);
        self.remove_deadline(stats.expires, hash);
        self.count_in_group(entry.map(), entry.key(), -(stats.bytes as i64));
        self.maps.entry_removed(entry.map());
    }

    /// Removes the deadline of an entry that was removed or has another one by now.
    fn remove_deadline(&mut self, expires: u64, hash: u64) {
        if expires != entry::NEVER {
            let tick = deadlines::tick(expires);
            let same = |entry: &EntryBox| entry.expires() != entry::NEVER && deadlines::tick(entry.expires()) == tick;
            let shared = self.with_hash(hash).any(same);
            self.deadlines.remove(expires, hash, shared);
        }
    }

    fn clear_map(&mut self, map: &[u8]) {
        if self.map_len(map) == self.table.len() {
            // The usual case, which takes no time.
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
                if stats.is_collection {
                    collections.push((hash, entry.large_collection().cloned()));
                }
                digest = digest.wrapping_add(stats.digest);
                deadlines.extend(entry.deadline().map(|at| (at.0, hash)));
            }
            !removed
        });
        self.bytes -= bytes;
        for (hash, large) in collections {
            self.collection_removed(hash, large.and_then(Arc::into_inner));
        }
        self.digest = self.digest.wrapping_sub(digest);
        for (expires, hash) in deadlines {
            self.remove_deadline(expires, hash);
        }
        self.maps.remove(map);
        self.count_groups(&self.groups.clone());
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
