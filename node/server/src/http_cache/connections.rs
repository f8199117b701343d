//! Limits the connections to all origins' ports together.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::open_files;

/// One connection is allowed for this many bytes of `max_memory`: a full buffer on each side of the proxy.
const BYTES_PER_CONNECTION: u64 = 2 * mizuya_http_cache::SOCKET_BUFFER as u64;
const MIN_CONNECTIONS: u64 = 64;

pub(crate) struct Connections {
    /// Only counts, because the limit changes with `max_memory`.
    open: Arc<Semaphore>,
    refused: AtomicU64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ConnectionCounts {
    pub(crate) open: u64,
    pub(crate) limit: u64,
    pub(crate) refused: u64,
}

impl Default for Connections {
    fn default() -> Self {
        Self { open: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)), refused: AtomicU64::new(0) }
    }
}

impl Connections {
    pub(crate) fn counts(&self, max_bytes: u64) -> ConnectionCounts {
        ConnectionCounts {
            open: (Semaphore::MAX_PERMITS - self.open.available_permits()) as u64,
            limit: (max_bytes / BYTES_PER_CONNECTION).max(MIN_CONNECTIONS).min(open_files::for_http_services() as u64),
            refused: self.refused.load(Ordering::Relaxed),
        }
    }

    /// Returns `None` if the connection is above the limit.
    pub(super) fn admit(&self, max_bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permit = self.open.clone().try_acquire_owned().ok()?;
        let counts = self.counts(max_bytes);
        if counts.open <= counts.limit {
            return Some(permit);
        }
        self.refused.fetch_add(1, Ordering::Relaxed);
        None
    }
}
