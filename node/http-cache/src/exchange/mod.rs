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

use std::sync::Arc;

use bytes::Bytes;

use super::{
    request::CacheableRequest,
    storage::Storage,
    stored::{CachedResponse, Variants},
    upstream::Upstream,
};

#[derive(Clone)]
pub(crate) struct Exchange {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) request: Arc<CacheableRequest>,
    /// The cluster or the fallback cache.
    pub(crate) storage: Arc<dyn Storage>,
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
