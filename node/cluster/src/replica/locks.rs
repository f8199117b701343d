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
    entries::{Cause, Op, SavedEntry, Store},
    version::Version,
};

use crate::{config::SILENCE_LIMIT, events::AddressedEvent};

/// After this time, the locks of an attempt that has only read end, and the owner of any other attempt is asked.
pub(crate) const LOCK_LEASE: Duration = Duration::from_secs(1);
const INQUIRY_INTERVAL: Duration = Duration::from_millis(200);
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
    /// The attempt's changes and locks are dropped. It stays in the table, or a repeated `Commit` would take it for
    /// applied.
    pub(crate) is_given_up: bool,
    /// For how long the owner has been asked in vain, and when it is asked next. `None` while the lease lasts.
    inquiry: Option<(Duration, Millis)>,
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

    /// Whether a lock conflicts with these keys. An expired lock counts until [`Locks::remove_ended`] drops it, because
    /// a thread that has read the clock earlier may still renew it.
    pub(crate) fn conflict_with(&self, keys: &KeySet) -> bool {
        self.attempts.values().any(|attempt| attempt.keys.conflicts_with(keys))
    }

    /// Whether an attempt has a private copy of this entry that [`Attempt::into_changes`] could not store whole.
    pub(super) fn has_uncopyable_entry(&self, map: &Bytes, key: &Bytes) -> bool {
        let name = (map.clone(), key.clone());
        let mut entries = self.attempts.values().filter_map(|attempt| attempt.copies.get(&name)?.entry.as_ref());
        entries.any(SavedEntry::is_too_large_to_copy)
    }

    /// Whether an attempt has written here, so that other partitions may be committing it.
    pub(super) fn await_commit(&self) -> bool {
        self.attempts.values().any(Attempt::needs_commit) && !mutant!("readers_resume_before_the_commit")
    }

    /// Returns the attempts that have written.
    pub(super) fn written(&self) -> impl Iterator<Item = &Attempt> {
        self.attempts.values().filter(|attempt| attempt.needs_commit())
    }

    /// Whether an attempt is within its lease.
    pub(super) fn have_leases(&self, now: Millis) -> bool {
        self.attempts.values().any(|attempt| now < attempt.until && !attempt.is_given_up)
    }

    pub(crate) fn are_held(&self, now: Millis) -> bool {
        self.attempts.values().any(|attempt| attempt.is_live(now) && !attempt.is_given_up)
    }

    /// Removes an attempt from the table. Returns `None` if it is unknown or its lease has expired.
    pub(crate) fn take(&mut self, id: AttemptId, now: Millis) -> Option<Attempt> {
        self.attempts.get(&id).filter(|attempt| attempt.is_live(now))?;
        self.attempts.remove(&id)
    }

    pub(crate) fn insert(&mut self, id: AttemptId, attempt: Attempt) {
        let former = self.attempts.insert(id, attempt);
        debug_assert!(former.is_none_or(|former| !former.needs_commit()), "rule X8: {id:?} loses its changes");
    }

    /// Drops the attempts that have ended, because their lease has expired or their owner `has_left`. Returns the
    /// number of leases that have expired since the last call.
    pub(crate) fn remove_ended(&mut self, now: Millis, has_left: impl Fn(AttemptId) -> bool) -> usize {
        let has_just_expired = |attempt: &&Attempt| now >= attempt.until && attempt.inquiry.is_none();
        let expired = self.attempts.values().filter(has_just_expired).count();
        self.attempts.retain(|id, attempt| {
            debug_assert!(attempt.is_live(now) || !attempt.needs_commit(), "rule X8: {id:?} has written, and expires");
            attempt.is_live(now) && !has_left(*id)
        });
        for attempt in self.attempts.values_mut().filter(|attempt| now >= attempt.until) {
            debug_assert!(attempt.needs_commit() || attempt.is_given_up, "rule X8: a read lock outlives its lease");
            attempt.inquiry.get_or_insert((Duration::ZERO, now));
        }
        expired
    }

    /// Returns the attempts whose owners are to be asked now, and gives up those that were asked for too long. Call it
    /// only while this member has a lease, because no owner may be declared down without a quorum.
    pub(crate) fn due_inquiries(&mut self, now: Millis) -> Vec<AttemptId> {
        let mut due = Vec::new();
        for (id, attempt) in &mut self.attempts {
            let Some((waited, _)) = attempt.inquiry.filter(|(_, next)| *next <= now) else { continue };
            attempt.inquiry = Some((waited + INQUIRY_INTERVAL, now + INQUIRY_INTERVAL));
            if waited >= SILENCE_LIMIT {
                attempt.give_up();
            }
            due.push(*id);
        }
        due
    }

    /// Gives up the attempts whose owner `has_left`.
    pub(crate) fn give_up(&mut self, has_left: impl Fn(AttemptId) -> bool) {
        self.attempts.iter_mut().filter(|(id, _)| has_left(**id)).for_each(|(_, attempt)| attempt.give_up());
    }
}

impl Attempt {
    pub(crate) fn new(now: Millis, uncommitted: Arc<AtomicUsize>) -> Self {
        Self {
            keys: KeySet::default(),
            until: now + LOCK_LEASE,
            clock: None,
            has_written: false,
            is_given_up: false,
            inquiry: None,
            copies: BTreeMap::new(),
            changes: Vec::new(),
            events: Vec::new(),
            counted: 0,
            uncommitted,
        }
    }

    fn is_live(&self, now: Millis) -> bool {
        let awaits_owner = self.is_given_up || self.needs_commit() && !mutant!("written_attempt_ends_with_its_lease");
        now < self.until || awaits_owner || mutant!("lock_has_no_lease")
    }

    fn give_up(&mut self) {
        let mut remains = Self::new(self.until, self.uncommitted.clone());
        remains.is_given_up = true;
        remains.inquiry = self.inquiry;
        *self = remains;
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
    /// eviction). A collection that is too large for that doesn't expire meanwhile, and stays evicted.
    pub(super) fn into_changes(mut self, store: &mut Store) -> Vec<Op> {
        let mut changes = std::mem::take(&mut self.changes);
        for (name, copy) in std::mem::take(&mut self.copies) {
            let (map, key) = &name;
            let is_as_it_was = store.stored_version(map, key) == copy.base;
            if !copy.is_changed || is_as_it_was || mutant!("commit_edits_an_entry_that_is_gone") {
                continue;
            }
            changes.retain(|change| entry_name(change).as_ref() != Some(&name));
            if copy.entry.as_ref().is_some_and(SavedEntry::is_too_large_to_copy) {
                changes.push(Op::Remove { map: map.clone(), key: key.clone(), cause: Cause::Evicted });
                continue;
            }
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
