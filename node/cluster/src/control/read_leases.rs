//! The lease under which a member's replicas answer reads (rule H1, read leases; rule H2, topologies wait for them).
//!
//! A read lease is for one topology. While a member holds it, no later topology is committed, so every write still
//! waits for the member's in-sync replicas. The same heartbeats renew it as the member's own
//! [lease](super::heartbeats).

use std::{collections::BTreeMap, time::Duration};

use mizuya_store::clock::Millis;

use super::{Sender, heartbeats::quorum_confirmed};
use crate::{
    membership::member::{Generation, Member, MemberName},
    topology::{Ballot, Topology},
};

type Process = (MemberName, Generation);

#[derive(Default)]
pub(super) struct ReadLeases {
    /// For each voter: the counter of the topology, and the send time of the newest heartbeat that it has confirmed.
    confirmed: BTreeMap<Process, (u64, Millis)>,
    /// The read leases that this member has confirmed as a voter: their topology, and when they expire.
    granted: BTreeMap<Process, (Ballot, Millis)>,
}

/// Whether a member's replicas answer reads in a topology. The next topology must not wait for a member that may exit.
pub(super) fn may_hold(topology: &Topology, member: Sender<'_>) -> bool {
    topology.reads_from_replicas()
        && topology.with_generation(member.name, member.generation).is_some_and(|member| topology.stays(member.id))
}

impl ReadLeases {
    /// Records that this voter has renewed a member's read lease.
    pub(super) fn grant(&mut self, to: Sender<'_>, ballot: Ballot, until: Millis) {
        self.granted.insert((to.name.clone(), to.generation), (ballot, until));
    }

    /// Ends a member's read lease if it has accepted a later topology. Returns whether it had such a lease.
    pub(super) fn release(&mut self, member: Sender<'_>, accepted: Ballot) -> bool {
        let process = (member.name.clone(), member.generation);
        self.granted.get(&process).is_some_and(|(ballot, _)| *ballot < accepted)
            && self.granted.remove(&process).is_some()
    }

    /// Whether a member may still read under a topology before `ballot`, with this voter's confirmation.
    pub(super) fn are_held_before(&self, ballot: Ballot, now: Millis) -> bool {
        self.granted.values().any(|(granted, until)| *granted < ballot && now < *until)
    }

    /// Records a voter's confirmation of the heartbeat that this member sent at `sent`.
    pub(super) fn confirmed(&mut self, voter: Sender<'_>, topology: u64, sent: Millis) {
        let known = self.confirmed.entry((voter.name.clone(), voter.generation)).or_default();
        *known = (topology, sent).max(*known);
    }

    /// Returns when this member's read lease for a topology expires, or `None` if it has none.
    pub(super) fn until(&self, topology: &Topology, me: &MemberName, lease: Duration) -> Option<Millis> {
        let sent = |voter: &Member| {
            let (counter, sent) = self.confirmed.get(&(voter.name.clone(), voter.generation))?;
            let is_current = *counter == topology.ballot.counter;
            (is_current || mutant!("read_lease_outlives_its_topology")).then_some(*sent)
        };
        quorum_confirmed(topology, me, sent).map(|sent| sent + lease)
    }

    /// Forgets the confirmations of former voters, and the leases that have expired.
    pub(super) fn retain(&mut self, topology: &Topology, now: Millis) {
        self.confirmed.retain(|(name, generation), _| topology.with_generation(name, *generation).is_some());
        self.granted.retain(|_, (_, until)| now < *until);
    }
}
