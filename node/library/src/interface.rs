//! The trait that all modes implement, with its errors and statistics.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use mizuya_wire::fill::{Fetched, LeaseCommand};

/// The future that a call on a cache returns.
pub type CacheFuture<'a, T> = BoxFuture<'a, Result<T, CacheError>>;
/// A key with its value.
pub type Item = (String, Bytes);

/// The error of a cache call. A miss is reported as [`CacheError::NotFound`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CacheError {
    /// A miss: the key does not exist.
    #[error("not found")]
    NotFound,
    /// The cache was closed.
    #[error("the cache is closed")]
    Closed,
    /// Too few members or copies for the quorum; nothing was changed.
    #[error("{0}")]
    Quorum(String),
    /// The node is not a member of a cluster yet, or cannot reach the key's primary; nothing was changed.
    #[error("{0}")]
    Unavailable(String),
    /// Too little free memory; nothing was changed.
    #[error("{0}")]
    Full(String),
    /// The outcome is unknown: the write may or may not have been applied.
    #[error("{0}")]
    Unknown(String),
    /// Any other error, such as a missing permission.
    #[error("{0}")]
    Other(String),
}

impl CacheError {
    /// Classifies an error reply by its first word, which is stable.
    pub(crate) fn from_reply(text: String) -> Self {
        match text.split(' ').next().unwrap_or_default() {
            "CLUSTERQUORUM" | "WRITEQUORUM" | "READQUORUM" => Self::Quorum(text),
            "LOADING" | "UNAVAILABLE" => Self::Unavailable(text),
            "OOM" | "OVERLOADED" => Self::Full(text),
            "OUTCOMEUNKNOWN" => Self::Unknown(text),
            _ => Self::Other(text),
        }
    }

    pub(crate) fn unexpected(reply: &impl fmt::Debug) -> Self {
        Self::Other(format!("unexpected reply {reply:?}"))
    }
}

/// Statistics of a cache. In mode `ha` they are those of the whole cluster, but a client counts its own hits and
/// misses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Reads that found a value.
    pub hits: u64,
    /// Reads that found no value.
    pub misses: u64,
    /// Current number of keys, not counting replicas.
    pub key_count: u64,
    /// Current size of all values in bytes; in mode `ha` also of keys, overhead and replicas.
    pub bytes_used: u64,
    /// Entries removed or rejected for lack of memory. If this grows steadily, give the cache more memory.
    pub evictions: u64,
    /// Reads of a client that went to the loader because they exceeded the adaptive timeout.
    pub timeouts: u64,
}

impl Stats {
    /// Returns the share of reads that found a value, or `None` before the first read.
    ///
    /// # Example
    ///
    /// ```
    /// let stats = mizuya_cache::Stats { hits: 3, misses: 1, ..Default::default() };
    /// assert_eq!(stats.hit_ratio(), Some(0.75));
    /// ```
    pub fn hit_ratio(&self) -> Option<f64> {
        mizuya_wire::stats::hit_ratio(self.hits, self.misses)
    }
}

/// The cache interface, implemented by every mode. All calls need a Tokio runtime.
pub trait Cache: fmt::Debug + Send + Sync {
    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// [`CacheError::NotFound`] on a miss, and those of [`exists`](Cache::exists).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use mizuya_cache::CacheError;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// match cache.get("greeting").await {
    ///     Ok(value) => println!("a hit: {value:?}"),
    ///     Err(CacheError::NotFound) => println!("a miss"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    fn get<'a>(&'a self, key: &'a str) -> CacheFuture<'a, Bytes>;

    /// Stores a value without a TTL. Mode `single` may reject the value without an error, and always rejects one above
    /// `max_cost`.
    ///
    /// # Errors
    ///
    /// The errors of [`exists`](Cache::exists). [`CacheError::Full`] if memory is exhausted, and
    /// [`CacheError::Unknown`] if the write may or may not have been made.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// cache.set("greeting", Bytes::from("hello")).await?;
    /// # Ok(())
    /// # }
    /// ```
    fn set<'a>(&'a self, key: &'a str, value: Bytes) -> CacheFuture<'a, ()> {
        self.set_with_ttl(key, value, Duration::ZERO)
    }

    /// Stores a value that expires after `ttl`. Zero means no TTL.
    ///
    /// # Errors
    ///
    /// The errors of [`set`](Cache::set).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// cache.set_with_ttl("greeting", Bytes::from("hello"), Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    fn set_with_ttl<'a>(&'a self, key: &'a str, value: Bytes, ttl: Duration) -> CacheFuture<'a, ()>;

    /// Removes a key, and ends the lease of a caller that is filling it. A missing key is no error.
    ///
    /// # Errors
    ///
    /// The errors of [`set`](Cache::set). A client that reaches no node returns [`CacheError::Unknown`], and deletes
    /// the key once it has reconnected.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// cache.delete("user:7").await?;
    /// # Ok(())
    /// # }
    /// ```
    fn delete<'a>(&'a self, key: &'a str) -> CacheFuture<'a, ()>;

    /// Returns whether a key exists, without counting a hit or a miss.
    ///
    /// # Errors
    ///
    /// [`CacheError::Closed`] after [`close`](Cache::close). [`CacheError::Quorum`] or [`CacheError::Unavailable`] if
    /// the cluster cannot answer.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// let is_cached = cache.exists("user:7").await?;
    /// # Ok(())
    /// # }
    /// ```
    fn exists<'a>(&'a self, key: &'a str) -> CacheFuture<'a, bool>;

    /// Returns the keys that exist, with their values.
    ///
    /// # Errors
    ///
    /// The errors of [`exists`](Cache::exists).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// for (key, value) in cache.get_multi(&["user:7".to_owned(), "user:8".to_owned()]).await? {
    ///     println!("{key}: {value:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    fn get_multi<'a>(&'a self, keys: &'a [String]) -> CacheFuture<'a, Vec<Item>>;

    /// Stores several values that expire after `ttl`. Zero means no TTL.
    ///
    /// # Errors
    ///
    /// The errors of [`set`](Cache::set). The call is not atomic: after an error, some values may be stored.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// let items = vec![("a".to_owned(), Bytes::from("1")), ("b".to_owned(), Bytes::from("2"))];
    /// cache.set_multi_with_ttl(items, Duration::from_secs(300)).await?;
    /// # Ok(())
    /// # }
    /// ```
    fn set_multi_with_ttl(&self, items: Vec<Item>, ttl: Duration) -> CacheFuture<'_, ()> {
        async move {
            let writes = items.iter().map(|(key, value)| self.set_with_ttl(key, value.clone(), ttl));
            join_all(writes).await.into_iter().collect()
        }
        .boxed()
    }

    /// Returns the value of a key. On a miss, one caller gets a token that is valid for `lease`, and the others are
    /// told to wait. Most programs call [`get_or_fill`](trait@Cache#method.get_or_fill) instead.
    ///
    /// # Errors
    ///
    /// [`CacheError::Other`] unless `lease` is between a millisecond and an hour, and those of
    /// [`exists`](Cache::exists).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use bytes::Bytes;
    /// # use mizuya_cache::Fetched;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// if let Fetched::Refresh { token: Some(token), .. } = cache.fetch("user:7", Duration::from_secs(30)).await? {
    ///     cache.fill("user:7", &token, Some(Bytes::from("Ada")), Duration::from_secs(60)).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    fn fetch<'a>(&'a self, key: &'a str, lease: Duration) -> CacheFuture<'a, Fetched>;

    /// Calls [`fetch`](Cache::fetch) with an adaptive timeout. If a cluster answers its client more slowly than about
    /// the p99.99 of recent calls, the result is [`Fetched::Refresh`] without a token: the caller reads the database
    /// and stores nothing.
    ///
    /// # Errors
    ///
    /// The errors of [`fetch`](Cache::fetch).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use mizuya_cache::Fetched;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// if let Fetched::Refresh { token: None, .. } = cache.fetch_or_bypass("user:7", Duration::from_secs(5)).await? {
    ///     println!("read the database instead");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    fn fetch_or_bypass<'a>(&'a self, key: &'a str, lease: Duration) -> CacheFuture<'a, Fetched> {
        self.fetch(key, lease)
    }

    /// Renews, fills or releases a lease, and returns whether it was still valid. [`renew`](Cache::renew),
    /// [`fill`](Cache::fill) and [`release`](Cache::release) are shorthands.
    ///
    /// # Errors
    ///
    /// The errors of [`fetch`](Cache::fetch) and [`set`](Cache::set).
    fn use_lease<'a>(&'a self, key: &'a str, token: &'a Bytes, command: LeaseCommand) -> CacheFuture<'a, bool>;

    /// Extends a fill lease to `lease` from now. Returns false if the lease has already ended.
    ///
    /// # Errors
    ///
    /// The errors of [`fetch`](Cache::fetch) and [`set`](Cache::set).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// # let token = Bytes::new();
    /// if !cache.renew("user:7", &token, Duration::from_secs(30)).await? {
    ///     println!("the result will not be stored");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    fn renew<'a>(&'a self, key: &'a str, token: &'a Bytes, lease: Duration) -> CacheFuture<'a, bool> {
        self.use_lease(key, token, LeaseCommand::Renew(lease))
    }

    /// Stores the value that a caller has loaded after [`Fetched::Refresh`]. `None` caches a negative result for a few
    /// seconds. Returns false, and stores nothing, if the lease is over or the key has changed since: the value may be
    /// outdated.
    ///
    /// # Errors
    ///
    /// The errors of [`set`](Cache::set).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// # let token = Bytes::new();
    /// let is_stored = cache.fill("user:7", &token, Some(Bytes::from("Ada")), Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    fn fill<'a>(
        &'a self,
        key: &'a str,
        token: &'a Bytes,
        value: Option<Bytes>,
        ttl: Duration,
    ) -> CacheFuture<'a, bool> {
        self.use_lease(key, token, value.map_or(LeaseCommand::FillAbsent, |value| LeaseCommand::Fill { value, ttl }))
    }

    /// Releases a fill lease without storing a value, so that another caller can fill the key immediately. A stale
    /// value stays. Returns false if the lease has already ended.
    ///
    /// # Errors
    ///
    /// The errors of [`set`](Cache::set).
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// # let token = Bytes::new();
    /// cache.release("user:7", &token).await?;
    /// # Ok(())
    /// # }
    /// ```
    fn release<'a>(&'a self, key: &'a str, token: &'a Bytes) -> CacheFuture<'a, bool> {
        self.use_lease(key, token, LeaseCommand::Release)
    }

    /// Returns the statistics. A client of a cluster sends `INFO` for them; the other modes only read counters.
    ///
    /// # Errors
    ///
    /// In a client, those of [`exists`](Cache::exists), and [`CacheError::Other`] if its user lacks the permission
    /// `+info`.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// let stats = cache.stats().await?;
    /// println!("{} keys in {} bytes", stats.key_count, stats.bytes_used);
    /// # Ok(())
    /// # }
    /// ```
    fn stats(&self) -> CacheFuture<'_, Stats>;

    /// Checks that the cache can answer.
    ///
    /// # Errors
    ///
    /// [`CacheError::Unavailable`] with the reason, or [`CacheError::Closed`].
    ///
    /// # Example
    ///
    /// ```no_run
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// if let Err(reason) = cache.ping().await {
    ///     println!("not ready: {reason}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    fn ping(&self) -> CacheFuture<'_, ()>;

    /// Blocks until admission, eviction and [`stats`](Cache::stats) reflect all earlier writes. Only mode `single`
    /// defers them.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # use bytes::Bytes;
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// cache.set("greeting", Bytes::from("hello")).await?;
    /// cache.wait();
    /// let is_admitted = cache.exists("greeting").await?;
    /// # Ok(())
    /// # }
    /// ```
    fn wait(&self) {}

    /// Closes the cache. A member of a cluster hands over its partitions first. Later calls fail with
    /// [`CacheError::Closed`].
    ///
    /// # Errors
    ///
    /// No mode currently fails. Closing twice is allowed.
    ///
    /// # Example
    ///
    /// ```no_run
    /// # async fn example(cache: &dyn mizuya_cache::Cache) -> Result<(), mizuya_cache::CacheError> {
    /// cache.close().await?;
    /// # Ok(())
    /// # }
    /// ```
    fn close(&self) -> CacheFuture<'_, ()>;
}
