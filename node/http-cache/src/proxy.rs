//! Checks each request, and routes it to the cluster, to the fallback cache, or directly to the origin.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Body as _, Incoming},
    header,
    http::request,
};
use mizuya_settings::Origin as Settings;
use mizuya_wire::stats::OriginTraffic;
use tokio::time::error::Elapsed;

use super::{
    cache_control::members,
    exchange::Exchange,
    forwarded::{self, PublicAddress},
    hop_by_hop, json_hash,
    load::Busy,
    origin::{Body, BufferedBody, Error},
    request::{CacheableRequest, Permits},
    request_key,
    response::{failed, from_fallback, joined, refused},
    storage::{Cluster, Storage},
    upstream::{Resources, Upstream},
};

/// A `POST` with a longer body bypasses the cache.
const MAX_REQUEST_BODY: usize = 1 << 20;
/// How long a client may take to send its headers, and each part of a buffered body.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The caching proxy for one origin.
pub struct Proxy {
    upstream: Arc<Upstream>,
    requests: AtomicU64,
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
        self.upstream.sent.load(Ordering::Relaxed)
    }

    /// Returns the counters for `/_stats`.
    pub fn traffic(&self) -> OriginTraffic {
        OriginTraffic { requests: self.requests(), ..self.upstream.traffic.lock().clone() }
    }

    /// Retries the invalidations that the cluster has missed. Must run as long as the proxy serves, and never returns.
    pub async fn retry_invalidations(&self) {
        self.upstream.invalidations.retry().await;
    }

    /// Returns the origin's URL without credentials.
    pub fn url(&self) -> String {
        self.upstream.url().to_string()
    }

    pub(crate) async fn respond(
        &self,
        request: Request<Incoming>,
        client: IpAddr,
        mut permits: Permits,
    ) -> Response<Body> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let (mut parts, body) = request.into_parts();
        let base = self.upstream.url();
        if parts.method == Method::CONNECT || !base.allows(parts.uri.path()) {
            return refused(StatusCode::BAD_REQUEST, "the target must be a path without '..' segments");
        }
        if members(&parts.headers, header::TRANSFER_ENCODING).count() > 1 {
            return refused(StatusCode::NOT_IMPLEMENTED, "the only supported Transfer-Encoding is chunked");
        }
        hop_by_hop::remove_except_upgrade(&mut parts.headers);
        forwarded::remove_overrides(&mut parts.headers, base);
        forwarded::name_outsider(&mut parts.headers, client);
        let body = match self.read_body(&mut parts, body, &mut permits).await {
            Ok(body) => body,
            Err(response) => return response,
        };
        let public = PublicAddress::of(&parts.headers);
        let mut response = if let BufferedBody::Whole(body) = &body
            && let Some(key) = self.key(&parts, body)
        {
            let request = CacheableRequest::new(key, parts, body.clone(), permits, &self.upstream.header_rules);
            self.upstream.count_keyed(&request.keyed);
            self.respond_from_cache(request).await
        } else {
            self.bypass(parts, body, permits).await
        };
        public.rewrite_locations(response.headers_mut(), base);
        response
    }

    /// Buffers a request's body, so that a slow client doesn't occupy the origin, and sets its `Content-Length`. The
    /// error is the response for the client.
    async fn read_body(
        &self,
        parts: &mut request::Parts,
        body: Incoming,
        permits: &mut Permits,
    ) -> Result<BufferedBody, Response<Body>> {
        if body.is_end_stream() {
            return Ok(BufferedBody::Whole(Bytes::new()));
        }
        let announced = body.size_hint().exact();
        let (body, reservation) = match self.upstream.memory.read_upload(body, CLIENT_TIMEOUT).await {
            Ok(read) => read,
            Err(error) if error.is::<Elapsed>() => {
                return Err(refused(StatusCode::REQUEST_TIMEOUT, "the body timed out"));
            }
            Err(error) => return Err(refused(StatusCode::BAD_REQUEST, &error.to_string())),
        };
        permits.body_memory = reservation;
        // WSGI and CGI applications would take a chunked body for an empty one.
        let length = if let BufferedBody::Whole(body) = &body { Some(body.len() as u64) } else { announced };
        let too_long = || refused(StatusCode::LENGTH_REQUIRED, "the body is too long to buffer; send a Content-Length");
        parts.headers.insert(header::CONTENT_LENGTH, length.ok_or_else(too_long)?.into());
        Ok(body)
    }

    /// Returns the cache key of a request, or `None` if the request bypasses the cache.
    fn key(&self, parts: &request::Parts, body: &Bytes) -> Option<Bytes> {
        let Upstream { settings, header_rules, .. } = &*self.upstream;
        if !request_key::allows_caching(&parts.headers) {
            return None;
        }
        if body.is_empty() {
            return request_key::of_read(&settings.name, parts, header_rules);
        }
        let rules =
            settings.request_bodies.as_ref().filter(|_| is_json_post(parts) && body.len() <= MAX_REQUEST_BODY)?;
        let hash = json_hash::of_object(body, &rules.ignore_fields)?;
        Some(request_key::of_post(&settings.name, parts, &hash, header_rules))
    }

    /// Forwards a request uncached. Runs in its own task, so that a write invalidates its URL even if the client
    /// disconnects.
    async fn bypass(&self, parts: request::Parts, body: BufferedBody, permits: Permits) -> Response<Body> {
        if !parts.method.is_safe() && self.upstream.cluster.is_too_late().await {
            return refused(
                StatusCode::SERVICE_UNAVAILABLE,
                "not sent: the request has waited during a pause; try again",
            );
        }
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
        let exchange = |storage: Arc<dyn Storage>| Exchange::run(upstream.clone(), request.clone(), storage);
        if !upstream.invalidations.is_pending(&request_key::url_of(&request.key))
            && let Ok(response) = exchange(upstream.cluster.clone()).await
        {
            return response;
        }
        if request.is_prefetch {
            // Warming the fallback cache would only add load.
            return from_fallback(failed(&Busy.into()));
        }
        let response = exchange(upstream.fallback.clone()).await;
        from_fallback(response.unwrap_or_else(|error| failed(&error.into())))
    }
}

fn is_json_post(parts: &request::Parts) -> bool {
    let content_type = parts.headers.get(header::CONTENT_TYPE);
    parts.method == Method::POST && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"))
}
