//! Latencies, and the bytes that cross zones, with a node and clients in each of three zones.
//!
//! - [`sandbox`] keeps everything away from the machine's own networks;
//! - `network` creates the zones, and `delay_line` connects them;
//! - `operations` restarts and adds nodes under the checked load.
//!
//! The servers share one core. The clients and the delay line share the other.

mod delay_line;
mod network;
mod operations;
pub mod sandbox;

use self::network::Network;
use super::clients::Clients;
use super::hosts::{Hosts, ZONES};
use super::open_loop::{Mix, OpenLoopClients, percentile};
use super::report::{Cell, format_number};
use super::run::{Run, Schedule};
use super::server::Server;
use super::server_kind::ServerKind::{HaProxy, Mizuya};
use super::setup::{Client, Setup};
use super::table::{Table, TableRow};
use super::workload::{CLUSTER, Form, Keys, Request, Workload};
use anyhow::{Context, Result, ensure};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const SETUPS: &[Setup] = &[
    Setup::plain(Mizuya, CLUSTER),
    Setup::in_same_zone(Mizuya, CLUSTER),
    Setup::in_same_zone(Mizuya, CLUSTER).nearest(),
    Setup::in_same_zone(Mizuya, CLUSTER).with_copies(3),
    Setup::in_same_zone(Mizuya, CLUSTER).with_copies(3).nearest(),
    Setup::in_same_zone(HaProxy, 1).with_copies(3),
];
/// The reads come first, so that no replication of earlier writes is counted for them.
const COLUMNS: [Column; 5] = [
    Column { title: "GET", request: Request::Get, rate: 2_000 },
    Column { title: "GET, 10 % misses", request: Request::GetWithMisses, rate: 2_000 },
    Column { title: "MGET of 50 keys", request: Request::GetMany(50), rate: 500 },
    Column { title: "SET", request: Request::Set, rate: 2_000 },
    Column { title: "script, two keys", request: Request::TwoKeys { form: Form::Script, is_hot: false }, rate: 500 },
];
const SCHEDULE: Schedule = Schedule { rounds: 3, duration: Duration::from_secs(1) };
/// `--only` selects the operations of all setups by this name, and all their latencies and bytes by [`COMMANDS`].
const OPERATIONS: &str = "roll and join";
const COMMANDS: &str = "commands";
/// Fewer than in other workloads, so that a server is filled quickly.
const KEYS: u64 = 20_000;
/// Lets replication and delayed acknowledgements end, so that their bytes count for the commands that caused them.
const SETTLE_TIME: Duration = Duration::from_millis(100);

struct Column {
    title: &'static str,
    request: Request,
    /// Commands per second, from all zones together.
    rate: u64,
}

/// One setup's results for one column in one round.
struct Sample {
    p50: f64,
    p99: f64,
    bytes_per_command: f64,
}

/// One setup's results.
struct Series {
    setup: Setup,
    /// For each round, a sample for each column.
    rounds: Vec<Vec<Sample>>,
    /// For each round, the bytes per second that cross zones without commands.
    idle_rates: Vec<f64>,
}

/// Publishes the tables, and then checks the operations.
pub(super) async fn measure(run: &Run<'_>, mut publish: impl FnMut(Table)) -> Result<()> {
    ensure!(sandbox::is_inside(), "the zones can only be created in the sandbox");
    let options = run.options;
    let installed = || SETUPS.iter().copied().filter(|setup| run.servers.contains(&setup.kind));
    let selects = |part: &str, setup: &Setup| options.selects(&format!("{part}: {}", setup.label()));
    let has_commands = installed().any(|setup| selects(COMMANDS, &setup));
    let operated: Vec<Setup> =
        installed().filter(|setup| has_operations(*setup) && selects(OPERATIONS, setup)).collect();
    ensure!(has_commands || !operated.is_empty(), "no row has a name that contains one of {:?}", options.only);
    let network = Network::create().await?;
    if has_commands {
        let setups = installed().filter(|setup| setup.kind == HaProxy || selects(COMMANDS, setup));
        let mut all: Vec<Series> =
            setups.map(|setup| Series { setup, rounds: Vec::new(), idle_rates: Vec::new() }).collect();
        let schedule = options.schedule(SCHEDULE);
        for round in 0..schedule.rounds {
            let mut times = Network::round_trips()?;
            let [p50, p99] = [50, 99].map(|percent| format_number(percentile(&mut times, percent)));
            eprintln!("round {}: a round trip between zones takes {p50} µs, p99 {p99} µs", round + 1);
            for series in &mut all {
                let measured = series.add_round(run, &network, schedule.duration).await;
                measured.with_context(|| format!("can't measure {}", series.setup.label()))?;
            }
        }
        tables(&all).into_iter().for_each(&mut publish);
    }
    for setup in operated {
        let mut server = start(run, setup).await?;
        let outcome = operations::roll_and_join(&mut server).await;
        eprintln!("{}: {}", setup.label(), outcome.with_context(|| format!("{OPERATIONS}: {}", setup.label()))?);
    }
    Ok(())
}

/// The operations have a client of their own, so they run once for each kind of cluster.
fn has_operations(setup: Setup) -> bool {
    setup.kind == Mizuya && setup.client == Client::SameZone
}

fn workload(setup: Setup) -> Workload {
    Workload { keys: Keys::First(KEYS), hosts: Hosts::Zones, ..setup.workload(Request::Set, 1) }
}

/// Starts a server, and fills it.
async fn start(run: &Run<'_>, setup: Setup) -> Result<Server> {
    let workload = workload(setup);
    let server = run.start(setup.kind, &workload).await?;
    if setup.kind == Mizuya {
        operations::wait_until_settled(&server).await?;
    }
    Clients::connect(&server.addresses, setup.kind, &workload).await?.fill().await?;
    server.wait_until_replicated().await?;
    Ok(server)
}

impl Series {
    /// Only one server runs at a time, so all bytes are its own.
    async fn add_round(&mut self, run: &Run<'_>, network: &Network, duration: Duration) -> Result<()> {
        let server = start(run, self.setup).await?;
        let mut clients = connect(&server, self.setup)?;
        tokio::time::sleep(SETTLE_TIME).await;
        let ((), idle) = Traffic::during(network, || {
            std::thread::sleep(duration);
            Ok(())
        })?;
        let idle_rate = idle.bytes / idle.seconds;
        let seed = self.rounds.len() as u64;
        let mut samples = Vec::new();
        for column in &COLUMNS {
            let send = || clients.run(Mix::Only(column.request), column.rate, duration, seed);
            let (latencies, traffic) = Traffic::during(network, send).context(column.title)?;
            let bytes = (traffic.bytes - idle_rate * traffic.seconds).max(0.0);
            let mut times = [latencies.reads, latencies.writes].concat();
            samples.push(Sample {
                p50: percentile(&mut times, 50),
                p99: percentile(&mut times, 99),
                bytes_per_command: bytes / f64::from(latencies.requests),
            });
        }
        self.rounds.push(samples);
        self.idle_rates.push(idle_rate);
        Ok(())
    }

    fn row(&self, value: fn(&Sample) -> f64) -> TableRow {
        let rounds = |column: usize| self.rounds.iter().map(|round| value(&round[column])).collect();
        let cells = (0..COLUMNS.len()).map(|column| Some(Cell::new(self.setup.kind, rounds(column)))).collect();
        TableRow { label: self.setup.label(), setup: self.setup, cells }
    }
}

/// The bytes that have crossed zones in a span of time.
struct Traffic {
    bytes: f64,
    seconds: f64,
}

impl Traffic {
    fn during<T>(network: &Network, work: impl FnOnce() -> Result<T>) -> Result<(T, Self)> {
        let before = network.line.bytes()?;
        let start = Instant::now();
        let result = work()?;
        std::thread::sleep(SETTLE_TIME);
        Ok((result, Self { bytes: (network.line.bytes()? - before) as f64, seconds: start.elapsed().as_secs_f64() }))
    }
}

/// Opens the same number of connections in each zone. A server has one address in each zone, in the order of the zones.
fn connect(server: &Server, setup: Setup) -> Result<OpenLoopClients> {
    let workload = workload(setup);
    let mut streams = Vec::new();
    // Each combination of a client's zone and a node is equally frequent.
    for index in 0..workload.connections.next_multiple_of(ZONES.len() * ZONES.len()) {
        let zone = index % ZONES.len();
        let target = if setup.client == Client::SameZone { zone } else { index / ZONES.len() % ZONES.len() };
        streams.push(Network::in_zone(zone, || TcpStream::connect(server.addresses[target]))?);
    }
    OpenLoopClients::new(streams, &workload)
}

fn tables(all: &[Series]) -> [Table; 3] {
    let table = |name, unit, value: fn(&Sample) -> f64| Table {
        name,
        unit,
        columns: COLUMNS.iter().map(|column| column.title.to_owned()).collect(),
        rows: all.iter().map(|series| series.row(value)).collect(),
        ratios: Vec::new(),
    };
    let mut bytes = table("zones: bytes", "bytes across zones per command", |sample| sample.bytes_per_command);
    bytes.columns.push("idle, per second".to_owned());
    for (row, series) in bytes.rows.iter_mut().zip(all) {
        row.cells.push(Some(Cell::new(series.setup.kind, series.idle_rates.clone())));
    }
    [
        table("zones: p50", "p50 latency in µs", |sample| sample.p50),
        table("zones: p99", "p99 latency in µs", |sample| sample.p99),
        bytes,
    ]
}
