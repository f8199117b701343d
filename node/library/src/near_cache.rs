//! An in-process near cache, which the cluster invalidates through `CLIENT TRACKING`.
//!
//! The connection's task applies an invalidation as soon as it arrives, possibly before the caller has processed the
//! preceding reply. So a reader takes a [`Ticket`] before it sends its command, and stores the value only if no
//! invalidation happened in between.

use std::{
    hash::{BuildHasher, RandomState},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use moka::sync::Cache as Moka;
use parking_lot::Mutex;
use redis::{PushInfo, PushKind, Value};

/// TTL of near cache entries. Hits don't reach the cluster, which would otherwise evict a hot key as unused.
const MAX_AGE: Duration = Duration::from_mins(1);
/// Number of invalidation counters that the keys are hashed to.
const STRIPES: usize = 1024;
/// Estimated bytes per entry in addition to its key and value.
const ENTRY_OVERHEAD: usize = 200;

pub(crate) struct NearCache {
    entries: Moka<Box<str>, VersionedValue>,
    /// Incremented whenever the whole near cache is invalidated.
    generation: AtomicU64,
    /// One invalidation counter per stripe, locked while an entry is stored or invalidated. Hits take no lock.
    invalidations: Box<[Mutex<u64>]>,
    hasher: RandomState,
}

#[derive(Clone)]
struct VersionedValue {
    value: Bytes,
    generation: u64,
}

/// A snapshot of a key's invalidation counters, taken before a read.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    generation: u64,
    invalidations: u64,
}

impl NearCache {
    pub(crate) fn new(max_bytes: u64) -> Self {
        let entries = Moka::<Box<str>, VersionedValue>::builder()
            .max_capacity(max_bytes)
            .weigher(|key, entry| u32::try_from(ENTRY_OVERHEAD + key.len() + entry.value.len()).unwrap_or(u32::MAX))
            .time_to_live(MAX_AGE)
            .build();
        let invalidations = (0..STRIPES).map(|_| Mutex::new(0)).collect();
        Self { entries, generation: AtomicU64::new(0), invalidations, hasher: RandomState::new() }
    }

    fn stripe(&self, key: &str) -> &Mutex<u64> {
        &self.invalidations[self.hasher.hash_one(key) as usize % STRIPES]
    }

    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        let entry = self.entries.get(key)?;
        (entry.generation == self.generation.load(Ordering::Acquire)).then_some(entry.value)
    }

    pub(crate) fn ticket(&self, key: &str) -> Ticket {
        Ticket { generation: self.generation.load(Ordering::Acquire), invalidations: *self.stripe(key).lock() }
    }

    /// Stores the value, unless an invalidation has arrived in the key's stripe since `ticket` was taken.
    pub(crate) fn store(&self, key: &str, value: Bytes, ticket: Ticket) {
        let invalidations = self.stripe(key).lock();
        if *invalidations == ticket.invalidations {
            self.entries.insert(key.into(), VersionedValue { value, generation: ticket.generation });
        }
    }

    fn invalidate(&self, key: &str) {
        let mut invalidations = self.stripe(key).lock();
        *invalidations += 1;
        self.entries.invalidate(key);
    }

    pub(crate) fn clear(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        self.entries.invalidate_all();
    }

    pub(crate) fn receive(&self, push: &PushInfo) {
        match (&push.kind, &push.data[..]) {
            (PushKind::Invalidate, [Value::Array(keys)]) => {
                for key in keys {
                    if let Value::BulkString(key) = key {
                        self.invalidate(&String::from_utf8_lossy(key));
                    }
                }
            }
            (PushKind::Invalidate | PushKind::Disconnection, _) => self.clear(),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_not_kept_if_its_invalidation_was_handled_first() {
        let of_key = Value::Array(vec![Value::BulkString(b"a".to_vec())]);
        let pushes = [
            PushInfo { kind: PushKind::Invalidate, data: vec![of_key] },
            PushInfo { kind: PushKind::Invalidate, data: vec![Value::Nil] },
            PushInfo { kind: PushKind::Disconnection, data: Vec::new() },
        ];
        for push in pushes {
            let cache = NearCache::new(1 << 20);
            let ticket = cache.ticket("a");
            cache.receive(&push);
            cache.store("a", "old".into(), ticket);
            assert_eq!(cache.get("a"), None);
            cache.store("a", "new".into(), cache.ticket("a"));
            assert_eq!(cache.get("a"), Some("new".into()));
            cache.receive(&push);
            assert_eq!(cache.get("a"), None);
        }
    }
}
