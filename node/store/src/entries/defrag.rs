//! Active defragmentation: walks all blocks of a store in short steps, for a pass of [`PageUsage`].
//!
//! Only addresses change. Versions, use counts, the order of eviction and the accounted bytes stay, so every member
//! defragments on its own and nothing is replicated.

use std::sync::Arc;

use super::{Store, allocation::page_usage::PageUsage, entry::EntryBox};

/// Where a pass continues. If the store changes meanwhile, some blocks are missed or visited twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefragCursor {
    bucket: usize,
    index: usize,
    /// The next page, if that entry is a large collection.
    page: u32,
}

impl Store {
    /// Visits about a thousand blocks, or copies about 256 KiB. Returns `None` after the last block.
    pub fn defragment(&mut self, mut cursor: DefragCursor, usage: &mut PageUsage) -> Option<DefragCursor> {
        usage.begin_step();
        loop {
            self.table.bucket(cursor.bucket + 1).iter().for_each(EntryBox::prefetch_head);
            let entries = self.table.bucket_vec_mut(cursor.bucket)?;
            while let Some(entry) = entries.get_mut(cursor.index) {
                if usage.is_step_over() {
                    return Some(cursor);
                }
                cursor = match visit_entry(entry, cursor.page, usage) {
                    Some(page) => DefragCursor { page, ..cursor },
                    None => DefragCursor { index: cursor.index + 1, page: 0, ..cursor },
                };
            }
            usage.visit_vec(entries);
            cursor = DefragCursor { bucket: cursor.bucket + 1, ..DefragCursor::default() };
        }
    }
}

/// Returns the page to continue with, if the step ended inside a large collection.
fn visit_entry(entry: &mut EntryBox, first_page: u32, usage: &mut PageUsage) -> Option<u32> {
    if first_page == 0 {
        let (address, bytes) = entry.allocation();
        usage.visit(address, bytes, || entry.reallocate());
        if let Some(value) = entry.long_string_mut() {
            usage.visit_bytes(value);
        }
    }
    let collection = entry.large_collection_mut()?;
    if first_page == 0 {
        usage.visit_arc(collection);
    }
    Arc::get_mut(collection)?.defragment(first_page, usage)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        clock::Millis,
        entries::{
            CollectionEdit, Op, Tags,
            collection::{Edit, Element, Kind, pack},
        },
        version::{PartitionEpoch, Version},
    };

    const ENTRIES: u64 = if cfg!(miri) { 30 } else { 3000 };

    fn store() -> Store {
        let mut store = Store::new(1);
        let map = Bytes::from_static(b"map");
        for sequence in 0..ENTRIES {
            let key = Bytes::from(format!("key:{sequence}"));
            let op = if sequence < 2 {
                let names: Vec<String> = (0..ENTRIES * 4).map(|number| format!("{number:0100}")).collect();
                let elements = names.iter().map(|name| Element { name: name.as_bytes(), rank: Some(1), data: &[] });
                let edit = CollectionEdit {
                    kind: Kind::SortedSet,
                    base: None,
                    elements: pack(elements.map(Edit::Put)).into(),
                };
                Op::Edit { map: map.clone(), key, edit, expires: None }
            } else {
                let value = Bytes::from(vec![sequence as u8; if sequence % 10 == 0 { 5000 } else { 50 }]);
                Op::Put {
                    map: map.clone(),
                    key,
                    value,
                    dictionary: None,
                    expires: Some(Millis(sequence)),
                    tags: Tags::default(),
                }
            };
            store.apply(&op, Version { epoch: PartitionEpoch(1), sequence });
        }
        store.get(&map, &b"key:7"[..], Millis(0));
        store
    }

    /// Returns the most bytes that one step has moved.
    fn pass(store: &mut Store, usage: &mut PageUsage) -> u64 {
        let mut most = 0;
        let mut next = Some(DefragCursor::default());
        while let Some(cursor) = next {
            let before = usage.moved_bytes();
            next = store.defragment(cursor, usage);
            most = most.max(usage.moved_bytes() - before);
        }
        most
    }

    #[test]
    fn moving_blocks_changes_no_entry_and_takes_short_steps() {
        let mut moved = store();
        let mut usage = PageUsage::default();
        pass(&mut moved, &mut usage);
        let mut usage = usage.select_all();
        let most_in_a_step = pass(&mut moved, &mut usage);
        assert!((1..300 << 10).contains(&most_in_a_step), "{most_in_a_step}");

        let untouched = store();
        assert_eq!(moved.read_from(0, usize::MAX), untouched.read_from(0, usize::MAX));
        assert_eq!((moved.bytes(), moved.digest()), (untouched.bytes(), untouched.digest()));
        let eviction_order = |store: &Store| -> Vec<_> {
            let entries = (0..store.table.buckets()).flat_map(|bucket| store.table.bucket(bucket));
            entries.map(|entry| (entry.tag(), entry.uses())).collect()
        };
        assert_eq!(eviction_order(&moved), eviction_order(&untouched));
    }
}
