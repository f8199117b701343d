//! Gives each cache node its zone, so that the copies of a key are kept in different zones (rule O13, zones).
//!
//! A pod cannot read the labels of its Kubernetes node. So the operator copies the zone to an annotation of the pod,
//! which the cache node reads from a mounted file when it starts.

use super::step::{KubernetesWrite, Step};
use crate::{
    crd::{Mode, Zones},
    logic::observed::{KubernetesState, PodState},
};

/// Returns one write for each pod that was scheduled and has no annotation yet. A later change of the zone is ignored:
/// the cache node would not read it.
pub fn zone_annotations(kubernetes: &KubernetesState) -> impl Iterator<Item = Step> {
    let placement = &kubernetes.cluster.spec.placement;
    let is_needed =
        kubernetes.cluster.spec.mode == Mode::Ha && placement.zones == Zones::Auto && placement.zone_label.is_none();
    let needs_zone = move |pod: &&PodState| is_needed && pod.zone.is_none() && !pod.terminating;
    kubernetes.pods.values().filter(needs_zone).filter_map(|pod| {
        let zone = kubernetes.zones.get(pod.kubernetes_node.as_ref()?)?.clone();
        Some(KubernetesWrite::AnnotateZone { pod: pod.name.clone(), uid: pod.uid.clone(), zone }.into())
    })
}
