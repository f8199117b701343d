//! Authenticates callers of the peer port (rule O20, certificates).

use std::net::SocketAddr;

use mizuya_store::clock::Millis;
use tonic::{Request, Status, service::Interceptor};

use super::PeerPort;
use crate::security::refusals::Refusals;

#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) address: SocketAddr,
    /// The caller has a certificate of this cluster, or the cluster runs without certificates.
    pub(super) is_member: bool,
}

impl Caller {
    /// Refuses, counts and logs a caller without a certificate. A certificate of another CA fails earlier, in the TLS
    /// handshake.
    pub(super) fn check(self, refusals: &Refusals, now: Millis) -> Result<(), &'static str> {
        if self.is_member {
            return Ok(());
        }
        refusals.caller_refused(&self.address.to_string(), now);
        Err("the peer port needs a client certificate of this cluster (tls.crt and tls.key from its security folder)")
    }
}

/// Returns the check that every gRPC request passes before its method runs.
pub(super) fn authenticate(port: PeerPort) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let caller = request.extensions().get::<Caller>().copied();
        let caller = caller.ok_or_else(|| Status::internal("the connection has no peer identity"))?;
        caller.check(&port.refusals, port.engine.clock().now).map_err(Status::permission_denied)?;
        Ok(request)
    }
}
