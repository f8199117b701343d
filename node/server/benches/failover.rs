//! How long writes fail after a crash. Kills one of three nodes again and again, and measures the time from SIGKILL to
//! the first acknowledged write of a key whose primary it was. Then pauses nodes for a little less than the suspicion
//! time, and counts how many are wrongly declared down.
//!
//!     cargo bench --bench failover -- --environment lan --kills 30

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_settings::{Environment, Settings};
use mizuya_testkit::{Answer, Cluster, TIMEOUT};

const MEMBERS: u8 = 3;
/// Pause between two attempts of a write.
const RETRY: Duration = Duration::from_millis(5);

#[derive(Parser)]
struct Arguments {
    /// Timing of the failure detector: local, lan or wan
    #[arg(long, default_value = "lan")]
    environment: String,
    /// How many times a node is killed
    #[arg(long, default_value_t = 30)]
    kills: usize,
    /// How many times a node is paused for nine tenths of the suspicion time
    #[arg(long, default_value_t = 10)]
    pauses: usize,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let environment = match arguments.environment.as_str() {
        "local" => Environment::Local,
        "wan" => Environment::Wan,
        _ => Environment::Lan,
    };
    let mut cluster =
        Cluster::new(MEMBERS).with(move |settings| Settings { environment, partitions: 256, ..settings }).started();
    let mut times = Vec::new();
    for kill in 0..arguments.kills {
        let victim = (kill % usize::from(MEMBERS)) as u8 + 1;
        times.push(kill_one(&mut cluster, victim));
        println!("kill {:2} of {}: {:4} ms", kill + 1, cluster.name(victim), times[kill].as_millis());
        cluster.start(victim);
        cluster.settled();
    }
    times.sort();
    let at =
        |share: f64| times.get((times.len().saturating_sub(1) as f64 * share) as usize).map_or(0, Duration::as_millis);
    println!(
        "{}: {} kills; time to the first acknowledged write: median {} ms, P90 {} ms, maximum {} ms",
        arguments.environment,
        times.len(),
        at(0.5),
        at(0.9),
        at(1.0)
    );
    let mut declared_down = 0;
    for pause in 0..arguments.pauses {
        let paused = (pause % usize::from(MEMBERS)) as u8 + 1;
        declared_down += usize::from(pause_one(&cluster, paused, environment.timing().suspicion));
    }
    println!("{}: {} pauses, {declared_down} nodes wrongly declared down", arguments.environment, arguments.pauses);
}

/// Returns the time to the first acknowledged write.
fn kill_one(cluster: &mut Cluster, victim: u8) -> Duration {
    let key = cluster.key_of(victim);
    let mut client = cluster.client(victim % MEMBERS + 1);
    let start = Instant::now();
    cluster.kill(victim);
    while client.call(&[b"SET", key.as_bytes(), b"value"]) != Answer::Line("+OK") {
        assert!(start.elapsed() < TIMEOUT, "no write succeeds");
        thread::sleep(RETRY);
    }
    start.elapsed()
}

/// Returns whether the paused node was declared down, which shows as a change of the topology.
fn pause_one(cluster: &Cluster, paused: u8, suspicion: Duration) -> bool {
    let other = paused % MEMBERS + 1;
    let before = cluster.status(other).epoch;
    cluster.pause(paused);
    thread::sleep(suspicion.mul_f64(0.9));
    cluster.resume(paused);
    thread::sleep(suspicion * 2);
    cluster.settled();
    cluster.status(other).epoch != before
}
