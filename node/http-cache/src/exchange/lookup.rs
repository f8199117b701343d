//! Serves hits, and decides which request fills a miss.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::{Response, http::response};
use mizuya_wire::fill::Fetched;
use tokio::time::{sleep, timeout};

use super::{Exchange, Found, Lease, fill::LEASE};
use crate::{
    body_memory::Reservation,
    cached_error,
    freshness::{Decision, demands_revalidation, has_directive},
    load::Busy,
    origin::{Body, BufferedBody},
    request_key,
    response::{buffered, failed, joined, not_cached, with_status},
    storage::Unavailable,
    stored::{CachedResponse, Stored},
    tags,
};

/// Bounds of a waiting request's exponential backoff. The maximum must be well below the shortest error TTL.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// The role of a request that found no fresh response.
enum Role {
    Fill(Lease),
    Wait,
    /// The last fill ended with this error.
    Failed(Box<Response<Bytes>>),
    /// The request queries the origin independently, and its response is not stored.
    Alone,
}

impl Exchange {
    pub(super) async fn respond(self) -> Result<Response<Body>, Unavailable> {
        let request = &self.request;
        let mut pause = FIRST_PAUSE;
        loop {
            let mut found = self.find().await?;
            if let Some(response) = self.serve_hit(&mut found).await {
                return Ok(response);
            }
            if request.is_prefetch && !self.upstream.has_spare_capacity() {
                return Ok(failed(&Busy.into()));
            }
            if has_directive(&request.from_client.headers, "only-if-cached") {
                return Ok(not_cached());
            }
            if found.is_uncacheable {
                return Ok(self.bypass().await);
            }
            let can_share = !demands_revalidation(&request.from_client.headers)
                && !found.response.as_ref().is_some_and(|cached| cached.freshness.is_always_revalidated());
            let waited = request.arrived.elapsed();
            match self.role(&found).await? {
                Role::Fill(lease) => return Ok(self.await_fill(found, Some(lease)).await),
                Role::Failed(error) => return Ok(self.serve_cached_error(*error, &found).await),
                Role::Wait if can_share && waited <= self.upstream.max_latency() + LEASE => {}
                Role::Wait | Role::Alone => return Ok(self.await_fill(found, None).await),
            }
            if self.response_timeout(&found).is_some_and(|response_timeout| waited > response_timeout)
                && let Some(stale) = self.serve_stale_if_error(&found).await
            {
                return Ok(stale);
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    pub(super) async fn find(&self) -> Result<Found, Unavailable> {
        let key = &self.key;
        let mut found = Found { key: key.clone(), value: self.storage.get(key.clone()).await?, ..Found::default() };
        let mut stored = found.value.as_ref().and_then(Stored::decode);
        if let Some(Stored::Variants(variants)) = stored {
            found.key = self.variant_key(&variants);
            found.variants = Some(variants);
            found.value = self.storage.get(found.key.clone()).await?;
            stored = found.value.as_ref().and_then(Stored::decode);
        }
        match stored {
            // This response is for clients that send no keyed header, and don't come through an ingress.
            Some(Stored::Response(_)) if found.variants.is_none() && self.request.needs_variant() => {}
            Some(Stored::Response(response)) => {
                if tags::are_current(&*self.storage, &self.upstream.settings.name, &response.tags).await? {
                    found.response = Some(response);
                } else {
                    found.orphaned_body = Some(response.id);
                }
            }
            Some(Stored::NotCacheable) => found.is_uncacheable = true,
            Some(Stored::Variants(_)) | None => {}
        }
        Ok(found)
    }

    /// Serves a response that may be used without asking the origin. Removes it from `found` if its body was evicted.
    async fn serve_hit(&self, found: &mut Found) -> Option<Response<Body>> {
        let cached = found.response.as_ref()?;
        let response = match cached.freshness.decide(&self.request.to_origin, SystemTime::now()) {
            Decision::Use(parts) => {
                let response = self.serve(parts, cached, "hit").await;
                if response.is_some() && self.is_sampled() {
                    tokio::spawn(self.clone().compare(found.clone()));
                }
                response
            }
            Decision::UseAndRenew(parts) => {
                let response = self.serve(parts, cached, "hit; fwd=stale").await;
                if response.is_some()
                    && self.upstream.has_spare_capacity()
                    && let Ok(Role::Fill(lease)) = self.role(found).await
                {
                    tokio::spawn(self.clone().fill(found.clone(), Some(lease)));
                }
                response
            }
            Decision::Confirm => return None,
        };
        if response.is_none() {
            found.response = None;
        }
        response
    }

    /// Sends `FETCH` for the fill key. With `Role::Fill` the caller holds the lease, and must end it.
    async fn role(&self, found: &Found) -> Result<Role, Unavailable> {
        let key = request_key::of_fill(&found.key);
        Ok(match self.storage.fetch(key.clone(), LEASE).await? {
            Fetched::Refresh { token: Some(token), .. } => {
                let lease = Lease { key, token };
                // Another fill may have completed between the lookup and the FETCH.
                if self.find().await.is_ok_and(|again| again.key == found.key && again.value == found.value) {
                    Role::Fill(lease)
                } else {
                    self.release(&lease).await;
                    Role::Wait
                }
            }
            Fetched::Wait => Role::Wait,
            Fetched::Value(value) => match cached_error::decode(&value, |vary| self.request.fingerprint(vary)) {
                // The URL was invalidated after that fill had begun.
                Some(_) if found.value.is_none() && found.variants.is_none() => {
                    self.storage.delete(key).await?;
                    Role::Wait
                }
                Some(error) => Role::Failed(Box::new(error)),
                None => Role::Alone,
            },
            Fetched::Refresh { token: None, .. } | Fetched::Absent => Role::Alone,
        })
    }

    /// Returns the origin's response, or a stale one if the origin seems to hang.
    async fn await_fill(&self, found: Found, lease: Option<Lease>) -> Response<Body> {
        // Spawn the fill, so that it continues for the waiters if this client disconnects.
        let mut fill = tokio::spawn(self.clone().fill(found.clone(), lease));
        if let Some(response_timeout) = self.response_timeout(&found) {
            if let Ok(response) = timeout(response_timeout, joined(&mut fill)).await {
                return response;
            }
            if let Some(stale) = self.serve_stale_if_error(&found).await {
                return stale;
            }
        }
        joined(fill).await
    }

    /// Returns the latency after which a stale response is served instead, or `None` if there is no stale response.
    fn response_timeout(&self, found: &Found) -> Option<Duration> {
        found.response.as_ref().map(|stale| self.upstream.load.response_timeout(stale.took))
    }

    async fn serve_cached_error(&self, error: Response<Bytes>, found: &Found) -> Response<Body> {
        if let Some(stale) = self.serve_stale_if_error(found).await {
            return stale;
        }
        let (parts, body) = error.into_parts();
        with_status(buffered(&self.request.from_client, parts, body, Reservation::default()), "hit; detail=error")
    }

    pub(super) async fn serve_stale_if_error(&self, found: &Found) -> Option<Response<Body>> {
        let stale = found.response.as_ref()?;
        let parts = stale.freshness.answer_if_error(&self.request.to_origin, SystemTime::now())?;
        self.serve(parts, stale, "hit; fwd=stale").await
    }

    /// Serves a cached response, or returns `None` if its body was evicted. Bypasses the cache while slow clients hold
    /// all body memory.
    pub(super) async fn serve(
        &self,
        parts: response::Parts,
        cached: &CachedResponse,
        cache_status: &str,
    ) -> Option<Response<Body>> {
        let Some(reservation) = self.upstream.memory.reserve(cached.length, &self.request.permits.body_memory).await
        else {
            return Some(self.bypass().await);
        };
        let body = self.storage.get(request_key::of_body(&self.key, cached.id)).await.ok()??;
        Some(with_status(buffered(&self.request.from_client, parts, body, reservation), cache_status))
    }

    pub(super) async fn bypass(&self) -> Response<Body> {
        self.upstream.bypass(&self.request.from_client, BufferedBody::Whole(self.request.body.clone())).await
    }
}
