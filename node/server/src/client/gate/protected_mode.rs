//! Refuses clients on other machines while a port is in protected mode.

use std::{net::SocketAddr, time::Duration};

use mizuya_settings::{DataPort, Settings};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink},
    time::timeout,
};

/// How long a refused client may keep its connection, and how many of its bytes are discarded meanwhile.
const DENY_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DISCARDED: u64 = 1 << 20;

/// Whether the port must refuse a client with this address.
pub(crate) fn is_denied(settings: &Settings, port: DataPort, client: SocketAddr) -> bool {
    settings.is_protected(port) && !client.ip().to_canonical().is_loopback()
}

/// Sends the reason, and closes the connection.
pub(crate) async fn deny(mut stream: impl AsyncRead + AsyncWrite + Unpin, reason: &[u8]) {
    let send = async {
        stream.write_all(reason).await?;
        stream.shutdown().await?;
        // Closing a socket with unread bytes resets the connection, which may discard the reason.
        copy(&mut stream.take(MAX_DISCARDED), &mut sink()).await
    };
    let _ = timeout(DENY_TIMEOUT, send).await;
}
