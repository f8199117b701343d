//! Drives multi-step commands ([`Task`]s), and resumes commands that had to wait.
//!
//! The partitions that a task will visit are not known in advance. So it starts when the connection's earlier commands
//! are answered, and later commands wait for it (rule F2, order of commands). Otherwise `RENAME a b` and `GET b` in one
//! pipeline would miss. A task that is expected to send one request to one partition is pipelined instead, like a
//! single-key command.

use mizuya_cluster::{
    ListPart,
    multi::{Output, Task, TaskContext, Watched},
    protocol::origin::RequestId,
};
use mizuya_store::{
    commands::{
        Access, Args, MAX_KEYS_AT_ONCE, ResponsePolicy, borrow_args,
        command_table::{self, CommandId},
        request::{footprint, unexpected_reply},
        transaction::CommandQueue,
    },
    partition::Partition,
    resp::{Reply, ValueWriter},
};

use super::{
    Dispatch, Session,
    outbox::CloseState,
    plan::LongList,
    waits::{OF_TASK, Wait, advance},
};
use crate::{
    backend::Batch,
    reply_queue::{SLOW_COMMAND_WEIGHT, SingleRequest},
    reply_scope::ReplyScope,
};

/// Estimated nanoseconds per output of a task.
const OUTPUT_WORK: usize = 1000;

/// Describes a script on one partition for the reply queue.
pub(super) fn script_request(partition: Partition, bytes: usize) -> SingleRequest {
    SingleRequest { partition, weight: SLOW_COMMAND_WEIGHT, bytes: bytes as u32, is_script: true }
}

impl Session {
    /// Builds the context for the newest command's task.
    pub(super) fn task_context(&self) -> TaskContext {
        let id = RequestId { connection: self.client.id, request: OF_TASK | self.outbox.queue.next_request(), part: 0 };
        let backend = &self.port.backend;
        let random = backend.host().random();
        backend.node().requests().task_context(id, self.request_options(), self.login.permissions(), random)
    }

    /// Starts the newest command's task, or queues it behind the connection's earlier commands.
    pub(super) fn start(&mut self, batch: &mut Batch, task: Task) {
        let Some(partition) = task.pipelined_to.filter(|partition| self.may_send(&[*partition])) else {
            return self.waits.push(Wait::Begin(task));
        };
        let request = SingleRequest { is_script: task.is_script, ..script_request(partition, task.request_bytes) };
        match advance(&self.port.backend, batch, &mut self.jobs, task) {
            Ok(reply) => self.answer(reply.unwrap_or_else(unexpected_reply)),
            Err((wait, _)) => {
                self.outbox.queue.push_single(request, batch.context.epoch());
                self.waits.push_pipelined(wait);
            }
        }
    }

    /// Starts the task of `EXEC`.
    pub(super) fn start_transaction(&mut self, batch: &mut Batch, queue: CommandQueue, watched: Watched) {
        if let Some(lateness) = batch.lateness {
            return self.answer(lateness.error());
        }
        // Permissions may have changed meanwhile.
        if let Err(error) = self.authorize_transaction(batch, &queue) {
            return self.answer(error);
        }
        if let Some(tracking) = self.pushes.tracking_mut() {
            tracking.track_transaction(&self.port, &queue, &mut self.outbox);
        }
        self.start(batch, Task::transaction(self.task_context(), queue, watched));
    }

    /// Closes the connection after the reply to the present command, or to the transaction that contains it.
    pub(super) fn end_after_reply(&mut self) {
        if self.waits.is_blocked() {
            self.waits.end_connection_afterwards();
        } else {
            self.outbox.close(CloseState::AfterReplies);
        }
    }

    /// Resumes everything that is no longer blocked.
    pub(super) fn continue_waits(&mut self, batch: &mut Batch) {
        let now = batch.context.clock().now;
        for wait in self.waits.take_pipelined() {
            match wait.into_ready_task(&self.outbox.queue, now) {
                Ok(task) => {
                    let request_id =
                        RequestId { connection: self.client.id, request: task.number() & !OF_TASK, part: 0 };
                    match advance(&self.port.backend, batch, &mut self.jobs, task) {
                        Ok(reply) => {
                            self.receive_reply(request_id, reply.unwrap_or_else(unexpected_reply));
                            // A long reply may be the next one now, and nothing else would start it.
                            self.outbox.continue_long_reply(&self.port);
                        }
                        Err((wait, _)) => self.waits.push_pipelined(wait),
                    }
                }
                Err(wait) => self.waits.push_pipelined(wait),
            }
        }
        while let Some(wait) = self.waits.pop() {
            if !self.continue_stack(batch, wait) || batch.effects.exceeds_time_slice() {
                break;
            }
        }
        if self.waits.ends_connection_now() {
            self.end_after_reply();
        }
        self.waits.release_if_done();
    }

    /// Resumes `wait`, which was popped from the stack. Returns whether the next wait can be resumed immediately.
    fn continue_stack(&mut self, batch: &mut Batch, wait: Wait) -> bool {
        // Without a task below it, this is a client's command that has not begun.
        if self.outbox.is_broken() && !self.waits.is_blocked() && matches!(wait, Wait::Begin(_) | Wait::Output(_)) {
            return true;
        }
        // Nobody would get this reply.
        let is_command = matches!(wait, Wait::Output(Output::Command(_)));
        if self.outbox.discards && !self.waits.is_blocked() && is_command && !wait.may_start_write() {
            self.answer(Reply::Nil);
            return true;
        }
        if let Some(lateness) = batch.lateness
            && !self.waits.is_blocked()
            && wait.may_start_write()
        {
            self.answer(lateness.error());
            return true;
        }
        let wait = wait.into_ready_task(&self.outbox.queue, batch.context.clock().now);
        if let Some(task) = wait.as_ref().ok().filter(|_| self.outbox.discards) {
            task.discard_reply();
        }
        let (wait, output) = match wait {
            Ok(task) => match advance(&self.port.backend, batch, &mut self.jobs, task) {
                Ok(reply) => {
                    if !self.waits.is_blocked() {
                        self.outbox.queue.scope = ReplyScope::Request;
                    }
                    if let Some(reply) = reply {
                        self.answer(reply);
                    }
                    return true;
                }
                Err(stopped) => stopped,
            },
            Err(Wait::Output(output)) => match self.take_output(batch, output) {
                Ok(()) => return true,
                Err(output) => (Wait::Output(output), None),
            },
            Err(Wait::List(_)) if self.outbox.discards => return true,
            Err(Wait::List(list))
                if self.may_emit(batch)
                    && self.outbox.queue.is_empty()
                    && !self.awaits_memory(CommandId::Mget.row(), MAX_KEYS_AT_ONCE) =>
            {
                self.read_step(batch, list);
                return true;
            }
            Err(Wait::Reads(reads)) if self.finish_gather(&reads, batch.context.clock().now) => return true,
            Err(Wait::Nodes) if self.outbox.queue.is_empty() => return true,
            Err(Wait::Interests(confirmation)) if confirmation.is_done() || self.outbox.discards => return true,
            Err(Wait::Interests(confirmation)) if batch.context.clock().now >= confirmation.until => {
                self.outbox.close(CloseState::Broken);
                (Wait::Interests(confirmation), None)
            }
            Err(wait) => (wait, None),
        };
        self.waits.push(wait);
        let Some(output) = output else { return false };
        self.waits.push(Wait::Output(output));
        true
    }

    /// Whether the client has read enough for the next part of a reply.
    fn may_emit(&mut self, batch: &mut Batch) -> bool {
        batch.effects.work += OUTPUT_WORK;
        let is_within_limits = self.outbox.is_within_limits(&self.port.memory, &self.login);
        self.outbox.waits_for_reader |= !is_within_limits && self.outbox.has_output();
        is_within_limits
    }

    /// Handles a task's output or a deferred command. Returns it as `Err` if it still has to wait.
    fn take_output(&mut self, batch: &mut Batch, output: Output) -> Result<(), Output> {
        if !self.may_emit(batch) {
            return Err(output);
        }
        match output {
            Output::Reply(reply) => self.answer(reply),
            Output::Watched(keys) => self.transaction.add_watched(keys),
            Output::Transaction { count, access } => {
                self.answer(Reply::ArrayHeader(count));
                self.outbox.queue.scope =
                    if access == Access::Write { ReplyScope::Transaction } else { ReplyScope::Item };
            }
            Output::Command(args) => {
                let dispatch = match self.claim_copy(footprint(&args)) {
                    Ok(_copy) => self.execute_deferred(batch, &borrow_args(&args)),
                    Err(dispatch) => dispatch,
                };
                if dispatch == Dispatch::MustWait {
                    return Err(Output::Command(args));
                }
            }
        }
        Ok(())
    }

    fn execute_deferred(&mut self, batch: &mut Batch, args: &Args<'_>) -> Dispatch {
        // Permissions may have changed while the command waited.
        let authorize = |command| self.authorize(batch, self.database, command, args).map(|()| command);
        match command_table::lookup(args).and_then(authorize) {
            Ok(command) => self.execute(batch, command, args),
            Err(error) => {
                self.answer(error);
                Dispatch::Accepted
            }
        }
    }

    /// Reads the next keys of a long `MGET`. All values before them must be written.
    fn read_step(&mut self, batch: &mut Batch, mut list: LongList) {
        let Some((command, args)) = list.steps.pop() else { return };
        let args = &borrow_args(&args);
        if let Some(length) = list.length.take() {
            // Permissions may have changed while the command waited.
            if let Err(error) = self.authorize(batch, self.database, command, args) {
                return self.answer(error);
            }
            self.outbox.queue.writer().array(length);
            if !self.waits.is_blocked() {
                self.outbox.queue.scope = ReplyScope::Item;
            }
        }
        if !self.try_local_mget(batch, args, ListPart::Items)
            && let Ok(mut split) = self.planner().split_list(args)
        {
            split.merge.policy = ResponsePolicy::NextItems;
            self.execute_in_parts(batch, command, split);
            // If a part has already failed, no late reply will arrive, so continue here.
            self.outbox.continue_long_reply(&self.port);
        }
        if !list.steps.is_empty() {
            self.waits.push(Wait::List(list));
        } else if !self.waits.is_blocked() {
            self.outbox.queue.scope = ReplyScope::Request;
        }
    }
}
