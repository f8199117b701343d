//! How long writes fail after a crash. Kills one of three nodes again and again, and measures the time from SIGKILL to
//! the first acknowledged write of a key whose primary it was. Then pauses nodes for a little less than the suspicion
//! time, and counts how many are wrongly declared down.
//!
//!     cargo bench --profile ci --workspace --bench failover -- --environment lan --kills 30

#![allow(missing_docs, clippy::unwrap_used)]

#[path = "../tests/support/mod.rs"]
mod support;

use std::{
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_store::partition::partition_of;
use mizuya_wire::{
    admin::{StatusReply, TopologyRequest},
    settings::{Environment, Settings},
};
use nix::sys::signal::Signal;
use support::{LIMIT, Place, process::Process};
use tokio::{task::spawn_blocking, time::sleep};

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

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments = Arguments::parse();
    let environment = match arguments.environment.as_str() {
        "local" => Environment::Local,
        "wan" => Environment::Wan,
        _ => Environment::Lan,
    };
    let place = Place::new();
    let settings = |member| Settings { environment, partitions: 256, ..place.settings(member, MEMBERS) };
    let mut processes: Vec<Process> = (1..=MEMBERS).map(|member| Process::start(&settings(member))).collect();
    let mut times = Vec::new();
    for kill in 0..arguments.kills {
        let victim = (kill % usize::from(MEMBERS)) as u8 + 1;
        times.push(kill_one(&place, &mut processes[usize::from(victim) - 1], victim).await);
        println!("kill {:2} of {}: {:4} ms", kill + 1, place.name(victim), times[kill].as_millis());
        processes[usize::from(victim) - 1] = Process::start(&settings(victim));
        place.until(victim, "ready again", |status| status.ready).await;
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
        let process = &processes[usize::from(paused) - 1];
        declared_down += usize::from(pause_one(&place, process, paused, environment.timing().suspicion).await);
    }
    println!("{}: {} pauses, {declared_down} nodes wrongly declared down", arguments.environment, arguments.pauses);
}

/// Returns the time to the first acknowledged write.
async fn kill_one(place: &Place, process: &mut Process, victim: u8) -> Duration {
    let survivor = victim % MEMBERS + 1;
    place.until(survivor, "healthy", is_healthy).await;
    let key = key_of(place, survivor, victim).await;
    let address = place.address(survivor, 3320);
    write_until_acknowledged(address, &key);
    let start = Instant::now();
    process.kill();
    let written = spawn_blocking(move || {
        write_until_acknowledged(address, &key);
        start.elapsed()
    });
    written.await.unwrap()
}

/// Returns whether the paused node was declared down, which shows as a change of the topology.
async fn pause_one(place: &Place, process: &Process, paused: u8, suspicion: Duration) -> bool {
    let other = paused % MEMBERS + 1;
    let before = place.until(other, "healthy", is_healthy).await.epoch;
    process.signal(Signal::SIGSTOP);
    sleep(suspicion.mul_f64(0.9)).await;
    process.signal(Signal::SIGCONT);
    sleep(suspicion * 2).await;
    place.until(other, "healthy", is_healthy).await.epoch != before
}

fn is_healthy(status: &StatusReply) -> bool {
    status.ready
        && status.members.iter().filter(|member| member.reachable).count() == usize::from(MEMBERS)
        && status.partitions_under_replicated == 0
        && status.partitions_moving == 0
}

/// A key whose primary is `owner`.
async fn key_of(place: &Place, other: u8, owner: u8) -> String {
    let topology = place.admin(other).await.table(TopologyRequest {}).await.unwrap().into_inner();
    let name = place.name(owner);
    let index = topology.members.iter().position(|member| *member == name).unwrap() as u32;
    let count = topology.partitions.len() as u16;
    let owned =
        |key: &String| topology.partitions[partition_of(key.as_bytes(), count).index()].in_sync.first() == Some(&index);
    (0..100_000).map(|number| format!("key-{number}")).find(owned).unwrap()
}

fn write_until_acknowledged(address: SocketAddr, key: &str) {
    let start = Instant::now();
    let mut stream = TcpStream::connect(address).unwrap();
    let mut replies = BufReader::new(stream.try_clone().unwrap());
    loop {
        stream.write_all(format!("SET {key} value\r\n").as_bytes()).unwrap();
        let mut reply = String::new();
        replies.read_line(&mut reply).unwrap();
        if reply == "+OK\r\n" {
            return;
        }
        assert!(start.elapsed() < LIMIT, "{reply}");
        std::thread::sleep(RETRY);
    }
}
