//! Evictable entries that keep a cache full and evicting, as a real one always is.

use super::{Cache, READY_LIMIT};
use crate::load::connection::{Command, Connection, Reply};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const PREFIX: &str = "ballast:";
const VALUE_BYTES: usize = 20_000;
/// The batch size, and the pause between batches once the cache is full: 1 MB/s.
const BATCH: usize = 5;
const PAUSE: Duration = Duration::from_millis(100);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The checked load's keys displace some ballast.
const KEPT_PERCENT: usize = 85;

/// Writes new evictable keys until it is dropped.
#[derive(Debug)]
pub struct Ballast {
    _writer: AbortOnDropHandle<()>,
    address: SocketAddr,
}

/// Counts the ballast's keys while it lives. Eviction for a write frees only the memory that the write needs, so the
/// count stays level unless the cache discards keys that it could have kept.
#[derive(Debug)]
pub struct BallastCount {
    _counter: AbortOnDropHandle<()>,
    at_start: usize,
    fewest: Arc<AtomicUsize>,
}

impl BallastCount {
    pub fn require_no_needless_loss(self) -> Result<()> {
        let at_start = self.at_start;
        let fewest = self.fewest.load(Ordering::Relaxed);
        println!("evictable keys: {at_start} at the start, and never fewer than {fewest}");
        ensure!(fewest != usize::MAX, "the evictable keys were never counted");
        ensure!(fewest * 100 >= at_start * KEPT_PERCENT, "only {fewest} of {at_start} evictable keys were left");
        Ok(())
    }
}

impl Ballast {
    /// Extends a spec for a full cache: little memory, `eviction: last` for all keys but the ballast, and permission to
    /// scale down.
    pub fn spec(mut spec: Value) -> Value {
        spec["memory"] = json!({ "maxMemory": "48Mi" });
        spec["rules"] = json!([{ "prefix": "", "eviction": "last" }, { "prefix": PREFIX }]);
        spec["changes"] = json!({ "allowEviction": true });
        spec
    }

    /// Like [`Self::spec`], with less memory. For tests that wait for re-replication
    /// several times.
    pub fn small_spec(spec: Value) -> Value {
        let mut spec = Self::spec(spec);
        spec["memory"]["maxMemory"] = "20Mi".into();
        spec
    }

    /// Fills the cache until it evicts, and then keeps writing in the background.
    pub async fn start(cache: &Cache) -> Result<Self> {
        let address = cache.service_address().await?;
        let statuses = cache.node_statuses().await?;
        let copies = statuses.len().min(2);
        let memory: u64 = statuses.iter().map(|status| status.totals.unwrap_or_default().max_bytes).sum();
        // 20 % more than the cache can hold.
        let values = memory as usize / copies * 12 / 10 / VALUE_BYTES;
        let mut connection = Connection::open(address).await?;
        for first in (0..values).step_by(10 * BATCH) {
            connection.execute_all(&writes(first..first + 10 * BATCH)).await.context("can't fill the cache")?;
        }
        let statuses = cache.node_statuses().await?;
        ensure!(statuses.iter().any(|status| status.totals.unwrap_or_default().evictions > 0), "the cache is not full");
        Ok(Self { _writer: AbortOnDropHandle::new(tokio::spawn(keep_writing(address, values))), address })
    }

    /// For changes that keep the cache's size, with the default `writeQuorum`.
    pub async fn count(&self) -> Result<BallastCount> {
        let address = self.address;
        let fewest = Arc::new(AtomicUsize::new(usize::MAX));
        let shared = fewest.clone();
        let counter = async move {
            loop {
                sleep(COUNT_INTERVAL).await;
                // The checked load detects errors.
                if let Ok(count) = count_keys(address).await {
                    shared.fetch_min(count, Ordering::Relaxed);
                }
            }
        };
        let at_start = count_keys(address).await?;
        Ok(BallastCount { _counter: AbortOnDropHandle::new(tokio::spawn(counter)), at_start, fewest })
    }
}

async fn count_keys(address: SocketAddr) -> Result<usize> {
    match Connection::open(address).await?.call(&["KEYS", &format!("{PREFIX}*")]).await? {
        Reply::Array(keys) => Ok(keys.len()),
        other => bail!("KEYS returned {other:?}"),
    }
}

fn writes(keys: Range<usize>) -> Vec<Command> {
    keys.map(|key| vec!["SET".to_owned(), format!("{PREFIX}{key}"), "x".repeat(VALUE_BYTES)]).collect()
}

/// Ignores errors, because the checked load detects those that matter.
async fn keep_writing(address: SocketAddr, mut next: usize) {
    loop {
        if let Ok(mut connection) = Connection::open(address).await {
            while connection.execute_all(&writes(next..next + BATCH)).await.is_ok() {
                next += BATCH;
                sleep(PAUSE).await;
            }
        }
        sleep(PAUSE).await;
    }
}

impl Cache {
    /// Applies a spec from [`Ballast::spec`] or [`Ballast::small_spec`], and returns when the cache is ready and
    /// evicts.
    pub async fn create_full(&self, spec: &Value) -> Result<Ballast> {
        self.apply(spec).await?;
        self.wait_until_ready(READY_LIMIT).await?;
        Ballast::start(self).await
    }

    /// Fails if a node may have evicted keys of the checked load, because a test can't tell evicted keys from lost
    /// keys. In a cache that evicts, the checked keys must have `eviction: last`.
    pub async fn require_no_checked_key_evicted(&self) -> Result<()> {
        for status in self.node_statuses().await? {
            let totals = status.totals.unwrap_or_default();
            if totals.protected_evictions > 0 {
                bail!("{} evicted {} entries with eviction: last", status.member, totals.protected_evictions);
            }
            if totals.evictions > 0 && totals.protected_bytes == 0 {
                bail!("{} evicted {} entries: give the test's keys eviction: last", status.member, totals.evictions);
            }
        }
        Ok(())
    }
}
