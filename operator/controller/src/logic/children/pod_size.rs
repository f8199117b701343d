//! A pod's memory limit, and the time to stop that follows from it.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{crd::CacheClusterSpec, logic::quantity};

/// Memory limit and request of a node if the spec has neither.
const DEFAULT_MEMORY: &str = "256Mi";

/// Returns the memory limit of each pod: the spec's limit, else its request, else the default.
pub fn memory_limit(spec: &CacheClusterSpec) -> Quantity {
    let resources = spec.resources.as_ref();
    let given = resources.and_then(|given| given.limits.get("memory").or_else(|| given.requests.get("memory")));
    given.cloned().unwrap_or_else(|| Quantity(DEFAULT_MEMORY.to_owned()))
}

/// Returns five minutes for each 16Gi of memory: three times what a full node needs at 125 MB/s. The steps are large,
/// because a pod with a new grace period can't be resized in place (rule O3, grace period).
pub fn grace_period(spec: &CacheClusterSpec) -> Duration {
    let memory = quantity::bytes(&memory_limit(spec)).unwrap_or_default();
    Duration::from_mins(5 * memory.div_ceil(16 << 30).max(1))
}
