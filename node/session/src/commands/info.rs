//! `INFO`: statistics in the sections and fields of Redis.
//!
//! `node`, and the process and port in `server`, are about the node that answers. All other numbers are sums over the
//! nodes, and [counters](crate::activity::counters) include the nodes that are gone.

use std::{collections::BTreeMap, fmt::Write};

use bytes::Bytes;
use mizuya_cluster::protocol::event::InterestKind;
use mizuya_store::resp::Reply;
use mizuya_wire::admin::{
    ActivityRequest, CacheActivity, ClientTraffic, CommandStatistics, DatabaseSize, NodeActivity, Totals,
};

use super::{Answer, CommandContext, REDIS_VERSION, config};
use crate::{
    activity::counters::{COMMANDS, ERRORS, MICROSECONDS},
    backend::Backend,
};

type Lines = Vec<(String, String)>;

/// The sections in their order.
const TITLES: [&str; 14] = [
    "Server",
    "Clients",
    "Memory",
    "Persistence",
    "Stats",
    "Replication",
    "CPU",
    "Modules",
    "Commandstats",
    "Errorstats",
    "Latencystats",
    "Cluster",
    "Keyspace",
    "Node",
];
/// Sections that only `all`, `everything` or their own name selects.
const ON_REQUEST: [&str; 3] = ["Commandstats", "Latencystats", "Node"];

/// INFO [section ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Answer {
    let is_named = |name: &str| args[1..].iter().any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
    let is_default = args.len() == 1 || is_named("default");
    let is_wanted = |title: &&str| {
        is_named(title) || is_named("all") || is_named("everything") || is_default && !ON_REQUEST.contains(title)
    };
    let backend = context.backend;
    let sections: Vec<_> =
        TITLES.into_iter().filter(is_wanted).map(|title| (title, known_here(title, context))).collect();
    let needs_nodes = sections.iter().any(|(_, lines)| lines.is_none());
    let member = backend.identity().name.to_string();
    let policy = config::policy(backend.settings().eviction);
    let subscribed = [InterestKind::Channel, InterestKind::Pattern, InterestKind::ShardChannel];
    let subscribed = subscribed.map(|kind| backend.node().events().names(kind).len() as u64);
    let reply = move |cache: CacheActivity| {
        let sums = Sums { traffic: cache.traffic(), cache, member, policy, subscribed };
        let mut text = String::new();
        for (title, lines) in sections {
            // Writing to a string does not fail.
            let _ = write!(text, "{}# {title}\r\n", if text.is_empty() { "" } else { "\r\n" });
            for (name, value) in lines.unwrap_or_else(|| sums.section(title)) {
                let _ = write!(text, "{name}:{value}\r\n");
            }
        }
        Reply::Verbatim(text)
    };
    if needs_nodes {
        Answer::of_reachable_nodes(ActivityRequest::default(), reply)
    } else {
        reply(CacheActivity::default()).into()
    }
}

fn lines<V: ToString>(fields: impl IntoIterator<Item = (&'static str, V)>) -> Lines {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value.to_string())).collect()
}

/// Returns a section that this node can fill alone, or `None` if it needs all nodes' counters.
fn known_here(title: &str, context: &CommandContext<'_>) -> Option<Lines> {
    Some(match title {
        "Server" => server(context),
        "Persistence" => persistence(context.backend),
        "Replication" => replication(context.backend),
        "Modules" => Lines::new(),
        // A node that has not joined lacks the counters, which must not seem to fall.
        "Stats" | "CPU" | "Commandstats" | "Errorstats"
            if context.backend.ready().is_err() && is_loading(context.backend) =>
        {
            Lines::new()
        }
        "Cluster" => lines([("cluster_enabled", u8::from(context.is_redis_cluster()))]),
        _ => return None,
    })
}

/// Without a topology, commands wait and then fail with `LOADING`.
fn is_loading(backend: &Backend) -> bool {
    backend.node().routing().topology.is_none()
}

/// Describes a Redis without RDB and AOF. The nodes' own snapshots have metrics.
fn persistence(backend: &Backend) -> Lines {
    let clock = backend.clock();
    lines([
        ("loading", if is_loading(backend) { "1" } else { "0" }),
        ("async_loading", "0"),
        ("rdb_changes_since_last_save", "0"),
        ("rdb_bgsave_in_progress", "0"),
        // A Redis that has never saved reports the time of its start.
        ("rdb_last_save_time", &(clock.wall.saturating_sub(uptime_ms(backend)) / 1000).to_string()),
        ("rdb_last_bgsave_status", "ok"),
        ("rdb_last_bgsave_time_sec", "-1"),
        ("rdb_current_bgsave_time_sec", "-1"),
        ("aof_enabled", "0"),
        ("aof_rewrite_in_progress", "0"),
        ("aof_rewrite_scheduled", "0"),
        ("aof_last_rewrite_time_sec", "-1"),
        ("aof_current_rewrite_time_sec", "-1"),
        ("aof_last_bgrewrite_status", "ok"),
        ("aof_last_write_status", "ok"),
    ])
}

/// Describes a Redis without replicas, so that no client looks for one to read from.
fn replication(backend: &Backend) -> Lines {
    lines([
        ("role", "master"),
        ("connected_slaves", "0"),
        ("master_failover_state", "no-failover"),
        ("master_replid", &cluster_id(backend)),
        ("master_replid2", &"0".repeat(40)),
        ("master_repl_offset", "0"),
        ("second_repl_offset", "-1"),
        ("repl_backlog_active", "0"),
        ("repl_backlog_size", "0"),
        ("repl_backlog_first_byte_offset", "0"),
        ("repl_backlog_histlen", "0"),
    ])
}

fn cluster_id(backend: &Backend) -> String {
    format!("{:040x}", backend.node().routing().topology.as_ref().map_or(0, |topology| topology.cluster.0))
}

/// Returns the age of the cluster, which outlasts its processes.
fn uptime_ms(backend: &Backend) -> u64 {
    backend.node().reports().cluster_age(backend.clock().now)
}

fn server(context: &CommandContext<'_>) -> Lines {
    let backend = context.backend;
    let up = uptime_ms(backend) / 1000;
    let identity = backend.identity();
    lines([
        ("redis_version", REDIS_VERSION.to_owned()),
        ("redis_git_sha1", "00000000".to_owned()),
        ("redis_git_dirty", "0".to_owned()),
        ("redis_build_id", "0".to_owned()),
        ("redis_mode", context.redis_mode().to_owned()),
        ("os", std::env::consts::OS.to_owned()),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", backend.host().process_id().to_string()),
        ("run_id", cluster_id(backend)),
        ("tcp_port", identity.client_port.to_string()),
        ("server_time_usec", (backend.clock().wall * 1000).to_string()),
        ("uptime_in_seconds", up.to_string()),
        ("uptime_in_days", (up / 86_400).to_string()),
        ("mizuya_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("mizuya_mode", backend.mode().to_owned()),
        ("mizuya_member", identity.name.to_string()),
    ])
}

struct Sums {
    cache: CacheActivity,
    traffic: ClientTraffic,
    /// The node that answers.
    member: String,
    policy: &'static str,
    /// The numbers of channels, patterns and shard channels with subscribers.
    subscribed: [u64; 3],
}

impl Sums {
    fn of_nodes(&self, number: impl Fn(&NodeActivity) -> u64) -> u64 {
        self.cache.nodes.iter().map(number).sum()
    }

    fn total(&self, number: fn(&Totals) -> u64) -> u64 {
        self.of_nodes(|node| node.totals.as_ref().map_or(0, number))
    }

    fn counter(&self, name: &str) -> u64 {
        self.cache.counters.get(name).copied().unwrap_or_default()
    }

    /// Returns the counters that have a prefix and are above 0, by the rest of their names.
    fn counters(&self, prefix: &str) -> BTreeMap<&str, u64> {
        let counters = self.cache.counters.iter().filter(|(_, count)| **count > 0);
        counters.filter_map(|(name, count)| Some((name.strip_prefix(prefix)?, *count))).collect()
    }

    fn section(&self, title: &str) -> Lines {
        let seconds = |micros: u64| format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
        match title {
            "Clients" => lines([
                ("connected_clients", self.traffic.open_connections),
                ("maxclients", self.of_nodes(|node| node.max_clients)),
                ("blocked_clients", 0),
                ("tracking_clients", self.of_nodes(|node| node.tracking_clients)),
                ("pubsub_clients", self.traffic.subscribers),
            ]),
            "Memory" => self.memory(),
            "Stats" => self.stats(),
            "CPU" => lines([
                ("used_cpu_sys", seconds(self.counter("used_cpu_sys"))),
                ("used_cpu_user", seconds(self.counter("used_cpu_user"))),
                ("used_cpu_sys_children", seconds(0)),
                ("used_cpu_user_children", seconds(0)),
            ]),
            "Commandstats" => self.commands(),
            "Errorstats" => self.errors(),
            "Latencystats" => self.traffic.commands.iter().filter_map(latency_line).collect(),
            "Keyspace" => self.keyspace(),
            _ => self.node(),
        }
    }

    fn memory(&self) -> Lines {
        let used = self.total(|totals| totals.bytes);
        let most = self.total(|totals| totals.max_bytes);
        let resident = self.of_nodes(|node| node.resident_bytes);
        let peak = self.of_nodes(|node| node.peak_bytes);
        lines([
            ("used_memory", used.to_string()),
            ("used_memory_human", human(used)),
            ("used_memory_rss", resident.to_string()),
            ("used_memory_rss_human", human(resident)),
            ("used_memory_peak", peak.to_string()),
            ("used_memory_peak_human", human(peak)),
            ("used_memory_peak_perc", format!("{:.2}%", 100.0 * used as f64 / peak.max(1) as f64)),
            ("used_memory_dataset", used.to_string()),
            ("maxmemory", most.to_string()),
            ("maxmemory_human", human(most)),
            ("maxmemory_policy", self.policy.to_owned()),
            ("mem_fragmentation_ratio", format!("{:.2}", resident as f64 / used.max(1) as f64)),
            ("mem_fragmentation_bytes", (resident as i64 - used as i64).to_string()),
            ("mem_allocator", "mimalloc".to_owned()),
            ("mizuya_memory_budget", self.total(|totals| totals.budget_bytes).to_string()),
        ])
    }

    fn stats(&self) -> Lines {
        let kept = |name| (name, self.counter(name));
        let kib = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
        let rates = lines([
            ("instantaneous_ops_per_sec", self.of_nodes(|node| node.commands_per_second).to_string()),
            ("instantaneous_input_kbps", kib(self.of_nodes(|node| node.received_bytes_per_second))),
            ("instantaneous_output_kbps", kib(self.of_nodes(|node| node.sent_bytes_per_second))),
        ]);
        let counters = lines([
            kept("total_connections_received"),
            ("total_commands_processed", self.counters(COMMANDS).values().sum()),
            kept("total_net_input_bytes"),
            kept("total_net_output_bytes"),
            kept("rejected_connections"),
            ("sync_full", 0),
            ("sync_partial_ok", 0),
            ("sync_partial_err", 0),
            kept("expired_keys"),
            kept("evicted_keys"),
            kept("keyspace_hits"),
            kept("keyspace_misses"),
            ("pubsub_channels", self.subscribed[0]),
            ("pubsub_patterns", self.subscribed[1]),
            ("pubsubshard_channels", self.subscribed[2]),
            ("latest_fork_usec", 0),
            ("total_forks", 0),
            kept("client_output_buffer_limit_disconnections"),
            ("total_error_replies", self.counters(ERRORS).values().sum()),
            kept("mizuya_event_gaps"),
            kept("mizuya_lost_partitions"),
            ("mizuya_nodes", self.cache.nodes.len() as u64),
            ("mizuya_unreachable_nodes", self.cache.unreachable.len() as u64),
        ]);
        [counters, rates].concat()
    }

    fn commands(&self) -> Lines {
        let line = |(name, calls): (&str, u64)| {
            let micros = self.counter(&format!("{MICROSECONDS}{name}"));
            let mean = micros as f64 / calls as f64;
            (format!("{COMMANDS}{name}"), format!("calls={calls},usec={micros},usec_per_call={mean:.2}"))
        };
        self.counters(COMMANDS).into_iter().map(line).collect()
    }

    fn errors(&self) -> Lines {
        let line = |(code, count)| (format!("{ERRORS}{code}"), format!("count={count}"));
        self.counters(ERRORS).into_iter().map(line).collect()
    }

    fn keyspace(&self) -> Lines {
        let sizes = DatabaseSize::merged(self.cache.nodes.iter().flat_map(|node| node.databases.clone()));
        let line = |DatabaseSize { database, keys, expires, ttl_sum_ms }| {
            (format!("db{database}"), format!("keys={keys},expires={expires},avg_ttl={}", ttl_sum_ms / expires.max(1)))
        };
        sizes.into_iter().map(line).collect()
    }

    fn node(&self) -> Lines {
        let Some(node) = self.cache.nodes.iter().find(|node| node.member == self.member) else { return Lines::new() };
        let totals = node.totals.unwrap_or_default();
        lines([
            ("node_connected_clients", node.traffic.as_ref().map_or(0, |traffic| traffic.open_connections)),
            ("node_keys", totals.keys),
            ("node_used_memory", totals.bytes),
            ("node_used_memory_rss", node.resident_bytes),
            ("node_maxmemory", totals.max_bytes),
        ])
    }
}

fn latency_line(command: &CommandStatistics) -> Option<(String, String)> {
    let latency = command.latency();
    let [median, p99, p999] = [0.5, 0.99, 0.999].map(|share| latency.quantile(share));
    let values = format!("p50={:.3},p99={:.3},p99.9={:.3}", median?, p99?, p999?);
    Some((format!("latency_percentiles_usec_{}", command.name), values))
}

/// Formats bytes with Redis' units and rounding, as in `used_memory_human`.
fn human(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.2}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_as_redis_writes_them() {
        for (bytes, text) in
            [(0, "0B"), (1023, "1023B"), (1024, "1.00K"), (1_480_400, "1.41M"), (25_276_510_208, "23.54G")]
        {
            assert_eq!(human(bytes), text);
        }
    }
}
