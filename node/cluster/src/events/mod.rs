//! Delivers events to the members whose clients have subscribed to them: pub/sub messages, keyspace events,
//! invalidations (rules E1 to E6, events).
//!
//! ```text
//! subscriber's member                         primary of the partition
//!   add_interests ───── InterestUpdate ─────▶ keeps a table of each member's interests
//!   the client is answered ◀── EventBatch ─── confirms the version
//!                                             a change or PUBLISH: address(), then the event waits for the replicas
//!   take_delivery ◀─────────── EventBatch ─── the member's feed
//!   reports the position ───── EventBatch ──▶ publishers that were slowed down continue
//! ```
//!
//! Events are never sent again. A member that may have lost one reports a gap to its clients.

mod feed;
mod peer;
mod state;
mod table;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use mizuya_settings::memory::INTERESTS;
use mizuya_store::{clock::Millis, partition::Partition, resp::Reply};
use parking_lot::{Mutex, RwLock};

pub(crate) use self::feed::{AddressedEvent, CatchUp, Recipients};
use self::{
    peer::{Continuity, Peer},
    state::{EventsState, Process},
    table::MAX_MATCHING_WORK,
};
use crate::{
    effects::Effects,
    membership::member::{Generation, MemberName},
    protocol::{
        event::{Delivery, Event, EventBatch, Interest, InterestKind, InterestTicket, InterestUpdate, KeyspaceSetting},
        message::{Message, Path},
        origin::Origin,
    },
    topology::{Routing, view::View},
};

/// While a recipient has a longer backlog, replies to `PUBLISH` are delayed (rule P4, limits of pub/sub).
pub(crate) const PACED_BACKLOG: usize = 256 << 10;
/// While a recipient has a longer backlog, `PUBLISH` is refused.
pub(crate) const MAX_PUBLISH_BACKLOG: usize = 4 << 20;
/// Maximum delay of a reply to `PUBLISH`.
const MAX_PACING: Duration = Duration::from_secs(1);
/// Maximum number of patterns of one member, and of its prefixes. Each event is compared with all of them.
const MAX_PATTERNS: usize = 1024;

// Bits of `Events::wanted`.
const CHANGES: u8 = 1;
const PREFIXES: u8 = 2;
const MONITORS: u8 = 4;

/// The reply to a `PUBLISH` whose recipients are behind.
struct PacedReply {
    origin: Origin,
    reply: Reply,
    catch_up: CatchUp,
    until: Millis,
}

/// The result of looking for an event's recipients.
pub(crate) struct Addressing {
    /// `None` if no member is interested.
    pub(crate) event: Option<AddressedEvent>,
    /// Subscriptions in the whole cluster that match a message (rule P3, counts).
    pub(crate) receivers: u64,
    /// Steps of pattern matching.
    pub(crate) work: usize,
}

/// The versions of all members' interests that are in effect on this member.
pub(crate) struct InterestVersions {
    own: u64,
    peers: Vec<(Process, u64)>,
}

#[derive(Default)]
pub struct Events {
    /// Locked after a partition, and before a feed.
    state: RwLock<EventsState>,
    /// A summary of all members' interests, which writes read without a lock (rule E9, cost).
    wanted: AtomicU8,
    keyspace_flags: AtomicU32,
    /// The keyspace flags in this node's settings, which apply in addition to those of `CONFIG SET`.
    configured_flags: AtomicU32,
    /// Some member has had interests. Until then there is nothing to send or check.
    is_used: AtomicBool,
    /// Some interests are in effect, but may not be confirmed yet.
    has_unsettled: AtomicBool,
    has_been_primary: AtomicBool,
    had_lease: AtomicBool,
    gaps: AtomicU64,
    paced: Mutex<Vec<PacedReply>>,
}

impl Events {
    /// Whether a change of a key may be an event for any member.
    #[inline]
    pub fn watches_changes(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) & CHANGES != 0
    }

    #[inline]
    pub fn has_prefixes(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) & PREFIXES != 0
    }

    #[inline]
    pub fn has_monitors(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) & MONITORS != 0
    }

    pub fn keyspace_flags(&self) -> u32 {
        self.keyspace_flags.load(Ordering::Relaxed)
    }

    pub fn configured_flags(&self) -> u32 {
        self.configured_flags.load(Ordering::Relaxed)
    }

    /// Sets the keyspace events of this node's settings (rule Y2, keyspace flags).
    pub fn set_configured_flags(&self, flags: u32) {
        let state = self.state.write();
        if self.configured_flags.swap(flags, Ordering::Relaxed) != flags {
            self.summarize(&state);
        }
    }

    /// Returns the highest ticket up to which every live member has confirmed this member's interests.
    pub fn confirmed(&self) -> InterestTicket {
        InterestTicket(self.state.read().promised)
    }

    /// Returns the number of gaps since the start. Gaps count only while this member has interests.
    pub fn gaps(&self) -> u64 {
        self.gaps.load(Ordering::Relaxed)
    }

    /// Returns the number of connections in the whole cluster that have this interest.
    pub fn count(&self, kind: InterestKind, name: &[u8]) -> u64 {
        self.state.read().members().map(|(table, _)| u64::from(table.count(kind, name))).sum()
    }

    /// The names of all members' interests of one kind.
    pub fn names(&self, kind: InterestKind) -> BTreeSet<Bytes> {
        self.state.read().members().flat_map(|(table, _)| table.of(kind).keys().cloned()).collect()
    }

    /// Estimates the steps that a primary needs to match a message with all members' patterns.
    pub fn matching_work(&self, channel: &[u8]) -> usize {
        let work: usize = self.state.read().members().map(|(table, _)| table.matching_work(channel)).sum();
        work.min(MAX_MATCHING_WORK)
    }

    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Recomputes `wanted`. Must be called after any member's interests have changed.
    fn summarize(&self, state: &EventsState) {
        let has = |kind| state.members().any(|(table, _)| !table.of(kind).is_empty());
        let keyspace_flags = state.keyspace.flags | self.configured_flags();
        let has_keyspace_events = keyspace_flags != 0 && (has(InterestKind::Channel) || has(InterestKind::Pattern));
        let bits = [
            (has_keyspace_events, CHANGES),
            (has(InterestKind::Prefix), CHANGES | PREFIXES),
            (has(InterestKind::Monitor), MONITORS),
        ];
        let wanted = bits.into_iter().filter(|(is_set, _)| *is_set).fold(0, |all, (_, bits)| all | bits);
        self.keyspace_flags.store(keyspace_flags, Ordering::SeqCst);
        self.wanted.store(wanted, Ordering::SeqCst);
        self.is_used.store(true, Ordering::Release);
        self.has_unsettled.store(true, Ordering::Release);
    }

    #[inline]
    pub(crate) fn has_unsettled_interests(&self) -> bool {
        self.has_unsettled.load(Ordering::Acquire)
    }

    pub(crate) fn interest_versions(&self) -> InterestVersions {
        let state = self.state.read();
        let peers = state.peers.iter().map(|(process, peer)| (process.clone(), peer.version));
        InterestVersions { own: state.version, peers: peers.collect() }
    }

    /// Confirms interests up to these versions to their members (rule H8, new interests).
    pub(crate) fn settle_interests(&self, versions: &InterestVersions, effects: &mut Effects) {
        let mut state = self.state.write();
        state.settled = versions.own;
        for (process, version) in &versions.peers {
            if state.peers.get_mut(process).is_some_and(|peer| peer.settle(*version)) {
                effects.wake_peer(&process.0);
            }
        }
        let is_settled = state.settled == state.version && state.peers.values().all(Peer::is_settled);
        self.has_unsettled.store(!is_settled, Ordering::Release);
    }

    // ---- this member's interests

    /// Adds all of the interests, or none if a limit would be exceeded. `max_bytes` is this member's `max_memory`,
    /// divided by the number of members.
    pub(crate) fn add(
        &self,
        interests: &[Interest],
        max_bytes: u64,
        effects: &mut Effects,
    ) -> Result<InterestTicket, Reply> {
        let max_bytes = INTERESTS.of(max_bytes);
        let mut state = self.state.write();
        let table = &mut state.interests;
        let bytes_before = table.bytes();
        for (added, interest) in interests.iter().enumerate() {
            table.set(interest, table.count(interest.kind, &interest.name) + 1);
            let is_scanned = matches!(interest.kind, InterestKind::Pattern | InterestKind::Prefix);
            let error = if is_scanned && table.of(interest.kind).len() > MAX_PATTERNS {
                format!("ERR too many patterns or prefixes: the limit is {MAX_PATTERNS} per node; use fewer")
            } else if table.bytes() > max_bytes.max(bytes_before) {
                format!(
                    "ERR subscribed channels exceed the limit of {max_bytes} bytes per node; use fewer channels, or \
                     add memory"
                )
            } else {
                continue;
            };
            interests[..=added].iter().for_each(|interest| table.decrement(interest));
            return Err(Reply::error(error));
        }
        Ok(self.announce(&mut state, interests, effects))
    }

    pub(crate) fn remove(&self, interests: &[Interest], effects: &mut Effects) -> InterestTicket {
        let mut state = self.state.write();
        for interest in interests {
            state.interests.decrement(interest);
        }
        self.announce(&mut state, interests, effects)
    }

    /// Sets the cluster's keyspace flags. The counter is at least the wall time, so the new value wins even if this
    /// member has not received the current one.
    pub(crate) fn set_keyspace_flags(&self, flags: u32, wall: u64, effects: &mut Effects) -> InterestTicket {
        let mut state = self.state.write();
        state.keyspace = KeyspaceSetting { counter: wall.max(state.keyspace.counter.saturating_add(1)), flags };
        self.announce(&mut state, &[], effects)
    }

    fn announce(&self, state: &mut EventsState, changed: &[Interest], effects: &mut Effects) -> InterestTicket {
        state.announce(changed, effects);
        self.summarize(state);
        InterestTicket(state.version)
    }

    /// Raises [`Events::confirmed`] as far as the members allow (rule E2, confirmed interests).
    pub(crate) fn confirm(&self, view: &View, now: Millis, effects: &mut Effects) {
        let routing = view.routing();
        let Some(topology) = routing.topology.as_ref().filter(|_| view.has_lease(now)) else { return };
        let mut state = self.state.write();
        if state.promised == state.version {
            return;
        }
        let confirmed =
            mutant!("subscription_is_not_confirmed", state.confirmed_by_all(topology, &routing), state.version);
        if confirmed > state.promised {
            state.promised = confirmed;
            effects.has_events = true;
        }
    }

    /// Confirms all interests of a node that is in no cluster.
    pub(crate) fn confirm_alone(&self) {
        let mut state = self.state.write();
        state.promised = state.version;
    }

    // ---- making events

    /// Records that this member has been a primary. Must be called before it serves a partition.
    pub(crate) fn becomes_primary(&self) {
        self.has_been_primary.store(true, Ordering::SeqCst);
    }

    /// Finds the members that are interested in an event, and reserves its weight in their backlogs. Queues nothing
    /// yet.
    pub(crate) fn address(&self, event: Event) -> Addressing {
        let mut recipients = Recipients::default();
        let mut receivers = 0;
        let mut work = 0;
        for (table, feed) in self.state.read().members() {
            if let Some(count) = table.receivers(&event, &mut work) {
                receivers += count;
                recipients.0.push(feed.clone());
            }
        }
        let event = (!recipients.0.is_empty()).then(|| AddressedEvent::new(event, recipients));
        Addressing { event, receivers, work }
    }

    /// Delays a reply until the recipients have caught up. This is backpressure, because a connection's in-flight
    /// commands are limited.
    pub(crate) fn pace(&self, origin: Origin, reply: Reply, catch_up: CatchUp, now: Millis) {
        self.paced.lock().push(PacedReply { origin, reply, catch_up, until: now + MAX_PACING });
    }

    /// Removes and returns the delayed `PUBLISH` replies whose recipients have caught up, or whose delay has timed out.
    pub(crate) fn due_replies(&self, now: Millis) -> Vec<(Origin, Reply)> {
        let is_due = |paced: &mut PacedReply| now >= paced.until || paced.catch_up.is_done();
        self.paced.lock().extract_if(.., is_due).map(|paced| (paced.origin, paced.reply)).collect()
    }

    // ---- receiving events

    pub(crate) fn take_delivery(&self, effects: &mut Effects) -> Delivery {
        let mut state = self.state.write();
        let own = state.feed.take(u64::MAX);
        let mut events = own.events;
        for ((name, _), peer) in &mut state.peers {
            peer.deliver(&mut events);
            if peer.owes_batch {
                effects.wake_peer(name);
            }
        }
        let has_gap = std::mem::take(&mut state.has_gap) || own.follows_loss;
        self.gaps.fetch_add(has_gap.into(), Ordering::Relaxed);
        Delivery { has_gap, events }
    }

    /// Whether this member currently receives the events of a partition.
    pub(crate) fn receives_from(
        &self,
        partition: Partition,
        routing: &Routing,
        suspicion_time: Duration,
        now: Millis,
    ) -> bool {
        let Some(topology) = &routing.topology else { return false };
        let Some(primary) = topology.assignment(partition).primary().and_then(|id| topology.member(id)) else {
            return false;
        };
        let state = self.state.read();
        let peer = || state.peers.get(&(primary.name.clone(), primary.generation));
        Some(primary.id) == routing.me
            || peer().is_some_and(|peer| peer.sends_all_events(state.promised) && peer.is_heard(suspicion_time, now))
    }

    // ---- other members

    pub(crate) fn stream_up(&self, name: &MemberName, effects: &mut Effects) {
        self.state.write().stream_up(name);
        if self.is_used() {
            effects.wake_peer(name);
        }
    }

    pub(crate) fn stream_down(&self, name: &MemberName) {
        self.state.write().streams.remove(name);
    }

    /// Handles the end of a peer's stream to this member, which is a gap if the peer was still sending events.
    pub(crate) fn incoming_stream_ended(&self, name: &MemberName, effects: &mut Effects) {
        let mut state = self.state.write();
        let endings: Vec<_> = state.processes_of(name).map(|(_, peer)| peer.stream_ended()).collect();
        for ending in endings {
            state.note(ending, effects);
        }
    }

    /// Sets the members whose messages take a relay. Call this at every tick.
    pub(crate) fn set_relayed(&self, relayed: BTreeSet<MemberName>, effects: &mut Effects) {
        self.state.write().set_relayed(relayed, effects);
    }

    pub(crate) fn take_messages(&self, name: &MemberName, max_bytes: usize, view: &View) -> Vec<Message> {
        if !self.is_used() {
            return Vec::new();
        }
        self.state.write().take_messages(name, max_bytes.max(1) as u64, &view.routing())
    }

    pub(crate) fn receive_interests(
        &self,
        from: (MemberName, Generation),
        update: &InterestUpdate,
        view: &View,
        now: Millis,
        effects: &mut Effects,
    ) {
        let routing = view.routing();
        let member = routing.topology.as_ref().and_then(|topology| topology.with_generation(&from.0, from.1));
        if routing.epoch >= update.epoch && !member.is_some_and(|member| member.state.is_live()) {
            return;
        }
        effects.wake_peer(&from.0);
        let mut state = self.state.write();
        let former = state.peer(from.clone(), now).apply(update);
        if update.keyspace > state.keyspace {
            // Relayed, because the member that set the flags may exit before all others have them.
            state.keyspace = update.keyspace;
            state.announce(&[], effects);
        }
        self.summarize(&state);
        // Read after the new interests are in effect, so that a partition that becomes primary later sees them.
        if let Some(version) = former.filter(|_| self.has_been_primary.load(Ordering::SeqCst)) {
            state.peer(from, now).served_with(version);
        }
    }

    pub(crate) fn receive_batch(
        &self,
        from: (MemberName, Generation),
        batch: EventBatch,
        path: Path,
        now: Millis,
        effects: &mut Effects,
    ) {
        let mut state = self.state.write();
        if batch.is_last && !state.peers.contains_key(&from) {
            return;
        }
        effects.has_events |= !batch.events.is_empty();
        let promised = state.promised;
        let continuity = state.peer(from, now).receive(batch, path, promised, now);
        // The sender learns the new position, even if no client needs to know of the gap.
        effects.has_events |= continuity == Continuity::Gap;
        state.note(continuity, effects);
    }

    /// Announces the end of this member's events, so that its exit causes no gap.
    pub(crate) fn finish(&self, effects: &mut Effects) {
        let mut state = self.state.write();
        state.is_leaving = true;
        for ((name, _), peer) in state.peers.iter_mut().filter(|(_, peer)| peer.has_sent_interests()) {
            peer.owes_batch = true;
            effects.wake_peer(name);
        }
    }

    pub(crate) fn tick(&self, view: &View, suspicion_time: Duration, now: Millis, effects: &mut Effects) {
        let has_lease = view.has_lease(now);
        let has_lost_lease = self.had_lease.swap(has_lease, Ordering::Relaxed) && !has_lease;
        let routing = view.routing();
        let Some(topology) = routing.topology.as_ref().filter(|_| self.is_used()) else { return };
        let mut state = self.state.write();
        if has_lost_lease && !state.is_leaving && !mutant!("lost_lease_makes_no_gap") {
            state.note(Continuity::Gap, effects);
        }
        for feed in state.follow_members(topology, suspicion_time, now, effects) {
            // In this order, so that the gap covers every change for which no event was made.
            self.summarize(&state);
            feed.interrupt();
        }
        state.check_members(&routing, suspicion_time, now, effects);
        state.wake_waiting(effects);
        drop(state);
        self.confirm(view, now, effects);
    }
}
