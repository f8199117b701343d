//! `CLIENT TRACKING` and its relatives, and the reads and writes of a connection that has it on (rules I1 to I6,
//! tracking).

use std::time::Duration;

use mizuya_store::{
    clock::Millis,
    commands::{
        Access, Args, Database, MAX_KEY_BYTES,
        command_table::{Command, CommandId},
        transaction::CommandQueue,
    },
    mutant,
    resp::Reply,
};

use super::{
    outbox::Outbox,
    tracking_options::{TrackingMode, TrackingOptions},
    transactions::TransactionState,
};
use crate::{access::Login, port::Port, pushes::trackers::invalidate};

/// Keys of one command that are tracked under one lock.
const KEYS_AT_ONCE: usize = 256;
/// How long an invalidation may wait for the replies before it.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// The tracking of a connection between `CLIENT TRACKING ON` and `OFF`.
pub(super) struct ClientTracking {
    connection: u64,
    options: TrackingOptions,
    /// The newest invalidation reaches the output when this many requests have.
    behind: u64,
    /// While an invalidation waits: when it is overdue, and its `behind`.
    overdue: Option<(Millis, u64)>,
}

impl ClientTracking {
    /// Takes over the invalidations that wait in `former`, from before the options were changed.
    pub(super) fn new(connection: u64, options: TrackingOptions, former: Option<&Self>) -> Self {
        let (behind, overdue) = former.map_or((0, None), |former| (former.behind, former.overdue));
        Self { connection, options, behind, overdue }
    }

    /// Unregisters the connection, and removes its interests.
    pub(super) fn disable(self, port: &Port) {
        port.pushes.trackers.disable(self.connection);
        port.backend.call(|node, clock, _, effects| {
            node.subscriptions().remove_interests(&self.options.interests(), clock, effects)
        });
    }

    pub(super) fn options(&self) -> &TrackingOptions {
        &self.options
    }

    /// Records that an invalidation can't be written before this many requests are.
    pub(super) fn wait_behind(&mut self, requests: u64) {
        self.behind = requests;
    }

    /// Invalidates everything at once, if an invalidation has waited too long behind a command, whose primary may be
    /// unreachable for seconds (rule I5, missed changes). The invalidation still follows that command's reply.
    pub(super) fn overtake_slow_commands(&mut self, waits_in_mailbox: bool, outbox: &mut Outbox, now: Millis) {
        let written = outbox.queue.written_requests();
        let behind = if waits_in_mailbox { outbox.queue.next_request() + 1 } else { self.behind };
        if behind <= written {
            self.overdue = None;
            return;
        }
        if self.overdue.take_if(|(at, _)| now >= *at).is_some_and(|(_, behind)| behind > written)
            && outbox.queue.allows_push_ahead()
            && !mutant!("invalidation_waits_for_slow_commands")
        {
            outbox.write_ahead(&invalidate(Reply::Nil));
        }
        self.overdue.get_or_insert((now + MAX_WAIT, behind));
    }

    /// Returns when to call [`Self::overtake_slow_commands`] again.
    pub(super) fn deadline(&self) -> Option<Millis> {
        self.overdue.map(|(at, _)| at)
    }

    /// Answers `CLIENT CACHING`, whose argument is valid only in `mode`.
    pub(super) fn make_exception(tracking: Option<&mut Self>, mode: TrackingMode) -> Reply {
        match tracking.filter(|tracking| tracking.options.mode == mode) {
            Some(tracking) => {
                tracking.options.has_exception = true;
                Reply::OK
            }
            None => Reply::error(
                "ERR CLIENT CACHING YES needs CLIENT TRACKING ON OPTIN, and CLIENT CACHING NO needs OPTOUT",
            ),
        }
    }

    /// Ends the effect of `CLIENT CACHING`, after the next command has run or was refused.
    pub(super) fn end_exception(&mut self) {
        self.options.has_exception = false;
    }

    /// Tracks a command's reads and invalidates its writes. Call this right before the command is executed or deferred,
    /// so that no push comes between this call and the reply.
    pub(super) fn track(&mut self, port: &Port, command: &Command, args: &Args<'_>, outbox: &mut Outbox) {
        self.invalidate_writes(port, command, args, outbox);
        self.track_reads(port, command, args);
        self.end_exception();
    }

    /// Tracks a transaction's keys. Writes come first, or they would untrack a key whose read is not answered yet.
    pub(super) fn track_transaction(&mut self, port: &Port, queue: &CommandQueue, outbox: &mut Outbox) {
        queue.iter().for_each(|(command, args)| self.invalidate_writes(port, command, &args, outbox));
        queue.iter().for_each(|(command, args)| self.track_reads(port, command, &args));
    }

    fn invalidate_writes(&mut self, port: &Port, command: &Command, args: &Args<'_>, outbox: &mut Outbox) {
        if command.access != Access::Write {
            return;
        }
        let written = command.key_accesses(args).filter(|(_, access)| access.writes || command.is_script());
        let keys = written.map(|(key, _)| Some(key)).chain(command.writes_all_keys().then_some(None));
        if let Some(push) = port.pushes.trackers.own_write(self.connection, keys, &port.backend) {
            outbox.queue.write_push(&push);
            self.wait_behind(outbox.queue.next_request());
        }
    }

    fn track_reads(&self, port: &Port, command: &Command, args: &Args<'_>) {
        if !command.flags.contains(&"readonly") || !self.options.tracks_next_read() {
            return;
        }
        let node = port.backend.node();
        let mut keys = command.keys_in(args).filter(|key| key.len() <= MAX_KEY_BYTES).peekable();
        while keys.peek().is_some() {
            port.pushes.trackers.update(|tracking, out| {
                keys.by_ref().take(KEYS_AT_ONCE).for_each(|key| tracking.read(self.connection, key, node, out));
            });
        }
    }
}

fn is_client_subcommand(command: &Command, args: &Args<'_>, names: &[&str]) -> bool {
    command.id == CommandId::Client && names.iter().any(|name| args[1].eq_ignore_ascii_case(name.as_bytes()))
}

/// Whether the command is `CLIENT TRACKING` or one of its relatives.
pub(super) fn is_tracking_command(command: &Command, args: &Args<'_>) -> bool {
    is_client_subcommand(command, args, &["caching", "getredir", "tracking", "trackinginfo"])
}

/// Whether [`ClientTracking::track`] applies to the command.
pub(super) fn is_tracked(command: &Command, transaction: &TransactionState) -> bool {
    // `EXEC` is tracked with its commands. The others keep the effect of `CLIENT CACHING`, as in Redis.
    match command.id {
        CommandId::Client | CommandId::Multi => false,
        CommandId::Exec | CommandId::Watch => !transaction.is_open(),
        _ => true,
    }
}

/// Refuses a command after which invalidations would be missed.
pub(super) fn check_command(
    tracking: Option<&ClientTracking>,
    transaction: &TransactionState,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Reply> {
    // `EXEC` runs `CLIENT` and `MONITOR` after the commands with keys, so the new mode would come too late.
    let changes_mode =
        command.id == CommandId::Monitor || is_client_subcommand(command, args, &["caching", "tracking"]);
    let error = if changes_mode && transaction.is_open() {
        "ERR CLIENT TRACKING, CLIENT CACHING and MONITOR are not allowed inside MULTI; send them before it"
    } else if command.id == CommandId::Hello && matches!(args, [_, b"2", ..]) && tracking.is_some() {
        "ERR RESP2 does not support invalidation messages; send CLIENT TRACKING OFF first"
    } else {
        return Ok(());
    };
    Err(Reply::error(error))
}

/// Writes an invalidation push. With `BCAST`, omits the keys that the user may not read.
pub(super) fn write_invalidation(push: &Reply, broadcast_in: Option<Database>, login: &Login, outbox: &mut Outbox) {
    if let Some(database) = broadcast_in.filter(|_| !login.is_unrestricted())
        && let Reply::Push(items) = push
        && let [_, Reply::Array(keys)] = &items[..]
    {
        let may_read = |key: &&Reply| matches!(key, Reply::Bulk(key) if login.may_read(database, key));
        let readable: Vec<_> = keys.iter().filter(may_read).cloned().collect();
        if !readable.is_empty() {
            outbox.queue.write_push(&invalidate(Reply::Array(readable)));
        }
    } else {
        outbox.queue.write_push(push);
    }
}
