//! A request whose response may be cached.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{Method, header, http::request::Parts};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use super::{body_memory::Reservation, forwarded, warm};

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
    pub(crate) body: Bytes,
    pub(crate) arrived: Instant,
    /// The request only warms the cache, and yields to real clients.
    pub(crate) is_prefetch: bool,
    pub(crate) permits: Permits,
}

impl CacheableRequest {
    pub(crate) fn new(key: Bytes, from_client: Parts, body: Bytes, permits: Permits) -> Self {
        let mut to_origin = from_client.clone();
        if to_origin.method == Method::HEAD {
            to_origin.method = Method::GET;
        }
        forwarded::remove_client(&mut to_origin.headers);
        for name in [header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE] {
            to_origin.headers.remove(name);
        }
        let purpose = to_origin.headers.remove(warm::PURPOSE);
        let is_prefetch = purpose.is_some_and(|purpose| purpose.as_bytes().starts_with(warm::PREFETCH.as_bytes()));
        Self { key, from_client, to_origin, body, arrived: Instant::now(), is_prefetch, permits }
    }

    /// Whether the response is a variant of its URL even without `Vary`. Each public address has its own variants,
    /// rather than its own URL key, so that one invalidation covers all addresses.
    pub(crate) fn needs_variant(&self) -> bool {
        !self.is_post() && forwarded::PUBLIC_ADDRESS.iter().any(|name| self.to_origin.headers.contains_key(*name))
    }

    pub(crate) fn is_post(&self) -> bool {
        self.to_origin.method == Method::POST
    }
}
