//! The price of each level of `isolation`: requests a second of three nodes, relative to `auto`. And the cost of
//! a script that clears a group of keys.
//!
//!     make bench-isolation

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    thread,
    time::{Duration, Instant},
};

use mizuya_settings::{Isolation, Settings};
use mizuya_testkit::{Cluster, Words, workload};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const LEVELS: [Isolation; 3] = [Isolation::Auto, Isolation::Transactions, Isolation::Strict];
const CLIENTS: u8 = 12;
/// The keys of one request.
const KEYS: usize = 10;
const ALL_KEYS: u32 = 100_000;
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_millis(500);
const GROUP_KEYS: usize = 10_000;
const CLEAR_GROUP: &str = "local cursor = 0 repeat local page = redis.call('SCAN', cursor, 'MATCH', 'key-*') \
    for _, key in ipairs(page[2]) do redis.call('DEL', key) end cursor = tonumber(page[1]) until cursor == 0";

/// Builds the commands of one request from random keys.
type Workload = fn(&[String]) -> Vec<Words>;

const WORKLOADS: [(&str, Workload); 6] = [
    ("one `SET` at a time", |keys| sets(&keys[..1])),
    ("a pipeline of 10 `SET`", sets),
    ("`MGET` of 10 keys", |keys| vec![[&words(&["MGET"]), keys].concat()]),
    ("`MSET` of 10 keys", |keys| {
        vec![words(&["MSET"]).into_iter().chain(keys.iter().flat_map(|key| words(&[key, "value"]))).collect()]
    }),
    ("a plain `MULTI` of 10 `SET`", |keys| multi(sets(keys))),
    ("the same, with one key that all clients write", |keys| multi(sets(&[&words(&["hot"]), &keys[1..]].concat()))),
];

fn words(words: &[&str]) -> Words {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn sets(keys: &[String]) -> Vec<Words> {
    keys.iter().map(|key| words(&["SET", key, "value"])).collect()
}

fn multi(commands: Vec<Words>) -> Vec<Words> {
    [vec![words(&["MULTI"])], commands, vec![words(&["EXEC"])]].concat()
}

/// Returns the successful requests a second.
fn measure(cluster: &Cluster, workload: Workload) -> f64 {
    let start = Instant::now();
    let run = |number: u8| {
        let mut client = cluster.client(1 + number % 3);
        let mut rng = StdRng::seed_from_u64(number.into());
        let mut requests = 0_u32;
        while start.elapsed() < ROUND {
            let keys: Vec<_> = (0..KEYS).map(|_| format!("key:{}", rng.random_range(0..ALL_KEYS))).collect();
            requests += u32::from(client.pipeline(&workload(&keys)).iter().all(|reply| !reply.text.starts_with('-')));
        }
        requests
    };
    let requests: u32 = thread::scope(|threads| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| threads.spawn(move || run(number))).collect();
        clients.into_iter().map(|client| client.join().unwrap()).sum()
    });
    f64::from(requests) / start.elapsed().as_secs_f64()
}

/// Returns the milliseconds of CPU time that all nodes spend on a script that scans for a group and deletes each key.
fn clear_group(cluster: &Cluster) -> f64 {
    let mut client = cluster.client(1);
    client.expect(&[("FLUSHALL", "+OK")]);
    workload::fill(cluster.client(1), 0..GROUP_KEYS);
    let cpu = || cluster.running().map(|member| cluster.process(member).cpu()).sum::<Duration>();
    let before = cpu();
    client.pipeline(&[words(&["EVAL", CLEAR_GROUP, "0"])]);
    let used = cpu().saturating_sub(before);
    client.expect(&[("DBSIZE", ":0")]);
    used.as_secs_f64() * 1000.0
}

/// Formats the median and the range.
fn summary(mut values: Vec<f64>, digits: usize) -> String {
    values.sort_by(f64::total_cmp);
    format!("{:.digits$} ({:.digits$} to {:.digits$})", values[values.len() / 2], values[0], values[values.len() - 1])
}

fn main() {
    let clusters =
        LEVELS.map(|isolation| Cluster::new(3).with(move |it| Settings { isolation, partitions: 256, ..it }).started());
    println!("| request | `auto`: requests a second | `transactions`: times slower | `strict`: times slower |");
    println!("|---|--:|--:|--:|");
    for (name, workload) in WORKLOADS {
        // The levels take turns, so that other load on the machine affects them alike.
        let rounds: Vec<_> =
            (0..ROUNDS).map(|_| clusters.each_ref().map(|cluster| measure(cluster, workload))).collect();
        let slowdown = |level: usize| summary(rounds.iter().map(|rates| rates[0] / rates[level]).collect(), 1);
        let of_auto = summary(rounds.iter().map(|rates| rates[0]).collect(), 0);
        println!("| {name} | {of_auto} | {} | {} |", slowdown(1), slowdown(2));
    }
    let millis = summary((0..ROUNDS).map(|_| clear_group(&clusters[0])).collect(), 0);
    println!("\nA script that scans for {GROUP_KEYS} keys and deletes each: {millis} ms of CPU time");
}
