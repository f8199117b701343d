//! Ports at which this node answers in place of HTTP services (`origins`).

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use mizuya_http_cache::{MIN_MEMORY, Proxy, SOCKET_BUFFER, Storage, serve_connection};
use mizuya_store::{commands::command_table::position, resp::Reply};
use mizuya_wire::settings::Origin;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use crate::{
    engine::{Engine, local_client::LocalClient},
    open_files,
    threads::{Threads, listen_at},
};

/// Connections to all of these ports, if the process may open enough files. Further clients wait.
const MAX_CONNECTIONS: usize = 1000;
/// Part of the entries' budget that bodies may take while they are on their way, and its limits, in KiB.
const MEMORY_SHARE: u64 = 16;
const MEMORY: (u64, u64) = (MIN_MEMORY as u64, 128 << 10);
/// The kernel ends a connection whose client takes nothing for this long.
const SILENCE: Duration = Duration::from_mins(1);
/// After an error of listening or accepting.
const PAUSE: Duration = Duration::from_secs(1);

/// Positions in the command table.
const GET: usize = position("get");
const PSETEX: usize = position("psetex");
const PEXPIRE: usize = position("pexpire");
const DEL: usize = position("del");
const SET: usize = position("set");

/// The services that are cached now, by name.
#[derive(Default)]
pub(crate) struct Origins(Mutex<BTreeMap<String, Arc<Proxy>>>);

impl Origins {
    /// Takes over a new `max_concurrent_requests`, so that this alone ends no connection.
    fn change_limit(&self, origin: &mut Origin, wanted: &[Origin]) {
        let limit_of = |new: &Origin| Origin { max_concurrent_requests: new.max_concurrent_requests, ..origin.clone() };
        let changed = wanted.iter().find(|new| limit_of(new) == **new);
        if let (Some(new), Some(proxy)) = (changed, self.0.lock().get(&origin.name)) {
            proxy.set_limit(new.max_concurrent_requests);
            origin.max_concurrent_requests = new.max_concurrent_requests;
        }
    }

    /// By name: how many requests there were, and how many of them were sent on.
    pub(crate) fn requests(&self) -> Vec<(String, u64, u64)> {
        let count = |(name, proxy): (&String, &Arc<Proxy>)| (name.clone(), proxy.requests(), proxy.origin_requests());
        self.0.lock().iter().map(count).collect()
    }
}

/// Serves the services that `wanted` has, and follows its changes. Never returns.
pub(crate) async fn run(
    engine: Arc<Engine>,
    threads: Arc<Threads>,
    origins: Arc<Origins>,
    mut wanted: watch::Receiver<Vec<Origin>>,
) {
    let shared = Limits {
        memory: Arc::new(Semaphore::new(0)),
        connections: Arc::new(Semaphore::new(MAX_CONNECTIONS.min(open_files::for_http_services()))),
    };
    let mut running: Vec<(Origin, CancellationToken)> = Vec::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(size_body_memory(shared.memory.clone(), engine.watch_max_bytes()));
    loop {
        let now = wanted.borrow_and_update().clone();
        for (origin, _) in &mut running {
            origins.change_limit(origin, &now);
        }
        running.retain(|(origin, stop)| {
            let stays = now.contains(origin);
            if !stays {
                stop.cancel();
                origins.0.lock().remove(&origin.name);
            }
            stays
        });
        for origin in now {
            if running.iter().any(|(known, _)| *known == origin) {
                continue;
            }
            let stop = CancellationToken::new();
            let served = serve(engine.clone(), threads.clone(), origins.clone(), shared.clone(), origin.clone());
            let until = stop.clone();
            tasks.spawn(async move { until.run_until_cancelled(served).await.unwrap_or_default() });
            running.push((origin, stop));
        }
        if wanted.changed().await.is_err() {
            // The settings are not read again.
            std::future::pending::<()>().await;
        }
    }
}

/// Keeps the permits of `memory`, one for each KiB, at their share of `max_memory`.
async fn size_body_memory(memory: Arc<Semaphore>, mut max_bytes: watch::Receiver<u64>) {
    let mut permits = 0;
    loop {
        let wanted = (*max_bytes.borrow_and_update() / MEMORY_SHARE / 1024).clamp(MEMORY.0, MEMORY.1) as u32;
        if wanted >= permits {
            memory.add_permits((wanted - permits) as usize);
        } else if let Ok(surplus) = memory.acquire_many(permits - wanted).await {
            surplus.forget();
        }
        permits = wanted;
        if max_bytes.changed().await.is_err() {
            return;
        }
    }
}

/// What all services share.
#[derive(Clone)]
struct Limits {
    memory: Arc<Semaphore>,
    connections: Arc<Semaphore>,
}

async fn serve(engine: Arc<Engine>, threads: Arc<Threads>, origins: Arc<Origins>, shared: Limits, origin: Origin) {
    let address = SocketAddr::new(engine.settings().bind_addr.ip(), origin.port);
    let listener = loop {
        match listen_at(&engine.settings().listen_at(address)) {
            Ok(listener) => break listener,
            Err(error) => tracing::warn!(%error, %address, origin = origin.name, "cannot listen; trying again"),
        }
        sleep(PAUSE).await;
    };
    // Its tasks must not run on the thread of the heartbeats.
    let storage =
        threads.least_busy().spawn(async move { NodeStorage { client: LocalClient::new(engine.clone()), engine } });
    let Ok(storage) = storage.await else { return };
    let name = origin.name.clone();
    let url = origin.url.clone();
    let proxy = match Proxy::new(origin, Arc::new(storage), shared.memory) {
        Ok(proxy) => Arc::new(proxy),
        Err(error) => return tracing::error!(%error, origin = name, url, "cannot cache this HTTP service"),
    };
    origins.0.lock().insert(name.clone(), proxy.clone());
    tracing::info!(origin = name, url, %address, "caching an HTTP service");
    let mut connections = JoinSet::new();
    loop {
        // It fails only if the semaphore is closed.
        let Ok(place) = shared.connections.clone().acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, _)) => {
                let proxy = proxy.clone();
                let socket = SockRef::from(&stream);
                let _ = socket.set_tcp_user_timeout(Some(SILENCE)).and(socket.set_send_buffer_size(SOCKET_BUFFER));
                threads
                    .serve(&mut connections, stream, |stream| async move {
                        serve_connection(stream, proxy).await;
                        drop(place);
                    })
                    .await;
            }
            Err(error) => {
                tracing::warn!(%error, origin = name, "cannot accept an HTTP connection; trying again");
                sleep(PAUSE).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

struct NodeStorage {
    engine: Arc<Engine>,
    client: LocalClient,
}

fn milliseconds(ttl: Duration) -> String {
    ttl.as_millis().max(1).to_string()
}

/// If the cache can't answer, it has nothing, and everybody asks the service.
impl Storage for NodeStorage {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        async move { if let Reply::Bulk(value) = self.client.call(GET, &[&key]).await { Some(value) } else { None } }
            .boxed()
    }

    fn set(&self, key: Bytes, value: Bytes, ttl: Duration) -> BoxFuture<'_, ()> {
        async move {
            let reply = self.client.call(PSETEX, &[&key, milliseconds(ttl).as_bytes(), &value]).await;
            if let Reply::Error(error) = reply {
                tracing::debug!(error, "a response of an HTTP service was not stored");
            }
        }
        .boxed()
    }

    fn extend(&self, key: Bytes, ttl: Duration) -> BoxFuture<'_, ()> {
        async move { drop(self.client.call(PEXPIRE, &[&key, milliseconds(ttl).as_bytes()]).await) }.boxed()
    }

    fn prolong(&self, key: Bytes, ttl: Duration) -> BoxFuture<'_, ()> {
        async move { drop(self.client.call(PEXPIRE, &[&key, milliseconds(ttl).as_bytes(), b"GT"]).await) }.boxed()
    }

    fn delete(&self, key: Bytes) -> BoxFuture<'_, ()> {
        async move { drop(self.client.call(DEL, &[&key]).await) }.boxed()
    }

    fn claim(&self, key: Bytes, token: Bytes, ttl: Duration) -> BoxFuture<'_, bool> {
        async move {
            let ttl = milliseconds(ttl);
            self.client.call(SET, &[&key, &token, b"NX", b"PX", ttl.as_bytes()]).await != Reply::Nil
        }
        .boxed()
    }

    fn compared(&self, is_equal: bool) {
        self.engine.node().protection().count_sample(is_equal);
    }

    fn max_value(&self) -> usize {
        self.engine.node().max_value()
    }

    fn nodes(&self) -> usize {
        self.engine.node().members()
    }
}
