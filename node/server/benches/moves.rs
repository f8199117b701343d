//! How fast data moves in a join, a scale-down and a restart, beside the full sync of a Valkey replica. Both sides use
//! TLS, and both rates count the bytes of keys and values.
//!
//! Reads are sent at a fixed rate, and latency counts from when a read was due, so a stall is not hidden.
//!
//!     make bench-transfer FLAGS="--size 1Gi --value 100"

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_settings::{Settings, parse_bytes};
use mizuya_testkit::{Answer, Client, Cluster, Network, Redis, block_on, is_settled, wait_within, workload::Keys};
use mizuya_wire::admin::{DrainRequest, Intent, StatusReply};

const PREFIX: &str = "key-";
/// The length of a typical key.
const KEY_BYTES: u64 = 10;
const WRITERS: u64 = 16;
const TLS_PORT: u16 = 6380;
/// How long each step may take.
const TIMEOUT: Duration = Duration::from_mins(10);
/// The polling interval. It is no shorter because each status request adds load to a member.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Parser)]
struct Arguments {
    /// Size of all values together, such as 1Gi. Each of three members holds two thirds
    #[arg(long, default_value = "1Gi")]
    size: String,
    /// Sizes of a value in bytes
    #[arg(long, default_values_t = [100, 10_000])]
    value: Vec<u64>,
    /// Reads per second. A rate that the members can't reach saturates them
    #[arg(long, default_value_t = 500)]
    rate: u64,
    /// Connections that read, each with one read at a time. If a read takes longer than connections ÷ rate, they fall
    /// behind, and the p99 grows for as long as the step lasts
    #[arg(long, default_value_t = 128)]
    connections: u32,
    /// CPU limit of each member. Needs root
    #[arg(long)]
    millicores: Option<u64>,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let size = parse_bytes(&arguments.size)
        .unwrap_or_else(|| panic!("--size {} is no size: write it like 64Mi or 1Gi", arguments.size));
    println!("| value | step | seconds | MiB/s | × Valkey | read p99 | failed reads |\n|--:|---|--:|--:|--:|--:|--:|");
    for value in arguments.value.iter().copied() {
        compare((size / value).max(1), value, &arguments);
    }
}

fn compare(keys: u64, value: u64, &Arguments { rate, connections, millicores, .. }: &Arguments) {
    let entries = Keys::new(PREFIX, value as usize);
    let mebibytes = (keys * (value + KEY_BYTES)) as f64 / f64::from(1 << 20);
    let seconds = full_sync(entries, keys / 2).as_secs_f64();
    let valkey = mebibytes / 2.0 / seconds;
    println!("| {value} B | Valkey's full sync | {seconds:.1} | {valkey:.0} | | | |");

    let max_memory = Some(2 * keys * (value + 100) + (64 << 20));
    let mut cluster = Cluster::new(3)
        .with_cpu_limit(millicores)
        .with(move |it| Settings { partitions: 256, max_memory, ..it })
        .started();
    thread::scope(|scope| {
        for writer in 0..WRITERS {
            let mut client = cluster.client(1);
            scope.spawn(move || entries.write(&mut client, (writer..keys).step_by(WRITERS as usize)));
        }
    });
    let mut measure = |name: &str, share: f64, step: &dyn Fn(&mut Cluster)| {
        let readers = Readers::start(&cluster, connections, rate, keys);
        let began = Instant::now();
        step(&mut cluster);
        let seconds = began.elapsed().as_secs_f64();
        let mut samples = readers.stop();
        samples.sort_by_key(|sample| sample.took);
        let p99 = samples[samples.len() * 99 / 100].took;
        let failed = samples.iter().filter(|sample| !sample.found).count();
        let speed = mebibytes * share / seconds;
        println!("| {value} B | {name} | {seconds:.1} | {speed:.0} | {:.2} | {p99:.1?} | {failed} |", speed / valkey);
        for member in cluster.running() {
            assert!(
                !cluster.process(member).log().contains("declared this node down"),
                "node {member} was declared down"
            );
        }
    };
    measure("at rest", 0.0, &|_| thread::sleep(Duration::from_secs(5)));
    measure("join", 0.5, &|cluster| {
        cluster.start(4);
        until(cluster, |status| {
            is_settled(status, 4) && status.members.iter().all(|it| it.primaries + it.replicas >= 128)
        });
    });
    measure("scale-down", 0.5, &|cluster| {
        block_on(cluster.admin(1).drain(DrainRequest { member: cluster.name(4), intent: Intent::Depart.into() }))
            .unwrap();
        until(cluster, |status| status.members.iter().any(|member| member.drained));
        cluster.stop(4);
    });
    measure("restart", 2.0 / 3.0, &|cluster| {
        cluster.stop(3);
        cluster.start(3);
        until(cluster, |status| is_settled(status, 3));
    });
}

/// Times the sync of a replica of the server in `REDIS_SERVER`, without a disk on either side.
fn full_sync(entries: Keys, keys: u64) -> Duration {
    let (primary, replica) = (Redis::start(), Redis::start());
    // Real values compress far less than these.
    primary.client().expect(&[("CONFIG SET repl-diskless-sync-delay 0 rdbcompression no", "+OK")]);
    entries.write(&mut primary.client(), 0..keys);
    let mut client = replica.client();
    client.expect(&[("CONFIG SET repl-diskless-load on-empty-db", "+OK")]);
    let secrets = Network::default();
    let folder = secrets.folder().display();
    let files =
        format!("tls-cert-file {folder}/tls.crt tls-key-file {folder}/tls.key tls-ca-cert-file {folder}/ca.crt");
    for server in [&primary, &replica] {
        server.client().expect(&[(&format!("CONFIG SET {files} tls-replication yes tls-port {TLS_PORT}"), "+OK")]);
    }
    let began = Instant::now();
    client.expect(&[(&format!("REPLICAOF {} {TLS_PORT}", primary.address().ip()), "+OK")]);
    wait_within(
        TIMEOUT,
        "the replica is in sync",
        || client.ask("INFO replication"),
        |info| info.contains("link_status:up"),
    );
    began.elapsed()
}

fn until(network: &Network, wanted: impl Fn(&StatusReply) -> bool) {
    let observe = || {
        thread::sleep(STATUS_INTERVAL);
        network.status(1)
    };
    wait_within(TIMEOUT, "all partitions have moved", observe, wanted);
}

struct Sample {
    took: Duration,
    found: bool,
}

/// Threads that together read at a fixed rate, through the two members that stay.
struct Readers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Sample>>>,
}

impl Readers {
    fn start(network: &Network, connections: u32, rate: u64, keys: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let began = Instant::now();
        let every = Duration::from_secs(1) * connections / rate as u32;
        let thread = |number: u32| {
            let stop = stop.clone();
            let address = network.client_address((number % 2) as u8 + 1);
            let first = began + every * number / connections;
            thread::spawn(move || read_until(&stop, address, first, every, keys))
        };
        let threads = (0..connections).map(thread).collect();
        Self { stop, threads }
    }

    fn stop(self) -> Vec<Sample> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    }
}

fn read_until(stop: &AtomicBool, address: SocketAddr, first: Instant, every: Duration, keys: u64) -> Vec<Sample> {
    let mut client = Client::connect(address);
    let mut samples = Vec::new();
    let mut due = first;
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let found = matches!(
            client.call(&[b"GET", format!("{PREFIX}{}", rand::random_range(0..keys)).as_bytes()]),
            Answer::Value(_)
        );
        samples.push(Sample { took: due.elapsed(), found });
        due += every;
    }
    samples
}
