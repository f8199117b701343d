//! Simulates clock offset and drift.

use mizuya_store::clock::{Clock, Millis};
use rand::{RngExt, rngs::StdRng};

const WALL_CLOCK_START: u64 = 1_790_000_000_000;

/// How the clocks of one process differ from simulated time. Its monotonic clock has an arbitrary origin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockSkew {
    origin: u64,
    /// Parts per million that the clock runs too fast.
    rate: i64,
    wall: i64,
}

impl ClockSkew {
    pub(crate) fn random(rng: &mut StdRng) -> Self {
        Self {
            origin: rng.random_range(0..100_000_000),
            rate: rng.random_range(-200..=200),
            wall: rng.random_range(-600_000..=600_000),
        }
    }

    /// Returns the process's clock readings at simulated time `now`.
    pub(crate) fn read(self, now: u64) -> Clock {
        let drift = now as i64 * self.rate / 1_000_000;
        let since = |origin: u64, more: i64| origin.saturating_add_signed(now as i64 + more);
        Clock { now: Millis(since(self.origin, drift)), wall: since(WALL_CLOCK_START, drift + self.wall) }
    }
}
