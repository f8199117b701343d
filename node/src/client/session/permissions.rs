//! Refuses what the user may not do, before a command is executed or added to a transaction.

use mizuya_store::commands::{Args, borrow_args, command_table::Command, transaction};

use super::{Held, Session, transactions::TransactionPart};
use crate::{client::access::Refusal, engine::Batch};

impl Session {
    /// Permissions may have changed while it was held.
    pub(super) fn refuses_held(&mut self, batch: &Batch, held: &Held) -> bool {
        if self.login.may_do_everything() {
            return false;
        }
        if let Some(list) = &held.list {
            return !list.has_begun && list.steps.iter().any(|(command, args)| self.refuses(batch, command, &args));
        }
        let args = borrow_args(&held.args);
        match &held.part {
            TransactionPart::First(first) => {
                first.remaining.commands.iter().any(|(command, args)| self.refuses(batch, command, &args))
            }
            TransactionPart::Whole(_) => {
                let mut commands = transaction::commands_in(&args).into_iter().flatten();
                commands.any(|(command, args)| self.refuses(batch, command, args))
            }
            TransactionPart::None | TransactionPart::OneOf(_) => self.refuses(batch, held.command, &args),
        }
    }

    /// Whether a request was answered without being executed: the user may not make it, or it belongs to a transaction.
    #[cold]
    pub(super) fn refuses_or_queues(&mut self, batch: &Batch, command: &'static Command, args: &Args<'_>) -> bool {
        if !self.login.may_do_everything() && self.refuses(batch, command, args) {
            self.refuse_transaction();
            return true;
        }
        self.queue(command, args)
    }

    /// Answers a request that the user may not make.
    pub(super) fn refuses(&mut self, batch: &Batch, command: &'static Command, args: &Args<'_>) -> bool {
        let default_map = &self.port.engine.settings().dmap_name;
        let Some(refusal) = self.login.refuses(command, args, default_map.as_bytes()) else { return false };
        let (reason, object) = match &refusal {
            Refusal::Command(name) => ("command", name.as_bytes()),
            Refusal::Key(key) => ("key", &key[..]),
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
