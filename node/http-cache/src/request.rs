//! A request whose response may be cached.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{Method, header, http::request::Parts};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use super::{body_memory::Reservation, forwarded, request_headers::HeaderRules, request_key, warm};

/// A request's share of the node's limits. Tasks that outlive the client's connection keep it.
pub(crate) struct Permits {
    pub(crate) _connection: Arc<OwnedSemaphorePermit>,
    pub(crate) body_memory: Reservation,
}

pub(crate) struct CacheableRequest {
    pub(crate) key: Bytes,
    pub(crate) from_client: Parts,
    /// The request without client-specific headers, so that its response suits all clients.
    pub(crate) to_origin: Parts,
    /// The headers of a `GET` that select a variant, whatever its `Vary` says.
    pub(crate) keyed: Vec<String>,
    pub(crate) body: Bytes,
    pub(crate) arrived: Instant,
    /// The request only warms the cache, and yields to real clients.
    pub(crate) is_prefetch: bool,
    pub(crate) permits: Permits,
}

impl CacheableRequest {
    pub(crate) fn new(key: Bytes, from_client: Parts, body: Bytes, permits: Permits, rules: &HeaderRules) -> Self {
        let mut to_origin = from_client.clone();
        if to_origin.method == Method::HEAD {
            to_origin.method = Method::GET;
        }
        forwarded::hide_client(&mut to_origin.headers);
        for name in [header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE] {
            to_origin.headers.remove(name);
        }
        let purpose = to_origin.headers.remove(warm::PURPOSE);
        let is_prefetch = purpose.is_some_and(|purpose| purpose.as_bytes().starts_with(warm::PREFETCH.as_bytes()));
        let keyed = if to_origin.method == Method::POST { Vec::new() } else { rules.keyed(&to_origin.headers) };
        Self { key, from_client, to_origin, keyed, body, arrived: Instant::now(), is_prefetch, permits }
    }

    /// Returns the headers on which a response with this `Vary` may depend, besides the public address.
    pub(crate) fn selecting(&self, vary: &[String]) -> Vec<String> {
        [vary, &self.keyed].concat()
    }

    /// Is equal for requests that may share a response with this `Vary`.
    pub(crate) fn fingerprint(&self, vary: &[String]) -> String {
        request_key::fingerprint(&self.to_origin.headers, &self.selecting(vary))
    }

    /// Whether the response is a variant of its URL even without `Vary`. Public addresses and keyed headers have
    /// variants, rather than their own URL keys, so that one invalidation covers all of them.
    pub(crate) fn needs_variant(&self) -> bool {
        let has = |name: &&str| self.to_origin.headers.contains_key(*name);
        !self.keyed.is_empty() || !self.is_post() && forwarded::PUBLIC_ADDRESS.iter().any(has)
    }

    pub(crate) fn is_post(&self) -> bool {
        self.to_origin.method == Method::POST
    }
}
