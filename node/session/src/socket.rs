//! What a connection knows about its socket, besides the bytes.

use std::{net::SocketAddr, time::Duration};

/// The state of a socket, which a connection asks for only when it is late or closing.
pub trait Socket {
    /// Whether the client has closed at least its sending side, or has reset the connection. The kernel knows that
    /// before the preceding bytes are read.
    fn is_closed_by_client(&self) -> bool;

    /// Returns `None` if the system doesn't tell.
    fn ages(&self) -> Option<Ages>;

    /// Returns at least the number of bytes that have arrived and were not read.
    fn unread_bytes(&self) -> usize;

    /// Returns the written bytes that the client's kernel has not acknowledged.
    fn unacknowledged_bytes(&self) -> usize;

    /// Whether a read of this many bytes has to wait, because the process is near its memory limit. Asked before each
    /// read.
    fn is_throttled(&self, wanted: usize) -> bool;
}

/// The age of a socket's last segments, to within a few milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Ages {
    /// The last data from the client.
    pub data: Duration,
    /// The last data that this side has sent, or else the handshake.
    pub sent: Duration,
    /// `None` if the socket is open, or if the time of the close is unknown, as after a reset.
    pub close: Option<Duration>,
}

/// The two ends of a socket.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    pub peer: SocketAddr,
    pub local: SocketAddr,
    pub transport: Transport,
}

/// Whether a connection is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Tls,
}
