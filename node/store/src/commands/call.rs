//! The API for command handlers: arguments, lookups, and requested changes.
//!
//! The lookups differ in what they count, as in Redis:
//!
//! | lookup | keyspace hit or miss | use of the entry, for eviction |
//! |---|---|---|
//! | [`lookup_read`](CommandCall::lookup_read) | yes | yes |
//! | [`lookup_write`](CommandCall::lookup_write) | no | yes |
//! | [`lookup_no_touch`](CommandCall::lookup_no_touch) | yes | no |

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use mizuya_settings::KeyRule;

use super::{Args, CommandOutcome, Context, MAX_VALUE_BYTES, errors};
use crate::{
    clock::Millis,
    compression::{Compressed, MAX_COMPRESSION_WORK},
    entries::{
        Cause, Change, CollectionEdit, DELETED, Database, Entry, Key, KeyUse, LookupHint, MIN_SHARED_VALUE, NewValue,
        Store, StringPatch, Tags, Value,
        collection::{CollectionView, Edit, Elements, Excerpt, Kind},
        overwritten,
    },
    resp::{Listing, Reply, Shape, integer, reply::DAMAGED_VALUE},
    rules::Visibility,
    version::Version,
};

/// An internal option of `RESTORE` and `DELEX`. It names the cross-partition command of which they are a step.
pub const STEP_OF: &[u8] = b"stepof";

/// [`CommandOutcome::work`] to read one element.
pub(super) const WORK_OF_ELEMENT: usize = 32;
/// [`CommandOutcome::work`] per byte of edited elements.
const WORK_OF_EDITED_BYTE: usize = 4;

/// Maximum elements that one command changes or combines. More would block the node long enough for its peers to
/// declare it dead.
pub(super) const MAX_ELEMENTS_AT_ONCE: usize = 500_000;

pub(super) fn check_elements_at_once(count: usize) -> Result<(), Reply> {
    if count <= MAX_ELEMENTS_AT_ONCE {
        return Ok(());
    }
    Err(Reply::limit(format!(
        "ERR a command can change, copy or combine at most {MAX_ELEMENTS_AT_ONCE} elements; split the command"
    )))
}

/// Fails if a command would copy more bytes than fit into a message between nodes. A collection can be larger.
pub(super) fn check_bytes_at_once(bytes: usize) -> Result<(), Reply> {
    if bytes <= MAX_VALUE_BYTES {
        return Ok(());
    }
    Err(Reply::limit(format!(
        "ERR a command can change or copy at most {} MiB of a hash, set or list; work on it in parts",
        MAX_VALUE_BYTES >> 20
    )))
}

/// Calls [`check_bytes_at_once`] for the elements at these indexes, before they are copied.
pub(super) fn check_range_at_once(elements: CollectionView<'_>, places: Range<usize>) -> Result<(), Reply> {
    if elements.size() <= MAX_VALUE_BYTES {
        return Ok(());
    }
    check_bytes_at_once(elements.range(places).map(|element| element.size()).sum())
}

/// The reply, or an error reply. After an error the command's changes are discarded.
pub(super) type CommandResult = Result<Reply, Reply>;
/// The function that implements a command.
pub(super) type Handler = fn(&mut CommandCall<'_, '_>) -> CommandResult;

/// A copy of the value that a lookup found.
#[derive(Clone, Debug)]
pub(super) struct StoredValue {
    pub(super) data: StoredData,
    pub(super) expires: Option<Millis>,
    pub(super) tags: Tags,
    version: Version,
}

#[derive(Clone, Debug)]
pub(super) enum StoredData {
    String(Bytes),
    /// A compressed string, and its plain value once a command has needed that.
    Compressed(Box<Compressed>, OnceCell<Option<Bytes>>),
    /// The elements aren't copied: see [`CommandCall::read_collection`].
    Collection {
        kind: Kind,
    },
}

impl StoredValue {
    pub(super) fn of(entry: Entry<'_>) -> Self {
        let tags = Tags::from_bytes(entry.tags());
        let data = match entry.value() {
            Value::Embedded(value) => StoredData::String(Bytes::copy_from_slice(value)),
            Value::Shared(value) => StoredData::String(value.clone()),
            Value::Compressed(value) => StoredData::Compressed(Box::new(value.to_owned()), OnceCell::new()),
            Value::Collection(collection) => StoredData::Collection { kind: collection.kind() },
        };
        Self { data, expires: entry.expires(), tags, version: entry.version() }
    }

    /// The value, or the error for a command that needs a string.
    pub(super) fn string(&self) -> Result<&Bytes, Reply> {
        match &self.data {
            StoredData::String(value) => Ok(value),
            StoredData::Compressed(value, plain) => {
                plain.get_or_init(|| value.expand()).as_ref().ok_or_else(|| Reply::error(DAMAGED_VALUE))
            }
            StoredData::Collection { .. } => Err(errors::wrong_kind()),
        }
    }

    /// As [`StoredValue::string`], for a command that only passes the value on, and so need not expand it.
    pub(super) fn to_reply(&self) -> CommandResult {
        match &self.data {
            StoredData::Compressed(value, plain) if plain.get().is_none() => Ok(Reply::Compressed(value.clone())),
            _ => self.string().cloned().map(Reply::Bulk),
        }
    }

    /// As [`StoredValue::string`], for the length alone.
    pub(super) fn string_len(&self) -> Result<usize, Reply> {
        match &self.data {
            StoredData::Compressed(value, _) => Ok(value.plain_length()),
            _ => self.string().map(Bytes::len),
        }
    }
}

/// The result of the lookup for `GET`.
pub(super) enum Served {
    /// A bulk string, which may be compressed.
    Value(Reply),
    Nothing,
    /// The key has a hash, set or list.
    WrongKind,
}

/// A collection that a command found.
pub(super) struct FoundCollection<'s> {
    pub(super) elements: CollectionView<'s>,
    pub(super) state: CollectionState,
}

impl<'s> FoundCollection<'s> {
    fn of(entry: Option<Entry<'s>>, kind: Kind, now: Millis) -> Result<Option<Self>, Reply> {
        let Some(entry) = entry else { return Ok(None) };
        match entry.value() {
            Value::Collection(elements) if elements.kind() == kind => {
                let state =
                    CollectionState { version: entry.version(), expires: entry.expires(), size: elements.size() };
                Ok(Some(Self { elements: elements.at(now), state }))
            }
            _ => Err(errors::wrong_kind()),
        }
    }
}

/// The state of a collection that is needed to edit it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CollectionState {
    version: Version,
    expires: Option<Millis>,
    /// Approximate size in bytes.
    size: usize,
}

/// Permission to store a value, with the deadline to use.
struct Admitted {
    expires: Option<Millis>,
}

/// How a string is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Plain,
    /// Compressed, if the key's rule says so and that pays.
    ByRule,
}

/// One call of a command on one partition.
pub(crate) struct CommandCall<'a, 's> {
    /// The command's name in lower case, for errors.
    pub(super) name: &'static str,
    pub(super) args: &'a Args<'a>,
    /// [`Context::hint`], as long as `map` is the default map.
    pub(super) hint: Option<LookupHint>,
    pub(super) context: &'a Context<'a>,
    pub(super) store: &'s mut Store,
    /// The map that all lookups and changes use.
    pub(super) map: &'a [u8],
    pub(super) database: Database,
    pub(super) outcome: &'s mut CommandOutcome<'a>,
    /// The value being written was read from the database after the key's last deletion.
    pub(super) is_up_to_date: bool,
    /// Tags for the values that the command sets.
    pub(super) tags: Tags,
}

impl<'a> CommandCall<'a, '_> {
    /// Switches from the default map to another one.
    pub(super) fn select_map(&mut self, map: &'a [u8]) {
        self.map = mutant!("maps_share_their_keys", map, self.map);
        self.hint = None;
    }

    pub(super) fn select_database(&mut self, database: Database) {
        self.database = database;
        self.map = database.map(self.context.default_map);
        self.hint = None;
    }

    pub(super) fn in_database<T>(&mut self, database: Database, run: impl FnOnce(&mut Self) -> T) -> T {
        let selected = self.database;
        self.select_database(database);
        let result = run(self);
        self.select_database(selected);
        result
    }

    /// An argument; 0 is the command's name. Empty if there is none, which the command's arity rules out.
    pub(super) fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).copied().unwrap_or_default()
    }

    /// An argument that must be an integer.
    pub(super) fn integer(&self, index: usize) -> Result<i64, Reply> {
        integer::parse(self.arg(index)).ok_or_else(errors::not_an_integer)
    }

    pub(super) fn now(&self) -> Millis {
        self.context.clock.now
    }

    /// Looks up a key whose value the client asked for.
    pub(super) fn lookup_read(&mut self, key: &'a [u8]) -> Option<StoredValue> {
        let found = self.lookup_sampled(key);
        self.count(found.is_some());
        found
    }

    /// As [`CommandCall::lookup_read`], but the caller counts the hit or miss.
    pub(super) fn lookup_sampled(&mut self, key: &'a [u8]) -> Option<StoredValue> {
        self.store.read(self.map, self.key(key), self.context.clock.now).map(StoredValue::of)
    }

    /// Looks up a key without counting a hit or a miss, as writes do.
    pub(super) fn lookup_write(&mut self, key: &'a [u8]) -> Option<StoredValue> {
        let entry = self.store.get(self.map, self.key(key), self.context.clock.now)?;
        Some(StoredValue::of(entry))
    }

    /// Looks up a key's metadata, as `TTL` does. Counts a hit or a miss, but not a use for eviction.
    pub(super) fn lookup_no_touch(&mut self, key: &'a [u8]) -> Option<StoredValue> {
        let entry = self.store.peek(self.map, self.key(key), self.context.clock.now);
        let found = entry.map(StoredValue::of);
        self.count(found.is_some());
        let key_use = if found.is_some() { KeyUse::Hit { bytes: 0 } } else { KeyUse::Miss };
        self.store.sample_access(self.map, self.key(key), || key_use);
        found
    }

    /// Samples a write command for the key statistics, whether or not it changed anything. The key is argument `index`.
    #[inline]
    pub(super) fn sample_write(&mut self, index: usize) {
        if let Some(key) = self.args.get(index) {
            let args = self.args;
            self.store.sample_access(self.map, (*key).into(), || KeyUse::Write {
                bytes: args.iter().map(|arg| arg.len()).sum(),
            });
        }
    }

    /// The collection of a key, for a command that only reads. Counts a hit or a miss, unless a rule hides the key.
    pub(super) fn read_collection(&mut self, key: &'a [u8], kind: Kind) -> Result<Option<CollectionView<'_>>, Reply> {
        let is_visible = self.visibility(key) == Visibility::Visible;
        let now = self.now();
        let entry = self.store.read(self.map, self.key(key), now).filter(|_| is_visible);
        self.outcome.hits += u32::from(entry.is_some());
        self.outcome.misses += u32::from(is_visible && entry.is_none());
        Ok(FoundCollection::of(entry, kind, now)?.map(|found| found.elements))
    }

    /// Replies with elements of the first argument's collection.
    pub(super) fn reply_elements(
        &mut self,
        kind: Kind,
        shape: Shape,
        select: impl FnOnce(CollectionView<'_>) -> Excerpt,
    ) -> CommandResult {
        let elements = self.read_collection(self.arg(1), kind)?.map_or_default(select);
        self.outcome.work += elements.length() * WORK_OF_ELEMENT;
        Ok(Reply::Listing(Box::new(Listing::new(elements, shape))))
    }

    pub(super) fn reply_all_elements(&mut self, kind: Kind, shape: Shape) -> CommandResult {
        self.reply_elements(kind, shape, |elements| {
            if shape == Shape::Names { elements.excerpt_of_names() } else { elements.excerpt_of_all() }
        })
    }

    /// Accounts for the work of scanning all elements of the key's collection.
    pub(super) fn count_search_of(&mut self, key: &[u8]) {
        if let Some(Value::Collection(elements)) = self.store.peek(self.map, key, self.now()).map(|entry| entry.value())
        {
            self.outcome.work += elements.len() * WORK_OF_ELEMENT;
        }
    }

    /// Reads the collections of several keys. Fails with `WRONGTYPE` if a value has none of these `kinds`.
    pub(super) fn read_collections(
        &mut self,
        keys: &[&'a [u8]],
        kinds: &[Kind],
    ) -> Result<Vec<Option<CollectionView<'_>>>, Reply> {
        let mut kind_of_each = Vec::with_capacity(keys.len());
        for key in keys {
            let kind = self.lookup_write(key).and_then(|found| match found.data {
                StoredData::Collection { kind, .. } => Some(kind),
                StoredData::String(_) | StoredData::Compressed(..) => None,
            });
            let kind = kind.filter(|kind| kinds.contains(kind)).unwrap_or(kinds[0]);
            self.count_search_of(key);
            kind_of_each.push(self.read_collection(key, kind)?.is_some().then_some(kind));
        }
        let call = &*self;
        let view = |(key, kind): (&&'a [u8], Option<Kind>)| match kind {
            Some(kind) => {
                let entry = call.store.peek(call.map, *key, call.now());
                Ok(FoundCollection::of(entry, kind, call.now())?.map(|found| found.elements))
            }
            None => Ok(None),
        };
        keys.iter().zip(kind_of_each).map(view).collect()
    }

    /// The collection of a key, for a command that changes it.
    pub(super) fn collection_to_change(
        &mut self,
        key: &'a [u8],
        kind: Kind,
    ) -> Result<Option<FoundCollection<'_>>, Reply> {
        let now = self.now();
        FoundCollection::of(self.store.get(self.map, self.key(key), now), kind, now)
    }

    /// Requests an edit of a collection, or a new collection if `old` is `None`. `edits` are packed, and must leave at
    /// least one element. Fails if they exceed a size limit.
    pub(super) fn edit(
        &mut self,
        key: &'a [u8],
        kind: Kind,
        old: Option<CollectionState>,
        edits: Vec<u8>,
    ) -> Result<(), Reply> {
        if edits.len() > MAX_ELEMENTS_AT_ONCE {
            check_elements_at_once(Elements::new(&edits).count_edits())?;
        }
        check_bytes_at_once(edits.len())?;
        let size = old.map_or(0, |old| old.size);
        if size + edits.len() > self.context.max_collection && self.grows_too_large(key, kind, old, &edits) {
            return Err(errors::collection_too_large(self.context.max_collection));
        }
        let expires = match old {
            Some(old) => old.expires,
            // `negativeTtl` applies only to strings, so pass a value that is never taken for a negative entry.
            None => self.context.rules.deadline(
                self.map,
                key,
                kind.name().as_bytes(),
                None,
                self.context.clock,
                self.random(),
            ),
        };
        let base = old.map(|old| old.version);
        self.edit_until(key, CollectionEdit { kind, base, elements: edits.into() }, expires);
        Ok(())
    }

    /// Whether edits take a collection beyond its limit. One that is above the limit may still shrink.
    #[cold]
    fn grows_too_large(&self, key: &'a [u8], kind: Kind, old: Option<CollectionState>, edits: &[u8]) -> bool {
        let stored = old.and_then(|_| self.store.peek(self.map, key, self.now())).map(|entry| entry.value());
        let mut last_edits = BTreeMap::new();
        let mut edits = Elements::new(edits);
        while let Some(edit @ (Edit::Put(element) | Edit::Remove(element))) = edits.next_edit() {
            let size = if matches!(edit, Edit::Put(_)) { element.size() } else { 0 };
            last_edits.insert((element.name, element.rank.filter(|_| kind == Kind::List)), (element, size));
        }
        let former = |element| if let Some(Value::Collection(all)) = stored { all.in_place_of(element) } else { None };
        let replaced = last_edits.values().filter_map(|(element, _)| former(element)).map(|former| former.size()).sum();
        let growth = last_edits.values().map(|(_, size)| size).sum::<usize>().saturating_sub(replaced);
        growth > 0 && old.map_or(0, |old| old.size) + growth > self.context.max_collection
    }

    /// Requests an edit with this deadline, bypassing the size limits and the rules' TTLs.
    pub(super) fn edit_until(&mut self, key: &'a [u8], edit: CollectionEdit, expires: Option<Millis>) {
        if let Some(Admitted { expires }) = self.admit(key, &Tags::default(), expires) {
            let key = self.key(key);
            self.outcome.work += edit.elements.len() * WORK_OF_EDITED_BYTE;
            self.outcome.changes.push(Change::Edit { map: self.map, key, edit, expires });
        }
    }

    /// Gives a key of this or another database the value, tags and deadline of `source`.
    pub(super) fn copy(
        &mut self,
        source: &'a [u8],
        found: StoredValue,
        database: Database,
        target: &'a [u8],
    ) -> Result<(), Reply> {
        match found.data {
            StoredData::String(_) | StoredData::Compressed(..) => {
                // The target may belong to another rule, which must not get this one's dictionary.
                let value = found.string()?.clone();
                self.in_database(database, |call| call.put(target, found.tags, value, found.expires));
            }
            StoredData::Collection { kind, .. } => {
                let Some(found) = self.collection_to_change(source, kind)? else { return Ok(()) };
                check_elements_at_once(found.elements.len())?;
                check_bytes_at_once(found.elements.size())?;
                let edit = CollectionEdit { kind, base: None, elements: found.elements.to_packed() };
                let expires = found.state.expires;
                self.in_database(database, |call| call.edit_until(target, edit, expires));
            }
        }
        Ok(())
    }

    /// Changes the deadline of an existing key.
    pub(super) fn set_deadline(&mut self, key: &'a [u8], found: StoredValue, expires: Option<Millis>) {
        match found.data {
            StoredData::String(value) if value.len() < MIN_SHARED_VALUE => {
                self.put_as(Form::Plain, key, found.tags, value.into(), expires);
            }
            StoredData::String(_) | StoredData::Compressed(..) => self.patch(key, &found, 0, &[], expires),
            StoredData::Collection { kind } => {
                let edit = CollectionEdit { kind, base: Some(found.version), elements: Bytes::new() };
                self.edit_until(key, edit, expires);
            }
        }
    }

    /// Changes the deadline of an existing string like [`CommandCall::set`], which limits that of a negative entry.
    pub(super) fn renew(&mut self, key: &'a [u8], found: StoredValue, deadline: Millis) -> Result<(), Reply> {
        let mut expires = Some(deadline);
        if found.string_len()? <= KeyRule::MAX_NEGATIVE_ENTRY_BYTES {
            let Context { rules, clock, .. } = self.context;
            expires = rules.deadline(self.map, key, found.string()?, expires, *clock, self.random());
        }
        self.set_deadline(key, found, expires);
        Ok(())
    }

    /// Attaches the lookup hint if `key` is the first argument, for which the hint was computed.
    pub(super) fn key(&self, key: &'a [u8]) -> Key<'a> {
        match self.hint {
            Some(hint) if self.args.get(1).is_some_and(|arg| std::ptr::eq(*arg, key)) => Key::at(key, hint),
            _ => key.into(),
        }
    }

    /// Counts a keyspace hit or miss.
    pub(super) fn count(&mut self, hit: bool) {
        if hit {
            self.outcome.hits += 1;
        } else {
            self.outcome.misses += 1;
        }
    }

    /// Sets a key's value and deadline, subject to the rules: the deadline may change, or the key may not be stored.
    pub(super) fn set(&mut self, key: &'a [u8], value: impl Into<NewValue<'a>>, expires: Option<Millis>) {
        let value = value.into();
        let Context { rules, clock, .. } = self.context;
        let expires = rules.deadline(self.map, key, &value, expires, *clock, self.random());
        self.put(key, self.tags.clone(), value, expires);
    }

    /// Changes a key's value. An existing key keeps its tags and deadline, and is stored plain, because more such
    /// changes tend to follow.
    pub(super) fn update(&mut self, key: &'a [u8], value: impl Into<NewValue<'a>>, old: Option<&StoredValue>) {
        match old {
            Some(old) => self.put_as(Form::Plain, key, old.tags.clone(), value.into(), old.expires),
            None => self.set(key, value, None),
        }
    }

    /// Writes `bytes` at `offset` of a string, which is padded with zeros as needed. The cost doesn't depend on the
    /// length of a long one.
    pub(super) fn overwrite(&mut self, key: &'a [u8], old: Option<&StoredValue>, offset: usize, bytes: &[u8]) {
        let value = old.and_then(|old| old.string().ok()).map_or(&[][..], |value| value);
        if let Some(old) =
            old.filter(|old| value.len() >= MIN_SHARED_VALUE && matches!(old.data, StoredData::String(_)))
        {
            return self.patch(key, old, offset, bytes, old.expires);
        }
        self.update(key, overwritten(value.to_vec(), offset, bytes), old);
    }

    fn patch(&mut self, key: &'a [u8], old: &StoredValue, offset: usize, bytes: &[u8], expires: Option<Millis>) {
        if let Some(Admitted { expires }) = self.admit(key, &old.tags, expires) {
            let patch = StringPatch { base: old.version, offset, bytes: Bytes::copy_from_slice(bytes) };
            self.outcome.changes.push(Change::Patch { map: self.map, key: self.key(key), patch, expires });
        }
    }

    /// Sets a key's value, tags and deadline, bypassing the rules' TTLs.
    pub(super) fn put(&mut self, key: &'a [u8], tags: Tags, value: impl Into<NewValue<'a>>, expires: Option<Millis>) {
        self.put_as(Form::ByRule, key, tags, value.into(), expires);
    }

    fn put_as(&mut self, form: Form, key: &'a [u8], tags: Tags, mut value: NewValue<'a>, expires: Option<Millis>) {
        let Some(Admitted { expires }) = self.admit(key, &tags, expires) else { return };
        let mut dictionary = None;
        if let Some(compressor) = self.context.rules.compressor(self.map, key)
            && form == Form::ByRule
            && self.context.may_compress
            && self.outcome.compression_work < MAX_COMPRESSION_WORK
            && let Some(compressed) = compressor.compress(&value, &mut self.outcome.compression_work)
        {
            (value, dictionary) = (compressed.frame.into(), Some(compressed.dictionary));
        }
        let key = self.key(key);
        self.outcome.changes.push(Change::Put { map: self.map, key, value, dictionary, expires, tags });
    }

    /// Applies the rules to a key that is about to change, and revokes its fill lease. Returns the new value's
    /// deadline, which is shortened if the value may already be outdated. If the key must not be stored, deletes it and
    /// returns `None`.
    fn admit(&mut self, key: &'a [u8], tags: &Tags, expires: Option<Millis>) -> Option<Admitted> {
        if self.context.rules.visibility(self.map, key) == Visibility::Off {
            if self.store.get_including_expired(self.map, self.key(key)).is_some() {
                self.delete(key);
            }
            return None;
        }
        self.end_refill(key);
        let window = if self.is_up_to_date {
            None
        } else {
            let of_tags = self.fill_window_of_tags(key, tags);
            // Even an empty chain of iterators costs a `SET` over a hundred instructions.
            let of_key = self.store.has_deletions().then(|| self.fill_windows(key).map(|window| window.end).max());
            of_key.flatten().max(of_tags)
        };
        Some(Admitted { expires: expires.into_iter().chain(window.filter(|end| *end >= self.now())).min() })
    }

    /// Returns a random number that differs between the keys of one command.
    fn random(&self) -> u64 {
        self.context.random.wrapping_add(self.outcome.changes.len() as u64)
    }

    /// Deletes a key, which must exist: a change that does nothing would still be replicated.
    pub(super) fn delete(&mut self, key: &'a [u8]) {
        self.end_refill(key);
        let key = self.key(key);
        self.outcome.changes.push(Change::Remove { map: self.map, key, cause: Cause::Deleted });
    }

    /// Deletes the keys that exist and returns their number. A key that is named twice counts once.
    pub(super) fn delete_existing(&mut self, keys: &[&'a [u8]]) -> i64 {
        let mut deleted = BTreeSet::new();
        for key in keys {
            self.begin_fill_window(key, DELETED);
            if self.lookup_write(key).is_none() {
                self.delete_expired(key);
            } else if deleted.insert(key) {
                self.delete(key);
            }
        }
        deleted.len() as i64
    }

    /// Deletes an expired or missing key, whose stale value may still be served or whose fill may be in progress.
    pub(super) fn delete_expired(&mut self, key: &'a [u8]) {
        if self.context.rules.any_serves_stale() && self.store.get_including_expired(self.map, self.key(key)).is_some()
        {
            self.delete(key);
        } else {
            self.store.sample_deletion(self.map, self.key(key));
            self.end_refill(key);
        }
    }

    /// Deletes all keys of a map, or of all maps.
    pub(super) fn clear(&mut self, map: Option<&'a [u8]>) {
        // A partial clear has to visit every entry.
        self.outcome.work += self.store.len() * WORK_OF_ELEMENT;
        self.outcome.changes.push(Change::Clear { map });
    }

    /// Converts a key's new deadline from Unix time in milliseconds to this machine's clock, and applies the rule's
    /// jitter. Returns `None` if the deadline has passed (rule W9, time left).
    pub(super) fn deadline(&self, key: &[u8], unix: i64) -> Option<Millis> {
        let left = unix.checked_sub_unsigned(self.context.clock.wall).filter(|left| *left > 0)?;
        let left = self.context.rules.jittered(self.map, key, left as u64, self.random());
        let now = mutant!("time_to_live_uses_the_wall_clock", self.now().0, self.context.clock.wall);
        Some(Millis(now.saturating_add(left).min(u64::MAX - 1)))
    }

    /// The current Unix time in milliseconds.
    pub(super) fn unix_now(&self) -> i64 {
        i64::try_from(self.context.clock.wall).unwrap_or(i64::MAX)
    }
}
