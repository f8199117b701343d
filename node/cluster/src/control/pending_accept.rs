//! Delays a voter's acknowledgement of a topology until handovers and leases end (rule T2, commits; rule W7, leases).

use mizuya_store::{clock::Millis, partition::Partition};

use crate::{
    call::CallContext,
    membership::member::{MemberId, MemberName},
    topology::{Assignment, Ballot, Topology, proposer::HandedOver},
};

/// An accepted topology that can't be acknowledged yet: local primaries still wait for their replicas' last
/// confirmations, or an excluded member may still hold a lease.
pub(super) struct PendingAccept {
    pub(super) coordinator: MemberName,
    pub(super) ballot: Ballot,
    /// Partitions whose primary role this member loses, each with its successor. A closed cluster has none.
    pub(super) handing_over: Vec<(Partition, Option<MemberId>)>,
    pub(super) leases_until: Millis,
}

impl PendingAccept {
    /// Freezes the partitions to hand over. Returns their last versions once all of them are quiescent.
    pub(super) fn freeze_partitions(&self, cx: &CallContext<'_>) -> Option<HandedOver> {
        // Freeze no partition while another still has locks, because the lock owner's remaining commands must be able
        // to finish (rule X9, handovers).
        let is_locked = |partition: &Partition| !cx.shared.partitions.lock(*partition).close_for_locks(cx.now());
        if self.handing_over.iter().filter(|(partition, _)| is_locked(partition)).count() > 0 {
            return None;
        }
        // Freeze all partitions now, even if the first is not quiescent yet.
        let frozen = |&(partition, successor): &(Partition, _)| {
            (partition, cx.shared.partitions.lock(partition).freeze(successor, cx.now()))
        };
        let versions: Vec<_> = self.handing_over.iter().map(frozen).collect();
        versions.into_iter().map(|(partition, version)| Some((partition, version?))).collect()
    }
}

/// Fences the dead primaries that the topology replaces, by rejecting their changes. Returns the partitions whose
/// primary role this member must hand over, each with its successor.
pub(super) fn prepare_partitions(
    before: Option<&Topology>,
    topology: &Topology,
    cx: &CallContext<'_>,
) -> Vec<(Partition, Option<MemberId>)> {
    let me = cx.shared.config.identity.in_topology(topology).map(|member| member.id);
    let _interrupt = cx.shared.task_resources.interrupt.request();
    let mut handing_over = Vec::new();
    for (number, assignment) in topology.partitions.iter().enumerate() {
        let partition = Partition(number as u16);
        let hands_over = assignment.former_primary.is_some() && assignment.former_primary == me;
        let stops = topology.closed && assignment.primary() == me;
        if hands_over || stops {
            handing_over.push((partition, assignment.primary().filter(|_| hands_over)));
            // The handover must not wait for an owner that this topology declares down (rule X9, handovers).
            if let Some(locks) = cx.shared.partitions.lock(partition).locks_mut() {
                locks.give_up(|attempt| topology.lacks_owner(attempt) && !mutant!("handover_waits_for_a_dead_owner"));
            }
        }
        let former = before.map(|before| &before.partitions[number]);
        let dead = former.and_then(Assignment::primary).is_some_and(|primary| !topology.is_live(primary));
        if dead && former.is_some_and(|former| former.epoch < assignment.epoch) {
            cx.shared.partitions.lock(partition).refuse_below(assignment.epoch);
        }
    }
    handing_over
}
