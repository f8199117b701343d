//! `status.internal`: what the operator has to remember between reconciles. Any release may change these types, but has
//! to cope with what the release before it wrote.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::sizing::SizingState;

/// The operator's bookkeeping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct InternalStatus {
    /// The size that the operator wrote to `spec.replicas` because the manifest omits that field, so that the default
    /// of 3 does not misstate the size. Absent once a user or autoscaler sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corrected_replicas: Option<i32>,
    /// Image with which all nodes were last ready. The cache rolls back to it if `spec.image` is removed and no node
    /// runs with the current image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready_image: Option<String>,
    /// Capacity in bytes, not counting replicas, when the cache was last ready. A change that keeps at least this
    /// capacity is never blocked for lack of memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready_capacity: Option<i64>,
    /// When the cache lost its keys because all nodes were down. Removed after an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_empty_at: Option<Time>,
    /// The operator that manages this cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operator: Option<OperatorFacts>,
    /// The node that is being drained. Absent when there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainStatus>,
    /// The pod that a rolling restart is replacing. The rolling restart continues when this pod is ready again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarting_pod: Option<String>,
    /// When a scale-down was last cancelled. The next one starts 30 seconds later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale_down_cancelled_at: Option<Time>,
    /// Whether a cancelled scale-down has left a member cordoned or leaving. The next reconcile then takes it back.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cancels_removal: bool,
    /// Whether the cache has a generated password if `spec.auth` is unset. Older caches have none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_default_password: bool,
    /// The autoscaler's state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sizing: Option<SizingState>,
}

/// How the operator was installed. `kubectl mizuya plan` needs it to plan as the operator does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct OperatorFacts {
    /// Namespace that the operator runs in.
    pub namespace: String,
    /// The operator's default node image.
    pub node_image: String,
    /// Whether the operator may read Kubernetes nodes, to learn their zones and sizes.
    pub reads_nodes: bool,
    /// Whether the operator refuses Services of the types `NodePort` and `LoadBalancer`.
    #[serde(default)]
    pub forbids_external_services: bool,
    /// Whether the operator's NetworkPolicies allow egress only to the cache's nodes and to DNS.
    #[serde(default)]
    pub forbids_egress: bool,
    /// Whether the operator refuses `podTemplate.spec`, and images from other repositories than that of `nodeImage`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forbids_custom_pods: bool,
    /// Minor version of Kubernetes when the operator started, such as 34.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes_minor: Option<i32>,
}

impl OperatorFacts {
    /// Whether Kubernetes is known to be older than this minor version. An unknown version counts as the newest.
    pub fn kubernetes_is_before(&self, minor: i32) -> bool {
        self.kubernetes_minor.is_some_and(|running| running < minor)
    }
}

/// A node that is being drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DrainStatus {
    /// Name of the pod.
    pub pod: String,
    /// `depart`: the pod will be removed. `restart`: it will be replaced.
    pub intent: String,
    /// When the drain started.
    pub since: Time,
    /// Number of partitions to move when the drain started.
    pub partitions: i32,
    /// The fewest partitions that were left so far.
    pub partitions_left: i32,
    /// When `partitionsLeft` last fell.
    pub progressed_at: Time,
}
