//! Measures large, full pods on the local Kubernetes: `bench-size --image IMAGE --memory 3Gi`.

use anyhow::Result;
use clap::Parser;
use mizuya_e2e::large_cache;

/// Fills three pods, and then rolls, scales, crashes, drains and stops them under the checked load. Prints the time,
/// latency, memory and lost keys of each step.
#[derive(Debug, Parser)]
struct Arguments {
    /// Image of the nodes.
    #[arg(long)]
    image: String,
    /// Memory limit of each pod. The machine needs four times as much.
    #[arg(long, default_value = "3Gi")]
    memory: String,
    /// Only steps whose name contains this.
    #[arg(long)]
    only: Option<String>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { image, memory, only } = Arguments::parse();
    large_cache::run(&image, &memory, only.as_deref().unwrap_or_default()).await
}
