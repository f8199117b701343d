//! A connection that retries, because the cache's pods may restart during a run.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use redis::{
    Client, Cmd, FromRedisValue, Pipeline, ServerError, Value, aio::MultiplexedConnection, cmd, from_redis_value,
};
use tokio::time::sleep;

use crate::{
    cache::{Cache, connection_config},
    login::ConnectionUse,
};

/// Number of attempts per pipeline: enough to outlast the replacement of a pod.
const ATTEMPTS: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);
/// Error codes of transient failures.
const UNAVAILABLE: [&str; 8] = [
    "CLUSTERQUORUM",
    "LOADFAILED",
    "LOADING",
    "OUTCOMEUNKNOWN",
    "OVERLOADED",
    "READQUORUM",
    "UNAVAILABLE",
    "WRITEQUORUM",
];

pub(super) enum Server {
    Cache(Box<Cache>),
    Redis(Box<Client>),
}

impl Server {
    async fn connect(&self) -> Result<MultiplexedConnection> {
        match self {
            Self::Cache(cache) => cache.connect(ConnectionUse::Commands).await,
            Self::Redis(client) => {
                Ok(client.get_multiplexed_async_connection_with_config(&connection_config()).await?)
            }
        }
    }
}

pub(super) struct Connection {
    server: Server,
    /// `None` after a connection failure. The next call reconnects.
    socket: Option<MultiplexedConnection>,
    /// Selected again after each reconnect.
    database: u32,
}

impl Connection {
    pub(super) async fn open(server: Server) -> Result<Self> {
        Ok(Self { socket: Some(server.connect().await?), server, database: 0 })
    }

    pub(super) async fn select(&mut self, database: u32) -> Result<()> {
        // Some proxies have no SELECT at all.
        if database != self.database {
            let selected = self.call_one::<()>(cmd("SELECT").arg(database).clone()).await;
            selected.with_context(|| format!("cannot select database {database}"))?;
            self.database = database;
        }
        Ok(())
    }

    /// Sends groups of commands in one pipeline, and returns the replies in the same groups.
    pub(super) async fn call_groups(&mut self, groups: Vec<Vec<Cmd>>) -> Result<Vec<Vec<Value>>> {
        let lengths: Vec<usize> = groups.iter().map(Vec::len).collect();
        let mut replies = self.call(&groups.into_iter().flatten().collect::<Vec<Cmd>>()).await?.into_iter();
        Ok(lengths.into_iter().map(|length| replies.by_ref().take(length).collect()).collect())
    }

    /// Sends commands as a pipeline, and returns all replies, including errors. Commands may be sent more than once.
    pub(super) async fn call(&mut self, commands: &[Cmd]) -> Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let mut pipeline = redis::pipe();
        for command in commands {
            pipeline.add_command(command.clone());
        }
        pipeline.ignore_errors();
        let mut attempt = 1;
        loop {
            let error = match self.try_call(&pipeline).await {
                Ok(replies) => match replies.iter().find_map(transient_error) {
                    None => return Ok(replies),
                    Some(error) => anyhow!("{} {}", error.code(), error.details().unwrap_or_default()),
                },
                Err(error) => {
                    self.socket = None;
                    error
                }
            };
            if attempt == ATTEMPTS {
                return Err(error);
            }
            attempt += 1;
            sleep(PAUSE).await;
        }
    }

    async fn try_call(&mut self, pipeline: &Pipeline) -> Result<Vec<Value>> {
        if self.socket.is_none() {
            let mut connection = self.server.connect().await?;
            if self.database != 0 {
                cmd("SELECT").arg(self.database).exec_async(&mut connection).await?;
            }
            self.socket = Some(connection);
        }
        let connection = self.socket.as_mut().context("the connection is not open")?;
        Ok(connection.send_packed_commands(pipeline, 0, pipeline.len()).await?)
    }

    /// Sends one command, with the retries of `call`. An error reply is returned as `Err`.
    pub(super) async fn call_one<T: FromRedisValue>(&mut self, command: Cmd) -> Result<T> {
        let reply = self.call(&[command]).await?.pop().context("there is no reply")?;
        Ok(from_redis_value(reply.extract_error()?)?)
    }

    /// Counts the keys of the selected database.
    pub(super) async fn keys(&mut self) -> Result<u64> {
        self.call_one(cmd("DBSIZE")).await
    }

    /// Scans for keys with `prefix`. Returns the next cursor, which is `0` at the end, and the keys.
    pub(super) async fn scan(&mut self, cursor: &str, prefix: &str) -> Result<(String, Vec<Vec<u8>>)> {
        let special = |letter: char| if "*?[]\\".contains(letter) { format!("\\{letter}") } else { letter.to_string() };
        let pattern: String = prefix.chars().map(special).collect();
        let mut scan = cmd("SCAN");
        scan.arg(cursor).arg("MATCH").arg(pattern + "*").arg("COUNT").arg(1000);
        self.call_one(scan).await
    }
}

fn transient_error(reply: &Value) -> Option<&ServerError> {
    match reply {
        Value::ServerError(error) if UNAVAILABLE.contains(&error.code()) => Some(error),
        _ => None,
    }
}
