//! Checks that a node stays within its memory limits. Writes values from 16 B to 1 MiB to a real node, and changes
//! their sizes again and again, so that freed memory never has the size that is needed next; with overwrites, times to
//! live, deletes and evictions. Fails if the entries exceed `maxMemory`, or the process its own limit: that of the
//! container, or the one in which `maxMemory` would be the default.
//!
//!     cargo bench --bench memory -- --minutes 10

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    fs,
    net::SocketAddr,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_node::memory::limit::process_limit;
use mizuya_settings::{Settings, parse_bytes};
use mizuya_testkit::{Answer, Client, Cluster};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Commands in a pipeline, and about how many bytes of values it has at most.
const BATCH: usize = 64;
const BATCH_BYTES: usize = 1 << 20;
/// How many times more keys there are than fit, so that some are evicted.
const OVERCOMMIT: u64 = 2;

/// One phase of the workload: the range of value sizes, distributed log-uniformly, and the percentage of commands that
/// delete a key instead.
struct Phase {
    name: &'static str,
    sizes: (usize, usize),
    deletes: u32,
}

const PHASES: [Phase; 6] = [
    Phase { name: "16 B to 256 B", sizes: (16, 256), deletes: 5 },
    Phase { name: "256 B to 8 KiB", sizes: (256, 8 << 10), deletes: 5 },
    Phase { name: "8 KiB to 64 KiB", sizes: (8 << 10, 64 << 10), deletes: 5 },
    Phase { name: "16 B to 256 B, 50 % deletes", sizes: (16, 256), deletes: 50 },
    Phase { name: "64 KiB to 1 MiB", sizes: (64 << 10, 1 << 20), deletes: 5 },
    Phase { name: "16 B to 1 MiB, 33 % deletes", sizes: (16, 1 << 20), deletes: 33 },
];

#[derive(Clone, Parser)]
struct Arguments {
    /// Duration
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// `maxMemory` of the node
    #[arg(long, default_value = "512Mi")]
    max_memory: String,
    /// Bytes of values written per second, all connections together
    #[arg(long, default_value = "60Mi")]
    rate: String,
    /// Commands per second, all connections together
    #[arg(long, default_value_t = 20_000)]
    commands: u64,
    /// Number of connections
    #[arg(long, default_value_t = 4)]
    connections: u64,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn bytes(flag: &str, text: &str) -> u64 {
    parse_bytes(text).unwrap_or_else(|| panic!("--{flag} {text} is no size: write it like 64Mi or 1Gi"))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let max = bytes("max-memory", &arguments.max_memory);
    let cluster =
        Cluster::new(1).with(move |settings| Settings { max_memory: Some(max), partitions: 256, ..settings }).started();
    let address = cluster.client_address(1);
    let limit = process_limit(max);
    let usage = run(address, &arguments, max);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    println!("entries: {:.1} MiB at most, maxMemory {:.1} MiB", mib(usage.accounted), mib(max));
    println!(
        "process: {:.1} MiB at most ({:.2} times the entries), limit {:.1} MiB",
        mib(usage.resident),
        usage.resident as f64 / usage.accounted as f64,
        mib(limit)
    );
    if usage.accounted > max || usage.resident > limit {
        println!("FAILED: the node exceeded a memory limit");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Memory usage in bytes.
struct Usage {
    /// The size of all entries, as the node counts it.
    accounted: u64,
    resident: u64,
}

fn run(address: SocketAddr, arguments: &Arguments, max: u64) -> Usage {
    let lasting = Duration::from_secs(arguments.minutes * 60);
    // Each phase runs twice, so that every transition between sizes occurs.
    let every = lasting / (2 * PHASES.len() as u32);
    let stop = Arc::new(AtomicBool::new(false));
    let phase = Arc::new(AtomicU64::new(0));
    let written = Arc::default();
    let start_writer = |seed: u64| {
        let writer = Writer {
            client: Client::connect(address),
            random: SmallRng::seed_from_u64(seed),
            rate: bytes("rate", &arguments.rate) / arguments.connections,
            commands: arguments.commands / arguments.connections,
            max,
            written: Arc::clone(&written),
        };
        let stop = Arc::clone(&stop);
        let phase = Arc::clone(&phase);
        thread::spawn(move || writer.run(&stop, &phase))
    };
    let writers: Vec<_> = (0..arguments.connections).map(start_writer).collect();
    let mut client = Client::connect(address);
    let mut peak_usage = Usage { accounted: 0, resident: 0 };
    let began = Instant::now();
    let process = number(&mut client, "server", "process_id");
    let mut last = Usage { accounted: 0, resident: 0 };
    for at in 0..2 * PHASES.len() {
        phase.store((at % PHASES.len()) as u64, Ordering::Relaxed);
        let mut accounted = 0;
        let mut resident = 0;
        let mut budget = max;
        while began.elapsed() < every * (at as u32 + 1) {
            last.accounted = number(&mut client, "memory", "used_memory");
            last.resident = number(&mut client, "memory", "used_memory_rss");
            accounted = last.accounted.max(accounted);
            resident = last.resident.max(resident);
            budget = budget.min(number(&mut client, "memory", "mizuya_memory_budget"));
            thread::sleep(SAMPLE_INTERVAL);
        }
        // The kernel also knows the peaks between two samples.
        peak_usage.accounted = peak_usage.accounted.max(accounted);
        peak_usage.resident = peak_usage.resident.max(peak(process));
        println!(
            "{:4} s, {:38} budget at least {:6.1} MiB, entries at most {:6.1}, process {:6.1} (now {:.2} times the entries); {} evicted",
            began.elapsed().as_secs(),
            PHASES[at % PHASES.len()].name,
            budget as f64 / f64::from(1 << 20),
            accounted as f64 / f64::from(1 << 20),
            resident as f64 / f64::from(1 << 20),
            last.resident as f64 / last.accounted as f64,
            number(&mut client, "stats", "evicted_keys")
        );
    }
    let cpu =
        (seconds(&mut client, "used_cpu_user") + seconds(&mut client, "used_cpu_sys")) / began.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let errors: u64 = writers.into_iter().map(|writer| writer.join().unwrap()).sum();
    println!(
        "{} GiB of values written, {} commands, {errors} errors; the node used {:.1} % of a core",
        written.load(Ordering::Relaxed) >> 30,
        number(&mut client, "stats", "total_commands_processed"),
        cpu * 100.0
    );
    peak_usage
}

/// The peak memory of a process, in bytes.
fn peak(process: u64) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// A connection that writes.
struct Writer {
    client: Client,
    random: SmallRng,
    /// Bytes of values per second.
    rate: u64,
    /// Commands per second.
    commands: u64,
    max: u64,
    written: Arc<AtomicU64>,
}

impl Writer {
    /// Returns the number of errors.
    fn run(mut self, stop: &AtomicBool, phase: &AtomicU64) -> u64 {
        let (mut due, mut errors, mut value) = (Instant::now(), 0, vec![0; 1 << 20]);
        self.random.fill_bytes(&mut value);
        while !stop.load(Ordering::Relaxed) {
            let phase = &PHASES[phase.load(Ordering::Relaxed) as usize];
            let mut commands = 0;
            let mut bytes = 0;
            while commands < BATCH && bytes < BATCH_BYTES {
                bytes += self.command(phase, &value);
                commands += 1;
            }
            self.client.send();
            for _ in 0..commands {
                let answer = self.client.answer();
                errors += u64::from(matches!(answer, Answer::Line(line) if line.starts_with('-')));
            }
            self.written.fetch_add(bytes as u64, Ordering::Relaxed);
            let takes = (bytes as f64 / self.rate as f64).max(commands as f64 / self.commands as f64);
            // A writer that falls behind its rate does not catch up.
            due = due.max(Instant::now()) + Duration::from_secs_f64(takes);
            thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        errors
    }

    /// Adds a command to the pipeline. Returns the size of its value.
    fn command(&mut self, phase: &Phase, value: &[u8]) -> usize {
        let (least, most) = phase.sizes;
        let exponent = self.random.random_range((least as f64).ln()..=(most as f64).ln());
        let size = (exponent.exp() as usize).clamp(least, most);
        // The mean size of a value, plus the overhead of an entry.
        let average = (most - least) as f64 / (most as f64 / least as f64).ln() + 64.0;
        // All phases use the same keys, so values are overwritten with other sizes.
        let key = format!("key-{}", self.random.random_range(0..OVERCOMMIT * (self.max as f64 / average) as u64));
        match self.random.random_range(0..100) {
            chance if chance < phase.deletes => self.client.add(&[b"DEL", key.as_bytes()]),
            chance if chance < phase.deletes + 5 => self.client.add(&[b"GET", key.as_bytes()]),
            chance => {
                let at = self.random.random_range(0..=value.len() - size);
                let value = &value[at..at + size];
                let millis = self.random.random_range(50..20_000).to_string();
                if chance < phase.deletes + 20 {
                    self.client.add(&[b"SET", key.as_bytes(), value, b"PX", millis.as_bytes()]);
                } else {
                    self.client.add(&[b"SET", key.as_bytes(), value]);
                }
                return size;
            }
        }
        0
    }
}

/// One value of INFO.
fn info(client: &mut Client, section: &str, name: &str) -> String {
    let Answer::Value(text) = client.call(&[b"INFO", section.as_bytes()]) else { panic!("no INFO {section}") };
    let text = String::from_utf8_lossy(text).into_owned();
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name}:")));
    line.unwrap_or_else(|| panic!("INFO {section} has no {name}: {text}")).to_owned()
}

fn number(client: &mut Client, section: &str, name: &str) -> u64 {
    info(client, section, name).parse().unwrap()
}

fn seconds(client: &mut Client, name: &str) -> f64 {
    info(client, "cpu", name).parse().unwrap()
}
