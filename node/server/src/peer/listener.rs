//! Accepts connections to the peer port, with TLS where the cluster has certificates.
//!
//! The first eight bytes identify the protocol: a peer stream, which [`incoming`](super::incoming) serves, or gRPC for
//! the admin service.

use std::{
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt;
use mizuya_wire::admin::admin_server::AdminServer;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    net::TcpListener,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{either::Either, sync::CancellationToken};
use tonic::transport::{Server, server::Connected};

use super::{
    PeerPort,
    admin_service::AdminService,
    caller::{Caller, authenticate},
    frames::{OPENING_TIMEOUT, PREFACE, frames, prepare},
    incoming::IncomingStreams,
};
use crate::{
    injected_faults::panic_if_injected,
    login_budget::{MeteredSocket, REFUSAL_BYTES, TLS_BYTES},
    security::{Security, Socket, metered, unbuffered},
};

/// Limit on admin connections with a certificate. The others only get an error, and stay in the login budget.
const MAX_ADMIN_CONNECTIONS: usize = 256;
/// Concurrent requests on one connection to the admin service.
const MAX_ADMIN_REQUESTS: u32 = 64;
/// The first bytes of HTTP/2 and so of gRPC.
const HTTP2: [u8; 8] = *b"PRI * HT";
/// The kernel closes a connection whose peer acknowledges nothing for this long.
const SILENCE: Duration = Duration::from_secs(20);
/// After this long without a request a caller of the admin service is pinged, and dropped if it does not answer in
/// time.
const ADMIN_PING_AFTER: Duration = Duration::from_secs(10);
const ADMIN_PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an accept error, such as running out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves the peer port until `stop`.
pub(crate) async fn serve(
    listener: TcpListener,
    port: PeerPort,
    stop: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let (admin, admin_connections) = mpsc::channel(MAX_ADMIN_CONNECTIONS);
    let admin_service = Server::builder()
        .max_concurrent_streams(MAX_ADMIN_REQUESTS)
        .http2_keepalive_interval(Some(ADMIN_PING_AFTER))
        .http2_keepalive_timeout(Some(ADMIN_PING_TIMEOUT))
        .add_service(AdminServer::with_interceptor(AdminService::new(port.clone()), authenticate(port.clone())))
        .serve_with_incoming_shutdown(
            ReceiverStream::new(admin_connections).map(Ok::<_, io::Error>),
            stop.clone().cancelled_owned(),
        );
    let acceptor = Arc::new(Acceptor {
        security: port.security.clone(),
        streams: IncomingStreams::new(port.clone()),
        admin,
        admin_permits: Arc::new(Semaphore::new(MAX_ADMIN_CONNECTIONS)),
    });
    let mut admin_service = pin!(admin_service);
    tokio::select! {
        ended = &mut admin_service => ended,
        () = accept(listener, &port, acceptor, stop) => admin_service.await,
    }
}

async fn accept(listener: TcpListener, port: &PeerPort, acceptor: Arc<Acceptor>, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, address)) => {
                    let acceptor = acceptor.clone();
                    let budget = port.gate.login_budget.clone();
                    let identify = move |socket, _| acceptor.identify(MeteredSocket::new(socket, &budget), address);
                    port.threads.serve(&mut connections, socket, identify).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection to the peer port; trying again");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = stop.cancelled() => break,
        }
    }
    drop(listener);
    connections.shutdown().await;
}

struct Acceptor {
    security: Arc<Security>,
    streams: IncomingStreams,
    admin: mpsc::Sender<AdminSocket>,
    admin_permits: Arc<Semaphore>,
}

impl Acceptor {
    /// Detects a connection's protocol and serves it.
    async fn identify(self: Arc<Self>, socket: MeteredSocket, address: SocketAddr) {
        let (mut socket, caller, first) = match timeout(OPENING_TIMEOUT, self.read_preface(socket, address)).await {
            Ok(Ok(identified)) => identified,
            Ok(Err(error)) => return tracing::debug!(%address, %error, "a connection to the peer port failed"),
            Err(_) => return tracing::debug!(%address, "a connection to the peer port timed out before sending data"),
        };
        if !caller.is_member {
            metered(&mut socket).charge(REFUSAL_BYTES);
        }
        match first {
            PREFACE => {
                // Boxed, or each connection would take the memory of a stream before it has logged in.
                if let Err(error) = Box::pin(self.streams.serve(frames(socket), caller)).await {
                    tracing::debug!(%address, %error, "cannot accept a peer's stream");
                }
            }
            HTTP2 => {
                let permit = caller.is_member.then(|| self.admin_permits.clone().try_acquire_owned());
                let Ok(permit) = permit.transpose() else {
                    return tracing::debug!(%address, "too many connections to the admin service");
                };
                if caller.is_member {
                    metered(&mut socket).trust();
                }
                let first = Bytes::copy_from_slice(&first);
                let _ = self.admin.send(AdminSocket { first, socket, caller, _permit: permit }).await;
            }
            _ => tracing::debug!(%address, "a connection to the peer port speaks an unknown protocol"),
        }
    }

    async fn read_preface(
        &self,
        mut socket: MeteredSocket,
        address: SocketAddr,
    ) -> io::Result<(Socket, Caller, [u8; 8])> {
        panic_if_injected("peer-handshake");
        prepare(socket.tcp(), SILENCE)?;
        let (mut socket, is_member) = match self.security.secrets() {
            Some(secrets) => {
                socket.charge(TLS_BYTES);
                let socket = TlsAcceptor::from(secrets.server.clone()).accept(unbuffered(socket)).await?;
                let is_member = socket.get_ref().1.peer_certificates().is_some();
                (Either::Left(TlsStream::from(socket)), is_member)
            }
            None => (Either::Right(socket), true),
        };
        let mut first = [0; PREFACE.len()];
        socket.read_exact(&mut first).await?;
        Ok((socket, Caller { address, is_member }, first))
    }
}

/// A connection to the admin service. The bytes that were read to identify it are given to gRPC first.
struct AdminSocket {
    first: Bytes,
    socket: Socket,
    caller: Caller,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Connected for AdminSocket {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller
    }
}

impl AsyncRead for AdminSocket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.socket).poll_read(context, into);
        }
        let bytes = self.first.len().min(into.remaining());
        into.put_slice(&self.first.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AdminSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, from)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
