//! Serves `/healthz`, `/readyz` and `/metrics` of the operator itself.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use mizuya_settings::both_families;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{metrics::Metrics, watch_health::WatchHealth};

/// How often the controller's loop turns at least, and after how long without a turn the process counts as hung.
pub(super) const TURN_EVERY: Duration = Duration::from_secs(10);
const MAX_STALL: Duration = Duration::from_mins(1);

/// The state behind the health and metrics endpoints.
#[derive(Clone, Default)]
pub struct Health {
    pub metrics: Arc<Metrics>,
    pub watches: Arc<WatchHealth>,
    is_ready: Arc<AtomicBool>,
    /// `None` until this process runs the controller.
    last_turn: Arc<Mutex<Option<Instant>>>,
}

impl Health {
    /// Records that the controller's loop is running.
    pub(super) fn record_turn(&self, now: Instant) {
        *self.last_turn.lock() = Some(now);
    }

    /// Marks the process as connected to Kubernetes. A standby process is ready too.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Relaxed);
    }
}

/// Serves the endpoints. Returns only if the server fails.
pub async fn serve(address: SocketAddr, health: Health) -> std::io::Result<()> {
    let routes = Router::new()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(health);
    let listener = TcpListener::bind(&both_families(address)[..]).await?;
    mizuya_http_port::serve(listener, routes, CancellationToken::new()).await;
    Ok(())
}

async fn healthz(State(health): State<Health>) -> (StatusCode, &'static str) {
    if health.last_turn.lock().is_some_and(|last| last.elapsed() > MAX_STALL) {
        return (StatusCode::SERVICE_UNAVAILABLE, "the controller stands still\n");
    }
    (StatusCode::OK, "ok\n")
}

async fn readyz(State(health): State<Health>) -> (StatusCode, String) {
    if !health.is_ready.load(Ordering::Relaxed) {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n".to_owned());
    }
    match health.watches.problem(Instant::now()) {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, problem + "\n"),
    }
}

async fn metrics(State(health): State<Health>) -> Result<([(&'static str, &'static str); 1], String), StatusCode> {
    let text = health.metrics.render().map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(([("content-type", "application/openmetrics-text; version=1.0.0; charset=utf-8")], text))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use tokio::{io::AsyncReadExt, net::TcpStream, time::sleep};

    use super::*;

    #[tokio::test]
    async fn probes_reach_the_operator_over_both_families() {
        let free = TcpListener::bind("0.0.0.0:0").await.unwrap().local_addr().unwrap();
        let server = tokio::spawn(serve(free, Health::default()));
        for host in ["127.0.0.1", "::1"] {
            let address = SocketAddr::new(host.parse::<IpAddr>().unwrap(), free.port());
            let mut stream = loop {
                assert!(!server.is_finished());
                match TcpStream::connect(address).await {
                    Ok(stream) => break stream,
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            };
            stream.try_write(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
            let mut reply = String::new();
            stream.read_to_string(&mut reply).await.unwrap();
            assert!(reply.starts_with("HTTP/1.0 200 OK"), "{host}: {reply}");
        }
    }

    #[tokio::test]
    async fn a_controller_that_stands_still_fails_its_probe() {
        let health = Health::default();
        for (ago, expected) in [(TURN_EVERY, StatusCode::OK), (MAX_STALL + TURN_EVERY, StatusCode::SERVICE_UNAVAILABLE)]
        {
            health.record_turn(Instant::now().checked_sub(ago).unwrap());
            assert_eq!(healthz(State(health.clone())).await.0, expected);
        }
    }
}
