//! The HTTP port: health for the kubelet, metrics for Prometheus, statistics and a status page for people.

mod metrics;
mod status_page;

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use mizuya_wire::stats::Stats;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    client::{ClientPort, gate::Gate},
    engine::Engine,
    http_cache::Origins,
    injected_faults::panic_if_injected,
    memory::read_throttle::ReadThrottle,
    security::{Security, refusals::Refusals},
};

/// The state shared by the HTTP handlers.
#[derive(Clone)]
pub(crate) struct HttpPort {
    pub(crate) engine: Arc<Engine>,
    pub(crate) refusals: Arc<Refusals>,
    pub(crate) throttle: Arc<ReadThrottle>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) origins: Arc<Origins>,
    pub(crate) security: Arc<Security>,
    pub(crate) clients: ClientPort,
}

/// Serves until `stop`.
pub(crate) async fn serve(listener: TcpListener, port: HttpPort, stop: CancellationToken) {
    let router = Router::new()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/_stats", get(stats))
        .merge(status_page::routes())
        .with_state(port);
    mizuya_http_port::serve(listener, router, stop).await;
}

/// Only checks that the node's timer runs, which stops if a thread hangs: a restart would fix nothing else (rule O10,
/// readiness).
async fn healthz(State(port): State<HttpPort>) -> impl IntoResponse {
    if port.engine.is_healthy() {
        (StatusCode::OK, "healthy\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "unhealthy: a thread is stuck, or the node's timer has not run for 5 s\n")
    }
}

async fn readyz(State(port): State<HttpPort>) -> impl IntoResponse {
    match port.gate.ready().and_then(|()| port.engine.ready()) {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

async fn metrics(State(port): State<HttpPort>) -> impl IntoResponse {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    panic_if_injected("metrics");
    let report = &port.engine.node().task_resources().report;
    ([(header::CONTENT_TYPE, OPEN_METRICS)], metrics::text(&metrics::Values::read(&port), report))
}

async fn stats(State(port): State<HttpPort>) -> impl IntoResponse {
    let status = port.gate.complete(port.engine.status());
    let mut stats = Stats::new(status, &port.engine.node().reports().topology(), port.clients.shared().traffic());
    port.gate.complete_stats(&mut stats);
    stats.origins = port.origins.traffic();
    Json(stats)
}
