//! A raw client with full control over what it sends and when it reads.

use anyhow::{Context, Result, bail, ensure};
use futures::{TryStreamExt, future::try_join_all, stream::FuturesUnordered};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Generous, because well-behaved clients also wait during an attack.
const REPLY_TIMEOUT: Duration = Duration::from_secs(50);
/// Bytes of a reply that an error quotes.
const MAX_QUOTED: usize = 300;

pub(super) struct RawClient(BufReader<TcpStream>);

impl RawClient {
    pub(super) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = timeout(REPLY_TIMEOUT, TcpStream::connect(address)).await.context("timed out connecting")??;
        Ok(Self(BufReader::new(stream)))
    }

    /// Opens `count` connections in total, round-robin over the addresses.
    pub(super) async fn open_many(addresses: &[SocketAddr], count: usize) -> Result<Vec<Self>> {
        try_join_all(addresses.iter().cycle().take(count).map(|address| Self::open(*address))).await
    }

    /// Waits until each client has input. Commands that run one at a time take long together, so only the time between
    /// two replies is limited.
    pub(super) async fn await_each(clients: &mut [Self]) -> Result<()> {
        let mut waiting: FuturesUnordered<_> = clients.iter_mut().map(|client| client.0.fill_buf()).collect();
        while timeout(REPLY_TIMEOUT, waiting.try_next()).await.context("no client gets a reply")??.is_some() {}
        Ok(())
    }

    /// Completes a TLS handshake and disconnects.
    pub(super) async fn handshake(self, tls: &TlsConnector, name: &'static str) -> Result<()> {
        timeout(REPLY_TIMEOUT, tls.connect(name.try_into()?, self.0))
            .await
            .context("the TLS handshake timed out")??;
        Ok(())
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.write_all(bytes).await?)
    }

    /// Sends bytes for which the node may close the connection. Returns whether the node took all of them.
    pub(super) async fn send_unless_closed(&mut self, bytes: &[u8]) -> Result<bool> {
        match self.send(bytes).await {
            Err(error) if is_disconnect(&error) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Waits for input, without consuming it. Fails if the node has closed the connection.
    async fn peek(&mut self) -> Result<&[u8]> {
        let input = timeout(REPLY_TIMEOUT, self.0.fill_buf()).await.context("timed out waiting for the node")??;
        ensure!(!input.is_empty(), io::Error::new(ErrorKind::UnexpectedEof, "the node closed the connection"));
        Ok(input)
    }

    /// Reads and discards `count` bytes.
    pub(super) async fn skip(&mut self, mut count: usize) -> Result<()> {
        while count > 0 {
            let length = self.peek().await?.len().min(count);
            self.0.consume(length);
            count -= length;
        }
        Ok(())
    }

    /// Returns the next line without its line ending.
    pub(super) async fn read_line(&mut self) -> Result<String> {
        self.peek().await?;
        let mut line = String::new();
        timeout(REPLY_TIMEOUT, self.0.read_line(&mut line)).await.context("timed out in the middle of a reply")??;
        Ok(line.trim_end().to_owned())
    }

    /// Fails unless these bytes arrive next.
    pub(super) async fn receive(&mut self, expected: &str) -> Result<()> {
        let mut expected = expected.as_bytes();
        while !expected.is_empty() {
            let input = self.peek().await?;
            let length = input.len().min(expected.len());
            if input[..length] != expected[..length] {
                let same = input.iter().zip(expected).take_while(|(found, wanted)| found == wanted).count();
                bail!("received {:?} instead of {:?}", quote(&input[same..]), quote(&expected[same..]));
            }
            self.0.consume(length);
            expected = &expected[length..];
        }
        Ok(())
    }

    /// Sends a command and checks the beginning of its reply.
    pub(super) async fn expect(&mut self, command: &[u8], reply: &str) -> Result<()> {
        self.send(command).await?;
        self.receive(reply).await
    }

    /// Reads until the node closes the connection. Fails unless the first kilobyte contains `text`.
    pub(super) async fn expect_close(&mut self, text: &str) -> Result<()> {
        let mut start: Vec<u8> = Vec::new();
        loop {
            let input = match self.peek().await {
                Err(error) if is_disconnect(&error) => break,
                input => input.context("the connection is still open")?,
            };
            start.extend(input.iter().take(1024 - start.len()));
            let length = input.len();
            self.0.consume(length);
        }
        let start = String::from_utf8_lossy(&start);
        ensure!(start.contains(text), "the connection closed after {start:?} instead of {text:?}");
        Ok(())
    }
}

/// Whether an error means that the node has closed the connection.
pub(super) fn is_disconnect(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe))
}

fn quote(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_QUOTED)]).lines().next().unwrap_or_default().to_owned()
}

/// Encodes the reply for a value of `size` times `x`.
pub(super) fn bulk(size: usize) -> String {
    format!("${size}\r\n{}\r\n", "x".repeat(size))
}

/// Encodes a command in RESP.
pub(super) fn command(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}
