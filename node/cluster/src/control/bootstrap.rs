//! How a node gets its first topology: by joining, or by starting a cluster (rule T4, who may vote; rule V3, a start
//! without all).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mizuya_settings::Environments;
use mizuya_store::{clock::Millis, version::Version};
use mizuya_wire::Reason;

use crate::{
    config::{Config, SILENCE_LIMIT},
    membership::member::{Generation, Member, MemberId, MemberName, MemberState},
    protocol::message::{Hello, Refusal},
    topology::{
        Assignment, Ballot, ClusterId, Copy, Topology,
        next_topology::{Joiner, first_topology},
    },
};

/// How long a hello stays valid, in milliseconds.
const HELLO_FRESH: u64 = 3000;

/// The newest hello of a node.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedHello {
    pub(crate) hello: Hello,
    /// When the hello was received.
    pub(crate) at: Millis,
    /// When this generation was first heard.
    pub(crate) since: Millis,
}

impl ReceivedHello {
    /// Whether the hello is recent enough to show that its sender still runs.
    pub(crate) fn is_fresh(&self, now: Millis) -> bool {
        now.since(self.at) <= HELLO_FRESH
    }
}

/// Converts a hello into a request to join.
pub(crate) fn joiner(hello: &Hello) -> Joiner {
    Joiner {
        generation: hello.generation,
        client_port: hello.client_port,
        peer_port: hello.peer_port,
        zone: hello.zone.clone(),
        machine: hello.machine.clone(),
        is_arbiter: hello.is_arbiter,
        has_volume: hello.has_volume,
        protocols: hello.protocols,
    }
}

/// Returns why the sender of `other` is incompatible with this node, whose hello is `own`.
pub(crate) fn mismatch(own: &Hello, other: &Hello) -> Option<Refusal> {
    let differs = |code: Reason, what: &str, theirs: &str, ours: &str| {
        Some(Refusal {
            code: code.to_string(),
            message: format!(
                "{} has {what} {theirs}, {} has {ours}: this setting must match on all members; correct it and restart \
                 that node",
                other.name, own.name
            ),
        })
    };
    let are_members = own.topology.is_some() && other.topology.is_some();
    let common = own.protocols.intersection(other.protocols);
    if !are_members && mutant!("only_one_release_in_a_cluster", common.is_empty(), own.protocols != other.protocols) {
        let message = format!(
            "{} supports peer protocols {}, but {} supports {}: upgrade one release at a time",
            other.name, other.protocols, own.name, own.protocols
        );
        return Some(Refusal { code: Reason::ProtocolMismatch.to_string(), message });
    }
    if own.cluster_name != other.cluster_name {
        return differs(Reason::ClusterNameMismatch, "cluster_name", &other.cluster_name, &own.cluster_name);
    }
    if !Environments::can_mix(&own.environment, &other.environment) && !mutant!("environments_are_mixed") {
        return differs(Reason::EnvironmentMismatch, "environment", &other.environment, &own.environment);
    }
    if own.default_map != other.default_map {
        return differs(Reason::DefaultMapMismatch, "dmap_name", &other.default_map, &own.default_map);
    }
    if own.peer_port != other.peer_port || own.client_port != other.client_port {
        let ports = |hello: &Hello| format!("{} and {}", hello.client_port, hello.peer_port);
        return differs(Reason::PortMismatch, "client and gossip port", &ports(other), &ports(own));
    }
    if own.partitions != other.partitions {
        return differs(
            Reason::PartitionsMismatch,
            "partitions",
            &other.partitions.to_string(),
            &own.partitions.to_string(),
        );
    }
    if own.topology.is_none() && other.topology.is_none() && own.factor != other.factor {
        return differs(Reason::FactorMismatch, "replica_count", &other.factor.to_string(), &own.factor.to_string());
    }
    None
}

/// An ID that no member has, so that no snapshot counts as the final one of a last holder.
const UNKNOWN_HOLDER: MemberId = MemberId(0);

/// The inputs of the decision to start a cluster.
#[derive(Debug)]
pub(crate) struct Bootstrap<'a> {
    pub(crate) own: Hello,
    pub(crate) config: &'a Config,
    /// Names of the configured peers, excluding this node.
    pub(crate) peers: Vec<MemberName>,
    pub(crate) hellos: &'a BTreeMap<MemberName, ReceivedHello>,
    /// Whether a configured peer runs, but is incompatible with this node.
    pub(crate) is_refused: bool,
    /// When this node started.
    pub(crate) started: Millis,
    /// Replaces `bootstrap_timeout` if only the silent peers can show that a final snapshot is current.
    pub(crate) restore_timeout: Duration,
    pub(crate) now: Millis,
}

impl Bootstrap<'_> {
    /// Returns a node's recent hello. A node that is loading, or leaving before it has joined, counts as missing.
    fn fresh(&self, name: &MemberName) -> Option<&Hello> {
        let hello = &self.hellos.get(name).filter(|received| received.is_fresh(self.now))?.hello;
        let is_leaving = !hello.joining && hello.topology.is_none();
        (!is_leaving || mutant!("leaving_node_is_a_founder")).then_some(hello)
    }

    /// Returns the founding members if this node must start the cluster: all configured peers, or the present ones
    /// after the timeout (rule V3, a start without all).
    pub(crate) fn founders(&self) -> Option<Vec<&Hello>> {
        let everyone: Vec<&Hello> = self.hellos.keys().filter_map(|name| self.fresh(name)).collect();
        let is_first = everyone.iter().all(|hello| self.own.name < hello.name);
        if !is_first || everyone.iter().any(|hello| hello.topology.is_some()) {
            return None;
        }
        let missing = self.missing();
        let founders: Vec<&Hello> = std::iter::once(&self.own).chain(everyone).collect();
        let timeout = self.config.bootstrap_timeout.max(self.wait_for_holders(&founders));
        let is_silent = |name: &&MemberName| {
            let last = self.hellos.get(*name).map_or(self.started, |received| received.at.max(self.started));
            last + timeout <= self.now
        };
        let may_start = missing.is_empty() || (missing.iter().all(is_silent) && self.suffice());
        (may_start && founders.iter().any(|hello| !hello.is_arbiter)).then_some(founders)
    }

    /// Returns how long to wait for missing nodes that may have keys (rule U3, last holders).
    fn wait_for_holders(&self, founders: &[&Hello]) -> Duration {
        let remembers = self.own.saved.topology.as_ref().is_some_and(|topology| topology.members.len() > 1);
        // Before a scale-up, the first node may have been the whole cluster.
        let lacks_first = self.config.elders.first().is_some_and(|first| self.missing().contains(&first))
            && !mutant!("added_nodes_do_not_wait_for_the_first");
        let silent = if remembers || lacks_first { SILENCE_LIMIT } else { Duration::ZERO };
        let is_in_doubt = self.remembered(founders).is_some_and(|former| may_be_outdated(&former, founders));
        if is_in_doubt { silent.max(self.restore_timeout) } else { silent }
    }

    /// Whether the missing nodes may still be serving, as the cluster from before a scale-up.
    pub(crate) fn lacks_former_members(&self) -> bool {
        let missing = self.missing().into_iter().filter(|name| self.config.former_members.contains(name)).count();
        missing > 0 && missing * 2 >= self.config.former_members.len()
    }

    /// Whether the present nodes may start without the missing ones: they must be a quorum, and more than half of the
    /// configured names, and not only the nodes that a scale-up has added. With a quorum of 1, any node may start,
    /// except during a scale-up, or beside a peer that refuses it: that peer would serve a second cluster.
    pub(crate) fn suffice(&self) -> bool {
        if self.lacks_former_members() && !mutant!("scale_up_needs_no_former_majority") {
            return false;
        }
        let missing = self.missing();
        let configured = self.peers.len() + 1;
        let present = configured - missing.len();
        let quorum = self.config.live.member_quorum.resolve(configured as u32) as usize;
        let has_elder = self.config.elders.is_empty()
            || self.config.elders.iter().any(|name| !missing.contains(&name))
            || mutant!("added_nodes_start_a_cluster");
        let may_start_alone = quorum == 1 && (!self.is_refused || mutant!("refused_node_starts_a_cluster"));
        may_start_alone || (present >= quorum && present * 2 > configured && has_elder)
    }

    /// The configured peers that have not answered yet.
    pub(crate) fn missing(&self) -> Vec<&MemberName> {
        self.peers.iter().filter(|peer| self.fresh(peer).is_none()).collect()
    }

    /// Returns the highest topology on any founder's volume. The new cluster continues from it.
    pub(crate) fn remembered(&self, founders: &[&Hello]) -> Option<Arc<Topology>> {
        let topologies = founders.iter().filter_map(|hello| hello.saved.topology.as_ref());
        let highest = topologies.max_by_key(|topology| topology.recency())?;
        // The founders of a first topology that was never committed have nothing to lose.
        let mut saved = founders.iter().flat_map(|hello| &hello.saved.snapshot.partitions).peekable();
        let is_unused = saved.peek().is_some() && saved.all(|kept| kept.last == Version::default());
        let never_ran = highest.is_first() && self.missing().is_empty() && is_unused;
        (!never_ran).then(|| highest.clone())
    }

    /// Builds the entry of a configured peer that has not appeared yet. It counts toward the cluster's size (rules V1
    /// and V3, how a cluster comes back).
    fn absent(&self, id: MemberId, name: &MemberName) -> Member {
        let unknown = Joiner {
            generation: Generation(0),
            zone: String::new(),
            machine: String::new(),
            is_arbiter: false,
            has_volume: false,
            ..joiner(&self.own)
        };
        unknown.member(id, name, MemberState::Down)
    }

    /// Builds the first topology. With `former` it continues that cluster: the members are new, and the partitions
    /// still name their last in-sync copies (rule S1, restored snapshots). `wall` is Unix time in seconds.
    pub(crate) fn topology(&self, founders: &[&Hello], former: Option<&Topology>, random: u64, wall: u64) -> Topology {
        let first = former.map_or(1, |former| former.next_member);
        let member = |(number, hello): (usize, &&Hello)| {
            let id = MemberId(number as u32 + first);
            Member { has_vote: true, ..joiner(hello).member(id, &hello.name, MemberState::Active) }
        };
        let mut members: Vec<Member> = founders.iter().enumerate().map(member).collect();
        for name in mutant!("absent_nodes_are_not_counted", self.missing(), Vec::new()) {
            members.push(self.absent(MemberId(members.len() as u32 + first), name));
        }
        let counter = former.map_or(wall, |former| wall.max(former.ballot.counter + 1));
        let mut topology = Topology {
            cluster: ClusterId::new(random, self.own.generation.0),
            ballot: Ballot { counter, proposer: self.own.generation.0 },
            hash_seed: self.config.hash_seed,
            live: self.config.live,
            quorum: 1,
            next_member: members.len() as u32 + first,
            members,
            partitions: vec![Assignment::default(); usize::from(self.own.partitions)],
            closed: false,
            queued_builds: 0,
        };
        let Some(former) = former else { return first_topology(topology, self.config.max_voters) };
        topology.cluster = former.cluster.restarted(self.own.generation.0);
        topology.hash_seed = former.hash_seed;
        for member in topology
            .members
            .iter_mut()
            .filter(|member| member.state.is_live() || !mutant!("bootstrap_forgets_absent_holders"))
        {
            member.past = former.named(&member.name).map_or_default(Member::legacy);
        }
        if former.live.generation > topology.live.generation {
            topology.live = former.live;
        }
        topology.elect(self.config.max_voters);
        let ended = |assignment: &Assignment| Assignment { former_primary: None, ..assignment.clone() };
        topology.partitions = former.partitions.iter().map(ended).collect();
        if may_be_outdated(former, founders) {
            for assignment in topology.partitions.iter_mut().filter(|each| !each.copies.is_empty()) {
                assignment.copies = vec![Copy { member: UNKNOWN_HOLDER, ..assignment.copies[0] }];
                assignment.closed_at = None;
            }
        }
        topology
    }
}

/// Whether a quorum of the voters of `former` may have continued without the founders (rule V7, outdated members). A
/// voter is ruled out by the topology on its volume.
fn may_be_outdated(former: &Topology, founders: &[&Hello]) -> bool {
    let remembers =
        |voter: &Member| founders.iter().any(|hello| hello.name == voter.name && hello.saved.topology.is_some());
    let unknown = former.voters().filter(|voter| !remembers(voter)).count();
    former.needs_majority() && unknown >= former.quorum as usize && !mutant!("founders_are_never_outdated")
}

/// If the hello proves that the topology's generation of its sender has exited, returns that member and the new
/// generation.
pub(crate) fn replaces(topology: &Topology, hello: &Hello) -> Option<(MemberId, Generation)> {
    let member = topology.named(&hello.name)?;
    (hello.joining && hello.topology.is_none() && member.generation != hello.generation)
        .then_some((member.id, hello.generation))
}
