//! Heartbeats between members, and the lease under which a primary serves (rule W7, leases).
//!
//! A member holds a lease while enough other voters confirm its heartbeats. The lease expires before a new primary
//! starts: a voter that accepts a topology without the member acknowledges it only after the last lease that it
//! confirmed has expired, and any quorum that commits the topology includes a voter that the member needs. In practice
//! this causes no wait, because a member is declared down only after it has been silent for longer than a lease.

use std::{collections::BTreeMap, time::Duration};

use mizuya_store::clock::Millis;

use crate::{
    membership::member::{Generation, Member, MemberId, MemberName, MemberState},
    protocol::message::{MemberReport, Path},
    topology::{Ballot, Topology},
};

/// A member is unreachable after this many missing heartbeats in a row (rule T5, the coordinator).
pub(crate) const MISSED_HEARTBEATS: u32 = 3;

/// Number of bits of a [`stamp`] that hold the time: enough for 34 years.
const TIME_BITS: u32 = 40;
const TIME: u64 = (1 << TIME_BITS) - 1;

/// Tags a heartbeat's send time with the sender's generation. The answer echoes the result.
///
/// The tag matters after a node has restarted on another machine: an answer to its previous process may still arrive,
/// with a time from another clock. Read on this clock, that time could be years ahead, and so would the lease.
pub(crate) fn stamp(now: Millis, generation: Generation) -> u64 {
    generation.0 << TIME_BITS | now.0 & TIME
}

/// Returns the send time in a stamp, or `None` if another generation sent the heartbeat.
pub(crate) fn sent_at(stamp: u64, generation: Generation) -> Option<Millis> {
    let is_own = stamp & !TIME == generation.0 << TIME_BITS;
    (is_own || mutant!("answer_to_a_former_process_extends_the_lease")).then_some(Millis(stamp & TIME))
}

/// A peer's state, from its heartbeats and from its acknowledgements of this member's heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contact {
    pub(crate) generation: Generation,
    /// Since when no other generation of the peer has been heard.
    pub(crate) since: Millis,
    /// When the last heartbeat or answer was received.
    pub(crate) heard: Millis,
    /// The send time of our newest heartbeat that the peer has confirmed.
    pub(crate) confirmed: Option<Millis>,
    /// When the stream to the peer broke, if nothing has been heard since.
    closed: Option<Millis>,
    /// The ballot of the highest topology that the peer has accepted.
    pub(crate) accepted: Ballot,
    pub(crate) committed: Ballot,
    pub(crate) report: MemberReport,
    /// How the last heartbeat arrived.
    pub(crate) path: Path,
}

impl Contact {
    /// Whether the stream broke within one lease of a confirmed heartbeat. The peer then exited while in contact with
    /// this member (rule V7, outdated members).
    fn ended_in_contact(&self, lease: Duration) -> bool {
        let last = mutant!("contact_is_proven_by_heartbeats", self.confirmed, Some(self.heard));
        self.closed.zip(last).is_some_and(|(closed, confirmed)| closed <= confirmed + lease)
    }
}

/// The content of a heartbeat.
pub(crate) struct Heartbeat {
    /// The ballot of the highest topology that the sender has accepted.
    pub(crate) accepted: Ballot,
    pub(crate) committed: Ballot,
    pub(crate) report: MemberReport,
    /// The members that the sender doesn't hear.
    pub(crate) silent: Vec<MemberId>,
    pub(crate) path: Path,
}

/// The heartbeat state of all peers.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    members: BTreeMap<MemberName, Contact>,
    /// The contact with each peer's previous generation.
    former: BTreeMap<MemberName, Contact>,
    /// The members that each peer did not hear, as of its last heartbeat.
    silent: BTreeMap<MemberName, Vec<MemberId>>,
    /// When this member last confirmed a heartbeat, by the generation that sent it.
    granted: BTreeMap<(MemberName, Generation), Millis>,
}

impl Heartbeats {
    /// Returns the contact with this generation, and marks it as heard now. The contact with another generation of the
    /// name moves to `former`.
    fn heard(&mut self, name: &MemberName, generation: Generation, now: Millis) -> &mut Contact {
        let fresh = Contact { generation, since: now, ..Contact::default() };
        let contact = self.members.entry(name.clone()).or_insert(fresh);
        if contact.generation != generation {
            self.former.insert(name.clone(), std::mem::replace(contact, fresh));
        }
        contact.heard = now;
        contact.closed = None;
        contact
    }

    /// Records that the stream to a member broke.
    pub(crate) fn stream_closed(&mut self, name: &MemberName, now: Millis) {
        if let Some(contact) = self.members.get_mut(name) {
            contact.closed = contact.closed.or(Some(now));
        }
    }

    /// Records a heartbeat that was received from a peer.
    pub(crate) fn heartbeat(&mut self, name: &MemberName, generation: Generation, heartbeat: Heartbeat, now: Millis) {
        self.silent.insert(name.clone(), heartbeat.silent);
        let contact = self.heard(name, generation, now);
        contact.accepted = heartbeat.accepted;
        contact.committed = heartbeat.committed;
        contact.report = heartbeat.report;
        contact.path = heartbeat.path;
    }

    /// Records the answer to a heartbeat that this member sent at `sent`.
    pub(crate) fn answer(
        &mut self,
        name: &MemberName,
        generation: Generation,
        now: Millis,
        sent: Millis,
        confirms: bool,
    ) {
        let contact = self.heard(name, generation, now);
        if confirms && contact.confirmed.is_none_or(|confirmed| confirmed < sent) {
            contact.confirmed = Some(sent);
        }
    }

    /// Records that this member has confirmed a peer's heartbeat, which extends that peer's lease.
    pub(crate) fn grant(&mut self, name: &MemberName, generation: Generation, now: Millis) {
        self.granted.insert((name.clone(), generation), now);
    }

    /// Returns when the last lease expires that this member confirmed to a member that `topology` excludes. Members
    /// that had handed over their partitions in `before`, the committed topology, have no lease.
    pub(crate) fn granted_until(
        &self,
        topology: &Topology,
        before: Option<&Topology>,
        lease: Duration,
    ) -> Option<Millis> {
        let resigned = |member: &Member| match member.state {
            MemberState::Away => true,
            MemberState::Leaving(_) => {
                before.is_none_or(|before| !before.partitions.iter().any(|a| a.holds(member.id)))
            }
            _ => false,
        };
        let runs = |name: &MemberName, generation: Generation| match topology.with_generation(name, generation) {
            Some(member) => !member.state.is_live() && member.state != MemberState::Away,
            None => !before.and_then(|before| before.with_generation(name, generation)).is_some_and(resigned),
        };
        let running = self.granted.iter().filter(|((name, generation), _)| runs(name, *generation));
        running.map(|(_, at)| *at + lease).max()
    }

    /// Whether the member `name` receives heartbeats from `other`, as far as is known here.
    pub(crate) fn hears(&self, name: &MemberName, other: MemberId) -> bool {
        !self.silent.get(name).is_some_and(|silent| silent.contains(&other))
    }

    /// Returns the committed ballot that a member last reported, or zero if this generation has reported none.
    pub(crate) fn committed(&self, member: &Member) -> Ballot {
        self.of(member).map_or_default(|contact| contact.committed)
    }

    /// Whether this exact generation of a member exited while in contact with this member.
    pub(crate) fn ended_in_contact(&self, member: &Member, lease: Duration) -> bool {
        let contacts = [&self.members, &self.former].into_iter().filter_map(|contacts| contacts.get(&member.name));
        contacts
            .filter(|contact| contact.generation == member.generation)
            .any(|contact| contact.ended_in_contact(lease))
    }

    pub(crate) fn get(&self, name: &MemberName) -> Option<&Contact> {
        self.members.get(name)
    }

    /// Returns the contact with this very process, and not with another generation of its name.
    pub(crate) fn of(&self, member: &Member) -> Option<&Contact> {
        self.get(&member.name).filter(|contact| contact.generation == member.generation)
    }

    /// Whether this generation was heard within three heartbeats.
    pub(crate) fn reachable(&self, member: &Member, heartbeat: Duration, now: Millis) -> bool {
        self.of(member)
            .is_some_and(|contact| now.since(contact.heard) <= (heartbeat * MISSED_HEARTBEATS).as_millis() as u64 + 100)
    }

    /// Forgets members that are not in the topology.
    pub(crate) fn retain(&mut self, topology: &Topology) {
        self.members.retain(|name, _| topology.named(name).is_some());
        self.former.retain(|name, _| topology.named(name).is_some());
        self.silent.retain(|name, _| topology.named(name).is_some());
        // Members that are not live have no lease any more.
        let live = |name: &MemberName, generation: Generation| {
            topology.with_generation(name, generation).is_some_and(|member| member.state.is_live())
        };
        self.granted.retain(|(name, generation), _| live(name, *generation));
    }

    /// Returns when this member's lease expires: one lease after the send time of the newest heartbeat that a quorum of
    /// voters has confirmed, counting itself if it votes. `None` if it has no lease. With a quorum of 1, the lease
    /// never expires.
    pub(crate) fn lease_until(&self, topology: &Topology, me: &MemberName, lease: Duration) -> Option<Millis> {
        if topology.quorum <= 1 {
            return Some(Millis(u64::MAX));
        }
        let sent = |voter: &Member| self.of(voter)?.confirmed;
        quorum_confirmed(topology, me, sent).map(|sent| sent + lease)
    }
}

/// Returns the send time of the newest heartbeat that a quorum has confirmed, counting this member if it votes. `sent`
/// returns that time for one voter. The quorum must be above 1.
pub(super) fn quorum_confirmed(
    topology: &Topology,
    me: &MemberName,
    sent: impl Fn(&Member) -> Option<Millis>,
) -> Option<Millis> {
    let counts_itself = mutant!("member_without_a_vote_counts_itself", topology.has_vote(me), true);
    let others = topology.quorum as usize - usize::from(counts_itself);
    let voters = topology.voters().filter(|member| member.name != *me && member.state.is_live());
    let mut confirmed: Vec<Millis> = voters.filter_map(sent).collect();
    confirmed.sort_unstable_by(|a, b| b.cmp(a));
    let newest = confirmed.get(others - 1).copied();
    let votes = || confirmed.iter().filter(|sent| Some(**sent) >= newest).count() + usize::from(topology.has_vote(me));
    debug_assert!(newest.is_none() || votes() >= topology.quorum as usize, "rule W7: {} votes make a lease", votes());
    newest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::member::Past;
    use crate::{
        membership::member::{Intent, ProtocolRange},
        topology::{Assignment, ClusterId, Copy, LiveSettings, SyncState},
    };
    use mizuya_store::version::PartitionEpoch;

    const LEASE: Duration = Duration::from_millis(800);

    fn topology(states: [MemberState; 3]) -> Topology {
        let member = |(number, state): (usize, MemberState)| Member {
            id: MemberId(number as u32),
            name: MemberName::from(["a", "b", "c"][number]),
            generation: Generation(number as u64),
            state,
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
        let copy = Copy::new(MemberId(2), SyncState::InSync, 1);
        Topology {
            cluster: ClusterId(1),
            ballot: Ballot::default(),
            hash_seed: 0,
            live: LiveSettings::default(),
            quorum: 2,
            next_member: 3,
            members: states.into_iter().enumerate().map(member).collect(),
            partitions: vec![Assignment {
                epoch: PartitionEpoch(1),
                empty_since: 1,
                copies: vec![copy],
                ..Assignment::default()
            }],
            closed: false,
            queued_builds: 0,
        }
    }

    #[test]
    fn an_answer_to_another_process_has_no_time_here() {
        let stamped = stamp(Millis(7), Generation(u64::MAX - 1));
        assert_eq!(sent_at(stamped, Generation(u64::MAX - 1)), Some(Millis(7)));
        assert_eq!(sent_at(stamped, Generation(1)), None);
    }

    #[test]
    fn a_topology_without_a_member_waits_for_the_lease_that_was_confirmed_to_it() {
        let before = topology([MemberState::Active; 3]);
        let mut heartbeats = Heartbeats::default();
        let b = MemberName::from("b");
        let c = MemberName::from("c");
        heartbeats.grant(&b, Generation(1), Millis(900));
        heartbeats.grant(&c, Generation(2), Millis(100));
        heartbeats.grant(&c, Generation(2), Millis(500));
        let until = |after: &Topology, heartbeats: &Heartbeats| heartbeats.granted_until(after, Some(&before), LEASE);
        assert_eq!(until(&before, &heartbeats), None);
        let down = topology([MemberState::Active, MemberState::Active, MemberState::Down]);
        assert_eq!(until(&down, &heartbeats), Some(Millis(1300)));
        // A member that is away has handed over, and has no lease.
        assert_eq!(until(&topology([MemberState::Active, MemberState::Active, MemberState::Away]), &heartbeats), None);
        let mut replaced = before.clone();
        replaced.members[2].generation = Generation(9);
        assert_eq!(until(&replaced, &heartbeats), Some(Millis(1300)));
        heartbeats.retain(&down);
        assert_eq!(
            until(&topology([MemberState::Active, MemberState::Down, MemberState::Down]), &heartbeats),
            Some(Millis(1700))
        );
    }

    #[test]
    fn a_member_that_departs_with_empty_hands_has_no_lease() {
        let states = [MemberState::Active, MemberState::Leaving(Intent::Depart), MemberState::Leaving(Intent::Depart)];
        let before = topology(states);
        let mut heartbeats = Heartbeats::default();
        heartbeats.grant(&MemberName::from("b"), Generation(1), Millis(900));
        let mut after = before.clone();
        after.members.remove(1);
        assert_eq!(heartbeats.granted_until(&after, Some(&before), LEASE), None);
        heartbeats.grant(&MemberName::from("c"), Generation(2), Millis(500));
        after.members.remove(1);
        assert_eq!(heartbeats.granted_until(&after, Some(&before), LEASE), Some(Millis(1300)));
    }
}
