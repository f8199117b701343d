//! Checks the user's ACL before a command is executed or queued in a transaction.

use mizuya_store::commands::{Args, Database, command_table::Command};

use super::Session;
use crate::{client::access::Refusal, engine::Batch};

impl Session {
    /// Returns whether the request was answered without being executed: the ACL denies it, it writes a loaded key, or
    /// it was queued in a transaction.
    #[cold]
    pub(super) fn reject_or_queue(&mut self, batch: &Batch, command: &'static Command, args: &Args<'_>) -> bool {
        if !self.login.is_unrestricted() && self.reject_by_acl_in(self.next_database(), batch, command, args)
            || self.reject_for_loads(command, args)
            || self.answer_for_subscriber(command, args)
            || self.reject_for_tracking(command, args)
        {
            self.refuse_transaction();
            return true;
        }
        let is_queued = self.queue(command, args);
        if !is_queued {
            self.track(command, args);
        }
        is_queued
    }

    /// Replies with an error if the ACL denies the request, and returns whether it did.
    pub(super) fn reject_by_acl(&mut self, batch: &Batch, command: &'static Command, args: &Args<'_>) -> bool {
        self.reject_by_acl_in(self.database, batch, command, args)
    }

    pub(super) fn reject_by_acl_in(
        &mut self,
        database: Database,
        batch: &Batch,
        command: &'static Command,
        args: &Args<'_>,
    ) -> bool {
        let default_map = &self.port.engine.settings().dmap_name;
        let Some(refusal) = self.login.check_acl(command, args, database, default_map.as_bytes()) else {
            return false;
        };
        let (reason, object) = match &refusal {
            Refusal::Command(name) => ("command", name.as_bytes()),
            Refusal::Key(key) => ("key", &key[..]),
            Refusal::Channel(channel) => ("channel", &channel[..]),
            Refusal::KeyNames => ("key", &b"*"[..]),
            Refusal::Database(number) => ("database", number.as_bytes()),
            Refusal::NotAuthenticated => ("", &b""[..]),
        };
        if !reason.is_empty() {
            let now = batch.context.clock().now;
            let user = self.login.user_name().as_bytes();
            self.port.access.denials.add(reason, object, user, self.client.line(now), now);
        }
        self.answer(refusal.reply_to(command.name));
        true
    }
}
