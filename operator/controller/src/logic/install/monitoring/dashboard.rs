//! The Grafana dashboard of one cache. In queries, `CACHE` stands for the label matchers of the selected cache.

use serde_json::{Value, json};

use super::panel::{Panel, data_source};

/// Width of Grafana's grid.
const COLUMNS: usize = 24;
const STAT_HEIGHT: usize = 3;
const GRAPH_HEIGHT: usize = 7;

/// A title, and lines of panels that share the width equally.
struct Section {
    title: &'static str,
    lines: Vec<Vec<Panel>>,
}

pub(super) fn dashboard() -> Value {
    let sections = [health(), traffic(), hit_ratio(), memory(), replication(), sources()];
    let data_sources =
        json!({ "type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus" });
    // The operator's metric also lists the caches that have no pod.
    let caches = r#"__name__=~"mizuya_ready|mizuya_cache_stalled""#;
    let variables = [
        data_sources,
        variable("namespace", "Namespace", &format!("label_values({{{caches}}}, namespace)")),
        variable("cache", "Cache", &format!("label_values({{{caches},namespace=\"$namespace\"}}, cache)")),
    ];
    json!({
        "uid": "mizuya-cache",
        "title": "Mizuya cache",
        "tags": ["mizuya"],
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": { "from": "now-3h", "to": "now" },
        "annotations": { "list": [] },
        "templating": { "list": variables },
        "panels": lay_out(sections),
    })
}

fn variable(name: &str, label: &str, query: &str) -> Value {
    // `refresh: 2` reloads the values when the time range changes, and `sort: 1` is alphabetical.
    json!({ "type": "query", "name": name, "label": label, "datasource": data_source(), "query": query, "refresh": 2, "sort": 1 })
}

fn lay_out(sections: impl IntoIterator<Item = Section>) -> Vec<Value> {
    let mut panels = Vec::new();
    let mut top = 0;
    for section in sections {
        let position = json!({ "x": 0, "y": top, "w": COLUMNS, "h": 1 });
        panels.push(
            json!({ "type": "row", "title": section.title, "collapsed": false, "panels": [], "gridPos": position }),
        );
        top += 1;
        for line in section.lines {
            let width = COLUMNS / line.len();
            let height = if line.iter().all(|panel| panel.0["type"] == "stat") { STAT_HEIGHT } else { GRAPH_HEIGHT };
            for (index, Panel(mut panel)) in line.into_iter().enumerate() {
                panel["gridPos"] = json!({ "x": index * width, "y": top, "w": width, "h": height });
                panels.push(panel);
            }
            top += height;
        }
    }
    for (index, panel) in panels.iter_mut().enumerate() {
        panel["id"] = json!(index + 1);
        if panel["type"] != "row" {
            // The scrape interval of the PodMonitors. Grafana derives `$__rate_interval` from it, and assumes 15s
            // otherwise.
            panel["interval"] = json!("30s");
        }
    }
    panels
}

/// The per-second rate of a counter of the whole cache.
fn rate(counter: &str) -> String {
    format!("sum(rate(mizuya_{counter}_total{{CACHE}}[$__rate_interval]))")
}

fn rate_by(label: &str, counter: &str) -> String {
    format!("sum by ({label}) (rate(mizuya_{counter}_total{{CACHE}}[$__rate_interval]))")
}

/// Builds a quantile query. `labels` are the grouping labels, including `le`.
fn quantile(quantile: f64, histogram: &str, labels: &str) -> String {
    format!("histogram_quantile({quantile}, sum by ({labels}) (rate(mizuya_{histogram}[$__rate_interval])))")
}

const DATA_COMMANDS: &str = r#"command_duration_seconds_bucket{CACHE,group=~"read|write"}"#;
const CPU: &str = "rate(mizuya_process_cpu_seconds_total{CACHE}[$__rate_interval]) / mizuya_cpu_cores{CACHE}";

fn hit_ratio_query() -> String {
    format!("{hits} / ({hits} + {misses})", hits = rate("hits"), misses = rate("misses"))
}

fn health() -> Section {
    let stats = vec![
        Panel::stat("Available", "none", "min(mizuya_cache_available{CACHE})")
            .yes_or_no()
            .help("The condition Available. No data: the cache is stopped or new, or the operator is not scraped."),
        Panel::stat("Ready pods", "none", "sum(mizuya_ready{CACHE})"),
        Panel::stat("Pods down", "none", r#"max(mizuya_members{CACHE,state="down"})"#)
            .red_from(1.0)
            .help("Members that the other pods have declared down."),
        Panel::stat("Commands", "ops", &rate("client_commands")),
        Panel::stat("p99", "s", &quantile(0.99, DATA_COMMANDS, "le"))
            .red_from(0.025)
            .help("Covers read and write commands."),
        Panel::stat("Hit ratio", "percentunit", &hit_ratio_query()),
        Panel::stat("Memory", "percentunit", "sum(mizuya_bytes{CACHE}) / sum(mizuya_max_bytes{CACHE})")
            .help("A full cache is normal. The miss-ratio curve shows whether more memory would help."),
        Panel::stat("CPU, busiest pod", "percentunit", &format!("max({CPU})")).red_from(0.8),
    ];
    let timelines = vec![
        Panel::timeline("Firing alerts")
            .series("{{alertname}}", r#"max by (alertname) (ALERTS{CACHE,alertstate="firing"})"#)
            .help("docs/alerts.md has a runbook for each alert."),
        Panel::timeline("Problems")
            .series("{{code}}", "max by (code) (mizuya_problems{CACHE})")
            .help("status.problems of the CacheCluster has the cause and the fix."),
    ];
    Section { title: "Health", lines: vec![stats, timelines] }
}

fn traffic() -> Section {
    let commands = vec![
        Panel::graph("Commands", "ops")
            .series("{{command}}", &format!("{} > 0", rate_by("command", "client_commands")))
            .stacked(),
        Panel::graph("Latency of reads and writes", "s")
            .series("p50", &quantile(0.5, DATA_COMMANDS, "le"))
            .series("p99", &quantile(0.99, DATA_COMMANDS, "le"))
            .series("p99.9", &quantile(0.999, DATA_COMMANDS, "le"))
            .help("Measured in the pod, including forwarding and replication, but not the network to the client."),
        Panel::graph("p99 by command group", "s")
            .series(
                "{{group}}, {{route}}",
                &quantile(0.99, "command_duration_seconds_bucket{CACHE}", "group, route, le"),
            )
            .help("If only forwarded commands are slow, look at the network between pods, or for one busy pod."),
    ];
    let pods = vec![
        Panel::graph("Commands executed by pod", "ops")
            .series("{{pod}}", &rate_by("pod", "commands"))
            .help("One pod far above the others has a hot key: `kubectl mizuya top` names it."),
        Panel::graph("CPU by pod", "percentunit")
            .series("{{pod}}", &format!("max by (pod) ({CPU})"))
            .help("Share of the CPUs that the pod's worker threads can use."),
        Panel::graph("Error replies", "ops")
            .series("all", &rate("error_replies"))
            .series("{{code}}", &format!("{} > 0", rate_by("code", "error_replies"))),
    ];
    let network = vec![
        Panel::graph("Connections by pod", "short")
            .series("{{pod}}", "sum by (pod) (mizuya_connections{CACHE})")
            .stacked(),
        Panel::graph("Client traffic", "Bps")
            .series("received", &rate("client_received_bytes"))
            .series("sent", &rate("client_sent_bytes")),
        Panel::graph("Rejected", "ops")
            .series("connections", &rate("rejected_connections"))
            .series("logins and commands without permission", &rate("refused_requests"))
            .series("oversized values", &rate("oversized_values")),
    ];
    Section { title: "Traffic and latency", lines: vec![commands, pods, network] }
}

fn hit_ratio() -> Section {
    let reads = vec![
        Panel::graph("Hit ratio", "percentunit").series("hit ratio", &hit_ratio_query()),
        Panel::graph("Reads", "ops").series("hits", &rate("hits")).series("misses", &rate("misses")).stacked(),
    ];
    let curve = "max by (nodes) (mizuya_estimated_miss_ratio{CACHE})";
    let size = r#"on (nodes) count_values("nodes", count(mizuya_ready{CACHE}))"#;
    let sizing = vec![
        Panel::bars_by_size(
            "Miss ratio by number of pods",
            &format!("{curve} and {size}"),
            &format!("{curve} unless {size}"),
        )
        .help("The share of reads that would miss at each size. Where the curve is flat, more memory does not help."),
        Panel::graph("Pods", "none")
            .series("ready", "sum(mizuya_ready{CACHE})")
            .series("recommended", "max(mizuya_recommended_replicas{CACHE})")
            .series("maxReplicas", "max(mizuya_max_replicas{CACHE})")
            .help("status.sizing of the CacheCluster explains the recommendation."),
    ];
    Section { title: "Hit ratio and sizing", lines: vec![reads, sizing] }
}

fn memory() -> Section {
    let usage = vec![
        Panel::graph("Memory of entries", "bytes")
            .series("used", "sum(mizuya_bytes{CACHE})")
            .series("protected", "sum(mizuya_protected_bytes{CACHE})")
            .series("never evicted", "sum(mizuya_pinned_bytes{CACHE})")
            .series("budget", "sum(mizuya_memory_budget_bytes{CACHE})")
            .series("maxMemory", "sum(mizuya_max_bytes{CACHE})")
            .help("Includes replicas. The budget drops below maxMemory while a pod is near its memory limit."),
        Panel::graph("Entries by pod", "bytes").series("{{pod}}", "max by (pod) (mizuya_bytes{CACHE})"),
        Panel::graph("Resident memory by pod", "bytes")
            .series("{{pod}}", "max by (pod) (mizuya_process_resident_bytes{CACHE})"),
    ];
    let ages = "evicted_entry_age_seconds_bucket{CACHE}";
    let removals = vec![
        Panel::graph("Keys", "short").series("keys", "sum(mizuya_keys{CACHE})"),
        Panel::graph("Evictions and expirations", "ops")
            .series("expired", &rate("expirations"))
            .series("evicted", &rate("evictions"))
            .series("evicted although protected", &rate("protected_evictions"))
            .series("evicted lists without a TTL", &rate("evicted_lists")),
        Panel::graph("Age of evicted entries", "s")
            .series("p10", &quantile(0.1, ages, "le"))
            .series("p50", &quantile(0.5, ages, "le"))
            .help("An age far below your TTLs means that memory, not the TTL, decides how long entries stay."),
    ];
    Section { title: "Memory and evictions", lines: vec![usage, removals] }
}

fn replication() -> Section {
    let line = vec![
        Panel::graph("Replication lag by pod", "s")
            .series("{{pod}}", "max by (pod) (mizuya_replication_lag_seconds{CACHE})"),
        Panel::graph("Partitions", "none")
            .series("unavailable", "min(mizuya_partitions_unavailable{CACHE})")
            .series("under-replicated", "max(mizuya_partitions_under_replicated{CACHE})")
            .series("moving", "max(mizuya_partitions_moving{CACHE})"),
        Panel::graph("Primaries by pod", "none").series("{{pod}}", "max by (pod) (mizuya_primaries{CACHE})").stacked(),
        Panel::graph("Data sent to sync replicas", "Bps").series("{{pod}}", &rate_by("pod", "moved_bytes")).stacked(),
    ];
    Section { title: "Replication", lines: vec![line] }
}

fn sources() -> Section {
    let line = vec![
        Panel::graph("Stampede protection", "ops")
            .series("fills", &rate("fills"))
            .series("delayed fills", &rate("delayed_fills"))
            .series("stale hits", &rate("stale_hits"))
            .help("A fill is a query to your database. A stale hit is a query that serveStale has saved."),
        Panel::graph("HTTP requests", "reqps")
            .series("{{origin}}: from clients", &rate_by("origin", "http_requests"))
            .series("{{origin}}: to the origin", &rate_by("origin", "http_origin_requests"))
            .help("Only with spec.origins."),
        Panel::graph("Invalidation delay", "s")
            .series("delay", "max(mizuya_invalidation_delay_seconds{CACHE})")
            .help("From the last commit in PostgreSQL to the invalidation of its keys. Only with spec.postgres."),
    ];
    Section { title: "Database and HTTP origins", lines: vec![line] }
}
