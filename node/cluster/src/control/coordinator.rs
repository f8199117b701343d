//! The coordinator: starts a cluster, plans the next topology, and commits it (rules T1 to T5, the topology).
//!
//! Every member compares its observations with the committed topology. The reachable voter that joined first acts on
//! them, in a round of Paxos:
//!
//! 1. It collects promises for a new epoch. They reveal the highest topology that any voter has accepted.
//! 2. It plans the successor of that topology ([`next_topology`]) and proposes it.
//! 3. Once enough members have accepted the proposal, it announces the commit.
//!
//! Two concurrent coordinators are harmless: the higher epoch wins, and the loser starts again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mizuya_store::clock::Millis;
use mizuya_wire::settings::Restore;

use super::{Control, Sender, absent::SILENCE_LIMIT, bootstrap::Bootstrap};
use crate::{
    call::CallContext,
    effects::Level,
    membership::member::{MemberId, MemberName, MemberState},
    message::Message,
    topology::{
        ClusterId, Epoch, Topology,
        difference::Difference,
        next_topology::{BaseState, CoordinatorInput, next_topology},
        proposer::{HandedOver, Proposer},
    },
};

/// Interval between resends of a proposal, in milliseconds.
const RESEND_EVERY: u64 = 200;
/// Timeout of a proposal, in addition to the leases that it waits for.
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between topologies that only continue a rebalancing, in milliseconds. Each costs every member work
/// and delays commands.
pub(super) const MOVE_INTERVAL: u64 = 250;
/// Number of counters to skip after a quorum has lost its state: more than it can have used unnoticed.
const FORGOTTEN_COUNTERS: u64 = 1000;

/// Whether a proposal is sent for the first time, or resent for lack of answers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Repeated,
}

pub(crate) struct Coordinator {
    proposer: Proposer,
    sent: Millis,
    /// The highest counter seen in any answer.
    highest_seen: u64,
    /// The last possibly committed topology that excluded this member.
    left_out_by: Option<Epoch>,
    /// The last epoch and input that needed no proposal, so that an idle tick can skip planning.
    nothing_to_do: Option<(Epoch, CoordinatorInput)>,
    /// The input of the last proposal, without sync progress, and its time.
    last_proposal: Option<(CoordinatorInput, Millis)>,
    away_since: BTreeMap<MemberId, Millis>,
}

impl Coordinator {
    pub(super) fn new(now: Millis) -> Self {
        Self {
            proposer: Proposer::default(),
            sent: now,
            highest_seen: 0,
            left_out_by: None,
            nothing_to_do: None,
            last_proposal: None,
            away_since: BTreeMap::new(),
        }
    }

    pub(super) fn proposed_for(&mut self, input: CoordinatorInput, now: Millis) {
        self.last_proposal = Some((without_progress(input), now));
    }

    /// Whether the next topology would only continue a rebalancing, and can wait for `MOVE_INTERVAL`. It can't while a
    /// partition has too few in-sync copies for a write, or while a member is leaving.
    pub(super) fn can_wait(&self, base: &Topology, input: &CoordinatorInput, now: Millis) -> bool {
        let Some((before, at)) = &self.last_proposal else { return false };
        let is_writable = |assignment| base.running(assignment).count() >= base.live.write_quorum as usize;
        now.since(*at) < MOVE_INTERVAL
            && *before == without_progress(input.clone())
            && !base.members.iter().any(|member| matches!(member.state, MemberState::Leaving(_)))
            && base.partitions.iter().all(is_writable)
    }

    /// Returns the members that left for a restart and didn't return within `limit`.
    fn overdue(&mut self, topology: &Topology, limit: Duration, now: Millis) -> BTreeSet<MemberId> {
        let away: BTreeSet<MemberId> = topology.in_state(MemberState::Away).map(|member| member.id).collect();
        self.away_since.retain(|id, _| away.contains(id));
        away.into_iter().filter(|id| now >= *self.away_since.entry(*id).or_insert(now) + limit).collect()
    }
}

fn without_progress(input: CoordinatorInput) -> CoordinatorInput {
    CoordinatorInput { in_sync: BTreeSet::new(), votes_may_move: false, quorum_lost: false, ..input }
}

impl Control {
    /// Collects everything that the next topology depends on.
    fn coordinator_input(&mut self, topology: &Topology, cx: &CallContext<'_>) -> CoordinatorInput {
        let config = &cx.shared.config;
        let now = cx.now();
        self.received_requests.drop_old(now);
        let down = self.reachability.down(topology, &self.handshakes, now);
        // The coordinator removes itself only if another voter can take over, or the cluster's state would be lost.
        let own_name = cx.own_name();
        let mut others = topology.voters().filter(|member| member.name != *own_name);
        let has_successor =
            others.any(|member| self.reachability.reaches(member, now)) || mutant!("last_member_cannot_depart");
        let requests = &self.received_requests;
        let mut joiners = self.handshakes.joiners(now);
        joiners.retain(|name, joiner| !self.reachability.hears_other_generation(name, joiner.generation, now));
        CoordinatorInput {
            down,
            ended: self.ended(topology, cx),
            quorum_lost: false,
            joiners,
            caught_up: self.reachability.caught_up(topology),
            overdue: self.coordinator.overdue(topology, config.rejoin_timeout, now),
            states: requests.states.iter().map(|(id, (state, _))| (*id, *state)).collect(),
            forget: requests.forget.keys().filter(|name| has_successor || *name != own_name).cloned().collect(),
            live: requests.live,
            in_sync: requests.in_sync.keys().copied().collect(),
            lost: requests.lost.iter().map(|(claim, (lost, _))| (*claim, *lost)).collect(),
            restoring: self.restoring(topology, config),
            recently_started: self.handshakes.recently_started(topology, config.timing.longest_lease, now),
            max_voters: config.max_voters,
            votes_may_move: now >= self.reachability.voters_since + config.timing.longest_lease
                || mutant!("votes_move_at_once"),
        }
    }

    /// Whether this member proposes topologies now.
    fn is_coordinator(&self, topology: &Topology, cx: &CallContext<'_>) -> bool {
        let coordinator = self.reachability.coordinator(topology, cx.now());
        coordinator.map_or_else(|| self.stands_in(topology, cx), |name| name == cx.own_name())
    }

    /// Whether this non-voter acts as coordinator because all voters have exited. The first to have joined does, and
    /// makes their new generations voters (rule T11, five voters).
    fn stands_in(&self, topology: &Topology, cx: &CallContext<'_>) -> bool {
        let mut others = topology.live().filter(|member| !member.has_vote && member.state != MemberState::Joining);
        let first = others.find(|member| self.reachability.reaches(member, cx.now()));
        let replaced = self.replaced(topology, cx);
        first.is_some_and(|first| first.name == *cx.own_name())
            && topology.voters().all(|m| replaced.contains(&m.id))
            && !mutant!("nobody_stands_in_for_lost_voters")
    }

    // ---- the two rounds

    /// Starts, resends or times out the proposal.
    pub(super) fn drive_proposal(&mut self, cx: &mut CallContext<'_>) {
        let Some(since) = self.coordinator.proposer.since() else { return self.consider_proposal(cx) };
        let late = cx.now() > since + PROPOSAL_TIMEOUT + cx.shared.config.timing.longest_lease;
        if late || self.is_overtaken(cx) {
            self.coordinator.proposer = Proposer::Idle;
        } else if cx.now().since(self.coordinator.sent) > RESEND_EVERY {
            self.send_proposal(Attempt::Repeated, cx);
        }
    }

    /// Whether another member has become coordinator, or a member that must accept the proposal is down. Always false
    /// while a cluster is starting.
    fn is_overtaken(&mut self, cx: &CallContext<'_>) -> bool {
        let Some(committed) = self.voter.committed() else { return false };
        if !self.is_coordinator(committed, cx) {
            return true;
        }
        let Proposer::Proposing { topology, .. } = &self.coordinator.proposer else { return false };
        let topology = topology.clone();
        let down = self.coordinator_input(&topology, cx).down;
        topology.live().any(|member| down.contains(&(member.name.clone(), member.generation)))
    }

    fn consider_proposal(&mut self, cx: &mut CallContext<'_>) {
        let Some(base) = self.voter.committed().cloned() else { return };
        let Some(accepted) = self.voter.accepted().cloned() else { return };
        if !self.is_coordinator(&base, cx) {
            return;
        }
        let identity = &cx.shared.config.identity;
        let remembered = self.handshakes.remembered(&accepted, cx.now());
        let accepted = remembered.filter(|topology| identity.runs_in(topology)).unwrap_or(accepted);
        // A topology that others have accepted may be committed without this member's knowledge. Until that is
        // resolved, they don't confirm the lease of a member that it excludes.
        let heard = self.reachability.highest_accepted(&base, cx.now());
        let seen = [self.coordinator.highest_seen, self.voter.promised().counter, heard.counter];
        let counter = seen.into_iter().fold(accepted.epoch.counter, u64::max) + 1;
        let input = self.coordinator_input(&base, cx);
        let unfinished = accepted.epoch.max(heard) > base.epoch;
        if !unfinished {
            if self.coordinator.can_wait(&base, &input, cx.now()) {
                return;
            }
            let considered = Some((base.epoch, input));
            if self.coordinator.nothing_to_do == considered {
                return;
            }
            let nothing_to_do = considered
                .as_ref()
                .is_none_or(|(_, input)| next_topology(&base, input, counter, BaseState::Committed).is_none());
            if nothing_to_do {
                self.coordinator.nothing_to_do = considered;
                return;
            }
        }
        let epoch = Epoch { counter, proposer: identity.generation.0 };
        tracing::debug!(epoch = counter, accepted = accepted.epoch.counter, "asking for promises");
        self.coordinator.proposer = Proposer::prepare(epoch, accepted, cx.now());
        self.send_proposal(Attempt::First, cx);
    }

    /// Handles the answer to `Prepare`: a promise, or a rejection with a higher promised epoch.
    pub(super) fn promised(
        &mut self,
        from: Sender<'_>,
        asked: Epoch,
        promised: Epoch,
        accepted: Option<Arc<Topology>>,
        cx: &mut CallContext<'_>,
    ) {
        self.coordinator.highest_seen = self.coordinator.highest_seen.max(promised.counter);
        let Proposer::Preparing { epoch, highest, .. } = &self.coordinator.proposer else { return };
        if promised > *epoch {
            self.coordinator.proposer = Proposer::Idle;
            return;
        }
        let known =
            accepted.iter().chain([highest]).find_map(|topology| topology.with_generation(from.name, from.generation));
        let Some(id) = known.map(|member| member.id) else { return };
        let replaced = self.replaced(highest, cx);
        let Some((base, complete)) = self.coordinator.proposer.promised(id, asked, accepted, &replaced) else { return };
        self.coordinator.highest_seen = self.coordinator.highest_seen.max(base.epoch.counter);
        let remembering = base.voters().filter(|member| !replaced.contains(&member.id)).count();
        let quorum_lost = remembering < base.quorum as usize;
        if quorum_lost && !self.may_go_on_alone(&base, asked, cx) {
            self.coordinator.proposer = Proposer::Idle;
            return;
        }
        if base.epoch.counter >= asked.counter {
            // Another proposer has used this counter. A partition's epoch is the counter alone, so reusing it could
            // give one epoch two primaries (rule T1, two rounds; rule W1, versions).
            self.coordinator.proposer = Proposer::Idle;
            return;
        }
        let identity = &cx.shared.config.identity;
        let is_repeated =
            base.epoch.proposer == identity.generation.0 || self.coordinator.left_out_by == Some(base.epoch);
        if !identity.runs_in(&base) && (!is_repeated || mutant!("left_out_coordinator_never_judges")) {
            // The others have excluded this member, so its view of them is suspect: restart the listening period before
            // declaring anyone down. Do so only once per topology, or it would never detect other failures.
            self.coordinator.left_out_by = Some(base.epoch);
            self.reachability.quorum_reachable_since = self.reachability.quorum_reachable_since.and(Some(cx.now()));
        }
        let known = match (self.voter.committed(), complete) {
            (Some(topology), _) if topology.epoch == base.epoch => BaseState::Committed,
            (_, true) => BaseState::HighestOfAll,
            (_, false) => BaseState::MayBeCommitted,
        };
        let input = CoordinatorInput { quorum_lost, ..self.coordinator_input(&base, cx) };
        self.propose_after(&base, known, input, asked, cx);
    }

    /// Whether the surviving members may decide although a quorum has lost its state.
    fn may_go_on_alone(&mut self, base: &Topology, asked: Epoch, cx: &mut CallContext<'_>) -> bool {
        let config = &cx.shared.config;
        let is_outdated = self.may_be_outdated(base, &self.coordinator.proposer.promises(), config.timing.lease);
        if is_outdated && config.restore != Some(Restore::Lossy) {
            cx.effects.must_restart = Some(
                "the other members have restarted, and may have accepted writes without this node; its entries may be \
                 outdated, so it restarts empty"
                    .to_owned(),
            );
            return false;
        }
        // The lost voters may have committed topologies without this member, so skip the counters that they may have
        // used.
        let unknown =
            base.epoch.counter + mutant!("counters_of_a_forgotten_majority_are_used_again", FORGOTTEN_COUNTERS, 0);
        if asked.counter < unknown {
            self.coordinator.highest_seen = self.coordinator.highest_seen.max(unknown);
        }
        asked.counter >= unknown
    }

    fn propose_after(
        &mut self,
        base: &Arc<Topology>,
        known: BaseState,
        input: CoordinatorInput,
        epoch: Epoch,
        cx: &mut CallContext<'_>,
    ) {
        let next = next_topology(base, &input, epoch.counter, known);
        self.coordinator.proposed_for(input, cx.now());
        // An accepted topology may already be committed, so complete it even if nothing else changes.
        let unfinished =
            known != BaseState::Committed || self.reachability.highest_accepted(base, cx.now()) > base.epoch;
        let Some(mut topology) = next.or_else(|| unfinished.then(|| (**base).clone())) else {
            self.coordinator.proposer = Proposer::Idle;
            return;
        };
        topology.epoch = epoch;
        tracing::debug!(epoch = epoch.counter, base = base.epoch.counter, ?known, "proposing a topology");
        self.coordinator.proposer = Proposer::propose(Some(base.clone()), Arc::new(topology), cx.now());
        self.send_proposal(Attempt::First, cx);
    }

    fn send_proposal(&mut self, attempt: Attempt, cx: &mut CallContext<'_>) {
        self.coordinator.sent = cx.now();
        let messages: Vec<(MemberName, Message)> = match &self.coordinator.proposer {
            Proposer::Idle => return,
            Proposer::Preparing { epoch, highest, .. } => {
                // Ask non-voters only on a retry, when too few voters have answered.
                let asked = highest.members.iter().filter(|member| member.has_vote || attempt == Attempt::Repeated);
                asked.map(|member| (member.name.clone(), Message::Prepare(*epoch))).collect()
            }
            Proposer::Proposing { base, topology, .. } => {
                let known = base.as_ref().filter(|_| attempt == Attempt::First);
                let difference = known.and_then(|base| Difference::between(base, topology)).map(Box::new);
                let has = |name: &MemberName, base: Epoch| {
                    topology.named(name).is_some_and(|member| self.reachability.heartbeats.committed(member) == base)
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
            self.deliver(&name, message, cx);
        }
        self.remind_new_generations(cx);
    }

    /// Resends the highest topology to restarted nodes that it admits but that have not received it. They can't promise
    /// anything until they have accepted it.
    fn remind_new_generations(&self, cx: &mut CallContext<'_>) {
        let Proposer::Preparing { highest, .. } = &self.coordinator.proposer else { return };
        if self.voter.committed().is_some_and(|known| known.epoch >= highest.epoch) {
            return;
        }
        for member in &highest.members {
            if self.handshakes.of(member).is_some_and(|received| received.hello.topology.is_none()) {
                cx.send(&member.name, Message::Propose(highest.clone()));
            }
        }
    }

    /// Handles the answer to `Propose`: an acceptance, or a rejection with a higher promised epoch.
    pub(super) fn accepted(
        &mut self,
        from: Sender<'_>,
        epoch: Epoch,
        promised: Epoch,
        handed_over: HandedOver,
        cx: &mut CallContext<'_>,
    ) {
        self.coordinator.highest_seen = self.coordinator.highest_seen.max(promised.counter);
        let Proposer::Proposing { topology, base, .. } = &self.coordinator.proposer else { return };
        if topology.epoch != epoch {
            return;
        }
        if promised > epoch {
            self.coordinator.proposer = Proposer::Idle;
            return;
        }
        let known =
            [topology].into_iter().chain(base).find_map(|known| known.with_generation(from.name, from.generation));
        let Some(id) = known.map(|member| member.id) else { return };
        let former = base.iter().chain(self.voter.committed());
        let replaced = former.flat_map(|topology| self.replaced(topology, cx)).collect();
        self.coordinator.proposer.accepted(id, epoch, handed_over);
        let known = self.voter.committed().map(AsRef::as_ref);
        let Some((topology, handed_over)) = self.coordinator.proposer.committed(&replaced, known) else { return };
        let Proposer::Proposing { base, .. } = std::mem::take(&mut self.coordinator.proposer) else { return };
        tracing::debug!(epoch = epoch.counter, ?handed_over, "a quorum has accepted the proposed topology");
        let own_name = cx.own_name();
        for name in recipients(&topology, base.as_deref()).iter().filter(|name| *name != own_name) {
            let handed_over = handed_over.clone();
            let message = if topology.named(name).is_some() {
                Message::Commit { epoch, handed_over }
            } else {
                Message::Committed { topology: topology.clone(), handed_over }
            };
            cx.send(name, message);
        }
        self.commit(&topology, handed_over, cx);
    }

    // ---- the first topology

    /// Starts a cluster if it is this node's turn to do so (rule T4, who may vote).
    pub(super) fn start_cluster(&mut self, cx: &mut CallContext<'_>) {
        let proposes = self.coordinator.proposer.since().is_some();
        if self.voter.committed().is_some() || proposes || self.departure.has_begun() {
            return;
        }
        let config = &cx.shared.config;
        let own = self.hello(config, cx.now());
        let peers = config.other_peers();
        // A node that remembers other members waits longer, because they may have data that it lacks.
        let remembers = own.saved.topology.as_ref().is_some_and(|topology| topology.members.len() > 1);
        let timeout = config.bootstrap_timeout;
        let bootstrap = Bootstrap {
            own: &own,
            peers: &peers,
            hellos: self.handshakes.hellos(),
            started: self.started,
            timeout: if remembers { timeout.max(SILENCE_LIMIT) } else { timeout },
            now: cx.now(),
            live: config.live,
            max_voters: config.max_voters,
        };
        let Some(founders) = bootstrap.founders() else { return };
        let cluster = ClusterId::new(cx.random, own.generation.0);
        let former = Bootstrap::remembered(&founders);
        let topology =
            bootstrap.topology(&founders, former.as_deref(), cluster, cx.clock.wall / 1000, config.hash_seed);
        let names: Vec<&str> = topology.members.iter().map(|member| member.name.as_str()).collect();
        let what = if former.is_some() { "continuing the cluster" } else { "starting a new cluster" };
        cx.log(Level::Info, format!("{what} with {}", names.join(", ")));
        self.coordinator.proposer = Proposer::propose(None, Arc::new(topology), cx.now());
        self.send_proposal(Attempt::First, cx);
    }
}

/// Returns all members of the proposal and of its base. Members that are declared down are included: they still count
/// as voters, and if they do run, their votes may be needed.
fn recipients(topology: &Topology, base: Option<&Topology>) -> Vec<MemberName> {
    let members = topology.members.iter().chain(base.into_iter().flat_map(|base| &base.members));
    let names: BTreeSet<&MemberName> = members.map(|member| &member.name).collect();
    names.into_iter().cloned().collect()
}
