//! HTTP services whose responses are cached.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::duration::Duration;

/// An HTTP service whose responses are cached as their `Cache-Control` headers allow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Origin {
    /// Name of the origin: lower-case letters, digits and `-`. Its responses are stored under the key prefix
    /// `http:NAME:`.
    pub name: String,
    /// Port on which the cache serves this origin, such as 8090. At least 1024, and distinct from the cache's other
    /// ports.
    pub port: i32,
    /// Base URL of the origin, such as `http://catalog.default.svc:8080`.
    pub url: String,
    /// Maximum number of concurrent requests to the origin from all nodes together. Further requests wait up to 10
    /// seconds, or get a stale response if its headers allow that. The limit is lowered while the origin returns 429
    /// or 503. If unset, there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent_requests: Option<i32>,
    /// Timeout for the origin to begin a response, after which clients get status 504. The default is `60s`, the
    /// maximum `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
    /// TTL of successful responses that have no `max-age`, `s-maxage` or `Expires`, such as `5m`. If unset, such
    /// responses are not cached. `no-store`, `no-cache` and `private` still apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_ttl: Option<Duration>,
    /// TTL of errors: status 5xx and 429, timeouts, failed connections, and 404 and 410 without a TTL of their own. The
    /// default is `1s`, the maximum `5m`. With `0s`, errors are not cached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_ttl: Option<Duration>,
    /// Request headers to exclude from the cache key, such as `X-Debug` or `X-Debug-*`. `Idempotency-Key`, `User-Agent`
    /// and the usual tracing headers are always excluded. A `GET` is keyed by its URL, `Vary` and unknown headers, and
    /// bypasses the cache if it has a credential such as `Cookie` or `X-Api-Key`. If you list a credential, all clients
    /// share the responses, including clients without it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 128), regex(pattern = r"^[A-Za-z0-9._-]+\*?$")))]
    pub ignore_headers: Vec<String>,
    /// Enables caching of `POST` requests with a JSON body, such as prompts to a language model. Event streams are
    /// never cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bodies: Option<RequestBodies>,
    /// PEM bundle of the CAs that are trusted for `url` and `warmCaches`. The default is the public CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 65_536))] // enough for all CA certificates of a company
    pub ca_certificate: Option<String>,
    /// Measures cache accuracy: one in this many hits is also requested from the origin and compared.
    /// `status.statistics.accuracy` counts the mismatches. If unset, nothing is compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compare_one_in: Option<i32>,
    /// Other caches to keep warm, such as a cache in another region: the URLs at which they serve this origin, such as
    /// `https://cache.eu.example.com:8090`. When this cache stores the response to a `GET`, they prefetch it from their
    /// own origin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warm_caches: Vec<String>,
}

/// Caching of `POST` requests. Requests share a response if their JSON bodies and their headers, apart from
/// `ignoreHeaders`, are equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RequestBodies {
    /// TTL of a cached response, such as `1h`.
    pub ttl: Duration,
    /// Top-level JSON fields that are excluded from the cache key, such as `metadata`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignore_fields: Vec<String>,
}
