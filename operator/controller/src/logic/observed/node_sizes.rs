//! Compares the size of Kubernetes nodes with the resources of one pod (rule O31, refused resources).

use std::collections::BTreeMap;

use k8s_openapi::{api::core::v1::Node, apimachinery::pkg::api::resource::Quantity};

use super::kubernetes::KubernetesState;
use crate::{
    crd::CacheClusterSpec,
    logic::{children::pod_size::memory_limit, quantity},
};

type Quantities = BTreeMap<String, Quantity>;

/// CPU and memory that a Kubernetes node offers, or that a pod needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size {
    /// In bytes.
    pub memory: u64,
    pub millicores: u64,
}

impl Size {
    /// Reads what a Kubernetes node offers to all of its pods together.
    pub fn of_node(node: &Node) -> Option<Self> {
        let allocatable = node.status.as_ref()?.allocatable.as_ref()?;
        Some(Self { memory: quantity::bytes(allocatable.get("memory")?)?, millicores: millicores(allocatable)? })
    }

    /// Reads what a pod needs. Its memory limit counts rather than its request, because a cache fills the limit.
    pub fn of_spec(spec: &CacheClusterSpec) -> Self {
        let given = spec.resources.as_ref();
        let cpu = given.and_then(|given| millicores(&given.requests).or_else(|| millicores(&given.limits)));
        Self { memory: quantity::bytes(&memory_limit(spec)).unwrap_or_default(), millicores: cpu.unwrap_or_default() }
    }

    pub fn fits_into(self, other: Self) -> bool {
        self.memory <= other.memory && self.millicores <= other.millicores
    }
}

/// Whether the spec asks for more than the pod template has, so that the sizes of Kubernetes nodes must be read.
pub fn are_needed(kubernetes: &KubernetesState) -> bool {
    let spec = &kubernetes.cluster.spec;
    let grows = |current: CacheClusterSpec| !Size::of_spec(spec).fits_into(Size::of_spec(&current));
    !spec.placement.skip_node_size_check && kubernetes.spec_with_current_resources().is_some_and(grows)
}

fn millicores(quantities: &Quantities) -> Option<u64> {
    quantity::millicores(quantities.get("cpu")?)
}
