//! What one member has promised and accepted (rules T1, T2 and T4, the topology).

use std::{sync::Arc, time::Duration};

use mizuya_store::clock::Millis;

use super::{Ballot, ClusterId, Topology};

/// A Paxos acceptor for successive topologies. Its state is lost when the process exits, so a new generation has no
/// vote until it has accepted a topology that names it (rule T4, who may vote).
#[derive(Debug, Default)]
pub struct Voter {
    promised: Ballot,
    accepted: Option<Arc<Topology>>,
    committed: Option<Arc<Topology>>,
    /// Until when a new member ignores competitors of its first topology's proposer. A competitor that collected
    /// promises earlier can't know of that topology; after this time it must have asked for promises again (rule V3, a
    /// start without all).
    holds_to_first: Option<Millis>,
}

/// Answer to a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// Accepted, now or earlier.
    Accepted,
    /// Rejected, because this higher ballot was promised.
    Refused(Ballot),
    /// Ignored: the topology belongs to another cluster, or competes with the first topology.
    NotForMe,
}

impl Voter {
    /// Returns the promised ballot, below which no proposal is accepted.
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// The highest topology that was accepted.
    pub fn accepted(&self) -> Option<&Arc<Topology>> {
        self.accepted.as_ref()
    }

    /// Returns the ballot of the highest accepted topology, or zero if there is none.
    pub fn accepted_ballot(&self) -> Ballot {
        self.accepted.as_ref().map_or_default(|topology| topology.ballot)
    }

    /// The highest topology that is known to be committed.
    pub fn committed(&self) -> Option<&Arc<Topology>> {
        self.committed.as_ref()
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.committed.as_ref().map(|topology| topology.cluster)
    }

    /// Promises to accept nothing lower than `asked`, unless a higher ballot was promised. Returns the promised ballot,
    /// or `None` if this member has no vote yet.
    pub fn promise(&mut self, asked: Ballot) -> Option<Ballot> {
        self.accepted.as_ref()?;
        self.promised = self.promised.max(asked);
        self.check_invariants();
        Some(self.promised)
    }

    /// Accepts a proposal that names this member, unless a higher ballot was promised.
    pub fn accept(&mut self, topology: &Arc<Topology>, now: Millis, proposal_timeout: Duration) -> Acceptance {
        let foreign = self.cluster().is_some_and(|cluster| cluster != topology.cluster);
        if foreign || self.competes_with_first(topology, now) {
            return Acceptance::NotForMe;
        }
        let first_of_cluster =
            self.committed.is_none() && self.accepted.as_ref().is_none_or(|known| known.cluster != topology.cluster);
        let breaks_promise = !first_of_cluster && topology.ballot < self.promised;
        if breaks_promise && !mutant!("promises_are_not_kept") {
            return Acceptance::Refused(self.promised);
        }
        assert!(
            first_of_cluster || topology.ballot >= self.accepted_ballot() || cfg!(mutants),
            "rule T1: {:?} was accepted before {:?}",
            self.accepted_ballot(),
            topology.ballot
        );
        self.promised = topology.ballot;
        self.accepted = Some(topology.clone());
        self.holds_to_first = self.holds_to_first.or(Some(now + proposal_timeout));
        self.check_invariants();
        Acceptance::Accepted
    }

    /// Whether the topology comes from a competitor of the first topology's proposer that has not asked for a promise
    /// since.
    fn competes_with_first(&self, topology: &Topology, now: Millis) -> bool {
        let is_new = self.committed.is_none() && self.holds_to_first.is_some_and(|until| now < until);
        let other = |known: &Arc<Topology>| known.ballot.proposer != topology.ballot.proposer;
        !mutant!("two_clusters_start_with_the_same_member")
            && is_new
            && self.promised != topology.ballot
            && self.accepted.as_ref().is_some_and(other)
    }

    /// Records a committed topology. Returns false if this member already knows it, or a higher one, or if it belongs
    /// to another cluster.
    pub fn commit(&mut self, topology: &Arc<Topology>) -> bool {
        if self.cluster().is_some_and(|cluster| cluster != topology.cluster) {
            return false;
        }
        let is_superseded = self.committed.as_ref().is_some_and(|known| known.ballot >= topology.ballot);
        if is_superseded && !mutant!("older_topology_is_applied") {
            return false;
        }
        if self
            .accepted
            .as_ref()
            .is_none_or(|known| known.cluster != topology.cluster || known.ballot < topology.ballot)
        {
            self.accepted = Some(topology.clone());
        }
        self.promised = self.promised.max(topology.ballot);
        self.committed = Some(topology.clone());
        self.check_invariants();
        true
    }

    fn check_invariants(&self) {
        if !cfg!(mutants) {
            let committed = self.committed.as_ref().map_or_default(|topology| topology.ballot);
            let ballots = [committed, self.accepted_ballot(), self.promised];
            assert!(ballots.is_sorted(), "rule T1: the committed, accepted and promised ballots are {ballots:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::LiveSettings;

    const NOW: Millis = Millis(1000);
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn ballot(counter: u64, proposer: u64) -> Ballot {
        Ballot { counter, proposer }
    }

    fn topology(ballot: Ballot) -> Arc<Topology> {
        Arc::new(Topology {
            cluster: ClusterId(1),
            ballot,
            hash_seed: 0,
            live: LiveSettings::default(),
            quorum: 2,
            next_member: 1,
            members: Vec::new(),
            partitions: Vec::new(),
            closed: false,
            queued_builds: 0,
        })
    }

    fn of_another_cluster(ballot: Ballot) -> Arc<Topology> {
        Arc::new(Topology { cluster: ClusterId(2), ..Arc::unwrap_or_clone(topology(ballot)) })
    }

    fn member() -> Voter {
        let mut voter = Voter::default();
        assert!(voter.commit(&topology(ballot(1, 1))));
        voter
    }

    #[test]
    fn a_new_process_promises_nothing_until_it_has_accepted_a_topology() {
        let mut voter = Voter::default();
        assert_eq!(voter.promise(ballot(9, 1)), None);
        assert_eq!(voter.accept(&topology(ballot(1, 1)), NOW, TIMEOUT), Acceptance::Accepted);
        assert_eq!(voter.promise(ballot(2, 1)), Some(ballot(2, 1)));
    }

    #[test]
    fn a_proposal_below_a_promise_is_refused() {
        let mut voter = member();
        let promised = ballot(3, 2);
        voter.promise(promised);
        for lower in [ballot(2, 9), ballot(3, 1)] {
            assert_eq!(voter.promise(lower), Some(promised));
            assert_eq!(voter.accept(&topology(lower), NOW, TIMEOUT), Acceptance::Refused(promised));
            assert_eq!(voter.accepted_ballot(), ballot(1, 1));
        }
        assert_eq!(voter.accept(&topology(promised), NOW, TIMEOUT), Acceptance::Accepted);
        assert_eq!(voter.accepted_ballot(), promised);
    }

    #[test]
    fn accepting_or_committing_a_topology_promises_its_ballot() {
        let mut voter = member();
        voter.accept(&topology(ballot(3, 1)), NOW, TIMEOUT);
        assert_eq!(voter.accept(&topology(ballot(2, 1)), NOW, TIMEOUT), Acceptance::Refused(ballot(3, 1)));
        voter.commit(&topology(ballot(5, 1)));
        assert_eq!(voter.accept(&topology(ballot(4, 1)), NOW, TIMEOUT), Acceptance::Refused(ballot(5, 1)));
        assert_eq!(voter.accepted_ballot(), ballot(5, 1));
    }

    #[test]
    fn a_late_or_repeated_commit_is_ignored() {
        let mut voter = member();
        let newest = topology(ballot(3, 1));
        assert!(voter.commit(&newest));
        assert!(!voter.commit(&topology(ballot(2, 1))));
        assert!(!voter.commit(&newest));
        assert_eq!(voter.committed(), Some(&newest));
    }

    #[test]
    fn a_commit_keeps_a_higher_promise_and_a_higher_accepted_topology() {
        let mut voter = member();
        voter.accept(&topology(ballot(3, 1)), NOW, TIMEOUT);
        voter.promise(ballot(4, 1));
        assert!(voter.commit(&topology(ballot(2, 1))));
        assert_eq!(voter.accepted_ballot(), ballot(3, 1));
        assert_eq!(voter.promised(), ballot(4, 1));
    }

    #[test]
    fn a_member_ignores_the_topologies_of_another_cluster() {
        let mut voter = member();
        let foreign = of_another_cluster(ballot(9, 1));
        assert_eq!(voter.accept(&foreign, NOW, TIMEOUT), Acceptance::NotForMe);
        assert!(!voter.commit(&foreign));
        assert_eq!(voter.promised(), ballot(1, 1));
    }

    #[test]
    fn a_founder_ignores_a_competing_cluster_until_the_first_proposal_has_timed_out() {
        let mut voter = Voter::default();
        voter.accept(&topology(ballot(5, 1)), NOW, TIMEOUT);
        let competing = of_another_cluster(ballot(4, 2));
        let end = NOW + TIMEOUT;
        assert_eq!(voter.accept(&competing, Millis(end.0 - 1), TIMEOUT), Acceptance::NotForMe);
        assert_eq!(voter.accept(&competing, end, TIMEOUT), Acceptance::Accepted);
    }

    #[test]
    fn a_new_member_follows_another_proposer_that_has_asked_for_a_promise() {
        let mut voter = Voter::default();
        voter.accept(&topology(ballot(1, 1)), NOW, TIMEOUT);
        let next = topology(ballot(2, 2));
        assert_eq!(voter.accept(&next, NOW, TIMEOUT), Acceptance::NotForMe);
        voter.promise(next.ballot);
        assert_eq!(voter.accept(&next, NOW, TIMEOUT), Acceptance::Accepted);
    }
}
