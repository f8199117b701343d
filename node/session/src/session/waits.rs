//! The commands and tasks of a connection that can't continue yet, and what each of them waits for.

use std::collections::VecDeque;

use mizuya_cluster::{
    multi::{Output, Task, TaskProgress},
    protocol::origin::RequestId,
    requests::gather::Gather,
};
use mizuya_store::{
    clock::Millis,
    commands::{
        command_table::{self, Command},
        request::footprint,
    },
    mutant,
    resp::Reply,
};
use smallvec::SmallVec;

use super::{confirmation::Confirmation, plan::LongList};
use crate::{
    backend::{Backend, Batch},
    jobs::Job,
    reply_queue::ReplyQueue,
};

/// Marks the requests of tasks. The other bits are the number of the task's command on its connection.
pub(super) const OF_TASK: u64 = 1 << 63;

/// The reason why a connection's command is blocked.
pub(super) enum Wait {
    /// A client's command, or an output of the task below it, waits for earlier commands or for the client to read
    /// replies.
    Output(Output),
    /// The task starts when all earlier commands are answered.
    Begin(Task),
    /// The task has yielded to other clients of this thread.
    Turn(Task),
    /// The task waits for the replies to its requests, or for `until`.
    Replies { task: Task, until: Option<Millis> },
    /// The next step of a long `MGET` waits until the client has read the values before it.
    List(LongList),
    /// Reads wait for the values that other members have.
    Reads(Box<Reads>),
    /// A command waits for the replies of all nodes.
    Nodes,
    /// A command waits until all members know the connection's interests.
    Interests(Confirmation),
}

/// `GET` and `MGET` commands that wait for their values.
pub(super) struct Reads {
    pub(super) gather: Gather,
    /// The [`RequestId::request`] of its lists.
    pub(super) number: u64,
    pub(super) until: Millis,
    /// For each command, the number of its keys, or `None` for a `GET`.
    pub(super) lengths: SmallVec<Option<u16>, 16>,
}

impl Wait {
    fn task(&mut self) -> Option<&mut Task> {
        match self {
            Self::Output(_) | Self::List(_) | Self::Reads(_) | Self::Nodes | Self::Interests(_) => None,
            Self::Begin(task) | Self::Turn(task) | Self::Replies { task, .. } => Some(task),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Output(Output::Command(args)) => footprint(args),
            Self::List(list) => list.steps.bytes(),
            Self::Reads(reads) => reads.gather.key_bytes(),
            Self::Output(_) | Self::Nodes | Self::Interests(_) => 0,
            Self::Begin(task) | Self::Turn(task) | Self::Replies { task, .. } => task.request_bytes,
        }
    }

    /// Whether this is a command that has not begun, and may write.
    pub(super) fn may_start_write(&self) -> bool {
        let Self::Output(Output::Command(args)) = self else { return matches!(self, Self::Begin(_)) };
        !command_table::find(&args[0]).is_some_and(Command::is_plain_read)
    }

    /// Returns the task if it can continue now, or else the unchanged wait as `Err`.
    pub(super) fn into_ready_task(self, queue: &ReplyQueue, now: Millis) -> Result<Task, Self> {
        match self {
            Self::Begin(task) if queue.awaited().is_empty() || mutant!("task_overtakes_earlier_commands") => Ok(task),
            Self::Replies { task, until: Some(until) } if now >= until => Ok(task),
            Self::Turn(task) => Ok(task),
            wait => Err(wait),
        }
    }
}

/// Everything that waits on one connection. Boxed, because an idle connection should take little memory.
#[derive(Default)]
pub(crate) struct Waits(Option<Box<WaitLists>>);

#[derive(Default)]
struct WaitLists {
    /// These block later commands. The top entry goes first, because it may be a command of the transaction below it.
    stack: Vec<Wait>,
    /// Tasks that don't block later commands, because their replies have slots in the reply queue.
    pipelined: Vec<Wait>,
    /// A command of the transaction on the stack has killed its own connection.
    ends_connection: bool,
}

impl Waits {
    /// Whether no command or task is waiting. Becomes true again only with [`Waits::release_if_done`].
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether later commands have to wait.
    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.0.as_ref().is_some_and(|waits| !waits.stack.is_empty())
    }

    /// Returns the task for which later commands wait.
    #[inline]
    pub(crate) fn blocking_task(&mut self) -> Option<&Task> {
        self.0.as_mut()?.stack.last_mut()?.task().map(|task| &*task)
    }

    /// Bytes of the requests that block later commands.
    #[inline]
    pub(super) fn blocking_bytes(&self) -> usize {
        self.0.iter().flat_map(|waits| &waits.stack).map(Wait::bytes).sum()
    }

    /// Bytes of finished replies that wait for the client to read earlier ones.
    #[inline]
    pub(super) fn reply_bytes(&self) -> usize {
        let bytes = |wait: &Wait| match wait {
            Wait::Output(Output::Reply(reply)) => reply.size_hint(),
            Wait::Turn(task) => task.reply_bytes(),
            Wait::Reads(reads) => reads.gather.value_bytes(),
            _ => 0,
        };
        self.0.iter().flat_map(|waits| &waits.stack).map(bytes).sum()
    }

    fn next_waits(&self) -> impl Iterator<Item = &Wait> {
        self.0.iter().flat_map(|waits| waits.pipelined.iter().chain(waits.stack.last()))
    }

    /// Whether a task has yielded and is ready to continue.
    pub(super) fn has_ready_task(&self) -> bool {
        self.next_waits().any(|wait| matches!(wait, Wait::Turn(_)))
    }

    /// Returns when a task must wake up even without a reply.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Millis> {
        let until = |wait: &Wait| match wait {
            Wait::Replies { until, .. } => *until,
            Wait::Reads(reads) => Some(reads.until),
            Wait::Interests(confirmation) => Some(confirmation.until),
            _ => None,
        };
        self.next_waits().filter_map(until).min()
    }

    fn lists(&mut self) -> &mut WaitLists {
        self.0.get_or_insert_default()
    }

    /// Blocks later commands until `wait` is over.
    pub(super) fn push(&mut self, wait: Wait) {
        self.lists().stack.push(wait);
    }

    /// Removes the top blocking wait, which is the next to resume.
    pub(super) fn pop(&mut self) -> Option<Wait> {
        self.lists().stack.pop()
    }

    /// Adds a task that doesn't block later commands, because its reply has a slot in the reply queue.
    pub(super) fn push_pipelined(&mut self, wait: Wait) {
        self.lists().pipelined.push(wait);
    }

    pub(super) fn take_pipelined(&mut self) -> Vec<Wait> {
        std::mem::take(&mut self.lists().pipelined)
    }

    /// Defers a command or reply, and blocks later commands until it is handled.
    #[cold]
    pub(super) fn defer(&mut self, output: Output) {
        self.push(Wait::Output(output));
    }

    /// Notes that the connection closes after the transaction on the stack.
    pub(super) fn end_connection_afterwards(&mut self) {
        self.lists().ends_connection = true;
    }

    /// Whether a transaction has killed its own connection, and has finished.
    pub(super) fn ends_connection_now(&self) -> bool {
        self.0.as_ref().is_some_and(|waits| waits.stack.is_empty() && waits.ends_connection)
    }

    /// Frees the lists if nothing waits anymore.
    pub(super) fn release_if_done(&mut self) {
        self.0.take_if(|waits| waits.stack.is_empty() && waits.pipelined.is_empty());
    }

    /// Makes the task that has sent a request ready, and returns it, unless it has ended.
    pub(super) fn resume(&mut self, id: RequestId) -> Option<&mut Task> {
        let WaitLists { stack, pipelined, .. } = self.0.as_deref_mut()?;
        stack.iter_mut().chain(pipelined).find_map(|wait| {
            wait.task().filter(|task| task.number() == id.request)?;
            if let Wait::Replies { until, .. } = wait {
                *until = Some(Millis(0));
            }
            wait.task()
        })
    }

    #[inline]
    pub(super) fn gather(&self) -> Option<&Gather> {
        if let Wait::Reads(reads) = self.0.as_ref()?.stack.last()? { Some(&reads.gather) } else { None }
    }

    /// Gives a reply to the gather that has asked for it, unless that has ended.
    pub(super) fn receive_list(&mut self, id: RequestId, reply: Reply) {
        if let Some(Wait::Reads(reads)) = self.0.as_mut().and_then(|waits| waits.stack.last_mut())
            && reads.number == id.request
        {
            reads.gather.receive(id.part, reply);
        }
    }

    /// Releases the locks of all tasks.
    pub(super) fn abandon_all(&mut self, backend: &Backend) {
        for wait in self.0.take().into_iter().flat_map(|waits| waits.stack.into_iter().chain(waits.pipelined)) {
            if let Wait::Begin(task) | Wait::Turn(task) | Wait::Replies { task, .. } = wait {
                backend.call(|node, clock, _, effects| node.requests().abandon(task, clock, effects));
            }
        }
    }
}

/// Runs a task until it stops. Returns the task's reply, unless it was emitted, or else its wait and its output.
#[expect(clippy::result_large_err, reason = "the task is given back, which a box would make slower")]
pub(super) fn advance(
    backend: &Backend,
    batch: &mut Batch,
    jobs: &mut VecDeque<Job>,
    mut task: Task,
) -> Result<Option<Reply>, (Wait, Option<Output>)> {
    // The task's requests must not overtake the connection's earlier commands.
    backend.node().requests().send_forwards(&mut batch.context, &mut batch.effects);
    Err(match backend.node().requests().advance(&mut task, batch.context.clock(), &mut batch.effects) {
        TaskProgress::Done(reply) => return Ok(reply),
        TaskProgress::Wait(until) => (Wait::Replies { task, until }, None),
        TaskProgress::Yield => (Wait::Turn(task), None),
        TaskProgress::Emit(output) => (Wait::Turn(task), Some(output)),
        TaskProgress::Compute(request_id, job) => {
            jobs.push_back(Job::Compute(request_id, job));
            (Wait::Replies { task, until: None }, None)
        }
    })
}
