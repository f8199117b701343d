//! How many pods others may evict, for example `kubectl drain` (rule O9, disruption budget).
//!
//! At rest one pod may be away. While a copy is missing or a pod is taken away, the budget is 0: a second pod that
//! leaves at the same time could hold the last copy of a key.

use std::collections::BTreeMap;

use mizuya_wire::admin::{Intent as WireIntent, MemberState};

use super::operation::Operation;
use crate::logic::observed::Observed;

/// `maxUnavailable` for a cluster of `replicas` pods. None for a single pod: a budget could only block node upgrades.
pub fn max_unavailable(observed: &Observed, operation: &Operation, replicas: u32) -> Option<i32> {
    if replicas <= 1 {
        return None;
    }
    let mut members = observed.nodes.all_members();
    let is_someone_leaving =
        members.any(|member| member.state() == MemberState::Leaving && member.leaving() != WireIntent::Unspecified);
    if operation.blocks_evictions || observed.nodes.copies_are_missing() || is_someone_leaving {
        return Some(0);
    }
    // If no node replies, nobody knows whether copies are missing. The budget stays as it is.
    let is_unknown = observed.kubernetes.is_clustered() && observed.nodes.is_silent();
    match observed.kubernetes.current_max_unavailable() {
        Some(current) if is_unknown => Some(current),
        _ => Some(1),
    }
}

/// Whether evictions by others fail from now on: Kubernetes enforces the budget of 0, and no pod that was evicted under
/// an earlier budget is still about to stop. A single pod has no budget to wait for.
pub fn blocks_evictions(observed: &Observed) -> bool {
    let Some(budget) = &observed.kubernetes.disruption_budget else {
        return observed.kubernetes.current_replicas() <= 1;
    };
    let Some(status) = &budget.status else { return false };
    observed.kubernetes.current_max_unavailable() == Some(0)
        && status.observed_generation.is_some()
        && status.observed_generation == budget.metadata.generation
        && status.disruptions_allowed == 0
        && status.disrupted_pods.as_ref().is_none_or(BTreeMap::is_empty)
}
