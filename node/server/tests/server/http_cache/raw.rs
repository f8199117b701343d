//! HTTP as bytes on a socket, for messages that a library would normalize or refuse.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
};

use mizuya_settings::{Origin, Settings};
use mizuya_testkit::{Cluster, TIMEOUT, wait_until};

pub struct Socket(pub TcpStream);

#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    pub first_line: String,
    /// Sorted by name, which is in lower case.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Message {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    pub fn status(&self) -> u16 {
        self.first_line.split(' ').nth(1).unwrap().parse().unwrap()
    }
}

impl Socket {
    fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(stream)
    }

    pub fn connect(address: SocketAddr) -> Self {
        Self::new(wait_until("the port is open", || TcpStream::connect(address), Result::is_ok).unwrap())
    }

    pub fn accept(listener: &TcpListener) -> Self {
        listener.set_nonblocking(true).unwrap();
        Self::new(wait_until("the proxy connects", || listener.accept(), Result::is_ok).unwrap().0)
    }

    pub fn write(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).unwrap();
    }

    pub fn read(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).unwrap();
        bytes
    }

    /// Sends a request that begins with `line`, such as `GET /`.
    pub fn send(&mut self, line: &str, headers: &[&str], body: &str) {
        self.write(&[&[&format!("{line} HTTP/1.1"), "Host: web"], headers, &["", body]].concat().join("\r\n"));
    }

    fn receive_head(&mut self) -> Message {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.extend(self.read(1));
        }
        let head = String::from_utf8(head).unwrap();
        let (first_line, lines) = head.split_once("\r\n").unwrap();
        if first_line == "HTTP/1.1 100 Continue" {
            return self.receive_head();
        }
        let pairs = lines.lines().filter_map(|line| line.split_once(':'));
        let mut headers: Vec<_> = pairs.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())).collect();
        headers.sort_by(|one, other| one.0.cmp(&other.0));
        Message { first_line: first_line.to_owned(), headers, body: String::new() }
    }

    pub fn receive(&mut self) -> Message {
        let head = self.receive_head();
        let length = head.header("content-length").map_or(0, |length| length.parse().unwrap());
        Message { body: String::from_utf8(self.read(length)).unwrap(), ..head }
    }
}

/// Sends a request on a new connection, and returns the response.
pub fn ask(address: SocketAddr, line: &str, headers: &[&str], body: &str) -> Message {
    let mut socket = Socket::connect(address);
    socket.send(line, headers, body);
    if line.starts_with("HEAD") { socket.receive_head() } else { socket.receive() }
}

/// Starts one node in front of `url`, and returns the address of the origin's port too.
pub fn proxy_for(url: String, origin: Origin) -> (Cluster, SocketAddr) {
    let origin = Origin { name: "shop".to_owned(), port: 8090, url, ..origin };
    let port = origin.port;
    let cluster =
        Cluster::new(1).with(move |settings| Settings { origins: vec![origin.clone()], ..settings }).started();
    let address = (cluster.ip(1), port).into();
    (cluster, address)
}
