//! `kubectl mizuya`: the kubectl plugin that inspects, diagnoses and warms caches.
//!
//! Each verb is a module: [`status`], [`top`], [`doctor`], [`cli`], [`firewall`], [`report`], [`plan`], [`sql`],
//! [`warm`] and [`completion`]. [`command_line`] selects the verb. The verbs share:
//!
//! - [`kubernetes`]: kubectl's flags, and the connection to the API server;
//! - [`cache`]: finds a CacheCluster and connects to its pods, as `kubectl port-forward` does, with a [`login`];
//! - [`manifests`]: reads each CacheCluster in a file;
//! - [`snapshot`]: the state of a cache at one moment;
//! - [`diagnosis`]: turns snapshots into findings, without IO;
//! - [`output`]: tables, colours, JSON and YAML.

mod cache;
mod cli;
mod command_line;
mod completion;
mod diagnosis;
mod doctor;
mod firewall;
mod kubernetes;
mod login;
mod manifests;
mod output;
mod plan;
mod report;
mod snapshot;
mod sql;
mod status;
mod top;
mod warm;

use std::process::ExitCode;

use rustls::crypto::ring;

#[tokio::main]
async fn main() -> ExitCode {
    // This fails only if a crypto provider is already installed.
    let _ = ring::default_provider().install_default();
    Box::pin(command_line::run()).await.unwrap_or_else(|error| {
        eprintln!("error: {}", output::error_line(&error));
        ExitCode::FAILURE
    })
}
