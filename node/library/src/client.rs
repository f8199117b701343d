//! Mode `ha` with `addresses`: this process is a client of a remote cluster.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::FutureExt;
use mizuya_limits::AdaptiveTimeout;
use mizuya_settings::Settings;
use mizuya_wire::fill::{FetchReply, Fetched, LeaseCommand, encode_fetch};
use parking_lot::Mutex;
use redis::{Cmd, FromRedisValue, RedisResult, Value, cmd};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::timeout,
};

use crate::{
    connection::Connection,
    interface::{Cache, CacheError, CacheFuture, Item, Stats},
    near_cache::Ticket,
};

/// A fixed timeout is either so short that many reads go to the database, or so long that it does nothing for the tail
/// latency. Below 5 ms, timer resolution and scheduling dominate.
const READ_TIMEOUT: AdaptiveTimeout = AdaptiveTimeout::new(0.9999, 1, Duration::from_millis(5));
/// The first reads have no timeout, because it has yet to rise to their latency.
const MIN_SAMPLES: u64 = 200;
/// Maximum TTL in the fallback cache, which never sees the writes of other processes.
const LOCAL_TTL: Duration = Duration::from_secs(10);
/// Maximum number of timed-out reads still in flight. Further reads wait instead of bypassing the cache, so that a
/// stalled node doesn't send all traffic to the database.
const MAX_ABANDONED: usize = 32;

pub(crate) struct Client {
    connection: Arc<Connection>,
    fetcher: Arc<Fetcher>,
    /// The background task that connects and reconnects.
    keeper: JoinHandle<()>,
    /// Reads that have exceeded the adaptive timeout, and still wait for their replies.
    abandoned: Mutex<JoinSet<()>>,
}

/// Sends `FETCH` and counts reads. Shared with the tasks of abandoned reads.
struct Fetcher {
    connection: Arc<Connection>,
    timeout: Mutex<AdaptiveTimeout>,
    hits: AtomicU64,
    misses: AtomicU64,
    timeouts: AtomicU64,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

impl Client {
    pub(crate) fn connect(settings: &Settings) -> RedisResult<Self> {
        let connection = Arc::new(Connection::new(settings)?);
        let fetcher = Arc::new(Fetcher {
            connection: connection.clone(),
            timeout: Mutex::new(READ_TIMEOUT),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            timeouts: AtomicU64::new(0),
        });
        let keeper = tokio::spawn(connection.clone().stay_connected());
        Ok(Self { connection, fetcher, keeper, abandoned: Mutex::default() })
    }

    /// Moves a slow `FETCH` to a background task. Hands the call back if too many are abandoned already.
    fn abandon(&self, key: &str, call: CacheFuture<'static, Fetched>) -> Option<CacheFuture<'static, Fetched>> {
        let mut abandoned = self.abandoned.lock();
        while abandoned.try_join_next().is_some() {}
        if abandoned.len() >= MAX_ABANDONED {
            return Some(call);
        }
        let fetcher = self.fetcher.clone();
        let key = key.to_owned();
        abandoned.spawn(async move {
            // The loader may have read the database before this token was issued, so release the lease instead of
            // filling.
            if let Ok(Fetched::Refresh { token: Some(token), .. }) = call.await {
                let _ = fetcher.use_lease(&key, &token, LeaseCommand::Release).await;
            }
        });
        None
    }
}

impl Fetcher {
    async fn fetch(&self, key: &str, lease: Duration) -> Result<Fetched, CacheError> {
        if let Some(value) = self.near_hit(key) {
            return Ok(Fetched::Value(value));
        }
        let ticket = self.ticket(key);
        let begun = Instant::now();
        let Some(reply) = self.connection.read(&to_redis(&encode_fetch(key.as_bytes(), lease))).await? else {
            return self.connection.local.fetch(key, lease).await;
        };
        let took = begun.elapsed();
        self.timeout.lock().record(took);
        let parts = <[Option<Vec<u8>>; 4]>::from_redis_value_ref(&reply).ok();
        let fetched =
            parts.and_then(|parts| FetchReply::decode(parts.map(|part| part.map(Bytes::from)))?.into_fetched());
        let fetched = fetched.ok_or_else(|| CacheError::unexpected(&reply))?;
        self.count_read(matches!(fetched, Fetched::Value(_)));
        if let Fetched::Value(value) = &fetched {
            self.keep(key, value, ticket);
        }
        Ok(fetched)
    }

    fn near_hit(&self, key: &str) -> Option<Bytes> {
        self.connection.near.as_ref()?.get(key).inspect(|_| self.count_read(true))
    }

    /// Takes a near cache ticket. Call this before sending the read whose value goes to [`Fetcher::keep`].
    fn ticket(&self, key: &str) -> Option<Ticket> {
        self.connection.near.as_ref().map(|near| near.ticket(key))
    }

    /// Stores a value in the near cache, unless the key was invalidated since `ticket` was taken.
    fn keep(&self, key: &str, value: &Bytes, ticket: Option<Ticket>) {
        if let Some((near, ticket)) = self.connection.near.as_ref().zip(ticket) {
            near.store(key, value.clone(), ticket);
        }
    }

    async fn use_lease(&self, key: &str, token: &Bytes, command: LeaseCommand) -> Result<bool, CacheError> {
        let request = to_redis(&command.clone().encode(key.as_bytes(), token));
        let reply = match command {
            // Send it with the shorter read timeouts, so that a retry happens before the lease expires.
            LeaseCommand::Renew(_) => self.connection.read(&request).await?,
            _ => self.connection.write(&request).await?,
        };
        if let Some(reply) = reply {
            return Ok(matches!(reply, Value::Okay | Value::Int(1)));
        }
        let command = match command {
            LeaseCommand::Fill { value, ttl } => LeaseCommand::Fill { value, ttl: local(ttl) },
            other => other,
        };
        self.connection.local.use_lease(key, token, command).await
    }

    fn count_read(&self, is_hit: bool) {
        let counter = if is_hit { &self.hits } else { &self.misses };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

fn to_redis(words: &[Bytes]) -> Cmd {
    let mut redis = Cmd::new();
    for word in words {
        redis.arg(&word[..]);
    }
    redis
}

/// Reads keys, bytes and evictions from the reply of `INFO`.
fn sizes_of(info: &str) -> Stats {
    let number = |text: &str| text.parse::<u64>().unwrap_or_default();
    let mut stats = Stats::default();
    for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
        match name {
            "used_memory" => stats.bytes_used = number(value),
            "evicted_keys" => stats.evictions = number(value),
            // One line for each database, such as `db0:keys=7,expires=0`.
            _ => {
                stats.key_count += value.strip_prefix("keys=").and_then(|rest| rest.split(',').next()).map_or(0, number)
            }
        }
    }
    stats
}

fn set(key: &str, value: &[u8], ttl: Duration) -> Cmd {
    let mut set = cmd("SET");
    set.arg(key).arg(value);
    if !ttl.is_zero() {
        set.arg("PX").arg(ttl.as_millis().max(1) as u64);
    }
    set
}

/// Caps a TTL for the fallback cache. Zero, which means no TTL, is capped too.
fn local(ttl: Duration) -> Duration {
    if ttl.is_zero() { LOCAL_TTL } else { ttl.min(LOCAL_TTL) }
}

impl Cache for Client {
    fn get<'a>(&'a self, key: &'a str) -> CacheFuture<'a, Bytes> {
        async move {
            if let Some(value) = self.fetcher.near_hit(key) {
                return Ok(value);
            }
            let ticket = self.fetcher.ticket(key);
            let found = match self.connection.read(cmd("GET").arg(key)).await? {
                None => return self.connection.local.get(key).await,
                Some(Value::BulkString(value)) => Ok(Bytes::from(value)),
                Some(Value::Nil) => Err(CacheError::NotFound),
                Some(reply) => return Err(CacheError::unexpected(&reply)),
            };
            self.fetcher.count_read(found.is_ok());
            found.inspect(|value| self.fetcher.keep(key, value, ticket))
        }
        .boxed()
    }

    fn set_with_ttl<'a>(&'a self, key: &'a str, value: Bytes, ttl: Duration) -> CacheFuture<'a, ()> {
        async move {
            match self.connection.change(&set(key, &value, ttl), key).await? {
                Some(_) => Ok(()),
                None => self.connection.local.set_with_ttl(key, value, local(ttl)).await,
            }
        }
        .boxed()
    }

    fn delete<'a>(&'a self, key: &'a str) -> CacheFuture<'a, ()> {
        async move {
            if self.connection.change(cmd("DEL").arg(key), key).await?.is_some() {
                return Ok(());
            }
            self.connection.local.delete(key).await?;
            let text = "no node responds, so other processes may still read the key; this one deletes it when it has \
                        reconnected";
            Err(CacheError::Unknown(text.to_owned()))
        }
        .boxed()
    }

    fn exists<'a>(&'a self, key: &'a str) -> CacheFuture<'a, bool> {
        async move {
            match self.connection.read(cmd("EXISTS").arg(key)).await? {
                None => self.connection.local.exists(key).await,
                Some(Value::Int(count)) => Ok(count > 0),
                Some(reply) => Err(CacheError::unexpected(&reply)),
            }
        }
        .boxed()
    }

    fn get_multi<'a>(&'a self, keys: &'a [String]) -> CacheFuture<'a, Vec<Item>> {
        async move {
            let mut values: Vec<Option<Bytes>> = keys.iter().map(|key| self.fetcher.near_hit(key)).collect();
            let missing: Vec<usize> = (0..keys.len()).filter(|at| values[*at].is_none()).collect();
            if !missing.is_empty() {
                let names: Vec<&String> = missing.iter().map(|at| &keys[*at]).collect();
                let tickets: Vec<_> = names.iter().map(|key| self.fetcher.ticket(key)).collect();
                let replies = match self.connection.read(cmd("MGET").arg(&names)).await? {
                    None => return self.connection.local.get_multi(keys).await,
                    Some(Value::Array(replies)) => replies,
                    Some(reply) => return Err(CacheError::unexpected(&reply)),
                };
                for ((at, ticket), reply) in missing.into_iter().zip(tickets).zip(replies) {
                    match reply {
                        Value::BulkString(value) => {
                            self.fetcher.keep(&keys[at], values[at].insert(value.into()), ticket)
                        }
                        Value::Nil => {}
                        // A long `MGET` has an error in the place of each value that is unavailable.
                        reply => return Err(CacheError::unexpected(&reply)),
                    }
                    self.fetcher.count_read(values[at].is_some());
                }
            }
            Ok(keys.iter().zip(values).filter_map(|(key, value)| Some((key.clone(), value?))).collect())
        }
        .boxed()
    }

    fn fetch<'a>(&'a self, key: &'a str, lease: Duration) -> CacheFuture<'a, Fetched> {
        self.fetcher.fetch(key, lease).boxed()
    }

    fn fetch_or_bypass<'a>(&'a self, key: &'a str, lease: Duration) -> CacheFuture<'a, Fetched> {
        async move {
            let adaptive = *self.fetcher.timeout.lock();
            if adaptive.samples() < MIN_SAMPLES {
                return self.fetch(key, lease).await;
            }
            let limit = adaptive.current();
            // The call owns its arguments, because it continues in a task of its own if it is too slow.
            let fetcher = self.fetcher.clone();
            let owned_key = key.to_owned();
            let mut call = async move { fetcher.fetch(&owned_key, lease).await }.boxed();
            if let Ok(fetched) = timeout(limit, &mut call).await {
                return fetched;
            }
            if let Some(call) = self.abandon(key, call) {
                return call.await;
            }
            self.fetcher.timeouts.fetch_add(1, Ordering::Relaxed);
            Ok(Fetched::Refresh { old: None, token: None })
        }
        .boxed()
    }

    fn use_lease<'a>(&'a self, key: &'a str, token: &'a Bytes, command: LeaseCommand) -> CacheFuture<'a, bool> {
        self.fetcher.use_lease(key, token, command).boxed()
    }

    /// While the cluster is unreachable, the sizes are those of the fallback cache.
    fn stats(&self) -> CacheFuture<'_, Stats> {
        async move {
            let local = self.connection.local.stats().await?;
            let info = self.connection.read(cmd("INFO").arg(&["memory", "stats", "keyspace"])).await?;
            let sizes = match info {
                Some(reply) => {
                    sizes_of(&String::from_redis_value_ref(&reply).map_err(|_| CacheError::unexpected(&reply))?)
                }
                None => local,
            };
            let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
            Ok(Stats {
                hits: count(&self.fetcher.hits) + local.hits,
                misses: count(&self.fetcher.misses) + local.misses,
                timeouts: count(&self.fetcher.timeouts),
                ..sizes
            })
        }
        .boxed()
    }

    fn ping(&self) -> CacheFuture<'_, ()> {
        async move {
            match self.connection.read(cmd("EXISTS").arg("mizuya")).await {
                // The node answered, although this user may not read the probe key.
                Err(CacheError::Other(reply)) if reply.starts_with("NOPERM") => Ok(()),
                Ok(Some(_)) => Ok(()),
                Err(error) => Err(error),
                Ok(None) => Err(CacheError::Unavailable("no cache node is reachable; check 'addresses'".to_owned())),
            }
        }
        .boxed()
    }

    fn close(&self) -> CacheFuture<'_, ()> {
        async move {
            self.keeper.abort();
            self.connection.close();
            self.abandoned.lock().abort_all();
            self.connection.local.close().await
        }
        .boxed()
    }
}
