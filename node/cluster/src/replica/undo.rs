//! Rolls changes back (rule C6, scripts; rule X2, private copies).
//!
//! The partition is locked from the first change to the last, so no client has seen them and no replica has received
//! them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::{
    entries::{Change, CollectionEdit, Op, SavedEntry, SavedRange, Store, StringPatch},
    version::Version,
};

use super::{PartitionCopy, Role, locks::Attempt};

/// The state of each entry before its first change.
pub(super) struct Undo {
    last: Version,
    /// By map and key.
    entries: BTreeMap<(Bytes, Bytes), Option<SavedEntry>>,
    /// The bytes that patches of long strings have replaced before their entries were saved, in order.
    ranges: Vec<((Bytes, Bytes), SavedRange)>,
    /// The changes themselves, if an attempt commits them later.
    private: Option<Vec<Op>>,
    /// The number of events that were pending before.
    events: usize,
}

impl Undo {
    pub(super) fn remember(&mut self, change: &Change<'_>, store: &Store) {
        let Some((map, key)) = change.entry() else { return };
        let name = (Bytes::copy_from_slice(map), Bytes::copy_from_slice(key));
        if let Some(private) = &mut self.private {
            private.push(change.to_op(&mut name.0.clone()));
        } else if let Change::Patch { patch, .. } = change
            && !self.entries.contains_key(&name)
            && let Some(range) = store.save_range(map, key, patch)
        {
            return self.ranges.push((name, range));
        }
        self.entries.entry(name).or_insert_with(|| store.save(map, key));
    }
}

impl PartitionCopy {
    /// Starts recording an undo log.
    pub fn begin_undoable(&mut self) {
        debug_assert!(!self.is_undoable(), "rule X2: {:?} replaces its undo log", self.partition);
        let events = self.events.len();
        self.undo = Some(Undo { last: self.last, entries: BTreeMap::new(), ranges: Vec::new(), private: None, events });
    }

    /// Whether an undo log is being recorded. Nothing may be evicted from this partition meanwhile.
    pub fn is_undoable(&self) -> bool {
        self.undo.is_some()
    }

    /// Whether the running command is an uncommitted step of a command that is isolated across partitions. Its changes
    /// go to that attempt's private copies, which no other client sees (rule X2, private copies).
    pub(crate) fn is_private(&self) -> bool {
        self.undo.as_ref().is_some_and(|undo| undo.private.is_some())
    }

    /// Whether an entry must not expire now, because an attempt's commit could not store it again.
    pub(crate) fn has_uncopyable_private_entry(&self, map: &Bytes, key: &Bytes) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.locks.has_uncopyable_entry(map, key))
    }

    /// Returns the bytes that a patch writes besides its own: the padding, and the whole string if a private copy
    /// shares it.
    #[inline]
    pub(crate) fn also_written_by(&self, change: &Change<'_>) -> usize {
        let Change::Patch { map, key, patch, .. } = change else { return 0 };
        let length = self.store.string_len(map, key);
        let copied = if self.is_private() && !patch.bytes.is_empty() { length } else { 0 };
        copied + patch.offset.saturating_sub(length)
    }

    /// Stops recording the undo log, and keeps the changes. Does nothing without an undo log.
    pub fn keep_changes(&mut self) {
        if let Some(undo) = self.undo.take() {
            // The changes are atomic, so no event is sent before all of them are acknowledged.
            self.events.delay(undo.events, self.last.sequence);
        }
    }

    /// Rolls back the recorded changes, with their log records and events. Does nothing without an undo log.
    pub fn undo_changes(&mut self) {
        let Some(undo) = self.undo.take() else { return };
        for ((map, key), saved) in undo.entries {
            self.store.restore(&map, &key, saved);
        }
        for ((map, key), range) in undo.ranges.iter().rev() {
            self.store.restore_range(map, key, range);
        }
        self.log.truncate(undo.last);
        if !mutant!("undone_script_keeps_its_events") {
            self.events.split_off(undo.events).for_each(drop);
        }
        self.last = undo.last;
        self.check_invariants();
    }

    /// Installs the attempt's private copies in the store, until [`PartitionCopy::end_private`].
    pub(crate) fn begin_private(&mut self, attempt: &Attempt) {
        let mut entries = BTreeMap::new();
        for (map, key, own) in attempt.own_entries(&self.store) {
            let stored = self.store.save(&map, &key);
            self.store.restore(&map, &key, own);
            entries.insert((map, key), stored);
        }
        let events = self.events.len();
        self.undo = Some(Undo { last: self.last, entries, ranges: Vec::new(), private: Some(Vec::new()), events });
    }

    /// Moves the changes since [`PartitionCopy::begin_private`] from the store to the attempt.
    pub(crate) fn end_private(&mut self, attempt: &mut Attempt) {
        if let Some(Undo { entries, private: Some(changes), events, .. }) = &mut self.undo {
            attempt.events.extend(self.events.split_off(*events));
            let base = |name: &(Bytes, Bytes)| Some(entries.get(name)?.as_ref()?.version);
            attempt.record(std::mem::take(changes), &self.store, base);
        }
        self.undo_changes();
    }

    /// Applies an attempt's changes, and logs them for the replicas.
    pub(crate) fn commit(&mut self, mut attempt: Attempt) {
        let events = std::mem::take(&mut attempt.events);
        let pending = self.events.len();
        for mut change in attempt.into_changes(&mut self.store) {
            // The versions of private copies were never part of the log.
            let stored = change.entry().and_then(|(map, key)| self.store.stored_version(map, key));
            if let Op::Edit { edit: CollectionEdit { base: Some(base), .. }, .. }
            | Op::Patch { patch: StringPatch { base, .. }, .. } = &mut change
            {
                *base = stored.unwrap_or(*base);
            }
            self.apply_and_log([change.shared_change()]);
        }
        if let Role::Primary(primary) = &mut self.role {
            primary.last_commit = Some(self.last.sequence);
        }
        // Drop the duplicates: the attempt already has the events of these changes, in order with its pub/sub messages.
        self.events.split_off(pending).for_each(drop);
        for event in events {
            // Clients may have subscribed since the `Run`.
            if mutant!("recipients_are_chosen_before_the_commit") {
                self.announcer().queue_addressed(event);
            } else {
                self.announcer().queue_event(event.event().clone());
            }
        }
    }
}
