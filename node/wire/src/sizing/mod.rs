//! Arithmetic on the miss-ratio curves that nodes report (rule Z2, windows).

pub mod curve;
pub mod verdict;

use std::time::Duration;

use crate::admin::{CurvePoint, SizingWindow};

/// Closed windows that a node keeps: an hour by default.
pub const KEPT_WINDOWS: usize = 12;
/// A miss ratio counts as falling if it has dropped by this share of itself, plus this share of the reads.
const FALL_SHARE: f64 = 0.05;
const FALL_MARGIN: f64 = 0.002;

/// Returns the windows, or none if the newest closed more than `max_age` ago. An idle cache closes no windows, and its
/// old ones say nothing about now.
pub fn recent(windows: &[SizingWindow], max_age: Duration) -> &[SizingWindow] {
    if windows.last().is_some_and(|last| Duration::from_millis(last.age_ms) <= max_age) { windows } else { &[] }
}

/// Whether these windows, oldest first, can show that more memory would not help.
///
/// The first read of a key misses at every size. Until most keys have been read once, the curve is therefore flat and
/// too high, and its end keeps falling. So all windows are needed, and the largest size must miss about as often in
/// their newer half as in the older.
pub fn is_settled(windows: &[SizingWindow]) -> bool {
    let at_largest = |half: &[SizingWindow]| {
        let sum = SizingWindow::merged(half)?;
        sum.miss_ratio(sum.curve.last()?.nodes)
    };
    let (older, newer) = windows.split_at(windows.len() / 2);
    let ratios = at_largest(older).zip(at_largest(newer));
    windows.len() >= KEPT_WINDOWS
        && ratios.is_some_and(|(older, newer)| newer >= older * (1.0 - FALL_SHARE) - FALL_MARGIN)
}

impl SizingWindow {
    /// Merges consecutive windows of one node. Returns `None` if there are none.
    pub fn merged(windows: &[Self]) -> Option<Self> {
        let (last, earlier) = windows.split_last()?;
        let mut sum = last.clone();
        for window in earlier.iter().filter(|window| window.nodes == last.nodes) {
            sum.duration_ms += window.duration_ms;
            sum.reads += window.reads;
            sum.sampled_reads += window.sampled_reads;
            for (sum, point) in sum.curve.iter_mut().zip(&window.curve) {
                sum.misses += point.misses;
                sum.variance = sum.variance.saturating_add(point.variance);
            }
        }
        Some(sum)
    }

    /// Interpolates the curve linearly between the simulated sizes. Returns `None` outside their range.
    pub fn at(&self, nodes: u32) -> Option<CurvePoint> {
        let above = self.curve.iter().find(|point| point.nodes >= nodes)?;
        let below = self.curve.iter().rfind(|point| point.nodes <= nodes)?;
        let part = f64::from(nodes - below.nodes) / f64::from(above.nodes.saturating_sub(below.nodes).max(1));
        let between = |low: u64, high: u64| (low as f64 + (high as f64 - low as f64) * part).round() as u64;
        Some(CurvePoint {
            nodes,
            misses: between(below.misses, above.misses),
            variance: between(below.variance, above.variance),
        })
    }

    /// Estimates the miss ratio with this many nodes. Returns `None` outside the simulated sizes.
    pub fn miss_ratio(&self, nodes: u32) -> Option<f64> {
        Some(self.at(nodes)?.misses as f64 / self.reads.max(1) as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_add_up_and_sizes_between_points_are_interpolated() {
        let point = |nodes, misses| CurvePoint { nodes, misses, variance: 0 };
        let curve = vec![point(2, 50), point(4, 30), point(8, 10)];
        let window = SizingWindow { nodes: 4, reads: 100, curve, ..SizingWindow::default() };
        let sum = SizingWindow::merged(&[window.clone(), window]).unwrap();
        assert_eq!(sum.reads, 200);
        let ratios = [1, 2, 3, 4, 7, 8, 9].map(|nodes| sum.miss_ratio(nodes));
        assert_eq!(ratios, [None, Some(0.5), Some(0.4), Some(0.3), Some(0.15), Some(0.1), None]);
    }

    #[test]
    fn the_windows_of_an_idle_cache_are_not_recent() {
        let hour = Duration::from_hours(1);
        let windows = |age_ms| [5_000_000, age_ms].map(|age_ms| SizingWindow { age_ms, ..SizingWindow::default() });
        assert_eq!(recent(&windows(3_600_000), hour).len(), 2);
        assert_eq!(recent(&windows(3_600_001), hour).len(), 0);
    }
}
