//! One cacheable request, from its lookup to its response.
//!
//! After a miss, the request calls `FETCH` on the fill key of its URL. That key is separate from the response's,
//! because a stale response has to stay readable while it is revalidated. Once the URL is known to vary, each variant
//! has its own fill key.
//!
//! | `FETCH` returns | the request |
//! |---|---|
//! | a token | asks the origin, renewing the lease meanwhile, and stores the response or `FILL`s the error |
//! | `wait` | looks up the response again after a pause |
//! | a value | sends that error, or a stale response if `stale-if-error` allows it |

mod compare;
mod fill;
mod lookup;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::Response;

use super::{
    origin::Body,
    request::CacheableRequest,
    request_key,
    storage::{Storage, Unavailable},
    stored::{CachedResponse, Variants},
    upstream::Upstream,
    url_version,
};

#[derive(Clone)]
pub(crate) struct Exchange {
    upstream: Arc<Upstream>,
    request: Arc<CacheableRequest>,
    /// The cluster or the fallback cache.
    storage: Arc<dyn Storage>,
    /// The request's key, with the version of its URL if that has one.
    key: Bytes,
}

impl Exchange {
    /// Serves a request. Fails only before the origin is contacted, so that the caller can retry with another storage.
    pub(crate) async fn run(
        upstream: Arc<Upstream>,
        request: Arc<CacheableRequest>,
        storage: Arc<dyn Storage>,
    ) -> Result<Response<Body>, Unavailable> {
        let mut key = request.key.clone();
        if upstream.settings.request_bodies.is_some() {
            let url = request_key::url_of(&key);
            let versioned = url_version::find_or_create(&*storage, &url, fill::LEASE).await?;
            key = [&versioned[..], &key[url.len()..]].concat().into();
        }
        Self { upstream, request, storage, key }.respond().await
    }

    /// Keeps the request's key for at least `ttl`, if it exists, and the version by which it is found.
    async fn prolong(&self, ttl: Duration) -> Result<(), Unavailable> {
        self.prolong_version(ttl).await?;
        self.storage.prolong(self.key.clone(), ttl).await
    }

    async fn prolong_version(&self, ttl: Duration) -> Result<(), Unavailable> {
        if self.upstream.settings.request_bodies.is_some() {
            self.storage.prolong(request_key::url_of(&self.key), ttl).await?;
        }
        Ok(())
    }

    fn variant_key(&self, variants: &Variants) -> Bytes {
        request_key::of_variant(&self.key, variants, &self.request.fingerprint(&variants.headers))
    }
}

/// The right to fill a response or one of its variants.
struct Lease {
    /// The fill key.
    key: Bytes,
    token: Bytes,
}

/// The result of a lookup.
#[derive(Clone, Default)]
struct Found {
    /// The key of the request's variant if `variants` is known, otherwise the key of its URL.
    key: Bytes,
    variants: Option<Variants>,
    /// The cached response, fresh or stale.
    response: Option<Box<CachedResponse>>,
    /// The origin has recently sent a response that must not be cached.
    is_uncacheable: bool,
    /// The body ID of a response that was invalidated through one of its tags.
    orphaned_body: Option<u64>,
    /// The encoded value, which a second lookup compares to detect a change.
    value: Option<Bytes>,
}
