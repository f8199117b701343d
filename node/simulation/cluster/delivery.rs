//! Delivers input to a node, and executes the effects that the node returns.

use std::collections::BTreeSet;

use mizuya_cluster::{
    effects::{Effects, LongReply},
    membership::member::Generation,
    protocol::message::Message,
};
use mizuya_session::LateReply;
use mizuya_store::clock::Millis;
use rand::RngExt;

use super::Cluster;
use crate::{
    nodes::{host_of, name_of},
    world::{Arrival, Event, convert_deadlines},
};

impl Cluster {
    /// Delivers input to a process. Queues it if the process is paused, and drops it if the process has ended.
    pub(crate) fn deliver(&mut self, host: usize, generation: Generation, arrival: Arrival) {
        let Some(process) = self.nodes.generation_mut(host, generation) else { return };
        if process.pause.is_some() {
            return process.inbox.push(arrival);
        }
        let node = &process.node;
        let clock = process.clock.read(self.world.now);
        let mut effects = Effects::default();
        match arrival {
            Arrival::StreamUp(peer) => {
                let peer = name_of(peer);
                node.peers().stream_up(&peer, clock, &mut effects);
                self.apply_effects(host, effects);
                self.detector_sees_stream(host, &peer, true);
            }
            Arrival::StreamDown(peer) => {
                let peer = name_of(peer);
                node.peers().stream_down(&peer, clock, &mut effects);
                self.apply_effects(host, effects);
                self.detector_sees_stream(host, &peer, false);
            }
            Arrival::IncomingStreamEnded(peer) if self.world.network.stream(peer, host).is_some() => {}
            Arrival::IncomingStream(peer) | Arrival::IncomingStreamEnded(peer) => {
                node.peers().replies_lost(&name_of(peer), clock, &mut effects);
                self.apply_effects(host, effects);
            }
            Arrival::MemberStatus { host: about, generation, up } => {
                if up {
                    node.peers().member_up(&name_of(about), generation, clock, &mut effects);
                } else {
                    node.peers().member_down(&name_of(about), generation, clock, &mut effects);
                }
                self.apply_effects(host, effects);
            }
            Arrival::Frame { from, stream, ends, messages } => {
                if !self.world.network.is_lost(stream, self.world.now) {
                    self.deliver_frame(host, from, ends.from, messages);
                }
            }
            Arrival::Datagram(bytes) => self.deliver_datagram(host, &bytes),
            Arrival::SlowLane => {
                // Draws no random number, because the work of a script, which causes this call, is real time.
                node.requests().serve_slow_lane(clock, self.world.now, &mut effects);
                process.slow_lane_at = None;
                self.apply_effects(host, effects);
            }
        }
    }

    fn deliver_frame(&mut self, host: usize, from: usize, sender: Generation, messages: Vec<Message>) {
        let Some(process) = self.nodes.process(host) else { return };
        let clock = process.clock.read(self.world.now);
        let mut effects = Effects::default();
        let mut forwarded = Vec::new();
        for mut message in messages {
            if let Some((id, _)) = message.long_forward().filter(|(_, it)| !process.node.memory().room().fits(*it)) {
                process.node.peers().skipped(self.nodes.name(from), id, clock);
                continue;
            }
            convert_deadlines(&mut message, |left| Millis(clock.now.0.wrapping_add(left.0)));
            let random = self.world.rng.random();
            let is_answer = matches!(message, Message::Forwarded { .. } | Message::Replies(_));
            let replies = effects.replies.len();
            let mut rest = Some(message);
            while let Some(message) = rest {
                rest =
                    process.node.peers().receive(self.nodes.name(from), sender, message, clock, random, &mut effects);
            }
            if is_answer {
                forwarded.extend(effects.replies.drain(replies..));
            }
        }
        self.apply_effects(host, effects);
        for (id, reply) in forwarded {
            self.reply_to_socket(id, LateReply::Whole(reply));
        }
    }

    /// Executes a node's effects: sends messages, writes to disk, answers clients, or restarts the node.
    pub(crate) fn apply_effects(&mut self, host: usize, mut effects: Effects) {
        if let Some(process) = self.nodes.process(host) {
            process.node.peers().wake_relays(&mut effects);
        }
        let world = &mut self.world;
        for notice in &effects.notices {
            world.log(|| format!("node-{host}: {}", notice.text));
        }
        for peer in effects.wake.iter().chain(&effects.wake_control).collect::<BTreeSet<_>>() {
            let to = host_of(peer);
            if !std::mem::replace(&mut world.network.flush_scheduled[host][to], true) {
                let at = world.now + world.rng.random_range(0..3);
                world.schedule(at, Event::Flush(host, to));
            }
        }
        for to in effects.close_streams.iter().map(host_of) {
            if let Some(stream) = world.network.stream(host, to).map(|stream| stream.id) {
                world.schedule(world.now, Event::StreamBroke(host, to, stream));
            }
        }
        if let Some(process) = self.nodes.process_mut(host).filter(|_| effects.has_slow_work)
            && process.slow_lane_at.is_none()
        {
            let at = *process.slow_lane_at.insert(world.now + self.slow_work_millis);
            world.schedule(at, Event::Deliver(host, process.generation, Arrival::SlowLane));
        }
        match (effects.training, &mut self.delayed_trainings) {
            (Some(training), Some(delayed)) => delayed.push(*training),
            (Some(training), None) => training.run(),
            (None, _) => {}
        }
        self.write(host, effects.persist, effects.erase);
        if effects.topology_changed {
            self.topology_changed(host);
        }
        for (id, reply) in effects.replies {
            if let Some(caller) = self.caller_of(id).filter(|_| !reply.is_error()) {
                self.check_acknowledgement(host, caller);
            }
            self.reply_to_socket(id, LateReply::Whole(reply));
        }
        for (id, reply) in effects.long_replies {
            self.world.statistics.fetched_replies += u64::from(matches!(reply, LongReply::Piece { .. }));
            if !self.reply_to_socket(id, LateReply::Long(reply)) {
                self.with_sessions(host, |process| {
                    process
                        .node
                        .backend()
                        .call(|node, _, _, effects| node.requests().connection_closed(id.connection, effects));
                });
            }
        }
        if effects.has_events {
            self.deliver_events(host);
        }
        if let Some(restart) = effects.must_restart {
            self.world.log(|| format!("node-{host} must restart: {}", restart.reason));
            if let Some(process) = self.nodes.process_mut(host) {
                process.restarts = true;
                process.is_exiting = true;
            }
            if restart.saves_entries { self.shut_down(host) } else { self.crash(host) }
        }
    }
}
