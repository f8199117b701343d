//! Starts a load, stops it, and verifies every key at the end.

use super::client::Client;
use super::connection::{Command, Reply};
use super::ledger::{Key, Millis, name};
use super::options::Options;
use super::progress::Progress;
use super::report::Report;
use anyhow::{Context, Result, bail, ensure};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Reads in one batch while keys are verified.
const VERIFY_BATCH: usize = 500;
/// How long [`Load::wait_for_writes`] waits.
const WRITES_LIMIT: Duration = Duration::from_mins(3);

#[derive(Debug)]
pub struct Load {
    progress: Arc<Progress>,
    clients: JoinSet<Result<()>>,
}

impl Load {
    /// Connects, deletes keys that an earlier load has left, and starts to write and read.
    pub async fn start(options: Options) -> Result<Self> {
        if !options.groups.is_empty() && options.groups.len() != options.keys as usize {
            bail!("{} groups were given for {} keys", options.groups.len(), options.keys);
        }
        if let Err(error) = delete_keys(&options).await {
            println!("trying once more to delete the keys: {error:#}");
            delete_keys(&options).await?;
        }
        let mut connections = Vec::new();
        for _ in 0..=options.connections {
            connections.push(options.connect(options.address).await?);
        }
        let writers = options.connections;
        let progress = Arc::new(Progress::new(options));
        let mut clients = JoinSet::new();
        for (index, connection) in (0..).zip(connections) {
            let client = Client::new(Arc::clone(&progress), connection);
            if index < writers {
                clients.spawn(client.write(index));
            } else {
                clients.spawn(client.read());
            }
        }
        Ok(Self { progress, clients })
    }

    /// Changes that were acknowledged so far.
    pub fn writes(&self) -> u64 {
        *self.progress.writes.borrow()
    }

    /// Commands that failed so far.
    pub fn errors(&self) -> u64 {
        self.progress.counts().errors
    }

    /// Removes and returns the texts of the first errors since the last call. The report only lists errors that were
    /// not taken.
    pub fn take_error_texts(&self) -> Vec<String> {
        std::mem::take(&mut self.progress.counts().error_texts)
    }

    /// The longest time without a successful write since the last call.
    pub fn take_longest_downtime(&self) -> Millis {
        let now = self.progress.now();
        self.progress.counts().downtime.take_longest(now)
    }

    /// Waits until a change of a key in this group is acknowledged after this call.
    pub async fn wait_for_write_in(&self, group: usize) -> Result<()> {
        let since = self.progress.now();
        let mut writes = self.progress.writes.subscribe();
        let is_later = |_: &u64| self.progress.counts().downtime.last_success(group) > since;
        tokio::time::timeout(WRITES_LIMIT, writes.wait_for(is_later))
            .await
            .context("no key of this group can be written")??;
        Ok(())
    }

    /// Waits until `more` changes have been acknowledged after this call.
    pub async fn wait_for_writes(&mut self, more: u64) -> Result<()> {
        let goal = self.writes() + more;
        let mut writes = self.progress.writes.subscribe();
        let reached = tokio::time::timeout(WRITES_LIMIT, writes.wait_for(|writes| *writes >= goal));
        tokio::select! {
            reached = reached => {
                let seconds = WRITES_LIMIT.as_secs();
                reached.with_context(|| format!("only {} of {goal} writes after {seconds} s", self.writes()))??;
                Ok(())
            }
            Some(ended) = self.clients.join_next() => {
                ended??;
                bail!("a client of the load ended by itself")
            }
        }
    }

    /// Stops writing and reads every key through each of `addresses`.
    pub async fn finish(mut self, addresses: &[SocketAddr]) -> Result<Report> {
        ensure!(!addresses.is_empty(), "there is no address through which to verify the keys");
        self.progress.stop.cancel();
        while let Some(ended) = self.clients.join_next().await {
            ended??;
        }
        let duration = self.progress.now();
        self.progress.counts().downtime.end(duration);
        for address in addresses {
            self.verify(*address).await.with_context(|| format!("can't verify through {address}"))?;
        }
        Ok(self.progress.report(duration, addresses.len()))
    }

    async fn verify(&self, address: SocketAddr) -> Result<()> {
        let mut connection = self.progress.options.connect(address).await?;
        let keys: Vec<Key> = self.progress.counts().ledger.keys().collect();
        for batch in keys.chunks(VERIFY_BATCH) {
            let expected = self.progress.expectations(batch);
            let commands: Vec<Command> = expected.iter().map(|(_, command)| command.clone()).collect();
            let mut refused = None;
            let mut answered = 0;
            let mut was_closed = false;
            while answered < commands.len() {
                let first = answered;
                let take = |index: usize, reply| {
                    if let Reply::Error(text) = &reply {
                        refused = Some(format!("{}: {text}", commands[first + index].join(" ")));
                    }
                    self.progress.check(&expected[first + index].0, &reply);
                    answered = first + index + 1;
                };
                let Err(error) = connection.exchange(&commands[first..], take).await else { break };
                // A node may close a connection between two commands, so that the client reconnects to a newly started
                // node.
                if was_closed && answered == first {
                    return Err(error);
                }
                was_closed = answered == first;
                connection = self.progress.options.connect(address).await?;
            }
            if let Some(text) = refused {
                bail!(text);
            }
        }
        Ok(())
    }
}

async fn delete_keys(options: &Options) -> Result<()> {
    let deletes = (0..options.keys).map(|key| vec!["DEL".to_owned(), name(&options.prefix, Key(key))]);
    let mut connection = options.connect(options.address).await?;
    connection.execute_all(&deletes.collect::<Vec<Command>>()).await
}
