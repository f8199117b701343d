//! A raw client with full control over what it sends and when it reads.

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

/// Generous, because well-behaved clients also wait during an attack.
const REPLY_TIMEOUT: Duration = Duration::from_secs(50);

pub(super) struct RawClient(TcpStream);

impl RawClient {
    pub(super) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = timeout(REPLY_TIMEOUT, TcpStream::connect(address)).await.context("timed out connecting")??;
        Ok(Self(stream))
    }

    /// Opens `count` connections in total, round-robin over the addresses.
    pub(super) async fn open_many(addresses: &[SocketAddr], count: usize) -> Result<Vec<Self>> {
        try_join_all(addresses.iter().cycle().take(count).map(|address| Self::open(*address))).await
    }

    /// Completes a TLS handshake and disconnects.
    pub(super) async fn handshake(self, tls: &TlsConnector, name: &'static str) -> Result<()> {
        timeout(REPLY_TIMEOUT, tls.connect(name.try_into()?, self.0))
            .await
            .context("the TLS handshake timed out")??;
        Ok(())
    }

    /// Fails if the node has closed the connection. The node may do that, so most attacks ignore the error.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.write_all(bytes).await?)
    }

    /// Reads `size` bytes at a time, with a pause after each read, until the connection closes.
    pub(super) async fn read_slowly(&mut self, size: usize, pause: Duration) {
        let mut buffer = vec![0; size];
        while let Ok(1..) = self.0.read(&mut buffer).await {
            sleep(pause).await;
        }
    }

    /// Reads and discards `count` bytes.
    pub(super) async fn read(&mut self, mut count: usize) -> Result<()> {
        let mut buffer = vec![0; 1 << 20];
        while count > 0 {
            let step = count.min(buffer.len());
            let read = timeout(REPLY_TIMEOUT, self.0.read(&mut buffer[..step]))
                .await
                .context("timed out waiting for a reply")??;
            ensure!(read > 0, "the node closed the connection");
            count -= read;
        }
        Ok(())
    }

    /// Returns the next line without its line ending.
    pub(super) async fn read_line(&mut self) -> Result<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            line.push(timeout(REPLY_TIMEOUT, self.0.read_u8()).await.context("timed out waiting for a reply")??);
        }
        Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
    }

    /// Sends a command and checks the beginning of its reply.
    pub(super) async fn expect(&mut self, command: &[u8], reply: &str) -> Result<()> {
        self.send(command).await?;
        let mut found = vec![0; reply.len()];
        timeout(REPLY_TIMEOUT, self.0.read_exact(&mut found)).await.context("timed out waiting for a reply")??;
        let found = String::from_utf8_lossy(&found).into_owned();
        ensure!(found == reply, "the reply is {found:?} instead of {reply:?}");
        Ok(())
    }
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
