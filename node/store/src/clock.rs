//! Times as arguments. The caller reads the clocks, so that tests and the simulation can control them.
//!
//! Deadlines use the monotonic clock, which no clock adjustment can move. Wall time only converts the Unix times of
//! commands such as `EXPIREAT`.

use std::{
    ops::{Add, Sub},
    time::Duration,
};

/// Milliseconds on this machine's monotonic clock, which also runs while the machine sleeps (`CLOCK_BOOTTIME`). It
/// means nothing on other machines, so nodes send each other durations instead (rule W9, time left).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Millis(pub u64);

impl Millis {
    /// Milliseconds since `earlier`, or 0 if that is later.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Millis {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_millis() as u64))
    }
}

impl Sub<Duration> for Millis {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_millis() as u64))
    }
}

/// A reading of both clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    /// For deadlines and timeouts.
    pub now: Millis,
    /// Unix time in milliseconds. Only for commands with absolute times (rule W9, time left).
    pub wall: u64,
}

impl Clock {
    /// Converts a deadline to Unix time in milliseconds.
    pub fn to_unix(self, deadline: Millis) -> i64 {
        let unix = self.wall.saturating_add(deadline.since(self.now)).saturating_sub(self.now.since(deadline));
        i64::try_from(unix).unwrap_or(i64::MAX)
    }
}

impl Add<Duration> for Clock {
    type Output = Millis;

    fn add(self, duration: Duration) -> Millis {
        self.now + duration
    }
}
