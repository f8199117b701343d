//! Detects that a thread has stood still, so that the input in its sockets may be old (rule C10, late writes).

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use mizuya_cluster::LATE_AFTER;
use mizuya_store::clock::Millis;
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};

use crate::engine::now;

const BEAT: Duration = Duration::from_millis(50);
/// After this many beats on time, the thread has looked at every socket that was ready when it resumed.
const BEATS_TO_CATCH_UP: u32 = 4;

/// A timer on one thread, which runs until this is dropped.
#[derive(Default)]
pub(crate) struct Pulse {
    last_beat: AtomicU64,
    is_catching_up: AtomicBool,
    /// The last standstill that a beat has followed.
    last: Mutex<Option<Standstill>>,
}

/// A time of at least [`LATE_AFTER`] without a beat.
#[derive(Clone, Copy)]
pub(crate) struct Standstill {
    pub(crate) began: Millis,
    pub(crate) ended: Millis,
}

impl Pulse {
    pub(crate) fn start(runtime: &Handle) -> Arc<Self> {
        let pulse = Arc::new(Self { last_beat: AtomicU64::new(now().0), ..Self::default() });
        runtime.spawn(beat(Arc::downgrade(&pulse)));
        pulse
    }

    /// Returns the standstill from which the thread has not caught up yet, if there is one.
    #[inline]
    pub(crate) fn recent_standstill(&self, now: Millis) -> Option<Standstill> {
        let is_late = now >= Millis(self.last_beat.load(Ordering::Acquire)) + LATE_AFTER;
        if is_late || self.is_catching_up.load(Ordering::Relaxed) { self.last_standstill(now) } else { None }
    }

    /// Returns the last standstill, which ends at `now` if no beat has followed it.
    #[cold]
    pub(crate) fn last_standstill(&self, now: Millis) -> Option<Standstill> {
        let last_beat = Millis(self.last_beat.load(Ordering::Acquire));
        let last = *self.last.lock();
        if now < last_beat + LATE_AFTER {
            return last;
        }
        let unfinished = last.filter(|_| self.is_catching_up.load(Ordering::Relaxed));
        Some(Standstill { began: unfinished.map_or(last_beat, |earlier| earlier.began), ended: now })
    }
}

async fn beat(pulse: Weak<Pulse>) {
    let mut beats_left = 0_u32;
    loop {
        sleep(BEAT).await;
        let Some(pulse) = pulse.upgrade() else { return };
        let now = now();
        beats_left = beats_left.saturating_sub(1);
        if now >= Millis(pulse.last_beat.load(Ordering::Relaxed)) + LATE_AFTER {
            let standstill = pulse.last_standstill(now);
            *pulse.last.lock() = standstill;
            beats_left = BEATS_TO_CATCH_UP;
        }
        pulse.is_catching_up.store(beats_left > 0, Ordering::Relaxed);
        pulse.last_beat.store(now.0, Ordering::Release);
    }
}
