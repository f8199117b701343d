//! `kubectl mizuya`: the kubectl plugin that inspects, diagnoses, migrates and warms caches.
//!
//! Each verb is a module: [`status`], [`top`], [`doctor`], [`cli`], [`firewall`], [`report`], [`plan`], [`sql`],
//! [`migrate`], [`warm`] and [`completion`]. [`command_line`] selects the verb. The verbs share:
//!
//! - [`kubernetes`]: kubectl's flags, and the connection to the API server;
//! - [`cache`]: finds a CacheCluster and connects to its pods, as `kubectl port-forward` does, with a [`login`];
//! - [`source_cache`], [`loaded_keys`] and [`replies`]: what `migrate` and `warm` have in common;
//! - [`input`] and [`manifests`]: read text files, and each CacheCluster in them;
//! - [`snapshot`]: the state of a cache at one moment, with the [`stats_reply`] of each pod;
//! - [`diagnosis`]: turns snapshots into findings, without IO;
//! - [`output`]: tables, colours, JSON and YAML.

mod cache;
mod cli;
mod command_line;
mod completion;
mod diagnosis;
mod doctor;
mod firewall;
mod input;
mod kubernetes;
mod loaded_keys;
mod login;
mod manifests;
mod migrate;
mod output;
mod plan;
mod replies;
mod report;
mod snapshot;
mod source_cache;
mod sql;
mod stats_reply;
mod status;
mod top;
mod warm;

use std::process::ExitCode;

#[tokio::main]
async fn main() -> ExitCode {
    mizuya_pki::tls::install_provider();
    Box::pin(command_line::run()).await.unwrap_or_else(|error| {
        eprintln!("error: {}", output::error_line(&error));
        ExitCode::FAILURE
    })
}
