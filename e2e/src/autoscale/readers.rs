//! A cache-aside application: reads the keys of a working set, and writes a key after a miss.

use crate::load::connection::{Command, Connection, Reply};
use anyhow::{Result, bail};
use rand::RngExt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

pub const VALUE_BYTES: usize = 2000;
/// Reads in one pipeline, and the time between two pipelines: 2,500 reads a second.
const BATCH: usize = 100;
const INTERVAL: Duration = Duration::from_millis(40);
/// Stands for an unbounded working set.
const READ_ONCE: u64 = u64::MAX;

#[derive(Debug, Default)]
struct Shared {
    keys: AtomicU64,
    reads: AtomicU64,
    misses: AtomicU64,
}

/// Reads until it is dropped, or until a command fails.
#[derive(Debug)]
pub struct Readers {
    shared: Arc<Shared>,
    task: AbortOnDropHandle<Result<()>>,
}

impl Readers {
    /// Starts reading a working set of `keys` keys, with a uniform distribution.
    pub fn start(address: SocketAddr, keys: u64) -> Self {
        let shared = Arc::new(Shared { keys: keys.into(), ..Shared::default() });
        Self { task: AbortOnDropHandle::new(tokio::spawn(read(address, shared.clone()))), shared }
    }

    pub fn set_working_set(&self, keys: u64) {
        self.shared.keys.store(keys, Ordering::Relaxed);
    }

    /// From now on no key is read twice.
    pub fn read_each_key_once(&self) {
        self.set_working_set(READ_ONCE);
    }

    /// Returns the number of keys in the working set, or `None` after `read_each_key_once`.
    pub fn working_set(&self) -> Option<u64> {
        Some(self.shared.keys.load(Ordering::Relaxed)).filter(|keys| *keys != READ_ONCE)
    }

    /// Returns the hit ratio since the last call. Fails if a command has failed.
    pub async fn take_hit_ratio(&mut self) -> Result<f64> {
        if self.task.is_finished() {
            (&mut self.task).await??;
        }
        let misses = self.shared.misses.swap(0, Ordering::Relaxed);
        let reads = self.shared.reads.swap(0, Ordering::Relaxed);
        Ok(1.0 - misses as f64 / reads.max(1) as f64)
    }
}

async fn read(address: SocketAddr, shared: Arc<Shared>) -> Result<()> {
    let mut connection = Connection::open(address).await?;
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let keys = shared.keys.load(Ordering::Relaxed);
        let get = |_| vec!["GET".to_owned(), format!("page:{}", rand::rng().random_range(0..keys))];
        let reads: Vec<Command> = (0..BATCH).map(get).collect();
        let replies = send(&mut connection, address, &reads).await?;
        let missed = reads.iter().zip(replies).filter(|(_, reply)| *reply == Reply::Null);
        let set = |(get, _): (&Command, _)| vec!["SET".to_owned(), get[1].clone(), "x".repeat(VALUE_BYTES)];
        let writes: Vec<Command> = missed.map(set).collect();
        send(&mut connection, address, &writes).await?;
        shared.reads.fetch_add(BATCH as u64, Ordering::Relaxed);
        shared.misses.fetch_add(writes.len() as u64, Ordering::Relaxed);
    }
}

/// Sends a pipeline. A draining node closes connections between two commands, so the unanswered commands are resent
/// once on a new connection.
async fn send(connection: &mut Connection, address: SocketAddr, commands: &[Command]) -> Result<Vec<Reply>> {
    let mut replies = Vec::new();
    if connection.exchange(commands, |_, reply| replies.push(reply)).await.is_err() {
        *connection = Connection::open(address).await?;
        connection.exchange(&commands[replies.len()..], |_, reply| replies.push(reply)).await?;
    }
    if let Some(Reply::Error(text)) = replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
        bail!("a reader got an error: {text}");
    }
    Ok(replies)
}
