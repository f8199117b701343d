//! The alerts of docs/monitoring.md, in the rule engine of Prometheus: each fires when it should, and none while all is well.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

const CACHE: &str = r#"namespace="shop",app_kubernetes_io_instance="sessions""#;
/// One value a minute, for three hours. The last hour is what the alerts look at.
const WELL: [(&str, &str); 15] = [
    // A node that has just started hears nobody.
    (r#"mizuya_partitions_unavailable{pod="0",CACHE}"#, "0x180"),
    (r#"mizuya_partitions_unavailable{pod="1",CACHE}"#, "0x148 256x32"),
    ("mizuya_partitions_short_of_copies{CACHE}", "0x140 9x5 0x35"),
    ("mizuya_lost_partitions_total{CACHE}", "2x180"),
    ("mizuya_memory_budget_bytes{CACHE}", "100x180"),
    ("mizuya_max_bytes{CACHE}", "100x180"),
    ("mizuya_hits_total{CACHE}", "0+90x180"),
    ("mizuya_misses_total{CACHE}", "0+10x180"),
    ("mizuya_delayed_fills_total{CACHE}", "7x180"),
    (r#"mizuya_http_origin_requests_total{origin="catalog",CACHE}"#, "0+60x180"),
    ("mizuya_invalidation_delay_seconds{CACHE}", "1x180"),
    ("mizuya_differing_values_total{CACHE}", "0x180"),
    ("mizuya_compared_values_total{CACHE}", "0+100x180"),
    ("mizuya_build{CACHE}", "1x180"),
    // The clock of these tests starts at 0, so this is in 30 days.
    ("mizuya_certificate_expiry_timestamp_seconds{CACHE}", "2592000x180"),
];
/// For each alert, by a part of its text, what differs when it should fire.
const ILL: [(&str, &str, &str); 11] = [
    ("can't be served", r#"mizuya_partitions_unavailable{pod="0",CACHE}"#, "0x120 64x60"),
    ("copies are missing", "mizuya_partitions_short_of_copies{CACHE}", "0x120 9x60"),
    ("data was lost", "mizuya_lost_partitions_total{CACHE}", "2x120 3x60"),
    ("reports a problem", r#"mizuya_problems{code="PeerUnresolved",CACHE}"#, "1x180"),
    ("memory is tight", "mizuya_memory_budget_bytes{CACHE}", "100x120 90x60"),
    ("fewer queries", "mizuya_hits_total{CACHE}", "0+90x120 10800+10x60"),
    ("can't keep up", "mizuya_delayed_fills_total{CACHE}", "7x120 7+1x60"),
    ("HTTP service", r#"mizuya_http_origin_requests_total{origin="catalog",CACHE}"#, "0+60x120 7200+180x60"),
    ("invalidate their keys late", "mizuya_invalidation_delay_seconds{CACHE}", "1x120 9x60"),
    ("read old values", "mizuya_differing_values_total{CACHE}", "0x120 0+1x60"),
    ("certificate expires", "mizuya_certificate_expiry_timestamp_seconds{CACHE}", "864000x180"),
];
/// In the last hour of the series.
const LOOK_AT: &str = "2h30m";

#[test]
fn each_alert_of_the_documentation_fires_when_it_should_and_not_otherwise() -> Result<()> {
    let rules = rules()?;
    let alerts: Vec<&str> = rules.iter().filter_map(|rule| rule["alert"].as_str()).collect();
    let untested = alerts.iter().find(|alert| !ILL.iter().any(|(part, ..)| alert.contains(part)));
    ensure!(untested.is_none(), "nothing makes this alert fire: {untested:?}");
    let mut tests = vec![case("all is well", &[], None)];
    for (part, series, values) in ILL {
        let alert = alerts.iter().find(|alert| alert.contains(part)).with_context(|| format!("no alert '{part}'"))?;
        tests.push(case(part, &[(series, values)], Some(alert)));
    }
    let folder = tempfile::tempdir()?;
    let write = |name: &str, content: Value| fs::write(folder.path().join(name), content.to_string());
    // JSON is YAML, too.
    write("rules.yaml", json!({ "groups": [{ "name": "mizuya", "rules": rules }] }))?;
    write("tests.yaml", json!({ "rule_files": ["rules.yaml"], "evaluation_interval": "1m", "tests": tests }))?;
    promtool(folder.path(), &["check", "rules", "rules.yaml"])?;
    promtool(folder.path(), &["test", "rules", "tests.yaml"])
}

/// One rule for each row of the first table, and one for each value that a row wants to be recorded.
fn rules() -> Result<Vec<Value>> {
    let page = fs::read_to_string(source_tree().join("docs/monitoring.md"))?;
    let rows = page.lines().skip_while(|line| !line.starts_with("| alert |")).skip(2);
    let mut rules = Vec::new();
    for row in rows.take_while(|line| line.starts_with('|')) {
        let name = row.split('|').nth(1).unwrap_or_default().trim();
        let code: Vec<&str> = row.split('`').skip(1).step_by(2).collect();
        let expression = code.first().with_context(|| format!("no expression: {row}"))?;
        if let [_, recorded, value] = code[..] {
            rules.push(json!({ "record": recorded, "expr": value }));
        }
        rules.push(json!({ "alert": name, "expr": expression }));
    }
    Ok(rules)
}

/// Expects exactly this alert.
fn case(name: &str, changes: &[(&str, &str)], alert: Option<&str>) -> Value {
    let unchanged = WELL.iter().filter(|(series, _)| !changes.iter().any(|(changed, _)| series == changed));
    let series = unchanged
        .chain(changes)
        .map(|(series, values)| json!({ "series": series.replace("CACHE", CACHE), "values": values }));
    let fires = alert.map(|alert| json!({ "labels": format!("{{alertname=\"{alert}\"}}"), "value": 1 }));
    json!({
        "name": name,
        "interval": "1m",
        "input_series": series.collect::<Vec<_>>(),
        "promql_expr_test": [{
            "expr": "count by (alertname) (ALERTS)",
            "eval_time": LOOK_AT,
            "exp_samples": fires.into_iter().collect::<Vec<_>>(),
        }],
    })
}

fn promtool(folder: &Path, arguments: &[&str]) -> Result<()> {
    let output = Command::new("promtool").current_dir(folder).args(arguments).output();
    let output = output.context("can't run promtool, which the Debian package prometheus has")?;
    let text = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&text));
    Ok(())
}
