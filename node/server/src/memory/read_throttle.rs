//! Throttles heavy writers while the process is near its memory limit.
//!
//! Evicting small entries for large ones frees memory only when whole pages become free, and large values can arrive
//! faster than that. So all connections together may then read at most 64 MB/s: a connection waits for the bytes that
//! it has read, and the waits are serialized. No fixed rate would be safe, because defragmentation takes CPU time that
//! the node may lack. So the rate falls as the process grows, until it matches that at which pages are freed.
//!
//! Each member's stream of changes has a similar rate for itself. Otherwise a replica would have to store what
//! primaries with more memory or CPU time can.
//!
//! The memory watcher may be late, and clients can send a gigabyte per second. So each check grants an allowance, and
//! the throttle switches itself on when that is used up.

use std::{
    sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use tokio::{sync::Mutex, time::sleep};

const PAUSE: Duration = Duration::from_millis(4);
/// The bytes that one [`PAUSE`] pays for, at the highest rate.
const MOST_PER_PAUSE: usize = 256 << 10;
/// At the lowest rate, writes still arrive, so that they fail instead of hanging if the process never shrinks.
const LEAST_PER_PAUSE: usize = 1 << 10;
/// Smaller reads fill memory slowly, and would make the threads contend for the allowance.
const SMALLEST_CHARGED: usize = 16 << 10;

/// The throttle that all client connections share.
pub struct ReadThrottle {
    /// Bytes read that don't yet add up to a pause.
    unthrottled_bytes: Mutex<usize>,
    /// Bytes that may be read at full speed until the next check.
    allowance: AtomicI64,
    bytes_per_pause: AtomicUsize,
    stream_bytes_per_pause: AtomicUsize,
    waits: AtomicU64,
}

impl Default for ReadThrottle {
    fn default() -> Self {
        Self {
            unthrottled_bytes: Mutex::default(),
            allowance: AtomicI64::new(i64::MAX),
            bytes_per_pause: AtomicUsize::new(MOST_PER_PAUSE),
            stream_bytes_per_pause: AtomicUsize::new(MOST_PER_PAUSE),
            waits: AtomicU64::new(0),
        }
    }
}

impl ReadThrottle {
    /// Connections check this before they call [`ReadThrottle::wait`], which takes a lock.
    pub(crate) fn is_on(&self) -> bool {
        self.allowance.load(Ordering::Relaxed) <= 0
    }

    /// Replaces the allowance. Further bytes of all clients are read at `rate`, and those of each peer's stream at
    /// `stream_rate`. Both are shares of the highest rate.
    pub(super) fn allow(&self, bytes: u64, rate: f64, stream_rate: f64) {
        self.allowance.store(i64::try_from(bytes).unwrap_or(i64::MAX), Ordering::Relaxed);
        self.bytes_per_pause.store(bytes_per_pause(rate), Ordering::Relaxed);
        self.stream_bytes_per_pause.store(bytes_per_pause(stream_rate), Ordering::Relaxed);
    }

    /// Deducts a read from the allowance.
    pub(crate) fn charge(&self, bytes: usize) {
        if bytes >= SMALLEST_CHARGED {
            self.allowance.fetch_sub(bytes as i64, Ordering::Relaxed);
        }
    }

    /// How often a connection had to wait, for the metrics.
    pub(crate) fn waits(&self) -> u64 {
        self.waits.load(Ordering::Relaxed)
    }

    /// Waits for the pauses that reading `bytes` incurs, or until the throttle is off. A cancelled wait is not charged.
    pub(crate) async fn wait(&self, bytes: usize) {
        self.pause(&self.bytes_per_pause, &mut *self.unthrottled_bytes.lock().await, bytes, || {}).await;
    }

    /// As [`ReadThrottle::wait`], for a peer's stream, which keeps its own remainder. Calls `on_pause`
    /// every few milliseconds.
    pub(crate) async fn wait_alone(&self, unthrottled_bytes: &mut usize, bytes: usize, on_pause: impl FnMut()) {
        self.pause(&self.stream_bytes_per_pause, unthrottled_bytes, bytes, on_pause).await;
    }

    async fn pause(
        &self,
        per_pause: &AtomicUsize,
        unthrottled_bytes: &mut usize,
        bytes: usize,
        mut on_pause: impl FnMut(),
    ) {
        let total = *unthrottled_bytes + bytes;
        let mut rest = total;
        while self.is_on()
            && let Some(after_pause) = rest.checked_sub(per_pause.load(Ordering::Relaxed))
        {
            on_pause();
            sleep(PAUSE).await;
            rest = after_pause;
        }
        self.waits.fetch_add(u64::from(rest < total), Ordering::Relaxed);
        *unthrottled_bytes = rest % MOST_PER_PAUSE;
    }
}

fn bytes_per_pause(rate: f64) -> usize {
    LEAST_PER_PAUSE.max((MOST_PER_PAUSE as f64 * rate) as usize)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::{Instant, timeout};

    use super::*;

    #[test]
    fn the_throttle_does_not_wait_for_a_late_check() {
        let throttle = ReadThrottle::default();
        throttle.allow(1 << 20, 1.0, 1.0);
        throttle.charge(512 << 10);
        assert!(!throttle.is_on());
        throttle.charge(512 << 10);
        assert!(throttle.is_on());
        throttle.allow(1 << 20, 1.0, 1.0);
        assert!(!throttle.is_on());
    }

    #[tokio::test]
    async fn a_lower_rate_pauses_after_fewer_bytes_and_a_remainder_is_carried_over() {
        for (rate, bytes) in [(1.0, MOST_PER_PAUSE), (0.25, MOST_PER_PAUSE / 4), (0.0, LEAST_PER_PAUSE)] {
            let throttle = ReadThrottle::default();
            throttle.allow(0, rate, 1.0);
            assert_eq!(throttle.wait(bytes - 1).now_or_never(), Some(()));
            assert_eq!(throttle.wait(1).now_or_never(), None);
        }
    }

    #[tokio::test]
    async fn connections_wait_one_after_the_other_for_what_they_read_until_the_throttle_is_off() {
        const LIMIT: Duration = Duration::from_secs(20);
        const HOURS: usize = MOST_PER_PAUSE * 250 * 36_000;
        let throttle = ReadThrottle::default();
        let order = std::sync::Mutex::new(Vec::new());
        timeout(LIMIT, throttle.wait(HOURS)).await.unwrap();
        throttle.allow(0, 1.0, 1.0);
        let waits = async |bytes: usize| {
            throttle.wait(bytes).await;
            order.lock().unwrap().push(bytes);
        };
        let began = Instant::now();
        timeout(LIMIT, async { tokio::join!(waits(9 * MOST_PER_PAUSE), waits(0)) }).await.unwrap();
        assert!(began.elapsed() >= 9 * PAUSE);
        assert_eq!(*order.lock().unwrap(), [9 * MOST_PER_PAUSE, 0]);
        assert_eq!(throttle.waits(), 1);
        let turn_off = async {
            tokio::task::yield_now().await;
            throttle.allow(1, 1.0, 1.0);
        };
        timeout(LIMIT, async { tokio::join!(waits(HOURS), waits(HOURS), turn_off) }).await.unwrap();
    }
}
