//! Attacks a cache on the local Kubernetes: `attack --memory 256Mi`.

use anyhow::Result;
use clap::Parser;
use mizuya_e2e::attack::{self, Selection};

/// Runs hostile and misbehaving clients against a cache under the checked load. Prints the load's longest wait and the
/// peak memory of a pod for each attack. Fails if an attack's outcome is not the expected one, a command of the load
/// failed, a pod restarted or a key was lost.
#[derive(Debug, Parser)]
struct Arguments {
    /// Memory limit of the pods.
    #[arg(long, default_value = "256Mi")]
    memory: String,
    /// Only attacks whose name contains this, or one of several texts that `|` separates.
    #[arg(long)]
    only: Option<String>,
    /// Run only the attack with this index (modulo the number of attacks), on an empty cache.
    #[arg(long, conflicts_with = "only")]
    one: Option<usize>,
    /// The first seed of the random attack.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds the random attack runs.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let named = Selection::Named(arguments.only.as_deref().unwrap_or_default());
    let seeds = arguments.seed..arguments.seed + arguments.seeds;
    attack::run(&arguments.memory, arguments.one.map_or(named, Selection::One), seeds).await
}
