//! Gives a running pod new resources without a restart, where Kubernetes can (rule O12, resizing in place).
//!
//! 1. The pod's revision differs from the newest one only in the amounts of `resources`.
//! 2. The operator writes them to the pod's `resize` subresource, and records the attempt in an annotation.
//! 3. The kubelet changes the container's cgroup, and the node derives its budget from the new limit.
//! 4. When both report that, the pod gets the label of the newest revision, so it is no longer outdated.
//!
//! If a step is refused or takes too long, [`super::rolling_restart`] replaces the pod instead.

use mizuya_wire::memory::is_same_budget;

use super::step::KubernetesWrite;
use crate::logic::observed::{Observed, PodState};

/// How long kubelet and node may take. A kubelet defers a resize while its Kubernetes node has no room.
const RESIZE_LIMIT_SECONDS: i64 = 60;

/// How far the resize of one pod is.
#[derive(Clone, Debug, PartialEq)]
pub enum ResizeStage {
    Start(KubernetesWrite),
    Wait,
    Finish(KubernetesWrite),
    /// The pod's Kubernetes node is too small, and the operator knows of no larger one. With the kubelet's message.
    Infeasible(String),
}

/// None if this outdated pod has to be replaced.
pub fn stage(observed: &Observed, ordinal: u32, pod: &PodState) -> Option<ResizeStage> {
    let kubernetes = &observed.kubernetes;
    let revision = kubernetes.newest_revision()?;
    let newest = kubernetes.revisions.get(revision)?;
    if !pod.is_serving() || !kubernetes.revisions.get(&pod.revision)?.can_be_resized_to(newest) {
        return None;
    }
    let budget = kubernetes.template_budget()?;
    let totals = observed.nodes.get(ordinal).and_then(|reply| reply.as_ref().ok()?.totals);
    let has_new_budget = totals.is_some_and(|totals| is_same_budget(budget, totals.max_bytes));
    let Some(resize) = pod.resize.as_ref().filter(|resize| &resize.revision == revision) else {
        // A node evicts only after its limit has fallen, and a limit below its usage is refused or kills it.
        if !has_new_budget && totals.is_some_and(|totals| totals.bytes > budget) {
            return None;
        }
        return Some(ResizeStage::Start(KubernetesWrite::ResizePod {
            pod: pod.name.clone(),
            uid: pod.uid.clone(),
            resources: newest.resources.clone(),
            annotation: format!("{revision}/{}", observed.now.as_second()),
        }));
    };
    if !resize.accepted.include(&newest.resources) {
        return None;
    }
    if resize.actual.include(&newest.resources) && has_new_budget {
        let finish =
            KubernetesWrite::FinishResize { pod: pod.name.clone(), uid: pod.uid.clone(), revision: revision.clone() };
        return Some(ResizeStage::Finish(finish));
    }
    if let Some(message) = &resize.infeasible {
        // An operator that reads Kubernetes nodes has found a larger one before it changed the template (rule O31).
        let may_fit_elsewhere = observed.operator.reads_nodes || kubernetes.cluster.spec.placement.skip_node_size_check;
        return (!may_fit_elsewhere).then(|| ResizeStage::Infeasible(message.clone()));
    }
    (observed.now.as_second() - resize.started_at < RESIZE_LIMIT_SECONDS).then_some(ResizeStage::Wait)
}
