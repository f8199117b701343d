//! Compares Mizuya with other servers: `bench --only compare:`.

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use mizuya_e2e::bench::{self, Baseline, BaselineUse, Mode, Options, sandbox};
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Compares Mizuya with Valkey, Redis and memcached, also as clusters and behind proxies: CPU per operation, latencies
/// at a fixed rate, and memory. The servers take turns in each round. Servers that are not in $PATH are skipped.
#[derive(Debug, Parser)]
#[allow(clippy::struct_excessive_bools, reason = "they are flags")]
struct Arguments {
    /// How often each server is measured with each workload. The median is reported [default: 35, 7 for
    /// latencies, 3 for zones].
    #[arg(long)]
    rounds: Option<NonZeroUsize>,
    /// How long one measurement takes, in milliseconds [default: 200, 4000 for latencies, 1000 for zones].
    #[arg(long)]
    millis: Option<NonZeroU64>,
    /// Only measure tables and rows whose name contains this. Separate alternatives with `|`.
    #[arg(long, value_delimiter = '|')]
    only: Vec<String>,
    /// Number of entries for the measurement of memory. 0 skips it.
    #[arg(long, default_value_t = 5_000_000)]
    entries: u64,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Only measure what the chart of the README shows, and write it to this SVG file.
    #[arg(long, conflicts_with_all = ["instructions", "before", "only", "pods", "zones"])]
    plot: Option<PathBuf>,
    /// Only measure latencies at a fixed rate, with three pods on the Kubernetes that $CLUSTER selects.
    #[arg(long, conflicts_with_all = ["instructions", "before", "only"])]
    pods: bool,
    /// Only measure latencies and traffic across three zones, 1 ms apart, and check a roll and a join. Needs root.
    #[arg(long, conflicts_with_all = ["instructions", "before", "pods"])]
    zones: bool,
    /// Only count instructions per command, with valgrind's callgrind.
    #[arg(long, conflicts_with_all = ["rounds", "millis"])]
    instructions: bool,
    /// Keep callgrind's profiles in this folder.
    #[arg(long, requires = "instructions")]
    profiles: Option<PathBuf>,
    /// Check or update the baseline in e2e/instructions.json, which comes from a release build on x86-64.
    #[arg(long, requires = "instructions")]
    baseline: Option<BaselineUse>,
    /// The path of an earlier build of mizuya-node, which is measured in the same rounds.
    #[arg(long)]
    before: Option<PathBuf>,
    /// The path of mizuya-node [default: in the same folder as this program].
    #[arg(long)]
    node: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// The dummy server, which this program starts itself.
    #[command(hide = true)]
    Baseline(Baseline),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(Command::Baseline(baseline)) = arguments.command {
        return baseline.serve().map(|()| ExitCode::SUCCESS);
    }
    if arguments.zones && !sandbox::is_inside() {
        return sandbox::run_again();
    }
    let in_same_folder = || {
        let own = std::env::current_exe().context("can't find this program's folder")?;
        Ok::<_, anyhow::Error>(own.with_file_name("mizuya-node"))
    };
    let mode = if arguments.pods {
        Mode::Pods
    } else if let Some(path) = arguments.plot {
        Mode::Chart(path)
    } else if arguments.zones {
        Mode::Zones
    } else if arguments.instructions {
        Mode::Instructions
    } else {
        Mode::Processes
    };
    let options = Options {
        mode,
        before: arguments.before,
        node: arguments.node.map_or_else(in_same_folder, Ok)?,
        rounds: arguments.rounds.map(NonZeroUsize::get),
        duration: arguments.millis.map(|millis| Duration::from_millis(millis.get())),
        only: arguments.only,
        entries: arguments.entries,
        json: arguments.json,
        profiles: arguments.profiles,
        baseline: arguments.baseline,
    };
    bench::run(&options).await.map(|()| ExitCode::SUCCESS)
}
