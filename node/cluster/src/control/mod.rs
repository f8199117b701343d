//! The control plane of one member: membership, the coordinator, and agreement on the topology.
//!
//! [`Control`] receives all messages that are not about data, and the control tick. Its methods are in this file and in
//! [`voting`]. They call its parts, none of which calls back. Only `SnapshotLoad` is not a part: it locks `Control`
//! when it finishes. In the order of a cluster's life:
//!
//! | file | type | what happens |
//! |---|---|---|
//! | [`snapshot_load`] | `SnapshotLoad` | a node loads the snapshot of its previous generation |
//! | [`handshake`] | `Handshakes` | nodes exchange hellos; nodes with incompatible settings are refused |
//! | [`bootstrap`] | `Bootstrap` | a node without a topology decides whether to start a cluster |
//! | [`coordinator`] | `Coordinator` | the coordinator starts a cluster, plans the next topology and proposes it |
//! | [`loopback`] | `Loopback` | the coordinator receives its own proposals |
//! | [`voting`] | `Control` | members promise, accept and commit |
//! | [`pending_accept`] | `PendingAccept` | members hand over the primaries that the proposal moves |
//! | [`transition`] | `Transition` | a committed topology gives the partitions their roles |
//! | [`heartbeat_sender`] | `HeartbeatSender` | members send heartbeats |
//! | [`heartbeats`] | `Heartbeats` | members confirm each other's leases |
//! | [`read_leases`] | `ReadLeases` | members confirm the leases under which replicas answer reads |
//! | [`change_requests`] | `OwnRequests`, `ReceivedRequests` | members ask the coordinator for changes |
//! | [`reachability`] | `Reachability` | heartbeats and the failure detector show which members are down |
//! | [`recovery`] | `Absences` | the survivors of a lost quorum wait for the silent voters |
//! | [`missing`] | `MissingMembers` | the deadlines of members that are away or down pass |
//! | [`inventory`] | `Inventory` | members learn the sizes of the partitions |
//! | [`liveness`] | `Liveness` | members conclude which peers have exited, and which one coordinates |
//! | [`cluster_merge`] | `ClusterMerge` | two clusters of the same name merge |
//! | [`volume`] | `Volume` | topologies and snapshots are stored on this member's volume |
//! | [`departure`] | `Departure` | this member leaves, or rejoins |

pub(crate) mod bootstrap;
pub(crate) mod change_requests;
pub(crate) mod cluster_merge;
mod coordinator;
pub(crate) mod departure;
pub(crate) mod handshake;
mod heartbeat_sender;
mod heartbeats;
pub(crate) mod inventory;
mod liveness;
mod loopback;
pub(crate) mod missing;
mod pending_accept;
pub(crate) mod reachability;
mod read_leases;
pub(crate) mod recovery;
pub(crate) mod snapshot_load;
#[cfg(test)]
mod tests;
mod transition;
pub(crate) mod volume;
mod voting;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mizuya_store::clock::{Clock, Millis};

use self::{
    bootstrap::{Bootstrap, mismatch},
    change_requests::{OwnRequests, ReceivedRequests},
    cluster_merge::ClusterMerge,
    coordinator::{Coordinator, LocalState},
    departure::{Departure, LeaveProgress},
    handshake::{HELLO_INTERVAL, Handshakes, MEMBER_HELLO_INTERVAL},
    heartbeat_sender::HeartbeatSender,
    heartbeats::{Heartbeat, sent_at},
    inventory::Inventory,
    liveness::Liveness,
    loopback::Loopback,
    missing::MissingMembers,
    pending_accept::PendingAccept,
    reachability::{Reachability, Verdict},
    read_leases::ReadLeases,
    recovery::Absences,
    volume::Volume,
};
use crate::{
    call::{CallContext, Shared},
    config::Config,
    effects::{Level, Restart},
    membership::member::{Generation, Intent, Member, MemberName, MemberState},
    peers::relays::{Links, Question},
    protocol::{
        message::{Hello, Message, Path, Refusal, TopologyChange},
        snapshot::Header,
    },
    replica::ReadyReply,
    topology::{Ballot, Topology, proposer::HandedOver, saved_state::SavedState, voter::Voter},
};

/// Within this time, a running coordinator repeats its proposal or sends the committed topology.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

pub(crate) struct Control {
    /// When this generation started.
    pub(crate) started: Millis,
    pub(crate) handshakes: Handshakes,
    pub(crate) reachability: Reachability,
    read_leases: ReadLeases,
    pub(crate) absences: Absences,
    pub(crate) missing: MissingMembers,
    pub(crate) inventory: Inventory,
    pub(crate) cluster_merge: ClusterMerge,
    pub(crate) voter: Voter,
    /// An accepted topology that has not been acknowledged to the coordinator yet.
    pending_accept: Option<PendingAccept>,
    /// When the accepted topology was last proposed, unless its proposer has given up since.
    proposed_lately: Option<Millis>,
    coordinator: Coordinator,
    /// The versions from which the committed topology's new primaries start.
    handed_over: HandedOver,
    pub(crate) own_requests: OwnRequests,
    received_requests: ReceivedRequests,
    pub(crate) departure: Departure,
    pub(crate) volume: Volume,
    loopback: Loopback,
    pub(crate) heartbeat_sender: HeartbeatSender,
}

/// One generation of a peer, such as the sender of a message.
#[derive(Clone, Copy)]
pub(crate) struct Sender<'a> {
    pub(crate) name: &'a MemberName,
    pub(crate) generation: Generation,
}

impl Control {
    pub(crate) fn new(config: &Config, now: Millis) -> Self {
        Self {
            started: now,
            handshakes: Handshakes::default(),
            reachability: Reachability::new(config.identity.name.clone(), config.timing, now),
            read_leases: ReadLeases::default(),
            absences: Absences::default(),
            missing: MissingMembers::new(config, now),
            inventory: Inventory::default(),
            cluster_merge: ClusterMerge::default(),
            voter: Voter::default(),
            pending_accept: None,
            proposed_lately: None,
            coordinator: Coordinator::new(now),
            handed_over: HandedOver::new(),
            own_requests: OwnRequests::default(),
            received_requests: ReceivedRequests::default(),
            departure: Departure::default(),
            volume: Volume::new(config.restore.is_some()),
            loopback: Loopback::default(),
            heartbeat_sender: HeartbeatSender::default(),
        }
    }

    /// Borrows the coordinator together with the state that its methods take.
    fn coordinator(&mut self) -> (&mut Coordinator, LocalState<'_>) {
        let local = LocalState {
            voter: &self.voter,
            volume: &self.volume,
            handshakes: &self.handshakes,
            absences: &self.absences,
            missing: &self.missing,
            inventory: &self.inventory,
            reachability: &mut self.reachability,
            received_requests: &mut self.received_requests,
            loopback: &mut self.loopback,
        };
        (&mut self.coordinator, local)
    }

    fn liveness(&self) -> Liveness<'_> {
        Liveness {
            handshakes: &self.handshakes,
            reachability: &self.reachability,
            absences: &self.absences,
            received_requests: &self.received_requests,
        }
    }

    // ---- messages

    pub(crate) fn receive(&mut self, from: Sender<'_>, message: Message, path: Path, cx: &mut CallContext<'_>) {
        self.handle(from, message, path, cx);
        self.handle_own_messages(cx);
    }

    /// Handles this member's messages to itself. Call it after anything that may have used the loopback.
    pub(crate) fn handle_own_messages(&mut self, cx: &mut CallContext<'_>) {
        while let Some(message) = self.loopback.pop() {
            let identity = &cx.shared.config.identity;
            self.handle(Sender { name: &identity.name, generation: identity.generation }, message, Path::Direct, cx);
        }
        self.check_invariants(cx.shared);
    }

    /// Asserts that what commands read without a lock agrees with what this member has promised.
    fn check_invariants(&self, shared: &Shared) {
        if !cfg!(debug_assertions) {
            return;
        }
        let Shared { view, config, .. } = shared;
        let accepted = self.voter.accepted_ballot();
        let committed = self.voter.committed().map(|topology| topology.ballot);
        let published = view.routing().topology.as_ref().map(|topology| topology.ballot);
        debug_assert!(published == committed, "rule T2: commands follow {published:?} instead of {committed:?}");
        if view.has_lease(Millis(0)) {
            let runs = [self.voter.committed(), self.voter.accepted()]
                .map(|it| it.is_some_and(|it| config.identity.runs_in(it)));
            debug_assert!(
                runs == [true; 2],
                "rule W7: a lease outlasts the exclusion by {committed:?} or {accepted:?}"
            );
            debug_assert!(!self.departure.has_said_goodbye(), "rule W7: a lease outlasts the announced exit");
        }
        if view.has_read_lease(Millis(0)) {
            debug_assert!(
                committed == Some(accepted),
                "rule H1: the read lease of {committed:?} outlasts {accepted:?}"
            );
            let routing = view.routing();
            let stays = routing.topology.as_ref().zip(routing.me).is_some_and(|(topology, me)| topology.stays(me));
            debug_assert!(stays && routing.reads_from_replicas, "rule H1: {committed:?} allows no read lease");
        }
    }

    fn handle(&mut self, from: Sender<'_>, message: Message, path: Path, cx: &mut CallContext<'_>) {
        match message {
            Message::Hello(hello) => self.hello_from(from.name, *hello, cx),
            Message::Welcome(hello) => self.record_hello(from.name, *hello, cx),
            Message::Refused(refusal) => self.refused(from.name, &refusal, None, cx),
            Message::Heartbeat { sent, accepted, committed, report, silent, sizes } => {
                // A member that has missed topologies may report partitions that it no longer has.
                if self.voter.committed().is_none_or(|topology| topology.ballot <= committed) {
                    self.inventory.record(&sizes);
                }
                if !self.handshakes.is_replaced(from.name, from.generation, cx.now()) {
                    let heartbeat = Heartbeat { accepted, committed, report: *report, silent, path };
                    self.reachability.heartbeats.heartbeat(from.name, from.generation, heartbeat, cx.now());
                }
                self.answer_heartbeat(from, sent, committed, cx);
                if self.read_leases.release(from, accepted) {
                    self.confirm_accepted(cx);
                }
            }
            Message::HeartbeatAck { .. } if self.handshakes.is_replaced(from.name, from.generation, cx.now()) => {}
            Message::HeartbeatAck { sent, confirms, read_lease } => {
                if let Some(sent) = sent_at(sent, cx.shared.config.identity.generation) {
                    self.reachability.heartbeats.answer(from.name, from.generation, cx.now(), sent, confirms);
                    if let Some(topology) = read_lease {
                        self.read_leases.confirmed(from, topology, sent);
                    }
                    self.renew_lease(cx.shared);
                }
            }
            Message::Prepare(epoch) => self.promise(from.name, epoch, cx),
            Message::Promise { asked, promised, accepted } => {
                let (coordinator, mut local) = self.coordinator();
                coordinator.promised(from, asked, promised, accepted, &mut local, cx);
            }
            Message::Propose(topology) => self.accept(from.name, &topology, cx),
            Message::ProposeChange(difference) => {
                // If the base differs, ignore the diff: the resend has the whole topology.
                if let Some(topology) = self.voter.committed().and_then(|base| difference.apply(base)) {
                    self.accept(from.name, &Arc::new(topology), cx);
                }
            }
            Message::Accepted { ballot, promised, handed_over } => {
                let (coordinator, local) = self.coordinator();
                let committed = coordinator.accepted(from, ballot, promised, &handed_over, &local, cx);
                if let Some((topology, handed_over)) = committed {
                    self.commit(&topology, handed_over, cx);
                }
            }
            Message::Committed { topology, handed_over } => self.commit(&topology, handed_over, cx),
            Message::Commit { ballot, handed_over } => {
                match self.voter.accepted().filter(|topology| topology.ballot == ballot).cloned() {
                    Some(topology) => self.commit(&topology, handed_over, cx),
                    None => cx.send(from.name, Message::TopologyWanted),
                }
            }
            Message::TopologyWanted => self.send_topology(from.name, cx),
            Message::Request(change) => self.requested(from.name, change, cx),
            Message::RelayWanted(target) => {
                if cx.shared.outboxes.is_connected(&target) && !self.is_silent(&target, cx.now()) {
                    cx.send(from.name, Message::RelayOffered(target));
                }
            }
            Message::RelayOffered(target) => {
                cx.shared.outboxes.relays.lock().offered(from.name, &target, |name| self.stays(name), cx.now());
            }
            // Data-plane messages are handled by `PeersApi::receive`.
            Message::Appends(_)
            | Message::Chunk(_)
            | Message::Dictionary { .. }
            | Message::DictionaryUnknown
            | Message::Digests(_)
            | Message::Usage { .. }
            | Message::Hits { .. }
            | Message::Confirms(_)
            | Message::Backlog
            | Message::ForwardBatch(_)
            | Message::Replies(_)
            | Message::Forward(_)
            | Message::Forwarded { .. }
            | Message::ReadReply { .. }
            | Message::GivenUp { .. }
            | Message::Inquiry { .. }
            | Message::Interests(_)
            | Message::Events(_)
            | Message::Relayed(_) => {}
        }
    }

    // ---- relays

    /// Looks for a relay to each node that this one needs, but is not connected to (rule T15, relays).
    fn find_relays(&self, cx: &mut CallContext<'_>) {
        let Shared { config, outboxes, .. } = cx.shared;
        let (silent, connected): (BTreeSet<_>, _) =
            outboxes.connected().into_iter().partition(|name| self.is_silent(name, cx.now()));
        let mut unconnected: BTreeSet<MemberName> = match self.voter.committed() {
            Some(topology) => topology.members.iter().map(|member| member.name.clone()).collect(),
            None => config.peers.iter().map(|(host, _)| host.as_str().into()).collect(),
        };
        let greeting = self.handshakes.hellos().iter().filter(|(_, received)| received.is_fresh(cx.now()));
        unconnected.extend(greeting.map(|(name, _)| name.clone()));
        unconnected.retain(|name| name != cx.own_name() && !connected.contains(name));
        let links = Links { connected, unconnected };
        let questions = outboxes.relays.lock().search(links, |name| self.stays(name), config.timing.lease, cx.now());
        for Question { relay, target } in questions {
            cx.send(&relay, Message::RelayWanted(target));
        }
        let due = outboxes.relays.lock().due(cx.now());
        // Another member hears these peers, so the link drops packets. Its streams would time out only much later.
        cx.effects.close_streams.extend(due.intersection(&silent).cloned());
        outboxes.use_relays(&due);
    }

    fn is_silent(&self, name: &MemberName, now: Millis) -> bool {
        self.voter.committed().is_some_and(|topology| self.reachability.has_fallen_silent(topology, name, now))
            && !mutant!("silent_stream_waits_for_its_timeout")
    }

    fn stays(&self, name: &MemberName) -> bool {
        self.voter.committed().is_some_and(|topology| topology.named(name).is_some_and(|it| topology.stays(it.id)))
    }

    // ---- handshakes

    pub(crate) fn hello(&self, config: &Config, now: Millis) -> Hello {
        let identity = &config.identity;
        let topology = self.voter.committed();
        // A member's committed topology supersedes the saved one.
        let mut saved = self.volume.saved.clone();
        saved.topology.take_if(|_| topology.is_some());
        Hello {
            cluster_name: identity.cluster_name.clone(),
            name: identity.name.clone(),
            generation: identity.generation,
            client_port: identity.client_port,
            peer_port: identity.peer_port,
            environment: identity.environment.clone(),
            default_map: identity.default_map.clone(),
            factor: config.live.factor,
            partitions: config.partitions,
            zone: identity.zone.clone(),
            topology: topology.map(|topology| (topology.cluster, topology.ballot)),
            joining: self.wants_to_join(),
            machine: identity.machine.clone(),
            is_arbiter: identity.is_arbiter,
            has_volume: config.restore.is_some(),
            rejoins: self.departure.rejoins,
            loading: self.volume.is_loading,
            protocols: topology.map_or(identity.protocols, |topology| topology.protocols()),
            saved,
            cluster_age: self.cluster_merge.age(now),
            served_lately: self.cluster_merge.served_lately(now),
        }
    }

    fn wants_to_join(&self) -> bool {
        let is_new = self.voter.committed().is_none() && !self.departure.has_begun() && !self.volume.is_loading;
        is_new || self.departure.is_rejoining()
    }

    /// Sends a hello on a newly opened stream.
    pub(crate) fn greet(&mut self, peer: &MemberName, cx: &mut CallContext<'_>) {
        self.handshakes.hurry(cx.now());
        cx.send(peer, Message::Hello(Box::new(self.hello(&cx.shared.config, cx.now()))));
    }

    /// Until this node is a member, asks every reachable peer to admit it.
    fn say_hello(&mut self, cx: &mut CallContext<'_>) {
        if !(self.wants_to_join() || self.volume.is_loading) || !self.handshakes.is_due(cx.now(), HELLO_INTERVAL) {
            return;
        }
        let hello = self.hello(&cx.shared.config, cx.now());
        for peer in cx.shared.outboxes.names() {
            cx.send(&peer, Message::Hello(Box::new(hello.clone())));
        }
    }

    /// Sends a hello to known nodes that are not reachable as members, because they may be in another cluster, and to
    /// members whose last hello is out of date.
    fn greet_unreached_peers(&mut self, cx: &mut CallContext<'_>) {
        let now = cx.now();
        let Some(topology) = self.voter.committed().cloned() else { return };
        if self.departure.has_begun() || !self.handshakes.is_due(now, MEMBER_HELLO_INTERVAL) {
            return;
        }
        let is_reached = |name: &MemberName| {
            topology.named(name).is_some_and(|member| {
                self.reachability.is_up(&topology, member, now) && self.handshakes.kept_by(member).is_some()
            })
        };
        let unreached: Vec<MemberName> =
            cx.shared.outboxes.names().into_iter().filter(|name| !is_reached(name)).collect();
        let hello = self.hello(&cx.shared.config, now);
        for name in unreached {
            cx.send(&name, Message::Hello(Box::new(hello.clone())));
        }
    }

    fn hello_from(&mut self, from: &MemberName, hello: Hello, cx: &mut CallContext<'_>) {
        let own = self.hello(&cx.shared.config, cx.now());
        if let Some(refusal) = mismatch(&own, &hello) {
            self.refused(from, &refusal, Some(hello.peer_port), cx);
            return cx.send(from, Message::Refused(refusal));
        }
        self.record_hello(from, hello, cx);
        cx.send(from, Message::Welcome(Box::new(own)));
    }

    /// Records the hello of a compatible node, which may be in another cluster of the same name.
    fn record_hello(&mut self, from: &MemberName, hello: Hello, cx: &mut CallContext<'_>) {
        if let Some(own) = self.voter.committed() {
            self.cluster_merge.compare_clusters(own, &hello, &self.departure, cx);
        }
        self.handshakes.accept(from, hello, cx.now());
    }

    fn refused(&mut self, by: &MemberName, refusal: &Refusal, peer_port: Option<u16>, cx: &mut CallContext<'_>) {
        if self.handshakes.refuse(by, refusal, peer_port, cx.now()) {
            cx.log(Level::Error, format!("{}: {}", refusal.code, refusal.message));
        }
    }

    /// Starts a cluster if this node has none, isn't leaving, and is the node that must start it (rule T4, who may
    /// vote).
    fn start_cluster(&mut self, cx: &mut CallContext<'_>) {
        if self.voter.committed().is_some() || self.coordinator.has_proposal() || !self.wants_to_join() {
            return;
        }
        let bootstrap = self.bootstrap(&cx.shared.config, cx.now());
        let Some(founders) = bootstrap.founders() else { return };
        let former = bootstrap.remembered(&founders);
        let topology = bootstrap.topology(&founders, former.as_deref(), cx.random, cx.clock.wall / 1000);
        let names: Vec<&str> = topology.members.iter().map(|member| member.name.as_str()).collect();
        let what = if former.is_some() { "continuing the cluster" } else { "starting a new cluster" };
        cx.log(Level::Info, format!("{what} with {}", names.join(", ")));
        let (coordinator, mut local) = self.coordinator();
        coordinator.start_cluster(topology, &mut local, cx);
    }

    pub(crate) fn bootstrap<'a>(&'a self, config: &'a Config, now: Millis) -> Bootstrap<'a> {
        let mut peers = config.other_peers();
        peers.retain(|name| !self.handshakes.is_removed(name));
        Bootstrap {
            own: self.hello(config, now),
            config,
            is_refused: self.handshakes.refusals().any(|(name, _)| peers.contains(name)),
            peers,
            hellos: self.handshakes.hellos(),
            started: self.started,
            restore_timeout: self.missing.policy.restore_timeout,
            now,
        }
    }

    // ---- heartbeats and the lease

    /// Answers a heartbeat. Confirms the sender's lease, unless the highest accepted topology excludes the sender
    /// (rule W7, leases).
    fn answer_heartbeat(&mut self, from: Sender<'_>, sent: u64, theirs: Ballot, cx: &mut CallContext<'_>) {
        let runs = |topology: &&Arc<Topology>| {
            topology.with_generation(from.name, from.generation).is_some_and(|member| member.state.is_live())
        };
        let accepted = self.voter.accepted().filter(runs);
        let confirms = accepted.is_some_and(|topology| self.reachability.hears_enough(topology, cx.now()));
        if confirms {
            self.reachability.heartbeats.grant(from.name, from.generation, cx.now());
        }
        if self.voter.accepted().is_none_or(|topology| topology.hears_all(cx.own_name())) {
            let read_lease = confirms.then(|| self.grant_read_lease(from, theirs, cx)).flatten();
            debug_assert!(
                read_lease.is_none_or(|counter| counter == self.voter.accepted_ballot().counter),
                "rule H1: a read lease is renewed for topology {read_lease:?}, after a later one was accepted"
            );
            cx.send(from.name, Message::HeartbeatAck { sent, confirms, read_lease });
        }
        let ours = self.voter.committed().map_or_default(|topology| topology.ballot);
        if ours > theirs {
            self.send_topology(from.name, cx);
        } else if theirs > ours {
            cx.send(from.name, Message::TopologyWanted);
        }
    }

    /// Renews the read lease of a member that has committed `theirs`, unless this voter has accepted another topology
    /// (rule H1, read leases). Returns the topology's counter.
    fn grant_read_lease(&mut self, to: Sender<'_>, theirs: Ballot, cx: &CallContext<'_>) -> Option<u64> {
        let topology = self.voter.accepted().filter(|topology| read_leases::may_hold(topology, to))?;
        if topology.ballot != theirs && !mutant!("read_lease_is_renewed_for_an_old_topology") {
            return None;
        }
        self.read_leases.grant(to, theirs, cx.now() + cx.shared.config.timing.longest_lease);
        Some(theirs.counter)
    }

    fn send_topology(&self, to: &MemberName, cx: &mut CallContext<'_>) {
        if let Some(topology) = self.voter.committed()
            && !mutant!("missed_topology_is_not_sent_again")
        {
            let handed_over = self.handed_over.clone();
            cx.send(to, Message::Committed { topology: topology.clone(), handed_over });
        }
    }

    fn renew_lease(&self, shared: &Shared) {
        let config = &shared.config;
        let runs_in = |topology: &Topology| config.identity.runs_in(topology);
        // Peers rely on a member serving nothing once it has announced its exit, or has accepted a topology that
        // excludes it.
        let resigned =
            self.departure.has_said_goodbye() || self.voter.accepted().is_some_and(|topology| !runs_in(topology));
        let may_answer = !resigned || mutant!("removed_member_still_answers");
        let topology = self.voter.committed().filter(|topology| may_answer && runs_in(topology));
        let heartbeats = &self.reachability.heartbeats;
        shared.view.set_lease(
            topology.and_then(|topology| heartbeats.lease_until(topology, &config.identity.name, config.timing.lease)),
        );
        let own = Sender { name: &config.identity.name, generation: config.identity.generation };
        // A near cache entry could be older than the value that a replica has just returned (rule C4, near cache).
        let may_read = |topology: &&Arc<Topology>| {
            (topology.ballot == self.voter.accepted_ballot() || mutant!("replica_reads_after_it_has_accepted"))
                && read_leases::may_hold(topology, own)
                && config.near_cache.ttl.is_zero()
        };
        let until = |topology: &Arc<Topology>| self.read_leases.until(topology, own.name, config.timing.lease);
        shared.view.set_read_lease(topology.filter(may_read).and_then(until));
    }

    /// Ends this member's lease, and waits until no command is executing any more.
    fn resign(&self, shared: &Shared) {
        self.renew_lease(shared);
        shared.partitions.iter().for_each(drop);
    }

    /// Stops forwarding to silent peers while this member has no lease (rule Q2, without a quorum). A paused peer keeps
    /// its streams, and only a quorum can declare it down.
    fn withhold_commands(&self, cx: &CallContext<'_>) {
        let is_live = |topology: &Topology| topology.named(cx.own_name()).is_some_and(|own| own.state.is_live());
        let lacks_quorum = self.reachability.without_lease.is_some()
            && self.voter.committed().is_some_and(|topology| is_live(topology))
            && !mutant!("member_without_a_quorum_forwards_to_paused_peers");
        for name in cx.shared.outboxes.names() {
            cx.shared.outboxes.outbox(&name).set_withholds_commands(lacks_quorum && self.is_silent(&name, cx.now()));
        }
    }

    fn watch_quorum(&mut self, cx: &CallContext<'_>) {
        let Some(topology) = self.voter.committed() else { return };
        self.reachability.watch_quorum(topology, &cx.shared.view, cx.now());
        self.absences.watch(topology, &self.handshakes, &self.reachability, cx.now());
        let ended = self.absences.ended(topology, &self.handshakes, &self.reachability, cx);
        let uses_volume = |member: &Member| {
            let is_saving = member.state == MemberState::Away && self.reachability.reaches(member, cx.now());
            is_saving || self.handshakes.is_loading(&member.name, cx.now())
        };
        self.missing.tick(topology, &ended, uses_volume, cx);
    }

    /// Returns the silent voters and the remaining wait for them: see [`Absences::seconds_left`].
    pub(crate) fn awaited(&self, now: Millis) -> (Vec<&MemberName>, Option<u64>) {
        let Some(topology) = self.voter.committed() else { return (Vec::new(), None) };
        let silent = topology.voters().filter(|member| !self.reachability.is_present(member, &self.handshakes, now));
        (silent.map(|member| &member.name).collect(), self.absences.seconds_left(now))
    }

    /// Handles the failure detector's verdict about a member.
    pub(crate) fn detected(&mut self, of: Sender<'_>, verdict: Verdict, cx: &mut CallContext<'_>) {
        let name = of.name;
        if self.reachability.detected(name, of.generation, verdict) {
            match verdict {
                Verdict::Up if name == cx.own_name() => {}
                Verdict::Up => cx.log(Level::Info, format!("{name} is up")),
                Verdict::Down => cx.log(Level::Warn, format!("{name} is down")),
            }
        }
    }

    // ---- requests to the coordinator

    /// Queues a change for the coordinator. It is resent until it is committed, for at most 10 s.
    pub(crate) fn request(&mut self, change: TopologyChange, now: Millis) {
        self.own_requests.add(change, now);
    }

    fn send_requests(&mut self, cx: &mut CallContext<'_>) {
        let Some(topology) = self.voter.committed().cloned() else { return };
        if !self.own_requests.is_due(&topology, cx.now()) {
            return;
        }
        let coordinator = self.reachability.coordinator(&topology, cx.now());
        let requests = self.own_requests.take();
        let open = |name: &MemberName| name == cx.own_name() || cx.shared.outboxes.outbox(name).path().is_some();
        // A member that is down learns from its own request that the last other member is gone (rule U2, rejoining).
        let listeners = topology.members.iter().filter(|it| it.state.is_live() || it.name == *cx.own_name());
        let to: Vec<&MemberName> = match coordinator.filter(|name| open(name)) {
            Some(coordinator) => vec![coordinator],
            // Without a reachable coordinator, send to all peers: one of them relays the request or stands in.
            None => listeners.map(|member| &member.name).filter(|name| open(name)).collect(),
        };
        for (name, change) in to.iter().flat_map(|name| requests.iter().map(move |change| (name, change))) {
            self.loopback.deliver(name, Message::Request(change.clone()), cx);
        }
    }

    /// Handles a change request. With asymmetric reachability, members may disagree about the coordinator, so a
    /// non-coordinator relays the request. It relays only to a member that comes earlier in the order of
    /// coordinators, which prevents loops.
    fn requested(&mut self, from: &MemberName, change: TopologyChange, cx: &mut CallContext<'_>) {
        let Some(topology) = self.voter.committed() else { return };
        let place = |name: &MemberName| topology.named(name).map(Member::rank);
        if let Some(coordinator) = self.reachability.coordinator(topology, cx.now())
            && coordinator != from
            && (place(coordinator) < place(cx.own_name()) || !topology.has_vote(cx.own_name()))
        {
            cx.send(coordinator, Message::Request(change.clone()));
        }
        self.received_requests.add(change, topology, cx.now());
    }

    // ---- leaving

    /// Begins to leave. A drain that is already running continues.
    pub(crate) fn begin_leave(&mut self, intent: Intent, shared: &Shared, now: Millis) {
        if let Some(change) = self.departure.begin(intent, shared) {
            self.request(change, now);
        }
    }

    /// Completes the departure. From here on the member serves nothing.
    pub(crate) fn finish_leave(&mut self, shared: &Shared, now: Millis) {
        let Some(change) = self.departure.say_goodbye(shared) else { return };
        self.resign(shared);
        self.request(change, now);
    }

    fn watch_handover(&mut self, cx: &CallContext<'_>) {
        self.proposed_lately.take_if(|at| *at + ABANDONED_AFTER <= cx.now());
        let Some(topology) = self.voter.committed().filter(|_| self.departure.has_begun()) else { return };
        if self.missing.has_volumes && topology.is_closing() {
            let ready = self.reachability.ready_to_close(topology, cx.shared);
            if topology.live().any(|member| self.reachability.reaches(member, cx.now()) && !ready.contains(&member.id))
            {
                self.departure.closing_delayed = Some(cx.now());
            }
        }
        let others = topology.live().filter_map(|member| Some(self.reachability.heartbeats.get(&member.name)?.report));
        let moved = others.chain([cx.shared.heartbeat_report()]).map(|report| report.totals.moved_bytes);
        self.departure.watch_handover(
            moved.fold(0, u64::wrapping_add),
            &self.missing,
            self.reachability.without_lease,
            cx,
        );
    }

    pub(crate) fn leave_progress(&self, shared: &Shared) -> LeaveProgress {
        let accepted =
            self.voter.accepted().filter(|_| self.voter.committed().is_none() && self.proposed_lately.is_some());
        let awaits_commit = accepted.is_some_and(|topology| self.departure.may_join(topology, shared));
        let progress = self.departure.progress(&shared.view.routing(), &self.volume, &self.missing, awaits_commit);
        LeaveProgress { gone: progress.gone && !self.has_uninformed_peer(shared), ..progress }
    }

    /// Whether a member that sends heartbeats here has not reported the committed topology yet. That member may still
    /// forward commands here. And if a coordinator's commit were lost with its process, the others might lack the
    /// quorum to repeat it.
    fn has_uninformed_peer(&self, shared: &Shared) -> bool {
        let Some(topology) = self.voter.committed() else { return false };
        let Some(own) = shared.config.identity.in_topology(topology) else { return false };
        let mut peers = topology.live().filter(|member| member.id != own.id && topology.are_in_touch(own, member));
        peers.any(|member| self.reachability.heartbeats.committed(member) < topology.ballot)
            && !mutant!("member_exits_before_its_peers_know")
    }

    pub(crate) fn has_departed(&self, shared: &Shared) -> bool {
        self.voter.committed().is_some_and(|topology| self.departure.has_departed(topology, shared))
    }

    /// Requests a restart if this member can no longer rejoin its cluster. It leaves as it does after a signal, so that
    /// its snapshot is final.
    fn restart_if_abandoned(&mut self, cx: &mut CallContext<'_>) {
        let Some(topology) = self.voter.committed().filter(|_| !self.departure.has_begun()) else { return };
        if self.liveness().has_lost_all_voters(topology, cx) {
            let reason = "all voters of the cluster stopped while this node was joining; restarting";
            cx.effects.must_restart = Some(Restart::discarding(reason));
        } else if let Some(reason) = self.why_abandoned(topology, cx) {
            self.departure.abandon();
            self.resign(cx.shared);
            let saves_entries = !mutant!("abandoned_member_saves_nothing");
            cx.effects.must_restart.get_or_insert(Restart { reason, saves_entries });
        }
    }

    /// Returns a line for the log if the cluster has continued without this member, and has stopped since.
    fn why_abandoned(&self, topology: &Topology, cx: &CallContext<'_>) -> Option<String> {
        if let Some(since) = self.departure.rejoining_since() {
            let reason = "the members that declared this node down have stopped; restarting to join the others";
            return self.liveness().waits_in_vain(topology, since, cx).then(|| reason.to_owned());
        }
        // A member without a quorum may learn it from the volumes of restarted nodes (rule S1, restored snapshots).
        self.reachability.without_lease.filter(|since| cx.now() >= *since + ABANDONED_AFTER)?;
        let higher = self.handshakes.remembered(self.voter.accepted()?, cx.now())?;
        let counter = higher.ballot.counter;
        (!cx.shared.config.identity.runs_in(&higher)).then(|| {
            format!("restarted members have saved topology {counter}, which excludes this process; restarting")
        })
    }

    // ---- snapshots

    /// Returns the topology that a snapshot belongs to. A founder that stops before the first commit saves its empty
    /// partitions, or the next start would report them as lost.
    fn topology_to_save(&self) -> Option<&Arc<Topology>> {
        let stops_empty = self.departure.has_said_goodbye() && self.volume.saved == SavedState::default();
        self.voter.committed().or(self.voter.accepted().filter(|topology| stops_empty && topology.is_first()))
    }

    /// Makes the last snapshot final: see [`Volume::retire`].
    pub(crate) fn retire(&mut self, shared: &Shared) -> Vec<ReadyReply> {
        let topology = self.topology_to_save().cloned();
        self.volume.retire(topology.as_ref(), shared)
    }

    /// Returns `None` if no snapshot should be written now: see [`Volume::snapshot_header`].
    pub(crate) fn snapshot_header(&self, loading_partitions: usize, shared: &Shared, clock: Clock) -> Option<Header> {
        self.volume.snapshot_header(self.topology_to_save()?, loading_partitions, shared, clock)
    }

    // ---- time

    pub(crate) fn tick(&mut self, cx: &mut CallContext<'_>) {
        self.handshakes.forget_old_refusals(cx.now());
        self.find_relays(cx);
        self.say_hello(cx);
        self.greet_unreached_peers(cx);
        self.start_cluster(cx);
        self.heartbeat_sender.send_if_due(&self.voter, &self.reachability, cx);
        self.renew_lease(cx.shared);
        self.cluster_merge.note_service(cx);
        self.watch_quorum(cx);
        self.withhold_commands(cx);
        self.watch_handover(cx);
        if self.volume.is_stuck(cx.now()) {
            self.volume_failed("a write timed out after 3 s", cx);
        }
        self.confirm_accepted(cx);
        self.send_requests(cx);
        let (coordinator, mut local) = self.coordinator();
        coordinator.drive_proposal(&mut local, cx);
        self.restart_if_abandoned(cx);
        self.handle_own_messages(cx);
    }
}
