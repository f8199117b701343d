//! `kubectl mizuya`: what people do with caches beyond `kubectl apply`.
//!
//! - [`cache`] finds a CacheCluster and connects to its pods, as `kubectl port-forward` does;
//! - [`plan`] says what a changed manifest would do;
//! - [`warm`] fills a cache before clients need it.

mod cache;
mod plan;
mod warm;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use rustls::crypto::ring;

/// Work with the caches of Mizuya.
#[derive(Debug, Parser)]
#[command(name = "kubectl mizuya", bin_name = "kubectl mizuya", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Plan(plan::Arguments),
    Warm(Box<warm::Arguments>),
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    // It only fails if it is already installed.
    let _ = ring::default_provider().install_default();
    match Arguments::parse().command {
        Command::Plan(arguments) => Box::pin(plan::plan(&arguments)).await,
        Command::Warm(arguments) => warm::warm(&arguments).await.map(|()| ExitCode::SUCCESS),
    }
}
