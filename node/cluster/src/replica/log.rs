//! The changes of a partition that replicas may still need, encoded as they are sent (rule W14, compact batches).

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use mizuya_store::{compression::Dictionary, entries::Change, version::Version};

use crate::protocol::replication::{Append, AppendsWriter, LONG_DATA, write_record};

/// Accounted bytes of a record in addition to its encoded bytes and its long data.
pub(super) const RECORD_OVERHEAD: usize = 64;
/// Maximum bytes of an atomic range.
const MAX_ATOMIC_BYTES: usize = 8 << 20;
/// An idle log keeps its memory for this many records, and this many encoded bytes.
const SPARE_RECORDS: usize = 32;
const SPARE_BYTES: usize = 3 << 10;
/// Upper bound of a record's bytes, apart from its names, tags and data.
const MAX_FIXED_BYTES: usize = 96;

#[derive(Default)]
pub(super) struct Log {
    /// Version of the change before the first record.
    base: Version,
    slots: VecDeque<Slot>,
    /// The encoded records, preceded by trimmed records that are not overwritten yet.
    encoded: Vec<u8>,
    /// The offset of `encoded[0]`. Offsets keep growing across compactions, so that slots need no update.
    encoded_offset: usize,
    /// Accounted bytes of all records.
    bytes: usize,
    /// The first and last sequence of changes that a replica gets together or not at all.
    atomic_ranges: VecDeque<(u64, u64)>,
    /// The dictionaries that records name, each with the last sequence that does. Their entries may be gone already.
    dictionaries: Vec<(Arc<Dictionary>, u64)>,
}

/// The index entry of one record in [`Log::encoded`].
struct Slot {
    version: Version,
    /// Offset of the encoded record.
    offset: usize,
    length: usize,
    /// A long value, which is kept by reference instead of being copied into the record: see [`LONG_DATA`].
    long_data: Option<Bytes>,
}

impl Slot {
    fn bytes(&self) -> usize {
        RECORD_OVERHEAD + self.length + self.long_data.as_ref().map_or(0, Bytes::len)
    }
}

/// Consecutive records, for one append.
#[derive(Clone, Copy)]
pub(super) struct Span {
    /// Index of the first record in [`Log::slots`].
    first: usize,
    /// Version of the change before them.
    pub(super) previous: Version,
    pub(super) records: usize,
    /// Accounted bytes.
    pub(super) bytes: usize,
}

impl Span {
    pub(super) fn empty(previous: Version) -> Self {
        Self { first: 0, previous, records: 0, bytes: 0 }
    }
}

impl Log {
    pub(super) fn base(&self) -> Version {
        self.base
    }

    /// The version of the last record, or the base of an empty log.
    pub(super) fn last(&self) -> Version {
        self.slots.back().map_or(self.base, |last| last.version)
    }

    pub(super) fn check_invariants(&self) {
        let records = self.slots.len();
        let span = self.base.sequence..=self.last().sequence;
        debug_assert!(span.end() - span.start() == records as u64, "rule W3: the log {span:?} has {records} records");
        let encoded = self.slots.front().map_or(0, |first| self.encoded_offset + self.encoded.len() - first.offset);
        let least = encoded + records * RECORD_OVERHEAD;
        debug_assert!(self.bytes >= least, "rule W12: a log of {least} bytes accounts for {}", self.bytes);
        debug_assert!(records > 0 || self.bytes == 0, "rule W12: an empty log accounts for {} bytes", self.bytes);
        let atomic = self.atomic_ranges.back().map_or(0, |(_, last)| *last);
        debug_assert!(atomic <= *span.end(), "rule W11: an atomic range ends at {atomic}, beyond the log {span:?}");
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether `version` is in the log, or just before it.
    pub(super) fn is_in_lineage(&self, version: Version) -> bool {
        let index = version.sequence.checked_sub(self.base.sequence + 1);
        let slot = index.and_then(|index| self.slots.get(index as usize));
        version == slot.map_or(self.base, |slot| slot.version)
    }

    /// Drops all records. The next record follows `base`.
    #[inline]
    pub(super) fn restart(&mut self, base: Version) {
        self.base = base;
        self.slots.clear();
        self.encoded.clear();
        self.bytes = 0;
        self.atomic_ranges.clear();
        self.dictionaries.clear();
    }

    /// Encodes the next change. See [`write_record`] for what happens to a long value.
    pub(super) fn push(&mut self, version: Version, change: &mut Change<'_>) {
        let previous = self.last();
        assert!(version.sequence == previous.sequence + 1 || cfg!(mutants), "rule W3: the log has a gap");
        let names = change.entry().map_or(0, |(map, key)| map.len() + key.len());
        let tags = if let Change::Put { tags, .. } = change { tags.as_bytes().len() } else { 0 };
        let needed = MAX_FIXED_BYTES + names + tags + change.value_len().min(LONG_DATA);
        if self.encoded.capacity() - self.encoded.len() < needed {
            self.reserve(needed);
        }
        if let Change::Put { dictionary: Some(dictionary), .. } = change {
            self.keep_dictionary(dictionary, version.sequence);
        }
        let start = self.encoded.len();
        let long_data = write_record(&mut self.encoded, previous, version, change);
        let slot = Slot { version, offset: self.encoded_offset + start, length: self.encoded.len() - start, long_data };
        self.bytes += slot.bytes();
        self.slots.push_back(slot);
    }

    fn keep_dictionary(&mut self, dictionary: &Arc<Dictionary>, sequence: u64) {
        match self.dictionaries.iter_mut().find(|(kept, _)| kept == dictionary) {
            Some((_, last)) => *last = mutant!("log_keeps_a_dictionary_for_one_record", sequence, *last),
            None => self.dictionaries.push((dictionary.clone(), sequence)),
        }
    }

    /// Returns the dictionaries that the records after this sequence may name.
    #[inline]
    pub(super) fn dictionaries_after(&self, sequence: u64) -> impl Iterator<Item = &Arc<Dictionary>> {
        self.dictionaries.iter().filter(move |(_, last)| *last > sequence).map(|(dictionary, _)| dictionary)
    }

    /// Grows by a quarter only, so that the log takes little more memory than is accounted.
    #[cold]
    fn reserve(&mut self, needed: usize) {
        self.compact();
        self.encoded.reserve_exact(needed + (self.encoded.len() / 4).max(SPARE_BYTES / 4));
    }

    /// Moves the records to the front of their buffer.
    fn compact(&mut self) {
        if let Some(first) = self.slots.front() {
            self.encoded.drain(..first.offset - self.encoded_offset);
            self.encoded_offset = first.offset;
        }
    }

    /// Frees unused capacity. Otherwise a burst, such as the eviction of many small entries, would leave a large buffer
    /// in every partition.
    pub(super) fn shrink(&mut self) {
        if self.slots.capacity() > SPARE_RECORDS && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to((2 * self.slots.len()).max(SPARE_RECORDS));
        }
        if self.encoded.capacity() > SPARE_BYTES {
            let used = self.slots.front().map_or(0, |first| self.encoded_offset + self.encoded.len() - first.offset);
            if used < self.encoded.capacity() / 2 {
                self.compact();
                self.encoded.shrink_to((used + used / 4).max(SPARE_BYTES));
            }
        }
    }

    /// Drops the records up to and including this sequence.
    #[inline]
    pub(super) fn trim_to(&mut self, sequence: u64) {
        while let Some(slot) = self.slots.front().filter(|slot| slot.version.sequence <= sequence) {
            self.bytes -= slot.bytes();
            self.base = slot.version;
            self.slots.pop_front();
        }
        while self.atomic_ranges.front().is_some_and(|(_, last)| *last <= sequence) {
            self.atomic_ranges.pop_front();
        }
        if self.slots.is_empty() {
            self.encoded.clear();
        }
        if !self.dictionaries.is_empty() {
            self.dictionaries.retain(|(_, last)| *last > sequence && !self.slots.is_empty());
        }
    }

    /// Removes the changes after `last`, which must not have been sent to any replica.
    pub(super) fn truncate(&mut self, last: Version) {
        while let Some(slot) = self.slots.back().filter(|slot| slot.version.sequence > last.sequence) {
            self.bytes -= slot.bytes();
            self.encoded.truncate(slot.offset - self.encoded_offset);
            self.slots.pop_back();
        }
        if self.slots.is_empty() {
            self.restart(last);
        }
    }

    /// Keeps the changes after this sequence together. Returns false if they are too long for one message.
    pub(super) fn mark_atomic_since(&mut self, sequence: u64) -> bool {
        let new = self.slots.iter().rev().take_while(|slot| slot.version.sequence > sequence);
        let (changes, bytes) = new.fold((0, 0), |(count, bytes), slot| (count + 1, bytes + slot.bytes()));
        if changes > 1 && bytes <= MAX_ATOMIC_BYTES {
            self.atomic_ranges.push_back((sequence + 1, self.base.sequence + self.slots.len() as u64));
        }
        changes <= 1 || bytes <= MAX_ATOMIC_BYTES
    }

    /// Selects the records after this sequence: about `max_bytes` of them, at least one, and no part of an atomic
    /// range.
    #[inline]
    pub(super) fn span_after(&self, sequence: u64, max_bytes: usize) -> Span {
        let first = sequence.saturating_sub(self.base.sequence) as usize;
        let previous = if first == 0 { self.base } else { self.slots[first - 1].version };
        let mut span = Span { first, ..Span::empty(previous) };
        while let Some(slot) = self.slots.get(first + span.records)
            && (span.records == 0 || span.bytes < max_bytes || self.continues_atomic_range(slot.version.sequence))
        {
            span.records += 1;
            span.bytes += slot.bytes();
        }
        if cfg!(debug_assertions) {
            let end = previous.sequence + span.records as u64;
            let next = self.atomic_ranges.get(self.atomic_ranges.partition_point(|(_, last)| *last <= end));
            debug_assert!(
                next.is_none_or(|(first, _)| *first > end),
                "rule W11: an append up to {end} splits {next:?}"
            );
        }
        span
    }

    /// Whether a change is in the same atomic range as the previous change.
    fn continues_atomic_range(&self, sequence: u64) -> bool {
        let later = self.atomic_ranges.partition_point(|(first, _)| *first < sequence);
        later > 0 && sequence <= self.atomic_ranges[later - 1].1 && !mutant!("copy_gets_a_part_of_a_transaction")
    }

    /// Copies an append and the encoded records of its span into a message.
    #[inline]
    pub(super) fn write(&self, append: &Append, span: Span, message: &mut AppendsWriter) {
        if span.records == 0 {
            return message.push(append, &[], []);
        }
        let end = span.first + span.records;
        let last = &self.slots[end - 1];
        let start = self.slots[span.first].offset - self.encoded_offset;
        let records = &self.encoded[start..last.offset + last.length - self.encoded_offset];
        if span.bytes == records.len() + span.records * RECORD_OVERHEAD {
            message.push(append, records, []);
        } else {
            message.push(append, records, self.slots.range(span.first..end).filter_map(|slot| slot.long_data.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use mizuya_store::{
        clock::Millis,
        compression::RuleId,
        entries::{NewValue, Tags},
        version::PartitionEpoch,
    };
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::replication::VersionedChange;

    fn put(value: &[u8]) -> Change<'_> {
        Change::Put {
            map: b"m",
            key: b"k".into(),
            value: NewValue::Borrowed(value),
            dictionary: None,
            expires: None,
            tags: Tags::default(),
        }
    }

    fn version(sequence: u64) -> Version {
        Version { epoch: PartitionEpoch(sequence / 5), sequence }
    }

    #[test]
    fn a_dictionary_stays_until_its_last_record_is_trimmed() {
        let used = Arc::new(Dictionary::new(RuleId(1), b"").unwrap());
        let mut log = Log::default();
        for sequence in 1..=4 {
            let mut change = put(b"value");
            if let Change::Put { dictionary, .. } = &mut change {
                *dictionary = (sequence % 2 == 1).then(|| used.clone());
            }
            log.push(version(sequence), &mut change);
        }
        for (sequence, count) in [(2, 1), (3, 0)] {
            log.trim_to(sequence);
            assert_eq!((log.dictionaries_after(sequence).count(), Arc::strong_count(&used) - 1), (count, count));
        }
    }

    proptest! {
        #[test]
        fn a_replica_is_sent_the_changes_that_were_pushed_and_neither_forgotten_nor_undone(
            steps in prop::collection::vec((0..8_u8, 0..LONG_DATA + 200), 1..120),
        ) {
            let mut log = Log::default();
            // The value of the change with each sequence from 1 on.
            let mut values: Vec<Vec<u8>> = Vec::new();
            for (step, number) in steps {
                let sequence = log.base.sequence + (number % (log.len() + 1)) as u64;
                match step {
                    0 => log.trim_to(sequence),
                    1 => log.shrink(),
                    2 => {
                        values.truncate(sequence as usize);
                        log.truncate(version(sequence));
                    }
                    _ => {
                        values.push(vec![number as u8; number]);
                        log.push(version(values.len() as u64), &mut put(&values[values.len() - 1]));
                    }
                }
                let span = log.span_after(sequence, usize::MAX);
                prop_assert_eq!(span.previous, version(sequence));
                let mut message = AppendsWriter::default();
                log.write(&Append { previous: span.previous, records: span.records, ..Append::default() }, span, &mut message);
                let message = message.finish(Millis(0)).unwrap();
                let expected = (1..).zip(&values).skip(sequence as usize);
                let expected: Vec<_> =
                    expected.map(|(sequence, value)| VersionedChange { version: version(sequence), change: put(value) }).collect();
                prop_assert_eq!(&message.decode(Millis(0)).unwrap()[0].1, &expected);
            }
        }
    }

    #[test]
    fn the_buffer_stays_near_the_accounted_bytes_and_is_returned_after_a_burst() {
        let mut log = Log::default();
        for sequence in 1..=5_000 {
            log.push(version(sequence), &mut put(&[7; LONG_DATA - 1]));
            log.trim_to(sequence.saturating_sub(1_000));
            assert!(
                log.encoded.capacity() <= SPARE_BYTES + log.bytes() * 5 / 4,
                "{} at {sequence}",
                log.encoded.capacity()
            );
        }
        log.trim_to(4_999);
        log.shrink();
        assert!(log.encoded.capacity() <= SPARE_BYTES && log.slots.capacity() <= SPARE_RECORDS);
    }
}
