//! Tells the memory that a process needs for a moment from the memory that it will keep.
//!
//! Besides entries, a process allocates lasting things, such as connections and subscriptions, and short-lived ones,
//! such as replies. The sizes alone don't tell them apart, because overload can last too. But a full
//! [`Room`](mizuya_limits::Room) admits no new work, so short-lived memory soon drains from it. What keeps it full for
//! a whole [`PERIOD`] is lasting, unless it is known to be in transit: commands and replies drain only as fast
//! as their clients send and read, and one long value at a time passes even a full room.

use std::time::Duration;

use mizuya_store::clock::Millis;

/// Longer than clients may stall before they are shed.
const PERIOD: Duration = Duration::from_secs(2);

/// The bytes that a process has allocated besides its entries. Only their differences matter.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub now: i64,
    /// The least since the previous sample.
    pub lowest: i64,
    /// The bytes may include a burst that goes on: the process is large, and has still admitted new work.
    pub is_inconclusive: bool,
    /// At most so many of the bytes are commands, replies and long values.
    pub in_transit: u64,
}

#[derive(Clone, Debug, Default)]
pub struct ShortLived {
    bytes: u64,
    /// The part of a sample that is lasting.
    lasting: Option<i64>,
    /// The least of this period's samples, or `i64::MIN` if one was inconclusive.
    lowest: i64,
    /// The most of this period's samples.
    in_transit: u64,
    period_ends: Millis,
}

impl ShortLived {
    pub fn record(&mut self, sample: Sample, now: Millis) {
        self.lowest = if sample.is_inconclusive { i64::MIN } else { self.lowest.min(sample.lowest) };
        self.in_transit = self.in_transit.max(sample.in_transit);
        let mut lasting = self.lasting.unwrap_or(i64::MAX);
        if now >= self.period_ends {
            let in_transit = std::mem::take(&mut self.in_transit);
            lasting += self.lowest.saturating_sub(lasting).saturating_sub(in_transit as i64).max(0);
            (self.lowest, self.period_ends) = (i64::MAX, now + PERIOD);
        }
        let lasting = *self.lasting.insert(lasting.min(sample.lowest));
        self.bytes = sample.now.abs_diff(lasting);
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// The least of the sizes in the previous [`PERIOD`] and in this one.
#[derive(Clone, Debug, Default)]
pub struct RecentMinimum {
    sizes: [u64; 2],
    period_ends: Millis,
}

impl RecentMinimum {
    /// Records a size, and returns the minimum.
    pub fn record(&mut self, size: u64, now: Millis) -> u64 {
        let [previous, current] = &mut self.sizes;
        if now >= self.period_ends {
            (*previous, *current, self.period_ends) = (*current, size, now + PERIOD);
        }
        *current = size.min(*current);
        (*previous).min(*current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a sample each second. Returns the short-lived bytes after each.
    fn record<const N: usize>(samples: [i64; N], is_inconclusive: bool) -> [u64; N] {
        let mut memory = ShortLived::default();
        let mut seconds = 0..;
        samples.map(|now| {
            let sample = Sample { now, lowest: now, is_inconclusive, in_transit: 0 };
            memory.record(sample, Millis(seconds.next().unwrap() * 1000));
            memory.bytes()
        })
    }

    #[test]
    fn a_burst_is_short_lived() {
        assert_eq!(record([100, 150, 100, 100, 100, 90], false), [0, 50, 0, 0, 0, 0]);
    }

    #[test]
    fn growth_becomes_lasting_only_if_no_new_work_can_explain_it() {
        let samples = [100, 100, 150, 150, 150, 160];
        assert_eq!(record(samples, false), [0, 0, 50, 50, 0, 10]);
        assert_eq!(record(samples, true), [0, 0, 50, 50, 50, 60]);
    }

    #[test]
    fn bytes_in_transit_are_not_lasting_however_long_they_stay() {
        let mut memory = ShortLived::default();
        for (second, now) in (0..).zip([100, 150, 150, 150, 150]) {
            memory.record(Sample { now, lowest: now, is_inconclusive: false, in_transit: 40 }, Millis(second * 1000));
        }
        assert_eq!(memory.bytes(), 40);
    }
}
