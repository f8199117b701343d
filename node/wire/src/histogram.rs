//! Arithmetic on [`Histogram`]s, whose buckets end at powers of two.

use crate::admin::{ClientTraffic, CommandStatistics, Histogram};

/// Number of buckets. The last bucket also counts all larger values.
pub const BUCKETS: usize = 25;

impl Histogram {
    /// Adds a value that stands for `weight` observations.
    pub fn record(&mut self, value: u64, weight: u64) {
        let bucket = (value.saturating_sub(1).bit_width() as usize).min(BUCKETS - 1);
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += weight;
        self.sum = self.sum.saturating_add(value.saturating_mul(weight));
    }

    /// The number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Adds all observations of another histogram.
    pub fn add(&mut self, other: &Self) {
        self.counts.resize(self.counts.len().max(other.counts.len()), 0);
        self.counts.iter_mut().zip(&other.counts).for_each(|(count, other)| *count += other);
        self.sum = self.sum.saturating_add(other.sum);
    }

    /// The observations that were added after `earlier` was read from the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut counts = self.counts.clone();
        counts.iter_mut().zip(&earlier.counts).for_each(|(count, earlier)| *count = count.saturating_sub(*earlier));
        Self { counts, sum: self.sum.saturating_sub(earlier.sum) }
    }

    /// Estimates the quantile `share` (0 to 1) by interpolating within its bucket, as Prometheus does. Returns `None`
    /// if there are no observations.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let mut rank = share * self.count() as f64;
        for (bucket, count) in self.counts.iter().take(BUCKETS).enumerate().filter(|(_, count)| **count > 0) {
            if rank <= *count as f64 {
                let upper = f64::from(1 << bucket);
                let lower = if bucket == 0 { 0.0 } else { upper / 2.0 };
                return Some(lower + (upper - lower) * rank / *count as f64);
            }
            rank -= *count as f64;
        }
        None
    }
}

impl<'a> FromIterator<&'a Self> for Histogram {
    fn from_iter<I: IntoIterator<Item = &'a Self>>(histograms: I) -> Self {
        let mut sum = Self::default();
        histograms.into_iter().for_each(|histogram| sum.add(histogram));
        sum
    }
}

impl CommandStatistics {
    /// Returns the latency of local and forwarded calls together, in microseconds.
    pub fn latency(&self) -> Histogram {
        self.local.iter().chain(&self.forwarded).collect()
    }
}

impl ClientTraffic {
    /// Sums the calls of all commands.
    pub fn calls(&self) -> u64 {
        self.commands.iter().map(|command| command.calls).sum()
    }

    /// Returns the latency of all commands that access keys, in microseconds.
    pub fn latency(&self) -> Histogram {
        let on_keys = self.commands.iter().filter(|command| command.group != "other");
        on_keys.flat_map(|command| command.local.iter().chain(&command.forwarded)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_upper_bound_and_quantiles_are_interpolated() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        (0..=4).for_each(|value| histogram.record(value, 1));
        assert_eq!(histogram.counts, [2, 1, 2]);
        let earlier = histogram.clone();
        histogram.record(100, 90);
        histogram.record(u64::MAX, 10);
        let later = histogram.since(&earlier);
        assert_eq!([0.45, 1.0].map(|share| later.quantile(share)), [Some(96.0), Some(f64::from(1 << 24))]);
    }
}
