//! How long each member has been away or down, and which deadlines it has let pass (rule L1, leaving; rule U1, spare
//! copies; rule U3, last holders).
//!
//! Every member keeps these times, so a new coordinator continues them. Time counts only while the member could have
//! returned: not while this member is paused or has no quorum, nor while the missing member writes or loads its
//! snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mizuya_settings::Restore;
use mizuya_store::clock::Millis;

use crate::{
    call::CallContext,
    config::{Config, RepairPolicy, SILENCE_LIMIT},
    membership::member::{Member, MemberId, MemberState},
    replica::PAUSE_TOLERATED,
    topology::{Topology, next_topology::Overdue},
};

/// A longer time between two ticks means that this member was paused.
const LONGEST_TICK: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Default)]
struct Absence {
    duration: Duration,
    /// The process has certainly exited, or was already waited for (rules V2 and V5, how a cluster comes back).
    has_ended: bool,
}

#[derive(Default)]
pub(crate) struct MissingMembers {
    pub(crate) policy: RepairPolicy,
    pub(super) has_volumes: bool,
    absences: BTreeMap<MemberId, Absence>,
    ticked: Millis,
    /// How long all members have been active.
    undisturbed: Duration,
    /// Reveals a restart that was too quick for the member to be missed.
    next_member: u32,
}

/// Returns the policy for snapshots by which this member decides, or `None` in a cluster without volumes. An arbiter
/// decides about the volumes of the others, even if it has none (rule T16, arbiters).
pub(super) fn restore_policy(config: &Config, topology: &Topology) -> Option<Restore> {
    let follows_others = config.identity.is_arbiter && !mutant!("arbiter_knows_only_its_own_volume");
    let others_have_volumes = follows_others && topology.data_members().any(|member| member.has_volume);
    config.restore.or(others_have_volumes.then_some(Restore::Strict))
}

impl MissingMembers {
    pub(super) fn new(config: &Config, now: Millis) -> Self {
        Self { policy: config.repair.clone(), has_volumes: config.restore.is_some(), ticked: now, ..Self::default() }
    }

    pub(super) fn tick(
        &mut self,
        topology: &Topology,
        ended: &BTreeSet<MemberId>,
        uses_volume: impl Fn(&Member) -> bool,
        cx: &CallContext<'_>,
    ) {
        self.has_volumes = restore_policy(&cx.shared.config, topology).is_some();
        let now = cx.now();
        let passed = Duration::from_millis(now.since(std::mem::replace(&mut self.ticked, now))).min(LONGEST_TICK);
        let missing = topology.members.iter().filter(|member| !member.state.is_live() || ended.contains(&member.id));
        let updated = missing.map(|member| {
            let mut absence = self.of(member);
            let is_busy = uses_volume(member) && !mutant!("loading_counts_as_absence");
            if cx.shared.view.has_lease(now) && !is_busy {
                absence.duration += passed;
            }
            absence.has_ended |= ended.contains(&member.id);
            (member.id, absence)
        });
        self.absences = updated.collect();
        let is_disturbed = topology.data_members().any(|member| member.state != MemberState::Active);
        let has_admitted = std::mem::replace(&mut self.next_member, topology.next_member) != topology.next_member;
        self.undisturbed = if is_disturbed || has_admitted { Duration::ZERO } else { self.undisturbed + passed };
    }

    fn of(&self, member: &Member) -> Absence {
        self.absences.get(&member.id).copied().unwrap_or_default()
    }

    /// Whether a member's partitions wait for its volume, rather than for its process.
    pub(crate) fn awaits_volume(&self, member: &Member) -> bool {
        self.has_volumes && (member.may_have_saved() || !member.past.ids.is_empty())
    }

    /// Returns how much longer partitions wait for this last holder.
    pub(crate) fn until_given_up(&self, member: &Member) -> Duration {
        let Absence { duration, has_ended } = self.of(member);
        match (self.awaits_volume(member), has_ended) {
            (true, _) => self.policy.restore_timeout.saturating_sub(duration),
            (false, true) => Duration::ZERO,
            (false, false) => SILENCE_LIMIT.saturating_sub(duration),
        }
    }

    /// Whether a member may rejoin at any moment, so that a leaving member could hand over to it (rule U5, handover).
    pub(super) fn awaits_paused_member(&self, topology: &Topology) -> bool {
        let is_awaited = |member: &Member| member.may_be_paused() && !self.until_given_up(member).is_zero();
        !self.has_volumes && topology.data_members().any(is_awaited) && !mutant!("handover_gives_up_on_a_paused_member")
    }

    /// Returns how much longer this member's stand-ins take only free memory.
    pub(crate) fn until_repair(&self, member: &Member) -> Duration {
        self.policy.repair_after.saturating_sub(self.of(member).duration)
    }

    pub(super) fn overdue(&self, topology: &Topology) -> Overdue {
        let missing = || topology.members.iter().filter(|member| self.absences.contains_key(&member.id));
        let without_time = |left: &dyn Fn(&Member) -> Duration| {
            missing().filter(|member| left(member).is_zero()).map(|member| member.id).collect()
        };
        Overdue {
            rejoin: without_time(&|member| self.policy.rejoin_timeout.saturating_sub(self.of(member).duration)),
            restore: without_time(&|member| self.until_given_up(member)),
            repair: without_time(&|member| self.until_repair(member)),
            write_quorum: without_time(&|member| PAUSE_TOLERATED.saturating_sub(self.of(member).duration)),
            rebalance: self.undisturbed >= self.policy.repair_after,
        }
    }
}
