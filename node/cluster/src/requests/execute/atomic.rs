//! Atomic execution for transactions, scripts and the steps of isolated commands. Each runs several commands under one
//! partition's lock, within a budget, and its changes are replicated together or undone (rule C3, several keys; rule
//! C6, scripts).

use mizuya_store::{
    clock::Millis,
    commands::wrong_kind,
    commands::{
        Access, Args, Database, MAX_WORK,
        command_table::{Command, CommandId},
        request::{KeySet, size_of_args},
        transaction::MAX_PROCESSED_BYTES,
    },
    compression::MAX_COMPRESSION_WORK,
    entries::mix,
    partition::Partition,
    resp::{Declined, Reply},
};

use super::{Terms, admission::Requirements, copies::NoRoom, execute_on_store, publish::publish};
use crate::{
    call::CallContext,
    partitions::pinned::Allowance,
    protocol::origin::{Origin, RequestOptions},
    replica::PartitionCopy,
    requests::{Envelope, Execution, NOT_NOW, RoutedCommand},
};

/// Why a transaction or script stopped early.
pub(super) enum Halt {
    /// The request has to wait for locks on these keys (rule X6, waiters).
    Locked(KeySet),
    /// The request failed or was declined, with this reply.
    Failed(Reply),
}

impl Halt {
    pub(super) const TOO_LARGE: Self = Self::Failed(Declined::TooLarge.reply());

    /// An attempt holds locks, and so must not wait (rule X5, no waiting with locks).
    pub(super) fn for_memory(copy: &PartitionCopy) -> Self {
        if copy.is_private() { Self::Failed(NOT_NOW) } else { Self::Locked(KeySet::default()) }
    }
}

/// The origin, partition and options for the commands of a transaction or script.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(super) origin: &'a Origin,
    pub(super) partition: Partition,
    pub(super) options: RequestOptions,
}

impl<'a> Scope<'a> {
    pub(in crate::requests) fn of(request: &'a Envelope) -> Self {
        Self { origin: &request.origin, partition: request.partition, options: request.options }
    }

    pub(super) fn in_database(self, database: Database) -> Self {
        Self { options: self.options.in_database(database), ..self }
    }

    pub(super) fn route<'b>(self, command: &'static Command, args: &'b Args<'b>) -> RoutedCommand<'b> {
        RoutedCommand::new(command, self.partition, self.options, args)
    }

    /// Calls `run` under the partition's lock, and replicates its changes atomically. If `run` halts, they are undone,
    /// provided that it has called `PartitionCopy::begin_undoable`.
    pub(super) fn execute_atomically(
        self,
        requirements: Requirements<'_>,
        deadline: Millis,
        cx: &mut CallContext<'_>,
        run: impl FnOnce(&mut PartitionCopy, &mut CallContext<'_>) -> Result<Reply, Halt>,
    ) -> Execution {
        let origin = self.origin;
        let mut copy = match requirements.admit(self.partition, deadline, cx) {
            Ok(copy) => copy,
            Err(execution) => return execution,
        };
        let before = copy.last().sequence;
        let work_before = cx.effects.work;
        let result = run(&mut copy, cx);
        cx.shared.slow_lane.count(work_before, cx.effects);
        if result.is_err() && !mutant!("stopped_script_keeps_its_changes") {
            cx.shared.partitions.accounted(&mut copy, PartitionCopy::undo_changes);
        }
        copy.keep_changes();
        match result {
            Err(Halt::Locked(keys)) => Execution::Locked(keys),
            Err(Halt::Failed(reply)) if reply.declined() == Some(Declined::NotNow) => Execution::RetryUntil(deadline),
            Err(Halt::Failed(reply)) => Execution::Answered { reply, near_cache_ms: 0 },
            Ok(reply) if requirements.access == Access::Read && copy.last().sequence == before => {
                let reply = copy.answer_read(origin, reply, cx.now());
                if reply.is_none() {
                    cx.schedule_replication(&mut copy);
                }
                Execution::of(reply)
            }
            Ok(reply) => Execution::of(answer_together(&mut copy, origin, reply, before, cx)),
        }
    }
}

/// The resources that a transaction or script has used. They are limited, because other clients of the partition wait
/// (rule M3, short work).
#[derive(Default)]
pub(super) struct ExecutionBudget {
    pub(super) reply_bytes: usize,
    pub(super) allowance: Allowance,
    written_bytes: usize,
    /// Writes up to the request's own size don't count, because the client's values are in memory already.
    request_bytes: usize,
    work_before: usize,
    /// The part of the work that doesn't count: at its limit, further values are stored plain.
    compression_work: usize,
}

impl ExecutionBudget {
    pub(crate) fn new(request_bytes: usize, cx: &CallContext<'_>) -> Self {
        Self { request_bytes, work_before: cx.effects.work, ..Self::default() }
    }

    pub(super) fn is_used_up(&self, cx: &CallContext<'_>) -> bool {
        let bytes = self.reply_bytes + self.written_bytes.saturating_sub(self.request_bytes);
        bytes > MAX_PROCESSED_BYTES || cx.effects.work - self.work_before > MAX_WORK + self.compression_work
    }

    /// Executes a script's command, of which only the writes count. The script's own limits bound its time, and the
    /// memory for what it reads.
    pub(super) fn execute_for_script(
        &mut self,
        copy: &mut PartitionCopy,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        cx: &mut CallContext<'_>,
    ) -> Result<Reply, Halt> {
        let mut own = Self { reply_bytes: 0, work_before: cx.effects.work, ..*self };
        let result = own.execute_step(copy, origin, routed, cx);
        self.written_bytes = own.written_bytes;
        self.compression_work = own.compression_work;
        result
    }

    /// Executes one command of a transaction or script and counts its cost, unless the budget is exhausted.
    pub(super) fn execute_step(
        &mut self,
        copy: &mut PartitionCopy,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        cx: &mut CallContext<'_>,
    ) -> Result<Reply, Halt> {
        let RoutedCommand { command, args, .. } = routed;
        if self.is_used_up(cx) {
            return Err(Halt::TOO_LARGE);
        }
        if command.is_publish() {
            self.written_bytes += size_of_args(args);
            return match publish(copy, routed, cx) {
                Ok(published) => Ok(published.reply),
                // The error is true only if the earlier commands are undone (rule C8, not executed).
                Err(error) if error.promises_no_effect() && !mutant!("refused_message_keeps_earlier_writes") => {
                    Err(Halt::Failed(error))
                }
                Err(error) => Ok(error),
            };
        }
        // Each command needs its own random number.
        cx.random = mix(cx.random);
        if command.id == CommandId::Mget {
            // Read the keys one by one, because the command may name a long value many times.
            let mut values = Vec::with_capacity(args.len() - 1);
            for key in &args[1..] {
                let one = RoutedCommand { command: CommandId::Get.row(), args: &[&b"get"[..], *key], ..routed };
                match self.execute_step(copy, origin, one, cx)? {
                    reply if reply.is_error() && reply == wrong_kind() => values.push(Reply::Nil),
                    // After any other error, such as `NOTLOADED`, the key may exist.
                    error if error.is_error() => return Ok(error),
                    value => values.push(value),
                }
            }
            return Ok(Reply::Array(values));
        }
        let hint = cx.shared.partitions.hint_for(command, routed.options.database, args);
        let terms = Terms { allowance: self.allowance, may_compress: self.compression_work < MAX_COMPRESSION_WORK };
        let done = execute_on_store(origin, copy, RoutedCommand { hint, ..routed }, terms, cx);
        let done = done.map_err(|NoRoom| Halt::for_memory(copy))?;
        self.compression_work += done.compression_work;
        if done.reply.exceeds_limit() && copy.is_undoable() {
            return Err(Halt::Failed(done.reply));
        }
        if done.last_change.is_some() {
            // Keys take memory, too.
            self.written_bytes += done.written.max(size_of_args(args));
        }
        self.reply_bytes += done.reply.size_hint();
        Ok(done.reply.without_loading())
    }
}

/// Replicates the changes after `before` atomically (rule W11, atomicity), and makes the reply wait for them.
pub(super) fn answer_together(
    copy: &mut PartitionCopy,
    origin: &Origin,
    reply: Reply,
    before: u64,
    cx: &mut CallContext<'_>,
) -> Option<Reply> {
    cx.schedule_replication(copy);
    copy.mark_atomic_since(before, cx.now());
    let last = mutant!("transaction_is_answered_before_a_copy_has_it", copy.last().sequence, before);
    copy.answer_write(origin, reply, last, cx.now())
}
