//! A small cache in this process, which absorbs the most frequent requests while the cluster is unavailable.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{FutureExt, future};
use mizuya_wire::fill::{Fetched, LeaseCommand};
use moka::{ops::compute::Op, policy::EvictionPolicy, sync::Cache};

use super::storage::{Storage, StorageResult};

const CAPACITY: u64 = 4 << 20;
const MAX_VALUE: usize = 512 << 10;
/// Estimated bytes of moka's bookkeeping for each entry.
const ENTRY_OVERHEAD: usize = 256;
/// Invalidations on other nodes don't reach this cache, so its TTLs are short.
const MAX_TTL: Duration = Duration::from_secs(10);

/// The fallback cache, shared by all origins of a node.
pub struct FallbackCache(Cache<Bytes, FallbackResponse>);

#[derive(Clone)]
struct FallbackResponse {
    content: Content,
    expires: Instant,
}

#[derive(Clone, PartialEq, Eq)]
enum Content {
    Value(Bytes),
    /// A request with this token is filling the key.
    Lease(Bytes),
}

fn put(content: Content, ttl: Duration) -> Op<FallbackResponse> {
    Op::Put(FallbackResponse { content, expires: Instant::now() + ttl.min(MAX_TTL) })
}

/// Copies the value, because a slice would keep its whole buffer alive.
fn put_value(value: &[u8], ttl: Duration) -> Op<FallbackResponse> {
    put(Content::Value(Bytes::copy_from_slice(value)), ttl)
}

impl Default for FallbackCache {
    fn default() -> Self {
        let weight = |key: &Bytes, entry: &FallbackResponse| {
            let (Content::Value(bytes) | Content::Lease(bytes)) = &entry.content;
            (key.len() + bytes.len() + ENTRY_OVERHEAD) as u32
        };
        // TinyLFU would refuse new leases while the cache is full.
        let builder = Cache::builder().eviction_policy(EvictionPolicy::lru());
        Self(builder.max_capacity(CAPACITY).weigher(weight).time_to_live(MAX_TTL).build())
    }
}

impl FallbackCache {
    /// Reads and changes one key atomically.
    fn update<T: Default + Send + 'static>(
        &self,
        key: Bytes,
        change: impl FnOnce(Option<FallbackResponse>) -> (Op<FallbackResponse>, T),
    ) -> StorageResult<'_, T> {
        let mut result = T::default();
        self.0.entry(key).and_compute_with(|entry| {
            let live = entry.map(moka::Entry::into_value).filter(|entry| entry.expires > Instant::now());
            let operation;
            (operation, result) = change(live);
            operation
        });
        future::ok(result).boxed()
    }
}

impl Storage for FallbackCache {
    fn get(&self, key: Bytes) -> StorageResult<'_, Option<Bytes>> {
        let live = self.0.get(&key).filter(|entry| entry.expires > Instant::now());
        let value = if let Some(Content::Value(value)) = live.map(|entry| entry.content) { Some(value) } else { None };
        future::ok(value).boxed()
    }

    fn set(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        self.update(key, |_| (put_value(&value, ttl), ()))
    }

    fn set_if_absent(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool> {
        self.update(key, |entry| if entry.is_some() { (Op::Nop, false) } else { (put_value(&value, ttl), true) })
    }

    fn set_if_present(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool> {
        self.update(key, |entry| if entry.is_some() { (put_value(&value, ttl), true) } else { (Op::Nop, false) })
    }

    /// No invalidation of a tag reaches this cache.
    fn undeleted_for(&self, _: Bytes) -> StorageResult<'_, Duration> {
        future::ok(Duration::MAX).boxed()
    }

    fn expire(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        self.update(key, |entry| (entry.map_or(Op::Nop, |entry| put(entry.content, ttl)), ()))
    }

    fn prolong(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        self.update(key, |entry| {
            let shorter = entry.filter(|entry| entry.expires < Instant::now() + ttl);
            (shorter.map_or(Op::Nop, |entry| put(entry.content, ttl)), ())
        })
    }

    fn delete(&self, key: Bytes) -> StorageResult<'_, ()> {
        self.update(key, |_| (Op::Remove, ()))
    }

    fn fetch(&self, key: Bytes, lease: Duration) -> StorageResult<'_, Fetched> {
        let fetched = self.update(key, |entry| match entry.map(|entry| entry.content) {
            Some(Content::Value(value)) => (Op::Nop, Some(Fetched::Value(value))),
            Some(Content::Lease(_)) => (Op::Nop, None),
            None => {
                let token = Bytes::copy_from_slice(&rand::random::<u64>().to_be_bytes());
                (put(Content::Lease(token.clone()), lease), Some(Fetched::Refresh { old: None, token: Some(token) }))
            }
        });
        async { Ok(fetched.await?.unwrap_or(Fetched::Wait)) }.boxed()
    }

    fn use_lease(&self, key: Bytes, token: Bytes, command: LeaseCommand) -> StorageResult<'_, bool> {
        let lease = Content::Lease(token);
        let operation = match command {
            LeaseCommand::Renew(duration) => put(lease.clone(), duration),
            LeaseCommand::Fill { value, ttl } => put_value(&value, ttl),
            LeaseCommand::FillAbsent | LeaseCommand::Release => Op::Remove,
        };
        self.update(key, |entry| match entry {
            Some(entry) if entry.content == lease => (operation, true),
            _ => (Op::Nop, false),
        })
    }

    fn max_value(&self) -> usize {
        MAX_VALUE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_fallback_cache_stays_within_its_capacity_and_still_grants_leases() {
        let cache = FallbackCache::default();
        for number in 0..200 {
            cache.set(format!("{number}").into(), vec![0; 100_000].into(), Duration::from_hours(1)).await.unwrap();
        }
        let key = Bytes::from_static(b"new");
        let Ok(Fetched::Refresh { token: Some(token), .. }) = cache.fetch(key.clone(), MAX_TTL).await else {
            panic!("the first FETCH gets the token");
        };
        cache.0.run_pending_tasks();
        assert!(cache.0.weighted_size() <= CAPACITY);
        assert!(cache.0.iter().all(|(_, entry)| entry.expires <= Instant::now() + MAX_TTL));
        assert_eq!(cache.fetch(key.clone(), MAX_TTL).await.unwrap(), Fetched::Wait);
        cache.delete(key.clone()).await.unwrap();
        let fill = LeaseCommand::Fill { value: Bytes::new(), ttl: MAX_TTL };
        assert!(!cache.use_lease(key, token, fill).await.unwrap(), "DEL revokes the token");
    }
}
