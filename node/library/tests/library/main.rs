//! Tests of the library through its public interface, with real members on loopback addresses.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod cc_relay_files;
mod cluster;
mod network;
mod slow_loaders;
