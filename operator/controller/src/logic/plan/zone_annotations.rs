//! Gives each cache node its zone, so that the copies of a key are kept in different zones (rule O13, zones).
//!
//! A pod cannot read the labels of its Kubernetes node. So the operator copies the zone to an annotation of the pod,
//! which the cache node reads from a mounted file when it starts.

use mizuya_wire::admin::MemberState;

use super::step::{KubernetesWrite, Step};
use crate::{
    crd::{CacheClusterSpec, Mode, Zones},
    logic::{
        names::NO_ZONE,
        observed::{KubernetesState, Observed, PodState},
    },
};

fn needs_annotations(spec: &CacheClusterSpec) -> bool {
    spec.mode == Mode::Ha && spec.placement.zones == Zones::Auto && spec.placement.zone_label.is_none()
}

/// Returns one write for each pod that was scheduled and has no annotation yet. A later change of the zone is ignored:
/// the cache node would not read it.
pub fn zone_annotations(kubernetes: &KubernetesState) -> impl Iterator<Item = Step> {
    let is_needed = needs_annotations(&kubernetes.cluster.spec);
    let needs_zone = move |pod: &&PodState| is_needed && pod.zone.is_none() && !pod.terminating;
    kubernetes.pods.values().chain(&kubernetes.arbiter.pod).filter(needs_zone).filter_map(|pod| {
        let zone = kubernetes.zones.get(pod.kubernetes_node.as_ref()?)?.clone();
        Some(KubernetesWrite::AnnotateZone { pod: pod.name.clone(), uid: pod.uid.clone(), zone }.into())
    })
}

/// Returns one write for each pod whose node has joined without the zone that the pod has now.
pub fn late_zones(observed: &Observed) -> impl Iterator<Item = Step> {
    let kubernetes = &observed.kubernetes;
    let outdated = kubernetes.outdated_pods().filter(|_| needs_annotations(&kubernetes.cluster.spec));
    kubernetes.pods.iter().filter_map(move |(ordinal, pod)| {
        let member = observed.nodes.member_in(observed.nodes.newest_reply()?, *ordinal)?;
        let lacks_zone = member.reachable && member.state() == MemberState::Active && member.zone.is_empty();
        let is_late = lacks_zone && pod.is_serving() && pod.zone.as_deref()? != NO_ZONE;
        (is_late && !outdated.as_ref()?.contains(ordinal))
            .then(|| KubernetesWrite::OutdateForZone { pod: pod.name.clone(), uid: pod.uid.clone() }.into())
    })
}
