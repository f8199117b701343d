//! What `top` shows, computed from two readings of cumulative counters. `--output` prints these types.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use mizuya_wire::{
    admin::{
        BigKey, CacheActivity, ClientGroup, ClientTraffic, Histogram, HotKey, NodeActivity, PrefixStatistics,
        SlowCommand,
    },
    stats::hit_ratio,
};
use serde::Serialize;

use crate::{
    diagnosis::keys::{MIN_TOTAL_SHARE, Waste, increase, min_count},
    output::units::share,
    snapshot::pod_of_member,
};

pub(super) struct Reading {
    pub(super) at: Timestamp,
    pub(super) activity: CacheActivity,
    /// What the reading lacks, and why.
    pub(super) notice: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct View {
    pub(super) at: Timestamp,
    pub(super) notice: Option<String>,
    pub(super) total: Rates,
    pub(super) pods: Vec<PodRow>,
    /// Pods that did not answer, and are missing from all other statistics.
    pub(super) unreachable: Vec<String>,
    pub(super) commands: Vec<CommandRow>,
    pub(super) hot_keys: Vec<HotKey>,
    pub(super) big_keys: Vec<BigKey>,
    pub(super) prefixes: Vec<PrefixRow>,
    pub(super) clients: Vec<ClientRow>,
    pub(super) slow_log: Vec<SlowCommand>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Rates {
    pub(super) commands_per_second: f64,
    pub(super) errors_per_second: f64,
    pub(super) evictions_per_second: f64,
    pub(super) received_bytes_per_second: f64,
    pub(super) sent_bytes_per_second: f64,
    pub(super) cpu_cores: f64,
    pub(super) hit_ratio: Option<f64>,
    pub(super) p50_micros: Option<f64>,
    pub(super) p99_micros: Option<f64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodRow {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) rates: Rates,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) max_bytes: u64,
    pub(super) connections: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CommandRow {
    pub(super) name: String,
    pub(super) calls_per_second: f64,
    pub(super) p99_micros: Option<f64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PrefixRow {
    /// Counters since the pods started.
    #[serde(flatten)]
    pub(super) statistics: PrefixStatistics,
    pub(super) reads_per_second: f64,
    /// The share of retired (replaced, evicted or expired) values that were never read.
    pub(super) unread_ratio: Option<f64>,
    pub(super) waste: Option<Waste>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClientRow {
    #[serde(flatten)]
    pub(super) group: ClientGroup,
    /// The client's pod name. Only known for clients in the cache's namespace.
    pub(super) pod: Option<String>,
    pub(super) commands_per_second: f64,
}

/// Two readings of one node.
#[derive(Clone, Copy)]
struct NodeInterval<'a> {
    now: &'a NodeActivity,
    before: &'a NodeActivity,
}

impl<'a> NodeInterval<'a> {
    /// Pairs a reading with the node's earlier one. A new or restarted node is paired with itself, so that its counters
    /// don't look like a burst.
    fn new(now: &'a NodeActivity, earlier: &'a CacheActivity) -> Self {
        let is_same_process = |old: &&NodeActivity| {
            pod_of_member(&old.member) == pod_of_member(&now.member)
                && (old.uptime_ms <= now.uptime_ms || now.uptime_ms == 0)
        };
        Self { now, before: earlier.nodes.iter().find(is_same_process).unwrap_or(now) }
    }

    fn increase(self, counter: impl Fn(&NodeActivity) -> Option<u64>) -> u64 {
        counter(self.now).unwrap_or_default().saturating_sub(counter(self.before).unwrap_or_default())
    }
}

/// Converts increases to rates.
#[derive(Clone, Copy)]
struct Elapsed {
    seconds: f64,
}

impl Elapsed {
    fn rate(self, increase: u64) -> f64 {
        if self.seconds > 0.0 { increase as f64 / self.seconds } else { 0.0 }
    }
}

impl View {
    pub(super) fn new(now: &Reading, earlier: &Reading, pod_names: &BTreeMap<String, String>) -> Self {
        let elapsed = Elapsed { seconds: now.at.duration_since(earlier.at).as_secs_f64() };
        let activity = &now.activity;
        let nodes: Vec<NodeInterval<'_>> =
            activity.nodes.iter().map(|node| NodeInterval::new(node, &earlier.activity)).collect();
        let mut pods: Vec<PodRow> = nodes.iter().map(|node| PodRow::new(*node, elapsed)).collect();
        pods.sort_by_key(|pod| (pod.name.len(), pod.name.clone()));
        let keys = activity.keys.clone().unwrap_or_default();
        // If the earlier reading has no key statistics, use this reading as its own baseline, which gives rates of 0.
        let baseline = if earlier.activity.keys.is_some() { &earlier.activity } else { activity };
        let min_count = min_count(&keys.prefixes, MIN_TOTAL_SHARE);
        let mut prefixes: Vec<PrefixRow> =
            keys.prefixes.into_iter().map(|it| PrefixRow::new(it, baseline, elapsed, min_count)).collect();
        prefixes.sort_by_key(|prefix| prefix.waste.is_none());
        let client = |group: &ClientGroup| {
            let before = baseline.clients.iter().find(|old| old.host == group.host && old.user == group.user);
            let commands = group.commands.saturating_sub(before.map_or(0, |before| before.commands));
            ClientRow {
                group: group.clone(),
                pod: pod_names.get(&group.host).cloned(),
                commands_per_second: elapsed.rate(commands),
            }
        };
        let mut clients: Vec<ClientRow> = activity.clients.iter().map(client).collect();
        clients.sort_by(|a, b| b.commands_per_second.total_cmp(&a.commands_per_second));
        Self {
            at: now.at,
            notice: now.notice.clone(),
            total: Rates::new(&nodes, elapsed),
            pods,
            unreachable: activity.unreachable.iter().map(|member| pod_of_member(member).to_owned()).collect(),
            commands: commands(&nodes, elapsed),
            hot_keys: keys.hot_keys,
            big_keys: keys.big_keys,
            prefixes,
            clients,
            slow_log: activity.slow_log.clone(),
        }
    }
}

impl Rates {
    fn new(nodes: &[NodeInterval<'_>], elapsed: Elapsed) -> Self {
        let sum = |counter: fn(&NodeActivity) -> Option<u64>| nodes.iter().map(|node| node.increase(counter)).sum();
        let mut latency = Histogram::default();
        let latency_of = |node: &NodeActivity| node.traffic.as_ref().map_or_default(ClientTraffic::latency);
        for node in nodes {
            latency.add(&latency_of(node.now).since(&latency_of(node.before)));
        }
        Self {
            commands_per_second: elapsed.rate(sum(|node| Some(node.traffic.as_ref()?.calls()))),
            errors_per_second: elapsed.rate(sum(|node| Some(node.traffic.as_ref()?.errors.values().sum()))),
            evictions_per_second: elapsed.rate(sum(|node| Some(node.totals?.evictions))),
            received_bytes_per_second: elapsed.rate(sum(|node| Some(node.traffic.as_ref()?.received_bytes))),
            sent_bytes_per_second: elapsed.rate(sum(|node| Some(node.traffic.as_ref()?.sent_bytes))),
            cpu_cores: elapsed.rate(sum(|node| Some(node.totals?.cpu_ms))) / 1000.0,
            hit_ratio: hit_ratio(sum(|node| Some(node.totals?.hits)), sum(|node| Some(node.totals?.misses))),
            p50_micros: latency.quantile(0.5),
            p99_micros: latency.quantile(0.99),
        }
    }
}

impl PodRow {
    fn new(node: NodeInterval<'_>, elapsed: Elapsed) -> Self {
        let totals = node.now.totals.unwrap_or_default();
        Self {
            name: pod_of_member(&node.now.member).to_owned(),
            rates: Rates::new(&[node], elapsed),
            keys: totals.keys,
            bytes: totals.bytes,
            max_bytes: totals.max_bytes,
            connections: totals.connections,
        }
    }
}

impl PrefixRow {
    fn new(statistics: PrefixStatistics, earlier: &CacheActivity, elapsed: Elapsed, min_count: u64) -> Self {
        let recent = increase(&statistics, earlier);
        Self {
            reads_per_second: elapsed.rate(recent.hits + recent.misses),
            unread_ratio: share(statistics.retired_unread, statistics.retired),
            waste: Waste::of(&statistics, min_count),
            statistics,
        }
    }
}

/// Returns the commands that were called in the interval, the most frequent first.
fn commands(nodes: &[NodeInterval<'_>], elapsed: Elapsed) -> Vec<CommandRow> {
    let mut by_name: BTreeMap<&str, (u64, Histogram)> = BTreeMap::new();
    for node in nodes {
        for command in node.now.traffic.iter().flat_map(|traffic| &traffic.commands) {
            let mut earlier = node.before.traffic.iter().flat_map(|traffic| &traffic.commands);
            let before = earlier.find(|old| old.name == command.name).cloned().unwrap_or_default();
            let (calls, latency) = by_name.entry(&command.name).or_default();
            *calls += command.calls.saturating_sub(before.calls);
            latency.add(&command.latency().since(&before.latency()));
        }
    }
    let called = by_name.into_iter().filter(|(_, (calls, _))| *calls > 0);
    let mut rows: Vec<CommandRow> = called
        .map(|(name, (calls, latency))| CommandRow {
            name: name.to_owned(),
            calls_per_second: elapsed.rate(calls),
            p99_micros: latency.quantile(0.99),
        })
        .collect();
    rows.sort_by(|a, b| b.calls_per_second.total_cmp(&a.calls_per_second));
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn node(name: &str, uptime_ms: u64, latencies: [u64; 4]) -> Value {
        let calls: u64 = latencies.iter().sum();
        let get = json!({ "name": "get", "group": "read", "calls": calls, "local": { "counts": latencies } });
        json!({ "member": format!("{name}.a-peers.web.svc"), "uptimeMs": uptime_ms, "traffic": { "commands": [get] } })
    }

    fn reading(second: i64, activity: Value) -> Reading {
        Reading { at: Timestamp::from_second(second).unwrap(), activity: from_value(activity).unwrap(), notice: None }
    }

    #[test]
    fn rates_and_latencies_are_of_the_interval_and_a_restarted_or_new_pod_is_no_burst() {
        let earlier = reading(
            10,
            json!({
                "nodes": [node("a-0", 5000, [0, 0, 0, 1000]), node("a-1", 5000, [10, 0, 0, 0])],
                "keys": { "prefixes": [{ "prefix": "user:", "hits": 100 }] },
                "clients": [{ "host": "10.0.0.1", "commands": 50 }],
            }),
        );
        let now = reading(
            12,
            json!({
                "nodes": [node("a-10", 9000, [900, 0, 0, 0]), node("a-0", 7000, [200, 0, 0, 1000]), node("a-1", 900, [70, 0, 0, 0])],
                "keys": { "prefixes": [{ "prefix": "user:", "hits": 160 }, { "prefix": "log:", "retired": 900, "retiredUnread": 900 }] },
                "clients": [{ "host": "10.0.0.1", "commands": 90 }],
            }),
        );
        let view = json!(View::new(&now, &earlier, &[("10.0.0.1".to_owned(), "web-0".to_owned())].into()));
        for (path, expected) in [
            ("/total/commandsPerSecond", json!(100.0)),
            ("/total/p99Micros", json!(0.99)),
            ("/pods/1/commandsPerSecond", json!(0.0)),
            ("/pods/2/name", json!("a-10")),
            ("/commands/0/callsPerSecond", json!(100.0)),
            ("/prefixes/0/waste", json!("NeverRead")),
            ("/prefixes/1/readsPerSecond", json!(30.0)),
            ("/clients/0/pod", json!("web-0")),
            ("/clients/0/commandsPerSecond", json!(20.0)),
        ] {
            assert_eq!(view.pointer(path), Some(&expected), "{path}");
        }
    }
}
