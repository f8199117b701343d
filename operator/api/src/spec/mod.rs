//! The spec of a CacheCluster. The types of its fields are in one file per topic.

mod access;
mod cluster;
mod loads;
mod logging;
mod memory;
mod network;
mod olric;
mod origins;
mod pods;
mod postgres;
mod rules;
mod scaling;
mod storage;

use k8s_openapi::api::core::v1::LocalObjectReference;
use kube::CustomResource;
use mizuya_settings::quorum::{MemberQuorum, Quorums};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DEFAULT_REPLICAS, duration::Duration, status::CacheClusterStatus};

pub use access::{Auth, ClientLimits, Tls, TlsMode};
pub use cluster::{Environment, HotKeys, Isolation, Mode, ReadFrom, Replication};
pub use loads::{LoadedRows, Loads};
pub use logging::{LogLevel, Logging};
pub use memory::{Eviction, Memory};
pub use network::{
    Egress, ExternalTrafficPolicy, IpFamilyPolicy, Network, Ports, Service, ServiceType, TrafficDistribution,
};
pub use olric::{NamedMap, Olric};
pub use origins::{Origin, RequestBodies};
pub use pods::{Placement, PodMetadata, PodTemplate, Resources, Update, Zones};
pub use postgres::{InvalidatedTable, Invalidation, Postgres};
pub use rules::{Drill, KeyRule, RuleEviction};
pub use scaling::{Autoscaling, Changes, Sizing};
pub use storage::{Restore, Retention, RetentionPolicy, Storage};

/// A partitioned, replicated in-memory cache for Redis clients. `spec: {}` is valid: three nodes with two copies of
/// each key.
#[derive(CustomResource, Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "cache.mizuya.dev",
    version = "v1alpha1",
    kind = "CacheCluster",
    plural = "cacheclusters",
    shortname = "cc",
    category = "all",
    namespaced,
    doc = "A partitioned, replicated in-memory cache for Redis clients.",
    status = "CacheClusterStatus",
    derive = "Default",
    derive = "PartialEq",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(
        name = "Nodes",
        type_ = "string",
        json_path = ".status.ready",
        description = "Ready nodes and desired nodes"
    ),
    printcolumn(
        name = "Keys",
        type_ = "integer",
        json_path = ".status.statistics.keys",
        description = "Number of keys, not counting replicas"
    ),
    printcolumn(
        name = "Memory",
        type_ = "string",
        json_path = ".status.statistics.memory",
        description = "Used and available memory for entries, including replicas"
    ),
    printcolumn(
        name = "Hit%",
        type_ = "integer",
        json_path = ".status.statistics.hitPercent",
        description = "Hit ratio of the last five minutes, in percent"
    ),
    printcolumn(
        name = "Available",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Available\")].status",
        description = "Whether every key is served"
    ),
    printcolumn(
        name = "Status",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].reason",
        description = "Reason of the condition Ready"
    ),
    printcolumn(
        name = "Problem",
        type_ = "string",
        json_path = ".status.problems[0].code",
        description = "The worst of status.problems"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Progress",
        type_ = "string",
        json_path = ".status.progress",
        description = "Current activity of the operator, or the reason why it waits",
        priority = 1
    ),
    printcolumn(
        name = "Consistency",
        type_ = "string",
        json_path = ".status.quorum.consistency",
        description = "Consistency guarantee of reads and writes",
        priority = 1
    ),
    printcolumn(
        name = "Snapshot",
        type_ = "date",
        json_path = ".status.lastSnapshotAt",
        description = "Age of the last periodic snapshot on the node whose snapshot is oldest",
        priority = 1
    ),
    printcolumn(
        name = "Image",
        type_ = "string",
        json_path = ".status.image",
        description = "Image of the nodes",
        priority = 1
    )
)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheClusterSpec {
    /// Number of cache nodes (pods), at most 256. A scale-down first moves the data off the removed nodes. If unset, an
    /// existing cache keeps its size, and the operator writes that size here for autoscalers. `0` stops the cache; its
    /// keys survive only with `storage`.
    pub replicas: i32,
    /// Enables the built-in autoscaler, which picks the size at which more memory would avoid few further misses. It
    /// also keeps mean CPU usage below 70 % of the CPU request (or else the limit), if `resources` sets one. With
    /// autoscaling, `replicas` is ignored unless it is `0`. Only in mode `ha`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
    /// The target for `autoscaling` and for the recommendation in `status.sizing`.
    pub sizing: Sizing,
    /// `ha`: a replicated cluster. `single`: one node; omit `replicas` or set it to 1. `disabled`: nothing is stored,
    /// and every read misses. Switching between `single` and `ha` keeps the keys (to `single` it is a scale-down). To
    /// switch to or from `disabled`, the cache must be stopped and have no volumes.
    pub mode: Mode,
    /// Container image of the nodes. If unset, a new cache gets the operator's default image, and an existing cache
    /// keeps its image; see `update`. A change causes a rolling restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Secrets with registry credentials, as in a pod. They also apply to sidecars and to the invalidation pod. A
    /// change causes a rolling restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// Network distance between the nodes, which selects the failure detector's timeouts: `local` (one host), `lan`
    /// (one data center) or `wan` (several). A change causes two rolling restarts.
    pub environment: Environment,
    /// Ports that the nodes listen on. Can only change while the cache is stopped and has no volumes. To give clients
    /// another port, use `service.port`.
    pub ports: Ports,
    /// The Service that clients connect to. A change takes effect without a restart.
    pub service: Service,
    /// Memory for entries, and the eviction policy. A change causes a rolling restart.
    pub memory: Memory,
    /// Replication factor and quorums. A change takes effect without a restart.
    pub replication: Replication,
    /// Near caching of keys that are read far more often than others. A change causes a rolling restart.
    pub hot_keys: HotKeys,
    /// Which commands with keys in several partitions are atomic, as in Redis. `auto`: scripts, `MULTI` with `WATCH`,
    /// and commands such as `RENAME`; a command above 1,024 keys (a script: 10,240), 7 MiB or 100 ms of CPU time runs
    /// without isolation and is reported in `status.problems`. `transactions`: also every other `MULTI`, which is much
    /// slower on hot keys; a command above the limits is rejected. `strict`: also `MGET`, `MSET` and `DEL`, and a
    /// pipeline runs in the order in which it was sent, which is several times slower. A change takes effect without a
    /// restart.
    pub isolation: Isolation,
    /// Passwords and ACLs of the client port. By default, the operator generates a password, which clients find in the
    /// Secret NAME-connection. Naming another Secret causes a rolling restart; other changes take effect within a
    /// minute, without a restart. A cache that an earlier release has created has no password until this is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,
    /// TLS for clients. `{}` issues a certificate. If unset, clients connect in plaintext. Adding or removing it, or
    /// naming another Secret, causes a rolling restart; other changes take effect within a minute, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// The NetworkPolicy of the cache. A change takes effect without a restart.
    pub network: Network,
    /// Per-node limits for clients. A change takes effect within seconds, without a restart.
    pub client_limits: ClientLimits,
    /// Keyspace notifications to publish, in the syntax of Redis' `notify-keyspace-events`: `K` or `E`, plus event
    /// classes. `Egx` publishes deletions and expirations to `__keyevent@0__:del` and `:expired`. Clients can add more
    /// with `CONFIG SET`. A change takes effect without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[Ag$lshzxetdn]*[KE][Ag$lshzxetdnKE]*$"), length(max = 32))]
    pub keyspace_events: Option<String>,
    /// Per-prefix policies for keys: eviction, TTLs and stampede protection. If several rules
    /// match a key, only the rule with the longest prefix applies. A change takes effect within seconds, without a
    /// restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    pub rules: Vec<KeyRule>,
    /// TTL of keys that Redis clients write without one, such as `1h`. If unset, such keys never expire. A change takes
    /// effect without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_ttl: Option<Duration>,
    /// Maximum number of concurrent fills (clients that read the database to refresh a key) in the whole cache, from 1
    /// to 10000. Above it, `GET` returns stale values as long as `serveStale` allows, and `FETCH` (Mizuya's
    /// single-flight `GET`) makes clients wait. A `GET` miss is never delayed. If unset, there is no limit. A change
    /// takes effect without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent_fills: Option<i32>,
    /// Keeps the cache current with a PostgreSQL database. A separate invalidation pod streams committed changes from a
    /// logical replication slot. PostgreSQL needs `wal_level = logical`, a limit in `max_slot_wal_keep_size`, and the
    /// publication that `kubectl mizuya sql` prints. Only in mode `ha`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Postgres>,
    /// HTTP services for which the cache is a caching reverse proxy. Each gets a port on the cache's Service and on the
    /// Service NAME-http, which also works while the cache has no quorum. `tls` applies to these ports, but `auth` does
    /// not. A change takes effect within seconds, without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<Origin>,
    /// Settings for clients of Olric, a Go cache whose protocol the nodes also speak.
    pub olric: Olric,
    /// Number of partitions, the unit of placement and replication: at least `replicas`, at most 16384. Can only change
    /// while the cache is stopped and has no volumes.
    pub partitions: i32,
    /// How long the handover of a stopping node may make no progress, at most `4m`. The node then stops anyway, and
    /// keys without an in-sync copy on another node can be lost. With `storage`, it limits the whole handover, and the
    /// volume saves the rest. A change causes a rolling restart.
    pub leave_timeout: Duration,
    /// How many keys a change of the spec may cost: a scale-down, less memory, a higher replication factor or a rolling
    /// restart. Editing these limits restarts no pod.
    pub changes: Changes,
    /// Whether an operator upgrade also updates the nodes' image.
    pub update: Update,
    /// CPU and memory of each pod. The memory request and limit default to each other, or to 256Mi if both are unset.
    /// The CPU request defaults to the CPU limit, or to 50m without one. A change is applied in place where Kubernetes
    /// can resize pods, and otherwise by a rolling restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// A persistent volume per pod for snapshots, which restore the cache after all nodes were down. If unset, data is
    /// only in memory. `{}` sizes the volumes from the memory limit. Adding or removing it causes a rolling restart,
    /// which keeps the keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<Storage>,
    /// Scheduling of the pods, and zone-aware placement of copies. Changing the scheduling causes a rolling restart.
    pub placement: Placement,
    /// Additions to the pods: labels, annotations, sidecars and more. A change causes a rolling restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// Log settings of the nodes. A change takes effect within seconds, without a restart.
    pub logging: Logging,
    /// Suspends reconciliation: the operator only maintains the disruption budget and renews expiring certificates.
    /// `status.plan` previews the pending changes.
    pub paused: bool,
}

impl Default for CacheClusterSpec {
    fn default() -> Self {
        Self {
            replicas: DEFAULT_REPLICAS,
            autoscaling: None,
            sizing: Sizing::default(),
            mode: Mode::default(),
            image: None,
            image_pull_secrets: Vec::new(),
            environment: Environment::default(),
            ports: Ports::default(),
            service: Service::default(),
            memory: Memory::default(),
            replication: Replication::default(),
            hot_keys: HotKeys::default(),
            isolation: Isolation::default(),
            auth: None,
            tls: None,
            network: Network::default(),
            client_limits: ClientLimits::default(),
            keyspace_events: None,
            rules: Vec::new(),
            default_ttl: None,
            max_concurrent_fills: None,
            postgres: None,
            origins: Vec::new(),
            olric: Olric::default(),
            partitions: 256,
            leave_timeout: Duration::from_secs(5),
            changes: Changes::default(),
            update: Update::default(),
            resources: None,
            storage: None,
            placement: Placement::default(),
            pod_template: None,
            logging: Logging::default(),
            paused: false,
        }
    }
}

impl CacheClusterSpec {
    /// Returns `postgres.loads`.
    pub fn loads(&self) -> Option<&Loads> {
        self.postgres.as_ref()?.loads.as_ref()
    }

    /// Whether the nodes run as a cluster. This includes mode `single`, whose node hands its keys over to a replacement
    /// pod.
    pub fn is_clustered(&self) -> bool {
        self.mode != Mode::Disabled && !self.placement.per_node
    }

    /// Returns the rules of one of Olric's maps, or with `None` those for the keys of Redis clients.
    pub fn rules_of<'a>(&'a self, map: Option<&'a str>) -> impl Iterator<Item = &'a KeyRule> {
        self.rules.iter().filter(move |rule| rule.map.as_deref() == map)
    }

    /// Returns `replication` as it takes effect: quorums apply only in mode `ha`, and replicas only in a cluster.
    pub fn effective_replication(&self) -> Replication {
        match self.mode {
            Mode::Ha => self.replication.clone(),
            _ if self.is_clustered() => Replication { factor: self.replication.factor, ..Replication::default() },
            _ => Replication { factor: 1, ..Replication::default() },
        }
    }

    /// Whether the cache gets an arbiter while it has two nodes.
    pub fn pair_needs_arbiter(&self) -> bool {
        self.mode == Mode::Ha && self.replication.member_count_quorum == MemberQuorum::Auto
    }

    /// Returns the quorum settings of a cluster with this many nodes, and the arbiter that it needs.
    pub fn quorums(&self, members: u32) -> Quorums {
        let replication = self.effective_replication();
        Quorums {
            members,
            has_arbiter: members == 2 && self.pair_needs_arbiter(),
            factor: replication.factor.unsigned_abs(),
            read: replication.read_quorum.unsigned_abs(),
            write: replication.write_quorum.unsigned_abs(),
            member_count: replication.member_count_quorum,
        }
    }
}
