//! Recovery from a lost quorum: who may decide when too few voters remember the topology (rule T4, who may vote;
//! rules V2, V5 and V7, how a cluster comes back).
//!
//! Normally a quorum of voters decides. After a larger loss, the survivors continue once they know that nobody else
//! can:
//!
//! 1. A voter has exited if a new generation of it says hello, or if the operator reports its exit.
//! 2. Other silent voters are given up after [`SILENCE_LIMIT`], provided that more than half of all members are
//!    present.
//! 3. A member whose peers may have committed without it before they exited doesn't continue: it drops its data and
//!    joins again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_store::clock::Millis;

use super::{
    Control,
    bootstrap::{ReceivedHello, replaces},
};
use crate::{
    call::CallContext,
    membership::member::{Generation, Member, MemberId, MemberName, MemberState},
    topology::{Topology, proposer::Replaced},
};

/// A member that is to be forgotten counts as exited after this much silence.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);
/// How long the present members wait for silent voters before they continue without them.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// How long a reported exit is remembered. The operator repeats the report while it matters.
const REPORT_LIFE: Duration = Duration::from_mins(10);
/// Maximum number of remembered reports.
const MAX_REPORTS: usize = 4096;

#[derive(Default)]
pub(crate) struct Absences {
    /// Generations that have certainly exited, and when that was reported.
    ended: BTreeMap<(MemberName, Generation), Millis>,
    /// When the wait for silent voters began. `None` if the present members could not continue without them.
    waiting_since: Option<Millis>,
}

impl Absences {
    /// Records that a generation has certainly exited.
    pub(crate) fn report_ended(&mut self, name: &MemberName, generation: Generation, now: Millis) {
        self.ended.retain(|_, at| now < *at + REPORT_LIFE);
        if self.ended.len() < MAX_REPORTS {
            self.ended.entry((name.clone(), generation)).or_insert(now);
        }
    }

    /// Whether the member's exit was reported so long ago that every lease it confirmed has expired.
    fn has_ended(&self, member: &Member, lease: Duration, now: Millis) -> bool {
        let reported = self.ended.get(&(member.name.clone(), member.generation));
        reported.is_some_and(|at| *at + lease <= now)
    }
}

impl Control {
    /// Whether any generation of the member sends heartbeats or hellos.
    fn is_present(&self, member: &Member, now: Millis) -> bool {
        let hello = self.handshakes.hellos().get(&member.name);
        self.reachability.reaches(member, now) || hello.is_some_and(|received| received.is_fresh(now))
    }

    /// Starts or resets the wait for silent voters. Uses the committed topology, because in a merely accepted one the
    /// silent voters may already have lost their votes.
    pub(super) fn watch_absences(&mut self, now: Millis) {
        let Some(topology) = self.voter.committed() else { return };
        let remembers = |member: &&Member| self.reachability.reaches(member, now);
        let is_silent = |member: &&Member| !self.is_present(member, now);
        let quorum = topology.quorum as usize;
        let has_quorum = topology.voters().filter(remembers).count() >= quorum;
        let silent = topology.voters().filter(is_silent).count();
        let members = topology.members.iter().filter(|member| member.state != MemberState::Joining);
        let present = members.filter(|member| !is_silent(member)).count();
        let are_most = present * 2 > topology.size() || mutant!("half_of_the_members_go_on");
        let may_go_on = !has_quorum && silent < quorum && are_most;
        self.absences.waiting_since = if may_go_on { self.absences.waiting_since.or(Some(now)) } else { None };
    }

    /// Returns the silent voters, and the seconds until the others continue without them: `None` if too few are present
    /// for that.
    pub(crate) fn awaited(&self, now: Millis) -> (Vec<&MemberName>, Option<u64>) {
        let Some(topology) = self.voter.committed() else { return (Vec::new(), None) };
        let silent = topology.voters().filter(|member| !self.is_present(member, now));
        let left = self.absences.waiting_since.map(|since| (since + SILENCE_LIMIT).since(now).div_ceil(1000));
        (silent.map(|member| &member.name).collect(), left)
    }

    /// Returns the members that have certainly exited, or were waited for long enough.
    pub(super) fn ended(&self, topology: &Topology, cx: &CallContext<'_>) -> BTreeSet<MemberId> {
        let lease = cx.shared.config.timing.longest_lease;
        let now = cx.now();
        let waited = self.absences.waiting_since.is_some_and(|since| since + SILENCE_LIMIT <= now);
        let is_given_up = |member: &Member| {
            let contact = self.reachability.heartbeats.get(&member.name);
            waited
                && !self.is_present(member, now)
                && contact.is_none_or(|contact| contact.heard + SILENCE_LIMIT <= now)
        };
        let is_own = |member: &Member| member.name == *cx.own_name();
        let ended = topology
            .members
            .iter()
            .filter(|member| !is_own(member) && (is_given_up(member) || self.absences.has_ended(member, lease, now)));
        ended.map(|member| member.id).collect()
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

    /// Returns the members that can no longer contradict a decision, and whose confirmed leases have expired (rule T4,
    /// who may vote; rule W7, leases): a new generation has said hello, the operator has asked to forget them, they had
    /// already exited when their delayed hello admitted them, or they are in [`Control::ended`].
    pub(super) fn replaced(&self, topology: &Topology, cx: &CallContext<'_>) -> Replaced {
        let lease = cx.shared.config.timing.longest_lease;
        let now = cx.now();
        // A restarted node whose volume has a higher topology doesn't count yet: that topology must be learned first.
        let knows_more = |received: &ReceivedHello| {
            let memory = received.hello.saved.topology.as_ref();
            memory.is_some_and(|memory| memory.cluster == topology.cluster && memory.epoch > topology.epoch)
        };
        let hellos = self.handshakes.hellos().values();
        let settled = hellos.filter(|received| received.is_fresh(now) && received.since + lease <= now);
        let restarted = settled
            .filter(|received| !knows_more(received))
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
        known.chain(self.ended(topology, cx)).collect()
    }
}
