//! Drives multi-step commands ([`Task`]s), and holds commands that can't be executed yet.
//!
//! The partitions that a task will visit are not known in advance. So it starts when the connection's earlier commands
//! are answered, and later commands wait for it (rule F2, order of commands). Otherwise `RENAME a b` and `GET b` in one
//! pipeline would miss. A task that is expected to send one request to one partition is pipelined instead, like a
//! single-key command.

use std::time::Duration;

use mizuya_cluster::{
    multi::{Caller, Output, Task, TaskContext, TaskProgress},
    origin::RequestId,
};
use mizuya_store::{
    clock::Millis,
    commands::{Args, borrow_args, command_table, request::size_of_args},
    partition::Partition,
    resp::Reply,
};
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

use super::{CloseState, Dispatch, Session, pushes::Confirmation};
use crate::{
    client::reply_queue::{SLOW_COMMAND_WEIGHT, SingleRequest},
    engine::{Batch, reply_router::LateReply},
};

/// Marks the requests of tasks. The other bits are the number of the task's command on its connection.
const OF_TASK: u64 = 1 << 63;
/// Estimated nanoseconds per output of a task.
const OUTPUT_WORK: usize = 1000;

/// The reason why a connection's command is blocked.
enum Wait {
    /// A client's command, or an output of the task below it, waits for earlier commands or for the client to read
    /// replies.
    Output(Output),
    /// The task starts when all earlier commands are answered.
    Begin(Task),
    /// The task has yielded to other clients of this thread.
    Turn(Task),
    /// The task waits for the replies to its requests, or for `until`.
    Replies { task: Task, until: Option<Millis> },
    /// A command waits for the replies of all nodes. The query is aborted when the connection closes.
    Nodes { _asking: AbortOnDropHandle<()> },
    /// A command waits until all members know the connection's interests.
    Interests(Confirmation),
}

impl Wait {
    fn task(&mut self) -> Option<&mut Task> {
        match self {
            Self::Output(_) | Self::Nodes { .. } | Self::Interests(_) => None,
            Self::Begin(task) | Self::Turn(task) | Self::Replies { task, .. } => Some(task),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Output(Output::Command(args)) => size_of_args(args),
            Self::Output(_) | Self::Nodes { .. } | Self::Interests(_) => 0,
            Self::Begin(task) | Self::Turn(task) | Self::Replies { task, .. } => task.request_bytes,
        }
    }
}

/// Everything that waits on one connection.
#[derive(Default)]
pub(super) struct Waits {
    /// These block later commands. The top entry goes first, because it may be a command of the transaction below it.
    stack: Vec<Wait>,
    /// Tasks whose replies have their place in the reply queue.
    pipelined: Vec<Wait>,
    /// A command of the transaction on the stack has killed its own connection.
    ends_connection: bool,
}

impl Session {
    /// Whether later commands have to wait.
    #[inline]
    pub(super) fn is_blocked(&self) -> bool {
        self.deferred.waits.as_ref().is_some_and(|waits| !waits.stack.is_empty())
    }

    /// Returns the task that waits for other clients, such as for their lock.
    pub(in crate::client) fn interruptible_task(&mut self) -> Option<&mut Task> {
        self.deferred.waits.as_mut()?.stack.last_mut()?.task().filter(|task| task.is_interruptible)
    }

    /// Bytes of the requests that block later commands.
    pub(super) fn blocking_bytes(&self) -> usize {
        self.deferred.waits.iter().flat_map(|waits| &waits.stack).map(Wait::bytes).sum()
    }

    fn next_waits(&self) -> impl Iterator<Item = &Wait> {
        self.deferred.waits.iter().flat_map(|waits| waits.pipelined.iter().chain(waits.stack.last()))
    }

    /// Whether a task has yielded and is ready to continue.
    pub(super) fn has_ready_task(&self) -> bool {
        self.next_waits().any(|wait| matches!(wait, Wait::Turn(_)))
    }

    /// Returns when a task must wake up even without a reply.
    pub(in crate::client) fn task_deadline(&self) -> Option<Instant> {
        let until = |wait: &Wait| match wait {
            Wait::Replies { until, .. } => *until,
            Wait::Interests(confirmation) => Some(confirmation.until),
            _ => None,
        };
        let next = self.next_waits().filter_map(until).min()?;
        Some(Instant::now() + Duration::from_millis(next.since(self.port.engine.clock().now)))
    }

    fn waits(&mut self) -> &mut Waits {
        self.deferred.waits.get_or_insert_default()
    }

    /// Keeps a command until it may be sent.
    #[cold]
    pub(super) fn defer(&mut self, output: Output) {
        self.waits().stack.push(Wait::Output(output));
    }

    /// Holds back later commands until `asking` has answered the newest one.
    pub(super) fn wait_for_nodes(&mut self, asking: JoinHandle<()>) {
        self.waits().stack.push(Wait::Nodes { _asking: AbortOnDropHandle::new(asking) });
    }

    pub(super) fn wait_for_confirmation(&mut self, confirmation: Confirmation) {
        self.waits().stack.push(Wait::Interests(confirmation));
    }

    /// Closes the connection after the reply to the present command, or to the transaction that contains it.
    pub(super) fn end_after_reply(&mut self) {
        if self.is_blocked() {
            self.waits().ends_connection = true;
        } else if self.close_state == CloseState::Open {
            self.close_state = CloseState::AfterReplies;
        }
    }

    /// Builds the context for the newest command's task.
    pub(super) fn task_context(&self) -> (TaskContext, Caller) {
        let id = RequestId { connection: self.client.id, request: OF_TASK | self.replies.next_request(), part: 0 };
        let caller = Caller { database: self.database, permissions: self.login.permissions() };
        (self.port.engine.node().requests().task_context(id, rand::random()), caller)
    }

    /// Starts the task of the newest command as soon as it may.
    pub(super) fn start(&mut self, batch: &mut Batch, task: Task) {
        let Some(partition) = task.pipelined_to.filter(|partition| self.may_send(&[*partition])) else {
            return self.waits().stack.push(Wait::Begin(task));
        };
        let request_bytes = task.request_bytes;
        match self.advance(batch, task) {
            Ok(reply) => self.answer(reply),
            Err((wait, _)) => {
                self.await_slow_reply(batch, partition, request_bytes);
                self.waits().pipelined.push(wait);
            }
        }
    }

    /// Keeps a place in the reply queue for the newest command: a script or transaction of one partition.
    pub(super) fn await_slow_reply(&mut self, batch: &Batch, partition: Partition, request_bytes: usize) {
        let request = SingleRequest { partition, weight: SLOW_COMMAND_WEIGHT, bytes: request_bytes as u32 };
        self.replies.push_single(request, self.protocol, batch.context.epoch());
    }

    /// Resumes everything that is no longer blocked.
    pub(super) fn continue_waits(&mut self, batch: &mut Batch) {
        let now = batch.context.clock().now;
        for wait in std::mem::take(&mut self.waits().pipelined) {
            match self.take_if_ready(wait, now) {
                Ok(task) => {
                    let request_id =
                        RequestId { connection: self.client.id, request: task.number() & !OF_TASK, part: 0 };
                    match self.advance(batch, task) {
                        Ok(reply) => {
                            self.receive_reply(request_id, LateReply::Whole(reply));
                            // A long reply may be the next one now, and nothing else would start it.
                            self.continue_long_reply();
                        }
                        Err((wait, _)) => self.waits().pipelined.push(wait),
                    }
                }
                Err(wait) => self.waits().pipelined.push(wait),
            }
        }
        while let Some(wait) = self.waits().stack.pop() {
            if !self.continue_stack(batch, wait) || batch.effects.exceeds_time_slice() {
                break;
            }
        }
        if !self.is_blocked() && self.waits().ends_connection {
            self.end_after_reply();
        }
        self.deferred.waits.take_if(|waits| waits.stack.is_empty() && waits.pipelined.is_empty());
    }

    fn take_if_ready(&self, wait: Wait, now: Millis) -> Result<Task, Wait> {
        match wait {
            Wait::Begin(task) if self.replies.awaited().is_empty() => Ok(task),
            Wait::Replies { task, until: Some(until) } if now >= until => Ok(task),
            Wait::Turn(task) => Ok(task),
            wait => Err(wait),
        }
    }

    /// Continues what was on top of the stack. Returns whether the stack can be continued at once.
    fn continue_stack(&mut self, batch: &mut Batch, wait: Wait) -> bool {
        let (wait, output) = match self.take_if_ready(wait, batch.context.clock().now) {
            Ok(task) => match self.advance(batch, task) {
                Ok(reply) => {
                    if reply != Reply::Written {
                        self.answer(reply);
                    }
                    return true;
                }
                Err(stopped) => stopped,
            },
            Err(Wait::Output(output)) => match self.take_output(batch, output) {
                Ok(()) => return self.close_state != CloseState::Broken,
                Err(output) => (Wait::Output(output), None),
            },
            Err(Wait::Nodes { .. }) if self.replies.is_empty() => return true,
            Err(Wait::Interests(confirmation)) if confirmation.is_done() => return true,
            Err(Wait::Interests(confirmation)) if batch.context.clock().now >= confirmation.until => {
                self.close_state = CloseState::Broken;
                (Wait::Interests(confirmation), None)
            }
            Err(wait) => (wait, None),
        };
        let has_output = output.is_some();
        self.waits().stack.extend([wait].into_iter().chain(output.map(Wait::Output)));
        has_output
    }

    /// Returns the task's reply, or else its wait and its output.
    #[expect(clippy::result_large_err, reason = "the task is given back, which a box would make slower")]
    fn advance(&self, batch: &mut Batch, mut task: Task) -> Result<Reply, (Wait, Option<Output>)> {
        let engine = &self.port.engine;
        // The task's requests must not overtake the connection's earlier commands.
        engine.node().requests().send_forwards(&mut batch.context, &mut batch.effects);
        Err(match engine.node().requests().advance(&mut task, batch.context.clock(), &mut batch.effects) {
            TaskProgress::Done(reply) => return Ok(reply),
            TaskProgress::Wait(until) => (Wait::Replies { task, until }, None),
            TaskProgress::Yield => (Wait::Turn(task), None),
            TaskProgress::Emit(output) => (Wait::Turn(task), Some(output)),
            TaskProgress::Compute(request_id, job) => {
                let engine = engine.clone();
                spawn_blocking(move || {
                    job();
                    engine.answer(request_id, Reply::OK);
                });
                (Wait::Replies { task, until: None }, None)
            }
        })
    }

    /// Gives the output back if it has to wait.
    fn take_output(&mut self, batch: &mut Batch, output: Output) -> Result<(), Output> {
        if self.close_state != CloseState::Open && self.is_blocked() {
            // The user is gone, and the client may have a part of the reply.
            self.close_state = CloseState::Broken;
            return Ok(());
        }
        if self.close_state == CloseState::Open && !self.is_within_limits() {
            self.deferred.waits_for_reader |= self.has_output();
            return Err(output);
        }
        batch.effects.work += OUTPUT_WORK;
        match output {
            Output::Reply(reply) => self.answer(reply),
            Output::Watched(keys) => self.transaction.add_watched(keys),
            Output::Items { args, length } => {
                if self.read_items(batch, &borrow_args(&args), length) == Dispatch::MustWait {
                    return Err(Output::Items { args, length });
                }
            }
            Output::Command(args) => {
                if self.execute_deferred(batch, &borrow_args(&args)) == Dispatch::MustWait {
                    return Err(Output::Command(args));
                }
            }
        }
        Ok(())
    }

    fn execute_deferred(&mut self, batch: &mut Batch, args: &Args<'_>) -> Dispatch {
        match command_table::lookup(args) {
            Err(error) => self.answer(error),
            // Permissions may have changed while it waited.
            Ok(command) if !self.login.is_unrestricted() && self.reject_by_acl(batch, command, args) => {}
            Ok(command) => return self.execute(batch, command, args),
        }
        Dispatch::Accepted
    }

    /// Passes a reply on to its task. Gives it back if it isn't for one.
    #[inline]
    pub(super) fn receive_for_task(&mut self, request_id: RequestId, reply: LateReply) -> Option<LateReply> {
        if request_id.request & OF_TASK == 0 {
            return Some(reply);
        }
        let lists = self.deferred.waits.iter_mut().flat_map(|waits| [&mut waits.stack, &mut waits.pipelined]);
        for list in lists {
            let is_its = |wait: &mut Wait| wait.task().is_some_and(|task| task.number() == request_id.request);
            let Some(wait) = list.iter_mut().position(is_its).map(|at| &mut list[at]) else { continue };
            match (wait.task(), reply) {
                (Some(task), LateReply::Whole(reply)) => task.receive(request_id.part, reply),
                (Some(task), LateReply::Long(reply)) => task.receive_long(request_id.part, reply),
                _ => {}
            }
            if let Wait::Replies { until, .. } = wait {
                *until = Some(Millis(0));
            }
            break;
        }
        None
    }

    /// Stops the task on top of the stack, whose output the connection has refused.
    pub(super) fn abandon_top_task(&mut self) {
        let top = self.waits().stack.pop();
        self.abandon(top);
    }

    /// Releases the locks of all tasks.
    pub(super) fn abandon_tasks(&mut self) {
        if let Some(waits) = self.deferred.waits.take() {
            self.abandon(waits.stack.into_iter().chain(waits.pipelined));
        }
    }

    fn abandon(&self, waits: impl IntoIterator<Item = Wait>) {
        for wait in waits {
            if let Wait::Begin(task) | Wait::Turn(task) | Wait::Replies { task, .. } = wait {
                self.port.engine.call(|node, clock, _, effects| node.requests().abandon(task, clock, effects));
            }
        }
    }
}
