//! A dummy server that shows what the kernel alone costs. It stores nothing and parses nothing: it reads each batch of
//! requests and writes as many bytes as the replies would have. No real server can need less CPU.

use anyhow::{Context, Result};
use clap::Args;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;

const LISTENER: Token = Token(0);

/// The arguments of the dummy server.
#[derive(Clone, Copy, Debug, Args)]
pub struct Baseline {
    /// Where to listen
    #[arg(long)]
    address: SocketAddr,
    /// Bytes of a batch of requests
    #[arg(long)]
    requests: usize,
    /// Bytes of their replies
    #[arg(long)]
    replies: usize,
}

struct Connection {
    stream: TcpStream,
    /// Bytes of an incomplete batch.
    read: usize,
    /// Bytes of replies that the socket has not accepted yet.
    waiting: usize,
}

impl Baseline {
    /// Serves until the process is killed.
    pub fn serve(&self) -> Result<()> {
        let mut poll = Poll::new()?;
        let mut events = Events::with_capacity(256);
        let mut listener =
            TcpListener::bind(self.address).with_context(|| format!("can't listen on {}", self.address))?;
        poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
        let mut connections = HashMap::new();
        let mut input = vec![0; 64 << 10];
        let replies = vec![b'$'; self.replies];
        loop {
            poll.poll(&mut events, None)?;
            for event in &events {
                if event.token() == LISTENER {
                    while let Ok((mut stream, _)) = listener.accept() {
                        stream.set_nodelay(true)?;
                        let token = Token(connections.len() + 1);
                        poll.registry().register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
                        connections.insert(token, Connection { stream, read: 0, waiting: 0 });
                    }
                } else if let Some(connection) = connections.get_mut(&event.token()) {
                    // Errors are ignored: a closed connection just fails again at its next event.
                    let _ = connection.serve(self, &mut input, &replies);
                }
            }
        }
    }
}

impl Connection {
    fn serve(&mut self, baseline: &Baseline, input: &mut [u8], replies: &[u8]) -> std::io::Result<()> {
        loop {
            let count = match self.stream.read(input) {
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
                Err(error) => return Err(error),
            };
            self.read += count;
            self.waiting += self.read / baseline.requests * baseline.replies;
            self.read %= baseline.requests;
            if count < input.len() {
                break;
            }
        }
        while self.waiting > 0 {
            let next = self.waiting.min(replies.len());
            match self.stream.write(&replies[replies.len() - next..]) {
                Ok(written) => self.waiting -= written,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
