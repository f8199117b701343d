//! A node's reports about itself and its cluster: readiness, and the admin service's status and topology.

use std::{collections::BTreeMap, time::Duration};

use mizuya_settings::ReadFrom;
use mizuya_store::clock::{Clock, Millis};
use mizuya_wire::admin;

use super::problems;
use crate::{
    call::Shared,
    control::Control,
    membership::member::{Intent, Member, MemberName, MemberState},
    protocol::message::MemberReport,
    topology::{Assignment, LiveSettings, Topology, next_topology::drained},
};

/// How long a member without a lease stays ready, in milliseconds (rule O10, readiness).
const READY_WITHOUT_LEASE: u64 = 10_000;
/// How long after its start a node may still be connecting to the others.
const NEW_FOR: Duration = Duration::from_secs(10);

/// A member's pending work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Accounted bytes of the member's entries.
    pub bytes: u64,
    /// Commands without a reply: forwarded, queued, or waiting for copies.
    pub requests: usize,
    /// Changes that are kept for copies that have not confirmed them.
    pub changes: usize,
}

/// Checks whether clients should be sent here. The error says why not (rule O10, readiness).
pub(crate) fn ready(shared: &Shared, control: &Control, clock: Clock) -> Result<(), String> {
    if control.departure.has_begun() {
        return Err("the node is leaving the cluster".to_owned());
    }
    let routing = shared.view.routing();
    let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else {
        return Err(why_not_a_member(shared, control, clock));
    };
    if topology.member(me).is_none_or(|member| member.state == MemberState::Joining) {
        return Err("the node is joining the cluster".to_owned());
    }
    let without_lease = control.reachability.without_lease.map_or(0, |since| clock.now.since(since));
    if without_lease > READY_WITHOUT_LEASE || control.reachability.is_cut_off(topology, clock.now) {
        return Err(format!("no quorum: {} must be reachable", problems::needed(topology)));
    }
    // A primary that was recently heard from should have a stream; a silent one is left to the failure detector. But a
    // new non-voting member can't expect to hear from every member.
    let is_new = clock.now < control.started + NEW_FOR;
    // A new node's streams usually open soon, and a relay is slow.
    let has_relay = |owner: &Member| !is_new && shared.outboxes.relays.lock().relay_to(&owner.name).is_some();
    let seems_up = |owner: &Member| {
        let reachability = &control.reachability;
        reachability.reaches(owner, clock.now) || (is_new && reachability.is_up(topology, owner, clock.now))
    };
    let has_no_stream = |owner: &&Member| {
        owner.id != me && owner.state.is_live() && !shared.outboxes.outbox(&owner.name).is_open() && !has_relay(owner)
    };
    let mut primaries = topology.partitions.iter().filter_map(Assignment::primary).filter_map(|id| topology.member(id));
    match primaries.find(has_no_stream) {
        Some(owner) if without_lease == 0 && seems_up(owner) => {
            Err(format!("the node is not yet connected to {}, which is the primary of some partitions", owner.name))
        }
        _ => Ok(()),
    }
}

fn why_not_a_member(shared: &Shared, control: &Control, clock: Clock) -> String {
    if control.volume.is_loading {
        return "the node is loading its snapshot".to_owned();
    }
    if control.departure.is_rejoining() {
        return "the node was declared down, and is waiting to rejoin the cluster".to_owned();
    }
    if let Some(refusal) = control.handshakes.latest_refusal() {
        return format!("the node was refused: {}", refusal.message);
    }
    let bootstrap = control.bootstrap(&shared.config, clock.now);
    let missing: Vec<&str> = bootstrap.missing().into_iter().map(MemberName::as_str).collect();
    if missing.is_empty() {
        return "the node is waiting to be admitted to the cluster".to_owned();
    }
    let waits = format!("the node is not a member yet and is waiting for a response from {}", missing.join(", "));
    if bootstrap.suffice() {
        let seconds = shared.config.bootstrap_timeout.as_secs();
        format!("{waits}; after a timeout of {seconds} s or more, a new cluster starts without the missing nodes")
    } else if bootstrap.lacks_former_members() {
        let size = shared.config.former_members.len();
        format!("{waits}; the cluster is being scaled up from {size}, and more than half of those nodes are needed")
    } else {
        format!(
            "{waits}; more than half of the configured nodes are needed to start a cluster, \
             including one of the first three"
        )
    }
}

/// The open client connections of this member, and of the active members that it reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientConnections {
    pub own: MemberConnections,
    pub others: Vec<MemberConnections>,
}

/// A member's open client connections, and where the member runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberConnections {
    pub name: String,
    /// Empty if unknown.
    pub zone: String,
    /// Empty if unknown.
    pub machine: String,
    pub count: u64,
    /// When this member first heard from the member's current generation. 0 for this member itself.
    pub since: Millis,
}

pub(crate) fn client_connections(shared: &Shared, control: &Control, now: Millis) -> ClientConnections {
    let routing = shared.view.routing();
    let members = routing.topology.iter().flat_map(|topology| topology.data_members());
    let serves = |member: &&Member| member.state == MemberState::Active && member.name != shared.config.identity.name;
    let reached = members.filter(serves).filter(|member| control.reachability.reaches(member, now));
    let of_other = |member: &Member| {
        let contact = control.reachability.heartbeats.get(&member.name)?;
        Some(MemberConnections {
            name: member.name.to_string(),
            zone: member.zone.clone(),
            machine: member.machine.clone(),
            count: contact.report.totals.connections,
            since: contact.since,
        })
    };
    let identity = &shared.config.identity;
    let own = MemberConnections {
        name: identity.name.to_string(),
        zone: identity.zone.clone(),
        machine: identity.machine.clone(),
        count: shared.counters.usage.lock().connections,
        since: Millis::default(),
    };
    ClientConnections { own, others: reached.filter_map(of_other).collect() }
}

/// The admin service's view of this node and its cluster.
pub(crate) fn status(own: &MemberReport, shared: &Shared, control: &Control, clock: Clock) -> admin::StatusReply {
    let config = &shared.config;
    let ready = ready(shared, control, clock);
    let mut reply = admin::StatusReply {
        program_version: env!("CARGO_PKG_VERSION").to_owned(),
        member: config.identity.name.to_string(),
        ready: ready.is_ok(),
        not_ready_because: ready.err().unwrap_or_default(),
        state: admin::MemberState::Joining.into(),
        settings: Some(live_settings(&config.live)),
        totals: Some(own.totals),
        problems: problems::of_this_member(shared, control, clock.now),
        partitions: u32::from(config.partitions),
        generation: config.identity.generation.0,
        environment: config.identity.environment.clone(),
        default_map: config.identity.default_map.clone(),
        compression: shared.partitions.protection.compression_report(),
        ..admin::StatusReply::default()
    };
    let routing = shared.view.routing();
    if let Some(topology) = &routing.topology {
        ClusterView { shared, control, topology, own, clock }.add_to(&mut reply);
        let members = reports_of_all(own, shared, control).unwrap_or_default();
        if members.iter().any(|report| report.totals.keys > 0) {
            let matched: Vec<_> = members.iter().map(|report| report.matched_rules).collect();
            reply.unmatched_prefixes = shared.partitions.protection.quotas().unmatched_prefixes(&matched);
        }
    }
    reply
}

/// Returns the reports of all members, from their last heartbeats. `None` until every member's current generation has
/// been heard from.
pub(crate) fn reports_of_all(own: &MemberReport, shared: &Shared, control: &Control) -> Option<Vec<MemberReport>> {
    let report = |member: &Member| {
        let heard = control.reachability.heartbeats.of(member).map(|contact| contact.report);
        if member.name == shared.config.identity.name { Some(*own) } else { heard }
    };
    shared.view.routing().topology.as_ref()?.data_members().map(report).collect()
}

/// The part of a status that needs a topology.
struct ClusterView<'a> {
    shared: &'a Shared,
    control: &'a Control,
    topology: &'a Topology,
    own: &'a MemberReport,
    clock: Clock,
}

impl ClusterView<'_> {
    fn add_to(&self, reply: &mut admin::StatusReply) {
        let topology = self.topology;
        let count =
            |is: &dyn Fn(&Assignment) -> bool| topology.partitions.iter().filter(|each| is(each)).count() as u32;
        let coordinator = self.control.reachability.coordinator(topology, self.clock.now);
        reply.cluster_id = format!("{:016x}", topology.cluster.0 >> 64);
        reply.epoch = topology.ballot.counter;
        reply.peer_protocol = topology.protocols().newest;
        reply.coordinator = coordinator.map_or_default(ToString::to_string);
        reply.member_quorum = topology.quorum;
        reply.settings = Some(live_settings(&topology.live));
        reply.members = topology.data_members().map(|member| self.summary(member)).collect();
        reply.arbiters = topology.members.iter().filter(|it| it.is_arbiter).map(|it| self.summary(it)).collect();
        reply.copy_sets = copy_sets(topology);
        reply.voters_reachable = self.topology.voters().filter(|voter| self.is_reachable(voter)).count() as u32;
        reply.partitions_under_replicated = count(&|each| topology.is_under_replicated(each));
        reply.partitions_unavailable = count(&|each| !self.is_served(each));
        reply.partitions_moving = count(&|each| each.copies.iter().any(|copy| !copy.in_sync()));
        let last_heard = |name: &MemberName| {
            let contact = self.control.reachability.heartbeats.get(name);
            contact.map_or(self.control.started, |contact| contact.heard.max(self.control.started))
        };
        reply.problems.extend(problems::lost_members(topology, last_heard, self.clock.now));
        let Control { inventory, missing, reachability, .. } = self.control;
        let memory = inventory.memory_map(topology, &reachability.heartbeats, self.shared);
        reply.problems.extend(problems::no_replica_reads(topology));
        reply.problems.extend(problems::awaited_holders(topology, missing));
        reply.problems.extend(problems::copies_without_memory(topology, &memory, missing));
        reply.problems.extend(problems::drain_without_memory(topology, &memory));
        reply.partitions_lacking_memory = count(&|each| each.lacks_memory && topology.is_under_replicated(each));
        reply.transfer = inventory.transfer(topology, &memory, self.clock.now);
        if let Some(me) = topology.named(&self.shared.config.identity.name) {
            reply.state = wire_state(me.state).into();
        }
    }

    /// Whether the partition's primary is reachable, and so presumably has a lease. This member checks its own lease
    /// directly.
    fn is_served(&self, partition: &Assignment) -> bool {
        partition.primary().and_then(|id| self.topology.member(id)).is_some_and(|primary| {
            let is_own = primary.name == self.shared.config.identity.name;
            self.is_reachable(primary) && !(is_own && self.control.reachability.without_lease.is_some())
        })
    }

    fn is_reachable(&self, member: &Member) -> bool {
        member.state.is_live() && self.control.reachability.is_up(self.topology, member, self.clock.now)
    }

    fn summary(&self, member: &Member) -> admin::MemberSummary {
        let holdings = self.topology.holdings(member.id);
        let is_own = member.name == self.shared.config.identity.name;
        let contact = self.control.reachability.heartbeats.of(member);
        let report = if is_own { Some(*self.own) } else { contact.map(|contact| contact.report) };
        let epoch =
            if is_own { self.topology.ballot.counter } else { contact.map_or(0, |known| known.committed.counter) };
        let departs = member.state == MemberState::Leaving(Intent::Depart);
        let leaving = match member.state {
            MemberState::Leaving(Intent::Restart) => admin::Intent::Restart,
            MemberState::Leaving(Intent::Depart) => admin::Intent::Depart,
            _ => admin::Intent::Unspecified,
        };
        // A snapshot on the volume of a member that departs must be erased first (rule S2, writes to the volume).
        let erased = !report.is_some_and(|report| report.stored && departs);
        admin::MemberSummary {
            name: member.name.to_string(),
            state: wire_state(member.state).into(),
            leaving: leaving.into(),
            reachable: self.is_reachable(member),
            primaries: holdings.primaries,
            replicas: holdings.replicas,
            replicas_syncing: holdings.syncing,
            totals: Some(report.unwrap_or_default().totals),
            generation: member.generation.0,
            epoch,
            drained: drained(self.topology, member.id) && erased,
            zone: member.zone.clone(),
            has_vote: member.has_vote,
        }
    }
}

/// Returns each partition's owners for the admin service.
pub(crate) fn owners(topology: &Topology) -> admin::TopologyReply {
    let index = |id| topology.data_members().position(|member| member.id == id).unwrap_or_default() as u32;
    let is_known = |id| topology.member(id).is_some();
    let partitions = topology.partitions.iter().enumerate().map(|(number, assignment)| {
        let syncing = assignment.copies.iter().filter(|copy| !copy.in_sync() && is_known(copy.member));
        admin::PartitionOwners {
            partition: number as u32,
            in_sync: assignment.in_sync().filter(|id| is_known(*id)).map(index).collect(),
            syncing: syncing.map(|copy| index(copy.member)).collect(),
        }
    });
    admin::TopologyReply {
        epoch: topology.ballot.counter,
        members: topology.data_members().map(|member| member.name.to_string()).collect(),
        partitions: partitions.collect(),
    }
}

fn copy_sets(topology: &Topology) -> Vec<admin::CopySet> {
    let mut sets: BTreeMap<Vec<u32>, u32> = BTreeMap::new();
    for mut partition in owners(topology).partitions {
        partition.in_sync.sort_unstable();
        *sets.entry(partition.in_sync).or_default() += 1;
    }
    sets.into_iter().map(|(members, partitions)| admin::CopySet { members, partitions }).collect()
}

fn wire_state(state: MemberState) -> admin::MemberState {
    match state {
        MemberState::Joining => admin::MemberState::Joining,
        MemberState::Active => admin::MemberState::Active,
        MemberState::Cordoned => admin::MemberState::Cordoned,
        MemberState::Leaving(_) => admin::MemberState::Leaving,
        MemberState::Away => admin::MemberState::Away,
        MemberState::Down => admin::MemberState::Down,
    }
}

fn live_settings(live: &LiveSettings) -> admin::LiveSettings {
    admin::LiveSettings {
        generation: live.generation,
        factor: live.factor,
        read_quorum: live.read_quorum,
        write_quorum: live.write_quorum,
        member_count_quorum: live.member_quorum.to_wire(),
        reads_from_nearest: live.read_from == ReadFrom::Nearest,
    }
}
