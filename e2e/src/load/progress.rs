//! State shared by a load's clients: options, clock, and the record of requests and results.

use super::connection::{Command, Reply, args};
use super::downtime::Downtime;
use super::ledger::{Expectation, Key, Ledger, Millis, Violation};
use super::options::Options;
use super::report::Report;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum number of violations, and of errors, that the report describes.
const EXAMPLES: usize = 10;

#[derive(Debug)]
pub(super) struct Progress {
    pub(super) options: Options,
    start: Instant,
    counts: Mutex<Counts>,
    /// The number of acknowledged changes.
    pub(super) writes: watch::Sender<u64>,
    /// Stops all clients.
    pub(super) stop: CancellationToken,
}

#[derive(Debug)]
pub(super) struct Counts {
    pub(super) ledger: Ledger,
    pub(super) downtime: Downtime,
    pub(super) reads: u64,
    pub(super) errors: u64,
    pub(super) retried: u64,
    pub(super) error_texts: Vec<String>,
}

impl Progress {
    /// Starts the load's clock.
    pub(super) fn new(options: Options) -> Self {
        let groups = options.groups.iter().max().map_or(1, |most| most + 1);
        let counts = Counts {
            ledger: Ledger::new(&options.prefix, options.keys, options.value_length),
            downtime: Downtime::new(groups, Millis(0)),
            reads: 0,
            errors: 0,
            retried: 0,
            error_texts: Vec::new(),
        };
        Self {
            options,
            start: Instant::now(),
            counts: Mutex::new(counts),
            writes: watch::Sender::new(0),
            stop: CancellationToken::new(),
        }
    }

    /// Time since the start.
    pub(super) fn now(&self) -> Millis {
        Millis(self.start.elapsed().as_millis() as u64)
    }

    pub(super) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a `GET` for each key, with its expected results.
    pub(super) fn expectations(&self, keys: &[Key]) -> Vec<(Expectation, Command)> {
        let now = self.now();
        let ledger = &self.counts().ledger;
        keys.iter().map(|key| (ledger.expect(*key, now), args(["GET", &ledger.name(*key)]))).collect()
    }

    /// Checks a read's reply. Error replies are ignored here, because callers treat them differently.
    pub(super) fn check(&self, expected: &Expectation, reply: &Reply) {
        let now = self.now();
        let mut counts = self.counts();
        match reply {
            Reply::Null => counts.ledger.check(*expected, None, now),
            Reply::BulkString(value) => counts.ledger.check(*expected, Some(value), now),
            Reply::Error(_) => None,
            // No key has such a value, so the ledger counts the reply as wrong.
            other => counts.ledger.check(*expected, Some(format!("{other:?}").as_bytes()), now),
        };
    }

    /// Records a successful write.
    pub(super) fn acknowledge(&self, key: Key) {
        let now = self.now();
        let group = self.options.groups.get(key.0 as usize).copied().unwrap_or(0);
        let mut counts = self.counts();
        counts.ledger.acknowledge(key, now);
        counts.downtime.success(group, now);
        drop(counts);
        self.writes.send_modify(|writes| *writes += 1);
    }

    /// Counts a failed command.
    pub(super) fn error(&self, text: &str) {
        let mut counts = self.counts();
        counts.errors += 1;
        if counts.error_texts.len() < EXAMPLES {
            let at = self.now();
            counts.error_texts.push(format!("at {at}: {text}"));
        }
    }

    pub(super) fn report(&self, duration: Millis, addresses: usize) -> Report {
        let counts = self.counts();
        let ledger = &counts.ledger;
        let mut examples = ledger.descriptions(EXAMPLES);
        examples.extend(counts.error_texts.iter().cloned());
        Report {
            writes: *self.writes.borrow(),
            reads: counts.reads,
            duration,
            verified: self.options.keys as usize,
            addresses,
            lost: ledger.count(Violation::Lost),
            wrong: ledger.count(Violation::Wrong),
            stale: ledger.count(Violation::Stale),
            came_back: ledger.count(Violation::CameBack),
            errors: counts.errors,
            retried: counts.retried,
            downtimes: counts.downtime.longest().to_vec(),
            examples,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::options::Retries;

    #[test]
    fn a_read_that_gets_the_reply_of_another_command_is_wrong() {
        let progress = Progress::new(Options::new(([127, 0, 0, 1], 1).into(), Retries::Off));
        let reads = progress.expectations(&[Key(0), Key(1)]);
        progress.check(&reads[0].0, &Reply::SimpleString("OK".into()));
        progress.check(&reads[1].0, &Reply::Integer(1));
        assert_eq!(progress.report(Millis(1), 1).wrong, 2);
    }
}
