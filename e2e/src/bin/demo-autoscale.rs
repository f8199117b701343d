//! Shows a cache that sizes itself.

use anyhow::Result;
use clap::Parser;
use std::path::PathBuf;

/// Doubles and halves the working set of a cache with `spec.autoscaling`, and prints how it follows. The cache runs on
/// the Kubernetes that CLUSTER selects.
#[derive(Debug, Parser)]
struct Arguments {
    /// Also draw working set, nodes and hit ratio to this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> Result<()> {
    mizuya_e2e::autoscale::show(Arguments::parse().plot.as_deref()).await
}
