//! A proxy between the nodes and PostgreSQL that counts connections and delays replies.

use anyhow::Result;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

pub(super) struct Relay {
    pub(super) port: u16,
    state: Arc<State>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct State {
    accepted: AtomicUsize,
    open: AtomicUsize,
    most_open: AtomicUsize,
    /// Connections with a lower number get no replies.
    held_below: watch::Sender<usize>,
}

impl Relay {
    pub(super) async fn start(server_port: u16) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();
        let state = Arc::<State>::default();
        let shared = state.clone();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let state = shared.clone();
                tokio::spawn(async move {
                    state.most_open.fetch_max(state.open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    let _ = relay(client, server_port, &state).await;
                    state.open.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
        Ok(Self { port, state, _task: AbortOnDropHandle::new(task) })
    }

    /// Holds back replies on the currently open connections until [`Self::release`]. New connections are not affected.
    pub(super) fn hold_replies(&self) {
        self.state.held_below.send_replace(self.state.accepted.load(Ordering::SeqCst));
    }

    pub(super) fn release(&self) {
        self.state.held_below.send_replace(0);
    }

    pub(super) fn open_connections(&self) -> usize {
        self.state.open.load(Ordering::SeqCst)
    }

    /// Returns the peak of concurrent connections since the last call.
    pub(super) fn take_most_connections(&self) -> usize {
        self.state.most_open.swap(self.open_connections(), Ordering::SeqCst)
    }
}

async fn relay(client: TcpStream, server_port: u16, state: &State) -> Result<()> {
    let number = state.accepted.fetch_add(1, Ordering::SeqCst);
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server_port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let replies = async {
        let mut buffer = vec![0; 64 << 10];
        let mut held_below = state.held_below.subscribe();
        while let count @ 1.. = from_server.read(&mut buffer).await? {
            held_below.wait_for(|below| number >= *below).await?;
            to_client.write_all(&buffer[..count]).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = copy(&mut from_client, &mut to_server) => Ok(result.map(drop)?),
        result = replies => result,
    }
}
