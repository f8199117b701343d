//! A TTL cache for per-cluster data that is not watched, such as Secrets and the stored form of applied manifests.
//!
//! The operator does not watch Secrets, because it would receive every Secret in the Kubernetes cluster. Without this
//! cache, each reconcile of an idle cluster would cost several API reads.

use std::{
    collections::HashMap,
    hash::Hash,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// A TTL cache keyed by the UID of a CacheCluster and a key of type `K`.
pub struct ExpiringCache<K, V> {
    max_age: Duration,
    entries: Mutex<HashMap<(String, K), (Instant, V)>>,
}

impl<K: Eq + Hash, V: Clone> ExpiringCache<K, V> {
    /// Creates an empty cache whose entries expire after `max_age`.
    pub fn new(max_age: Duration) -> Self {
        Self { max_age, entries: Mutex::default() }
    }

    /// Returns the value, unless it is missing or expired.
    pub fn get(&self, cluster_uid: &str, key: K) -> Option<V> {
        let entries = self.entries.lock();
        let entry = entries.get(&(cluster_uid.to_owned(), key));
        entry.filter(|(since, _)| since.elapsed() < self.max_age).map(|(_, value)| value.clone())
    }

    pub fn remove(&self, cluster_uid: &str, key: K) {
        self.entries.lock().remove(&(cluster_uid.to_owned(), key));
    }

    /// Stores a value, and drops all expired entries.
    pub fn insert(&self, cluster_uid: &str, key: K, value: V) {
        let mut entries = self.entries.lock();
        let now = Instant::now();
        entries.retain(|_, (since, _)| now.duration_since(*since) < self.max_age);
        entries.insert((cluster_uid.to_owned(), key), (now, value));
    }
}
