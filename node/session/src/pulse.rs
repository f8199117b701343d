//! Detects that a thread has stood still, so that the input in its sockets may be old (rule C10, late writes).

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use mizuya_cluster::LATE_AFTER;
use mizuya_store::clock::Millis;
use parking_lot::Mutex;

/// The interval of [`Pulse::beat`].
pub const BEAT: Duration = Duration::from_millis(50);
/// After this many beats on time, the thread has looked at every socket that was ready when it resumed.
const BEATS_TO_CATCH_UP: u32 = 4;

/// The beats of a timer on one thread.
pub struct Pulse {
    last_beat: AtomicU64,
    beats_to_catch_up: AtomicU32,
    /// The last standstill that a beat has followed.
    last: Mutex<Option<Standstill>>,
}

/// A time of at least [`LATE_AFTER`] without a beat.
#[derive(Clone, Copy)]
pub struct Standstill {
    pub began: Millis,
    pub ended: Millis,
}

impl Pulse {
    pub fn new(now: Millis) -> Self {
        Self { last_beat: AtomicU64::new(now.0), beats_to_catch_up: AtomicU32::new(0), last: Mutex::default() }
    }

    /// Call this every [`BEAT`], on the thread that is watched.
    pub fn beat(&self, now: Millis) {
        let mut beats_left = self.beats_to_catch_up.load(Ordering::Relaxed).saturating_sub(1);
        if now >= self.last_beat() + LATE_AFTER {
            let standstill = self.last_standstill(now);
            *self.last.lock() = standstill;
            beats_left = BEATS_TO_CATCH_UP;
        }
        self.beats_to_catch_up.store(beats_left, Ordering::Relaxed);
        self.last_beat.store(now.0, Ordering::Release);
    }

    #[inline]
    pub fn last_beat(&self) -> Millis {
        Millis(self.last_beat.load(Ordering::Acquire))
    }

    fn is_catching_up(&self) -> bool {
        self.beats_to_catch_up.load(Ordering::Relaxed) > 0
    }

    /// Returns the standstill from which the thread has not caught up yet, if there is one.
    #[inline]
    pub fn recent_standstill(&self, now: Millis) -> Option<Standstill> {
        let is_late = now >= self.last_beat() + LATE_AFTER;
        if is_late || self.is_catching_up() { self.last_standstill(now) } else { None }
    }

    /// Returns the last standstill, which ends at `now` if no beat has followed it.
    #[cold]
    pub fn last_standstill(&self, now: Millis) -> Option<Standstill> {
        let last_beat = self.last_beat();
        let last = *self.last.lock();
        if now < last_beat + LATE_AFTER {
            return last;
        }
        let unfinished = last.filter(|_| self.is_catching_up());
        Some(Standstill { began: unfinished.map_or(last_beat, |earlier| earlier.began), ended: now })
    }
}
