//! One limit for the values that all tasks of a node hold (rule M5, memory of tasks).
//!
//! The pool's capacity is the maximum value size. A task learns only step by step how much it needs, so two tasks could
//! deadlock, each waiting for the other's reservation. Therefore one task at a time may overdraw the pool: it never
//! waits, so it finishes and frees its reservation.

use std::{sync::Arc, time::Duration};

use mizuya_store::clock::Millis;
use parking_lot::Mutex;

/// Bytes that a task may hold without reserving them, like a client's own small commands.
const FREE_BYTES: usize = 64 << 10;
/// How long a task waits for memory while no other task releases any, and in total.
const MAX_STALL: Duration = Duration::from_secs(30);
const MAX_WAIT: Duration = Duration::from_mins(2);

pub(crate) struct MemoryPool {
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    capacity: usize,
    used: usize,
    is_overdrawn: bool,
    /// The process is near its memory limit: reservations can grow only through the overdraft.
    is_short: bool,
    /// How many reservations were released.
    releases: u64,
}

/// One task's share of the pool, released when it is dropped.
pub(crate) struct Reservation {
    pool: Arc<MemoryPool>,
    bytes: usize,
    has_overdraft: bool,
}

/// The timeout of a task that waits for memory. It restarts whenever the queue advances.
pub(crate) struct MemoryWait {
    began: Millis,
    advanced: Millis,
    releases: u64,
}

impl MemoryWait {
    pub(crate) fn new(now: Millis) -> Self {
        Self { began: now, advanced: now, releases: 0 }
    }

    pub(crate) fn has_timed_out(&mut self, pool: &MemoryPool, now: Millis) -> bool {
        let releases = pool.state.lock().releases;
        if std::mem::replace(&mut self.releases, releases) != releases {
            self.advanced = now;
        }
        now >= (self.advanced + MAX_STALL).min(self.began + MAX_WAIT)
    }
}

impl MemoryPool {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { state: Mutex::new(PoolState { capacity, ..PoolState::default() }) }
    }

    pub(crate) fn set_capacity(&self, capacity: usize) {
        self.state.lock().capacity = capacity;
    }

    pub(crate) fn set_short(&self, is_short: bool) {
        self.state.lock().is_short = is_short;
    }
}

impl Reservation {
    pub(crate) fn new(pool: Arc<MemoryPool>) -> Self {
        Self { pool, bytes: 0, has_overdraft: false }
    }

    /// Grows the reservation to this total size. Returns false if other tasks must finish first.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes.max(FREE_BYTES) || self.has_overdraft {
            return true;
        }
        let mut state = self.pool.state.lock();
        if !state.is_short && state.used - self.bytes + bytes <= state.capacity {
            state.used += bytes - self.bytes;
            self.bytes = bytes;
            return true;
        }
        self.has_overdraft = !std::mem::replace(&mut state.is_overdrawn, true);
        self.has_overdraft
    }

    pub(crate) fn release(&mut self) {
        if self.bytes > 0 || self.has_overdraft {
            let mut state = self.pool.state.lock();
            state.releases += 1;
            state.used -= std::mem::take(&mut self.bytes);
            state.is_overdrawn &= !std::mem::take(&mut self.has_overdraft);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_waits_longer_while_others_finish() {
        let pool = Arc::new(MemoryPool::new(4 << 20));
        assert!(MemoryWait::new(Millis(0)).has_timed_out(&pool, Millis(30_000)));
        let mut wait = MemoryWait::new(Millis(0));
        for seconds in (20..=120).step_by(20) {
            assert!(Reservation::new(pool.clone()).try_grow(1 << 20));
            assert_eq!(wait.has_timed_out(&pool, Millis(seconds * 1000)), seconds == 120);
        }
    }

    #[test]
    fn one_task_at_a_time_overdraws_the_pool() {
        let pool = Arc::new(MemoryPool::new(4 << 20));
        let [mut a, mut b, mut c] = [(); 3].map(|()| Reservation::new(pool.clone()));
        assert!(a.try_grow(2 << 20) && b.try_grow(2 << 20));
        assert!(c.try_grow(FREE_BYTES), "small commands never wait");
        assert!(a.try_grow(3 << 20) && a.try_grow(100 << 20));
        assert!(!b.try_grow(3 << 20) && !c.try_grow(1 << 20));
        drop(a);
        assert!(b.try_grow(3 << 20) && c.try_grow(1 << 20));
        assert!(!pool.state.lock().is_overdrawn);
    }
}
