//! Instructions per command on all nodes together, counted by valgrind's callgrind. Unlike CPU time, the count hardly
//! depends on the machine. It doesn't include the kernel.
//!
//! A node is about 50 times slower under callgrind, but its timers fire as often as usual, so they would outweigh the
//! commands. The functions in [`PERIODIC_WORK`] are not counted. The remaining instructions of an idle second are
//! counted first, and subtracted for each second of a measurement.

use super::clients::Clients;
use super::deployment::Deployment;
use super::report::Cell;
use super::run::Run;
use super::server::Server;
use super::server_kind::ServerKind;
use super::setup::Setup;
use super::table::{Table, TableRow};
use super::workload::{CLUSTER, Keys, Request, Workload};
use crate::testbed::program::run_successfully;
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;

/// Fewer keys than in other measurements, because writes are slow under callgrind.
const KEYS: Keys = Keys::First(20_000);
/// Valgrind translates code when it first runs, which slows the node down even more.
const WARM_UP: Duration = Duration::from_secs(1);
const IDLE_TIME: Duration = Duration::from_secs(3);
/// A measurement runs in steps of this length until it has enough requests, so a busy machine only makes it longer.
const STEP: Duration = Duration::from_secs(2);
/// A measurement ends after this many round trips or keys.
const MIN_ROUND_TRIPS: u64 = 4_000;
const MIN_KEYS: u64 = 30_000;
/// Patterns of function names. Valgrind's own memory is far below the node's limit, but it looks like fragmentation, so
/// defragmentation runs too.
const PERIODIC_WORK: [&str; 3] = ["*Engine::tick_data", "*Engine::tick_control", "*Defrag::run_slice"];
/// Callgrind counts each byte of `rep movsb` and `rep stosb` as an instruction, so glibc must not use them.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=1000000000:glibc.cpu.x86_rep_stosb_threshold=1000000000";

const CASES: [Case; 8] = [
    Case { name: "local GET", nodes: CLUSTER, primary: Primary::Local, request: Request::Get, pipeline: 16 },
    Case { name: "forwarded GET", nodes: CLUSTER, primary: Primary::Remote, request: Request::Get, pipeline: 16 },
    Case { name: "local SET", nodes: 1, primary: Primary::Local, request: Request::Set, pipeline: 16 },
    Case { name: "replicated SET", nodes: CLUSTER, primary: Primary::Local, request: Request::Set, pipeline: 16 },
    Case {
        name: "forwarded and replicated SET",
        nodes: CLUSTER,
        primary: Primary::Remote,
        request: Request::Set,
        pipeline: 16,
    },
    Case { name: "forwarded GET", nodes: CLUSTER, primary: Primary::Remote, request: Request::Get, pipeline: 1 },
    Case {
        name: "forwarded and replicated SET",
        nodes: CLUSTER,
        primary: Primary::Remote,
        request: Request::Set,
        pipeline: 1,
    },
    Case { name: "MGET of 50 keys", nodes: CLUSTER, primary: Primary::Any, request: Request::GetMany(50), pipeline: 1 },
];

/// One row of the table. All clients connect to the first node.
struct Case {
    name: &'static str,
    nodes: usize,
    primary: Primary,
    request: Request,
    pipeline: usize,
}

/// Where the primaries of the keys are, seen from the first node.
#[derive(Clone, Copy)]
enum Primary {
    Local,
    Remote,
    Any,
}

impl Case {
    fn label(&self) -> String {
        format!("{}, pipeline {}", self.name, self.pipeline)
    }
}

/// Measures the cases that the options select, with one column for each build of the node.
pub(super) async fn measure(run: &Run<'_>) -> Result<Table> {
    let cases: Vec<&Case> = CASES.iter().filter(|case| run.wants(&case.label())).collect();
    let row = |case: &&Case| TableRow {
        label: case.label(),
        setup: Setup::plain(ServerKind::Mizuya, case.nodes),
        cells: Vec::new(),
    };
    let mut rows: Vec<TableRow> = cases.iter().map(row).collect();
    let mut columns = Vec::new();
    for kind in [ServerKind::Mizuya, ServerKind::MizuyaBefore].into_iter().filter(|kind| run.servers.contains(kind)) {
        columns.push(kind.title());
        for nodes in [1, CLUSTER].into_iter().filter(|nodes| cases.iter().any(|case| case.nodes == *nodes)) {
            let profiler = Profiler::start(run, Setup::plain(kind, nodes)).await?;
            for (case, row) in cases.iter().zip(&mut rows).filter(|(case, _)| case.nodes == nodes) {
                let count = profiler.count(case, run.options.profiles.as_deref()).await;
                let count = count.with_context(|| format!("{} failed with {kind}", case.label()))?;
                row.cells.push(Some(Cell::new(kind, vec![count])));
            }
        }
    }
    Ok(Table { name: "instructions", unit: "instructions per command", columns, rows, ratios: Vec::new() })
}

/// Nodes that run under callgrind.
struct Profiler {
    setup: Setup,
    server: Server,
    /// Holds the profiles, and the pipes through which `vgdb` reaches valgrind.
    folder: TempDir,
    /// Instructions per second of all nodes without clients.
    idle_rate: f64,
}

impl Profiler {
    async fn start(run: &Run<'_>, setup: Setup) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let workload = Workload { keys: KEYS, ..setup.workload(Request::Set, 1) };
        let mut deployment = Deployment::new(setup.kind, run.node_program(setup.kind), &workload)?;
        for (node, command) in deployment.commands.iter_mut().enumerate() {
            *command = under_callgrind(command, folder.path(), node);
        }
        let server = Run::launch(deployment, &run.cores).await?;
        Clients::connect(&server.addresses, setup.kind, &workload).await?.fill().await?;
        let mut profiler = Self { setup, server, folder, idle_rate: 0.0 };
        profiler.tell_all(&["instrumentation", "on"]).await?;
        sleep(2 * WARM_UP).await;
        let since = profiler.reset().await?;
        sleep(IDLE_TIME).await;
        profiler.idle_rate = profiler.dump().await? / since.elapsed().as_secs_f64();
        Ok(profiler)
    }

    /// Returns the instructions per command. Copies the profile of each node to the folder `keep`.
    async fn count(&self, case: &Case, keep: Option<&Path>) -> Result<f64> {
        let workload =
            Workload { keys: self.keys(case.primary).await?, ..self.setup.workload(case.request, case.pipeline) };
        let clients = Clients::connect(&self.server.addresses[..1], self.setup.kind, &workload).await?;
        clients.run_for(WARM_UP).await?;
        let since = self.reset().await?;
        let keys_per_round_trip = workload.keys_of_request() * case.pipeline as u64;
        let mut keys = 0;
        while keys < MIN_KEYS.min(MIN_ROUND_TRIPS * keys_per_round_trip) {
            keys += clients.run_for(STEP).await?;
        }
        let commands = keys / workload.keys_of_request();
        let instructions = self.dump().await? - self.idle_rate * since.elapsed().as_secs_f64();
        eprintln!("  {}, {}: {commands} commands", self.setup.kind, case.label());
        if let Some(folder) = keep {
            self.keep_profiles(case, folder).with_context(|| format!("can't write to {}", folder.display()))?;
        }
        Ok(instructions / commands as f64)
    }

    async fn keys(&self, primary: Primary) -> Result<Keys> {
        let nodes = match primary {
            Primary::Local => 0..1,
            Primary::Remote => 1..self.setup.nodes,
            Primary::Any => return Ok(KEYS),
        };
        let mut numbers = Vec::new();
        for node in nodes {
            let keys = self.server.keys_of(node, &KEYS).await?;
            numbers.extend((0..keys.count()).map(|index| keys.at(index)));
        }
        Ok(Keys::Chosen(numbers.into()))
    }

    /// Sets the counters to zero, and returns when that happened.
    async fn reset(&self) -> Result<Instant> {
        self.tell_all(&["zero"]).await?;
        Ok(Instant::now())
    }

    /// Writes the profile of each node, and returns the instructions of all nodes since the last reset.
    async fn dump(&self) -> Result<f64> {
        self.tell_all(&["dump"]).await?;
        let mut sum = 0;
        for node in 0..self.setup.nodes {
            // Callgrind numbers its dump files. The previous dump was renamed, so only the new one matches.
            let prefix = format!("{}.", output_name(node));
            let mut files = fs::read_dir(self.folder.path())?.flatten();
            let dump = files.find(|file| file.file_name().to_string_lossy().starts_with(&prefix));
            fs::rename(dump.context("callgrind wrote no profile")?.path(), self.last_profile(node))?;
            let profile = fs::read_to_string(self.last_profile(node))?;
            ensure!(
                profile.contains("mizuya_node::"),
                "the node has no symbols, so its periodic work can't be excluded: build it with \
                 CARGO_PROFILE_RELEASE_STRIP=false"
            );
            let total = profile.lines().find_map(|line| line.strip_prefix("totals:"));
            sum += total.context("callgrind's profile has no totals")?.trim().parse::<u64>()?;
        }
        ensure!(sum > 0, "callgrind counted no instructions");
        Ok(sum as f64)
    }

    fn last_profile(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("last-{node}"))
    }

    fn keep_profiles(&self, case: &Case, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder)?;
        let build = if self.setup.kind == ServerKind::MizuyaBefore { ".before" } else { "" };
        let name = case.label().to_lowercase().replace(',', "").replace(' ', "-");
        for node in 0..self.setup.nodes {
            fs::copy(self.last_profile(node), folder.join(format!("{name}{build}.node{}", node + 1)))?;
        }
        Ok(())
    }

    /// Sends a monitor command to the valgrind of every node.
    async fn tell_all(&self, words: &[&str]) -> Result<()> {
        let tell = |process_id| {
            let mut vgdb = tokio::process::Command::new("vgdb");
            // The timers wake a node often enough, so vgdb needn't interrupt it with ptrace.
            vgdb.args(["--max-invoke-ms=0", &format!("--pid={process_id}"), &vgdb_prefix(self.folder.path())]);
            vgdb.args(words);
            run_successfully(vgdb, "")
        };
        try_join_all(self.server.process_ids().map(tell)).await.map(drop)
    }
}

fn under_callgrind(node_command: &Command, folder: &Path, node: usize) -> Command {
    let mut command = Command::new("valgrind");
    command.env("GLIBC_TUNABLES", GLIBC_TUNABLES);
    command.envs(node_command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.args(["--tool=callgrind", "--instr-atstart=no", &vgdb_prefix(folder)]);
    command.arg(format!("--callgrind-out-file={}", folder.join(output_name(node)).display()));
    command.args(PERIODIC_WORK.map(|function| format!("--toggle-collect={function}")));
    // This has to follow `--toggle-collect`, which implies the opposite.
    command.arg("--collect-atstart=yes");
    command.arg(node_command.get_program()).args(node_command.get_args());
    // With the usual timeouts, nodes this slow would declare each other failed.
    command.args(["--environment", "wan", "--threads", "1"]);
    command
}

fn output_name(node: usize) -> String {
    format!("callgrind-{node}")
}

fn vgdb_prefix(folder: &Path) -> String {
    format!("--vgdb-prefix={}", folder.join("vgdb").display())
}
