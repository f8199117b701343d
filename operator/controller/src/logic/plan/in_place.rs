//! Gives a running pod new resources without a restart, where Kubernetes can (rule O12, resizing in place).
//!
//! 1. The pod's revision differs from the newest one only in the amounts of `resources`.
//! 2. A lower memory limit goes into the settings file first, and the node evicts until it fits. A limit below the
//!    usage would be refused, or kill the process.
//! 3. The operator writes the amounts to the pod's `resize` subresource, and records the attempt in an annotation.
//! 4. The kubelet changes the container's cgroup, and the node derives its budget from the new limit.
//! 5. When both report that, the pod gets the label of the newest revision, so it is no longer outdated.
//!
//! If a step is refused or takes too long, [`super::rolling_restart`] replaces the pod instead.

use mizuya_settings::memory::{headroom, is_same_budget};

use super::step::KubernetesWrite;
use crate::logic::observed::{Observed, PodState};

/// Timeout for the kubelet and the node to apply a resize. A kubelet defers it while its Kubernetes node lacks
/// capacity.
const RESIZE_LIMIT_SECONDS: i64 = 60;
/// Timeout for the nodes to free memory, measured from the start of the change.
const SHRINK_LIMIT_SECONDS: i64 = 300;
/// A lower limit is applied once the process uses so little that this fraction of the new headroom is free.
const FREE_PART: u64 = 3;

/// The next stage in the resize of one pod.
#[derive(Clone, Debug, PartialEq)]
pub enum ResizeStage {
    /// The node must first reduce its memory to fit this limit, in bytes.
    Shrink(u64),
    Start(KubernetesWrite),
    Wait,
    Finish(KubernetesWrite),
    /// The pod's Kubernetes node is too small, and the operator knows of no larger one. Contains the kubelet's message.
    Infeasible(String),
}

/// Returns the next stage for an outdated pod, or `None` if the pod has to be replaced.
pub fn stage(observed: &Observed, ordinal: u32, pod: &PodState) -> Option<ResizeStage> {
    let kubernetes = &observed.kubernetes;
    let revision = kubernetes.newest_revision()?;
    let newest = kubernetes.revisions.get(revision)?;
    let present = kubernetes.revisions.get(&pod.revision)?;
    if !pod.is_serving() || !present.can_be_resized_to(newest) {
        return None;
    }
    let budget = kubernetes.template_memory_budget()?;
    let reply = observed.nodes.get(ordinal).and_then(|reply| reply.as_ref().ok());
    let totals = reply.and_then(|reply| reply.totals);
    let limit = newest.resources.memory_limit()?;
    // Nobody has asked for less memory, so what a policy or an autoscaler has added stays.
    let keeps_memory = pod.memory_limit > Some(limit)
        && present.resources.memory_limit() <= Some(limit)
        && pod.resize.as_ref().is_none_or(|resize| &resize.revision == revision);
    let wanted = if keeps_memory { newest.resources.clone().without_memory() } else { newest.resources.clone() };
    let has_new_budget = keeps_memory || totals.is_some_and(|totals| is_same_budget(budget, totals.max_bytes));
    let Some(resize) = pod.resize.as_ref().filter(|resize| &resize.revision == revision) else {
        let enforced = pod.resize.as_ref().map_or(&present.resources, |earlier| &earlier.actual);
        let shrunk_bytes = limit - headroom(limit, budget) / FREE_PART;
        let has_shrunk = has_new_budget && reply.is_some_and(|it| it.resident_bytes <= shrunk_bytes);
        if enforced.memory_limit().is_some_and(|enforced| limit < enforced) && !has_shrunk {
            let waited = kubernetes.not_ready_since().map_or(0, |since| observed.now.as_second() - since.as_second());
            return (waited < SHRINK_LIMIT_SECONDS).then_some(ResizeStage::Shrink(limit));
        }
        return Some(ResizeStage::Start(KubernetesWrite::ResizePod {
            pod: pod.name.clone(),
            uid: pod.uid.clone(),
            resources: wanted,
            annotation: format!("{revision}/{}", observed.now.as_second()),
        }));
    };
    if !resize.accepted.include(&wanted) {
        return None;
    }
    if resize.actual.include(&wanted) && has_new_budget {
        let finish =
            KubernetesWrite::FinishResize { pod: pod.name.clone(), uid: pod.uid.clone(), revision: revision.clone() };
        return Some(ResizeStage::Finish(finish));
    }
    if let Some(message) = &resize.infeasible {
        // An operator that can read Kubernetes nodes checked for a larger one before it changed the template
        // (rule O31).
        let may_fit_elsewhere = observed.operator.reads_nodes || kubernetes.cluster.spec.placement.skip_node_size_check;
        return (!may_fit_elsewhere).then(|| ResizeStage::Infeasible(message.clone()));
    }
    (observed.now.as_second() - resize.started_at < RESIZE_LIMIT_SECONDS).then_some(ResizeStage::Wait)
}
