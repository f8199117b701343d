//! Whether the near cache spreads the load of a few popular keys over all nodes. Sends the same number of reads through
//! each of three members, with keys by Zipf's law, and measures the CPU time of each member and the commands that reach
//! its partitions. A cluster with a near cache is compared with one without.
//!
//!     cargo bench --bench near_cache -- --rounds 7

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    net::SocketAddr,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_settings::{MAX_NEAR_CACHE_TTL, Settings};
use mizuya_store::{entries::mix, partition::partition_of};
use mizuya_testkit::{Answer, Client, Network, Process, block_on};
use mizuya_wire::admin::TopologyRequest;

const MEMBERS: u8 = 3;
const PARTITIONS: u16 = 256;

#[derive(Clone, Parser)]
struct Arguments {
    /// Measurements of each cluster
    #[arg(long, default_value_t = 7)]
    rounds: u64,
    /// Seconds of each measurement
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of keys
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// Exponent of Zipf's law
    #[arg(long, default_value_t = 1.2)]
    exponent: f64,
    /// Reads per second through each member
    #[arg(long, default_value_t = 4000)]
    rate: u32,
    /// Reads that a connection sends at once, before it waits for the answers
    #[arg(long, default_value_t = 1)]
    pipeline: u32,
    /// Connections to each member
    #[arg(long, default_value_t = 8)]
    connections: u32,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

struct Cluster {
    members: Vec<Process>,
    network: Network,
}

impl Cluster {
    fn start(ttl: Duration, arguments: &Arguments) -> Self {
        let network = Network::default();
        let settings = |member| Settings {
            partitions: PARTITIONS,
            max_memory: Some(1 << 30),
            near_cache_ttl: ttl,
            ..network.settings(member, MEMBERS)
        };
        let members = (1..=MEMBERS).map(|member| Process::start(&settings(member))).collect();
        network.until_settled(1..=MEMBERS);
        fill(network.client_address(1), arguments);
        Self { members, network }
    }

    /// Prints the share of all reads that each member gets without a near cache.
    fn print_shares(&self, zipf: &Zipf) {
        let mut admin = self.network.admin(1);
        let topology = block_on(admin.table(TopologyRequest::default())).unwrap().into_inner();
        let mut primaries = vec![0; usize::from(PARTITIONS)];
        for owners in &topology.partitions {
            primaries[owners.partition as usize] = owners.in_sync[0] as usize;
        }
        let mut shares = vec![0.0; topology.members.len()];
        for key in 0..zipf.0.len() as u64 {
            shares[primaries[partition_of(&name(key), PARTITIONS).index()]] += zipf.share(key);
        }
        println!(
            "share of reads for the primaries of each member: {shares:.3?}; for the hottest key: {:.3}",
            zipf.share(0)
        );
    }

    fn measure(&self, arguments: &Arguments, zipf: &Arc<Zipf>, seed: u64) -> Measurement {
        let commands = self.commands();
        let before: Vec<Duration> = self.members.iter().map(Process::cpu).collect();
        let began = Instant::now();
        let reader = |number: u32| {
            let member = (number / arguments.connections) as u8 + 1;
            let address = self.network.client_address(member);
            let arguments = arguments.clone();
            let zipf = zipf.clone();
            thread::spawn(move || read(address, &arguments, &zipf, seed * 1_000 + u64::from(number)))
        };
        let readers: Vec<JoinHandle<u64>> = (0..arguments.connections * u32::from(MEMBERS)).map(reader).collect();
        let reads = readers.into_iter().map(|reader| reader.join().unwrap()).sum();
        let since = |(member, before): (&Process, Duration)| member.cpu().saturating_sub(before);
        let cpu = self.members.iter().zip(before).map(since).collect();
        let took = began.elapsed();
        let commands = self.commands().into_iter().zip(commands).map(|(after, before)| after - before).collect();
        Measurement { cpu, commands, reads, took }
    }

    /// Commands that each member has executed on its partitions.
    fn commands(&self) -> Vec<u64> {
        let mut commands = Vec::new();
        for member in 1..=MEMBERS {
            let status = self.network.status(member);
            commands.push(status.totals.map_or(0, |totals| totals.commands));
        }
        commands
    }
}

struct Measurement {
    /// CPU time of each member.
    cpu: Vec<Duration>,
    /// Commands that each member executed on its partitions.
    commands: Vec<u64>,
    reads: u64,
    took: Duration,
}

impl Measurement {
    /// CPU time of the busiest member, as a multiple of the mean.
    fn cpu_of_busiest(&self) -> f64 {
        max_to_mean(self.cpu.iter().map(Duration::as_secs_f64))
    }

    /// Commands of the busiest member, as a multiple of the mean.
    fn commands_of_busiest(&self) -> f64 {
        max_to_mean(self.commands.iter().map(|count| *count as f64))
    }

    /// The share of reads that reached a partition, and not the near cache.
    fn share_executed(&self) -> f64 {
        self.commands.iter().sum::<u64>() as f64 / self.reads as f64
    }

    /// Microseconds.
    fn cpu_per_read(&self) -> f64 {
        self.cpu.iter().sum::<Duration>().as_secs_f64() * 1e6 / self.reads as f64
    }
}

impl std::fmt::Display for Measurement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let of = |cpu: &Duration| cpu.as_secs_f64() * 1e6 / self.reads as f64;
        write!(
            f,
            "busiest member: {:.2} times the mean CPU, {:.2} times the mean commands; {:.2} of reads reach a primary; {:.1} us CPU per read ({:.1?} by member); {:.0} reads/s",
            self.cpu_of_busiest(),
            self.commands_of_busiest(),
            self.share_executed(),
            self.cpu_per_read(),
            self.cpu.iter().map(of).collect::<Vec<_>>(),
            self.reads as f64 / self.took.as_secs_f64()
        )
    }
}

fn max_to_mean(values: impl Iterator<Item = f64> + Clone) -> f64 {
    values.clone().fold(0.0, f64::max) / values.sum::<f64>() * f64::from(MEMBERS)
}

/// Popularity of keys by Zipf's law, as cumulative sums.
struct Zipf(Vec<f64>);

impl Zipf {
    fn new(keys: u64, exponent: f64) -> Self {
        let mut sum = 0.0;
        let add = |rank: u64| {
            sum += (rank as f64).powf(-exponent);
            sum
        };
        Self((1..=keys).map(add).collect())
    }

    fn draw(&self, random: u64) -> u64 {
        let wanted = random as f64 / u64::MAX as f64 * self.0.last().unwrap();
        self.0.partition_point(|sum| *sum < wanted) as u64
    }

    fn share(&self, key: u64) -> f64 {
        let before = if key == 0 { 0.0 } else { self.0[key as usize - 1] };
        (self.0[key as usize] - before) / self.0.last().unwrap()
    }
}

fn main() {
    let arguments = Arguments::parse();
    let zipf = Arc::new(Zipf::new(arguments.keys, arguments.exponent));
    let mut clusters = Vec::new();
    for (what, ttl) in [("no near cache", Duration::ZERO), ("near cache", MAX_NEAR_CACHE_TTL)] {
        let cluster = Cluster::start(ttl, &arguments);
        print!("{what:16}");
        cluster.print_shares(&zipf);
        clusters.push((what, cluster, Vec::new()));
    }
    for round in 0..=arguments.rounds {
        for (what, cluster, measurements) in &mut clusters {
            let measurement = cluster.measure(&arguments, &zipf, round);
            // The first round only warms up.
            if round > 0 {
                println!("round {round} {what:16}{measurement}");
                measurements.push(measurement);
            }
        }
    }
    for (what, _, measurements) in &clusters {
        println!(
            "{what:16}medians of {}: busiest member: {:.2} times the mean CPU, {:.2} times the mean commands; {:.2} of reads \
             reach a primary; {:.1} us CPU per read",
            measurements.len(),
            median(measurements, Measurement::cpu_of_busiest),
            median(measurements, Measurement::commands_of_busiest),
            median(measurements, Measurement::share_executed),
            median(measurements, Measurement::cpu_per_read)
        );
    }
}

fn median(measurements: &[Measurement], of: impl Fn(&Measurement) -> f64) -> f64 {
    let mut all: Vec<f64> = measurements.iter().map(of).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

fn name(key: u64) -> Vec<u8> {
    format!("key-{key}").into_bytes()
}

/// Reads at the connection's share of the rate, and catches up if it is late. Returns the number of reads.
fn read(address: SocketAddr, arguments: &Arguments, zipf: &Zipf, seed: u64) -> u64 {
    let mut client = Client::connect(address);
    let every = Duration::from_secs(1) * arguments.connections / arguments.rate;
    let began = Instant::now();
    let mut reads = 0_u64;
    while began.elapsed() < Duration::from_secs(arguments.seconds) {
        thread::sleep((every * reads as u32).saturating_sub(began.elapsed()));
        for at in reads..reads + u64::from(arguments.pipeline) {
            client.add(&[b"GET", &name(zipf.draw(mix(seed << 32 | at)))]);
        }
        client.send();
        for _ in 0..arguments.pipeline {
            assert!(matches!(client.answer(), Answer::Value(_)));
        }
        reads += u64::from(arguments.pipeline);
    }
    reads
}

fn fill(address: SocketAddr, arguments: &Arguments) {
    const PIPELINE: u64 = 256;
    let mut client = Client::connect(address);
    let value = vec![b'v'; arguments.value];
    let mut key = 0;
    while key < arguments.keys {
        let end = (key + PIPELINE).min(arguments.keys);
        for key in key..end {
            client.add(&[b"SET", &name(key), &value]);
        }
        client.send();
        for _ in key..end {
            assert_eq!(client.answer(), Answer::Line("+OK"));
        }
        key = end;
    }
}
