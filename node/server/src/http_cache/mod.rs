//! The ports of the HTTP cache, a caching reverse proxy for the services in `origins`.

pub(crate) mod connections;
mod storage;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use mizuya_http_cache::{BodyMemory, Proxy, Resources, SOCKET_BUFFER, refuse_connection, serve_connection};
use mizuya_settings::{DataPort, Origin, Settings, memory::HTTP_BODIES};
use mizuya_wire::stats::OriginTraffic;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, watch},
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};
use tokio_util::either::Either;

use self::{connections::Connections, storage::ClusterStorage};
use crate::{
    client::{
        gate::{Gate, deny, is_denied},
        stream::Stream,
    },
    engine::Engine,
    login_budget::{MeteredSocket, REFUSAL_BYTES},
    threads::{Threads, listen_at},
};

/// How long a client above the connection limit may take to send the request that gets the error.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The kernel closes a connection whose client accepts no data for this long, and probes an idle one.
const SILENCE: Duration = Duration::from_mins(1);
/// Pause after a bind or accept error.
const PAUSE: Duration = Duration::from_secs(1);

/// The reply to a plain request on a port that requires TLS.
const NO_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 69\r\n\r\n\
    this port accepts only TLS connections; use an address with https://\n";

/// The reply to other machines in protected mode. The end of the connection ends the body.
const DENIED: &[u8] = b"HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-type: text/plain\r\n\r\n\
    DENIED Mizuya is running in protected mode, because this port needs no password and there is no bind address, and \
    accepts only clients on the loopback interface. If everybody who can reach it may use this service, restart it \
    with --bind-addr 0.0.0.0:3320 or bind_addr\n";

/// The services that are cached now, by name, and the connections of their clients.
#[derive(Default)]
pub(crate) struct Origins {
    proxies: Mutex<BTreeMap<String, Arc<Proxy>>>,
    pub(crate) connections: Connections,
}

impl Origins {
    /// Applies a new `max_concurrent_requests` in place, so that this change alone closes no connection.
    fn change_limit(&self, origin: &mut Origin, wanted: &[Origin]) {
        let limit_of = |new: &Origin| Origin { max_concurrent_requests: new.max_concurrent_requests, ..origin.clone() };
        let changed = wanted.iter().find(|new| limit_of(new) == **new);
        if let (Some(new), Some(proxy)) = (changed, self.proxies.lock().get(&origin.name)) {
            proxy.set_limit(new.max_concurrent_requests);
            origin.max_concurrent_requests = new.max_concurrent_requests;
        }
    }

    pub(crate) fn traffic(&self) -> Vec<OriginTraffic> {
        self.proxies.lock().values().map(|proxy| proxy.traffic()).collect()
    }

    /// Returns for each origin its name, all requests, and the requests forwarded to it.
    pub(crate) fn requests(&self) -> Vec<(String, u64, u64)> {
        let count = |(name, proxy): (&String, &Arc<Proxy>)| (name.clone(), proxy.requests(), proxy.origin_requests());
        self.proxies.lock().iter().map(count).collect()
    }
}

/// Serves the origins in `settings`, and follows their changes. Never returns.
pub(crate) async fn run(
    engine: Arc<Engine>,
    threads: Arc<Threads>,
    gate: Arc<Gate>,
    origins: Arc<Origins>,
    mut settings: watch::Receiver<Settings>,
) {
    let node = engine.clone();
    let body_memory = BodyMemory::new(move || HTTP_BODIES.of(node.node().memory().max_bytes()));
    let resources = Resources { body_memory: Arc::new(body_memory), fallback: Arc::default() };
    let ports = OriginPorts { engine, threads, gate, origins: origins.clone(), resources };
    let mut running: Vec<(Origin, AbortHandle)> = Vec::new();
    let mut tasks = JoinSet::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let now = settings.borrow_and_update().origins.clone();
        for (origin, _) in &mut running {
            origins.change_limit(origin, &now);
        }
        running.retain(|(origin, task)| {
            let stays = now.contains(origin);
            if !stays {
                task.abort();
                origins.proxies.lock().remove(&origin.name);
            }
            stays
        });
        for origin in now {
            if !running.iter().any(|(known, _)| *known == origin) {
                let task = tasks.spawn(ports.engine.poison().guard_task(ports.clone().serve(origin.clone())));
                running.push((origin, task));
            }
        }
        if settings.changed().await.is_err() {
            // The settings are never reloaded.
            std::future::pending::<()>().await;
        }
    }
}

/// State that the ports of all origins share.
#[derive(Clone)]
struct OriginPorts {
    engine: Arc<Engine>,
    threads: Arc<Threads>,
    /// Has the current certificate, which is that of the client port.
    gate: Arc<Gate>,
    origins: Arc<Origins>,
    resources: Resources,
}

impl OriginPorts {
    async fn serve(self, origin: Origin) {
        let engine = self.engine.clone();
        let address = SocketAddr::new(engine.settings().client_address().ip(), origin.port);
        let listener = loop {
            match listen_at(&engine.settings().listen_at(address)) {
                Ok(listener) => break listener,
                Err(error) => tracing::warn!(%error, %address, origin = origin.name, "cannot listen; trying again"),
            }
            sleep(PAUSE).await;
        };
        // The storage spawns a task, which must not run on the thread of the heartbeats.
        let storage = self.threads.least_busy().spawn(async move { ClusterStorage::new(engine) });
        let Ok(storage) = storage.await else { return };
        let name = origin.name.clone();
        let proxy = match Proxy::new(origin, Arc::new(storage), self.resources.clone()) {
            Ok(proxy) => Arc::new(proxy),
            Err(error) => return tracing::error!(%error, origin = name, "cannot cache this HTTP service"),
        };
        self.origins.proxies.lock().insert(name.clone(), proxy.clone());
        tracing::info!(origin = name, url = proxy.url(), %address, "caching an HTTP service");
        tokio::join!(self.accept(listener, &proxy, &name), proxy.retry_invalidations());
    }

    async fn accept(&self, listener: TcpListener, proxy: &Arc<Proxy>, name: &str) {
        let mut connections = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((stream, client)) => {
                    let max_bytes = self.engine.node().memory().max_bytes();
                    let permit = self.origins.connections.admit(max_bytes);
                    let is_denied = is_denied(self.engine.settings(), DataPort::Origin, client);
                    let proxy = (!is_denied).then(|| proxy.clone());
                    let gate = self.gate.clone();
                    let socket = SockRef::from(&stream);
                    #[cfg(target_os = "linux")]
                    let _ = socket.set_tcp_user_timeout(Some(SILENCE));
                    // A tunnel has no idle timeout that would notice a vanished client.
                    let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE));
                    let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
                    let serve =
                        move |stream, _| async move { serve_client(stream, client, &gate, proxy, permit).await };
                    self.threads.serve(&mut connections, stream, serve).await;
                }
                Err(error) => {
                    tracing::warn!(%error, origin = name, "cannot accept an HTTP connection; trying again");
                    sleep(PAUSE).await;
                }
            }
            while connections.try_join_next().is_some() {}
        }
    }
}

/// `proxy` is `None` for a client that protected mode refuses, and `permit` for one above the connection limit.
async fn serve_client(
    stream: TcpStream,
    client: SocketAddr,
    gate: &Gate,
    proxy: Option<Arc<Proxy>>,
    permit: Option<OwnedSemaphorePermit>,
) {
    let is_served = proxy.is_some() && permit.is_some();
    let mut stream = MeteredSocket::new(stream, &gate.login_budget);
    if !is_served {
        stream.charge(REFUSAL_BYTES);
    }
    let mut stream = match gate.accept(stream, NO_TLS).await {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%error, "cannot set up an HTTP client connection"),
    };
    if is_served {
        // The port has no login. From here on, the permit accounts for the connection's memory.
        stream.trust();
    }
    let stream = match stream {
        Stream::Plain(stream) => Either::Left(stream),
        Stream::Tls(stream) => Either::Right(stream),
    };
    let Some(proxy) = proxy else { return deny(stream, DENIED).await };
    match permit {
        Some(permit) => serve_connection(stream, client.ip(), proxy, permit).await,
        None => timeout(REFUSE_TIMEOUT, refuse_connection(stream)).await.unwrap_or_default(),
    }
}
