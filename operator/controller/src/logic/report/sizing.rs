//! Computes `status.sizing` and `status.unmatchedRules` from the nodes' statistics.

use mizuya_settings::{KeyRule, memory::PINNED_PERCENT};
use mizuya_wire::{
    admin::{MemberState, MemberSummary, StatusReply, Totals},
    sizing::verdict::Occupancy,
};

use super::Reconciled;
use crate::{
    crd::{DEFAULT_REPLICAS, Mode, SizingState},
    logic::{
        autoscale::{self, CpuUsage, SizingGoal, Usage},
        observed::{KubernetesState, Observed, node_sizes::Size},
        plan::{capacity::ClusterSize, progress::ClusterProgress},
    },
};

/// Recomputes the recommendation, unless the size is changing or a member is missing.
pub(super) fn sizing(reconciled: &Reconciled<'_>) -> Option<SizingState> {
    let Reconciled { observed, plan, previous, .. } = *reconciled;
    let kubernetes = &observed.kubernetes;
    if kubernetes.cluster.spec.mode != Mode::Ha {
        return None;
    }
    let previous = previous.internal.sizing.as_ref();
    if kubernetes.cluster.spec.paused || kubernetes.outdated_pods().is_some_and(|outdated| !outdated.is_empty()) {
        // Reset the timer: time without an evaluation must not count toward `shrinkAfter`.
        return previous.map(|old| SizingState { oversized_since: None, sufficient_replicas: None, ..old.clone() });
    }
    let is_steady = matches!(plan.progress, ClusterProgress::Complete | ClusterProgress::Blocked { .. });
    let usage = observed.nodes.newest_reply().filter(|_| is_steady).and_then(|reply| usage(observed, reply));
    let decide = |usage: Usage<'_>| {
        let mut previous = previous.cloned();
        // A size that was never reached is no reason to keep asking for it.
        if let Some(previous) = previous.as_mut().filter(|_| usage.nodes < kubernetes.current_replicas()) {
            previous.needed_replicas = usage.nodes as i32;
        }
        autoscale::decide(previous.as_ref(), goal(observed, usage.nodes), &usage, observed.now)
    };
    usage.map(decide).or_else(|| previous.cloned())
}

fn goal(observed: &Observed, nodes: u32) -> SizingGoal {
    let spec = &observed.kubernetes.cluster.spec;
    let advised_min = (DEFAULT_REPLICAS.max(spec.replication.factor) as u32).min(nodes);
    SizingGoal {
        min: spec.autoscaling.map_or(advised_min, |limits| limits.min_replicas as u32),
        max: spec.autoscaling.map_or(4 * nodes, |limits| limits.max_replicas as u32),
        extra_misses: spec.sizing.max_misses_above_best_percent as u32,
        scale_down_misses: spec.changes.max_miss_increase_percent as u32,
        shrink_after: spec.sizing.shrink_after.into(),
    }
}

/// Returns the number of pods, without the last ones if they can't run, for example because of a quota.
fn running_size(kubernetes: &KubernetesState) -> u32 {
    let runs = |ordinal: &u32| kubernetes.pods.get(ordinal).is_some_and(|pod| pod.running);
    (0..kubernetes.current_replicas()).rfind(runs).map_or(0, |last| last + 1)
}

/// Collects the autoscaler's input. Returns `None` unless each of those pods is an active member with all its replicas
/// in sync.
fn usage<'a>(observed: &Observed, reply: &'a StatusReply) -> Option<Usage<'a>> {
    let nodes = Some(running_size(&observed.kubernetes)).filter(|nodes| *nodes > 0)?;
    let totals = |member: &MemberSummary| {
        let is_active = member.reachable && member.state() == MemberState::Active && member.replicas_syncing == 0;
        member.totals.filter(|totals| is_active && totals.max_bytes > 0).map(scaled_to_full_budget)
    };
    let all: Vec<Totals> = reply.members.iter().map(totals).collect::<Option<_>>()?;
    let cluster_size = ClusterSize { nodes, budget: all.iter().map(|totals| totals.max_bytes).min()? };
    let once =
        |bytes: fn(&Totals) -> u64| all.iter().map(bytes).sum::<u64>() / u64::from(cluster_size.copies(observed));
    let per_node = Size::of_spec(&observed.kubernetes.cluster.spec).millicores;
    (all.len() == nodes as usize).then(|| Usage {
        nodes,
        node_capacity: cluster_size.capacity(observed) / u64::from(nodes),
        bytes: once(|totals| totals.bytes),
        protected_bytes: once(|totals| totals.protected_bytes.max(totals.pinned_bytes / PINNED_PERCENT * 100)),
        full_nodes: Occupancy::of(reply.members.iter().filter_map(|member| member.totals.as_ref())).full_nodes,
        windows: &reply.sizing_windows,
        cpu: (per_node > 0).then_some(CpuUsage { per_node, used: reply.cpu_millicores }),
    })
}

/// Scales a node's byte counts up if its budget is temporarily reduced, so that they are comparable with `max_bytes`.
fn scaled_to_full_budget(totals: Totals) -> Totals {
    /// A node never cuts its budget below a quarter. A tenant's image may claim so, and make the sums overflow.
    const MAX_FACTOR: f64 = 4.0;
    let factor = if totals.budget_bytes == 0 { 1.0 } else { totals.max_bytes as f64 / totals.budget_bytes as f64 };
    let scaled = |bytes: u64| (bytes as f64 * factor.min(MAX_FACTOR)) as u64;
    Totals { bytes: scaled(totals.bytes), protected_bytes: scaled(totals.protected_bytes), ..totals }
}

/// The rules of the spec that the nodes report as unmatched, as the user wrote them.
pub(super) fn unmatched_rules(reconciled: &Reconciled<'_>) -> Vec<String> {
    let Reconciled { observed, plan, previous, .. } = *reconciled;
    let Some(reply) = observed.nodes.newest_reply().filter(|_| plan.progress == ClusterProgress::Complete) else {
        return previous.unmatched_rules.clone();
    };
    let rules = observed.kubernetes.cluster.spec.rules.iter();
    let is_unmatched = |prefix: &String| reply.unmatched_prefixes.contains(&KeyRule::normalized_prefix(prefix));
    rules.filter(|rule| rule.enabled_percent != Some(0)).map(|rule| rule.prefix.clone()).filter(is_unmatched).collect()
}
