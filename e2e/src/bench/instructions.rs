//! Instructions on all nodes together, counted by valgrind's callgrind. Unlike CPU time, the count hardly depends on
//! the machine. It doesn't include the kernel.
//!
//! A node is about 50 times slower under callgrind, but its timers fire as often as usual. So a measurement has a fixed
//! number of ticks and of round trips, which one client makes at a fixed pace: neither the share of periodic work nor
//! the size of batches depends on the machine's speed. The connection threads are counted per command, less what they
//! do without a client. All other threads are the background, and are counted per tick.

use super::clients::Clients;
use super::deployment::Deployment;
use super::report::{Cell, format_number};
use super::run::Run;
use super::server::Server;
use super::server_kind::ServerKind;
use super::setup::Setup;
use super::table::{Table, TableRow};
use super::workload::{CLUSTER, Keys, Request, Workload};
use crate::testbed::program::run_successfully;
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;

/// Fewer keys than in other measurements, because writes are slow under callgrind.
const KEYS: Keys = Keys::First(20_000);
/// The interval of a node's timers.
const TICK: Duration = Duration::from_millis(20);
/// Whole seconds, in which the slower timers fire equally often.
const LENGTH: Duration = Duration::from_secs(10);
/// Round trips in a measurement. They meet the ticks in every phase.
const ROUND_TRIPS: u32 = 337;
/// Valgrind translates code when it first runs, which slows the node down even more.
const WARM_UP_ROUND_TRIPS: u32 = 70;
/// Valgrind's own memory looks like fragmentation to the node, so these functions are not counted.
const LEFT_OUT: &str = "*::defragment";
/// The counts that a build is compared with, by row and column.
const BASELINE: &str = "e2e/instructions.json";
/// A count fails from this multiple of its baseline on.
const MAX_GROWTH: f64 = 1.05;
const COLUMNS: [&str; 2] = ["per command", "background, per tick"];
const ALL_BACKGROUNDS: &str = "the background of all rows";
const IDLE: &str = "no client";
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

/// Measures the cases that the options select, with [`COLUMNS`] for each build of the node.
pub(super) async fn measure(run: &Run<'_>) -> Result<Table> {
    let cases: Vec<&Case> = CASES.iter().filter(|case| run.wants(&case.label())).collect();
    let row = |label, nodes| TableRow { label, setup: Setup::plain(ServerKind::Mizuya, nodes), cells: Vec::new() };
    let mut rows: Vec<TableRow> = cases.iter().map(|case| row(case.label(), case.nodes)).collect();
    let mut idle = row(IDLE.to_owned(), CLUSTER);
    let mut columns = Vec::new();
    for kind in [ServerKind::Mizuya, ServerKind::MizuyaBefore].into_iter().filter(|kind| run.servers.contains(kind)) {
        let build = if kind == ServerKind::MizuyaBefore { " (before)" } else { "" };
        columns.extend(COLUMNS.map(|column| format!("{column}{build}")));
        let cell = |count| Some(Cell::new(kind, vec![count]));
        for nodes in [1, CLUSTER].into_iter().filter(|nodes| cases.iter().any(|case| case.nodes == *nodes)) {
            let profiler = Profiler::start(run, Setup::plain(kind, nodes)).await?;
            for (case, row) in cases.iter().zip(&mut rows).filter(|(case, _)| case.nodes == nodes) {
                let counts = profiler.count(case, run.options.profiles.as_deref()).await;
                row.cells.extend(counts.with_context(|| format!("{} failed with {kind}", case.label()))?.map(cell));
            }
            if nodes == CLUSTER {
                idle.cells.extend([None, cell(profiler.idle.background_per_tick())]);
            }
        }
    }
    rows.extend(Some(idle).filter(|idle| !idle.cells.is_empty()));
    Ok(Table { name: "instructions", unit: "instructions", columns, rows, ratios: Vec::new() })
}

/// The counts of the current build, by row and column.
pub(super) struct Counts(BTreeMap<String, u64>);

impl Counts {
    pub(super) fn of(table: &Table) -> Self {
        let cells = table.rows.iter().flat_map(|row| {
            let named = COLUMNS.iter().map(|column| format!("{}: {column}", row.label)).zip(&row.cells);
            named.filter_map(|(name, cell)| Some((name, cell.as_ref()?.median() as u64)))
        });
        Self(cells.collect())
    }

    fn baseline() -> Result<Self> {
        let text = fs::read(crate::source_tree().join(BASELINE)).with_context(|| format!("can't read {BASELINE}"))?;
        Ok(Self(serde_json::from_slice(&text).with_context(|| format!("can't read {BASELINE}"))?))
    }

    /// Replaces these counts in the baseline, and keeps the others.
    pub(super) fn record(self) -> Result<()> {
        let mut baseline = Self::baseline()?.0;
        baseline.extend(self.0);
        Ok(fs::write(crate::source_tree().join(BASELINE), serde_json::to_string_pretty(&baseline)? + "\n")?)
    }

    /// Fails if a count has grown by [`MAX_GROWTH`], or has no baseline.
    pub(super) fn check(&self) -> Result<()> {
        let grown = self.grown_since(&Self::baseline()?).join("\n  ");
        ensure!(
            grown.is_empty(),
            "these counts are 5 % or more above {BASELINE}:\n  {grown}\nFind the cause with PROFILES=folder, or accept \
             them with UPDATE=1"
        );
        Ok(())
    }

    /// The background of a single row is too noisy, so that of all rows is compared as one sum.
    fn grown_since(&self, baseline: &Self) -> Vec<String> {
        let mut sums = BTreeMap::<&str, [f64; 2]>::new();
        for (name, count) in &self.0 {
            let [now, former] =
                sums.entry(if name.ends_with(COLUMNS[1]) { ALL_BACKGROUNDS } else { name }).or_default();
            *now += *count as f64;
            *former += baseline.0.get(name).copied().unwrap_or_default() as f64;
        }
        sums.retain(|_, [now, former]| *now >= *former * MAX_GROWTH);
        let describe = |(name, counts): (&str, [f64; 2])| {
            let [now, former] = counts.map(format_number);
            format!("{name}: {now} instead of {former}")
        };
        sums.into_iter().map(describe).collect()
    }
}

/// Instructions of all nodes in one measurement.
#[derive(Clone, Copy, Default)]
struct Totals {
    connections: f64,
    background: f64,
    /// A few more than [`LENGTH`] has, because valgrind takes a moment to answer.
    ticks: f64,
}

impl Totals {
    fn background_per_tick(self) -> f64 {
        self.background / self.ticks
    }
}

/// Nodes that run under callgrind.
struct Profiler {
    setup: Setup,
    server: Server,
    /// Holds the profiles, and the pipes through which `vgdb` reaches valgrind.
    folder: TempDir,
    /// Valgrind's number for the connection thread of each node.
    connection_threads: Vec<u32>,
    idle: Totals,
}

impl Profiler {
    async fn start(run: &Run<'_>, setup: Setup) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let workload = Workload { keys: KEYS, ..setup.workload(Request::Set, 1) };
        let mut deployment = Deployment::new(setup.kind, run.node_program(setup.kind), &workload)?;
        for (node, command) in deployment.commands.iter_mut().enumerate() {
            *command = under_callgrind(command, folder.path(), node);
        }
        let server = Run::launch(deployment, &run.cores[..1]).await?;
        Clients::connect(&server.addresses, setup.kind, &workload).await?.fill().await?;
        let mut profiler = Self { setup, server, folder, connection_threads: Vec::new(), idle: Totals::default() };
        let threads = profiler.tell_all(&["v.info", "scheduler"]).await?;
        let found = profiler.server.process_ids().zip(threads).map(|(id, threads)| connection_thread(id, &threads));
        profiler.connection_threads = found.collect::<Option<_>>().context("a node has no connection thread")?;
        profiler.tell_all(&["instrumentation", "on"]).await?;
        // The node also finishes the work that the writes have left.
        sleep(LENGTH).await;
        let since = profiler.reset().await?;
        sleep(LENGTH).await;
        profiler.idle = profiler.dump(since, run.options.profiles.as_deref(), IDLE).await?;
        Ok(profiler)
    }

    /// Returns the [`COLUMNS`]. Copies the profiles to the folder `keep`.
    async fn count(&self, case: &Case, keep: Option<&Path>) -> Result<[f64; 2]> {
        let keys = self.keys(case.primary).await?;
        let workload = Workload { keys, connections: 1, ..self.setup.workload(case.request, case.pipeline) };
        let clients = Clients::connect(&self.server.addresses[..1], self.setup.kind, &workload).await?;
        clients.run_paced(WARM_UP_ROUND_TRIPS, LENGTH / ROUND_TRIPS).await?;
        let since = self.reset().await?;
        clients.run_paced(ROUND_TRIPS, LENGTH / ROUND_TRIPS).await?;
        let totals = self.dump(since, keep, &case.label()).await?;
        let for_commands = totals.connections - self.idle.connections / self.idle.ticks * totals.ticks;
        Ok([for_commands / (f64::from(ROUND_TRIPS) * case.pipeline as f64), totals.background_per_tick()])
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

    /// Sets the counters to zero, and returns when that was asked for.
    async fn reset(&self) -> Result<Instant> {
        let since = Instant::now();
        self.tell_all(&["zero"]).await.map(|_| since)
    }

    /// Returns the instructions since the last reset. Keeps a profile of each thread in `keep`, named after `label`.
    async fn dump(&self, since: Instant, keep: Option<&Path>, label: &str) -> Result<Totals> {
        let mut totals = Totals { ticks: since.elapsed().div_duration_f64(TICK), ..Totals::default() };
        self.tell_all(&["dump"]).await?;
        let build = if self.setup.kind == ServerKind::MizuyaBefore { ".before" } else { "" };
        let name = label.to_lowercase().replace(',', "").replace(' ', "-") + build;
        for (node, connection_thread) in self.connection_threads.iter().enumerate() {
            // Each thread's file ends with the numbers of the dump and of the thread.
            let prefix = format!("{}.", output_name(node));
            let files = fs::read_dir(self.folder.path())?.flatten();
            for path in files.filter(|file| file.file_name().to_string_lossy().starts_with(&prefix)).map(|it| it.path())
            {
                let profile = fs::read_to_string(&path)?;
                fs::remove_file(path)?;
                let number = |field| profile.lines().find_map(|line| line.strip_prefix(field)?.trim().parse().ok());
                let (thread, total): (f64, f64) =
                    number("thread:").zip(number("totals:")).context("callgrind's profile has no totals")?;
                let is_background = thread as u32 != *connection_thread;
                *if is_background { &mut totals.background } else { &mut totals.connections } += total;
                if let Some(folder) = keep {
                    let part = if is_background { format!(".thread{thread}") } else { String::new() };
                    fs::create_dir_all(folder)
                        .and_then(|()| fs::write(folder.join(format!("{name}.node{}{part}", node + 1)), profile))
                        .with_context(|| format!("can't write to {}", folder.display()))?;
                }
            }
        }
        ensure!(totals.connections > 0.0 && totals.background > 0.0, "callgrind counted no instructions");
        Ok(totals)
    }

    /// Sends a monitor command to the valgrind of every node, and returns their answers.
    async fn tell_all(&self, words: &[&str]) -> Result<Vec<String>> {
        let tell = |process_id| {
            let mut vgdb = tokio::process::Command::new("vgdb");
            // The timers wake a node often enough, so vgdb needn't interrupt it with ptrace.
            vgdb.args(["--max-invoke-ms=0", &format!("--pid={process_id}"), &vgdb_prefix(self.folder.path())]);
            vgdb.args(words);
            run_successfully(vgdb, "")
        };
        try_join_all(self.server.process_ids().map(tell)).await
    }
}

/// Finds the connection thread in valgrind's list, which has lines such as `Thread 4: status = … (lwpid 1234)`.
fn connection_thread(process_id: impl std::fmt::Display, threads: &str) -> Option<u32> {
    threads.lines().find_map(|line| {
        let (number, rest) = line.strip_prefix("Thread ")?.split_once(':')?;
        let task = rest.rsplit_once("(lwpid ")?.1.strip_suffix(')')?;
        let name = fs::read_to_string(format!("/proc/{process_id}/task/{task}/comm")).ok()?;
        name.starts_with("connections-").then(|| number.parse().ok())?
    })
}

fn under_callgrind(node_command: &Command, folder: &Path, node: usize) -> Command {
    let mut command = Command::new("valgrind");
    command.env("GLIBC_TUNABLES", GLIBC_TUNABLES);
    command.envs(node_command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.args(["--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes", &vgdb_prefix(folder)]);
    command.arg(format!("--callgrind-out-file={}", folder.join(output_name(node)).display()));
    // `--toggle-collect` implies the opposite of the option after it.
    command.args([&format!("--toggle-collect={LEFT_OUT}"), "--collect-atstart=yes"]);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_fails_from_five_percent_more_or_without_a_baseline() {
        let counts = |all: &[(&str, u64)]| Counts(all.iter().map(|(name, it)| ((*name).to_owned(), *it)).collect());
        let baseline = counts(&[("a", 1000), ("b", 1000), ("c", 1000)]);
        let grown = counts(&[("a", 1049), ("b", 1050), ("c", 500), ("d", 700)]).grown_since(&baseline);
        assert_eq!(grown, ["b: 1,050 instead of 1,000", "d: 700 instead of 0.00"]);
    }

    #[test]
    fn the_backgrounds_of_all_rows_fail_together() {
        let counts = |all: [u64; 2]| {
            Counts(["a", "b"].map(|row| format!("{row}: {}", COLUMNS[1])).into_iter().zip(all).collect())
        };
        assert!(counts([1070, 1000]).grown_since(&counts([1000; 2])).is_empty());
        assert_eq!(
            counts([1070, 1040]).grown_since(&counts([1000; 2])),
            [format!("{ALL_BACKGROUNDS}: 2,110 instead of 2,000")]
        );
    }

    #[test]
    fn the_baseline_has_every_case() {
        let baseline = Counts::baseline().unwrap().0;
        for case in &CASES {
            assert!(COLUMNS.iter().all(|column| baseline.contains_key(&format!("{}: {column}", case.label()))));
        }
    }
}
