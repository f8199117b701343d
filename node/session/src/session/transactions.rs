//! `MULTI`, `EXEC`, `DISCARD` and `WATCH` (rule C3, several keys).
//!
//! The connection collects commands and watched keys. `EXEC` gives them to a [`Task`], which decides how they run.
//!
//! [`Task`]: mizuya_cluster::multi::Task

use mizuya_cluster::multi::Watched;
use mizuya_limits::Reservation;
use mizuya_store::{
    commands::{
        Args, Database,
        command_table::{Command, CommandId},
        transaction::{CommandQueue, selected_by},
    },
    resp::{Obstacle, Reply},
};

use crate::memory::ClientMemory;

/// Limit on queued bytes, so that the whole transaction fits into one frame between nodes.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Limit on the keys that one client watches. The next constant is the overhead counted per key.
const MAX_WATCHED_BYTES: usize = 256 << 10;
const WATCHED_KEY_OVERHEAD: usize = 100;

/// A connection's queued commands and watched keys. Both are boxed, because most connections have neither.
#[derive(Default)]
pub(crate) struct TransactionState {
    open: Option<Box<Transaction>>,
    watched: Option<Box<Watch>>,
}

/// Keys that must not change before `EXEC`.
struct Watch {
    keys: Watched,
    reservation: Reservation,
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

/// The session's next action after `MULTI`, `EXEC` or `DISCARD`.
pub(super) enum TransactionAction {
    Answer(Reply),
    Execute { queue: CommandQueue, watched: Watched },
}

impl TransactionState {
    /// Memory of commands that wait for `EXEC`.
    #[inline]
    pub(super) fn queued_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |transaction| transaction.queue.bytes())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Whether the client could reconnect without losing state: no transaction is open, and no key is watched.
    pub(super) fn is_empty(&self) -> bool {
        !self.is_open() && self.watched.is_none()
    }

    /// Returns the database of the open transaction's last `SELECT`.
    pub(super) fn selected_database(&self) -> Option<Database> {
        self.open.as_ref()?.database
    }

    /// Makes `EXEC` fail, if a transaction is open.
    pub(super) fn refuse(&mut self) {
        if let Some(transaction) = &mut self.open {
            **transaction = Transaction { is_refused: true, ..Transaction::default() };
        }
    }

    /// Queues a command until `EXEC`, and returns its reply: an error if the transaction has become too long. Returns
    /// `None` if the command must be executed now.
    #[cold]
    pub(super) fn queue(&mut self, command: &Command, args: &Args<'_>, max_request: usize) -> Option<Reply> {
        use CommandId::{Discard, Exec, Multi, Quit, Reset, Watch};
        let Transaction { queue, is_refused, database } = self.open.as_deref_mut()?;
        if matches!(command.id, Multi | Exec | Discard | Watch | Quit | Reset) {
            return None;
        }
        if !*is_refused {
            queue.push(args);
            *database = selected_by(command, args).or(*database);
        }
        Some(if queue.bytes() > max_request.min(MAX_QUEUED_BYTES) {
            Reply::error("ERR the transaction is too long: send its commands in several parts")
        } else {
            Reply::Simple("QUEUED")
        })
    }

    /// Reserves memory for the keys of a `WATCH`, or refuses the command.
    pub(super) fn check_watch(&mut self, args: &Args<'_>, memory: &ClientMemory) -> Result<(), Reply> {
        if self.open.is_some() {
            return Err(Reply::error("ERR WATCH inside MULTI is not allowed"));
        }
        let watch = self.watched.get_or_insert_with(|| {
            let reservation = memory.watch_reservation();
            Box::new(Watch { keys: Watched::new(), reservation, is_incomplete: false })
        });
        let known = watch.keys.iter().map(|watched| &watched.key[..]);
        let bytes: usize = known.chain(args[1..].iter().copied()).map(|key| key.len() + WATCHED_KEY_OVERHEAD).sum();
        let error = if bytes > MAX_WATCHED_BYTES {
            Reply::error("ERR too many keys are watched; send UNWATCH, and watch fewer")
        } else if memory.try_watch(&mut watch.reservation, bytes) {
            return Ok(());
        } else {
            let reason = "the clients of this node watch too many keys; send UNWATCH, and try again later";
            Reply::not_executed(Obstacle::Overloaded, reason)
        };
        // A client that pipelines doesn't see the error in time, so its transaction has to fail, too.
        watch.is_incomplete = true;
        Err(error)
    }

    /// Adds watched keys. A key that is already watched keeps its first version.
    pub(super) fn add_watched(&mut self, keys: Watched) {
        let Some(Watch { keys: watched, .. }) = self.watched.as_deref_mut() else { return };
        for new in keys {
            if !watched.iter().any(|known| known.key == new.key && known.database == new.database) {
                watched.push(new);
            }
        }
    }

    /// Handles `MULTI`, `EXEC` and `DISCARD`.
    pub(super) fn control(&mut self, command: &Command, args: &Args<'_>) -> TransactionAction {
        let ends = command.id != CommandId::Multi && self.is_open();
        let watched = self.watched.take_if(|_| ends);
        let error = match (command.id, self.open.take()) {
            (CommandId::Exec, Some(_)) if args.len() > 1 => {
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
            }
            (CommandId::Exec, None) if args.len() > 1 => "ERR wrong number of arguments for 'exec' command",
            (CommandId::Multi, None) => {
                self.open = Some(Box::default());
                return TransactionAction::Answer(Reply::OK);
            }
            (CommandId::Multi, open) => {
                self.open = open;
                "ERR MULTI calls can not be nested"
            }
            (CommandId::Discard, Some(_)) => return TransactionAction::Answer(Reply::OK),
            (CommandId::Discard, None) => "ERR DISCARD without MULTI",
            (_, Some(transaction)) if transaction.is_refused => {
                "EXECABORT Transaction discarded because of previous errors."
            }
            (_, Some(_)) if watched.as_ref().is_some_and(|watched| watched.is_incomplete) => {
                "EXECABORT Transaction discarded because too many keys were watched."
            }
            (_, Some(transaction)) => {
                let watched = watched.map_or_default(|watched| watched.keys);
                return TransactionAction::Execute { queue: transaction.queue, watched };
            }
            (_, None) => "ERR EXEC without MULTI",
        };
        TransactionAction::Answer(Reply::error(error))
    }
}
