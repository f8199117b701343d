//! The one account for a node's short-lived memory: input, replies, script heaps, frames and whatever else it
//! allocates.
//!
//! Nothing is charged by hand. The allocator reports what it hands out, so no path can be forgotten, and a burst shows
//! at once. The server compares the process with its limit every few milliseconds, and [sets](Room::set) how much more
//! may be allocated. Without that, as in a library, the room is unlimited.
//!
//! Freed memory may be of no use for another size or thread. So until the next measurement, it makes up only for what
//! was allocated since the last one.
//!
//! No kind of memory may take more than a [share](Room::share), so that clients who don't read can't stop those who
//! write, or the replication.
//!
//! Counting afterwards is too late for a block of the size of a value. Such a block is [claimed](Room::claim) first.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering::Relaxed},
};

use crate::{Pool, Reservation};

/// Bytes from which a block needs a [`Claim`].
pub const LARGE_BLOCK: usize = 1 << 20;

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
    /// The resident size, not a growth, up to which a [claim](Room::claim) may take the process.
    pub ceiling: usize,
    /// See [`Room::is_at_limit`].
    pub is_at_limit: bool,
    /// Writes wait for a moment, although the process is not at its limit.
    pub pauses_writes: bool,
}

impl Allowance {
    pub const NONE: Self = Self { new_work: 0, begun_work: 0, ceiling: 0, is_at_limit: false, pauses_writes: false };
    pub const UNLIMITED: Self = Self { new_work: i64::MAX, begun_work: i64::MAX, ceiling: usize::MAX, ..Self::NONE };
}

/// The growth at which a node holds work back.
pub struct Room {
    share: AtomicUsize,
    full_at: AtomicIsize,
    exhausted_at: AtomicIsize,
    ceiling: AtomicUsize,
    is_at_limit: AtomicBool,
    stops_writes: AtomicBool,
    claims: Pool,
    largest_claim: AtomicUsize,
    /// Counts the peers' streams that wait for a claim.
    waiting_streams: Pool,
    resident: OnceLock<fn() -> u64>,
}

/// The right to allocate a block. Keep it until the block is written, because only then can it be measured.
#[must_use]
pub struct Claim(#[expect(dead_code, reason = "only dropped")] Option<Reservation>);

/// The bytes of [claims](Room::claim).
#[derive(Clone, Copy, Debug, Default)]
pub struct Claimed {
    pub now: u64,
    /// The largest one since the previous [`Room::measure_claims`].
    pub largest: u64,
}

impl Default for Room {
    fn default() -> Self {
        let [full_at, exhausted_at] = [isize::MAX; 2].map(AtomicIsize::new);
        Self {
            share: usize::MAX.into(),
            full_at,
            exhausted_at,
            ceiling: usize::MAX.into(),
            is_at_limit: false.into(),
            stops_writes: false.into(),
            claims: Pool::default(),
            largest_claim: 0.into(),
            waiting_streams: Pool::default(),
            resident: OnceLock::new(),
        }
    }
}

impl Room {
    /// Returns the most bytes that one kind of memory may take, however much is free.
    #[inline]
    pub fn share(&self) -> usize {
        self.share.load(Relaxed)
    }

    /// Returns the bytes that one kind may take for new work: its share, or nothing while the room is full.
    #[inline]
    pub fn share_for_new_work(&self) -> usize {
        if self.is_full() { 0 } else { self.share() }
    }

    /// Holders keep what they already have.
    pub fn set_share(&self, bytes: usize) {
        self.share.store(bytes, Relaxed);
    }

    pub fn set(&self, allowance: Allowance) {
        self.full_at.store(allowance.new_work as isize, Relaxed);
        self.exhausted_at.store(allowance.begun_work as isize, Relaxed);
        self.ceiling.store(allowance.ceiling, Relaxed);
        self.is_at_limit.store(allowance.is_at_limit, Relaxed);
        self.stops_writes.store(allowance.is_at_limit || allowance.pauses_writes, Relaxed);
    }

    /// Sets how a claim reads the resident size. The last measurement would miss a block that was being written.
    pub fn read_resident_with(&self, resident: fn() -> u64) {
        self.resident.get_or_init(|| resident);
    }

    /// Returns `None` if the process may not survive a block of this size, besides the others that are claimed.
    #[inline]
    pub fn claim(&self, bytes: usize) -> Option<Claim> {
        if bytes < LARGE_BLOCK {
            return Some(Claim(None));
        }
        let reservation = self.claims.reserve(bytes, self.below_ceiling())?;
        self.largest_claim.fetch_max(bytes, Relaxed);
        Some(Claim(Some(reservation)))
    }

    /// Whether a [claim](Room::claim) would succeed.
    #[inline]
    pub fn fits(&self, bytes: usize) -> bool {
        bytes < LARGE_BLOCK || bytes <= self.unclaimed()
    }

    /// Counts a peer's stream as waiting for a claim, until the result is dropped.
    pub fn count_waiting_stream(&self) -> Reservation {
        self.waiting_streams.count(1)
    }

    pub fn has_waiting_stream(&self) -> bool {
        self.waiting_streams.reserved() > 0
    }

    pub fn measure_claims(&self) -> Claimed {
        Claimed { now: self.claims.reserved() as u64, largest: self.largest_claim.swap(0, Relaxed) as u64 }
    }

    /// Returns the most bytes that can be claimed.
    pub fn unclaimed(&self) -> usize {
        self.below_ceiling().saturating_sub(self.claims.reserved())
    }

    fn below_ceiling(&self) -> usize {
        self.ceiling.load(Relaxed).saturating_sub(self.resident.get().map_or(0, |resident| resident() as usize))
    }

    /// Returns the bytes that are left until the room is full.
    pub fn free(&self) -> usize {
        left(&self.full_at)
    }

    /// Returns the bytes that are left until the room is exhausted.
    #[inline]
    pub fn spare(&self) -> usize {
        left(&self.exhausted_at)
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

    /// Whether the process can't afford any write, including those that it would get as a replica.
    pub fn is_at_limit(&self) -> bool {
        self.is_at_limit.load(Relaxed)
    }

    /// Whether a primary has to wait before it stores anything. A write that evicts as much as it adds can still grow
    /// the process, because the evicted blocks may have another size.
    #[inline]
    pub fn stops_writes(&self) -> bool {
        self.stops_writes.load(Relaxed)
    }
}

#[inline]
fn left(threshold: &AtomicIsize) -> usize {
    threshold.load(Relaxed).saturating_sub(GROWTH.load(Relaxed)).max(0) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_follows_each_allocation_between_two_settings() {
        let room = Room::default();
        count_allocation(500);
        assert!(!room.is_full());
        room.set(Allowance { new_work: 100, begun_work: 200, ..Allowance::NONE });
        Allocated::measure();
        let states = [-30, 130, 100, -150].map(|bytes| {
            count_allocation(bytes);
            (room.free(), room.is_full(), room.is_exhausted())
        });
        assert_eq!(states, [(100, false, false), (0, true, false), (0, true, true), (20, false, false)]);
        let Allocated { now, lowest } = Allocated::measure();
        assert_eq!((now, lowest, Allocated::measure().lowest), (550, 470, 550));
    }

    #[test]
    fn claims_share_their_allowance_and_a_small_block_needs_none() {
        let room = Room::default();
        room.read_resident_with(|| 7 * LARGE_BLOCK as u64);
        room.set(Allowance { ceiling: 10 * LARGE_BLOCK, ..Allowance::NONE });
        let first = room.claim(2 * LARGE_BLOCK);
        assert!(first.is_some() && room.claim(2 * LARGE_BLOCK).is_none() && room.fits(LARGE_BLOCK));
        drop(first);
        assert!(room.fits(3 * LARGE_BLOCK));
        room.set(Allowance::NONE);
        assert!(room.claim(LARGE_BLOCK - 1).is_some() && !room.fits(LARGE_BLOCK));
    }
}
