//! Measures the operator with many caches that wait: `scale --caches 1000 --minutes 10`.

use anyhow::Result;
use clap::Parser;
use mizuya_e2e::fleet::{self, Part};
use std::time::Duration;

/// Creates caches in a namespace whose quota allows no pods, so that all of them wait. Prints what the operator needs
/// meanwhile, and how long a new cache in another namespace takes. Removes everything in the end.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of caches that wait.
    #[arg(long, default_value_t = 1000)]
    caches: usize,
    /// How long the operator is watched at rest.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Only one part. What the others have created stays.
    #[arg(long)]
    only: Option<Part>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    fleet::run(arguments.caches, Duration::from_mins(arguments.minutes), arguments.only).await
}
