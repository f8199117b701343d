//! The loader's commands to the cache, and the limits on the memory of keys and rows in transit (rule G2, connections).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use mizuya_limits::{Pool, Reservation};
use mizuya_settings::memory::{LOADED_ROWS, WAITING_KEYS};
use mizuya_store::{
    commands::{
        loaded::{LoaderReply, LoaderStep, MAX_SMALL_ROW},
        was_lease_valid,
    },
    resp::Reply,
};
use mizuya_wire::fill::LeaseCommand;
use tokio::{sync::Semaphore, time::timeout};

use crate::errors;

/// Bounds how long a partition without a primary delays the other keys of a batch.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
/// Estimated bytes per waiting key, in addition to its name.
const KEY_OVERHEAD: usize = 300;

/// The cache node that the loader runs in.
pub trait Host: Send + Sync {
    /// Executes an encoded [`LoaderStep`] or [`LeaseCommand`] on the primary of its key.
    fn call(&self, words: Vec<Bytes>) -> BoxFuture<'_, Reply>;

    /// Executes `INVALIDATEPREFIX` on all partitions.
    fn invalidate_prefix<'a>(&'a self, prefix: &'a [u8]) -> BoxFuture<'a, Reply>;

    /// Returns the budget of the node's entries in bytes, from which all limits follow.
    fn max_memory(&self) -> u64;

    /// Returns the number of members, or 0 until the node has joined its cluster.
    fn members(&self) -> usize;

    /// Whether any rule has `serveStale`.
    fn serves_stale(&self) -> bool;
}

pub(crate) struct Cache {
    pub(crate) host: Arc<dyn Host>,
    key_bytes: Pool,
    row_bytes: Pool,
    /// A large row is in memory before it can be charged, so only one is read at a time.
    large_read: Semaphore,
}

impl Cache {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        Self { host, key_bytes: Pool::default(), row_bytes: Pool::default(), large_read: Semaphore::new(1) }
    }

    pub(crate) fn reserve_key(&self, key: &[u8]) -> Result<Reservation, Reply> {
        self.key_bytes
            .reserve(key.len() + KEY_OVERHEAD, WAITING_KEYS.of(self.host.max_memory()))
            .ok_or_else(errors::out_of_memory)
    }

    /// Charges a row to the budget until its last clone is dropped. Large rows can't use the last quarter, because they
    /// stay until their clients have read them.
    pub(crate) fn charge_row(&self, row: Bytes) -> Result<Bytes, Reply> {
        let all = LOADED_ROWS.of(self.host.max_memory());
        let limit = if row.len() > MAX_SMALL_ROW { all / 4 * 3 } else { all };
        let memory = self.row_bytes.reserve(row.len(), limit).ok_or_else(errors::out_of_memory)?;
        Ok(memory.attach_to(row))
    }

    /// Runs one `FETCH` step. Returns [`LoaderReply::Wait`] if the primary doesn't answer in time.
    pub(crate) async fn step(&self, key: &Bytes, step: LoaderStep) -> Result<LoaderReply, Reply> {
        let takes_token = matches!(step, LoaderStep::Claim(_) | LoaderStep::Compare(_));
        let host = self.host.clone();
        let words = step.encode(key.clone());
        let mut reply = Box::pin(async move { LoaderReply::decode(host.call(words).await) });
        if let Ok(reply) = timeout(COMMAND_TIMEOUT, &mut reply).await {
            return reply;
        }
        if takes_token {
            // Release a token that arrives late, or it would block the key until its lease ends. The task ends because
            // the node answers every command.
            let host = self.host.clone();
            let key = key.clone();
            tokio::spawn(async move {
                if let Ok(LoaderReply::Query(Some(token))) = reply.await {
                    host.call(LeaseCommand::Release.encode(&key, &token)).await;
                }
            });
        }
        Ok(LoaderReply::Wait)
    }

    /// Reads a fresh or stale row of any length.
    pub(crate) async fn peek(&self, key: &Bytes) -> Result<LoaderReply, Reply> {
        let reply = self.step(key, LoaderStep::Peek).await?;
        if reply != LoaderReply::Large {
            return Ok(reply);
        }
        let Ok(_turn) = timeout(COMMAND_TIMEOUT, self.large_read.acquire()).await else { return Ok(LoaderReply::Wait) };
        self.step(key, LoaderStep::PeekLarge).await
    }

    /// Fills a key or releases its lease. Returns false if the key has changed since the token was issued, or the
    /// command failed. The lease then expires.
    pub(crate) async fn use_lease(&self, key: &[u8], token: &Bytes, command: LeaseCommand) -> bool {
        let call = self.host.call(command.encode(key, token));
        timeout(COMMAND_TIMEOUT, call).await.is_ok_and(|reply| was_lease_valid(&reply))
    }
}
