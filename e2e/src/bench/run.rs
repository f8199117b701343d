//! State shared by all measurements of a run: the options, the servers to compare, and the processor cores.

use super::clients::Clients;
use super::deployment::Deployment;
use super::server::Server;
use super::server_kind::ServerKind;
use super::workload::Workload;
use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The connections of all servers of a table are open at the same time.
const OPEN_FILES: u64 = 8192;
/// Lets asynchronous replicas catch up, so that their work is counted.
const SETTLE_TIME: Duration = Duration::from_millis(10);
/// Short, so that the machine's speed changes little within a round, and many, for a narrow confidence interval.
const SHORT_ROUNDS: Schedule = Schedule { rounds: 35, duration: Duration::from_millis(200) };

/// Which kind of measurement runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// CPU time, latency and memory of processes on this machine.
    Processes,
    /// Only what the chart of the README shows, which is written to this SVG file.
    Chart(PathBuf),
    /// Latency at a fixed rate, with Mizuya as pods of the Kubernetes that `$CLUSTER` selects.
    Pods,
    /// Instructions per command, counted by callgrind.
    Instructions,
    /// Latency and traffic with three zones. Only in the [sandbox](super::sandbox).
    Zones,
}

/// Whether a run checks or updates the baseline of instruction counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BaselineUse {
    /// Fail if a count is 5 % higher.
    Check,
    /// Replace the counts.
    Update,
}

/// Selects the measurements, and their number and duration.
#[derive(Clone, Debug)]
pub struct Options {
    pub mode: Mode,
    /// The path of `mizuya-node`.
    pub node: PathBuf,
    /// The path of an earlier build, which is measured in the same rounds.
    pub before: Option<PathBuf>,
    /// Overrides the number of rounds. Each round measures every server once with each workload.
    pub rounds: Option<usize>,
    /// Overrides how long one measurement takes.
    pub duration: Option<Duration>,
    /// Only tables and rows whose name contains one of these strings are measured. If empty, everything is measured.
    pub only: Vec<String>,
    /// Number of entries for the measurement of memory, or 0 to skip it.
    pub entries: u64,
    /// Print JSON instead of a table.
    pub json: bool,
    /// The folder in which callgrind's profiles are kept.
    pub profiles: Option<PathBuf>,
    pub baseline: Option<BaselineUse>,
}

/// How often, and for how long, each server is measured with each workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) rounds: usize,
    pub(super) duration: Duration,
}

impl Options {
    pub(super) fn schedule(&self, default: Schedule) -> Schedule {
        Schedule { rounds: self.rounds.unwrap_or(default.rounds), duration: self.duration.unwrap_or(default.duration) }
    }

    pub(super) fn selects(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|part| name.contains(part.as_str()))
    }
}

/// A run of the benchmark.
pub(super) struct Run<'a> {
    pub(super) options: &'a Options,
    /// The kinds of servers that are installed on this machine.
    pub(super) servers: Vec<ServerKind>,
    /// The core for servers, then the core for clients.
    pub(super) cores: [usize; 2],
    /// For all measurements except percentiles of latency, which need longer rounds.
    pub(super) schedule: Schedule,
}

impl<'a> Run<'a> {
    /// Finds the installed servers, raises the limit of open files, and pins this process, which is the client, to the
    /// second core.
    pub(super) fn new(options: &'a Options) -> Result<Self> {
        for node in [&options.node].into_iter().chain(&options.before) {
            ensure!(node.is_file(), "{} doesn't exist: name a build of mizuya-node", node.display());
        }
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, soft.max(OPEN_FILES.min(hard)), hard)?;
        let mut servers = Vec::new();
        for kind in ServerKind::ALL {
            if !kind.is_installed() {
                if options.mode == Mode::Processes {
                    eprintln!("{kind} is skipped, because {} is not in $PATH", kind.program().unwrap_or_default());
                }
            } else if kind != ServerKind::MizuyaBefore || options.before.is_some() {
                servers.push(kind);
            }
        }
        let run = Self { options, servers, cores: two_cores()?, schedule: options.schedule(SHORT_ROUNDS) };
        run.pin_clients()?;
        Ok(run)
    }

    /// The build of `mizuya-node` that this kind of server runs.
    pub(super) fn node_program(&self, kind: ServerKind) -> &Path {
        self.options.before.as_ref().filter(|_| kind == ServerKind::MizuyaBefore).unwrap_or(&self.options.node)
    }

    /// Whether to measure the table or row with this name. Prints the name if so.
    pub(super) fn wants(&self, name: &str) -> bool {
        let wants = self.options.selects(name);
        if wants {
            eprintln!("{name}");
        }
        wants
    }

    /// Moves this process to the clients' core.
    pub(super) fn pin_clients(&self) -> Result<()> {
        pin(&self.cores[1..])
    }

    /// Starts a server on the servers' core.
    pub(super) async fn start(&self, kind: ServerKind, workload: &Workload) -> Result<Server> {
        self.start_on(kind, workload, &self.cores[..1]).await
    }

    /// Starts a server on the given cores.
    pub(super) async fn start_on(&self, kind: ServerKind, workload: &Workload, cores: &[usize]) -> Result<Server> {
        Self::launch(Deployment::new(kind, self.node_program(kind), workload)?, cores).await
    }

    /// Starts the processes on these cores, and waits until they are ready.
    pub(super) async fn launch(deployment: Deployment, cores: &[usize]) -> Result<Server> {
        let mut server = Server::spawn(deployment, cpu_set(cores)?)?;
        server.wait_until_ready().await?;
        Ok(server)
    }

    /// Microseconds of CPU per operation while the clients send requests. `cpu` returns the CPU time used so far.
    pub(super) async fn cost(&self, clients: &[Clients], cpu: impl Fn() -> Result<Duration>) -> Result<f64> {
        let before = cpu()?;
        let operations = try_join_all(clients.iter().map(|clients| clients.run_for(self.schedule.duration))).await?;
        let operations: u64 = operations.into_iter().sum();
        tokio::time::sleep(SETTLE_TIME).await;
        Ok(cpu()?.saturating_sub(before).as_nanos() as f64 / operations as f64 / 1_000.0)
    }
}

/// Returns the servers in the order in which they take their turns in this round. Every other round is reversed, so
/// that a steady drift of the machine favours none of them.
pub(super) fn in_turn<T>(servers: &mut [T], round: usize) -> Vec<&mut T> {
    let mut order: Vec<&mut T> = servers.iter_mut().collect();
    if round % 2 == 1 {
        order.reverse();
    }
    order
}

/// Pins the calling thread, and the processes that it starts afterwards, to these cores.
pub(super) fn pin(cores: &[usize]) -> Result<()> {
    sched_setaffinity(Pid::from_raw(0), &cpu_set(cores)?).with_context(|| format!("can't use the cores {cores:?}"))
}

fn cpu_set(cores: &[usize]) -> Result<CpuSet> {
    let mut set = CpuSet::new();
    cores.iter().try_for_each(|core| set.set(*core))?;
    Ok(set)
}

fn two_cores() -> Result<[usize; 2]> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let mut cores = (0..CpuSet::count()).filter(|core| allowed.is_set(*core).unwrap_or(false));
    let first = cores.next().context("this process may not use any core")?;
    Ok([first, cores.next().context("this needs two cores: one for the server, one for the clients")?])
}
