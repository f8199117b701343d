//! Serves client connections, and routes each request to the cluster, to the fallback cache, or directly to the origin.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    Method, Request, Response,
    body::{Body as _, Incoming},
    header,
    http::request,
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use mizuya_wire::settings::{Origin as Settings, RequestBodies};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::OwnedSemaphorePermit,
};

use super::{
    body_memory::Reservation,
    exchange::Exchange,
    json_hash,
    load::Busy,
    origin::{Body, Collected, Error, SOCKET_BUFFER, full, passed_on, remove_hop_by_hop},
    request::{CacheableRequest, Permits},
    request_key,
    response::{failed, from_fallback, joined},
    storage::{Cluster, Storage},
    upstream::{Resources, Upstream},
};

/// A `POST` with a longer body bypasses the cache.
const MAX_REQUEST_BODY: usize = 1 << 20;
/// How long a client may take to send its headers, and each part of a cacheable body.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The caching proxy for one origin.
pub struct Proxy {
    upstream: Arc<Upstream>,
    requests: AtomicU64,
}

/// Serves HTTP/1.1 until the client closes the connection. `permit` is held until its requests to the origin have ended
/// too.
pub async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    proxy: Arc<Proxy>,
    permit: OwnedSemaphorePermit,
) {
    let permit = Arc::new(permit);
    let service = service_fn(move |request| {
        let proxy = proxy.clone();
        let permits = Permits { _connection: permit.clone(), body_memory: Reservation::default() };
        async move { Ok::<_, Infallible>(proxy.respond(request, permits).await) }
    });
    let mut connection = http1::Builder::new();
    connection.timer(TokioTimer::new()).header_read_timeout(CLIENT_TIMEOUT).max_buf_size(SOCKET_BUFFER);
    if let Err(error) = connection.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "an HTTP connection failed");
    }
}

impl Proxy {
    /// Fails if the origin's URL or CA certificate can't be used.
    pub fn new(settings: Settings, cluster: Arc<dyn Cluster>, resources: Resources) -> Result<Self, Error> {
        Ok(Self { upstream: Arc::new(Upstream::new(settings, cluster, resources)?), requests: AtomicU64::new(0) })
    }

    /// Changes `max_concurrent_requests`.
    pub fn set_limit(&self, limit: Option<u32>) {
        self.upstream.load.set_limit(limit);
    }

    /// Requests received from clients.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Requests sent to the origin.
    pub fn origin_requests(&self) -> u64 {
        self.upstream.sent_requests()
    }

    /// Retries the invalidations that the cluster has missed. Must run as long as the proxy serves, and never returns.
    pub async fn retry_invalidations(&self) {
        self.upstream.invalidations.retry().await;
    }

    async fn respond(&self, request: Request<Incoming>, permits: Permits) -> Response<Body> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let (mut parts, body) = request.into_parts();
        remove_hop_by_hop(&mut parts.headers);
        let Upstream { settings, header_rules, .. } = &*self.upstream;
        if request_key::allows_caching(&parts.headers) {
            if let Some(key) = request_key::of_read(&settings.name, &parts, header_rules)
                && body.is_end_stream()
            {
                return self.respond_from_cache(CacheableRequest::new(key, parts, Bytes::new(), permits)).await;
            }
            if let Some(rules) = settings.request_bodies.as_ref().filter(|_| is_json_post(&parts)) {
                return self.respond_to_json(parts, body, rules, permits).await;
            }
        }
        self.bypass(parts, passed_on(body), permits).await
    }

    async fn respond_to_json(
        &self,
        parts: request::Parts,
        body: Incoming,
        rules: &RequestBodies,
        mut permits: Permits,
    ) -> Response<Body> {
        let Upstream { settings, header_rules, memory, .. } = &*self.upstream;
        let (body, reservation) = match memory.read(body, MAX_REQUEST_BODY, CLIENT_TIMEOUT, &permits.body_memory).await
        {
            Ok(read) => read,
            Err(error) => return failed(&error),
        };
        permits.body_memory = reservation;
        // A request's body is not passed between nodes.
        permits.body_memory.shrink_to_one_copy();
        let body = match body {
            Collected::Whole(body) => body,
            Collected::Long(body) => return self.bypass(parts, body, permits).await,
        };
        let key = json_hash::of_object(&body, &rules.ignore_fields)
            .map(|hash| request_key::of_post(&settings.name, &parts, &hash, header_rules));
        match key {
            Some(key) => self.respond_from_cache(CacheableRequest::new(key, parts, body, permits)).await,
            None => self.bypass(parts, full(body), permits).await,
        }
    }

    /// Forwards a request uncached. Runs in its own task, so that a write invalidates its URL even if the client
    /// disconnects.
    async fn bypass(&self, parts: request::Parts, body: Body, permits: Permits) -> Response<Body> {
        let upstream = self.upstream.clone();
        let task = tokio::spawn(async move {
            let response = upstream.bypass(&parts, body).await;
            drop(permits);
            response
        });
        joined(task).await
    }

    async fn respond_from_cache(&self, request: CacheableRequest) -> Response<Body> {
        let upstream = &self.upstream;
        let request = Arc::new(request);
        let exchange =
            |storage: Arc<dyn Storage>| Exchange { upstream: upstream.clone(), request: request.clone(), storage };
        if !upstream.invalidations.is_pending(&request.key)
            && let Ok(response) = exchange(upstream.cluster.clone()).respond().await
        {
            return response;
        }
        if request.is_prefetch {
            // Warming the fallback cache would only add load.
            return from_fallback(failed(&Busy.into()));
        }
        let response = exchange(upstream.fallback.clone()).respond().await;
        from_fallback(response.unwrap_or_else(|error| failed(&error.into())))
    }
}

fn is_json_post(parts: &request::Parts) -> bool {
    let content_type = parts.headers.get(header::CONTENT_TYPE);
    parts.method == Method::POST && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"))
}
