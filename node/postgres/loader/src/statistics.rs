//! The loader's statistics for the status and metrics.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_limits::{AdaptiveTimeout, Pool};
use parking_lot::Mutex;

/// A query is slow once it takes three times the median (rule G10, nil and failures). Delays below 100 ms are
/// scheduling noise, and no reason to serve a stale row.
struct SlowQuery(AdaptiveTimeout);

impl Default for SlowQuery {
    fn default() -> Self {
        Self(AdaptiveTimeout::new(0.5, 3, Duration::from_millis(100)))
    }
}

/// A snapshot of the statistics. Counters start when the node does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    pub open_connections: usize,
    /// This node's share of the connection limit.
    pub max_connections: usize,
    pub waiting_keys: usize,
    pub queries: u64,
    /// Keys in all queries together.
    pub queried_keys: u64,
    pub query_time: Duration,
    pub failed_queries: u64,
    /// Keys that waited for another batch's or node's query.
    pub waits: u64,
    pub timeouts: u64,
    pub stale_rows: u64,
    /// Keys that other caches have accepted.
    pub warmed_keys: u64,
    pub failures: Vec<Failure>,
}

/// A template whose last query has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub template: String,
    /// For operators, not for clients: it may name the host and the table.
    pub message: String,
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) connections: Pool,
    pub(crate) waiting_keys: Pool,
    pub(crate) failed_queries: Counter,
    pub(crate) waits: Counter,
    pub(crate) timeouts: Counter,
    pub(crate) stale_rows: Counter,
    pub(crate) warmed_keys: Counter,
    pub(crate) failures: Mutex<Vec<Failure>>,
    queries: Counter,
    queried_keys: Counter,
    query_micros: Counter,
    slow_query: Mutex<SlowQuery>,
}

impl Counters {
    /// Counts a query that has succeeded.
    pub(crate) fn count_query(&self, keys: usize, took: Duration) {
        let micros = took.as_micros() as u64;
        self.queries.add(1);
        self.queried_keys.add(keys);
        self.query_micros.add(micros as usize);
        self.slow_query.lock().0.record(took);
    }

    pub(crate) fn slow_query_time(&self) -> Duration {
        self.slow_query.lock().0.current()
    }

    pub(crate) fn read(&self, max_connections: usize) -> Statistics {
        Statistics {
            open_connections: self.connections.reserved(),
            max_connections,
            waiting_keys: self.waiting_keys.reserved(),
            queries: self.queries.get(),
            queried_keys: self.queried_keys.get(),
            query_time: Duration::from_micros(self.query_micros.get()),
            failed_queries: self.failed_queries.get(),
            waits: self.waits.get(),
            timeouts: self.timeouts.get(),
            stale_rows: self.stale_rows.get(),
            warmed_keys: self.warmed_keys.get(),
            failures: self.failures.lock().clone(),
        }
    }
}
