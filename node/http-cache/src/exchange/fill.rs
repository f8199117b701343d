//! Handles a miss: requests the response from the origin, and stores it or its error.
//!
//! An invalidation deletes the URL's key. So a fill makes sure that the key exists before it asks the origin, and
//! stores the response only if the key still does.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::{
    HeaderMap, Response, StatusCode,
    body::{Body as _, Incoming},
    header,
    http::response,
};
use mizuya_wire::fill::LeaseCommand;
use tokio::time::{Instant, sleep};

use super::{Exchange, Found, Lease};
use crate::{
    body_memory::{MAX_BODY, Reservation},
    cached_error::{self, MAX_ERROR_BODY},
    forwarded::names_client,
    freshness::{Freshness, demands_revalidation, vary},
    load::{Busy, is_failure},
    origin::{Body, BufferedBody, Error, collect, full, passed_on},
    request_key,
    response::{buffered, gateway_error, with_status},
    storage::Unavailable,
    stored::{CachedResponse, Stored, Variants},
    tags,
};

/// If a node dies during a fill, another request takes over after this time.
pub(super) const LEASE: Duration = Duration::from_secs(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// How long a replaced body is kept for requests that have just read its headers.
const REPLACED_BODY_TTL: Duration = Duration::from_secs(10);
/// How long requests bypass single-flight after an uncacheable response.
const NOT_CACHEABLE_TTL: Duration = Duration::from_secs(10);
/// How long requests bypass single-flight after an uncacheable error.
const UNSHARED_ERROR_TTL: Duration = Duration::from_secs(1);
/// The statuses to which `default_ttl` applies.
const SUCCESS: [u16; 6] = [200, 203, 204, 300, 301, 308];

/// A cache entry that a fill wants to write.
struct NewEntry {
    stored: Stored,
    /// `None` if the entry has no body, or the body is already stored.
    body: Option<Bytes>,
    ttl: Duration,
    /// When the request was sent to the origin.
    sent: Instant,
}

impl Exchange {
    /// Requests the response from the origin, renewing the lease meanwhile. Without a lease, nothing is stored.
    pub(super) async fn fill(self, found: Found, lease: Option<Lease>) -> Response<Body> {
        let Some(lease) = lease else { return self.ask_origin(&found, None).await };
        let keep_lease = async {
            loop {
                sleep(RENEW_INTERVAL).await;
                self.renew(&lease).await;
                let _ = self.prolong(LEASE).await;
            }
        };
        if found.value.is_none() && found.variants.is_none() {
            let _ = self.storage.set_if_absent(self.key.clone(), Bytes::new(), LEASE).await;
            let _ = self.prolong_version(LEASE).await;
        } else {
            let _ = self.prolong(LEASE).await;
        }
        if let Some(id) = found.orphaned_body {
            self.expire_body(id).await;
        }
        tokio::select! {
            response = self.ask_origin(&found, Some(&lease)) => response,
            never = keep_lease => never,
        }
    }

    /// Sends the request and stores the result. Every path releases the lease, so that waiting requests continue
    /// immediately.
    async fn ask_origin(&self, found: &Found, lease: Option<&Lease>) -> Response<Body> {
        if !self.upstream.has_spare_capacity()
            && let Some(stale) = self.serve_stale_if_error(found).await
        {
            self.abandon(lease).await;
            return stale;
        }
        let request = &self.request.to_origin;
        let sent = Instant::now();
        let headers = match &found.response {
            Some(stale) if !self.request.is_post() => stale.freshness.conditions(request),
            _ => request.headers.clone(),
        };
        let mut result = self.send(headers).await;
        if let Ok(response) = &result
            && response.status() == StatusCode::NOT_MODIFIED
        {
            if let Some(response) = self.store_revalidated(found, lease, response.headers().clone(), sent).await {
                return response;
            }
            // The 304 refers to another response, or the body has been evicted.
            result = self.send(request.headers.clone()).await;
        }
        let result = match result {
            Ok(response) if !is_failure(response.status()) => {
                match self.store_new(found, lease, response, sent).await {
                    Ok(response) => return response,
                    Err(error) => Err(error),
                }
            }
            failure => failure,
        };
        let error = self.store_error(lease, result).await;
        self.serve_stale_if_error(found).await.unwrap_or_else(|| with_status(error, "fwd=miss"))
    }

    async fn send(&self, headers: HeaderMap) -> Result<Response<Incoming>, Error> {
        let body = BufferedBody::Whole(self.request.body.clone());
        self.upstream.send(&self.request.to_origin, headers, body, self.request.arrived).await
    }

    /// Serves the stale response again after a 304, and stores it with its new lifetime.
    async fn store_revalidated(
        &self,
        found: &Found,
        lease: Option<&Lease>,
        not_modified: HeaderMap,
        sent: Instant,
    ) -> Option<Response<Body>> {
        let stale = found.response.as_ref()?;
        let parts = stale.freshness.confirmed(not_modified)?;
        let (freshness, ttl) = self.freshness(&parts)?;
        let response = self.serve(parts.clone(), stale, "hit; fwd=stale; fwd-status=304").await?;
        if lease.is_some() {
            let _ = self.storage.expire(request_key::of_body(&self.key, stale.id), ttl).await;
        }
        let stored = Stored::Response(Box::new(CachedResponse { freshness, ..(**stale).clone() }));
        self.commit(found, lease, &parts.headers, NewEntry { stored, body: None, ttl, sent }).await;
        Some(response)
    }

    /// Stores a new response if it is cacheable. Fails if the body can't be read, and then does not release the lease.
    async fn store_new(
        &self,
        found: &Found,
        lease: Option<&Lease>,
        response: Response<Incoming>,
        sent: Instant,
    ) -> Result<Response<Body>, Error> {
        if is_bad_request(response.status()) {
            // A forced revalidation of a fresh entry has no waiters, and its error must not affect the next fill.
            let is_forced = demands_revalidation(&self.request.from_client.headers);
            let is_about_url = !is_forced && self.record_rejection(lease, sent.elapsed()).await;
            self.end_fill(lease, Bytes::new(), if is_about_url { UNSHARED_ERROR_TTL } else { Duration::ZERO }).await;
            // The origin has refused an outsider, and may accept this client's real address.
            if response.status() == StatusCode::FORBIDDEN && names_client(&self.request.from_client.headers) {
                drop(response);
                return Ok(self.bypass().await);
            }
            return Ok(with_status(response.map(passed_on), "fwd=miss"));
        }
        let (parts, body) = response.into_parts();
        let fits = lease.is_some() && body.size_hint().lower() <= self.max_body() as u64;
        let Some((freshness, ttl)) = self.freshness(&parts).filter(|_| fits) else {
            return Ok(self.stream_uncached(found, lease, Response::from_parts(parts, passed_on(body))).await);
        };
        let (body, reservation) = self.read_body(body).await?;
        let body = match body {
            BufferedBody::Whole(body) => body,
            BufferedBody::Long(body) => {
                let response = Response::from_parts(parts, reservation.attach_to(body));
                return Ok(self.stream_uncached(found, lease, response).await);
            }
        };
        let took = sent.elapsed().as_millis() as u64;
        let cached = CachedResponse { freshness, length: body.len(), id: rand::random(), tags: Vec::new(), took };
        let entry = NewEntry { stored: Stored::Response(Box::new(cached)), body: Some(body.clone()), ttl, sent };
        let is_stored = self.commit(found, lease, &parts.headers, entry).await;
        if is_stored && let Some(replaced) = &found.response {
            self.expire_body(replaced.id).await;
        }
        let response = buffered(&self.request.from_client, parts, body, reservation);
        Ok(with_status(response, if is_stored { "fwd=miss; stored" } else { "fwd=miss" }))
    }

    /// Returns whether the previous fill was rejected too. One rejection may be the fault of one client, so the next
    /// request takes the lease. After two, the waiting requests would be rejected one by one.
    async fn record_rejection(&self, lease: Option<&Lease>, latency: Duration) -> bool {
        let Some(lease) = lease else { return false };
        let key = request_key::of_rejection(&lease.key);
        let is_repeated = self.storage.get(key.clone()).await.is_ok_and(|marker| marker.is_some());
        let _ = self.storage.set(key, Bytes::new(), 2 * (latency + UNSHARED_ERROR_TTL)).await;
        is_repeated
    }

    /// Streams an uncacheable response. With a lease, also stores a hit-for-pass marker and releases the lease.
    async fn stream_uncached(&self, found: &Found, lease: Option<&Lease>, response: Response<Body>) -> Response<Body> {
        let entry = NewEntry { stored: Stored::NotCacheable, body: None, ttl: NOT_CACHEABLE_TTL, sent: Instant::now() };
        self.commit(found, lease, &HeaderMap::new(), entry).await;
        with_status(response, "fwd=miss")
    }

    /// Passes an error to the waiting requests. If it can't be shared, an empty value tells them to query the origin in
    /// parallel.
    async fn store_error(&self, lease: Option<&Lease>, result: Result<Response<Incoming>, Error>) -> Response<Body> {
        let settings = &self.upstream.settings;
        let error = match result.map(Response::into_parts) {
            Ok((parts, body)) => match collect(body, MAX_ERROR_BODY, settings.timeout).await {
                Ok(BufferedBody::Whole(body)) => Response::from_parts(parts, body),
                Ok(BufferedBody::Long(body)) => {
                    self.end_fill(lease, Bytes::new(), UNSHARED_ERROR_TTL).await;
                    return Response::from_parts(parts, body);
                }
                Err(error) => gateway_error(&error),
            },
            // Only this node's queue is full, which says nothing about the origin.
            Err(error) if error.is::<Busy>() => {
                self.abandon(lease).await;
                return gateway_error(&error).map(full);
            }
            Err(error) => gateway_error(&error),
        };
        match cached_error::encode(&error, |vary| self.request.fingerprint(vary)) {
            Some(value) if !settings.error_ttl.is_zero() => {
                // The error counts only as long as the URL's key exists.
                let _ = self.prolong(settings.error_ttl + LEASE).await;
                self.end_fill(lease, value, settings.error_ttl).await;
            }
            _ => self.end_fill(lease, Bytes::new(), UNSHARED_ERROR_TTL).await,
        }
        error.map(full)
    }

    /// Returns the freshness and the TTL in the cache, or `None` if the response is not cacheable.
    fn freshness(&self, parts: &response::Parts) -> Option<(Freshness, Duration)> {
        let settings = &self.upstream.settings;
        let request = &self.request.to_origin;
        let content_type = parts.headers.get(header::CONTENT_TYPE);
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
            || tags::has_too_many(&parts.headers)
        {
            return None;
        }
        if self.request.is_post() {
            // A response that sets a cookie may be personal. That is harmless only if the key has the caller's
            // credential.
            if parts.headers.contains_key(header::SET_COOKIE)
                && !self.upstream.header_rules.is_personal(&request.headers)
            {
                return None;
            }
            let rules = settings.request_bodies.as_ref().filter(|_| parts.status == StatusCode::OK)?;
            return Freshness::of_post(parts, rules.ttl, SystemTime::now());
        }
        let default_ttl = match parts.status {
            StatusCode::NOT_FOUND | StatusCode::GONE => settings.error_ttl,
            status if SUCCESS.contains(&status.as_u16()) => settings.default_ttl,
            _ => Duration::ZERO,
        };
        Freshness::of_get(parts, default_ttl, SystemTime::now())
    }

    /// Writes the entry and releases the lease. Returns false if nothing was stored, for example because a write
    /// revoked the lease.
    async fn commit(&self, found: &Found, lease: Option<&Lease>, headers: &HeaderMap, entry: NewEntry) -> bool {
        let Some(lease) = lease else { return false };
        if !self.renew(lease).await {
            return false;
        }
        let is_announced = matches!(&entry.stored, Stored::Response(new) if !new.freshness.is_always_revalidated())
            && !self.request.is_post();
        let vary = self.selecting_headers(headers);
        if found.variants.as_ref().is_some_and(|known| vary.iter().any(|name| !known.headers.contains(name))) {
            // The response now varies on more headers. One variant's lease doesn't cover rewriting the variant list, so
            // delete it.
            let _ = self.storage.delete(self.key.clone()).await;
            self.release(lease).await;
            return false;
        }
        let is_written = self.write(found, &vary, headers, entry).await.unwrap_or(false);
        if !self.release(lease).await {
            // The key may have been that of a later fill, after the invalidation that has revoked the lease.
            let _ = self.storage.delete(self.key.clone()).await;
            return false;
        }
        // A prefetch is not announced, or caches that warm each other would never stop.
        if is_written && is_announced && !self.request.is_prefetch {
            let names = self.request.selecting(&vary);
            self.upstream.warm_caches.iter().for_each(|other| other.announce(&self.request.to_origin, &names));
        }
        is_written
    }

    /// The request headers that select a variant of this response.
    fn selecting_headers(&self, response: &HeaderMap) -> Vec<String> {
        let mut names = vary(response);
        if self.request.is_post() {
            // The key of a POST covers all other headers already.
            names.retain(|name| self.upstream.header_rules.is_ignored(name));
        }
        names
    }

    /// Returns false if the URL or a tag was invalidated during the fill.
    async fn write(
        &self,
        found: &Found,
        vary: &[String],
        headers: &HeaderMap,
        entry: NewEntry,
    ) -> Result<bool, Unavailable> {
        let NewEntry { mut stored, body, ttl, sent } = entry;
        let key = &self.key;
        if let Stored::Response(cached) = &mut stored {
            let versions = tags::versions(&*self.storage, &self.upstream.settings.name, headers, ttl, sent).await?;
            let Some(versions) = versions else { return Ok(false) };
            cached.tags = versions;
            if let Some(body) = body {
                self.storage.set(request_key::of_body(key, cached.id), body, ttl).await?;
            }
        }
        self.prolong_version(ttl).await?;
        if found.variants.is_some() {
            // An invalidation doesn't revoke a variant's lease. It deletes the list of variants, which must stay
            // deleted.
            self.storage.set(found.key.clone(), stored.encode(), ttl).await?;
            return self.storage.prolong(key.clone(), ttl).await.map(|()| true);
        }
        if !vary.is_empty() || self.request.needs_variant() {
            let variants = Variants { headers: vary.to_vec(), id: rand::random() };
            let variant = self.variant_key(&variants);
            self.storage.set(variant, stored.encode(), ttl).await?;
            stored = Stored::Variants(variants);
        }
        self.storage.set_if_present(key.clone(), stored.encode(), ttl).await
    }

    /// Renews the lease, and returns whether it is still valid.
    async fn renew(&self, lease: &Lease) -> bool {
        self.use_lease(lease, LeaseCommand::Renew(LEASE)).await
    }

    /// Releases the lease, and returns whether it was still valid.
    pub(super) async fn release(&self, lease: &Lease) -> bool {
        self.use_lease(lease, LeaseCommand::Release).await
    }

    async fn use_lease(&self, lease: &Lease, command: LeaseCommand) -> bool {
        self.storage.use_lease(lease.key.clone(), lease.token.clone(), command).await.unwrap_or(false)
    }

    /// Releases the lease without a result, so that a waiting request takes over.
    async fn abandon(&self, lease: Option<&Lease>) {
        self.end_fill(lease, Bytes::new(), Duration::ZERO).await;
    }

    /// Ends the lease by storing `value` in the fill key, unless `ttl` is zero. If that fails, the lease expires.
    async fn end_fill(&self, lease: Option<&Lease>, value: Bytes, ttl: Duration) {
        if let Some(lease) = lease {
            let command = if ttl.is_zero() { LeaseCommand::Release } else { LeaseCommand::Fill { value, ttl } };
            self.use_lease(lease, command).await;
        }
    }

    /// Sets the TTL of an obsolete body to `REPLACED_BODY_TTL`.
    pub(super) async fn expire_body(&self, id: u64) {
        let _ = self.storage.expire(request_key::of_body(&self.key, id), REPLACED_BODY_TTL).await;
    }

    pub(super) async fn read_body(&self, body: Incoming) -> Result<(BufferedBody, Reservation), Error> {
        let held = &self.request.permits.body_memory;
        self.upstream.memory.read(body, self.max_body(), self.upstream.settings.timeout, held).await
    }

    fn max_body(&self) -> usize {
        MAX_BODY.min(self.storage.max_value() / 2)
    }
}

/// Whether the status concerns only this client's request, not the URL, so that the cached response stays valid.
fn is_bad_request(status: StatusCode) -> bool {
    status.is_client_error() && !matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE)
}
