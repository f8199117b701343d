//! The `DaemonSet` of a cache with `placement.perNode`. Its nodes share no keys, so Kubernetes' own rolling update is
//! safe.

use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, DaemonSetSpec},
        core::v1::PodTemplateSpec,
    },
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};

use super::DesiredState;
use crate::logic::names::Child;

pub fn render(desired: &DesiredState<'_>, template: PodTemplateSpec) -> DaemonSet {
    DaemonSet {
        metadata: desired.id.metadata(Child::DaemonSet),
        spec: Some(DaemonSetSpec {
            selector: LabelSelector { match_labels: Some(desired.id.labels()), match_expressions: None },
            template,
            ..DaemonSetSpec::default()
        }),
        status: None,
    }
}
