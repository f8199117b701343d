//! Throttles heavy writers while the process is near its memory limit.
//!
//! Evicting small entries for large ones frees memory only when whole pages become free, and large values can arrive
//! faster than that. So all connections together may then read about 64 MB/s: a connection waits 4 ms for each 256 KiB
//! that it has read, and the waits are serialized.
//!
//! The memory watcher may be late, and clients can send a gigabyte per second. So each check grants an allowance, and
//! the throttle switches itself on when that is used up.

use std::{
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};

/// A connection waits for [`PAUSE`] each time it has read this many bytes.
const BYTES_PER_PAUSE: usize = 256 << 10;
const PAUSE: Duration = Duration::from_millis(4);
/// Smaller reads fill memory slowly, and would make the threads contend for the allowance.
const SMALLEST_CHARGED: usize = 16 << 10;

/// The throttle that all client connections share.
pub struct ReadThrottle {
    is_on: watch::Sender<bool>,
    /// Bytes read that don't yet add up to a pause.
    unthrottled_bytes: Mutex<usize>,
    /// Bytes that may be read at full speed until the next check.
    allowance: AtomicI64,
    waits: AtomicU64,
}

impl Default for ReadThrottle {
    fn default() -> Self {
        Self {
            is_on: watch::Sender::new(false),
            unthrottled_bytes: Mutex::default(),
            allowance: AtomicI64::new(i64::MAX),
            waits: AtomicU64::new(0),
        }
    }
}

impl ReadThrottle {
    /// Connections check this before they call [`ReadThrottle::wait`], which takes a lock.
    pub(crate) fn is_on(&self) -> bool {
        *self.is_on.borrow()
    }

    /// Replaces the allowance. With 0 bytes, the throttle is on.
    pub(super) fn allow(&self, bytes: u64) {
        self.allowance.store(i64::try_from(bytes).unwrap_or(i64::MAX), Ordering::Relaxed);
        self.set(bytes == 0);
    }

    /// Deducts a read from the allowance.
    pub(crate) fn charge(&self, bytes: usize) {
        if bytes >= SMALLEST_CHARGED && self.allowance.fetch_sub(bytes as i64, Ordering::Relaxed) <= bytes as i64 {
            self.set(true);
        }
    }

    fn set(&self, on: bool) {
        self.is_on.send_if_modified(|is_on| std::mem::replace(is_on, on) != on);
    }

    /// How often a connection had to wait, for the metrics.
    pub(crate) fn waits(&self) -> u64 {
        self.waits.load(Ordering::Relaxed)
    }

    /// Waits for the pause that reading `bytes` incurs, or until the throttle is off. A cancelled wait is not charged.
    pub(crate) async fn wait(&self, bytes: usize) {
        let mut unthrottled_bytes = self.unthrottled_bytes.lock().await;
        let (pause, rest) = pause(*unthrottled_bytes + bytes);
        if self.is_on() && !pause.is_zero() {
            let _ = timeout(pause, self.is_on.subscribe().wait_for(|is_on| !is_on)).await;
            self.waits.fetch_add(1, Ordering::Relaxed);
        }
        *unthrottled_bytes = rest;
    }
}

/// Returns the pause for `bytes`, and the remainder to carry over.
fn pause(bytes: usize) -> (Duration, usize) {
    (PAUSE * (bytes / BYTES_PER_PAUSE) as u32, bytes % BYTES_PER_PAUSE)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_throttle_does_not_wait_for_a_late_check() {
        let throttle = ReadThrottle::default();
        throttle.allow(1 << 20);
        throttle.charge(512 << 10);
        assert!(!throttle.is_on());
        throttle.charge(512 << 10);
        assert!(throttle.is_on());
        throttle.allow(1 << 20);
        assert!(!throttle.is_on());
    }

    #[tokio::test]
    async fn connections_wait_one_after_the_other_for_what_they_read_until_the_throttle_is_off() {
        const LIMIT: Duration = Duration::from_secs(20);
        const HOURS: usize = BYTES_PER_PAUSE * 250 * 36_000;
        let throttle = ReadThrottle::default();
        let order = std::sync::Mutex::new(Vec::new());
        timeout(LIMIT, throttle.wait(HOURS)).await.unwrap();
        throttle.set(true);
        // A remainder is carried over to the next wait.
        assert_eq!(throttle.wait(BYTES_PER_PAUSE - 1).now_or_never(), Some(()));
        assert_eq!(throttle.wait(1).now_or_never(), None);
        let waits = async |bytes: usize| {
            throttle.wait(bytes).await;
            order.lock().unwrap().push(bytes);
        };
        timeout(LIMIT, async { tokio::join!(waits(9 * BYTES_PER_PAUSE), waits(0)) }).await.unwrap();
        assert_eq!(*order.lock().unwrap(), [9 * BYTES_PER_PAUSE, 0]);
        assert_eq!(throttle.waits(), 1);
        assert_eq!(pause(9 * BYTES_PER_PAUSE + 5), (Duration::from_millis(36), 5));
        let turn_off = async {
            tokio::task::yield_now().await;
            throttle.set(false);
        };
        timeout(LIMIT, async { tokio::join!(waits(HOURS), waits(HOURS), turn_off) }).await.unwrap();
    }
}
