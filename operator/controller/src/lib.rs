//! The Kubernetes operator of Mizuya. It creates a cache for each CacheCluster object, and scales, updates and repairs
//! it without losing data.
//!
//! - [`crd`]: the custom resource CacheCluster, with its spec, status and validation rules.
//! - [`logic`]: all decisions, without IO. [`logic::plan`] explains why a scale-down waits, or how a pod is restarted.
//! - [`io`]: watches, API calls and calls to the cache nodes. [`io::controller`] shows one reconcile from start to end.

pub mod io;
pub mod logic;

pub use mizuya_api as crd;
