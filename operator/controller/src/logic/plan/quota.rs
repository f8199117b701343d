//! Keeps a `ResourceQuota`'s room for the pods that hold data (rule O41, quotas).
//!
//! Example: the quota allows two pods, the `StatefulSet` asks for three, and pod 1 is evicted. Kubernetes then creates
//! pods 1 and 2 in parallel, and only one succeeds. So the `StatefulSet` asks for two until pod 1 exists again.

use super::{pod_problems::is_stuck_terminating, refused_pods::QUOTA_EXCEEDED};
use crate::logic::observed::{Observed, PodState, diagnosis::Subject};

/// Returns the size that the `StatefulSet` must not exceed now: up to its last pod that exists or is a member. `None`
/// unless a quota has recently refused a pod, and Kubernetes is about to recreate the pod of a member.
pub fn size_limit(observed: &Observed) -> Option<u32> {
    let kubernetes = &observed.kubernetes;
    let warning = observed.diagnosis.warnings.get(&Subject::stateful_set(&observed.id().name))?;
    // The members of a cache that starts from its volumes are not all known yet.
    if !warning.message.contains(QUOTA_EXCEEDED) || kubernetes.stopped_replicas().is_some() {
        return None;
    }
    let members = || observed.nodes.all_members().filter_map(|member| observed.nodes.ordinal(member));
    let is_ending =
        |pod: &PodState| pod.terminating && !observed.is_on_lost_node(pod) && !is_stuck_terminating(observed, pod);
    let is_recreated =
        |ordinal: u32| ordinal < kubernetes.current_replicas() && kubernetes.pods.get(&ordinal).is_none_or(is_ending);
    let last = members().chain(kubernetes.pods.keys().copied()).max()?;
    members().any(is_recreated).then_some(last + 1)
}
