//! The `StatefulSet` with its volume claims. [`super::pod_template`] has the pods.
//!
//! It is `Parallel`, so that all pods start at the same time, and `OnDelete`, so that only the operator decides when a
//! pod gets a new template (rule O8, outdated pods).

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy},
        core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, PodTemplateSpec, VolumeResourceRequirements},
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{LabelSelector, ObjectMeta},
    },
};

use super::{DesiredState, pod_template::DATA_VOLUME};
use crate::{
    crd::Storage,
    logic::names::{
        Child, LOWERED_FOR_ROOM_ANNOTATION, MODE_ANNOTATION, STOPPED_REPLICAS_ANNOTATION, SURGED_FROM_ANNOTATION,
    },
};

pub fn render(desired: &DesiredState<'_>, template: PodTemplateSpec) -> StatefulSet {
    let storage = desired.cluster.spec.storage.as_ref();
    let mode = (MODE_ANNOTATION.to_owned(), format!("{:?}", desired.cluster.spec.mode));
    let stopped = desired.stopped_replicas.map(|count| (STOPPED_REPLICAS_ANNOTATION.to_owned(), count.to_string()));
    let surged = desired.surged_from.map(|count| (SURGED_FROM_ANNOTATION.to_owned(), count.to_string()));
    let lowered = desired.is_lowered_for_room.then(|| (LOWERED_FOR_ROOM_ANNOTATION.to_owned(), "true".to_owned()));
    StatefulSet {
        metadata: ObjectMeta {
            annotations: Some(std::iter::once(mode).chain(stopped).chain(surged).chain(lowered).collect()),
            ..desired.id.metadata(Child::StatefulSet)
        },
        spec: Some(StatefulSetSpec {
            replicas: Some(desired.replicas),
            service_name: Some(Child::PeersService.name(&desired.id.name)),
            pod_management_policy: Some("Parallel".to_owned()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                rolling_update: None,
            }),
            selector: LabelSelector { match_labels: Some(desired.id.labels()), match_expressions: None },
            template,
            volume_claim_templates: storage.map(|storage| vec![claim(storage, &desired.volume_size)]),
            ..StatefulSetSpec::default()
        }),
        status: None,
    }
}

/// Renders the volume claim template. The `StatefulSet` has no retention policy, so deleting it deletes no volume. The
/// template has no owner reference, which would dangle after a restore. See [`crate::logic::plan::volume_changes`].
fn claim(storage: &Storage, size: &Quantity) -> PersistentVolumeClaim {
    let size = BTreeMap::from([("storage".to_owned(), size.clone())]);
    PersistentVolumeClaim {
        metadata: ObjectMeta { name: Some(DATA_VOLUME.to_owned()), ..ObjectMeta::default() },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            resources: Some(VolumeResourceRequirements { requests: Some(size), limits: None }),
            storage_class_name: storage.storage_class_name.clone(),
            ..PersistentVolumeClaimSpec::default()
        }),
        status: None,
    }
}
