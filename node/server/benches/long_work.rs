//! How long clients wait while a node works on all of its entries: a `SCAN` through everything, snapshots, `FLUSHDB`, a
//! comparison with another node; and while it frees the longest values. One connection writes a thousand times a
//! second, and latency counts from when a write was due, so a stall is not hidden.
//!
//!     cargo bench --bench long_work -- --entries 5000000

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_settings::Settings;
use mizuya_testkit::{Answer, Client, Cluster};

const PIPELINE: u64 = 256;
const EVERY: Duration = Duration::from_millis(1);
const LONG_VALUES: usize = 8;

#[derive(Parser)]
struct Arguments {
    #[arg(long, default_value_t = 5_000_000)]
    entries: u64,
    /// Seconds for the measurements that have no end of their own
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let Arguments { entries, seconds, .. } = Arguments::parse();
    let pause = || thread::sleep(Duration::from_secs(seconds));
    let max_memory = Some(entries * 400 + (64 << 20));
    let sized =
        |members| Cluster::new(members).with(move |settings| Settings { partitions: 256, max_memory, ..settings });
    let mut cluster = sized(1).started();
    let address = cluster.client_address(1);
    fill(address, entries);
    println!("{entries} entries of 100 bytes; writes while");
    measure("nothing else happens", address, entries, pause);
    measure("SCAN goes through all entries", address, entries, || scan(address));
    store_long_values(address);
    measure("UNLINK removes values of 64 MiB", address, entries, || {
        for number in 0..LONG_VALUES {
            assert_eq!(Client::connect(address).call(&[b"UNLINK", &long_key(number)]), Answer::Line(":1"));
            thread::sleep(Duration::from_millis(100));
        }
    });
    fill_with(address, entries / 4, &[b"DM.PUT", b"other"]);
    measure("FLUSHDB removes all entries but those of another map", address, entries, || {
        Client::connect(address).call(&[b"FLUSHDB"]);
        thread::sleep(Duration::from_secs(2));
    });
    cluster.kill(1);
    let with_snapshots = |settings| Settings { snapshot_interval: Duration::from_secs(1), ..settings };
    let mut cluster = cluster.with_volumes().with(with_snapshots).started();
    fill(address, entries);
    measure("one snapshot after the other is written", address, entries, pause);
    cluster.kill(1);
    compare_copies(sized(2).with_volumes().started(), entries, pause);
}

/// Restarts one of two nodes from its volume, so that its restored entries are compared with the other node's.
fn compare_copies(mut cluster: Cluster, entries: u64, pause: impl FnOnce()) {
    let address = cluster.client_address(1);
    fill(address, entries);
    cluster.stop(2);
    cluster.start(2);
    measure("a node returns from its volume and is compared", address, entries, pause);
}

fn key(number: u64) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

fn fill(address: SocketAddr, entries: u64) {
    fill_with(address, entries, &[b"SET"]);
}

fn fill_with(address: SocketAddr, entries: u64, command: &[&[u8]]) {
    let mut client = Client::connect(address);
    for first in (0..entries).step_by(PIPELINE as usize) {
        let part = first..(first + PIPELINE).min(entries);
        part.clone().for_each(|number| client.add(&[command, &[&key(number), &[b'v'; 100]]].concat()));
        client.send();
        part.for_each(|_| assert_eq!(client.answer(), Answer::Line("+OK")));
    }
}

fn long_key(number: usize) -> Vec<u8> {
    format!("long-{number}").into_bytes()
}

fn store_long_values(address: SocketAddr) {
    let (mut client, value) = (Client::connect(address), vec![b'v'; 64 << 20]);
    for number in 0..LONG_VALUES {
        assert_eq!(client.call(&[b"SET", &long_key(number), &value]), Answer::Line("+OK"));
    }
}

/// Nothing matches, so each step looks at as many entries as a node allows.
fn scan(address: SocketAddr) {
    let mut client = Client::connect(address);
    let mut cursor = b"0".to_vec();
    loop {
        client.add(&[b"SCAN", &cursor, b"MATCH", b"nothing", b"COUNT", b"10000"]);
        client.send();
        assert_eq!(client.answer(), Answer::Line("*2"));
        let Answer::Value(next) = client.answer() else { panic!("SCAN returns no cursor") };
        cursor = next.to_vec();
        assert_eq!(client.answer(), Answer::Line("*0"));
        if cursor == b"0" {
            return;
        }
    }
}

fn measure(what: &str, address: SocketAddr, entries: u64, work: impl FnOnce()) {
    let is_over = Arc::new(AtomicBool::new(false));
    let writer = thread::spawn({
        let is_over = is_over.clone();
        move || write_until(&is_over, address, entries)
    });
    let began = Instant::now();
    work();
    let took = began.elapsed();
    is_over.store(true, Ordering::Relaxed);
    let mut waits = writer.join().unwrap();
    waits.sort();
    let millis = |wait: Duration| wait.as_secs_f64() * 1e3;
    println!(
        "  {what}: P99 {:.2} ms, P99.9 {:.2} ms, longest {:.1} ms; {} writes in {:.1} s",
        millis(waits[waits.len() * 99 / 100]),
        millis(waits[waits.len() * 999 / 1000]),
        millis(waits[waits.len() - 1]),
        waits.len(),
        took.as_secs_f64()
    );
}

fn write_until(is_over: &AtomicBool, address: SocketAddr, entries: u64) -> Vec<Duration> {
    let mut client = Client::connect(address);
    let mut waits = Vec::new();
    let mut due = Instant::now();
    while !is_over.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let answer = client.call(&[b"SET", &key(rand::random_range(0..entries)), &[b'w'; 100]]);
        assert_eq!(answer, Answer::Line("+OK"));
        waits.push(due.elapsed());
        due += EVERY;
    }
    waits
}
