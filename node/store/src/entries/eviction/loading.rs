//! Size and priority of a snapshot's entries before they are loaded (rule S3, snapshots that don't fit).

use crate::entries::{
    ELEMENTS, Groups, HashOrder, NewValue, Op, Record,
    collection::edit_packed,
    entry::{EntryBox, EntryValue, NEVER, NewEntry, uses::Protection},
    map_names::{is_hidden, is_invalidation},
    maps::MapId,
};

/// Which entries are loaded first when not all of them fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadPriority {
    /// Always loaded: pinned entries, and the invalidations and removals without which invalid entries would be served.
    Required,
    /// Evicted last, and therefore loaded first.
    Protected,
    Ordinary,
}

impl Record {
    /// Classifies the entry as eviction does.
    pub fn load_priority(&self, groups: &Groups) -> LoadPriority {
        let (Op::Put { map, key, expires, .. } | Op::Edit { map, key, expires, .. }) = &self.op else {
            return LoadPriority::Required;
        };
        if is_invalidation(map) || groups.is_pinned(map, key) {
            LoadPriority::Required
        } else if is_hidden(map) || groups.classify(map, key, expires.is_some()).protection == Protection::Protected {
            LoadPriority::Protected
        } else {
            LoadPriority::Ordinary
        }
    }

    /// Returns the accounted bytes that the entry takes in a store; an estimate for a piece of a large collection.
    pub fn loaded_bytes(&self) -> u64 {
        let (key, tags, value, expires) = match &self.op {
            Op::Put { key, value, dictionary, expires, tags, .. } => {
                (key, tags.as_bytes(), EntryValue::of_put(NewValue::Owned(value.clone()), dictionary.as_ref()), expires)
            }
            Op::Edit { key, edit, expires, .. } => {
                let collection = edit_packed(edit.kind, &[], &edit.elements, HashOrder::new(0, ELEMENTS));
                (key, &[][..], EntryValue::Collection(collection), expires)
            }
            Op::Patch { .. } | Op::Remove { .. } | Op::Clear { .. } => return 0,
        };
        let expires = expires.map_or(NEVER, |at| at.0);
        EntryBox::new(0, &NewEntry { map: MapId(0), key, tags, value, expires, version: self.version }).bytes()
    }
}
