//! Runs scripts without a task on the primary of their keys (rule C6, scripts).

use mizuya_cluster::{LocalScript, RoutedCommand};
use mizuya_store::commands::{Args, command_table::Command, request::size_of_args, transaction::only_partition};

use super::Session;
use crate::engine::Batch;

impl Session {
    /// Executes `EVAL` or a relative on this node. False: nothing was done, and the script needs a task.
    pub(super) fn try_local_script(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) -> bool {
        let partition = only_partition(command, args, self.port.engine.partitions());
        let Some(partition) = partition.filter(|partition| self.may_send(&[*partition])) else { return false };
        let routed =
            RoutedCommand { command, partition, database: self.database, args, hint: None, may_use_near_cache: false };
        let permissions = self.login.permissions();
        let node = self.port.engine.node();
        let id = self.request_id(0);
        match node.requests().try_local_script(
            &mut batch.context,
            id,
            routed,
            permissions.as_deref(),
            &mut batch.effects,
        ) {
            LocalScript::Answered(reply) => self.answer(reply),
            LocalScript::AwaitsReplicas => self.await_slow_reply(batch, partition, size_of_args(args)),
            LocalScript::NeedsTask => return false,
        }
        true
    }
}
