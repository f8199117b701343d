//! The topology: the members, and the assignment of partitions to them (rules T1 to T9, the topology).
//!
//! One topology is committed at a time. Each is complete and replaces the one before it, like a configuration in Raft;
//! there is no log. An example with three members and two copies of each partition:
//!
//! ```text
//! epoch 1790000123  members a #1, b #2, c #3     partition 0: a (primary), b (in sync)
//!                                                partition 1: b (primary), c (in sync) ...
//! b is lost:
//! epoch 1790000124  members a #1, b down, c #3   partition 0: a, c (building)
//!                                                partition 1: c, a (building) ...
//! ```
//!
//! [`next_topology`] plans each topology, [`placement`] computes the target assignment, [`proposer`] and [`voter`]
//! commit it, and every command reads it from [`view`].

pub mod copy_report;
pub mod difference;
pub mod electorate;
pub mod memory_map;
pub mod next_topology;
pub mod placement;
pub mod proposer;
pub mod saved_state;
pub(crate) mod view;
pub mod voter;

use std::collections::BTreeSet;

use mizuya_settings::{ReadFrom, quorum::MemberQuorum};
use mizuya_store::{
    commands::request::AttemptId,
    partition::Partition,
    version::{PartitionEpoch, Version},
};

use self::electorate::MaxVoters;
pub use self::view::Routing;
use crate::membership::member::{Generation, Intent, Member, MemberId, MemberName, MemberState, ProtocolRange};

/// Orders topologies: by counter, then by proposer (rule T1, two rounds).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// The topology's *epoch*, which rises with each topology. A cluster's first is the Unix time in seconds (rule T4,
    /// who may vote).
    pub counter: u64,
    /// Generation of the member that proposed it.
    pub proposer: u64,
}

/// Identifies a cluster in its upper half, and one start of that cluster in its lower half. A restore from volumes is a
/// new start (rule T4, who may vote; rule V4, two clusters of one name). Topologies of different starts are not
/// comparable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Both halves should be random.
    pub fn new(cluster: u64, start: u64) -> Self {
        Self(u128::from(cluster) << 64 | u128::from(start))
    }

    /// The same cluster after a start from volumes.
    pub fn restarted(self, start: u64) -> Self {
        Self::new((self.0 >> 64) as u64, start)
    }

    /// Whether both IDs are starts of the same cluster, so that entries of one are valid in the other.
    pub fn is_same_cluster(self, other: Self) -> bool {
        self.0 >> 64 == other.0 >> 64
    }
}

/// Which writes a copy is known to have (rule W2, acknowledged writes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// The copy has every acknowledged write, and each further write waits for it.
    InSync,
    /// The copy is out of sync but has every acknowledged write, like Kafka's eligible leader replicas. It is promoted
    /// if no in-sync copy is left, so no write that it lacks is acknowledged until a topology makes it `Building`.
    Eligible,
    /// The copy may lack acknowledged writes.
    Building,
}

/// Why a member has a copy, which decides what it may evict for it (rule U1, spare copies).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// The placement puts the partition on this member.
    #[default]
    Home,
    /// The copy stands in for a missing member's, and takes only free memory.
    Spare,
    /// The copy stands in for a missing member's, and may displace ordinary entries.
    Repair,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copy {
    pub member: MemberId,
    /// The primary is always in sync.
    pub sync_state: SyncState,
    /// Counter of the topology that added this copy or took it out of sync. Reports quote it, so that a late report
    /// about an earlier copy on the same member is ignored.
    pub since: u64,
    pub purpose: Purpose,
}

impl Copy {
    /// Creates a copy on one of the partition's homes.
    pub fn new(member: MemberId, sync_state: SyncState, since: u64) -> Self {
        Self { member, sync_state, since, purpose: Purpose::Home }
    }

    pub fn in_sync(&self) -> bool {
        self.sync_state == SyncState::InSync
    }

    /// Whether the copy certainly has every acknowledged write.
    pub fn has_all(&self) -> bool {
        matches!(self.sync_state, SyncState::InSync | SyncState::Eligible)
    }
}

/// The copies of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    pub epoch: PartitionEpoch,
    /// Counter of the topology in which the partition last started empty. Older entries are invalid.
    pub empty_since: u64,
    /// The primary comes first. Empty if no member holds the partition and its keys are lost.
    pub copies: Vec<Copy>,
    /// The former primary, if it still runs: it must accept this topology before it can be committed (rule T2,
    /// commits).
    pub former_primary: Option<MemberId>,
    /// The epoch that the latest handover has ended.
    pub former_epoch: PartitionEpoch,
    /// Homes that have lost their copy, and get it back when they run (rule U1, spare copies).
    pub reserved: Vec<MemberId>,
    /// A copy is not built or moved, because no member has the memory for it.
    pub lacks_memory: bool,
    /// The last version before the cluster was closed (rule V6, closed clusters). Only volumes have it at first, and a
    /// restarted cluster keeps it until the partition is restored.
    pub closed_at: Option<Version>,
}

impl Assignment {
    pub fn primary(&self) -> Option<MemberId> {
        self.copies.first().map(|copy| copy.member)
    }

    /// Returns the members that have a copy, are building one, or get theirs back when they run.
    pub(crate) fn present_and_future_holders(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.copies.iter().map(|copy| copy.member).chain(self.reserved.iter().copied())
    }

    /// Whether the partition's entries were lost after the assignment `former`.
    pub(crate) fn is_emptied_since(&self, former: &Self) -> bool {
        !former.copies.is_empty() && (former.empty_since < self.empty_since || self.copies.is_empty())
    }

    /// Whether the member's copy has every acknowledged write.
    pub(crate) fn vouches_for(&self, member: MemberId) -> bool {
        self.copies.iter().any(|copy| copy.member == member && copy.has_all())
    }

    /// Whether a snapshot has every acknowledged write: it is the final one of a last holder, or its entries are
    /// `exactly_at` the version at which the cluster was closed.
    pub(crate) fn accepts_as_final(&self, final_of: Option<MemberId>, exactly_at: Option<Version>) -> bool {
        match final_of {
            _ if exactly_at.is_some() && exactly_at == self.closed_at => true,
            Some(id) => self.holds(id) || mutant!("outdated_final_snapshot_is_restored"),
            None => mutant!("periodic_snapshot_counts_as_final"),
        }
    }

    /// Whether the member has a copy, in sync or not.
    pub fn holds(&self, member: MemberId) -> bool {
        self.copies.iter().any(|copy| copy.member == member)
    }

    /// Returns the members with an in-sync copy, the primary first.
    pub fn in_sync(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.copies.iter().filter(|copy| copy.in_sync()).map(|copy| copy.member)
    }
}

/// Settings that change while the cluster runs (rule O1, live settings).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveSettings {
    /// Version of these settings, unrelated to a member's generation. The highest version wins.
    pub generation: u64,
    /// Copies of each key.
    pub factor: u32,
    /// Copies that must confirm a read.
    pub read_quorum: u32,
    pub read_from: ReadFrom,
    /// Copies that must have a write before it is acknowledged.
    pub write_quorum: u32,
    /// Number of voters that must reach each other, or of members in a cluster with non-voters (rule T11, five voters).
    pub member_quorum: MemberQuorum,
}

impl Default for LiveSettings {
    fn default() -> Self {
        Self {
            generation: 1,
            factor: 2,
            read_quorum: 1,
            read_from: ReadFrom::Primary,
            write_quorum: 1,
            member_quorum: MemberQuorum::Auto,
        }
    }
}

/// One version of the membership and the partition assignment. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    pub cluster: ClusterId,
    pub ballot: Ballot,
    /// Decides the hash order of entries on all members (rule T8, fixed settings; rule C2, cursors).
    pub hash_seed: u64,
    /// The settings that can change while the cluster runs. Unrelated to the method `live`, which lists members.
    pub live: LiveSettings,
    /// Voters that must accept a topology, and renew a lease (rule T3, quorum changes).
    pub quorum: u32,
    /// The ID for the next member that joins.
    pub next_member: u32,
    /// The members, in the order in which they joined (rule T5, the coordinator).
    pub members: Vec<Member>,
    /// Indexed by partition number.
    pub partitions: Vec<Assignment>,
    /// Set when all members are leaving, or too few voters are left: no primary executes writes any more. Members that
    /// have left stay marked as in sync, so the final snapshot of any of them has every acknowledged write (rule V6,
    /// closed clusters).
    pub closed: bool,
    /// Copies whose build starts when others have finished. Only used to report progress.
    pub queued_builds: u32,
}

impl Topology {
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the member with this name, in any generation.
    pub fn named(&self, name: &MemberName) -> Option<&Member> {
        self.members.iter().find(|member| member.name == *name)
    }

    /// The member with this name, if it is in this generation.
    pub fn with_generation(&self, name: &MemberName, generation: Generation) -> Option<&Member> {
        self.named(name).filter(|member| member.generation == generation)
    }

    /// Members whose process is believed to run.
    pub fn live(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state.is_live())
    }

    /// The members that hold partitions and serve clients, running or not: all except arbiters (rule T16, arbiters).
    pub fn data_members(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| !member.is_arbiter || mutant!("arbiter_counts_as_a_holder"))
    }

    pub fn live_data_members(&self) -> impl Iterator<Item = &Member> {
        self.data_members().filter(|member| member.state.is_live())
    }

    pub(crate) fn data_members_in(&self, state: MemberState) -> impl Iterator<Item = &Member> {
        self.data_members().filter(move |member| member.state == state)
    }

    /// The member that proposes topologies: the first of the running voters (rule T5, the coordinator).
    pub fn coordinator(&self) -> Option<&Member> {
        self.live().filter(|member| member.has_vote).min_by_key(|member| member.rank())
    }

    /// Whether the member is in the topology and believed to run.
    pub fn is_live(&self, id: MemberId) -> bool {
        self.member(id).is_some_and(|member| member.state.is_live())
    }

    /// Whether an attempt's owner has stopped, or was declared down. An owner that has joined after this topology
    /// counts as running.
    pub(crate) fn lacks_owner(&self, attempt: AttemptId) -> bool {
        attempt.owner < self.next_member && !self.is_live(MemberId(attempt.owner))
    }

    /// Returns the live members with an in-sync copy. A partition without any still lists its last holders (rule S1,
    /// restored snapshots).
    pub fn running(&self, assignment: &Assignment) -> impl Iterator<Item = MemberId> {
        assignment.in_sync().filter(|id| self.is_live(*id))
    }

    /// How many copies a partition can have: the factor, or fewer if there are not enough members. A cordoned member
    /// counts only where it holds a copy already; one that is away for a restart is expected back.
    pub fn copies_possible(&self, assignment: &Assignment) -> usize {
        let may = self.data_members().filter(|member| match member.state {
            MemberState::Down | MemberState::Leaving(_) => false,
            MemberState::Cordoned => assignment.holds(member.id),
            MemberState::Joining | MemberState::Active | MemberState::Away => true,
        });
        (self.live.factor as usize).min(may.count().max(1))
    }

    /// Returns a member that has an in-sync copy of the partition, and is being drained.
    pub(crate) fn departing_holder(&self, assignment: &Assignment) -> Option<MemberId> {
        let departs = |member: &Member| member.state == MemberState::Leaving(Intent::Depart);
        assignment.in_sync().find(|id| self.member(*id).is_some_and(departs))
    }

    /// Whether a partition has fewer in-sync copies than it can have.
    pub fn is_under_replicated(&self, assignment: &Assignment) -> bool {
        self.running(assignment).count() < self.copies_possible(assignment)
    }

    /// Returns the member that has this ID, or had it in an earlier membership.
    pub fn heir_of(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id || member.past.ids.contains(&id))
    }

    /// Whether a running member has a complete copy of the partition. A closed cluster also lists unfinished copies
    /// whose source has left.
    pub fn is_held(&self, assignment: &Assignment) -> bool {
        let is_complete = |copy: &Copy| copy.has_all() || mutant!("unfinished_copy_replaces_the_last_snapshot");
        assignment.copies.iter().any(|copy| self.is_live(copy.member) && is_complete(copy))
    }

    /// Returns the members that have, or last had, a copy of the partition.
    pub fn holders(&self, assignment: &Assignment) -> impl Iterator<Item = &Member> {
        assignment.copies.iter().filter_map(|copy| self.heir_of(copy.member))
    }

    /// Returns the holders, and the former homes whose snapshots may have the version at which the cluster was closed.
    pub(crate) fn possible_sources(&self, assignment: &Assignment) -> impl Iterator<Item = &Member> {
        let homes = assignment.reserved.iter().filter(|_| assignment.closed_at.is_some());
        self.holders(assignment).chain(homes.filter_map(|id| self.heir_of(*id)))
    }

    /// Whether the partition waits for a last holder, of which none is running (rule U3, last holders).
    pub fn awaits_holder(&self, assignment: &Assignment) -> bool {
        !assignment.copies.is_empty() && self.holders(assignment).all(|holder| !holder.state.is_live())
    }

    /// Whether the member runs, has joined, and is not leaving.
    pub(crate) fn stays(&self, id: MemberId) -> bool {
        self.member(id).is_some_and(|member| matches!(member.state, MemberState::Active | MemberState::Cordoned))
    }

    /// Returns a closed topology for the volume, with the versions at which its primaries have stopped.
    pub(crate) fn with_last_versions(&self, versions: &[(Partition, Version)]) -> Self {
        let mut topology = self.clone();
        for (partition, version) in versions {
            if let Some(assignment) = topology.partitions.get_mut(partition.index()) {
                assignment.closed_at = Some(*version);
            }
        }
        topology
    }

    /// Orders the topologies on volumes. Of two with the same ballot, the one with the last versions is newer.
    pub(crate) fn recency(&self) -> (Ballot, usize) {
        (self.ballot, self.partitions.iter().filter(|assignment| assignment.closed_at.is_some()).count())
    }

    /// Whether a stand-in may be dropped to free memory, because its keys stay readable (rule U1, spare copies).
    pub(crate) fn is_expendable(&self, assignment: &Assignment, copy: &Copy) -> bool {
        let needed = mutant!("sessions_are_evicted_for_a_write_quorum", self.live.read_quorum, self.live.write_quorum);
        copy.purpose != Purpose::Home
            && assignment.primary() != Some(copy.member)
            && self.staying_beside(assignment, copy.member) >= needed
    }

    /// Counts the in-sync copies on members that stay, apart from `member`.
    pub(crate) fn staying_beside(&self, assignment: &Assignment, member: MemberId) -> u32 {
        assignment.in_sync().filter(|id| *id != member && self.stays(*id)).count() as u32
    }

    /// Whether this topology takes a partition of `member` back to an epoch below the one in `before`. Only the other
    /// side of a split brain can commit such a topology (rule Q3, half the voters).
    pub(crate) fn reverts_copy(&self, before: &Self, member: MemberId) -> bool {
        let mut partitions = self.partitions.iter().zip(&before.partitions);
        partitions.any(|(now, before)| now.epoch < before.epoch && now.vouches_for(member))
    }

    /// Whether this is the first topology of a cluster that started without volumes' data.
    pub(crate) fn is_first(&self) -> bool {
        self.partitions.iter().all(|assignment| assignment.empty_since == self.ballot.counter)
    }

    pub fn holdings(&self, id: MemberId) -> Holdings {
        let mut holdings = Holdings::default();
        for assignment in &self.partitions {
            if assignment.primary() == Some(id) {
                holdings.primaries += 1;
            } else if let Some(copy) = assignment.copies.iter().find(|copy| copy.member == id) {
                holdings.replicas += 1;
                holdings.syncing += u32::from(!copy.in_sync());
            }
        }
        holdings
    }

    pub fn assignment(&self, partition: Partition) -> &Assignment {
        &self.partitions[partition.index()]
    }

    pub fn partition_count(&self) -> u16 {
        self.partitions.len() as u16
    }

    /// Members that count for the quorum, whether they run or not (rules T6 and T11, the topology).
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.has_vote)
    }

    pub fn has_vote(&self, name: &MemberName) -> bool {
        self.named(name).is_some_and(|member| member.has_vote)
    }

    /// Returns the value that `quorum` should have with the current voters. In a cluster with non-voters, at most a
    /// majority of the voters is needed: see [`Topology::members_needed`].
    pub fn wanted_quorum(&self, max_voters: MaxVoters) -> u32 {
        // During a vote transfer there is one extra voter, and a majority quorum must remain a majority.
        let majority = self.voters().count() as u32 / 2 + 1;
        match self.live.member_quorum {
            MemberQuorum::Auto if mutant!("either_of_two_voters_is_a_quorum") && self.voters().count() == 2 => 1,
            MemberQuorum::Fixed(members) if !self.some_vote_for_all(max_voters) => members.max(1),
            MemberQuorum::Fixed(members) if members as usize <= max_voters.0 / 2 => members,
            _ => majority,
        }
    }

    /// Whether two quorums always have a voter in common.
    pub fn needs_majority(&self) -> bool {
        self.quorum as usize * 2 > self.voters().count()
    }

    /// Whether a lease proves that no other members have continued without its holder. Below a majority quorum other
    /// voters may always have confirmed one, and a quorum of 1 needs none.
    pub(crate) fn has_exclusive_leases(&self) -> bool {
        self.quorum > 1 && self.needs_majority()
    }

    /// Whether in-sync replicas may answer reads (rule H1, read leases).
    pub fn reads_from_replicas(&self) -> bool {
        self.live.read_from == ReadFrom::Nearest && self.live.read_quorum <= 1 && self.has_exclusive_leases()
    }

    /// Returns how many members a voter must hear, including itself, to confirm leases. 0 unless the settings require
    /// more than a majority of the voters.
    pub fn members_needed(&self) -> u32 {
        match self.live.member_quorum {
            MemberQuorum::Fixed(members) if members > self.quorum => members,
            _ => 0,
        }
    }

    /// Returns the protocol versions that all live or returning members support. The newest is in use, so new messages
    /// and fields are not sent until every member supports them (rule T12, protocol versions).
    pub fn protocols(&self) -> ProtocolRange {
        let every =
            self.members.iter().filter(|member| member.state != MemberState::Down).map(|member| member.protocols);
        every.reduce(ProtocolRange::intersection).unwrap_or(ProtocolRange::SUPPORTED)
    }

    /// Returns the first violated invariant, for assertions.
    pub(crate) fn fault(&self) -> Option<String> {
        let names: BTreeSet<&MemberName> = self.members.iter().map(|member| &member.name).collect();
        if names.len() < self.members.len() {
            return Some("rule T6: a member is named twice".to_owned());
        }
        if !self.members.iter().map(|member| member.id.0).chain([self.next_member]).is_sorted_by(|a, b| a < b) {
            return Some("rule T6: the members' numbers don't rise".to_owned());
        }
        self.partitions.iter().enumerate().find_map(|(number, assignment)| {
            let holders: BTreeSet<MemberId> = assignment.copies.iter().map(|copy| copy.member).collect();
            let has_running_copy = holders.iter().any(|id| self.is_live(*id));
            let is_led = assignment.copies.first().is_none_or(Copy::in_sync);
            if holders.len() < assignment.copies.len() {
                Some(format!("rule T9: a member has two copies of partition {number}"))
            } else if has_running_copy && !is_led {
                Some(format!("rule W2: the primary of partition {number} is not in sync"))
            } else if assignment.epoch.0 < assignment.empty_since {
                Some(format!("rule W1: partition {number} has started empty after its epoch"))
            } else {
                None
            }
        })
    }

    /// Whether too few voters run to renew a lease, so that no member can serve until another one returns.
    pub(crate) fn lacks_quorum(&self) -> bool {
        self.live().filter(|member| member.has_vote).count() < self.quorum as usize
    }

    /// Whether every live member that holds partitions is leaving for a restart.
    pub(crate) fn all_restart(&self) -> bool {
        let counts = |member: &&Member| !member.is_arbiter || mutant!("arbiter_keeps_the_cluster_open");
        self.live().filter(counts).all(|member| member.state == MemberState::Leaving(Intent::Restart))
    }

    /// Whether a cluster with volumes closes as soon as its members are ready (rule V6, closed clusters).
    pub(crate) fn is_closing(&self) -> bool {
        self.all_restart() && !self.closed
    }

    pub fn in_state(&self, state: MemberState) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.state == state)
    }
}

/// How many partitions a member holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    pub primaries: u32,
    /// Copies that are not the primary.
    pub replicas: u32,
    /// Replicas that are not in sync.
    pub syncing: u32,
}
