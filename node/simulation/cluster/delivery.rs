//! Delivers input to a node, and executes the effects that the node returns.

use bytes::{Bytes, BytesMut};
use mizuya_cluster::{
    BatchContext, Node, ReadSource, RoutedCommand,
    effects::{Effects, LongReply},
    membership::member::Generation,
    protocol::{
        message::Message,
        origin::{RequestId, RequestOptions},
    },
};
use mizuya_store::{
    clock::Millis,
    commands::{
        borrow_args,
        command_table::{self, CommandId},
    },
    partition::Partition,
    resp::{Protocol, Reply, ReplyWriter},
};
use rand::RngExt;

use super::{Cluster, sockets::is_of_socket};
use crate::{
    invariants::no_foreign_value,
    nodes::{Command, Pipelines, host_of, name_of},
    spec::{FaultModel, Variation},
    world::{Arrival, Event, Violation, convert_deadlines},
};

impl Cluster {
    /// Delivers input to a process. Queues it if the process is paused, and drops it if the process has ended.
    pub(crate) fn deliver(&mut self, host: usize, generation: Generation, arrival: Arrival) {
        let Some(process) = self.nodes.generation_mut(host, generation) else { return };
        if process.is_paused {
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
            Arrival::Command(id, partition, args) if self.spec.variation == Variation::Pipelines => {
                self.deliver_in_order(host, (id, partition, args));
            }
            Arrival::Command(id, partition, args) => self.deliver_commands(host, vec![(id, partition, args)]),
            Arrival::Readable(connection) => self.continue_pipeline(host, connection),
            Arrival::TaskTimer(number) => self.advance_task(host, number),
            Arrival::Datagram(bytes) => self.deliver_datagram(host, &bytes),
        }
    }

    fn deliver_frame(&mut self, host: usize, from: usize, sender: Generation, messages: Vec<Message>) {
        let Some(process) = self.nodes.process(host) else { return };
        let clock = process.clock.read(self.world.now);
        let mut effects = Effects::default();
        let mut forwarded = Vec::new();
        for mut message in messages {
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
                forwarded.extend(effects.replies.extract_if(replies.., |(id, _)| !is_of_socket(*id)));
            }
        }
        self.apply_effects(host, effects);
        for (id, reply) in forwarded {
            if let Some(reply) = self.reply_to_task(host, id, reply) {
                self.answer_client(host, id.request, &reply, true);
            }
        }
    }

    /// Queues a pipelined command behind the earlier commands of its connection. The server keeps their order in the
    /// same way (rule F2, order of commands).
    fn deliver_in_order(&mut self, host: usize, command: Command) {
        let Some(process) = self.nodes.process_mut(host) else { return };
        let connection = command.0.connection;
        process.pipelines.connections.entry(connection).or_default().1.push_back(command);
        // A moment later, so that one read finds several commands (rule F4, batches).
        let read = Event::Deliver(host, process.generation, Arrival::Readable(connection));
        self.world.schedule(self.world.now + 1, read);
    }

    fn continue_pipeline(&mut self, host: usize, connection: u64) {
        while let Some(process) = self.nodes.process_mut(host) {
            let Pipelines { connections, unanswered } = &mut process.pipelines;
            let Some((awaited, waiting)) = connections.get_mut(&connection) else { return };
            let epoch = process.node.epoch();
            let mut batch: Vec<Command> = Vec::new();
            while let Some((id, partition, args)) = waiting.front() {
                if !awaited.may_send(*partition, epoch) {
                    self.world.statistics.deferred_commands += 1;
                    break;
                }
                if batch.first().is_some_and(|(_, _, first)| may_need_task(first) || may_need_task(args)) {
                    break;
                }
                let source = awaited.read_source(*partition, ReadSource::NearCache);
                awaited.sent(*partition, epoch);
                unanswered.insert(id.request, (connection, *partition, source));
                batch.extend(waiting.pop_front());
            }
            if batch.is_empty() {
                return;
            }
            self.deliver_commands(host, batch);
        }
    }

    /// Unblocks the request's pipeline. Called when the node has the reply, or knows which node buffers it.
    pub(super) fn command_answered(&mut self, host: usize, request: u64) {
        let Some(process) = self.nodes.process_mut(host) else { return };
        let Some((connection, partition, _)) = process.pipelines.unanswered.remove(&request) else { return };
        if let Some((awaited, _)) = process.pipelines.connections.get_mut(&connection) {
            awaited.answered(partition);
        }
        self.continue_pipeline(host, connection);
    }

    /// Submits commands that were read together. A command that may need a task must be submitted alone.
    pub(crate) fn deliver_commands(&mut self, host: usize, commands: Vec<Command>) {
        if let [(id, _, args)] = &commands[..]
            && self.start_task(host, *id, args)
        {
            return;
        }
        let Some(process) = self.nodes.process(host) else { return };
        let mut batch =
            process.node.requests().begin_batch(process.clock.read(self.world.now), self.world.rng.random());
        let mut effects = Effects::default();
        for (id, partition, args) in commands {
            let near_cache_hits = process.node.reports().near_cache_hits();
            let source = process.pipelines.unanswered.get(&id.request).map_or(ReadSource::NearCache, |sent| sent.2);
            let reply = submit(&process.node, &mut batch, id, (partition, source), &args, &mut effects);
            let near_cache_hits = process.node.reports().near_cache_hits() - near_cache_hits;
            self.world.statistics.near_cache_reads += near_cache_hits;
            if near_cache_hits == 0 && reply.as_ref().is_some_and(|reply| !reply.is_error()) {
                self.world.report(self.monitor.answered_at_once(process, partition.index()));
                let is_primary = process.node.routing().primary(partition) == Some(self.nodes.name(host));
                self.world.statistics.replica_reads += u64::from(!is_primary);
            }
            effects.replies.extend(reply.map(|reply| (id, reply)));
        }
        process.node.requests().send_forwards(&mut batch, &mut effects);
        self.apply_effects(host, effects);
    }

    /// Executes a node's effects: sends messages, writes to disk, answers clients, or restarts the node.
    pub(crate) fn apply_effects(&mut self, host: usize, mut effects: Effects) {
        self.reply_to_sockets(host, &mut effects);
        if let Some(process) = self.nodes.process(host) {
            process.node.peers().wake_relays(&mut effects);
        }
        let world = &mut self.world;
        for notice in &effects.notices {
            world.log(|| format!("node-{host}: {}", notice.text));
        }
        for peer in &effects.woken_peers() {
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
        self.write(host, effects.persist, effects.erase);
        if effects.topology_changed {
            self.topology_changed(host);
        }
        for (id, reply) in effects.replies {
            let Some(reply) = self.reply_to_task(host, id, reply) else { continue };
            let held = self.nodes.process_mut(host).and_then(|process| process.long_replies.remove(&id.request));
            if held.is_some_and(|(received, _)| !received.is_empty()) {
                let text = format!("{id:?} is answered with {reply:?} after a part of another reply");
                self.world.report(Some(Violation::new(no_foreign_value::NAME, text)));
            }
            self.answer_client(host, id.request, &reply, false);
        }
        for (id, reply) in effects.long_replies {
            if let Some(reply) = self.long_reply_to_task(host, id, reply) {
                self.receive_long_reply(host, id.request, reply);
            }
        }
        if effects.has_events && (self.pubsub.is_some() || self.recorded_deliveries.contains_key(&host)) {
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

impl Cluster {
    /// Fetches a reply that another node holds, as the server does while its client reads.
    fn receive_long_reply(&mut self, host: usize, request: u64, reply: LongReply) {
        // With several pieces, the node that buffers the rest may stop after the client has received the first piece.
        let in_pieces = self.fault_model != FaultModel::PlannedOnly && self.world.rng.random_bool(0.3);
        self.command_answered(host, request);
        let Some(process) = self.nodes.process_mut(host) else { return };
        let (id, missing) = match reply {
            LongReply::Remote { id, bytes } => {
                process.long_replies.insert(request, (BytesMut::new(), bytes));
                (id, bytes)
            }
            LongReply::Piece { id, bytes } => {
                let Some((received, length)) = process.long_replies.get_mut(&request) else { return };
                received.extend_from_slice(&bytes);
                (id, *length - received.len() as u64)
            }
            LongReply::Lost { .. } => {
                process.long_replies.remove(&request);
                return self.answer_client(host, request, &Reply::outcome_unknown("connection closed"), true);
            }
        };
        if missing > 0 {
            let mut effects = Effects::default();
            process.node.requests().fetch_reply(
                id,
                if in_pieces { missing.div_ceil(2) } else { missing },
                &mut effects,
            );
            return self.apply_effects(host, effects);
        }
        if let Some((received, _)) = process.long_replies.remove(&request) {
            self.world.statistics.fetched_replies += 1;
            let reply = Reply::from_resp3(&received.freeze()).expect("a complete reply");
            self.answer_client(host, request, &reply, true);
        }
    }
}

fn may_need_task(args: &[Bytes]) -> bool {
    let command = command_table::lookup(&borrow_args(args));
    args[0] == b"MULTI"[..]
        || command.is_ok_and(|command| {
            command.is_script() || command.id == CommandId::Watch || command.spans_slots_in_steps()
        })
}

/// Gives a command to a node as the server's client port does: a value may be written straight into the output buffer.
fn submit(
    node: &Node,
    batch: &mut BatchContext,
    id: RequestId,
    (partition, source): (Partition, ReadSource),
    args: &[Bytes],
    effects: &mut Effects,
) -> Option<Reply> {
    let args = &borrow_args(args);
    let command = match command_table::lookup(args) {
        Ok(command) => command,
        Err(error) => return Some(error),
    };
    let mut output = BytesMut::new();
    let writer = ReplyWriter { sink: &mut output, protocol: Protocol::Resp3 };
    let hint = command.key_of_default_map(args).map(|key| node.requests().lookup_hint(key));
    let command = RoutedCommand { command, partition, options: RequestOptions::default(), args, hint, source };
    let reply = node.requests().submit_in_batch(batch, id, command, Some(writer), effects)?;
    let written = (reply == Reply::Written).then(|| Reply::from_resp3(&output.freeze()).expect("a complete reply"));
    Some(written.unwrap_or(reply))
}
