//! Slows writes down while the process waits for defragmentation.
//!
//! A round frees its pages only at its end, which takes seconds with millions of entries. At full speed, writes would
//! use up the rest of the headroom at once, and then wait for so long that they are refused.

use std::time::Duration;

use mizuya_store::clock::Millis;

/// Longer than a tick, which retries the waiting writes.
const TURN: Duration = Duration::from_millis(25);
const PAUSE: Duration = Duration::from_millis(500);

/// Alternates between turns of the writes and pauses.
#[derive(Clone, Debug, Default)]
pub(super) struct WritePace {
    is_pause: bool,
    until: Millis,
}

impl WritePace {
    /// Returns whether writes must wait now. However late the call is, no turn is skipped.
    pub(super) fn is_pause(&mut self, is_slowed: bool, now: Millis) -> bool {
        if !is_slowed {
            *self = Self { is_pause: false, until: now + TURN };
        } else if now >= self.until {
            self.is_pause = !self.is_pause;
            self.until = now + if self.is_pause { PAUSE } else { TURN };
        }
        self.is_pause
    }
}
