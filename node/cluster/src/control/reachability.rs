//! Decides which peers are reachable and which are down (rules T5 and T10, the topology).
//!
//! It combines two sources: the failure detector (SWIM, over UDP) and the heartbeats on the peer streams. Voters'
//! heartbeats also list the members that they don't hear, so this member knows which members can hold a lease:
//!
//! - A member is down if the detector says so, this member doesn't hear it, and too few other voters may hear it for a
//!   lease. The detector alone is not enough, because it may have judged while this member was cut off.
//! - A member is also down if too few voters hear it. It can't serve then, even if it still answers datagrams.
//!
//! A member that was cut off itself declares no member down until it has heard a quorum for the suspicion time.
//! Otherwise its first topology would remove healthy members.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_settings::Timing;
use mizuya_store::clock::Millis;

use super::{
    handshake::Handshakes,
    heartbeats::{Heartbeats, MISSED_HEARTBEATS},
};
use crate::{
    call::Shared,
    membership::member::{Generation, Member, MemberId, MemberName, MemberState},
    protocol::message::Path,
    topology::{Ballot, Topology, view::View},
};

/// A member that the failure detector never saw is down after this many suspicion times of silence.
const NEVER_SEEN: u32 = 5;

/// Time without a lease after which this member counts as cut off. The others need about as long to fail over.
const CUT_OFF_AFTER: Duration = Duration::from_secs(1);

/// The failure detector's verdict about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Up,
    Down,
}

pub(crate) struct Reachability {
    own_name: MemberName,
    timing: Timing,
    pub(crate) heartbeats: Heartbeats,
    /// The last verdict about each member, and the generation that it applies to.
    detector: BTreeMap<MemberName, (Generation, Verdict)>,
    /// Since when too few voters have heard each member for it to hold a lease.
    lease_lost: BTreeMap<(MemberName, Generation), Millis>,
    /// When this node became a member or a voter, and peers began to send it heartbeats.
    listens_since: Millis,
    /// When the current set of voters was committed here.
    pub(super) voters_since: Millis,
    /// Since when this member has continuously heard a quorum of voters, counting itself.
    pub(crate) quorum_reachable_since: Option<Millis>,
    /// Since when this member has had no lease.
    pub(crate) without_lease: Option<Millis>,
}

impl Reachability {
    pub(super) fn new(own_name: MemberName, timing: Timing, now: Millis) -> Self {
        Self {
            own_name,
            timing,
            heartbeats: Heartbeats::default(),
            detector: BTreeMap::new(),
            lease_lost: BTreeMap::new(),
            listens_since: now,
            voters_since: now,
            quorum_reachable_since: None,
            without_lease: None,
        }
    }

    /// Records the failure detector's verdict about a generation. Returns whether it is new.
    pub(super) fn detected(&mut self, name: &MemberName, generation: Generation, verdict: Verdict) -> bool {
        let known = self.detector.get(name);
        let is_outdated = verdict == Verdict::Down && known.is_some_and(|(known, _)| *known != generation);
        let is_news = !is_outdated && known != Some(&(generation, verdict));
        if is_news {
            self.detector.insert(name.clone(), (generation, verdict));
        }
        is_news
    }

    /// Whether this member has no lease while a quorum of the others may be running, so that clients are better served
    /// there.
    pub(crate) fn is_cut_off(&self, topology: &Topology, now: Millis) -> bool {
        let may_run = |member: &&Member| {
            member.name != self.own_name && !self.heartbeats.ended_in_contact(member, self.timing.lease)
        };
        self.without_lease.is_some_and(|since| since + CUT_OFF_AFTER <= now)
            && topology.voters().filter(may_run).count() >= topology.quorum as usize
    }

    /// Whether a member's heartbeats arrive. This member always reaches itself.
    pub(crate) fn reaches(&self, member: &Member, now: Millis) -> bool {
        member.name == self.own_name || self.heartbeats.reachable(member, self.timing.heartbeat, now)
    }

    /// Whether any generation of the member sends heartbeats or hellos.
    pub(super) fn is_present(&self, member: &Member, handshakes: &Handshakes, now: Millis) -> bool {
        let hello = handshakes.hellos().get(&member.name);
        self.reaches(member, now) || hello.is_some_and(|received| received.is_fresh(now))
    }

    /// Whether another generation of this name sends heartbeats, in which case a hello from `generation` is a delayed
    /// one.
    pub(super) fn hears_other_generation(&self, name: &MemberName, generation: Generation, now: Millis) -> bool {
        let contact = self.heartbeats.get(name).filter(|contact| contact.generation != generation);
        contact.is_some_and(|contact| now < contact.heard + self.timing.heartbeat * 2)
            && !mutant!("late_hello_of_a_former_process_replaces_the_present_one")
    }

    /// Updates the timers for a committed topology, and returns whether the voters have changed. A new voter only now
    /// starts to receive heartbeats, so earlier silence must not count.
    pub(super) fn notice_voters(&mut self, before: Option<&Topology>, topology: &Topology, now: Millis) -> bool {
        let voters = |topology: &Topology| topology.voters().map(|member| member.id).collect::<Vec<_>>();
        let Some(before) = before else {
            self.listens_since = now;
            self.voters_since = now;
            return true;
        };
        if voters(before) == voters(topology) {
            return false;
        }
        self.voters_since = now;
        if topology.has_vote(&self.own_name) && !before.has_vote(&self.own_name) && !before.all_vote() {
            self.listens_since = now;
            self.quorum_reachable_since = None;
        }
        true
    }

    /// Whether a member appears to be up and reachable. Two non-voters rarely exchange heartbeats, so they rely on the
    /// failure detector.
    pub(crate) fn is_up(&self, topology: &Topology, member: &Member, now: Millis) -> bool {
        let own = topology.named(&self.own_name);
        if own.is_none_or(|own| topology.are_in_touch(own, member)) {
            return self.reaches(member, now);
        }
        self.detector.get(&member.name) == Some(&(member.generation, Verdict::Up))
    }

    /// Whether this member hears as many members as the settings require. Only then does it confirm leases (rule T11,
    /// five voters).
    pub(super) fn hears_enough(&self, topology: &Topology, now: Millis) -> bool {
        let needed = topology.members_needed() as usize;
        needed == 0 || topology.live().filter(|member| self.reaches(member, now)).count() >= needed
    }

    /// Updates `without_lease` and `quorum_reachable_since`.
    pub(super) fn watch_quorum(&mut self, topology: &Topology, view: &View, now: Millis) {
        self.without_lease = if view.has_lease(now) { None } else { self.without_lease.or(Some(now)) };
        self.listen(topology, now);
    }

    /// Restarts the period for which this member must hear a quorum before it declares any member down.
    pub(super) fn restart_listening(&mut self, now: Millis) {
        self.quorum_reachable_since = self.quorum_reachable_since.and(Some(now));
    }

    /// Updates `quorum_reachable_since`.
    fn listen(&mut self, topology: &Topology, now: Millis) {
        let heard = topology.voters().filter(|member| self.reaches(member, now)).count();
        let hears_quorum = heard >= topology.quorum as usize;
        self.quorum_reachable_since = if hears_quorum { self.quorum_reachable_since.or(Some(now)) } else { None };
    }

    /// The highest topology that a reachable voter has accepted.
    pub(super) fn highest_accepted(&self, topology: &Topology, now: Millis) -> Ballot {
        let reached = topology.voters().filter(|member| self.reaches(member, now));
        let accepted = reached.filter_map(|member| self.heartbeats.get(&member.name)).map(|contact| contact.accepted);
        accepted.max().unwrap_or_default()
    }

    /// Whether a reachable member has committed a higher topology.
    pub(super) fn is_behind(&self, topology: &Topology, now: Millis) -> bool {
        topology.live().any(|member| self.reaches(member, now) && self.heartbeats.committed(member) > topology.ballot)
    }

    /// The member that proposes topologies now: the first of the reachable voters (rule T5, the coordinator).
    pub(crate) fn coordinator<'a>(&self, topology: &'a Topology, now: Millis) -> Option<&'a MemberName> {
        let voters = topology.live().filter(|member| member.has_vote && self.reaches(member, now));
        voters.min_by_key(|member| member.rank()).map(|member| &member.name)
    }

    /// Whether this member has only just joined, so that an earlier voter may seem unreachable although it coordinates.
    /// With a quorum of 1, both would commit.
    pub(super) fn is_too_new_to_take_over(&self, topology: &Topology, now: Millis) -> bool {
        now < self.listens_since + self.timing.heartbeat * MISSED_HEARTBEATS
            && topology.coordinator().is_some_and(|first| first.name != self.own_name)
    }

    /// Joining members that have a committed topology.
    pub(super) fn caught_up(&self, topology: &Topology) -> BTreeSet<MemberId> {
        let has_topology = |member: &&Member| self.heartbeats.committed(member).counter > 0;
        topology.in_state(MemberState::Joining).filter(has_topology).map(|member| member.id).collect()
    }

    /// Returns the live members that are ready for the cluster to close (rule V6, closed clusters).
    pub(super) fn ready_to_close(&self, topology: &Topology, shared: &Shared) -> BTreeSet<MemberId> {
        let is_ready = |member: &&Member| {
            if member.name == self.own_name {
                return shared.task_resources.stepwise.is_ready_to_close();
            }
            self.heartbeats.of(member).is_some_and(|contact| contact.report.is_ready_to_close)
        };
        topology.live().filter(is_ready).map(|member| member.id).collect()
    }

    /// Returns the live members whose heartbeats don't arrive here.
    pub(super) fn silent(&self, topology: &Topology, now: Millis) -> Vec<MemberId> {
        topology.live().filter(|member| !self.reaches(member, now)).map(|member| member.id).collect()
    }

    /// Whether the link to a live member carries no heartbeats. The member may have noticed that first: its own then
    /// arrive through a relay, and say that this member's are missing.
    pub(super) fn has_fallen_silent(&self, topology: &Topology, name: &MemberName, now: Millis) -> bool {
        let Some((own, member)) = topology.named(&self.own_name).zip(topology.named(name)) else { return false };
        let Some(contact) = self.heartbeats.of(member) else { return false };
        let is_unheard = contact.path == Path::Relayed
            && !self.heartbeats.hears(name, own.id)
            && !mutant!("relayed_heartbeats_hide_a_silent_stream");
        member.state.is_live() && topology.are_in_touch(own, member) && (is_unheard || !self.reaches(member, now))
    }

    /// Whether enough voters may hear a member for it to hold a lease. Unreachable voters are assumed to hear it.
    fn may_have_lease(&self, topology: &Topology, member: &Member, now: Millis) -> bool {
        let hears = |voter: &&Member| {
            if voter.name == self.own_name {
                self.reaches(member, now)
            } else {
                !self.reaches(voter, now) || self.heartbeats.hears(&voter.name, member.id)
            }
        };
        let others = topology.voters().filter(|voter| voter.id != member.id);
        topology.quorum <= 1 || others.filter(hears).count() + usize::from(member.has_vote) >= topology.quorum as usize
    }

    /// Updates `lease_lost`.
    fn update_leases(&mut self, topology: &Topology, now: Millis) {
        let without = topology.live().filter(|member| !self.may_have_lease(topology, member, now));
        let without: Vec<_> = without.map(|member| (member.name.clone(), member.generation)).collect();
        let since = |member: &(MemberName, Generation)| self.lease_lost.get(member).copied().unwrap_or(now);
        self.lease_lost = without.into_iter().map(|member| (member.clone(), since(&member))).collect();
    }

    /// Returns the members to declare down. A member is down if the failure detector reports it and its streams are
    /// silent too, if it has had no lease for the suspicion time, or if it was never seen and has long been silent.
    pub(super) fn down(
        &mut self,
        topology: &Topology,
        handshakes: &Handshakes,
        now: Millis,
    ) -> BTreeSet<(MemberName, Generation)> {
        let suspicion = self.timing.suspicion;
        self.listen(topology, now);
        self.update_leases(topology, now);
        if self.quorum_reachable_since.is_none_or(|since| now < since + suspicion)
            && !mutant!("isolated_coordinator_removes_members_at_once")
            || !self.hears_enough(topology, now)
        {
            return BTreeSet::new();
        }
        let is_down = |member: &&Member| {
            if self.reaches(member, now) {
                return false;
            }
            let hello = handshakes.of(member).map(|received| received.at);
            let last_heard = self.heartbeats.of(member).map(|contact| contact.heard).max(hello);
            let lease_lost = self.lease_lost.get(&(member.name.clone(), member.generation));
            let lease_ended = last_heard.unwrap_or_default() + self.timing.longest_lease;
            if lease_lost.is_some_and(|since| now >= lease_ended.max(*since) + suspicion)
                && !mutant!("member_without_a_lease_is_kept_while_it_answers_datagrams")
            {
                return true;
            }
            // A voter that has just started hears nobody at first.
            let is_settled = |since: &Millis| now >= *since + self.timing.heartbeat * MISSED_HEARTBEATS;
            let may_serve = topology.has_exclusive_leases() && !lease_lost.is_some_and(is_settled);
            match self.detector.get(&member.name) {
                // The suspicion may predate the last message on a stream, or stem from a time when this member was cut
                // off.
                Some((generation, verdict)) if *generation == member.generation => {
                    let is_silent = last_heard.is_none_or(|at| now >= at + suspicion);
                    *verdict == Verdict::Down
                        && (is_silent && !may_serve || mutant!("old_verdict_removes_a_member_that_others_hear"))
                }
                _ => {
                    !may_serve && now >= last_heard.unwrap_or_default().max(self.listens_since) + suspicion * NEVER_SEEN
                }
            }
        };
        let others = topology.live().filter(|member| member.name != self.own_name);
        others.filter(is_down).map(|member| (member.name.clone(), member.generation)).collect()
    }
}
