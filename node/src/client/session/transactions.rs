//! `MULTI`, `EXEC`, `DISCARD` and `WATCH` (rule C3, several keys).
//!
//! If all keys are in one partition, the commands run there together, and nobody sees a state between them. Otherwise they run one
//! after the other as if they had been sent without `MULTI`: see [`Plan`].

use mizuya_cluster::membership::member::ProtocolRange;
use mizuya_store::{
    commands::{
        Args, Database, borrow_args,
        command_table::{self, Command},
        copy_args,
        transaction::{self, CommandQueue, Plan, WatchedKey},
    },
    partition::Partition,
    resp::Reply,
};

use super::{Held, Outcome, Session, long_list::LongList, parsing::limits};
use crate::{
    client::{
        transaction_steps::{FirstPart, Remaining, WatchSteps},
        walk::Walk,
    },
    engine::Batch,
};

/// So that the whole transaction fits a frame between nodes.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Of the keys that one client watches, with this many more for each.
const MAX_WATCHED_BYTES: usize = 256 << 10;
const WATCHED_KEY_OVERHEAD: usize = 100;

/// Boxed, because nearly all connections have neither.
#[derive(Default)]
pub(super) struct TransactionState {
    open: Option<Box<Transaction>>,
    watched: Option<Box<Watched>>,
}

/// Keys that must not change before `EXEC`.
#[derive(Default)]
struct Watched {
    keys: Vec<WatchedKey>,
    /// None: they are in several, or too many. Then `EXEC` fails.
    database: Option<Database>,
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Transaction {
    queue: CommandQueue,
    /// One of its commands was refused, so none will be executed.
    is_refused: bool,
}

impl TransactionState {
    pub(super) fn add_watched(&mut self, database: Database, keys: Vec<WatchedKey>) {
        let watched =
            self.watched.get_or_insert_with(|| Box::new(Watched { keys: Vec::new(), database: Some(database) }));
        watched.database.take_if(|former| *former != database);
        for new in keys {
            if !watched.keys.iter().any(|known| known.key == new.key) {
                watched.keys.push(new);
            }
        }
    }
}

/// How a held command belongs to a transaction.
#[derive(Default)]
pub(super) enum TransactionPart {
    #[default]
    None,
    /// The whole transaction, for this partition.
    Whole(Partition),
    /// The commands that run together before the others.
    First(FirstPart),
    /// One of its commands. These follow.
    OneOf(Remaining),
}

impl Session {
    /// Memory of commands that wait for `EXEC`.
    pub(in crate::client) fn queued_bytes(&self) -> usize {
        self.transaction.open.as_ref().map_or(0, |transaction| transaction.queue.bytes())
    }

    pub(in crate::client) fn is_in_transaction(&self) -> bool {
        self.transaction.open.is_some()
    }

    /// A command was answered with an error, so a transaction that it belongs to cannot be executed.
    pub(super) fn refuse_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction.open {
            **transaction = Transaction { is_refused: true, ..Transaction::default() };
        }
    }

    /// Keeps a command until `EXEC`. False: it has to be executed now.
    #[cold]
    pub(super) fn queue(&mut self, command: &Command, args: &Args<'_>) -> bool {
        let most = limits(&self.login, &self.port).request.min(MAX_QUEUED_BYTES);
        let Some(Transaction { queue, is_refused }) = self.transaction.open.as_deref_mut() else { return false };
        if is_control(command) || command.is_watch() || matches!(command.name, "quit" | "reset") {
            return false;
        }
        if !*is_refused {
            queue.push(args);
        }
        if queue.bytes() > most {
            self.refuse_transaction();
            self.answer(Reply::error("ERR the transaction is too long: send its commands in several parts"));
        } else {
            self.answer(Reply::Simple("QUEUED"));
        }
        true
    }

    /// `WATCH key [key ...]`
    pub(super) fn watch(&mut self, batch: &mut Batch, args: &Args<'_>) -> Outcome {
        if self.transaction.open.is_some() {
            self.answer(Reply::error("ERR WATCH inside MULTI is not allowed"));
            return Outcome::Accepted;
        }
        let known = self.transaction.watched.iter().flat_map(|watched| &watched.keys).map(|watched| &watched.key[..]);
        let bytes: usize = known.chain(args[1..].iter().copied()).map(|key| key.len() + WATCHED_KEY_OVERHEAD).sum();
        if bytes > MAX_WATCHED_BYTES {
            // A client that pipelines doesn't see the error in time, so its transaction has to fail, too.
            self.transaction.watched.get_or_insert_default().database = None;
            self.answer(Reply::error("ERR too many keys are watched; send UNWATCH, and watch fewer"));
            return Outcome::Accepted;
        }
        self.begin_walk(batch, Walk::Watch(WatchSteps::new(copy_args(&args[1..]))))
    }

    /// Answers `MULTI`, `EXEC` and `DISCARD`.
    pub(super) fn control_transaction(&mut self, batch: &mut Batch, command: &Command, args: &Args<'_>) {
        let ends = command.name != "multi" && self.is_in_transaction();
        let watched = self.transaction.watched.take_if(|_| ends);
        let error = match (command.name, self.transaction.open.take()) {
            ("exec", Some(_)) if args.len() > 1 => {
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
            }
            ("exec", None) if args.len() > 1 => "ERR wrong number of arguments for 'exec' command",
            ("multi", None) => {
                self.transaction.open = Some(Box::default());
                return self.answer(Reply::OK);
            }
            ("multi", open) => {
                self.transaction.open = open;
                "ERR MULTI calls can not be nested"
            }
            ("discard", Some(_)) => return self.answer(Reply::OK),
            ("discard", None) => "ERR DISCARD without MULTI",
            (_, Some(transaction)) if transaction.is_refused => {
                "EXECABORT Transaction discarded because of previous errors."
            }
            (_, Some(transaction)) => return self.execute_transaction(batch, transaction.queue, watched),
            (_, None) => "ERR EXEC without MULTI",
        };
        self.answer(Reply::error(error));
    }

    /// None: the watched keys can't be protected.
    fn plan(&self, queue: &CommandQueue, watched: Option<&Watched>) -> Option<Plan> {
        let node = self.port.engine.node();
        let partitions = self.port.engine.partitions();
        // Rule T12, protocol versions.
        let is_understood = node.all_speak(ProtocolRange::FIELD_EXPIRY)
            || node.all_speak(ProtocolRange::TRANSACTIONS) && !queue.iter().any(|(command, _)| command.is_script());
        match watched {
            None if is_understood => Some(queue.plan(partitions)),
            None => Some(Plan::OneByOne),
            Some(watched) if is_understood && watched.database == Some(self.database) => {
                queue.plan_with(&watched.keys, partitions)
            }
            Some(_) => None,
        }
    }

    fn execute_transaction(&mut self, batch: &mut Batch, queue: CommandQueue, watched: Option<Box<Watched>>) {
        // Permissions may have changed meanwhile.
        if !self.login.may_do_everything() && queue.iter().any(|(command, args)| self.refuses(batch, command, &args)) {
            return;
        }
        let Some(plan) = self.plan(&queue, watched.as_deref()) else { return self.answer(transaction::not_atomic()) };
        let bytes = queue.bytes();
        let held = |args, part| Some(Box::new(Held { command: command_table::exec(), args, list: None, part, bytes }));
        self.backlog.held = match plan {
            Plan::Together(partition) => held(queue.into_request(&[]), TransactionPart::Whole(partition)),
            Plan::FirstTogether { partition, places } => {
                let watched = watched.map(|watched| watched.keys).unwrap_or_default();
                let permissions = self.login.permissions().map(str::to_owned);
                let first = FirstPart::new(queue, partition, places, watched, permissions, &self.port.clients.scripts);
                held(Vec::new(), TransactionPart::First(first))
            }
            Plan::OneByOne => {
                self.answer(Reply::ArrayHeader(queue.len()));
                TransactionPart::OneOf(Remaining::new(queue)).next()
            }
        };
        self.execute_held(batch);
    }
}

impl TransactionPart {
    /// The command after this one.
    pub(super) fn next(self) -> Option<Box<Held>> {
        let Self::OneOf(mut remaining) = self else { return None };
        let bytes = remaining.commands.bytes();
        let (command, args) = remaining.commands.pop()?;
        let list = LongList::of(command, &borrow_args(&args));
        let args = if list.is_some() { Vec::new() } else { args };
        Some(Box::new(Held { command, args, list, part: Self::OneOf(remaining), bytes }))
    }
}

pub(super) fn is_control(command: &Command) -> bool {
    matches!(command.name, "multi" | "exec" | "discard")
}
