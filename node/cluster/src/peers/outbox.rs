//! Messages that wait for one peer.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::{Buf, Bytes};
use mizuya_store::{
    clock::Millis,
    compression::{Dictionary, DictionaryId},
    partition::Partition,
    resp::OutputBuffer,
};
use parking_lot::Mutex;

use super::pacing::{Floor, Frame, Pace};
use crate::{
    budget::headroom::Shedding,
    protocol::{
        forward_batch::{FULL_BATCH_BYTES, ReplyBatchWriter},
        message::{Forwarded, Lane, Message, Path, Relayed, UserData},
    },
    replica::send_queue::SendQueue,
};

/// Maximum number of queued messages. Changes don't count, because they wait in the partitions' logs.
pub(crate) const MAX_WAITING: usize = 65_536;
/// While this many bytes of other members' data messages are queued, further ones are dropped. One member's window of
/// events fits.
const MAX_RELAYED_BYTES: usize = 8 << 20;
/// Capacity that is reserved for a frame's messages.
const TAKEN: usize = 1024;
/// Maximum bytes of a buffered reply in one message.
const PIECE_BYTES: usize = 128 << 10;
/// How long a client of a peer may fetch none of its replies. It may be waiting for a busy member, and its fetch may be
/// behind long values on the stream.
const READER_PATIENCE: Duration = Duration::from_secs(6);
/// Beyond this many, the ids of sent dictionaries are forgotten, and those in use are sent again.
const MAX_SENT_DICTIONARIES: usize = 4096;

pub(crate) struct Outbox {
    /// Stands for the peer where its name would be slow to compare. Numbers begin at 1.
    pub(crate) number: u32,
    inner: Mutex<Inner>,
    send_queue: Arc<SendQueue>,
}

struct BufferedReply {
    reply: OutputBuffer,
    /// The peer has fetched a part of the reply.
    is_begun: bool,
    connection: u64,
}

/// A client of the peer that has buffered replies. It fetches them one after another, so they stall only together.
struct Reader {
    /// The id of the last one.
    last: u64,
    /// The time of the first tick since one was buffered or fetched.
    idle_since: Option<Millis>,
    is_stalled: bool,
}

#[derive(Default)]
struct Inner {
    /// `None` while messages are dropped.
    path: Option<Path>,
    /// The peer's stream to this member works: a message has arrived on it since either stream last broke.
    has_return_stream: bool,
    /// New commands wait on this member, although the streams are open (rule Q2, without a quorum).
    withholds_commands: bool,
    messages: VecDeque<Message>,
    /// The bytes of the [`Relayed`] messages in `messages`.
    relayed_bytes: usize,
    /// Short replies, which share one message until it is full or taken. They need no order with other messages.
    replies: ReplyBatchWriter,
    control_messages: VecDeque<Message>,
    /// Replies that exceed the peer's reply credit, by the id of its forward.
    buffered: BTreeMap<u64, BufferedReply>,
    /// By connection.
    readers: BTreeMap<u64, Reader>,
    /// Changes go first into the next frame, because the last frame was full.
    changes_first: bool,
    /// When the peer has last confirmed anything, or may have done so unread (rule W2, acknowledged writes).
    progress_at: Millis,
    /// Partitions whose entries the peer still needs.
    building: BTreeSet<Partition>,
    pace: Pace,
    /// The dictionaries that the peer presumably has.
    sent_dictionaries: BTreeSet<DictionaryId>,
}

impl Inner {
    fn is_open(&self) -> bool {
        self.path == Some(Path::Direct)
    }

    fn accepts_commands(&self) -> bool {
        self.is_open() && self.has_return_stream && !self.withholds_commands
    }

    fn queue_of(&mut self, lane: Lane) -> &mut VecDeque<Message> {
        match lane {
            Lane::Control => &mut self.control_messages,
            Lane::Data => &mut self.messages,
        }
    }

    fn drop_messages(&mut self) {
        self.messages.clear();
        self.relayed_bytes = 0;
        self.replies = ReplyBatchWriter::default();
        self.control_messages.clear();
        self.buffered.clear();
        self.sent_dictionaries.clear();
    }

    /// Moves the collected short replies into `messages`, as one message. Later replies begin a new one.
    fn seal_replies(&mut self) {
        if !self.replies.is_empty() {
            self.messages.push_back(Message::Replies(std::mem::take(&mut self.replies).finish()));
        }
    }
}

impl Outbox {
    pub(crate) fn new(number: u32, partitions: u16) -> Self {
        Self { number, inner: Mutex::default(), send_queue: Arc::new(SendQueue::new(partitions)) }
    }

    /// Starts accepting messages for a new stream, and drops any that are still queued.
    pub(crate) fn open(&self) {
        let mut inner = self.inner.lock();
        inner.drop_messages();
        inner.path = Some(Path::Direct);
        self.send_queue.open();
    }

    /// Stops accepting messages, drops all queued messages and buffered replies, and resets the rate limit.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.has_return_stream = false;
        self.end_path(&mut inner);
    }

    fn end_path(&self, inner: &mut Inner) {
        inner.path = None;
        inner.drop_messages();
        self.send_queue.close();
        inner.building.clear();
        inner.pace = Pace::default();
    }

    /// Starts or stops accepting messages for a relay. Does nothing while a stream is open.
    pub(super) fn set_relayed(&self, is_relayed: bool) {
        let mut inner = self.inner.lock();
        match inner.path {
            None if is_relayed => {
                inner.path = Some(Path::Relayed);
                self.send_queue.open();
            }
            Some(Path::Relayed) if !is_relayed => self.end_path(&mut inner),
            _ => {}
        }
    }

    pub(crate) fn path(&self) -> Option<Path> {
        self.inner.lock().path
    }

    /// Records the state of the peer's stream to this member. It counts as down until it has delivered a message.
    pub(crate) fn set_return_stream(&self, is_up: bool) {
        self.inner.lock().has_return_stream = is_up;
    }

    /// Whether a message can be sent and its answer can come back.
    pub(crate) fn is_connected(&self) -> bool {
        let inner = self.inner.lock();
        inner.is_open() && inner.has_return_stream
    }

    /// Whether the peer is connected, and commands for it are not withheld.
    pub(crate) fn accepts_commands(&self) -> bool {
        self.inner.lock().accepts_commands()
    }

    pub(crate) fn set_withholds_commands(&self, withholds: bool) {
        self.inner.lock().withholds_commands = withholds;
    }

    /// Whether a stream to the peer is open.
    pub(crate) fn is_open(&self) -> bool {
        self.inner.lock().is_open()
    }

    /// Returns false if the message was dropped, because there is no path for it or no space.
    pub(crate) fn push(&self, message: Message) -> bool {
        let mut inner = self.inner.lock();
        let has_path = inner.is_open() || inner.path.is_some() && message.may_be_relayed();
        let waiting = inner.queue_of(message.lane());
        let fits = has_path && waiting.len() < MAX_WAITING;
        if fits {
            waiting.push_back(message);
        }
        fits
    }

    /// Queues a request like `push`, but only if the outbox [accepts commands](Self::accepts_commands). Streams are
    /// one-way, so the reply needs the return stream: the peer's own data stream to this member.
    pub(crate) fn push_request(&self, message: Message) -> bool {
        let mut inner = self.inner.lock();
        let fits = inner.accepts_commands() && inner.messages.len() < MAX_WAITING;
        if fits {
            inner.messages.push_back(message);
        }
        fits
    }

    /// Queues another member's message. Returns false if it was dropped.
    pub(super) fn push_relayed(&self, relayed: Box<Relayed>) -> bool {
        let mut inner = self.inner.lock();
        let lane = relayed.message.lane();
        // Half of the queue is left for this member's own messages.
        let fits = inner.is_open()
            && inner.queue_of(lane).len() < MAX_WAITING / 2
            && (lane == Lane::Control || inner.relayed_bytes < MAX_RELAYED_BYTES);
        if fits {
            inner.relayed_bytes += if lane == Lane::Data { relayed.message.weight() } else { 0 };
            inner.queue_of(lane).push_back(Message::Relayed(relayed));
        }
        fits
    }

    /// Takes the short replies that wait, so that a batch can add its own without a copy. They return with
    /// [`Outbox::push_replies`].
    pub(crate) fn take_replies(&self) -> ReplyBatchWriter {
        std::mem::take(&mut self.inner.lock().replies)
    }

    /// Queues replies. Returns false if they were dropped, like [`Outbox::push`].
    pub(crate) fn push_replies(&self, replies: ReplyBatchWriter) -> bool {
        let mut inner = self.inner.lock();
        let fits = inner.is_open() && inner.messages.len() < MAX_WAITING;
        if fits {
            inner.replies.append(replies);
            if inner.replies.len() >= FULL_BATCH_BYTES {
                inner.seal_replies();
            }
        }
        fits
    }

    /// Buffers a reply until the peer fetches it, and sends the peer its length. Returns false if no stream is open.
    pub(crate) fn buffer_reply(&self, id: u64, connection: u64, reply: OutputBuffer) -> bool {
        let mut inner = self.inner.lock();
        if inner.is_open() {
            let outcome = Forwarded::Buffered(reply.remaining() as u64);
            inner.messages.push_back(Message::Forwarded { id, outcome });
            inner.buffered.insert(id, BufferedReply { reply, is_begun: false, connection });
            inner.readers.insert(connection, Reader { last: id, idle_since: None, is_stalled: false });
        }
        inner.is_open()
    }

    /// Queues the next `bytes` of a buffered reply, or discards the reply for 0. Returns whether the sender must be
    /// woken.
    pub(crate) fn fetch(&self, id: u64, mut bytes: u64) -> bool {
        let mut inner = self.inner.lock();
        let Inner { buffered, readers, messages, .. } = &mut *inner;
        let Some(BufferedReply { reply, is_begun, connection }) = buffered.get_mut(&id) else { return false };
        *is_begun = true;
        if let Some(reader) = readers.get_mut(connection) {
            (reader.idle_since, reader.is_stalled) = (None, false);
        }
        let is_needed = bytes > 0;
        while bytes > 0 && reply.has_remaining() {
            let piece = reply.take_chunk(PIECE_BYTES.min(usize::try_from(bytes).unwrap_or(usize::MAX)));
            bytes -= piece.len() as u64;
            messages.push_back(Message::Forwarded { id, outcome: Forwarded::Piece(piece) });
        }
        if !is_needed || !reply.has_remaining() {
            buffered.remove(&id);
        }
        is_needed
    }

    /// Whether the reply to an earlier command of the connection is still buffered.
    pub(super) fn has_earlier_reply(&self, id: u64, connection: u64) -> bool {
        let inner = self.inner.lock();
        inner
            .readers
            .get(&connection)
            .is_some_and(|Reader { last, .. }| *last < id && inner.buffered.contains_key(last))
    }

    pub(crate) fn has_buffered_replies(&self) -> bool {
        !self.inner.lock().buffered.is_empty()
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.inner.lock().buffered.values().map(|buffered| buffered.reply.held_bytes()).sum()
    }

    pub(super) fn has_unsent_messages(&self) -> bool {
        let inner = self.inner.lock();
        !(inner.messages.is_empty() && inner.replies.is_empty() && inner.buffered.is_empty())
    }

    pub(crate) fn mark_stalled_readers(&self, now: Millis) {
        let Inner { buffered, readers, .. } = &mut *self.inner.lock();
        let connections: BTreeSet<u64> = buffered.values().map(|buffered| buffered.connection).collect();
        readers.retain(|connection, _| connections.contains(connection));
        for reader in readers.values_mut() {
            reader.is_stalled = now >= *reader.idle_since.get_or_insert(now) + READER_PATIENCE;
        }
    }

    /// Replaces buffered replies with `instead`, if those that may be shed hold more than `most` bytes. Replies that
    /// are being read go only if the others were not enough. Returns whether any reply was replaced.
    pub(crate) fn drop_buffered_replies(&self, shedding: Shedding, most: u64, instead: &Bytes) -> bool {
        let mut inner = self.inner.lock();
        let Inner { buffered, readers, messages, .. } = &mut *inner;
        let is_stalled = |buffered: &BufferedReply| readers.get(&buffered.connection).is_some_and(|it| it.is_stalled);
        let may_shed = |buffered: &BufferedReply| is_stalled(buffered) || shedding == Shedding::Any;
        let is_read = |buffered: &BufferedReply| buffered.is_begun && !is_stalled(buffered);
        let outcome = || Forwarded::Reply { bytes: instead.clone(), near_cache_ms: 0 };
        let before = messages.len();
        for drops_read in [false, true] {
            let candidates = buffered.values().filter(|buffered| may_shed(buffered));
            if candidates.map(|buffered| buffered.reply.held_bytes() as u64).sum::<u64>() <= most {
                break;
            }
            let dropped = buffered.extract_if(.., |_, buffered| may_shed(buffered) && is_read(buffered) == drops_read);
            messages.extend(dropped.map(|(id, _)| Message::Forwarded { id, outcome: outcome() }));
        }
        messages.len() > before
    }

    pub(crate) fn send_queue(&self) -> &Arc<SendQueue> {
        &self.send_queue
    }

    /// Adds a message for each of the dictionaries that was not sent to the peer yet (rule D2, dictionaries).
    #[inline]
    pub(crate) fn introduce(&self, dictionaries: &[Arc<Dictionary>], messages: &mut Vec<Message>) {
        for dictionary in dictionaries {
            let sent = &mut self.inner.lock().sent_dictionaries;
            if sent.len() == MAX_SENT_DICTIONARIES {
                sent.clear();
            }
            if sent.insert(dictionary.id()) {
                let content = UserData(dictionary.content().clone());
                messages.push(Message::Dictionary { rule: dictionary.rule(), content });
            }
        }
    }

    pub(crate) fn forget_sent_dictionaries(&self) {
        self.inner.lock().sent_dictionaries.clear();
    }

    /// Whether changes go before messages in this frame.
    pub(crate) fn changes_first(&self) -> bool {
        self.inner.lock().changes_first
    }

    /// Records whether the last frame was full. While frames are full, messages and changes alternate in going first.
    pub(crate) fn frame_taken(&self, frame: Frame) {
        let mut inner = self.inner.lock();
        inner.changes_first = frame == Frame::Full && !inner.changes_first;
    }

    pub(crate) fn record_progress(&self, now: Millis) {
        self.inner.lock().progress_at = now;
    }

    pub(crate) fn progress_at(&self) -> Millis {
        self.inner.lock().progress_at
    }

    /// Records that the peer needs a full-sync chunk of this partition.
    pub(crate) fn build(&self, partition: Partition) {
        self.inner.lock().building.insert(partition);
    }

    /// Removes the next partition that may send a chunk, and returns it with the chunk's size in bytes.
    pub(crate) fn next_building(&self, frame: Frame, floor: &Mutex<Floor>, now: Millis) -> Option<(Partition, usize)> {
        let mut inner = self.inner.lock();
        let Inner { building, pace, .. } = &mut *inner;
        let next = building.iter().copied().find(|partition| !pace.is_under_way(*partition))?;
        let bytes = pace.next_chunk(frame, &mut floor.lock(), now)?;
        building.remove(&next);
        Some((next, bytes))
    }

    /// Runs `change` on the rate limiter for full-sync chunks to this peer, under the lock.
    pub(crate) fn pace<T>(&self, change: impl FnOnce(&mut Pace) -> T) -> T {
        change(&mut self.inner.lock().pace)
    }

    /// Whether chunks are waiting for the rate limit.
    pub(crate) fn is_building_copies(&self) -> bool {
        let inner = self.inner.lock();
        inner.path.is_some() && !inner.building.is_empty()
    }

    /// Removes the control messages, if `path` is still the peer's path.
    pub(crate) fn take_control(&self, path: Path) -> Vec<Message> {
        let mut inner = self.inner.lock();
        if inner.path == Some(path) { inner.control_messages.drain(..).collect() } else { Vec::new() }
    }

    /// Removes about `max_bytes` of queued data messages, if `path` is still the peer's path. Returns them with their
    /// total [`Message::weight`] in bytes.
    pub(crate) fn take(&self, path: Path, max_bytes: usize) -> (Vec<Message>, usize) {
        let mut inner = self.inner.lock();
        if inner.path != Some(path) {
            return (Vec::new(), 0);
        }
        inner.seal_replies();
        let mut messages = Vec::with_capacity(inner.messages.len().min(TAKEN));
        let mut bytes = 0;
        while bytes < max_bytes {
            let Some(message) = inner.messages.pop_front() else { break };
            debug_assert!(message.lane() == Lane::Data, "rule T13: a control message waits behind data: {message:?}");
            debug_assert!(path == Path::Direct || message.may_be_relayed(), "rule F3: a relay passes on {message:?}");
            bytes += message.weight();
            if let Message::Relayed(relayed) = &message {
                inner.relayed_bytes -= relayed.message.weight();
            }
            messages.push(message);
        }
        let relayed = inner.relayed_bytes;
        debug_assert!(
            relayed == 0 || !inner.messages.is_empty(),
            "rule T15: an empty queue has {relayed} relayed bytes"
        );
        (messages, bytes)
    }
}
