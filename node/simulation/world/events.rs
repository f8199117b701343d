//! The event queue that drives a history. Events of the same millisecond happen in the order in which they were
//! scheduled.

use std::{cmp::Reverse, collections::BinaryHeap};

use bytes::Bytes;
use mizuya_cluster::{membership::member::Generation, protocol::message::Message};

use super::{disk::PendingWrite, keys::EntryKey, network::Ends};

/// An input for a process. Peers are identified by their host.
pub(crate) enum Arrival {
    StreamUp(usize),
    StreamDown(usize),
    /// This peer opened a stream to the process.
    IncomingStream(usize),
    /// This peer's stream to the process ended. Ignored if the peer has already opened a new stream.
    IncomingStreamEnded(usize),
    Frame {
        from: usize,
        stream: u64,
        ends: Ends,
        messages: Vec<Message>,
    },
    Datagram(Bytes),
    /// The thread has come round to the slow commands that wait.
    SlowLane,
    /// The simulated failure detector says that a generation of a host is up, or down.
    MemberStatus {
        host: usize,
        generation: Generation,
        up: bool,
    },
}

/// A scheduled event. Hosts are identified by their number. An event for a generation that has ended is dropped.
pub(crate) enum Event {
    Deliver(usize, Generation, Arrival),
    Tick(usize, Generation),
    /// A node opens its missing streams.
    CheckStreams(usize, Generation),
    Connect(usize, usize, Ends),
    Flush(usize, usize),
    /// The host that opened a stream notices that it broke.
    StreamBroke(usize, usize, u64),
    ClientCommand(usize),
    /// A refused final read is tried again.
    RetryFinalRead(EntryKey),
    /// A request of these clients reaches its socket.
    Send(Send),
    /// The rough clients send and read.
    RoughClients,
    /// A node looks at this socket.
    Serve(u64),
    Start(usize),
    Resume(usize, Generation),
    WriteDone(usize, Generation, PendingWrite),
    FaultStep,
}

/// A request on its way to a node.
pub(crate) struct Send {
    pub(crate) request: u64,
    /// The host and the generation of the node.
    pub(crate) via: (usize, u64),
    /// The requests of a pipeline share a connection. The others take one from the pool.
    pub(crate) pipeline: Option<u64>,
    pub(crate) args: Vec<Bytes>,
}

#[derive(Default)]
pub(crate) struct EventQueue {
    events: BinaryHeap<Reverse<Queued>>,
    scheduled: u64,
}

impl EventQueue {
    pub(super) fn push(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.events.push(Reverse(Queued { at, order: self.scheduled, event }));
    }

    /// The next event, and its time, if that is not after `end`.
    pub(crate) fn pop_until(&mut self, end: u64) -> Option<(u64, Event)> {
        self.events.peek().filter(|Reverse(next)| next.at <= end)?;
        self.events.pop().map(|Reverse(next)| (next.at, next.event))
    }
}

struct Queued {
    at: u64,
    order: u64,
    event: Event,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}
