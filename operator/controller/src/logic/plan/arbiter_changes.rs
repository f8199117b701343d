//! Plans the replacement and the removal of an [`arbiter`](super::arbiter) (rule O42, arbiter).

use mizuya_wire::Reason;

use super::{
    arbiter::{can_be_spared, has_pod, is_kept_out, is_needed, unfinished},
    disruption_budget,
    live_settings::changed_settings,
    operation::{Operation, PlannedOperation},
    pod_problems::{START_LIMIT_SECONDS, has_just_exceeded_quota},
    progress::ClusterProgress,
    rolling_restart::evict,
    step::{KubernetesWrite, NodeCall, Step},
};
use crate::logic::observed::{Observed, nodes::is_stopped};

/// Whether the arbiter must not ask for a pod now, because a node needs its place.
pub fn leaves_room(observed: &Observed) -> bool {
    would_displace_a_node(observed) || keeps_the_third_node_out(observed)
}

/// The arbiter stays until a third node has joined, but a quota may have room for only one of them. If that node
/// doesn't get the place either, the arbiter returns.
fn keeps_the_third_node_out(observed: &Observed) -> bool {
    observed.kubernetes.current_replicas() > 2
        && has_just_exceeded_quota(observed, 2)
        && observed.kubernetes.serving_pods().eq([0, 1])
        && can_be_spared(observed)
}

fn would_displace_a_node(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let needs_place =
        |ordinal: u32| kubernetes.pods.get(&ordinal).is_none_or(|pod| pod.terminating || pod.is_unschedulable());
    is_kept_out(observed) && (0..kubernetes.current_replicas()).any(needs_place)
}

/// Whether a write must wait, because it would stop an arbiter whose vote is needed, also for a new quorum.
pub fn holds_back(observed: &Observed, write: &KubernetesWrite) -> bool {
    matches!(write, KubernetesWrite::DeleteChild { child, .. } if child.is_of_arbiter())
        && !(can_be_spared(observed) && changed_settings(observed).is_none())
}

/// Plans the replacement of an outdated arbiter, which goes before the nodes. Returns `None` if that is not due.
pub fn replacement(observed: &Observed) -> Option<PlannedOperation> {
    let arbiter = &observed.kubernetes.arbiter;
    let pod = arbiter.pod.as_ref().filter(|pod| !pod.terminating)?;
    if !(arbiter.is_outdated()? && is_needed(observed) && can_be_spared(observed)) {
        return None;
    }
    let may_go = !pod.ready || disruption_budget::is_zero_and_enforced(observed);
    let progress = ClusterProgress::in_progress(Reason::RollingOut, format!("replacing {}", pod.name));
    Some(Operation::ReplaceArbiter(may_go.then(|| evict(pod))).with_progress(progress))
}

/// Removes the member of an arbiter that will not return.
pub fn removal(observed: &Observed) -> Option<Step> {
    let is_gone = !is_needed(observed) && observed.kubernetes.arbiter.stateful_set.is_none() && !has_pod(observed);
    (is_gone && observed.nodes.arbiter().is_some_and(is_stopped)).then(|| NodeCall::ForgetArbiter.into())
}

/// Returns `Complete` if the arbiter matches the spec.
pub fn progress(observed: &Observed) -> ClusterProgress {
    let Some((reason, text)) = unfinished(observed) else { return ClusterProgress::Complete };
    let kubernetes = &observed.kubernetes;
    let since = kubernetes.arbiter.pod.as_ref().map_or(kubernetes.not_ready_since(), |pod| pod.ready_changed_at);
    let is_overdue = since.is_some_and(|since| observed.now.as_second() - since.as_second() > START_LIMIT_SECONDS);
    if is_overdue && reason == Reason::ArbiterMissing {
        ClusterProgress::blocked(reason, text)
    } else {
        ClusterProgress::in_progress(reason, text)
    }
}
