//! Loads some keys of one table: tokens first, then one query, then the fills (rule G3, batches; rule G8, token before
//! query).

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{join, join_all};
use mizuya_settings::{loads::Rows, memory::VALUE};
use mizuya_store::{
    commands::loaded::{LoaderReply, LoaderStep},
    resp::Reply,
};
use mizuya_wire::fill::LeaseCommand;
use tokio::time::{Instant, timeout};

use crate::{
    connection::{Connection, QUERY_TIMEOUT, QueryError},
    database_secret::Secret,
    errors,
    queue::{LoadOutcome, PendingKey},
    shared::Shared,
    statement::Statement,
    warm,
};

/// Timeout for connecting and querying together. Longer than the server's statement timeout, whose error is more
/// specific.
const TIMEOUT: Duration = QUERY_TIMEOUT.saturating_add(Duration::from_millis(500));
/// Duration of the fill leases. Longer than a query, but short enough that another node takes over from a dead one
/// before callers give up.
const LEASE: Duration = Duration::from_secs(4);

/// One query for a table. The dispatcher lends it a connection and a statement, and reuses both afterwards.
pub(crate) struct Batch {
    pub(crate) shared: Arc<Shared>,
    pub(crate) secret: Secret,
    pub(crate) rows: Arc<Rows>,
    /// `None` if the table must be checked first.
    pub(crate) statement: Option<Arc<Statement>>,
    /// `None` until a key needs a query.
    pub(crate) connection: Option<Connection>,
    /// `None` if no other table needs the connection.
    pub(crate) lock_timeout: Option<Duration>,
}

pub(crate) struct Finished {
    pub(crate) batch: Batch,
    /// Keys whose leases another caller holds, or whose table is locked.
    pub(crate) retries: Vec<PendingKey>,
    /// `None` if no key needed a query.
    pub(crate) query: Option<Result<(), QueryError>>,
}

/// A key that this batch queries.
struct Claimed {
    pending: PendingKey,
    token: Option<Bytes>,
}

/// The rows of a query by key value. An error affects only its own row.
type Found = HashMap<Vec<u8>, Result<Bytes, Reply>>;

impl Batch {
    /// Checks the server, the table and the user's privileges with a query for no keys.
    pub(crate) async fn probe(mut self) -> Finished {
        self.statement = None;
        let query = Some(self.query(&[]).await.map(drop));
        Finished { batch: self, retries: Vec::new(), query }
    }

    pub(crate) async fn run(mut self, keys: Vec<PendingKey>) -> Finished {
        let shared = self.shared.clone();
        let step = |pending: &PendingKey| {
            if pending.is_only_compared() { LoaderStep::Compare(LEASE) } else { LoaderStep::Claim(LEASE) }
        };
        let replies = join_all(keys.iter().map(|pending| shared.cache.step(&pending.key, step(pending)))).await;
        let mut claimed = Vec::new();
        let mut large = Vec::new();
        let mut retries = Vec::new();
        for (pending, reply) in keys.into_iter().zip(replies) {
            match reply {
                Ok(LoaderReply::Query(token)) => claimed.push(Claimed { pending, token }),
                Ok(LoaderReply::Large) if pending.is_read() => large.push(pending),
                Ok(LoaderReply::Large) => pending.resolve(&Ok(Some(Bytes::new()))),
                reply => retries.extend(resolve_from_cache(&shared, pending, reply)),
            }
        }
        let read_large = async {
            for pending in large {
                let reply = shared.cache.peek(&pending.key).await;
                retries.extend(resolve_from_cache(&shared, pending, reply));
            }
        };
        let mut locked = Vec::new();
        let (query, ()) = join(self.load(claimed, &mut locked), read_large).await;
        retries.append(&mut locked);
        Finished { batch: self, retries, query }
    }

    /// Queries and fills the keys, or moves them to `locked` if the table is locked.
    async fn load(&mut self, claimed: Vec<Claimed>, locked: &mut Vec<PendingKey>) -> Option<Result<(), QueryError>> {
        if claimed.is_empty() {
            return None;
        }
        let rows = self.rows.clone();
        let values: Vec<&[u8]> = claimed.iter().filter_map(|claimed| rows.key.value_in(&claimed.pending.key)).collect();
        // Skip the query if no value is valid for the key column, because no row can match.
        let is_invalid = |statement: &Arc<Statement>| values.iter().all(|value| statement.parameter(value).is_none());
        let result =
            if self.statement.as_ref().is_some_and(is_invalid) { None } else { Some(self.query(&values).await) };
        if matches!(result, Some(Err(QueryError::Locked))) {
            let releases = claimed.iter().filter_map(|Claimed { pending, token }| {
                Some(self.shared.cache.use_lease(&pending.key, token.as_ref()?, LeaseCommand::Release))
            });
            join_all(releases).await;
            locked.extend(claimed.into_iter().map(|claimed| claimed.pending));
            return Some(Err(QueryError::Locked));
        }
        let outcome = |key: &[u8]| match &result {
            Some(Ok(found)) => rows.key.value_in(key).and_then(|value| found.get(value)).cloned().transpose(),
            Some(Err(_)) => Err(errors::query_failed()),
            None => Ok(None),
        };
        let finish = |claimed: Claimed| {
            let outcome = outcome(&claimed.pending.key);
            finish(&self.shared, claimed, outcome, rows.ttl)
        };
        join_all(claimed.into_iter().map(finish)).await;
        result.map(|result| result.map(drop))
    }

    async fn query(&mut self, values: &[&[u8]]) -> Result<Found, QueryError> {
        timeout(TIMEOUT, self.query_in_parts(values)).await.unwrap_or(Err(QueryError::Timeout))
    }

    /// One row that is not UTF-8 fails a whole query. Bisects the values, so that only this row's key fails.
    async fn query_in_parts(&mut self, values: &[&[u8]]) -> Result<Found, QueryError> {
        let mut found = Found::new();
        let mut parts = vec![values];
        while let Some(part) = parts.pop() {
            match (self.connect_and_query(part).await, part) {
                (Err(QueryError::Encoding), [value]) => drop(found.insert(value.to_vec(), Err(errors::not_utf8()))),
                (Err(QueryError::Encoding), [_, _, ..]) => parts.extend(part.chunks(part.len().div_ceil(2))),
                (rows, _) => found.extend(rows?),
            }
        }
        Ok(found)
    }

    async fn connect_and_query(&mut self, values: &[&[u8]]) -> Result<Found, QueryError> {
        let Shared { cache, counters, same_database, .. } = &*self.shared;
        let database = self.secret.clone().map_err(QueryError::Secret)?;
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&database, counters.connections.count(1)).await?,
        };
        let connection = self.connection.insert(connection);
        let statement = match self.statement.take() {
            Some(statement) => statement,
            None => Arc::new(connection.describe(&self.rows).await?),
        };
        let statement = &**self.statement.insert(statement);
        let parameters: Vec<&str> = values.iter().filter_map(|value| statement.parameter(value)).collect();
        let max_bytes = VALUE.of(cache.host.max_memory());
        let mut found = Found::new();
        let take = |value: &str, json: Option<&str>| {
            let row =
                json.map(|json| Bytes::copy_from_slice(json.as_bytes())).ok_or_else(|| errors::too_long(max_bytes));
            found.insert(value.into(), row.and_then(|row| cache.charge_row(row)));
        };
        let begun = Instant::now();
        let identity = connection.query(statement, &parameters, max_bytes, self.lock_timeout, take).await?;
        if !parameters.is_empty() {
            counters.count_query(parameters.len(), begun.elapsed());
        }
        let mut same_database = same_database.lock();
        same_database.queried = Some(identity);
        if same_database.differs(Instant::now()) { Err(QueryError::OtherDatabase) } else { Ok(found) }
    }
}

/// Answers the waiters from the cache's reply. Returns the key if it has to be retried.
fn resolve_from_cache(shared: &Shared, pending: PendingKey, reply: Result<LoaderReply, Reply>) -> Option<PendingKey> {
    let outcome = match reply {
        Ok(LoaderReply::Fresh(row)) => shared.cache.charge_row(row).map(Some),
        Ok(LoaderReply::NoRow) => Ok(None),
        Err(error) => Err(error),
        Ok(_) if pending.is_only_compared() => return None,
        Ok(_) => {
            shared.counters.totals.lock().waits += u64::from(!pending.has_waited());
            return Some(pending.backed_off());
        }
    };
    pending.resolve(&outcome);
    None
}

/// Fills the key and answers its waiters. They get the row even if the fill is rejected, because they were waiting
/// before the query was sent.
async fn finish(shared: &Shared, Claimed { pending, token }: Claimed, outcome: LoadOutcome, ttl: Duration) {
    if let Some(token) = token {
        let command = match &outcome {
            Ok(Some(row)) => LeaseCommand::Fill { value: row.clone(), ttl },
            Ok(None) => LeaseCommand::FillAbsent,
            Err(_) => LeaseCommand::Release,
        };
        let was_valid = shared.cache.use_lease(&pending.key, &token, command).await;
        if was_valid && matches!(outcome, Ok(Some(_))) && pending.is_read() {
            warm::announce(shared, &pending.key);
        }
    }
    pending.resolve(&outcome);
}
