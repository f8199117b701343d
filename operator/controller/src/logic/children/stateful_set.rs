//! The `StatefulSet` with its volume claims. [`super::pod_template`] has the pods.
//!
//! It is `Parallel`, so that all pods start at the same time, and `OnDelete`, so that only the operator decides when a
//! pod gets a new template (rule O8, outdated pods).

use k8s_openapi::{api::core::v1::PodTemplateSpec, apimachinery::pkg::api::resource::Quantity};
use serde_json::{Value, json};

use super::{DesiredState, pod_template::DATA_VOLUME};
use crate::{
    crd::Storage,
    logic::names::{
        Child, LOWERED_FOR_ROOM_ANNOTATION, MODE_ANNOTATION, STOPPED_REPLICAS_ANNOTATION, SURGED_FROM_ANNOTATION,
    },
};

pub fn render(desired: &DesiredState<'_>, template: &PodTemplateSpec) -> Value {
    let spec = &desired.cluster.spec;
    let fields = json!({
        "replicas": desired.replicas,
        "serviceName": Child::PeersService.name(&desired.id.name),
        "podManagementPolicy": "Parallel",
        "updateStrategy": { "type": "OnDelete" },
        "selector": { "matchLabels": desired.id.labels() },
        "template": template,
        "volumeClaimTemplates": spec.storage.as_ref().map(|storage| [claim(storage, &desired.volume_size)]),
    });
    let mut manifest = desired.id.manifest(Child::StatefulSet, &fields);
    manifest["metadata"]["annotations"] = json!({
        MODE_ANNOTATION: format!("{:?}", spec.mode),
        STOPPED_REPLICAS_ANNOTATION: desired.stopped_replicas.map(|count| count.to_string()),
        SURGED_FROM_ANNOTATION: desired.surged_from.map(|count| count.to_string()),
        LOWERED_FOR_ROOM_ANNOTATION: desired.is_lowered_for_room.then_some("true"),
    });
    manifest
}

/// Renders the volume claim template. The `StatefulSet` has no retention policy, so deleting it deletes no volume. The
/// template has no owner reference, which would dangle after a restore. See [`crate::logic::plan::volume_changes`].
pub(super) fn claim(storage: &Storage, size: &Quantity) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": { "name": DATA_VOLUME },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": size } },
            "storageClassName": storage.storage_class_name,
        },
    })
}
