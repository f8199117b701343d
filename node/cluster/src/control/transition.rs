//! Applies a committed topology to this member's partitions, which get new roles (rule T2, commits; rule W1, versions).

use std::{collections::BTreeMap, sync::atomic::Ordering};

use mizuya_store::{partition::Partition, version::Version};

use super::volume::Restored;
use crate::{
    call::CallContext,
    effects::{Effects, Level},
    membership::member::{Intent, MemberId, MemberState},
    replica::{HANDOVER_TIMEOUT, RoleChange, ServeFrom},
    topology::{Topology, proposer::HandedOver},
};

/// The step from one committed topology to the next, for a member that is live in the new one.
pub(super) struct Transition<'a> {
    /// `None` if `topology` is this member's first.
    pub(super) before: Option<&'a Topology>,
    pub(super) topology: &'a Topology,
    /// The highest topology that this member has accepted, which may be ahead of `topology`.
    pub(super) accepted: Option<&'a Topology>,
    /// The versions from which the new primaries start.
    pub(super) handed_over: &'a HandedOver,
    pub(super) me: MemberId,
}

impl Transition<'_> {
    /// Logs the members whose state has changed.
    pub(super) fn log_changes(&self, effects: &mut Effects) {
        let Self { before, topology, .. } = *self;
        let former = |id| before.and_then(|before: &Topology| before.member(id)).map(|member| member.state);
        for member in topology.members.iter().filter(|member| former(member.id) != Some(member.state)) {
            let level = if member.state == MemberState::Down { Level::Warn } else { Level::Info };
            effects.log(level, format!("{} ({}) is {}", member.name, member.id, word(member.state)));
        }
        let members = before.iter().flat_map(|before| &before.members);
        for gone in members.filter(|member| topology.member(member.id).is_none()) {
            effects.log(Level::Info, format!("{} ({}) is no longer a member", gone.name, gone.id));
        }
    }

    /// Applies this member's new role to every partition.
    pub(super) fn assign_roles(&self, cx: &mut CallContext<'_>) {
        let Self { before, topology, me, .. } = *self;
        let _interrupt = cx.shared.task_resources.interrupt.request();
        let versions: BTreeMap<Partition, Version> = self.handed_over.iter().copied().collect();
        let names = |id: MemberId| topology.member(id).map(|member| member.name.clone());
        let mut due = Vec::new();
        let mut lost = 0;
        let mut restored = Restored::default();
        cx.effects.erase |= topology.member(me).is_some_and(|m| m.state == MemberState::Leaving(Intent::Depart));
        // A commit may arrive after this member has accepted a higher topology and reported its last versions for it.
        let next = self.accepted.filter(|accepted| accepted.ballot > topology.ballot);
        for (number, assignment) in topology.partitions.iter().enumerate() {
            let partition = Partition(number as u16);
            let former = before.map(|before| &before.partitions[number]);
            lost += u64::from(former.is_some_and(|former| assignment.is_emptied_since(former)));
            let caught_up = |version: &Version| ServeFrom::Version {
                version: *version,
                epoch: assignment.former_epoch,
                deadline: cx.now() + HANDOVER_TIMEOUT,
            };
            let mut copy = cx.shared.partitions.lock(partition);
            let loaded = copy.loaded();
            // An unfinished stand-in is no source, and the coordinator counts its memory as free.
            let may_be_source = loaded.is_some() || mutant!("unfinished_stand_in_is_kept");
            let change = RoleChange {
                me,
                counter: topology.ballot.counter,
                assignment,
                names: &names,
                serve_from: versions.get(&partition).map_or(ServeFrom::Now, caught_up),
                write_quorum: topology.live.write_quorum,
                read_quorum: topology.live.read_quorum,
                may_get_copy: may_be_source && !topology.is_held(assignment)
                    || assignment.reserved.iter().any(|id| topology.heir_of(*id).is_some_and(|heir| heir.id == me)),
                hands_over: topology.closed
                    || next.is_some_and(|next| next.closed || next.partitions[number].primary() != Some(me)),
            };
            cx.shared.partitions.accounted(&mut copy, |copy| copy.change_role(&change, cx.now(), &mut due));
            debug_assert!(
                !copy.is_primary() || copy.last().epoch.0 >= assignment.empty_since || topology.fault().is_some(),
                "rule U3: {partition:?} has started empty in {assignment:?}, and serves {:?}",
                copy.last()
            );
            debug_assert!(
                assignment.holds(me) || change.may_get_copy || copy.store.is_empty(),
                "rule U1: {partition:?} keeps entries that the coordinator counts as free memory"
            );
            let has_kept_entries = copy.is_primary() && assignment.empty_since < assignment.epoch.0;
            restored.count(loaded.filter(|_| has_kept_entries), former);
            copy.release_replies(&mut due);
            cx.schedule_replication(&mut copy);
            if let Some(successor) = copy.usage_recipient() {
                cx.shared.outboxes.schedule_send(successor, partition, cx.effects);
            }
        }
        if lost > 0 {
            cx.shared.counters.lost_partitions.fetch_add(lost, Ordering::Relaxed);
            cx.log(Level::Error, format!("{lost} partitions had no in-sync copy left and start empty"));
        }
        cx.shared.counters.restored_partitions.fetch_add(restored.partitions, Ordering::Relaxed);
        cx.shared.counters.restored_lossy.fetch_add(restored.lossy, Ordering::Relaxed);
        restored.log(cx.effects);
        cx.reply_all(due);
    }
}

fn word(state: MemberState) -> &'static str {
    if state == MemberState::Away { "away for a restart" } else { state.name() }
}
