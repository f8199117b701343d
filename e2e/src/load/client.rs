//! One connection's part of the load: it writes its own share of the keys, or reads all of them.

use super::changes::ChangeGenerator;
use super::connection::{Command, Connection, Reply, args};
use super::ledger::{Expectation, Key, KeyChange};
use super::options::Retries;
use super::progress::Progress;
use anyhow::Result;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time between two batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(16);
/// Maximum batch size. A delayed writer catches up in several batches.
const MAX_WRITE_BATCH: u64 = 64;
const READ_BATCH: usize = 20;
/// How long a client tries to reconnect.
const RECONNECT_LIMIT: Duration = Duration::from_secs(30);
/// Time between two attempts to connect.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Client {
    progress: Arc<Progress>,
    connection: Connection,
}

/// The purpose of a command, which determines how its reply is handled.
#[derive(Debug)]
enum Purpose {
    Write(Key),
    Read(Expectation),
}

/// Commands of a batch that failed, each with the reason.
type Failed = Vec<(Purpose, Command, String)>;

impl Client {
    pub(super) fn new(progress: Arc<Progress>, connection: Connection) -> Self {
        Self { progress, connection }
    }

    /// Writes until the load stops. `index` chooses the client's share of the keys.
    pub(super) async fn write(mut self, index: u32) -> Result<()> {
        let progress = Arc::clone(&self.progress);
        let options = &progress.options;
        let mut changes = ChangeGenerator::of_writer(index, options.connections, options.keys, options.seed);
        let mut sent = 0;
        while self.wait_for_next_batch().await? {
            let due = progress.now().0 * options.writes_per_second / u64::from(options.connections) / 1_000;
            let batch = changes.batch(due.saturating_sub(sent).min(MAX_WRITE_BATCH) as usize);
            sent += batch.len() as u64;
            let commands = self.write_commands(&batch);
            self.execute(commands).await?;
        }
        Ok(())
    }

    /// Reads keys of all writers until the load stops.
    pub(super) async fn read(mut self) -> Result<()> {
        let keys = self.progress.options.keys;
        // The seed differs from every writer's.
        let mut choices = ChangeGenerator::of_writer(0, 1, keys, self.progress.options.seed ^ u64::MAX);
        while self.wait_for_next_batch().await? {
            let keys: Vec<Key> = choices.batch(READ_BATCH).into_iter().map(|(key, _)| key).collect();
            let expected = self.progress.expectations(&keys);
            let reads = expected.into_iter().map(|(expected, command)| (Purpose::Read(expected), command));
            self.execute(reads.collect()).await?;
        }
        Ok(())
    }

    /// Waits for the next batch, and returns `false` if the load has stopped. Reconnects if the cache closes the
    /// connection meanwhile, which is not an error between commands.
    async fn wait_for_next_batch(&mut self) -> Result<bool> {
        let closed = tokio::select! {
            () = self.progress.stop.cancelled() => return Ok(false),
            () = self.connection.closed() => true,
            () = tokio::time::sleep(BATCH_INTERVAL) => false,
        };
        if closed {
            self.reconnect().await?;
        }
        Ok(true)
    }

    /// Records changes in the ledger and returns their commands.
    fn write_commands(&self, batch: &[(Key, KeyChange)]) -> Vec<(Purpose, Command)> {
        let now = self.progress.now();
        let ledger = &mut self.progress.counts().ledger;
        let command = |&(key, change): &(Key, KeyChange)| {
            let number = ledger.send(key, change, now);
            (Purpose::Write(key), command(&ledger.name(key), change, || ledger.value(key, number)))
        };
        batch.iter().map(command).collect()
    }

    async fn execute(&mut self, commands: Vec<(Purpose, Command)>) -> Result<()> {
        if commands.is_empty() {
            return Ok(());
        }
        if self.connection.is_closed() {
            self.reconnect().await?;
        }
        let (mut failed, mut broken) = self.send(commands).await;
        if broken {
            self.reconnect().await?;
        }
        if !failed.is_empty() && self.progress.options.retries == Retries::Once {
            if !broken {
                self.reconnect().await?;
            }
            (failed, broken) = self.retry(failed).await;
            if broken {
                self.reconnect().await?;
            }
        }
        for (purpose, command, reason) in failed {
            if let Purpose::Write(key) = purpose {
                self.progress.counts().ledger.give_up(key);
            }
            let shown: Vec<&str> = command.iter().take(2).map(String::as_str).collect();
            self.progress.error(&format!("{}: {reason}", shown.join(" ")));
        }
        Ok(())
    }

    async fn retry(&mut self, failed: Failed) -> (Failed, bool) {
        let retried = failed.len();
        for (purpose, _, _) in &failed {
            if let Purpose::Write(key) = purpose {
                self.progress.counts().ledger.retry(*key);
            }
        }
        let again = failed.into_iter().map(|(purpose, command, _)| (purpose, command)).collect();
        let (failed, broken) = self.send(again).await;
        self.progress.counts().retried += (retried - failed.len()) as u64;
        (failed, broken)
    }

    /// Sends commands once. Returns those that failed, and whether the connection is broken.
    async fn send(&mut self, batch: Vec<(Purpose, Command)>) -> (Failed, bool) {
        let commands: Vec<Command> = batch.iter().map(|(_, command)| command.clone()).collect();
        // Commands without a reply keep the empty reason.
        let mut reasons = vec![Some(String::new()); batch.len()];
        let progress = Arc::clone(&self.progress);
        let ended = self
            .connection
            .exchange(&commands, |index, reply| reasons[index] = failure(&progress, &batch[index].0, &reply))
            .await;
        let broken = ended.err().map(|error| format!("{error:#}"));
        let failed = batch.into_iter().zip(reasons).filter_map(|((purpose, command), reason)| {
            let reason = reason?;
            Some((purpose, command, if reason.is_empty() { broken.clone().unwrap_or_default() } else { reason }))
        });
        (failed.collect(), broken.is_some())
    }

    async fn reconnect(&mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.progress.options.connect(self.progress.options.address).await {
                Ok(connection) => {
                    self.connection = connection;
                    return Ok(());
                }
                Err(error) if start.elapsed() > RECONNECT_LIMIT => {
                    return Err(error.context(format!("no connection in {} s", RECONNECT_LIMIT.as_secs())));
                }
                Err(_) => tokio::time::sleep(RECONNECT_INTERVAL).await,
            }
        }
    }
}

/// Records a successful reply, or returns why the command has failed.
fn failure(progress: &Progress, purpose: &Purpose, reply: &Reply) -> Option<String> {
    if let Reply::Error(text) = reply {
        return Some(text.to_string());
    }
    match purpose {
        Purpose::Read(expected) => {
            progress.check(expected, reply);
            progress.counts().reads += 1;
        }
        Purpose::Write(key) => match reply {
            Reply::SimpleString(text) if text == "OK" => progress.acknowledge(*key),
            Reply::Integer(0 | 1) => progress.acknowledge(*key),
            other => return Some(format!("the reply is {other:?}")),
        },
    }
    None
}

fn command(name: &str, change: KeyChange, value: impl FnOnce() -> String) -> Command {
    match change {
        KeyChange::Set => args(["SET", name, &value()]),
        KeyChange::SetFor(ttl) => args(["SET", name, &value(), "PX", &ttl.0.to_string()]),
        KeyChange::Delete => args(["DEL", name]),
    }
}
