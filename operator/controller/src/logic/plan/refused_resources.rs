//! Refuses a change of `spec.resources` or `memory.maxMemory` that would harm the cache (rule O31, refused resources).
//!
//! The pod template and the settings file then keep the values that they have. So a pod that is recreated for another
//! reason still starts, and all other changes of the spec still reach the pods.

use mizuya_settings::memory::entries_budget;
use mizuya_wire::Reason;

use super::{
    capacity::{self, ClusterSize},
    progress::ClusterProgress,
    safety_checks, stop,
};
use crate::{
    crd::{CacheCluster, CacheClusterSpec},
    logic::{
        observed::{Observed, node_sizes::Size},
        quantity::{self, human_readable},
    },
};

/// A change that is not applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    /// The CacheCluster with the resources that are currently in effect, from which the children are rendered instead.
    pub cluster: CacheCluster,
    /// Why, and how to fix it.
    pub progress: ClusterProgress,
}

/// Returns the refusal, or `None` if the spec's resources can be applied.
pub fn refusal(observed: &Observed) -> Option<Refusal> {
    let kubernetes = &observed.kubernetes;
    let progress = exceeds_every_node(observed).or_else(|| too_little_memory(observed))?;
    let cluster = CacheCluster { spec: kubernetes.spec_with_current_resources()?, ..kubernetes.cluster.clone() };
    Some(Refusal { cluster, progress })
}

/// Bytes that entries may take on each node with this spec.
pub fn memory_budget_of(spec: &CacheClusterSpec) -> u64 {
    entries_budget(Size::of_spec(spec).memory, spec.memory.max_memory.as_ref().and_then(quantity::bytes))
}

fn exceeds_every_node(observed: &Observed) -> Option<ClusterProgress> {
    let sizes = &observed.diagnosis.node_sizes;
    let largest = sizes.last()?;
    let wanted = Size::of_spec(&observed.kubernetes.cluster.spec);
    if sizes.iter().any(|size| wanted.fits_into(*size)) {
        return None;
    }
    let describe = |size: &Size| match size.millicores {
        0 => format!("{} of memory", human_readable(size.memory)),
        millicores => format!("{} of memory and {millicores}m CPU", human_readable(size.memory)),
    };
    let message = format!(
        "no Kubernetes node can hold a pod with {}; the largest has {}. The pods keep their resources. Correct \
         spec.resources, add a larger node, or set placement.skipNodeSizeCheck if nodes are added on demand",
        describe(&wanted),
        describe(largest)
    );
    Some(ClusterProgress::blocked(Reason::ResizeInfeasible, message))
}

/// Checks a memory reduction once, before the template changes, so that later writes can't stop it halfway.
fn too_little_memory(observed: &Observed) -> Option<ClusterProgress> {
    let kubernetes = &observed.kubernetes;
    let spec = &kubernetes.cluster.spec;
    let max_memory = spec.memory.max_memory.as_ref().and_then(quantity::bytes);
    let budget = memory_budget_of(spec);
    let current_budget =
        Some(memory_budget_of(&kubernetes.spec_with_current_resources()?)).filter(|it| budget < *it)?;
    let nodes = match kubernetes.desired_replicas() {
        0 if spec.storage.is_none() => return None,
        0 => kubernetes.stopped_replicas().unwrap_or_else(|| kubernetes.current_replicas()),
        desired => desired,
    };
    if let Err(shortfall) = capacity::check(observed, ClusterSize { nodes, budget }) {
        let message = format!("the memory is not lowered: {shortfall}");
        return Some(ClusterProgress::blocked(Reason::ScaleInBlocked, message));
    }
    let may_evict = ClusterSize { nodes, budget }.is_full(observed);
    let awaited_rules = || capacity::awaited_rules(observed, "lower the memory").filter(|_| may_evict);
    if let Some(waiting) = capacity::awaited_start(observed, budget).or_else(awaited_rules) {
        return Some(waiting);
    }
    // Missing pods may be the reason for the change, so they must not hold it back.
    let all_run = kubernetes.current_replicas() >= nodes && observed.nodes.show_healthy_cluster();
    let are_moving = safety_checks::no_partition_moves(observed).is_err();
    let overfull = capacity::overfull_node(observed, ClusterSize { nodes, budget }).filter(|_| all_run);
    if let Some((ordinal, bytes)) = overfull.filter(|_| !are_moving) {
        let message = format!(
            "the memory is not lowered: {} holds {} where {} would fit, probably because many keys share a hash tag. {}",
            kubernetes.pod_name(ordinal),
            human_readable(bytes),
            human_readable(budget),
            capacity::REMEDY
        );
        return Some(ClusterProgress::blocked(Reason::ScaleInBlocked, message));
    }
    // A rolling restart already waits for added nodes. But on a start from volumes, and with a lower `maxMemory`, all
    // nodes get the lower budget at the same time.
    let waits = match stop::restoring_replicas(observed) {
        Some(nodes) => capacity::check(observed, ClusterSize { nodes, budget }).is_err(),
        None if max_memory.is_some_and(|bytes| bytes < current_budget) && kubernetes.desired_replicas() > 0 => {
            let nodes = kubernetes.serving_pods().count() as u32;
            capacity::check(observed, ClusterSize { nodes, budget }).is_err() || are_moving
        }
        None => overfull.is_some(),
    };
    waits.then(|| {
        ClusterProgress::in_progress(
            Reason::WaitingForNodes,
            "waiting for all nodes to receive their partitions before the memory is lowered",
        )
    })
}
