//! Measures staleness: a sample of the readers of fresh values also query the database and compare (rule R5, samples).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{clock::Millis, entries::Tags};

/// Grace period in milliseconds. A key whose row has just changed differs until its invalidation arrives, so only
/// longer mismatches count.
const LATE: u64 = 2000;
/// Maximum mismatches in their grace period. Further mismatches, and those of longer keys, count immediately.
const MAX_WAITING: usize = 1000;
const MAX_KEY: usize = 1024;

/// The comparisons on this member.
#[derive(Debug, Default)]
pub struct Samples {
    compared: AtomicU64,
    differed: AtomicU64,
    /// For each mismatched key, the time of the mismatch and the value's tags.
    waiting: Mutex<BTreeMap<Bytes, (Millis, Tags)>>,
    /// Whether `waiting` may have entries, so that most writes skip the lock.
    is_waiting: AtomicBool,
}

impl Samples {
    /// Counts a comparison whose result is final.
    pub fn count(&self, is_equal: bool) {
        self.compared.fetch_add(1, Ordering::Relaxed);
        self.differed.fetch_add(u64::from(!is_equal), Ordering::Relaxed);
    }

    /// Records the result of comparing a cached value with the database.
    pub(crate) fn compare(&self, key: &[u8], tags: Tags, is_equal: bool, now: Millis) {
        self.compared.fetch_add(1, Ordering::Relaxed);
        if is_equal {
            return;
        }
        let mut waiting = self.waiting.lock();
        if key.len() <= MAX_KEY && waiting.len() < MAX_WAITING {
            waiting.entry(Bytes::copy_from_slice(key)).or_insert((now, tags));
            self.is_waiting.store(true, Ordering::Relaxed);
        } else {
            self.differed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Drops the pending mismatch of a key that was changed, deleted or invalidated.
    pub(super) fn invalidated(&self, key: &[u8]) {
        if self.is_waiting.load(Ordering::Relaxed) {
            self.waiting.lock().remove(key);
        }
    }

    /// Drops the pending mismatches of all keys with a deleted or invalidated prefix.
    pub(super) fn invalidated_prefix(&self, prefix: &[u8]) {
        if self.is_waiting.load(Ordering::Relaxed) {
            self.waiting.lock().retain(|key, _| !key.starts_with(prefix));
        }
    }

    /// Drops the pending mismatches of all keys with an invalidated tag.
    pub(super) fn invalidated_tag(&self, tag: &[u8]) {
        if self.is_waiting.load(Ordering::Relaxed) {
            self.waiting.lock().retain(|_, (_, tags)| tags.iter().all(|other| other != tag));
        }
    }

    /// Counts the differences for which no invalidation has come in time, and returns their keys.
    pub fn settle(&self, now: Millis) -> Vec<Bytes> {
        if !self.is_waiting.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut waiting = self.waiting.lock();
        let differed: Vec<Bytes> =
            waiting.extract_if(.., |_, (found, _)| now.since(*found) >= LATE).map(|(key, _)| key).collect();
        self.differed.fetch_add(differed.len() as u64, Ordering::Relaxed);
        self.is_waiting.store(!waiting.is_empty(), Ordering::Relaxed);
        differed
    }

    /// How many values were compared, and how many of them differed.
    pub fn counts(&self) -> (u64, u64) {
        (self.compared.load(Ordering::Relaxed), self.differed.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_counts_if_no_invalidation_follows() {
        let samples = Samples::default();
        for key in [&b"equal"[..], b"late", b"prefix:1", b"tagged", b"old"] {
            let tags = Tags::new(if key == b"tagged" { &[b"user:1", b"user:2"] } else { &[b"user:1"] });
            samples.compare(key, tags, key == b"equal", Millis(10));
        }
        samples.invalidated(b"late");
        samples.invalidated_prefix(b"prefix:");
        samples.invalidated_tag(b"user:2");
        assert_eq!((samples.settle(Millis(2009)), samples.counts()), (vec![], (5, 0)));
        assert_eq!((samples.settle(Millis(2010)), samples.counts()), (vec![Bytes::from("old")], (5, 1)));
        for number in 0..=MAX_WAITING {
            samples.compare(number.to_string().as_bytes(), Tags::default(), false, Millis(0));
        }
        assert_eq!(samples.counts(), (1006, 2));
    }
}
