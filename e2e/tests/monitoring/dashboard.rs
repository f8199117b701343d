//! The Grafana dashboard. Grafana itself does not run here.

use crate::manifest::{Manifest, items, text};
use crate::prometheus::Prometheus;
use anyhow::{Result, ensure};
use mizuya_e2e::testbed::Cache;
use mizuya_e2e::testbed::program::run;
use mizuya_local_kubernetes::test_program;
use serde_json::Value;
use tokio::process::Command;

/// A healthy cache has no series of these metrics.
const METRICS_OF_FAULTS: [&str; 2] = ["ALERTS", "mizuya_problems"];

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Panels {
    OfHealthyCache,
    OfFaults,
}

/// Waits until each query of these panels has returned data, and each variable offers the cache.
pub(crate) async fn require_data(prometheus: &Prometheus<'_>, cache: &Cache, panels: Panels) -> Result<()> {
    let dashboard: Value = serde_json::from_str(Manifest::read()?.dashboard()?)?;
    let targets = items(&dashboard["panels"]).flat_map(|panel| items(&panel["targets"]));
    let is_of_faults = |query: &str| METRICS_OF_FAULTS.iter().any(|metric| query.contains(metric));
    let mut queries: Vec<String> = targets.map(|target| text(&target["expr"]).to_owned()).collect();
    queries.retain(|query| is_of_faults(query) == (panels == Panels::OfFaults));
    ensure!(!queries.is_empty(), "the dashboard has no such panels");
    for variable in items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query") {
        let arguments = text(&variable["query"]).trim_start_matches("label_values(").trim_end_matches(')');
        let (series, label) = arguments.rsplit_once("}, ").unwrap_or_default();
        queries.push(format!("count({series},{label}=\"${}\"}})", text(&variable["name"])));
    }
    let what = format!("{} queries of the dashboard return data", queries.len());
    let have_data = async || {
        let mut errors = Vec::new();
        for query in std::mem::take(&mut queries) {
            let filled = query.replace("$namespace", &cache.namespace).replace("$cache", &cache.name);
            if let Err(error) = prometheus.require_data(&filled.replace("$__rate_interval", "15s")).await {
                errors.push(error.to_string());
                queries.push(query);
            }
        }
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        Ok(())
    };
    prometheus.wait_until(&what, have_data).await
}

#[tokio::test]
async fn the_dashboard_fits_the_types_of_grafana() -> Result<()> {
    let checker = test_program("grafana-dashboard")?;
    let manifest = Manifest::read()?;
    let dashboard = manifest.dashboard()?;
    let output = run(Command::new(&checker), dashboard).await?;
    ensure!(output.success, "{}", output.stderr);
    for field in ["graphTooltip", "legendFormat", "fillOpacity", "colorMode", "barWidth", "rowHeight", "barchart"] {
        let output = run(Command::new(&checker), &dashboard.replace(field, "mistyped")).await?;
        ensure!(!output.success, "the checker accepts a mistyped {field}");
    }
    Ok(())
}
