//! The work of a fan-out is bounded in each turn of a thread (rule E8, limits of pushes; rule P4, limits of pub/sub).
//!
//! The node runs on the test's own thread. So the test is a task like any other client's, and sees what happens between
//! two of its turns.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Instant,
};

use mizuya_testkit::{TIMEOUT, frame, split};
use tokio::task::yield_now;

use crate::embedded::{serve_clients, single};

/// A client that never blocks the thread.
struct Polled {
    stream: TcpStream,
    received: String,
    /// Reads that have returned something.
    reads: usize,
}

impl Polled {
    async fn connect(address: SocketAddr, commands: &str, last_reply: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nonblocking(true).unwrap();
        let mut client = Self { stream, received: String::new(), reads: 0 };
        client.send(commands).await;
        let began = Instant::now();
        while !client.received.ends_with(last_reply) {
            next_turn(began).await;
            client.read();
        }
        Self { received: String::new(), reads: 0, ..client }
    }

    async fn send(&mut self, commands: &str) {
        let mut rest = commands.as_bytes();
        while !rest.is_empty() {
            match self.stream.write(rest) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => yield_now().await,
                written => rest = &rest[written.unwrap()..],
            }
        }
    }

    /// Returns whether something has arrived.
    fn read(&mut self) -> bool {
        let before = self.received.len();
        assert_eq!(self.stream.read_to_string(&mut self.received).unwrap_err().kind(), ErrorKind::WouldBlock);
        let has_read = self.received.len() > before;
        self.reads += usize::from(has_read);
        has_read
    }
}

async fn next_turn(began: Instant) {
    assert!(began.elapsed() < TIMEOUT);
    yield_now().await;
}

/// Checks that the pushes caused by `commands` reach 200 listeners: a few listeners per turn, with one write each.
async fn check_fan_out(setup: &str, last_reply: &str, commands: &str, pushes: &str) {
    let (_node, address) = serve_clients(single()).await;
    let mut listeners = Vec::new();
    for _ in 0..200 {
        listeners.push(Polled::connect(address, setup, last_reply).await);
    }
    let mut writer = Polled::connect(address, "PING\r\n", "+PONG\r\n").await;
    writer.send(commands).await;
    let began = Instant::now();
    while listeners.iter().any(|listener| listener.received.len() < pushes.len()) {
        next_turn(began).await;
        let served = listeners.iter_mut().map(Polled::read).filter(|has_read| *has_read).count();
        assert!(served <= 50, "another client waits for {served} writes");
    }
    for listener in &listeners {
        assert_eq!((listener.received.as_str(), listener.reads), (pushes, 1));
    }
}

#[tokio::test]
async fn messages_reach_a_few_subscribers_in_each_turn_and_share_a_write() {
    let channels = ["a", "a", "a", "b", "a", "b", "b"].repeat(3);
    let numbered = || channels.iter().zip(10..);
    let commands: Vec<_> = numbered().map(|(channel, number)| format!("PUBLISH {channel} {number}\r\n")).collect();
    let message = |(channel, number)| format!("*3\r\n$7\r\nmessage\r\n$1\r\n{channel}\r\n$2\r\n{number}\r\n");
    let messages: String = numbered().map(message).collect();
    check_fan_out("SUBSCRIBE a b\r\n", ":2\r\n", &commands.concat(), &messages).await;
}

#[tokio::test]
async fn invalidations_reach_a_few_connections_in_each_turn() {
    let invalidation = ">2\r\n$10\r\ninvalidate\r\n*1\r\n$3\r\nhot\r\n";
    check_fan_out("HELLO 3\r\nCLIENT TRACKING ON\r\nSTRLEN hot\r\n", "+OK\r\n:0\r\n", "SET hot 1\r\n", invalidation)
        .await;
}

#[tokio::test]
async fn a_publisher_is_only_a_few_costly_messages_ahead_of_their_delivery() {
    const MESSAGES: usize = 300;
    let (_node, address) = serve_clients(single()).await;
    let patterns: Vec<_> = (0..1000).map(|number| format!("*[{}]{number}", "b".repeat(50))).collect();
    let _hostile = Polled::connect(address, &format!("PSUBSCRIBE {}\r\n", patterns.join(" ")), ":1000\r\n").await;
    let mut subscriber = Polled::connect(address, "PSUBSCRIBE channel*\r\n", ":1\r\n").await;
    let mut publisher = Polled::connect(address, "PING\r\n", "+PONG\r\n").await;
    let commands: Vec<_> = (0..MESSAGES).map(|number| format!("PUBLISH channel{number} x\r\n")).collect();
    publisher.send(&commands.concat()).await;
    let began = Instant::now();
    let mut delivered = 0;
    while delivered < MESSAGES {
        next_turn(began).await;
        publisher.read();
        subscriber.read();
        delivered = subscriber.received.matches("pmessage").count();
        let answered = publisher.received.lines().count();
        assert!(answered <= delivered + MESSAGES / 2, "{answered} messages are answered, and {delivered} delivered");
    }
}

#[tokio::test]
async fn invalidations_that_exceed_the_memory_for_replies_close_no_connection_that_reads() {
    let (_node, address) = serve_clients(single()).await;
    let mut listeners = Vec::new();
    for _ in 0..200 {
        listeners.push(Polled::connect(address, "HELLO 3\r\nCLIENT TRACKING ON BCAST\r\n", "+OK\r\n").await);
    }
    let pairs: Vec<_> = (0..128).map(|number| format!("{{tag}}{number:0800} 1")).collect();
    let mset = frame(&split(&format!("MSET {}", pairs.join(" "))));
    Polled::connect(address, str::from_utf8(&mset).unwrap(), "+OK\r\n").await;
    let began = Instant::now();
    while !listeners.is_empty() {
        next_turn(began).await;
        listeners.retain_mut(|listener| !(listener.read() && listener.received.ends_with("0127\r\n")));
    }
}

#[tokio::test]
async fn a_long_pattern_makes_no_large_push_of_short_messages() {
    let (_node, address) = serve_clients(single()).await;
    let mut subscriber = Polled::connect(address, &format!("PSUBSCRIBE {}\r\n", "*".repeat(4000)), ":1\r\n").await;
    let mut publisher = Polled::connect(address, "PING\r\n", "+PONG\r\n").await;
    publisher.send(&("PUBLISH a x\r\n".repeat(100) + "PUBLISH a last\r\n")).await;
    let began = Instant::now();
    while !subscriber.received.ends_with("last\r\n") {
        next_turn(began).await;
        let before = subscriber.received.len();
        subscriber.read();
        assert!(subscriber.received.len() - before < 100_000);
    }
}
