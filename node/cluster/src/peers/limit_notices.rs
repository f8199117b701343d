//! Lets a member at its memory limit stop the writes that it would have to store as a replica (rule W12, backpressure).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::clock::Millis;
use parking_lot::Mutex;

use crate::membership::member::MemberId;

/// How often a member at its limit says so. A notice lasts twice as long.
const REPEAT: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct LimitNotices {
    /// When this member may send its next notice.
    due: Mutex<Millis>,
    /// When each member's notice ends.
    ends: Mutex<BTreeMap<MemberId, Millis>>,
    /// The last of these times, so that a write needs no lock.
    last_end: AtomicU64,
}

impl LimitNotices {
    /// Whether this member, which is at its limit, should tell its peers now.
    pub(crate) fn take_due(&self, now: Millis) -> bool {
        let mut due = self.due.lock();
        let is_due = now >= *due;
        if is_due {
            *due = now + REPEAT;
        }
        is_due
    }

    pub(crate) fn receive(&self, from: MemberId, now: Millis) {
        let end = now + 2 * REPEAT;
        let mut ends = self.ends.lock();
        ends.retain(|_, end| now < *end);
        ends.insert(from, end);
        self.last_end.fetch_max(end.0, Ordering::Relaxed);
    }

    /// Whether any other member is at its limit.
    #[inline]
    pub(crate) fn has_any(&self, now: Millis) -> bool {
        now.0 < self.last_end.load(Ordering::Relaxed)
    }

    pub(crate) fn is_at_limit(&self, member: MemberId, now: Millis) -> bool {
        self.ends.lock().get(&member).is_some_and(|end| now < *end)
    }
}
