//! Keeps the place of a restarting pod from going to a pod that waits for room (rule O41, pending pods).
//!
//! Example: a quota or the Kubernetes nodes have room for two pods, the `StatefulSet` asks for three, and pod 1 is
//! evicted. Pods 1 and 2 then compete for one place. So the `StatefulSet` asks for two until pod 1 has been replaced.

use super::operation::{Operation, RestartStage};
use super::{pod_problems::is_stuck_terminating, refused_pods::QUOTA_EXCEEDED};
use crate::logic::observed::{Observed, PodState, diagnosis::Subject};

/// Returns the size that the `StatefulSet` must not exceed now. `None` unless room is scarce, and Kubernetes is about
/// to recreate the pod of a member.
pub fn size_limit(observed: &Observed) -> Option<u32> {
    let kubernetes = &observed.kubernetes;
    let current = kubernetes.current_replicas();
    let is_ending =
        |pod: &PodState| pod.terminating && !observed.is_on_lost_node(pod) && !is_stuck_terminating(observed, pod);
    let is_recreated = |ordinal: u32| {
        ordinal < current && kubernetes.pods.get(&ordinal).map_or_else(|| exceeds_quota(observed), is_ending)
    };
    let size = size_without_pending_pods(observed).filter(|_| members(observed).any(is_recreated))?;
    if kubernetes.is_lowered_for_room() {
        return Some(size.min(current));
    }
    (size < current || exceeds_quota(observed)).then_some(size)
}

/// Returns the number of pods to which the `StatefulSet` is lowered now. An eviction by `operation` counts already,
/// because a drained pod may be gone before the next reconcile.
pub fn lowers_replicas_to(observed: &Observed, operation: &Operation) -> Option<u32> {
    let evicts_drained_pod = matches!(operation, Operation::Restart { stage: RestartStage::EvictDrained(..), .. });
    let limit = if evicts_drained_pod { size_without_pending_pods(observed) } else { size_limit(observed) };
    limit.filter(|limit| *limit < observed.kubernetes.current_replicas())
}

/// Returns the size of the `StatefulSet` up to its last pod that is a member or doesn't wait for room. A surge pod
/// without a process or a volume doesn't count as a member.
fn size_without_pending_pods(observed: &Observed) -> Option<u32> {
    let kubernetes = &observed.kubernetes;
    // The members of a cache that starts from its volumes are not all known yet.
    if kubernetes.stopped_replicas().is_some() {
        return None;
    }
    let is_pending = |ordinal: &u32| {
        kubernetes.pods.get(ordinal).map_or_else(|| exceeds_quota(observed), PodState::is_unschedulable)
    };
    let placed = (0..kubernetes.current_replicas()).filter(|ordinal| !is_pending(ordinal));
    let is_empty_surge_pod = |ordinal: u32| {
        let pod = kubernetes.pods.get(&ordinal).filter(|_| kubernetes.surged_from() == Some(ordinal));
        pod.is_some_and(|pod| pod.is_unschedulable() && pod.claim.is_none())
    };
    members(observed).filter(|ordinal| !is_empty_surge_pod(*ordinal)).chain(placed).max().map(|last| last + 1)
}

fn members(observed: &Observed) -> impl Iterator<Item = u32> {
    observed.nodes.all_members().filter_map(|member| observed.nodes.ordinal(member))
}

/// Whether a quota has recently refused a pod.
fn exceeds_quota(observed: &Observed) -> bool {
    let warning = observed.diagnosis.warnings.get(&Subject::stateful_set(&observed.id().name));
    warning.is_some_and(|warning| warning.message.contains(QUOTA_EXCEEDED))
}
