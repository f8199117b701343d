//! A node that is served on a port of its own, and a plain client of it.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Instant};

use bytes::{Bytes, BytesMut};
use mizuya_node::{
    client::{self, ClientPort},
    engine::Engine,
    process::{
        listeners::Listeners,
        server::{Server, StartOptions},
    },
};
use mizuya_store::resp::{Protocol, Reply, inline};
use mizuya_wire::settings::{Mode, Settings};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::timeout,
};

use super::LIMIT;

/// A node's client port, served on a TCP listener.
pub struct Port {
    pub address: SocketAddr,
    shared: ClientPort,
    serving: JoinHandle<()>,
    /// The node, if it was started only for this port.
    _server: Option<Server>,
}

impl Port {
    /// Starts a node in single mode.
    pub async fn single() -> Self {
        Self::start(Mode::Single).await
    }

    pub async fn start(mode: Mode) -> Self {
        Self::with(Settings { mode, max_memory: Some(64 << 20), ..Settings::default() }).await
    }

    pub async fn with(settings: Settings) -> Self {
        let server = Server::start(StartOptions::embedded(settings), Listeners::default()).unwrap();
        let began = Instant::now();
        while server.engine().ready().is_err() {
            assert!(began.elapsed() < LIMIT, "a single node is ready at once");
            tokio::task::yield_now().await;
        }
        let port = Self::of(&server).await;
        Self { _server: Some(server), ..port }
    }

    /// Serves the client port of a running node.
    pub async fn of(server: &Server) -> Self {
        let port = server.client_port().clone();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(client::serve(listener, port.clone()));
        Self { address, shared: port, serving, _server: None }
    }

    pub fn engine(&self) -> &Engine {
        self.shared.engine()
    }

    pub fn close(&self) {
        self.shared.close();
    }

    pub async fn client(&self) -> Client {
        Client::connect(self.address).await.unwrap()
    }

    /// Waits until the port has stopped serving.
    pub async fn stopped(&self) {
        let began = Instant::now();
        while !self.serving.is_finished() {
            assert!(began.elapsed() < LIMIT);
            tokio::task::yield_now().await;
        }
    }
}

pub struct Client {
    pub stream: TcpStream,
    buffer: BytesMut,
}

impl Client {
    pub async fn connect(address: impl tokio::net::ToSocketAddrs) -> io::Result<Self> {
        Ok(Self { stream: TcpStream::connect(address).await?, buffer: BytesMut::new() })
    }

    /// Sends a line as a frame, and gives the bytes of its reply.
    pub async fn ask(&mut self, line: &str) -> Vec<u8> {
        self.ask_words(&inline::split(line.as_bytes()).unwrap()).await
    }

    pub async fn ask_words(&mut self, args: &[Bytes]) -> Vec<u8> {
        self.stream.write_all(&frame(args)).await.unwrap();
        let mut length = None;
        while length.is_none() {
            length = whole(&self.buffer, 0);
            if length.is_none() {
                self.more().await;
            }
        }
        self.buffer.split_to(length.unwrap()).to_vec()
    }

    /// Returns the reply in one line, with a space for each line break.
    pub async fn ask_text(&mut self, line: &str) -> String {
        String::from_utf8_lossy(&self.ask(line).await).trim_end().replace("\r\n", " ")
    }

    /// Checks that each command's reply, as [`Client::ask_text`] writes it, begins as expected.
    pub async fn expect(&mut self, exchanges: &[(&str, &str)]) {
        for (command, expected) in exchanges {
            let reply = self.ask_text(command).await;
            assert!(reply.starts_with(expected), "{command:.100}: {reply:.200} instead of {expected}");
        }
    }

    /// Returns the bulk strings of a reply, however they are nested. They must be text without line breaks.
    pub async fn ask_strings(&mut self, line: &str) -> Vec<String> {
        let reply = String::from_utf8(self.ask(line).await).unwrap();
        assert!(!reply.starts_with('-'), "{line}: {reply}");
        let lines: Vec<_> = reply.lines().collect();
        lines
            .windows(2)
            .filter(|pair| pair[0].starts_with('$') && pair[0] != "$-1")
            .map(|pair| pair[1].to_owned())
            .collect()
    }

    /// Follows the cursor of `command cursor options` to the end, and returns the keys.
    pub async fn scan_all(&mut self, command: &str, options: &str) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        let mut cursor = "0".to_owned();
        loop {
            let mut page = self.ask_strings(&format!("{command} {cursor} {options}")).await;
            cursor = page.remove(0);
            keys.extend(page);
            if cursor == "0" {
                return keys;
            }
        }
    }

    /// Repeats a command until its reply, as text, satisfies `wanted`.
    pub async fn until(&mut self, line: &str, wanted: impl Fn(&str) -> bool) -> String {
        let began = Instant::now();
        loop {
            let reply = String::from_utf8(self.ask(line).await).unwrap();
            if wanted(&reply) {
                return reply;
            }
            assert!(began.elapsed() < LIMIT, "{line}: {reply}");
            tokio::task::yield_now().await;
        }
    }

    /// Reads the next `count` bytes.
    pub async fn take(&mut self, count: usize) -> Vec<u8> {
        while self.buffer.len() < count {
            self.more().await;
        }
        self.buffer.split_to(count).to_vec()
    }

    /// Reads until the connection ends.
    pub async fn rest(&mut self) -> Vec<u8> {
        let mut rest = self.buffer.split().to_vec();
        timeout(LIMIT, self.stream.read_to_end(&mut rest)).await.expect("the connection ends").unwrap();
        rest
    }

    async fn more(&mut self) {
        let read = timeout(LIMIT, self.stream.read_buf(&mut self.buffer)).await.expect("a reply in time").unwrap();
        assert!(read > 0, "the connection ended after {:?}", self.buffer.escape_ascii().to_string());
    }
}

pub fn frame(args: &[Bytes]) -> Vec<u8> {
    let mut out = BytesMut::new();
    Reply::Array(args.iter().cloned().map(Reply::Bulk).collect()).encode(Protocol::Resp2, &mut out);
    out.to_vec()
}

pub fn resp2(reply: &Reply) -> String {
    let mut out = BytesMut::new();
    reply.encode(Protocol::Resp2, &mut out);
    String::from_utf8(out.to_vec()).unwrap()
}

/// Returns the end of the reply that starts at `start`, or `None` if the reply is incomplete.
fn whole(bytes: &[u8], start: usize) -> Option<usize> {
    let end = start + bytes.get(start..)?.windows(2).position(|pair| pair == b"\r\n")?;
    let count = || std::str::from_utf8(&bytes[start + 1..end]).unwrap().parse::<i64>().unwrap();
    let items = |count: i64| (0..count).try_fold(end + 2, |at, _| whole(bytes, at));
    match bytes[start] {
        b'$' | b'=' if count() >= 0 => Some(end + 4 + count() as usize).filter(|end| *end <= bytes.len()),
        b'*' | b'~' => items(count()),
        b'%' => items(2 * count()),
        _ => Some(end + 2),
    }
}
