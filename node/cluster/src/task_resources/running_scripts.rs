//! Limits on the scripts that run at the same time or in a row, and `SCRIPT KILL`.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, Weak,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use mizuya_limits::{LARGE_BLOCK, Pool, Reservation, Room};
use mizuya_script::SOURCE_COPIES;
use mizuya_store::{clock::Millis, commands::request::footprint, resp::Reply};
use parking_lot::Mutex;

use super::slots::Slots;

/// Maximum number of concurrent isolated scripts. Each has an interpreter and a stack.
const MAX_ISOLATED: usize = 64;
/// Maximum number of concurrent scripts without isolation. They have separate slots, because they take seconds and wait
/// for locks.
const MAX_UNISOLATED: usize = 16;

/// How long a script that has used its overtime in vain gets none.
const WITHOUT_OVERTIME: Duration = Duration::from_secs(10);
/// How long a script that has lacked memory is not tried again, unless it can have all that a script may use.
const HUNGRY: Duration = Duration::from_millis(200);
/// The heap that a script gets however little room there is.
pub(crate) const LEAST_HEAP: usize = 1 << 20;

const KILLABLE: u8 = 0;
const HAS_WRITTEN: u8 = 1;
const KILLED: u8 = 2;

/// Returns the bytes that an interpreter copies before its script begins.
#[inline]
pub(crate) fn interpreter_copies(source: &[u8], keys: &[impl AsRef<[u8]>], args: &[impl AsRef<[u8]>]) -> usize {
    footprint(keys) + footprint(args) + SOURCE_COPIES * source.len()
}

pub(crate) struct RunningScripts {
    pub(crate) isolated: Slots,
    pub(crate) unisolated: Slots,
    slow: Mutex<Vec<Weak<SlowScript>>>,
    /// Until this time, only short scripts run under a partition's lock.
    rests_until: AtomicU64,
    /// The last script that was aborted in its overtime. Many clients may call it, and each call would hold up its
    /// partition for as long.
    pub(crate) runaway: Remembered,
    /// The last script that has needed a larger heap than there was room for.
    pub(crate) hungry: Remembered,
    /// The heaps of the scripts that run under a partition's lock.
    heaps: Pool,
}

/// One script, for a while.
pub(crate) struct Remembered {
    checksum: AtomicU64,
    until: AtomicU64,
    duration: Duration,
}

impl Remembered {
    fn new(duration: Duration) -> Self {
        Self { checksum: AtomicU64::new(0), until: AtomicU64::new(0), duration }
    }

    pub(crate) fn set(&self, source: &[u8], now: Millis) {
        self.checksum.store(checksum(source), Ordering::Relaxed);
        self.until.store((now + self.duration).0, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self, now: Millis) -> bool {
        now.0 < self.until.load(Ordering::Relaxed)
    }

    pub(crate) fn is(&self, source: &[u8], now: Millis) -> bool {
        self.is_set(now) && self.checksum.load(Ordering::Relaxed) == checksum(source)
    }
}

/// A script that runs without isolation. All other scripts time out within 2 s, so they need no `SCRIPT KILL`.
pub(crate) struct SlowScript(AtomicU8);

impl SlowScript {
    pub(crate) fn is_killed(&self) -> bool {
        self.0.load(Ordering::Relaxed) == KILLED
    }

    /// Marks the script as having written. As in Redis, it can then no longer be killed.
    pub(crate) fn will_write(&self) {
        self.leave_killable(HAS_WRITTEN);
    }

    /// Moves from `KILLABLE` to `state`, if the script is still killable. Returns the resulting state.
    fn leave_killable(&self, state: u8) -> u8 {
        self.0.compare_exchange(KILLABLE, state, Ordering::Relaxed, Ordering::Relaxed).err().unwrap_or(state)
    }
}

impl Default for RunningScripts {
    fn default() -> Self {
        Self {
            isolated: Slots::new(MAX_ISOLATED),
            unisolated: Slots::new(MAX_UNISOLATED),
            slow: Mutex::default(),
            rests_until: AtomicU64::new(0),
            runaway: Remembered::new(WITHOUT_OVERTIME),
            hungry: Remembered::new(HUNGRY),
            heaps: Pool::default(),
        }
    }
}

impl RunningScripts {
    /// Records a script that has blocked its thread for long. A rest of half that time follows, in which the node
    /// catches up with its peers (rule C6, scripts).
    pub(crate) fn rest_after(&self, started: Millis, duration: Duration) {
        self.rests_until.fetch_max((started + duration + duration / 2).0, Ordering::Relaxed);
    }

    pub(crate) fn is_resting(&self, now: Millis) -> bool {
        now.0 < self.rests_until.load(Ordering::Relaxed)
    }

    /// Reserves a script's heap, of `most` bytes if there is room (rule M7, room). It takes two thirds of what other
    /// scripts leave, because its result needs memory too, and no more than half of what long `arguments` leave.
    pub(crate) fn reserve_heap(&self, room: &Room, most: usize, arguments: usize) -> Reservation {
        let left = match self.heaps.reserved() {
            // One at a time may overdraw the room, or a small pod could never run the largest script.
            0 if room.free() >= most / 4 => most,
            reserved => room.spare().saturating_sub(reserved) / 3 * 2,
        };
        let left = if arguments < LARGE_BLOCK { left } else { left.min(room.unclaimed() / 2) };
        self.heaps.count(mutant!("script_heap_ignores_the_room", left, most).clamp(LEAST_HEAP, most))
    }

    /// Registers a script for `SCRIPT KILL`, until the result is dropped.
    pub(crate) fn add_slow(&self) -> Arc<SlowScript> {
        let script = Arc::new(SlowScript(AtomicU8::new(KILLABLE)));
        let mut slow = self.slow.lock();
        slow.retain(|other| other.strong_count() > 0);
        slow.push(Arc::downgrade(&script));
        script
    }

    /// Stops the slow scripts that have not written. Returns true if there were any, false if all have written, and nil
    /// if none runs.
    pub(crate) fn kill(&self) -> Reply {
        let slow = self.slow.lock();
        let killed = slow.iter().filter_map(Weak::upgrade).map(|script| script.leave_killable(KILLED) == KILLED);
        killed.max().map_or(Reply::Nil, Reply::Boolean)
    }
}

fn checksum(source: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(source)
}
