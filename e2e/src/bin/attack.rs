//! Attacks a cache on the local Kubernetes: `attack --memory 256Mi`.

use anyhow::Result;
use clap::Parser;
use mizuya_e2e::attack::{self, Selection};

/// Sends a cache what hostile and clumsy clients send, while a checked load uses it. Prints for each attack how long
/// the load had to wait and how much memory a pod used. Fails if a pod restarted or a key was lost.
#[derive(Debug, Parser)]
struct Arguments {
    /// Memory limit of the pods.
    #[arg(long, default_value = "256Mi")]
    memory: String,
    /// Only attacks whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Only one attack, which this number chooses, and not with a full cache.
    #[arg(long, conflicts_with = "only")]
    one: Option<usize>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let named = Selection::Named(arguments.only.as_deref().unwrap_or_default());
    attack::run(&arguments.memory, arguments.one.map_or(named, Selection::One)).await
}
