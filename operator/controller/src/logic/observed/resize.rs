//! The observed state for in-place pod resizes: template revisions and the kubelet's progress (rule O12).

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Pod, PodCondition, PodTemplateSpec, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::logic::{
    drift,
    names::{CONTAINER, RESIZING_ANNOTATION},
    quantity,
};

/// Limits and requests of the cache node's container, by the name of the resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ContainerResources {
    limits: BTreeMap<String, String>,
    requests: BTreeMap<String, String>,
}

impl ContainerResources {
    /// Fills in missing requests from the limits, as the API server does when it creates a pod.
    pub fn of(resources: Option<&ResourceRequirements>) -> Self {
        let texts = |all: Option<&BTreeMap<String, Quantity>>| -> BTreeMap<String, String> {
            all.into_iter().flatten().map(|(name, amount)| (name.clone(), amount.0.clone())).collect()
        };
        let limits = texts(resources.and_then(|given| given.limits.as_ref()));
        let mut requests = limits.clone();
        requests.extend(texts(resources.and_then(|given| given.requests.as_ref())));
        Self { limits, requests }
    }

    /// Reads the resources in a pod's spec.
    pub fn of_pod(pod: &Pod) -> Option<Self> {
        let container = pod.spec.as_ref()?.containers.iter().find(|container| container.name == CONTAINER)?;
        Some(Self::of(container.resources.as_ref()))
    }

    #[must_use]
    pub fn without_memory(mut self) -> Self {
        self.limits.remove("memory");
        self.requests.remove("memory");
        self
    }

    /// Returns the memory limit in bytes.
    pub fn memory_limit(&self) -> Option<u64> {
        quantity::bytes(&Quantity(self.limits.get("memory")?.clone()))
    }

    /// Whether every limit and request of `wanted` has the same value here. A `LimitRange` may have added more to a
    /// pod.
    pub fn include(&self, wanted: &Self) -> bool {
        let value = |amount: &String| quantity::thousandths(&json!(amount));
        let include = |own: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>| {
            wanted.iter().all(|(name, amount)| own.get(name).and_then(value) == value(amount))
        };
        include(&self.limits, &wanted.limits) && include(&self.requests, &wanted.requests)
    }
}

/// One revision of the pod template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    pub resources: ContainerResources,
    /// Hash of everything else in the template.
    rest: String,
}

impl Revision {
    /// Reads the `data` of a `ControllerRevision`.
    pub fn of(data: &Value) -> Option<Self> {
        let mut template = data.pointer("/spec/template")?.clone();
        let typed = PodTemplateSpec::deserialize(&template).ok()?.spec?;
        let position = typed.containers.iter().position(|container| container.name == CONTAINER)?;
        template["spec"]["containers"][position]["resources"].take();
        let resources = ContainerResources::of(typed.containers[position].resources.as_ref());
        Some(Self { resources, rest: drift::hash(&template) })
    }

    /// Whether the revisions differ only in resource amounts. Adding a limit or request does not qualify, because
    /// Kubernetes could not remove it in place again.
    pub fn can_be_resized_to(&self, other: &Self) -> bool {
        self.rest == other.rest
            && self.resources.limits.keys().eq(other.resources.limits.keys())
            && self.resources.requests.keys().eq(other.resources.requests.keys())
    }
}

/// An in-place resize that the operator has requested and not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resize {
    /// Name of the target revision.
    pub revision: String,
    /// Unix time in seconds.
    pub started_at: i64,
    /// The resources in the pod's spec. Unchanged if the API server rejected the resize.
    pub accepted: ContainerResources,
    /// The resources that the kubelet enforces.
    pub actual: ContainerResources,
    /// The kubelet's message, if the pod can never have this size on its Kubernetes node.
    pub infeasible: Option<String>,
}

impl Resize {
    /// Returns `None` if the pod has no [`RESIZING_ANNOTATION`].
    pub fn of(pod: &Pod) -> Option<Self> {
        let (revision, started_at) = pod.metadata.annotations.as_ref()?.get(RESIZING_ANNOTATION)?.split_once('/')?;
        let status = pod.status.as_ref()?;
        let running = status.container_statuses.iter().flatten().find(|container| container.name == CONTAINER);
        let is_infeasible = |condition: &&PodCondition| {
            let is_current = condition.observed_generation.is_none_or(|seen| Some(seen) >= pod.metadata.generation);
            condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible") && is_current
        };
        let infeasible = status.conditions.iter().flatten().find(is_infeasible);
        Some(Self {
            revision: revision.to_owned(),
            started_at: started_at.parse().ok()?,
            accepted: ContainerResources::of_pod(pod)?,
            actual: ContainerResources::of(running.and_then(|container| container.resources.as_ref())),
            infeasible: infeasible.map(|condition| condition.message.clone().unwrap_or_default()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::kept_fields;

    fn revision(image: &str, resources: &Value) -> Revision {
        let containers = json!([{ "name": "sidecar" }, { "name": "node", "image": image, "resources": resources }]);
        Revision::of(&json!({ "spec": { "template": { "$patch": "replace", "spec": { "containers": containers } } } }))
            .unwrap()
    }

    #[test]
    fn only_other_amounts_of_the_same_resources_can_be_applied_in_place() {
        let before = revision("a", &json!({ "limits": { "memory": "1Gi" } }));
        for (image, resources, expected) in [
            ("a", json!({ "limits": { "memory": "2Gi" }, "requests": { "memory": "1Gi" } }), true),
            ("b", json!({ "limits": { "memory": "2Gi" } }), false),
            ("a", json!({ "limits": { "memory": "1Gi", "cpu": "1" } }), false),
        ] {
            assert_eq!(before.can_be_resized_to(&revision(image, &resources)), expected, "{image} {resources}");
        }
    }

    #[test]
    fn a_resize_is_read_from_a_pod_as_the_watch_keeps_it() {
        let memory = |limit: &str| json!({ "limits": { "memory": limit } });
        let wanted = revision("a", &memory("2048Mi")).resources;
        for (observed_generation, infeasible) in [(2, Some("too large")), (1, None)] {
            let pod = json!({
                "metadata": { "generation": 2, "annotations": { RESIZING_ANNOTATION: "a-2/100" } },
                "spec": { "containers": [{ "name": "node", "resources": memory("2Gi") }] },
                "status": {
                    "conditions": [{
                        "type": "PodResizePending", "status": "True", "reason": "Infeasible", "message": "too large",
                        "observedGeneration": observed_generation,
                    }],
                    "containerStatuses": [{
                        "name": "node", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                        "resources": memory("1Gi"),
                    }],
                },
            });
            let resize = Resize::of(&kept_fields::of_pod(serde_json::from_value(pod).unwrap())).unwrap();
            assert!(resize.revision == "a-2" && resize.started_at == 100, "{resize:?}");
            assert!(resize.accepted.include(&wanted), "{resize:?}");
            assert_eq!(resize.actual, revision("a", &memory("1Gi")).resources);
            assert_eq!(resize.infeasible.as_deref(), infeasible);
        }
    }
}
