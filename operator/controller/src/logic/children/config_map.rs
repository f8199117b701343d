//! The `ConfigMap` with the nodes' settings file, and which settings need a restart.
//!
//! | setting | how a change reaches a running node |
//! |---|---|
//! | `replica_count`, `read_from` and the three quorums | over the admin service (rule O1, live settings) |
//! | the live half of [`Settings::split`] | nodes reload the mounted file (rule O25, secrets of users) |
//! | `former_size`, `accept_unencrypted`, `hash_seed`, `settings_generation`, `generated_by` | only at a start |
//! | everything else | by a rolling restart: a hash of these settings is an annotation of the pod template |

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use k8s_openapi::api::core::v1::ConfigMap;
use mizuya_settings::{
    Auth, ClientLimits, Drill, Environments, KeyRule, MapSettings, Origin, RequestBodies, Security, Settings, Sizing,
    Tls, TrafficDistribution, permissions, quorum::MemberQuorum,
};
use serde_json::{Value, json};

use super::{DesiredState, RenderError, bytes, invalidation, loads, pod_size::grace_period};
use crate::{
    crd::{self, CacheClusterSpec, LogLevel, TlsMode},
    logic::{
        autoscale, drift,
        names::{CLUSTER_ID_ANNOTATION, Child, DEFAULT_PASSWORD_ANNOTATION},
    },
};

/// Key of the file in the `ConfigMap`.
pub const FILE: &str = "settings.yaml";
/// Folder of the settings file in the container.
pub const FOLDER: &str = "/etc/mizuya";
/// Folder of the node's volume in the container.
pub const DATA_FOLDER: &str = "/var/lib/mizuya";
/// Folder of the key for snapshots in the container, and the name of its file.
pub const DATA_KEY: (&str, &str) = ("/etc/mizuya-storage", "key");
/// Folder of the peer certificates and the gossip key in the container.
pub const SECURITY_FOLDER: &str = "/etc/mizuya/security";
/// Folder of the users' passwords in the container.
pub const USERS_FOLDER: &str = "/etc/mizuya-users";
/// Folder of the client port's certificate in the container.
pub const TLS_FOLDER: &str = "/etc/mizuya-tls";

pub fn render(desired: &DesiredState<'_>) -> Result<ConfigMap, RenderError> {
    let settings = settings(desired)?;
    let text = settings.to_yaml().map_err(|e| RenderError(e.to_string()))?;
    let mut files = BTreeMap::from([(FILE.to_owned(), text)]);
    if let Some(spec) = &desired.cluster.spec.postgres {
        files.insert(invalidation::FILE.to_owned(), invalidation::settings(desired, spec)?);
    }
    Ok(with_files(desired, files))
}

/// Returns the `live` object with the [revocations](Auth::with_revocations) of a refused spec, if they change it.
pub fn with_revocations(desired: &DesiredState<'_>, live: &Value) -> Option<ConfigMap> {
    let edited = &desired.cluster.spec.auth.as_ref()?.permissions;
    let mut files: BTreeMap<String, String> = serde_json::from_value(live["data"].clone()).ok()?;
    let mut settings = Settings::load(files.get(FILE)?).ok()?.settings;
    settings.auth = Some(settings.auth.with_revocations(edited)).filter(|auth| *auth != settings.auth)?;
    settings.revision = String::new();
    settings.revision = revision(&settings);
    files.insert(FILE.to_owned(), settings.to_yaml().ok()?);
    Some(with_files(desired, files))
}

fn with_files(desired: &DesiredState<'_>, files: BTreeMap<String, String>) -> ConfigMap {
    let mut metadata = desired.id.metadata(Child::Settings);
    if let Some(id) = desired.stored_cluster_id {
        metadata.annotations.get_or_insert_default().insert(CLUSTER_ID_ANNOTATION.to_owned(), id.to_owned());
    }
    if desired.has_default_password {
        metadata.annotations.get_or_insert_default().insert(DEFAULT_PASSWORD_ANNOTATION.to_owned(), true.to_string());
    }
    ConfigMap { metadata, data: Some(files), ..ConfigMap::default() }
}

/// Builds the nodes' settings, and validates them as a node would.
pub fn settings(desired: &DesiredState<'_>) -> Result<Settings, RenderError> {
    let spec = &desired.cluster.spec;
    let id = &desired.id;
    let gossip = spec.ports.gossip_port();
    let nodes = (0..desired.peers).map(|ordinal| id.member(ordinal));
    let peers = nodes.chain(desired.has_arbiter.then(|| id.arbiter_member())).map(|name| format!("{name}:{gossip}"));
    let default_map = spec.olric.default_map.clone().unwrap_or_else(|| Settings::default().dmap_name);
    let mut maps = maps(spec)?;
    let replication = spec.effective_replication();
    let storage = spec.storage.clone().unwrap_or_default();
    let Environments { nearest, farthest } = desired.environments;
    if !spec.origins.is_empty() {
        Origin::add_tag_rule(&mut maps, &default_map);
    }
    if let Some(spec) = &spec.postgres {
        invalidation::add_fill_windows(&mut maps, &default_map, spec)?;
    }
    let mut settings = Settings {
        generated_by: Some("mizuya-operator".to_owned()),
        cluster_name: id.cluster_name(),
        mode: spec.mode.into(),
        bind_addr: Some(address(spec.ports.client)?),
        http_addr: address(spec.ports.http)?,
        peers: if spec.is_clustered() { peers.collect() } else { Vec::new() },
        former_size: desired.former_size,
        surge_node: desired.surged_from.map(|ordinal| id.member(ordinal)),
        dmap_name: default_map,
        environment: nearest,
        compatible_environment: (farthest != nearest).then_some(farthest),
        hash_seed: Some(desired.hash_seed),
        replica_count: replication.factor as u32,
        read_quorum: replication.read_quorum as u32,
        read_from: replication.read_from.into(),
        write_quorum: replication.write_quorum as u32,
        member_count_quorum: replication.member_count_quorum,
        settings_generation: desired.cluster.metadata.generation.unwrap_or_default() as u64,
        leave_timeout: spec.leave_timeout.into(),
        grace_period: grace_period(spec),
        repair_after: replication.repair_after.into(),
        allow_eviction: spec.changes.allow_eviction,
        partitions: u16::try_from(spec.partitions)
            .map_err(|_| RenderError(format!("partitions: {} must be between 1 and 16384", spec.partitions)))?,
        max_memory: bytes("memory.maxMemory", spec.memory.max_memory.as_ref())?,
        memory_limit: desired.memory_limit,
        eviction: spec.memory.eviction.into(),
        data_dir: spec.storage.as_ref().map(|_| DATA_FOLDER.to_owned()),
        data_key: storage.encryption_secret_name.as_ref().map(|_| format!("{}/{}", DATA_KEY.0, DATA_KEY.1)),
        accept_unencrypted: storage.encryption_secret_name.as_ref().map(|_| desired.adds_encryption),
        snapshot_interval: storage.snapshot_interval.into(),
        restore: storage.restore.into(),
        restore_timeout: storage.restore_timeout.into(),
        isolation: spec.isolation.into(),
        sizing: Sizing {
            window: autoscale::window(spec.sizing.shrink_after.into()),
            max_nodes: spec.autoscaling.map_or(0, |limits| number(limits.max_replicas)),
        },
        near_cache_ttl: spec.hot_keys.near_cache_ttl.map_or(Settings::default().near_cache_ttl, Duration::from),
        security: Security { dir: Some(SECURITY_FOLDER.to_owned()), insecure: false },
        auth: auth(spec.auth.as_ref())?,
        tls: tls(spec.tls.as_ref()),
        clients: client_settings(desired)?,
        maps,
        origins: spec.origins.iter().map(origin).collect(),
        loads: loads::settings(spec)?,
        watched_tables: spec.postgres.as_ref().map_or_default(invalidation::watched_tables),
        log: log_filter(spec.logging.level).to_owned(),
        ..Settings::default()
    };
    settings.check().map_err(|e| RenderError(e.to_string()))?;
    settings.revision = revision(&settings);
    Ok(settings)
}

/// Hashes the hot-reloaded settings. Nodes report this hash once they have applied them.
fn revision(settings: &Settings) -> String {
    // No operation needs to wait until the nodes have read a new list of peers.
    let live = Settings { peers: Vec::new(), ..settings.clone() }.split().live;
    drift::hash(&json!(live))
}

/// Raises verbosity only for Mizuya's own crates, whose names begin with `mizuya`.
fn log_filter(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "info,mizuya=debug",
        LogLevel::Trace => "info,mizuya=trace",
    }
}

fn auth(spec: Option<&crd::Auth>) -> Result<Auth, RenderError> {
    let Some(spec) = spec else { return Ok(Auth::default()) };
    let rules = |(user, rules): (&String, &String)| match permissions::parse(user, rules) {
        Ok(rules) => Ok((user.clone(), permissions::to_text(&rules))),
        Err(error) => Err(RenderError(format!("auth.permissions: {user}: {error}"))),
    };
    let permissions = spec.permissions.iter().map(rules).collect::<Result<BTreeMap<_, _>, _>>()?;
    Ok(Auth { dir: Some(USERS_FOLDER.to_owned()), anonymous: spec.allow_anonymous, permissions })
}

fn tls(spec: Option<&crd::Tls>) -> Tls {
    spec.map_or_else(Tls::default, |spec| Tls {
        dir: Some(TLS_FOLDER.to_owned()),
        optional: spec.mode == TlsMode::Optional,
        client_certificates: spec.require_client_certificate,
    })
}

/// Converts a spec number. A negative number becomes 0, which the settings' validation rejects where it is invalid.
fn number(number: i32) -> u32 {
    u32::try_from(number).unwrap_or_default()
}

/// Converts an optional duration. In the nodes' settings, zero means unset.
fn or_zero(duration: Option<crd::Duration>) -> Duration {
    duration.unwrap_or_default().into()
}

fn client_settings(desired: &DesiredState<'_>) -> Result<ClientLimits, RenderError> {
    let cache = &desired.cluster.spec;
    let spec = &cache.client_limits;
    let network = |text: &String| {
        text.parse()
            .map_err(|_| RenderError(format!("service.podNetworks: '{text}' is not a network such as 10.244.0.0/16")))
    };
    Ok(ClientLimits {
        redis_cluster: cache.service.redis_cluster,
        announce: cache.service.announce.clone(),
        service: Some(desired.id.endpoint(cache)),
        pod_networks: cache.service.pod_networks.as_ref().map(|list| list.iter().map(network).collect()).transpose()?,
        traffic_distribution: cache.service.traffic_distribution.map(|value| match value {
            crd::TrafficDistribution::PreferSameZone | crd::TrafficDistribution::PreferClose => {
                TrafficDistribution::SameZone
            }
            crd::TrafficDistribution::PreferSameNode => TrafficDistribution::SameMachine,
        }),
        max_connections: number(spec.max_connections),
        keyspace_events: desired.cluster.spec.keyspace_events.clone().unwrap_or_default(),
        idle_timeout: or_zero(spec.idle_timeout),
        commands_per_second: spec
            .commands_per_second
            .iter()
            .map(|(user, rate)| (user.clone(), number(*rate)))
            .collect(),
    })
}

fn origin(spec: &crd::Origin) -> Origin {
    let bodies = |bodies: &crd::RequestBodies| RequestBodies {
        ttl: bodies.ttl.into(),
        ignore_fields: bodies.ignore_fields.clone(),
    };
    Origin {
        name: spec.name.clone(),
        // An out-of-range port becomes 0, which the settings' validation rejects.
        port: u16::try_from(spec.port).unwrap_or_default(),
        url: spec.url.clone(),
        max_concurrent_requests: spec.max_concurrent_requests.map(number),
        timeout: spec.timeout.map_or(Origin::DEFAULT_TIMEOUT, Duration::from),
        default_ttl: or_zero(spec.default_ttl),
        error_ttl: spec.error_ttl.map_or(Origin::DEFAULT_ERROR_TTL, Duration::from),
        ignore_headers: spec.ignore_headers.clone(),
        request_bodies: spec.request_bodies.as_ref().map(bodies),
        ca_certificate: spec.ca_certificate.clone(),
        compare_one_in: spec.compare_one_in.map_or(0, number),
        warm_caches: spec.warm_caches.clone(),
    }
}

/// Converts the key policies. The first entry is the default map of Redis clients, if the spec configures it.
fn maps(spec: &CacheClusterSpec) -> Result<Vec<MapSettings>, RenderError> {
    let redis = MapSettings {
        max_concurrent_fills: spec.max_concurrent_fills.map_or(0, number),
        ..map_settings(spec, None, spec.default_ttl)?
    };
    let listed = spec.olric.maps.iter().map(|map| (&map.name, map.default_ttl));
    let of_rules = spec.rules.iter().filter_map(|rule| rule.map.as_ref());
    let others: BTreeSet<_> = of_rules.filter(|name| spec.olric.maps.iter().all(|map| map.name != **name)).collect();
    let named = listed.chain(others.into_iter().map(|name| (name, None)));
    let named = named.map(|(name, default_ttl)| map_settings(spec, Some(name), default_ttl));
    (redis != MapSettings::default()).then_some(Ok(redis)).into_iter().chain(named).collect()
}

fn map_settings(
    spec: &CacheClusterSpec,
    name: Option<&str>,
    default_ttl: Option<crd::Duration>,
) -> Result<MapSettings, RenderError> {
    let drill = |drill: &crd::Drill| Drill {
        percent: number(drill.percent),
        until: u64::try_from(drill.until.0.as_second()).unwrap_or_default(),
        max_reads_per_second: drill.max_misses_per_second.map_or(0, number),
        delay: or_zero(drill.delay),
    };
    let rule = |rule: &crd::KeyRule| {
        Ok(KeyRule {
            prefix: KeyRule::normalized_prefix(&rule.prefix),
            database: rule.database.map(|database| u8::try_from(database).unwrap_or(u8::MAX)),
            serve_stale: or_zero(rule.serve_stale),
            jitter: number(rule.jitter_percent),
            negative_ttl: or_zero(rule.negative_ttl),
            fill_window: or_zero(rule.fill_window),
            fill_timeout: or_zero(rule.fill_timeout),
            enabled_percent: rule.enabled_percent.map(u32::try_from).and_then(Result::ok),
            shadow: rule.shadow,
            max_memory: bytes("rules: maxMemory", rule.max_memory.as_ref())?.unwrap_or_default(),
            eviction: rule.eviction.map_or_default(Into::into),
            compress: rule.compress,
            compare_one_in: rule.compare_one_in.map_or(0, number),
            drill: rule.drill.as_ref().map(drill),
        })
    };
    Ok(MapSettings {
        name: name.map(str::to_owned),
        default_ttl: or_zero(default_ttl),
        max_concurrent_fills: 0,
        rules: spec.rules_of(name).map(rule).collect::<Result<_, _>>()?,
    })
}

/// Hashes the settings that need a restart (see the table above). Settings at their default are omitted, so that a
/// release that adds a setting restarts nothing.
pub fn restart_hash(desired: &DesiredState<'_>) -> Result<String, RenderError> {
    let constant = Settings { bind_addr: Some(Settings::default().client_address()), ..Settings::default() };
    let current = settings(desired)?;
    let settings = Settings {
        generated_by: None,
        former_size: None,
        accept_unencrypted: None,
        replica_count: constant.replica_count,
        read_quorum: constant.read_quorum,
        read_from: constant.read_from,
        write_quorum: constant.write_quorum,
        member_count_quorum: MemberQuorum::Auto,
        settings_generation: constant.settings_generation,
        hash_seed: None,
        // Nodes follow it, but the API promises a rolling restart for every change of `spec.memory`.
        max_memory: current.max_memory,
        ..current.split().startup
    };
    let defaults = json!(constant);
    let mut json = json!(settings);
    if let Some(fields) = json.as_object_mut() {
        fields.retain(|name, value| defaults.get(name) != Some(value));
    }
    Ok(drift::hash(&json))
}

/// Returns the wildcard listen address for `port`.
fn address<T: std::str::FromStr>(port: i32) -> Result<T, RenderError> {
    let text = format!("0.0.0.0:{port}");
    text.parse().map_err(|_| RenderError(format!("ports: {port} is not a valid port; use 1024 to 65533")))
}
