//! Recovery from a lost quorum: who may decide when too few voters remember the topology (rule T4, who may vote;
//! rules V2, V5 and V7, how a cluster comes back).
//!
//! Normally a quorum of voters decides. After a larger loss, the survivors continue once they know that no other group
//! of members can:
//!
//! 1. A voter has exited if a new generation of it sends a hello, or if the operator reports its exit.
//! 2. Other silent voters are given up after [`SILENCE_LIMIT`], provided that more than half of all members are
//!    present.
//! 3. A member whose peers may have committed without it before they exited doesn't continue: it drops its data and
//!    joins again.
//!
//! [`Absences`] tracks the reported exits and the wait. [`Liveness`](super::liveness::Liveness) draws the conclusions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_store::clock::Millis;

use super::{handshake::Handshakes, reachability::Reachability};
use crate::{
    call::CallContext,
    config::SILENCE_LIMIT,
    membership::member::{Generation, Member, MemberId, MemberName, MemberState},
    topology::Topology,
};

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

    /// Starts or resets the wait for silent voters. Takes the committed topology, because in a merely accepted one the
    /// silent voters may already have lost their votes.
    pub(super) fn watch(
        &mut self,
        topology: &Topology,
        handshakes: &Handshakes,
        reachability: &Reachability,
        now: Millis,
    ) {
        let remembers = |member: &&Member| reachability.reaches(member, now);
        let is_silent = |member: &&Member| !reachability.is_present(member, handshakes, now);
        let quorum = topology.quorum as usize;
        let has_quorum = topology.voters().filter(remembers).count() >= quorum;
        let silent = topology.voters().filter(is_silent).count();
        let members = topology.members.iter().filter(|member| member.state != MemberState::Joining);
        let present = members.filter(|member| !is_silent(member)).count();
        let are_most = present * 2 > topology.size();
        let are_most = are_most || mutant!("half_of_the_members_go_on");
        let may_go_on = !has_quorum && silent < quorum && are_most;
        self.waiting_since = if may_go_on { self.waiting_since.or(Some(now)) } else { None };
    }

    /// Returns the seconds until the silent voters are given up, if the remaining members may continue without them.
    pub(super) fn seconds_left(&self, now: Millis) -> Option<u64> {
        self.waiting_since.map(|since| (since + SILENCE_LIMIT).since(now).div_ceil(1000))
    }

    /// Returns the members that have certainly exited, or were waited for long enough.
    pub(super) fn ended(
        &self,
        topology: &Topology,
        handshakes: &Handshakes,
        reachability: &Reachability,
        cx: &CallContext<'_>,
    ) -> BTreeSet<MemberId> {
        let lease = cx.shared.config.timing.longest_lease;
        let now = cx.now();
        let waited = self.waiting_since.is_some_and(|since| since + SILENCE_LIMIT <= now);
        let is_given_up = |member: &Member| {
            let contact = reachability.heartbeats.get(&member.name);
            waited
                && !reachability.is_present(member, handshakes, now)
                && contact.is_none_or(|contact| contact.heard + SILENCE_LIMIT <= now)
        };
        let is_own = |member: &Member| member.name == *cx.own_name();
        let ended = topology
            .members
            .iter()
            .filter(|member| !is_own(member) && (is_given_up(member) || self.has_ended(member, lease, now)));
        ended.map(|member| member.id).collect()
    }
}
