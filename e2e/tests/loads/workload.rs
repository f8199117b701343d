//! Writers change rows in PostgreSQL, readers read them through the cache, and an observer counts the cache's
//! connections.

use anyhow::{Context, Result, bail};
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::load::row_versions::RowVersions;
use mizuya_e2e::testbed::Postgres;
use rand::RngExt;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

/// Rows with ids below this are read and updated.
pub(crate) const ROWS: usize = 10_000;
/// Each writer has rows of its own, so their versions are recorded in order.
const WRITERS: u32 = 20;
const READ_PAUSE: Duration = Duration::from_millis(50);
const COUNT_INTERVAL: Duration = Duration::from_millis(50);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) changes_per_second: u32,
    pub(crate) readers: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) changes: u64,
    pub(crate) reads: u64,
    pub(crate) failed_reads: u64,
    /// The longest time for which a newer version had been committed when a read began.
    pub(crate) staleness: Duration,
    /// Peak of concurrent connections of the user `reader`.
    pub(crate) connections: i64,
}

struct Shared {
    database: Arc<Postgres>,
    service: SocketAddr,
    versions: RowVersions,
    counts: Mutex<Counts>,
}

/// Runs until it is dropped.
pub(crate) struct Workload {
    shared: Arc<Shared>,
    /// A task ends only if the cache has given a wrong reply.
    tasks: JoinSet<Result<()>>,
}

impl Workload {
    pub(crate) fn start(database: Arc<Postgres>, service: SocketAddr, size: Size) -> Self {
        let shared = Arc::new(Shared { database, service, versions: RowVersions::new(ROWS), counts: Mutex::default() });
        let mut tasks = JoinSet::new();
        for writer in 0..WRITERS as usize {
            tasks
                .spawn(shared.clone().write(writer, Duration::from_secs(1) * WRITERS / size.changes_per_second.max(1)));
        }
        for _ in 0..size.readers {
            tasks.spawn(shared.clone().read());
        }
        tasks.spawn(shared.clone().count_connections());
        Self { shared, tasks }
    }

    /// Returns the counts since the last call.
    pub(crate) fn take_counts(&mut self) -> Result<Counts> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended??;
        }
        Ok(std::mem::take(&mut self.shared.counts()))
    }
}

impl Shared {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn write(self: Arc<Self>, writer: usize, period: Duration) -> Result<()> {
        const UPDATE: &str = "UPDATE products SET version = version + 1 WHERE id = $1 RETURNING version";
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            sleep(RECONNECT_PAUSE).await;
            let Ok(client) = self.database.connect().await else { continue };
            let Ok(update) = client.prepare(UPDATE).await else { continue };
            loop {
                ticks.tick().await;
                let row = any_row() / WRITERS as usize * WRITERS as usize + writer;
                let Ok(changed) = client.query_one(&update, &[&(row as i64)]).await else { break };
                self.versions.record(row, changed.get(0));
                self.counts().changes += 1;
            }
        }
    }

    async fn read(self: Arc<Self>) -> Result<()> {
        loop {
            sleep(RECONNECT_PAUSE).await;
            let Ok(mut connection) = Connection::open(self.service).await else { continue };
            loop {
                let row = any_row();
                let begun = Instant::now();
                let value = match connection.get(&format!("product:{row}")).await {
                    Ok(Some(value)) => value,
                    Ok(None) => bail!("the cache says that product {row} does not exist"),
                    Err(_) => break self.counts().failed_reads += 1,
                };
                let object: Value = serde_json::from_str(&value)?;
                let version = object["version"].as_i64().filter(|_| object["id"] == row);
                let version = version.with_context(|| format!("product {row} is {value}"))?;
                self.count_read(self.versions.staleness(row, version, begun));
                let pause = READ_PAUSE.mul_f64(rand::rng().random_range(0.5..1.5));
                sleep(pause).await;
            }
        }
    }

    fn count_read(&self, staleness: Duration) {
        let mut counts = self.counts();
        counts.reads += 1;
        counts.staleness = counts.staleness.max(staleness);
    }

    async fn count_connections(self: Arc<Self>) -> Result<()> {
        const COUNT: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'reader'";
        loop {
            sleep(RECONNECT_PAUSE).await;
            let Ok(client) = self.database.connect().await else { continue };
            while let Ok(row) = client.query_one(COUNT, &[]).await {
                self.count_open(row.get(0));
                sleep(COUNT_INTERVAL).await;
            }
        }
    }

    fn count_open(&self, connections: i64) {
        let mut counts = self.counts();
        counts.connections = counts.connections.max(connections);
    }
}

/// Picks a row with a skewed distribution: a few rows are hot, and most are rarely read or updated. A stale value of a
/// cold row stays cached for long.
fn any_row() -> usize {
    (ROWS as f64).powf(rand::rng().random_range(0.0..1.0)) as usize - 1
}
