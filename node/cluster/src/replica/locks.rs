//! Key locks and private copies of commands that are isolated across partitions (rules X1, X2, X7 and X8, isolation).
//!
//! They exist only on the primary, and are dropped when it steps down. An attempt's writes are invisible until it
//! commits: each `Run` puts the attempt's private copies into the store, executes, saves them again, and rolls
//! everything back under one lock of the partition.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mizuya_store::{
    clock::{Clock, Millis},
    commands::request::{AttemptId, KeySet},
    entries::{Op, SavedEntry, Store},
    version::Version,
};

use crate::events::AddressedEvent;

/// How long locks outlive an owner that has died.
pub(crate) const LOCK_LEASE: Duration = Duration::from_secs(1);
/// Maximum number of attempts with locks in one partition. A command compares its keys with those of every attempt.
const MAX_ATTEMPTS: usize = 512;
/// This many bytes of each attempt's changes don't count as uncommitted, just as small commands are not accounted.
const UNCOUNTED_BYTES: usize = 16 << 10;

/// The attempts that hold locks in one partition.
#[derive(Default)]
pub(crate) struct Locks {
    attempts: BTreeMap<AttemptId, Attempt>,
    /// A handover is waiting for the locks, so no new attempt may begin (rule X9, handovers).
    pub(crate) is_closing: bool,
}

/// An attempt's state in one partition.
pub(crate) struct Attempt {
    pub(crate) keys: KeySet,
    /// When the attempt's lease expires.
    pub(crate) until: Millis,
    /// The time of the attempt's first `Run`. All its commands use this time, so no key expires halfway. `None` if the
    /// attempt has only locked keys.
    pub(crate) clock: Option<Clock>,
    /// The attempt has executed a write, even if the write changed nothing.
    pub(crate) has_written: bool,
    /// By map and key.
    copies: BTreeMap<(Bytes, Bytes), PrivateCopy>,
    changes: Vec<Op>,
    /// Events to send after the commit.
    pub(super) events: Vec<AddressedEvent>,
    /// Bytes of `changes`, which are part of `uncommitted`.
    counted: usize,
    /// Uncommitted bytes of all attempts on this node.
    uncommitted: Arc<AtomicUsize>,
}

/// An entry as one attempt sees it.
struct PrivateCopy {
    /// The version in the store when the attempt first used it.
    base: Option<Version>,
    entry: Option<SavedEntry>,
    is_changed: bool,
    /// The length of a string that a patch has copied.
    copied_bytes: usize,
}

impl Locks {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.attempts.is_empty()
    }

    pub(crate) fn accepts_attempts(&self) -> bool {
        !self.is_closing && self.attempts.len() < MAX_ATTEMPTS
    }

    /// Whether an unexpired lock conflicts with these keys.
    pub(crate) fn conflict_with(&self, keys: &KeySet, now: Millis) -> bool {
        self.live(now).any(|attempt| attempt.keys.conflicts_with(keys))
    }

    pub(crate) fn are_held(&self, now: Millis) -> bool {
        self.live(now).next().is_some()
    }

    fn live(&self, now: Millis) -> impl Iterator<Item = &Attempt> {
        self.attempts.values().filter(move |attempt| attempt.is_live(now))
    }

    /// Removes an attempt from the table. Returns `None` if it is unknown or its lease has expired.
    pub(crate) fn take(&mut self, id: AttemptId, now: Millis) -> Option<Attempt> {
        self.attempts.get(&id).filter(|attempt| attempt.is_live(now))?;
        self.attempts.remove(&id)
    }

    pub(crate) fn insert(&mut self, id: AttemptId, attempt: Attempt) {
        self.attempts.insert(id, attempt);
    }

    /// Drops the attempts whose lease has expired, and returns their number.
    pub(crate) fn remove_expired(&mut self, now: Millis) -> usize {
        self.attempts.extract_if(.., |_, attempt| !attempt.is_live(now)).count()
    }
}

impl Attempt {
    pub(crate) fn new(now: Millis, uncommitted: Arc<AtomicUsize>) -> Self {
        Self {
            keys: KeySet::default(),
            until: now + LOCK_LEASE,
            clock: None,
            has_written: false,
            copies: BTreeMap::new(),
            changes: Vec::new(),
            events: Vec::new(),
            counted: 0,
            uncommitted,
        }
    }

    fn is_live(&self, now: Millis) -> bool {
        now < self.until || mutant!("lock_has_no_lease")
    }

    pub(crate) fn needs_commit(&self) -> bool {
        self.has_written || !self.changes.is_empty()
    }

    /// Bytes of the changes, copies and events that wait for `Commit`.
    pub(crate) fn changed_bytes(&self) -> usize {
        let copies = self.copies.values().map(|copy| copy.copied_bytes);
        self.changes.iter().map(Op::size).chain(copies).chain(self.events.iter().map(AddressedEvent::weight)).sum()
    }

    /// Returns the uncommitted bytes of the other large attempts on this node.
    pub(crate) fn uncommitted_by_others(&self) -> usize {
        self.uncommitted.load(Ordering::Relaxed) - self.counted
    }

    /// Takes a private copy of an entry, unless the attempt has one. If the entry expires or is evicted, the attempt's
    /// later commands still find it: otherwise `if EXISTS then INCR` would create a counter without a TTL.
    pub(crate) fn keep(&mut self, map: &[u8], key: &[u8], store: &Store) {
        self.copies.entry((Bytes::copy_from_slice(map), Bytes::copy_from_slice(key))).or_insert_with(|| {
            let entry = store.save(map, key);
            PrivateCopy { base: entry.as_ref().map(|entry| entry.version), entry, is_changed: false, copied_bytes: 0 }
        });
    }

    /// The private copies that differ from the store.
    pub(super) fn own_entries(&self, store: &Store) -> Vec<(Bytes, Bytes, Option<SavedEntry>)> {
        let copies = self.copies.iter();
        let own = copies.filter(|((map, key), copy)| copy.is_changed || store.stored_version(map, key) != copy.base);
        own.map(|((map, key), copy)| (map.clone(), key.clone(), copy.entry.clone())).collect()
    }

    /// Records changes that were just applied to `store`, and updates the private copies. `base` returns an entry's
    /// version before the changes.
    pub(super) fn record(
        &mut self,
        changes: Vec<Op>,
        store: &Store,
        base: impl Fn(&(Bytes, Bytes)) -> Option<Version>,
    ) {
        for change in &changes {
            let Some(name) = entry_name(change) else { continue };
            let copied_bytes = match change {
                Op::Patch { map, key, patch, .. } if !patch.bytes.is_empty() => store.string_len(map, key),
                _ => self.copies.get(&name).map_or(0, |copy| copy.copied_bytes),
            };
            let entry = store.save(&name.0, &name.1);
            let base = self.copies.get(&name).map_or_else(|| base(&name), |copy| copy.base);
            self.copies.insert(name, PrivateCopy { base, entry, is_changed: true, copied_bytes });
        }
        self.changes.extend(changes);
        let counted = self.changed_bytes().saturating_sub(UNCOUNTED_BYTES);
        self.uncommitted.fetch_add(counted, Ordering::Relaxed);
        self.uncommitted.fetch_sub(std::mem::replace(&mut self.counted, counted), Ordering::Relaxed);
    }

    /// The changes to commit. An entry that eviction or expiry has changed meanwhile is stored whole (rule X7,
    /// eviction).
    pub(super) fn into_changes(mut self, store: &mut Store) -> Vec<Op> {
        let mut changes = std::mem::take(&mut self.changes);
        for (name, copy) in std::mem::take(&mut self.copies) {
            let (map, key) = &name;
            let is_as_it_was = store.stored_version(map, key) == copy.base;
            if !copy.is_changed || is_as_it_was || mutant!("commit_edits_an_entry_that_is_gone") {
                continue;
            }
            changes.retain(|change| entry_name(change).as_ref() != Some(&name));
            let stored = store.save(map, key);
            store.restore(map, key, copy.entry);
            changes.push(store.recreating(map, key));
            store.restore(map, key, stored);
        }
        changes
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.uncommitted.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

fn entry_name(change: &Op) -> Option<(Bytes, Bytes)> {
    change.entry().map(|(map, key)| (map.clone(), key.clone()))
}
