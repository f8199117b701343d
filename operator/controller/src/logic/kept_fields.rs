//! Strips watched objects down to the fields that the operator needs. The rest is most of their size, and a thousand
//! caches have ten thousand objects.

use k8s_openapi::{
    api::{
        core::v1::{Container, ContainerStatus, Pod, PodSpec, PodStatus},
        events::v1::Event,
    },
    apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry, ObjectMeta},
};
use serde_json::{Map, Value};

use super::{
    names::{CONTAINER, RESIZING_ANNOTATION},
    observed::{PodState, pod::data_volume},
};
use crate::crd::{CacheCluster, GROUP};

/// Keeps the ownership of the spec's top-level fields (rule O4, number of nodes), and drops the rest of
/// `managedFields`.
pub fn of_cluster(mut cluster: CacheCluster) -> CacheCluster {
    let mut owners = cluster.metadata.managed_fields.take().unwrap_or_default();
    owners.retain(|owner| owner.subresource.as_deref() != Some("status"));
    cluster.metadata.managed_fields = Some(owners.into_iter().map(of_owner).collect());
    cluster
}

fn of_owner(owner: ManagedFieldsEntry) -> ManagedFieldsEntry {
    let nothing = || Value::Object(Map::new());
    let names =
        |fields: &Value| fields.as_object().into_iter().flatten().map(|(name, _)| (name.clone(), nothing())).collect();
    let parts = owner.fields_v1.iter().filter_map(|fields| fields.0.as_object()).flatten();
    let kept = parts.map(|(part, fields)| (part.clone(), Value::Object(names(fields)))).collect();
    ManagedFieldsEntry { fields_v1: Some(FieldsV1(Value::Object(kept))), ..owner }
}

/// Keeps the fields that [`PodState`] needs, and the operator's annotations.
pub fn of_pod(pod: Pod) -> Pod {
    let volumes = data_volume(&pod).map(|volume| vec![volume.clone()]);
    let status = pod.status.unwrap_or_default();
    let mut annotations = pod.metadata.annotations.unwrap_or_default();
    annotations.retain(|name, _| name.starts_with(GROUP));
    let is_resizing = annotations.contains_key(RESIZING_ANNOTATION);
    let resources = |all: Vec<Container>| {
        let kept = |Container { name, resources, .. }| Container { name, resources, ..Container::default() };
        let mut node: Vec<_> = all.into_iter().filter(|container| container.name == CONTAINER).map(kept).collect();
        node.shrink_to_fit();
        node
    };
    let container = |container: ContainerStatus| ContainerStatus {
        image: String::new(),
        image_id: String::new(),
        container_id: None,
        allocated_resources: None,
        resources: container.resources.filter(|_| is_resizing),
        volume_mounts: None,
        ..container
    };
    let containers = |all: Vec<ContainerStatus>| all.into_iter().map(container).collect();
    Pod {
        metadata: ObjectMeta { annotations: Some(annotations), managed_fields: None, ..pod.metadata },
        spec: pod.spec.map(|spec| PodSpec {
            node_name: spec.node_name,
            containers: resources(spec.containers),
            volumes,
            ..PodSpec::default()
        }),
        status: Some(PodStatus {
            container_statuses: status.container_statuses.map(containers),
            init_container_statuses: status.init_container_statuses.map(containers),
            ephemeral_container_statuses: None,
            ..status
        }),
    }
}

/// Whether a pod's change could affect a reconcile. Filters out noise, such as each attempt to pull an image.
pub fn pod_has_changed(before: &Pod, now: &Pod) -> bool {
    let state = |pod: &Pod| PodState { resource_version: String::new(), ..PodState::of(pod) };
    let old = &before.metadata;
    let new = &now.metadata;
    old.labels != new.labels || old.owner_references != new.owner_references || state(before) != state(now)
}

/// Drops `managedFields` and annotations, which are large and change constantly.
pub fn stripped<K: kube::Resource>(mut object: K) -> K {
    object.meta_mut().managed_fields = None;
    object.meta_mut().annotations = None;
    object
}

/// Keeps the event's subject, reason, message and last timestamp.
pub fn of_event(event: Event) -> Event {
    Event {
        metadata: ObjectMeta {
            name: event.metadata.name,
            namespace: event.metadata.namespace,
            ..ObjectMeta::default()
        },
        regarding: event.regarding,
        reason: event.reason,
        note: event.note,
        series: event.series,
        deprecated_last_timestamp: event.deprecated_last_timestamp,
        event_time: event.event_time,
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{crd::CacheClusterSpec, logic::observed::KubernetesState};

    fn pod(change: impl FnOnce(&mut Value)) -> Pod {
        let mut pod = json!({
            "metadata": {
                "name": "a-0", "namespace": "b", "uid": "1", "resourceVersion": "2", "creationTimestamp": "2026-01-01T00:00:00Z",
                "deletionTimestamp": "2026-01-01T00:05:00Z", "deletionGracePeriodSeconds": 300,
                "labels": { "controller-revision-hash": "a-1", "cache.mizuya.dev/handed-over": "true" },
                "annotations": { "cache.mizuya.dev/zone": "z", "cache.mizuya.dev/refreshed": "r", "other": "x" },
            },
            "spec": { "nodeName": "machine", "containers": [{ "name": "node", "image": "i" }] },
            "status": {
                "phase": "Running", "podIP": "10.0.0.1",
                "conditions": [{ "type": "Ready", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z" }],
                "initContainerStatuses": [{
                    "name": "setup", "image": "i", "imageID": "i", "ready": false, "restartCount": 0, "state": { "running": {} },
                }],
                "containerStatuses": [{
                    "name": "node", "image": "i", "imageID": "i", "ready": false, "restartCount": 2,
                    "state": { "waiting": { "reason": "ErrImagePull", "message": "rpc error" } },
                    "lastState": { "terminated": { "exitCode": 1 } },
                }],
            },
        });
        change(&mut pod);
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn a_pod_means_the_same_without_the_rest() {
        let all = pod(|_| {});
        let kept = of_pod(all.clone());
        assert_eq!(PodState::of(&kept), PodState::of(&all));
        assert!(serde_json::to_string(&kept).unwrap().len() < serde_json::to_string(&all).unwrap().len());
    }

    #[test]
    fn only_relevant_changes_trigger_a_reconcile() {
        let before = pod(|_| {});
        let another_attempt = pod(|pod| {
            pod["metadata"]["resourceVersion"] = json!("3");
            pod["status"]["containerStatuses"][0]["state"]["waiting"] = json!({ "reason": "ImagePullBackOff", "message": "Back-off pulling image \"i\": ErrImagePull: rpc error" });
        });
        assert!(!pod_has_changed(&before, &another_attempt));
        assert!(pod_has_changed(&before, &pod(|pod| pod["status"]["conditions"][0]["status"] = json!("True"))));
        assert!(pod_has_changed(&before, &pod(|pod| pod["metadata"]["labels"] = json!({}))));
    }

    #[test]
    fn who_set_the_replicas_is_known_without_the_rest() {
        let owner = |manager: &str, subresource: Option<&str>, fields: Value| ManagedFieldsEntry {
            manager: Some(manager.to_owned()),
            operation: Some("Apply".to_owned()),
            subresource: subresource.map(str::to_owned),
            fields_v1: Some(FieldsV1(fields)),
            ..ManagedFieldsEntry::default()
        };
        let status = owner("operator", Some("status"), json!({ "f:status": { "f:conditions": {} } }));
        let from = |cluster: &CacheCluster| {
            KubernetesState::new(cluster.clone(), [].into(), [], |_| None).unwrap().replicas_from()
        };
        for spec in [json!({ "f:replicas": {} }), json!({ "f:resources": { "f:limits": { "f:memory": {} } } })] {
            let mut cluster = CacheCluster::new("a", CacheClusterSpec::default());
            let user = owner("agent", None, json!({ "f:metadata": { "f:labels": {} }, "f:spec": spec }));
            cluster.metadata.managed_fields = Some(vec![user, status.clone()]);
            let kept = of_cluster(cluster.clone());
            assert_eq!(from(&kept), from(&cluster));
            let owners = serde_json::to_string(&kept.metadata.managed_fields).unwrap();
            assert!(!owners.contains("f:status") && !owners.contains("f:memory"), "{owners}");
            assert!(owners.contains("f:labels"), "{owners}");
        }
    }
}
