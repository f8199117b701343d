//! `INFO`: statistics of this node, in the sections and fields of Redis.

use std::{fmt::Write, process};

use bytes::Bytes;
use mizuya_store::resp::Reply;
use mizuya_wire::admin::{StatusReply, Totals};
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeVal,
};

use super::{CommandContext, REDIS_VERSION, cluster::redis_mode, config};
use crate::{client::clients::Traffic, engine::Engine, memory::limit::resident};

const SECTIONS: [&str; 8] = ["server", "clients", "memory", "stats", "replication", "cpu", "cluster", "keyspace"];

/// INFO [section ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let wanted: Vec<String> = args[1..].iter().map(|name| String::from_utf8_lossy(name).to_ascii_lowercase()).collect();
    let all = wanted.is_empty() || wanted.iter().any(|name| ["all", "default", "everything"].contains(&&name[..]));
    let engine = context.engine;
    let traffic = context.clients.traffic();
    let status = engine.node().status(engine.clock());
    let totals = status.totals.unwrap_or_default();
    let mut text = String::new();
    for section in SECTIONS.into_iter().filter(|section| all || wanted.iter().any(|name| name == section)) {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        let title = section[..1].to_uppercase() + &section[1..];
        let mut lines = lines(section, context, &traffic, &totals);
        if section == "stats" {
            lines.extend(of_all_nodes(&status));
        }
        // Writing to a string does not fail.
        let _ = write!(text, "# {}\r\n", if section == "cpu" { "CPU" } else { &title });
        for (name, value) in lines {
            let _ = write!(text, "{name}:{value}\r\n");
        }
    }
    Reply::Verbatim(text)
}

type Lines = Vec<(&'static str, String)>;

fn lines(section: &str, context: &CommandContext<'_>, traffic: &Traffic, totals: &Totals) -> Lines {
    let engine = context.engine;
    match section {
        "server" => server(engine),
        "clients" => {
            let open = traffic.open.to_string();
            let most = context.access.connections.limit().to_string();
            vec![("connected_clients", open), ("maxclients", most), ("blocked_clients", "0".to_owned())]
        }
        "memory" => memory_lines(engine, totals),
        "stats" => stats(traffic, totals),
        "replication" => vec![
            ("role", "master".to_owned()),
            ("connected_slaves", "0".to_owned()),
            ("master_repl_offset", "0".to_owned()),
        ],
        "cpu" => cpu(),
        "cluster" => vec![("cluster_enabled", u8::from(redis_mode(engine) == "cluster").to_string())],
        _ if totals.keys == 0 => Vec::new(),
        _ => vec![("db0", format!("keys={},expires=0,avg_ttl=0", totals.keys))],
    }
}

fn server(engine: &Engine) -> Lines {
    let up = engine.clock().now.since(engine.started()) / 1000;
    let identity = engine.identity();
    vec![
        ("redis_version", REDIS_VERSION.to_owned()),
        ("redis_mode", redis_mode(engine).to_owned()),
        ("os", std::env::consts::OS.to_owned()),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", process::id().to_string()),
        ("run_id", format!("{:024}{:016x}", 0, identity.generation.0)),
        ("tcp_port", identity.client_port.to_string()),
        ("server_time_usec", (engine.clock().wall * 1000).to_string()),
        ("uptime_in_seconds", up.to_string()),
        ("uptime_in_days", (up / 86_400).to_string()),
        ("mizuya_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("mizuya_mode", engine.mode().to_owned()),
        ("mizuya_member", identity.name.to_string()),
    ]
}

fn memory_lines(engine: &Engine, totals: &Totals) -> Lines {
    let resident = resident();
    vec![
        ("used_memory", totals.bytes.to_string()),
        ("used_memory_human", human(totals.bytes)),
        ("used_memory_rss", resident.to_string()),
        ("used_memory_rss_human", human(resident)),
        ("maxmemory", totals.max_bytes.to_string()),
        ("maxmemory_human", human(totals.max_bytes)),
        ("maxmemory_policy", config::policy(engine.settings().eviction).to_owned()),
        ("mem_fragmentation_ratio", format!("{:.2}", resident as f64 / (totals.bytes.max(1)) as f64)),
        ("mem_allocator", "mimalloc".to_owned()),
        ("mizuya_memory_budget", engine.node().budget().to_string()),
    ]
}

fn stats(traffic: &Traffic, totals: &Totals) -> Lines {
    [
        ("total_connections_received", traffic.accepted),
        ("total_commands_processed", traffic.commands),
        ("total_net_input_bytes", traffic.bytes_read),
        ("total_net_output_bytes", traffic.bytes_written),
        ("rejected_connections", traffic.refused),
        ("expired_keys", totals.expirations),
        ("evicted_keys", totals.evictions),
        ("keyspace_hits", totals.hits),
        ("keyspace_misses", totals.misses),
    ]
    .into_iter()
    .map(|(name, count)| (name, count.to_string()))
    .collect()
}

/// All other lines are about this node. What the others have counted is as old as their last heartbeat.
fn of_all_nodes(status: &StatusReply) -> Lines {
    let sum = |number: fn(&Totals) -> u64| {
        let members = status.members.iter().filter_map(|member| member.totals.as_ref());
        let all: u64 = members.map(number).sum();
        // A node that belongs to no cluster lists no members.
        all.max(status.totals.as_ref().map_or(0, number)).to_string()
    };
    vec![
        ("mizuya_cluster_keyspace_hits", sum(|totals| totals.hits)),
        ("mizuya_cluster_keyspace_misses", sum(|totals| totals.misses)),
        ("mizuya_cluster_evicted_keys", sum(|totals| totals.evictions)),
        ("mizuya_cluster_keys", sum(|totals| totals.keys)),
    ]
}

fn cpu() -> Lines {
    let seconds = |time: TimeVal| format!("{}.{:06}", time.tv_sec(), time.tv_usec());
    match getrusage(UsageWho::RUSAGE_SELF) {
        Ok(usage) => {
            vec![("used_cpu_sys", seconds(usage.system_time())), ("used_cpu_user", seconds(usage.user_time()))]
        }
        Err(_) => Vec::new(),
    }
}

/// With the units and the rounding of Redis.
fn human(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.2}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use mizuya_wire::admin::MemberSummary;

    use super::*;

    #[test]
    fn hits_of_all_nodes_are_added() {
        let member =
            |hits| MemberSummary { totals: Some(Totals { hits, ..Totals::default() }), ..MemberSummary::default() };
        let status = StatusReply { members: vec![member(3), member(4)], ..StatusReply::default() };
        assert_eq!(of_all_nodes(&status)[0], ("mizuya_cluster_keyspace_hits", "7".to_owned()));
        let alone = StatusReply { totals: member(5).totals, ..StatusReply::default() };
        assert_eq!(of_all_nodes(&alone)[0].1, "5");
    }

    #[test]
    fn sizes_are_written_as_redis_writes_them() {
        for (bytes, text) in
            [(0, "0B"), (1023, "1023B"), (1024, "1.00K"), (1_480_400, "1.41M"), (25_276_510_208, "23.54G")]
        {
            assert_eq!(human(bytes), text);
        }
    }
}
