//! The simulated network. Streams keep their order, stall while a link is blocked, and break; the frames of a broken
//! stream may be lost or arrive late. Datagrams are lost, delayed, duplicated and reordered.

use std::collections::{BTreeMap, VecDeque};

use mizuya_cluster::{
    membership::member::Generation,
    protocol::message::{Lane, Message},
};
use mizuya_store::{clock::Millis, entries::Op};
use rand::{RngExt, rngs::StdRng};

/// Machines in the simulated world. Each runs at most one process at a time, `node-0` to `node-7`, and has a disk.
pub(crate) const HOSTS: usize = 8;
/// Frames that a stream still delivers while only the reverse direction is blocked. Models TCP's window filling up
/// without acknowledgements.
const WINDOW: u8 = 6;
/// Milliseconds that data may wait in the buffers of a slow stream.
const BUFFERED: u64 = 20;

/// What a blocked link does not carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    Everything,
    Streams,
    Datagrams,
}

/// The two processes of a stream. Either host may run a newer process by the time a frame arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ends {
    /// The process that opened the stream.
    pub(crate) from: Generation,
    pub(crate) to: Generation,
}

/// A stream that one process opened to another.
pub(crate) struct Stream {
    pub(crate) id: u64,
    pub(crate) ends: Ends,
    /// The last arrival time on each lane. A peer has one stream per lane, and both open and break together.
    last_arrival: [u64; 2],
    stalled: VecDeque<Vec<Message>>,
    window: u8,
}

/// A frame under way, and when it arrives.
pub(crate) struct Frame {
    pub(crate) at: u64,
    pub(crate) stream: u64,
    pub(crate) ends: Ends,
    pub(crate) messages: Vec<Message>,
}

/// The ends of a broken stream, and what it left in the send buffer of the kernel.
type Unsent = (Ends, VecDeque<Vec<Message>>);

#[derive(Default)]
pub(crate) struct Network {
    streams: BTreeMap<(usize, usize), Stream>,
    /// How many faults block each link, by sender and receiver: for streams, and for datagrams.
    blocked: [[u16; HOSTS]; HOSTS],
    blocked_datagrams: [[u16; HOSTS]; HOSTS],
    /// The extra delay of each link in milliseconds, by sender and receiver.
    pub(crate) extra_delay: [[u64; HOSTS]; HOSTS],
    /// Every frame gets a random extra delay of less than this many milliseconds.
    pub(crate) random_delay: u64,
    /// The bandwidth of streams, by sender and receiver. 0 means unlimited.
    pub(crate) bytes_per_ms: [[usize; HOSTS]; HOSTS],
    /// In percent.
    pub(crate) datagram_loss: u32,
    /// By broken stream: frames that would arrive from this time on are lost.
    lost_from: BTreeMap<u64, u64>,
    unsent: BTreeMap<(usize, usize), Unsent>,
    next_stream: u64,
    /// A flush of this link is in the event queue.
    pub(crate) flush_scheduled: [[bool; HOSTS]; HOSTS],
    /// The time of the last flush that was scheduled because a stream's buffer was full.
    pub(crate) data_resumes_at: [[u64; HOSTS]; HOSTS],
    /// A stream on this link is being opened.
    pub(crate) connecting: [[bool; HOSTS]; HOSTS],
}

impl Network {
    pub(crate) fn new() -> Self {
        Self { datagram_loss: 1, ..Self::default() }
    }

    /// Whether packets of streams get from one host to the other.
    pub(crate) fn delivers(&self, from: usize, to: usize) -> bool {
        self.blocked[from][to] == 0
    }

    /// Whether packets get through in both directions, as a stream needs.
    pub(crate) fn connects(&self, a: usize, b: usize) -> bool {
        self.delivers(a, b) && self.delivers(b, a)
    }

    pub(crate) fn block(&mut self, from: usize, to: usize, cut: Cut) {
        self.blocked[from][to] += u16::from(cut != Cut::Datagrams);
        self.blocked_datagrams[from][to] += u16::from(cut != Cut::Streams);
    }

    /// Ends one fault that blocks a link. If the link works again, returns the stalled frames with sender and receiver.
    pub(crate) fn unblock(
        &mut self,
        from: usize,
        to: usize,
        cut: Cut,
        now: u64,
        rng: &mut StdRng,
    ) -> Vec<(usize, usize, Frame)> {
        let mut frames = Vec::new();
        self.blocked_datagrams[from][to] -= u16::from(cut != Cut::Streams);
        if cut == Cut::Datagrams {
            return frames;
        }
        self.blocked[from][to] -= 1;
        for pair in [(from, to), (to, from)] {
            if !self.connects(from, to) {
                continue;
            }
            if let Some((ends, unsent)) = self.unsent.remove(&pair) {
                let at = now + rng.random_range(1..300);
                frames.extend(
                    unsent.into_iter().map(|messages| (pair.0, pair.1, Frame { at, stream: 0, ends, messages })),
                );
            }
            let Some(stream) = self.streams.get_mut(&pair) else { continue };
            stream.window = WINDOW;
            let last = stream.last_arrival[0].max(stream.last_arrival[1]);
            let at = last.max(now + rng.random_range(1..200));
            stream.last_arrival = [at; 2];
            let id = stream.id;
            let ends = stream.ends;
            let stalled = std::mem::take(&mut stream.stalled);
            frames
                .extend(stalled.into_iter().map(|messages| (pair.0, pair.1, Frame { at, stream: id, ends, messages })));
        }
        frames
    }

    pub(crate) fn stream(&self, from: usize, to: usize) -> Option<&Stream> {
        self.streams.get(&(from, to))
    }

    /// Takes the messages that a blocked stream holds, with the generations of its ends.
    pub(crate) fn take_stalled(&mut self, from: usize, to: usize) -> Option<(Ends, Vec<Message>)> {
        let stream = self.streams.get_mut(&(from, to))?;
        Some((stream.ends, stream.stalled.drain(..).flatten().collect()))
    }

    pub(crate) fn open_streams(&self) -> Vec<(usize, usize)> {
        self.streams.keys().copied().collect()
    }

    pub(crate) fn open(&mut self, from: usize, to: usize, ends: Ends) {
        self.next_stream += 1;
        let stream =
            Stream { id: self.next_stream, ends, last_arrival: [0; 2], stalled: VecDeque::new(), window: WINDOW };
        self.streams.insert((from, to), stream);
    }

    /// Breaks a stream. Some of what is under way may still arrive, even after a new stream was opened. Returns false
    /// if there was no stream.
    pub(crate) fn close(&mut self, from: usize, to: usize, now: u64, rng: &mut StdRng) -> bool {
        let Some(stream) = self.streams.remove(&(from, to)) else { return false };
        let lost_from = match rng.random_range(0..3) {
            0 => now,
            1 => now + rng.random_range(0..100),
            _ => u64::MAX,
        };
        self.lost_from.insert(stream.id, lost_from);
        if !stream.stalled.is_empty() && rng.random_ratio(1, 3) {
            self.unsent.insert((from, to), (stream.ends, stream.stalled));
        }
        true
    }

    /// Sends a frame on a stream. Returns `None` if the stream is stalled or not open.
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: usize,
        lane: Lane,
        messages: Vec<Message>,
        now: u64,
        rng: &mut StdRng,
    ) -> Option<Frame> {
        let forth = self.delivers(from, to);
        let back = self.delivers(to, from);
        let delay = self.extra_delay[from][to];
        let bytes_per_ms = self.bytes_per_ms[from][to];
        let stream = self.streams.get_mut(&(from, to))?;
        let flows = forth && stream.stalled.is_empty() && (back || stream.window > 0);
        if !flows {
            stream.stalled.push_back(messages);
            return None;
        }
        if !back {
            stream.window -= 1;
        }
        let jitter = if rng.random_ratio(1, 50) { rng.random_range(0..60) } else { rng.random_range(0..3) };
        let random_delay = if self.random_delay > 0 { rng.random_range(0..self.random_delay) } else { 0 };
        let bytes: usize = messages.iter().map(Message::weight).sum();
        let transfer = bytes.checked_div(bytes_per_ms).unwrap_or_default() as u64;
        let last_arrival = &mut stream.last_arrival[lane as usize];
        let at = (now + jitter + delay + random_delay).max(*last_arrival) + transfer;
        *last_arrival = at;
        Some(Frame { at, stream: stream.id, ends: stream.ends, messages })
    }

    /// Returns when a slow stream accepts more data, or `None` if it does now. As with TCP, the sender waits while its
    /// buffer is full.
    pub(crate) fn takes_data_at(&self, from: usize, to: usize, now: u64) -> Option<u64> {
        let stream = self.streams.get(&(from, to)).filter(|_| self.bytes_per_ms[from][to] > 0)?;
        let at = stream.last_arrival[Lane::Data as usize].saturating_sub(BUFFERED);
        (at > now).then_some(at)
    }

    /// Whether a frame that arrives now was lost because its stream broke.
    pub(crate) fn is_lost(&self, stream: u64, now: u64) -> bool {
        self.lost_from.get(&stream).is_some_and(|from| now >= *from)
    }

    /// When a datagram arrives: never, once, or twice.
    pub(crate) fn datagram_arrivals(&self, from: usize, to: usize, now: u64, rng: &mut StdRng) -> Vec<u64> {
        let is_blocked = self.blocked_datagrams[from][to] > 0;
        if is_blocked && self.delivers(from, to) && self.streams.contains_key(&(from, to)) {
            // Where datagrams are blocked, nodes send gossip on their streams.
            return vec![now + rng.random_range(0..4)];
        }
        if is_blocked || rng.random_ratio(self.datagram_loss, 100) {
            return Vec::new();
        }
        let copies = if rng.random_ratio(1, 40) { 2 } else { 1 };
        let late =
            |rng: &mut StdRng| if rng.random_ratio(1, 20) { rng.random_range(0..300) } else { rng.random_range(0..4) };
        (0..copies).map(|_| now + self.extra_delay[from][to] + late(rng)).collect()
    }
}

/// Applies `convert` to the deadlines in a chunk. Clocks differ, so they travel as time left, as the server's peer
/// protocol sends them. Appends carry their sender's clock instead (rule W9, time left).
pub(crate) fn convert_deadlines(message: &mut Message, convert: impl Fn(Millis) -> Millis) {
    let chunk = match message {
        Message::Chunk(chunk) => chunk,
        Message::Relayed(relayed) => return convert_deadlines(&mut relayed.message, convert),
        _ => return,
    };
    for record in &mut chunk.entries {
        if let Op::Put { expires, .. } | Op::Edit { expires, .. } | Op::Patch { expires, .. } = &mut record.op {
            *expires = expires.map(&convert);
        }
        if let Op::Edit { edit, .. } = &mut record.op {
            *edit = edit.clone().map_deadlines(|at| convert(Millis(at)).0);
        }
    }
}
