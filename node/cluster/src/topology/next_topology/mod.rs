//! Plans the next topology: a pure function of the one before it and of what the coordinator observed (rules T3, T6, T7
//! and T9, the topology; rule L1, leaving; rule W2, acknowledged writes).
//!
//! [`next_topology`] goes through these steps, each a method of `Next`:
//!
//! 1. members that are down, and requested state changes
//! 2. joining and leaving: at most one voter per topology, unless no other quorum can decide
//! 3. a new primary for each partition that lost its primary
//! 4. builds that no longer fit, and primaries' reports about their replicas
//! 5. votes move to other members
//! 6. new settings
//! 7. moves towards the target of [`place`]: restore partitions, build missing copies, hand over primaries, drop
//!    surplus copies
//! 8. eligible copies are rebuilt where enough others are in sync for a write
//!
//! Moves are spread over many topologies, so that they disturb no client: a copy is only dropped when its replacement
//! is in sync.

mod capacity;
mod fit;
mod invariants;
mod moves;
mod restore;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mizuya_settings::Restore;
use mizuya_store::{partition::Partition, version::PartitionEpoch};

use super::{
    Assignment, Copy, LiveSettings, Purpose, SyncState, Topology,
    electorate::MaxVoters,
    memory_map::MemoryMap,
    placement::{Seat, place},
};
use crate::{
    membership::member::{Generation, Intent, Member, MemberId, MemberName, MemberState, Past, ProtocolRange},
    topology::{
        copy_report::{CopyId, Demotion},
        saved_state::SnapshotIndex,
    },
};

/// A node that wants to be a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joiner {
    pub generation: Generation,
    pub client_port: u16,
    pub peer_port: u16,
    pub zone: String,
    pub machine: String,
    pub is_arbiter: bool,
    pub has_volume: bool,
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
            machine: self.machine.clone(),
            is_arbiter: self.is_arbiter,
            has_volume: self.has_volume,
            past: Past::default(),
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
    /// Members that were declared down, still run, and ask to rejoin (rule U2, rejoining).
    pub rejoining: BTreeSet<MemberId>,
    /// Members that know that all members are leaving, and whose clients' scripts and transactions have finished.
    pub ready_to_close: BTreeSet<MemberId>,
    pub overdue: Overdue,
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
    /// Partitions that have just refused writes for lack of copies.
    pub wanted: BTreeSet<Partition>,
    /// Members that have just started. They acknowledge no topology until the leases that their previous generation may
    /// have confirmed have expired (rule W7, leases), so a partition handed to one would be unavailable until then.
    pub recently_started: BTreeSet<MemberId>,
    /// `None` if the cluster has no volumes.
    pub restore: Option<Restore>,
    /// The data that live members kept from earlier memberships (rule S1, restored snapshots). Filled only while some
    /// partition has no live copy.
    pub returned: BTreeMap<MemberId, Arc<SnapshotIndex>>,
    pub memory: Arc<MemoryMap>,
    /// The copies of a departing or removed member are rebuilt even if that evicts protected entries.
    pub allows_eviction: bool,
    /// This member holds only stand-ins (rule U9, surge nodes).
    pub surge_node: Option<MemberName>,
    pub max_voters: MaxVoters,
    /// Whether the voters have been unchanged for at least a lease. Otherwise a member that knows neither of the last
    /// two voter sets might hold a lease that no quorum can end (rule T11, five voters).
    pub votes_may_move: bool,
}

/// The deadlines that have passed, with the missing members that have let them pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overdue {
    /// A member that is away now counts as down (rule L1, leaving).
    pub rejoin: BTreeSet<MemberId>,
    /// Partitions no longer wait for the member (rule U3, last holders).
    pub restore: BTreeSet<MemberId>,
    /// The member's stand-ins may evict ordinary entries (rule U1, spare copies).
    pub repair: BTreeSet<MemberId>,
    /// As `repair`, for the stand-ins without which writes are refused.
    pub write_quorum: BTreeSet<MemberId>,
    /// All members have run for `repair_after`, so moves between them may evict ordinary entries.
    pub rebalance: bool,
}

struct Next<'a> {
    topology: Topology,
    counter: u64,
    input: &'a CoordinatorInput,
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
    let mut next = Next { topology: base.clone(), counter, input };
    // A leaving member relies on this mark, so it must not outlive the member states that it was planned for.
    next.topology.partitions.iter_mut().for_each(|assignment| assignment.lacks_memory = false);
    next.topology.queued_builds = 0;
    if settled {
        next.topology.partitions.iter_mut().for_each(|assignment| assignment.former_primary = None);
    }
    next.mark_states();
    next.keep_somebody();
    let voters_may_change = known != BaseState::MayBeCommitted;
    next.admit_joiners(voters_may_change);
    next.readmit(voters_may_change);
    if voters_may_change {
        next.change_voters();
        next.go_on_alone(base);
    }
    if input.quorum_lost {
        next.topology.move_all_votes(input.max_voters);
    }
    if settled {
        next.close_or_open();
    }
    if !next.topology.closed || mutant!("who_leaves_a_closed_cluster_loses_its_marks") {
        next.reserve_homes();
        next.remove_down_copies();
        next.cancel_builds_without_memory();
        next.apply_copy_reports();
    }
    if settled {
        next.move_vote(base);
        next.change_settings();
    }
    if settled && !next.topology.awaits_second_voter(input.max_voters) {
        next.move_towards_target(base);
    }
    if voters_may_change {
        next.update_quorum(base, input.max_voters);
    }
    next.end_eligibility();
    next.forget_past_ids();
    let is_same = |(a, b): (&Assignment, &Assignment)| {
        (&a.copies, a.epoch, &a.reserved, a.lacks_memory) == (&b.copies, b.epoch, &b.reserved, b.lacks_memory)
    };
    let Topology { partitions, members, live, quorum, closed, .. } = &next.topology;
    let only_settled = partitions.iter().zip(&base.partitions).all(is_same)
        && (members, live, quorum, closed) == (&base.members, &base.live, &base.quorum, &base.closed);
    // A peer may have sent any base.
    if cfg!(debug_assertions) && !only_settled && base.fault().is_none() {
        next.check_invariants(base, known);
    }
    (!only_settled).then_some(next.topology)
}

/// Completes the first topology of a cluster: places the partitions on its members (rule T4, who may vote).
pub fn first_topology(mut topology: Topology, max_voters: MaxVoters) -> Topology {
    topology.elect(max_voters);
    let seats: Vec<Seat<'_>> = topology.live_data_members().map(Seat::of).collect();
    let target = place(&seats, &topology.partitions, topology.live.factor, topology.hash_seed);
    let counter = topology.ballot.counter;
    for (assignment, members) in topology.partitions.iter_mut().zip(target) {
        let copies = members.into_iter().map(|member| Copy::new(member, SyncState::InSync, counter)).collect();
        *assignment =
            Assignment { epoch: PartitionEpoch(counter), empty_since: counter, copies, ..Assignment::default() };
    }
    topology
}

/// Whether a leaving member has nothing left that its intent must move away (rule L1, leaving).
pub fn drained(topology: &Topology, id: MemberId) -> bool {
    let Some(MemberState::Leaving(intent)) = topology.member(id).map(|member| member.state) else { return false };
    let nobody_left = !topology
        .data_members()
        .any(|m| matches!(m.state, MemberState::Active | MemberState::Cordoned | MemberState::Joining));
    let can_do_without = |assignment: &Assignment| {
        let staying = assignment.in_sync().filter(|copy| topology.stays(*copy)).count();
        let is_handed_over = assignment.primary() != Some(id);
        if assignment.lacks_memory {
            let is_built = |copy: &Copy| copy.in_sync() || !topology.stays(copy.member);
            assignment.copies.iter().all(is_built) && (is_handed_over || staying == 0)
        } else {
            is_handed_over && staying >= copies_to_stay(topology)
        }
    };
    nobody_left
        || mutant!("departing_member_does_not_wait_for_its_copies")
        || topology.partitions.iter().all(|assignment| match intent {
            Intent::Restart => !assignment.holds(id) || can_do_without(assignment),
            Intent::Depart => !assignment.holds(id),
        })
}

/// Returns how many in-sync copies a partition needs on staying members before a leaving member may drop its own: the
/// larger quorum, capped by the number of staying members.
fn copies_to_stay(topology: &Topology) -> usize {
    let staying =
        topology.data_members().filter(|m| matches!(m.state, MemberState::Active | MemberState::Cordoned)).count();
    let read_quorum = mutant!("restart_ignores_the_read_quorum", topology.live.read_quorum, 1);
    (topology.live.write_quorum.max(read_quorum) as usize).min(staying).max(1)
}

impl Next<'_> {
    fn mark_states(&mut self) {
        let is_down = |member: &Member| {
            self.input.down.contains(&(member.name.clone(), member.generation)) || self.input.ended.contains(&member.id)
        };
        // Remove a failed joiner instead of marking it down, which would count it toward the quorum (rule T6,
        // generations).
        self.topology.members.retain(|member| {
            member.state != MemberState::Joining || !is_down(member) || mutant!("dead_joining_member_is_a_voter")
        });
        for member in &mut self.topology.members {
            let down = is_down(member);
            if member.state.is_live() && down {
                member.past.has_left = matches!(member.state, MemberState::Leaving(_));
                member.state = MemberState::Down;
            }
            if member.state == MemberState::Away && self.input.overdue.rejoin.contains(&member.id) {
                member.state = MemberState::Down;
            }
            let Some(wanted) = self.input.states.get(&member.id).copied() else { continue };
            if member.state.is_live() && member.state != MemberState::Joining && wanted != member.state {
                member.state = wanted;
                member.past.has_left = wanted == MemberState::Away;
            }
        }
    }

    /// Cancels departures while all other members are restarting, or the last of those would exit with the only copies
    /// (rule L1, leaving). The departure has to be requested again.
    fn keep_somebody(&mut self) {
        let any = |is: fn(MemberState) -> bool| self.topology.data_members().any(|member| is(member.state));
        let stays = any(|state| matches!(state, MemberState::Active | MemberState::Cordoned | MemberState::Joining));
        let restarts = any(|state| state == MemberState::Leaving(Intent::Restart));
        if stays || !restarts || mutant!("last_member_leaves_with_the_only_copies") {
            return;
        }
        let departs = |member: &&mut Member| member.state == MemberState::Leaving(Intent::Depart) && !member.is_arbiter;
        self.topology.members.iter_mut().filter(departs).for_each(|member| member.state = MemberState::Active);
    }

    /// Admits the joiners. A new generation replaces the former one, and new members join without a vote.
    fn admit_joiners(&mut self, voters_may_change: bool) {
        for (name, joiner) in &self.input.joiners {
            if self.input.down.contains(&(name.clone(), joiner.generation)) {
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

    /// Gives the members that rejoin new IDs, so that nothing that they sent before counts for their new copies.
    fn readmit(&mut self, voters_may_change: bool) {
        let rejoins =
            |member: &mut Member| self.input.rejoining.contains(&member.id) && (voters_may_change || !member.has_vote);
        let rejoining: Vec<Member> = self.topology.members.extract_if(.., rejoins).collect();
        for former in rejoining {
            let id = MemberId(self.topology.next_member);
            self.topology.next_member += 1;
            let past = Past { rejoins: former.past.rejoins + 1, ..former.legacy() };
            self.topology.members.push(Member { id, state: MemberState::Active, past, ..former });
        }
    }

    fn forget_past_ids(&mut self) {
        let Topology { members, partitions, .. } = &mut self.topology;
        let is_listed = |id: &MemberId| partitions.iter().any(|each| each.holds(*id) || each.reserved.contains(id));
        for member in members {
            member.past.ids.retain(is_listed);
        }
    }

    /// Activates one joining member that has caught up, or else removes one member that is to be forgotten. So at most
    /// one voter is added or removed (rule T3, quorum changes).
    fn change_voters(&mut self) {
        let all_vote = !self.topology.some_vote_for_all(self.input.max_voters);
        let gets_vote = all_vote && !self.topology.is_full(self.input.max_voters);
        let may_promote = self.input.votes_may_move || !gets_vote;
        let is_ready =
            |member: &Member| member.state == MemberState::Joining && self.input.caught_up.contains(&member.id);
        let promoted = self.topology.members.iter_mut().find(|member| may_promote && is_ready(member));
        if let Some(member) = promoted {
            member.state = MemberState::Active;
            member.has_vote = gets_vote;
        } else {
            let topology = &self.topology;
            // Before a voter is removed, its successor must get a vote.
            let may_lose = |member: &Member| {
                all_vote
                    || !member.has_vote
                    || (self.input.votes_may_move && !topology.has_candidate(self.input.max_voters))
            };
            let gone = topology.members.iter().position(|member| {
                self.input.forget.contains(&member.name) && removable(topology, member) && may_lose(member)
            });
            if let Some(at) = gone {
                self.topology.members.remove(at);
            }
        }
    }

    /// Lets the member of a pair go on whose partner has left. A later topology would lack a quorum (rule T17, pairs).
    fn go_on_alone(&mut self, base: &Topology) {
        if self.has_voters_of(base) {
            self.topology.excuse_partner();
        }
        if self.topology.voters().count() == 1 {
            self.update_quorum(base, self.input.max_voters);
        }
    }

    fn has_voters_of(&self, base: &Topology) -> bool {
        self.topology.voters().map(|member| member.id).eq(base.voters().map(|member| member.id))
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
        let past = former.map_or_default(Member::legacy);
        self.topology.members.push(Member { has_vote, past, ..member });
    }

    /// Moves one vote, but only if the voters are otherwise unchanged: consecutive quorums must overlap.
    fn move_vote(&mut self, base: &Topology) {
        if self.input.votes_may_move && self.has_voters_of(base) {
            self.topology.move_vote(self.input.max_voters);
        }
    }

    /// Closes the cluster when all members are restarting and ready, or when an exit ends the quorum: writes stop, and
    /// members that have left stay in sync, so any of their volumes is enough (rule V6, closed clusters). Reopens it as
    /// soon as a quorum runs and a member stays.
    fn close_or_open(&mut self) {
        let topology = &self.topology;
        let has_volumes = self.input.restore.is_some();
        let are_ready = topology.live().all(|member| self.input.ready_to_close.contains(&member.id));
        let all_stop = topology.all_restart() && (topology.closed || are_ready);
        let lacks_quorum = topology.lacks_quorum() && !mutant!("exit_that_ends_the_quorum_leaves_the_cluster_open");
        if topology.live().next().is_some() {
            self.topology.closed = has_volumes && (all_stop || lacks_quorum);
        }
        // Frozen primaries evict nothing, so a build could exceed its member's memory.
        for assignment in self.topology.partitions.iter_mut().filter(|_| self.topology.closed) {
            assignment.copies.retain(|copy| copy.has_all() || copy.purpose == Purpose::Home);
        }
    }

    fn state(&self, id: MemberId) -> Option<MemberState> {
        self.topology.member(id).map(|member| member.state)
    }

    fn is_leaving(&self, id: MemberId) -> bool {
        matches!(self.state(id), Some(MemberState::Leaving(_)))
    }

    /// Reserves the places of the copies that are about to be removed, so that a member gets its own partitions back:
    /// they are known to fit, and it may still have their entries (rule U1, spare copies).
    fn reserve_homes(&mut self) {
        for partition in 0..self.topology.partitions.len() {
            let topology = &self.topology;
            let Assignment { copies, reserved, .. } = &topology.partitions[partition];
            let has_source = copies.iter().any(|copy| copy.has_all() && topology.is_live(copy.member));
            let removed = copies.iter().filter(|copy| !has_source || !topology.is_live(copy.member));
            let homes =
                removed.filter(|copy| copy.purpose == Purpose::Home && !mutant!("missing_member_loses_its_place"));
            let mut heirs = Vec::new();
            for heir in homes.map(|copy| &copy.member).chain(reserved).filter_map(|id| topology.heir_of(*id)) {
                if !heirs.contains(&heir.id) {
                    heirs.push(heir.id);
                }
            }
            self.topology.partitions[partition].reserved = heirs;
        }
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

    fn apply_copy_reports(&mut self) {
        for copy_id in &self.input.in_sync {
            if let Some(copy) = self.reported_copy(copy_id) {
                copy.sync_state = SyncState::InSync;
            }
        }
        let counter = self.counter;
        for (copy_id, lost) in &self.input.lost {
            if *lost == Demotion::Dropped {
                self.drop_stand_in(copy_id);
            } else if let Some(copy) = self.reported_copy(copy_id) {
                let mark =
                    if copy.has_all() && *lost == Demotion::Silent { SyncState::Eligible } else { SyncState::Building };
                *copy = Copy { sync_state: mark, since: counter, ..*copy };
            }
        }
    }

    fn drop_stand_in(&mut self, copy_id: &CopyId) {
        let Some(copy) = self.reported_copy(copy_id).copied() else { return };
        if self.topology.is_expendable(self.topology.assignment(copy_id.partition), &copy) {
            self.topology.partitions[copy_id.partition.index()].copies.retain(|other| *other != copy);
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
    fn change_settings(&mut self) {
        let former = self.topology.live;
        let Some(wanted) = self.input.live.filter(|live| live.generation > former.generation) else { return };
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
}

fn removable(topology: &Topology, member: &Member) -> bool {
    let holds = topology.partitions.iter().any(|assignment| assignment.holds(member.id));
    match member.state {
        MemberState::Down | MemberState::Away | MemberState::Joining => true,
        MemberState::Leaving(_) => !holds,
        MemberState::Active | MemberState::Cordoned => false,
    }
}

/// Returns the ID by which a primary reports on one copy.
pub fn copy_id(partition: Partition, assignment: &Assignment, copy: Copy) -> CopyId {
    CopyId { partition, epoch: assignment.epoch, member: copy.member, since: copy.since }
}

#[cfg(test)]
mod tests;
