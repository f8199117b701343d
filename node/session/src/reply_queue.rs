//! Puts the replies of one connection into the order of its requests.
//!
//! RESP has no request ids: the third reply belongs to the third command. But different members answer at different
//! times, and one command may have parts for several partitions. So every request from the first unanswered one on has
//! an entry here, and a reply is written after all earlier replies.

use std::collections::VecDeque;

use mizuya_cluster::{effects, protocol::origin::RequestId, requests::awaited::AwaitedPartitions};
use mizuya_store::{
    commands::ReplyMerge,
    partition::Partition,
    resp::{OutputBuffer, Protocol, Reply},
};
use smallvec::SmallVec;

use crate::backend::LateReply;
use crate::{
    command_stats::CommandStats,
    long_reply::{LongReply, PartReply, RemoteReply, WriteProgress},
    reply_scope::ReplyScope,
};

/// Larger collections are freed when all requests are answered, so that an idle connection takes little memory.
const KEPT_CAPACITY: usize = 4;
/// A potentially slow command counts as this many in flight, so that a pipeline of them doesn't block the stream to
/// another node.
pub(crate) const SLOW_COMMAND_WEIGHT: u32 = 64;
/// The capacity that follows [`KEPT_CAPACITY`], so that a pipeline doesn't grow the collections step by step.
const PIPELINE_CAPACITY: usize = 28;
const KIB: u64 = 1 << 10;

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
    fn long(replies: impl IntoIterator<Item = PartReply>, merge: Option<&ReplyMerge>) -> Self {
        LongReply::new(replies, merge).map_or_else(Self::Ready, |long| Self::Long(Box::new(long)))
    }
}

/// The parts of a request. A partition with many keys or long values has several.
pub(crate) struct Parts {
    /// Empty for a request to all nodes, which has one reply.
    pub(crate) partitions: SmallVec<[Partition; 1]>,
    /// In the order of `partitions`; `None` while unanswered.
    pub(crate) replies: SmallVec<[Option<PartReply>; 1]>,
    /// How to merge the parts' replies; `None` if there is only one part.
    pub(crate) merge: Option<ReplyMerge>,
    /// Maximum number of values in the reply, or [`SLOW_COMMAND_WEIGHT`].
    pub(crate) values: u32,
    /// Bytes of the request, which other members may keep until it is answered.
    pub(crate) request_bytes: u32,
}

impl Parts {
    fn weight(&self) -> u32 {
        (self.partitions.len() as u32).max(self.values)
    }

    /// Merges the replies of the parts, which must all be answered.
    fn merged(self) -> ReplyState {
        let Self { replies, merge, .. } = self;
        let is_begun = matches!(merge, Some(ReplyMerge::NextItems(_)));
        let is_long = replies.iter().any(|reply| match reply {
            Some(PartReply::Here(reply)) => is_begun && reply.is_error(),
            Some(PartReply::Remote(_)) => true,
            None => false,
        });
        let replies = replies.into_iter().flatten();
        if is_long {
            return ReplyState::long(replies, merge.as_ref());
        }
        let mut replies =
            replies.filter_map(|reply| if let PartReply::Here(reply) = reply { Some(reply) } else { None });
        ReplyState::Ready(match merge {
            Some(merge) => merge.merge(replies.collect()),
            None => replies.next().unwrap_or(Reply::Nil),
        })
    }
}

/// The action to take after a reply was received.
pub(crate) enum Received {
    Nothing,
    /// Other members can discard the buffered replies with these ids, because another part of the request has failed.
    Forget(Vec<u64>),
    /// The node wants to close the connection: see [`LateReply::Close`].
    Close,
}

#[derive(Default)]
pub(crate) struct ReplyQueue {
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
    partial_bytes: usize,
    /// Size of the replies that other members buffer.
    remote_kib: u32,
    /// The partitions with unanswered requests (rule F2, order of commands).
    awaited: AwaitedPartitions,
    /// The scope of the next request.
    scope: ReplyScope,
}

impl PendingReply {
    fn remote_bytes(&self) -> u64 {
        match &self.state {
            ReplyState::Parts(parts) => parts.replies.iter().flatten().map(PartReply::remote_bytes).sum(),
            ReplyState::Long(long) => long.remote_bytes(),
            ReplyState::Ready(_) | ReplyState::Single(_) => 0,
        }
    }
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

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Returns the memory of the queue and of the replies in it.
    pub(crate) fn held_bytes(&self) -> usize {
        self.waiting_bytes + self.partial_bytes + self.queue.len() * size_of::<PendingReply>()
    }

    /// Bytes of the requests from the first unanswered one on.
    pub(crate) fn request_bytes(&self) -> usize {
        self.request_bytes as usize
    }

    /// Returns the bytes of replies that other members buffer for this connection.
    pub(crate) fn remote_bytes(&self) -> usize {
        self.remote_kib as usize * KIB as usize
    }

    fn count_remote_bytes(&mut self) {
        let bytes: u64 = self.queue.iter().map(PendingReply::remote_bytes).sum();
        self.remote_kib = u32::try_from(bytes / KIB).unwrap_or(u32::MAX);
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

    /// Sets the scope of the requests that are added from now on.
    pub(crate) fn set_scope(&mut self, scope: ReplyScope) {
        self.scope = scope;
    }

    /// Adds a request that is already answered, and writes its reply unless earlier replies are pending.
    pub(crate) fn push_ready(&mut self, reply: Reply, protocol: Protocol, out: &mut OutputBuffer) {
        if self.queue.is_empty() {
            self.scope.restrict(reply).encode(protocol, out);
            self.skip();
        } else {
            let reply = self.scope.restrict(reply);
            self.waiting_bytes += reply.size_hint();
            self.push(PendingReply {
                protocol,
                scope: self.scope,
                request_bytes: 0,
                partial_bytes: 0,
                state: ReplyState::Ready(reply),
            });
        }
    }

    /// Counts a request whose reply has bypassed the queue, which must be empty.
    #[inline]
    pub(crate) fn skip(&mut self) {
        self.first += 1;
    }

    /// Writes or queues a push like [`ReplyQueue::push_ready`], but clones it only if it must be queued.
    pub(crate) fn push_shared(&mut self, push: &Reply, protocol: Protocol, out: &mut OutputBuffer) {
        if self.queue.is_empty() {
            push.encode(protocol, out);
        } else {
            self.push_ready(push.clone(), protocol, out);
        }
    }

    /// Adds a request whose parts are all answered.
    pub(crate) fn push_answered(
        &mut self,
        parts: Parts,
        protocol: Protocol,
        out: &mut OutputBuffer,
        stats: &CommandStats,
    ) {
        match parts.merged() {
            ReplyState::Ready(reply) => {
                stats.count_reply(&reply);
                self.push_ready(reply, protocol, out);
            }
            state => self.push(PendingReply { protocol, scope: self.scope, request_bytes: 0, partial_bytes: 0, state }),
        }
    }

    /// Adds a request with parts that are answered later.
    pub(crate) fn push_pending(&mut self, parts: Parts, protocol: Protocol, epoch: u64) {
        for (partition, reply) in parts.partitions.iter().zip(&parts.replies) {
            if reply.is_none() {
                self.awaited.sent(*partition, epoch);
            }
        }
        self.unanswered += parts.weight();
        self.push(PendingReply {
            protocol,
            scope: self.scope,
            request_bytes: parts.request_bytes,
            partial_bytes: parts.replies.iter().flatten().map(PartReply::local_bytes).sum(),
            state: ReplyState::Parts(Box::new(parts)),
        });
    }

    /// Adds an unanswered request for one partition: the fast path of [`ReplyQueue::push_pending`].
    pub(crate) fn push_single(&mut self, request: SingleRequest, protocol: Protocol, epoch: u64) {
        self.push(PendingReply {
            protocol,
            scope: self.scope,
            request_bytes: request.bytes,
            partial_bytes: 0,
            state: ReplyState::Single(request),
        });
        self.awaited.sent(request.partition, epoch);
        self.unanswered += request.weight;
    }

    fn push(&mut self, entry: PendingReply) {
        if self.queue.len() == KEPT_CAPACITY - 1 {
            self.queue.reserve(PIPELINE_CAPACITY - self.queue.len());
            self.awaited.reserve(PIPELINE_CAPACITY - self.queue.len());
        }
        self.request_bytes = self.request_bytes.saturating_add(entry.request_bytes);
        self.partial_bytes += entry.partial_bytes;
        self.queue.push_back(entry);
    }

    /// Removes the first entry, whose reply is written.
    fn pop(&mut self) {
        self.partial_bytes -= self.queue.pop_front().map_or(0, |entry| entry.partial_bytes);
        self.first += 1;
        self.answered = self.answered.saturating_sub(1);
    }

    /// Stores the reply to a part, and writes the replies that are now in order. Ignores duplicate and unknown replies.
    pub(crate) fn receive(
        &mut self,
        request_id: RequestId,
        reply: LateReply,
        out: &mut OutputBuffer,
        stats: &CommandStats,
    ) -> Received {
        let reply = match reply {
            LateReply::Close => return Received::Close,
            LateReply::Wake => return Received::Nothing,
            LateReply::Whole(reply) => PartReply::Here(reply),
            LateReply::Long(effects::LongReply::Remote { id, bytes }) => {
                self.remote_kib = self.remote_kib.saturating_add((bytes / KIB) as u32);
                PartReply::Remote(RemoteReply::new(id, bytes))
            }
            LateReply::Long(effects::LongReply::Piece { id, bytes }) => {
                return self.change_long(request_id.request, |long| long.receive(id, &bytes));
            }
            LateReply::Long(effects::LongReply::Lost { id }) => {
                return self.change_long(request_id.request, |long| long.lose(id));
            }
        };
        let Some(index) = self.index(request_id.request) else { return Received::Nothing };
        let entry = &mut self.queue[index];
        match &mut entry.state {
            ReplyState::Ready(_) => return Received::Nothing,
            ReplyState::Single(request) => {
                self.awaited.answered(request.partition);
                self.unanswered -= request.weight;
                let state = match reply {
                    PartReply::Here(reply) => ReplyState::Ready(reply),
                    remote @ PartReply::Remote(_) => ReplyState::long([remote], None),
                };
                self.complete(index, state, out, stats);
                return Received::Nothing;
            }
            ReplyState::Long(long) => {
                long.replace(request_id.part as usize, reply);
                self.count_remote_bytes();
                return Received::Nothing;
            }
            ReplyState::Parts(parts) => {
                let part = request_id.part as usize;
                let Some(place) = parts.replies.get_mut(part) else { return Received::Nothing };
                match (&place, &reply) {
                    (None, _) => {}
                    // The member that buffered the reply has failed.
                    (Some(PartReply::Remote(_)), _) => {
                        *place = Some(reply);
                        self.count_remote_bytes();
                        return Received::Nothing;
                    }
                    _ => return Received::Nothing,
                }
                let bytes = reply.local_bytes();
                entry.partial_bytes += bytes;
                self.partial_bytes += bytes;
                *place = Some(reply);
                parts.partitions.get(part).into_iter().for_each(|partition| self.awaited.answered(*partition));
                if parts.replies.iter().any(Option::is_none) {
                    return Received::Nothing;
                }
                self.unanswered -= parts.weight();
            }
        }
        self.merge(index, out, stats)
    }

    /// Merges the replies of a request whose parts are all answered.
    fn merge(&mut self, index: usize, out: &mut OutputBuffer, stats: &CommandStats) -> Received {
        let entry = &mut self.queue[index];
        let ReplyState::Parts(parts) = std::mem::replace(&mut entry.state, ReplyState::Ready(Reply::Nil)) else {
            return Received::Nothing;
        };
        let remote: Vec<u64> = parts.replies.iter().flatten().filter_map(PartReply::remote_id).collect();
        let state = parts.merged();
        let has_failed = matches!(state, ReplyState::Ready(_)) && !remote.is_empty();
        self.complete(index, state, out, stats);
        if has_failed {
            self.count_remote_bytes();
            return Received::Forget(remote);
        }
        Received::Nothing
    }

    /// Stores the state of a fully answered request, and writes the replies that no longer wait for earlier ones.
    fn complete(&mut self, index: usize, mut state: ReplyState, out: &mut OutputBuffer, stats: &CommandStats) {
        if let ReplyState::Ready(reply) = &mut state {
            if reply.is_error() {
                *reply = self.queue[index].scope.restrict(std::mem::replace(reply, Reply::Nil));
            }
            stats.count_reply(reply);
            self.partial_bytes -= std::mem::take(&mut self.queue[index].partial_bytes);
            self.waiting_bytes += reply.size_hint();
        }
        self.queue[index].state = state;
        while let Some(PendingReply { request_bytes, state: ReplyState::Ready(_) | ReplyState::Long(_), .. }) =
            self.queue.get(self.answered as usize)
        {
            self.request_bytes = self.request_bytes.saturating_sub(*request_bytes);
            self.answered += 1;
        }
        if index == 0 {
            self.flush(out);
        }
    }

    fn change_long(&mut self, request: u64, change: impl FnOnce(&mut LongReply)) -> Received {
        if let Some(PendingReply { state: ReplyState::Long(long), .. }) = self.entry(request) {
            change(long);
        }
        Received::Nothing
    }

    /// Writes more of the long reply at the front of the queue, until about `window` bytes wait for the client. Returns
    /// `None` if the front is not a long reply, or is unanswered.
    pub(crate) fn write_long(&mut self, out: &mut OutputBuffer, window: usize) -> Option<WriteProgress> {
        let PendingReply { protocol, scope, state: ReplyState::Long(long), .. } = self.queue.front_mut()? else {
            return None;
        };
        let progress = long.write(*protocol, *scope, out, window);
        if progress == WriteProgress::Done {
            self.end_long(out);
        }
        Some(progress)
    }

    /// Drops the long reply at the front of the queue, if there is one. Returns the ids of its parts that other members
    /// buffer.
    pub(crate) fn discard_long(&mut self, out: &mut OutputBuffer) -> Option<Vec<u64>> {
        let ReplyState::Long(long) = &self.queue.front()?.state else { return None };
        let remote = long.remote_ids().collect();
        self.end_long(out);
        Some(remote)
    }

    fn end_long(&mut self, out: &mut OutputBuffer) {
        self.pop();
        self.count_remote_bytes();
        self.flush(out);
    }

    /// Writes the replies at the front of the queue.
    fn flush(&mut self, out: &mut OutputBuffer) {
        while let Some(PendingReply { protocol, state: ReplyState::Ready(reply), .. }) = self.queue.front() {
            reply.encode(*protocol, out);
            self.waiting_bytes -= reply.size_hint();
            self.pop();
        }
        if self.queue.is_empty() && self.queue.capacity().max(self.awaited.capacity()) > KEPT_CAPACITY {
            (self.queue, self.awaited) = Default::default();
        }
    }

    fn index(&self, request: u64) -> Option<usize> {
        let index = usize::try_from(request.checked_sub(self.first)?).ok()?;
        (index < self.queue.len()).then_some(index)
    }

    fn entry(&mut self, request: u64) -> Option<&mut PendingReply> {
        let index = self.index(request)?;
        self.queue.get_mut(index)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use bytes::Buf;
    use smallvec::smallvec;

    use super::*;

    static STATS: LazyLock<CommandStats> = LazyLock::new(CommandStats::default);

    fn request_id(request: u64, part: u32) -> RequestId {
        RequestId { connection: 1, request, part }
    }

    fn one(partition: u16) -> SingleRequest {
        SingleRequest { partition: Partition(partition), weight: 1, bytes: 100, is_script: false }
    }

    fn written(out: &mut OutputBuffer) -> String {
        let bytes = out.copy_to_bytes(out.remaining());
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn replies_keep_the_order_of_requests() {
        let mut queue = ReplyQueue::default();
        let mut out = OutputBuffer::default();
        queue.push_ready(Reply::Integer(0), Protocol::Resp2, &mut out);
        assert_eq!(written(&mut out), ":0\r\n");
        queue.push_single(one(1), Protocol::Resp2, 9);
        queue.push_ready(Reply::Integer(2), Protocol::Resp2, &mut out);
        queue.push_single(one(2), Protocol::Resp3, 9);
        queue.push_ready(Reply::Integer(4), Protocol::Resp2, &mut out);
        assert_eq!((queue.in_flight(), queue.next_request()), (4, 5));
        queue.receive(request_id(3, 0), LateReply::Whole(Reply::Nil), &mut out, &STATS);
        assert_eq!(written(&mut out), "");
        assert!(queue.waiting_bytes() > 0 && queue.request_bytes() == 200);
        queue.receive(request_id(1, 0), LateReply::Whole(Reply::Integer(1)), &mut out, &STATS);
        assert_eq!(written(&mut out), ":1\r\n:2\r\n_\r\n:4\r\n");
        assert!(queue.is_empty() && queue.in_flight() == 0 && queue.waiting_bytes() == 0 && queue.awaited.is_empty());
        assert_eq!(queue.request_bytes(), 0);
    }

    #[test]
    fn answered_requests_behind_a_reply_that_the_client_does_not_read_take_no_memory() {
        let mut queue = ReplyQueue::default();
        let mut out = OutputBuffer::default();
        (0..3).for_each(|_| queue.push_single(one(1), Protocol::Resp2, 5));
        let remote = LateReply::Long(effects::LongReply::Remote { id: 7, bytes: 9 << 20 });
        queue.receive(request_id(0, 0), remote, &mut out, &STATS);
        queue.receive(request_id(1, 0), LateReply::Whole(Reply::OK), &mut out, &STATS);
        assert_eq!((queue.in_flight(), queue.request_bytes()), (3, 100));
    }

    #[test]
    fn parts_are_merged_when_all_are_answered_and_repeated_replies_are_ignored() {
        let mut queue = ReplyQueue::default();
        let mut out = OutputBuffer::default();
        let partitions = smallvec![Partition(3), Partition(4), Partition(5)];
        let replies = smallvec![None, Some(PartReply::Here(Reply::Integer(10))), None];
        queue.push_pending(
            Parts { partitions, replies, merge: Some(ReplyMerge::Sum), values: 1, request_bytes: 0 },
            Protocol::Resp2,
            1,
        );
        assert_eq!(queue.in_flight(), 3);
        queue.receive(request_id(0, 2), LateReply::Whole(Reply::Integer(1)), &mut out, &STATS);
        queue.receive(request_id(0, 2), LateReply::Whole(Reply::Integer(1000)), &mut out, &STATS);
        queue.receive(request_id(0, 1), LateReply::Whole(Reply::Integer(1000)), &mut out, &STATS);
        queue.receive(request_id(0, 9), LateReply::Whole(Reply::Integer(1000)), &mut out, &STATS);
        queue.receive(request_id(7, 0), LateReply::Whole(Reply::Integer(1000)), &mut out, &STATS);
        assert_eq!(written(&mut out), "");
        queue.receive(request_id(0, 0), LateReply::Whole(Reply::Integer(1)), &mut out, &STATS);
        assert_eq!(written(&mut out), ":12\r\n");
        queue.receive(request_id(0, 0), LateReply::Whole(Reply::Integer(1000)), &mut out, &STATS);
        assert!(queue.is_empty() && written(&mut out).is_empty());
    }

    #[test]
    fn answered_parts_are_held_while_they_wait_for_the_others() {
        let mut queue = ReplyQueue::default();
        let mut out = OutputBuffer::default();
        let value = || Reply::Array(vec![Reply::text(&"v".repeat(10_000))]);
        let partitions = smallvec![Partition(1), Partition(2), Partition(3)];
        let replies = smallvec![Some(PartReply::Here(value())), None, None];
        let merge = Some(ReplyMerge::InOrder(vec![vec![0], vec![1], vec![2]]));
        queue.push_pending(Parts { partitions, replies, merge, values: 3, request_bytes: 0 }, Protocol::Resp2, 5);
        queue.receive(request_id(0, 1), LateReply::Whole(value()), &mut out, &STATS);
        assert!(queue.held_bytes() > 20_000);
        queue.receive(request_id(0, 2), LateReply::Whole(value()), &mut out, &STATS);
        assert_eq!(queue.held_bytes(), 0);
    }

    #[test]
    fn what_others_hold_is_forgotten_when_another_part_fails() {
        let mut queue = ReplyQueue::default();
        let mut out = OutputBuffer::default();
        let partitions = smallvec![Partition(1), Partition(2)];
        let replies = smallvec![None, None];
        let merge = Some(ReplyMerge::InOrder(vec![vec![0], vec![1]]));
        queue.push_pending(Parts { partitions, replies, merge, values: 2, request_bytes: 0 }, Protocol::Resp2, 5);
        let remote = LateReply::Long(effects::LongReply::Remote { id: 7, bytes: 9 << 20 });
        queue.receive(request_id(0, 0), remote, &mut out, &STATS);
        assert_eq!(queue.remote_bytes(), 9 << 20);
        let received = queue.receive(request_id(0, 1), LateReply::Whole(Reply::error("ERR no")), &mut out, &STATS);
        assert!(matches!(received, Received::Forget(remote) if remote == [7]));
        assert_eq!((queue.remote_bytes(), queue.in_flight(), written(&mut out).as_str()), (0, 0, "-ERR no\r\n"));
    }

    #[test]
    fn a_partition_with_an_unanswered_request_of_another_epoch_must_wait() {
        let mut queue = ReplyQueue::default();
        let mut out = OutputBuffer::default();
        queue.push_single(one(1), Protocol::Resp2, 5);
        queue.push_single(one(1), Protocol::Resp2, 5);
        assert!(queue.awaited().may_send(Partition(1), 5));
        assert!(!queue.awaited().may_send(Partition(1), 6));
        assert!(queue.awaited().may_send(Partition(2), 6));
        queue.receive(request_id(0, 0), LateReply::Whole(Reply::OK), &mut out, &STATS);
        assert!(!queue.awaited().may_send(Partition(1), 6));
        queue.receive(request_id(1, 0), LateReply::Whole(Reply::OK), &mut out, &STATS);
        assert!(queue.awaited().may_send(Partition(1), 6));
    }
}
