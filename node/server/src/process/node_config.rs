//! Turns the settings file into the configuration of the replication protocol.

use std::time::Duration;

use mizuya_cluster::{
    NearCacheConfig,
    config::{Config, Identity, RepairPolicy},
    membership::member::{Generation, MemberName, ProtocolRange},
    topology::{LiveSettings, electorate::MaxVoters},
};
use mizuya_settings::{Mode, Settings, host_and_port, memory::SHARE, quorum::MemberQuorum};
use mizuya_store::compression::Sampling;

use crate::{memory::limit::MemoryLimits, threads::usable_cores};

/// Bytes per second and core that transfers get on a busy node: about a quarter of what a core can send.
const MIN_TRANSFER_RATE_PER_CORE: f64 = 48e6;
/// However busy a node is, it can send all its entries in this many seconds.
const LONGEST_TRANSFER: u64 = 600;
/// Some keys make every gather fail, such as those with long values. A failure costs a round trip and counts some reads
/// twice, which this keeps below 2 % of them.
const GATHER_BACKOFF: u32 = 64;

/// Builds the protocol's configuration. `zone` and `machine` are empty if unknown. Logs a warning if the memory budget
/// is a guess.
pub(super) fn node_config(
    settings: &Settings,
    hash_seed: u64,
    zone: String,
    machine: String,
    is_arbiter: bool,
) -> Config {
    let is_alone = !settings.is_clustered();
    let name = settings.name.clone().unwrap_or_else(host_name);
    let limits = MemoryLimits::read(settings.entries_limit());
    if !is_arbiter {
        limits.warn_if_unexpected(settings.entries_limit());
    }
    let max_bytes = limits.entries;
    let configured = || settings.peers.iter().filter_map(|peer| host_and_port(peer));
    let peers = configured().filter(|(host, _)| *host != name).map(|(host, port)| (host.to_owned(), port)).collect();
    let first_names = |count: u32| configured().take(count as usize).map(|(host, _)| host.into()).collect();
    Config {
        identity: Identity {
            cluster_name: settings.cluster_name.clone(),
            name: MemberName::from(name.as_str()),
            generation: Generation(rand::random()),
            client_port: settings.client_address().port(),
            peer_port: settings.gossip_port(),
            environment: settings.environments().to_string(),
            default_map: settings.dmap_name.clone(),
            zone,
            machine,
            is_arbiter,
            protocols: if is_arbiter { ProtocolRange::OF_ARBITERS } else { ProtocolRange::SUPPORTED },
        },
        hash_seed: if is_alone && settings.hash_seed.is_none() { rand::random() } else { hash_seed },
        partitions: settings.partitions,
        live: LiveSettings {
            generation: settings.settings_generation,
            factor: if is_alone { 1 } else { settings.replica_count },
            read_quorum: if is_alone { 1 } else { settings.read_quorum },
            read_from: settings.read_from,
            write_quorum: if is_alone { 1 } else { settings.write_quorum },
            member_quorum: if is_alone { MemberQuorum::Fixed(1) } else { settings.member_count_quorum },
        },
        max_voters: MaxVoters::default(),
        timing: settings.environments().timing(),
        peers: if is_alone { Vec::new() } else { peers },
        elders: first_names(3),
        former_members: first_names(settings.former_size.unwrap_or_default()),
        max_bytes,
        eviction: settings.eviction,
        bootstrap_timeout: if is_alone { Duration::ZERO } else { settings.bootstrap_timeout },
        repair: RepairPolicy::of(settings),
        restore: settings.data_dir.is_some().then_some(settings.restore),
        isolation: settings.isolation,
        is_disabled: settings.mode == Mode::Disabled,
        near_cache: NearCacheConfig { ttl: settings.near_cache_ttl, hot_reads: NearCacheConfig::HOT_READS },
        total_reply_credit: SHARE.of(max_bytes) as u64,
        gather_backoff: GATHER_BACKOFF,
        sampling: Sampling::default(),
        min_transfer_rate: ((usable_cores(1) * MIN_TRANSFER_RATE_PER_CORE) as u64).max(max_bytes / LONGEST_TRANSFER),
    }
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    if name.trim().is_empty() { "localhost".to_owned() } else { name.trim().to_owned() }
}
