//! Reads the rows of missing keys from PostgreSQL (rules G1 to G11, loads).
//!
//! ```text
//! Loader::load ── queue of a table ── batch of up to 256 keys ── FETCH each ── one query ── FILL each ── callers
//!                        └─────────── another node has the token ────┘
//! ```
//!
//! The tokens of `FETCH` make one node of the cluster query a key. The [`dispatcher`] starts a [`batch`] whenever a
//! connection is free, so batches grow with the load and no timer collects keys. This crate knows nothing of clients or
//! of the cluster: the node gives it a [`Host`].
//!
//! A key waits in a [`queue`]. Its batch claims it in the [`cache`], runs the table's [`statement`] on a
//! [`connection`], checks that the row is from the [`same_database`] as the change stream, and may then [`warm`] other
//! caches.

mod batch;
mod cache;
mod connection;
mod database_secret;
mod dispatcher;
mod errors;
mod queue;
mod same_database;
mod shared;
mod statement;
mod statistics;
mod warm;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{join_all, join3};
use mizuya_settings::Loads;
use mizuya_store::{
    commands::loaded::{LoaderReply, MAX_SMALL_ROW},
    resp::Reply,
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout_at},
};

pub use self::{
    cache::Host,
    statistics::{Failure, Statistics},
};
use self::{
    queue::{LoadOutcome, LoadReason, PendingKey, Waiter},
    shared::Shared,
};

/// After this time a caller gets `OVERLOADED`.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// Loads rows for the clients of one node.
pub struct Loader {
    shared: Arc<Shared>,
}

impl Loader {
    /// Creates a loader. Nothing is loaded until [`Loader::run`] is polled.
    pub fn new(host: Arc<dyn Host>, settings: Option<Loads>) -> Self {
        Self { shared: Arc::new(Shared::new(host, settings)) }
    }

    /// Applies new settings. Waiting keys stay queued if a template still matches them.
    pub fn configure(&self, settings: Option<&Loads>) {
        self.shared.settings.send_if_modified(|present| {
            let is_new = present.as_ref() != settings;
            *present = settings.cloned();
            is_new
        });
    }

    /// Records the database whose changes are being streamed, or an empty text if none is. Loads from any other
    /// database fail.
    pub fn expect_database(&self, identity: String) {
        self.shared.same_database.lock().record_streamed(identity, Instant::now());
    }

    /// Runs the queries, and warms other caches. Never returns.
    pub async fn run(&self) {
        let shared = &self.shared;
        join3(dispatcher::run(shared.clone()), database_secret::invalidate_former_rows(shared), warm::run(shared))
            .await;
    }

    /// Returns each key's row, or `None` if the database has none. Fails with the error reply of the first key that
    /// fails.
    pub async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, Reply> {
        let deadline = Instant::now() + MAX_WAIT;
        let receivers = self.enqueue(&keys, LoadReason::Read, deadline)?;
        let reads = keys.iter().zip(receivers).map(|(key, receiver)| self.read(key, receiver, deadline));
        // Copy small rows, which releases their memory charge however slowly the client reads.
        let detach = |row: Bytes| if row.len() <= MAX_SMALL_ROW { Bytes::copy_from_slice(&row) } else { row };
        join_all(reads).await.into_iter().map(|outcome| Ok(outcome?.map(detach))).collect()
    }

    /// Loads rows like [`Loader::load`], but returns an empty value for each existing row, never accepts a stale row,
    /// and warms no other cache.
    pub async fn prefetch(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, Reply> {
        let deadline = Instant::now() + MAX_WAIT;
        let receivers = self.enqueue(&keys, LoadReason::Prefetch, deadline)?;
        join_all(receivers.into_iter().map(|receiver| self.receive(receiver, deadline))).await.into_iter().collect()
    }

    /// Compares a cached row with the database in the background (rule R5, samples). A busy loader skips it.
    pub fn compare(&self, key: &[u8]) {
        let _ = self.enqueue(&[Bytes::copy_from_slice(key)], LoadReason::Compare, Instant::now() + MAX_WAIT);
    }

    /// Returns the statistics, or `None` if loads are not configured.
    pub fn statistics(&self) -> Option<Statistics> {
        let members = self.shared.cache.host.members();
        let max_connections = self.shared.settings.borrow().as_ref()?.connections_per_node(members);
        Some(self.shared.counters.read(max_connections))
    }

    /// Passes all keys to the dispatcher together, so that they share a query.
    fn enqueue(
        &self,
        keys: &[Bytes],
        purpose: LoadReason,
        deadline: Instant,
    ) -> Result<Vec<oneshot::Receiver<LoadOutcome>>, Reply> {
        let mut pending = Vec::with_capacity(keys.len());
        let mut receivers = Vec::with_capacity(keys.len());
        for key in keys {
            let memory = self.shared.cache.reserve_key(key)?;
            let (sender, receiver) = oneshot::channel();
            let counted = self.shared.counters.waiting_keys.count(1);
            let waiter = Waiter { purpose, deadline, sender, _memory: memory, _counted: counted };
            pending.push(PendingKey::new(key.clone(), waiter));
            receivers.push(receiver);
        }
        self.shared.arrivals.lock().append(&mut pending);
        self.shared.has_arrivals.notify_one();
        Ok(receivers)
    }

    /// Waits for a row, and falls back on a stale one if the query is slow or fails (rule G10, nil and failures).
    async fn read(&self, key: &Bytes, receiver: oneshot::Receiver<LoadOutcome>, deadline: Instant) -> LoadOutcome {
        let stale_if_slow = async {
            sleep(self.shared.counters.slow_query_time()).await;
            self.cached(key).await
        };
        let outcome = tokio::select! {
            biased;
            outcome = self.receive(receiver, deadline) => outcome,
            Some(outcome) = stale_if_slow, if self.shared.cache.host.serves_stale() => return outcome,
        };
        match outcome {
            Ok(row) => Ok(row),
            Err(error) => self.cached(key).await.unwrap_or(Err(error)),
        }
    }

    async fn receive(&self, receiver: oneshot::Receiver<LoadOutcome>, deadline: Instant) -> LoadOutcome {
        timeout_at(deadline, receiver).await.ok().and_then(Result::ok).unwrap_or_else(|| {
            self.shared.counters.totals.lock().timeouts += 1;
            Err(errors::timed_out())
        })
    }

    /// Returns the fresh or stale result that is in the cache now, if any.
    async fn cached(&self, key: &Bytes) -> Option<LoadOutcome> {
        let cache = &self.shared.cache;
        match cache.peek(key).await.ok()? {
            LoaderReply::Fresh(row) => Some(cache.charge_row(row).map(Some)),
            LoaderReply::Stale(row) => {
                self.shared.counters.totals.lock().stale_rows += 1;
                Some(cache.charge_row(row).map(Some))
            }
            LoaderReply::NoRow => Some(Ok(None)),
            LoaderReply::Large | LoaderReply::Query(_) | LoaderReply::Wait => None,
        }
    }
}
