//! Compares the miss-ratio curve that four nodes estimate with real clusters of three and five nodes.
//!
//!     cargo bench --bench sizing
//!     cargo bench --bench sizing -- --trace FILE --memory 2Mi
//!
//! A trace is a file of keys of four bytes each. The first third of the reads only warms the cache.

#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used)]

use std::{
    collections::BTreeMap,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_settings::{Settings, Sizing, parse_bytes};
use mizuya_testkit::{
    Cluster,
    workload::{Keys, zipf},
};
use mizuya_wire::admin::SizingWindow;

const NODES: u8 = 4;
const VALUES: Keys = Keys::new("key:", 500);
/// Reads per step. Each step waits for the rate limit and polls the sizing windows.
const STEP: usize = 2000;

#[derive(Parser)]
struct Arguments {
    /// Replay this file instead of the generated workloads
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Memory for entries on each node
    #[arg(long, default_value = "8Mi", value_parser = |text: &str| parse_bytes(text).ok_or("write it like 8Mi"))]
    memory: u64,
    /// Reads of each workload, at most
    #[arg(long, default_value_t = 900_000)]
    reads: usize,
    /// Reads a second. Hit ratios with TTLs depend on it
    #[arg(long, default_value_t = 30_000)]
    rate: u32,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let workloads: Vec<(&str, Keys, Vec<u64>)> = if let Some(path) = &arguments.trace {
        let file = std::fs::read(path).unwrap_or_else(|error| panic!("can't read {}: {error}", path.display()));
        let keys = file.as_chunks().0.iter().map(|key| u32::from_be_bytes(*key).into());
        vec![("trace", VALUES, keys.take(arguments.reads).collect())]
    } else {
        let keys: Vec<u64> = zipf(100_000, 1).take(arguments.reads).collect();
        vec![("Zipf 0.8", VALUES, keys.clone()), ("TTL of 4 s", Keys { options: &["EX", "4"], ..VALUES }, keys)]
    };
    println!("{:<12} {:>6} {:>10} {:>8} {:>7}", "misses in %", "nodes", "estimated", "real", "error");
    for (name, values, keys) in workloads {
        let (_, curve) = run(&arguments, NODES, values, &keys);
        for nodes in [NODES - 1, NODES + 1] {
            let real = 100.0 * run(&arguments, nodes, values, &keys).0;
            let estimated = 100.0 * curve.miss_ratio(nodes.into()).unwrap();
            println!("{name:<12} {nodes:>6} {estimated:>10.1} {real:>8.1} {:>7.1}", (estimated - real).abs());
        }
    }
}

/// Returns the share of misses after the warm-up, and the curve that the nodes have estimated meanwhile.
fn run(arguments: &Arguments, members: u8, values: Keys, keys: &[u64]) -> (f64, SizingWindow) {
    let max_memory = Some(arguments.memory);
    let sizing = Sizing { window: Duration::from_secs(1), ..Sizing::default() };
    let change = move |settings| Settings { max_memory, partitions: 256, sizing, ..settings };
    let cluster = Cluster::new(members).with(change).started();
    let mut client = cluster.client(1);
    let started = Instant::now();
    let mut warm_since = None;
    let mut misses = Vec::new();
    // Deduplicated by content, because each window is reported many times.
    let mut windows = BTreeMap::new();
    for (step, part) in keys.chunks(STEP).enumerate() {
        thread::sleep(
            (started + Duration::from_secs((step * STEP) as u64) / arguments.rate)
                .saturating_duration_since(Instant::now()),
        );
        let missed = values.cache_aside(&mut client, part.iter().copied());
        if step * STEP < keys.len() / 3 {
            continue;
        }
        misses.push(missed);
        let warm_for = warm_since.get_or_insert_with(Instant::now).elapsed().as_millis() as u64;
        let reported = cluster.status(1).sizing_windows;
        for window in reported.into_iter().filter(|window| window.age_ms + window.duration_ms <= warm_for) {
            windows.insert((window.reads, window.sampled_reads, window.curve[0].misses), window);
        }
    }
    let curve = SizingWindow::merged(&windows.into_values().collect::<Vec<_>>()).expect("no window: add --reads");
    (misses.iter().sum::<f64>() / misses.len() as f64, curve)
}
