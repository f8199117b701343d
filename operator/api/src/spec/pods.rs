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

/// What to add to the pods.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodTemplate {
    /// Labels and annotations. The pod of `invalidation` gets them too.
    #[serde(default, skip_serializing_if = "PodMetadata::is_empty")]
    pub metadata: PodMetadata,
    /// As the `spec` of a pod, with these fields: `containers`, `dnsConfig`, `dnsPolicy`, `hostAliases`, `imagePullSecrets`,
    /// `initContainers`, `runtimeClassName`, `schedulerName`, `securityContext` and `volumes`. The container `node` is the cache: it can get
    /// `env`, `securityContext` and `volumeMounts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::any_object")]
    pub spec: Option<Value>,
}

/// Labels and annotations of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodMetadata {
    /// Labels, such as one that a policy demands.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Annotations, such as those of a service mesh.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl PodMetadata {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// How nodes are updated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Update {
    /// Update the nodes whenever the operator is updated. It has no effect if `image` is set.
    pub automatic: bool,
}

/// CPU and memory of each node, as in a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Resources {
    /// What a node may use at most. The memory limit determines how much it can cache.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "field_schemas::quantities")]
    pub limits: BTreeMap<String, Quantity>,
    /// What Kubernetes reserves for a node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "field_schemas::quantities")]
    pub requests: BTreeMap<String, Quantity>,
}

/// Whether copies of a key are kept in different zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Zones {
    /// If the zones are known.
    #[default]
    Auto,
    /// Zones are ignored.
    Off,
}

/// Which Kubernetes nodes the pods may run on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Placement {
    /// Runs an independent cache on each Kubernetes node, as a DaemonSet. The Service leads each client to the cache on
    /// its own Kubernetes node. Only in mode `single`, and without `storage` or `replication`. Can only change while the
    /// cache is stopped.
    pub per_node: bool,
    /// Labels that a Kubernetes node must have, as in a pod.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Additional tolerations, as in a pod. Pods always tolerate the taints of a lost Kubernetes node for 30 s.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tolerations: Vec<Toleration>,
    /// Affinity rules, as in a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Spread constraints, as in a pod. By default the pods are spread over zones and hosts if possible.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub topology_spread_constraints: Vec<TopologySpreadConstraint>,
    /// `auto`: copies of a key are kept in different zones if there are enough zones. `off`: zones are ignored. The
    /// zone is the label `topology.kubernetes.io/zone` of the Kubernetes node.
    pub zones: Zones,
    /// Label of the pods that has their zone. It is only needed if the operator is installed for one namespace, because
    /// it cannot read Kubernetes nodes then. Newer versions of Kubernetes set `topology.kubernetes.io/zone` on pods. Otherwise set a
    /// label yourself, for all pods in `podTemplate`. A pod without it starts 30 s later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_label: Option<String>,
    /// Priority class, as in a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority_class_name: Option<String>,
    /// Try `resources` that exceed every present Kubernetes node, instead of reporting `Stalled`. Set it if a node
    /// autoscaler adds larger nodes on demand. The roll then waits at its first pod until that pod runs. An
    /// operator for one namespace needs it to move a pod that has outgrown its Kubernetes node.
    pub skip_node_size_check: bool,
}
