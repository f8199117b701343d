//! Client limits on this node: connection count, idle timeout, and commands per second for each user.
//!
//! A user above its rate limit gets backpressure, not errors: its next commands wait, on all its connections.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use mizuya_settings::ClientLimits;
use mizuya_store::clock::Millis;

/// Limits for all connections, updated when the settings are reloaded.
pub(crate) struct ConnectionLimits {
    /// The maximum number of connections.
    most: AtomicUsize,
    /// In milliseconds; 0 disables the timeout.
    idle_timeout: AtomicU64,
    settings: ArcSwap<ClientLimits>,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        let limits = Self { most: AtomicUsize::new(0), idle_timeout: AtomicU64::new(0), settings: ArcSwap::default() };
        limits.set(&ClientLimits::default(), usize::MAX);
        limits
    }
}

impl ConnectionLimits {
    pub(super) fn set(&self, limits: &ClientLimits, max_sockets: usize) {
        self.most.store((limits.max_connections as usize).min(max_sockets), Ordering::Relaxed);
        self.idle_timeout.store(limits.idle_timeout.as_millis() as u64, Ordering::Relaxed);
        self.settings.store(Arc::new(limits.clone()));
    }

    pub(crate) fn settings(&self) -> Arc<ClientLimits> {
        self.settings.load_full()
    }

    /// Whether clients see a Redis Cluster, instead of a single Redis (rule C5, cluster commands).
    pub(crate) fn is_redis_cluster(&self) -> bool {
        self.settings.load().redis_cluster
    }

    /// Returns the connection limit: the configured value, or less if the open file limit is lower.
    pub(crate) fn limit(&self) -> usize {
        self.most.load(Ordering::Relaxed)
    }

    /// A connection that sends nothing for this long is closed.
    #[inline]
    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        let timeout = self.idle_timeout.load(Ordering::Relaxed);
        (timeout > 0).then(|| Duration::from_millis(timeout))
    }
}

const SECOND: u64 = 1_000_000_000;
/// The burst allowance: how far a user may run ahead of its rate, in nanoseconds.
const BURST: u64 = SECOND;

/// The rate limiter that all connections of one user share.
#[derive(Debug)]
pub(crate) struct CommandRate {
    per_second: u64,
    /// The time at which the commands so far would finish at exactly the allowed rate, in nanoseconds since boot.
    used_until: AtomicU64,
}

impl CommandRate {
    pub(super) fn new(per_second: u32) -> Self {
        Self { per_second: u64::from(per_second.max(1)), used_until: AtomicU64::new(0) }
    }

    /// Charges commands to the rate limit. Returns whether the next commands have to wait.
    pub(crate) fn count(&self, commands: u64, now: Millis) -> bool {
        let cost = commands * SECOND / self.per_second;
        let add = |until: u64| Some(until.max(now.0 * 1_000_000) + cost);
        let _ = self.used_until.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        !self.pause(now).is_zero()
    }

    /// How long the next commands have to wait.
    pub(crate) fn pause(&self, now: Millis) -> Duration {
        Duration::from_nanos(self.used_until.load(Ordering::Relaxed).saturating_sub(now.0 * 1_000_000 + BURST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_of_commands_may_come_at_once_and_the_next_ones_wait() {
        let rate = CommandRate::new(100);
        let start = Millis(5_000);
        assert!(!rate.count(100, start));
        assert!(rate.count(50, start));
        assert_eq!(rate.pause(start), Duration::from_millis(500));
        assert_eq!(rate.pause(Millis(5_500)), Duration::ZERO);
        // Unused rate-limit tokens do not accumulate.
        assert!(!rate.count(100, Millis(60_000)));
        assert!(rate.count(1, Millis(60_000)));
        assert_eq!(rate.pause(Millis(60_000)), Duration::from_millis(10));
    }
}
