//! `CLIENT TRACKING` and its relatives, and the reads and writes of a connection that has it on (rules I1 to I6,
//! tracking).

use mizuya_store::{
    commands::{Access, Args, Database, MAX_KEY_BYTES, command_table::Command, transaction::CommandQueue},
    resp::{Protocol, Reply},
};

use super::{
    Session,
    tracking_options::{TrackingMode, TrackingOptions},
};
use crate::{client::pushes::trackers::invalidate, engine::Batch};

/// Keys of one command that are tracked under one lock.
const KEYS_AT_ONCE: usize = 256;

fn is_client_subcommand(command: &Command, args: &Args<'_>, names: &[&str]) -> bool {
    command.name == "client" && names.iter().any(|name| args[1].eq_ignore_ascii_case(name.as_bytes()))
}

/// Whether the command belongs to [`Session::answer_tracking_command`].
pub(super) fn is_tracking_command(command: &Command, args: &Args<'_>) -> bool {
    is_client_subcommand(command, args, &["caching", "getredir", "tracking", "trackinginfo"])
}

impl Session {
    fn tracking(&self) -> Option<&TrackingOptions> {
        self.deferred.pushes.as_ref()?.tracking.as_ref()
    }

    fn tracking_mut(&mut self) -> Option<&mut TrackingOptions> {
        self.deferred.pushes.as_mut()?.tracking.as_mut()
    }

    /// Refuses a command after which invalidations would be missed. Returns whether it did.
    pub(super) fn reject_for_tracking(&mut self, command: &Command, args: &Args<'_>) -> bool {
        // `EXEC` runs `CLIENT` and `MONITOR` after the commands with keys, so the new mode would come too late.
        let changes_mode = command.name == "monitor" || is_client_subcommand(command, args, &["caching", "tracking"]);
        let error = if changes_mode && self.is_in_transaction() {
            "ERR CLIENT TRACKING, CLIENT CACHING and MONITOR are not allowed inside MULTI; send them before it"
        } else if command.name == "hello" && matches!(args, [_, b"2", ..]) && self.tracking().is_some() {
            "ERR RESP2 does not support invalidation messages; send CLIENT TRACKING OFF first"
        } else {
            return false;
        };
        self.answer(Reply::error(error));
        true
    }

    pub(super) fn answer_tracking_command(&mut self, batch: &mut Batch, args: &Args<'_>) {
        let is = |index: usize, word: &str| args[index].eq_ignore_ascii_case(word.as_bytes());
        let reply = match &args[1].to_ascii_lowercase()[..] {
            b"getredir" => TrackingOptions::redirect(self.tracking()),
            b"trackinginfo" => TrackingOptions::describe(self.tracking()),
            b"caching" if is(2, "yes") => self.make_exception(TrackingMode::OptIn),
            b"caching" if is(2, "no") => self.make_exception(TrackingMode::OptOut),
            b"tracking" if is(2, "off") => {
                self.end_tracking();
                Reply::OK
            }
            b"tracking" if is(2, "on") => match self.begin_tracking(batch, &args[3..]) {
                Ok(()) => return,
                Err(error) => error,
            },
            _ => Reply::error("ERR syntax error"),
        };
        self.answer(reply);
    }

    /// Answers when all members send their changes to this node.
    fn begin_tracking(&mut self, batch: &mut Batch, words: &Args<'_>) -> Result<(), Reply> {
        let options = TrackingOptions::parse(words, self.tracking())?;
        if self.protocol != Protocol::Resp3 {
            return Err(Reply::error("ERR CLIENT TRACKING needs RESP3; send HELLO 3 first"));
        }
        let port = self.port.clone();
        let node = port.engine.node();
        let clock = batch.context.clock();
        let ticket = node.subscriptions().add_interests(&options.interests(), clock, &mut batch.effects)?;
        port.pushes.trackers.enable(self.mailbox(), options.listener.clone(), ticket, &port.engine);
        if let Some(former) = self.push_state().tracking.replace(options) {
            node.subscriptions().remove_interests(&former.interests(), clock, &mut batch.effects);
        }
        self.answer_when_confirmed(Reply::OK, ticket);
        Ok(())
    }

    pub(super) fn end_tracking(&mut self) {
        if let Some(options) = self.deferred.pushes.as_mut().and_then(|state| state.tracking.take()) {
            self.port.pushes.trackers.disable(self.client.id);
            self.port.engine.call(|node, clock, _, effects| {
                node.subscriptions().remove_interests(&options.interests(), clock, effects)
            });
        }
    }

    /// Invalidates everything after the last reply, when the node closes the connection. Jedis doesn't notice a closed
    /// connection while it serves hits, but it reads pushes (rule I5, missed changes).
    pub(in crate::client) fn invalidate_before_close(&mut self) {
        if self.tracking().is_some() {
            self.write_push(&invalidate(Reply::Nil));
        }
    }

    /// Answers `CLIENT CACHING`, whose argument is valid only in `mode`.
    fn make_exception(&mut self, mode: TrackingMode) -> Reply {
        match self.tracking_mut().filter(|options| options.mode == mode) {
            Some(options) => {
                options.has_exception = true;
                Reply::OK
            }
            None => Reply::error(
                "ERR CLIENT CACHING YES needs CLIENT TRACKING ON OPTIN, and CLIENT CACHING NO needs OPTOUT",
            ),
        }
    }

    /// Ends the effect of `CLIENT CACHING`, after the next command has run or was refused.
    pub(super) fn end_caching_exception(&mut self) {
        if let Some(options) = self.tracking_mut() {
            options.has_exception = false;
        }
    }

    /// Call it right before a command is executed or deferred, so that no push comes between this and its reply.
    pub(super) fn track(&mut self, command: &Command, args: &Args<'_>) {
        match command.name {
            _ if self.tracking().is_none() => return,
            // `EXEC` is tracked with its commands. The others keep the effect of `CLIENT CACHING`, as in Redis.
            "client" | "multi" => return,
            "exec" if self.is_in_transaction() => return,
            _ => {}
        }
        self.invalidate_writes(command, args);
        self.track_reads(command, args);
        self.end_caching_exception();
    }

    /// Tracks a transaction's keys. Writes come first, or they would untrack a key whose read is not answered yet.
    pub(super) fn track_transaction(&mut self, queue: &CommandQueue) {
        if self.tracking().is_some() {
            queue.iter().for_each(|(command, args)| self.invalidate_writes(command, &args));
            queue.iter().for_each(|(command, args)| self.track_reads(command, &args));
        }
    }

    fn invalidate_writes(&mut self, command: &Command, args: &Args<'_>) {
        if command.access != Access::Write {
            return;
        }
        let written = command.key_accesses(args).filter(|(_, access)| access.writes || command.is_script());
        let keys = written.map(|(key, _)| Some(key)).chain(command.writes_all_keys().then_some(None));
        if let Some(push) = self.port.pushes.trackers.own_write(self.client.id, keys, &self.port.engine) {
            self.write_push(&push);
        }
    }

    fn track_reads(&self, command: &Command, args: &Args<'_>) {
        if !command.flags.contains(&"readonly") || !self.tracking().is_some_and(TrackingOptions::tracks_next_read) {
            return;
        }
        let node = self.port.engine.node();
        let mut keys = command.keys_in(args).filter(|key| key.len() <= MAX_KEY_BYTES).peekable();
        while keys.peek().is_some() {
            self.port.pushes.trackers.update(|tracking, out| {
                keys.by_ref().take(KEYS_AT_ONCE).for_each(|key| tracking.read(self.client.id, key, node, out));
            });
        }
    }

    /// Leaves out the keys of a broadcast that the user may not read.
    pub(super) fn write_invalidation(&mut self, push: &Reply, broadcast_in: Option<Database>) {
        if self.tracking().is_none() {
            return;
        }
        if let Some(database) = broadcast_in.filter(|_| !self.login.is_unrestricted())
            && let Reply::Push(items) = push
            && let [_, Reply::Array(keys)] = &items[..]
        {
            let may_read = |key: &&Reply| matches!(key, Reply::Bulk(key) if self.login.may_read(database, key));
            let readable: Vec<_> = keys.iter().filter(may_read).cloned().collect();
            if !readable.is_empty() {
                self.write_push(&invalidate(Reply::Array(readable)));
            }
        } else {
            self.write_push(push);
        }
    }
}
