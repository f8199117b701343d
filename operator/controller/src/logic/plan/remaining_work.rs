//! Reports what still differs from the spec when no operation runs: children just written, starting pods, and replicas
//! being built.

use mizuya_wire::{
    Reason,
    admin::{MemberState, MemberSummary},
    wording::counted,
};

use super::{
    arbiter_changes, paused, pending_pods, pod_problems::pod_problem, progress::ClusterProgress,
    volume_changes::recreation,
};
use crate::logic::observed::Observed;

/// Returns `Complete` if nothing is left. `template_changes` is true if this plan writes the `StatefulSet` or
/// `DaemonSet`.
pub fn remaining_work(observed: &Observed, replicas: u32, template_changes: bool) -> ClusterProgress {
    let kubernetes = &observed.kubernetes;
    let current = kubernetes.current_replicas();
    if !kubernetes.has_workload() && (replicas > 0 || !kubernetes.cluster.spec.placement.per_node) {
        let text = "creating the Kubernetes objects of the cluster";
        return recreation(kubernetes).unwrap_or_else(|| ClusterProgress::in_progress(Reason::Creating, text));
    }
    if let Some(set) = &kubernetes.daemon_set {
        let status = set.status.as_ref().filter(|status| status.observed_generation == set.metadata.generation);
        let Some(status) = status.filter(|_| !template_changes) else { return template_has_changed() };
        if current == 0 {
            return ClusterProgress::blocked(
                Reason::Unschedulable,
                "no Kubernetes node matches spec.placement: correct it",
            );
        }
        let outdated = current.saturating_sub(status.updated_number_scheduled.unwrap_or_default() as u32);
        if outdated > 0 && pod_problem(observed).is_none() {
            return ClusterProgress::in_progress(
                Reason::RollingOut,
                format!("{} to start or replace", counted(outdated, "pod")),
            );
        }
    } else if !kubernetes.has_workload() {
        return ClusterProgress::Complete;
    }
    if current < replicas && pending_pods::size_limit(observed).is_none() {
        return ClusterProgress::in_progress(
            Reason::ScalingUp,
            format!("scaling up from {current} to {}", counted(replicas, "node")),
        );
    }
    if let Some(problem) = pod_problem(observed) {
        return problem;
    }
    let ready = kubernetes.serving_pods().filter(|ordinal| *ordinal < current).count() as u32;
    if ready < current {
        return ClusterProgress::in_progress(
            Reason::WaitingForNodes,
            format!("{ready} of {} ready", counted(current, "node")),
        );
    }
    if let Some(ordinal) = observed.stopping_pod() {
        let reason = if current == 0 { Reason::Stopping } else { Reason::ScalingDown };
        return ClusterProgress::in_progress(reason, format!("{} is stopping", observed.id().pod(ordinal)));
    }
    let outdated = kubernetes.outdated_pods();
    if template_changes || outdated.is_none() {
        return recreation(kubernetes).unwrap_or_else(template_has_changed);
    }
    // Ignore removed pods: on a lost Kubernetes node they keep their old template forever.
    if current > replicas || outdated.is_some_and(|outdated| outdated.range(..current).next().is_some()) {
        return paused::waiting();
    }
    let of_nodes = if current == 0 { ClusterProgress::Complete } else { node_health(observed, current) };
    if of_nodes == ClusterProgress::Complete { arbiter_changes::progress(observed) } else { of_nodes }
}

/// The progress until Kubernetes has processed a new template.
pub fn template_has_changed() -> ClusterProgress {
    ClusterProgress::in_progress(Reason::RollingOut, "the pod template has changed")
}

/// Returns `Complete` if a node reports all members active and no copy missing. Unclustered nodes only have to reply.
fn node_health(observed: &Observed, replicas: u32) -> ClusterProgress {
    let Some((replying, reply)) = observed.nodes.newest_ready_reply().or_else(|| observed.nodes.successful().next())
    else {
        let error = observed.nodes.first_error().unwrap_or_default();
        return ClusterProgress::in_progress(
            Reason::NodesUnreachable,
            format!("no node replies to the operator: {error}"),
        );
    };
    if !observed.kubernetes.is_clustered() {
        return ClusterProgress::Complete;
    }
    if reply.partitions_unavailable > 0 {
        let text = format!("{} unavailable", counted(reply.partitions_unavailable, "partition"));
        return ClusterProgress::in_progress(Reason::PartitionsUnavailable, text);
    }
    if reply.partitions_under_replicated > 0 {
        let text = counted(reply.partitions_under_replicated, "under-replicated partition");
        return ClusterProgress::in_progress(Reason::UnderReplicated, text);
    }
    for ordinal in 0..replicas {
        let known = observed.nodes.member_in(reply, ordinal).map(MemberSummary::state);
        let state = known.or_else(|| (ordinal == replying).then(|| reply.state()));
        let text = match state {
            Some(MemberState::Active) => continue,
            // Kubernetes notices a lost machine later than the nodes do.
            Some(MemberState::Down) => "is unreachable from the other nodes",
            _ => "is not active in the cluster yet",
        };
        return ClusterProgress::in_progress(Reason::WaitingForNodes, format!("{} {text}", observed.id().pod(ordinal)));
    }
    ClusterProgress::Complete
}
