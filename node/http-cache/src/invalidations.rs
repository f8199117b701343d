//! Invalidates the cached response for a URL after a write to it (RFC 9111, 4.4).
//!
//! Writes also pass through while the cluster is unavailable. Their deletions are retried until they succeed, or the
//! cluster would serve stale responses when it returns.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mizuya_settings::Origin;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::sleep};

use super::{
    request_key,
    storage::{Cluster, Storage, Unavailable},
    url_version,
};

/// Beyond this many bytes of pending keys, all responses of the origin are invalidated instead.
const MAX_PENDING_BYTES: usize = 256 << 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Invalidations {
    cluster: Arc<dyn Cluster>,
    pending: Mutex<Pending>,
    added: Notify,
}

struct Pending {
    /// The prefix of the origin's keys. In `keys`, it stands for all of them.
    prefix: Bytes,
    /// Pending keys, each with the sequence number of its latest write, so that a write during a retry is not lost.
    keys: BTreeMap<Bytes, u64>,
    bytes: usize,
    writes: u64,
}

impl Pending {
    fn add(&mut self, mut key: Bytes) {
        if self.bytes + key.len() > MAX_PENDING_BYTES || self.keys.contains_key(&self.prefix) {
            self.keys.clear();
            self.bytes = 0;
            key = self.prefix.clone();
        }
        self.writes += 1;
        let length = key.len();
        if self.keys.insert(key, self.writes).is_none() {
            self.bytes += length;
        }
    }

    fn complete(&mut self, key: &Bytes, write: u64) {
        if self.keys.get(key) == Some(&write) {
            self.keys.remove(key);
            self.bytes -= key.len();
        }
    }

    fn covers(&self, key: &Bytes) -> bool {
        self.keys.contains_key(key) || self.keys.contains_key(&self.prefix)
    }
}

impl Invalidations {
    pub(crate) fn new(origin: &str, cluster: Arc<dyn Cluster>) -> Self {
        let prefix = Origin::key_prefix(origin).into();
        let pending = Pending { prefix, keys: BTreeMap::new(), bytes: 0, writes: 0 };
        Self { cluster, pending: Mutex::new(pending), added: Notify::new() }
    }

    /// Deletes a response from the cluster, now or as soon as possible. A retry covers the whole URL.
    pub(crate) async fn invalidate(&self, key: Bytes, scope: Scope) {
        if scope.delete(&*self.cluster, &key).await.is_err() {
            self.pending.lock().add(key);
            self.added.notify_one();
        }
    }

    /// Whether the cluster may have a response for this key that is older than a write through this node.
    pub(crate) fn is_pending(&self, key: &Bytes) -> bool {
        self.pending.lock().covers(key)
    }

    /// Retries failed deletions. Never returns.
    pub(crate) async fn retry(&self) {
        let prefix = self.pending.lock().prefix.clone();
        loop {
            let keys = self.pending.lock().keys.clone();
            if keys.is_empty() {
                self.added.notified().await;
            }
            for (key, write) in keys.into_iter().take_while(|_| self.cluster.is_available()) {
                let result = if key == prefix {
                    self.cluster.invalidate_prefix(key.clone()).await
                } else {
                    delete_response(&*self.cluster, key.clone()).await
                };
                if result.is_ok() {
                    self.pending.lock().complete(&key, write);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Which responses of a URL a write invalidates.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Url,
    /// Of a URL with a [version](url_version), not the cached `POST`s.
    Get,
}

impl Scope {
    pub(crate) async fn delete(self, storage: &dyn Storage, url: &Bytes) -> Result<(), Unavailable> {
        let key = match self {
            Self::Url => Some(url.clone()),
            Self::Get => url_version::find(storage, url).await?,
        };
        let Some(key) = key else { return Ok(()) };
        delete_response(storage, key).await
    }
}

/// Revokes the fill token first: a fill in progress may have read the old content, and must not store it afterwards.
async fn delete_response(storage: &dyn Storage, key: Bytes) -> Result<(), Unavailable> {
    storage.delete(request_key::of_fill(&key)).await?;
    storage.delete(key).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_pending_keys_become_the_prefix_and_a_write_during_a_retry_stays() {
        let mut pending = Pending { prefix: "http:a:".into(), keys: BTreeMap::new(), bytes: 0, writes: 0 };
        let key = Bytes::from("http:a:/1");
        pending.add(key.clone());
        pending.add(key.clone());
        pending.complete(&key, 1);
        assert!(pending.covers(&key));
        pending.complete(&key, 2);
        assert!(!pending.covers(&key));
        for number in 0..1000 {
            pending.add(format!("http:a:/{number:01000}").into());
        }
        assert_eq!(pending.keys.keys().collect::<Vec<_>>(), ["http:a:"]);
        assert!(pending.covers(&key));
    }
}
