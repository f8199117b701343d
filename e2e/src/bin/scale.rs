//! Measures the operator with many pending caches: `scale --caches 1000 --minutes 10`.

use anyhow::Result;
use clap::Parser;
use mizuya_e2e::fleet::{self, Part};
use std::time::Duration;

/// Creates caches in a namespace whose quota allows no pods, so that all stay pending. Prints the operator's resource
/// usage, and how long a new cache in another namespace takes to start. Removes the caches at the end.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of pending caches.
    #[arg(long, default_value_t = 1000)]
    caches: usize,
    /// How long the idle operator is measured.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Run only this phase. Caches from an earlier run are kept.
    #[arg(long)]
    only: Option<Part>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    fleet::run(arguments.caches, Duration::from_mins(arguments.minutes), arguments.only).await
}
