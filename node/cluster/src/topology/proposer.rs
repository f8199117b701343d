//! Commits a topology in two rounds, as in Paxos (rules T1 to T3, the topology).
//!
//! First a quorum promises a ballot, which reveals the highest accepted topology. Then the new topology is proposed. It
//! is committed when it has been accepted by a quorum of the old voters, a quorum of the new voters, and both sides of
//! each handover between live members.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mizuya_store::{clock::Millis, partition::Partition, version::Version};

use super::{Ballot, Topology};
use crate::membership::member::{Member, MemberId, MemberState};

/// Last versions that former primaries reported, for their successors.
pub type HandedOver = Vec<(Partition, Version)>;

/// The state of the current proposal.
#[derive(Debug, Default)]
pub enum Proposer {
    /// No proposal is under way.
    #[default]
    Idle,
    /// First round.
    Preparing {
        /// The ballot to be proposed.
        ballot: Ballot,
        /// The highest topology reported so far, starting with this member's own.
        highest: Arc<Topology>,
        /// Members that have promised the ballot.
        promises: BTreeSet<MemberId>,
        /// When the round began.
        since: Millis,
    },
    /// Second round.
    Proposing {
        /// The previous topology. `None` for the first topology of a cluster.
        base: Option<Arc<Topology>>,
        topology: Arc<Topology>,
        /// The members that have accepted, each with the last versions of the partitions that it hands over.
        accepts: BTreeMap<MemberId, HandedOver>,
        /// When the round began.
        since: Millis,
    },
}

/// Members that have certainly exited, such as those whose new generation has sent a hello without a topology, or that
/// were waited for long enough. A topology that only they accepted can no longer be committed.
pub type Replaced = BTreeSet<MemberId>;

/// Whether `answers` are a quorum of the topology's voters, or every member has answered or been replaced, so that none
/// can remember a higher topology.
pub fn has_quorum(topology: &Topology, answers: &BTreeSet<MemberId>, replaced: &Replaced) -> bool {
    let votes = |ids: &BTreeSet<MemberId>| topology.voters().filter(|voter| ids.contains(&voter.id)).count();
    let quorum = topology.quorum as usize;
    let is_quorum = votes(answers) >= quorum;
    let is_quorum = mutant!("restarted_voter_votes", is_quorum, votes(&(answers | replaced)) >= quorum);
    let is_quorum = mutant!("member_quorum_is_off_by_one", is_quorum, votes(answers) + 1 >= quorum);
    is_quorum || !answers.is_empty() && have_all_answered(topology, answers, replaced)
}

/// Whether every member that may remember topologies has answered or been replaced: the voters, and live non-voters.
fn have_all_answered(topology: &Topology, answers: &BTreeSet<MemberId>, replaced: &Replaced) -> bool {
    let remembers =
        |member: &&Member| member.has_vote || (member.state.is_live() && member.state != MemberState::Joining);
    let mut members = topology.members.iter().filter(remembers);
    members.all(|member| answers.contains(&member.id) || replaced.contains(&member.id))
}

/// Asserts that `answers` suffice to commit a topology.
fn check_commit(base: Option<&Topology>, topology: &Topology, answers: &BTreeSet<MemberId>, replaced: &Replaced) {
    let ballot = topology.ballot.counter;
    let votes = |of: &Topology| of.voters().filter(|voter| answers.contains(&voter.id)).count();
    let needed = topology.voters().count().min(topology.quorum as usize);
    debug_assert!(votes(topology) >= needed, "rule T2: {answers:?} are no quorum of topology {ballot}");
    let is_settled = |id: MemberId| answers.contains(&id) || replaced.contains(&id);
    if let Some(base) = base {
        let has_decided = votes(base) >= base.quorum as usize || base.voters().all(|voter| is_settled(voter.id));
        debug_assert!(has_decided, "rule T2: {answers:?} are no quorum of the topology before {ballot}");
    }
    for former in topology.partitions.iter().filter_map(|assignment| assignment.former_primary) {
        debug_assert!(is_settled(former) || !topology.is_live(former), "rule T2: {former} may serve in {ballot}");
    }
}

impl Proposer {
    /// Starts the first round.
    pub fn prepare(ballot: Ballot, own: Arc<Topology>, now: Millis) -> Self {
        Self::Preparing { ballot, highest: own, promises: BTreeSet::new(), since: now }
    }

    /// Starts the second round.
    pub fn propose(base: Option<Arc<Topology>>, topology: Arc<Topology>, now: Millis) -> Self {
        Self::Proposing { base, topology, accepts: BTreeMap::new(), since: now }
    }

    /// Records a member's promise of `asked`; `accepted` is its highest accepted topology. Once there are enough
    /// promises, returns the highest topology, and whether every voter that still has its state has answered. In that
    /// case the voters may change even if that topology is not known to be committed.
    pub fn promised(
        &mut self,
        from: MemberId,
        asked: Ballot,
        accepted: Option<Arc<Topology>>,
        replaced: &Replaced,
    ) -> Option<(Arc<Topology>, bool)> {
        let Self::Preparing { ballot, highest, promises, .. } = self else { return None };
        if *ballot != asked {
            return None;
        }
        if let Some(topology) = accepted
            && topology.cluster == highest.cluster
            && topology.ballot > highest.ballot
            && !mutant!("highest_proposed_topology_is_ignored")
        {
            *highest = topology;
        }
        promises.insert(from);
        has_quorum(highest, promises, replaced)
            .then(|| (highest.clone(), have_all_answered(highest, promises, replaced)))
    }

    /// Returns the members that have promised the ballot being prepared.
    pub fn promises(&self) -> BTreeSet<MemberId> {
        if let Self::Preparing { promises, .. } = self { promises.clone() } else { BTreeSet::new() }
    }

    /// Records that a member has accepted the topology of `ballot`.
    pub fn accepted(&mut self, from: MemberId, ballot: Ballot, handed_over: HandedOver) {
        if let Self::Proposing { topology, accepts, .. } = self
            && topology.ballot == ballot
        {
            accepts.insert(from, handed_over);
        }
    }

    /// Returns the topology and the handed-over versions once it is committed. `known` is the last topology known to be
    /// committed, with those of its members that have exited.
    pub fn committed(
        &self,
        replaced: &Replaced,
        known: Option<&(&Topology, Replaced)>,
    ) -> Option<(Arc<Topology>, HandedOver)> {
        let Self::Proposing { base, topology, accepts, .. } = self else { return None };
        let answers: BTreeSet<MemberId> = accepts.keys().copied().collect();
        let quorums = match base {
            Some(base) => has_quorum(base, &answers, replaced) && has_quorum(topology, &answers, &Replaced::new()),
            // Every member must accept the first topology, so that no competing first topology can be committed.
            None => topology.live().all(|member| answers.contains(&member.id)),
        };
        // The new primary must have accepted too: with a quorum of 1, no other member might know of the handover once
        // the former primary has left.
        let moved = topology.partitions.iter().filter(|assignment| assignment.former_primary.is_some());
        let mut sides = moved.flat_map(|assignment| assignment.former_primary.into_iter().chain(assignment.primary()));
        // A member that has exited can't accept, but executes nothing either.
        let accepted = |side: MemberId| answers.contains(&side) || replaced.contains(&side);
        let both_accepted = sides.all(|side| !topology.is_live(side) || accepted(side));
        // Every live member must know that writes have stopped (rule V6, closed clusters).
        let closes = topology.closed && base.as_ref().is_some_and(|base| !base.closed);
        let all_stopped = !closes || topology.live().all(|member| accepted(member.id));
        // With a quorum of 1 each voter may have decided alone, so all of them must agree to a higher one (rule T3,
        // quorum changes).
        let raised = known.filter(|(known, _)| known.quorum == 1 && topology.quorum > 1);
        let all_agree = raised.is_none_or(|(known, exited)| {
            // By process, because a member that has rejoined since has another ID.
            let has_accepted = |member: &&Member| {
                let mut own =
                    base.iter().chain([topology]).filter_map(|it| it.with_generation(&member.name, member.generation));
                own.any(|own| {
                    answers.contains(&own.id) && (own.id == member.id || !mutant!("rejoined_voter_is_not_recognized"))
                })
            };
            have_all_answered(
                known,
                &known.members.iter().filter(has_accepted).map(|member| member.id).collect(),
                exited,
            )
        });
        let all_agree = all_agree || mutant!("quorum_of_one_is_raised_without_all_voters");
        let both_accepted = both_accepted || mutant!("former_primary_is_not_waited_for");
        let is_committed = quorums && both_accepted && all_stopped && all_agree;
        if cfg!(debug_assertions) && is_committed {
            check_commit(base.as_deref(), topology, &answers, replaced);
        }
        is_committed.then(|| (topology.clone(), accepts.values().flatten().copied().collect()))
    }

    /// Returns when the current round began, or `None` if idle.
    pub fn since(&self) -> Option<Millis> {
        match self {
            Self::Idle => None,
            Self::Preparing { since, .. } | Self::Proposing { since, .. } => Some(*since),
        }
    }
}

#[cfg(test)]
mod tests {
    use mizuya_store::version::PartitionEpoch;

    use super::*;
    use crate::membership::member::Past;
    use crate::{
        membership::member::{Generation, MemberName, ProtocolRange},
        topology::{Assignment, ClusterId, Copy, LiveSettings, SyncState},
    };

    /// Three members. Partition 0 moves from the first to the second.
    fn with_a_handover() -> Topology {
        let member = |number: u32| Member {
            id: MemberId(number),
            name: MemberName::from(["a", "b", "c"][number as usize]),
            generation: Generation(u64::from(number)),
            state: MemberState::Active,
            has_vote: true,
            client_port: 3320,
            peer_port: 3322,
            zone: String::new(),
            machine: String::new(),
            is_arbiter: false,
            has_volume: false,
            past: Past::default(),
            protocols: ProtocolRange::SUPPORTED,
        };
        let copy = |number: u32| Copy::new(MemberId(number), SyncState::InSync, 1);
        let moved = Assignment {
            epoch: PartitionEpoch(2),
            empty_since: 1,
            copies: vec![copy(1), copy(0)],
            former_primary: Some(MemberId(0)),
            ..Assignment::default()
        };
        Topology {
            cluster: ClusterId(1),
            ballot: Ballot { counter: 2, proposer: 1 },
            hash_seed: 0,
            live: LiveSettings::default(),
            quorum: 2,
            next_member: 3,
            members: (0..3).map(member).collect(),
            partitions: vec![moved],
            closed: false,
            queued_builds: 0,
        }
    }

    /// The first member proposed the handover and then crashed. The others must complete it, because it may be
    /// committed.
    #[test]
    fn a_former_primary_that_has_ended_need_not_accept() {
        let topology = Arc::new(with_a_handover());
        let mut proposer = Proposer::propose(Some(topology.clone()), topology.clone(), Millis(0));
        for member in [1, 2] {
            proposer.accepted(MemberId(member), topology.ballot, HandedOver::new());
        }
        assert!(proposer.committed(&Replaced::new(), None).is_none(), "it may run, and execute commands");
        assert!(proposer.committed(&Replaced::from([MemberId(0)]), None).is_some());
    }
}
