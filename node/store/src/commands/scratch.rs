//! A store for one command whose keys are in several partitions (rule C3, several keys).
//!
//! `SUNIONSTORE c a b` gets copies of `a` and `b` here, and runs as it would in a partition. So it has the same replies
//! and errors, and no command is written twice. The caller reads `c` afterwards, and writes it to its partition.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Args, CommandOutcome, Context, Database, Samples, borrow_args, command_table, execute,
    request::{Request, RunReply, Step, Transaction},
};
use crate::{
    clock::Clock,
    entries::Store,
    resp::{Declined, Reply},
    rules::Rules,
    version::Version,
};

/// A temporary store, with the node's settings that commands can read: see [`Context`].
pub struct Scratch {
    pub clock: Clock,
    pub random: u64,
    pub database: Database,
    pub default_map: Bytes,
    pub max_value: usize,
    pub rules: Arc<Rules>,
    pub store: Store,
    /// Misses of all commands so far.
    pub misses: u32,
}

impl Scratch {
    /// Mode `disabled`: answers a request as an empty partition would, and keeps nothing.
    pub fn answer(&mut self, request: &Request) -> Reply {
        match request {
            Request::Command(args) => self.answer_command(args),
            Request::Script(_) => Declined::NeedsOtherPartitions.reply(),
            Request::Transaction(transaction) => self.answer_steps(transaction),
            Request::Call(call) => call.commands().map_or(Reply::OK, |commands| {
                RunReply { lease: u32::MAX.into(), needs_commit: None, reply: self.answer_steps(commands) }.into_reply()
            }),
            Request::Keys(_) | Request::KillScripts => Reply::Nil,
        }
    }

    fn answer_steps(&mut self, transaction: &Transaction) -> Reply {
        let answer =
            |step: &Step| if let Step::Command(_, args) = step { Some(self.answer_command(args)) } else { None };
        let replies: Option<_> = transaction.steps.iter().map(answer).collect();
        replies.map_or(Declined::NeedsOtherPartitions.reply(), Reply::Array)
    }

    /// Answers one command as an empty partition would, and stores nothing.
    pub fn answer_command(&mut self, args: &[impl AsRef<[u8]>]) -> Reply {
        let reply = self.run(&borrow_args(args)).unwrap_or_else(|error| error);
        self.store = Store::new(0);
        reply
    }

    /// Runs a command, and applies its changes to the temporary store. `Err` holds an error reply.
    pub fn run(&mut self, args: &Args<'_>) -> Result<Reply, Reply> {
        let command = command_table::lookup(args)?;
        let context = Context {
            clock: self.clock,
            random: self.random,
            database: self.database,
            default_map: &self.default_map,
            max_value: self.max_value,
            max_collection: self.max_value,
            hint: None,
            rules: &self.rules,
            may_compress: false,
            reader: 0,
            fills: None,
            samples: &Samples::default(),
        };
        let mut outcome = CommandOutcome::default();
        let reply = execute(command, args, &mut self.store, &context, &mut outcome);
        self.misses = self.misses.saturating_add(outcome.misses);
        for change in &outcome.changes {
            self.store.change(change, Version::default());
        }
        reply.into_result()
    }
}
