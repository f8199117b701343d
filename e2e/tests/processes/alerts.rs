//! The alerts in the rule engine of Prometheus: each fires when it should, and none while all is well.
//! `make monitoring` tests them with real caches.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_wire::Reason;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

const RULES: &str = "operator/chart/files/alerts.yaml";
const CACHE: &str = r#"namespace="shop",cache="sessions""#;
const PROBLEM: &str = r#"mizuya_problems{code="InvalidationStopped",subject="public.prices",CACHE}"#;
/// Series have one value a minute. Faults begin after an hour.
const CHECKED_AT: &str = "100m";

/// A busy cache. Around minute 70 it has a rolling restart, an update of the operator and other short disturbances.
const HEALTHY: [(&str, &str); 34] = [
    ("mizuya_operator_leader", "1x69 0x2 1x30"),
    ("mizuya_cache_available{CACHE}", "1x69 0 1x30"),
    ("mizuya_cache_stalled{CACHE}", "0x69 1x5 0x30"),
    ("mizuya_recommended_replicas{CACHE}", "4x69 6x10 4x30"),
    ("mizuya_min_replicas{CACHE}", "3x100"),
    ("mizuya_max_replicas{CACHE}", "6x100"),
    (r#"mizuya_members{state="down",CACHE}"#, "0x69 1x3 0x30"),
    (r#"up{job="mizuya",pod="1",CACHE}"#, "1x69 0x2 1x30"),
    (r#"mizuya_partitions_unavailable{pod="0",CACHE}"#, "0x100"),
    // A node that has just started hasn't reached any peer yet.
    (r#"mizuya_partitions_unavailable{pod="1",CACHE}"#, "0x69 256x30"),
    ("mizuya_partitions_under_replicated{CACHE}", "0x69 9x5 0x30"),
    ("mizuya_lost_partitions_total{CACHE}", "2x69 0x30"),
    ("mizuya_client_commands_total{CACHE}", "0+6000x100"),
    (r#"mizuya_error_replies_total{code="UNAVAILABLE",CACHE}"#, "0x69 500x30"),
    (r#"mizuya_error_replies_total{code="WRONGTYPE",CACHE}"#, "0+600x100"),
    (r#"mizuya_command_duration_seconds_bucket{group="read",le="0.001",CACHE}"#, "0+199x100"),
    (r#"mizuya_command_duration_seconds_bucket{group="read",le="1",CACHE}"#, "0+200x100"),
    (r#"mizuya_command_duration_seconds_bucket{group="read",le="+Inf",CACHE}"#, "0+200x100"),
    (r#"mizuya_command_duration_seconds_count{group="read",CACHE}"#, "0+200x100"),
    (r#"mizuya_process_cpu_seconds_total{pod="0",CACHE}"#, "0+90x100"),
    (r#"mizuya_cpu_cores{pod="0",CACHE}"#, "2x100"),
    ("mizuya_memory_budget_bytes{CACHE}", "100x69 90x5 100x30"),
    ("mizuya_max_bytes{CACHE}", "100x100"),
    ("mizuya_protected_bytes{CACHE}", "60x100"),
    ("mizuya_protected_evictions_total{CACHE}", "5x100"),
    ("mizuya_hits_total{CACHE}", "0+900x69 0+900x30"),
    ("mizuya_misses_total{CACHE}", "0+100x69 0+100x30"),
    ("mizuya_delayed_fills_total{CACHE}", "7x69 9x30"),
    (r#"mizuya_http_origin_requests_total{origin="catalog",CACHE}"#, "0+120x100"),
    // The last commit was late, but that was long ago.
    ("mizuya_invalidation_delay_seconds{CACHE}", "1x69 60x30"),
    ("mizuya_invalidation_changes_total{CACHE}", "0+10x70 700x30"),
    ("mizuya_differing_values_total{CACHE}", "0x100"),
    ("mizuya_compared_values_total{CACHE}", "0+100x100"),
    // The clock of these tests starts at 0, so this is in 30 days.
    (r#"mizuya_certificate_expiry_timestamp_seconds{certificate="client",CACHE}"#, "2592000x100"),
];

/// Each alert, and the series that makes it fire when it replaces the healthy series.
const FAULTS: [(&str, &str, &str); 23] = [
    ("MizuyaCacheUnavailable", "mizuya_cache_available{CACHE}", "1x60 0x40"),
    ("MizuyaPartitionsUnavailable", r#"mizuya_partitions_unavailable{pod="0",CACHE}"#, "0x60 64x40"),
    ("MizuyaCommandsFailing", r#"mizuya_error_replies_total{code="UNAVAILABLE",CACHE}"#, "0x60 0+100x40"),
    ("MizuyaProtectedKeysEvicted", "mizuya_protected_evictions_total{CACHE}", "5x60 5+1x40"),
    ("MizuyaDataLost", "mizuya_lost_partitions_total{CACHE}", "2x60 3x40"),
    ("MizuyaDataLost", r#"mizuya_cache_lost_partitions{job="mizuya-operator",CACHE}"#, "0x60 256x40"),
    ("MizuyaUnderReplicated", "mizuya_partitions_under_replicated{CACHE}", "0x60 9x40"),
    ("MizuyaMemberDown", r#"mizuya_members{state="down",CACHE}"#, "0x60 1x40"),
    ("MizuyaPodDown", r#"up{job="mizuya",pod="1",CACHE}"#, "1x60 0x40"),
    ("MizuyaProblemReported", PROBLEM, "_x60 1x40"),
    ("MizuyaCacheStalled", "mizuya_cache_stalled{CACHE}", "0x60 1x40"),
    ("MizuyaOperatorDown", "mizuya_operator_leader", "1x60 stale"),
    ("MizuyaHighLatency", r#"mizuya_command_duration_seconds_bucket{group="read",le="0.001",CACHE}"#, "0+190x100"),
    ("MizuyaHighCpu", r#"mizuya_cpu_cores{pod="0",CACHE}"#, "2x60 1.6x40"),
    ("MizuyaProtectedMemoryFilling", "mizuya_protected_bytes{CACHE}", "60x60 95x40"),
    ("MizuyaMemoryPressure", "mizuya_memory_budget_bytes{CACHE}", "100x60 90x40"),
    ("MizuyaAtMaxReplicas", "mizuya_recommended_replicas{CACHE}", "4x60 6x40"),
    ("MizuyaHitRatioDropped", "mizuya_hits_total{CACHE}", "0+900x60 54000+100x40"),
    ("MizuyaFillsDelayed", "mizuya_delayed_fills_total{CACHE}", "7x60 7+1x40"),
    ("MizuyaOriginTrafficHigh", r#"mizuya_http_origin_requests_total{origin="catalog",CACHE}"#, "0+120x60 7200+360x40"),
    ("MizuyaInvalidationDelayed", "mizuya_invalidation_changes_total{CACHE}", "0+10x100"),
    ("MizuyaStaleValues", "mizuya_differing_values_total{CACHE}", "0x60 0+1x40"),
    (
        "MizuyaCertificateExpiring",
        r#"mizuya_certificate_expiry_timestamp_seconds{certificate="client",CACHE}"#,
        "864000x100",
    ),
];

/// Changes that resemble a fault, but must not fire an alert.
const HARMLESS: [(&str, &[(&str, &str)]); 3] = [
    ("a fixed size", &[("mizuya_min_replicas{CACHE}", "4x100"), ("mizuya_max_replicas{CACHE}", "4x100")]),
    (
        "a cache that is hardly read at night",
        &[("mizuya_hits_total{CACHE}", "0+900x60 54000x40"), ("mizuya_misses_total{CACHE}", "0+10x100")],
    ),
    (
        "a few requests to an origin that had none",
        &[(r#"mizuya_http_origin_requests_total{origin="catalog",CACHE}"#, "0x60 0+10x40")],
    ),
];

#[test]
#[ignore = "needs promtool"]
fn each_alert_fires_when_it_should_and_not_otherwise() -> Result<()> {
    let rules = fs::read_to_string(source_tree().join(RULES))?;
    let alerts: BTreeSet<&str> = rules.lines().filter_map(|line| Some(line.split_once("- alert: ")?.1)).collect();
    ensure!(alerts == FAULTS.iter().map(|fault| fault.0).collect(), "each of these needs a fault: {alerts:?}");
    let mut tests = vec![case("healthy", &[], None)];
    tests.extend(HARMLESS.map(|(name, changes)| case(name, changes, None)));
    tests.extend(FAULTS.map(|(alert, series, values)| case(alert, &[(series, values)], Some(alert))));
    tests.extend(
        Reason::described().map(|(reason, _)| reason).filter(|it| *it >= Reason::InvalidationStopped).map(names_table),
    );
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("rules.yaml"), &rules)?;
    // JSON is YAML, too.
    let tests = json!({ "rule_files": ["rules.yaml"], "evaluation_interval": "1m", "tests": tests });
    fs::write(folder.path().join("tests.yaml"), tests.to_string())?;
    promtool(folder.path(), &["check", "rules", "rules.yaml"])?;
    promtool(folder.path(), &["test", "rules", "tests.yaml"])
}

/// Expects that exactly this alert has fired at any time, with the labels by which Alertmanager routes it.
fn case(name: &str, changes: &[(&str, &str)], alert: Option<&str>) -> Value {
    let unchanged = HEALTHY.iter().filter(|(series, _)| !changes.iter().any(|(changed, _)| series == changed));
    let series = unchanged
        .chain(changes)
        .map(|(series, values)| json!({ "series": series.replace("CACHE", CACHE), "values": values }));
    let expected = alert.map(|alert| {
        let cache = if alert == "MizuyaOperatorDown" { "" } else { CACHE };
        json!({ "labels": format!("{{alertname=\"{alert}\",{cache}}}"), "value": 1 })
    });
    json!({
        "name": name,
        "interval": "1m",
        "input_series": series.collect::<Vec<_>>(),
        "promql_expr_test": [{
            "expr": r#"count by (alertname, namespace, cache) (max_over_time(ALERTS{alertstate="firing"}[2h]))"#,
            "eval_time": CHECKED_AT,
            "exp_samples": expected.into_iter().collect::<Vec<_>>(),
        }],
    })
}

/// Expects that the alert for a table's problem has the table's name.
fn names_table(reason: Reason) -> Value {
    let series = PROBLEM.replace("InvalidationStopped", reason.as_str()).replace("CACHE", CACHE);
    let description = format!(
        "shop/sessions has the problem {reason} with public.prices. Its status.problems has the cause and the fix."
    );
    json!({
        "name": reason.as_str(),
        "interval": "1m",
        "input_series": [{ "series": series, "values": "1x10" }],
        "alert_rule_test": [{
            "alertname": "MizuyaProblemReported",
            "eval_time": "10m",
            "exp_alerts": [{
                "exp_labels": {
                    "namespace": "shop", "cache": "sessions", "severity": "warning",
                    "code": reason.as_str(), "subject": "public.prices",
                },
                "exp_annotations": {
                    "summary": "A pod reports a problem",
                    "description": description,
                    "runbook": "docs/alerts.md#mizuyaproblemreported",
                },
            }],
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
