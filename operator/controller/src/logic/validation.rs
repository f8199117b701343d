//! Checks of a spec beyond the CRD's own rules ([`crate::crd::validation_rules`]): what those rules cannot express, and
//! objects that were stored before a rule existed.

use super::{
    children::{DesiredState, RenderError, bytes, config_map, services},
    observed::KubernetesState,
};
use crate::crd::{ReplicasFrom, ServiceType};

/// Refuses settings that the nodes would refuse or that could never work. The error says how to fix them.
pub fn check(desired: &DesiredState<'_>) -> Result<(), RenderError> {
    let spec = &desired.cluster.spec;
    config_map::settings(desired)?;
    bytes("storage.size", spec.storage.as_ref().and_then(|storage| storage.size.as_ref()))?;
    services::check_traffic_distribution(desired)?;
    forbidden(desired).map_or(Ok(()), |error| Err(RenderError(error.to_owned())))
}

/// Returns the error for a field that the operator's flags forbid.
fn forbidden(desired: &DesiredState<'_>) -> Option<&'static str> {
    let spec = &desired.cluster.spec;
    if desired.operator.forbids_external_services && spec.service.r#type != ServiceType::ClusterIP {
        return Some("service.type: the operator runs with --forbid-external-services: use ClusterIP");
    }
    if desired.operator.forbids_custom_pods {
        if repository(&desired.image) != repository(&desired.operator.node_image) {
            return Some(
                "image: the operator runs with --forbid-custom-pods: set it to status.internal.operator.nodeImage, with \
                 any tag",
            );
        }
        if spec.pod_template.as_ref().is_some_and(|template| template.spec.is_some()) {
            return Some("podTemplate.spec: the operator runs with --forbid-custom-pods: remove it");
        }
    }
    (desired.operator.forbids_egress && !spec.network.egress.rules.is_empty()).then_some(
        "network.egress.rules: the operator runs with --forbid-egress: remove them, and ask an administrator for a \
         NetworkPolicy",
    )
}

/// Returns an image's name without its tag and digest. A colon before a slash is that of the registry's port.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// Returns a warning if somebody sets `replicas` although the autoscaler overrides it.
pub fn ignored_replicas(kubernetes: &KubernetesState) -> Option<&'static str> {
    (kubernetes.autoscaled_replicas().is_some() && kubernetes.replicas_from() != ReplicasFrom::Default).then_some(
        "spec.autoscaling sets the number of nodes, so spec.replicas and kubectl scale have no effect: remove replicas \
         from your manifest, and any other autoscaler",
    )
}
