//! The HTTP port of the node, the operator and the invalidation pod: health checks, metrics and status pages.
//!
//! The port is unauthenticated, so connections are limited in number and memory. So that no client can make a probe
//! fail, a connection carries one request, a crowd loses its own [connections], and all other pages are rendered at a
//! limited rate.

mod connections;

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::{JoinSet, yield_now},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use self::connections::Connections;

const PROBES: [&str; 2] = ["/healthz", "/readyz"];
/// The time after each other page in which no such page is rendered.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// Timeout for reading a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request's headers, in bytes.
const MAX_HEADERS: usize = 16 << 10;
/// Backoff after a failed `accept`, such as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until `stop` is cancelled, then finishes the requests in flight.
pub async fn serve(listener: TcpListener, router: Router, stop: CancellationToken) {
    #[cfg(target_os = "linux")]
    accept_only_with_input(&listener);
    let mut connections = JoinSet::new();
    let mut open = Connections::default();
    let router = router.layer(from_fn_with_state(Arc::new(Mutex::new(Instant::now())), pace));
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, client)) => {
                    open.add(client.ip(), connections.spawn(serve_connection(stream, router.clone(), stop.clone())));
                    // A probe that has sent its request is answered before further connections can displace it.
                    yield_now().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection to the HTTP port; trying again");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = stop.cancelled() => break,
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Leaves a connection in the kernel until its first bytes arrive, so that no crowd can displace a probe before that.
#[cfg(target_os = "linux")]
fn accept_only_with_input(listener: &TcpListener) {
    use nix::{libc, setsockopt_impl, sockopt_impl, sys::socket::setsockopt};
    sockopt_impl!(DeferAccept, SetOnly, libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, u32);
    if let Err(error) = setsockopt(listener, DeferAccept, &(HEADER_TIMEOUT.as_secs() as u32)) {
        tracing::debug!(%error, "the HTTP port accepts connections before they have sent anything");
    }
}

/// Answers probes at once, and other requests one after another. `next_page` is the earliest time for that.
async fn pace(State(next_page): State<Arc<Mutex<Instant>>>, request: Request, next: Next) -> Response {
    if PROBES.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let mut next_page = next_page.lock().await;
    sleep_until(*next_page).await;
    let response = next.run(request).await;
    *next_page = Instant::now() + PAGE_PAUSE;
    response
}

async fn serve_connection(stream: TcpStream, router: Router, stop: CancellationToken) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(MAX_HEADERS).keep_alive(false);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)));
    let served = tokio::select! {
        served = &mut connection => served,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a connection to the HTTP port failed");
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::routing::get;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpSocket,
    };

    use super::*;

    async fn connect(from: &str, to: SocketAddr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::new(from.parse().unwrap(), 0)).unwrap();
        socket.connect(to).await.unwrap()
    }

    async fn start() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/healthz", get("ok")).route("/metrics", get(std::future::pending::<()>));
        tokio::spawn(serve(listener, router, CancellationToken::new()));
        yield_now().await;
        address
    }

    /// The probe has connected before the crowd, and sends its request when that has lost a connection.
    async fn assert_probe_survives(crowd_address: impl Fn(u8) -> String) {
        let address = start().await;
        let mut probe = connect("127.0.0.1", address).await;
        let mut crowd = Vec::new();
        for number in 0..200 {
            let mut stranger = connect(&crowd_address(number), address).await;
            stranger.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
            crowd.push(stranger);
        }
        assert_eq!(crowd[100].read(&mut [0]).await.unwrap_or_default(), 0);
        probe.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await.unwrap();
        let mut reply = String::new();
        probe.read_to_string(&mut reply).await.unwrap();
        assert!(reply.starts_with("HTTP/1.0 200 OK"), "{reply}");
    }

    #[tokio::test]
    async fn a_crowd_that_asks_for_metrics_and_reads_nothing_fails_no_probe() {
        assert_probe_survives(|_| "127.0.0.2".to_owned()).await;
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_crowd_with_many_addresses_fails_no_probe() {
        assert_probe_survives(|number| format!("127.0.1.{number}")).await;
    }

    #[tokio::test]
    async fn a_pipeline_of_probes_gets_one_reply() {
        let mut client = connect("127.0.0.1", start().await).await;
        client.write_all(&b"GET /healthz HTTP/1.1\r\n\r\n".repeat(10)).await.unwrap();
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies.matches("200 OK").count(), 1, "{replies}");
    }
}
