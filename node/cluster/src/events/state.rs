//! The interests of all members, and the messages that exchange interests and events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mizuya_store::clock::Millis;

use super::{
    feed::Feed,
    peer::{Continuity, Peer},
    table::InterestTable,
};
use crate::{
    effects::Effects,
    membership::member::{self, Generation, MemberName},
    protocol::{
        event::{Interest, InterestUpdate, KeyspaceSetting},
        message::{Message, Path},
    },
    topology::{Routing, Topology},
};

/// With more unsent changes than this, a stream gets the whole table instead.
const MAX_UNSENT_CHANGES: usize = 4096;

pub(super) type Process = (MemberName, Generation);

/// An open stream or a relayed route to a peer, and the part of this member's interests that it has carried.
#[derive(Default)]
pub(super) struct Stream {
    /// The version that was last sent. With 0, the whole table is sent next.
    sent: u64,
    changed: BTreeSet<Interest>,
}

#[derive(Default)]
pub(super) struct EventsState {
    pub(super) interests: InterestTable,
    /// Version of `interests` and `keyspace`; 0 if neither was ever used.
    pub(super) version: u64,
    /// The highest version that this member has confirmed to itself.
    pub(super) settled: u64,
    /// The highest version that all live members had confirmed at some time. Clients rely on it.
    pub(super) promised: u64,
    pub(super) keyspace: KeyspaceSetting,
    pub(super) feed: Arc<Feed>,
    pub(super) peers: BTreeMap<Process, Peer>,
    pub(super) streams: BTreeMap<MemberName, Stream>,
    /// The members whose entry in `streams` stands for a relay.
    relayed: BTreeSet<MemberName>,
    pub(super) has_gap: bool,
    pub(super) is_leaving: bool,
}

impl EventsState {
    /// The interests of each member with its feed, this member first.
    pub(super) fn members(&self) -> impl Iterator<Item = (&InterestTable, &Arc<Feed>)> {
        let peers = self.peers.values().filter(|peer| !peer.is_dormant).map(|peer| (&peer.interests, &peer.feed));
        std::iter::once((&self.interests, &self.feed)).chain(peers)
    }

    pub(super) fn peer(&mut self, process: Process, now: Millis) -> &mut Peer {
        self.peers.entry(process).or_insert_with_key(|(name, _)| Peer::new(name, now))
    }

    /// Returns the processes with this name. There are several until former generations are forgotten.
    pub(super) fn processes_of(&mut self, name: &MemberName) -> impl Iterator<Item = (&Process, &mut Peer)> {
        self.peers.range_mut((name.clone(), Generation(0))..=(name.clone(), Generation(u64::MAX)))
    }

    /// Starts a new version, in which these interests have changed.
    pub(super) fn announce(&mut self, changed: &[Interest], effects: &mut Effects) {
        self.version += 1;
        for (name, stream) in &mut self.streams {
            if stream.changed.len() + changed.len() > MAX_UNSENT_CHANGES {
                *stream = Stream::default();
            } else {
                stream.changed.extend(changed.iter().cloned());
            }
            effects.wake_peer(name);
        }
    }

    /// Records a gap for this member's clients. Does nothing if no events were lost, or if this member has no
    /// interests.
    pub(super) fn note(&mut self, continuity: Continuity, effects: &mut Effects) {
        if continuity == Continuity::Gap && !self.interests.is_empty() {
            self.has_gap = true;
            effects.has_events = true;
        }
    }

    /// Returns the version that all live members have confirmed, including those that may have failed undetected.
    pub(super) fn confirmed_by_all(&self, topology: &Topology, routing: &Routing) -> u64 {
        let others = topology.live().filter(|member| Some(member.id) != routing.me);
        let live = others.map(|member| self.peers.get(&(member.name.clone(), member.generation)));
        let known = self.peers.values().filter(|peer| peer.member_at.is_some() && !peer.is_dormant).map(Some);
        let awaited = live.chain(known).filter(|peer| !peer.is_some_and(Peer::is_finished));
        awaited.map(|peer| peer.map_or(0, |peer| peer.confirmed)).fold(self.settled, u64::min)
    }

    /// Records an open stream to a peer, which replaces a relay.
    pub(super) fn stream_up(&mut self, name: &MemberName) {
        self.relayed.remove(name);
        self.streams.insert(name.clone(), Stream::default());
        self.processes_of(name).for_each(|(_, peer)| peer.owes_batch = true);
    }

    pub(super) fn set_relayed(&mut self, mut relayed: BTreeSet<MemberName>, effects: &mut Effects) {
        // A stream may have opened since the caller has looked.
        relayed.retain(|name| self.relayed.contains(name) || !self.streams.contains_key(name));
        for name in self.relayed.difference(&relayed) {
            self.streams.remove(name);
        }
        for name in relayed.difference(&self.relayed) {
            self.streams.insert(name.clone(), Stream::default());
            effects.wake_peer(name);
        }
        self.relayed = relayed;
    }

    pub(super) fn take_messages(&mut self, name: &MemberName, max_bytes: u64, routing: &Routing) -> Vec<Message> {
        let mut messages = Vec::new();
        if let Some(stream) = self.streams.get_mut(name).filter(|stream| stream.sent < self.version)
            && routing.me.is_some()
        {
            let Stream { sent: base, changed } =
                std::mem::replace(stream, Stream { sent: self.version, changed: BTreeSet::new() });
            let counted = |interest: Interest| {
                let count = self.interests.count(interest.kind, &interest.name);
                (interest, count)
            };
            let counts = if base == 0 { self.interests.all() } else { changed.into_iter().map(counted).collect() };
            let update =
                InterestUpdate { base, version: self.version, epoch: routing.epoch, counts, keyspace: self.keyspace };
            messages.push(Message::Interests(update));
        }
        let is_leaving = self.is_leaving && !mutant!("planned_leave_makes_a_gap");
        for ((_, generation), peer) in self.processes_of(name) {
            if let Some(mut batch) = peer.next_batch(*generation, max_bytes) {
                batch.is_last = is_leaving && peer.feed.is_drained();
                messages.push(Message::Events(batch));
            }
        }
        messages
    }

    /// Forgets the processes that are no longer members, and suspends those that are down. Returns the feeds of all
    /// processes whose interests have stopped or begun to count.
    pub(super) fn follow_members(
        &mut self,
        topology: &Topology,
        suspicion_time: Duration,
        now: Millis,
        effects: &mut Effects,
    ) -> Vec<Arc<Feed>> {
        let mut changed = Vec::new();
        let mut endings = Vec::new();
        self.peers.retain(|(name, generation), peer| {
            let state = topology.with_generation(name, *generation).map(|member| member.state);
            let may_rejoin = state == Some(member::MemberState::Down);
            if state.is_some_and(member::MemberState::is_live) {
                changed.extend(std::mem::take(&mut peer.is_dormant).then(|| peer.feed.clone()));
                return true;
            }
            if may_rejoin && peer.is_dormant || !peer.is_gone(state, topology.ballot.counter, suspicion_time, now) {
                return true;
            }
            endings.push(peer.ending(self.promised));
            changed.push(peer.feed.clone());
            peer.fall_dormant();
            may_rejoin && !mutant!("events_forget_a_member_that_is_down")
        });
        for ending in endings {
            self.note(ending, effects);
        }
        changed
    }

    /// Sends the table again to members that don't confirm it, and reports a gap for primaries that lack it and
    /// for silent relays. Also schedules keepalives and delivery reports.
    pub(super) fn check_members(
        &mut self,
        routing: &Routing,
        suspicion_time: Duration,
        now: Millis,
        effects: &mut Effects,
    ) {
        let Some(topology) = &routing.topology else { return };
        let Self { version, promised, .. } = *self;
        for member in topology.live().filter(|member| Some(member.id) != routing.me) {
            let path = if self.relayed.contains(&member.name) { Path::Relayed } else { Path::Direct };
            let peer = self.peer((member.name.clone(), member.generation), now);
            peer.member_at = Some(routing.epoch);
            if peer.keep_alive(path, suspicion_time, now) || peer.report_delivered() {
                effects.wake_peer(&member.name);
            }
            let needs_resend = peer.needs_resend(version, now);
            let of_relay = peer.check_relay(suspicion_time, now);
            if peer.confirmed < promised && topology.holdings(member.id).primaries > 0 {
                let continuity = peer.serves_uninformed(suspicion_time, now);
                self.note(continuity, effects);
            }
            self.note(of_relay, effects);
            if let Some(stream) = self.streams.get_mut(&member.name).filter(|_| needs_resend) {
                *stream = Stream::default();
            }
        }
    }

    /// Wakes the streams and the dispatcher if they have pending work that was queued without [`Effects`].
    pub(super) fn wake_waiting(&self, effects: &mut Effects) {
        self.members().filter(|(_, feed)| feed.has_news()).for_each(|(_, feed)| feed.wake(effects));
        let behind = self.streams.iter().filter(|(_, stream)| stream.sent < self.version);
        behind.for_each(|(name, _)| effects.wake_peer(name));
    }
}
