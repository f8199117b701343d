//! How much slower reads are while partitions move. Fills three members, lets a fourth one join, and compares the
//! latency of reads with that just before. Reads are sent at a fixed rate, and latency counts from when a read was due,
//! so a stall is not hidden. After each run the fourth member is killed and removed.
//!
//!     cargo bench --bench moves -- --size 1Gi --runs 7

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_testkit::{Answer, Client, Network, Process, block_on, is_settled, wait_within};
use mizuya_wire::{
    admin::{ForgetRequest, MemberState, StatusReply},
    settings::{Settings, parse_bytes},
};

const MEMBERS: u8 = 3;
const JOINER: u8 = MEMBERS + 1;
const PARTITIONS: u16 = 256;
const FACTOR: u64 = 2;
/// The numbers of connections that read, and that write the values beforehand.
const READERS: u64 = 16;
const FILLERS: u64 = 6;
/// Writes that are sent before the answers are read.
const PIPELINE: u64 = 256;
/// How long each step may take.
const TIMEOUT: Duration = Duration::from_mins(10);
/// The polling interval. It is no shorter because each status request adds load to a member.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Parser)]
struct Arguments {
    /// Size of all values together, such as 1Gi. Each is stored twice, and a quarter of that moves
    #[arg(long, default_value = "1Gi")]
    size: String,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 1024)]
    value: u64,
    /// Reads per second
    #[arg(long, default_value_t = 2000)]
    rate: u64,
    /// How many times a fourth member joins
    #[arg(long, default_value_t = 7)]
    runs: usize,
    /// Seconds that are measured before each join
    #[arg(long, default_value_t = 10)]
    quiet: u64,
    /// Also print the slowest read in each tenth of a second while partitions move
    #[arg(long)]
    timeline: bool,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let size = parse_bytes(&arguments.size)
        .unwrap_or_else(|| panic!("--size {} is no size: write it like 64Mi or 1Gi", arguments.size));
    let keys = (size / arguments.value).max(1);
    let network = Network::default();
    let settings = |member| Settings {
        partitions: PARTITIONS,
        // Enough for all copies on two members, including the overhead of each entry.
        max_memory: Some(keys * (arguments.value + 512) * FACTOR + (64 << 20)),
        ..network.settings(member, MEMBERS)
    };
    let _members: Vec<Process> = (1..=MEMBERS).map(|member| Process::start(&settings(member))).collect();
    until(&network, "the cluster is ready", |status| is_settled(status, MEMBERS.into()));
    fill(&network, keys, arguments.value);
    until(&network, "the cluster is healthy", |status| is_settled(status, MEMBERS.into()));
    println!("{keys} keys of {} bytes on {MEMBERS} members, {} reads per second", arguments.value, arguments.rate);
    let mut runs = Vec::new();
    for number in 1..=arguments.runs {
        let before = moved(&network);
        let run = one_run(&network, &arguments, keys, || Process::start(&settings(JOINER)));
        let bytes = moved(&network).saturating_sub(before);
        println!("run {number}: {run}, {} MiB moved", bytes >> 20);
        runs.push(run);
        until(&network, "the three members are healthy again", |status| is_settled(status, MEMBERS.into()));
    }
    let micros = |time: Duration| time.as_secs_f64() * 1e6;
    let quiet = median(&runs, |run| micros(run.quiet));
    let moving = median(&runs, |run| micros(run.moving));
    println!(
        "P99 latency of reads, medians of {} runs: before {quiet:.0} us, during moves {moving:.0} us, ratio {:.2}; median of \
         the ratios of each run {:.2}",
        runs.len(),
        moving / quiet,
        median(&runs, |run| micros(run.moving) / micros(run.quiet))
    );
}

struct Run {
    quiet: Duration,
    moving: Duration,
    reads: (usize, usize),
    failed: usize,
    took: Duration,
}

impl std::fmt::Display for Run {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "P99 before {} us ({} reads), during moves {} us ({} reads in {:.1} s), {} misses and errors",
            self.quiet.as_micros(),
            self.reads.0,
            self.moving.as_micros(),
            self.reads.1,
            self.took.as_secs_f64(),
            self.failed
        )
    }
}

fn one_run(network: &Network, arguments: &Arguments, keys: u64, join: impl FnOnce() -> Process) -> Run {
    let readers = Readers::start(network, arguments.rate, keys);
    thread::sleep(Duration::from_secs(1));
    let quiet = Instant::now();
    let end = quiet + Duration::from_secs(arguments.quiet);
    until(network, "the time before the join", |_| Instant::now() >= end);
    let quiet = quiet..Instant::now();
    let mut joiner = join();
    until(network, "partitions begin to move", |status| status.partitions_moving > 0 && listed(status, JOINER));
    let began = Instant::now();
    until(network, "all partitions have moved", |status| {
        is_settled(status, JOINER.into()) && has_its_share(network, status)
    });
    let moving = began..Instant::now();
    let samples = readers.stop();
    joiner.kill();
    let name = network.name(JOINER);
    let is_down =
        |status: &StatusReply| status.members.iter().any(|m| m.name == name && m.state() == MemberState::Down);
    until(network, "the fourth member is down", is_down);
    block_on(network.admin(1).forget(ForgetRequest { member: name })).unwrap();
    if arguments.timeline {
        print_timeline(&samples, &moving);
    }
    let of = |part: &std::ops::Range<Instant>| {
        let mut took: Vec<Duration> = samples.iter().filter(|s| part.contains(&s.due)).map(|s| s.took).collect();
        took.sort();
        (took[took.len() * 99 / 100], took.len())
    };
    let failed = samples.iter().filter(|sample| !sample.found).count();
    let ((quiet, quiet_reads), took) = (of(&quiet), moving.end - moving.start);
    let (moving, moving_reads) = of(&moving);
    Run { quiet, moving, reads: (quiet_reads, moving_reads), failed, took }
}

fn print_timeline(samples: &[Sample], part: &std::ops::Range<Instant>) {
    let mut slowest: BTreeMap<u128, Duration> = BTreeMap::new();
    for sample in samples.iter().filter(|sample| part.contains(&sample.due)) {
        let slot = slowest.entry((sample.due - part.start).as_millis() / 100).or_default();
        *slot = sample.took.max(*slot);
    }
    let text: Vec<String> = slowest.values().map(|took| took.as_millis().to_string()).collect();
    println!("slowest read in each tenth of a second, in ms: {}", text.join(" "));
}

struct Sample {
    due: Instant,
    took: Duration,
    found: bool,
}

/// Threads that together read at a fixed rate.
struct Readers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Sample>>>,
}

impl Readers {
    fn start(network: &Network, rate: u64, keys: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let began = Instant::now();
        let every = Duration::from_secs(1) * READERS as u32 / rate as u32;
        let thread = |number: u64| {
            let stop = stop.clone();
            let address = network.client_address((number % u64::from(MEMBERS)) as u8 + 1);
            let first = began + every * number as u32 / READERS as u32;
            thread::spawn(move || read_until(&stop, address, first, every, keys))
        };
        let threads = (0..READERS).map(thread).collect();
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
        let found = matches!(client.call(&[b"GET", &key(rand::random_range(0..keys))]), Answer::Value(_));
        samples.push(Sample { due, took: due.elapsed(), found });
        due += every;
    }
    samples
}

fn key(number: u64) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

fn fill(network: &Network, keys: u64, value: u64) {
    let filler = |number: u64| {
        let address = network.client_address((number % u64::from(MEMBERS)) as u8 + 1);
        thread::spawn(move || {
            let mut client = Client::connect(address);
            let value = vec![b'v'; value as usize];
            let mine: Vec<u64> = (number..keys).step_by(FILLERS as usize).collect();
            for part in mine.chunks(PIPELINE as usize) {
                for at in part {
                    client.add(&[b"SET", &key(*at), &value]);
                }
                client.send();
                for _ in part {
                    assert_eq!(client.answer(), Answer::Line("+OK"));
                }
            }
        })
    };
    let fillers: Vec<JoinHandle<()>> = (0..FILLERS).map(filler).collect();
    for filler in fillers {
        filler.join().unwrap();
    }
}

fn until(network: &Network, what: &str, wanted: impl Fn(&StatusReply) -> bool) {
    let observe = || {
        thread::sleep(STATUS_INTERVAL);
        network.try_status(1).ok()
    };
    wait_within(TIMEOUT, what, observe, |status| status.as_ref().is_some_and(&wanted));
}

/// Bytes that all members have sent to build copies.
fn moved(network: &Network) -> u64 {
    let status = network.status(1);
    status.members.iter().filter_map(|member| member.totals).map(|totals| totals.moved_bytes).sum()
}

fn listed(status: &StatusReply, members: u8) -> bool {
    status.members.len() == usize::from(members)
}

fn has_its_share(network: &Network, status: &StatusReply) -> bool {
    let share = u32::from(PARTITIONS) * FACTOR as u32 / u32::from(JOINER);
    let name = network.name(JOINER);
    status.members.iter().any(|member| member.name == name && member.primaries + member.replicas >= share)
}

fn median(runs: &[Run], of: impl Fn(&Run) -> f64) -> f64 {
    let mut all: Vec<f64> = runs.iter().map(of).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}
