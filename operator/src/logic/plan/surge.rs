//! Adds a surge pod while a cache's only pod is replaced, so that its keys survive (rule O35, surge).
//!
//! This module only decides that the second pod is needed. The rolling restart then treats the cache as a two-node
//! cluster, and an ordinary scale-down removes the second pod.

use super::{in_place, volume_changes};
use crate::logic::observed::Observed;

/// Returns `replicas`, or 2 while a surge pod is needed.
pub fn with_surge(observed: &Observed, replicas: u32) -> u32 {
    if is_needed(observed) { 2 } else { replicas }
}

/// Whether the only pod holds keys that its upcoming replacement would lose.
pub fn is_needed(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let spec = &kubernetes.cluster.spec;
    let is_alone =
        kubernetes.is_clustered() && kubernetes.current_replicas() == 1 && kubernetes.desired_replicas() == 1;
    let Some(pod) = kubernetes.pods.get(&0).filter(|pod| is_alone && pod.is_serving() && !spec.paused) else {
        return false;
    };
    let is_empty =
        matches!(observed.nodes.get(0), Some(Ok(reply)) if reply.totals.is_some_and(|totals| totals.keys == 0));
    let keeps_its_volume = pod.claim.is_some() && spec.storage.is_some();
    let is_outdated = kubernetes.outdated_pods().is_some_and(|outdated| outdated.contains(&0));
    let is_replaced =
        is_outdated && in_place::stage(observed, 0, pod).is_none() || volume_changes::adds_volumes(kubernetes);
    is_replaced && !is_empty && !keeps_its_volume
}

/// Whether this pod is the surge pod, which holds the keys while the first pod is replaced.
pub fn is_surge_pod(observed: &Observed, ordinal: u32) -> bool {
    let kubernetes = &observed.kubernetes;
    let is_outdated = kubernetes.outdated_pods().is_some_and(|outdated| outdated.contains(&0));
    ordinal == 1 && kubernetes.current_replicas() == 2 && kubernetes.desired_replicas() == 1 && is_outdated
}
