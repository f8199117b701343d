//! Which members have exited, and what follows for this member (rule T4, who may vote; rule T5, the coordinator;
//! rule V7, outdated members).
//!
//! Silence alone doesn't show that a member has exited, so the answers combine hellos, heartbeats, reported exits and
//! requests to forget a member.

use std::{collections::BTreeSet, time::Duration};

use mizuya_store::clock::Millis;

use super::{
    bootstrap::{ReceivedHello, replaces},
    change_requests::ReceivedRequests,
    handshake::Handshakes,
    reachability::Reachability,
    recovery::Absences,
};
use crate::{
    call::CallContext,
    config::SILENCE_LIMIT,
    membership::member::{Member, MemberId, MemberName, MemberState},
    topology::{Topology, proposer::Replaced},
};

/// A member that is to be forgotten counts as exited after this much silence.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);

/// A read-only view of the evidence about which members still run.
pub(super) struct Liveness<'a> {
    pub(super) handshakes: &'a Handshakes,
    pub(super) reachability: &'a Reachability,
    pub(super) absences: &'a Absences,
    pub(super) received_requests: &'a ReceivedRequests,
}

impl Liveness<'_> {
    /// Returns the members that can no longer contradict a decision, and whose confirmed leases have expired (rule T4,
    /// who may vote; rule W7, leases): a new generation has sent a hello, the operator has asked to forget them, they
    /// had already exited when their delayed hello admitted them, or they are in [`Absences::ended`].
    pub(super) fn replaced(&self, topology: &Topology, cx: &CallContext<'_>) -> Replaced {
        // A restarted node whose volume has a higher topology doesn't count yet: that topology must be learned first.
        let knows_more = |received: &ReceivedHello| {
            let memory = received.hello.saved.topology.as_ref();
            memory.is_some_and(|memory| memory.cluster == topology.cluster && memory.ballot > topology.ballot)
        };
        self.exited_except(topology, knows_more, cx)
    }

    /// As [`Liveness::replaced`], but with the restarted nodes whose volumes have a higher topology.
    pub(super) fn exited(&self, topology: &Topology, cx: &CallContext<'_>) -> Replaced {
        self.exited_except(topology, |_| false, cx)
    }

    fn exited_except(
        &self,
        topology: &Topology,
        is_ignored: impl Fn(&ReceivedHello) -> bool,
        cx: &CallContext<'_>,
    ) -> Replaced {
        let lease = cx.shared.config.timing.longest_lease;
        let now = cx.now();
        let hellos = self.handshakes.hellos().values();
        let settled = hellos.filter(|received| received.is_fresh(now) && received.since + lease <= now);
        let restarted = settled
            .filter(|received| !is_ignored(received))
            .filter(|received| {
                let hello = &received.hello;
                !self.reachability.hears_other_generation(&hello.name, hello.generation, now)
            })
            .filter_map(|received| replaces(topology, &received.hello))
            .map(|(id, _)| id);
        let silent = |name: &MemberName| {
            let contact = self.reachability.heartbeats.get(name);
            contact.is_none_or(|contact| contact.heard + FORGOTTEN_AFTER.max(lease) <= now)
        };
        let forgotten = topology
            .members
            .iter()
            .filter(|member| self.received_requests.is_to_be_forgotten(&member.name, now) && silent(&member.name));
        let never_ran = topology.members.iter().filter(|member| {
            let contact = self.reachability.heartbeats.get(&member.name);
            contact.is_some_and(|contact| self.handshakes.never_ran_since(member, contact))
        });
        let known = restarted.chain(forgotten.chain(never_ran).map(|member| member.id));
        known.chain(self.absences.ended(topology, self.handshakes, self.reachability, cx)).collect()
    }

    /// Whether this member proposes topologies now.
    pub(super) fn is_coordinator(&self, topology: &Topology, cx: &CallContext<'_>) -> bool {
        let coordinator = self.reachability.coordinator(topology, cx.now());
        coordinator.map_or_else(|| self.stands_in(topology, cx), |name| name == cx.own_name())
    }

    /// Whether this non-voter acts as coordinator because all voters have exited, or wait to rejoin. The reachable
    /// non-voter that joined first takes that role, and makes the voters' new generations voters (rule T11, five
    /// voters).
    fn stands_in(&self, topology: &Topology, cx: &CallContext<'_>) -> bool {
        let first = stand_ins(topology).find(|member| self.reachability.reaches(member, cx.now()));
        // Only a coordinator learns the higher topologies on the voters' volumes.
        let exited = mutant!(
            "nobody_stands_in_for_voters_that_know_more",
            self.exited(topology, cx),
            self.replaced(topology, cx)
        );
        first.is_some_and(|first| first.name == *cx.own_name())
            && topology.voters().all(|m| exited.contains(&m.id) || self.handshakes.asks_to_rejoin(m, cx.now()))
            && !mutant!("nobody_stands_in_for_lost_voters")
    }

    /// Whether a quorum may have committed without this member before exiting, which would make the local data stale
    /// (rule V7, outdated members). A voter is ruled out if it answers, left gracefully, has a topology on its volume,
    /// or exited while in contact with this member.
    pub(super) fn may_be_outdated(&self, topology: &Topology, answered: &BTreeSet<MemberId>, lease: Duration) -> bool {
        let remembers = |member: &Member| {
            let hello = self.handshakes.hellos().get(&member.name);
            hello.is_some_and(|received| received.hello.saved.topology.is_some())
        };
        let may_have_decided = |member: &&Member| {
            !answered.contains(&member.id)
                && member.state != MemberState::Away
                && !remembers(member)
                && !self.reachability.heartbeats.ended_in_contact(member, lease)
        };
        let may_have_decided = topology.voters().filter(may_have_decided).count();
        may_have_decided >= topology.quorum as usize && !mutant!("survivor_is_never_outdated")
    }

    /// Whether this member, which has been down since `since`, has to restart: no member is left that could admit it or
    /// the restarted nodes (rule U2, rejoining).
    pub(super) fn waits_in_vain(&self, topology: &Topology, since: Millis, cx: &CallContext<'_>) -> bool {
        let replaced = self.replaced(topology, cx);
        let is_restarted = |member: &Member| {
            self.handshakes.joiners(cx.now()).contains_key(&member.name) && self.handshakes.of(member).is_none()
        };
        let are_all_gone = topology.live().all(|member| {
            member.state == MemberState::Joining || replaced.contains(&member.id) || is_restarted(member)
        });
        let has_waited = |joiner_since: Millis| since.max(joiner_since) + SILENCE_LIMIT + FORGOTTEN_AFTER <= cx.now();
        let joiner_since = self.handshakes.joiner_waits_since(cx.now());
        are_all_gone && mutant!("down_member_waits_for_a_joiner", true, joiner_since.is_some())
            || joiner_since.is_some_and(has_waited)
    }

    /// Whether this member is still joining and no member can admit it: all voters have exited, and so have the
    /// members that could stand in for them.
    pub(super) fn has_lost_all_voters(&self, topology: &Topology, cx: &CallContext<'_>) -> bool {
        let own = cx.shared.config.identity.in_topology(topology);
        if own.is_none_or(|own| own.state != MemberState::Joining) {
            return false;
        }
        let exited = self.exited(topology, cx);
        let has_exited = |member: &Member| {
            exited.contains(&member.id) || self.handshakes.is_in_other_cluster(topology, member, cx.now())
        };
        topology.voters().all(has_exited)
            && stand_ins(topology).all(|member| has_exited(member) && !mutant!("joiner_waits_for_exited_stand_ins"))
    }
}

/// Returns the members that could act as coordinator without a vote, in the order of their joining.
fn stand_ins(topology: &Topology) -> impl Iterator<Item = &Member> {
    topology.live().filter(|member| !member.has_vote && member.state != MemberState::Joining)
}
