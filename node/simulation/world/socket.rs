//! The kernel's part of a client's connection: the bytes under way, and which side has closed.

use std::time::Duration;

use bytes::BytesMut;
use mizuya_session::{Ages, Socket};

#[derive(Default)]
pub(crate) struct Kernel {
    /// The simulated time, as of the node's last look.
    pub(crate) now: u64,
    /// Bytes that the node has not read.
    pub(crate) to_node: BytesMut,
    /// Bytes that the client has not read. The node can't write more than `window`.
    pub(crate) to_client: BytesMut,
    pub(crate) window: usize,
    /// When the client, and when the node last sent data.
    pub(crate) last_data: u64,
    pub(crate) last_sent: u64,
    /// When the client has closed its sending side.
    pub(crate) closed_by_client: Option<u64>,
    /// The client has closed both sides, so a write fails.
    pub(crate) is_abandoned: bool,
    pub(crate) is_closed_by_node: bool,
}

impl Kernel {
    /// Whether a write would make progress or fail.
    pub(crate) fn is_writable(&self) -> bool {
        self.to_client.len() < self.window || self.is_abandoned
    }

    /// Whether a read would return bytes or the end of the stream.
    pub(crate) fn is_readable(&self) -> bool {
        !self.to_node.is_empty() || self.closed_by_client.is_some()
    }
}

impl Socket for Kernel {
    fn is_closed_by_client(&self) -> bool {
        self.closed_by_client.is_some()
    }

    fn ages(&self) -> Option<Ages> {
        let age = |time: u64| Duration::from_millis(self.now - time);
        Some(Ages { data: age(self.last_data), sent: age(self.last_sent), close: self.closed_by_client.map(age) })
    }

    fn unread_bytes(&self) -> usize {
        self.to_node.len()
    }

    fn unacknowledged_bytes(&self) -> usize {
        0
    }

    fn is_throttled(&self, _: usize) -> bool {
        false
    }
}
