//! The ratio of two servers' costs, with its confidence interval.
//!
//! The speed of a machine drifts, so costs from different rounds differ widely. Within one short round, both servers
//! see nearly the same speed, which their ratio cancels. The estimate is the median of these ratios, and its interval
//! is that of the sign test, which assumes no distribution and tolerates outliers. Example: of 35 sorted ratios, the
//! 18th is the estimate, and the 12th and the 24th bound the interval.

use serde_json::{Value, json};
use std::f64::consts::LN_2;
use std::fmt;

/// The probability that the true median is below the interval, and also that it is above.
const TAIL: f64 = 0.025;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Ratio {
    pub(super) median: f64,
    /// The 95 % confidence interval. `None` with fewer than six rounds.
    interval: Option<[f64; 2]>,
}

impl Ratio {
    /// Divides the costs round by round. Returns `None` without rounds.
    pub(super) fn of(costs: &[f64], reference: &[f64]) -> Option<Self> {
        let mut ratios: Vec<f64> = costs.iter().zip(reference).map(|(cost, reference)| cost / reference).collect();
        let median = median(&mut ratios)?;
        let last = ratios.len() - 1;
        Some(Self {
            median,
            interval: outside_interval(ratios.len()).map(|outside| [ratios[outside], ratios[last - outside]]),
        })
    }

    pub(super) fn json(self) -> Value {
        json!({ "median": self.median, "interval": self.interval })
    }
}

/// Sorts the samples, and returns their median. `None` without samples.
pub(super) fn median(samples: &mut [f64]) -> Option<f64> {
    samples.sort_by(f64::total_cmp);
    let last = samples.len().checked_sub(1)?;
    Some(f64::midpoint(samples[last / 2], samples[last.div_ceil(2)]))
}

/// Returns how many sorted samples lie below the interval, and as many above. The number of samples below the true
/// median has a binomial distribution.
fn outside_interval(samples: usize) -> Option<usize> {
    // As a logarithm, which doesn't underflow with thousands of samples.
    let mut probability = -LN_2 * samples as f64;
    let mut cumulative = 0.0;
    let is_unlikely = |below: &usize| {
        cumulative += probability.exp();
        probability += ((samples - below) as f64 / (below + 1) as f64).ln();
        cumulative <= TAIL
    };
    (0..samples).take_while(is_unlikely).last()
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&match self.interval {
            Some([low, high]) => format!("{:.2} ({low:.2}–{high:.2})", self.median),
            None => format!("{:.2}", self.median),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_is_that_of_the_tables_for_the_sign_test() {
        let outside = [5, 6, 9, 20, 35, 100, 2_000].map(outside_interval);
        assert_eq!(outside, [None, Some(0), Some(1), Some(5), Some(11), Some(39), Some(955)]);
    }

    #[test]
    fn a_drift_of_the_machine_and_an_outlier_leave_the_ratio_alone() {
        let reference: Vec<f64> = (1..=9).map(f64::from).collect();
        let mut costs: Vec<f64> = reference.iter().map(|cost| cost / 2.0).collect();
        costs[3] = 100.0;
        assert_eq!(Ratio::of(&costs, &reference).unwrap().to_string(), "0.50 (0.50–0.50)");
        assert_eq!(Ratio::of(&[1.0, 4.0], &[1.0, 2.0]).unwrap().to_string(), "1.50");
        assert_eq!(Ratio::of(&[], &[]), None);
    }
}
