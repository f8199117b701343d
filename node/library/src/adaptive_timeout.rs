//! A timeout that tracks the p99.99 of recent calls, so that it needs no tuning.
//!
//! A fixed timeout is either so short that many reads go to the database, or so long that it does nothing for the tail
//! latency. Latencies are counted in power-of-two buckets, and all counts are halved periodically, so old calls decay.

use std::time::{Duration, Instant};

use mizuya_wire::admin::Histogram;

const QUANTILE: f64 = 0.9999;
/// Minimum timeout. Below it, timer resolution and scheduling dominate the latency.
const FLOOR: Duration = Duration::from_millis(5);
/// With fewer samples there is no timeout, because too many healthy calls would exceed the observed maximum.
const MIN_SAMPLES: u64 = 200;
/// The counts are halved at this many samples, or after [`HALF_LIFE`].
const MAX_SAMPLES: u64 = 100_000;
const HALF_LIFE: Duration = Duration::from_mins(1);

pub(crate) struct AdaptiveTimeout {
    microseconds: Histogram,
    halved: Instant,
}

impl AdaptiveTimeout {
    pub(crate) fn new(now: Instant) -> Self {
        Self { microseconds: Histogram::default(), halved: now }
    }

    /// Records a call's latency. Calls that exceeded the timeout count too, or the timeout could never rise.
    pub(crate) fn record(&mut self, latency: Duration, now: Instant) {
        let samples = self.microseconds.count();
        if samples >= MAX_SAMPLES || now >= self.halved + HALF_LIFE && samples >= 4 * MIN_SAMPLES {
            self.microseconds.counts.iter_mut().for_each(|count| *count /= 2);
            self.halved = now;
        }
        self.microseconds.record(latency.as_micros() as u64, 1);
    }

    /// Returns `None` until enough calls were recorded.
    pub(crate) fn current(&self) -> Option<Duration> {
        let quantile = self.microseconds.quantile(QUANTILE).filter(|_| self.microseconds.count() >= MIN_SAMPLES)?;
        Some(Duration::from_micros(quantile as u64).max(FLOOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_has_a_floor_and_follows_the_latency_up_and_down() {
        let mut now = Instant::now();
        let mut timeout = AdaptiveTimeout::new(now);
        let mut after = |calls: u32, micros: u64| {
            for _ in 0..calls {
                now += Duration::from_millis(10);
                timeout.record(Duration::from_micros(micros), now);
            }
            timeout.current().map(|timeout| timeout.as_millis())
        };
        assert_eq!(after(199, 300), None);
        assert_eq!(after(5000, 300), Some(5));
        assert!((100..140).contains(&after(10, 100_000).unwrap()));
        assert_eq!(after(30_000, 300), Some(5));
    }

    #[test]
    fn about_one_call_in_ten_thousand_exceeds_the_timeout() {
        let now = Instant::now();
        let mut timeout = AdaptiveTimeout::new(now);
        let mut exceeded = 0;
        // A long tail: one call in `n` takes more than `n` times 20 microseconds.
        for call in 0..1_000_000_u64 {
            let latency = Duration::from_micros(20_000_000 / (1 + call * 618_031 % 1_000_000));
            exceeded += u32::from(timeout.current().is_some_and(|timeout| latency > timeout));
            timeout.record(latency, now);
        }
        assert!((50..200).contains(&exceeded), "{exceeded}");
    }
}
