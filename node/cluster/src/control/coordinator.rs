//! The coordinator: starts a cluster, plans the next topology, and commits it (rules T1 to T5, the topology).
//!
//! Every member compares its observations with the committed topology. The reachable voter that joined first acts on
//! them, in a round of Paxos:
//!
//! 1. It collects promises for a new ballot. They reveal the highest topology that any voter has accepted.
//! 2. It plans the successor of that topology ([`next_topology`]) and proposes it.
//! 3. Once enough members have accepted the proposal, it announces the commit.
//!
//! Two concurrent coordinators are harmless: the higher ballot wins, and the loser starts again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mizuya_settings::Restore;
use mizuya_store::{clock::Millis, partition::Partition};

use super::{
    Sender,
    change_requests::ReceivedRequests,
    handshake::Handshakes,
    inventory::Inventory,
    liveness::Liveness,
    loopback::Loopback,
    missing::{MissingMembers, restore_policy},
    reachability::Reachability,
    recovery::Absences,
    volume::Volume,
};
use crate::{
    call::CallContext,
    config::Config,
    effects::Restart,
    membership::member::{Member, MemberId, MemberName, MemberState},
    protocol::message::Message,
    topology::{
        Ballot, Topology,
        difference::Difference,
        memory_map::MemoryMap,
        next_topology::{BaseState, CoordinatorInput, copy_id, next_topology},
        proposer::{HandedOver, Proposer},
        saved_state::SnapshotIndex,
        voter::Voter,
    },
};

/// Interval between resends of a proposal, in milliseconds.
const RESEND_EVERY: u64 = 200;
/// Timeout of a proposal, in addition to the leases that it waits for.
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between topologies that only continue a rebalancing, in milliseconds. Each costs every member work
/// and delays commands.
pub(super) const MOVE_INTERVAL: u64 = 250;
/// Interval at which copies that lack memory are planned again, in milliseconds.
const MEMORY_INTERVAL: u64 = 1000;
/// Number of counters to skip after a quorum has lost its state: more than it can have used unnoticed.
const FORGOTTEN_COUNTERS: u64 = 1000;

/// Whether a proposal is sent for the first time, or resent for lack of answers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Repeated,
}

/// The parts of this member's state that the coordinator works with.
pub(super) struct LocalState<'a> {
    pub(super) voter: &'a Voter,
    pub(super) volume: &'a Volume,
    pub(super) handshakes: &'a Handshakes,
    pub(super) absences: &'a Absences,
    pub(super) missing: &'a MissingMembers,
    pub(super) inventory: &'a Inventory,
    pub(super) reachability: &'a mut Reachability,
    pub(super) received_requests: &'a mut ReceivedRequests,
    pub(super) loopback: &'a mut Loopback,
}

impl LocalState<'_> {
    fn liveness(&self) -> Liveness<'_> {
        Liveness {
            handshakes: self.handshakes,
            reachability: self.reachability,
            absences: self.absences,
            received_requests: self.received_requests,
        }
    }

    /// Collects the snapshot indexes of the live members, but only while some partition has no live copy.
    fn returned(&self, topology: &Topology, config: &Config) -> BTreeMap<MemberId, Arc<SnapshotIndex>> {
        if topology.partitions.iter().all(|assignment| topology.is_held(assignment)) {
            return BTreeMap::new();
        }
        let kept = |member: &Member| {
            if member.name == config.identity.name {
                return Some(&self.volume.saved.snapshot);
            }
            // A node may exit between its hello and its first topology. Its partitions must wait for its next start.
            let has_joined = self.reachability.heartbeats.committed(member) != Ballot::default()
                || mutant!("partition_is_restored_to_a_node_that_never_joined");
            self.handshakes.kept_by(member).filter(|index| has_joined || index.partitions.is_empty())
        };
        topology.live().filter_map(|member| Some((member.id, kept(member)?.clone()))).collect()
    }

    fn rejoining(&self, topology: &Topology, now: Millis) -> BTreeSet<MemberId> {
        let asks =
            |member: &&Member| self.handshakes.asks_to_rejoin(member, now) && self.reachability.reaches(member, now);
        topology.in_state(MemberState::Down).filter(asks).map(|member| member.id).collect()
    }
}

#[derive(Default)]
pub(crate) struct Coordinator {
    proposer: Proposer,
    /// When the current proposal was last sent.
    sent: Millis,
    /// The highest counter seen in any answer.
    highest_seen: u64,
    /// The last possibly committed topology that excluded this member.
    left_out_by: Option<Ballot>,
    /// The last ballot and input that needed no proposal, so that an idle tick can skip planning.
    nothing_to_do: Option<(Ballot, CoordinatorInput)>,
    /// The input of the last proposal, without sync progress, and its time.
    last_proposal: Option<(CoordinatorInput, Millis)>,
    /// The sizes that plans are based on, and when they were collected.
    memory: (Arc<MemoryMap>, Millis),
}

impl Coordinator {
    pub(super) fn new(now: Millis) -> Self {
        Self { memory: (Arc::default(), now), ..Self::default() }
    }

    pub(super) fn proposed_for(&mut self, input: CoordinatorInput, now: Millis) {
        self.last_proposal = Some((without_progress(input), now));
    }

    /// Whether the next topology would only continue a rebalancing, and can wait for `MOVE_INTERVAL`. It can't while a
    /// partition has too few in-sync copies for a write, while a member is leaving, or if transfers would idle.
    pub(super) fn can_wait(&self, base: &Topology, input: &CoordinatorInput, now: Millis) -> bool {
        let Some((before, at)) = &self.last_proposal else { return false };
        let is_writable = |assignment| base.running(assignment).count() >= base.live.write_quorum as usize;
        now.since(*at) < MOVE_INTERVAL
            && !runs_out_of_builds(base, input)
            && *before == without_progress(input.clone())
            && !base.members.iter().any(|member| matches!(member.state, MemberState::Leaving(_)))
            && base.partitions.iter().all(is_writable)
    }

    fn collect_sizes(&mut self, topology: &Topology, local: &LocalState<'_>, cx: &CallContext<'_>) {
        self.memory =
            (Arc::new(local.inventory.memory_map(topology, &local.reachability.heartbeats, cx.shared)), cx.now());
    }

    /// Whether a proposal is in either of its two rounds.
    pub(super) fn has_proposal(&self) -> bool {
        self.proposer.since().is_some()
    }

    /// Collects everything that the next topology depends on.
    fn collect_input(&self, topology: &Topology, local: &mut LocalState<'_>, cx: &CallContext<'_>) -> CoordinatorInput {
        let config = &cx.shared.config;
        let now = cx.now();
        local.received_requests.drop_old(now);
        let down = local.reachability.down(topology, local.handshakes, now);
        debug_assert!(
            down.is_empty() || local.reachability.quorum_reachable_since.is_some(),
            "rule T10: a member that hears no quorum declares {down:?} down"
        );
        // The coordinator removes itself only if another voter can take over, or the cluster's state would be lost.
        let own_name = cx.own_name();
        let mut others = topology.voters().filter(|member| member.name != *own_name);
        let has_successor =
            others.any(|member| local.reachability.reaches(member, now)) || mutant!("last_member_cannot_depart");
        let requests = &local.received_requests;
        let mut joiners = local.handshakes.joiners(now);
        joiners.retain(|name, joiner| !local.reachability.hears_other_generation(name, joiner.generation, now));
        CoordinatorInput {
            down,
            ended: local.absences.ended(topology, local.handshakes, local.reachability, cx),
            quorum_lost: false,
            joiners,
            caught_up: local.reachability.caught_up(topology),
            rejoining: local.rejoining(topology, now),
            ready_to_close: local.reachability.ready_to_close(topology, cx.shared),
            overdue: local.missing.overdue(topology),
            states: requests.states.iter().map(|(id, (state, _))| (*id, *state)).collect(),
            forget: requests.forget.keys().filter(|name| has_successor || *name != own_name).cloned().collect(),
            live: requests.live,
            in_sync: requests.in_sync.keys().copied().collect(),
            lost: requests.lost.iter().map(|(claim, (lost, _))| (*claim, *lost)).collect(),
            wanted: requests.wanted.keys().copied().collect(),
            restore: restore_policy(config, topology),
            returned: local.returned(topology, config),
            memory: self.memory.0.clone(),
            allows_eviction: local.missing.policy.allows_eviction,
            surge_node: local.missing.policy.surge_node.clone(),
            recently_started: local.handshakes.recently_started(topology, config.timing.longest_lease, now),
            max_voters: config.max_voters,
            votes_may_move: now >= local.reachability.voters_since + config.timing.longest_lease
                || mutant!("votes_move_at_once"),
        }
    }

    // ---- the two rounds

    /// Starts, resends or times out the proposal.
    pub(super) fn drive_proposal(&mut self, local: &mut LocalState<'_>, cx: &mut CallContext<'_>) {
        let Some(since) = self.proposer.since() else { return self.consider_proposal(local, cx) };
        let late = cx.now() > since + PROPOSAL_TIMEOUT + cx.shared.config.timing.longest_lease;
        if late || self.is_overtaken(local, cx) {
            self.proposer = Proposer::Idle;
        } else if cx.now().since(self.sent) > RESEND_EVERY {
            self.send_proposal(Attempt::Repeated, local, cx);
        }
    }

    /// Whether another member has become coordinator, or a member that must accept the proposal is down. Always false
    /// while a cluster is starting.
    fn is_overtaken(&self, local: &mut LocalState<'_>, cx: &CallContext<'_>) -> bool {
        let Some(committed) = local.voter.committed() else { return false };
        if !local.liveness().is_coordinator(committed, cx) {
            return true;
        }
        let Proposer::Proposing { topology, .. } = &self.proposer else { return false };
        let down = self.collect_input(topology, local, cx).down;
        topology.live().any(|member| down.contains(&(member.name.clone(), member.generation)))
    }

    fn consider_proposal(&mut self, local: &mut LocalState<'_>, cx: &mut CallContext<'_>) {
        let Some(base) = local.voter.committed().cloned() else { return };
        let Some(accepted) = local.voter.accepted().cloned() else { return };
        if !local.liveness().is_coordinator(&base, cx) || local.reachability.is_too_new_to_take_over(&base, cx.now()) {
            return;
        }
        // Its own promises would not reveal that topology, and its proposal would undo it (rule Q3, half the voters).
        if !base.needs_majority()
            && local.reachability.is_behind(&base, cx.now())
            && !mutant!("paused_half_outbids_the_half_that_served")
        {
            return;
        }
        let identity = &cx.shared.config.identity;
        let remembered = local.handshakes.remembered(&accepted, cx.now());
        let accepted = remembered.filter(|topology| identity.runs_in(topology)).unwrap_or(accepted);
        // A topology that others have accepted may be committed without this member's knowledge. Until that is
        // resolved, they don't confirm the lease of a member that it excludes.
        let heard = local.reachability.highest_accepted(&base, cx.now());
        if cx.now().since(self.memory.1) >= MEMORY_INTERVAL && depends_on_sizes(&base, cx) {
            self.collect_sizes(&base, local, cx);
        }
        let input = self.collect_input(&base, local, cx);
        // A member that was absent at the bootstrap may have known higher topologies than the founders.
        let indexes = input.returned.values().filter(|index| index.cluster.is_same_cluster(base.cluster));
        let saved = indexes.flat_map(|index| &index.partitions).map(|kept| kept.last.epoch.0);
        let seen = [self.highest_seen, local.voter.promised().counter, heard.counter];
        let counter = seen.into_iter().chain(saved).fold(accepted.ballot.counter, u64::max) + 1;
        let unfinished = accepted.ballot.max(heard) > base.ballot;
        if !unfinished {
            if self.can_wait(&base, &input, cx.now()) {
                return;
            }
            let is_known =
                self.nothing_to_do.as_ref().is_some_and(|(ballot, known)| *ballot == base.ballot && *known == input);
            if is_known || next_topology(&base, &input, counter, BaseState::Committed).is_none() {
                self.nothing_to_do = Some((base.ballot, input));
                return;
            }
        }
        let epoch = Ballot { counter, proposer: identity.generation.0 };
        tracing::debug!(epoch = counter, accepted = accepted.ballot.counter, "asking for promises");
        self.proposer = Proposer::prepare(epoch, accepted, cx.now());
        self.send_proposal(Attempt::First, local, cx);
    }

    /// Handles the answer to `Prepare`: a promise, or a rejection with a higher promised ballot.
    pub(super) fn promised(
        &mut self,
        from: Sender<'_>,
        asked: Ballot,
        promised: Ballot,
        accepted: Option<Arc<Topology>>,
        local: &mut LocalState<'_>,
        cx: &mut CallContext<'_>,
    ) {
        self.highest_seen = self.highest_seen.max(promised.counter);
        let Proposer::Preparing { ballot, highest, .. } = &self.proposer else { return };
        if promised > *ballot {
            self.proposer = Proposer::Idle;
            return;
        }
        // A member that has rejoined has another ID in the higher topology.
        let ids = accepted
            .iter()
            .chain([highest])
            .filter_map(|topology| topology.with_generation(from.name, from.generation));
        let Some(id) = ids.map(|member| member.id).max() else { return };
        let replaced = local.liveness().replaced(highest, cx);
        let Some((base, complete)) = self.proposer.promised(id, asked, accepted, &replaced) else { return };
        self.highest_seen = self.highest_seen.max(base.ballot.counter);
        let remembering = base.voters().filter(|member| !replaced.contains(&member.id)).count();
        let quorum_lost = remembering < base.quorum as usize;
        if quorum_lost && !self.may_go_on_alone(&base, asked, local, cx) {
            self.proposer = Proposer::Idle;
            return;
        }
        if base.ballot.counter >= asked.counter {
            // Another proposer has used this counter. A partition's epoch is the counter alone, so reusing it could
            // give one epoch two primaries (rule T1, two rounds; rule W1, versions).
            self.proposer = Proposer::Idle;
            return;
        }
        let identity = &cx.shared.config.identity;
        let is_repeated = base.ballot.proposer == identity.generation.0 || self.left_out_by == Some(base.ballot);
        if !identity.runs_in(&base) && (!is_repeated || mutant!("left_out_coordinator_never_judges")) {
            // The others have excluded this member, so its view of them is suspect: restart the listening period before
            // declaring any member down. Do so only once per topology, or this member would never detect other
            // failures.
            self.left_out_by = Some(base.ballot);
            local.reachability.restart_listening(cx.now());
        }
        let known = match (local.voter.committed(), complete) {
            (Some(topology), _) if topology.ballot == base.ballot => BaseState::Committed,
            (_, true) => BaseState::HighestOfAll,
            (_, false) => BaseState::MayBeCommitted,
        };
        self.collect_sizes(&base, local, cx);
        let input = CoordinatorInput { quorum_lost, ..self.collect_input(&base, local, cx) };
        self.propose_after(&base, known, input, asked, local, cx);
    }

    /// Whether the surviving members may decide although a quorum has lost its state. Requests a restart if this
    /// member's data may be stale. Raises `highest_seen` if `asked` is too low, so that the next proposal can succeed.
    fn may_go_on_alone(
        &mut self,
        base: &Topology,
        asked: Ballot,
        local: &LocalState<'_>,
        cx: &mut CallContext<'_>,
    ) -> bool {
        let config = &cx.shared.config;
        let is_outdated = local.liveness().may_be_outdated(base, &self.proposer.promises(), config.timing.lease);
        if is_outdated && config.restore != Some(Restore::Lossy) {
            cx.effects.must_restart = Some(Restart::discarding(
                "the other members have restarted, and may have accepted writes without this node; its entries may be \
                 outdated, so it restarts empty",
            ));
            return false;
        }
        // The lost voters may have committed topologies without this member, so skip the counters that they may have
        // used.
        let skipped = mutant!("counters_of_a_forgotten_majority_are_used_again", FORGOTTEN_COUNTERS, 0);
        let unknown = base.ballot.counter + skipped;
        if asked.counter < unknown {
            self.highest_seen = self.highest_seen.max(unknown);
        }
        asked.counter >= unknown
    }

    fn propose_after(
        &mut self,
        base: &Arc<Topology>,
        known: BaseState,
        input: CoordinatorInput,
        ballot: Ballot,
        local: &mut LocalState<'_>,
        cx: &mut CallContext<'_>,
    ) {
        let next = next_topology(base, &input, ballot.counter, known);
        self.proposed_for(input, cx.now());
        // An accepted topology may already be committed, so complete it even if nothing else changes.
        let unfinished =
            known != BaseState::Committed || local.reachability.highest_accepted(base, cx.now()) > base.ballot;
        let Some(mut topology) = next.or_else(|| unfinished.then(|| (**base).clone())) else {
            self.proposer = Proposer::Idle;
            return;
        };
        debug_assert!(ballot.counter > base.ballot.counter, "rule T1: {ballot:?} is proposed after {:?}", base.ballot);
        topology.ballot = ballot;
        tracing::debug!(epoch = ballot.counter, base = base.ballot.counter, ?known, "proposing a topology");
        self.proposer = Proposer::propose(Some(base.clone()), Arc::new(topology), cx.now());
        self.send_proposal(Attempt::First, local, cx);
    }

    fn send_proposal(&mut self, attempt: Attempt, local: &mut LocalState<'_>, cx: &mut CallContext<'_>) {
        self.sent = cx.now();
        let messages: Vec<(MemberName, Message)> = match &self.proposer {
            Proposer::Idle => return,
            Proposer::Preparing { ballot, highest, .. } => {
                // Ask non-voters only on a retry, when too few voters have answered.
                let asked = highest.members.iter().filter(|member| member.has_vote || attempt == Attempt::Repeated);
                asked.map(|member| (member.name.clone(), Message::Prepare(*ballot))).collect()
            }
            Proposer::Proposing { base, topology, .. } => {
                let known = base.as_ref().filter(|_| attempt == Attempt::First);
                let difference = known.and_then(|base| Difference::between(base, topology)).map(Box::new);
                let has = |name: &MemberName, base: Ballot| {
                    topology.named(name).is_some_and(|member| local.reachability.heartbeats.committed(member) == base)
                };
                let message = |name: &MemberName| match &difference {
                    Some(difference) if has(name, difference.base) => Message::ProposeChange(difference.clone()),
                    _ => Message::Propose(topology.clone()),
                };
                let to = recipients(topology, base.as_deref()).into_iter();
                to.map(|name| (name.clone(), message(&name))).collect()
            }
        };
        for (name, message) in messages {
            local.loopback.deliver(&name, message, cx);
        }
        self.remind_new_generations(local, cx);
    }

    /// Resends the highest topology to restarted nodes that it admits but that have not received it. They can't promise
    /// anything until they have accepted it.
    fn remind_new_generations(&self, local: &LocalState<'_>, cx: &mut CallContext<'_>) {
        let Proposer::Preparing { highest, .. } = &self.proposer else { return };
        if local.voter.committed().is_some_and(|known| known.ballot >= highest.ballot) {
            return;
        }
        for member in &highest.members {
            if local.handshakes.of(member).is_some_and(|received| received.hello.topology.is_none()) {
                cx.send(&member.name, Message::Propose(highest.clone()));
            }
        }
    }

    /// Handles the answer to `Propose`: an acceptance, or a rejection with a higher promised ballot.
    /// Announces and returns the topology once it is committed.
    pub(super) fn accepted(
        &mut self,
        from: Sender<'_>,
        ballot: Ballot,
        promised: Ballot,
        handed_over: &HandedOver,
        local: &LocalState<'_>,
        cx: &mut CallContext<'_>,
    ) -> Option<(Arc<Topology>, HandedOver)> {
        self.highest_seen = self.highest_seen.max(promised.counter);
        let Proposer::Proposing { topology, base, .. } = &self.proposer else { return None };
        if topology.ballot != ballot {
            return None;
        }
        if promised > ballot {
            self.proposer = Proposer::Idle;
            return None;
        }
        // A member that rejoins votes under both of its IDs: it is the same process, and remembers its promises.
        let listed =
            [topology].into_iter().chain(base).filter_map(|known| known.with_generation(from.name, from.generation));
        let ids: BTreeSet<MemberId> = listed.map(|member| member.id).collect();
        let replaced = base.as_ref().map_or_default(|base| local.liveness().replaced(base, cx));
        for id in ids {
            self.proposer.accepted(id, ballot, handed_over.clone());
        }
        // A voter that has exited can't object to a higher quorum, whatever its volume has. The topology there may
        // exclude this member, which would then never learn it.
        let exited = |known| {
            let liveness = local.liveness();
            mutant!("quorum_waits_for_the_volume_of_a_split", liveness.exited(known, cx), liveness.replaced(known, cx))
        };
        let known = local.voter.committed().map(|known| (&**known, exited(known)));
        let (topology, handed_over) = self.proposer.committed(&replaced, known.as_ref())?;
        let Proposer::Proposing { base, .. } = std::mem::take(&mut self.proposer) else { return None };
        tracing::debug!(epoch = ballot.counter, ?handed_over, "a quorum has accepted the proposed topology");
        let own_name = cx.own_name();
        for name in recipients(&topology, base.as_deref()).iter().filter(|name| *name != own_name) {
            let handed_over = handed_over.clone();
            let message = if topology.named(name).is_some() {
                Message::Commit { ballot, handed_over }
            } else {
                Message::Committed { topology: topology.clone(), handed_over }
            };
            cx.send(name, message);
        }
        Some((topology, handed_over))
    }

    // ---- the first topology

    /// Proposes the first topology of a cluster.
    pub(super) fn start_cluster(&mut self, topology: Topology, local: &mut LocalState<'_>, cx: &mut CallContext<'_>) {
        self.proposer = Proposer::propose(None, Arc::new(topology), cx.now());
        self.send_proposal(Attempt::First, local, cx);
    }
}

/// Whether copies wait for memory, or pinned entries may outgrow a member that builds some. Sizes change with every
/// write, so they cause no new plan otherwise.
fn depends_on_sizes(base: &Topology, cx: &CallContext<'_>) -> bool {
    let pins = cx.shared.partitions.protection.rules().pin_keys() && !mutant!("builds_are_not_planned_again");
    base.partitions.iter().any(|each| each.lacks_memory || pins && each.copies.iter().any(|copy| !copy.has_all()))
}

/// Whether builds are queued, and half of the running ones are complete.
fn runs_out_of_builds(base: &Topology, input: &CoordinatorInput) -> bool {
    let builds = base.partitions.iter().zip(0..).flat_map(|(assignment, number)| {
        let building = assignment.copies.iter().filter(|copy| !copy.in_sync());
        building.map(move |copy| copy_id(Partition(number), assignment, *copy))
    });
    base.queued_builds > 0 && builds.clone().filter(|id| input.in_sync.contains(id)).count() * 2 >= builds.count()
}

/// Clears the inputs that change during an ordinary rebalancing, so that `can_wait` can compare the rest.
fn without_progress(input: CoordinatorInput) -> CoordinatorInput {
    CoordinatorInput {
        in_sync: BTreeSet::new(),
        memory: Arc::default(),
        votes_may_move: false,
        quorum_lost: false,
        ..input
    }
}

/// Returns all members of the proposal and of its base. Members that are declared down are included: they still count
/// as voters, and if they do run, their votes may be needed.
fn recipients(topology: &Topology, base: Option<&Topology>) -> Vec<MemberName> {
    let members = topology.members.iter().chain(base.into_iter().flat_map(|base| &base.members));
    let names: BTreeSet<&MemberName> = members.map(|member| &member.name).collect();
    names.into_iter().cloned().collect()
}
