//! The sending side of a session: puts replies and pushes into the output in order, limits the bytes that wait for the
//! client, and knows whether the connection ends after them.

use std::time::Duration;

use bytes::Buf;
use mizuya_store::{
    clock::Millis,
    entries::MIN_SHARED_VALUE,
    mutant,
    resp::{OutputBuffer, Reply, Sink},
};

use crate::{
    access::Login,
    long_reads::LongReader,
    long_reply::WriteProgress,
    memory::{ClientMemory, REQUEST_CHARGE},
    port::Port,
    pushes::Push,
    reply_queue::ReplyQueue,
};

/// Maximum time that replies wait for the other replies to the same read. Only a stalled command makes them wait that
/// long.
const MAX_PIPELINE_DELAY: Duration = Duration::from_millis(10);

/// Bytes of replies that a client may leave unread before it has authenticated.
const MAX_UNREAD_BEFORE_LOGIN: usize = 16 << 10;

/// Whether and how the connection ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum CloseState {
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

/// Keeps finished replies in the output for a while.
struct WriteDelay {
    until: Millis,
    /// The delay ends early once this many requests are answered. `None` for a drill's delay.
    awaited_requests: Option<u64>,
}

/// The replies and pushes that one connection has yet to send.
#[derive(Default)]
pub(crate) struct Outbox {
    pub(crate) queue: ReplyQueue,
    /// Boxed, because an idle connection should take little memory.
    write_delay: Option<Box<WriteDelay>>,
    /// Set while the connection has a long read, or waits to start one.
    pub(crate) long_reader: Option<Box<LongReader>>,
    /// A long reply is paused until the client has read the output.
    pub(crate) waits_for_reader: bool,
    close_state: CloseState,
    /// The socket is closed, so replies are dropped (rule C9, closed sockets).
    pub(crate) discards: bool,
    /// Bytes of this connection that are charged to the accounts of all connections.
    charged_replies: u32,
    charged_requests: u32,
}

impl Outbox {
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.close_state == CloseState::Open
    }

    /// Whether the socket must be closed immediately, which is the only way to tell the client that a reply is
    /// incomplete or a push was lost.
    pub(crate) fn is_broken(&self) -> bool {
        self.close_state == CloseState::Broken
    }

    /// Whether the connection is closing because of a protocol error, such as an oversized request.
    pub(crate) fn is_refused(&self) -> bool {
        self.close_state == CloseState::Refused
    }

    /// Starts no further command. A connection that is closing already only becomes more abrupt.
    pub(crate) fn close(&mut self, how: CloseState) {
        self.close_state = self.close_state.max(how);
    }

    #[inline]
    pub(crate) fn has_output(&self) -> bool {
        self.queue.output.has_remaining()
    }

    /// Drops the output. From now on, long replies are not fetched from other members.
    #[cold]
    pub(super) fn discard(&mut self) {
        self.discards = true;
        self.queue.output = OutputBuffer::default();
    }

    pub(super) fn write_message(&mut self, push: &Push) {
        match push.encoded(self.queue.protocol) {
            Some(encoded) if self.queue.is_empty() => self.queue.output.put(encoded),
            _ => self.queue.write_push(&push.reply),
        }
    }

    /// Writes a push before the queued replies, unless the client isn't reading anyway.
    pub(super) fn write_ahead(&mut self, push: &Reply) {
        if !self.queue.output.has_remaining() {
            push.encode(self.queue.protocol, &mut self.queue.output);
        }
    }

    /// Writes more of a long reply if the client has read the output, and fetches the next piece from the member that
    /// buffers it.
    #[inline]
    pub(super) fn continue_long_reply(&mut self, port: &Port) {
        self.waits_for_reader = false;
        // Most calls find no reply in the queue.
        while !self.queue.is_empty() {
            let window = port.memory.window(self.long_reader.as_ref().map_or(0, |reader| reader.held()));
            match if self.discards { WriteProgress::Done } else { self.queue.write_long(window) } {
                WriteProgress::Done => {
                    let Some(unwanted) = self.queue.end_long() else { return };
                    port.backend.discard_replies(mutant!("failed_list_stays_on_other_members", unwanted, Vec::new()));
                    continue;
                }
                WriteProgress::Wait => {}
                WriteProgress::Full => self.waits_for_reader = true,
                WriteProgress::Fetch { id, bytes } => port.backend.fetch_reply(id, bytes),
                WriteProgress::Broken => self.close(CloseState::Broken),
            }
            break;
        }
    }

    /// Whether replies are held back, by a drill or for the rest of their pipeline.
    #[inline]
    pub(crate) fn is_delayed(&mut self, now: impl FnOnce() -> Millis) -> bool {
        let written = self.queue.written_requests();
        self.write_delay
            .take_if(|delay| delay.awaited_requests.is_some_and(|awaited| written >= awaited) || delay.until <= now());
        self.write_delay.is_some()
    }

    #[inline]
    pub(crate) fn delayed_until(&self) -> Option<Millis> {
        self.write_delay.as_ref().map(|delay| delay.until)
    }

    #[inline]
    pub(super) fn is_delayed_for_all_replies(&self) -> bool {
        self.write_delay.as_ref().is_some_and(|delay| delay.awaited_requests == Some(self.queue.next_request()))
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

    /// Whether the limits allow one more command.
    #[inline]
    pub(super) fn is_within_limits(&self, memory: &ClientMemory, login: &Login) -> bool {
        let unread = self.queue.unread_bytes();
        unread + self.queue.remote_bytes() < memory.max_unread()
            && (unread < MIN_SHARED_VALUE || !memory.room.is_exhausted())
            && (unread < MAX_UNREAD_BEFORE_LOGIN || login.is_authenticated())
            && self.sent_bytes() < memory.max_sent()
    }

    /// Returns the memory that the unanswered requests may take on their primaries.
    #[inline]
    fn sent_bytes(&self) -> usize {
        self.queue.request_bytes() + self.queue.in_flight() * REQUEST_CHARGE
    }

    /// Updates the node-wide totals of client memory with the bytes that this connection now holds in unread replies
    /// and unanswered requests. Replaces the previous charge, so it also releases memory.
    #[inline]
    pub(super) fn charge_memory(&mut self, memory: &ClientMemory) {
        memory.replies.charge(&mut self.charged_replies, self.queue.unread_bytes() + self.queue.partial_bytes);
        let sent = mutant!("requests_in_flight_are_unlimited", self.sent_bytes(), 0);
        memory.requests.charge(&mut self.charged_requests, sent);
        if let Some(reader) = &mut self.long_reader {
            reader.follow(&self.queue);
        }
    }

    /// Releases the memory charges of a closing connection.
    pub(super) fn release_memory(&mut self, memory: &ClientMemory) {
        memory.replies.charge(&mut self.charged_replies, 0);
        memory.requests.charge(&mut self.charged_requests, 0);
    }
}
