//! Connects the loader of rows to this node: its commands, the change stream's reports, and the problems in the status.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, join},
};
use mizuya_loader::{Failure, Host, Loader};
use mizuya_settings::Settings;
use mizuya_store::{clock::Millis, resp::Reply};
use mizuya_wire::{
    Reason,
    admin::{ClockReading, ConfirmChangesRequest, LoadsStatus, Problem, StreamPosition},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};

use crate::{
    engine::{Engine, local_client::LocalClient, problems::FoundBy},
    watched_tables::WatchedTables,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks that must find the change stream too far behind before a problem is reported. The stream is
/// always behind when a node starts.
const TOLERATED_CHECKS: u32 = 10;

pub(crate) struct Loads {
    pub(crate) loader: Loader,
    engine: Arc<Engine>,
    /// Templates that the change stream can't invalidate, by its last report.
    refused: Mutex<Vec<Problem>>,
    watched: Mutex<WatchedTables>,
    /// Kept for the next invalidation pod, which has no state of its own.
    stream_position: Mutex<Option<StreamPosition>>,
}

impl Loads {
    /// `thread` receives the replies to the loader's commands.
    pub(crate) fn new(engine: Arc<Engine>, thread: &Handle) -> Self {
        let _context = thread.enter();
        let host = LoaderHost { client: LocalClient::new(engine.clone()), engine: engine.clone() };
        let loader = Loader::new(Arc::new(host), engine.settings().loads.clone());
        let mut watched = WatchedTables::default();
        watched.configure(&engine.settings().watched_tables, engine.clock().now);
        Self {
            loader,
            engine,
            refused: Mutex::default(),
            watched: Mutex::new(watched),
            stream_position: Mutex::default(),
        }
    }

    pub(crate) fn configure(&self, settings: &Settings) {
        self.loader.configure(settings.loads.as_ref());
        self.watched.lock().configure(&settings.watched_tables, self.engine.clock().now);
    }

    /// Replaces the problems of the change stream.
    pub(crate) fn record_stream_problems(&self, problems: Vec<Problem>) {
        let now = self.engine.clock().now;
        let mut watched = self.watched.lock();
        watched.record_report(now);
        self.engine.problems().update(problems, FoundBy::Invalidation, now);
    }

    /// Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        join(self.loader.run(), self.report_problems()).await;
    }

    /// Applies a progress report of the change stream. Returns a new reading of this node's clock, which the stream
    /// confirms in a later report (rule G11, maximum age).
    pub(crate) fn confirm_changes(&self, request: ConfirmChangesRequest) -> ClockReading {
        let ConfirmChangesRequest { confirmed, covered, refused, database, position } = request;
        if position.is_some() {
            *self.stream_position.lock() = position;
        }
        self.loader.expect_database(database);
        let now = ClockReading { generation: self.engine.identity().generation.0, millis: self.engine.clock().now.0 };
        let own = confirmed.filter(|reading| reading.generation == now.generation && reading.millis <= now.millis);
        let rules = self.engine.node().protection().rules();
        rules.loads().confirm(own.map(|reading| Millis(reading.millis)), &covered, &refused);
        *self.refused.lock() = refused;
        now
    }

    pub(crate) fn stream_position(&self) -> Option<StreamPosition> {
        self.stream_position.lock().clone()
    }

    /// `None` without `loads`.
    pub(crate) fn status(&self) -> Option<LoadsStatus> {
        let statistics = self.loader.statistics()?;
        Some(LoadsStatus {
            open_connections: statistics.open_connections as u32,
            max_connections: statistics.max_connections as u32,
            queries: statistics.queries,
            failure: statistics.failures.into_iter().next().map_or_default(|failure| failure.message),
            is_too_old: !self.too_old().is_empty(),
        })
    }

    /// Returns the templates whose cached rows are not used, because the change stream is more than `maxAge` behind.
    pub(crate) fn too_old(&self) -> Vec<String> {
        let rules = self.engine.node().protection().rules();
        rules.loads().too_old(self.engine.clock().now).map(|template| template.key().to_string()).collect()
    }

    async fn report_problems(&self) {
        let mut checks_too_old = 0_u32;
        loop {
            sleep(CHECK_INTERVAL).await;
            let now = self.engine.clock().now;
            if let Some(problems) = self.watched.lock().problems_if_silent(now) {
                self.engine.problems().update(problems, FoundBy::Invalidation, now);
            }
            let too_old = self.too_old();
            checks_too_old = if too_old.is_empty() { 0 } else { checks_too_old.saturating_add(1) };
            let mut problems = Vec::new();
            if let Some(statistics) = self.loader.statistics() {
                let failing = |Failure { template, message }| {
                    let message = format!("'{template}' can't be loaded: {message}");
                    Problem::new(Reason::LoadsFailing, template, message)
                };
                problems.extend(statistics.failures.into_iter().map(failing));
                problems.extend_from_slice(&self.refused.lock());
            }
            for template in too_old.into_iter().filter(|_| checks_too_old > TOLERATED_CHECKS) {
                let message = format!(
                    "the change stream is more than maxAge behind, so every read of '{template}' queries the database; \
                     check the invalidation pod"
                );
                problems.push(Problem::new(Reason::MaxAgeExceeded, template, message));
            }
            self.engine.problems().update(problems, FoundBy::Loader, now);
        }
    }
}

struct LoaderHost {
    engine: Arc<Engine>,
    client: LocalClient,
}

impl Host for LoaderHost {
    fn call(&self, words: Vec<Bytes>) -> BoxFuture<'_, Reply> {
        async move { self.client.call_encoded(&words).await }.boxed()
    }

    fn invalidate_prefix<'a>(&'a self, prefix: &'a [u8]) -> BoxFuture<'a, Reply> {
        self.client.invalidate_prefix(prefix).boxed()
    }

    fn max_memory(&self) -> u64 {
        self.engine.node().memory().max_bytes()
    }

    fn members(&self) -> usize {
        self.engine.node().members()
    }

    fn serves_stale(&self) -> bool {
        self.engine.node().protection().rules().any_serves_stale()
    }
}
