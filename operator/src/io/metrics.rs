//! Prometheus metrics of the operator itself.

use std::time::Duration;

use axum::http::Method;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use crate::logic::{names::ClusterName, plan::step::Step};

/// Metrics about the operator have the prefix `mizuya_operator`.
pub struct Metrics {
    registry: Registry,
    reconciles: Family<ResultLabel, Counter>,
    reconcile_seconds: Histogram,
    steps: Family<StepLabel, Counter>,
    status_writes: Counter,
    requests: Family<MethodLabel, Counter>,
    leader: Gauge,
    recommended_replicas: Family<CacheLabels, Gauge>,
}

/// Prometheus gives the label `namespace` to the operator's own.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct CacheLabels {
    cache_namespace: String,
    cache: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ResultLabel {
    result: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StepLabel {
    step: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct MethodLabel {
    method: String,
}

impl Default for Metrics {
    fn default() -> Self {
        let reconciles = Family::default();
        let reconcile_seconds = Histogram::new([0.005, 0.02, 0.1, 0.5, 2.0, 10.0]);
        let steps = Family::default();
        let status_writes = Counter::default();
        let requests = Family::default();
        let leader = Gauge::default();
        let recommended_replicas = Family::default();
        let mut root = Registry::with_prefix("mizuya");
        root.register(
            "recommended_replicas",
            "`status.sizing.recommendedReplicas` of each cache",
            recommended_replicas.clone(),
        );
        let registry = root.sub_registry_with_prefix("operator");
        registry.register("reconciles", "Reconciles by result", reconciles.clone());
        registry.register("reconcile_seconds", "Duration of a reconcile", reconcile_seconds.clone());
        registry.register("steps", "Steps that were started, by kind", steps.clone());
        registry.register("status_writes", "Writes of a CacheCluster's status", status_writes.clone());
        registry.register("requests", "Requests to the API server by method", requests.clone());
        registry.register("leader", "1 if this process is the leader", leader.clone());
        Self {
            registry: root,
            reconciles,
            reconcile_seconds,
            steps,
            status_writes,
            requests,
            leader,
            recommended_replicas,
        }
    }
}

impl Metrics {
    pub fn reconciled(&self, duration: Duration, is_ok: bool) {
        self.reconcile_seconds.observe(duration.as_secs_f64());
        self.reconciles.get_or_create(&ResultLabel { result: if is_ok { "ok" } else { "error" } }).inc();
    }

    /// Counts a step, whether it succeeds or not.
    pub fn step_started(&self, step: &Step) {
        self.steps.get_or_create(&StepLabel { step: step.metric_label() }).inc();
    }

    /// None: the cache is gone, or has no recommendation.
    pub fn set_recommended_replicas(&self, cluster: &ClusterName, replicas: Option<i32>) {
        let labels = CacheLabels { cache_namespace: cluster.namespace.clone(), cache: cluster.name.clone() };
        if let Some(replicas) = replicas {
            self.recommended_replicas.get_or_create(&labels).set(replicas.into());
        } else {
            self.recommended_replicas.remove(&labels);
        }
    }

    /// Counts a write of a CacheCluster's status.
    pub fn status_written(&self) {
        self.status_writes.inc();
    }

    /// Counts a request to the API server.
    pub fn request_sent(&self, method: &Method) {
        self.requests.get_or_create(&MethodLabel { method: method.to_string() }).inc();
    }

    /// From now on this process is the leader. It exits when it no longer is.
    pub fn became_leader(&self) {
        self.leader.set(1);
    }

    /// In the `OpenMetrics` text format.
    pub fn render(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_names_every_metric() {
        let page = include_str!("../../../docs/monitoring.md");
        let metrics = Metrics::default();
        metrics
            .set_recommended_replicas(&ClusterName { namespace: "shop".to_owned(), name: "pages".to_owned() }, Some(6));
        let text = metrics.render().unwrap();
        assert!(text.contains(r#"mizuya_recommended_replicas{cache_namespace="shop",cache="pages"} 6"#), "{text}");
        for name in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
            assert!(page.contains(&format!("| `{name}")), "docs/monitoring.md lacks {name}");
        }
    }
}
