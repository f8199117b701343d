//! `MULTI`, `EXEC`, `DISCARD` and `WATCH` (rule C3, several keys).
//!
//! The connection collects commands and watched keys. `EXEC` gives them to a [`Task`], which decides how they run.

use mizuya_cluster::multi::{Task, Watched};
use mizuya_store::{
    commands::{
        Args, Database,
        command_table::Command,
        transaction::{CommandQueue, selected_by},
    },
    resp::Reply,
};

use super::{Session, parsing::limits};
use crate::engine::Batch;

/// Limit on queued bytes, so that the whole transaction fits into one frame between nodes.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Limit on the keys that one client watches. The next constant is the overhead counted per key.
const MAX_WATCHED_BYTES: usize = 256 << 10;
const WATCHED_KEY_OVERHEAD: usize = 100;

/// A connection's queued commands and watched keys. Both are boxed, because most connections have neither.
#[derive(Default)]
pub(super) struct TransactionState {
    open: Option<Box<Transaction>>,
    watched: Option<Box<Watch>>,
}

/// Keys that must not change before `EXEC`.
#[derive(Default)]
struct Watch {
    keys: Watched,
    /// Some `WATCH` was refused, so `EXEC` fails.
    is_incomplete: bool,
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Transaction {
    queue: CommandQueue,
    /// A queued command was refused, so none will be executed.
    is_refused: bool,
    /// The database of the transaction's last `SELECT`.
    database: Option<Database>,
}

impl TransactionState {
    /// A key that is watched already keeps its first version.
    pub(super) fn add_watched(&mut self, keys: Watched) {
        let watched = &mut self.watched.get_or_insert_default().keys;
        for new in keys {
            if !watched.iter().any(|known| known.key == new.key && known.database == new.database) {
                watched.push(new);
            }
        }
    }
}

impl Session {
    /// Memory of commands that wait for `EXEC`.
    pub(in crate::client) fn queued_bytes(&self) -> usize {
        self.transaction.open.as_ref().map_or(0, |transaction| transaction.queue.bytes())
    }

    pub(in crate::client) fn is_in_transaction(&self) -> bool {
        self.transaction.open.is_some()
    }

    /// Whether a new connection would lose queued commands or watched keys.
    pub(super) fn has_transaction_state(&self) -> bool {
        self.is_in_transaction() || self.transaction.watched.is_some()
    }

    /// The database of the client's next command, also within a transaction.
    pub(super) fn next_database(&self) -> Database {
        self.transaction.open.as_ref().and_then(|transaction| transaction.database).unwrap_or(self.database)
    }

    /// A command was answered with an error, so a transaction that it belongs to cannot be executed.
    pub(super) fn refuse_transaction(&mut self) {
        self.end_caching_exception();
        if let Some(transaction) = &mut self.transaction.open {
            **transaction = Transaction { is_refused: true, ..Transaction::default() };
        }
    }

    /// Queues a command until `EXEC`. Returns false if the command must be executed now.
    #[cold]
    pub(super) fn queue(&mut self, command: &Command, args: &Args<'_>) -> bool {
        let most = limits(&self.login, &self.port).request.min(MAX_QUEUED_BYTES);
        let Some(Transaction { queue, is_refused, database }) = self.transaction.open.as_deref_mut() else {
            return false;
        };
        if is_control(command) || command.is_watch() || matches!(command.name, "quit" | "reset") {
            return false;
        }
        if !*is_refused {
            queue.push(args);
            *database = selected_by(command, args).or(*database);
        }
        if queue.bytes() > most {
            self.refuse_transaction();
            self.answer(Reply::error("ERR the transaction is too long: send its commands in several parts"));
        } else {
            self.answer(Reply::Simple("QUEUED"));
        }
        true
    }

    /// Answers a `WATCH` that can't be executed.
    pub(super) fn reject_watch(&mut self, args: &Args<'_>) -> bool {
        if self.transaction.open.is_some() {
            self.answer(Reply::error("ERR WATCH inside MULTI is not allowed"));
            return true;
        }
        let known = self.transaction.watched.iter().flat_map(|watched| &watched.keys).map(|watched| &watched.key[..]);
        let bytes: usize = known.chain(args[1..].iter().copied()).map(|key| key.len() + WATCHED_KEY_OVERHEAD).sum();
        if bytes > MAX_WATCHED_BYTES {
            // A client that pipelines doesn't see the error in time, so its transaction has to fail, too.
            self.transaction.watched.get_or_insert_default().is_incomplete = true;
            self.answer(Reply::error("ERR too many keys are watched; send UNWATCH, and watch fewer"));
        }
        bytes > MAX_WATCHED_BYTES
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
            (_, Some(_)) if watched.as_ref().is_some_and(|watched| watched.is_incomplete) => {
                "EXECABORT Transaction discarded because too many keys were watched."
            }
            (_, Some(transaction)) => {
                return self.execute_transaction(
                    batch,
                    transaction.queue,
                    watched.map(|watched| watched.keys).unwrap_or_default(),
                );
            }
            (_, None) => "ERR EXEC without MULTI",
        };
        self.answer(Reply::error(error));
    }

    fn execute_transaction(&mut self, batch: &mut Batch, queue: CommandQueue, watched: Watched) {
        // Permissions may have changed meanwhile.
        if !self.login.is_unrestricted() {
            let mut database = self.database;
            for (command, args) in queue.iter() {
                if self.reject_by_acl_in(database, batch, command, &args) {
                    return;
                }
                database = selected_by(command, &args).unwrap_or(database);
            }
        }
        self.track_transaction(&queue);
        let (context, caller) = self.task_context();
        let task = match queue.partition_of_short_writes(self.port.engine.partitions()).filter(|_| watched.is_empty()) {
            Some(partition) => Task::short_transaction(context, &caller, queue, partition),
            None => Task::transaction(context, caller, queue, watched),
        };
        self.start(batch, task);
    }
}

pub(super) fn is_control(command: &Command) -> bool {
    matches!(command.name, "multi" | "exec" | "discard")
}
