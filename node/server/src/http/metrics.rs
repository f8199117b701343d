//! `/metrics`: all metrics in the text format of `OpenMetrics`.

use std::{collections::BTreeMap, fmt, sync::atomic::AtomicU64, time::Duration};

use mizuya_cluster::{protection, task_resources::report::Report};
use mizuya_wire::{
    admin::{ClientTraffic, Histogram, StatusReply},
    histogram::BUCKETS,
    stats::state_name,
};
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet, text::encode},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};

use super::HttpPort;
use crate::{
    engine::volume_queue::{VolumeQueue, VolumeStats},
    http_cache::connections::ConnectionCounts,
    login_budget::LoginCounts,
    memory::limit::resident,
    panics,
    threads::usable_cores,
};

/// The values of all metrics at one moment.
pub(super) struct Values {
    pub(super) status: StatusReply,
    pub(super) traffic: ClientTraffic,
    /// In seconds.
    pub(super) evicted_ages: Histogram,
    pub(super) cpu_cores: f64,
    pub(super) rejected_callers: u64,
    pub(super) rejected_datagrams: u64,
    pub(super) refused_requests: u64,
    pub(super) panics: u64,
    pub(super) before_login: LoginCounts,
    pub(super) resident: u64,
    pub(super) near_cache_hits: u64,
    pub(super) replica_hits: u64,
    pub(super) protection: protection::Metrics,
    pub(super) slowed_reads: u64,
    pub(super) limited_reads: u64,
    /// The memory budget for entries, in bytes.
    pub(super) budget: u64,
    /// All zero without a volume, like `restored_partitions`.
    pub(super) volume: VolumeStats,
    pub(super) restored_partitions: u64,
    /// All zero without `loads`.
    pub(super) loads: mizuya_loader::Statistics,
    pub(super) are_rows_too_old: bool,
    /// For each origin: its name, all requests, and the requests forwarded to it.
    pub(super) http: Vec<(String, u64, u64)>,
    pub(super) http_connections: ConnectionCounts,
    /// When each certificate expires, in seconds since 1970.
    pub(super) certificates: BTreeMap<String, u64>,
}

impl Values {
    pub(super) fn read(HttpPort { engine, refusals, throttle, gate, origins, security, clients }: &HttpPort) -> Self {
        let secrets = security.secrets();
        let expiries = [
            ("ca", secrets.as_ref().map(|secrets| secrets.authority_expires_at)),
            ("peer", secrets.map(|secrets| secrets.expires_at)),
            ("client", gate.certificate_expiry()),
        ];
        let known = |(name, expiry): (&str, Option<i64>)| Some((name.to_owned(), expiry?.try_into().ok()?));
        Self {
            status: gate.complete(engine.status()),
            traffic: clients.shared().traffic(),
            evicted_ages: engine.node().reports().evicted_ages(),
            cpu_cores: usable_cores(clients.thread_count()),
            rejected_callers: refusals.callers(),
            rejected_datagrams: refusals.datagrams(),
            refused_requests: gate.access.denials(),
            panics: panics::survived(),
            before_login: gate.login_budget.counts(),
            resident: resident(),
            near_cache_hits: engine.node().reports().near_cache_hits(),
            replica_hits: engine.node().reports().replica_hits(),
            protection: engine.node().protection().metrics(),
            slowed_reads: throttle.waits(),
            limited_reads: gate.access.limited_reads(),
            budget: engine.node().memory().budget(),
            volume: engine.volume().map_or_default(VolumeQueue::stats),
            restored_partitions: engine.node().volume().restored_partitions(),
            loads: clients.loads().loader.statistics().unwrap_or_default(),
            are_rows_too_old: !clients.loads().too_old().is_empty(),
            http: origins.requests(),
            http_connections: origins.connections.counts(engine.node().memory().max_bytes()),
            certificates: expiries.into_iter().filter_map(known).collect(),
        }
    }
}

pub(super) fn text(values: &Values, report: &Report) -> String {
    let mut registry = Registry::with_prefix("mizuya");
    node(&mut registry, values);
    clients(&mut registry, &values.traffic);
    protection(&mut registry, &values.protection);
    cluster(&mut registry, &values.status);
    miss_ratio_curve(&mut registry, &values.status);
    volume(&mut registry, values);
    cross_slot(&mut registry, report);
    loads(&mut registry, values);
    http(&mut registry, &values.http, values.http_connections);
    let help = "Expiry time of each `certificate`: `ca`, `peer` or `client`";
    by_label(&mut registry, "certificate_expiry_timestamp_seconds", help, "certificate", values.certificates.clone());
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = encode(&mut text, &registry);
    text
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
}

fn counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstCounter::new(value));
}

fn by_label(registry: &mut Registry, name: &str, help: &str, label: &str, values: BTreeMap<String, u64>) {
    let family = Family::<Vec<(String, String)>, Gauge>::default();
    for (label_value, value) in values {
        family.get_or_create(&vec![(label.to_owned(), label_value)]).set(i64::try_from(value).unwrap_or(i64::MAX));
    }
    registry.register(name, help, family);
}

fn seconds(registry: &mut Registry, name: &str, help: &str, value: Duration) {
    registry.register(name, help, ConstCounter::new(value.as_secs_f64()));
}

fn counters<'a>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    label: &'static str,
    values: impl Iterator<Item = (&'a String, &'a u64)>,
) {
    let family = Family::<[(&str, String); 1], Counter>::default();
    for (label_value, value) in values {
        family.get_or_create(&[(label, label_value.clone())]).inc_by(*value);
    }
    registry.register(name, help, family);
}

/// Histograms that were recorded elsewhere, each with its labels.
#[derive(Debug)]
struct Histograms {
    series: BTreeMap<Vec<(&'static str, String)>, Histogram>,
    /// How many of the recorded units make a second.
    per_second: f64,
    /// The index of the first exposed bucket. Lower buckets are merged into it.
    first_bucket: usize,
}

impl EncodeMetric for Histograms {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, histogram) in &self.series {
            let mut buckets: Vec<(f64, u64)> =
                (self.first_bucket..BUCKETS - 1).map(|bucket| (f64::from(1 << bucket) / self.per_second, 0)).collect();
            buckets.push((f64::INFINITY, 0));
            for (bucket, count) in histogram.counts.iter().enumerate() {
                buckets[bucket.saturating_sub(self.first_bucket)].1 += count;
            }
            let sum = histogram.sum as f64 / self.per_second;
            let count = histogram.count();
            if labels.is_empty() {
                encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
            } else {
                encoder.encode_family(labels)?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn clients(registry: &mut Registry, traffic: &ClientTraffic) {
    let calls = traffic.commands.iter().map(|command| (&command.name, &command.calls));
    counters(registry, "client_commands", "Commands that clients sent to this node, by `command`", "command", calls);
    let help = "Error replies to clients, by their first word (`code`)";
    counters(registry, "error_replies", help, "code", traffic.errors.iter());
    let help = "Commands that were refused because the cache lacks them, also in scripts, by `command`";
    counters(registry, "refused_commands", help, "command", traffic.refused_commands.iter());
    let mut series = BTreeMap::<_, Histogram>::new();
    for command in &traffic.commands {
        for (route, histogram) in [("local", &command.local), ("forwarded", &command.forwarded)] {
            let labels = vec![("group", command.group.clone()), ("route", route.to_owned())];
            if let Some(histogram) = histogram {
                series.entry(labels).or_default().add(histogram);
            }
        }
    }
    let help = "Command latency, by `group` (`read`, `write`, `script`, `other`) and `route` (`local`, `forwarded`)";
    registry.register("command_duration_seconds", help, Histograms { series, per_second: 1e6, first_bucket: 3 });
    counter(registry, "client_received_bytes", "Bytes received from clients", traffic.received_bytes);
    counter(registry, "client_sent_bytes", "Bytes sent to clients", traffic.sent_bytes);
    counter(registry, "rejected_connections", "Client connections that were refused", traffic.rejected_connections);
    gauge(registry, "subscribers", "Connections with a pub/sub subscription", traffic.subscribers);
    let help = "Pub/sub messages pushed, counted once per subscriber";
    counter(registry, "pushed_messages", help, traffic.pushed_messages);
    let help = "Subscribers disconnected because they read too slowly or used too expensive a pattern";
    counter(registry, "closed_slow_subscribers", help, traffic.closed_slow_subscribers);
    let help = "Gaps in the event stream, each of which disconnects the affected subscribers";
    counter(registry, "event_gaps", help, traffic.event_gaps);
    let help = "Plain transactions that wrote to several partitions, and were atomic only within each";
    counter(registry, "split_transactions", help, traffic.split_transactions);
}

fn loads(registry: &mut Registry, values: &Values) {
    let loads = &values.loads;
    counter(registry, "load_queries", "Successful load queries", loads.queries);
    counter(registry, "load_keys", "Keys requested by successful load queries", loads.queried_keys);
    seconds(registry, "load_query_seconds", "Total duration of successful load queries", loads.query_time);
    counter(registry, "load_failures", "Failed load queries", loads.failed_queries);
    let help = "Keys that waited for a query that was already running in the cluster";
    counter(registry, "load_waits", help, loads.waits);
    counter(registry, "load_timeouts", "Keys that were not loaded within 5 seconds", loads.timeouts);
    counter(registry, "load_stale", "Stale rows that were served because a query was slow or failed", loads.stale_rows);
    counter(registry, "load_warmed_keys", "Loaded keys that other caches have prefetched", loads.warmed_keys);
    gauge(registry, "load_connections", "Open connections to the database", loads.open_connections as u64);
    gauge(registry, "load_waiting_keys", "Keys waiting to be loaded", loads.waiting_keys as u64);
    let too_old = "1 while cached rows are not used because the change stream is more than `maxAge` behind";
    gauge(registry, "load_too_old", too_old, values.are_rows_too_old.into());
}

fn cross_slot(registry: &mut Registry, report: &Report) {
    let commands = Family::<[(&str, &str); 2], Counter>::default();
    for (kind, result, count) in report.endings() {
        commands.get_or_create(&[("kind", kind), ("result", result)]).inc_by(count);
    }
    let help = "Scripts, transactions and commands that needed locks in several partitions";
    registry.register("cross_slot", help, commands);
    let help = "Retries of cross-slot scripts, transactions and commands";
    counter(registry, "cross_slot_retries", help, report.retries());
    let help = "Time that cross-slot operations waited for locks between retries";
    seconds(registry, "cross_slot_wait_seconds", help, report.waited());
    let help = "Locks on this node that expired before their owner released them";
    counter(registry, "expired_lock_leases", help, report.expired_leases());
}

fn http(registry: &mut Registry, services: &[(String, u64, u64)], connections: ConnectionCounts) {
    let all = services.iter().map(|(name, all, _)| (name, all));
    counters(registry, "http_requests", "Client requests to the HTTP cache, by `origin`", "origin", all);
    let sent = services.iter().map(|(name, _, sent)| (name, sent));
    counters(registry, "http_origin_requests", "Requests that the HTTP cache sent to each `origin`", "origin", sent);
    gauge(registry, "http_connections", "Open client connections of the HTTP cache", connections.open);
    gauge(registry, "http_max_connections", "Connection limit of the HTTP cache", connections.limit);
    counter(registry, "http_refused_connections", "Connections above the limit of the HTTP cache", connections.refused);
}

fn node(registry: &mut Registry, values: &Values) {
    let totals = values.status.totals.unwrap_or_default();
    gauge(registry, "keys", "Keys whose primary copy is on this node", totals.keys);
    gauge(registry, "replica_keys", "Keys of replicas on this node", totals.replica_keys);
    gauge(registry, "bytes", "Memory used by entries on this node, including replicas", totals.bytes);
    gauge(registry, "max_bytes", "Memory limit for entries on this node (max_memory)", totals.max_bytes);
    let budget = "Current memory budget for entries: max_bytes, or less while the process is near its memory limit";
    gauge(registry, "memory_budget_bytes", budget, values.budget);
    gauge(registry, "connections", "Open client connections", values.traffic.open_connections);
    gauge(registry, "process_resident_bytes", "Resident memory of the process", values.resident);
    seconds(registry, "process_cpu_seconds", "CPU time of the process", Duration::from_millis(totals.cpu_ms));
    registry.register(
        "cpu_cores",
        "CPUs that the worker threads can use, within the CPU limit",
        ConstGauge::new(values.cpu_cores),
    );
    let lag = "How long the oldest unacknowledged write has waited for its replicas";
    registry.register("replication_lag_seconds", lag, ConstGauge::new(totals.replication_lag_ms as f64 / 1000.0));
    let fills = "Fills assigned to clients, by FETCH or under `serveStale`";
    counter(registry, "fills", fills, totals.fills);
    counter(registry, "oversized_values", "Commands refused because a value was too large", totals.oversized_values);
    let series = BTreeMap::from([(Vec::new(), values.evicted_ages.clone())]);
    let ages = Histograms { series, per_second: 1.0, first_bucket: 0 };
    registry.register("evicted_entry_age_seconds", "Time from the last write of an entry to its eviction", ages);
    let slowed = "Reads from clients and peers delayed by backpressure because the process was near its memory limit";
    counter(registry, "slowed_reads", slowed, values.slowed_reads);
    let limited = "Times that a connection had to wait because its user exceeded its command rate limit";
    counter(registry, "limited_reads", limited, values.limited_reads);
    counter(registry, "hits", "Cache hits", totals.hits);
    counter(registry, "near_cache_hits", "Near cache hits on hot keys of other nodes", values.near_cache_hits);
    counter(registry, "replica_hits", "Hits that replicas have answered, with readFrom: nearest", values.replica_hits);
    counter(registry, "misses", "Cache misses", totals.misses);
    counter(registry, "evictions", "Entries evicted to free memory", totals.evictions);
    let protected = "Bytes of entries that are evicted last or never, replicas included";
    gauge(registry, "protected_bytes", protected, totals.protected_bytes);
    let protected = "Protected entries that were evicted because no unprotected entries remained";
    counter(registry, "protected_evictions", protected, totals.protected_evictions);
    gauge(registry, "pinned_bytes", "Bytes of entries with `eviction: never`, replicas included", totals.pinned_bytes);
    counter(registry, "evicted_lists", "Evicted entries that were lists without a TTL", totals.evicted_lists);
    let largest = "Size of the largest hash, set or list of which this node is the primary";
    gauge(registry, "largest_collection_bytes", largest, totals.largest_collection_bytes);
    counter(registry, "expirations", "Entries removed because their TTL expired", totals.expirations);
    counter(registry, "commands", "Commands executed on partitions of this node", totals.commands);
    counter(registry, "moved_keys", "Entries sent to other nodes to sync replicas", totals.moved_keys);
    counter(registry, "moved_bytes", "Bytes sent to other nodes to sync replicas", totals.moved_bytes);
    let lost = "Partitions whose keys were lost because no in-sync copy remained";
    counter(registry, "lost_partitions", lost, totals.lost_partitions);
    let diverged = "Replicas on this node that differed from their primary and were rebuilt";
    counter(registry, "diverged_copies", diverged, totals.diverged_copies);
    let callers = "Peer port connections rejected for lack of a cluster certificate";
    counter(registry, "rejected_callers", callers, values.rejected_callers);
    counter(registry, "rejected_datagrams", "Gossip datagrams that could not be decrypted", values.rejected_datagrams);
    let refused = "Failed logins, and commands denied by an ACL";
    counter(registry, "refused_requests", refused, values.refused_requests);
    let before_login = "Memory charged to connections that have not logged in";
    gauge(registry, "before_login_bytes", before_login, values.before_login.bytes);
    let closed = "Connections closed because those that have not logged in took too much memory";
    counter(registry, "closed_before_login", closed, values.before_login.closed);
    counter(registry, "panics", "Bugs that ended one connection or job, but not the node", values.panics);
    let version = BTreeMap::from([(values.status.program_version.clone(), 1)]);
    by_label(registry, "build", "Version of the program", "version", version);
}

fn protection(registry: &mut Registry, values: &protection::Metrics) {
    let limited = "Memory used on this node by each `prefix` whose rule has `maxMemory` or `compress`";
    by_label(registry, "rule_bytes", limited, "prefix", values.limited_bytes.clone());
    let saved = "Memory that compression saves on this node for each `prefix`. Divide it by `mizuya_rule_bytes` and \
                 add 1 for the ratio";
    let saved_bytes = values.compression.iter().map(|rule| (rule.prefix.clone(), rule.saved_bytes));
    by_label(registry, "rule_saved_bytes", saved, "prefix", saved_bytes.collect());
    let dictionaries = "Memory of the dictionaries and samples of compression, which counts as entries";
    gauge(registry, "dictionary_bytes", dictionaries, values.dictionary_bytes);
    let stale = "Reads served a stale value while another client filled the key";
    counter(registry, "stale_hits", stale, values.stale_hits);
    let delayed = "Fills delayed by `maxConcurrentFills`";
    counter(registry, "delayed_fills", delayed, values.delayed_fills);
    let compared = "Cached values that were compared with the database or HTTP service";
    counter(registry, "compared_values", compared, values.compared_values);
    let differing = "Compared values that differed and were not invalidated soon after";
    counter(registry, "differing_values", differing, values.differing_values);
    let hits = "Reads in shadow mode that would have been hits";
    counter(registry, "shadow_hits", hits, values.shadow_hits);
    let misses = "Reads in shadow mode that would have been misses";
    counter(registry, "shadow_misses", misses, values.shadow_misses);
}

fn volume(registry: &mut Registry, values: &Values) {
    counter(registry, "snapshots", "Snapshots written to the volume", values.volume.snapshots);
    counter(registry, "snapshot_failures", "Snapshots that could not be written", values.volume.failures);
    gauge(registry, "snapshot_bytes", "Size of the last snapshot", values.volume.last_bytes);
    counter(registry, "restored_partitions", "Partitions restored from the volume", values.restored_partitions);
    let lossy = "Restored partitions whose snapshot lacked the last writes (restore: lossy)";
    counter(registry, "restored_lossy", lossy, values.status.totals.unwrap_or_default().restored_lossy);
}

fn cluster(registry: &mut Registry, status: &StatusReply) {
    gauge(registry, "ready", "1 if clients should use this node", u64::from(status.ready));
    gauge(registry, "epoch", "Epoch of the committed topology", status.epoch);
    gauge(registry, "member_quorum", "Voters that must be reachable", u64::from(status.member_quorum));
    gauge(registry, "voters_reachable", "Voters reachable from this node", u64::from(status.voters_reachable));
    gauge(registry, "partitions", "Partitions of the cluster", u64::from(status.partitions));
    let help = "Partitions with fewer in-sync copies than wanted";
    gauge(registry, "partitions_under_replicated", help, u64::from(status.partitions_under_replicated));
    let help = "Partitions whose primary is unavailable, as seen from this node";
    gauge(registry, "partitions_unavailable", help, u64::from(status.partitions_unavailable));
    gauge(registry, "partitions_moving", "Partitions whose copies are moving", u64::from(status.partitions_moving));
    let own = status.members.iter().find(|member| member.name == status.member);
    let help = "Partitions whose primary copy is on this node";
    gauge(registry, "primaries", help, own.map_or(0, |own| own.primaries.into()));
    gauge(registry, "replicas", "Replicas on this node", own.map_or(0, |own| own.replicas.into()));
    let syncing = own.map_or(0, |own| own.replicas_syncing.into());
    gauge(registry, "replicas_syncing", "Replicas on this node that are not in sync yet", syncing);
    let mut states: BTreeMap<String, u64> = (1..=6).map(|state| (state_name(state), 0)).collect();
    for member in &status.members {
        *states.entry(state_name(member.state)).or_default() += 1;
    }
    by_label(registry, "members", "Members by state", "state", states);
    let problems = Family::<[(&str, String); 2], Gauge>::default();
    for problem in &status.problems {
        problems.get_or_create(&[("code", problem.code.clone()), ("subject", problem.subject.clone())]).inc();
    }
    registry.register("problems", "Open problems by `code` and `subject`, such as a table or a member", problems);
}

fn miss_ratio_curve(registry: &mut Registry, status: &StatusReply) {
    let ratios = Family::<[(&str, u32); 1], Gauge<f64, AtomicU64>>::default();
    if let Some(window) = status.sizing_windows.last() {
        for point in &window.curve {
            ratios.get_or_create(&[("nodes", point.nodes)]).set(window.miss_ratio(point.nodes).unwrap_or_default());
        }
    }
    let help = "Share of the cluster's reads that would have missed with this many `nodes`, in the last window";
    registry.register("estimated_miss_ratio", help, ratios);
}

#[cfg(test)]
mod tests {
    use mizuya_wire::admin::{
        CommandStatistics, CurvePoint, MemberState, MemberSummary, Problem, SizingWindow, Totals,
    };

    use super::*;

    fn example() -> String {
        let member = |name: &str, state: MemberState| MemberSummary {
            name: name.to_owned(),
            state: state.into(),
            primaries: 3,
            ..MemberSummary::default()
        };
        let status = StatusReply {
            member: "a".to_owned(),
            ready: true,
            epoch: 7,
            totals: Some(Totals { keys: 5, hits: 9, ..Totals::default() }),
            members: vec![member("a", MemberState::Active), member("b", MemberState::Down)],
            problems: vec![Problem::new(mizuya_wire::Reason::InvalidationStopped, "public.\"Users\"", "")],
            sizing_windows: vec![SizingWindow {
                reads: 8,
                curve: vec![CurvePoint { nodes: 6, misses: 2, variance: 0 }],
                ..SizingWindow::default()
            }],
            ..StatusReply::default()
        };
        let get = CommandStatistics {
            name: "get".to_owned(),
            group: "read".to_owned(),
            calls: 3,
            local: Some(Histogram { counts: vec![1, 0, 0, 0, 2], sum: 31 }),
            forwarded: None,
        };
        let values = Values {
            status,
            traffic: ClientTraffic {
                open_connections: 2,
                commands: vec![get],
                errors: [("ERR".to_owned(), 1)].into(),
                refused_commands: [("brpop".to_owned(), 2)].into(),
                ..ClientTraffic::default()
            },
            evicted_ages: Histogram { counts: vec![0, 0, 2], sum: 7 },
            cpu_cores: 2.0,
            rejected_callers: 1,
            rejected_datagrams: 4,
            refused_requests: 5,
            panics: 0,
            before_login: LoginCounts::default(),
            resident: 8,
            near_cache_hits: 3,
            replica_hits: 4,
            protection: protection::Metrics {
                limited_bytes: BTreeMap::from([("user:".to_owned(), 9)]),
                compression: vec![mizuya_wire::admin::RuleCompression {
                    prefix: "user:".to_owned(),
                    saved_bytes: 14,
                    ..Default::default()
                }],
                dictionary_bytes: 1,
                stale_hits: 2,
                delayed_fills: 3,
                shadow_hits: 4,
                shadow_misses: 5,
                compared_values: 7,
                differing_values: 6,
            },
            loads: mizuya_loader::Statistics::default(),
            are_rows_too_old: false,
            slowed_reads: 2,
            limited_reads: 5,
            budget: 3,
            certificates: BTreeMap::from([("peer".to_owned(), 7)]),
            http: vec![("shop".to_owned(), 2, 1)],
            http_connections: ConnectionCounts::default(),
            volume: VolumeStats { snapshots: 6, ..VolumeStats::default() },
            restored_partitions: 0,
        };
        text(&values, &Report::default())
    }

    #[test]
    fn metrics_have_stable_names() {
        let text = example();
        for line in [
            "mizuya_keys 5",
            "mizuya_hits_total 9",
            "mizuya_near_cache_hits_total 3",
            "mizuya_rule_bytes{prefix=\"user:\"} 9",
            "mizuya_rule_saved_bytes{prefix=\"user:\"} 14",
            "mizuya_stale_hits_total 2",
            "mizuya_delayed_fills_total 3",
            "mizuya_shadow_hits_total 4",
            "mizuya_shadow_misses_total 5",
            "mizuya_compared_values_total 7",
            "mizuya_differing_values_total 6",
            "mizuya_slowed_reads_total 2",
            "mizuya_limited_reads_total 5",
            "mizuya_estimated_miss_ratio{nodes=\"6\"} 0.25",
            r#"mizuya_command_duration_seconds_bucket{le="0.000016",group="read",route="local"} 3"#,
            r#"mizuya_evicted_entry_age_seconds_bucket{le="4.0"} 2"#,
            r#"mizuya_refused_commands_total{command="brpop"} 2"#,
            "mizuya_ready 1",
            "mizuya_epoch 7",
            "mizuya_primaries 3",
            "mizuya_connections 2",
            "mizuya_memory_budget_bytes 3",
            "mizuya_snapshots_total 6",
            "mizuya_rejected_datagrams_total 4",
            "mizuya_refused_requests_total 5",
            "mizuya_members{state=\"active\"} 1",
            "mizuya_members{state=\"down\"} 1",
            "mizuya_members{state=\"leaving\"} 0",
            r#"mizuya_problems{code="InvalidationStopped",subject="public.\"Users\""} 1"#,
            "mizuya_evicted_entry_age_seconds_bucket{le=\"+Inf\"} 2",
            "# EOF",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} not in\n{text}");
        }
    }

    #[test]
    fn the_documentation_lists_every_metric() {
        let page = include_str!("../../../../docs/monitoring.md");
        let text = example();
        let helps = text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '));
        for (name, help) in helps {
            let total = if text.contains(&format!("# TYPE {name} counter")) { "_total" } else { "" };
            let row = format!("| `{name}{total}` | {} |", help.trim_end_matches('.'));
            assert!(page.contains(&row), "docs/monitoring.md lacks this row:\n{row}");
        }
    }
}
