//! A timeout that follows a quantile of recent latencies, so that it needs no tuning.
//!
//! The estimate takes a step up after each slower call, and a step down after each faster one. The ratio of the steps
//! makes it settle at the quantile (Yazidi and Hammer, "Multiplicative update methods for incremental quantile
//! estimation"). A few outliers hardly move it.

use std::time::Duration;

/// The sum of a step up and a step down, relative to the estimate.
const STEP: f64 = 0.1;

/// A multiple of a quantile of the recorded latencies.
#[derive(Clone, Copy, Debug)]
pub struct AdaptiveTimeout {
    quantile: f64,
    factor: u32,
    min: Duration,
    timeout: Duration,
    samples: u64,
}

impl AdaptiveTimeout {
    /// Creates a timeout of `factor` times the `quantile`, which is between 0 and 1. It starts at `min`, which must not
    /// be zero, and never falls below it.
    pub const fn new(quantile: f64, factor: u32, min: Duration) -> Self {
        Self { quantile, factor, min, timeout: min, samples: 0 }
    }

    /// Records a call's latency. Calls that exceeded the timeout must count too, or it could never rise.
    pub fn record(&mut self, latency: Duration) {
        let step = if latency * self.factor > self.timeout { self.quantile } else { self.quantile - 1.0 };
        self.timeout = self.timeout.mul_f64(1.0 + STEP * step).max(self.min);
        self.samples += 1;
    }

    /// Returns the timeout for the next call.
    pub fn current(&self) -> Duration {
        self.timeout
    }

    /// Returns how many calls were recorded.
    pub fn samples(&self) -> u64 {
        self.samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P9999: AdaptiveTimeout = AdaptiveTimeout::new(0.9999, 1, Duration::from_millis(5));

    #[test]
    fn the_timeout_has_a_floor_and_follows_the_latency_up_and_down() {
        let mut timeout = P9999;
        let mut after = |calls: u32, micros: u64| {
            (0..calls).for_each(|_| timeout.record(Duration::from_micros(micros)));
            timeout.current().as_millis()
        };
        assert_eq!(after(5000, 300), 5);
        assert!((100..=110).contains(&after(40, 100_000)));
        assert_eq!(after(400_000, 300), 5);
    }

    #[test]
    fn about_one_call_in_ten_thousand_exceeds_the_timeout() {
        let mut timeout = P9999;
        let mut exceeded = 0;
        // A long tail: one call in `n` takes more than `n` times 20 microseconds.
        for call in 0..1_000_000_u64 {
            let latency = Duration::from_micros(20_000_000 / (1 + call * 618_031 % 1_000_000));
            exceeded += u32::from(latency > timeout.current());
            timeout.record(latency);
        }
        assert!((50..200).contains(&exceeded), "{exceeded}");
    }
}
