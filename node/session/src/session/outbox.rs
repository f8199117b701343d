//! The sending side of a session: puts replies and pushes into the output in order, limits the bytes that wait for the
//! client, and knows whether the connection ends after them.

use std::time::Duration;

use bytes::Buf;
use mizuya_cluster::protocol::origin::RequestId;
use mizuya_store::{
    clock::Millis,
    resp::{OutputBuffer, Protocol, Reply, ReplyWriter, Sink},
};

use crate::{
    access::Login,
    backend::LateReply,
    command_stats::CommandStats,
    long_reply::WriteProgress,
    memory::ClientMemory,
    port::Port,
    pushes::Push,
    reply_queue::{Parts, Received, ReplyQueue, SingleRequest},
    reply_scope::ReplyScope,
};

/// Unanswered requests of one connection, or parts of requests, beyond which no more are accepted.
pub const MAX_IN_FLIGHT: usize = 1024;

/// Maximum time that replies wait for the other replies to the same read. Only a stalled command makes them wait that
/// long.
const MAX_PIPELINE_DELAY: Duration = Duration::from_millis(10);

/// Bytes of replies that a client may leave unread before it has authenticated.
const MAX_UNREAD_BEFORE_LOGIN: usize = 16 << 10;

/// Whether and how the connection ends.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum CloseState {
    #[default]
    Open,
    /// Close after the replies to all accepted commands, for example because of `QUIT`.
    AfterReplies,
    /// Close after those replies because of a protocol error. The client may keep sending for a while.
    Refused,
    /// Close the socket immediately: part of a reply or a push is lost, the connection holds memory that is short, or
    /// it was killed. Commands that have begun still finish.
    Broken,
}

/// Bytes of this connection that are charged to the accounts of all connections.
#[derive(Default)]
struct Charged {
    replies: u32,
    requests: u32,
}

/// Keeps finished replies in the output for a while.
struct WriteDelay {
    until: Millis,
    /// The delay ends early once this many requests are answered. `None` for a drill's delay.
    awaited_requests: Option<u64>,
}

/// The replies and pushes that one connection has yet to send.
#[derive(Default)]
pub(super) struct Outbox {
    /// The protocol of the next reply.
    protocol: Protocol,
    queue: ReplyQueue,
    output: OutputBuffer,
    /// Boxed, because an idle connection should take little memory.
    write_delay: Option<Box<WriteDelay>>,
    /// A long reply is paused until the client has read the output.
    waits_for_reader: bool,
    close_state: CloseState,
    /// The socket is closed, so replies are dropped (rule C9, closed sockets).
    discards: bool,
    charged: Charged,
}

impl Outbox {
    pub(super) fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub(super) fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// Returns the requests whose replies are not in the output yet.
    #[inline]
    pub(super) fn queue(&self) -> &ReplyQueue {
        &self.queue
    }

    #[inline]
    pub(super) fn output(&self) -> &OutputBuffer {
        &self.output
    }

    #[inline]
    pub(super) fn output_mut(&mut self) -> &mut OutputBuffer {
        &mut self.output
    }

    #[inline]
    pub(super) fn close_state(&self) -> CloseState {
        self.close_state
    }

    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.close_state == CloseState::Open
    }

    pub(super) fn close(&mut self, how: CloseState) {
        if self.close_state != CloseState::Broken {
            self.close_state = how;
        }
    }

    #[inline]
    pub(super) fn discards(&self) -> bool {
        self.discards
    }

    /// Drops the output. From now on, long replies are not fetched from other members.
    #[cold]
    pub(super) fn discard(&mut self) {
        self.discards = true;
        self.output = OutputBuffer::default();
    }

    /// Sets the scope of the replies to the next commands.
    pub(super) fn set_scope(&mut self, scope: ReplyScope) {
        self.queue.set_scope(scope);
    }

    /// Returns a writer that bypasses the queue, which must be empty.
    #[inline]
    pub(super) fn writer(&mut self) -> ReplyWriter<'_> {
        ReplyWriter { sink: &mut self.output, protocol: self.protocol }
    }

    /// Lets `write` answer the newest command, if no earlier reply is pending. Returns whether it did.
    #[allow(clippy::inline_always)] // the call would cost a pipelined `GET` one percent
    #[inline(always)]
    pub(super) fn write_directly(&mut self, write: impl FnOnce(ReplyWriter<'_>) -> bool) -> bool {
        let is_written = self.queue.is_empty() && write(self.writer());
        if is_written {
            self.queue.skip();
        }
        is_written
    }

    /// Answers the newest command.
    #[inline]
    pub(super) fn push_ready(&mut self, reply: Reply, stats: &CommandStats) {
        stats.count_reply(&reply);
        self.queue.push_ready(reply, self.protocol, &mut self.output);
    }

    /// Answers the newest command with the merged replies of its parts.
    #[inline]
    pub(super) fn push_answered(&mut self, parts: Parts, stats: &CommandStats) {
        self.queue.push_answered(parts, self.protocol, &mut self.output, stats);
    }

    /// Reserves the reply slot of the newest command, which one partition answers later.
    #[inline]
    pub(super) fn push_single(&mut self, request: SingleRequest, epoch: u64) {
        self.queue.push_single(request, self.protocol, epoch);
    }

    /// Reserves the reply slot of the newest command, whose parts are answered later.
    #[inline]
    pub(super) fn push_pending(&mut self, parts: Parts, epoch: u64) {
        self.queue.push_pending(parts, self.protocol, epoch);
    }

    /// Puts a reply that was not ready immediately into its reserved slot.
    #[inline]
    pub(super) fn receive(&mut self, port: &Port, request_id: RequestId, reply: LateReply) {
        match self.queue.receive(request_id, reply, &mut self.output, &port.command_stats) {
            Received::Forget(remote) => remote.into_iter().for_each(|id| port.backend.fetch_reply(id, 0)),
            Received::Close => self.close_state = CloseState::Broken,
            Received::Nothing => {}
        }
    }

    pub(super) fn write_message(&mut self, push: &Push) {
        match push.encoded(self.protocol) {
            Some(encoded) if self.queue.is_empty() => self.output.put(encoded),
            _ => self.write_push(&push.reply),
        }
    }

    pub(super) fn write_push(&mut self, push: &Reply) {
        self.queue.push_shared(push, self.protocol, &mut self.output);
    }

    /// Writes a push before the queued replies, unless the client isn't reading anyway.
    pub(super) fn write_ahead(&mut self, push: &Reply) {
        if !self.output.has_remaining() {
            push.encode(self.protocol, &mut self.output);
        }
    }

    /// Writes more of a long reply if the client has read the output, and fetches the next piece from the member that
    /// buffers it.
    #[inline]
    pub(super) fn continue_long_reply(&mut self, port: &Port) {
        self.waits_for_reader = false;
        if self.discards {
            return self.discard_long_replies(port);
        }
        while let Some(progress) = self.queue.write_long(&mut self.output, port.memory.window()) {
            match progress {
                WriteProgress::Done => {}
                WriteProgress::Wait => return,
                WriteProgress::Full => {
                    self.waits_for_reader = true;
                    return;
                }
                WriteProgress::Fetch { id, bytes } => return port.backend.fetch_reply(id, bytes),
                WriteProgress::Broken => {
                    self.close_state = CloseState::Broken;
                    return;
                }
            }
        }
    }

    #[cold]
    fn discard_long_replies(&mut self, port: &Port) {
        while let Some(remote) = self.queue.discard_long(&mut self.output) {
            for id in remote {
                port.backend.fetch_reply(id, 0);
            }
        }
    }

    /// Whether a long reply continues only when the client has read more.
    pub(super) fn waits_for_reader(&self) -> bool {
        self.waits_for_reader
    }

    /// Resumes the session when the client has read the output, if there is any.
    pub(super) fn wait_for_reader(&mut self) {
        self.waits_for_reader |= self.output.has_remaining();
    }

    /// Whether replies are held back, by a drill or for the rest of their pipeline.
    #[inline]
    pub(super) fn is_delayed(&mut self, now: impl FnOnce() -> Millis) -> bool {
        let written = self.queue.written_requests();
        self.write_delay
            .take_if(|delay| delay.awaited_requests.is_some_and(|awaited| written >= awaited) || delay.until <= now());
        self.write_delay.is_some()
    }

    #[inline]
    pub(super) fn delayed_until(&self) -> Option<Millis> {
        self.write_delay.as_ref().map(|delay| delay.until)
    }

    /// Holds the output back until all commands so far are answered, at most for `MAX_PIPELINE_DELAY`. Writes nothing
    /// itself. The replies then leave in one write, as Redis answers one read with one write. They come from several
    /// nodes, and a write per node would cost more than the commands.
    pub(super) fn write_replies_together(&mut self, now: Millis) {
        let awaited_requests = Some(self.queue.next_request());
        let delay = || Box::new(WriteDelay { until: now + MAX_PIPELINE_DELAY, awaited_requests });
        self.write_delay.get_or_insert_with(delay);
    }

    /// Delays the replies because a drill slows down a read.
    pub(super) fn delay_for_drill(&mut self, delay: Duration, now: Millis) {
        // Later commands don't extend the delay, or they could hold back the first reply forever.
        let is_drilled = self.write_delay.as_ref().is_some_and(|delay| delay.awaited_requests.is_none());
        if !delay.is_zero() && !is_drilled {
            // `now` is rounded down.
            let until = now + delay + Duration::from_millis(1);
            self.write_delay = Some(Box::new(WriteDelay { until, awaited_requests: None }));
        }
    }

    /// Returns the bytes of replies on this node that the client has not read, excluding those that other members
    /// buffer.
    #[inline]
    pub(super) fn unread_bytes(&self) -> usize {
        self.queue.waiting_bytes() + self.output.remaining()
    }

    /// Whether the limits allow one more command.
    #[inline]
    pub(super) fn is_within_limits(&self, memory: &ClientMemory, login: &Login) -> bool {
        let unread = self.unread_bytes();
        self.queue.in_flight() < MAX_IN_FLIGHT
            && unread + self.queue.remote_bytes() < memory.replies.limit()
            && (unread < MAX_UNREAD_BEFORE_LOGIN || login.is_authenticated())
            && self.queue.request_bytes() < memory.requests.limit()
    }

    /// Updates the node-wide totals of client memory with the bytes that this connection now holds in unread replies
    /// and unanswered requests. Replaces the previous charge, so it also releases memory.
    #[inline]
    pub(super) fn charge_memory(&mut self, memory: &ClientMemory) {
        let unread = self.unread_bytes();
        memory.replies.charge(&mut self.charged.replies, unread);
        memory.requests.charge(&mut self.charged.requests, self.queue.request_bytes());
    }

    /// Releases the memory charges of a closing connection.
    pub(super) fn release_memory(&mut self, memory: &ClientMemory) {
        memory.replies.charge(&mut self.charged.replies, 0);
        memory.requests.charge(&mut self.charged.requests, 0);
    }
}
