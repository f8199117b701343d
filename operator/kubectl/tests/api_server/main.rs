//! The built plugin against a mock API server, directly and through proxies.

// Everything here is a test, so a failed unwrap is a failed test.
#![allow(clippy::unwrap_used)]

mod files;
mod mock;
mod proxies;
mod status;
