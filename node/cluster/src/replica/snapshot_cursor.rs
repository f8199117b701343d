//! Turns a node's partitions into sections, one page at a time. A partition may hold all of the node's memory, if its
//! keys share a hash tag, so none is ever copied as a whole.

use std::collections::BTreeSet;

use mizuya_store::{compression::DictionaryId, partition::Partition};

use crate::{
    protocol::snapshot::{Coverage, Header, Section},
    replica::{PartitionCopy, PartitionSnapshot},
};

/// The position of a snapshot that is being written.
pub struct SnapshotCursor {
    next: u16,
    partitions: u16,
    /// Partitions that the snapshot holds so far.
    written: u16,
    /// The unfinished partition, and the number of its entries so far.
    open: Option<(PartitionSnapshot, u64)>,
    written_dictionaries: BTreeSet<DictionaryId>,
}

impl SnapshotCursor {
    pub fn new(header: &Header) -> Self {
        Self { next: 0, partitions: header.partitions, written: 0, open: None, written_dictionaries: BTreeSet::new() }
    }

    /// Whether [`Section::End`] has been returned.
    pub fn is_at_end(&self) -> bool {
        self.next == self.partitions
    }

    pub(crate) fn partition(&self) -> Partition {
        Partition(self.next)
    }

    /// Returns the sections for about `max_bytes` of `replica`, which must be the copy of [`Self::partition`].
    pub(crate) fn read(&mut self, copy: &PartitionCopy, max_bytes: usize) -> Vec<Section> {
        let (before, earlier_entries) = self.open.take().unzip();
        let mut sections = Vec::new();
        if let Some(mut page) = copy.snapshot_page(before, max_bytes) {
            if earlier_entries.is_none() {
                self.written += 1;
                sections.push(Section::Partition {
                    partition: self.partition(),
                    last: page.last,
                    final_of: page.final_of,
                });
            }
            let entries = earlier_entries.unwrap_or(0) + page.entries.len() as u64;
            for dictionary in page.entries.iter().filter_map(|record| record.op.dictionary()) {
                if self.written_dictionaries.insert(dictionary.id()) && !mutant!("snapshot_lacks_its_dictionaries") {
                    sections.push(Section::Dictionary(dictionary.clone()));
                }
            }
            if !page.entries.is_empty() {
                sections.push(Section::Entries(std::mem::take(&mut page.entries)));
            }
            if !page.is_complete() {
                self.open = Some((page, entries));
                return sections;
            }
            let coverage = if page.exact { Coverage::Exact } else { Coverage::Changed };
            sections.push(Section::PartitionEnd { entries, coverage });
        } else if let Some(entries) = earlier_entries {
            sections.push(Section::PartitionEnd { entries, coverage: Coverage::Partial });
        }
        self.next += 1;
        if self.is_at_end() {
            sections.push(Section::End { partitions: self.written });
        }
        sections
    }
}
