//! One limit for the values that all tasks of a node hold (rule M5, memory of tasks).

use std::{sync::Arc, time::Duration};

use mizuya_limits::{Pool, Reservation, Room};
use mizuya_store::clock::Millis;

/// Bytes that a task may hold without reserving them, like a client's own small commands.
const FREE_BYTES: usize = 64 << 10;
/// How long a task waits for memory while no other task releases any, and in total.
const MAX_STALL: Duration = Duration::from_secs(30);
const MAX_WAIT: Duration = Duration::from_mins(2);

#[derive(Default)]
pub(crate) struct TaskMemory {
    pub(crate) pool: Pool,
    /// While this is full, reservations can grow only through the overdraft.
    pub(super) room: Arc<Room>,
}

impl TaskMemory {
    /// Grows a reservation to this total size. Returns false if other tasks must finish first.
    pub(crate) fn try_grow(&self, reservation: &mut Reservation, bytes: usize, limit: usize) -> bool {
        let limit = if self.room.is_full() { 0 } else { limit };
        // A finished task leaves its reply behind, so one after another could still fill the process.
        let may_overdraw = reservation.amount() > 0 || !self.room.is_exhausted();
        bytes <= FREE_BYTES || reservation.try_grow(bytes, limit) || may_overdraw && reservation.try_overdraw()
    }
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

    pub(crate) fn has_timed_out(&mut self, pool: &Pool, now: Millis) -> bool {
        let releases = pool.releases();
        if std::mem::replace(&mut self.releases, releases) != releases {
            self.advanced = now;
        }
        now >= (self.advanced + MAX_STALL).min(self.began + MAX_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_waits_longer_while_others_finish() {
        let pool = Pool::default();
        assert!(MemoryWait::new(Millis(0)).has_timed_out(&pool, Millis(30_000)));
        let mut wait = MemoryWait::new(Millis(0));
        for seconds in (20..=120).step_by(20) {
            drop(pool.count(1));
            assert_eq!(wait.has_timed_out(&pool, Millis(seconds * 1000)), seconds == 120);
        }
    }

    #[test]
    fn small_commands_never_wait() {
        let memory = TaskMemory::default();
        let [mut large, mut other] = [(); 2].map(|()| memory.pool.empty());
        assert!(memory.try_grow(&mut large, 1 << 20, 0) && !memory.try_grow(&mut other, 1 << 20, 0));
        assert!(memory.try_grow(&mut other, FREE_BYTES, 0));
    }
}
