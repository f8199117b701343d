//! The nodes' environment: time, randomness, network and disks. All randomness in a history comes from [`World::rng`],
//! in event order, so a seed always gives the same history.

mod clock;
mod disk;
mod events;
mod host;
mod keys;
mod network;
mod socket;
mod statistics;
mod trace;
mod violation;

use rand::rngs::StdRng;

use self::network::Frame;
pub(crate) use self::{
    clock::ClockSkew,
    disk::{Disk, Disks, PendingWrite, SnapshotWrite},
    events::{Arrival, Event, EventQueue, Send},
    host::SimulatedHost,
    keys::{EntryKey, MAPS, PARTITIONS, text},
    network::{Cut, Ends, HOSTS, Network, convert_deadlines},
    socket::Kernel,
    statistics::Statistics,
    trace::Trace,
    violation::{ONLY_INVARIANT, Violation},
};

pub(crate) struct World {
    pub(crate) rng: StdRng,
    /// Simulated milliseconds.
    pub(crate) now: u64,
    pub(crate) queue: EventQueue,
    pub(crate) network: Network,
    pub(crate) disks: Disks,
    pub(crate) trace: Trace,
    pub(crate) statistics: Statistics,
    /// The first invariant that was broken. The history ends there.
    pub(crate) violation: Option<Violation>,
}

impl World {
    pub(crate) fn new(rng: StdRng, trace: Trace) -> Self {
        Self {
            rng,
            now: 1000,
            queue: EventQueue::default(),
            network: Network::new(),
            disks: Disks::default(),
            trace,
            statistics: Statistics::default(),
            violation: None,
        }
    }

    pub(crate) fn schedule(&mut self, at: u64, event: Event) {
        self.queue.push(at, event);
    }

    pub(crate) fn schedule_frame(&mut self, from: usize, to: usize, frame: Frame) {
        let Frame { at, stream, ends, messages } = frame;
        let arrival = Arrival::Frame { from, stream, ends, messages };
        self.schedule(at, Event::Deliver(to, ends.to, arrival));
    }

    /// Adds a line to the trace. The text is only made if the trace is recorded.
    pub(crate) fn log(&mut self, text: impl FnOnce() -> String) {
        self.trace.log(self.now, text);
    }

    /// Keeps the first violation and ignores later ones, which may follow from it.
    pub(crate) fn report(&mut self, violation: Option<Violation>) {
        let Some(violation) = violation.filter(|new| self.violation.is_none() && new.is_wanted()) else { return };
        self.log(|| format!("VIOLATION {}: {}", violation.invariant, violation.text));
        self.violation = Some(violation);
    }
}
