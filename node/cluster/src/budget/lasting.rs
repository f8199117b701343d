//! Tells the memory that a process will keep from the memory that it needs for a moment.
//!
//! Evicting entries for replies or scripts frees their pages only after the burst is over, and costs keys for much
//! longer. But fragmentation must be stopped at once, because it grows as fast as clients write. So the budget follows
//! the process's smallest size of the last seconds, plus what has been written since.

use std::time::Duration;

use mizuya_store::clock::Millis;

/// Growth that no write explains counts after one to two times this.
const PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub struct LastingMemory {
    /// The lowest difference between resident and written bytes, in the previous period and in this one.
    lowest: [Option<i128>; 2],
    period_ends: Millis,
}

impl LastingMemory {
    /// Returns the part of `resident` that the budget reacts to. `written` is the sum of all writes so far, in bytes.
    pub fn measure(&mut self, resident: u64, written: u64, now: Millis) -> u64 {
        if now >= self.period_ends {
            self.lowest = [self.lowest[1], None];
            self.period_ends = now + PERIOD;
        }
        let unexplained = i128::from(resident) - i128::from(written);
        let [previous, current] = self.lowest.map(|lowest| lowest.map_or(unexplained, |it| it.min(unexplained)));
        self.lowest[1] = Some(current);
        (previous.min(current) + i128::from(written)) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one sample of resident and written bytes each second.
    fn lasting<const N: usize>(samples: [(u64, u64); N]) -> [u64; N] {
        let mut memory = LastingMemory::default();
        let mut seconds = 0..;
        samples.map(|(resident, written)| memory.measure(resident, written, Millis(seconds.next().unwrap() * 1000)))
    }

    #[test]
    fn a_burst_is_ignored_and_growth_that_stays_is_not() {
        assert_eq!(lasting([(100, 0), (100, 0), (150, 0), (150, 0), (100, 0)]), [100; 5]);
        assert_eq!(lasting([(100, 0), (100, 0), (150, 0), (150, 0), (150, 0), (90, 0)]), [100, 100, 100, 100, 150, 90]);
    }

    #[test]
    fn growth_counts_at_once_as_far_as_writes_explain_it() {
        assert_eq!(lasting([(100, 500), (120, 530), (150, 535), (150, 600)]), [100, 120, 125, 150]);
    }
}
