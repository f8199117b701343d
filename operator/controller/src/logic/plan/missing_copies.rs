//! Gets a roll past copies for which no node has memory, or reports that it can't (rule O9, disruption budget).
//!
//! While a pod is missing, such copies wait for its return. Once all pods run, only a person can help. More memory is
//! one remedy, so its roll begins with a pod that can stop without losing a key. The replacement then takes the missing
//! copies, and the other pods can follow.

use mizuya_wire::{
    Reason,
    admin::{MemberState, MemberSummary, StatusReply},
    wording::counted,
};

use super::{newest_files, progress::ClusterProgress, safety_checks::memory_change};
use crate::logic::observed::Observed;

/// Whether copies lack memory, and restarting this pod adds some without moving any.
pub fn is_relieved_by(observed: &Observed, ordinal: u32) -> bool {
    let Some(reply) = observed.nodes.newest_reply() else { return false };
    let name = observed.id().member(ordinal);
    let is_own = |index: u32| reply.members.get(index as usize).is_some_and(|member| member.name == name);
    let has_last_copies = reply.copy_sets.iter().any(|set| matches!(set.members[..], [only] if is_own(only)));
    // Volumes keep the last copies, and are added in their own order.
    let has_volumes = observed.kubernetes.cluster.spec.storage.is_some();
    let grows = memory_change(observed, ordinal).is_gt();
    reply.partitions_lacking_memory > 0 && !has_last_copies && !has_volumes && grows
}

/// Reports that a pod waits to be taken down only for copies that fit nowhere. `action` completes "can't be".
pub fn blocked_wait(observed: &Observed, ordinal: u32, action: &str) -> Option<ClusterProgress> {
    let lacking = settled_reply(observed)?.partitions_lacking_memory;
    (lacking > 0 && memory_change(observed, ordinal).is_le()).then(|| {
        let message = format!(
            "{} can't be {action}: no node has memory for the missing copies of {}. Raise replicas, raise \
             resources.limits.memory and, if it is set, memory.maxMemory, or delete protected keys",
            observed.id().pod(ordinal),
            counted(lacking, "partition")
        );
        ClusterProgress::blocked(Reason::NoMemoryForCopies, message)
    })
}

/// Reports that a pod has handed over all that the other nodes can take, and that its restart would lose the rest.
pub fn blocked_drain(observed: &Observed, ordinal: u32) -> Option<ClusterProgress> {
    let member = observed.nodes.member_in(settled_reply(observed)?, ordinal)?;
    (member.drained && member.primaries > 0 && observed.kubernetes.cluster.spec.storage.is_none()).then(|| {
        let message = format!(
            "{} can't be replaced: it has the only copy of {}, and no other node has memory for their keys with \
             eviction: never. Raise replicas until the roll is complete, or consume or delete such keys",
            observed.id().pod(ordinal),
            counted(member.primaries, "partition")
        );
        ClusterProgress::blocked(Reason::NoMemoryForCopies, message)
    })
}

/// Returns the newest reply, unless the nodes may still find memory: a pod is missing or joining, partitions move, or
/// new settings are on their way.
fn settled_reply(observed: &Observed) -> Option<&StatusReply> {
    let kubernetes = &observed.kubernetes;
    let reply = observed.nodes.newest_reply()?;
    let runs = |ordinal: u32| kubernetes.is_serving(ordinal) && observed.nodes.member_in(reply, ordinal).is_some();
    let has_joined = |member: &MemberSummary| member.reachable && member.state() != MemberState::Joining;
    let is_settled = (0..kubernetes.current_replicas().max(kubernetes.desired_replicas())).all(runs)
        && reply.members.iter().all(has_joined)
        && reply.partitions_moving == 0
        && newest_files::have_taken_effect(observed);
    is_settled.then_some(reply)
}
