//! What one member has promised and accepted (rules T1, T2 and T4, the topology).

use std::{sync::Arc, time::Duration};

use mizuya_store::clock::Millis;

use super::{ClusterId, Epoch, Topology};

/// A Paxos acceptor for successive topologies. Its state is lost when the process exits, so a new generation has no
/// vote until it has accepted a topology that names it (rule T4, who may vote).
#[derive(Debug, Default)]
pub struct Voter {
    promised: Epoch,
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
    /// Rejected, because this higher epoch was promised.
    Refused(Epoch),
    /// Ignored: the topology belongs to another cluster, or competes with the first topology.
    NotForMe,
}

impl Voter {
    /// Returns the promised epoch, below which no proposal is accepted.
    pub fn promised(&self) -> Epoch {
        self.promised
    }

    /// The highest topology that was accepted.
    pub fn accepted(&self) -> Option<&Arc<Topology>> {
        self.accepted.as_ref()
    }

    /// Returns the epoch of the highest accepted topology, or zero if there is none.
    pub fn accepted_epoch(&self) -> Epoch {
        self.accepted.as_ref().map(|topology| topology.epoch).unwrap_or_default()
    }

    /// The highest topology that is known to be committed.
    pub fn committed(&self) -> Option<&Arc<Topology>> {
        self.committed.as_ref()
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.committed.as_ref().map(|topology| topology.cluster)
    }

    /// Promises to accept nothing lower than `asked`, unless a higher epoch was promised. Returns the promised epoch,
    /// or `None` if this member has no vote yet.
    pub fn promise(&mut self, asked: Epoch) -> Option<Epoch> {
        self.accepted.as_ref()?;
        self.promised = self.promised.max(asked);
        self.check_invariants();
        Some(self.promised)
    }

    /// Accepts a proposal that names this member, unless a higher epoch was promised.
    pub fn accept(&mut self, topology: &Arc<Topology>, now: Millis, proposal_timeout: Duration) -> Acceptance {
        let foreign = self.cluster().is_some_and(|cluster| cluster != topology.cluster);
        if foreign || self.competes_with_first(topology, now) {
            return Acceptance::NotForMe;
        }
        let first_of_cluster =
            self.committed.is_none() && self.accepted.as_ref().is_none_or(|known| known.cluster != topology.cluster);
        let breaks_promise = !first_of_cluster && topology.epoch < self.promised;
        if breaks_promise && !mutant!("promises_are_not_kept") {
            return Acceptance::Refused(self.promised);
        }
        debug_assert!(
            first_of_cluster || topology.epoch >= self.accepted_epoch(),
            "rule T1: {:?} was accepted before {:?}",
            self.accepted_epoch(),
            topology.epoch
        );
        self.promised = topology.epoch;
        self.accepted = Some(topology.clone());
        self.holds_to_first = self.holds_to_first.or(Some(now + proposal_timeout));
        self.check_invariants();
        Acceptance::Accepted
    }

    /// Whether the topology comes from a competitor of the first topology's proposer that has not asked for a promise
    /// since.
    fn competes_with_first(&self, topology: &Topology, now: Millis) -> bool {
        let is_new = self.committed.is_none() && self.holds_to_first.is_some_and(|until| now < until);
        let other = |known: &Arc<Topology>| known.epoch.proposer != topology.epoch.proposer;
        !mutant!("two_clusters_start_with_the_same_member")
            && is_new
            && self.promised != topology.epoch
            && self.accepted.as_ref().is_some_and(other)
    }

    /// Records a committed topology. Returns false if this member already knows it, or a higher one, or if it belongs
    /// to another cluster.
    pub fn commit(&mut self, topology: &Arc<Topology>) -> bool {
        if self.cluster().is_some_and(|cluster| cluster != topology.cluster) {
            return false;
        }
        let is_superseded = self.committed.as_ref().is_some_and(|known| known.epoch >= topology.epoch);
        if is_superseded && !mutant!("older_topology_is_applied") {
            return false;
        }
        if self.accepted.as_ref().is_none_or(|known| known.cluster != topology.cluster || known.epoch < topology.epoch)
        {
            self.accepted = Some(topology.clone());
        }
        self.promised = self.promised.max(topology.epoch);
        self.committed = Some(topology.clone());
        self.check_invariants();
        true
    }

    fn check_invariants(&self) {
        if cfg!(debug_assertions) {
            let committed = self.committed.as_ref().map(|topology| topology.epoch).unwrap_or_default();
            let epochs = [committed, self.accepted_epoch(), self.promised];
            debug_assert!(epochs.is_sorted(), "rule T1: the committed, accepted and promised epochs are {epochs:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::LiveSettings;

    const NOW: Millis = Millis(1000);
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn epoch(counter: u64, proposer: u64) -> Epoch {
        Epoch { counter, proposer }
    }

    fn topology(epoch: Epoch) -> Arc<Topology> {
        Arc::new(Topology {
            cluster: ClusterId(1),
            epoch,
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

    fn of_another_cluster(epoch: Epoch) -> Arc<Topology> {
        Arc::new(Topology { cluster: ClusterId(2), ..Arc::unwrap_or_clone(topology(epoch)) })
    }

    fn member() -> Voter {
        let mut voter = Voter::default();
        assert!(voter.commit(&topology(epoch(1, 1))));
        voter
    }

    #[test]
    fn a_new_process_promises_nothing_until_it_has_accepted_a_topology() {
        let mut voter = Voter::default();
        assert_eq!(voter.promise(epoch(9, 1)), None);
        assert_eq!(voter.accept(&topology(epoch(1, 1)), NOW, TIMEOUT), Acceptance::Accepted);
        assert_eq!(voter.promise(epoch(2, 1)), Some(epoch(2, 1)));
    }

    #[test]
    fn a_proposal_below_a_promise_is_refused() {
        let mut voter = member();
        let promised = epoch(3, 2);
        voter.promise(promised);
        for lower in [epoch(2, 9), epoch(3, 1)] {
            assert_eq!(voter.promise(lower), Some(promised));
            assert_eq!(voter.accept(&topology(lower), NOW, TIMEOUT), Acceptance::Refused(promised));
            assert_eq!(voter.accepted_epoch(), epoch(1, 1));
        }
        assert_eq!(voter.accept(&topology(promised), NOW, TIMEOUT), Acceptance::Accepted);
        assert_eq!(voter.accepted_epoch(), promised);
    }

    #[test]
    fn accepting_or_committing_a_topology_promises_its_epoch() {
        let mut voter = member();
        voter.accept(&topology(epoch(3, 1)), NOW, TIMEOUT);
        assert_eq!(voter.accept(&topology(epoch(2, 1)), NOW, TIMEOUT), Acceptance::Refused(epoch(3, 1)));
        voter.commit(&topology(epoch(5, 1)));
        assert_eq!(voter.accept(&topology(epoch(4, 1)), NOW, TIMEOUT), Acceptance::Refused(epoch(5, 1)));
        assert_eq!(voter.accepted_epoch(), epoch(5, 1));
    }

    #[test]
    fn a_late_or_repeated_commit_is_ignored() {
        let mut voter = member();
        let newest = topology(epoch(3, 1));
        assert!(voter.commit(&newest));
        assert!(!voter.commit(&topology(epoch(2, 1))));
        assert!(!voter.commit(&newest));
        assert_eq!(voter.committed(), Some(&newest));
    }

    #[test]
    fn a_commit_keeps_a_higher_promise_and_a_higher_accepted_topology() {
        let mut voter = member();
        voter.accept(&topology(epoch(3, 1)), NOW, TIMEOUT);
        voter.promise(epoch(4, 1));
        assert!(voter.commit(&topology(epoch(2, 1))));
        assert_eq!(voter.accepted_epoch(), epoch(3, 1));
        assert_eq!(voter.promised(), epoch(4, 1));
    }

    #[test]
    fn a_member_ignores_the_topologies_of_another_cluster() {
        let mut voter = member();
        let foreign = of_another_cluster(epoch(9, 1));
        assert_eq!(voter.accept(&foreign, NOW, TIMEOUT), Acceptance::NotForMe);
        assert!(!voter.commit(&foreign));
        assert_eq!(voter.promised(), epoch(1, 1));
    }

    #[test]
    fn a_founder_ignores_a_competing_cluster_until_the_first_proposal_has_timed_out() {
        let mut voter = Voter::default();
        voter.accept(&topology(epoch(5, 1)), NOW, TIMEOUT);
        let competing = of_another_cluster(epoch(4, 2));
        let end = NOW + TIMEOUT;
        assert_eq!(voter.accept(&competing, Millis(end.0 - 1), TIMEOUT), Acceptance::NotForMe);
        assert_eq!(voter.accept(&competing, end, TIMEOUT), Acceptance::Accepted);
    }

    #[test]
    fn a_new_member_follows_another_proposer_that_has_asked_for_a_promise() {
        let mut voter = Voter::default();
        voter.accept(&topology(epoch(1, 1)), NOW, TIMEOUT);
        let next = topology(epoch(2, 2));
        assert_eq!(voter.accept(&next, NOW, TIMEOUT), Acceptance::NotForMe);
        voter.promise(next.epoch);
        assert_eq!(voter.accept(&next, NOW, TIMEOUT), Acceptance::Accepted);
    }
}
