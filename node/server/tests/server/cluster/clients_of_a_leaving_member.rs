//! Clients of a leaving node lose no command (rule L3, closed connections): all that they sent before the connection
//! was closed are answered, and a command without an answer was not executed.

use std::{
    io::{BufRead, BufReader, Write},
    iter::repeat_with,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{Client, Cluster, TIMEOUT, wait_until};

const CLIENTS: usize = 24;
/// Commands that each client has had answered before the node leaves.
const WARM: usize = 20;

/// A client's behaviour between a reply and its next command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Manner {
    /// Checks first whether the connection is still open, as libraries do that take it from a pool.
    Looks,
    /// Sends without checking the connection.
    Blind,
    /// Like `Looks`, but pauses first and then pipelines several commands.
    Bursts,
    /// Like `Bursts`, but stalls in the middle of each burst, as if it were descheduled.
    SlowBursts,
}

impl Manner {
    const ALL: [Self; 4] = [Self::Looks, Self::Blind, Self::Bursts, Self::SlowBursts];

    fn burst(self) -> usize {
        if matches!(self, Self::Bursts | Self::SlowBursts) { 16 } else { 1 }
    }
}

#[derive(Debug)]
struct Seen {
    key: String,
    manner: Manner,
    answered: usize,
    unanswered: usize,
    errors: Vec<String>,
}

/// Sends `INCR` until the connection ends.
fn count(address: SocketAddr, number: usize, warm: &AtomicUsize) -> Seen {
    let manner = Manner::ALL[number % Manner::ALL.len()];
    let mut seen = Seen { key: format!("counter-{number}"), manner, answered: 0, unanswered: 0, errors: Vec::new() };
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut replies = BufReader::new(stream.try_clone().unwrap());
    let commands = format!("INCR {}\r\n", seen.key).repeat(manner.burst());
    loop {
        if manner.burst() > 1 {
            thread::sleep(Duration::from_millis(5));
        }
        if manner != Manner::Blind && has_ended(&stream) {
            return seen;
        }
        let begin = Instant::now();
        let (first, rest) = commands.split_at(if manner == Manner::SlowBursts { commands.len() / 2 } else { 0 });
        let sent = stream.write_all(first.as_bytes()).and_then(|()| {
            if !first.is_empty() {
                thread::sleep(Duration::from_millis(10));
            }
            stream.write_all(rest.as_bytes())
        });
        // The node waits 30 ms for the rest of a burst. A slower client may lose it.
        let is_late = begin.elapsed() > Duration::from_millis(25);
        for command in 0..manner.burst() {
            let mut line = String::new();
            let read = if sent.is_ok() { replies.read_line(&mut line).unwrap_or(0) } else { 0 };
            if read == 0 {
                seen.unanswered = if is_late { 0 } else { manner.burst() - command };
                return seen;
            }
            if line != format!(":{}\r\n", seen.answered + 1) {
                seen.errors.push(line);
            }
            seen.answered += 1;
            if seen.answered == WARM {
                warm.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

fn has_ended(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let ended = matches!(stream.peek(&mut [0]), Ok(0));
    stream.set_nonblocking(false).unwrap();
    ended
}

/// Lets clients increment counters while `leave` runs, and checks them with the client that `leave` returns.
fn count_while(address: SocketAddr, leave: impl FnOnce() -> Client) {
    let warm = Arc::new(AtomicUsize::new(0));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| (number, warm.clone()))
        .map(|(number, warm)| thread::spawn(move || count(address, number, &warm)))
        .collect();
    wait_until("all clients count", || warm.load(Ordering::Relaxed), |warm| *warm == CLIENTS);
    let mut reader = leave();
    for client in clients {
        let seen = client.join().unwrap();
        assert_eq!(seen.errors, Vec::<String>::new(), "{seen:?}");
        // A client that does not check sends commands to a closed connection.
        assert!(seen.unanswered == 0 || seen.manner == Manner::Blind, "{seen:?}");
        assert_eq!(reader.ask_strings(&format!("GET {}", seen.key)), [seen.answered.to_string()], "{seen:?}");
    }
}

#[test]
fn a_closing_node_answers_every_command_that_it_executes() {
    let single = |settings| Settings { mode: Mode::Single, ..settings };
    let mut cluster = Cluster::new(1).with(single).with_volumes().started();
    count_while(cluster.client_address(1), || {
        cluster.restart(1);
        cluster.client(1)
    });
}

#[test]
fn clients_of_a_member_that_hands_over_and_leaves_lose_no_command() {
    let mut cluster = Cluster::new(3).started();
    count_while(cluster.client_address(3), || {
        cluster.stop(3);
        cluster.client(1)
    });
}

#[test]
fn a_closing_node_that_stands_still_answers_the_commands_that_arrived_meanwhile() {
    const COMMANDS: usize = 2000;
    let closing_node = || {
        let cluster = Cluster::new(1).with(|settings| Settings { mode: Mode::Single, ..settings }).started();
        let address = cluster.client_address(1);
        let mut client = cluster.client(1);
        client.ask_strings("PING");
        cluster.terminate(1);
        wait_until("the port is closed", || TcpStream::connect(address).is_err(), |is_closed| *is_closed);
        cluster.pause(1);
        (cluster, client)
    };
    // On a busy machine, the node may have closed the connection before the pause.
    let (cluster, client) = repeat_with(closing_node).take(10).find(|(_, client)| !has_ended(client.socket())).unwrap();
    client.socket().write_all("INCR n\r\n".repeat(COMMANDS).as_bytes()).unwrap();
    thread::sleep(Duration::from_secs(1));
    cluster.resume(1);
    assert_eq!(BufReader::new(client.socket()).lines().map_while(Result::ok).count(), COMMANDS);
}
