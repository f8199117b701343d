//! This member's departure: for a restart, or permanently (rules L1 and L2, leaving and returning).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mizuya_store::{clock::Millis, partition::Partition};

use super::{missing::MissingMembers, volume::Volume};
use crate::{
    call::{CallContext, Shared},
    config::SILENCE_LIMIT,
    effects::{Level, Restart},
    membership::member::{Intent, Member, MemberId, MemberState},
    protocol::message::TopologyChange,
    topology::{Routing, Topology, next_topology::drained},
};

/// The progress of this member's departure.
#[derive(Default)]
pub(crate) struct Departure {
    intent: Option<Intent>,
    /// The member has announced its exit, and serves nothing any more.
    said_goodbye: bool,
    /// The committed topology no longer lists this member as live.
    removed: bool,
    /// Since when this member has known that it is down, and waits to rejoin (rule U2, rejoining).
    down_since: Option<Millis>,
    /// Equals the topology's [`rejoins`](crate::membership::member::Past::rejoins) once this member runs again.
    pub(super) rejoins: u32,
    /// Values that change while the handover advances, and their last change (rule U5, handover).
    last_advance: Option<((u64, u64), Millis)>,
    /// When a member's scripts or transactions last kept the cluster from closing (rule V6, closed clusters).
    pub(super) closing_delayed: Option<Millis>,
    /// Partitions whose primary has left while this member was leaving too, and has reported their keys as lost.
    pub(crate) reported_by_others: BTreeSet<Partition>,
}

/// The progress of a leaving member in handing over its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaveProgress {
    /// Number of partitions whose primary the member still is.
    pub primaries: u32,
    /// Number of replicas that the member still holds.
    pub replicas: u32,
    /// The member has handed over everything that its intent requires.
    pub drained: bool,
    /// The process may exit: the committed topology no longer lists the member as live, or no other member is live. The
    /// other members know that, and wait for no reply from it.
    pub gone: bool,
    /// When a topology was last committed or entries were last moved, since the member began to leave.
    pub advanced: Option<Millis>,
    /// When a member's scripts or transactions last kept the cluster from closing.
    pub closing_delayed: Option<Millis>,
}

/// The time limits of a handover after SIGTERM (rule U5, handover).
#[derive(Clone, Copy, Debug)]
pub struct LeaveLimits {
    /// When the signal arrived.
    pub began: Millis,
    /// The longest time without progress.
    pub leave_timeout: Duration,
    /// The time from the signal until the process is killed.
    pub grace_period: Duration,
    pub has_volume: bool,
}

impl LeaveLimits {
    /// Closing the client connections and announcing the exit take at most this long.
    const FAREWELL: Duration = Duration::from_secs(5);

    /// Returns when the member stops waiting for its handover, unless that advances first.
    pub fn deadline(&self, progress: LeaveProgress) -> Millis {
        // A snapshot saves everything, and may need all of a grace period that is shorter than announced.
        let advanced = progress.advanced.filter(|_| !self.has_volume && !mutant!("handover_ends_despite_progress"));
        (advanced.unwrap_or(self.began) + self.leave_timeout).min(self.began + self.time_to_serve())
    }

    /// Returns when the member exits although it is not drained. That is later than [`LeaveLimits::deadline`] if the
    /// cluster has waited for a script or transaction before it closes.
    pub fn last_deadline(&self, progress: LeaveProgress) -> Millis {
        let delayed = progress.closing_delayed.filter(|_| !mutant!("members_leave_during_a_script"));
        let closes = delayed.map_or(self.began, |at| at.min(self.deadline_of_commands()) + self.leave_timeout);
        self.deadline(progress).max(closes.min(self.began + self.time_to_serve()))
    }

    /// Returns when the member stops waiting for its clients' running commands. Half of the time is left for a
    /// snapshot.
    pub fn deadline_of_commands(&self) -> Millis {
        self.began + if self.has_volume { self.grace_period / 2 } else { self.time_to_serve() }
    }

    fn time_to_serve(&self) -> Duration {
        self.grace_period.saturating_sub(Self::FAREWELL).max(self.grace_period / 2)
    }
}

impl Departure {
    pub(crate) fn has_begun(&self) -> bool {
        self.intent.is_some()
    }

    pub(super) fn has_said_goodbye(&self) -> bool {
        self.said_goodbye
    }

    /// Whether this node may take its first topology.
    ///
    /// A joining member holds nothing, so a node that is leaving stays out. But a founder or a returning member is
    /// active at once: it is assigned partitions, and its snapshot may be restored. So it must join, and then leave
    /// like any member (rule L2, shutdown).
    pub(super) fn may_join(&self, topology: &Topology, shared: &Shared) -> bool {
        let Some(me) = shared.config.identity.in_topology(topology) else { return false };
        let must_join = me.state != MemberState::Joining && !mutant!("leaving_founder_ignores_its_cluster");
        !self.has_begun() || (must_join && !self.said_goodbye)
    }

    /// Begins to leave. Returns the change to request, or `None` if this node is no member or is already draining.
    pub(super) fn begin(&mut self, intent: Intent, shared: &Shared) -> Option<TopologyChange> {
        self.intent = Some(intent);
        self.request(shared)
    }

    /// Returns the change that tells the coordinator of this departure, or `None` if there is nothing to tell.
    pub(super) fn request(&self, shared: &Shared) -> Option<TopologyChange> {
        let intent = self.intent?;
        let routing = shared.view.routing();
        let member = routing.topology.as_ref()?.member(routing.me?)?;
        if matches!(member.state, MemberState::Leaving(_)) {
            return None;
        }
        Some(TopologyChange::SetState(shared.config.identity.name.clone(), MemberState::Leaving(intent)))
    }

    /// Returns the change that announces this member's exit, or `None` if this node is no member. The caller must end
    /// the lease before it requests the change.
    pub(super) fn say_goodbye(&mut self, shared: &Shared) -> Option<TopologyChange> {
        self.said_goodbye = true;
        let routing = shared.view.routing();
        let (topology, me) = routing.topology.as_ref().zip(routing.me)?;
        let departs = topology.member(me).is_some_and(|member| member.state == MemberState::Leaving(Intent::Depart));
        let holds = topology.partitions.iter().any(|assignment| assignment.holds(me));
        let name = shared.config.identity.name.clone();
        let change = if departs && !holds {
            TopologyChange::Forget(name)
        } else {
            TopologyChange::SetState(name, MemberState::Away)
        };
        Some(change)
    }

    /// Leaves without telling the cluster, because no member is left to hear it. The caller must end the lease.
    pub(super) fn abandon(&mut self) {
        self.intent = Some(Intent::Restart);
        self.said_goodbye = true;
    }

    /// Stops serving, because the committed topology excludes this member. Returns its ID if it is to rejoin. A member
    /// that is no longer listed must restart, unless it meant to leave.
    pub(super) fn removed_from_topology(
        &mut self,
        topology: &Arc<Topology>,
        cx: &mut CallContext<'_>,
    ) -> Option<MemberId> {
        cx.shared.view.set_lease(None);
        cx.shared.view.publish(topology, None, cx.now());
        let own = cx.shared.config.identity.in_topology(topology).filter(|own| own.state == MemberState::Down);
        let is_last_holder = |own: &Member| topology.partitions.iter().any(|assignment| assignment.holds(own.id));
        if self.said_goodbye || self.has_begun() && !own.is_some_and(is_last_holder) && !self.is_rejoining() {
            self.removed = true;
            return None;
        }
        let Some(own) = own else {
            cx.effects.must_restart = Some(Restart::discarding(format!(
                "{} is no longer a member of the cluster; restarting to join it again",
                cx.own_name()
            )));
            return None;
        };
        if self.down_since.is_none() {
            self.down_since = Some(cx.now());
            cx.log(Level::Warn, "the cluster declared this node down, because it was paused or unreachable; rejoining");
        }
        self.rejoins = own.past.rejoins + 1;
        Some(own.id)
    }

    /// Records that the committed topology lists this member as running. Returns whether it has just rejoined.
    pub(super) fn runs_as(&mut self, own: &Member) -> bool {
        self.rejoins = own.past.rejoins;
        self.down_since.take().is_some()
    }

    /// Returns since when this member has waited to rejoin.
    pub(super) fn rejoining_since(&self) -> Option<Millis> {
        self.down_since.filter(|_| !self.said_goodbye)
    }

    pub(crate) fn is_rejoining(&self) -> bool {
        self.rejoining_since().is_some()
    }

    /// Notes the partitions whose primary has left in `topology`, although no member that stays had a copy.
    pub(super) fn notice_exits(&mut self, before: &Topology, topology: &Topology) {
        let has_left = |id| topology.member(id).is_some_and(|member| member.state == MemberState::Away);
        for (assignment, number) in before.partitions.iter().zip(0..) {
            if assignment.primary().is_some_and(|id| has_left(id) && before.staying_beside(assignment, id) == 0) {
                self.reported_by_others.insert(Partition(number));
            }
        }
    }

    /// Notes whether the handover has advanced. `moved_bytes` is the sum over all members, because a leaving replica
    /// waits for the transfers of others. The wait for a paused member has a limit of its own, and counts as progress.
    pub(super) fn watch_handover(
        &mut self,
        moved_bytes: u64,
        missing: &MissingMembers,
        without_lease: Option<Millis>,
        cx: &CallContext<'_>,
    ) {
        let routing = cx.shared.view.routing();
        let state = (routing.epoch, moved_bytes);
        let is_waiting = match without_lease {
            None => awaits_taker(&routing, missing),
            // Without a quorum, nobody can declare the paused member down.
            Some(since) => {
                cx.now() < since + SILENCE_LIMIT
                    && has_taker(&routing, missing)
                    && !mutant!("handover_gives_up_without_a_quorum")
            }
        };
        if is_waiting || self.last_advance.is_none_or(|(known, _)| known != state) {
            self.last_advance = Some((state, cx.now()));
        }
    }

    /// `awaits_commit` is true if this node has accepted its first topology, which may be committed at any moment.
    pub(super) fn progress(
        &self,
        routing: &Routing,
        volume: &Volume,
        missing: &MissingMembers,
        awaits_commit: bool,
    ) -> LeaveProgress {
        let advanced = self.last_advance.map(|(_, at)| at);
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else {
            let drained = (!awaits_commit || mutant!("founder_exits_before_the_commit")) && !self.is_rejoining();
            return LeaveProgress { drained, gone: true, advanced, ..LeaveProgress::default() };
        };
        let holdings = topology.holdings(me);
        let others = topology.members.iter().any(|member| member.id != me && member.state.is_live());
        // Wait until the cluster is closed, which makes the snapshots of all members final (rule V6, closed clusters).
        let must_wait = volume.works && topology.is_closing() || is_vote_needed(topology, me);
        // Copies that lack memory are built anyway once the wait for a paused member is over.
        let would_lose_keys = awaits_taker(routing, missing) || has_taker(routing, missing);
        LeaveProgress {
            primaries: holdings.primaries,
            replicas: holdings.replicas,
            drained: (drained(topology, me) && !must_wait || !others) && !would_lose_keys,
            gone: self.removed || !others,
            advanced,
            closing_delayed: self.closing_delayed,
        }
    }

    /// Whether this member has left permanently, so that its volume's content is no longer needed.
    pub(super) fn has_departed(&self, committed: &Topology, shared: &Shared) -> bool {
        match shared.config.identity.in_topology(committed) {
            None => self.has_begun(),
            Some(me) => {
                let holds = committed.partitions.iter().any(|assignment| assignment.holds(me.id));
                me.state == MemberState::Leaving(Intent::Depart) && !holds
            }
        }
    }
}

/// Whether some partition of this member has no in-sync copy on another member that stays.
fn has_last_copies(topology: &Topology, me: MemberId) -> bool {
    let mut own = topology.partitions.iter().filter(|assignment| assignment.vouches_for(me));
    own.any(|assignment| topology.staying_beside(assignment, me) == 0)
}

/// Whether this member has last copies, no volume to save them, and another member to take them.
fn has_taker(routing: &Routing, missing: &MissingMembers) -> bool {
    let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return false };
    !missing.has_volumes
        && topology.data_members_in(MemberState::Active).any(|member| member.id != me)
        && has_last_copies(topology, me)
}

/// Whether this member has last copies, and a paused member may still return to take them (rule U5, handover).
fn awaits_taker(routing: &Routing, missing: &MissingMembers) -> bool {
    let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return false };
    missing.awaits_paused_member(topology) && has_last_copies(topology, me)
}

/// Whether other members that are leaving need this member's vote to finish their handovers.
fn is_vote_needed(topology: &Topology, me: MemberId) -> bool {
    let staying = topology.voters().filter(|voter| topology.stays(voter.id)).count();
    staying < topology.quorum as usize
        && topology.voters().any(|voter| voter.id == me)
        && topology.in_state(MemberState::Leaving(Intent::Restart)).any(|member| !drained(topology, member.id))
}
