//! Checks the end of a scenario: its caches have no problem, all conditions are normal, and no alert of docs/alerts.md
//! would fire.

use super::cache::{Cache, is_current, resource};
use super::kubernetes::Kubernetes;
use super::pods::is_up;
use super::port_forward::Target;
use crate::source_tree;
use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use k8s_openapi::api::events::v1::Event;
use kube::api::ListParams;
use kube::core::DynamicObject;
use kube::{Api, ResourceExt};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Time for a cache to settle after a scenario's last step, for example to rebuild copies.
const SETTLED_LIMIT: Duration = Duration::from_mins(2);
/// Nodes report a missing pod within this many seconds.
const ALARMS_AFTER_REMOVAL: u64 = 15;
const INTERVAL: Duration = Duration::from_secs(1);
const METRICS_LIMIT: Duration = Duration::from_secs(5);
/// Conditions, and their status in a healthy cache. Other conditions, such as `Resilient`, depend on the spec.
const NORMAL: [(&str, &str); 7] = [
    ("Available", "True"),
    ("Ready", "True"),
    ("Reconciling", "False"),
    ("Stalled", "False"),
    ("CredentialsInSync", "True"),
    ("InvalidationReady", "True"),
    ("LoadsReady", "True"),
];
/// The alerts that can be evaluated from a single scrape of a pod.
const CHECKED_ALERTS: [&str; 7] = [
    "MizuyaPartitionsUnavailable",
    "MizuyaUnderReplicated",
    "MizuyaDataLost",
    "MizuyaProblemReported",
    "MizuyaMemoryPressure",
    "MizuyaFillsDelayed",
    "MizuyaInvalidationDelayed",
];

/// A sign of bad health: an abnormal condition, a problem or a firing alert.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sign {
    /// Type of a condition, name of a field, code of a problem, or name of a metric.
    name: String,
    text: String,
}

impl fmt::Display for Sign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.text)
    }
}

/// An alert's comparison of a metric with a number or another metric.
#[derive(Clone, Debug, PartialEq)]
struct Alert {
    metric: String,
    is_above: bool,
    limit: String,
}

/// Waits until all caches of a namespace are healthy. Then keeps checking until `ALARMS_AFTER_REMOVAL` seconds after
/// the last container was stopped, and fails if a cache turns unhealthy again. Signs named in `accepted` are ignored.
pub async fn require_health(kubernetes: &Kubernetes, namespace: &str, accepted: &BTreeSet<&'static str>) -> Result<()> {
    let alerts = alerts()?;
    let end = Instant::now() + SETTLED_LIMIT;
    let mut was_well = false;
    loop {
        let mut signs = signs(kubernetes, namespace, &alerts).await?;
        signs.retain(|sign| !accepted.contains(sign.name.as_str()));
        let list = || signs.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        ensure!(signs.is_empty() || !was_well, "a false alarm after the end of the scenario:\n{}", list());
        ensure!(signs.is_empty() || Instant::now() < end, "the scenario has ended, but not all is well:\n{}", list());
        was_well = signs.is_empty();
        if was_well && last_removal(kubernetes, namespace).await? + ALARMS_AFTER_REMOVAL <= now() {
            return Ok(());
        }
        sleep(INTERVAL).await;
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// When Kubernetes last stopped a container, in seconds since 1970.
async fn last_removal(kubernetes: &Kubernetes, namespace: &str) -> Result<u64> {
    let events: Api<Event> = Api::namespaced(kubernetes.client.clone(), namespace);
    let killed = events.list(&ListParams::default().fields("reason=Killing")).await?;
    let times = killed.iter().filter_map(|event| {
        let last = event.deprecated_last_timestamp.as_ref().map(|at| at.0.as_second());
        last.or_else(|| event.event_time.as_ref().map(|at| at.0.as_second()))
    });
    Ok(times.max().unwrap_or_default().try_into()?)
}

async fn signs(kubernetes: &Kubernetes, namespace: &str, alerts: &[Alert]) -> Result<Vec<Sign>> {
    let caches: Api<DynamicObject> = Api::namespaced_with(kubernetes.client.clone(), namespace, &resource());
    let mut signs = Vec::new();
    for cache in caches.list(&ListParams::default()).await? {
        if cache.metadata.deletion_timestamp.is_some() {
            continue;
        }
        signs.extend(signs_in_status(&cache));
        let selector = format!("app.kubernetes.io/instance={},app.kubernetes.io/component!=arbiter", cache.name_any());
        let pods: Api<Pod> = Api::namespaced(kubernetes.client.clone(), namespace);
        for pod in pods.list(&ListParams::default().labels(&selector)).await?.iter().filter(|pod| is_up(pod)) {
            let sign = |name: &str, text: String| Sign { name: name.to_owned(), text };
            match metrics(kubernetes, namespace, pod).await {
                Ok(text) => signs.extend(fired(alerts, &text).map(|(name, line)| {
                    let pod = pod.name_any();
                    sign(&name, format!("an alert of docs/alerts.md would fire for {pod}: {line}"))
                })),
                Err(error) => signs.push(sign("metrics", format!("{}: {error:#}", pod.name_any()))),
            }
        }
    }
    Ok(signs)
}

fn signs_in_status(cache: &DynamicObject) -> Vec<Sign> {
    let name = cache.name_any();
    let status = &cache.data["status"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut signs = Vec::new();
    if !is_current(cache) {
        signs.push(Sign { name: "observedGeneration".to_owned(), text: format!("the status of {name} is old") });
    }
    if cache.data["spec"]["paused"] == true {
        signs.push(Sign { name: "paused".to_owned(), text: format!("{name} is paused") });
    }
    if let Some(image) = status["availableImage"].as_str() {
        signs.push(Sign { name: "availableImage".to_owned(), text: format!("{name} does not run {image}") });
    }
    for condition in status["conditions"].as_array().into_iter().flatten() {
        let kind = text(&condition["type"]);
        if text(&condition["message"]).is_empty() {
            signs.push(Sign { name: "message".to_owned(), text: format!("{kind} of {name} has none") });
        }
        if NORMAL.iter().any(|(normal, status)| kind == *normal && condition["status"] != *status) {
            let message = text(&condition["message"]);
            signs.push(Sign { name: kind, text: format!("{} for {name}: {message}", condition["status"]) });
        }
    }
    // The condition `Degraded` reports the same problems.
    for problem in status["problems"].as_array().into_iter().flatten() {
        signs.push(Sign { name: text(&problem["code"]), text: format!("{name}: {problem}") });
    }
    signs
}

impl Cache {
    /// Scrapes a pod, and returns the integer value of one series. `series` includes the labels.
    pub async fn metric(&self, pod: &str, series: &str) -> Result<i64> {
        let metrics = metrics(&self.kubernetes, &self.namespace, &self.api::<Pod>().get(pod).await?).await?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("{pod} has no metric {series}"))?.parse()?)
    }
}

async fn metrics(kubernetes: &Kubernetes, namespace: &str, pod: &Pod) -> Result<String> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    let is_http = |port: &&ContainerPort| port.name.as_deref() == Some("http");
    let port = ports.find(is_http).context("the pod has no port 'http'")?.container_port.try_into()?;
    let address = if kubernetes.has_routes {
        let ip = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()).context("it has no address")?;
        SocketAddr::new(ip.parse()?, port)
    } else {
        let pods = Api::namespaced(kubernetes.client.clone(), namespace);
        kubernetes.port_forwards.open(pods, Target::Pod(pod.name_any()), port).await?
    };
    let request = async {
        let mut connection = TcpStream::connect(address).await?;
        connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        connection.read_to_string(&mut answer).await?;
        anyhow::Ok(answer)
    };
    let answer = timeout(METRICS_LIMIT, request).await??;
    let Some((head, text)) = answer.split_once("\r\n\r\n") else { bail!("no HTTP response: {answer}") };
    ensure!(head.lines().next().is_some_and(|line| line.contains(" 200 ")), "{head}");
    Ok(text.to_owned())
}

fn alerts() -> Result<Vec<Alert>> {
    let file: Value =
        serde_yaml_ng::from_slice(&std::fs::read(source_tree().join("operator/chart/files/alerts.yaml"))?)?;
    let rules = file["groups"][0]["rules"].as_array().context("the file of alerts has no rules")?;
    let find = |name: &str| parse(rules.iter().find(|rule| rule["alert"] == name)?["expr"].as_str()?);
    CHECKED_ALERTS.iter().map(|name| find(name).with_context(|| format!("can't read the alert {name}"))).collect()
}

/// Reduces a `PromQL` expression to its first metric and its last comparison.
fn parse(expression: &str) -> Option<Alert> {
    let is_above = expression.contains(" > ");
    let (left, limit) = expression.rsplit_once(if is_above { " > " } else { " < " })?;
    let name = &left[left.find("mizuya_")?..];
    let end = name.find(|c: char| c != '_' && !c.is_ascii_lowercase()).unwrap_or(name.len());
    Some(Alert { metric: name[..end].to_owned(), is_above, limit: limit.to_owned() })
}

/// Returns the metric lines that cross an alert's threshold, each with its problem code or else its metric's name.
fn fired<'a>(alerts: &'a [Alert], metrics: &'a str) -> impl Iterator<Item = (String, &'a str)> {
    let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
    let lines_of = |name: &str| {
        let name = name.to_owned();
        metrics.lines().filter(move |line| line.strip_prefix(&name).is_some_and(|rest| rest.starts_with([' ', '{'])))
    };
    let fires = move |alert: &Alert, line: &&str| {
        let limit = alert.limit.parse().ok().or_else(|| value(lines_of(&alert.limit).next()?));
        let found = value(line).zip(limit);
        found.is_some_and(|(value, limit)| if alert.is_above { value > limit } else { value < limit })
    };
    alerts.iter().flat_map(move |alert| {
        lines_of(&alert.metric).filter(move |line| fires(alert, line)).map(|line| {
            let code = line.split("code=\"").nth(1).and_then(|rest| rest.split('"').next());
            (code.unwrap_or(&alert.metric).to_owned(), line)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alerts_of_the_documentation_fire_when_they_should() {
        let alerts = alerts().unwrap();
        let well = "mizuya_partitions_unavailable 0\nmizuya_partitions_under_replicated 0\nmizuya_lost_partitions_total 0\n\
                    mizuya_memory_budget_bytes 9\nmizuya_max_bytes 9\nmizuya_delayed_fills_total 0\nmizuya_invalidation_delay_seconds 5\n";
        assert_eq!(fired(&alerts, well).count(), 0);
        let ill = well
            .replace(" 0\n", " 1\n")
            .replace("seconds 5", "seconds 5.1")
            .replace("budget_bytes 9", "budget_bytes 8")
            + "mizuya_problems{code=\"PeerUnresolved\"} 1\n";
        let names: Vec<String> = fired(&alerts, &ill).map(|(name, _)| name).collect();
        let expected = [
            "mizuya_partitions_unavailable",
            "mizuya_partitions_under_replicated",
            "mizuya_lost_partitions_total",
            "PeerUnresolved",
            "mizuya_memory_budget_bytes",
            "mizuya_delayed_fills_total",
            "mizuya_invalidation_delay_seconds",
        ];
        assert_eq!(names, expected);
    }
}
