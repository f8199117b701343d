//! Determines which transactions are visible to other sessions (rule R6, visible changes).
//!
//! PostgreSQL streams a transaction as soon as its commit is on disk. It becomes visible a moment later, or much later
//! if the commit waits for a synchronous standby. So a second session queries the current snapshot.

use std::{collections::BTreeSet, str::FromStr, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use mizuya_postgres::{DATABASE_IDENTITY, Database};
use mizuya_settings::invalidation::Settings;
use pgwire_replication::{Lsn, ReplicationClient};
use tokio::time::{Instant, sleep, timeout};

use super::{
    catalog::Catalog,
    database::{check_server, connect, flushed_wal, quoted, rows, text},
    publication,
    slots::Slots,
};

/// Timeout for queries that read nothing from disk.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout and polling interval of [`Observer::wait_for_commits`]. A transaction that runs longer is unlikely to have
/// been committing just then.
const COMMITS_TIMEOUT: Duration = Duration::from_secs(10);
const COMMITS_INTERVAL: Duration = Duration::from_millis(20);
/// Reading `pg_locks` briefly blocks PostgreSQL's lock manager.
const WRITERS_INTERVAL: Duration = Duration::from_millis(200);
/// Changes with each start of the server, with each crash recovery, which resets the statistics, and when another
/// database takes the name. Rows may have been lost then: to a restored backup, or with asynchronous commits.
const SERVER_RUN: &str = "SELECT concat_ws(' ', oid, extract(epoch FROM pg_postmaster_start_time()),
    (SELECT extract(epoch FROM stats_reset) FROM pg_stat_archiver))
    FROM pg_database WHERE datname = current_database()";
const WAL_PAGE_BYTES: u64 = 8 << 10;
/// Exceeds the size of ordinary WAL records.
const WAL_RECORD_BYTES: u64 = 1 << 20;

/// A PostgreSQL snapshot: the set of transactions that had finished at some moment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// `xmax`: no transaction from this ID upward has finished.
    next: u32,
    /// Lower IDs that were still in progress.
    running: BTreeSet<u32>,
}

impl Snapshot {
    /// Whether a transaction is visible. The stream has only the lower 32 bits of an ID, but concurrent transactions
    /// are less than 2^31 apart.
    pub(crate) fn sees(&self, transaction: u32) -> bool {
        let age = self.next.wrapping_sub(transaction) as i32;
        age > 0 && !self.running.contains(&transaction)
    }
}

impl FromStr for Snapshot {
    type Err = anyhow::Error;

    /// Parses a `pg_snapshot`, such as `10:20:10,14,15`.
    fn from_str(text: &str) -> Result<Self> {
        let number = |text: &str| Ok::<_, anyhow::Error>(text.parse::<u64>()? as u32);
        let mut parts = text.split(':').skip(1);
        let next = parts.next().context("xmax is missing").and_then(number);
        let running: Result<BTreeSet<u32>> =
            parts.next().unwrap_or_default().split(',').filter(|id| !id.is_empty()).map(number).collect();
        let unexpected = || format!("cannot parse the PostgreSQL snapshot '{text}'");
        Ok(Self { next: next.with_context(unexpected)?, running: running.with_context(unexpected)? })
    }
}

/// Ends the stream, whose acknowledgements would confirm commits that no standby has.
#[derive(Debug, thiserror::Error)]
#[error(
    "changes are not read, because PostgreSQL would count this cache as a synchronous standby; name the standbys: \
     ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (NAME)'; SELECT pg_reload_conf()"
)]
pub(crate) struct CountsAsStandby;

/// Matches the stream against `synchronous_standby_names`. `pg_stat_replication.sync_state` would need more privileges.
fn is_standby(standbys: &str, stream: &str) -> bool {
    let names =
        standbys.split_once('(').filter(|(method, _)| !method.contains('"')).map_or(standbys, |(_, names)| names);
    let is_stream = |name: &str| name == "*" || name.eq_ignore_ascii_case(stream);
    names.split(|char: char| char.is_whitespace() || ",)\"".contains(char)).any(is_stream)
}

/// A second session next to the change stream, for queries.
pub(crate) struct Observer {
    session: ReplicationClient,
    /// The stream's name in `synchronous_standby_names`.
    stream: String,
    /// The result of [`SERVER_RUN`]. The session ends with that run, so one reading suffices.
    server_run: String,
}

impl Observer {
    pub(crate) async fn connect(database: &Database, settings: &Settings) -> Result<Self> {
        let mut session = connect(database, settings, &settings.slot).await?;
        check_server(&mut session).await?;
        // The session may be idle for a long time.
        rows(&mut session, "SET idle_session_timeout = 0").await?;
        // A mark must reach the stream immediately, and must not wait for a standby.
        rows(&mut session, "SET synchronous_commit = local").await?;
        // Compiling the catalog query would take far longer than running it.
        rows(&mut session, "SET jit = off").await?;
        Catalog::prepare(&mut session, settings).await?;
        let server_run = text(&mut session, SERVER_RUN).await?;
        Ok(Self { session, stream: settings.slot.clone(), server_run })
    }

    /// Checks that both sessions have reached the same server. `stream` must not be started yet. Returns the
    /// database's identity.
    pub(crate) async fn require_same_server(&mut self, stream: &mut ReplicationClient) -> Result<String> {
        let query = format!("SELECT {DATABASE_IDENTITY}");
        let identity = text(&mut self.session, &query).await?;
        ensure!(
            identity == text(stream, &query).await?,
            "two connections have reached different servers; the address in the Secret's 'uri' must always point to \
             the primary"
        );
        Ok(identity)
    }

    pub(crate) async fn catalog(&mut self, settings: &Settings) -> Result<Catalog> {
        let catalog = timeout(QUERY_TIMEOUT, Catalog::read(&mut self.session, settings, &self.server_run)).await;
        catalog.context("timed out checking the tables")?
    }

    pub(crate) fn slots(&mut self, settings: &Settings) -> Slots<'_> {
        Slots::new(&mut self.session, settings)
    }

    pub(crate) async fn publish(&mut self, settings: &Settings, catalog: &Catalog) -> Result<()> {
        publication::reconcile(&mut self.session, settings, catalog).await
    }

    /// Returns a position that a working stream reaches without any further write.
    pub(crate) async fn end_of_wal(&mut self) -> Result<Lsn> {
        let end = timeout(QUERY_TIMEOUT, flushed_wal(&mut self.session)).await;
        let end = end.context("timed out querying the WAL position")??.as_u64();
        // A flush of whole pages may end within a record, which can't be streamed yet.
        Ok(Lsn::from_u64(if end.is_multiple_of(WAL_PAGE_BYTES) { end.saturating_sub(WAL_RECORD_BYTES) } else { end }))
    }

    /// Waits for the transactions that are writing to a table now. The stream lacks what they wrote before the table
    /// was published.
    pub(crate) async fn wait_for_writers(&mut self, table: u32) -> Result<()> {
        let writers = format!(
            "WITH RECURSIVE locks AS (TABLE pg_locks),
                tree(id) AS (SELECT {table}::oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id)
             SELECT ARRAY(SELECT transactionid FROM locks WHERE mode = 'ExclusiveLock' AND virtualtransaction IN (
                SELECT virtualtransaction FROM locks WHERE relation IN (TABLE tree) AND mode = 'RowExclusiveLock'))"
        );
        let writers = text(&mut self.session, &writers).await?;
        let running = format!("SELECT 1 FROM pg_locks WHERE transactionid = ANY ('{writers}')");
        while !rows(&mut self.session, &running).await?.is_empty() {
            sleep(WRITERS_INTERVAL).await;
        }
        Ok(())
    }

    /// Commits a mark, and returns its position in the log.
    pub(crate) async fn commit_mark(&mut self) -> Result<Lsn> {
        let query = format!("SELECT pg_logical_emit_message(true, {}, ''::text)", quoted(&self.stream));
        let position = timeout(QUERY_TIMEOUT, text(&mut self.session, &query)).await;
        let position = position
            .context("timed out committing a WAL marker")?
            .context("cannot commit a WAL marker for loads.maxAge")?;
        Lsn::parse(&position).map_err(|error| anyhow!("cannot parse the WAL marker's position '{position}': {error}"))
    }

    /// Queries the current snapshot. Fails with [`CountsAsStandby`] if the stream must not run.
    pub(crate) async fn observe(&mut self) -> Result<Snapshot> {
        const QUERY: &str = "SELECT pg_current_snapshot(), current_setting('synchronous_standby_names')";
        let found = timeout(QUERY_TIMEOUT, rows(&mut self.session, QUERY)).await;
        let row = found.context("timed out querying which transactions are visible")??.pop().unwrap_or_default();
        let value = |at: usize| row.get(at).and_then(Option::as_deref).unwrap_or_default();
        ensure!(!is_standby(value(1), &self.stream), CountsAsStandby);
        value(0).parse()
    }

    /// Waits until everything committed before this call is visible. With marks there is no timeout, because a commit
    /// that became visible later would violate `loads.maxAge`.
    pub(crate) async fn wait_for_commits(&mut self, settings: &Settings) -> Result<()> {
        // A standby can't assign transaction IDs, and streams only what is already visible there.
        let next = "SELECT CASE WHEN pg_is_in_recovery() THEN '0' ELSE pg_current_xact_id()::text END";
        let next = text(&mut self.session, next).await?;
        let have_ended = format!("SELECT pg_snapshot_xmin(pg_current_snapshot()) > '{next}'::xid8");
        let end = Instant::now() + COMMITS_TIMEOUT;
        while text(&mut self.session, &have_ended).await? != "t" && (settings.marks || Instant::now() < end) {
            sleep(COMMITS_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_sees_what_has_ended_also_when_numbers_begin_again() {
        let snapshot: Snapshot = "10:20:10,14".parse().unwrap();
        let seen: Vec<u32> = (8..23).filter(|id| snapshot.sees(*id)).collect();
        assert_eq!(seen, [8, 9, 11, 12, 13, 15, 16, 17, 18, 19]);
        // 64-bit IDs on both sides of a 32-bit wraparound: 2^33 - 2 and 2^33 + 3.
        let snapshot: Snapshot = "8589934590:8589934595:8589934590,8589934593".parse().unwrap();
        let seen = [u32::MAX - 2, u32::MAX - 1, u32::MAX, 0, 1, 2, 3, 4].map(|id| snapshot.sees(id));
        assert_eq!(seen, [true, false, true, true, false, true, false, false]);
        assert_eq!("7:7:".parse::<Snapshot>().unwrap(), Snapshot { next: 7, running: BTreeSet::new() });
        for text in ["", "7", "7:x:", "7:9:a"] {
            assert!(text.parse::<Snapshot>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_stream_is_a_standby_if_it_is_named_or_everybody_is() {
        for standbys in
            ["*", "*, \"a(b)\"", "a, *", "FIRST 1 (a, \"*\")", "ANY 2 (a,b,Mizuya_shop)", "1 (\"mizuya_shop\" )"]
        {
            assert!(is_standby(standbys, "mizuya_shop"), "{standbys}");
        }
        for standbys in ["", "a", "FIRST 1 (a, b)", "mizuya_shop_2", "ANY 1 (mizuya)"] {
            assert!(!is_standby(standbys, "mizuya_shop"), "{standbys}");
        }
        assert!(!is_standby("ANY 1 (a)", "any"));
    }
}
