//! A connection to a cache. It speaks RESP2, and after a failure the caller knows exactly which commands were answered.

use anyhow::{Context, Result, bail};
use futures::{FutureExt, SinkExt, StreamExt};
use redis_protocol::codec::Resp2;
use redis_protocol::resp2::types::BytesFrame;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::codec::Framed;

/// How long a cache may take to accept a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// Reply timeout. It exceeds the time for which a node may queue a request during a handover.
const REPLY_LIMIT: Duration = Duration::from_secs(10);
/// Commands that are sent before the replies are read. With more, the buffers of both sides could fill up and block.
const MAX_PIPELINE: usize = 512;

/// A reply in RESP2.
pub type Reply = BytesFrame;

/// A command's name and arguments.
pub type Command = Vec<String>;

/// An open connection. It can't be used again after an error.
#[derive(Debug)]
pub struct Connection {
    framed: Framed<TcpStream, Resp2>,
}

impl Connection {
    /// Fails if the cache doesn't accept within a second.
    pub async fn open(address: SocketAddr) -> Result<Self> {
        let stream = timeout(CONNECT_LIMIT, TcpStream::connect(address))
            .await
            .with_context(|| format!("{address} did not accept in {} s", CONNECT_LIMIT.as_secs()))?
            .with_context(|| format!("can't connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { framed: Framed::new(stream, Resp2::default()) })
    }

    /// As [`Connection::open`], and sends the password of the user `default`, if there is one.
    pub async fn log_in(address: SocketAddr, password: Option<&str>) -> Result<Self> {
        let mut connection = Self::open(address).await?;
        if let Some(password) = password {
            connection.execute_all(&[["AUTH", "default", password].map(str::to_owned).into()]).await?;
        }
        Ok(connection)
    }

    /// Whether the cache has closed the connection. Only call it while no reply is expected.
    pub fn is_closed(&mut self) -> bool {
        // Asks the kernel, as a connection pool does. On a busy machine, Tokio's readiness may be a second old.
        let socket = self.framed.get_ref().as_fd().try_clone_to_owned().map(std::net::TcpStream::from);
        let has_ended = socket.is_ok_and(|socket| matches!(socket.peek(&mut [0]), Ok(0)));
        has_ended || self.framed.next().now_or_never().is_some()
    }

    /// Waits until the cache closes the connection. Only call it while no reply is expected.
    pub async fn closed(&mut self) {
        self.framed.next().await;
    }

    /// Sends commands in a pipeline and calls `take` with the index and the reply of each. If this fails, commands for
    /// which `take` was not called have no reply.
    pub async fn exchange(&mut self, commands: &[Command], mut take: impl FnMut(usize, Reply)) -> Result<()> {
        for (chunk_index, chunk) in commands.chunks(MAX_PIPELINE).enumerate() {
            for command in chunk {
                self.framed.feed(frame(command)).await?;
            }
            timeout(REPLY_LIMIT, SinkExt::<BytesFrame>::flush(&mut self.framed))
                .await
                .context("the cache reads no commands")??;
            for index in 0..chunk.len() {
                let reply = timeout(REPLY_LIMIT, self.framed.next())
                    .await
                    .with_context(|| format!("no reply in {} s", REPLY_LIMIT.as_secs()))?;
                match reply {
                    Some(reply) => take(chunk_index * MAX_PIPELINE + index, reply.context("can't read the reply")?),
                    None => bail!("the cache closed the connection instead of replying"),
                }
            }
        }
        Ok(())
    }

    /// Sends commands and fails if one gets an error reply.
    pub async fn execute_all(&mut self, commands: &[Command]) -> Result<()> {
        let mut refused = None;
        let mut take = |index: usize, reply| {
            if let Reply::Error(text) = reply {
                refused = Some((index, text.to_string()));
            }
        };
        self.exchange(commands, &mut take).await?;
        let Some((index, text)) = refused else { return Ok(()) };
        bail!("'{}' answered: {text}", commands[index].iter().take(2).map(String::as_str).collect::<Vec<_>>().join(" "))
    }

    /// Sends one command and returns its reply. Fails if that is an error.
    pub async fn call(&mut self, command: &[&str]) -> Result<Reply> {
        let commands = [command.iter().map(ToString::to_string).collect()];
        let mut received = None;
        self.exchange(&commands, |_, reply| received = Some(reply)).await?;
        match received.context("the exchange ended without a reply")? {
            Reply::Error(text) => bail!("'{}' answered: {text}", command.join(" ")),
            reply => Ok(reply),
        }
    }

    /// Waits for the next message of a subscription.
    pub async fn receive(&mut self) -> Result<Reply> {
        let message = timeout(REPLY_LIMIT, self.framed.next()).await;
        let message = message.with_context(|| format!("no message in {} s", REPLY_LIMIT.as_secs()))?;
        message.context("the cache closed the connection")?.context("can't read the message")
    }

    /// The value of a key, if it exists.
    pub async fn get(&mut self, key: &str) -> Result<Option<String>> {
        match self.call(&["GET", key]).await? {
            Reply::Null => Ok(None),
            Reply::BulkString(value) => Ok(Some(String::from_utf8_lossy(&value).into_owned())),
            other => bail!("GET {key} answered {other:?}"),
        }
    }
}

fn frame(command: &[String]) -> BytesFrame {
    BytesFrame::Array(command.iter().map(|arg| BytesFrame::BulkString(arg.clone().into())).collect())
}

/// A command from borrowed arguments.
pub fn args<const N: usize>(args: [&str; N]) -> Command {
    args.map(str::to_owned).to_vec()
}

/// The first address of `host:port`, where `host` is a name or an IP address.
pub async fn resolve(address: &str) -> Result<SocketAddr> {
    tokio::net::lookup_host(address)
        .await
        .with_context(|| format!("can't resolve '{address}'"))?
        .next()
        .with_context(|| format!("'{address}' has no address"))
}
