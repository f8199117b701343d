//! Prometheus metrics of the operator itself, and of the status of each cache.

use std::time::Duration;

use axum::http::Method;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use crate::{
    crd::{CacheClusterSpec, CacheClusterStatus},
    logic::{names::ClusterName, plan::step::Step},
};

/// The registry and its metrics. Those about the operator itself have the prefix `mizuya_operator`.
pub struct Metrics {
    registry: Registry,
    reconciles: Family<Label, Counter>,
    reconcile_seconds: Histogram,
    steps: Family<Label, Counter>,
    status_writes: Counter,
    requests: Family<Label<String>, Counter>,
    leader: Gauge,
    /// In the order of [`CACHE_GAUGES`].
    caches: [Family<CacheLabels, Gauge>; CACHE_GAUGES.len()],
}

/// The gauges for one cache. `None` removes a series, so the default value represents a deleted cache.
#[derive(Debug, Default)]
pub struct CacheGauges {
    available: Option<i32>,
    stalled: Option<i32>,
    lost_partitions: Option<i32>,
    recommended_replicas: Option<i32>,
    min_replicas: Option<i32>,
    max_replicas: Option<i32>,
}

struct CacheGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&CacheGauges) -> Option<i32>,
}

const CACHE_GAUGES: [CacheGauge; 6] = [
    CacheGauge {
        name: "cache_available",
        help: "1 if the condition `Available` is True",
        value: |cache| cache.available,
    },
    CacheGauge { name: "cache_stalled", help: "1 if the condition `Stalled` is True", value: |cache| cache.stalled },
    CacheGauge {
        name: "cache_lost_partitions",
        help: "`spec.partitions` for an hour after all pods have started empty, otherwise 0",
        value: |cache| cache.lost_partitions,
    },
    CacheGauge {
        name: "recommended_replicas",
        help: "`status.sizing.recommendedReplicas`",
        value: |cache| cache.recommended_replicas,
    },
    CacheGauge { name: "min_replicas", help: "`spec.autoscaling.minReplicas`", value: |cache| cache.min_replicas },
    CacheGauge { name: "max_replicas", help: "`spec.autoscaling.maxReplicas`", value: |cache| cache.max_replicas },
];

impl CacheGauges {
    pub fn new(spec: &CacheClusterSpec, status: &CacheClusterStatus) -> Self {
        let condition = |kind: &str| status.conditions.iter().find(|condition| condition.type_ == kind);
        let is_true = |kind: &str| condition(kind).map(|condition| i32::from(condition.status == "True"));
        // A new or deliberately stopped cache must not look like an outage.
        let should_serve = status.internal.last_ready_image.is_some() && spec.replicas != 0;
        let autoscaling = spec.autoscaling.filter(|_| should_serve);
        Self {
            available: is_true("Available").filter(|_| should_serve),
            stalled: is_true("Stalled"),
            lost_partitions: Some(if status.internal.started_empty_at.is_some() { spec.partitions } else { 0 }),
            recommended_replicas: status.sizing.as_ref().map(|sizing| sizing.recommended_replicas),
            min_replicas: autoscaling.map(|limits| limits.min_replicas),
            max_replicas: autoscaling.map(|limits| limits.max_replicas),
        }
    }
}

/// Uses `cache_namespace`, because Prometheus sets the label `namespace` to the operator's own namespace.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct CacheLabels {
    cache_namespace: String,
    cache: String,
}

/// The name and value of a metric's only label.
type Label<V = &'static str> = [(&'static str, V); 1];

impl Default for Metrics {
    fn default() -> Self {
        let reconciles = Family::default();
        let reconcile_seconds = Histogram::new([0.005, 0.02, 0.1, 0.5, 2.0, 10.0]);
        let steps = Family::default();
        let status_writes = Counter::default();
        let requests = Family::default();
        let leader = Gauge::default();
        let mut root = Registry::with_prefix("mizuya");
        let caches = CACHE_GAUGES.map(|gauge| {
            let family = Family::default();
            root.register(gauge.name, gauge.help, family.clone());
            family
        });
        let registry = root.sub_registry_with_prefix("operator");
        registry.register("reconciles", "Reconciles by result", reconciles.clone());
        registry.register("reconcile_seconds", "Duration of a reconcile", reconcile_seconds.clone());
        registry.register("steps", "Reconcile steps started, by kind", steps.clone());
        registry.register("status_writes", "Writes of a CacheCluster's status", status_writes.clone());
        registry.register("requests", "Requests to the API server by method", requests.clone());
        registry.register("leader", "1 if this process is the leader", leader.clone());
        Self { registry: root, reconciles, reconcile_seconds, steps, status_writes, requests, leader, caches }
    }
}

impl Metrics {
    /// Records the duration and result of a finished reconcile.
    pub fn reconciled(&self, duration: Duration, is_ok: bool) {
        self.reconcile_seconds.observe(duration.as_secs_f64());
        self.reconciles.get_or_create(&[("result", if is_ok { "ok" } else { "error" })]).inc();
    }

    /// Counts a step, whether it succeeds or not.
    pub fn step_started(&self, step: &Step) {
        self.steps.get_or_create(&[("step", step.metric_label())]).inc();
    }

    pub fn set_cache(&self, cluster: &ClusterName, gauges: &CacheGauges) {
        let labels = CacheLabels { cache_namespace: cluster.namespace.clone(), cache: cluster.name.clone() };
        for (family, gauge) in self.caches.iter().zip(&CACHE_GAUGES) {
            if let Some(value) = (gauge.value)(gauges) {
                family.get_or_create(&labels).set(value.into());
            } else {
                family.remove(&labels);
            }
        }
    }

    /// Counts a write of a CacheCluster's status.
    pub fn status_written(&self) {
        self.status_writes.inc();
    }

    /// Counts a request to the API server.
    pub fn request_sent(&self, method: &Method) {
        self.requests.get_or_create(&[("method", method.to_string())]).inc();
    }

    /// Sets the leader gauge. It is never reset, because a process that loses the Lease exits.
    pub fn became_leader(&self) {
        self.leader.set(1);
    }

    /// Renders all metrics in the `OpenMetrics` text format.
    pub fn render(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pages() -> ClusterName {
        ClusterName { namespace: "shop".to_owned(), name: "pages".to_owned() }
    }

    /// The gauges of a cache that is not available.
    fn gauges(spec: Value, last_ready_image: Option<&str>) -> CacheGauges {
        let condition = |kind: &str| json!({ "type": kind, "status": "False", "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z" });
        let status = CacheClusterStatus {
            conditions: from_value(json!([condition("Available"), condition("Stalled")])).unwrap(),
            internal: crate::crd::InternalStatus {
                last_ready_image: last_ready_image.map(str::to_owned),
                ..Default::default()
            },
            sizing: Some(crate::crd::SizingStatus { recommended_replicas: 6, ..Default::default() }),
            ..CacheClusterStatus::default()
        };
        CacheGauges::new(&from_value(spec).unwrap(), &status)
    }

    #[test]
    fn only_a_cache_that_should_serve_is_reported_as_unavailable() {
        assert_eq!(gauges(json!({}), Some("node")).available, Some(0));
        assert_eq!(gauges(json!({}), None).available, None);
        assert_eq!(gauges(json!({ "replicas": 0 }), Some("node")).available, None);
    }

    #[test]
    fn a_deleted_cache_leaves_no_series() {
        let metrics = Metrics::default();
        metrics.set_cache(&pages(), &gauges(json!({ "autoscaling": { "maxReplicas": 9 } }), Some("node")));
        assert_eq!(metrics.render().unwrap().matches("pages").count(), CACHE_GAUGES.len());
        metrics.set_cache(&pages(), &CacheGauges::default());
        assert_eq!(metrics.render().unwrap().matches("pages").count(), 0);
    }

    #[test]
    fn the_documentation_names_every_metric() {
        let page = include_str!("../../../../docs/monitoring.md");
        let metrics = Metrics::default();
        metrics.set_cache(&pages(), &gauges(json!({ "autoscaling": { "maxReplicas": 9 } }), Some("node")));
        let text = metrics.render().unwrap();
        assert!(text.contains(r#"mizuya_recommended_replicas{cache_namespace="shop",cache="pages"} 6"#), "{text}");
        for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
            assert!(page.contains(&format!("| `{name}")), "docs/monitoring.md lacks {name}");
        }
    }
}
