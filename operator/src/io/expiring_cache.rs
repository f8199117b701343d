//! What was learned about a cluster in the last minutes: its Secrets, and what the API server made of our manifests.
//!
//! The operator does not watch Secrets: it would see those of everybody else. Without this cache, a cluster at rest
//! would cost several reads in each reconcile.

use std::{
    collections::HashMap,
    hash::Hash,
    time::{Duration, Instant},
};

use tokio::sync::Mutex;

/// By the UID of the CacheCluster, and a key within it.
pub struct ExpiringCache<K, V> {
    max_age: Duration,
    entries: Mutex<HashMap<(String, K), (Instant, V)>>,
}

impl<K: Eq + Hash, V: Clone> ExpiringCache<K, V> {
    /// An empty cache that forgets a value after this time.
    pub fn new(max_age: Duration) -> Self {
        Self { max_age, entries: Mutex::default() }
    }

    /// None if it was not inserted lately.
    pub async fn get(&self, cluster_uid: &str, key: K) -> Option<V> {
        let entries = self.entries.lock().await;
        let entry = entries.get(&(cluster_uid.to_owned(), key));
        entry.filter(|(since, _)| since.elapsed() < self.max_age).map(|(_, value)| value.clone())
    }

    /// Forgets a value.
    pub async fn remove(&self, cluster_uid: &str, key: K) {
        self.entries.lock().await.remove(&(cluster_uid.to_owned(), key));
    }

    /// Stores a value that was just read, and drops old ones.
    pub async fn insert(&self, cluster_uid: &str, key: K, value: V) {
        let mut entries = self.entries.lock().await;
        let now = Instant::now();
        entries.retain(|_, (since, _)| now.duration_since(*since) < self.max_age);
        entries.insert((cluster_uid.to_owned(), key), (now, value));
    }
}
