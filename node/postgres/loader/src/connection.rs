//! A read-only session with PostgreSQL.
//!
//! The connection keeps no session state and uses only unnamed statements, so that a pooler such as `PgBouncer` can be
//! in between (rule G2, connections).

use std::{error::Error as _, pin::pin, time::Duration};

use futures::{TryStreamExt, future::join3};
use mizuya_limits::Reservation;
use mizuya_postgres::{Database, Login};
use mizuya_settings::{invalidation::quoted_table, loads::Rows};
use tokio::{task::AbortHandle, time::Instant};
use tokio_postgres::{
    Client, Config, NoTls, Row,
    config::SslMode,
    error::SqlState,
    types::{ToSql, Type},
};

use crate::statement::{DESCRIBE, Description, Statement};

/// The server cancels a query after this time, so that queries of closed connections don't pile up there.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How the sessions appear in `pg_stat_activity`.
const APPLICATION_NAME: &str = "mizuya-loads";

/// A failed query. Its message is for the status and the log, never for clients.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Connect(#[from] mizuya_postgres::Error),
    #[error("PostgreSQL: {}", explained(.0))]
    Postgres(#[from] tokio_postgres::Error),
    #[error("{0}")]
    Secret(String),
    #[error("{0}")]
    Table(String),
    #[error(
        "the server is a standby, which may lack changes that were already invalidated; name the primary in the Secret's 'uri'"
    )]
    Standby,
    #[error(
        "the reader's Secret leads to another database than the one whose changes are streamed; name the same \
         primary and database in both Secrets"
    )]
    OtherDatabase,
    #[error("PostgreSQL does not answer")]
    Timeout,
    #[error("the table is locked; find the session that holds the lock in pg_locks")]
    Locked,
    #[error("a row or a name is not valid UTF-8")]
    Encoding,
}

fn explained(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) if *error.code() == SqlState::INSUFFICIENT_PRIVILEGE => {
            format!("{}; GRANT SELECT on the table to the user of the Secret's 'uri'", error.message())
        }
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

pub(crate) struct Connection {
    client: Client,
    driver: AbortHandle,
    /// `None` from the start of a transaction until its clean end.
    idle_since: Option<Instant>,
}

impl Drop for Connection {
    // An idle connection's driver shuts down gracefully. Any other driver might wait for replies forever, so abort it.
    fn drop(&mut self) {
        if self.idle_since.is_none() {
            self.driver.abort();
        }
    }
}

impl Connection {
    /// Opens a session. `counted` is held until the socket is closed.
    pub(crate) async fn open(database: &Database, counted: Reservation) -> Result<Self, QueryError> {
        let Login { user, password, name } = &database.login;
        let mut config = Config::new();
        // The stream has negotiated TLS already.
        config.user(user).password(password).dbname(name).application_name(APPLICATION_NAME).ssl_mode(SslMode::Disable);
        let (client, driver) = config.connect_raw(database.open().await?, NoTls).await?;
        let driver = tokio::spawn(async move {
            let _counted = counted;
            if let Err(error) = driver.await {
                tracing::debug!(error = explained(&error), "a database connection for loads failed");
            }
        });
        Ok(Self { client, driver: driver.abort_handle(), idle_since: Some(Instant::now()) })
    }

    /// Whether the connection is open and its last transaction has ended cleanly within `max_idle`.
    pub(crate) fn is_reusable(&self, max_idle: Duration) -> bool {
        !self.client.is_closed() && self.idle_since.is_some_and(|since| since.elapsed() < max_idle)
    }

    /// Checks the table, and builds its query.
    pub(crate) async fn describe(&mut self, rows: &Rows) -> Result<Statement, QueryError> {
        let name = quoted_table(&rows.table);
        let mut description = None;
        let read = |row: Row| {
            description = Some(Description {
                name: row.try_get(0)?,
                is_logged_table: row.try_get(1)?,
                has_row_security: row.try_get(2)?,
                has_child_tables: row.try_get(3)?,
                key_type: row.try_get(4)?,
                is_key_unique: row.try_get(5)?,
                is_utf8: row.try_get(6)?,
            });
            Ok(())
        };
        self.transaction(DESCRIBE, &[(&name, Type::TEXT), (&rows.key.column(), Type::TEXT)], None, read).await?;
        let missing = || format!("there is no table {}; write it with its schema, such as public.users", rows.table);
        description.ok_or_else(missing).and_then(|table| Statement::new(rows, &table)).map_err(QueryError::Table)
    }

    /// Calls `take` with the key value and the JSON of each row as it arrives. The JSON is `None` if it has more than
    /// `max_bytes`. Returns the database's identity.
    pub(crate) async fn query(
        &mut self,
        statement: &Statement,
        values: &[&str],
        max_bytes: usize,
        lock_timeout: Option<Duration>,
        mut take: impl FnMut(&str, Option<&str>) + Send,
    ) -> Result<String, QueryError> {
        let mut identity = String::new();
        let read = |row: Row| {
            // Rule G8, token before query.
            if row.try_get(0)? {
                return Err(QueryError::Standby);
            }
            if identity.is_empty() {
                identity = row.try_get(3)?;
            }
            if let Some(value) = row.try_get(1)? {
                take(value, row.try_get(2)?);
            }
            Ok(())
        };
        let max_bytes = max_bytes as i64;
        let parameters: [(&(dyn ToSql + Sync), Type); 2] = [(&values, Type::TEXT_ARRAY), (&max_bytes, Type::INT8)];
        self.transaction(&statement.sql, &parameters, lock_timeout, read).await?;
        Ok(identity)
    }

    /// Runs one query in a transaction of its own. The three parts are pipelined, and take one round trip.
    async fn transaction(
        &mut self,
        sql: &str,
        parameters: &[(&(dyn ToSql + Sync), Type)],
        lock_timeout: Option<Duration>,
        mut read: impl FnMut(Row) -> Result<(), QueryError> + Send,
    ) -> Result<(), QueryError> {
        self.idle_since = None;
        // With `row_security = off`, a policy that was added later fails the query instead of hiding rows.
        let begin = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY; SET LOCAL statement_timeout = {}; \
             SET LOCAL lock_timeout = {}; SET LOCAL row_security = off",
            QUERY_TIMEOUT.as_millis(),
            lock_timeout.map_or_else(|| "DEFAULT".to_owned(), |timeout| timeout.as_millis().to_string())
        );
        let client = &self.client;
        let query = async {
            let mut rows = pin!(client.query_typed_raw(sql, parameters.to_vec()).await?);
            while let Some(row) = rows.try_next().await? {
                read(row)?;
            }
            Ok::<_, QueryError>(())
        };
        let (begun, result, ended) = join3(client.batch_execute(&begin), query, client.batch_execute("COMMIT")).await;
        begun?;
        let result = match result {
            // `COMMIT` has rolled the transaction back, so the connection stays usable.
            Err(QueryError::Postgres(error)) => match error.code() {
                Some(&SqlState::LOCK_NOT_AVAILABLE) => Err(QueryError::Locked),
                Some(&SqlState::CHARACTER_NOT_IN_REPERTOIRE | &SqlState::UNTRANSLATABLE_CHARACTER) => {
                    Err(QueryError::Encoding)
                }
                _ => return Err(error.into()),
            },
            Err(error) => return Err(error),
            Ok(()) => Ok(()),
        };
        ended?;
        self.idle_since = Some(Instant::now());
        result
    }
}
