//! Takes back what a script has changed, as if it had never run (rule C6, scripts).
//!
//! The partition is locked from the first change to the last, so nobody has seen them, and no copy has heard of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::{
    entries::{Change, SavedEntry, Store},
    version::Version,
};

use super::{Replica, record_bytes};

/// The entries before the first change of each.
pub(super) struct Undo {
    last: Version,
    base: Version,
    /// By map and key.
    entries: BTreeMap<(Bytes, Bytes), Option<SavedEntry>>,
}

impl Undo {
    pub(super) fn remember(&mut self, change: &Change<'_>, store: &Store) {
        let Some((map, key)) = change.entry() else { return };
        let name = (Bytes::copy_from_slice(map), Bytes::copy_from_slice(key));
        self.entries.entry(name).or_insert_with(|| store.save(map, key));
    }
}

impl Replica {
    /// From now on, changes can be undone.
    pub fn begin_undoable(&mut self) {
        self.undo = Some(Undo { last: self.last, base: self.base, entries: BTreeMap::new() });
    }

    /// Whether changes can be undone. Then nothing may be evicted here.
    pub fn is_undoable(&self) -> bool {
        self.undo.is_some()
    }

    pub fn keep_changes(&mut self) {
        self.undo = None;
    }

    pub fn undo_changes(&mut self) {
        let Some(undo) = self.undo.take() else { return };
        for ((map, key), saved) in undo.entries {
            self.store.restore(&map, &key, saved);
        }
        while self.log.back().is_some_and(|record| record.version.sequence > undo.last.sequence) {
            if let Some(record) = self.log.pop_back() {
                self.log_bytes -= record_bytes(&record);
            }
        }
        self.last = undo.last;
        self.base = undo.base;
    }
}
