//! Counts and logs peer connections and gossip datagrams that failed authentication.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_session::LogLimit;
use mizuya_store::clock::Millis;

/// Minimum interval between log messages of one kind.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Refusals since the start, for log and metrics.
#[derive(Default)]
pub struct Refusals {
    callers: Counter,
    datagrams: Counter,
}

#[derive(Default)]
struct Counter {
    count: AtomicU64,
    log: LogLimit,
}

impl Counter {
    /// Returns the new count if it should be logged.
    fn add(&self, now: Millis) -> Option<u64> {
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        self.log.allows(now, LOG_EVERY).then_some(count)
    }
}

impl Refusals {
    pub(crate) fn caller_refused(&self, from: &str, now: Millis) {
        if let Some(count) = self.callers.add(now) {
            tracing::warn!(
                from,
                count,
                "refused a connection to the peer port: the caller has no certificate of this cluster"
            );
        }
    }

    pub(crate) fn datagram_refused(&self, from: &str, other_key: bool, reason: &str, now: Millis) {
        if let Some(count) = self.datagrams.add(now) {
            tracing::warn!(from, count, other_key, "dropped a gossip datagram: {reason}");
        }
    }

    /// Callers of the peer port without a certificate of this cluster.
    pub fn callers(&self) -> u64 {
        self.callers.count.load(Ordering::Relaxed)
    }

    /// Gossip datagrams that could not be decrypted.
    pub fn datagrams(&self) -> u64 {
        self.datagrams.count.load(Ordering::Relaxed)
    }
}
