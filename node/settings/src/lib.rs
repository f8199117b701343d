//! The node's settings file. Most settings are read once at startup; [`Settings::with_live`] lists the others.
//!
//! The names are those of cc-relay's cache settings, whose nested layout is accepted too. In
//! a handwritten file, an unknown setting is an error, because it is probably a typo. A file from the operator has
//! `generated_by`; there an unknown setting only causes a warning, so that an older node starts under a newer operator
//! (rule O2, images).
//!
//! The operator validates what the nodes apply, so both use the same rules:
//!
//! | module | rules |
//! |---|---|
//! | [`credentials`], [`permissions`] | logins in Secrets, and their ACL rules |
//! | [`quorum`] | how many members must agree, and what a combination of quorums guarantees |
//! | [`memory`] | the limits that follow from a container's memory |
//! | [`keyspace_flags`] | which keyspace events are published |
//! | [`loads`], [`invalidation`] | which rows are read from PostgreSQL, and which changes invalidate keys |

mod address;
mod arbiter;
mod cc_relay;
pub mod credentials;
mod document;
mod environment;
mod ineffective;
pub mod invalidation;
pub mod keyspace_flags;
mod live;
pub mod loads;
pub mod log;
mod map_settings;
pub mod memory;
mod origin;
pub mod permissions;
mod protected_mode;
pub mod quorum;
mod refused_edit;
mod units;
mod unknown;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

pub use self::{
    address::host_and_port,
    environment::{Environment, Environments, Timing},
    ineffective::Host,
    live::SplitSettings,
    loads::Loads,
    map_settings::{DEFAULT_LEASE, Drill, KeyRule, MAX_LEASE, MapSettings, RuleEviction},
    origin::{Origin, RequestBodies, TAG_PREFIX},
    protected_mode::DataPort,
};
use crate::{
    credentials::DEFAULT_USER,
    keyspace_flags::KeyspaceFlags,
    quorum::{MemberQuorum, Quorums},
};
pub use units::{parse_bytes, parse_duration, parse_quantity};

/// The newest version of the file's format that this program reads.
pub const FORMAT_VERSION: u32 = 1;
/// The gossip port is the client port plus this.
pub const GOSSIP_PORT_OFFSET: u16 = 2;
/// Default port for clients.
pub const DEFAULT_CLIENT_PORT: u16 = 3320;
/// Default port for health, metrics and statistics.
pub const DEFAULT_HTTP_PORT: u16 = 8080;
/// Maximum of [`Settings::near_cache_ttl`] (rule C4, near cache).
pub const MAX_NEAR_CACHE_TTL: Duration = Duration::from_millis(100);
/// Maximum length of [`Settings::peers`].
pub const MAX_PEERS: usize = 1024;
/// A lower `max_memory` has most likely lost its unit.
const MIN_MAX_MEMORY: u64 = 64 << 10;
/// Maximum number of unknown settings to ignore in a generated file. Each costs another parse of the file.
const MAX_UNKNOWN: usize = 1024;

/// How a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum Mode {
    /// Standalone, with an admission policy.
    Single,
    /// As a member of a cluster.
    #[default]
    Ha,
    /// Without storing anything: every read is a miss.
    Disabled,
}

/// Which snapshots are loaded after all members were down at the same time (rule S1, restored snapshots).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Restore {
    /// Only snapshots that have every acknowledged write, which a member writes during a graceful shutdown.
    #[default]
    Strict,
    /// Falls back to the newest periodic snapshot. Later writes are lost, and keys deleted since reappear. A metric
    /// counts such partitions.
    Lossy,
}

/// Selects which cross-partition commands are atomic, and whether pipelines keep their order (rule X11, levels).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// Scripts, `MULTI` with `WATCH`, and commands such as `RENAME`. An oversized command runs without isolation, and
    /// is reported.
    #[default]
    Auto,
    /// Also every other `MULTI`. A command that is too large is refused.
    Transactions,
    /// Also `MGET`, `MSET`, `DEL` and their relatives. A connection's commands run in the order in which it sent them.
    Strict,
}

/// Which copies of a key answer reads (rules H1 to H10, reads from replicas).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum ReadFrom {
    /// Only the primary.
    #[default]
    Primary,
    /// An in-sync replica on the client's node answers hits, which are as fresh as on the primary.
    Nearest,
}

impl ReadFrom {
    /// Converts the field `reads_from_nearest` of a protobuf message.
    pub fn from_wire(reads_from_nearest: bool) -> Self {
        if reads_from_nearest { Self::Nearest } else { Self::Primary }
    }
}

/// Which entries a node evicts when its memory is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum Eviction {
    /// LRU or LFU, whichever currently causes fewer misses.
    #[default]
    Auto,
    /// The least recently used.
    Lru,
    /// The least frequently used.
    Lfu,
    /// The least recently used entry with a TTL. Entries without a TTL are evicted only when the node has no others.
    #[serde(rename = "volatile-lru")]
    VolatileLru,
}

/// The contents of the file. Every setting has a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// Version of the file's format, at most [`FORMAT_VERSION`].
    pub version: u32,
    /// The program that wrote the file. Absent if a person wrote it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generated_by: Option<String>,
    /// Name of the cluster. A node refuses members of a cluster with another name.
    pub cluster_name: String,
    /// Whether the node is a member of a cluster.
    pub mode: Mode,
    /// This member's stable DNS name, without a port, by which the others connect to it. Default: the host's name. The
    /// environment variable `MIZUYA_NAME` and the flag `--name` take precedence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Address for clients. The peer and gossip port is this port plus 2. Default: `0.0.0.0:3320`, in protected
    /// mode: ports that ask for no password or certificate accept only connections from this machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind_addr: Option<SocketAddr>,
    /// Address for health, metrics and statistics.
    pub http_addr: SocketAddr,
    /// The other members, each as `host:gossip-port`. May contain the member itself.
    pub peers: Vec<String>,
    /// During a scale-up, the number of members before it, which must be listed first in `peers`. No cluster starts
    /// without more than half of them (rule V3, a start without all).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_size: Option<u32>,
    /// The name of a node that is added only for a rolling restart. Its memory stays free for the copies of the node
    /// that restarts (rule U9, surge nodes). A change takes effect without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub surge_node: Option<String>,
    /// For programs that embed the cache: client ports of a cluster to connect to, each as `host:port` or as
    /// `redis://user:password@host:port`, instead of becoming a member. `rediss://` uses TLS.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// With `addresses`: bytes of a near cache in the program's memory, such as `64Mi`. The cluster invalidates its
    /// entries (`CLIENT TRACKING`). Default: every read goes to the cluster.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_optional_bytes")]
    pub near_cache_size: Option<u64>,
    /// The map that Redis commands use; `DM.*` commands name theirs.
    pub dmap_name: String,
    /// The preset for the failure detector's timeouts.
    pub environment: Environment,
    /// A second preset that other members may use. To change `environment`, do one rolling restart with the new value
    /// here, and a second with the new `environment` alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compatible_environment: Option<Environment>,
    /// Seed of the key hash, which determines the order of entries. It must be equal on all members and secret from
    /// clients. Default: derived from `hash.seed` in `security.dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_seed: Option<u64>,
    /// Number of copies of each key, including the primary.
    pub replica_count: u32,
    /// Copies that confirm a read.
    pub read_quorum: u32,
    /// Which copies answer reads.
    pub read_from: ReadFrom,
    /// Copies that hold a write before it is acknowledged.
    pub write_quorum: u32,
    /// Voters that must reach each other to serve requests.
    pub member_count_quorum: MemberQuorum,
    /// The CacheCluster's `metadata.generation` when the operator wrote this file (rule O1, live settings).
    pub settings_generation: u64,
    /// Hash of the hot-reloaded settings. The node reports the revision that it has applied (rule O1, live settings).
    #[serde(skip_serializing_if = "String::is_empty")]
    pub revision: String,
    /// How long the handover after SIGTERM may make no progress, or with `data_dir` take in all, in seconds or as `5s`,
    /// `500ms`, `2m`.
    #[serde(with = "duration")]
    pub leave_timeout: Duration,
    /// How long after SIGTERM the process is killed. The handover ends early enough (rule U5, handover).
    #[serde(with = "duration")]
    pub grace_period: Duration,
    /// How long a new cluster waits for unreachable configured peers before it starts without them (rule V3, a start
    /// without all).
    #[serde(with = "duration")]
    pub bootstrap_timeout: Duration,
    /// How long the cluster waits for a member that restarts, before it rebuilds that member's copies elsewhere (rule
    /// L1, leaving).
    #[serde(with = "duration")]
    pub rejoin_timeout: Duration,
    /// How long a member may be missing before ordinary entries are evicted to rebuild its copies (rule U1, spare
    /// copies). A change takes effect without a restart.
    #[serde(with = "duration")]
    pub repair_after: Duration,
    /// Whether protected entries may be evicted to rebuild the copies of a removed member, or to raise `replica_count`.
    /// A change takes effect without a restart.
    pub allow_eviction: bool,
    /// Number of partitions of a new cluster. It can't be changed later (rule T8, fixed settings).
    pub partitions: u16,
    /// Memory for all entries, in bytes or as `256Mi`. Default: 70 to 85 % of the container's limit,
    /// or the limit less 96 MiB if that is lower. A running node follows changes of this setting and of the limit.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_optional_bytes")]
    pub max_memory: Option<u64>,
    /// Memory for the whole process, if that is less than the container's limit. Set it before you lower that limit in
    /// place, so that the node has freed the memory by then. A change takes effect without a restart.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_optional_bytes")]
    pub memory_limit: Option<u64>,
    /// Which entries are evicted when `max_memory` is reached.
    pub eviction: Eviction,
    /// Folder for topologies and snapshots, on a volume that outlives the process (rule S2, writes to the volume).
    /// Default: nothing is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<String>,
    /// File with the key that encrypts snapshots: any random text. Further lines are former keys. Default: snapshots
    /// are not encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_key: Option<String>,
    /// With `data_key`: whether a snapshot without encryption is loaded. Set it only while encryption is being added,
    /// because whoever can write to the volume can forge such a snapshot. Default: the node refuses to start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept_unencrypted: Option<bool>,
    /// Time between two snapshots. 0: only one at shutdown.
    #[serde(with = "duration")]
    pub snapshot_interval: Duration,
    /// Which snapshots are loaded after all members were down at the same time.
    pub restore: Restore,
    /// How long partitions wait for a stopped member whose volume has their only current copy, before they start empty
    /// (rule U3, last holders). A change takes effect without a restart.
    #[serde(with = "duration")]
    pub restore_timeout: Duration,
    /// TTL of the near cache for hot keys whose primary is another node; at most [`MAX_NEAR_CACHE_TTL`]. `GET` replies
    /// may be this stale. 0 disables the near cache (rule C4, near cache).
    #[serde(with = "duration")]
    pub near_cache_ttl: Duration,
    /// The miss-ratio curve. A change takes effect without a restart.
    pub sizing: Sizing,
    /// Selects which cross-partition commands are atomic. A change takes effect without a restart.
    pub isolation: Isolation,
    /// Certificates and keys for the connections between members.
    pub security: Security,
    /// Users and passwords of the client port.
    #[serde(skip_serializing_if = "is_default")]
    pub auth: Auth,
    /// TLS of the client port.
    #[serde(skip_serializing_if = "is_default")]
    pub tls: Tls,
    /// Limits for the clients of this node.
    #[serde(skip_serializing_if = "is_default")]
    pub clients: ClientLimits,
    /// Per-map policies: default TTL, eviction and stampede protection. A change takes effect without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub maps: Vec<MapSettings>,
    /// HTTP services whose responses are cached. A change takes effect without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<Origin>,
    /// Keys whose rows the node reads from PostgreSQL on a miss. A change takes effect without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loads: Option<Loads>,
    /// PostgreSQL tables whose changes `mizuya-node invalidate` streams to this cache. Each has a problem while that
    /// program does not report to this node. A change takes effect without a restart.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub watched_tables: BTreeSet<String>,
    /// Settings of mode `single`.
    #[serde(skip_serializing_if = "is_default")]
    pub single: Single,
    /// Which messages are logged: a [filter](log::filter) such as `info` or `info,mizuya=debug`. A change takes effect
    /// without a restart.
    pub log: String,
}

/// Settings of the miss-ratio curve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sizing {
    /// The shortest span of time over which the curve is estimated; at least a second.
    #[serde(with = "duration")]
    pub window: Duration,
    /// The most nodes that an autoscaler may choose. This size is simulated instead of interpolated. 0: no limit.
    pub max_nodes: u32,
}

impl Default for Sizing {
    fn default() -> Self {
        Self { window: Duration::from_mins(5), max_nodes: 0 }
    }
}

/// Where certificates and keys are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Security {
    /// Folder with `ca.crt`, `tls.crt`, `tls.key`, `gossip.key` (32 bytes in base64) and `hash.seed`. A running node
    /// reloads the first four.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Run without certificates and keys. Anyone who can connect to the peer port can then join the cluster.
    pub insecure: bool,
}

/// Authentication on the client port. A change of these settings, or of the files, takes effect without a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Auth {
    /// Folder with one file for each user: its name is the user's name, and each of its lines a valid password. A
    /// folder with the files `username` and `password` has one user. Default: clients need no password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Accept clients without a password, as the user `default`. For use while passwords are rolled out.
    pub anonymous: bool,
    /// Redis ACL rules by user name, such as `~app:* +@read +set`. If empty, every user has all permissions; otherwise
    /// users without an entry have none.
    pub permissions: BTreeMap<String, String>,
}

impl Auth {
    fn check(&self) -> Result<(), String> {
        let mut default_may_run_commands = self.permissions.is_empty();
        for (user, rules) in &self.permissions {
            let rules =
                permissions::parse(user, rules).map_err(|error| format!("auth.permissions: {user}: {error}"))?;
            default_may_run_commands |= user == DEFAULT_USER && permissions::allow_any_command(&rules);
        }
        if self.anonymous && !default_may_run_commands {
            return Err(
                "auth.permissions: clients without a password are the user default, who may run no command; give \
                 default rules such as '~* &* +@all', or require a password"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

/// TLS of the client port. A change of these settings, or of the files, takes effect without a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// Folder with the certificate `tls.crt` and its key `tls.key`. Default: no TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Accept clients without TLS, too.
    pub optional: bool,
    /// Require a client certificate signed by a CA in `ca.crt`.
    pub client_certificates: bool,
}

/// Per-node limits for clients. A change takes effect without a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClientLimits {
    /// Maximum number of concurrent connections.
    pub max_connections: u32,
    /// Close connections that have sent nothing for this long. 0: never.
    #[serde(with = "duration")]
    pub idle_timeout: Duration,
    /// Rate limit by user name, shared by all connections of that user. Clients above it are throttled.
    pub commands_per_second: BTreeMap<String, u32>,
    /// Keyspace events that are always published, in the letters of Redis' `notify-keyspace-events`, such as `Egx`.
    /// `CONFIG SET` can add more.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub keyspace_events: String,
    /// Presents the cache as a Redis Cluster, for clients in cluster mode. Default: as a single Redis (rule C5, cluster
    /// commands).
    #[serde(skip_serializing_if = "is_default")]
    pub redis_cluster: bool,
    /// The `host:port` announced to Olric clients and to clients outside `pod_networks`. Default: the address at which
    /// the client reached this node, which is wrong behind NAT, such as a port published by Docker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub announce: Option<String>,
    /// The `host:port` of the Kubernetes Service. Without `announce`, Olric's clients are told this address, and other
    /// clients its port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// With `redis_cluster`, clients in these networks are told the name of every node. Default: the /16 (IPv6: /56) of
    /// this node's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_networks: Option<Vec<IpNet>>,
    /// Which nodes the clients' load balancer prefers, so that rebalancing doesn't work against it (rule L3, closed
    /// connections). Default: it spreads new connections over all nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<TrafficDistribution>,
}

/// The nodes that get a client's new connections while one of them is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficDistribution {
    /// The nodes in the client's zone.
    SameZone,
    /// The nodes on the client's machine.
    SameMachine,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            max_connections: 10_000,
            idle_timeout: Duration::ZERO,
            commands_per_second: BTreeMap::new(),
            keyspace_events: String::new(),
            redis_cluster: false,
            announce: None,
            service: None,
            pod_networks: None,
            traffic_distribution: None,
        }
    }
}

impl ClientLimits {
    /// Parses [`ClientLimits::keyspace_events`].
    pub fn keyspace_flags(&self) -> Result<KeyspaceFlags, SettingsError> {
        let invalid = |why| SettingsError::Invalid(format!("clients.keyspace_events: {}: {why}", self.keyspace_events));
        match self.keyspace_events.parse::<KeyspaceFlags>() {
            Ok(flags) if flags.has_channels() || self.keyspace_events.is_empty() => Ok(flags),
            Ok(_) => Err(invalid("nothing would be published; add K or E".to_owned())),
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    fn check(&self) -> Result<(), String> {
        self.keyspace_flags().map_err(|error| error.to_string())?;
        if self.max_connections == 0 {
            return Err("clients.max_connections: 0 would refuse every client".to_owned());
        }
        for (name, address) in [("announce", &self.announce), ("service", &self.service)] {
            if let Some(address) = address.as_ref().filter(|address| host_and_port(address).is_none()) {
                return Err(format!(
                    "clients.{name}: '{address}' is not a host with a port; use a value such as cache.example.com:3320"
                ));
            }
        }
        match self.commands_per_second.iter().find(|(_, rate)| **rate == 0) {
            Some((user, _)) => Err(format!(
                "clients.commands_per_second: {user}: 0 would block this user; remove its password instead"
            )),
            None => Ok(()),
        }
    }
}

/// Expands `0.0.0.0` to the listen addresses to try in order. A pod may be dual-stack or IPv6-only. A socket on `::`
/// serves both cases, but some machines have no IPv6 at all.
pub fn both_families(address: SocketAddr) -> Vec<SocketAddr> {
    let all = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    if address.ip() == Ipv4Addr::UNSPECIFIED { vec![all, address] } else { vec![address] }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Settings of mode `single`, named as in Ristretto.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Single {
    /// Without effect; accepted for compatibility.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub num_counters: Option<u64>,
    /// Maximum total size of all values in bytes; a node also counts keys and overhead. A larger value is never stored.
    /// Default: `max_memory` for a node, 100 MiB in the library.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_optional_bytes")]
    pub max_cost: Option<u64>,
    /// Without effect; accepted for compatibility.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buffer_items: Option<u64>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            version: FORMAT_VERSION,
            generated_by: None,
            cluster_name: "mizuya".to_owned(),
            mode: Mode::Ha,
            name: None,
            bind_addr: None,
            http_addr: SocketAddr::from(([0, 0, 0, 0], DEFAULT_HTTP_PORT)),
            peers: Vec::new(),
            former_size: None,
            surge_node: None,
            addresses: Vec::new(),
            near_cache_size: None,
            dmap_name: "cc-relay".to_owned(),
            environment: Environment::Lan,
            compatible_environment: None,
            hash_seed: None,
            replica_count: 2,
            read_quorum: 1,
            read_from: ReadFrom::Primary,
            write_quorum: 1,
            member_count_quorum: MemberQuorum::Auto,
            settings_generation: 0,
            revision: String::new(),
            leave_timeout: Duration::from_secs(5),
            bootstrap_timeout: Duration::from_secs(10),
            rejoin_timeout: Duration::from_mins(2),
            grace_period: Duration::from_mins(5),
            repair_after: Duration::from_mins(10),
            allow_eviction: false,
            restore_timeout: Duration::from_mins(5),
            partitions: 256,
            max_memory: None,
            memory_limit: None,
            eviction: Eviction::Auto,
            data_dir: None,
            data_key: None,
            accept_unencrypted: None,
            snapshot_interval: Duration::from_mins(5),
            restore: Restore::Strict,
            near_cache_ttl: Duration::ZERO,
            sizing: Sizing::default(),
            isolation: Isolation::Auto,
            security: Security::default(),
            auth: Auth::default(),
            tls: Tls::default(),
            clients: ClientLimits::default(),
            maps: Vec::new(),
            origins: Vec::new(),
            loads: None,
            watched_tables: BTreeSet::new(),
            single: Single::default(),
            log: "info".to_owned(),
        }
    }
}

/// Why a settings file cannot be used.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SettingsError {
    /// Not YAML, or a value of the wrong type.
    #[error("cannot parse the settings: {0}")]
    Yaml(String),
    /// A setting that doesn't exist, usually a typo.
    #[error("unknown setting '{path}'; {hint}")]
    Unknown {
        /// The setting's keys, joined by dots.
        path: String,
        /// A suggested fix.
        hint: String,
    },
    /// A newer format than this program reads.
    #[error("settings of format version {0} need a newer node; this one reads up to {FORMAT_VERSION}")]
    NewerFormat(u32),
    /// An invalid value, and how to fix it.
    #[error("{0}")]
    Invalid(String),
}

/// Valid settings and the warnings about them.
#[derive(Debug)]
pub struct Loaded {
    /// All settings, with defaults for those that the file doesn't have.
    pub settings: Settings,
    /// For the log: unknown settings, and combinations that survive fewer failures than one would expect.
    pub warnings: Vec<String>,
}

impl Settings {
    /// Parses and validates the text of a settings file.
    pub fn load(text: &str) -> Result<Loaded, SettingsError> {
        let mut yaml = document::parse(text)?;
        if let Some(version) = yaml.get("version").and_then(serde_yaml_ng::Value::as_u64)
            && version > u64::from(FORMAT_VERSION)
        {
            return Err(SettingsError::NewerFormat(version as u32));
        }
        let mut warnings = cc_relay::flatten(&mut yaml)?;
        let generated = yaml.get("generated_by").is_some();
        let settings: Self = loop {
            match unknown::parse(&mut yaml) {
                Ok(settings) => break settings,
                Err(SettingsError::Unknown { path, .. }) if generated && warnings.len() < MAX_UNKNOWN => {
                    warnings.push(format!("unknown setting '{path}' from a newer operator is ignored"));
                }
                Err(error) => return Err(error),
            }
        };
        warnings.extend(settings.check()?);
        Ok(Loaded { settings, warnings })
    }

    /// Serializes the settings as YAML.
    pub fn to_yaml(&self) -> Result<String, SettingsError> {
        serde_yaml_ng::to_string(self).map_err(|e| SettingsError::Yaml(e.to_string()))
    }

    /// Validates the settings. Returns warnings about valid ones.
    pub fn check(&self) -> Result<Vec<String>, SettingsError> {
        self.validate().map_err(SettingsError::Invalid)
    }

    fn validate(&self) -> Result<Vec<String>, String> {
        let client_port = self.client_address().port();
        if self.version == 0 {
            return Err(format!("version: 0 is not a valid format version; use {FORMAT_VERSION}"));
        }
        let http_port = self.http_addr.port();
        if client_port == 0 || client_port > u16::MAX - GOSSIP_PORT_OFFSET {
            return Err(format!(
                "bind_addr: port {client_port} leaves no room for the gossip port (port + 2); choose a lower one"
            ));
        }
        if [client_port, self.gossip_port()].contains(&http_port) {
            return Err(format!("http_addr: port {http_port} is the client or gossip port; choose another"));
        }
        if !(1..=16_384).contains(&self.partitions) {
            return Err(format!("partitions: {} must be between 1 and 16384", self.partitions));
        }
        if self.peers.len() > MAX_PEERS {
            return Err(format!("peers: {} entries are too many; list at most {MAX_PEERS}", self.peers.len()));
        }
        if let Some(size) = self.former_size.filter(|size| !(1..=self.peers.len()).contains(&(*size as usize))) {
            return Err(format!("former_size: {size} must be between 1 and the number of peers"));
        }
        if !self.addresses.is_empty() && !self.peers.is_empty() {
            return Err(
                "addresses: can't be combined with peers; a client sets addresses, and a member sets peers".to_owned()
            );
        }
        if self.replica_count == 0 || self.replica_count > 16 {
            return Err(format!("replica_count: {} must be between 1 and 16", self.replica_count));
        }
        for (name, quorum) in [("read_quorum", self.read_quorum), ("write_quorum", self.write_quorum)] {
            if quorum == 0 || quorum > self.replica_count {
                return Err(format!("{name}: {quorum} must be between 1 and replica_count ({})", self.replica_count));
            }
        }
        let has_plain_replicas = self.replica_count > 1 && self.read_quorum == 1 && self.near_cache_ttl.is_zero();
        if self.read_from == ReadFrom::Nearest && !has_plain_replicas {
            return Err("read_from: nearest needs a replica_count above 1, a read_quorum of 1, and no near_cache_ttl"
                .to_owned());
        }
        if self.sizing.window < Duration::from_secs(1) {
            return Err(format!("sizing.window: {} ms must be at least 1s", self.sizing.window.as_millis()));
        }
        if self.near_cache_ttl > MAX_NEAR_CACHE_TTL {
            return Err(format!(
                "near_cache_ttl: {} ms must be at most {} ms; 0 for none",
                self.near_cache_ttl.as_millis(),
                MAX_NEAR_CACHE_TTL.as_millis()
            ));
        }
        if let Some(bytes) = self.max_memory.filter(|bytes| *bytes < MIN_MAX_MEMORY) {
            return Err(format!("max_memory: {bytes} bytes hold almost nothing; add a unit, as in 512Mi"));
        }
        log::filter(&self.log).map_err(|problem| format!("log: {problem}"))?;
        self.auth.check()?;
        if self.single.max_cost == Some(0) {
            return Err("max_cost: 0 would store nothing; give a size such as 100Mi, or use mode disabled".to_owned());
        }
        self.clients.check()?;
        map_settings::check(&self.maps, &self.dmap_name)?;
        origin::check(&self.origins, &[client_port, self.gossip_port(), http_port])?;
        if let Some(loads) = &self.loads {
            if !loads.public && (self.auth.dir.is_none() || self.auth.anonymous) {
                return Err(
                    "loads: every client could read these tables without a password; set auth without anonymous \
                     clients, or public: true"
                        .to_owned(),
                );
            }
            loads.check().map_err(|problem| format!("loads: {problem}"))?;
        }
        let mut warnings = self.check_peers()?;
        if self.mode == Mode::Ha && !self.peers.is_empty() {
            warnings.extend(self.quorums().warnings());
        }
        if self.mode == Mode::Ha && self.environment == Environment::Local {
            warnings.push(
                "environment: the probe timeout of local, 200 ms, is above its probe interval; using 100 ms".to_owned(),
            );
        }
        Ok(warnings)
    }

    fn check_peers(&self) -> Result<Vec<String>, String> {
        let mut warnings = Vec::new();
        for peer in &self.peers {
            match host_and_port(peer) {
                None => {
                    return Err(format!(
                        "peers: '{peer}' must be host:port with the gossip port, such as cache-2:3322 or [fd00::2]:3322"
                    ));
                }
                Some((_, port)) if port == self.client_address().port() => warnings.push(format!(
                    "peers: '{peer}' names the client port {port}; peers are reached on the gossip port {} (client \
                     port + 2)",
                    self.gossip_port()
                )),
                Some(_) => {}
            }
        }
        Ok(warnings)
    }

    /// Whether the operator generated these settings, in which case messages must not advise editing the file.
    pub fn is_from_operator(&self) -> bool {
        self.generated_by.is_some()
    }

    /// Whether other members can join. The operator lists a `single` node as its own peer, so that the node can hand
    /// over its keys when the cache changes to `ha` or its pod is replaced.
    pub fn is_clustered(&self) -> bool {
        self.mode == Mode::Ha || (self.mode == Mode::Single && self.generated_by.is_some() && !self.peers.is_empty())
    }

    /// Returns the configured memory for a node's entries: `max_memory`, or in mode `single` also `max_cost` if that is
    /// lower.
    pub fn entries_limit(&self) -> Option<u64> {
        let max_cost = self.single.max_cost.filter(|_| self.mode == Mode::Single);
        self.max_memory.into_iter().chain(max_cost).min()
    }

    pub fn environments(&self) -> Environments {
        Environments::new(self.environment, self.compatible_environment)
    }

    /// Fails in a pod that was restored into another namespace with the original's settings and certificates, because
    /// it would join the original cluster.
    pub fn check_namespace(&self) -> Result<(), SettingsError> {
        let domains: Vec<_> = self.peers.iter().filter_map(|peer| Some(domain_of(host_and_port(peer)?.0))).collect();
        match self.name.as_deref().filter(|_| self.is_from_operator() && !domains.is_empty()) {
            Some(name) if !domains.contains(&domain_of(name)) => Err(SettingsError::Invalid(format!(
                "these settings belong to the cache {}, and this node is {name}; the operator replaces them",
                self.cluster_name
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the addresses to try, in order, when binding `address`.
    pub fn listen_at(&self, address: SocketAddr) -> Vec<SocketAddr> {
        // In a handwritten file, `0.0.0.0` may be meant to exclude IPv6.
        if self.generated_by.is_some() { both_families(address) } else { vec![address] }
    }

    /// Returns `bind_addr` or its default.
    pub fn client_address(&self) -> SocketAddr {
        self.bind_addr.unwrap_or(SocketAddr::from(([0, 0, 0, 0], DEFAULT_CLIENT_PORT)))
    }

    /// The port for gossip (UDP) and for streams between members (TCP).
    pub fn gossip_port(&self) -> u16 {
        self.client_address().port().saturating_add(GOSSIP_PORT_OFFSET)
    }

    /// The settings that quorum rules apply to. Members are the peers and this node.
    pub fn quorums(&self) -> Quorums {
        let own = self.name.as_deref();
        let listed = self.peers.iter().any(|peer| host_and_port(peer).is_some_and(|(host, _)| Some(host) == own));
        Quorums {
            members: self.peers.len() as u32 + u32::from(!listed),
            has_arbiter: false,
            factor: self.replica_count,
            read: self.read_quorum,
            write: self.write_quorum,
            member_count: self.member_count_quorum,
        }
    }
}

/// Returns a host name without its first label. All members of a CacheCluster share this domain.
pub fn domain_of(host: &str) -> Option<&str> {
    host.split_once('.').map(|(_, domain)| domain)
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a whole number, or a number with its unit, such as 1.5Gi or 90s")]
enum NumberOrText {
    Number(u64),
    Text(String),
}

mod duration {
    use super::{Duration, NumberOrText, parse_duration};
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&format!("{}ms", value.as_millis()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        match NumberOrText::deserialize(from)? {
            NumberOrText::Number(n) => Ok(Duration::from_secs(n)),
            NumberOrText::Text(text) => parse_duration(&text)
                .ok_or_else(|| serde::de::Error::custom(format!("'{text}' is not a duration; write 5s, 500ms or 2m"))),
        }
    }
}

fn deserialize_bytes<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    match NumberOrText::deserialize(from)? {
        NumberOrText::Number(n) => Ok(n),
        NumberOrText::Text(text) => parse_bytes(&text)
            .ok_or_else(|| serde::de::Error::custom(format!("'{text}' is not a size; write 1000, 64Mi or 2Gi"))),
    }
}

fn deserialize_optional_bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    #[derive(Deserialize)]
    struct Bytes(#[serde(deserialize_with = "deserialize_bytes")] u64);

    Ok(Option::<Bytes>::deserialize(from)?.map(|b| b.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_two_node_file_loads_and_warns_that_it_survives_no_failure() {
        let loaded = Settings::load(
            "mode: ha\nname: cc-relay-1\nbind_addr: 0.0.0.0:3320\ndmap_name: cc-relay\nenvironment: lan\npeers: \
             ['cc-relay-2:3322']\nreplica_count: 2\nread_quorum: 1\nwrite_quorum: 1\nmember_count_quorum: \
             2\nleave_timeout: 5s\n",
        )
        .unwrap();
        assert_eq!(loaded.settings.gossip_port(), 3322);
        assert!(loaded.warnings.iter().any(|w| w.contains("survive no failure")), "{:?}", loaded.warnings);
    }

    #[test]
    fn a_peer_on_the_client_port_is_named_with_the_right_port() {
        let loaded = Settings::load("peers: ['other:3320']").unwrap();
        assert!(loaded.warnings.iter().any(|w| w.contains("names the client port 3320") && w.contains("3322")));
    }

    #[test]
    fn broken_files_say_what_is_wrong_and_what_to_do() {
        let cases = [
            ("mode: [", "cannot parse the settings"),
            ("mood: ha", "unknown setting 'mood'"),
            ("auth: {permisions: {}}", "unknown setting 'auth.permisions'; did you mean 'permissions'?"),
            ("maps: [{rules: [{serveStale: 1s}]}]", "'maps[0].rules[0].serveStale'; did you mean 'serve_stale'?"),
            ("maps: [{rules: [{drill: {xyz: 1}}]}]", "(known: percent, until,"),
            ("mode: cluster", "unknown variant"),
            ("version: 99", "need a newer node"),
            ("bind_addr: 0.0.0.0:65535", "no room for the gossip port"),
            ("http_addr: 0.0.0.0:3322", "is the client or gossip port"),
            ("replica_count: 2\nwrite_quorum: 3", "write_quorum: 3 must be between 1 and replica_count (2)"),
            ("read_quorum: 0", "read_quorum: 0"),
            ("{read_from: nearest, replica_count: 1}", "read_from: nearest needs"),
            ("{read_from: nearest, replica_count: 2, read_quorum: 2}", "read_from: nearest needs"),
            ("{read_from: nearest, replica_count: 2, near_cache_ttl: 50ms}", "read_from: nearest needs"),
            ("peers: [nowhere]", "must be host:port"),
            ("{peers: ['a:3322'], former_size: 2}", "the number of peers"),
            ("peers: ['tcp://a:3322']", "must be host:port"),
            ("log: fatal", "log: 'fatal' is not a valid filter"),
            ("partitions: 0", "between 1 and 16384"),
            ("leave_timeout: soon", "is not a duration"),
            ("max_memory: lots", "is not a size"),
            ("eviction: fifo", "unknown variant `fifo`, expected one of `auto`, `lru`, `lfu`"),
            ("member_count_quorum: most", "must be a number or auto"),
        ];
        for (text, expected) in cases {
            let error = Settings::load(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_generated_file_with_an_unknown_setting_loads_with_a_warning() {
        let loaded =
            Settings::load("generated_by: operator/9\nhologram: true\ntls: {color: red, optional: true}").unwrap();
        assert!(["'hologram'", "'tls.color'"].iter().all(|name| loaded.warnings.iter().any(|w| w.contains(name))));
        assert!(loaded.settings.tls.optional);
    }

    #[test]
    fn a_copy_of_the_settings_in_another_namespace_is_refused() {
        let check = |name: &str| {
            let text = format!("generated_by: operator\npeers: ['a-0.a-peers.shop.svc:3322']\nname: {name}");
            Settings::load(&text).unwrap().settings.check_namespace()
        };
        assert!(check("a-1.a-peers.shop.svc").is_ok() && check("a-1.a-peers.copy.svc").is_err());
    }

    #[test]
    fn what_is_written_is_read_back() {
        let settings = Settings {
            max_memory: Some(64 << 20),
            eviction: Eviction::Lfu,
            peers: vec!["a:3322".into(), "b:3322".into()],
            generated_by: Some("operator/0.1.0".into()),
            ..Settings::default()
        };
        assert_eq!(Settings::load(&settings.to_yaml().unwrap()).unwrap().settings, settings);
    }
}
