//! The status of a CacheCluster: what the operator reports to users and autoscalers.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Observed state of the cache at the last reconcile.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheClusterStatus {
    /// `metadata.generation` that this status describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Number of pods that exist. Autoscalers read it.
    pub replicas: i32,
    /// Source of `spec.replicas`: the manifest (`spec`), the scale subresource (`scale`), or nobody (`default`).
    pub replicas_from: ReplicasFrom,
    /// The size that the operator wrote to `spec.replicas` because the manifest omits that field, so that the default
    /// of 3 does not misstate the size. Absent once a user or autoscaler sets it.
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
    /// Image that the nodes should run. During a rolling restart, some still run the previous one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Image with which all nodes were last ready. The cache rolls back to it if `spec.image` is removed and no node
    /// runs with the current image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready_image: Option<String>,
    /// Capacity in bytes, not counting replicas, when the cache was last ready. A change that keeps at least this
    /// capacity is never blocked for lack of memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ready_capacity: Option<i64>,
    /// Requested size of each volume, such as `12Gi`. Absent without `spec.storage`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<String>,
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
    /// When the cache lost its keys because all nodes were down. Removed after an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_empty_at: Option<Time>,
    /// Effective quorums.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quorum: Option<QuorumStatus>,
    /// Keys, memory and hit ratio. Updated after a change of 5 %, at most once a minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub statistics: Option<Statistics>,
    /// Recommended number of nodes, and the autoscaler's state. Only in mode `ha`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sizing: Option<SizingStatus>,
    /// Effective limits on database connections. Absent without `spec.postgres.loads`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loads: Option<LoadsStatus>,
    /// Prefixes of rules in `spec.rules` and `spec.maps` that have matched no key on any node.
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
    /// The operator that manages this cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operator: Option<OperatorStatus>,
    /// The node that is being drained. Absent when there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainStatus>,
    /// The progress of the copies that are being built, such as `1.5Gi moved, 6Gi left, about 40 s`. Absent when no
    /// data moves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<String>,
    /// The pod that a rolling restart is replacing. The rolling restart continues when this pod is ready again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarting_pod: Option<String>,
    /// When a scale-down was last cancelled. The next one starts `scaleDown.stabilization` later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale_down_cancelled_at: Option<Time>,
    /// Problems that nodes report, each with its fix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<ProblemStatus>,
    /// Number of connections rejected on the peer port because the caller had no certificate of this cache, since the
    /// nodes started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejected_callers: Option<i64>,
    /// `Available`: every key is served. `Ready`: the cache matches its spec. `Reconciling`: the operator is working on
    /// that. `Stalled`: a user has to fix something first. `kubectl describe` shows these and others with reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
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

/// The recommended size, and the autoscaler's entire state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SizingStatus {
    /// Recommended number of nodes. With `spec.autoscaling` the cache follows it; otherwise it is only advice.
    pub recommended_replicas: i32,
    /// Machine-readable reason for the recommendation, such as `RightSized` or `TooManyMisses`. `message` explains it.
    pub reason: SizingReason,
    /// Human-readable explanation of the recommendation.
    pub message: String,
    /// The size that would reach an 80 % hit ratio, and the size above which more nodes would not help.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub advice: String,
    /// When `message` was last updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Time>,
    /// Number of nodes when the recommendation was made.
    pub observed_replicas: i32,
    /// Number of nodes that the cache needs when it is full. It runs fewer while the memory would stay unused.
    pub needed_replicas: i32,
    /// Start of the period in which fewer nodes would have met the miss target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oversized_since: Option<Time>,
    /// Smallest number of nodes that would have met the miss target ever since `oversizedSince`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sufficient_replicas: Option<i32>,
    /// Start of the period in which the entries would have fit comfortably with one node fewer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub underused_since: Option<Time>,
    /// Time of the last scale-down. While the cache refills after it, the threshold for growing is higher.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shrunk_at: Option<Time>,
    /// Smallest capacity in bytes, not counting replicas, that `scaleDown.extraMisses` allows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acceptable_capacity: Option<i64>,
}

/// Why a size is recommended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SizingReason {
    /// There are too few reads for an estimate.
    #[default]
    TooFewReads,
    /// More nodes would hardly help, and fewer would cost too many misses.
    RightSized,
    /// More nodes would help once the current nodes are full.
    WarmingUp,
    /// Some nodes are full and others are not, so more nodes would not help.
    Uneven,
    /// More nodes would avoid many misses.
    TooManyMisses,
    /// Entries with `evictLast` need more nodes, or memory is filling up again after unused nodes were removed.
    MemoryFilling,
    /// The nodes use more than 70 % of the CPU in `resources`.
    CpuBusy,
    /// More nodes than `maxReplicas` would help.
    AtMaximum,
    /// Fewer nodes would suffice, but `shrinkAfter` has not elapsed yet.
    ShrinkPending,
    /// Fewer nodes have sufficed for `shrinkAfter`.
    Oversized,
    /// The entries would fit comfortably with one node fewer.
    Underused,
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

/// How the operator was installed. `kubectl mizuya plan` needs it to plan as the operator does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OperatorStatus {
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
    /// serving. With `placement.perNode` it is `best-effort`, and nodes don't see each other's writes.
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
    /// When these statistics were collected.
    pub at: Time,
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
}

/// A problem that a node reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProblemStatus {
    /// Machine-readable reason, such as `EnvironmentMismatch`.
    pub code: String,
    /// Node or address that has the problem.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub subject: String,
    /// What is wrong and how to fix it.
    pub message: String,
}
