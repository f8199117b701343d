//! End-to-end tests of Mizuya, and the programs that share their parts.
//!
//! - [`load`] writes and reads, and checks that a cache loses nothing;
//! - [`testbed`] is the Kubernetes under test, with the caches and the operator on it;
//! - [`recording`] runs a load and records what pods and nodes do meanwhile;
//! - [`demo`], [`demo_db`], [`autoscale`], [`chaos`], [`attack`], [`fleet`], [`bench`] and [`large_cache`] are what
//!   `make demo`, `make demo-db`, `make demo-autoscale`, `make chaos`, `make attack`, `make scale`, `make bench` and
//!   `make bench-size` run.
//!
//! The cluster itself is the package `mizuya-local-kubernetes` in `tools/kubernetes`.

pub mod attack;
pub mod autoscale;
pub mod bench;
pub mod chaos;
pub mod corpus;
pub mod demo;
pub mod demo_db;
pub mod fleet;
pub mod large_cache;
pub mod load;
pub mod recording;
pub mod testbed;

/// The root of the source tree, where `manifests/` is.
pub fn source_tree() -> std::path::PathBuf {
    std::path::PathBuf::from(env!("CARGO_MANIFEST_DIR")).parent().map_or_else(std::path::PathBuf::new, Into::into)
}
