//! The status of a CacheCluster: what the operator reports to users and autoscalers.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// State of the cluster when the operator last looked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheClusterStatus {
    /// `metadata.generation` that this status describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Number of pods that exist. Autoscalers read it.
    pub replicas: i32,
    /// Who set `spec.replicas`: a user in the `spec`, an autoscaler through `scale`, or nobody (`default`).
    pub replicas_from: ReplicasFrom,
    /// The size that the operator wrote to `spec.replicas` because nobody had set it. Absent once somebody does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub corrected_replicas: Option<i32>,
    /// Label selector of the pods. Autoscalers read it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub selector: String,
    /// Ready nodes and desired nodes, such as `3/3`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ready: String,
    /// Number of pods that are ready.
    pub ready_replicas: i32,
    /// Number of pods that have the newest template.
    pub updated_replicas: i32,
    /// Image of the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Image with which all nodes were last ready. They return to it if `spec.image` is removed and no node runs with that image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready_image: Option<String>,
    /// Bytes of entries, without their copies, that the cache could hold when it was last ready. A change that leaves
    /// at least this capacity is never blocked for lack of memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready_capacity: Option<i64>,
    /// Address for clients inside the Kubernetes cluster, such as `quickstart.default.svc:3320`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Ports that firewalls must allow.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<FirewallPort>,
    /// ID of the running cache. A new ID means that the cache started again without its data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Effective quorums.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<QuorumStatus>,
    /// Keys, memory and hit ratio. Updated after a change of 5 %, at most once a minute.
    #[serde(rename = "figures", skip_serializing_if = "Option::is_none")]
    pub statistics: Option<Statistics>,
    /// What the operator is doing or waiting for, such as `drain of quickstart-2: 61 of 170 partitions left`. Absent
    /// when there is nothing to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// The node that is being drained. Absent when there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainStatus>,
    /// The pod that a roll has taken away. The roll goes on when this pod is ready again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarting_pod: Option<String>,
    /// When a scale-down was last cancelled. The next one starts `scaleDown.stabilization` later.
    #[serde(rename = "turnedBackAt", skip_serializing_if = "Option::is_none")]
    pub removal_cancelled_at: Option<Time>,
    /// Problems that nodes report, each with how to fix it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<ProblemStatus>,
    /// Connections that nodes refused on their peer port, because the caller had no certificate of this cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejected_callers: Option<i64>,
    /// `Available`, `Ready`, `Reconciling`, `Stalled` and others. `kubectl describe` shows them with reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// Who set `spec.replicas` (rule O4, number of nodes).
///
/// It is in the status because `managedFields` alone cannot tell: if nobody owned the field before, the API server
/// records no owner for a value that comes through `/scale`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReplicasFrom {
    /// Nobody: it is the schema's default, or the size that the operator wrote in its place. An existing cluster
    /// keeps its size.
    #[default]
    Default,
    /// A user or a tool that owns the field.
    Spec,
    /// An autoscaler or `kubectl scale`.
    Scale,
}

/// A port that firewalls must allow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FirewallPort {
    /// Port number.
    pub port: i32,
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// Who connects to it.
    pub purpose: String,
}

/// Effective quorums, computed from `replication` and the number of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct QuorumStatus {
    /// Nodes that must reach each other for reads and writes.
    pub members: i32,
    /// Copies of each key: `replication.factor`, or the number of nodes if that is lower.
    pub copies: i32,
    /// What reads and writes guarantee: `eventual`, `majority` or `strong`.
    pub posture: String,
}

/// Statistics of the whole cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Statistics {
    /// Number of keys. Copies do not count.
    pub keys: i64,
    /// Memory of all entries and their copies, in bytes.
    pub bytes: i64,
    /// Memory that entries and copies may use, in bytes.
    pub max_bytes: i64,
    /// Both in readable units, such as `12Mi of 480Mi`.
    pub memory: String,
    /// Percentage of reads that found their key since the nodes started. Absent before the first read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hit_percent: Option<i32>,
    /// Entries that were evicted since the nodes started.
    pub evictions: i64,
    /// How many cached values match the database or HTTP service. Absent without `compareOneIn`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<Accuracy>,
    /// Time of these statistics.
    pub at: Time,
}

/// Comparisons of cached values with their source since the nodes started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Accuracy {
    /// Cached values that were compared.
    pub compared: i64,
    /// Those of them that differed.
    pub differing: i64,
    /// At least this percentage of the values that clients read match, with a confidence of 95 %. Such as `99.998`.
    pub at_least_percent: String,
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
    /// Partitions that had to move when the drain started.
    pub partitions: i32,
}

/// A problem that a node reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProblemStatus {
    /// Stable identifier, such as `EnvironmentMismatch`.
    pub code: String,
    /// Node or address that has the problem.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub subject: String,
    /// What is wrong and how to fix it.
    pub message: String,
}
