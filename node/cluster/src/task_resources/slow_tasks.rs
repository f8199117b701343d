//! The queue of the tasks that need much CPU time or memory (rule M6, slow lane).
//!
//! Tasks yield to each other, so a crowd of them would all end together, after their clients have timed out.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::clock::Millis;

use super::slots::Slots;
use crate::replica::MAX_QUEUE_WAIT;

/// How long a task waits for a slot or for memory, if all clients are patient.
pub(crate) const MAX_WAIT: Duration = Duration::from_mins(2);

pub(crate) struct SlowTasks {
    /// One for each thread, and one more, because a task also waits for other members.
    pub(crate) slots: Slots,
    /// The only slot for `KEYS`, which keeps all members busy, and would soon hold each of the other slots.
    pub(crate) listing: Slots,
    /// Until this time, clients count as impatient. In [`Millis`].
    impatient_until: AtomicU64,
}

impl Default for SlowTasks {
    fn default() -> Self {
        Self { slots: Slots::new(2), listing: Slots::new(1), impatient_until: AtomicU64::new(0) }
    }
}

impl SlowTasks {
    /// Records that a client has closed its connection instead of waiting. The oldest tasks are then likely to end too
    /// late as well.
    pub(crate) fn record_given_up(&self, now: Millis) {
        self.impatient_until.store((now + MAX_WAIT).0, Ordering::Relaxed);
    }

    /// Returns how long a task may wait.
    pub(crate) fn patience(&self, can_repeat: bool, now: Millis) -> Duration {
        let is_impatient = now.0 < self.impatient_until.load(Ordering::Relaxed) && !mutant!("slow_tasks_wait_in_vain");
        if is_impatient && can_repeat { MAX_QUEUE_WAIT } else { MAX_WAIT }
    }
}
