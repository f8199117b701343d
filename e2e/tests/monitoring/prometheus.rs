//! A Prometheus on this machine with the `PodMonitor`s and the rules of `manifests/monitoring.yaml`.
//!
//! The Prometheus Operator does not run. This module replaces it: it finds the pods that the `PodMonitor`s select, and
//! passes their relabelings on. All durations are divided by [`SPEEDUP`], so that an alert fires within a minute or
//! two.

use crate::manifest::{Manifest, items, text};
use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt, api::ListParams};
use mizuya_e2e::testbed::{Scenario, operator, program::run_successfully};
use mizuya_settings::parse_duration;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, TcpListener},
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::sleep,
};

const SPEEDUP: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const WAIT_LIMIT: Duration = Duration::from_mins(6);

pub(crate) struct Prometheus<'a> {
    scenario: &'a Scenario,
    /// Pods can reach this address, too.
    pub(crate) address: SocketAddr,
    monitors: Vec<Value>,
    files: TempDir,
    _process: Child,
}

fn shortened(duration: &str) -> Result<String> {
    let duration = parse_duration(duration).with_context(|| format!("'{duration}' is no duration"))?;
    Ok(format!("{}ms", (duration / SPEEDUP).as_millis()))
}

/// Shortens `for`, ranges such as `[5m]`, and offsets. Lowers the threshold for CPU.
fn shortened_rule(mut rule: Value) -> Result<Value> {
    let mut expression = text(&rule["expr"]).to_owned();
    for marker in ["[", "offset "] {
        let mut parts = expression.split(marker);
        let mut changed = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (duration, rest) = part.split_at(part.find(|c: char| !c.is_alphanumeric()).unwrap_or(part.len()));
            changed.extend([marker, &shortened(duration)?, rest]);
        }
        expression = changed;
    }
    if rule["alert"] == "MizuyaHighCpu" {
        // A small test machine that also runs Kubernetes does not give one pod a whole CPU.
        expression = expression.replace("> 0.8", "> 0.4");
    }
    rule["expr"] = expression.into();
    if let Some(pending) = rule.get_mut("for") {
        *pending = shortened(text(pending))?.into();
    }
    Ok(rule)
}

fn scrape_config(monitor: &Value) -> Result<Value> {
    let name = text(&monitor["metadata"]["name"]);
    let endpoint = &monitor["spec"]["podMetricsEndpoints"][0];
    let relabelings = |field: &str| -> Result<Value> {
        let camel_case = items(&endpoint[field]).cloned().collect::<Value>().to_string();
        let snake_case = camel_case.replace("sourceLabels", "source_labels").replace("targetLabel", "target_label");
        Ok(serde_json::from_str(&snake_case)?)
    };
    Ok(json!({
        "job_name": name,
        "scrape_interval": shortened(text(&endpoint["interval"]))?,
        "file_sd_configs": [{ "files": [format!("{name}.json")], "refresh_interval": "2s" }],
        "relabel_configs": relabelings("relabelings")?,
        "metric_relabel_configs": relabelings("metricRelabelings")?,
    }))
}

/// Returns a pod's scrape target, with the labels that the Prometheus Operator would set. Returns `None` if the pod
/// lacks an address or the port.
fn target(monitor: &Value, pod: &Pod) -> Option<Value> {
    let spec = &monitor["spec"];
    let mut ports = pod.spec.as_ref()?.containers.iter().flat_map(|container| container.ports.iter().flatten());
    let port = ports.find(|port| port.name.as_deref() == spec["podMetricsEndpoints"][0]["port"].as_str())?;
    let address = format!("{}:{}", pod.status.as_ref()?.pod_ip.as_ref()?, port.container_port);
    let job = pod.labels().get(text(&spec["jobLabel"]))?;
    let mut labels = json!({ "namespace": pod.namespace(), "pod": pod.name_any(), "job": job });
    for (name, value) in pod.labels() {
        labels[format!("__meta_kubernetes_pod_label_{}", name.replace(['.', '/', '-'], "_"))] = json!(value);
    }
    Some(json!({ "targets": [address], "labels": labels }))
}

impl<'a> Prometheus<'a> {
    pub(crate) async fn start(scenario: &'a Scenario) -> Result<Self> {
        let manifest = Manifest::read()?;
        let monitors: Vec<Value> = manifest.all("PodMonitor").into_iter().cloned().collect();
        let rules = manifest.rules()?.into_iter().map(shortened_rule).collect::<Result<Vec<_>>>()?;
        let config = json!({
            "global": { "evaluation_interval": shortened("30s")? },
            "rule_files": ["rules.yaml"],
            "scrape_configs": monitors.iter().map(scrape_config).collect::<Result<Vec<_>>>()?,
        });
        let files = tempfile::tempdir()?;
        fs::write(
            files.path().join("rules.yaml"),
            json!({ "groups": [{ "name": "all", "rules": rules }] }).to_string(),
        )?;
        fs::write(files.path().join("prometheus.yml"), config.to_string())?;
        let address = TcpListener::bind((scenario.kubernetes.host_address()?, 0))?.local_addr()?;
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]);
        command.arg(format!("--web.listen-address={address}")).current_dir(files.path()).kill_on_drop(true);
        let process = command.spawn().context("can't start prometheus")?;
        let prometheus = Self { scenario, address, monitors, files, _process: process };
        let scrapes = async || prometheus.require_data("mizuya_operator_leader").await;
        prometheus.wait_until("Prometheus scrapes the operator", scrapes).await?;
        Ok(prometheus)
    }

    /// Updates the targets and calls `check` until it succeeds. After the timeout, fails with the last error of
    /// `check`.
    pub(crate) async fn wait_until(&self, what: &str, mut check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + WAIT_LIMIT;
        loop {
            self.discover().await?;
            match check().await {
                Ok(()) => break,
                Err(error) if Instant::now() > deadline => return Err(error.context(format!("expected: {what}"))),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
        self.scenario.log(what);
        Ok(())
    }

    /// Updates the scrape targets, leaving out the caches of other tests.
    async fn discover(&self) -> Result<()> {
        for monitor in &self.monitors {
            let spec = &monitor["spec"];
            let is_global = spec["namespaceSelector"]["any"] == true;
            let namespace = if is_global { &self.scenario.namespace } else { text(&monitor["metadata"]["namespace"]) };
            let labels = spec["selector"]["matchLabels"].as_object().into_iter().flatten();
            let selector: Vec<String> = labels.map(|(name, value)| format!("{name}={}", text(value))).collect();
            let pods: Api<Pod> = Api::namespaced(self.scenario.kubernetes.client.clone(), namespace);
            let pods = pods.list(&ListParams::default().labels(&selector.join(","))).await?;
            self.set_targets(
                text(&monitor["metadata"]["name"]),
                &pods.iter().filter_map(|pod| target(monitor, pod)).collect(),
            )?;
        }
        Ok(())
    }

    fn set_targets(&self, monitor: &str, targets: &Value) -> Result<()> {
        let unfinished = self.files.path().join("targets");
        fs::write(&unfinished, targets.to_string())?;
        Ok(fs::rename(unfinished, self.files.path().join(format!("{monitor}.json")))?)
    }

    /// Removes the operator from the targets, as the deletion of its pod would. Other tests still need the operator.
    pub(crate) fn lose_operator(&mut self) -> Result<()> {
        self.monitors.retain(|monitor| monitor["metadata"]["name"] != operator::DEPLOYMENT);
        self.set_targets(operator::DEPLOYMENT, &json!([]))
    }

    /// Returns the series of an instant query.
    pub(crate) async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let mut promtool = Command::new("promtool");
        promtool.args(["query", "instant", "--format=json", &format!("http://{}", self.address), query]);
        Ok(serde_json::from_str(&run_successfully(promtool, "").await?)?)
    }

    /// Fails unless the query returns a finite number.
    pub(crate) async fn require_data(&self, query: &str) -> Result<()> {
        let series = self.query(query).await?;
        let is_number = |series: &Value| text(&series["value"][1]).parse().is_ok_and(f64::is_finite);
        ensure!(series.iter().any(is_number), "no data for {query}: {series:?}");
        Ok(())
    }

    /// Returns the names of the alerts that a query of `ALERTS` finds for the test's namespace, or for no namespace.
    pub(crate) async fn alerts(&self, query: &str) -> Result<BTreeSet<String>> {
        let series = self.query(query).await?;
        let labels = series.iter().map(|series| &series["metric"]);
        let ours = labels.filter(|labels| labels.get("namespace").is_none_or(|name| *name == self.scenario.namespace));
        Ok(ours.map(|labels| text(&labels["alertname"]).to_owned()).collect())
    }

    /// Returns the alerts that have fired at any time. The alerts about the operator have the cache "".
    pub(crate) async fn fired(&self, cache: &str) -> Result<BTreeSet<String>> {
        self.alerts(&format!(r#"max_over_time(ALERTS{{alertstate="firing",cache="{cache}"}}[1h])"#)).await
    }

    pub(crate) async fn wait_for_alerts(&self, cache: &str, expected: &[&str]) -> Result<()> {
        let have_fired = async || {
            let fired = self.fired(cache).await?;
            let missing: Vec<_> = expected.iter().filter(|name| !fired.contains(**name)).collect();
            ensure!(missing.is_empty(), "{missing:?} did not fire, but {fired:?} did");
            Ok(())
        };
        self.wait_until(&format!("fired: {}", expected.join(", ")), have_fired).await
    }
}
