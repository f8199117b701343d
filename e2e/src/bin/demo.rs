//! Runs the demo. `make install` and `make test-e2e` use it to install the operator.

use anyhow::Result;
use clap::{Parser, Subcommand};
use mizuya_e2e::demo;
use mizuya_e2e::testbed::{Kubernetes, operator};
use std::process::ExitCode;

/// Shows Mizuya on the Kubernetes that `CLUSTER` selects.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum Command {
    /// Install the operator, create a cache, and scale it while clients use it.
    Show {
        /// The number of steps that the caller has printed already.
        #[arg(long, default_value_t = 0)]
        after: usize,
    },
    /// Remove the cache of the demo, and the operator unless it manages other caches.
    Remove,
    /// Only install the operator of this tree.
    Install,
}

#[tokio::main]
async fn main() -> ExitCode {
    let done = match Arguments::parse().command {
        Command::Show { after } => demo::show(after).await,
        Command::Remove => demo::remove().await,
        Command::Install => install().await,
    };
    let Err(error) = done else { return ExitCode::SUCCESS };
    for cause in error.chain() {
        eprintln!("{cause}");
    }
    ExitCode::FAILURE
}

async fn install() -> Result<()> {
    operator::install(&Kubernetes::connect().await?).await
}
