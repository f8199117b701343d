//! Latencies at a fixed rate of requests, which doesn't slow down when replies do ("open loop"). A latency begins when
//! the request was due, so it includes waiting for an idle connection. One thread sends and receives everything, and
//! never sleeps.

use super::clients::Clients;
use super::ratio::median;
use super::report::{Cell, format_number};
use super::run::{Run, Schedule};
use super::server_kind::ServerKind;
use super::setup::Setup;
use super::table::{self, Table, TableRow};
use super::workload::{CLUSTER, Request, Workload};
use anyhow::{Result, bail, ensure};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub(super) const NAME: &str = "compare: open loop";
const PROCESSES: [Setup; 3] = [
    Setup::plain(ServerKind::Mizuya, CLUSTER),
    Setup::plain(ServerKind::MizuyaBefore, CLUSTER),
    Setup::plain(ServerKind::HaProxy, 1).with_copies(3),
];
const BESIDE_PODS: [Setup; 3] = [
    Setup::plain(ServerKind::Mizuya, CLUSTER),
    Setup::plain(ServerKind::Redis, 1),
    Setup::plain(ServerKind::Valkey, 1),
];
const COLUMNS: [&str; 4] = ["GET p50", "GET p99", "SET p50", "SET p99"];
/// Requests per second.
const RATES: [u64; 3] = [2_000, 10_000, 20_000];
/// A setup that answers at less than this share of the rate is overloaded.
const SUSTAINED_SHARE: f64 = 0.95;
/// One in ten requests is a write.
const WRITE_RATIO: (u32, u32) = (1, 10);
/// Long enough to have the writes for a 99th percentile.
const SCHEDULE: Schedule = Schedule { rounds: 7, duration: Duration::from_secs(4) };
/// The first eighth of a measurement is warm-up.
const WARM_UP: u32 = 8;
/// How long replies may take after the last request.
const REPLY_LIMIT: Duration = Duration::from_secs(10);

/// Which requests the clients send.
#[derive(Clone, Copy)]
pub(super) enum Mix {
    /// `GET` and `SET`, according to [`WRITE_RATIO`].
    MostlyReads,
    Only(Request),
}

/// Latency samples in microseconds.
#[derive(Default)]
pub(super) struct Latencies {
    /// All that were sent, including those of the warm-up, which have no samples.
    pub(super) requests: u32,
    /// Replies per second, from the first request until the last reply.
    throughput: f64,
    /// From the scheduled time of each read until its reply.
    pub(super) reads: Vec<f64>,
    /// From the scheduled time of each write until its reply.
    pub(super) writes: Vec<f64>,
    /// From the scheduled time of each request until it was sent.
    sending: Vec<f64>,
}

impl Latencies {
    /// Returns one value for each of [`COLUMNS`].
    fn percentiles(&mut self) -> [f64; 4] {
        [
            percentile(&mut self.reads, 50),
            percentile(&mut self.reads, 99),
            percentile(&mut self.writes, 50),
            percentile(&mut self.writes, 99),
        ]
    }
}

/// The results of one setup at one rate.
struct Series {
    setup: Setup,
    rate: u64,
    rounds: Vec<Round>,
}

#[derive(Clone, Copy)]
struct Round {
    /// One for each of [`COLUMNS`].
    percentiles: [f64; 4],
    /// Replies per second.
    throughput: f64,
}

impl Series {
    /// An overloaded setup gets no latencies, because they grow for as long as a round lasts.
    fn row(&self) -> TableRow {
        let mut label = format!("{}/s: {}", format_number(self.rate as f64), self.setup.label());
        let mut throughputs: Vec<f64> = self.rounds.iter().map(|round| round.throughput).collect();
        let overload = median(&mut throughputs).filter(|reached| *reached < self.rate as f64 * SUSTAINED_SHARE);
        if let Some(reached) = overload {
            label = format!("{label} (overloaded, answers {}/s)", format_number(reached));
        }
        let cell = |column: usize| {
            let latencies = self.rounds.iter().map(|round| round.percentiles[column]).collect();
            overload.is_none().then(|| Cell::new(self.setup.kind, latencies))
        };
        TableRow { label, setup: self.setup, cells: (0..COLUMNS.len()).map(cell).collect() }
    }
}

struct Connection {
    stream: TcpStream,
    /// Bytes of the reply that have not arrived yet.
    missing: usize,
    due: Instant,
    writes: bool,
}

/// Compares three nodes with other servers. The nodes are these `pods`, or processes on the servers' core.
pub(super) async fn measure(run: &Run<'_>, pods: Option<&[SocketAddr]>) -> Result<Table> {
    run.pin_clients()?;
    let mut setups = Vec::from(if pods.is_some() { BESIDE_PODS } else { PROCESSES });
    setups.retain(|setup| run.servers.contains(&setup.kind));
    let at_rate = |rate| setups.iter().map(move |setup| Series { setup: *setup, rate, rounds: Vec::new() });
    let mut all_series: Vec<Series> = RATES.into_iter().flat_map(at_rate).collect();
    let schedule = run.options.schedule(SCHEDULE);
    for round in 0..schedule.rounds {
        for setup in &setups {
            let kind = setup.kind;
            let workload = setup.workload(Request::Get, 1);
            // Only one server runs at a time, because even an idle one changes the other's 99th percentile. Pods keep
            // running.
            let server = match pods {
                Some(_) if kind == ServerKind::Mizuya => None,
                Some(_) => Some(run.start_on(kind, &workload, &run.cores).await?),
                None => Some(run.start(kind, &workload).await?),
            };
            let addresses = server.as_ref().map_or(pods.unwrap_or_default(), |server| &server.addresses);
            Clients::connect(addresses, kind, &workload).await?.fill().await?;
            for series in all_series.iter_mut().filter(|series| series.setup.kind == kind) {
                let streams = addresses.iter().cycle().take(workload.connections).map(std::net::TcpStream::connect);
                let mut clients = OpenLoopClients::new(streams.collect::<Result<_, _>>()?, &workload)?;
                let mut latencies = clients.run(Mix::MostlyReads, series.rate, schedule.duration, round as u64)?;
                let delay = format_number(percentile(&mut latencies.sending, 99));
                eprintln!("  {kind}, {}/s: 99 % of requests were sent within {delay} µs", series.rate);
                series.rounds.push(Round { percentiles: latencies.percentiles(), throughput: latencies.throughput });
            }
        }
    }
    let rows: Vec<TableRow> = all_series.iter().map(Series::row).collect();
    Ok(Table {
        name: if pods.is_some() { "pods: open loop" } else { NAME },
        unit: "latency in µs",
        columns: COLUMNS.map(str::to_owned).into(),
        ratios: rows.chunks(setups.len()).flat_map(table::ratios).collect(),
        rows,
    })
}

pub(super) fn percentile(latencies: &mut [f64], percent: usize) -> f64 {
    latencies.sort_by(f64::total_cmp);
    latencies.get(latencies.len() * percent / 100).copied().unwrap_or(f64::NAN)
}

/// Connections to all nodes of one server.
pub(super) struct OpenLoopClients {
    workload: Workload,
    poll: Poll,
    connections: Vec<Connection>,
}

impl OpenLoopClients {
    pub(super) fn new(streams: Vec<std::net::TcpStream>, workload: &Workload) -> Result<Self> {
        let poll = Poll::new()?;
        let mut connections = Vec::new();
        for (at, stream) in streams.into_iter().enumerate() {
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let mut stream = TcpStream::from_std(stream);
            poll.registry().register(&mut stream, Token(at), Interest::READABLE)?;
            connections.push(Connection { stream, missing: 0, due: Instant::now(), writes: false });
        }
        Ok(Self { workload: workload.clone(), poll, connections })
    }

    pub(super) fn run(&mut self, mix: Mix, rate: u64, duration: Duration, seed: u64) -> Result<Latencies> {
        let mut events = Events::with_capacity(256);
        let mut random = SmallRng::seed_from_u64(seed);
        let mut idle = (0..self.connections.len()).collect::<Vec<_>>();
        let start = Instant::now();
        let interval = Duration::from_secs(1) / rate as u32;
        let total = (duration.as_nanos() / interval.as_nanos()) as u32;
        let mut latencies = Latencies { requests: total, ..Latencies::default() };
        let warm = start + duration / WARM_UP;
        let mut next = 0;
        while next < total || idle.len() < self.connections.len() {
            let now = Instant::now();
            ensure!(
                now < start + duration + REPLY_LIMIT,
                "{} s after the last request was due, {next} of {total} are sent, and {} await their reply",
                REPLY_LIMIT.as_secs(),
                self.connections.len() - idle.len()
            );
            while next < total && now >= start + interval * next && !idle.is_empty() {
                // A random connection, so that all nodes get requests.
                let at = idle.swap_remove(random.random_range(0..idle.len()));
                let due = start + interval * next;
                let request = match mix {
                    Mix::MostlyReads if random.random_ratio(WRITE_RATIO.0, WRITE_RATIO.1) => Request::Set,
                    Mix::MostlyReads => Request::Get,
                    Mix::Only(request) => request,
                };
                self.send(at, due, request, &mut random)?;
                if due >= warm {
                    latencies.sending.push((now - due).as_nanos() as f64 / 1_000.0);
                }
                next += 1;
            }
            self.poll.poll(&mut events, Some(Duration::ZERO))?;
            for event in &events {
                let connection = &mut self.connections[event.token().0];
                // A spurious event may arrive after the reply is complete.
                if connection.missing > 0 && connection.receive()? {
                    idle.push(event.token().0);
                    let latencies = if connection.writes { &mut latencies.writes } else { &mut latencies.reads };
                    if connection.due >= warm {
                        latencies.push(connection.due.elapsed().as_nanos() as f64 / 1_000.0);
                    }
                }
            }
        }
        latencies.throughput = f64::from(total) / start.elapsed().as_secs_f64();
        Ok(latencies)
    }

    fn send(&mut self, at: usize, due: Instant, request: Request, random: &mut SmallRng) -> Result<()> {
        let connection = &mut self.connections[at];
        let mut bytes = Vec::new();
        let mut any = || self.workload.keys.at(random.random_range(0..self.workload.keys.count()));
        connection.missing = self.workload.write(ServerKind::Redis, request, &mut any, &mut bytes);
        connection.due = due;
        connection.writes = matches!(request, Request::Set | Request::TwoKeys { .. });
        // This doesn't block, because the send buffer of an idle connection is empty.
        Ok(connection.stream.write_all(&bytes)?)
    }
}

impl Connection {
    /// Reads what has arrived. Returns whether the reply is complete.
    fn receive(&mut self) -> Result<bool> {
        let mut buffer = [0; 8 << 10];
        while self.missing > 0 {
            match self.stream.read(&mut buffer) {
                Ok(0) => bail!("the server closed the connection"),
                Ok(count) => {
                    let fits = count <= self.missing && !buffer.starts_with(b"-");
                    ensure!(fits, "an unexpected reply: {}", String::from_utf8_lossy(&buffer[..count]));
                    self.missing -= count;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(throughputs: [f64; 3]) -> TableRow {
        let rounds = throughputs.map(|throughput| Round { percentiles: [1.0; 4], throughput }).into();
        Series { setup: Setup::plain(ServerKind::Mizuya, CLUSTER), rate: 20_000, rounds }.row()
    }

    #[test]
    fn a_setup_that_falls_behind_in_most_rounds_has_a_throughput_instead_of_latencies() {
        let overloaded = row([12_800.0, 19_990.0, 12_000.0]);
        assert_eq!(overloaded.label, "20,000/s: Mizuya, 3 nodes, one address (overloaded, answers 12,800/s)");
        assert!(overloaded.cells.iter().all(Option::is_none));

        let one_slow_round = row([12_800.0, 19_990.0, 19_900.0]);
        assert_eq!(one_slow_round.label, "20,000/s: Mizuya, 3 nodes, one address");
        assert!(one_slow_round.cells.iter().all(Option::is_some));
    }
}
