//! Serves one client connection, which an `Upgrade` turns into a tunnel to the origin.

use std::{convert::Infallible, net::IpAddr, sync::Arc};

use hyper::{
    StatusCode,
    server::conn::http1,
    service::service_fn,
    upgrade::{self, OnUpgrade},
};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, copy_bidirectional},
    sync::OwnedSemaphorePermit,
};

use super::{
    body_memory::Reservation,
    origin::{Error, MAX_HEADERS, SOCKET_BUFFER},
    proxy::{CLIENT_TIMEOUT, Proxy},
    request::Permits,
    response::too_many_connections,
};

/// Serves HTTP/1.1 until the client closes the connection. `permit` is held until its requests to the origin have ended
/// too.
pub async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    client: IpAddr,
    proxy: Arc<Proxy>,
    permit: OwnedSemaphorePermit,
) {
    let permit = Arc::new(permit);
    let tunnel = Arc::new(Mutex::new(None));
    let service = service_fn(|mut request| {
        let proxy = proxy.clone();
        let tunnel = tunnel.clone();
        let permits = Permits { _connection: permit.clone(), body_memory: Reservation::default() };
        // Boxed, so that an idle connection doesn't keep the memory of a request.
        Box::pin(async move {
            let upgrade = upgrade::on(&mut request);
            let mut response = proxy.respond(request, client, permits).await;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                *tunnel.lock() = Some((upgrade, upgrade::on(&mut response)));
            }
            Ok::<_, Infallible>(response)
        })
    });
    if let Err(error) = server().serve_connection(TokioIo::new(stream), service).with_upgrades().await {
        return tracing::debug!(%error, "an HTTP connection failed");
    }
    let Some((client, origin)) = tunnel.lock().take() else { return };
    if let Err(error) = run_tunnel(client, origin).await {
        tracing::debug!(%error, "an upgraded HTTP connection failed");
    }
}

/// Answers the first request with status 503, and closes the connection.
pub async fn refuse_connection(stream: impl AsyncRead + AsyncWrite + Unpin) {
    let service = service_fn(|_| async { Ok::<_, Infallible>(too_many_connections()) });
    let _ = server().keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

fn server() -> http1::Builder {
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(CLIENT_TIMEOUT);
    server.max_buf_size(SOCKET_BUFFER).max_headers(MAX_HEADERS);
    server
}

async fn run_tunnel(client: OnUpgrade, origin: OnUpgrade) -> Result<(), Error> {
    let (client, origin) = tokio::try_join!(client, origin)?;
    copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(origin)).await?;
    Ok(())
}
