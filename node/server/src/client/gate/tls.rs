//! TLS for the client port and the ports of `origins`. TLS and plaintext clients can share a port, because no command
//! or HTTP request begins with the first byte of a TLS handshake.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures::{pending, poll};
use mizuya_pki::{
    CERTIFICATE, Certificate, Files, file,
    tls::{self, ClientCertificates},
};
use rustls::{ServerConfig, server::Acceptor};
use tokio::{
    io::AsyncWriteExt,
    sync::Semaphore,
    task::yield_now,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use crate::{
    client::stream::Stream,
    login_budget::{LoginBudget, MeteredSocket, TLS_BYTES},
};

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;
/// Timeout for a connection's first byte, and again for the handshake, without its waits for a [`TURN`]. Only plaintext
/// clients may stay silent for longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

thread_local! {
    /// The permit to compute a step of a handshake on this thread.
    static TURN: Arc<Semaphore> = Arc::new(Semaphore::new(1));
    /// The permit to queue for a handshake's first turn, so that those that have begun finish before a crowd begins.
    static FIRST_STEP: Arc<Semaphore> = Arc::new(Semaphore::new(1));
}

/// Counts the clients that got no connection. Port checks, which send nothing, don't count.
#[derive(Default)]
pub(super) struct TlsFailures {
    pub(super) handshakes: AtomicU64,
    pub(super) plaintext: AtomicU64,
}

pub(super) struct Tls {
    config: Arc<ServerConfig>,
    is_optional: bool,
    /// The certificate's expiry, in Unix seconds.
    pub(super) expires_at: i64,
    /// The certificate's DNS names.
    pub(super) names: Vec<String>,
}

impl Tls {
    /// The error names the file that is missing or wrong.
    pub(super) fn load(files: &Files, settings: &mizuya_settings::Tls) -> Result<Self, mizuya_pki::Error> {
        let clients =
            if settings.client_certificates { ClientCertificates::Required } else { ClientCertificates::Ignored };
        let config = tls::server(files, clients)?;
        let Certificate { expires_at, names, .. } = Certificate::first(file(files, CERTIFICATE)?, CERTIFICATE)?;
        Ok(Self { config: Arc::new(config), is_optional: settings.optional, expires_at, names })
    }

    /// Waits for the client's first byte, and starts TLS if it begins a handshake. If TLS is required, a plaintext
    /// client is sent `refusal`, and the call fails.
    pub(super) async fn accept(
        &self,
        mut stream: MeteredSocket,
        refusal: &[u8],
        failures: &TlsFailures,
        budget: &LoginBudget,
    ) -> io::Result<Stream> {
        let mut first = [0];
        let is_silent = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await.unwrap_or(Ok(0))? == 0;
        if !is_silent && first[0] == HANDSHAKE {
            // Boxed, because the connection's future would otherwise keep this call's memory until it closes.
            let secured = Box::pin(handshake(stream, self.config.clone(), budget)).await;
            failures.handshakes.fetch_add(u64::from(secured.is_err()), Ordering::Relaxed);
            return Ok(Stream::Tls(Box::new(secured?)));
        }
        if !self.is_optional {
            failures.plaintext.fetch_add(u64::from(!is_silent), Ordering::Relaxed);
            timeout(HANDSHAKE_TIMEOUT, stream.write_all(refusal)).await??;
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the client did not start a TLS handshake"));
        }
        Ok(Stream::Plain(stream))
    }
}

/// Performs the TLS handshake. The key exchange costs as much CPU time as hundreds of commands, so each thread computes
/// one step at a time, and serves other clients in between. It is the second step if the client has begun with another
/// curve than rustls prefers.
async fn handshake(
    mut stream: MeteredSocket,
    config: Arc<ServerConfig>,
    budget: &LoginBudget,
) -> io::Result<TlsStream<MeteredSocket>> {
    stream.charge(TLS_BYTES);
    let mut deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let hello = timeout_at(deadline, LazyConfigAcceptor::new(Acceptor::default(), stream)).await??;
    // Creating the stream computes the first step.
    let mut steps = pin!(async { hello.into_stream(config).await });
    let mut is_first = true;
    while Instant::now() < deadline {
        let began = Instant::now();
        let queued = budget.count_queued();
        let first_step = if is_first { Some(FIRST_STEP.with(Arc::clone).acquire_owned().await) } else { None };
        let turn = TURN.with(Arc::clone).acquire_owned().await;
        drop((queued, first_step));
        yield_now().await;
        if let Poll::Ready(result) = poll!(&mut steps) {
            return result;
        }
        drop(turn);
        is_first = false;
        deadline += began.elapsed();
        // The socket or the timer wakes the task.
        let _ = timeout_at(deadline, async { pending!() }).await;
    }
    Err(io::ErrorKind::TimedOut.into())
}
