//! The mailbox between a command's future and the driver of its task.
//!
//! The future sends requests in rounds, and waits until all requests of a round are answered. Part numbers keep rising
//! across rounds, so a late reply is never mistaken for another.

use std::{collections::VecDeque, sync::Arc};

use bytes::{Bytes, BytesMut};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{
        Access, Database,
        request::{AttemptId, Call, CallAction, Request, WatchedKey},
    },
    partition::Partition,
    resp::Reply,
};

use crate::{
    effects::LongReply, membership::member::MemberId, protocol::origin::RequestId, task_resources::attempts::Commit,
};

/// A reserved part number. A reply to it only wakes the task.
pub(super) const WAKE_UP: u32 = u32::MAX;

/// Output that a task passes to its connection before finishing.
#[derive(Debug)]
pub enum Output {
    /// A part of the command's reply.
    Reply(Reply),
    /// Begins the reply to `EXEC`. Each of the next `count` outputs is one of its items.
    Transaction { count: usize, access: Access },
    /// A command to be executed and answered as if the client had sent it now: a command of a transaction, or a
    /// pipelined command that had to wait for earlier ones (rule F2, order of commands).
    Command(Vec<Bytes>),
    /// The result of `WATCH`.
    Watched(Vec<WatchedKey>),
}

/// CPU-heavy work that would block a thread's other clients.
pub type Job = Box<dyn FnOnce() + Send>;

/// Why a task has returned control to its driver.
pub enum TaskProgress {
    /// The task waits for replies, and at most until this time if there is one.
    Wait(Option<Millis>),
    /// The task can continue after the thread's other clients have had their turn.
    Yield,
    /// The task continues once its connection has handled this output.
    Emit(Output),
    /// The caller runs the job on another thread, and then gives the task any reply with this id.
    Compute(RequestId, Job),
    /// The task has finished with this reply, or has emitted all of its reply.
    Done(Option<Reply>),
}

/// A request for a partition.
pub(super) struct Outgoing {
    pub(super) partition: Partition,
    pub(super) database: Database,
    pub(super) request: Request,
}

impl Outgoing {
    pub(super) fn call(partition: Partition, attempt: AttemptId, action: CallAction) -> Self {
        Self { partition, database: Database::default(), request: Request::Call(Box::new(Call { attempt, action })) }
    }
}

/// The state of a request.
pub(super) enum Slot {
    Unanswered,
    Here(Reply),
    /// The primary holds the reply (rule M1, long replies).
    Remote {
        id: u64,
        bytes: usize,
    },
    /// A remote reply is being fetched. It is complete when `received` has `bytes` bytes.
    Fetching {
        id: u64,
        bytes: usize,
        received: BytesMut,
    },
}

#[derive(Default)]
pub(super) struct Mailbox {
    /// The time of the current poll.
    pub(super) clock: Clock,
    /// This member's ID at the current poll. `None` while the topology doesn't list it as running.
    pub(super) member: Option<MemberId>,
    /// Why this member can't serve at the current poll. `None` while it has a lease.
    pub(super) quorum_error: Option<Reply>,
    /// The commit that the future waits for.
    pub(super) commit: Option<Arc<Commit>>,
    /// Requests that have not been submitted yet, each with its part number.
    pub(super) unsent: VecDeque<(u32, Outgoing)>,
    /// Pending fetches of remote replies: the ID, and the bytes to fetch. 0 bytes discards the reply.
    pub(super) fetches: Vec<(u64, u64)>,
    /// Why the future is pending, apart from its requests.
    pub(super) intent: Option<TaskProgress>,
    /// Estimated CPU time in nanoseconds, to be added to [`Effects::work`](crate::effects::Effects::work).
    pub(super) work: usize,
    /// The partitions in which the task may hold locks. The locks are released if the task is abandoned.
    pub(super) locked: Vec<(Partition, AttemptId)>,
    pub(super) round: Vec<Slot>,
    /// Number of the round's slots that are still waiting.
    pub(super) pending: usize,
    /// A write or a commit may have taken effect.
    pub(super) has_written: bool,
    /// The connection is closing, so the task should stop waiting for other clients.
    pub(super) is_interrupted: bool,
    /// The task runs for long, or waits behind others that do.
    pub(super) is_slow: bool,
    /// The time of the first poll.
    pub(super) began: Option<Millis>,
    /// When the client has closed its connection.
    pub(super) closed: Option<Millis>,
    /// See [`Task::reply_bytes`](super::Task::reply_bytes).
    pub(super) reply_bytes: usize,
    first_part: u32,
}

impl Mailbox {
    pub(super) fn is_given_up(&self) -> bool {
        self.closed.zip(self.began).is_some_and(|(closed, began)| closed >= began + crate::LATE_AFTER)
    }

    /// Ends the current round, and begins one with `requests` unanswered slots. Returns its first part number.
    pub(super) fn begin_round(&mut self, requests: usize) -> u32 {
        self.first_part = self.first_part.wrapping_add(self.round.len() as u32);
        self.round.clear();
        self.round.resize_with(requests, || Slot::Unanswered);
        self.pending = requests;
        self.first_part
    }

    /// Begins a round with these requests.
    pub(super) fn send(&mut self, requests: Vec<Outgoing>) {
        let first = self.begin_round(requests.len());
        self.unsent
            .extend(requests.into_iter().enumerate().map(|(at, request)| (first.wrapping_add(at as u32), request)));
    }

    /// Sends `Release` wherever the task may hold locks. The task doesn't wait for the replies.
    pub(super) fn release_locks(&mut self) {
        if self.locked.is_empty() {
            return;
        }
        let locked = self.locked.drain(..);
        let releases =
            locked.map(|(partition, attempt)| Outgoing::call(partition, attempt, CallAction::Release)).collect();
        self.send(releases);
    }

    fn slot(&mut self, part: u32) -> Option<&mut Slot> {
        self.round.get_mut(part.wrapping_sub(self.first_part) as usize)
    }

    /// Replaces a slot that has no reply yet, and returns whether it did. This may happen twice for one slot, because
    /// an error replaces a remote reply that is lost.
    fn fill(&mut self, part: u32, new: Slot) -> bool {
        let Some(slot) = self.slot(part).filter(|slot| !matches!(slot, Slot::Here(_))) else { return false };
        let was_pending = slot.is_pending();
        *slot = new;
        self.pending -= usize::from(was_pending);
        true
    }

    pub(super) fn receive(&mut self, part: u32, reply: Reply) {
        self.fill(part, Slot::Here(reply));
    }

    pub(super) fn receive_long(&mut self, part: u32, reply: LongReply) {
        match (reply, self.slot(part)) {
            (LongReply::Remote { id, bytes }, _) => {
                let is_awaited = self.fill(part, Slot::Remote { id, bytes: bytes as usize });
                self.fetches.extend((!is_awaited).then_some((id, 0)));
            }
            (LongReply::Piece { id, bytes: piece }, Some(Slot::Fetching { id: own, bytes, received }))
                if id == *own =>
            {
                received.extend_from_slice(&piece);
                self.pending -= usize::from(received.len() == *bytes);
            }
            (LongReply::Lost { id, error }, Some(Slot::Fetching { id: own, .. })) if id == *own => {
                self.receive(part, error);
            }
            _ => {}
        }
    }
}

impl Slot {
    fn is_pending(&self) -> bool {
        match self {
            Self::Unanswered => true,
            Self::Fetching { bytes, received, .. } => received.len() < *bytes,
            Self::Here(_) | Self::Remote { .. } => false,
        }
    }

    /// Estimates the reply's memory once it has arrived.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Unanswered => 0,
            Self::Here(reply) => reply.size_hint(),
            Self::Remote { bytes, .. } | Self::Fetching { bytes, .. } => *bytes,
        }
    }
}
