//! The keys that have changed on one side, and are not copied or compared yet.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
    time::Instant,
};

use redis::{PushInfo, PushKind, Value};

/// Above this, the names are dropped and all keys are scanned again.
const MAX_BYTES: usize = 64 << 20;
/// The memory of a queued key besides its name.
const KEY_BYTES: usize = 96;

/// Keys whose changes are copied or compared together.
pub(super) struct Batch {
    pub(super) keys: Vec<Vec<u8>>,
    /// When the first and the last of the keys were queued.
    pub(super) oldest: Instant,
    pub(super) newest: Instant,
}

/// A key is queued once, however often it changes. Invalidations don't say in which database it is.
#[derive(Default)]
pub(super) struct Changes {
    queue: VecDeque<(Arc<[u8]>, Instant)>,
    queued: HashSet<Arc<[u8]>>,
    bytes: usize,
    /// Keys have changed without being queued, as in a `FLUSHDB`.
    pub(super) is_incomplete: bool,
}

impl Changes {
    pub(super) fn receive(&mut self, push: &PushInfo, now: Instant) {
        match (&push.kind, &push.data[..]) {
            (PushKind::Invalidate, [Value::Array(keys)]) => {
                for key in keys {
                    match key {
                        Value::BulkString(key) => self.add(key, now),
                        _ => self.is_incomplete = true,
                    }
                }
            }
            (PushKind::Invalidate, _) => self.is_incomplete = true,
            _ => {}
        }
    }

    pub(super) fn add(&mut self, key: &[u8], now: Instant) {
        if self.contains(key) {
            return;
        }
        self.bytes += key.len() + KEY_BYTES;
        if self.bytes > MAX_BYTES {
            *self = Self { is_incomplete: true, ..Self::default() };
            return;
        }
        let key: Arc<[u8]> = key.into();
        self.queued.insert(key.clone());
        self.queue.push_back((key, now));
    }

    /// Removes the oldest keys. Read their values only afterwards, so that a later change queues them again.
    pub(super) fn take(&mut self, count: usize) -> Option<Batch> {
        let taken: Vec<_> = self.queue.drain(..count.min(self.queue.len())).collect();
        for (key, _) in &taken {
            self.queued.remove(key);
            self.bytes -= key.len() + KEY_BYTES;
        }
        let keys = taken.iter().map(|(key, _)| key.to_vec()).collect();
        Some(Batch { keys, oldest: taken.first()?.1, newest: taken.last()?.1 })
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.queued.contains(key)
    }

    pub(super) fn oldest(&self) -> Option<Instant> {
        self.queue.front().map(|(_, since)| *since)
    }

    pub(super) fn count(&self) -> usize {
        self.queue.len()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_key_is_queued_once_and_again_after_it_was_taken() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let mut changes = Changes::default();
        changes.add(b"a", start);
        changes.add(b"b", start);
        changes.add(b"a", later);
        assert_eq!(changes.take(1).unwrap().keys, [b"a"]);
        changes.add(b"a", later);
        let batch = changes.take(5).unwrap();
        assert_eq!(batch.keys, [b"b", b"a"]);
        assert_eq!([batch.oldest, batch.newest], [start, later]);
        assert!(changes.take(5).is_none() && !changes.is_incomplete);
    }

    #[test]
    fn a_full_queue_is_dropped_and_asks_for_a_scan() {
        let mut changes = Changes::default();
        changes.add(&vec![0; MAX_BYTES / 2], Instant::now());
        changes.add(&vec![1; MAX_BYTES / 2], Instant::now());
        assert_eq!(changes.count(), 0);
        assert!(changes.is_incomplete);
    }
}
