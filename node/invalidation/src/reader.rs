//! Reads the change stream, and tells the nodes what has changed as soon as everybody can see it (rule R6, visible
//! changes).

use std::time::Duration;

use anyhow::{Context, Result};
use futures::FutureExt;
use mizuya_wire::{Reason, admin::Problem, invalidation::Settings};
use pgwire_replication::{Lsn, ReplicationClient, client::ReplicationEvent};
use tokio::{
    task::yield_now,
    time::{Instant, sleep, timeout},
};

use super::{
    http::Progress,
    nodes::Nodes,
    row_changes::{Ended, RowChanges},
    transactions::{BATCH_BYTES, Transaction, Transactions},
    visibility::{Commits, Observer},
};

/// Between two looks at transactions that nobody sees yet. The time grows while none becomes visible.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
const LONGEST_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The second session is used at least so often, and a problem is reported again, because the status has it for a minute only.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// What the stream says next, or how it has ended.
pub(crate) type Event = pgwire_replication::Result<Option<ReplicationEvent>>;

pub(crate) struct Reader {
    client: ReplicationClient,
    observer: Observer,
    changes: RowChanges,
    /// The transaction that is arriving.
    open: Option<Transaction>,
    waiting: Transactions,
    /// Up to here everything has arrived.
    received: Option<Lsn>,
    retry_interval: Duration,
    looked: Option<Instant>,
    reported: Option<Instant>,
}

impl Reader {
    pub(crate) fn new(client: ReplicationClient, observer: Observer, changes: RowChanges) -> Self {
        Self {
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

    /// The next event. What has arrived before is told to the nodes while nothing more comes.
    pub(crate) async fn next(&mut self, nodes: &Nodes, progress: &Progress, settings: &Settings) -> Result<Event> {
        loop {
            if !self.waiting.is_full()
                && let Some(event) = self.next_at_once().await
            {
                return Ok(event);
            }
            self.end_values(nodes, progress, settings).await?;
            if self.waiting.is_full() {
                sleep(self.retry_interval).await;
                continue;
            }
            let longest = if self.waiting.is_empty() { CHECK_INTERVAL } else { self.retry_interval };
            if let Ok(event) = timeout(longest, self.client.recv()).await {
                return Ok(event);
            }
        }
    }

    /// An event that has arrived already.
    async fn next_at_once(&mut self) -> Option<Event> {
        for _ in 0..2 {
            // When the stream has ended, the reason must be awaited.
            if !self.client.is_running() {
                return None;
            }
            if let Some(event) = self.client.recv().now_or_never() {
                return Some(event);
            }
            // The client reads from its socket in a task of its own.
            yield_now().await;
        }
        None
    }

    /// Returns whether there is so much that the nodes should be told before more is read.
    pub(crate) fn receive(&mut self, event: ReplicationEvent, progress: &Progress) -> Result<bool> {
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
                progress.changes.inc_by(self.changes.receive(data, &mut open.ended)?);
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
            // Other tables have changed.
            ReplicationEvent::KeepAlive { wal_end, .. } if self.open.is_none() => self.received = Some(wal_end),
            _ => {}
        }
        Ok(false)
    }

    /// Tells the nodes what is visible. Only what they know of is confirmed to PostgreSQL.
    pub(crate) async fn end_values(&mut self, nodes: &Nodes, progress: &Progress, settings: &Settings) -> Result<()> {
        if !self.waiting.is_empty() || is_due(self.looked) {
            let view = self.observer.look().await?;
            self.looked = Some(Instant::now());
            self.retry_interval = LONGEST_RETRY_INTERVAL.min(self.retry_interval * 2);
            while let Some(batch) = self.waiting.next_batch(&view) {
                let ended = batch.ended;
                progress.keys.inc_by((ended.keys.len() + ended.prefixes.len() + ended.tags.len()) as u64);
                nodes.invalidate(ended).await?;
                progress.committed(batch.committed_at);
                self.retry_interval = RETRY_INTERVAL;
            }
            if view.commits == Commits::WaitForStream && is_due(self.reported) {
                nodes.report(commits_wait(settings)).await;
                self.reported = Some(Instant::now());
            }
        }
        if let Some(done) = self.waiting.first_untold().or(self.received) {
            self.client.update_applied_lsn(done);
        }
        Ok(())
    }
}

fn is_due(last: Option<Instant>) -> bool {
    last.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL)
}

fn commits_wait(settings: &Settings) -> Problem {
    const MESSAGE: &str = "PostgreSQL takes this cache for a synchronous standby, so each commit waits for it, up to a second; name the \
                           standbys: ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (NAME)'; SELECT pg_reload_conf()";
    Problem::new(Reason::CommitsWaitForCache, &settings.slot, MESSAGE)
}
