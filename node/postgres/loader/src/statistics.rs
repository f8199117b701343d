//! The loader's statistics for the status and metrics.

use std::time::Duration;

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
pub(crate) struct Counters {
    pub(crate) connections: Pool,
    pub(crate) waiting_keys: Pool,
    /// The other statistics. [`Counters::read`] adds the connections and the waiting keys.
    pub(crate) totals: Mutex<Statistics>,
    slow_query: Mutex<SlowQuery>,
}

impl Counters {
    /// Counts a query that has succeeded.
    pub(crate) fn count_query(&self, keys: usize, took: Duration) {
        self.slow_query.lock().0.record(took);
        let mut totals = self.totals.lock();
        totals.queries += 1;
        totals.queried_keys += keys as u64;
        totals.query_time += took;
    }

    pub(crate) fn slow_query_time(&self) -> Duration {
        self.slow_query.lock().0.current()
    }

    pub(crate) fn read(&self, max_connections: usize) -> Statistics {
        Statistics {
            open_connections: self.connections.reserved(),
            max_connections,
            waiting_keys: self.waiting_keys.reserved(),
            ..self.totals.lock().clone()
        }
    }
}
