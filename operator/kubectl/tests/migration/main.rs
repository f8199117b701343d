//! `kubectl mizuya migrate` between real Redis servers and real nodes, without Kubernetes.

// The test kit needs Linux. Everything here is a test, so a failed unwrap is a failed test.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, unreachable_pub)]

mod access;
mod application;
mod check;
mod contents;
mod faults;
mod pause;
mod program;
mod redis_cluster;
mod refusals;
mod switching;
mod values;
