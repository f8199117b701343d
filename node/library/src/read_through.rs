//! Reads through the cache with single-flight: one caller at a time loads a key, and renews its lease meanwhile.

use std::{collections::HashMap, convert::Infallible, future::pending, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use mizuya_settings::{DEFAULT_LEASE, MAX_LEASE};
use mizuya_wire::fill::Fetched;
use tokio::time::{Instant, sleep};

use crate::interface::{Cache, CacheError, Item};

/// A caller that dies or is cancelled blocks its keys for at most this long.
const LEASE: Duration = DEFAULT_LEASE;
/// Short enough that a lease survives a few failed renewals, as during a failover.
const RENEW_EVERY: Duration = Duration::from_secs(1);
/// Renewals stop after this time, so that a hung loader doesn't block its key forever.
const MAX_LOAD: Duration = MAX_LEASE;
/// Long enough for a waiter to take over from a loader that hangs.
const MAX_WAIT: Duration = MAX_LOAD.saturating_mul(2);
/// Bounds of a waiter's exponential backoff.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// A key that this caller loads.
struct Claim {
    key: String,
    /// The stale value, returned if the loader fails.
    old: Option<Bytes>,
    /// `None` if this caller has no fill lease, so its result is not stored.
    token: Option<Bytes>,
}

/// The keys of a call that missed.
#[derive(Default)]
struct Misses {
    claimed: Vec<Claim>,
    /// Keys that other callers are loading.
    awaited: Vec<String>,
}

impl Misses {
    /// Records the misses, and returns the hits.
    fn sort(&mut self, keys: Vec<String>, replies: Vec<Result<Fetched, CacheError>>) -> Result<Vec<Item>, CacheError> {
        let mut hits = Vec::new();
        for (key, reply) in keys.into_iter().zip(replies) {
            match reply? {
                Fetched::Value(value) => hits.push((key, value)),
                Fetched::Absent => {}
                Fetched::Refresh { old, token } => self.claimed.push(Claim { key, old, token }),
                Fetched::Wait => self.awaited.push(key),
            }
        }
        Ok(hits)
    }
}

/// Exponential backoff for a caller that waits for another caller's fill.
struct Backoff {
    deadline: Instant,
    pause: Duration,
}

impl Backoff {
    fn new() -> Self {
        Self { deadline: Instant::now() + MAX_WAIT, pause: FIRST_PAUSE }
    }

    async fn pause(&mut self) -> Result<(), CacheError> {
        if Instant::now() > self.deadline {
            let text = "other callers have been loading the key for hours; give the loader a timeout";
            return Err(CacheError::Unavailable(text.to_owned()));
        }
        sleep(self.pause).await;
        self.pause = LONGEST_PAUSE.min(self.pause * 2);
        Ok(())
    }
}

impl dyn Cache + '_ {
    /// Returns the value of a key. On a miss, one caller in the whole cluster runs `load`, while the others wait for
    /// its value or get the stale one. The value is cached for `ttl`; zero means no TTL. `None` says that the database
    /// has no value, which is cached for a few seconds.
    ///
    /// `load` may take up to an hour, but must not block its thread: this future renews the lease. If the future is
    /// dropped or its process dies, a waiter takes over within 5 seconds. A client of a cluster also runs `load` if the
    /// cache exceeds the [adaptive timeout](Cache::fetch_or_bypass).
    ///
    /// # Errors
    ///
    /// The error of `load`, unless there is a stale value to return instead; a waiter then runs its own `load`. Those
    /// of [`fetch`](Cache::fetch). A value that cannot be stored is returned all the same.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use bytes::Bytes;
    /// # async fn query(_: &str) -> Result<Option<Bytes>, mizuya_cache::CacheError> { Ok(None) }
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// let user = cache.get_or_fill("user:7", Duration::from_secs(60), async || query("7").await).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_or_fill<E: From<CacheError>>(
        &self,
        key: &str,
        ttl: Duration,
        load: impl AsyncFnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        let mut fetched = self.fetch_or_bypass(key, LEASE).await?;
        let mut backoff = Backoff::new();
        let claim = loop {
            match fetched {
                Fetched::Value(value) => return Ok(Some(value)),
                Fetched::Absent => return Ok(None),
                Fetched::Refresh { old, token } => break Claim { key: key.to_owned(), old, token },
                Fetched::Wait => backoff.pause().await?,
            }
            // A waiter knows that the key is being loaded, so a slow reply is no reason to load it again.
            fetched = self.fetch(key, LEASE).await?;
        };
        let loading = async { Ok::<_, E>(Vec::from_iter(load().await?.map(|value| (key.to_owned(), value)))) };
        Ok(self.load_and_fill(vec![claim], ttl, loading).await?.pop().map(|(_, value)| value))
    }

    /// Returns the hits among `keys` immediately, and a future for the other values. The future calls `load` for all
    /// missing keys that no other caller is loading, as [`get_or_fill`](trait@Cache#method.get_or_fill) does for a
    /// single key. Keys that `load` omits have no value in the database.
    ///
    /// Await the future within 5 seconds: it renews the leases, and other callers take over when they end.
    ///
    /// # Errors
    ///
    /// The errors of [`fetch`](Cache::fetch). The future also fails with the error of `load`, unless all its keys have
    /// stale values.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn query(_: &[String]) -> Result<Vec<mizuya_cache::Item>, mizuya_cache::CacheError> { Ok(Vec::new()) }
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// let keys = ["user:7".to_owned(), "user:8".to_owned()];
    /// let load = async |missing: &[String]| query(missing).await;
    /// let (hits, misses) = cache.get_many_or_fill(&keys, Duration::from_secs(60), load).await?;
    /// println!("at once: {hits:?}");
    /// println!("later: {:?}", misses.await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_many_or_fill<'a, E: From<CacheError> + 'a>(
        &'a self,
        keys: &'a [String],
        ttl: Duration,
        load: impl AsyncFn(&[String]) -> Result<Vec<Item>, E> + 'a,
    ) -> Result<(Vec<Item>, impl Future<Output = Result<Vec<Item>, E>> + 'a), E> {
        let mut misses = Misses::default();
        let replies = join_all(keys.iter().map(|key| self.fetch_or_bypass(key, LEASE))).await;
        let hits = misses.sort(keys.to_vec(), replies)?;
        let rest = async move {
            let mut backoff = Backoff::new();
            let mut found = Vec::new();
            loop {
                let Misses { claimed, awaited } = std::mem::take(&mut misses);
                if !claimed.is_empty() {
                    let keys: Vec<String> = claimed.iter().map(|claim| claim.key.clone()).collect();
                    found.append(&mut self.load_and_fill(claimed, ttl, load(&keys)).await?);
                }
                if awaited.is_empty() {
                    return Ok(found);
                }
                backoff.pause().await?;
                let replies = join_all(awaited.iter().map(|key| self.fetch(key, LEASE))).await;
                found.append(&mut misses.sort(awaited, replies)?);
            }
        };
        Ok((hits, rest))
    }

    /// Runs a loader, and stores its result. Errors of the cache are ignored: they only make the next reader load
    /// again.
    async fn load_and_fill<E>(
        &self,
        claims: Vec<Claim>,
        ttl: Duration,
        loading: impl Future<Output = Result<Vec<Item>, E>>,
    ) -> Result<Vec<Item>, E> {
        let loaded = tokio::select! {
            loaded = loading => loaded,
            never = self.keep_leases(&claims) => match never {},
        };
        match loaded {
            Ok(items) => {
                let values: HashMap<&String, &Bytes> = items.iter().map(|(key, value)| (key, value)).collect();
                join_all(claims.iter().map(|claim| self.store(claim, values.get(&claim.key).copied(), ttl))).await;
                Ok(items)
            }
            // Let the leases expire, so that a failing database gets only one query per key and lease period.
            Err(_) if claims.iter().all(|claim| claim.old.is_some()) => {
                Ok(claims.into_iter().filter_map(|claim| Some((claim.key, claim.old?))).collect())
            }
            Err(error) => {
                // Only the readers of keys without a stale value are waiting.
                let without_value = claims.iter().filter(|claim| claim.old.is_none());
                join_all(without_value.filter_map(|claim| Some(self.release(&claim.key, claim.token.as_ref()?)))).await;
                Err(error)
            }
        }
    }

    async fn store(&self, Claim { key, token, old }: &Claim, value: Option<&Bytes>, ttl: Duration) {
        let Some(token) = token else { return };
        // If the value is rejected, for example for its size, release the lease so that other readers don't wait for
        // it.
        if self.fill(key, token, value.cloned(), ttl).await.is_err() && old.is_none() {
            let _ = self.release(key, token).await;
        }
    }

    async fn keep_leases(&self, claims: &[Claim]) -> Infallible {
        let deadline = Instant::now() + MAX_LOAD;
        while Instant::now() < deadline {
            sleep(RENEW_EVERY).await;
            let renewals = claims.iter().filter_map(|claim| Some(self.renew(&claim.key, claim.token.as_ref()?, LEASE)));
            let is_permanent = |error: &CacheError| matches!(error, CacheError::Other(_));
            if let Some(error) = join_all(renewals).await.into_iter().filter_map(Result::err).find(is_permanent) {
                tracing::warn!(%error, "cannot renew a fill lease, so slow fills are not cached; add +fillrenew to the \
                                        user's ACL");
                break;
            }
        }
        pending().await
    }
}
