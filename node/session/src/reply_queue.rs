//! Puts the replies of one connection into the order of its requests.
//!
//! RESP has no request ids: the third reply belongs to the third command. But different members answer at different
//! times, and one command may have parts for several partitions. So every request from the first unanswered one on has
//! an entry here, and a reply is written after all earlier replies.

use std::collections::VecDeque;

use bytes::Buf;
use mizuya_cluster::{effects, protocol::origin::RequestId, requests::awaited::AwaitedPartitions};
use mizuya_store::{
    commands::{ReplyMerge, ResponsePolicy},
    partition::Partition,
    resp::{OutputBuffer, Protocol, Reply, ReplyWriter},
};

use crate::{
    command_stats::CommandStats,
    long_reply::{LongReply, PartReply, WriteProgress},
    reply_scope::ReplyScope,
};

/// A larger queue is freed when all requests are answered, so that an idle connection takes little memory.
const KEPT_CAPACITY: usize = 4;
/// A potentially slow command counts as this many in flight, so that a pipeline of them doesn't block the stream to
/// another node.
pub(crate) const SLOW_COMMAND_WEIGHT: u32 = 64;
/// The capacity that follows [`KEPT_CAPACITY`], so that a pipeline doesn't grow the queue step by step.
const PIPELINE_CAPACITY: usize = 28;

/// A request that is unanswered, or whose reply waits for earlier ones.
struct PendingReply {
    protocol: Protocol,
    scope: ReplyScope,
    /// Counted until all earlier requests are answered too, because a batch stays in memory until its last reply.
    request_bytes: u32,
    /// Bytes of the answered parts, while other parts are unanswered or buffered by other members.
    partial_bytes: usize,
    state: ReplyState,
}

/// A request for one partition, whose reply needs no merging.
#[derive(Clone, Copy)]
pub(crate) struct SingleRequest {
    pub(crate) partition: Partition,
    /// How many requests it counts as in [`ReplyQueue::in_flight`].
    pub(crate) weight: u32,
    /// Size of the request's arguments.
    pub(crate) bytes: u32,
    pub(crate) is_script: bool,
}

enum ReplyState {
    Ready(Reply),
    /// A request for one partition is unanswered.
    Single(SingleRequest),
    /// At least one part is unanswered.
    Parts(Box<Parts>),
    /// All parts are answered, and other members hold some of the replies.
    Long(Box<LongReply>),
}

impl ReplyState {
    fn long(replies: impl IntoIterator<Item = PartReply>, merge: ReplyMerge) -> Self {
        LongReply::new(replies, merge).map_or_else(Self::Ready, |long| Self::Long(Box::new(long)))
    }

    fn remote_bytes(&self) -> u64 {
        match self {
            Self::Parts(parts) => parts.replies.iter().flatten().map(PartReply::remote_bytes).sum(),
            Self::Long(long) => long.remote_bytes(),
            Self::Ready(_) | Self::Single(_) => 0,
        }
    }
}

/// The parts of a request. A partition with many keys or long values has several.
pub(crate) struct Parts {
    /// Empty for a request to all nodes, which has one reply.
    pub(crate) partitions: Vec<Partition>,
    /// In the order of `partitions`; `None` while unanswered.
    pub(crate) replies: Vec<Option<PartReply>>,
    pub(crate) merge: ReplyMerge,
    /// Bytes of the request, which other members may keep until it is answered.
    pub(crate) request_bytes: u32,
}

impl Parts {
    fn weight(&self) -> u32 {
        self.replies.len().max(self.merge.order.len()) as u32
    }

    /// Merges the replies of the parts, which must all be answered.
    fn merged(self) -> ReplyState {
        let Self { replies, merge, .. } = self;
        let needs_streaming = |reply: &PartReply| match reply {
            PartReply::Here(reply) => merge.policy == ResponsePolicy::NextItems && reply.is_error(),
            PartReply::Remote(_) => true,
        };
        if replies.iter().flatten().any(needs_streaming) {
            return ReplyState::long(replies.into_iter().flatten(), merge);
        }
        let here = |reply| if let Some(PartReply::Here(reply)) = reply { Some(reply) } else { None };
        ReplyState::Ready(merge.merge(replies.into_iter().filter_map(here).collect()))
    }
}

/// The replies of one connection: those in order as bytes, and the others as entries.
#[derive(Default)]
pub(crate) struct ReplyQueue {
    /// The bytes for the client.
    pub(crate) output: OutputBuffer,
    /// The protocol of the next request.
    pub(crate) protocol: Protocol,
    /// The scope of the next request.
    pub(crate) scope: ReplyScope,
    /// All requests from the oldest one whose reply is not in the output yet.
    queue: VecDeque<PendingReply>,
    /// Number of the request at the front.
    first: u64,
    /// Sum over the unanswered requests of their parts or values, whichever is more.
    unanswered: u32,
    /// Entries at the front that are answered, and only wait for the client to read.
    answered: u32,
    /// Bytes of the requests behind the `answered` entries.
    request_bytes: u32,
    /// Estimated bytes of the replies that wait for earlier ones.
    waiting_bytes: usize,
    /// The sum of the entries' `partial_bytes`.
    pub(crate) partial_bytes: usize,
    /// Bytes of the replies that other members buffer.
    remote_bytes: u64,
    /// The partitions with unanswered requests (rule F2, order of commands).
    awaited: AwaitedPartitions,
}

impl ReplyQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the number of unanswered requests. A request counts once for each part or value, because another member
    /// may have to buffer the values.
    pub(crate) fn in_flight(&self) -> usize {
        self.queue.len().max(self.unanswered as usize)
    }

    /// Returns the bytes of replies on this node that the client has not read.
    #[inline]
    pub(crate) fn unread_bytes(&self) -> usize {
        self.waiting_bytes + self.output.remaining()
    }

    /// Returns the memory of the queue and of the replies in it.
    pub(crate) fn held_bytes(&self) -> usize {
        self.output.held_bytes()
            + self.waiting_bytes
            + self.partial_bytes
            + self.queue.len() * size_of::<PendingReply>()
    }

    /// Bytes of the requests from the first unanswered one on.
    pub(crate) fn request_bytes(&self) -> usize {
        self.request_bytes as usize
    }

    /// Returns the bytes of replies that other members buffer for this connection.
    pub(crate) fn remote_bytes(&self) -> usize {
        self.remote_bytes as usize
    }

    fn count_remote_bytes(&mut self) {
        self.remote_bytes = self.queue.iter().map(|entry| entry.state.remote_bytes()).sum();
    }

    /// The number that the next request will have.
    pub(crate) fn next_request(&self) -> u64 {
        self.first + self.queue.len() as u64
    }

    /// The number of requests whose replies are in the output.
    pub(crate) fn written_requests(&self) -> u64 {
        self.first
    }

    #[inline]
    pub(crate) fn awaited(&self) -> &AwaitedPartitions {
        &self.awaited
    }

    /// Whether a command other than a script is unanswered, apart from single requests for this partition.
    pub(crate) fn awaits_commands_outside(&self, partition: Partition) -> bool {
        self.queue.iter().any(|entry| match &entry.state {
            ReplyState::Single(request) => !request.is_script && request.partition != partition,
            ReplyState::Parts(_) => true,
            ReplyState::Ready(_) | ReplyState::Long(_) => false,
        })
    }

    /// Whether the output ends with a whole reply, and the client expects the next one in RESP3.
    pub(crate) fn allows_push_ahead(&self) -> bool {
        let Some(front) = self.queue.front() else { return self.scope == ReplyScope::Request };
        let has_begun = matches!(&front.state, ReplyState::Long(long) if long.is_begun);
        front.scope == ReplyScope::Request && front.protocol == Protocol::Resp3 && !has_begun
    }

    /// Returns a writer that bypasses the queue, which must be empty.
    #[inline]
    pub(crate) fn writer(&mut self) -> ReplyWriter<'_> {
        ReplyWriter { sink: &mut self.output, protocol: self.protocol }
    }

    /// Lets `write` answer the newest command, if no earlier reply is pending. Returns whether it did.
    #[allow(clippy::inline_always)] // the call would cost a pipelined `GET` one percent
    #[inline(always)]
    pub(crate) fn write_directly(&mut self, write: impl FnOnce(&mut ReplyWriter<'_>) -> bool) -> bool {
        let is_written = self.queue.is_empty() && write(&mut self.writer());
        self.first += u64::from(is_written);
        is_written
    }

    /// Records that this many requests were answered through [`ReplyQueue::writer`].
    pub(crate) fn count_written(&mut self, requests: usize) {
        self.first += requests as u64;
    }

    /// Adds a request that is already answered, and writes its reply unless earlier replies are pending.
    pub(crate) fn push_ready(&mut self, reply: Reply) {
        let reply = self.scope.restrict(reply);
        if self.queue.is_empty() {
            reply.encode(self.protocol, &mut self.output);
            self.first += 1;
        } else {
            self.waiting_bytes += reply.size_hint();
            self.push(ReplyState::Ready(reply), 0, 0);
        }
    }

    /// Writes or queues a push like [`ReplyQueue::push_ready`], but clones it only if it must be queued.
    pub(crate) fn write_push(&mut self, push: &Reply) {
        if self.queue.is_empty() {
            push.encode(self.protocol, &mut self.output);
        } else {
            self.push_ready(push.clone());
        }
    }

    /// Adds a request with parts, of which any may be answered already.
    pub(crate) fn push_parts(&mut self, parts: Parts, epoch: u64, stats: &CommandStats) {
        let unanswered = parts.partitions.iter().zip(&parts.replies).filter(|(_, reply)| reply.is_none());
        unanswered.for_each(|(partition, _)| self.awaited.sent(*partition, epoch));
        self.unanswered += parts.weight();
        let request_bytes = parts.request_bytes;
        let partial_bytes = parts.replies.iter().flatten().map(PartReply::local_bytes).sum();
        self.push(ReplyState::Parts(Box::new(parts)), request_bytes, partial_bytes);
        self.merge_if_answered(self.queue.len() - 1, stats);
    }

    /// Adds an unanswered request for one partition: the fast path of [`ReplyQueue::push_parts`].
    pub(crate) fn push_single(&mut self, request: SingleRequest, epoch: u64) {
        self.push(ReplyState::Single(request), request.bytes, 0);
        self.awaited.sent(request.partition, epoch);
        self.unanswered += request.weight;
    }

    fn push(&mut self, state: ReplyState, request_bytes: u32, partial_bytes: usize) {
        if self.queue.len() == KEPT_CAPACITY - 1 {
            self.queue.reserve(PIPELINE_CAPACITY - self.queue.len());
        }
        self.request_bytes = self.request_bytes.saturating_add(request_bytes);
        self.partial_bytes += partial_bytes;
        self.queue.push_back(PendingReply {
            protocol: self.protocol,
            scope: self.scope,
            request_bytes,
            partial_bytes,
            state,
        });
    }

    /// Removes the first entry, whose reply is written.
    fn pop(&mut self) {
        self.partial_bytes -= self.queue.pop_front().map_or(0, |entry| entry.partial_bytes);
        self.first += 1;
        self.answered = self.answered.saturating_sub(1);
    }

    /// Stores the reply to a part, and writes the replies that are now in order. Ignores duplicate and unknown replies.
    /// Returns the ids of the buffered replies that other members can discard, because their request has failed.
    pub(crate) fn receive(&mut self, id: RequestId, reply: PartReply, stats: &CommandStats) -> Vec<u64> {
        let Some(index) = self.index(id.request) else { return Vec::new() };
        let entry = &mut self.queue[index];
        let part = id.part as usize;
        self.remote_bytes += reply.remote_bytes();
        match &mut entry.state {
            ReplyState::Single(request) => {
                self.awaited.answered(request.partition);
                self.unanswered -= request.weight;
                let state = match reply {
                    PartReply::Here(reply) => ReplyState::Ready(reply),
                    remote @ PartReply::Remote(_) => ReplyState::long([remote], ResponsePolicy::Whole.into()),
                };
                self.complete(index, state, stats);
                return Vec::new();
            }
            ReplyState::Parts(parts) => match parts.replies.get_mut(part) {
                Some(place @ None) => {
                    let bytes = reply.local_bytes();
                    entry.partial_bytes += bytes;
                    self.partial_bytes += bytes;
                    *place = Some(reply);
                    parts.partitions.get(part).into_iter().for_each(|partition| self.awaited.answered(*partition));
                    return self.merge_if_answered(index, stats);
                }
                // An error: the member that buffered the reply has dropped it, or is gone.
                Some(Some(place @ PartReply::Remote(_))) => *place = reply,
                _ => {}
            },
            ReplyState::Long(long) => {
                if let PartReply::Here(error) = reply {
                    long.fail(part, error);
                }
            }
            ReplyState::Ready(_) => {}
        }
        self.count_remote_bytes();
        Vec::new()
    }

    /// Handles an event of a reply that another member buffers. Returns what [`ReplyQueue::receive`] does.
    pub(crate) fn receive_long(&mut self, id: RequestId, event: effects::LongReply, stats: &CommandStats) -> Vec<u64> {
        match (event, self.index(id.request).map(|index| &mut self.queue[index].state)) {
            (effects::LongReply::Remote { id: remote, bytes }, _) => {
                return self.receive(id, PartReply::remote(remote, bytes), stats);
            }
            (effects::LongReply::Piece { id, bytes }, Some(ReplyState::Long(long))) => long.receive(id, &bytes),
            (effects::LongReply::Lost { id, error }, Some(ReplyState::Long(long))) => long.lose(id, error),
            _ => {}
        }
        Vec::new()
    }

    fn merge_if_answered(&mut self, index: usize, stats: &CommandStats) -> Vec<u64> {
        let state = &mut self.queue[index].state;
        // Each member answers its parts from first to last.
        if matches!(state, ReplyState::Parts(parts) if parts.replies.iter().rev().any(Option::is_none)) {
            return Vec::new();
        }
        let ReplyState::Parts(parts) = std::mem::replace(state, ReplyState::Ready(Reply::Nil)) else {
            return Vec::new();
        };
        self.unanswered -= parts.weight();
        let mut unwanted: Vec<u64> = parts.replies.iter().flatten().filter_map(PartReply::remote_id).collect();
        let state = parts.merged();
        unwanted.retain(|_| matches!(state, ReplyState::Ready(_)));
        self.complete(index, state, stats);
        if !unwanted.is_empty() {
            self.count_remote_bytes();
        }
        unwanted
    }

    /// Stores the state of a fully answered request, and writes the replies that no longer wait for earlier ones.
    fn complete(&mut self, index: usize, mut state: ReplyState, stats: &CommandStats) {
        let entry = &mut self.queue[index];
        if let ReplyState::Ready(reply) = &mut state {
            if reply.is_error() {
                *reply = entry.scope.restrict(std::mem::replace(reply, Reply::Nil));
            }
            stats.count_reply(reply);
            self.partial_bytes -= std::mem::take(&mut entry.partial_bytes);
            self.waiting_bytes += reply.size_hint();
        }
        entry.state = state;
        while let Some(PendingReply { request_bytes, state: ReplyState::Ready(_) | ReplyState::Long(_), .. }) =
            self.queue.get(self.answered as usize)
        {
            self.request_bytes = self.request_bytes.saturating_sub(*request_bytes);
            self.answered += 1;
        }
        if index == 0 {
            self.flush();
        }
    }

    /// Writes more of the long reply at the front of the queue, if there is one, until about `window` bytes wait for
    /// the client.
    #[inline]
    pub(crate) fn write_long(&mut self, window: usize) -> WriteProgress {
        match self.queue.front_mut() {
            Some(PendingReply { protocol, scope, state: ReplyState::Long(long), .. }) => {
                long.write(*protocol, *scope, &mut self.output, window)
            }
            _ => WriteProgress::Wait,
        }
    }

    /// Removes the long reply at the front of the queue, if there is one. Returns the ids of its parts that other
    /// members still buffer.
    pub(crate) fn end_long(&mut self) -> Option<Vec<u64>> {
        let ReplyState::Long(long) = &self.queue.front()?.state else { return None };
        let unwanted = long.remote_ids().collect();
        self.pop();
        self.count_remote_bytes();
        self.flush();
        Some(unwanted)
    }

    /// Writes the replies at the front of the queue.
    fn flush(&mut self) {
        while let Some(PendingReply { protocol, state: ReplyState::Ready(reply), .. }) = self.queue.front() {
            reply.encode(*protocol, &mut self.output);
            self.waiting_bytes -= reply.size_hint();
            self.pop();
        }
        if self.queue.is_empty() && self.queue.capacity() > KEPT_CAPACITY {
            self.queue = VecDeque::new();
        }
    }

    fn index(&self, request: u64) -> Option<usize> {
        let index = usize::try_from(request.checked_sub(self.first)?).ok()?;
        (index < self.queue.len()).then_some(index)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    static STATS: LazyLock<CommandStats> = LazyLock::new(CommandStats::default);

    fn request_id(request: u64, part: u32) -> RequestId {
        RequestId { connection: 1, request, part }
    }

    fn one(partition: u16) -> SingleRequest {
        SingleRequest { partition: Partition(partition), weight: 1, bytes: 100, is_script: false }
    }

    fn written(queue: &mut ReplyQueue) -> String {
        let out = &mut queue.output;
        let bytes = out.copy_to_bytes(out.remaining());
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn replies_keep_the_order_of_requests() {
        let mut queue = ReplyQueue::default();
        queue.push_ready(Reply::Integer(0));
        assert_eq!(written(&mut queue), ":0\r\n");
        queue.push_single(one(1), 9);
        queue.push_ready(Reply::Integer(2));
        queue.protocol = Protocol::Resp3;
        queue.push_single(one(2), 9);
        queue.protocol = Protocol::Resp2;
        queue.push_ready(Reply::Integer(4));
        assert_eq!((queue.in_flight(), queue.next_request()), (4, 5));
        queue.receive(request_id(3, 0), PartReply::Here(Reply::Nil), &STATS);
        assert_eq!(written(&mut queue), "");
        assert!(queue.waiting_bytes > 0 && queue.request_bytes() == 200);
        queue.receive(request_id(1, 0), PartReply::Here(Reply::Integer(1)), &STATS);
        assert_eq!(written(&mut queue), ":1\r\n:2\r\n_\r\n:4\r\n");
        assert!(queue.is_empty() && queue.in_flight() == 0 && queue.waiting_bytes == 0 && queue.awaited.is_empty());
        assert_eq!(queue.request_bytes(), 0);
    }

    #[test]
    fn answered_requests_behind_a_reply_that_the_client_does_not_read_take_no_memory() {
        let mut queue = ReplyQueue::default();
        (0..3).for_each(|_| queue.push_single(one(1), 5));
        let remote = PartReply::remote(7, 9 << 20);
        queue.receive(request_id(0, 0), remote, &STATS);
        queue.receive(request_id(1, 0), PartReply::Here(Reply::OK), &STATS);
        assert_eq!((queue.in_flight(), queue.request_bytes()), (3, 100));
    }

    #[test]
    fn parts_are_merged_when_all_are_answered_and_repeated_replies_are_ignored() {
        let mut queue = ReplyQueue::default();
        let partitions = vec![Partition(3), Partition(4), Partition(5)];
        let replies = vec![None, Some(PartReply::Here(Reply::Integer(10))), None];
        queue.push_parts(Parts { partitions, replies, merge: ResponsePolicy::Sum.into(), request_bytes: 0 }, 1, &STATS);
        assert_eq!(queue.in_flight(), 3);
        queue.receive(request_id(0, 2), PartReply::Here(Reply::Integer(1)), &STATS);
        queue.receive(request_id(0, 2), PartReply::Here(Reply::Integer(1000)), &STATS);
        queue.receive(request_id(0, 1), PartReply::Here(Reply::Integer(1000)), &STATS);
        queue.receive(request_id(0, 9), PartReply::Here(Reply::Integer(1000)), &STATS);
        queue.receive(request_id(7, 0), PartReply::Here(Reply::Integer(1000)), &STATS);
        assert_eq!(written(&mut queue), "");
        queue.receive(request_id(0, 0), PartReply::Here(Reply::Integer(1)), &STATS);
        assert_eq!(written(&mut queue), ":12\r\n");
        queue.receive(request_id(0, 0), PartReply::Here(Reply::Integer(1000)), &STATS);
        assert!(queue.is_empty() && written(&mut queue).is_empty());
    }

    #[test]
    fn answered_parts_are_held_while_they_wait_for_the_others() {
        let mut queue = ReplyQueue::default();
        let value = || Reply::Array(vec![Reply::text(&"v".repeat(10_000))]);
        let partitions = vec![Partition(1), Partition(2), Partition(3)];
        let replies = vec![Some(PartReply::Here(value())), None, None];
        let merge = ReplyMerge { policy: ResponsePolicy::InOrder, order: vec![0, 1, 2] };
        queue.push_parts(Parts { partitions, replies, merge, request_bytes: 0 }, 5, &STATS);
        queue.receive(request_id(0, 1), PartReply::Here(value()), &STATS);
        assert!(queue.held_bytes() > 20_000);
        queue.receive(request_id(0, 2), PartReply::Here(value()), &STATS);
        assert_eq!(queue.held_bytes(), queue.output.held_bytes());
    }

    #[test]
    fn what_others_hold_is_forgotten_when_another_part_fails() {
        let mut queue = ReplyQueue::default();
        let partitions = vec![Partition(1), Partition(2)];
        let replies = vec![None, None];
        let merge = ReplyMerge { policy: ResponsePolicy::InOrder, order: vec![0, 1] };
        queue.push_parts(Parts { partitions, replies, merge, request_bytes: 0 }, 5, &STATS);
        let remote = PartReply::remote(7, 9 << 20);
        queue.receive(request_id(0, 0), remote, &STATS);
        assert_eq!(queue.remote_bytes(), 9 << 20);
        let received = queue.receive(request_id(0, 1), PartReply::Here(Reply::error("ERR no")), &STATS);
        assert_eq!(received, [7]);
        assert_eq!((queue.remote_bytes(), queue.in_flight(), written(&mut queue).as_str()), (0, 0, "-ERR no\r\n"));
    }

    #[test]
    fn a_partition_with_an_unanswered_request_of_another_epoch_must_wait() {
        let mut queue = ReplyQueue::default();
        queue.push_single(one(1), 5);
        queue.push_single(one(1), 5);
        assert!(queue.awaited().may_send(Partition(1), || 5));
        assert!(!queue.awaited().may_send(Partition(1), || 6));
        assert!(queue.awaited().may_send(Partition(2), || 6));
        queue.receive(request_id(0, 0), PartReply::Here(Reply::OK), &STATS);
        assert!(!queue.awaited().may_send(Partition(1), || 6));
        queue.receive(request_id(1, 0), PartReply::Here(Reply::OK), &STATS);
        assert!(queue.awaited().may_send(Partition(1), || 6));
    }
}
