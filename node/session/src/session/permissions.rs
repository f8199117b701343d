//! Checks the user's ACL before a command is executed or queued in a transaction.

use mizuya_store::{
    commands::{
        Args, Database,
        command_table::Command,
        transaction::{CommandQueue, selected_by},
    },
    resp::Reply,
};

use super::Session;
use crate::{access::Refusal, backend::Batch};

impl Session {
    /// Returns the error reply if the ACL denies the command in `database`, and records the denial.
    pub(super) fn authorize(
        &self,
        batch: &Batch,
        database: Database,
        command: &'static Command,
        args: &Args<'_>,
    ) -> Result<(), Reply> {
        if self.login.is_unrestricted() {
            return Ok(());
        }
        let default_map = &self.port.backend.settings().dmap_name;
        let Some(refusal) = self.login.check_acl(command, args, database, default_map.as_bytes()) else {
            return Ok(());
        };
        let (reason, object) = match &refusal {
            Refusal::Command(name) => ("command", name.as_bytes()),
            Refusal::Key(key) => ("key", &key[..]),
            Refusal::Channel(channel) => ("channel", &channel[..]),
            Refusal::KeyNames | Refusal::AllKeys => ("key", &b"*"[..]),
            Refusal::Database(number) => ("database", number.as_bytes()),
            Refusal::NotAuthenticated => return Err(refusal.reply_to(command.name)),
        };
        let now = batch.context.clock().now;
        let user = self.login.user_name().as_bytes();
        self.port.access.denials.add(reason, object, user, self.client.line(now), now);
        Err(refusal.reply_to(command.name))
    }

    /// Returns the error reply for the first denied command of a transaction.
    pub(super) fn authorize_transaction(&self, batch: &Batch, queue: &CommandQueue) -> Result<(), Reply> {
        if self.login.is_unrestricted() {
            return Ok(());
        }
        let mut database = self.database;
        for (command, args) in queue.iter() {
            self.authorize(batch, database, command, &args)?;
            database = selected_by(command, &args).unwrap_or(database);
        }
        Ok(())
    }
}
