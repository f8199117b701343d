//! The spec of a CacheCluster: what users write.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        core::v1::{Affinity, LocalObjectReference, Toleration, TopologySpreadConstraint},
        networking::v1::NetworkPolicyPeer,
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::Time},
};
use kube::CustomResource;
use mizuya_wire::{quorum::MemberQuorum, settings};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{DEFAULT_REPLICAS, field_schemas, status::CacheClusterStatus};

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
        description = "Number of keys; copies do not count"
    ),
    printcolumn(
        name = "Memory",
        type_ = "string",
        json_path = ".status.statistics.memory",
        description = "Memory that entries and their copies use, and may use"
    ),
    printcolumn(
        name = "Hit%",
        type_ = "integer",
        json_path = ".status.statistics.hitPercent",
        description = "Percentage of reads that hit in the last five minutes"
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
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Progress",
        type_ = "string",
        json_path = ".status.progress",
        description = "What the operator is doing or waiting for",
        priority = 1
    ),
    printcolumn(
        name = "Consistency",
        type_ = "string",
        json_path = ".status.quorum.consistency",
        description = "What reads and writes guarantee together",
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
    /// Number of nodes. When it is lowered, the data of the removed nodes moves to the others first. If it is unset, an
    /// existing cluster keeps its size, and the operator writes that size here for autoscalers to read. `0` stops the
    /// cache: with `storage` its keys return when it starts again, and without they are lost.
    pub replicas: i32,
    /// Lets the cache choose its number of nodes: the size at which more memory would spare the database little.
    /// If `resources` has a CPU request or limit, it also keeps the mean usage below 70 % of that. `replicas` is then
    /// ignored, unless it is `0`. Only in mode `ha`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
    /// The goal for `autoscaling`, and for the advice in `status.sizing`.
    pub sizing: Sizing,
    /// `ha`: the nodes form one cluster. `single`: a local cache of one node. `disabled`: nothing is stored, and every
    /// key is absent. A change between `single` and `ha` keeps the keys; to `single` it is a scale-down.
    pub mode: Mode,
    /// Image of the nodes. If it is unset, a new cluster gets the operator's default image, and an existing one keeps
    /// its image; see `update`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Secrets with passwords of registries, as in a pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// How far apart the nodes are: `local` on one host, `lan` in one data center, `wan` in several. It sets the
    /// timeouts of the failure detector. A change replaces each pod twice, one by one.
    pub environment: Environment,
    /// Ports of the nodes. To give clients another port, use `service.port`: these can only change while the cache is
    /// stopped and has no volumes.
    pub ports: Ports,
    /// The Service that clients connect to. A change takes effect without a restart.
    pub service: Service,
    /// Memory of each node.
    pub memory: Memory,
    /// Number of copies, and quorums.
    pub replication: Replication,
    /// Optimization for keys that are read much more often than others.
    pub hot_keys: HotKeys,
    /// Which commands with keys in several partitions take effect at one moment, as in Redis. `auto`: scripts, `MULTI` with
    /// `WATCH`, and commands such as `RENAME`; one with more than 1,024 keys, 7 MiB or 100 ms of CPU time runs without isolation,
    /// and is reported. `strict`: also every other `MULTI`, which is much slower on popular keys; a command that is too large is
    /// refused. A change restarts the nodes one by one.
    pub isolation: Isolation,
    /// Users with passwords and permissions. If it is unset, everybody who can connect may do everything. Adding or
    /// removing it restarts the nodes one by one; other changes take effect within a minute, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,
    /// TLS for clients. If it is unset, clients connect without TLS. Adding or removing it restarts the nodes one by one;
    /// other changes take effect within a minute, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// The NetworkPolicy of the cache. A change takes effect without a restart.
    pub network: Network,
    /// What clients may use of each node. A change takes effect within seconds, without a restart.
    pub client_limits: ClientLimits,
    /// Policies for the keys of Redis clients, by prefix: eviction, TTLs and stampede protection. If several rules match
    /// a key, only the one with the longest prefix applies. A change takes effect within seconds, without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128))]
    pub rules: Vec<KeyRule>,
    /// TTL of keys that Redis clients write without one, such as `1h`. If it is unset, they stay until they are evicted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub default_ttl: Option<String>,
    /// How many clients may refill values at once, such as 20: set it to what your database can answer. Above that, `GET`
    /// returns stale values as long as `serveStale` allows, and `FETCH` makes clients wait. A miss of `GET` is never delayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent_fills: Option<i32>,
    /// Policies for the named maps of Olric clients. A change takes effect within seconds, without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub maps: Vec<NamedMap>,
    /// Invalidates keys when the rows that they depend on change in PostgreSQL. Only in mode `ha`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invalidation: Option<Invalidation>,
    /// HTTP services whose responses are cached. Clients reach each of them through a port of the cache's Service. A change takes
    /// effect within seconds, without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<Origin>,
    /// Name of the map that Redis commands read and write. Only Olric commands need it. The default is `cc-relay`. Can only
    /// change while the cache is stopped and has no volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_map: Option<String>,
    /// Number of partitions that the keys are distributed over. Can only change while the cache is stopped and has no
    /// volumes.
    pub partitions: i32,
    /// How long a node may take to hand over its data when it is stopped, such as `5s`.
    pub leave_timeout: String,
    /// How nodes are removed when `replicas` is lowered.
    pub scale_down: ScaleDown,
    /// Whether an update of the operator also updates the nodes.
    pub update: Update,
    /// CPU and memory of each node. What you leave out has these defaults: a memory limit of 256Mi, a memory request that
    /// equals the limit, a CPU request of 50m, and no CPU limit. A change is applied without a restart where Kubernetes
    /// can resize pods in place; otherwise the nodes restart one by one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// A volume for each node, from which the cache is restored after all nodes were down. If it is unset, data is only
    /// in memory. `{}` asks for volumes that are large enough for the memory limit. Adding or removing it replaces the
    /// pods one by one, and keeps the keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<Storage>,
    /// Which Kubernetes nodes the pods may run on.
    pub placement: Placement,
    /// What to add to the pods: labels, annotations, sidecars and more. A change restarts the nodes one by one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// What the nodes write to their logs. A change takes effect within seconds, without a restart.
    pub logging: Logging,
    /// While true, the operator changes nothing except the disruption budget and expiring certificates.
    /// `status.plan` says what the changes that wait will do.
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
            rules: Vec::new(),
            default_ttl: None,
            max_concurrent_fills: None,
            maps: Vec::new(),
            invalidation: None,
            origins: Vec::new(),
            default_map: None,
            partitions: 256,
            leave_timeout: "5s".to_owned(),
            scale_down: ScaleDown::default(),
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
    /// Whether the nodes form one cluster. A `single` cache does, so that its node can hand over its keys to another pod.
    pub fn is_clustered(&self) -> bool {
        self.mode != Mode::Disabled && !self.placement.per_node
    }

    /// `replication` as it takes effect: quorums are for mode `ha`, and copies need a cluster.
    pub fn effective_replication(&self) -> Replication {
        match self.mode {
            Mode::Ha => self.replication.clone(),
            _ if self.is_clustered() => Replication { factor: self.replication.factor, ..Replication::default() },
            _ => Replication { factor: 1, ..Replication::default() },
        }
    }
}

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

/// What the nodes form together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// A local cache of one node.
    Single,
    /// Nodes form one cluster.
    #[default]
    Ha,
    /// Nothing is stored, and every key is absent.
    Disabled,
}

impl From<Mode> for settings::Mode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Single => Self::Single,
            Mode::Ha => Self::Ha,
            Mode::Disabled => Self::Disabled,
        }
    }
}

/// Network distance between the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Environment {
    /// All on one host.
    Local,
    /// All in one data center.
    #[default]
    Lan,
    /// In several data centers.
    Wan,
}

impl From<Environment> for settings::Environment {
    fn from(environment: Environment) -> Self {
        match environment {
            Environment::Local => Self::Local,
            Environment::Lan => Self::Lan,
            Environment::Wan => Self::Wan,
        }
    }
}

/// Ports that the nodes listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Ports {
    /// Port for clients (TCP).
    pub client: i32,
    /// Port for gossip (UDP) and for other nodes (TCP). It is always `client` + 2, so leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gossip: Option<i32>,
    /// Port for health, metrics and statistics (TCP).
    pub http: i32,
}

impl Default for Ports {
    fn default() -> Self {
        Self {
            client: i32::from(settings::DEFAULT_CLIENT_PORT),
            gossip: None,
            http: i32::from(settings::DEFAULT_HTTP_PORT),
        }
    }
}

impl Ports {
    /// Port for gossip (UDP) and other nodes (TCP).
    pub fn gossip_port(self) -> i32 {
        self.client + i32::from(settings::GOSSIP_PORT_OFFSET)
    }
}

/// Memory limits of the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Memory {
    /// Memory that the entries of one node may use, such as `180Mi`. The default is 70 % of the memory
    /// limit, or the limit less 96Mi if that is lower.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory: Option<String>,
    /// Which entries a node evicts when its memory is full: `lru` the least recently used, `lfu` the least frequently
    /// used, `auto` whichever currently has the better hit ratio. `volatile-lru` is `lru`, but keys without a time to
    /// live go last. A change restarts the nodes one by one.
    pub eviction: Eviction,
}

/// Eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Eviction {
    /// The policy with the better hit ratio at the moment.
    #[default]
    Auto,
    /// Least recently used.
    Lru,
    /// Least frequently used.
    Lfu,
    /// Least recently used, and keys without a time to live last.
    #[serde(rename = "volatile-lru")]
    VolatileLru,
}

impl From<Eviction> for settings::Eviction {
    fn from(eviction: Eviction) -> Self {
        match eviction {
            Eviction::Auto => Self::Auto,
            Eviction::Lru => Self::Lru,
            Eviction::Lfu => Self::Lfu,
            Eviction::VolatileLru => Self::VolatileLru,
        }
    }
}

/// Number of copies, and quorums. Changes take effect without a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Replication {
    /// Copies of each key. A node has at most one of them.
    pub factor: i32,
    /// Copies that must confirm a read.
    pub read_quorum: i32,
    /// Copies that must have a write before it is acknowledged.
    pub write_quorum: i32,
    /// Nodes that must reach each other for reads and writes: a number, or `auto` for a majority (1 if there are fewer
    /// than three nodes). With more than five nodes, five vote for all, and `auto` means a majority of those five.
    #[schemars(schema_with = "field_schemas::member_quorum")]
    pub member_count_quorum: MemberQuorum,
}

impl Default for Replication {
    fn default() -> Self {
        Self { factor: 2, read_quorum: 1, write_quorum: 1, member_count_quorum: MemberQuorum::Auto }
    }
}

/// Optimization for keys that are read much more often than others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HotKeys {
    /// How long a node may cache the value of a hot key that another node owns, at most `100ms`. A `GET` can then
    /// return a value that is this old, but never one older than what the client wrote or read through the same node.
    /// It has no effect if `readQuorum` is above 1. If it is unset, nodes do not cache such values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub near_cache_ttl: Option<String>,
}

/// Users of the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// Secret with the passwords: each key is the name of a user, and its value the password. A second line is a second
    /// valid password, for the time in which clients change from one to the other. Clients that send only a password are
    /// the user `default`. A Secret with the keys `username` and `password` has one user.
    pub secret_name: String,
    /// Accept clients without a password, as the user `default`. Use it while your clients get their passwords.
    #[serde(default)]
    pub allow_anonymous: bool,
    /// What users may do, by name, as ACL rules of Redis: `~app:* +@read +set` allows reading and `SET` for keys that begin
    /// with `app:`. Once one user has rules, those without may do nothing. If it is unset, all may do everything.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub permissions: BTreeMap<String, String>,
}

/// TLS of the client port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Tls {
    /// Secret with `tls.crt` and `tls.key`, such as cert-manager creates. The certificate has to be valid for the name that
    /// clients connect to: NAME.NAMESPACE.svc.
    pub secret_name: String,
    /// `required`: only clients with TLS can connect. `optional`: others can, too. Use that while you change your clients.
    #[serde(default)]
    pub mode: TlsMode,
    /// Accept only clients with a certificate that an authority in the Secret's `ca.crt` has signed. With `mode: optional`,
    /// clients without TLS still need none.
    #[serde(default)]
    pub require_client_certificate: bool,
}

/// Whether clients have to use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// They have to.
    #[default]
    Required,
    /// They may.
    Optional,
}

/// The Service that clients connect to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Service {
    /// `ClusterIP` for clients in this Kubernetes cluster; `NodePort` or `LoadBalancer` for others too, which needs `auth`,
    /// client certificates or `sourceRanges`.
    pub r#type: ServiceType,
    /// Port for Redis clients, such as 6379. The default is `ports.client`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
    /// Annotations of the Service, such as those that configure a cloud's load balancer.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Addresses outside of the Kubernetes cluster that may connect, such as `203.0.113.0/24`. Only for `NodePort` and
    /// `LoadBalancer`, which accept all addresses if it is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub source_ranges: Vec<String>,
    /// As in a Service. Only for `NodePort` and `LoadBalancer`. The default is `Local`, because `Cluster` hides a client's
    /// address from the NetworkPolicy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<ExternalTrafficPolicy>,
    /// As in a Service. Only for `LoadBalancer`. Kubernetes changes it only together with the type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_class: Option<String>,
    /// `PreferDualStack` or `RequireDualStack` give the Service an IPv4 and an IPv6 address.
    pub ip_family_policy: IpFamilyPolicy,
}

/// How a Service is exposed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceType {
    /// Inside of the Kubernetes cluster.
    #[default]
    ClusterIP,
    /// Also on a port of each Kubernetes node.
    NodePort,
    /// Also through a load balancer.
    LoadBalancer,
}

/// Which pods get the connections that arrive at a Kubernetes node from outside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ExternalTrafficPolicy {
    /// Those on that node.
    #[default]
    Local,
    /// All.
    Cluster,
}

/// How many address families a Service has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum IpFamilyPolicy {
    /// The first one of the Kubernetes cluster.
    #[default]
    SingleStack,
    /// Both, if the Kubernetes cluster has them.
    PreferDualStack,
    /// Both.
    RequireDualStack,
}

/// Who can connect. A network plugin that supports network policies enforces it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Network {
    /// Whether the operator writes NetworkPolicies. They allow all that the cache needs, also in a namespace that denies
    /// everything by default, and forbid other connections of its pods.
    pub policy: bool,
    /// Whether all pods in the cache's namespace can connect to the client port and the ports of `origins`.
    pub same_namespace: bool,
    /// Further pods, namespaces or addresses that can connect, as `from` in a NetworkPolicy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<NetworkPolicyPeer>,
}

impl Default for Network {
    fn default() -> Self {
        Self { policy: true, same_namespace: true, clients: Vec::new() }
    }
}

/// What clients may use of each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientLimits {
    /// Connections at a time. A node refuses more.
    pub max_connections: i32,
    /// Close connections that have sent nothing for this long, such as `10m`. If it is unset, they stay open. A change counts for
    /// a connection from its next command on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<String>,
    /// Commands a second, by the name of the user; `default` if you have not set `auth`. All connections of a user share
    /// them. Clients that send more are slowed, not refused.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "field_schemas::rates")]
    pub commands_per_second: BTreeMap<String, i32>,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self { max_connections: 10_000, idle_timeout: None, commands_per_second: BTreeMap::new() }
    }
}

/// Policies for one map of Olric clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NamedMap {
    /// Name of the map.
    #[schemars(length(max = 256))]
    pub name: String,
    /// TTL of keys that are written without one, such as `1h`. If it is unset, they stay until they are evicted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub default_ttl: Option<String>,
    /// As `spec.rules`, without `database`, `serveStale`, `fillWindow` and `drill.delay`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<KeyRule>,
}

/// The policy for keys that begin with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct KeyRule {
    /// Beginning of the keys, such as `user:` or `user:*`. If it is empty, the rule is for all keys.
    pub prefix: String,
    /// Restricts the rule to one Redis database, from 0 to 15. It wins over a rule with the same prefix for all databases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database: Option<i32>,
    /// How long an expired value may still be returned, such as `30s`. The first `GET` after the expiry finds nothing, so that its
    /// client reads the database and writes the new value. Until then, all others get the old value. Do not use it for locks,
    /// counters and sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub serve_stale: Option<String>,
    /// Makes times to live shorter by a random part of up to this many percent, so that keys that were written together do not
    /// end together.
    pub jitter_percent: i32,
    /// Longest time to live of an empty value or `null`, by which applications remember that the database has no such
    /// row. Such as `5s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub negative_ttl: Option<String>,
    /// Keeps old values from coming back after a deletion. With `5s`, a value that is written within 5 seconds after its key was
    /// deleted expires when those 5 seconds end, because its client may have read the database before the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub fill_window: Option<String>,
    /// Memory that entries with this prefix may take on each node, such as `64Mi`. Above it, some of them are evicted, so that they
    /// can't push out other entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub max_memory: Option<String>,
    /// Evicts these entries only when their node has no other. For what your application can't load again, such as sessions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub evict_last: bool,
    /// Caches only this percentage of the keys, such as 10. Reads of other keys find nothing, so clients ask the database. Raise it
    /// step by step to introduce a cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled_percent: Option<i32>,
    /// Stores values, but `GET`, `MGET` and `FETCH` find nothing. The metrics show how many reads would have been hits.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shadow: bool,
    /// Measures how accurate the cache is. With 1000, one in 1,000 clients that `FETCH` a value also reads the database.
    /// `status.statistics.accuracy` counts the values that differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compare_one_in: Option<i32>,
    /// Rehearses a failure: for a while, reads of a part of the keys find nothing or are slow, so that you see what your database and
    /// applications do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<Drill>,
}

/// A time in which clients do not find a part of the keys, or wait for them. The values stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Drill {
    /// Percentage of the keys, from 1 to 100.
    pub percent: i32,
    /// When it ends, such as `2027-01-31T15:30:00Z`.
    pub until: Time,
    /// Ends it early if it makes more reads a second find nothing. This is for all nodes together, and each allows its share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_reads_per_second: Option<i32>,
    /// Instead of hiding the keys, delays replies by up to this time, such as `200ms`. At most `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::duration")]
    pub delay: Option<String>,
}

/// An HTTP service whose responses are cached as their `Cache-Control` headers allow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Origin {
    /// Lower-case letters, digits and `-`. The keys of its responses begin with `http:` and this name.
    pub name: String,
    /// Port of the cache's Service for HTTP clients, such as 8090. At least 1024, and no other port of the cache.
    pub port: i32,
    /// Where the service is, such as `http://catalog.default.svc:8080`.
    pub url: String,
    /// How many requests the service gets at once, such as 50. Others wait for up to 10 seconds, or get an old response if its headers
    /// allow that. While the service answers with 429 or 503, it gets fewer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent_requests: Option<i32>,
    /// Also caches responses to `POST` requests with JSON, such as questions to a language model. Event streams are never cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bodies: Option<RequestBodies>,
    /// Certificates in PEM format of the authorities that may have signed the certificate of the service, and those of `warmCaches`.
    /// Public ones by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::certificates")]
    pub ca_certificate: Option<String>,
    /// Measures how accurate the cache is. With 1000, one in 1,000 responses that the cache has is also requested from the service.
    /// `status.statistics.accuracy` counts those that differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compare_one_in: Option<i32>,
    /// HTTP addresses of other caches, such as one in another region. When this cache stores a response, they request the same from their
    /// own service, so that they are warm when clients come to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warm_caches: Vec<String>,
}

/// Which `POST` requests get the same response: those whose JSON is equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RequestBodies {
    /// How long a response is cached, such as `1h`.
    #[schemars(schema_with = "field_schemas::duration")]
    pub ttl: String,
    /// Top-level fields of the JSON that don't change the response, such as `metadata`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignore_fields: Vec<String>,
}

/// The database whose changes invalidate keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Invalidation {
    /// A PostgreSQL database. A separate pod reads committed changes from a replication slot.
    pub postgres: PostgresInvalidation,
}

/// How to read changes from PostgreSQL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PostgresInvalidation {
    /// Secret with the database's address in `uri`, such as `postgresql://user:password@host:5432/database`. The user must have
    /// the attribute REPLICATION. If the Secret also has the certificate of the database's authority in `ca.crt`, the server is
    /// verified.
    pub secret_name: String,
    /// Name of the publication in the database, and beginning of the replication slot's name. By default each CacheCluster has
    /// its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot_name: Option<String>,
    /// Tables to watch.
    pub tables: Vec<InvalidatedTable>,
}

/// A table, and the keys and tags that depend on its rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InvalidatedTable {
    /// Its name, with the schema if that is not in the user's search path, such as `public.users`.
    pub name: String,
    /// Keys to invalidate when a row changes, with columns in braces: `user:{id}`. A `*` at the end stands for all keys that begin
    /// so, which costs more: use it for tables that change rarely.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Invalidates all keys that have this tag when a row changes, such as `category:{id}`. Clients write the tags of a key with its value:
    /// `SET key value TAGS category:7`. It costs as much as a key with `*`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
}

/// The limits of the built-in autoscaler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Autoscaling {
    /// Fewest nodes. At least `replication.factor`.
    #[serde(default = "default_replicas")]
    pub min_replicas: i32,
    /// Most nodes.
    pub max_replicas: i32,
}

fn default_replicas() -> i32 {
    DEFAULT_REPLICAS
}

/// Which size counts as large enough.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Sizing {
    /// Percentage by which misses may exceed those with `autoscaling.maxReplicas` nodes, or with four times the present
    /// nodes if that is less.
    pub extra_misses: i32,
    /// How long a smaller size must have sufficed before nodes are removed, such as `72h` to outlast a weekend. All
    /// other times scale with it: with `24h`, the cache grows after two windows of 5 minutes.
    pub shrink_after: String,
}

impl Default for Sizing {
    fn default() -> Self {
        Self { extra_misses: 10, shrink_after: "24h".to_owned() }
    }
}

/// When nodes may be removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ScaleDown {
    /// How long to wait after a cancelled scale-down before the next one starts, such as `5m`.
    pub stabilization: String,
    /// A full cache may lose nodes or memory if its entries with `evictLast` still fit, and misses would rise by at
    /// most this percentage, judged by the last hour.
    pub extra_misses: i32,
    /// Allow changes that leave too little memory, however many misses they cause: fewer nodes, less memory for each
    /// node, or a roll while a pod is lost.
    pub allow_eviction: bool,
    /// Report a drain as stalled if it takes longer, such as `30m`. The drain continues. If it is unset, there is no
    /// limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<String>,
}

impl Default for ScaleDown {
    fn default() -> Self {
        Self { stabilization: "5m".to_owned(), extra_misses: 25, allow_eviction: false, drain_timeout: None }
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

/// Persistent volumes and snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Storage {
    /// Size of each volume, such as `12Gi`. If it is unset, a new cache gets three times the memory limit of a node, and at least
    /// `1Gi`: two snapshots must fit. A larger value enlarges the volumes without a restart, if their storage class allows
    /// it. They keep their size when you change the memory; the condition `VolumesLargeEnough` says if that is too small.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// Storage class of the volumes. The default is that of the Kubernetes cluster. To change it, remove `storage`
    /// and add it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
    /// Time between two snapshots, such as `5m`. With `0s` a node writes a snapshot only when it stops.
    pub snapshot_interval: String,
    /// What is restored after all nodes were down. `strict`: only snapshots that nodes wrote when they stopped.
    /// `lossy`: if there is none, the newest periodic snapshot, which lacks later writes and has keys that were deleted
    /// later.
    pub restore: Restore,
    /// Whether volumes are deleted when they are no longer used.
    pub retention: Retention,
    /// Secret whose key `key` encrypts the snapshots: a random text of at least 16 characters. To change it, write the new text
    /// above the old one. If it is unset, they are not encrypted. It can be added, but not changed or removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption_secret_name: Option<String>,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: None,
            storage_class_name: None,
            snapshot_interval: "5m".to_owned(),
            restore: Restore::default(),
            retention: Retention::default(),
            encryption_secret_name: None,
        }
    }
}

/// Which commands with keys in several partitions are isolated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// All that fit the limits, except a `MULTI` that is only a batch.
    #[default]
    Auto,
    /// All. Those beyond the limits are refused.
    Strict,
}

impl From<Isolation> for settings::Isolation {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::Auto => Self::Auto,
            Isolation::Strict => Self::Strict,
        }
    }
}

/// Which snapshots are restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Restore {
    /// Only those that a node wrote when it stopped.
    #[default]
    Strict,
    /// If there is none, the newest periodic one.
    Lossy,
}

impl From<Restore> for settings::Restore {
    fn from(restore: Restore) -> Self {
        match restore {
            Restore::Strict => Self::Strict,
            Restore::Lossy => Self::Lossy,
        }
    }
}

/// Whether volumes are deleted when they are no longer used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Retention {
    /// `Delete` or `Retain` the volumes of removed nodes. Their data has been moved to other nodes. `replicas: 0`
    /// always keeps the volumes.
    pub when_scaled: Keep,
    /// `Delete` or `Retain` the volumes of a deleted CacheCluster.
    pub when_deleted: Keep,
}

/// What happens to an unused volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Keep {
    /// It is deleted.
    #[default]
    Delete,
    /// It is kept, and a later node of the same name uses it again.
    Retain,
}

/// Which Kubernetes nodes the pods may run on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Placement {
    /// Runs an independent cache on each Kubernetes node, as a DaemonSet. The Service leads each client to the cache on
    /// its own Kubernetes node. Only in mode `single` and without `storage`. Can only change while the cache is stopped.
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

/// What the nodes write to their logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Logging {
    /// How much detail the nodes log: `error`, `warn`, `info`, `debug` or `trace`, each with all before it. `debug` shows how nodes
    /// agree on members and copies.
    pub level: LogLevel,
}

/// How important a message must be to be logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Something failed.
    Error,
    /// Something may need attention.
    Warn,
    /// What happens in the cluster, such as nodes that join.
    #[default]
    Info,
    /// How the nodes decide.
    Debug,
    /// Everything.
    Trace,
}
