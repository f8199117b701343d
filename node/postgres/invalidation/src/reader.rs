//! Reads the change stream, and invalidates each change's keys as soon as it is visible to other sessions (rule R6,
//! visible changes).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::FutureExt;
use mizuya_settings::invalidation::Settings;
use pgwire_replication::{Lsn, ReplicationClient, client::ReplicationEvent};
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout_at},
};

use super::{
    catalog::{Catalog, all_keys},
    confirmations::Confirmations,
    http::ReaderProgress,
    marks::Marks,
    nodes::Nodes,
    row_changes::{Ended, RowChanges},
    transactions::{BATCH_BYTES, Transaction, Transactions},
    visibility::Observer,
};

/// Bounds of the backoff between visibility checks, which grows while no transaction becomes visible.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
const LONGEST_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks of the catalog and of the stream's lag. Each mark that arrives also causes a check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to change the publication. PostgreSQL logs each failure.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(10);

/// The next event of the stream, or its end.
pub(crate) type Event = pgwire_replication::Result<Option<ReplicationEvent>>;

/// Everything that outlives a connection to the database.
#[derive(Clone, Copy)]
pub(crate) struct Pipeline<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) nodes: &'a Nodes,
    pub(crate) confirmations: &'a Confirmations,
    pub(crate) progress: &'a ReaderProgress,
}

/// Restarts the stream, because a table was replaced, altered or repaired.
#[derive(Debug, thiserror::Error)]
#[error("the watched tables have changed")]
pub(crate) struct TablesChanged;

pub(crate) struct Reader<'a> {
    pipeline: Pipeline<'a>,
    client: ReplicationClient,
    observer: Observer,
    changes: RowChanges,
    /// The transaction that is currently being received.
    open: Option<Transaction>,
    waiting: Transactions,
    /// The LSN up to which everything has been received.
    received: Option<Lsn>,
    retry_interval: Duration,
    /// `None` without `loads.maxAge`.
    marks: Option<Marks>,
    checks: Checks<'a>,
}

struct Checks<'a> {
    /// The catalog for which the cached values are valid.
    catalog: &'a mut Catalog,
    next: Instant,
    next_publishing: Instant,
    /// The end of the WAL at some time. Reaching it proves that the stream has all changes from before that time.
    target: Option<(Lsn, Instant)>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        pipeline: Pipeline<'a>,
        client: ReplicationClient,
        observer: Observer,
        catalog: &'a mut Catalog,
    ) -> Self {
        let now = Instant::now();
        Self {
            pipeline,
            marks: pipeline.settings.marks.then(|| Marks::new(now)),
            client,
            observer,
            changes: RowChanges::new(catalog.streamed()),
            open: None,
            waiting: Transactions::default(),
            received: None,
            retry_interval: RETRY_INTERVAL,
            checks: Checks { catalog, next: now, next_publishing: now + PUBLISH_INTERVAL, target: None },
        }
    }

    /// Returns the next event. Whenever the stream is idle, first invalidates the keys received so far.
    pub(crate) async fn next(&mut self) -> Result<Event> {
        loop {
            if !self.waiting.is_full()
                && Instant::now() < self.checks.next
                && let Some(event) = self.next_at_once().await
            {
                return Ok(event);
            }
            self.end_values().await?;
            if self.waiting.is_full() {
                sleep(self.retry_interval).await;
                continue;
            }
            let longest = if self.waiting.is_empty() { CHECK_INTERVAL } else { self.retry_interval };
            let next_mark = self.marks.as_ref().and_then(Marks::due_at);
            let deadline = next_mark.into_iter().fold(self.checks.next.min(Instant::now() + longest), Instant::min);
            if let Ok(event) = timeout_at(deadline, self.client.recv()).await {
                return Ok(event);
            }
        }
    }

    /// Returns an event that is already buffered, without waiting.
    async fn next_at_once(&mut self) -> Option<Event> {
        for _ in 0..2 {
            // Once the stream has ended, its final result must be awaited.
            if !self.client.is_running() {
                return None;
            }
            if let Some(event) = self.client.recv().now_or_never() {
                return Some(event);
            }
            // Let the client's socket task run.
            yield_now().await;
        }
        None
    }

    /// Processes an event. Returns whether a batch is full, and should be flushed before reading on.
    pub(crate) fn receive(&mut self, event: ReplicationEvent) -> Result<bool> {
        match event {
            ReplicationEvent::Begin { xid, final_lsn, commit_time_micros } => {
                let ended = Ended::default();
                self.open = Some(Transaction { id: xid, commit: final_lsn, committed_at: commit_time_micros, ended });
            }
            ReplicationEvent::XLogData { data, .. } => {
                let open = self.open.as_mut().context("PostgreSQL sent a change without its transaction")?;
                self.pipeline.progress.changes.inc_by(self.changes.receive(data, &mut open.ended)?);
                if open.ended.bytes() >= BATCH_BYTES {
                    self.waiting.add(open.take_part());
                    return Ok(true);
                }
            }
            ReplicationEvent::Commit { end_lsn, .. } => {
                if let Some(transaction) = self.open.take() {
                    self.waiting.add(transaction);
                }
                self.received = Some(end_lsn);
                return Ok(self.waiting.has_batch());
            }
            // Only other tables have changed, so just advance the position.
            ReplicationEvent::KeepAlive { wal_end, .. } if self.open.is_none() => self.received = Some(wal_end),
            _ => {}
        }
        Ok(false)
    }

    /// Invalidates the keys of visible transactions, and acknowledges to PostgreSQL only what the nodes have received.
    pub(crate) async fn end_values(&mut self) -> Result<()> {
        let Pipeline { nodes, confirmations, progress, .. } = self.pipeline;
        // Take the marks first, so that the catalog and the snapshot have everything that was visible at their
        // readings.
        let marked = self.marks.as_mut().zip(self.received).and_then(|(marks, received)| marks.take_arrived(received));
        let is_check_due = marked.is_some() || self.checks.next <= Instant::now();
        if is_check_due || !self.waiting.is_empty() {
            let snapshot = self.observer.observe().await?;
            self.retry_interval = LONGEST_RETRY_INTERVAL.min(self.retry_interval * 2);
            while let Some(batch) = self.waiting.next_batch(&snapshot) {
                let ended = batch.ended;
                progress.keys.inc_by((ended.keys.len() + ended.prefixes.len() + ended.tags.len()) as u64);
                nodes.invalidate(ended).await?;
                progress.committed(batch.committed_at);
                self.retry_interval = RETRY_INTERVAL;
            }
            if let Some(done) = self.waiting.first_untold().or(self.received) {
                confirmations.position.lock().advance(done);
            }
            // Acknowledge only here, where the observer has just found that the stream is no synchronous standby.
            if let Some(saved) = confirmations.position.lock().saved() {
                self.client.update_applied_lsn(saved);
            }
        }
        if is_check_due {
            self.check().await?;
        }
        if let Some(readings) = marked {
            confirmations.confirm(readings);
        }
        let now = Instant::now();
        if let Some(marks) = self.marks.as_mut().filter(|marks| marks.due_at().is_some_and(|due| due <= now)) {
            let readings = confirmations.readings();
            marks.add(self.observer.commit_mark().await?, readings, now);
        }
        Ok(())
    }

    /// Compares the catalog with its last reading, and the stream's position with the WAL.
    async fn check(&mut self) -> Result<()> {
        let Pipeline { settings, nodes, confirmations, .. } = self.pipeline;
        let checks = &mut self.checks;
        let now = Instant::now();
        let catalog = self.observer.catalog(settings).await?;
        ensure!(catalog.differs_only_in_files(checks.catalog), TablesChanged);
        nodes.invalidate(all_keys(catalog.changed_since(checks.catalog))).await?;
        *checks.catalog = catalog;
        if checks.next_publishing <= now {
            self.observer.publish(settings, checks.catalog).await?;
            checks.next_publishing = now + PUBLISH_INTERVAL;
        }
        if let Some((_, at)) = checks.target.take_if(|(end, _)| Some(*end) <= self.received) {
            confirmations.freshness.lock().record_current(at);
        }
        confirmations.record_connected();
        if checks.target.is_none() {
            checks.target = Some((self.observer.end_of_wal().await?, now));
        }
        checks.next = Instant::now() + CHECK_INTERVAL;
        Ok(())
    }
}
