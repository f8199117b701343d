//! A caching reverse proxy (RFC 9111 and RFC 5861).
//!
//! A miss is single-flighted in the whole cluster: one request holds the fill lease and asks the origin, and the others
//! wait for its response or its error. While the cluster is unavailable, the same code runs on a small cache in this
//! process.
//!
//! | file | what it does |
//! |---|---|
//! | [`connection`] | serves a client connection, and tunnels upgrades |
//! | [`proxy`] | checks a request, and chooses between the cluster, the fallback cache and a bypass |
//! | [`exchange`] | one cacheable request: lookup, fill and comparison |
//! | [`upstream`] | sends requests to the origin within its limits |
//! | [`request`], [`response`] | a cacheable request, and the responses that clients get |
//! | [`request_headers`] | which headers are credentials, which are ignored, and which are in the key |
//! | [`forwarded`], [`hop_by_hop`] | the headers of an ingress, and those of one connection |
//! | [`base_url`] | maps paths to the origin's URLs and back, and keeps requests below the base path |
//! | [`request_key`], [`json_hash`] | which requests get the same response |
//! | [`freshness`], [`cache_control`] | decide whether a cached response may be used. No IO |
//! | [`stored`], [`cached_error`] | the values in the cache |
//! | [`storage`], [`fallback`] | the interface to the cluster, and the cache that replaces it |
//! | [`invalidations`] | deletes responses after a write, also when the cluster returns later |
//! | [`tags`] | invalidates all responses that have a tag |
//! | [`body_memory`] | limits the memory of bodies in transit |
//! | [`load`] | limits concurrent requests, and notices when an origin hangs |
//! | [`origin`] | the HTTP client |
//! | [`warm`] | tells other caches what to prefetch |

mod base_url;
mod body_memory;
mod cache_control;
mod cached_error;
mod connection;
mod exchange;
mod fallback;
mod forwarded;
mod freshness;
mod hop_by_hop;
mod invalidations;
mod json_hash;
mod load;
mod origin;
mod proxy;
mod request;
mod request_headers;
mod request_key;
mod response;
mod storage;
mod stored;
mod tags;
mod upstream;
mod url_version;
mod warm;

pub use self::{
    body_memory::BodyMemory,
    connection::{refuse_connection, serve_connection},
    fallback::FallbackCache,
    origin::SOCKET_BUFFER,
    proxy::Proxy,
    storage::{Cluster, Comparison, Storage, StorageResult, Unavailable},
    upstream::Resources,
};
