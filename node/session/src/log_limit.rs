//! Keeps a log line that clients can cause from flooding the log.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::clock::Millis;

/// Limits how often one kind of line is logged.
#[derive(Default)]
pub struct LogLimit {
    last: AtomicU64,
}

impl LogLimit {
    /// Whether `every` has passed since this last returned true.
    pub fn allows(&self, now: Millis, every: Duration) -> bool {
        let last = self.last.load(Ordering::Relaxed);
        let is_due = last == 0 || Millis(last) + every <= now;
        is_due && self.last.compare_exchange(last, now.0.max(1), Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_logged_once_per_interval() {
        let limit = LogLimit::default();
        let logged: Vec<u64> = (0..100).filter(|now| limit.allows(Millis(*now), Duration::from_millis(40))).collect();
        assert_eq!(logged, [0, 41, 81]);
    }
}
