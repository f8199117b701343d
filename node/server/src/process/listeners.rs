//! Opens the sockets that the settings name.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use mizuya_settings::{DataPort, Mode, Settings};
use tokio::net::{TcpListener, UdpSocket};

use crate::{
    security::{Security, SecurityError},
    threads::listen_at,
};

/// The sockets of a node. A port that is `None` is not served.
#[derive(Default)]
pub struct Listeners {
    /// For clients: `bind_addr`.
    pub client: Option<TcpListener>,
    /// For streams and gossip of other members: the client port + 2, over TCP and UDP.
    pub peer: Option<(TcpListener, UdpSocket)>,
    /// For health, metrics and statistics: `http_addr`.
    pub http: Option<TcpListener>,
}

/// An address is in use, or does not belong to this machine.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {address} for {purpose}: {source}; change bind_addr or http_addr, or stop the program that uses it"
)]
pub struct ListenError {
    purpose: &'static str,
    address: SocketAddr,
    source: io::Error,
}

impl Listeners {
    /// Opens all sockets of a program that only runs a node.
    pub async fn bind(settings: &Settings) -> Result<Self, ListenError> {
        let http = listen("HTTP", settings, settings.http_addr)?;
        Ok(Self { http: Some(http), ..Self::bind_embedded(settings).await? })
    }

    /// Opens the sockets of a node inside another program, which has its own HTTP port.
    pub async fn bind_embedded(settings: &Settings) -> Result<Self, ListenError> {
        let client = listen("clients", settings, settings.client_address())?;
        let peer = if has_peer_port(settings) { Some(bind_peer(settings).await?) } else { None };
        Ok(Self { client: Some(client), peer, http: None })
    }
}

async fn bind_peer(settings: &Settings) -> Result<(TcpListener, UdpSocket), ListenError> {
    let mut address = settings.client_address();
    address.set_port(settings.gossip_port());
    if settings.is_protected(DataPort::Peer) {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
        tracing::warn!(
            "protected mode: other machines can't join; set security.dir (--security-dir), or in a trusted network \
             bind_addr (--bind-addr)"
        );
    }
    let streams = listen("peers", settings, address)?;
    let gossip = UdpSocket::bind(&settings.listen_at(address)[..]).await;
    Ok((streams, gossip.map_err(|source| ListenError { purpose: "gossip", address, source })?))
}

fn listen(purpose: &'static str, settings: &Settings, address: SocketAddr) -> Result<TcpListener, ListenError> {
    listen_at(&settings.listen_at(address)).map_err(|source| ListenError { purpose, address, source })
}

/// Whether to open the peer port. A standalone node needs it only for the admin service, and skips it if security is
/// not configured, so that it needs no certificates.
fn has_peer_port(settings: &Settings) -> bool {
    settings.mode == Mode::Ha || settings.security.dir.is_some() || settings.security.insecure
}

/// Reads the certificates, which a node without a peer port does not need.
pub(super) fn load_security(settings: &Settings) -> Result<Security, SecurityError> {
    match Security::load(settings) {
        Err(SecurityError::NotConfigured) if !has_peer_port(settings) => Ok(Security::Insecure),
        other => other,
    }
}
