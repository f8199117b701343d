//! Plans the next topology: a pure function of the one before it and of what the coordinator observed (rules T3, T6, T7
//! and T9, the topology; rule L1, leaving; rule W2, acknowledged writes).
//!
//! [`next_topology`] goes through these steps, each a method of `Next`:
//!
//! 1. members that are down, and requested state changes
//! 2. joining and leaving: at most one voter per topology, unless no other quorum can decide
//! 3. a new primary for each partition that lost its primary
//! 4. primaries' reports about their replicas
//! 5. votes move to other members
//! 6. new settings
//! 7. moves towards the target of [`place`]: build missing copies, hand over primaries, drop surplus copies
//! 8. eligible copies are rebuilt where enough others are in sync for a write
//!
//! Moves are spread over many topologies, so that they disturb no client: a copy is only dropped when its replacement
//! is in sync.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mizuya_store::{partition::Partition, version::PartitionEpoch};

use super::{
    Assignment, Copy, LiveSettings, SyncState, Topology,
    electorate::MaxVoters,
    placement::{Seat, Target, place},
};
use crate::{
    membership::member::{Generation, Intent, Member, MemberId, MemberName, MemberState, ProtocolRange},
    topology::{
        copy_report::{CopyId, Demotion},
        saved_state::{SavedPartition, SnapshotIndex},
    },
};

/// Maximum number of concurrent copy builds per member, which leaves bandwidth for clients. Copies that a partition
/// needs to accept writes are exempt.
pub const MAX_BUILDS_PER_MEMBER: usize = 16;
/// Maximum number of handovers in one topology. Each briefly delays its partition's requests.
pub const MAX_HANDOVERS: usize = 64;

/// A node that wants to be a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joiner {
    pub generation: Generation,
    pub client_port: u16,
    pub peer_port: u16,
    pub zone: String,
    pub protocols: ProtocolRange,
}

impl Joiner {
    /// Builds the joiner's entry in a topology, without a vote.
    pub(crate) fn member(&self, id: MemberId, name: &MemberName, state: MemberState) -> Member {
        Member {
            id,
            name: name.clone(),
            generation: self.generation,
            state,
            has_vote: false,
            client_port: self.client_port,
            peer_port: self.peer_port,
            zone: self.zone.clone(),
            protocols: self.protocols,
        }
    }
}

/// The coordinator's observations, and the requests that it has received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorInput {
    /// Generations that are down.
    pub down: BTreeSet<(MemberName, Generation)>,
    /// Members that count as exited regardless of their messages: the operator has reported it, or the present members
    /// have waited long enough (rules V2 and V5, how a cluster comes back).
    pub ended: BTreeSet<MemberId>,
    /// Fewer voters than the quorum remember the topology, and no other group can decide any more (rule T4, who may
    /// vote; rule V2, silent voters).
    pub quorum_lost: bool,
    pub joiners: BTreeMap<MemberName, Joiner>,
    /// Joining members that have a committed topology, and can become voters.
    pub caught_up: BTreeSet<MemberId>,
    /// Members that left for a restart and didn't return in time.
    pub overdue: BTreeSet<MemberId>,
    /// Member states requested by users, the operator, or the members themselves.
    pub states: BTreeMap<MemberId, MemberState>,
    /// Members that will not return.
    pub forget: BTreeSet<MemberName>,
    /// The newest settings that were requested, if any.
    pub live: Option<LiveSettings>,
    /// Copies that their primaries report as in sync.
    pub in_sync: BTreeSet<CopyId>,
    /// Copies that must no longer count as in sync, reported by their primaries.
    pub lost: BTreeMap<CopyId, Demotion>,
    /// Members that have just started. They acknowledge no topology until the leases that their previous generation may
    /// have confirmed have expired (rule W7, leases), so a partition handed to one would be unavailable until then.
    pub recently_started: BTreeSet<MemberId>,
    /// `None` if the cluster has no volumes.
    pub restoring: Option<Restoring>,
    pub max_voters: MaxVoters,
    /// Whether the voters have been unchanged for at least a lease. Otherwise a member that knows neither of the last
    /// two voter sets might hold a lease that no quorum can end (rule T11, five voters).
    pub votes_may_move: bool,
}

/// The snapshots that members have from their previous generations (rule S1, restored snapshots).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restoring {
    /// A snapshot that is not final may be used if there is no final one.
    pub lossy: bool,
    /// The snapshot index of each live member. Filled only while some partition has no live copy.
    pub returned: BTreeMap<MemberId, Arc<SnapshotIndex>>,
}

/// What to do with a partition that has no running copy.
enum Source {
    /// A member with its data may still return.
    Wait,
    /// This member's snapshot has its last state.
    Snapshot(MemberId),
    /// The entries are lost, and the partition starts empty.
    Nobody,
}

struct Next<'a> {
    topology: Topology,
    counter: u64,
    recently_started: &'a BTreeSet<MemberId>,
}

/// How certain it is that the base topology is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseState {
    Committed,
    /// Every voter that still has its state has answered, and this is the highest topology that any of them accepted.
    /// Former primaries may not have accepted it.
    HighestOfAll,
    /// Only a quorum has answered, so the base may or may not be committed.
    MayBeCommitted,
}

/// Returns the topology to propose after `base`, or `None` if nothing has to change. Unless `base` is known to be
/// committed, no partition is moved; and unless every voter has answered, the voters stay as they are (rule T3, quorum
/// changes).
pub fn next_topology(base: &Topology, input: &CoordinatorInput, counter: u64, known: BaseState) -> Option<Topology> {
    let settled = known == BaseState::Committed;
    let mut next = Next { topology: base.clone(), counter, recently_started: &input.recently_started };
    if settled {
        next.topology.partitions.iter_mut().for_each(|assignment| assignment.former_primary = None);
    }
    next.mark_states(input);
    next.keep_somebody();
    let voters_may_change = known != BaseState::MayBeCommitted;
    next.admit_joiners(input, voters_may_change);
    if voters_may_change {
        next.change_voters(input);
    }
    if input.quorum_lost {
        next.topology.move_all_votes(input.max_voters);
    }
    if settled {
        next.close_or_open(input);
    }
    if !next.topology.closed || mutant!("who_leaves_a_closed_cluster_loses_its_marks") {
        next.remove_down_copies();
        next.apply_copy_reports(input);
    }
    if settled {
        next.move_vote(base, input);
        next.change_settings(input);
        next.move_towards_target(input.restoring.as_ref());
    }
    if voters_may_change {
        next.update_quorum(base, input.max_voters);
    }
    next.end_eligibility();
    let unchanged =
        Topology { epoch: base.epoch, partitions: next.topology.partitions.clone(), ..next.topology.clone() };
    let only_settled =
        unchanged.partitions.iter().zip(&base.partitions).all(|(a, b)| a.copies == b.copies && a.epoch == b.epoch)
            && unchanged.members == base.members
            && unchanged.live == base.live
            && unchanged.quorum == base.quorum
            && unchanged.closed == base.closed;
    debug_assert_eq!(next.topology.fault(), None, "after {base:?}");
    (!only_settled).then_some(next.topology)
}

/// Completes the first topology of a cluster: places the partitions on its members (rule T4, who may vote).
pub fn first_topology(mut topology: Topology, max_voters: MaxVoters) -> Topology {
    topology.elect(max_voters);
    let seats: Vec<Seat<'_>> = topology.live().map(|m| Seat { id: m.id, zone: &m.zone }).collect();
    let target = place(&seats, &topology.partitions, topology.live.factor, topology.hash_seed);
    let counter = topology.epoch.counter;
    for (assignment, members) in topology.partitions.iter_mut().zip(target.copies) {
        let copies =
            members.into_iter().map(|member| Copy { member, sync_state: SyncState::InSync, since: counter }).collect();
        *assignment = Assignment { epoch: PartitionEpoch(counter), empty_since: counter, copies, former_primary: None };
    }
    topology
}

/// Whether a leaving member has nothing left that its intent must move away (rule L1, leaving).
pub fn drained(topology: &Topology, id: MemberId) -> bool {
    let Some(MemberState::Leaving(intent)) = topology.member(id).map(|member| member.state) else { return false };
    let nobody_left = !topology
        .members
        .iter()
        .any(|m| matches!(m.state, MemberState::Active | MemberState::Cordoned | MemberState::Joining));
    let stays =
        |copy: MemberId| topology.member(copy).is_some_and(|member| !matches!(member.state, MemberState::Leaving(_)));
    nobody_left
        || mutant!("departing_member_does_not_wait_for_its_copies")
        || topology.partitions.iter().all(|assignment| match intent {
            Intent::Restart => {
                !assignment.holds(id)
                    || assignment.primary() != Some(id)
                        && assignment.in_sync().filter(|copy| stays(*copy)).count() >= copies_to_stay(topology)
            }
            Intent::Depart => !assignment.holds(id),
        })
}

/// Returns how many in-sync copies a partition needs on staying members before a leaving member may drop its own: the
/// write quorum, capped by the number of staying members.
fn copies_to_stay(topology: &Topology) -> usize {
    let staying =
        topology.members.iter().filter(|m| matches!(m.state, MemberState::Active | MemberState::Cordoned)).count();
    (topology.live.write_quorum as usize).min(staying).max(1)
}

impl Next<'_> {
    fn mark_states(&mut self, input: &CoordinatorInput) {
        let is_down = |member: &Member| {
            input.down.contains(&(member.name.clone(), member.generation)) || input.ended.contains(&member.id)
        };
        // Remove a failed joiner instead of marking it down, which would count it toward the quorum (rule T6,
        // generations).
        self.topology.members.retain(|member| {
            member.state != MemberState::Joining || !is_down(member) || mutant!("dead_joining_member_is_a_voter")
        });
        for member in &mut self.topology.members {
            let down = is_down(member);
            if member.state.is_live() && down {
                member.state = MemberState::Down;
            }
            if member.state == MemberState::Away && input.overdue.contains(&member.id) {
                member.state = MemberState::Down;
            }
            let Some(wanted) = input.states.get(&member.id).copied() else { continue };
            if member.state.is_live() && member.state != MemberState::Joining && wanted != member.state {
                member.state = wanted;
            }
        }
    }

    /// Cancels departures while all other members are restarting, or the last of those would exit with the only copies
    /// (rule L1, leaving). The departure has to be requested again.
    fn keep_somebody(&mut self) {
        let any = |is: fn(MemberState) -> bool| self.topology.members.iter().any(|member| is(member.state));
        let stays = any(|state| matches!(state, MemberState::Active | MemberState::Cordoned | MemberState::Joining));
        let restarts = any(|state| state == MemberState::Leaving(Intent::Restart));
        if stays || !restarts || mutant!("last_member_leaves_with_the_only_copies") {
            return;
        }
        let departs = |member: &&mut Member| member.state == MemberState::Leaving(Intent::Depart);
        self.topology.members.iter_mut().filter(departs).for_each(|member| member.state = MemberState::Active);
    }

    /// Admits the joiners. A new generation replaces the former one, and new members join without a vote.
    fn admit_joiners(&mut self, input: &CoordinatorInput, voters_may_change: bool) {
        for (name, joiner) in &input.joiners {
            if input.down.contains(&(name.clone(), joiner.generation)) {
                continue;
            }
            let known = self.topology.members.iter().position(|member| member.name == *name);
            match known {
                Some(at) if self.topology.members[at].generation == joiner.generation => {}
                Some(at) if self.topology.members[at].has_vote && !voters_may_change => {}
                Some(at) => {
                    let former = self.topology.members.remove(at);
                    self.admit(name, joiner, Some(&former));
                }
                None => self.admit(name, joiner, None),
            }
        }
    }

    /// Activates one joining member that has caught up, or else removes one member that is to be forgotten. So at most
    /// one voter is added or removed (rule T3, quorum changes).
    fn change_voters(&mut self, input: &CoordinatorInput) {
        let all_vote = !self.topology.some_vote_for_all(input.max_voters);
        let gets_vote = all_vote && !self.topology.is_full(input.max_voters);
        let may_promote = input.votes_may_move || !gets_vote;
        let is_ready = |member: &Member| member.state == MemberState::Joining && input.caught_up.contains(&member.id);
        let promoted = self.topology.members.iter_mut().find(|member| may_promote && is_ready(member));
        if let Some(member) = promoted {
            member.state = MemberState::Active;
            member.has_vote = gets_vote;
        } else {
            let topology = &self.topology;
            // Before a voter is removed, its successor must get a vote.
            let may_lose = |member: &Member| {
                all_vote || !member.has_vote || (input.votes_may_move && !topology.has_candidate(input.max_voters))
            };
            let gone = topology.members.iter().position(|member| {
                input.forget.contains(&member.name) && removable(topology, member) && may_lose(member)
            });
            if let Some(at) = gone {
                self.topology.members.remove(at);
            }
        }
    }

    /// Updates the quorum. With a quorum of 1 each voter may have decided alone, so it is only raised while all voters
    /// run, and all must accept that (rule T3, quorum changes).
    fn update_quorum(&mut self, base: &Topology, max_voters: MaxVoters) {
        let all_run = self.topology.voters().all(|member| member.state.is_live());
        if base.quorum > 1 || all_run {
            self.topology.quorum = self.topology.wanted_quorum(max_voters);
        }
    }

    /// Adds a member. A new generation inherits its predecessor's vote.
    fn admit(&mut self, name: &MemberName, joiner: &Joiner, former: Option<&Member>) {
        let id = MemberId(self.topology.next_member);
        self.topology.next_member += 1;
        let is_new = former.is_none_or(|former| former.state == MemberState::Joining);
        let member = joiner.member(id, name, if is_new { MemberState::Joining } else { MemberState::Active });
        let has_vote = former.is_some_and(|former| former.has_vote);
        self.topology.members.push(Member { has_vote, ..member });
    }

    /// Moves one vote, but only if the voters are otherwise unchanged: consecutive quorums must overlap.
    fn move_vote(&mut self, base: &Topology, input: &CoordinatorInput) {
        let same_voters = self.topology.voters().map(|member| member.id).eq(base.voters().map(|member| member.id));
        if input.votes_may_move && same_voters {
            self.topology.move_vote(input.max_voters);
        }
    }

    /// Closes the cluster when all members are restarting: writes stop, and members that have left stay in sync, so any
    /// of their volumes is enough (rule V6, closed clusters). Reopens it as soon as a member stays.
    fn close_or_open(&mut self, input: &CoordinatorInput) {
        let topology = &self.topology;
        let has_volumes = input.restoring.is_some();
        if topology.live().next().is_some() {
            self.topology.closed = has_volumes && topology.all_restart();
        }
    }

    fn state(&self, id: MemberId) -> Option<MemberState> {
        self.topology.member(id).map(|member| member.state)
    }

    fn is_leaving(&self, id: MemberId) -> bool {
        matches!(self.state(id), Some(MemberState::Leaving(_)))
    }

    /// Removes copies on members that are down, and promotes an in-sync or eligible copy where that was the primary.
    fn remove_down_copies(&mut self) {
        let live: BTreeSet<MemberId> = self.topology.live().map(|member| member.id).collect();
        let leaving: BTreeSet<MemberId> = live.iter().copied().filter(|id| self.is_leaving(*id)).collect();
        let counter = self.counter;
        for assignment in &mut self.topology.partitions {
            let before = assignment.primary();
            assignment.former_primary = assignment.former_primary.filter(|from| live.contains(from));
            let last = assignment.copies.iter().filter(|copy| copy.has_all()).copied().collect();
            assignment.copies.retain(|copy| live.contains(&copy.member));
            if assignment.primary() == before {
                continue;
            }
            // Prefer an in-sync copy, which also has everything that was read, then a copy that stays, then the
            // eligible copy that was in sync most recently.
            let place = |copy: &Copy| {
                let eligible = (copy.sync_state == SyncState::Eligible).then_some(Reverse(copy.since));
                (eligible.is_some(), leaving.contains(&copy.member), eligible)
            };
            let successor = (0..assignment.copies.len())
                .filter(|at| assignment.copies[*at].has_all() || mutant!("incomplete_copy_is_promoted"))
                .filter(|at| assignment.copies[*at].in_sync() || !mutant!("complete_copy_out_of_sync_is_not_promoted"))
                .min_by_key(|at| place(&assignment.copies[*at]));
            let Some(at) = successor else {
                // No copy with every acknowledged write is left, and the others must not be served (rule W2,
                // acknowledged writes). The topology keeps naming the last complete copies: their snapshots may have
                // the entries (rule S1, restored snapshots).
                assignment.copies = last;
                continue;
            };
            assignment.copies[at].sync_state = SyncState::InSync;
            assignment.copies[..=at].rotate_right(1);
            if assignment.former_primary == assignment.primary() {
                assignment.former_primary = None;
            }
            assignment.epoch = mutant!("promoted_copy_keeps_the_epoch", PartitionEpoch(counter), assignment.epoch);
        }
    }

    fn apply_copy_reports(&mut self, input: &CoordinatorInput) {
        for copy_id in &input.in_sync {
            if let Some(copy) = self.reported_copy(copy_id) {
                copy.sync_state = SyncState::InSync;
            }
        }
        let counter = self.counter;
        for (copy_id, lost) in &input.lost {
            if let Some(copy) = self.reported_copy(copy_id) {
                let mark =
                    if copy.has_all() && *lost == Demotion::Silent { SyncState::Eligible } else { SyncState::Building };
                *copy = Copy { sync_state: mark, since: counter, ..*copy };
            }
        }
    }

    /// Demotes eligible copies of partitions that can acknowledge writes without them, because they will soon miss one
    /// (rule W2, acknowledged writes).
    fn end_eligibility(&mut self) {
        let topology = &self.topology;
        let needed =
            mutant!("copy_stays_eligible_after_writes_without_it", topology.live.write_quorum as usize, usize::MAX);
        let acknowledges: Vec<bool> =
            topology.partitions.iter().map(|assignment| topology.running(assignment).count() >= needed).collect();
        for (assignment, _) in self.topology.partitions.iter_mut().zip(acknowledges).filter(|(_, yes)| *yes) {
            for copy in assignment.copies.iter_mut().filter(|copy| copy.sync_state == SyncState::Eligible) {
                copy.sync_state = SyncState::Building;
            }
        }
    }

    /// The copy that a report is about, unless the report is outdated.
    fn reported_copy(&mut self, copy_id: &CopyId) -> Option<&mut Copy> {
        let assignment = self.topology.partitions.get_mut(copy_id.partition.index())?;
        if assignment.epoch != copy_id.epoch && !mutant!("sync_claim_of_an_older_epoch_is_accepted") {
            return None;
        }
        assignment.copies.iter_mut().skip(1).find(|copy| {
            copy.member == copy_id.member && (copy.since == copy_id.since || mutant!("late_sync_claim_is_accepted"))
        })
    }

    /// Applies new settings. A read or write quorum only rises once the partitions have enough copies, or requests
    /// would fail until those are built. Until then the settings keep their old generation, so that the change is
    /// requested again.
    fn change_settings(&mut self, input: &CoordinatorInput) {
        let former = self.topology.live;
        let Some(wanted) = input.live.filter(|live| live.generation > former.generation) else { return };
        self.topology.live = wanted;
        let risen = |wanted: u32, former: u32| if wanted > former { wanted as usize } else { 0 };
        let highest =
            risen(wanted.write_quorum, former.write_quorum).max(risen(wanted.read_quorum, former.read_quorum));
        let short = |assignment: &Assignment| {
            self.topology.running(assignment).count() < self.topology.copies_possible(assignment).min(highest)
        };
        if self.topology.partitions.iter().any(short) {
            self.topology.live = LiveSettings {
                generation: former.generation,
                read_quorum: wanted.read_quorum.min(former.read_quorum),
                write_quorum: wanted.write_quorum.min(former.write_quorum),
                ..wanted
            };
        }
    }

    fn move_towards_target(&mut self, restoring: Option<&Restoring>) {
        let Some(target) = self.target() else { return };
        let away = self.topology.in_state(MemberState::Away).next().is_some();
        let mut builds: BTreeMap<MemberId, usize> = BTreeMap::new();
        for copy in self.topology.partitions.iter().flat_map(|assignment| &assignment.copies) {
            *builds.entry(copy.member).or_default() += usize::from(!copy.in_sync());
        }
        let mut handovers = 0;
        for (partition, wanted) in target.copies.into_iter().enumerate() {
            if !self.topology.partitions[partition].copies.iter().any(|copy| self.topology.is_live(copy.member)) {
                self.restore_or_start_empty(partition, &wanted, restoring);
                continue;
            }
            self.add_copies(partition, &wanted, away, &mut builds);
            let moved = handovers < MAX_HANDOVERS && self.hand_over(partition, &wanted);
            handovers += usize::from(moved);
            if !moved {
                self.drop_surplus(partition, &wanted);
            }
        }
    }

    /// Computes the target placement. Returns `None` while no member can take partitions.
    fn target(&self) -> Option<Target> {
        let topology = &self.topology;
        let seated = |state: MemberState| {
            matches!(state, MemberState::Active | MemberState::Cordoned | MemberState::Leaving(Intent::Restart))
        };
        let taking = topology.members.iter().any(|member| member.state == MemberState::Active);
        if !taking {
            return None;
        }
        let seats: Vec<Seat<'_>> = topology
            .members
            .iter()
            .filter(|member| seated(member.state))
            .map(|member| Seat { id: member.id, zone: &member.zone })
            .collect();
        let mut target = place(&seats, &topology.partitions, topology.live.factor, topology.hash_seed);
        for (partition, wanted) in target.copies.iter_mut().enumerate() {
            self.keep_while_unsettled(partition, wanted);
            self.pass_over_restarting(partition, wanted);
        }
        Some(target)
    }

    /// Suspends rebalancing while a member is cordoned or away: only missing copies are added.
    fn keep_while_unsettled(&self, partition: usize, wanted: &mut Vec<MemberId>) {
        let quiet = |m: &Member| {
            !matches!(m.state, MemberState::Cordoned | MemberState::Away | MemberState::Leaving(Intent::Restart))
        };
        if self.topology.members.iter().all(quiet) {
            return;
        }
        let factor = self.topology.live.factor as usize;
        let departs = |id: MemberId| self.state(id) == Some(MemberState::Leaving(Intent::Depart));
        let current: Vec<MemberId> = self.topology.partitions[partition]
            .copies
            .iter()
            .map(|copy| copy.member)
            .filter(|id| self.topology.is_live(*id) && !departs(*id))
            .collect();
        let added: Vec<MemberId> = wanted
            .iter()
            .copied()
            .filter(|id| !current.contains(id) && self.state(*id) == Some(MemberState::Active))
            .collect();
        *wanted = current;
        let vacancies = factor.saturating_sub(wanted.len());
        wanted.extend(added.into_iter().take(vacancies));
    }

    /// Adjusts the target so that a restarting member keeps its copies but is no primary, and enough other copies exist
    /// for a write.
    fn pass_over_restarting(&self, partition: usize, wanted: &mut Vec<MemberId>) {
        let restarts = |id: &MemberId| self.state(*id) == Some(MemberState::Leaving(Intent::Restart));
        if !wanted.iter().any(restarts) {
            return;
        }
        wanted.sort_by_key(restarts);
        let staying = wanted.iter().filter(|id| !restarts(id)).count();
        let needed = copies_to_stay(&self.topology);
        let mut spare: Vec<MemberId> = self
            .topology
            .in_state(MemberState::Active)
            .map(|member| member.id)
            .filter(|id| !wanted.contains(id))
            .collect();
        let seats = spare.len();
        spare.sort_by_key(|id| (rotation(partition, *id, seats), *id));
        let extra: Vec<MemberId> = spare.into_iter().take(needed.saturating_sub(staying)).collect();
        wanted.splice(staying..staying, extra);
    }

    /// Restores a partition without a live copy from a snapshot, or starts it empty.
    fn restore_or_start_empty(&mut self, partition: usize, wanted: &[MemberId], restoring: Option<&Restoring>) {
        match self.source(partition, restoring) {
            Source::Wait => {}
            Source::Nobody => self.start_empty(partition, wanted),
            Source::Snapshot(member) => {
                let assignment = &mut self.topology.partitions[partition];
                // The restored copy is not a new build, so it keeps its `since`.
                let since = assignment.copies.first().map_or(0, |copy| copy.since);
                assignment.copies = vec![Copy { member, sync_state: SyncState::InSync, since }];
                assignment.epoch = PartitionEpoch(self.counter);
            }
        }
    }

    /// Finds the source for a partition: the highest final snapshot of a member whose copy was last in sync or
    /// eligible. Such a snapshot has every acknowledged write.
    fn source(&self, partition: usize, restoring: Option<&Restoring>) -> Source {
        let last = &self.topology.partitions[partition].copies;
        let Some(restoring) = restoring.filter(|_| !last.is_empty()) else { return Source::Nobody };
        if self.topology.live().any(|member| !restoring.returned.contains_key(&member.id)) {
            return Source::Wait;
        }
        let own = |keeps: &&Arc<SnapshotIndex>| {
            keeps.cluster.is_same_cluster(self.topology.cluster) || mutant!("snapshot_of_another_cluster_is_restored")
        };
        let keepers: Vec<(MemberId, &SavedPartition)> = restoring
            .returned
            .iter()
            .filter_map(|(id, keeps)| Some((*id, own(&keeps).then(|| keeps.get(Partition(partition as u16)))??)))
            .collect();
        let is_final = |kept: &SavedPartition| match kept.final_of {
            Some(id) => last.iter().any(|copy| copy.member == id) || mutant!("outdated_final_snapshot_is_restored"),
            None => mutant!("periodic_snapshot_counts_as_final"),
        };
        let best = |keepers: &mut dyn Iterator<Item = &(MemberId, &SavedPartition)>| {
            let last = |(_, kept): &&(MemberId, &SavedPartition)| kept.last;
            mutant!("oldest_snapshot_is_restored", keepers.max_by_key(last), keepers.min_by_key(last))
                .map(|(id, _)| *id)
        };
        let away = last.iter().any(|copy| self.state(copy.member) == Some(MemberState::Away));
        match best(&mut keepers.iter().filter(|(_, kept)| is_final(kept))) {
            Some(id) if self.state(id) == Some(MemberState::Joining) => Source::Wait,
            Some(id) => Source::Snapshot(id),
            None if away && !mutant!("partition_does_not_wait_for_its_last_copy") => Source::Wait,
            None if restoring.lossy => {
                let voters = |id: MemberId| self.state(id) != Some(MemberState::Joining);
                best(&mut keepers.iter().filter(|(id, _)| voters(*id))).map_or(Source::Nobody, Source::Snapshot)
            }
            None => Source::Nobody,
        }
    }

    fn start_empty(&mut self, partition: usize, wanted: &[MemberId]) {
        let counter = self.counter;
        let live: Vec<MemberId> = wanted.iter().copied().filter(|id| self.topology.is_live(*id)).collect();
        let assignment = &mut self.topology.partitions[partition];
        // Empty copies are in sync with each other.
        assignment.copies =
            live.into_iter().map(|member| Copy { member, sync_state: SyncState::InSync, since: counter }).collect();
        assignment.epoch = PartitionEpoch(counter);
        assignment.empty_since = counter;
    }

    /// Starts building the wanted copies that are missing. `builds` counts each member's running builds. While a member
    /// is `away`, only partitions with too few copies for a write on the members that stay get new ones.
    fn add_copies(
        &mut self,
        partition: usize,
        wanted: &[MemberId],
        away: bool,
        builds: &mut BTreeMap<MemberId, usize>,
    ) {
        let needed = copies_to_stay(&self.topology);
        for id in wanted {
            let assignment = &self.topology.partitions[partition];
            let takes =
                matches!(self.state(*id), Some(MemberState::Active)) && !mutant!("lost_copies_are_not_replaced");
            let takes_writes = assignment.copies.len() >= needed;
            let staying = assignment.copies.iter().filter(|copy| !self.is_leaving(copy.member)).count();
            let rests = away && mutant!("leaving_member_counts_while_another_is_away", staying >= needed, takes_writes);
            let building = builds.entry(*id).or_default();
            let is_full = takes_writes && *building >= MAX_BUILDS_PER_MEMBER;
            if assignment.holds(*id) || !takes || rests || is_full {
                continue;
            }
            *building += 1;
            let copy = Copy { member: *id, sync_state: SyncState::Building, since: self.counter };
            self.topology.partitions[partition].copies.push(copy);
        }
    }

    /// Hands the primary role to the wanted member, if its copy is in sync and enough others are. Returns whether the
    /// primary has changed.
    fn hand_over(&mut self, partition: usize, wanted: &[MemberId]) -> bool {
        let counter = self.counter;
        let needed = copies_to_stay(&self.topology);
        let assignment = &self.topology.partitions[partition];
        let leaves = |id: MemberId| self.is_leaving(id);
        let Some(primary) = assignment.primary() else { return false };
        let staying = assignment.in_sync().filter(|id| !leaves(*id)).count();
        let first_choice = wanted.first().copied();
        if first_choice == Some(primary) || (leaves(primary) && staying < needed) {
            return false;
        }
        // A leaving member doesn't wait for the ideal successor.
        let successor = assignment
            .in_sync()
            .find(|id| Some(*id) == first_choice)
            .or(first_choice.filter(|id| assignment.holds(*id) && mutant!("partition_is_handed_to_an_incomplete_copy")))
            .or_else(|| assignment.in_sync().find(|id| leaves(primary) && !leaves(*id)))
            .filter(|id| !self.recently_started.contains(id));
        let Some(at) = successor.and_then(|id| assignment.copies.iter().position(|copy| copy.member == id)) else {
            return false;
        };
        let assignment = &mut self.topology.partitions[partition];
        assignment.copies[..=at].rotate_right(1);
        assignment.epoch = PartitionEpoch(counter);
        assignment.former_primary = Some(primary);
        true
    }

    /// Removes surplus copies once all wanted copies are in sync.
    fn drop_surplus(&mut self, partition: usize, wanted: &[MemberId]) {
        let assignment = &mut self.topology.partitions[partition];
        let whole = wanted.iter().all(|id| assignment.in_sync().any(|copy| copy == *id));
        if whole && assignment.former_primary.is_none() {
            let primary = assignment.primary();
            assignment.copies.retain(|copy| wanted.contains(&copy.member) || Some(copy.member) == primary);
        }
    }
}

fn removable(topology: &Topology, member: &Member) -> bool {
    let holds = topology.partitions.iter().any(|assignment| assignment.holds(member.id));
    match member.state {
        MemberState::Down | MemberState::Away | MemberState::Joining => true,
        MemberState::Leaving(_) => !holds,
        MemberState::Active | MemberState::Cordoned => false,
    }
}

fn rotation(partition: usize, id: MemberId, members: usize) -> usize {
    (partition + id.0 as usize) % members.max(1)
}

/// Returns the ID by which a primary reports on one copy.
pub fn copy_id(partition: Partition, assignment: &Assignment, copy: Copy) -> CopyId {
    CopyId { partition, epoch: assignment.epoch, member: copy.member, since: copy.since }
}

#[cfg(test)]
mod tests;
