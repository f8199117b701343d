//! The mailbox between a command's future and the driver of its task.
//!
//! The future sends requests in rounds, and waits until all requests of a round are answered. Part numbers keep rising
//! across rounds, so a late reply is never mistaken for another.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{
        Database,
        request::{AttemptId, Call, CallAction, Request, WatchedKey},
    },
    partition::Partition,
    resp::Reply,
};

use crate::effects::LongReply;

/// Output that a task passes to its connection before finishing.
#[derive(Debug)]
pub enum Output {
    /// A part of the command's reply.
    Reply(Reply),
    /// A command to be executed and answered as if the client had sent it now: a command of a transaction, or a
    /// pipelined command that had to wait for earlier ones (rule F2, order of commands).
    Command(Vec<Bytes>),
    /// An `MGET` of the next keys of a long one. The first has the length of the whole list.
    Items { args: Vec<Bytes>, length: Option<usize> },
    /// The result of `WATCH`.
    Watched(Vec<WatchedKey>),
}

/// CPU-heavy work that would block a thread's other clients.
pub type Job = Box<dyn FnOnce() + Send>;

/// Why the future is pending, apart from its requests.
pub(super) enum Intent {
    Emit(Output),
    /// With the part whose reply says that the job is done.
    Compute {
        part: u32,
        job: Job,
    },
    Yield,
    Sleep(Millis),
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
    /// The reply is complete with `bytes`.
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
    /// With the numbers of their parts.
    pub(super) unsent: VecDeque<(u32, Outgoing)>,
    /// Remote replies by id, with the bytes to ask for. 0: the reply is not needed.
    pub(super) fetches: Vec<(u64, u64)>,
    pub(super) intent: Option<Intent>,
    /// As [`Effects::work`](crate::effects::Effects::work).
    pub(super) work: usize,
    /// Where the task may hold locks. They are released if it is abandoned.
    pub(super) locked: Vec<(Partition, AttemptId)>,
    pub(super) round: Vec<Slot>,
    /// Number of the round's slots that are still waiting.
    pub(super) pending: usize,
    /// The connection is closing, so the task should stop waiting for other clients.
    pub(super) is_interrupted: bool,
    first_part: u32,
}

impl Mailbox {
    /// Ends the present round, and returns the first part of the next one.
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

    /// Sends `Release` wherever the task may hold locks. Nobody waits for the replies.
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

    /// Replaces a slot that has no reply yet. The node sends a read again if its primary is lost, so this may happen
    /// twice.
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
            (LongReply::Lost { id }, Some(Slot::Fetching { id: own, .. })) if id == *own => {
                self.receive(part, Reply::error("OUTCOMEUNKNOWN the node that held the reply is no longer reachable"));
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
