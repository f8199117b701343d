//! Refuses a change of `spec.resources` or `memory.maxMemory` that would harm the cache (rule O31, refused resources).
//!
//! The pod template and the settings file then keep the values that they have. So a pod that is recreated for another
//! reason still starts, and all other changes of the spec still reach the pods.

use super::progress::Progress;
use crate::{
    crd::CacheCluster,
    logic::{
        observed::{Observed, node_sizes::Size},
        quantity::human_readable,
    },
};

/// Reason of the conditions if Kubernetes has no node for pods of the new size.
pub const INFEASIBLE: &str = "ResizeInfeasible";

/// A change that is not applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    /// What the children are rendered from instead: the CacheCluster with the resources that are in effect.
    pub cluster: CacheCluster,
    /// Why, and how to fix it.
    pub progress: Progress,
}

/// None if the resources of the spec can be applied.
pub fn refusal(observed: &Observed) -> Option<Refusal> {
    let kubernetes = &observed.kubernetes;
    let progress = exceeds_every_node(observed)?;
    let cluster = CacheCluster { spec: kubernetes.spec_with_current_resources()?, ..kubernetes.cluster.clone() };
    Some(Refusal { cluster, progress })
}

fn exceeds_every_node(observed: &Observed) -> Option<Progress> {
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
    Some(Progress::blocked(INFEASIBLE, message))
}
