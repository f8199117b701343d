//! Decides how many pods others, such as `kubectl drain`, may evict (rule O9, disruption budget).
//!
//! In steady state one pod may be evicted. While a copy is missing or the operator is taking a pod down, the budget is
//! 0: a second pod that leaves at the same time could hold the last copy of a key.

use std::collections::BTreeMap;

use mizuya_wire::{
    Reason,
    admin::{Intent as WireIntent, MemberState, StatusReply},
};

use super::{arbiter, operation::Operation, progress::ClusterProgress};
use crate::logic::{children::disruption_budget::Budget, names::ZERO_REFUSED_ANNOTATION, observed::Observed};

/// Returns the budget for `replicas` pods. `None` for a single pod or `placement.perNode`, where a budget would only
/// block upgrades of Kubernetes nodes.
pub fn budget(observed: &Observed, operation: &Operation, replicas: u32) -> Option<Budget> {
    // A node that waits for a quorum is not ready, but may hold the last copy of a key.
    let waits_with_keys = |reply: &StatusReply| {
        let has_keys = reply.totals.is_some_and(|totals| totals.keys + totals.replica_keys > 0);
        has_keys && !reply.ready && reply.voters_reachable < reply.member_quorum
    };
    (replicas > 1 && !observed.kubernetes.cluster.spec.placement.per_node).then(|| Budget {
        max_unavailable: max_unavailable(observed, operation),
        protects_unready_pods: observed.nodes.successful().any(|(_, reply)| waits_with_keys(reply)),
    })
}

fn max_unavailable(observed: &Observed, operation: &Operation) -> i32 {
    // A paused operator would never raise a budget of 0 again.
    if observed.kubernetes.cluster.spec.paused {
        return 1;
    }
    let mut members = observed.nodes.all_members();
    let is_someone_leaving =
        members.any(|member| member.state() == MemberState::Leaving && member.leaving() != WireIntent::Unspecified);
    let is_weakened = observed.nodes.copies_are_missing() || arbiter::is_missed(observed);
    if operation.blocks_evictions() || is_weakened || is_someone_leaving {
        return 0;
    }
    // If no node replies, it is unknown whether copies are missing, so the budget keeps its current value.
    let is_unknown = observed.kubernetes.is_clustered() && observed.nodes.none_replied();
    match observed.kubernetes.current_max_unavailable() {
        Some(current) if is_unknown => current,
        _ => 1,
    }
}

fn is_zero_refused(observed: &Observed) -> bool {
    let annotations = observed.kubernetes.disruption_budget.as_ref().and_then(|it| it.metadata.annotations.as_ref());
    annotations.is_some_and(|annotations| annotations.contains_key(ZERO_REFUSED_ANNOTATION))
}

/// Adds a warning to the progress while a policy keeps the budget from being 0.
pub fn with_refusal(observed: &Observed, progress: ClusterProgress) -> ClusterProgress {
    if !is_zero_refused(observed) {
        return progress;
    }
    let warning = "a policy forbids a disruption budget of 0, so kubectl drain is not held back, and may take a second \
                   pod down. To prevent that, exempt this cache's PodDisruptionBudget from the policy";
    progress.followed_by("Also", &ClusterProgress::in_progress(Reason::Forbidden, warning))
}

/// Whether Kubernetes already enforces the budget of 0, or a policy forbids that, and no eviction granted under an
/// earlier budget is still pending. Always true for a single pod, which has no budget.
pub fn is_zero_and_enforced(observed: &Observed) -> bool {
    let Some(budget) = &observed.kubernetes.disruption_budget else {
        return observed.kubernetes.current_replicas() <= 1;
    };
    let Some(status) = &budget.status else { return false };
    let is_zero = observed.kubernetes.current_max_unavailable() == Some(0) && status.disruptions_allowed == 0;
    (is_zero || is_zero_refused(observed))
        && status.observed_generation.is_some()
        && status.observed_generation == budget.metadata.generation
        && status.disrupted_pods.as_ref().is_none_or(BTreeMap::is_empty)
}
