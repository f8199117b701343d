//! Shows what a cache does for a slow database.

use anyhow::Result;
use clap::Parser;
use mizuya_e2e::demo_db::{Options, Scenario, show};
use std::path::PathBuf;
use std::time::Duration;

/// Compares an application that reads from PostgreSQL without a cache, with cache-aside, and with Mizuya's stampede
/// protection and loads. The cache runs on the Kubernetes that CLUSTER selects.
#[derive(Debug, Parser)]
struct Arguments {
    /// Why clients miss keys.
    #[arg(long, default_value = "expiry")]
    scenario: Scenario,
    /// Seconds for each measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Product updates per second, in the scenario `changes`.
    #[arg(long, default_value_t = 50)]
    changes: u32,
    /// How long stale values are served.
    #[arg(long, default_value = "1m")]
    serve_stale: String,
    /// Seconds of database outage after each measurement.
    #[arg(long, default_value_t = 15)]
    outage: u64,
    /// Substrings of the names of the strategies to measure, separated by |.
    #[arg(long, default_value = "")]
    only: String,
    /// Also write a chart to this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { scenario, seconds, changes, serve_stale, outage, only, plot } = Arguments::parse();
    let duration = Duration::from_secs(seconds);
    let outage = Duration::from_secs(outage);
    show(&Options { scenario, duration, changes, serve_stale, outage, only, plot }).await
}
