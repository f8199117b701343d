//! Health checks and Prometheus metrics of the invalidation pod.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, header},
    routing::get,
};
use mizuya_settings::both_families;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::text::encode,
    metrics::{counter::Counter, gauge::Gauge},
    registry::{Registry, Unit},
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// PostgreSQL counts time from the year 2000.
const POSTGRES_EPOCH: Duration = Duration::from_hours(10_957 * 24);

/// The metrics and readiness of this process.
pub(crate) struct ReaderProgress {
    registry: Registry,
    pub(crate) changes: Counter,
    pub(crate) keys: Counter,
    pub(crate) gaps: Counter,
    delay: Gauge<f64, AtomicU64>,
    /// Why the change stream is not being read. `None` means ready.
    problem: Mutex<Option<String>>,
}

impl ReaderProgress {
    pub(crate) fn new() -> Arc<Self> {
        let mut registry = Registry::with_prefix("mizuya_invalidation");
        let changes = Counter::default();
        let keys = Counter::default();
        let gaps = Counter::default();
        let delay = Gauge::default();
        registry.register("changes", "Rows that have changed in the database", changes.clone());
        registry.register("keys", "Keys, key prefixes and tags that were invalidated", keys.clone());
        registry.register("gaps", "Gaps in the change stream, each of which invalidated all keys", gaps.clone());
        let help = "Time from the last commit to the invalidation of its keys";
        registry.register_with_unit("delay", help, Unit::Seconds, delay.clone());
        let problem = Mutex::new(Some("starting".to_owned()));
        Arc::new(Self { registry, changes, keys, gaps, delay, problem })
    }

    pub(crate) fn set_problem(&self, problem: Option<String>) {
        *self.problem.lock() = problem;
    }

    /// Records the delay between a transaction's commit and the invalidation of its keys.
    pub(crate) fn committed(&self, commit_micros: i64) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let committed = POSTGRES_EPOCH + Duration::from_micros(commit_micros.max(0) as u64);
        self.delay.set(now.saturating_sub(committed).as_secs_f64());
    }
}

pub(crate) async fn serve(address: SocketAddr, progress: Arc<ReaderProgress>) -> std::io::Result<()> {
    let router = Router::new()
        .route("/healthz", get(|| async { "healthy\n" }))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(progress);
    let listener = TcpListener::bind(&both_families(address)[..]).await?;
    mizuya_http_port::serve(listener, router, CancellationToken::new()).await;
    Ok(())
}

async fn ready(State(progress): State<Arc<ReaderProgress>>) -> (StatusCode, String) {
    match &*progress.problem.lock() {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n")),
    }
}

async fn metrics(State(progress): State<Arc<ReaderProgress>>) -> ([(header::HeaderName, &'static str); 1], String) {
    let mut text = String::new();
    // Writing to a string can't fail.
    let _ = encode(&mut text, &progress.registry);
    ([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}
