//! Mode `single`: a cache in this process, without a cluster. The crate `moka` decides which entries it keeps
//! (`TinyLFU`).

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{FutureExt, future::ready};
use mizuya_settings::Settings;
use mizuya_store::commands::{borrow_args, decode_fetched, was_lease_valid};
use mizuya_wire::fill::{Fetched, LeaseCommand, encode_fetch};
use moka::{Expiry, notification::RemovalCause, sync::Cache as Moka};
use parking_lot::Mutex;

use crate::{
    interface::{Cache, CacheError, CacheFuture, Item, Stats},
    local_leases::LocalLeases,
};

const DEFAULT_MAX_COST: u64 = 100 << 20;

#[derive(Clone, Debug)]
struct ValueWithTtl {
    value: Bytes,
    ttl: Option<Duration>,
}

/// Per-entry expiry: overwriting a value also resets its TTL.
struct PerEntry;

impl Expiry<Box<str>, ValueWithTtl> for PerEntry {
    fn expire_after_create(&self, _: &Box<str>, entry: &ValueWithTtl, _: Instant) -> Option<Duration> {
        entry.ttl
    }

    fn expire_after_update(
        &self,
        _: &Box<str>,
        entry: &ValueWithTtl,
        _: Instant,
        _: Option<Duration>,
    ) -> Option<Duration> {
        entry.ttl
    }
}

/// The in-process cache. The cost of an entry is the length of its value.
pub(crate) struct Single {
    entries: Moka<Box<str>, ValueWithTtl>,
    max_cost: u64,
    closed: AtomicBool,
    hits: AtomicU64,
    misses: AtomicU64,
    evictions: Arc<AtomicU64>,
    /// Also locked while `entries` is changed, so that no write comes between the check of a token and its fill. Hits
    /// take no lock.
    leases: Mutex<LocalLeases>,
}

impl fmt::Debug for Single {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Single").field("max_cost", &self.max_cost).finish_non_exhaustive()
    }
}

impl Single {
    pub(crate) fn new(settings: &Settings) -> Self {
        let max_cost = settings.single.max_cost.unwrap_or(DEFAULT_MAX_COST);
        let evictions = Arc::new(AtomicU64::new(0));
        let evicted = evictions.clone();
        let entries = Moka::builder()
            .max_capacity(max_cost)
            .weigher(|_, entry: &ValueWithTtl| u32::try_from(entry.value.len()).unwrap_or(u32::MAX))
            .expire_after(PerEntry)
            .eviction_listener(move |_, _, cause| {
                evicted.fetch_add(u64::from(cause == RemovalCause::Size), Ordering::Relaxed);
            })
            .build();
        Self {
            entries,
            max_cost,
            closed: AtomicBool::new(false),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            evictions,
            leases: Mutex::new(LocalLeases::new(settings)),
        }
    }

    pub(crate) fn clear(&self) {
        let mut leases = self.leases.lock();
        leases.clear();
        self.entries.invalidate_all();
    }

    /// Checks that the cache has not been closed.
    fn open(&self) -> Result<(), CacheError> {
        if self.closed.load(Ordering::Relaxed) { Err(CacheError::Closed) } else { Ok(()) }
    }

    fn read(&self, key: &str) -> Option<Bytes> {
        let found = self.entries.get(key).map(|entry| entry.value);
        let count = if found.is_some() { &self.hits } else { &self.misses };
        count.fetch_add(1, Ordering::Relaxed);
        found
    }

    fn write(&self, key: &str, value: Bytes, ttl: Duration) {
        let mut leases = self.leases.lock();
        leases.end(key);
        self.store(key, value, ttl);
    }

    /// A value above `max_cost` is not stored, but it removes the old value of its key, which is out of date.
    fn store(&self, key: &str, value: Bytes, ttl: Duration) {
        if value.len() as u64 > self.max_cost {
            self.entries.invalidate(key);
        } else {
            self.entries.insert(key.into(), ValueWithTtl { value, ttl: (!ttl.is_zero()).then_some(ttl) });
        }
    }

    fn fetch_now(&self, key: &str, lease: Duration) -> Result<Fetched, CacheError> {
        self.open()?;
        if let Some(value) = self.read(key) {
            return Ok(Fetched::Value(value));
        }
        let mut leases = self.leases.lock();
        // A fill may have finished since the miss.
        if let Some(entry) = self.entries.get(key) {
            return Ok(Fetched::Value(entry.value));
        }
        let reply = leases.execute(&borrow_args(&encode_fetch(key.as_bytes(), lease)))?;
        decode_fetched(&reply).ok_or_else(|| CacheError::unexpected(&reply))
    }

    fn use_lease_now(&self, key: &str, token: &Bytes, command: LeaseCommand) -> Result<bool, CacheError> {
        self.open()?;
        let mut leases = self.leases.lock();
        let in_lease_store = match &command {
            // Values are kept in `entries`, so the lease store only has to release the lease.
            LeaseCommand::Fill { .. } => LeaseCommand::Release,
            LeaseCommand::FillAbsent if leases.is_full() => LeaseCommand::Release,
            other => other.clone(),
        };
        let was_valid = was_lease_valid(&leases.execute(&borrow_args(&in_lease_store.encode(key.as_bytes(), token)))?);
        if was_valid && let LeaseCommand::Fill { value, ttl } = command {
            self.store(key, value, ttl);
        }
        Ok(was_valid)
    }
}

impl Cache for Single {
    fn get<'a>(&'a self, key: &'a str) -> CacheFuture<'a, Bytes> {
        ready(self.open().and_then(|()| self.read(key).ok_or(CacheError::NotFound))).boxed()
    }

    fn set_with_ttl<'a>(&'a self, key: &'a str, value: Bytes, ttl: Duration) -> CacheFuture<'a, ()> {
        ready(self.open().map(|()| self.write(key, value, ttl))).boxed()
    }

    fn delete<'a>(&'a self, key: &'a str) -> CacheFuture<'a, ()> {
        let delete = |()| {
            let mut leases = self.leases.lock();
            leases.end(key);
            self.entries.invalidate(key);
        };
        ready(self.open().map(delete)).boxed()
    }

    fn exists<'a>(&'a self, key: &'a str) -> CacheFuture<'a, bool> {
        ready(self.open().map(|()| self.entries.contains_key(key))).boxed()
    }

    fn get_multi<'a>(&'a self, keys: &'a [String]) -> CacheFuture<'a, Vec<Item>> {
        let found = |()| keys.iter().filter_map(|key| Some((key.clone(), self.read(key)?))).collect();
        ready(self.open().map(found)).boxed()
    }

    fn fetch<'a>(&'a self, key: &'a str, lease: Duration) -> CacheFuture<'a, Fetched> {
        ready(self.fetch_now(key, lease)).boxed()
    }

    fn use_lease<'a>(&'a self, key: &'a str, token: &'a Bytes, command: LeaseCommand) -> CacheFuture<'a, bool> {
        ready(self.use_lease_now(key, token, command)).boxed()
    }

    fn stats(&self) -> CacheFuture<'_, Stats> {
        let stats = Stats {
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            key_count: self.entries.entry_count(),
            bytes_used: self.entries.weighted_size(),
            evictions: self.evictions.load(Ordering::Relaxed),
            timeouts: 0,
        };
        ready(self.open().map(|()| stats)).boxed()
    }

    fn ping(&self) -> CacheFuture<'_, ()> {
        ready(self.open()).boxed()
    }

    fn wait(&self) {
        self.entries.run_pending_tasks();
    }

    fn close(&self) -> CacheFuture<'_, ()> {
        self.closed.store(true, Ordering::Relaxed);
        self.clear();
        ready(Ok(())).boxed()
    }
}

#[cfg(test)]
mod tests {
    use mizuya_settings::{DEFAULT_LEASE, MapSettings};

    use super::*;

    fn cache(max_cost: u64) -> Single {
        let single = mizuya_settings::Single { max_cost: Some(max_cost), ..Default::default() };
        Single::new(&Settings { single, ..Settings::default() })
    }

    fn bytes(length: usize) -> Bytes {
        Bytes::from(vec![7; length])
    }

    #[tokio::test]
    async fn a_value_exists_until_it_is_deleted_or_expires() {
        let cache = cache(1000);
        cache.set("a", bytes(3)).await.unwrap();
        cache.set_with_ttl("b", bytes(4), Duration::from_secs(1)).await.unwrap();
        cache.wait();
        assert_eq!(cache.get("a").await, Ok(bytes(3)));
        assert_eq!(cache.exists("b").await, Ok(true));
        assert_eq!(cache.stats().await.unwrap(), Stats { hits: 1, key_count: 2, bytes_used: 7, ..Stats::default() });
        std::thread::sleep(Duration::from_millis(1010));
        assert_eq!(cache.get("b").await, Err(CacheError::NotFound));
        cache.delete("a").await.unwrap();
        assert_eq!(cache.get("a").await, Err(CacheError::NotFound));
        assert_eq!(cache.stats().await.unwrap().hit_ratio(), Some(1.0 / 3.0));
    }

    #[tokio::test]
    async fn a_value_above_the_limit_is_not_stored_and_removes_the_old_one() {
        let cache = cache(100);
        cache.set("a", bytes(10)).await.unwrap();
        cache.set("a", bytes(101)).await.unwrap();
        cache.wait();
        assert_eq!(cache.get("a").await, Err(CacheError::NotFound));
    }

    #[tokio::test]
    async fn the_bytes_stay_under_the_limit_and_evictions_are_counted() {
        let cache = cache(1000);
        let keys: Vec<String> = (0..100).map(|key| format!("key-{key}")).collect();
        for key in &keys {
            cache.set(key, bytes(50)).await.unwrap();
        }
        cache.wait();
        let stats = cache.stats().await.unwrap();
        assert!(stats.bytes_used <= 1000 && stats.key_count <= 20, "{stats:?}");
        assert_eq!(stats.evictions, 100 - stats.key_count);
        let found = cache.get_multi(&keys).await.unwrap();
        assert_eq!(found.len() as u64, stats.key_count);
    }

    #[tokio::test]
    async fn after_close_every_call_fails() {
        let cache = cache(100);
        cache.set_multi_with_ttl(vec![("a".to_owned(), bytes(1))], Duration::ZERO).await.unwrap();
        cache.close().await.unwrap();
        assert_eq!(cache.get("a").await, Err(CacheError::Closed));
        assert_eq!(cache.ping().await, Err(CacheError::Closed));
    }

    #[tokio::test]
    async fn many_callers_ask_the_database_once() {
        let cache: Arc<dyn Cache> = Arc::new(cache(1000));
        let queries = AtomicU64::new(0);
        let read = |key: &'static str, found: Option<Bytes>| {
            let cache = &cache;
            let queries = &queries;
            async move {
                let load = async || {
                    queries.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    Ok::<_, CacheError>(found)
                };
                cache.get_or_fill(key, Duration::ZERO, load).await
            }
        };
        let there = Some(bytes(3));
        let absent = None;
        let all = futures::future::join_all((0..100).map(|_| read("there", there.clone()))).await;
        assert!(all.iter().all(|found| *found == Ok(there.clone())), "{all:?}");
        let all = futures::future::join_all((0..100).map(|_| read("absent", absent.clone()))).await;
        assert!(all.iter().all(|found| *found == Ok(None)), "{all:?}");
        assert_eq!(queries.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn only_so_many_callers_ask_the_database_at_once() {
        let maps = vec![MapSettings { max_concurrent_fills: 3, ..MapSettings::default() }];
        let cache: Arc<dyn Cache> = Arc::new(Single::new(&Settings { maps, ..Settings::default() }));
        let running = AtomicU64::new(0);
        let most = AtomicU64::new(0);
        let read = async |key: u32| {
            let load = async || {
                most.fetch_max(running.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(10)).await;
                running.fetch_sub(1, Ordering::Relaxed);
                Ok::<_, CacheError>(Some(bytes(1)))
            };
            cache.get_or_fill(&key.to_string(), Duration::ZERO, load).await
        };
        let all = futures::future::join_all((0..30).map(read)).await;
        assert!(all.iter().all(|found| *found == Ok(Some(bytes(1)))), "{all:?}");
        assert_eq!(most.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn hits_come_at_once_and_all_misses_are_one_query() {
        let cache: Arc<dyn Cache> = Arc::new(cache(1000));
        cache.set("a", bytes(1)).await.unwrap();
        let keys = ["a", "b", "c", "none"].map(str::to_owned);
        let queries = AtomicU64::new(0);
        let read = async || {
            let load = async |missing: &[String]| {
                queries.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(20)).await;
                let there = missing.iter().filter(|key| *key != "none");
                Ok::<_, CacheError>(there.map(|key| (key.clone(), bytes(2))).collect())
            };
            let (hits, rest) = cache.get_many_or_fill(&keys, Duration::ZERO, load).await.unwrap();
            assert_eq!(hits, [("a".to_owned(), bytes(1))]);
            let mut rest = rest.await.unwrap();
            rest.sort_unstable();
            assert_eq!(rest, ["b", "c"].map(|key| (key.to_owned(), bytes(2))));
        };
        futures::future::join_all((0..20).map(|_| read())).await;
        assert_eq!(queries.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_value_that_is_out_of_date_is_not_filled_in() {
        let cache = cache(1000);
        let Ok(Fetched::Refresh { token: Some(token), .. }) = cache.fetch("a", DEFAULT_LEASE).await else {
            panic!("no token")
        };
        cache.delete("a").await.unwrap();
        assert_eq!(cache.fill("a", &token, Some(bytes(1)), Duration::ZERO).await, Ok(false));
        assert_eq!(cache.get("a").await, Err(CacheError::NotFound));
    }

    #[tokio::test]
    async fn nobody_waits_for_a_caller_whose_database_has_failed() {
        let cache: Arc<dyn Cache> = Arc::new(cache(1000));
        let read = async || cache.get_or_fill("a", Duration::ZERO, async || Err(CacheError::Closed)).await;
        let all = futures::future::join_all((0..20).map(|_| read()));
        let all = tokio::time::timeout(DEFAULT_LEASE, all).await.unwrap();
        assert!(all.iter().all(|read| *read == Err(CacheError::Closed)), "{all:?}");
    }

    #[test]
    fn negative_results_take_limited_memory() {
        let cache = cache(1000);
        let fetch = |key: &str| cache.fetch_now(key, Duration::from_hours(1)).unwrap();
        let key = |number: u32| format!("{number:060000}");
        // Leases count towards the limit, and unlike negative results they don't expire while the test runs.
        for number in 0..300 {
            fetch(&key(number));
        }
        let Fetched::Refresh { token: Some(token), .. } = fetch("none") else { panic!("no token") };
        assert_eq!(cache.use_lease_now("none", &token, LeaseCommand::FillAbsent), Ok(true));
        assert!(matches!(fetch("none"), Fetched::Refresh { .. }));
        assert!(cache.fetch_now(&key(1).repeat(2), DEFAULT_LEASE).unwrap_err().to_string().contains("at most 65535"));
    }
}
