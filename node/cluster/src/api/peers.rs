//! Streams, messages and liveness of other nodes.

use std::{collections::BTreeMap, sync::Arc};

use mizuya_store::{clock::Clock, compression::Dictionary};

use super::receiving;
use crate::{
    Node,
    call::CallContext,
    control::{Sender, reachability::Verdict},
    effects::Effects,
    membership::member::{Generation, MemberId, MemberName},
    protocol::{
        message::{Lane, Message, Path, Relayed},
        replication::Confirms,
    },
};

/// A view of a [`Node`], returned by [`Node::peers`].
#[derive(Clone, Copy)]
pub struct PeersApi<'a> {
    pub(crate) node: &'a Node,
}

impl PeersApi<'_> {
    /// Reports an open stream to a peer. From now on, messages for the peer are queued until they are taken.
    pub fn stream_up(self, peer: &MemberName, clock: Clock, effects: &mut Effects) {
        self.node.shared.outboxes.outbox(peer).open();
        self.node.events().stream_up(peer, effects);
        self.node.control.lock().greet(peer, &mut self.node.call(clock, 0, effects));
    }

    /// Reports a broken stream to a peer. The messages in flight may or may not have arrived.
    pub fn stream_down(self, peer: &MemberName, clock: Clock, effects: &mut Effects) {
        self.node.shared.outboxes.outbox(peer).close();
        self.node.events().stream_down(peer);
        self.node.control.lock().reachability.heartbeats.stream_closed(peer, clock.now);
        self.node.shared.partitions.send_again_to(peer);
        self.node.requests.stream_broke(peer, &mut self.node.call(clock, 0, effects));
    }

    /// Reports that a peer's data stream to this member began, or that its newest one ended. Replies on an earlier
    /// stream will not arrive.
    pub fn replies_lost(self, peer: &MemberName, clock: Clock, effects: &mut Effects) {
        self.node.shared.outboxes.outbox(peer).set_return_stream(false);
        self.node.events().incoming_stream_ended(peer, effects);
        if !mutant!("lost_replies_are_not_noticed") {
            self.node.requests.stream_broke(peer, &mut self.node.call(clock, 0, effects));
        }
    }

    /// Reports, after [`Self::replies_lost`], that the peer has another data stream, so later replies will arrive.
    pub fn replies_resumed(self, peer: &MemberName) {
        self.node.shared.outboxes.outbox(peer).set_return_stream(true);
    }

    /// Reports that this member has paused reading a peer's data stream. Call it again while the pause lasts, so that
    /// unread confirmations don't count as silence (rule W2, acknowledged writes).
    pub fn stream_paused(self, peer: &MemberName, clock: Clock) {
        if !mutant!("unread_confirmations_count_as_silence") {
            self.node.shared.outboxes.outbox(peer).record_progress(clock.now);
        }
    }

    /// Reports that a thread works through a long queue, behind which the data streams of all peers may wait in both
    /// directions. Call it again while that lasts (rule W2, acknowledged writes).
    pub fn report_backlog(self, clock: Clock, effects: &mut Effects) {
        let outboxes = &self.node.shared.outboxes;
        for peer in outboxes.names() {
            self.stream_paused(&peer, clock);
            if !mutant!("busy_member_counts_as_silent") {
                outboxes.send(&peer, Message::Backlog, effects);
            }
        }
    }

    /// Adds to the woken peers those whose streams carry their messages (rule T15, relays).
    #[inline]
    pub fn wake_relays(self, effects: &mut Effects) {
        self.node.shared.outboxes.wake_relays(effects);
    }

    /// Whether existing entries for a peer wait for the rate limit. If so, call [`Self::take_messages`] every
    /// [`POLL_INTERVAL`](crate::POLL_INTERVAL) until it returns nothing.
    pub fn is_building_copies_for(self, peer: &MemberName) -> bool {
        let outboxes = &self.node.shared.outboxes;
        outboxes.behind(peer).iter().chain([peer]).any(|name| outboxes.outbox(name).is_building_copies())
    }

    /// Returns the names and peer ports of the members, the configured peers and the nodes that have sent a hello.
    pub fn peers_to_connect(self, clock: Clock) -> Vec<(MemberName, u16)> {
        let config = &self.node.shared.config;
        let mut dial: BTreeMap<MemberName, u16> =
            config.peers.iter().map(|(host, port)| (MemberName::from(host.as_str()), *port)).collect();
        let control = self.node.control.lock();
        dial.extend(control.handshakes.addresses());
        dial.retain(|name, _| !control.handshakes.is_forgotten(name, clock.now));
        drop(control);
        if let Some(topology) = &self.node.shared.view.routing().topology {
            dial.extend(topology.members.iter().map(|member| (member.name.clone(), member.peer_port)));
        }
        dial.remove(&config.identity.name);
        dial.into_iter().collect()
    }

    /// Whether a former member or configured peer was removed, so that its absence is expected.
    pub fn is_removed(self, name: &MemberName) -> bool {
        self.node.control.lock().handshakes.is_removed(name)
    }

    /// Removes peers that are no longer configured, unless they are members. A new cluster doesn't wait for them.
    pub fn remove_peers(self, names: impl IntoIterator<Item = MemberName>, clock: Clock) {
        let routing = self.node.shared.view.routing();
        let is_member = |name: &MemberName| routing.topology.as_ref().is_some_and(|it| it.named(name).is_some());
        let mut control = self.node.control.lock();
        for name in names.into_iter().filter(|name| !is_member(name)) {
            control.handshakes.remove_peer(name, clock.now);
        }
    }

    /// Handles a peer's message. If that exceeds the time slice, returns the rest of the message: the caller yields,
    /// and then passes the rest in before the peer's next message.
    pub fn receive(
        self,
        from: &MemberName,
        generation: Generation,
        message: Message,
        clock: Clock,
        random: u64,
        effects: &mut Effects,
    ) -> Option<Message> {
        let mut cx = self.node.call(clock, random, effects);
        match message {
            Message::Relayed(relayed) => self.receive_relayed(from, relayed, &mut cx),
            message => self.handle(Sender { name: from, generation }, message, Path::Direct, &mut cx),
        }
    }

    /// Reports that a [long forward](Message::long_forward) was skipped for lack of memory. Its sender will repeat it.
    pub fn skipped(self, from: &MemberName, id: u64, clock: Clock) {
        if !mutant!("skipped_forward_is_not_returned") {
            self.node.requests.return_later(from, id, clock.now);
        }
    }

    /// Handles a relayed message for this member, or passes on one that `peer` has written for another member.
    fn receive_relayed(self, peer: &MemberName, relayed: Box<Relayed>, cx: &mut CallContext<'_>) -> Option<Message> {
        if relayed.to != *cx.own_name() {
            if relayed.from == *peer {
                self.node.shared.outboxes.pass_on(relayed, cx.effects);
            }
            return None;
        }
        let Relayed { from, generation, to, message } = *relayed;
        let message = Some(message).filter(Message::may_be_relayed)?;
        let message = self.handle(Sender { name: &from, generation }, message, Path::Relayed, cx)?;
        Some(Message::Relayed(Box::new(Relayed { from, generation, to, message })))
    }

    fn handle(self, sender: Sender<'_>, message: Message, path: Path, cx: &mut CallContext<'_>) -> Option<Message> {
        let Sender { name: from, generation } = sender;
        let partitions = &self.node.shared.partitions;
        match message {
            Message::Appends(_) | Message::Chunk(_) if receiving::may_be_late(cx) => {}
            Message::Appends(appends) => receiving::receive_appends(from, &appends, cx),
            Message::Chunk(chunk) if partitions.has(chunk.partition) => receiving::receive_chunk(from, chunk, cx),
            Message::Dictionary { rule, content } => {
                if let Some(dictionary) = Dictionary::new(rule, &content.0) {
                    partitions.protection.compression.dictionaries().add(Arc::new(dictionary));
                }
            }
            Message::DictionaryUnknown => {
                self.node.shared.outboxes.outbox(from).forget_sent_dictionaries();
                partitions.send_again_to(from);
            }
            Message::Digests(digests) if partitions.has(digests.partition) => {
                if partitions.lock(digests.partition).compare_digests(&digests) {
                    cx.schedule_send(from, digests.partition);
                }
            }
            Message::Confirms(confirms) => {
                let member = self.member_id(from, generation)?;
                if confirms == Confirms::AT_LIMIT {
                    self.node.shared.outboxes.limit_notices.receive(member, cx.now());
                }
                let on_log_capacity =
                    |partition, cx: &mut CallContext<'_>| self.node.requests.on_log_capacity(partition, cx);
                let rest = receiving::receive_confirms(from, member, &confirms, on_log_capacity, cx);
                if self.node.events().has_unsettled_interests() {
                    self.node.confirm_interests(cx.clock, cx.effects);
                }
                return rest.map(Message::Confirms);
            }
            Message::Backlog => self.node.shared.outboxes.outbox(from).record_progress(cx.now()),
            Message::Hits { partition, positions } => {
                if let Some(mut copy) = partitions.get(partition) {
                    copy.store.replay_hits(&positions, cx.now());
                }
            }
            Message::Usage { partition, buckets } => {
                if let Some(mut copy) = partitions.get(partition) {
                    for usage in &buckets {
                        copy.store.apply_usage(usage);
                    }
                }
            }
            Message::ForwardBatch(batch) => {
                return self.node.requests.receive_batch(from, &batch, cx).map(Message::ForwardBatch);
            }
            Message::Replies(replies) => self.node.requests.receive_replies(&replies, cx),
            Message::Forward(forward) => self.node.requests.receive_forward(from, forward, cx),
            Message::Forwarded { id, outcome } => self.node.requests.receive_outcome(id, outcome, cx),
            Message::ReadReply { id, bytes } => self.node.shared.outboxes.fetch(from, id, bytes, cx.effects),
            Message::GivenUp { ids, unawaited } => self.node.requests.receive_given_up(from, ids, unawaited, cx),
            Message::Inquiry { partition, attempt } => self.node.requests.receive_inquiry(partition, attempt, cx),
            Message::Interests(update) => {
                let from = (from.clone(), generation);
                self.node.events().receive_interests(from, &update, &self.node.shared.view, cx.now(), cx.effects);
                self.node.interest_fence.advance(cx.shared, cx.effects);
            }
            Message::Events(batch) if batch.to == self.node.shared.config.identity.generation => {
                self.node.events().receive_batch((from.clone(), generation), batch, path, cx.now(), cx.effects);
                self.node.confirm_interests(cx.clock, cx.effects);
                self.node.answer_publishers(cx.now(), cx.effects);
            }
            Message::Chunk(_) | Message::Digests(_) | Message::Events(_) => {}
            control => {
                // Only the data stream brings answers to forwarded commands.
                if control.lane() == Lane::Data && path == Path::Direct {
                    self.node.shared.outboxes.outbox(from).set_return_stream(true);
                }
                self.node.control.lock().receive(sender, control, path, cx);
                // A request that waited for a topology need not wait for the next tick too.
                if cx.effects.topology_changed {
                    let _interrupt = self.node.shared.task_resources.interrupt.request();
                    self.node.requests.serve_all_queues(cx);
                }
            }
        }
        None
    }

    /// Returns the ID of this generation of a member in the committed topology.
    fn member_id(self, name: &MemberName, generation: Generation) -> Option<MemberId> {
        let routing = self.node.shared.view.routing();
        routing.topology.as_ref()?.with_generation(name, generation).map(|member| member.id)
    }

    /// Reports that the failure detector considers a member alive.
    pub fn member_up(self, name: &MemberName, generation: Generation, clock: Clock, effects: &mut Effects) {
        self.report(Sender { name, generation }, Verdict::Up, clock, effects);
    }

    /// Reports that the failure detector has declared a member down.
    pub fn member_down(self, name: &MemberName, generation: Generation, clock: Clock, effects: &mut Effects) {
        self.report(Sender { name, generation }, Verdict::Down, clock, effects);
    }

    fn report(self, member: Sender<'_>, verdict: Verdict, clock: Clock, effects: &mut Effects) {
        self.node.control.lock().detected(member, verdict, &mut self.node.call(clock, 0, effects));
    }
}
