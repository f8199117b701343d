//! The control plane of one member: membership, the coordinator, and agreement on the topology.
//!
//! [`Control`] owns all state and handles all messages that are not about data. In the order of a cluster's life:
//!
//! | file | what happens |
//! |---|---|
//! | [`handshakes`] | nodes exchange hellos; nodes with incompatible settings are refused |
//! | [`bootstrap`] | a node without a topology decides whether to start a cluster |
//! | [`coordinator`] | the coordinator starts a cluster, plans the next topology and proposes it |
//! | [`voting`] | members promise, accept, and hand over the primaries that the proposal moves |
//! | [`committed`] | a topology that a quorum accepted takes effect here |
//! | [`reachability`] | heartbeats and the failure detector show who is down |
//! | [`absent`] | the survivors of a lost quorum decide whether they may continue |
//! | [`cluster_merge`] | two clusters of the same name merge |
//! | [`heartbeats`] | members confirm each other's leases |
//! | [`change_requests`] | members ask the coordinator for changes |
//! | [`persistence`] | topologies and snapshots on this member's volume |
//! | [`departure`] | this member leaves |

pub(crate) mod absent;
pub(crate) mod bootstrap;
pub(crate) mod change_requests;
pub(crate) mod cluster_merge;
mod committed;
mod coordinator;
pub(crate) mod departure;
pub(crate) mod handshake;
mod heartbeats;
mod persistence;
pub(crate) mod reachability;
pub(crate) mod recovery;
#[cfg(test)]
mod tests;
pub(crate) mod volume;
mod voting;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use mizuya_store::clock::Millis;
use mizuya_wire::settings::Timing;

use self::{
    absent::Absences,
    bootstrap::mismatch,
    change_requests::{OwnRequests, ReceivedRequests},
    cluster_merge::ClusterMerge,
    coordinator::Coordinator,
    departure::Departure,
    handshake::{HELLO_INTERVAL, Handshakes},
    heartbeats::{Heartbeat, sent_at, stamp},
    reachability::{Reachability, Verdict},
    volume::Volume,
    voting::PendingAccept,
};
use crate::{
    call::{CallContext, Shared},
    config::Config,
    effects::Level,
    membership::member::{Generation, Member, MemberName},
    message::{Hello, Message, Refusal, TopologyChange},
    replica::CopyReports,
    topology::{Epoch, Topology, proposer::HandedOver, voter::Voter},
};

pub(crate) struct Control {
    /// When this generation started.
    pub(crate) started: Millis,
    pub(crate) handshakes: Handshakes,
    pub(crate) reachability: Reachability,
    pub(crate) absences: Absences,
    pub(crate) cluster_merge: ClusterMerge,
    pub(crate) voter: Voter,
    /// An accepted topology that has not been acknowledged to the coordinator yet.
    pending_accept: Option<PendingAccept>,
    coordinator: Coordinator,
    /// The versions from which the committed topology's new primaries start.
    handed_over: HandedOver,
    own_requests: OwnRequests,
    received_requests: ReceivedRequests,
    pub(crate) departure: Departure,
    pub(crate) volume: Volume,
    /// This member's messages to itself, by which it votes on its own proposals.
    loopback: VecDeque<Message>,
    next_heartbeat: Millis,
    /// When the next heartbeat goes to all members, even in a large cluster, to deliver this member's report.
    next_report: Millis,
}

/// Maximum age of the reports that non-voters have of each other.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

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
            handshakes: Handshakes::new(now),
            reachability: Reachability::new(config.identity.name.clone(), config.timing, now),
            absences: Absences::default(),
            cluster_merge: ClusterMerge::default(),
            voter: Voter::default(),
            pending_accept: None,
            coordinator: Coordinator::new(now),
            handed_over: HandedOver::new(),
            own_requests: OwnRequests::new(now),
            received_requests: ReceivedRequests::default(),
            departure: Departure::default(),
            volume: Volume::new(config.restore.is_some()),
            loopback: VecDeque::new(),
            next_heartbeat: now,
            next_report: now,
        }
    }

    // ---- messages

    pub(crate) fn receive(&mut self, from: Sender<'_>, message: Message, cx: &mut CallContext<'_>) {
        self.handle(from, message, cx);
        self.handle_own_messages(cx);
    }

    pub(crate) fn handle_own_messages(&mut self, cx: &mut CallContext<'_>) {
        while let Some(message) = self.loopback.pop_front() {
            let identity = &cx.shared.config.identity;
            self.handle(Sender { name: &identity.name, generation: identity.generation }, message, cx);
        }
    }

    /// Sends a message to a peer, or loops it back to this member.
    fn deliver(&mut self, to: &MemberName, message: Message, cx: &mut CallContext<'_>) {
        if to == cx.own_name() {
            self.loopback.push_back(message);
        } else {
            cx.send(to, message);
        }
    }

    fn handle(&mut self, from: Sender<'_>, message: Message, cx: &mut CallContext<'_>) {
        match message {
            Message::Hello(hello) => self.hello_from(from.name, *hello, cx),
            Message::Welcome(hello) => {
                self.compare_clusters(&hello, cx);
                self.handshakes.accept(from.name, *hello, cx.now());
            }
            Message::Refused(refusal) => self.refused(from.name, &refusal, None, cx),
            Message::Heartbeat { sent, accepted, committed, report, silent } => {
                if !self.handshakes.is_replaced(from.name, from.generation, cx.now()) {
                    let heartbeat = Heartbeat { accepted, committed, report: *report, silent };
                    self.reachability.heartbeats.heartbeat(from.name, from.generation, heartbeat, cx.now());
                }
                self.answer_heartbeat(from, sent, committed, cx);
            }
            Message::HeartbeatAck { .. } if self.handshakes.is_replaced(from.name, from.generation, cx.now()) => {}
            Message::HeartbeatAck { sent, confirms } => {
                if let Some(sent) = sent_at(sent, cx.shared.config.identity.generation) {
                    self.reachability.heartbeats.answer(from.name, from.generation, cx.now(), sent, confirms);
                    self.renew_lease(cx.shared);
                }
            }
            Message::Prepare(epoch) => self.promise(from.name, epoch, cx),
            Message::Promise { asked, promised, accepted } => self.promised(from, asked, promised, accepted, cx),
            Message::Propose(topology) => self.accept(from.name, &topology, cx),
            Message::ProposeChange(difference) => {
                // If the base differs, ignore the diff: the resend has the whole topology.
                if let Some(topology) = self.voter.committed().and_then(|base| difference.apply(base)) {
                    self.accept(from.name, &Arc::new(topology), cx);
                }
            }
            Message::Accepted { epoch, promised, handed_over } => {
                self.accepted(from, epoch, promised, handed_over, cx);
            }
            Message::Committed { topology, handed_over } => self.commit(&topology, handed_over, cx),
            Message::Commit { epoch, handed_over } => {
                match self.voter.accepted().filter(|topology| topology.epoch == epoch).cloned() {
                    Some(topology) => self.commit(&topology, handed_over, cx),
                    None => cx.send(from.name, Message::TopologyWanted),
                }
            }
            Message::TopologyWanted => self.send_topology(from.name, cx),
            Message::Request(change) => self.requested(from.name, change, cx),
            // Data: see `PeersApi::receive`.
            Message::Appends(_)
            | Message::Chunk(_)
            | Message::Digests(_)
            | Message::Usage { .. }
            | Message::Confirms(_)
            | Message::ForwardBatch(_)
            | Message::Replies(_)
            | Message::Forward(_)
            | Message::Forwarded { .. }
            | Message::Fetch { .. }
            | Message::NearCacheInvalidation { .. }
            | Message::Interests(_)
            | Message::Events(_) => {}
        }
    }

    // ---- handshakes

    pub(crate) fn hello(&self, config: &Config, now: Millis) -> Hello {
        let identity = &config.identity;
        let topology = self.voter.committed();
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
            topology: topology.map(|topology| (topology.cluster, topology.epoch)),
            joining: topology.is_none() && !self.departure.has_begun(),
            protocols: topology.map_or(identity.protocols, |topology| topology.protocols()),
            saved: self.volume.saved_state(topology.is_some()),
            cluster_age: self.cluster_merge.age(now),
            served_lately: self.cluster_merge.served_lately(now),
        }
    }

    /// Sends a hello on a newly opened stream.
    pub(crate) fn greet(&mut self, peer: &MemberName, cx: &mut CallContext<'_>) {
        self.handshakes.hurry(cx.now());
        cx.send(peer, Message::Hello(Box::new(self.hello(&cx.shared.config, cx.now()))));
    }

    /// Until this node is a member, asks every reachable peer to admit it.
    fn say_hello(&mut self, cx: &mut CallContext<'_>) {
        let member_or_leaving = self.voter.committed().is_some() || self.departure.has_begun();
        if member_or_leaving || !self.handshakes.is_due(cx.now(), HELLO_INTERVAL) {
            return;
        }
        let hello = self.hello(&cx.shared.config, cx.now());
        for peer in cx.shared.outboxes.names() {
            cx.send(&peer, Message::Hello(Box::new(hello.clone())));
        }
    }

    fn hello_from(&mut self, from: &MemberName, hello: Hello, cx: &mut CallContext<'_>) {
        let own = self.hello(&cx.shared.config, cx.now());
        if let Some(refusal) = mismatch(&own, &hello) {
            self.refused(from, &refusal, Some(hello.peer_port), cx);
            return cx.send(from, Message::Refused(refusal));
        }
        self.compare_clusters(&hello, cx);
        self.handshakes.accept(from, hello, cx.now());
        cx.send(from, Message::Welcome(Box::new(own)));
    }

    fn refused(&mut self, by: &MemberName, refusal: &Refusal, peer_port: Option<u16>, cx: &mut CallContext<'_>) {
        if self.handshakes.refuse(by, refusal, peer_port, cx.now()) {
            cx.log(Level::Error, format!("{}: {}", refusal.code, refusal.message));
        }
    }

    // ---- heartbeats and the lease

    fn send_heartbeats(&mut self, cx: &mut CallContext<'_>) {
        if cx.now() < self.next_heartbeat {
            return;
        }
        let Some(topology) = self.voter.committed() else { return };
        let Timing { heartbeat, lease, .. } = cx.shared.config.timing;
        // Send less often in a large cluster, whose voters answer many members.
        self.next_heartbeat = cx.now() + if topology.all_vote() { heartbeat } else { lease / 4 };
        let accepted = self.voter.accepted_epoch();
        let report = Box::new(cx.shared.heartbeat_report());
        let sent = stamp(cx.now(), cx.shared.config.identity.generation);
        let own_name = cx.own_name();
        // A member that hears only the voters can't tell whether the others are silent.
        let hears_all = topology.hears_all(own_name);
        let silent = if hears_all { self.reachability.silent(topology, cx.now()) } else { Vec::new() };
        // If no voter is reachable, the non-voters must find each other (rule T11, five voters).
        let is_alone = self.reachability.coordinator(topology, cx.now()).is_none();
        let to_all = topology.all_vote() || is_alone || cx.now() >= self.next_report;
        if to_all {
            self.next_report = cx.now() + REPORT_INTERVAL;
        }
        // A member without a topology sends no heartbeats, so it must be contacted to learn that it lacks one.
        let lacks_topology = |member: &Member| self.reachability.heartbeats.committed(member) == Epoch::default();
        let is_recipient = |member: &&Member| to_all || member.has_vote || (hears_all && lacks_topology(member));
        for member in topology.members.iter().filter(|member| member.name != *own_name).filter(is_recipient) {
            let committed = topology.epoch;
            let report = report.clone();
            let silent = silent.clone();
            cx.send(&member.name, Message::Heartbeat { sent, accepted, committed, report, silent });
        }
    }

    /// Answers a heartbeat. Confirms the sender's lease, unless the highest accepted topology excludes the sender
    /// (rule W7, leases).
    fn answer_heartbeat(&mut self, from: Sender<'_>, sent: u64, theirs: Epoch, cx: &mut CallContext<'_>) {
        let runs = |topology: &&Arc<Topology>| {
            topology.with_generation(from.name, from.generation).is_some_and(|member| member.state.is_live())
        };
        let accepted = self.voter.accepted().filter(runs);
        let confirms = accepted.is_some_and(|topology| self.reachability.hears_enough(topology, cx.now()));
        if confirms {
            self.reachability.heartbeats.grant(from.name, from.generation, cx.now());
        }
        if self.voter.accepted().is_none_or(|topology| topology.hears_all(cx.own_name())) {
            cx.send(from.name, Message::HeartbeatAck { sent, confirms });
        }
        let ours = self.voter.committed().map(|topology| topology.epoch).unwrap_or_default();
        if ours > theirs {
            self.send_topology(from.name, cx);
        } else if theirs > ours {
            cx.send(from.name, Message::TopologyWanted);
        }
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
        let resigned = self.departure.said_goodbye || self.voter.accepted().is_some_and(|topology| !runs_in(topology));
        let may_answer = !resigned || mutant!("removed_member_still_answers");
        let topology = self.voter.committed().filter(|topology| may_answer && runs_in(topology));
        let heartbeats = &self.reachability.heartbeats;
        shared.view.set_lease(
            topology.and_then(|topology| heartbeats.lease_until(topology, &config.identity.name, config.timing.lease)),
        );
    }

    /// Ends this member's lease, and waits until no command is executing any more.
    fn resign(&self, shared: &Shared) {
        self.renew_lease(shared);
        for replica in shared.partitions.iter() {
            drop(replica.lock());
        }
    }

    fn watch_quorum(&mut self, cx: &CallContext<'_>) {
        let Some(topology) = self.voter.committed() else { return };
        let reachability = &mut self.reachability;
        let has_lease = cx.shared.view.has_lease(cx.now());
        reachability.without_lease = if has_lease { None } else { reachability.without_lease.or(Some(cx.now())) };
        reachability.listen(topology, cx.now());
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

    pub(crate) fn request(&mut self, change: TopologyChange, now: Millis) {
        self.own_requests.add(change, now);
    }

    pub(crate) fn report_copies(&mut self, reports: Vec<CopyReports>) {
        self.own_requests.report(reports);
    }

    fn send_requests(&mut self, cx: &mut CallContext<'_>) {
        let Some(topology) = self.voter.committed().cloned() else { return };
        if !self.own_requests.is_due(&topology, cx.now()) {
            return;
        }
        let coordinator = self.reachability.coordinator(&topology, cx.now());
        let requests = self.own_requests.take();
        let open = |name: &MemberName| name == cx.own_name() || cx.shared.outboxes.outbox(name).is_open();
        let to: Vec<&MemberName> = match coordinator.filter(|name| open(name)) {
            Some(coordinator) => vec![coordinator],
            // Without a reachable coordinator, send to all peers: one of them relays the request or stands in.
            None => topology.live().map(|member| &member.name).filter(|name| open(name)).collect(),
        };
        for (name, change) in to.iter().flat_map(|name| requests.iter().map(move |change| (name, change))) {
            self.deliver(name, Message::Request(change.clone()), cx);
        }
    }

    /// Handles a change request. With asymmetric reachability, members may disagree about the coordinator, so a
    /// non-coordinator relays the request. It relays only to a member that joined earlier, which prevents loops.
    fn requested(&mut self, from: &MemberName, change: TopologyChange, cx: &mut CallContext<'_>) {
        let Some(topology) = self.voter.committed() else { return };
        let place = |name: &MemberName| topology.members.iter().position(|member| member.name == *name);
        if let Some(coordinator) = self.reachability.coordinator(topology, cx.now())
            && coordinator != from
            && (place(coordinator) < place(cx.own_name()) || !topology.has_vote(cx.own_name()))
        {
            cx.send(coordinator, Message::Request(change.clone()));
        }
        self.received_requests.add(change, topology, cx.now());
    }

    // ---- time

    pub(crate) fn tick(&mut self, cx: &mut CallContext<'_>) {
        self.handshakes.forget_old_refusals(cx.now());
        self.say_hello(cx);
        self.greet_strangers(cx);
        self.start_cluster(cx);
        self.send_heartbeats(cx);
        self.renew_lease(cx.shared);
        self.note_service(cx);
        self.watch_quorum(cx);
        self.watch_absences(cx.now());
        if self.volume.is_stuck(cx.now()) {
            self.volume_failed("a write timed out after 3 s", cx);
        }
        self.confirm_accepted(cx);
        self.send_requests(cx);
        self.drive_proposal(cx);
        self.restart_if_abandoned(cx);
        self.handle_own_messages(cx);
    }
}
