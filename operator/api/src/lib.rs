//! The CacheCluster custom resource: its spec ([`CacheClusterSpec`]), its status ([`CacheClusterStatus`]), and the CEL
//! rules that the API server enforces ([`validation_rules`]).
//!
//! The doc comments of these types are the descriptions that `kubectl explain cc.spec` shows.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod definition;
mod duration;
mod field_schemas;
pub mod reference;
#[allow(clippy::duplicated_attributes)] // each printer column repeats the same keys
mod spec;
mod status;
pub mod validation_rules;

pub use definition::crd;
pub use duration::{Duration, NOT_A_DURATION};
pub use field_schemas::NOT_A_SIZE;
pub use mizuya_wire::Reason;
pub use spec::*;
pub use status::*;

/// Default of `spec.replicas` (rule O4, number of nodes). Autoscalers cannot start without a value.
pub const DEFAULT_REPLICAS: i32 = 3;

/// API group of the resource. Labels and annotations use it as their prefix.
pub const GROUP: &str = "cache.mizuya.dev";
/// `apiVersion` in manifests and owner references.
pub const API_VERSION: &str = "cache.mizuya.dev/v1alpha1";
/// `kind` in manifests and owner references.
pub const KIND: &str = "CacheCluster";
