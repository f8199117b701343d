//! Streams between nodes: they are opened, carry frames, and break.

use mizuya_cluster::{
    membership::member::Generation,
    protocol::message::{Lane, Message},
};
use mizuya_store::clock::Millis;
use rand::RngExt;

use super::Cluster;
use crate::{
    invariants::messages_arrive_unchanged,
    nodes::host_of,
    world::{Arrival, Cut, Ends, Event, HOSTS, convert_deadlines},
};

impl Cluster {
    /// Lets a node open its missing streams.
    pub(super) fn check_streams(&mut self, host: usize, generation: Generation) {
        let Some(process) = self.nodes.generation(host, generation) else { return };
        let clock = process.clock.read(self.world.now);
        let wanted = if process.pause.is_some() { Vec::new() } else { process.node.peers().peers_to_connect(clock) };
        for (peer, _) in wanted {
            let to = host_of(&peer);
            if self.world.network.stream(host, to).is_none() && !self.world.network.connecting[host][to] {
                self.begin_connect(host, to, generation);
            }
        }
        self.schedule_stream_check(host, generation);
    }

    fn begin_connect(&mut self, from: usize, to: usize, generation: Generation) {
        let Some(peer) = self.nodes.process(to).filter(|peer| peer.pause.is_none()) else { return };
        let ends = Ends { from: generation, to: peer.generation };
        if self.world.network.connects(from, to) {
            self.world.network.connecting[from][to] = true;
            let at = self.world.now + self.world.rng.random_range(1..30);
            self.world.schedule(at, Event::Connect(from, to, ends));
        }
    }

    pub(super) fn connect(&mut self, from: usize, to: usize, ends: Ends) {
        self.world.network.connecting[from][to] = false;
        let runs =
            |host, generation| self.nodes.generation(host, generation).is_some_and(|process| process.pause.is_none());
        let network = &mut self.world.network;
        if runs(from, ends.from)
            && runs(to, ends.to)
            && network.connects(from, to)
            && network.stream(from, to).is_none()
        {
            network.open(from, to, ends);
            self.world.log(|| format!("stream node-{from} to node-{to} is up"));
            self.deliver(to, ends.to, Arrival::IncomingStream(from));
            self.deliver(from, ends.from, Arrival::StreamUp(to));
        }
    }

    /// Breaks a stream. The node that opened it notices immediately, and its peer later.
    pub(crate) fn break_stream(&mut self, from: usize, to: usize) {
        if !self.world.network.close(from, to, self.world.now, &mut self.world.rng) {
            return;
        }
        self.world.log(|| format!("stream node-{from} to node-{to} broke"));
        self.excuse_unfinished_pipelines();
        if let Some(generation) = self.nodes.generation_of(from) {
            self.deliver(from, generation, Arrival::StreamDown(to));
        }
        let generation = self.nodes.generation_of(to);
        if let Some(generation) = generation.filter(|_| self.world.network.delivers(from, to)) {
            let at = self.world.now + self.world.rng.random_range(0..50);
            self.world.schedule(at, Event::Deliver(to, generation, Arrival::IncomingStreamEnded(from)));
        }
    }

    /// Sends all messages that a node has for another one.
    pub(super) fn flush(&mut self, from: usize, to: usize) {
        let Some(process) = self.nodes.process(from).filter(|process| process.pause.is_none()) else { return };
        let stream = self.world.network.stream(from, to);
        if stream.is_none_or(|stream| stream.ends.from != process.generation) {
            return;
        }
        let clock = process.clock.read(self.world.now);
        let mut lane = Lane::Control;
        loop {
            let network = &mut self.world.network;
            if lane == Lane::Data
                && let Some(at) = network.takes_data_at(from, to, self.world.now)
            {
                // Control messages cause flushes of their own meanwhile.
                if std::mem::replace(&mut network.data_resumes_at[from][to], at) != at {
                    self.world.schedule(at, Event::Flush(from, to));
                }
                return;
            }
            let name = self.nodes.name(to);
            let mut messages = match lane {
                Lane::Control => process.node.peers().take_control_messages(name),
                Lane::Data => process.node.peers().take_messages(name, self.spec.frame_bytes, clock),
            };
            messages.retain(|message| !(self.faults.no_relays && matches!(message, Message::RelayOffered(_))));
            if messages.is_empty() {
                if std::mem::replace(&mut lane, Lane::Data) == Lane::Data {
                    return;
                }
                continue;
            }
            let world = &mut self.world;
            for message in &mut messages {
                if self.encodes_messages {
                    world.statistics.encoded_messages += 1;
                    world.report(messages_arrive_unchanged::round_trip(message, clock.now));
                }
                convert_deadlines(message, |expires| Millis(expires.0.wrapping_sub(clock.now.0)));
                let violation = self.monitor.message_sent(process, from, to, message, &mut world.statistics);
                world.report(violation);
            }
            let crashes = self.faults.crashes_now(from, &messages);
            world.trace.log_frame(world.now, from, to, &messages);
            if let Some(frame) = world.network.send(from, to, lane, messages, world.now, &mut world.rng) {
                world.schedule_frame(from, to, frame);
            }
            if crashes {
                world.log(|| format!("node-{from} crashes after this message"));
                return self.crash(from);
            }
        }
    }

    /// Ends one fault that blocks a link, and resumes the stalled traffic.
    pub(crate) fn unblock(&mut self, from: usize, to: usize, cut: Cut) {
        let world = &mut self.world;
        for (from, _, frame) in world.network.unblock(from, to, cut, world.now, &mut world.rng) {
            let receiver = frame.ends.to;
            if let Some(to) = (0..HOSTS).find(|host| self.nodes.generation(*host, receiver).is_some()) {
                world.schedule_frame(from, to, frame);
            }
        }
    }
}
