//! Decides whether the entries fit into fewer or smaller nodes (rule O6, preflight).
//!
//! Every change that removes memory must pass [`check`]. Sizes here exclude replicas. Example: 3 nodes with a budget of
//! 160Mi each and 2 copies of each key have a capacity of 240Mi.

use mizuya_settings::memory::PINNED_PERCENT;
use mizuya_wire::{Reason, admin::Totals, sizing::curve::Curve, wording::counted};

use super::{newest_files::are_loaded, progress::ClusterProgress};
use crate::{
    crd::RuleEviction,
    logic::{observed::Observed, quantity::human_readable},
};

/// Utilization at which a cache counts as full. Some nodes evict before all are full, because partitions differ in
/// size.
const FULL_PERCENT: u64 = 90;
/// A node above this percentage of the mean has large partitions. Placement alone allows 110 %.
const UNEVEN_PERCENT: u64 = 115;

/// The advice if entries that may be evicted don't fit.
pub const REMEDY: &str = "Raise the memory, raise replicas, or allow evictions with changes.allowEviction";

/// The number and size of a cache's nodes, now or after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSize {
    pub nodes: u32,
    /// Bytes that entries may take on the smallest node. Partitions are spread evenly, so that node fills up first.
    pub budget: u64,
}

impl ClusterSize {
    /// Counts the given pods and takes their smallest reported budget. Returns `None` if no budget is known.
    pub fn of(observed: &Observed, ordinals: impl IntoIterator<Item = u32>) -> Option<Self> {
        let ordinals = Vec::from_iter(ordinals);
        let budget = ordinals.iter().filter_map(|ordinal| observed.nodes.budget(*ordinal)).min()?;
        Some(Self { nodes: ordinals.len() as u32, budget })
    }

    /// Bytes of entries that these nodes can hold.
    pub fn capacity(self, observed: &Observed) -> u64 {
        self.budget.saturating_mul(u64::from(self.nodes)) / u64::from(copies(observed, self.nodes))
    }

    /// Copies of each key on these nodes.
    pub fn copies(self, observed: &Observed) -> u32 {
        copies(observed, self.nodes)
    }

    /// Whether the entries would fill at least `FULL_PERCENT` of the capacity, so that some nodes would evict.
    pub fn is_full(self, observed: &Observed) -> bool {
        entry_bytes(observed) >= self.capacity(observed) / 100 * FULL_PERCENT
    }
}

/// Returns the effective replication factor: a node holds at most one copy of a key.
pub fn copies(observed: &Observed, nodes: u32) -> u32 {
    (observed.kubernetes.cluster.spec.effective_replication().factor as u32).min(nodes).max(1)
}

/// Why the entries do not fit. Displays as the end of a message for the status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}. {remedy}")]
pub struct Shortfall {
    /// A clause with the sizes, and with why evicting the excess is not acceptable.
    pub cause: String,
    remedy: &'static str,
}

/// Checks whether the cache may change to `cluster_size`.
pub fn check(observed: &Observed, cluster_size: ClusterSize) -> Result<(), Shortfall> {
    check_with(observed, cluster_size, PINNED_PERCENT)
}

/// Checks whether the cache may have `cluster_size` until a node returns. Pinned entries leave room for that (rule W15,
/// pinned entries).
pub fn check_absence(observed: &Observed, cluster_size: ClusterSize) -> Result<(), Shortfall> {
    check_with(observed, cluster_size, 100)
}

fn check_with(observed: &Observed, cluster_size: ClusterSize, pinned_percent: u64) -> Result<(), Shortfall> {
    let entries = entry_bytes(observed);
    let capacity = cluster_size.capacity(observed);
    let shortfall = |entries: u64, capacity: u64, cost: String, remedy| {
        let cause = format!(
            "the entries take {}, but {} with {} of each key can hold {} ({} missing), and {cost}",
            human_readable(entries),
            counted(cluster_size.nodes, "node"),
            counted(cluster_size.copies(observed), "copy"),
            human_readable(capacity),
            human_readable(entries - capacity),
        );
        Shortfall { cause, remedy }
    };
    let pinned = measured_bytes(observed, |totals| totals.pinned_bytes).min(entries);
    let pinned_capacity =
        if loses_no_capacity(observed, capacity) { capacity } else { capacity / 100 * pinned_percent };
    if pinned > pinned_capacity {
        let cost = format!(
            "entries with eviction: never alone take {}, but may use only {pinned_percent} % of the memory, even \
             with changes.allowEviction",
            human_readable(pinned)
        );
        return Err(shortfall(pinned, pinned_capacity, cost, "Raise the memory or replicas"));
    }
    if entries <= capacity || is_exempt(observed, capacity) {
        return Ok(());
    }
    // Judge by the final size of a scale-down, so that it doesn't stop halfway.
    let nodes = cluster_size.nodes.min(observed.kubernetes.desired_replicas()).max(1);
    let evictions = check_evictions(observed, ClusterSize { nodes, ..cluster_size });
    evictions.map_err(|cost| shortfall(entries, capacity, cost, REMEDY))
}

/// Holds a change back that may evict, until the nodes use the spec's rules. Before that they neither count nor
/// protect the keys of a rule that was added with the change. `change` completes "waiting to".
pub fn awaited_rules(observed: &Observed, change: &str) -> Option<ClusterProgress> {
    let protects = rule_evictions(observed).any(|eviction| eviction != RuleEviction::Normal);
    (protects && !are_loaded(observed) && !observed.nodes.none_replied()).then(|| {
        let text = format!("waiting to {change}: the nodes must first have the newest settings");
        ClusterProgress::in_progress(Reason::ApplyingSettings, text)
    })
}

/// Holds a lower `budget` back until a stopped cache has started, if one volume may have more pinned entries than that.
/// Only running nodes count them, and the rules may have changed since the stop.
pub fn awaited_start(observed: &Observed, budget: u64) -> Option<ClusterProgress> {
    let kubernetes = &observed.kubernetes;
    let is_stopped = kubernetes.stopped_replicas().is_some() && kubernetes.cluster.spec.storage.is_some();
    let pins = rule_evictions(observed).any(|eviction| eviction == RuleEviction::Never);
    if !is_stopped
        || !pins
        || observed.nodes.serve_every_key()
        || entry_bytes(observed) <= budget / 100 * PINNED_PERCENT
    {
        return None;
    }
    let cause = "only running nodes can tell whether the entries with eviction: never fit";
    Some(if kubernetes.desired_replicas() == 0 {
        let message = format!("the memory is not lowered: {cause}. Raise replicas, so that the cache starts first");
        ClusterProgress::blocked(Reason::ScaleInBlocked, message)
    } else {
        ClusterProgress::in_progress(Reason::WaitingForNodes, format!("waiting to lower the memory: {cause}"))
    })
}

fn rule_evictions(observed: &Observed) -> impl Iterator<Item = RuleEviction> {
    observed.kubernetes.cluster.spec.rules.iter().filter_map(|rule| rule.eviction)
}

fn is_exempt(observed: &Observed, capacity: u64) -> bool {
    loses_no_capacity(observed, capacity) || observed.kubernetes.cluster.spec.changes.allow_eviction
}

/// A busy cache fills memory as soon as it is added. That must not block the second half of the same change.
fn loses_no_capacity(observed: &Observed, capacity: u64) -> bool {
    last_ready_capacity(observed).is_some_and(|before| capacity >= before)
}

/// Returns the ordinal and the bytes of a node whose entries exceed the budget although those of an average node don't.
/// Hash tags cause this, and [`check`] can't see it.
pub fn overfull_node(observed: &Observed, cluster_size: ClusterSize) -> Option<(u32, u64)> {
    let budget = cluster_size.budget;
    let overfull = |of_node: fn(Totals) -> u64| {
        let nodes =
            || observed.nodes.successful().filter_map(|(ordinal, reply)| Some((ordinal, of_node(reply.totals?))));
        let mean = nodes().map(|(_, bytes)| bytes).sum::<u64>().checked_div(nodes().count() as u64)?;
        nodes().find(|(_, bytes)| mean <= budget && *bytes > budget.max(mean / 100 * UNEVEN_PERCENT))
    };
    let is_exempt = is_exempt(observed, cluster_size.capacity(observed));
    let evictable = overfull(|totals| totals.bytes).or_else(|| overfull(|totals| totals.protected_bytes));
    evictable.filter(|_| !is_exempt).or_else(|| overfull(|totals| totals.pinned_bytes))
}

/// Checks whether a full cache may evict the excess (rule Z7, scale-down of a full cache). The error is a clause for
/// the status.
fn check_evictions(observed: &Observed, cluster_size: ClusterSize) -> Result<(), String> {
    let capacity = cluster_size.capacity(observed);
    let protected = measured_bytes(observed, |totals| totals.protected_bytes);
    if protected > capacity / 100 * FULL_PERCENT {
        return Err(format!("protected entries alone take {}", human_readable(protected)));
    }
    // Use the value stored in the status, because nodes reset their windows when the first partition moves.
    let acceptable = observed.kubernetes.internal_status().and_then(|it| it.sizing.as_ref()?.acceptable_capacity);
    if acceptable.is_some_and(|acceptable| capacity >= acceptable as u64) && observed.nodes.serve_every_key() {
        return Ok(());
    }
    let Some(curve) = observed.nodes.newest_reply().and_then(|reply| Curve::of(&reply.sizing_windows)) else {
        return Err("there were too few recent reads to estimate the extra misses".to_owned());
    };
    let limit = observed.kubernetes.cluster.spec.changes.max_miss_increase_percent;
    let present = ClusterSize::of(observed, 0..curve.nodes());
    if present.is_some_and(|present| present.budget == cluster_size.budget) && 2 * cluster_size.nodes >= curve.nodes() {
        return Err(format!(
            "{}, while changes.maxMissIncreasePercent allows {limit} % more",
            curve.compare(cluster_size.nodes)
        ));
    }
    Err(match acceptable {
        Some(bytes) => format!(
            "a capacity below {} would raise misses by more than {limit} % (changes.maxMissIncreasePercent)",
            human_readable(bytes as u64)
        ),
        None => "the extra misses have not been estimated yet".to_owned(),
    })
}

/// The capacity when the cache last matched its spec.
pub fn last_ready_capacity(observed: &Observed) -> Option<u64> {
    observed.kubernetes.internal_status()?.last_ready_capacity?.try_into().ok()
}

/// Estimates the bytes of all entries in the cache, without replicas. While some keys are not served, the last
/// statistics in the status are a lower bound, unless the entries are certainly gone.
fn entry_bytes(observed: &Observed) -> u64 {
    let kubernetes = &observed.kubernetes;
    let measured = measured_bytes(observed, |totals| totals.bytes);
    let are_gone = kubernetes.cluster.spec.storage.is_none() && kubernetes.running_nodes().is_empty();
    if are_gone || observed.nodes.serve_every_key() {
        return measured;
    }
    // The entries are on volumes, or on nodes that don't reply.
    let statistics = kubernetes.cluster.status.as_ref().and_then(|status| status.statistics.as_ref());
    let nodes = kubernetes.stopped_replicas().unwrap_or_else(|| kubernetes.current_replicas());
    // A CacheCluster that has adopted a stopped cache has no statistics, so the volumes may be full.
    let if_unknown = kubernetes.stopped_replicas().and(kubernetes.template_memory_budget()).unwrap_or_default();
    let bytes = statistics.map_or(if_unknown * u64::from(nodes), |last| last.bytes as u64);
    measured.max(bytes / u64::from(copies(observed, nodes)))
}

/// Sums a byte count without replicas. Extrapolates from the nodes that replied, so the result also holds while a node
/// restarts.
fn measured_bytes(observed: &Observed, of_node: fn(Totals) -> u64) -> u64 {
    let nodes = &observed.nodes;
    let bytes: u64 = nodes.successful().filter_map(|(_, reply)| reply.totals).map(of_node).sum();
    let Some(newest) = nodes.newest_reply().filter(|_| observed.kubernetes.is_clustered()) else { return bytes };
    let members = nodes.successful().filter_map(|(ordinal, _)| nodes.member_in(newest, ordinal));
    let copies: u32 = members.map(|member| member.primaries + member.replicas - member.replicas_syncing).sum();
    let extrapolated = (u128::from(bytes) * u128::from(newest.partitions)).checked_div(u128::from(copies));
    extrapolated.map_or(bytes, |bytes| bytes as u64)
}
