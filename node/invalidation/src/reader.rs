//! Reads the change stream, and invalidates each change's keys as soon as it is visible to other sessions (rule R6,
//! visible changes).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::FutureExt;
use mizuya_wire::{Reason, admin::Problem, invalidation::Settings};
use pgwire_replication::{Lsn, ReplicationClient, client::ReplicationEvent};
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout_at},
};

use super::{
    confirmations::Confirmations,
    http::ReaderProgress,
    loaded_tables::TableChecks,
    marks::Marks,
    nodes::Nodes,
    row_changes::{Ended, RowChanges},
    transactions::{BATCH_BYTES, Transaction, Transactions},
    visibility::{Commits, Observer},
};

/// Bounds of the backoff between visibility checks, which grows while no transaction becomes visible.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
const LONGEST_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the second session is kept alive and problems are reported again. Nodes keep a problem for only a
/// minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Interval between checks of the loaded tables. The stream does not report `ALTER TABLE`.
const TABLES_INTERVAL: Duration = Duration::from_secs(5);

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

/// Ends the stream, because a loaded table was replaced, altered or repaired.
#[derive(Debug, thiserror::Error)]
#[error("the tables of spec.loads have changed")]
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
    /// When the visibility snapshot was last queried.
    looked: Option<Instant>,
    /// When `CommitsWaitForCache` was last reported.
    reported: Option<Instant>,
    loads: LoadsWatch,
}

struct LoadsWatch {
    /// `None` without `loads.maxAge`.
    marks: Option<Marks>,
    /// The table checks from the start of the stream.
    verdicts: TableChecks,
    next_check: Instant,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        pipeline: Pipeline<'a>,
        client: ReplicationClient,
        observer: Observer,
        changes: RowChanges,
        verdicts: TableChecks,
    ) -> Self {
        let now = Instant::now();
        Self {
            pipeline,
            loads: LoadsWatch { marks: pipeline.settings.marks.then(|| Marks::new(now)), verdicts, next_check: now },
            client,
            observer,
            changes,
            open: None,
            waiting: Transactions::default(),
            received: None,
            retry_interval: RETRY_INTERVAL,
            looked: None,
            reported: None,
        }
    }

    /// Returns the next event. Whenever the stream is idle, first invalidates the keys received so far.
    pub(crate) async fn next(&mut self) -> Result<Event> {
        loop {
            if !self.waiting.is_full()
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
            let next_mark = self.loads.marks.as_ref().and_then(Marks::due_at);
            let deadline =
                next_mark.into_iter().fold(self.loads.next_check.min(Instant::now() + longest), Instant::min);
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
                self.open = Some(Transaction {
                    id: xid,
                    commit: final_lsn,
                    committed_at: commit_time_micros,
                    ended: Ended::default(),
                });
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
        let Pipeline { settings, nodes, confirmations, progress } = self.pipeline;
        // Take the marks before the snapshot, so that the snapshot sees everything that was visible at their readings.
        let marked =
            self.loads.marks.as_mut().zip(self.received).and_then(|(marks, received)| marks.take_arrived(received));
        if marked.is_some() || !self.waiting.is_empty() || is_due(self.looked) {
            let view = self.observer.observe().await?;
            self.looked = Some(Instant::now());
            self.retry_interval = LONGEST_RETRY_INTERVAL.min(self.retry_interval * 2);
            while let Some(batch) = self.waiting.next_batch(&view) {
                let ended = batch.ended;
                progress.keys.inc_by((ended.keys.len() + ended.prefixes.len() + ended.tags.len()) as u64);
                nodes.invalidate(ended).await?;
                progress.committed(batch.committed_at);
                self.retry_interval = RETRY_INTERVAL;
            }
            // If the stream counts as a synchronous standby, a commit is acknowledged before it is visible, and its
            // keys are invalidated again afterwards. A restart would lose that second invalidation, so no age is
            // confirmed in this case.
            if let Some(readings) = marked.filter(|_| view.commits == Commits::AreIndependent) {
                confirmations.confirm(readings);
            }
            if view.commits == Commits::WaitForStream && is_due(self.reported) {
                nodes.report(commits_wait(settings)).await;
                self.reported = Some(Instant::now());
            }
        }
        if let Some(done) = self.waiting.first_untold().or(self.received) {
            self.client.update_applied_lsn(done);
        }
        self.watch_loads().await
    }

    /// Checks the loaded tables and commits a mark, if either is due.
    async fn watch_loads(&mut self) -> Result<()> {
        let now = Instant::now();
        if self.loads.next_check <= now {
            ensure!(
                self.observer.check_loaded_tables(self.pipeline.settings).await? == self.loads.verdicts,
                TablesChanged
            );
            self.loads.next_check = Instant::now() + TABLES_INTERVAL;
        }
        if let Some(marks) = self.loads.marks.as_mut().filter(|marks| marks.due_at().is_some_and(|due| due <= now)) {
            let readings = self.pipeline.confirmations.readings();
            marks.add(self.observer.commit_mark().await?, readings, now);
        }
        Ok(())
    }
}

fn is_due(last: Option<Instant>) -> bool {
    last.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL)
}

fn commits_wait(settings: &Settings) -> Problem {
    const MESSAGE: &str = "PostgreSQL treats this cache as a synchronous standby, so each commit waits for it, up to a \
                           second; name the standbys: ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (NAME)'; \
                           SELECT pg_reload_conf()";
    Problem::new(Reason::CommitsWaitForCache, &settings.slot, MESSAGE)
}
