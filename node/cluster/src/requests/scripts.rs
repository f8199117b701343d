//! `EVAL`: a script runs under the lock of its keys' partition, so nobody sees a state between its commands (rule C6, scripts).
//!
//! Its changes go to the copies as those of a transaction do: all or none. It must not wait for another member meanwhile. So if it wants
//! something of another partition, what it has changed is undone, and the reply is [`script::ELSEWHERE`]: the node whose client has sent it
//! runs it again, command by command. A script that passes a limit is undone, too.

use std::time::Duration;

use mizuya_script::{Call, Limits, Timer};
use mizuya_store::{
    commands::{Access, script, transaction::only_partition},
    resp::Reply,
};

use super::{
    Requests, RoutedCommand,
    transactions::{Allowance, answer_together},
};
use crate::{call::CallContext, origin::Origin, replica::Replica};

/// Other clients of the partition wait meanwhile.
const MAX_TIME: Duration = Duration::from_millis(100);

impl Requests {
    pub(super) fn execute_script(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        cx: &mut CallContext<'_>,
    ) -> Option<Reply> {
        let before = replica.last().sequence;
        match self.run_script(replica, origin, routed, &mut Allowance::new(routed.args, cx), cx) {
            Err(reason) => Some(reason),
            Ok(reply) if replica.last().sequence == before && routed.command.access == Access::Read => {
                cx.shared.outboxes.schedule_replication(replica, cx.effects);
                replica.answer_read(origin, reply, cx.now())
            }
            Ok(reply) => answer_together(replica, origin, reply, before, cx),
        }
    }

    /// Fails with the reason why the script was stopped. Then its changes are undone: here, or by a caller that has begun to record them.
    pub(super) fn run_script(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        allowance: &mut Allowance,
        cx: &mut CallContext<'_>,
    ) -> Result<Reply, Reply> {
        let request = match script::Request::parse(routed.args) {
            Ok(request) => request,
            Err(error) => return Ok(error),
        };
        let limits = Limits::new(MAX_TIME, Timer::Cpu, cx.shared.partitions.max_value);
        let call = Call { text: request.text, keys: request.keys, args: request.args, limits, random: cx.random };
        let caller_undoes = replica.is_undoable();
        if !caller_undoes {
            replica.begin_undoable();
        }
        let ran = mizuya_script::run(call, |args| {
            if let Some(reply) = script::answer_at_once(args, cx.clock) {
                return Ok(reply);
            }
            let command = match script::command(request.permissions, routed.command, args, cx.shared.authorize.get()) {
                Ok(command) => command,
                Err(error) => return Ok(error),
            };
            if only_partition(command, args, cx.shared.config.partitions) != Some(routed.partition) {
                return Err(script::elsewhere());
            }
            let one = RoutedCommand { command, args, hint: None, ..routed };
            let too_much = || Reply::error("ERR the script has read or rewritten too much, and was ended");
            self.execute_in_transaction(replica, origin, one, allowance, cx).ok_or_else(too_much)
        });
        cx.effects.work += ran.work;
        match ran.result {
            _ if caller_undoes => {}
            Err(_) if !mutant!("stopped_script_keeps_its_changes") => {
                cx.shared.partitions.accounted(replica, Replica::undo_changes)
            }
            _ => replica.keep_changes(),
        }
        // Otherwise it would run again.
        ran.result.map(|reply| {
            if script::is_elsewhere(&reply) { Reply::error(format!("ERR {}", script::ELSEWHERE)) } else { reply }
        })
    }
}
