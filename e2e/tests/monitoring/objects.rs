//! The manifest and the Helm chart, against the Prometheus Operator's definitions in a real API server.

use crate::manifest::{Manifest, text};
use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::page::blocks;
use mizuya_e2e::testbed::program::{Output, go_module_folder, run};
use mizuya_e2e::testbed::{Scenario, operator, scenario};
use mizuya_local_kubernetes::test_program;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::process::Command;

async fn helm_template(values: &str) -> Result<Output> {
    let mut helm = Command::new(test_program("helm")?);
    helm.args(["template", "mizuya", "--namespace", operator::NAMESPACE, "--values=-"]);
    helm.arg("--set=crds.install=false").arg(source_tree().join("operator/chart"));
    run(helm, values).await
}

async fn chart(values: &str) -> Result<Manifest> {
    let output = helm_template(values).await?;
    ensure!(output.success, "{}", output.stderr);
    let documents = output.stdout.split("---\n").filter(|document| document.contains("templates/monitoring.yaml"));
    Manifest::parse(documents.collect::<Vec<_>>().join("---\n"))
}

/// Returns two sets of Helm values from the documentation: one enables all monitoring, the other customizes alerts.
fn documented_values() -> Result<[String; 2]> {
    Ok([blocks("monitoring.md", "yaml")?.swap_remove(0), blocks("alerts.md", "yaml")?.swap_remove(0)])
}

async fn dry_run(scenario: &Scenario, manifest: &str) -> Result<Output> {
    scenario.kubernetes.try_kubectl(&["apply", "--dry-run=server", "--validate=strict", "-f", "-"], manifest).await
}

#[test]
fn the_api_server_accepts_the_objects_of_the_manifest_and_of_the_chart() {
    scenario("monitoring-objects", Duration::from_mins(10), async |scenario| {
        let module =
            go_module_folder("prometheus-operator", "github.com/prometheus-operator/prometheus-operator").await?;
        for kind in ["podmonitors", "prometheusrules"] {
            let file =
                format!("{}/example/prometheus-operator-crd/monitoring.coreos.com_{kind}.yaml", module.display());
            scenario.kubernetes.kubectl(&["apply", "--server-side", "-f", &file]).await?;
            scenario.kubernetes.kubectl(&["wait", "--for=condition=Established", "-f", &file]).await?;
        }
        let manifest = Manifest::read()?;
        let [everything, overrides] = documented_values()?;
        for (objects, count) in [(&manifest, 4), (&chart(&everything).await?, 4), (&chart(&overrides).await?, 1)] {
            let output = dry_run(scenario, &objects.text).await?;
            ensure!(output.success && output.stdout.lines().count() == count, "{output:?}");
        }
        let mistyped = dry_run(scenario, &manifest.text.replace("jobLabel", "jobName")).await?;
        ensure!(mistyped.stderr.contains("jobName"), "the dry run accepts an unknown field: {mistyped:?}");
        Ok(())
    });
}

#[tokio::test]
async fn the_chart_has_no_monitoring_by_default_and_otherwise_that_of_the_manifest() -> Result<()> {
    ensure!(chart("").await?.text.is_empty());
    let manifest = Manifest::read()?;
    let [everything, _] = documented_values()?;
    let chart = chart(&everything).await?;
    // Helm must not evaluate the templates of Prometheus and Grafana.
    ensure!(chart.rules()? == manifest.rules()? && chart.text.contains("{{ $labels.cache }}"));
    ensure!(chart.dashboard()? == manifest.dashboard()?);
    ensure!(chart.all("PodMonitor").len() == manifest.all("PodMonitor").len(), "the chart has other PodMonitors");
    for (found, expected) in chart.all("PodMonitor").into_iter().zip(manifest.all("PodMonitor")) {
        ensure!(found["spec"]["podMetricsEndpoints"] == expected["spec"]["podMetricsEndpoints"], "{found}");
    }
    for object in [chart.all("PodMonitor"), chart.all("PrometheusRule")].concat() {
        ensure!(object["metadata"]["labels"]["release"] == "kube-prometheus-stack", "{object}");
    }
    ensure!(chart.first("ConfigMap")?["metadata"]["labels"]["grafana_dashboard"] == "1");
    Ok(())
}

#[tokio::test]
async fn pod_monitors_in_another_namespace_select_the_pods_of_their_release() -> Result<()> {
    let chart = chart("{watchNamespace: shop, monitoring: {namespace: metrics, podMonitors: {enabled: true}}}").await?;
    let summary = |monitor: &Value| {
        let metadata = &monitor["metadata"];
        json!([metadata["namespace"], metadata["name"], monitor["spec"]["namespaceSelector"]])
    };
    let found: Value = chart.all("PodMonitor").into_iter().map(summary).collect();
    let expected = json!([
        ["metrics", "mizuya-shop", { "matchNames": ["shop"] }],
        ["metrics", "mizuya-operator-shop", { "matchNames": [operator::NAMESPACE] }],
    ]);
    ensure!(found == expected, "{found}");
    Ok(())
}

#[tokio::test]
async fn overrides_change_alerts_and_mistakes_in_them_are_refused() -> Result<()> {
    let [_, overrides] = documented_values()?;
    let rules = chart(&overrides).await?.rules()?;
    let alert = |name: &str| rules.iter().find(|rule| rule["alert"] == name);
    let latency = alert("MizuyaHighLatency").context("the alert is missing")?;
    ensure!(text(&latency["expr"]).ends_with(") > 0.005") && latency["for"] == "5m", "{latency}");
    ensure!(latency["labels"] == json!({ "severity": "critical", "team": "platform" }), "{latency}");
    ensure!(text(&latency["annotations"]["runbook_url"]).ends_with("/alerts#mizuyahighlatency"), "{latency}");
    ensure!(alert("MizuyaHitRatioDropped").is_none() && rules.len() + 1 == Manifest::read()?.rules()?.len());
    for (mistake, error) in [
        ("MizuyaSlow: {for: 1m}", "there is no alert MizuyaSlow"),
        ("MizuyaOperatorDown: {threshold: 2}", "has no threshold"),
        ("MizuyaHighCpu: {treshold: 2}", "treshold"),
    ] {
        let output =
            helm_template(&format!("monitoring: {{alerts: {{enabled: true, overrides: {{{mistake}}}}}}}")).await?;
        ensure!(!output.success && output.stderr.contains(error), "{mistake}: {}", output.stderr);
    }
    Ok(())
}
