//! Three nodes and one Valkey under ten times the slow commands that they can run, from impatient clients.
//!
//!     make bench-overload

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use mizuya_settings::Settings;
use mizuya_testkit::{Client, Cluster, Redis, workload};

const OVERLOAD: f64 = 10.0;
const TIMEOUT: Duration = Duration::from_secs(5);
/// A server that executes all that its clients have given up would keep a later command waiting for ten minutes.
const LONGEST_WAIT: Duration = Duration::from_secs(30);
/// How long clients wait for their last reply. One that closes at once has not given up, and its write must still run.
const LAST_WAIT: Duration = Duration::from_millis(500);
const KEYS: usize = 3000;
const MEMBERS: usize = 240_000;
const GET_EVERY: Duration = Duration::from_millis(10);
/// Each returns [`MEMBERS`]. They use one slot, so that each server can run only one at a time.
const COMMANDS: [(&str, &str); 2] = [
    ("`SINTERCARD`", "SINTERCARD 2 {slow}a {slow}b"),
    ("script", r#"EVAL "local n = 0 for i = 1, 5000000 do n = n + i end return 240000" 1 {slow}a"#),
];

#[derive(Parser)]
struct Arguments {
    /// How long each load lasts
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Cargo passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let duration = Duration::from_secs(Arguments::parse().seconds);
    println!("| command | server | clients | useful time | GET p50 | GET max | GET 2 s later | command 2 s later |");
    println!("|---|---|--:|--:|--:|--:|--:|--:|");
    for (name, command) in COMMANDS {
        let cluster =
            Cluster::new(3).with(|it| Settings { partitions: 256, max_memory: Some(1 << 30), ..it }).started();
        let addresses = [1, 2, 3].map(|member| cluster.client_address(member));
        println!("| {name} | Mizuya | {} |", measure(&addresses, command, duration));
        assert_eq!(workload::count(cluster.client(1), 0..KEYS), KEYS);
        drop(cluster);
        let valkey = Redis::start_with(&["--tcp-backlog", "4096"]);
        println!("| {name} | Valkey | {} |", measure(&[valkey.address()], command, duration));
    }
}

/// Returns the cells of one row.
fn measure(addresses: &[SocketAddr], command: &str, duration: Duration) -> String {
    let mut client = Client::connect(addresses[0]);
    client.socket().set_read_timeout(Some(LONGEST_WAIT)).unwrap();
    workload::fill(Client::connect(addresses[0]), 0..KEYS);
    workload::create_sets(&mut client, MEMBERS);
    let alone = (0..10).map(|_| time(&mut client, command).unwrap()).min().unwrap();
    let clients = (OVERLOAD * TIMEOUT.div_duration_f64(alone)) as usize;
    let mut late = Client::connect(addresses[0]);
    late.socket().set_read_timeout(Some(LONGEST_WAIT)).unwrap();
    let end = Instant::now() + duration;
    thread::scope(|scope| {
        let reader = scope.spawn(move || read_until(client, end));
        let crowd = addresses.iter().cycle().take(clients).map(|to| scope.spawn(move || ask_until(*to, command, end)));
        let replies: u32 = crowd.collect::<Vec<_>>().into_iter().map(|client| client.join().unwrap()).sum();
        thread::sleep((end + Duration::from_secs(2)).saturating_duration_since(Instant::now()));
        let get = time(&mut late, "GET key-0");
        let slow = get.and_then(|_| time(&mut late, command));
        let mut waits = reader.join().unwrap();
        waits.sort_by_key(|wait| wait.unwrap_or(LONGEST_WAIT));
        let useful = 100.0 * (alone * replies).div_duration_f64(duration);
        let text = |wait: Option<_>| wait.map_or(format!("over {LONGEST_WAIT:?}"), |it: Duration| format!("{it:.1?}"));
        let cells = [waits[waits.len() / 2], waits[waits.len() - 1], get, slow].map(text).join(" | ");
        format!("{clients} | {useful:.0} % | {cells}, alone {alone:.0?}")
    })
}

/// Returns `None` after [`LONGEST_WAIT`]. The client is then of no further use.
fn time(client: &mut Client, command: &str) -> Option<Duration> {
    let began = Instant::now();
    client.write(format!("{command}\r\n").as_bytes());
    client.socket().peek(&mut [0]).ok()?;
    let reply = client.receive().text;
    assert!(!reply.starts_with('-'), "{command}: {reply}");
    Some(began.elapsed())
}

/// Returns how long each `GET` has taken.
fn read_until(mut client: Client, end: Instant) -> Vec<Option<Duration>> {
    let mut waits = Vec::new();
    while Instant::now() < end && waits.last() != Some(&None) {
        thread::sleep(GET_EVERY);
        waits.push(time(&mut client, &format!("GET key-{}", waits.len() % KEYS)));
    }
    waits
}

/// Repeats a command, on a new connection after each timeout. Returns the number of results that came in time.
fn ask_until(address: SocketAddr, command: &str, end: Instant) -> u32 {
    let timeout = || end.checked_duration_since(Instant::now()).map(|left| (left + LAST_WAIT).min(TIMEOUT));
    let request = format!("{command}\r\n");
    let mut results = 0;
    while let Some(left) = timeout() {
        let Ok(socket) = TcpStream::connect_timeout(&address, left) else { continue };
        let mut replies = BufReader::new(&socket).lines();
        while let Some(left) = timeout() {
            socket.set_read_timeout(Some(left)).unwrap();
            (&socket).write_all(request.as_bytes()).unwrap();
            let Some(Ok(reply)) = replies.next() else { break };
            let is_result = reply == format!(":{MEMBERS}");
            assert!(is_result || reply.starts_with("-OVERLOADED"), "{reply}");
            results += u32::from(is_result && Instant::now() <= end);
        }
    }
    results
}
