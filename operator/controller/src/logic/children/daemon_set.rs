//! The `DaemonSet` of a cache with `placement.perNode`. Its nodes share no keys, so Kubernetes' own rolling update is
//! safe.

use k8s_openapi::{
    api::apps::v1::{DaemonSet, DaemonSetSpec},
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};

use super::{DesiredState, RenderError, pod_additions, pod_template};
use crate::logic::names::{Child, TEMPLATE_VERSION_ANNOTATION};

pub fn render(desired: &DesiredState<'_>) -> Result<DaemonSet, RenderError> {
    let mut template = pod_template::render(desired)?;
    if let Some(additions) = &desired.cluster.spec.pod_template {
        pod_additions::add(&mut template, &desired.id, additions)?;
    }
    let version = (TEMPLATE_VERSION_ANNOTATION.to_owned(), desired.template_version.to_string());
    Ok(DaemonSet {
        metadata: ObjectMeta { annotations: Some([version].into()), ..desired.id.metadata(Child::DaemonSet) },
        spec: Some(DaemonSetSpec {
            selector: LabelSelector { match_labels: Some(desired.id.labels()), match_expressions: None },
            template,
            ..DaemonSetSpec::default()
        }),
        status: None,
    })
}
