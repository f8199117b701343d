//! The pods: their template, resources, placement and updates.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Affinity, Toleration, TopologySpreadConstraint},
    apimachinery::pkg::api::resource::Quantity,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::field_schemas;

/// Additions to the operator's pod template.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodTemplate {
    /// Additional labels and annotations. They also apply to the invalidation pod.
    #[serde(default, skip_serializing_if = "PodMetadata::is_empty")]
    pub metadata: PodMetadata,
    /// A partial pod spec, limited to `containers`, `dnsConfig`, `dnsPolicy`, `hostAliases`, `initContainers`,
    /// `runtimeClassName`, `schedulerName`, `securityContext`, `shareProcessNamespace` and `volumes`. The cache's own
    /// container is named `node` and accepts `env`, `securityContext` and `volumeMounts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::any_object")]
    pub spec: Option<Value>,
}

/// Labels and annotations of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodMetadata {
    /// Additional pod labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Additional pod annotations, such as those of a service mesh.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl PodMetadata {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The update policy for the nodes' image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Update {
    /// Rolls the nodes to the operator's default image whenever the operator is upgraded. Ignored if `image` is set.
    pub automatic: bool,
}

/// CPU and memory of each node, as in a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Resources {
    /// Resource limits, as in a container. The memory limit, at least 64Mi, determines how much a node can cache.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "field_schemas::quantities")]
    pub limits: BTreeMap<String, Quantity>,
    /// Resource requests, as in a container.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "field_schemas::quantities")]
    pub requests: BTreeMap<String, Quantity>,
}

/// Whether copies of a key are kept in different zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Zones {
    /// Copies are spread over zones if the zones are known.
    #[default]
    Auto,
    /// Zones are ignored.
    Disabled,
}

/// Scheduling of the pods, and zone-aware placement of copies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Placement {
    /// Runs an independent cache on each Kubernetes node, as a DaemonSet. The Service routes each client to the pod on
    /// its own Kubernetes node. Only in mode `single`, and without `storage` or `replication`. Can only change while
    /// the cache is stopped.
    pub per_node: bool,
    /// Labels that a Kubernetes node must have, as in a pod.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Additional tolerations, as in a pod. Pods always tolerate an unreachable or not-ready Kubernetes node for 30 s.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// Affinity rules, as in a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Spread constraints, as in a pod. They replace the default, which spreads the pods over zones and hosts if
    /// possible. No constraint counts a pod that is added for a rolling restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub topology_spread_constraints: Vec<TopologySpreadConstraint>,
    /// `auto`: copies of a key are kept in different zones if there are enough zones. `disabled`: zones are
    /// ignored. The zone is the label `topology.kubernetes.io/zone` of the Kubernetes node.
    pub zones: Zones,
    /// Name of a pod label that holds the pod's zone. Only needed with a namespace-scoped operator, which cannot read
    /// Kubernetes nodes. Recent Kubernetes versions set `topology.kubernetes.io/zone` on pods; otherwise set a label in
    /// `podTemplate`. A pod without the label starts 30 s later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_label: Option<String>,
    /// Priority class, as in a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority_class_name: Option<String>,
    /// Applies `resources` that fit no existing Kubernetes node, instead of reporting `Stalled`. Set it if a cluster
    /// autoscaler adds larger Kubernetes nodes on demand; the rolling restart then waits until its first pod runs. A
    /// namespace-scoped operator needs it to move a pod that has outgrown its Kubernetes node.
    pub skip_node_size_check: bool,
}
