//! Turns the counters of hits and misses into those of the last five minutes.

use std::{collections::VecDeque, time::Duration};

use mizuya_store::clock::Millis;

const INTERVAL: Duration = Duration::from_mins(1);
const KEPT: usize = 6;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reads {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

/// Samples of the counters, one per minute, oldest first.
#[derive(Default)]
pub(crate) struct RecentReads {
    readings: VecDeque<Reads>,
    next: Millis,
}

impl RecentReads {
    pub(crate) fn is_due(&self, now: Millis) -> bool {
        now >= self.next
    }

    pub(crate) fn record(&mut self, total: Reads, now: Millis) {
        self.next = now + INTERVAL;
        self.readings.drain(..self.readings.len().saturating_sub(KEPT - 1));
        self.readings.push_back(total);
    }

    /// Returns the increase from the oldest sample to `total`.
    pub(crate) fn of(&self, total: Reads) -> Reads {
        let start = self.readings.front().copied().unwrap_or_default();
        Reads { hits: total.hits.saturating_sub(start.hits), misses: total.misses.saturating_sub(start.misses) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_misses_of_a_cold_start_are_forgotten() {
        let mut recent = RecentReads::default();
        let total = |minute: u64| Reads { hits: 10 * minute, misses: 100 * minute.min(1) };
        for minute in 0..=6 {
            assert_eq!(recent.of(total(minute)).misses, total(minute).misses);
            recent.record(total(minute), Millis(minute * 60_000));
        }
        assert_eq!(recent.of(total(6)), Reads { hits: 50, misses: 0 });
    }
}
