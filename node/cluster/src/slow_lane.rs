//! Keeps slow commands from filling a thread's run queue (rule M6, slow lane).
//!
//! A thread serves its ready connections one after another. If 300 of them each run a command of 50 ms, then replies,
//! replication and timers wait for 15 s. So the node adds up the work of slow commands. Beyond [`MAX_WORK`] it is
//! *busy*: commands that may be slow wait in their partition's queue, where they can time out without having run. A
//! thread serves these queues after its other ready tasks, again for [`MAX_WORK`]. If that is enough, the sum restarts.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use mizuya_store::clock::Millis;
use parking_lot::Mutex;

use crate::{
    effects::{Effects, MAX_WORK_AT_ONCE},
    replica::MAX_QUEUE_WAIT,
};

/// Nanoseconds of slow commands after which a thread's other tasks run.
pub(crate) const MAX_WORK: usize = 5_000_000;
/// Less work than this is not counted, so that ordinary commands don't write to memory that all threads share.
const SLOW_FROM: usize = 50_000;

#[derive(Default)]
pub(crate) struct SlowLane {
    /// Nanoseconds of slow commands since the lane was last empty.
    work: AtomicUsize,
    /// A request has begun to wait since the lane was last served.
    has_arrivals: AtomicBool,
    /// When a waiting request of each connection last ran.
    served: Mutex<BTreeMap<u64, Millis>>,
}

impl SlowLane {
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.work.load(Ordering::Relaxed) > MAX_WORK
    }

    /// Counts what a request has added to the work of `effects`, which was `before`.
    #[inline]
    pub(crate) fn count(&self, before: usize, effects: &mut Effects) {
        let work = effects.work - before;
        if work >= SLOW_FROM {
            effects.has_slow_work |= self.work.fetch_add(work, Ordering::Relaxed) + work > MAX_WORK_AT_ONCE;
        }
    }

    pub(crate) fn record_arrival(&self, effects: &mut Effects) {
        self.has_arrivals.store(true, Ordering::Release);
        effects.has_slow_work = true;
    }

    /// Returns whether requests may be waiting. Call [`SlowLane::finish_serving`] in either case.
    pub(crate) fn begin_serving(&self, now: Millis) -> bool {
        self.served.lock().retain(|_, last| now < *last + MAX_QUEUE_WAIT);
        self.has_arrivals.swap(false, Ordering::AcqRel) || self.is_busy()
    }

    /// The node stays busy, and asks to be served again, if `effects` have used up the time.
    pub(crate) fn finish_serving(&self, effects: &mut Effects) {
        effects.has_slow_work = effects.work > MAX_WORK;
        self.work.store(if effects.has_slow_work { effects.work } else { 0 }, Ordering::Relaxed);
    }

    pub(crate) fn record_served(&self, connection: u64, now: Millis) {
        self.served.lock().insert(connection, now);
    }

    /// Whether a connection's pipeline is making progress, so that its later commands wait for its own earlier ones.
    pub(crate) fn is_serving(&self, connection: u64, now: Millis) -> bool {
        self.served.lock().get(&connection).is_some_and(|last| now < *last + MAX_QUEUE_WAIT)
    }
}
