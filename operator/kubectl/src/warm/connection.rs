//! A connection that retries, because the cache's pods may restart during a run.

use std::time::Duration;

use anyhow::{Result, anyhow};
use redis::{Cmd, FromRedisValue, Value, aio::MultiplexedConnection, from_redis_value};
use tokio::time::sleep;

use crate::{cache::Cache, login::ConnectionUse, replies};

/// Number of attempts per command: enough to outlast the replacement of a pod.
const ATTEMPTS: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Connection {
    cache: Box<Cache>,
    /// `None` after a connection failure. The next call reconnects.
    socket: Option<MultiplexedConnection>,
}

impl Connection {
    pub(super) async fn open(cache: Cache) -> Result<Self> {
        let cache = Box::new(cache);
        Ok(Self { socket: Some(cache.connect(ConnectionUse::Commands).await?), cache })
    }

    /// Sends a command, possibly more than once. An error reply is returned as `Err`.
    pub(super) async fn call<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T> {
        let mut attempt = 1;
        loop {
            let error = match self.try_call(command).await {
                Ok(Value::ServerError(error)) if replies::is_transient(&error) => anyhow!(replies::error_text(&error)),
                Ok(reply) => return Ok(from_redis_value(reply.extract_error()?)?),
                Err(error) => error,
            };
            if attempt == ATTEMPTS {
                return Err(error);
            }
            attempt += 1;
            sleep(PAUSE).await;
        }
    }

    async fn try_call(&mut self, command: &Cmd) -> Result<Value> {
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.cache.connect(ConnectionUse::Commands).await?,
        };
        let reply = socket.send_packed_command(command).await?;
        self.socket = Some(socket);
        Ok(reply)
    }

    /// Scans for keys with `prefix`. Returns the next cursor, which is `0` at the end, and the keys.
    pub(super) async fn scan(&mut self, cursor: &str, prefix: &str) -> Result<(String, Vec<Vec<u8>>)> {
        self.call(&replies::scan(cursor, prefix)).await
    }
}
