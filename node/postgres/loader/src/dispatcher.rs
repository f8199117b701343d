//! Starts a batch whenever keys are waiting and the node's share of connections allows it (rule G2, connections;
//! rule G3, batches).
//!
//! Each table has a circuit breaker: after a failed query its keys fail fast, and one probe per second detects when the
//! database is back (rule G10, nil and failures).
//!
//! The keys of a locked table wait in their queue instead of in PostgreSQL, so that other tables get the connections.

use std::{sync::Arc, time::Duration};

use mizuya_settings::{Loads, loads::Rows};
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, sleep_until},
};

use crate::{
    batch::{Batch, Finished},
    connection::{Connection, QUERY_TIMEOUT, QueryError},
    database_secret::{self, Secret},
    errors,
    queue::{KeyQueue, PendingKey},
    shared::Shared,
    statement::Statement,
    statistics::Failure,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a query may occupy a connection while it waits for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_millis(20);
const LOCKED_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A table is checked again after this time, because `ALTER TABLE` is not in the change stream.
const STATEMENT_LIFETIME: Duration = Duration::from_mins(1);
const SECRET_INTERVAL: Duration = Duration::from_secs(1);
const MAX_IDLE: Duration = Duration::from_secs(30);
/// Connections above a reduced share are closed within this time.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(100);

/// One entry of `loads.rows`.
struct TableLoads {
    rows: Arc<Rows>,
    queue: KeyQueue,
    /// The table's statement, and when it expires.
    statement: Option<(Arc<Statement>, Instant)>,
    /// The error of the last query, if it failed.
    failure: Option<String>,
    next_probe: Option<Instant>,
    locked_since: Option<Instant>,
}

impl TableLoads {
    fn next_batch(&self) -> Option<Instant> {
        self.queue.next_due().filter(|_| self.locked_since.is_none())
    }
}

struct Dispatcher {
    shared: Arc<Shared>,
    settings: Loads,
    secret: Secret,
    next_secret_read: Instant,
    /// The last database that the Secret named.
    location: Option<String>,
    tables: Vec<TableLoads>,
    /// The running batches, each with at most one connection.
    batches: JoinSet<Finished>,
    /// A stack of idle connections, so that surplus connections stay unused for long enough to be closed.
    idle: Vec<Connection>,
}

/// Runs the dispatcher. Never returns.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut settings = shared.settings.subscribe();
    settings.mark_changed();
    let mut dispatcher = Dispatcher {
        shared: shared.clone(),
        settings: Loads::default(),
        secret: Err("the Secret has not been read yet".to_owned()),
        next_secret_read: Instant::now(),
        location: None,
        tables: Vec::new(),
        batches: JoinSet::new(),
        idle: Vec::new(),
    };
    loop {
        let wake = dispatcher.next_wake();
        tokio::select! {
            // Apply new settings before the keys that depend on them.
            biased;
            _ = settings.changed() => dispatcher.configure(settings.borrow_and_update().clone().unwrap_or_default()),
            Some(finished) = dispatcher.batches.join_next() => dispatcher.finish(finished),
            () = shared.has_arrivals.notified() => {}
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
        }
        dispatcher.follow_secret();
        let arrivals = std::mem::take(&mut *shared.arrivals.lock());
        dispatcher.enqueue(arrivals);
        dispatcher.dispatch();
    }
}

impl Dispatcher {
    /// Returns this node's share of the connections: 1 until the node has joined its cluster.
    fn limit(&self) -> usize {
        match self.shared.cache.host.members() {
            0 => 1,
            members => self.settings.connections_per_node(members),
        }
    }

    fn next_wake(&self) -> Option<Instant> {
        let housekeeping = (!self.tables.is_empty()).then(|| Instant::now() + HOUSEKEEPING_INTERVAL);
        let has_capacity = self.batches.len() < self.limit();
        let due = self.tables.iter().filter(|_| has_capacity).filter_map(TableLoads::next_batch);
        due.chain(housekeeping).min()
    }

    fn configure(&mut self, settings: Loads) {
        let mut former = std::mem::take(&mut self.tables);
        let table = |rows: &Rows| match former.iter().position(|table| *table.rows == *rows) {
            Some(at) => former.swap_remove(at),
            None => TableLoads {
                rows: Arc::new(rows.clone()),
                queue: KeyQueue::default(),
                statement: None,
                failure: None,
                locked_since: None,
                // Probe now, so that a wrong setting shows in the status before a client needs the table.
                next_probe: Some(Instant::now()),
            },
        };
        self.tables = settings.rows.iter().map(table).collect();
        self.next_secret_read = Instant::now();
        self.settings = settings;
        self.enqueue(former.iter_mut().flat_map(|table| table.queue.take_all()).collect());
        self.publish_failures();
    }

    /// Replaces the connections if the Secret has changed, and the cached rows too if it names another database.
    /// Also notices that the change stream reads another database.
    fn follow_secret(&mut self) {
        let now = Instant::now();
        if self.tables.is_empty() || now < self.next_secret_read {
            return;
        }
        self.next_secret_read = now + SECRET_INTERVAL;
        if self.shared.same_database.lock().differs(now) {
            // Either the server has restarted since the last query, or cached rows are from the wrong database.
            for table in self.tables.iter_mut().filter(|table| table.failure.is_none()) {
                table.next_probe.get_or_insert(now);
            }
        }
        let secret = database_secret::read(&self.settings.database_dir);
        if secret == self.secret {
            return;
        }
        self.secret = secret;
        self.idle.clear();
        for table in &mut self.tables {
            table.statement = None;
            table.next_probe = Some(now);
        }
        if let Ok(database) = &self.secret
            && self.location.replace(database.location()).is_some_and(|former| former != database.location())
        {
            tracing::info!(
                database = database.location(),
                "loading from another database; invalidating all loaded keys"
            );
            self.shared.has_former_rows.notify_one();
        }
    }

    fn enqueue(&mut self, keys: Vec<PendingKey>) {
        let now = Instant::now();
        for pending in keys {
            match self.tables.iter_mut().find(|table| table.rows.key.value_in(&pending.key).is_some()) {
                Some(table) if table.failure.is_none() => table.queue.push(pending, now),
                Some(_) => pending.resolve(&Err(errors::query_failed())),
                None => pending.resolve(&Err(errors::not_configured())),
            }
        }
    }

    fn dispatch(&mut self) {
        let now = Instant::now();
        let limit = self.limit();
        self.idle.retain(|connection| connection.is_reusable(MAX_IDLE) && !self.tables.is_empty());
        let surplus = (self.batches.len() + self.idle.len()).saturating_sub(limit);
        self.idle.drain(..surplus.min(self.idle.len()));
        if self.shared.cache.host.members() == 0 {
            // Delay the probes until this node has joined, when the other nodes reduce their share of the connections.
            for at in self.tables.iter_mut().filter_map(|table| table.next_probe.as_mut()) {
                *at = now + PROBE_INTERVAL;
            }
        }
        while self.batches.len() < limit {
            let due = |table: &TableLoads| table.next_batch().into_iter().chain(table.next_probe).min();
            let oldest = self.tables.iter().enumerate().filter_map(|(at, table)| Some((due(table)?, at))).min();
            let Some((_, at)) = oldest.filter(|(due, _)| *due <= now) else { break };
            if self.tables[at].next_probe.take_if(|due| *due <= now).is_some() {
                let batch = self.batch_for(at, now);
                self.batches.spawn(batch.probe());
                continue;
            }
            let keys = self.tables[at].queue.take_batch(now);
            if !keys.is_empty() {
                let batch = self.batch_for(at, now);
                self.batches.spawn(batch.run(keys));
            }
        }
    }

    fn batch_for(&mut self, table: usize, now: Instant) -> Batch {
        let lock_timeout = (self.tables.len() > 1).then_some(LOCK_TIMEOUT);
        let table = &mut self.tables[table];
        table.statement.take_if(|(_, until)| *until <= now);
        Batch {
            shared: self.shared.clone(),
            secret: self.secret.clone(),
            rows: table.rows.clone(),
            statement: table.statement.as_ref().map(|(statement, _)| statement.clone()),
            connection: self.idle.pop(),
            lock_timeout,
        }
    }

    fn finish(&mut self, finished: Result<Finished, JoinError>) {
        let Finished { batch, retries, query } = match finished {
            Ok(finished) => finished,
            Err(error) => return tracing::error!(%error, "a batch of loads has failed"),
        };
        self.enqueue(retries);
        if batch.secret != self.secret {
            // The batch may have taken its tokens after the invalidation that followed the switch.
            if batch.secret.is_ok_and(|database| Some(database.location()) != self.location) {
                self.shared.has_former_rows.notify_one();
            }
            return;
        }
        self.idle.extend(batch.connection);
        if matches!(query, Some(Err(QueryError::Timeout | QueryError::Standby | QueryError::OtherDatabase))) {
            // After a database failover, the other connections point to the wrong server too.
            self.idle.clear();
        }
        let table = self.tables.iter_mut().find(|table| Arc::ptr_eq(&table.rows, &batch.rows));
        let (Some(table), Some(query)) = (table, query) else { return };
        let now = Instant::now();
        table.locked_since = matches!(query, Err(QueryError::Locked)).then(|| table.locked_since.unwrap_or(now));
        if table.locked_since.is_some_and(|since| now < since + QUERY_TIMEOUT) {
            table.next_probe = Some(now + LOCKED_PROBE_INTERVAL);
            return;
        }
        let had_failed = table.failure.is_some();
        let is_other_database = matches!(query, Err(QueryError::OtherDatabase));
        let failure = query.err().map(|error| error.to_string());
        if is_other_database && failure != table.failure {
            self.shared.has_former_rows.notify_one();
        }
        table.failure = failure;
        if table.failure.is_some() {
            self.shared.counters.totals.lock().failed_queries += 1;
            table.statement = None;
            table.next_probe = Some(now + PROBE_INTERVAL);
            table.queue.take_all().into_iter().for_each(|pending| pending.resolve(&Err(errors::query_failed())));
        } else {
            if table.statement.is_none() {
                table.statement = batch.statement.map(|statement| (statement, now + STATEMENT_LIFETIME));
            }
            table.next_probe = None;
        }
        if had_failed || table.failure.is_some() {
            self.publish_failures();
        }
    }

    fn publish_failures(&self) {
        let failure = |table: &TableLoads| {
            Some(Failure { template: table.rows.key.to_string(), message: table.failure.clone()? })
        };
        self.shared.counters.totals.lock().failures = self.tables.iter().filter_map(failure).collect();
    }
}
