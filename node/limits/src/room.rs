//! The one account for a node's short-lived memory: input, replies, script heaps, frames and whatever else it
//! allocates.
//!
//! Nothing is charged by hand. The allocator reports what it hands out, so no path can be forgotten, and a burst shows
//! at once. The server compares the process with its limit every few milliseconds, and [sets](Room::set) how much more
//! may be allocated. Without that, as in a library, the room is unlimited.
//!
//! Freed memory may be of no use for another size or thread. So until the next measurement, it makes up only for what
//! was allocated since the last one.

use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

static ALLOCATED: AtomicIsize = AtomicIsize::new(0);
/// The bytes by which [`ALLOCATED`] exceeds its minimum since the last measurement.
static GROWTH: AtomicIsize = AtomicIsize::new(0);

/// Records that the process has allocated this many bytes, or freed them if negative. Doesn't allocate.
pub fn count_allocation(bytes: isize) {
    ALLOCATED.fetch_add(bytes, Relaxed);
    GROWTH.update(Relaxed, Relaxed, |growth| (growth + bytes).max(0));
}

/// The bytes that the process has allocated and not freed.
#[derive(Clone, Copy, Debug)]
pub struct Allocated {
    pub now: i64,
    /// The least since the previous [`Allocated::measure`].
    pub lowest: i64,
}

impl Allocated {
    pub fn measure() -> Self {
        let now = ALLOCATED.load(Relaxed);
        Self { now: now as i64, lowest: (now - GROWTH.swap(0, Relaxed)) as i64 }
    }
}

/// Bytes that may be allocated after an [`Allocated::measure`]. Negative if the process is too large by that many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// Until the room [is full](Room::is_full).
    pub new_work: i64,
    /// Until it [is exhausted](Room::is_exhausted). This is more, so that work which has begun can end.
    pub begun_work: i64,
}

impl Allowance {
    pub const NONE: Self = Self { new_work: 0, begun_work: 0 };
    pub const UNLIMITED: Self = Self { new_work: i64::MAX, begun_work: i64::MAX };
}

/// The growth at which a node holds work back.
#[derive(Debug)]
pub struct Room {
    full_at: AtomicIsize,
    exhausted_at: AtomicIsize,
}

impl Default for Room {
    fn default() -> Self {
        Self { full_at: AtomicIsize::new(isize::MAX), exhausted_at: AtomicIsize::new(isize::MAX) }
    }
}

impl Room {
    pub fn set(&self, allowance: Allowance) {
        self.full_at.store(allowance.new_work as isize, Relaxed);
        self.exhausted_at.store(allowance.begun_work as isize, Relaxed);
    }

    /// Returns the bytes that are left until the room is full.
    pub fn free(&self) -> usize {
        self.full_at.load(Relaxed).saturating_sub(GROWTH.load(Relaxed)).max(0) as usize
    }

    /// Returns the bytes that are left until the room is exhausted.
    #[inline]
    pub fn spare(&self) -> usize {
        self.exhausted_at.load(Relaxed).saturating_sub(GROWTH.load(Relaxed)).max(0) as usize
    }

    /// Whether clients have to wait before they send or ask for much.
    #[inline]
    pub fn is_full(&self) -> bool {
        GROWTH.load(Relaxed) >= self.full_at.load(Relaxed)
    }

    /// Whether a primary has to wait before it executes a command that may allocate much.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        GROWTH.load(Relaxed) >= self.exhausted_at.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_follows_each_allocation_between_two_settings() {
        let room = Room::default();
        count_allocation(500);
        assert!(!room.is_full());
        room.set(Allowance { new_work: 100, begun_work: 200 });
        Allocated::measure();
        let states = [-30, 130, 100, -150].map(|bytes| {
            count_allocation(bytes);
            (room.free(), room.is_full(), room.is_exhausted())
        });
        assert_eq!(states, [(100, false, false), (0, true, false), (0, true, true), (20, false, false)]);
        let Allocated { now, lowest } = Allocated::measure();
        assert_eq!((now, lowest, Allocated::measure().lowest), (550, 470, 550));
    }
}
