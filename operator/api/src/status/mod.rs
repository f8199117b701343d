//! The status of a CacheCluster: what the operator reports to users and autoscalers.

mod internal;
mod sizing;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use internal::{DrainStatus, InternalStatus, OperatorFacts};
pub use sizing::{SizingReason, SizingState, SizingStatus};

/// Observed state of the cache at the last reconcile.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheClusterStatus {
    /// `metadata.generation` that this status describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Number of pods that exist. Autoscalers read it.
    pub replicas: i32,
    /// Source of `spec.replicas`: the manifest (`spec`), the scale subresource (`scale`), or nobody (`default`),
    /// in which case the cache keeps its size.
    pub replicas_from: ReplicasFrom,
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
    /// Image that the nodes should run. During a rolling restart, some still run the previous one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The operator's default image, if the nodes run another one and `spec.image` is unset. To update the nodes, set
    /// `spec.image` to it, or set `spec.update.automatic`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub available_image: Option<String>,
    /// Size of the smallest volume, such as `12Gi`. Absent without `spec.storage`, and until a claim is bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<String>,
    /// Time of the last periodic snapshot on the node whose snapshot is oldest. Absent without `spec.storage`, and
    /// until every node has written one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_snapshot_at: Option<Time>,
    /// Address for clients inside the Kubernetes cluster, such as `quickstart.default.svc:3320`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The Secret with everything that a client needs to connect, as the Service Binding specification defines it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<Binding>,
    /// URL of each of `spec.origins` by name, such as `http://web-http.default.svc:8090`. These URLs also work while
    /// the cache has no quorum.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub origins: BTreeMap<String, String>,
    /// Ports that firewalls must allow.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<FirewallPort>,
    /// ID of the running cluster. A new ID means that the cache restarted without its data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Effective quorums.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<QuorumStatus>,
    /// Keys, memory and hit ratio. Updated after a change of 5 %, at most once a minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub statistics: Option<Statistics>,
    /// Recommended number of nodes. Only in mode `ha`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sizing: Option<SizingStatus>,
    /// Effective limits on database connections. Absent without `spec.postgres.loads`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loads: Option<LoadsStatus>,
    /// Prefixes of rules in `spec.rules` that have matched no key on any node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unmatched_rules: Vec<String>,
    /// What the operator is doing or waiting for, such as `drain of quickstart-2: 61 of 170 partitions left`. Absent
    /// when there is nothing to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// While `spec.paused` is set: a preview of the changes that unpausing will apply. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plan: Vec<PlannedChange>,
    /// Expiry and rotation of the certificates for mutual TLS between the nodes and the operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificates: Option<CertificateStatus>,
    /// The progress of the copies that are being built, such as `1.5Gi moved, 6Gi left, about 40 s`. Absent when no
    /// data moves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<String>,
    /// Problems that the nodes or the operator have found, each with its fix. The worst comes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<ProblemStatus>,
    /// Number of connections rejected on the peer port because the caller had no certificate of this cache, since the
    /// nodes started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejected_callers: Option<i64>,
    /// `Available`: every key is served. `Ready`: the cache matches its spec. `Reconciling`: the operator is working on
    /// that. `Stalled`: a user has to fix something first. `kubectl describe` shows these and others with reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    // A map keyed by type, so that several field managers can each apply their own condition.
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The operator's bookkeeping between reconciles. Not covered by the compatibility promise: any release may change
    /// it, so don't read it in scripts or health checks.
    pub internal: InternalStatus,
}

/// The source of `spec.replicas` (rule O4, number of nodes).
///
/// It is stored in the status because `managedFields` is not enough: if the field had no owner before, the API server
/// records none for a value written through `/scale`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReplicasFrom {
    /// No owner: the value is the schema's default, or the size that the operator wrote in its place. An existing
    /// cluster keeps its size.
    #[default]
    Default,
    /// A user or a tool that owns the field.
    Spec,
    /// An autoscaler or `kubectl scale`.
    Scale,
}

/// One effect of a change of the spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedChange {
    /// `Blocked`: not applied. `Start`, `Stop`: pods start, or all stop. `Live`: applied without a restart. `Resize`:
    /// pods are resized in place. `Roll`: a rolling restart. `Move`: entries move between nodes. `Misses`: the hit
    /// ratio changes.
    pub kind: ChangeKind,
    /// The effect in one sentence.
    pub message: String,
}

/// The kinds of effects that a change can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ChangeKind {
    /// The change, or a part of it, will not be applied.
    Blocked,
    /// The owner of the tables has to run SQL in the database.
    Database,
    /// Pods start.
    Start,
    /// All pods stop.
    Stop,
    /// Running nodes or other objects are updated, without a restart.
    Live,
    /// Pods get new resources in place.
    Resize,
    /// Pods are replaced one by one.
    Roll,
    /// Entries move between nodes.
    Move,
    /// The hit ratio changes.
    Misses,
}

/// The certificates for mutual TLS inside the cache. They are renewed 30 days before they expire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CertificateStatus {
    /// When the nodes' certificate expires.
    pub expires_at: Time,
    /// When the CA expires. It is rotated one year earlier.
    pub ca_expires_at: Time,
    /// To rotate the certificates now, set the annotation `cache.mizuya.dev/rotatedAt` to any new value. That value
    /// appears here when the rotation is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_at: Option<String>,
}

/// A reference to the connection Secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Binding {
    /// Name of the Secret, which has `host`, `port` and `uri`, and where they apply `username`, `password` and
    /// `ca.crt`.
    pub name: String,
}

/// A port that firewalls must allow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FirewallPort {
    /// Port number.
    pub port: i32,
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The traffic that uses the port.
    pub purpose: String,
}

/// Effective quorums, computed from `replication` and the number of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct QuorumStatus {
    /// Number of voters that must be reachable to serve requests. At most five nodes are voters.
    pub members: i32,
    /// Copies of each key: `replication.factor`, or the number of nodes if that is lower.
    pub copies: i32,
    /// Consistency guarantee. `linearizable`: every command takes effect atomically between request and reply.
    /// `read-after-write`: a read sees every acknowledged write. `bounded-staleness`: read-after-write, but hot keys
    /// may be stale by `hotKeys.nearCacheTtl`. `best-effort`: read-after-write, but both sides of a network split keep
    /// serving. With `placement.perNode` it is `best-effort`, and nodes don't see each other's writes. `none`: stopped.
    pub consistency: String,
}

/// Effective connection limits for `spec.postgres.loads`. The invalidation pod opens two more connections, as its own
/// database user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LoadsStatus {
    /// Limit for all nodes together: `spec.postgres.loads.maxConnections`, or the number of nodes if that is higher.
    pub max_connections: i32,
    /// Limit for each node while all nodes run.
    pub connections_per_node: i32,
}

/// Statistics of the whole cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Statistics {
    /// Number of keys, not counting replicas.
    pub keys: i64,
    /// Memory used by all entries, including replicas, in bytes.
    pub bytes: i64,
    /// Memory available for entries, including replicas, in bytes.
    pub max_bytes: i64,
    /// `bytes` and `maxBytes` in readable units, such as `12Mi of 480Mi`.
    pub memory: String,
    /// Hit ratio of the last five minutes, in percent. Absent if there were no reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hit_percent: Option<i32>,
    /// Number of entries evicted since the nodes started.
    pub evictions: i64,
    /// Results of comparing cached values with the database or origin since the nodes started. Absent until
    /// `compareOneIn` has caused a comparison.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<Accuracy>,
    /// What each rule with `compress` saves. A rule without entries is left out.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub compression: Vec<CompressionRatio>,
    /// When these statistics were collected.
    pub at: Time,
}

/// What compression saves under one prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CompressionRatio {
    /// The rule's prefix.
    pub prefix: String,
    /// How many times more memory the rule's entries would take without compression, such as `2.6`.
    pub ratio: String,
}

/// Comparisons of cached values with their source since the nodes started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Accuracy {
    /// Number of cached values that were compared.
    pub compared: i64,
    /// Number of compared values that differed from their source.
    pub differing: i64,
    /// Lower bound, at 95 % confidence, on the percentage of reads that match the source, such as `99.998`.
    pub at_least_percent: String,
}

/// A problem that a node or the operator has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProblemStatus {
    /// Machine-readable reason, such as `EnvironmentMismatch`.
    pub code: String,
    /// `Critical`: answers are stale or fail. `Error`: a fault that has to be repaired. `Warning`: a risk, or harm that
    /// has passed.
    #[serde(default)]
    pub severity: ProblemSeverity,
    /// Node, address or object that has the problem.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub subject: String,
    /// What is wrong and how to fix it.
    pub message: String,
}

/// How bad a problem is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub enum ProblemSeverity {
    /// Answers are stale or fail.
    Critical,
    /// A fault that has to be repaired.
    #[default]
    Error,
    /// A risk, or harm that has passed.
    Warning,
}
