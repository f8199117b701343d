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
        if !first_of_cluster && topology.epoch < self.promised && !mutant!("promises_are_not_kept") {
            return Acceptance::Refused(self.promised);
        }
        debug_assert!(
            first_of_cluster || topology.epoch >= self.accepted_epoch(),
            "{:?} was accepted before {:?}",
            self.accepted_epoch(),
            topology.epoch
        );
        self.promised = topology.epoch;
        self.accepted = Some(topology.clone());
        self.holds_to_first = self.holds_to_first.or(Some(now + proposal_timeout));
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
        if self.committed.as_ref().is_some_and(|known| known.epoch >= topology.epoch)
            && !mutant!("older_topology_is_applied")
        {
            return false;
        }
        if self.accepted.as_ref().is_none_or(|known| known.cluster != topology.cluster || known.epoch < topology.epoch)
        {
            self.accepted = Some(topology.clone());
        }
        self.promised = self.promised.max(topology.epoch);
        self.committed = Some(topology.clone());
        true
    }
}
