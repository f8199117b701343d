//! The checks that a client passes before it has a session: TLS and protected mode.
//!
//! Users, passwords and the port's certificate are read from directories, because Kubernetes mounts Secrets that way
//! and updates them while the node runs. [`reload`] detects changes.

mod protected_mode;
pub(crate) mod reload;
mod tls;

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use mizuya_session::access::Access;
use mizuya_wire::{admin::StatusReply, stats::Stats};
use parking_lot::Mutex;

pub(crate) use self::protected_mode::{deny, is_denied};
pub use self::reload::AccessError;
use super::stream::Stream;
use crate::login_budget::{LoginBudget, MeteredSocket};

/// The TLS configuration of the client port, and the users that its files define.
#[derive(Default)]
pub(crate) struct Gate {
    pub(crate) access: Arc<Access>,
    /// Shared with the peer port and the ports of origins.
    pub(crate) login_budget: Arc<LoginBudget>,
    tls: ArcSwap<Option<tls::Tls>>,
    /// Fingerprint of the loaded password and TLS files, as defined in [`mizuya_settings::credentials`].
    fingerprint: ArcSwap<Vec<u8>>,
    /// Revision of the settings file that the rules were loaded from.
    revision: ArcSwap<String>,
    /// Why no client may connect yet: the files were unusable when the node started.
    closed: ArcSwapOption<String>,
    loaded: Mutex<reload::Loaded>,
    tls_failures: tls::TlsFailures,
}

impl Gate {
    /// Whether a new connection must go through `accept`: TLS is configured, or the port refuses all clients.
    pub(super) fn needs_accept(&self) -> bool {
        self.tls.load().is_some() || self.closed.load().is_some()
    }

    /// Starts TLS if the client asks for it. If TLS is required, plaintext clients get `refusal`.
    pub(crate) async fn accept(&self, stream: MeteredSocket, refusal: &[u8]) -> io::Result<Stream> {
        self.ready().map_err(io::Error::other)?;
        match &*self.tls.load_full() {
            Some(tls) => tls.accept(stream, refusal, &self.tls_failures, &self.login_budget).await,
            None => Ok(Stream::Plain(stream)),
        }
    }

    /// Returns `Ok` if clients can connect, or else the reason why they can't.
    pub(crate) fn ready(&self) -> Result<(), String> {
        self.closed.load().as_deref().map_or(Ok(()), |reason| Err(format!("clients can't connect: {reason}")))
    }

    /// Adds the client port's fields to the node's status.
    pub(crate) fn complete(&self, mut status: StatusReply) -> StatusReply {
        status.credentials = self.fingerprint.load().to_vec().into();
        status.settings_revision.clone_from(&self.revision.load());
        if let Err(reason) = self.ready() {
            status.ready = false;
            status.not_ready_because = reason;
        }
        status
    }

    /// Adds the certificate's names and the failed TLS connections.
    pub(crate) fn complete_stats(&self, stats: &mut Stats) {
        stats.certificate_names = self.tls.load().as_ref().as_ref().map(|tls| tls.names.clone());
        stats.traffic.failed_handshakes = self.tls_failures.handshakes.load(Ordering::Relaxed);
        stats.traffic.refused_plaintext = self.tls_failures.plaintext.load(Ordering::Relaxed);
    }

    /// Returns the expiry of the client port's certificate in Unix seconds, or `None` without TLS.
    pub(crate) fn certificate_expiry(&self) -> Option<i64> {
        self.tls.load().as_ref().as_ref().map(|tls| tls.expires_at)
    }
}
