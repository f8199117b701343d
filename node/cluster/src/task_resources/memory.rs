//! One limit for the values that all tasks of a node hold (rule M5, memory of tasks).

use std::sync::Arc;

use mizuya_limits::{Pool, Reservation, Room};

/// Bytes that a task may hold without reserving them, like a client's own small commands.
const FREE_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct TaskMemory {
    pub(crate) pool: Pool,
    /// While this is full, reservations can grow only through the overdraft.
    pub(crate) room: Arc<Room>,
}

impl TaskMemory {
    /// Grows a reservation to this total size. Returns false if other tasks must finish first.
    pub(crate) fn try_grow(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        let limit = self.room.share_for_new_work();
        // A finished task leaves its reply behind, so one after another could still fill the process.
        let may_overdraw = reservation.amount() > 0 || !self.room.is_exhausted();
        bytes <= FREE_BYTES || reservation.try_grow(bytes, limit) || may_overdraw && reservation.try_overdraw()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_commands_never_wait() {
        let memory = TaskMemory::default();
        memory.room.set_share(0);
        let [mut large, mut other] = [(); 2].map(|()| memory.pool.empty());
        assert!(memory.try_grow(&mut large, 1 << 20) && !memory.try_grow(&mut other, 1 << 20));
        assert!(memory.try_grow(&mut other, FREE_BYTES));
    }
}
