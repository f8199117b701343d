//! `WATCH`, and the part of a transaction that runs together before the rest (rule C3, several keys).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use mizuya_store::{
    commands::{
        command_table,
        transaction::{self, CommandQueue, WatchedKey},
    },
    partition::{Partition, partition_of},
    resp::Reply,
};

use super::{
    scripts::{Scripts, find_text, with_text},
    step::{Step, StepKind},
};

/// `WATCH`: asks for the version of each key.
#[derive(Debug)]
pub(super) struct WatchSteps {
    pub(super) keys: Vec<WatchedKey>,
    answered: usize,
}

impl WatchSteps {
    pub(super) fn new(keys: Vec<Bytes>) -> Self {
        // No key ever has this version, so `EXEC` executes nothing if a step fails.
        let unknown = |key| WatchedKey { key, version: Bytes::from_static(b"unknown") };
        Self { keys: keys.into_iter().map(unknown).collect(), answered: 0 }
    }

    pub(super) fn next_step(&self, partitions: u16) -> Step {
        let key = &self.keys[self.answered].key;
        let command = command_table::watch();
        let args = vec![Bytes::from_static(command.name.as_bytes()), key.clone()];
        Step { command, partition: partition_of(key, partitions), args, kind: StepKind::Command }
    }

    pub(super) fn on_reply(&mut self, reply: Reply) -> Option<Reply> {
        let found = if let Reply::Array(items) = &reply { items.first() } else { None };
        let Some(Reply::Bulk(version)) = found else { return Some(reply) };
        self.keys[self.answered].version = Bytes::copy_from_slice(version);
        self.answered += 1;
        (self.answered == self.keys.len()).then_some(Reply::OK)
    }
}

/// Commands of a transaction whose replies the client doesn't have yet.
#[derive(Debug, Default)]
pub(super) struct Remaining {
    pub(super) commands: CommandQueue,
    /// Replies of those that ran already, each with the number of commands that follow it.
    replies: VecDeque<(usize, Reply)>,
}

impl Remaining {
    pub(super) fn new(commands: CommandQueue) -> Self {
        Self { commands, replies: VecDeque::new() }
    }

    /// The reply to the command that was taken last, if it ran already.
    pub(super) fn take_reply(&mut self) -> Option<Reply> {
        self.replies.front().filter(|(following, _)| *following == self.commands.len())?;
        self.replies.pop_front().map(|(_, reply)| reply)
    }
}

/// Finds the texts of scripts, and then sends the commands at `places` as one request.
#[derive(Debug)]
pub(super) struct FirstPart {
    partition: Partition,
    places: Vec<usize>,
    watched: Vec<WatchedKey>,
    permissions: Option<String>,
    /// By the names that the commands use.
    texts: BTreeMap<Bytes, Bytes>,
    /// Names whose texts have to be looked for.
    unknown: BTreeSet<Bytes>,
    pub(super) remaining: Remaining,
}

impl FirstPart {
    pub(super) fn new(
        commands: CommandQueue,
        partition: Partition,
        places: Vec<usize>,
        watched: Vec<WatchedKey>,
        permissions: Option<String>,
        scripts: &Scripts,
    ) -> Self {
        let mut texts = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        for (command, args) in commands.iter().filter(|(command, _)| command.is_script()) {
            if !command.names_script() {
                scripts.remember(args[1]);
                continue;
            }
            let name = Bytes::copy_from_slice(args[1]);
            match scripts.find(&name) {
                Some(script) => drop(texts.insert(name, script.text.clone())),
                None => drop(unknown.insert(name)),
            }
        }
        Self { partition, places, watched, permissions, texts, unknown, remaining: Remaining::new(commands) }
    }

    pub(super) fn next_step(&self, partitions: u16) -> Step {
        if let Some(name) = self.unknown.first() {
            return find_text(name, partitions);
        }
        let mut together = CommandQueue::default();
        let commands = self.remaining.commands.iter().enumerate();
        for (_, (command, args)) in commands.filter(|(place, _)| self.places.binary_search(place).is_ok()) {
            let text = if command.names_script() {
                self.texts.get(args[1]).map(Bytes::as_ref)
            } else {
                command.is_script().then(|| args[1])
            };
            // A long script may be called thousands of times. The rest runs one by one, or nothing does if keys are watched.
            if together.bytes() > self.remaining.commands.bytes() + transaction::MAX_PROCESSED_BYTES {
                if !self.watched.is_empty() {
                    together = CommandQueue::default();
                }
                break;
            }
            match text {
                Some(text) => {
                    with_text(command, &args, text, self.permissions.as_deref(), |_, args| together.push(args))
                }
                None => together.push(&args),
            }
        }
        Step {
            command: command_table::exec(),
            partition: self.partition,
            args: together.into_request(&self.watched),
            kind: StepKind::Command,
        }
    }

    pub(super) fn on_reply(&mut self, reply: Reply, scripts: &Scripts) -> Option<Reply> {
        let total = self.remaining.commands.len();
        match (self.unknown.pop_first(), reply) {
            (Some(name), Reply::Bulk(text)) => drop(self.texts.insert(name, scripts.remember(&text).text.clone())),
            // The partition answers a name without a text with `NOSCRIPT`.
            (Some(_), Reply::Nil) => {}
            (None, Reply::Array(replies)) if replies.len() < self.places.len() && !self.watched.is_empty() => {
                self.remaining = Remaining::default();
                return Some(transaction::not_atomic());
            }
            (None, Reply::Array(replies)) => {
                let following = self.places.iter().map(|place| total - place - 1);
                self.remaining.replies =
                    following.zip(replies).filter(|(_, reply)| !transaction::is_too_long(reply)).collect();
                return Some(Reply::ArrayHeader(total));
            }
            (_, reply) => {
                self.remaining = Remaining::default();
                return Some(reply);
            }
        }
        None
    }
}
