//! Clients of a leaving node lose no command (rule L3, closed connections): all that they sent before the connection
//! was closed are answered, and a command without an answer was not executed.

use std::{
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use mizuya_node::{client, process::shutdown};
use mizuya_store::resp::Reply;
use mizuya_wire::settings::{Environment, Mode, Settings};
use tokio::{net::TcpListener, task::spawn_blocking};

use crate::support::{self, LIMIT, Member, Place};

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
    stream.set_read_timeout(Some(LIMIT)).unwrap();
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

/// Lets clients increment counters on `leaver` while it leaves, then reads the counters through `asked` or `leaver`.
async fn counted_while_leaving(mut leaver: Member, asked: Option<&Member>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let port = leaver.server().client_port().clone();
    let serving = tokio::spawn(client::serve(listener, port.clone()));
    let warm = Arc::new(AtomicUsize::new(0));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| (number, warm.clone()))
        .map(|(number, warm)| spawn_blocking(move || count(address, number, &warm)))
        .collect();
    let began = Instant::now();
    while warm.load(Ordering::Relaxed) < CLIENTS {
        assert!(began.elapsed() < LIMIT, "the clients count");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    if asked.is_some() {
        shutdown::leave(leaver.server.take().unwrap(), Duration::ZERO).await;
    } else {
        port.close();
    }
    serving.await.unwrap();
    for client in clients {
        let seen = client.await.unwrap();
        assert_eq!(seen.errors, Vec::<String>::new(), "{seen:?}");
        // A client that does not check sends commands to a closed connection.
        assert!(seen.unanswered == 0 || seen.manner == Manner::Blind, "{seen:?}");
        let executed = asked.unwrap_or(&leaver).call(&["GET", &seen.key]).await;
        assert_eq!(executed, Reply::text(&seen.answered.to_string()), "{seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closing_node_answers_every_command_that_it_executes() {
    support::log();
    let place = Place::new();
    let mut settings = Settings { mode: Mode::Single, ..place.settings(1, 1) };
    settings.security.dir = None;
    let node = place.start(settings).await;
    node.until("ready", |status| status.ready).await;
    counted_while_leaving(node, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_member_that_hands_over_and_leaves_lose_no_command() {
    support::log();
    let place = Place::new();
    let lan = |settings| Settings { environment: Environment::Lan, ..settings };
    let mut members = place.cluster_with(3, lan).await;
    for member in &members {
        member.until("whole", |status| status.partitions_under_replicated == 0).await;
    }
    let leaver = members.pop().unwrap();
    counted_while_leaving(leaver, Some(&members[0])).await;
}
