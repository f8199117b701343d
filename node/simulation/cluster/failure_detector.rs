//! How nodes learn that a member is up or down: from the real failure detector, over datagrams that get lost, or from a
//! simulated one that reports late, to each node at another time, and sometimes wrongly.

use std::ops::Range;

use bytes::Bytes;
use mizuya_cluster::{
    config::Config,
    effects::Effects,
    membership::{
        failure_detector::{Destination, FailureDetector, LivenessChange, Output},
        member::{Generation, MemberName},
    },
};
use mizuya_store::clock::{Clock, Millis};
use rand::RngExt;

use super::Cluster;
use crate::{
    nodes::host_of,
    world::{Arrival, Event, HOSTS},
};

impl Cluster {
    // ---- the real failure detector

    pub(super) fn new_failure_detector(&mut self, config: &Config, clock: Clock) -> Box<FailureDetector> {
        let setup = config.detector(clock.wall, self.world.rng.random());
        Box::new(FailureDetector::new(setup, clock.now))
    }

    fn with_failure_detector(&mut self, host: usize, act: impl FnOnce(&mut FailureDetector, Millis, &mut Output)) {
        let now = self.world.now;
        let Some(process) = self.nodes.process_mut(host) else { return };
        let clock = process.clock.read(now);
        let Some(failure_detector) = &mut process.failure_detector else { return };
        let mut output = Output::default();
        act(failure_detector, clock.now, &mut output);
        self.apply_output(host, output);
    }

    pub(super) fn tick_membership(&mut self, host: usize) {
        self.with_failure_detector(host, |failure_detector, now, output| {
            if failure_detector.next_deadline() <= now {
                failure_detector.tick(now, output);
            }
        });
    }

    pub(super) fn deliver_datagram(&mut self, host: usize, bytes: &Bytes) {
        self.with_failure_detector(host, |failure_detector, now, output| {
            failure_detector.receive(bytes, now, output);
        });
    }

    /// A node's stream to a peer broke, or works again.
    pub(super) fn detector_sees_stream(&mut self, host: usize, peer: &MemberName, works: bool) {
        self.with_failure_detector(host, |failure_detector, now, output| {
            if works {
                failure_detector.stream_works(peer);
            } else {
                failure_detector.stream_broke(peer, now, output);
            }
        });
    }

    fn apply_output(&mut self, host: usize, output: Output) {
        for (to, bytes) in output.datagrams {
            let to = match &to {
                Destination::Member { name, .. } => host_of(name),
                Destination::Peer { host, .. } => host_of(&MemberName::from(host.as_str())),
            };
            let Some(generation) = self.nodes.generation_of(to).filter(|_| to != host) else { continue };
            let world = &mut self.world;
            for at in world.network.datagram_arrivals(host, to, world.now, &mut world.rng) {
                world.schedule(at, Event::Deliver(to, generation, Arrival::Datagram(bytes.clone())));
            }
        }
        for change in output.changes {
            let Some(process) = self.nodes.process(host) else { return };
            let clock = process.clock.read(self.world.now);
            let mut effects = Effects::default();
            match change {
                LivenessChange::Up(name, generation) => {
                    process.node.peers().member_up(&name, generation, clock, &mut effects)
                }
                LivenessChange::Down(name, generation) => {
                    process.node.peers().member_down(&name, generation, clock, &mut effects)
                }
            }
            self.apply_effects(host, effects);
        }
    }

    // ---- the simulated failure detector

    /// Every node learns that a generation of a host is up or down, each at its own time in the range `after`.
    pub(super) fn detector_notifies_all(&mut self, about: usize, generation: Generation, up: bool, after: Range<u64>) {
        for observer in (0..HOSTS).filter(|observer| *observer != about) {
            self.detector_notifies(observer, about, generation, up, after.clone());
        }
    }

    pub(super) fn detector_notifies(
        &mut self,
        observer: usize,
        about: usize,
        generation: Generation,
        up: bool,
        after: Range<u64>,
    ) {
        let Some(receiver) = self.nodes.generation_of(observer).filter(|_| !self.spec.gossip) else { return };
        let at = self.world.now + self.world.rng.random_range(after);
        let status = Arrival::MemberStatus { host: about, generation, up };
        self.world.schedule(at, Event::Deliver(observer, receiver, status));
    }
}
