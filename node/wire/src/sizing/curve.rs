//! Queries on the miss-ratio curve of one window (rule Z3, the goal).

use crate::{
    admin::SizingWindow,
    wording::{counted, percent},
};

/// Miss ratio that is always tolerated. Without it, a cache that rarely misses would scale on noise.
const TOLERANCE: f64 = 0.001;

#[derive(Clone, Debug)]
pub struct Curve(SizingWindow);

impl Curve {
    /// Merges consecutive windows. Returns `None` if there are no windows or no reads.
    pub fn of(windows: &[SizingWindow]) -> Option<Self> {
        SizingWindow::merged(windows).filter(|sum| sum.reads > 0 && sum.at(sum.nodes).is_some()).map(Self)
    }

    /// Returns the number of nodes that the cache had during the windows.
    pub fn nodes(&self) -> u32 {
        self.0.nodes
    }

    /// Returns the largest simulated number of nodes.
    pub fn largest_size(&self) -> u32 {
        self.0.curve.last().map_or(self.nodes(), |point| point.nodes)
    }

    /// Estimates the miss ratio with this many nodes. Returns 1 outside the simulated sizes.
    pub fn miss_ratio(&self, nodes: u32) -> f64 {
        self.0.miss_ratio(nodes).unwrap_or(1.0)
    }

    /// Interpolates [`Self::miss_ratio`] for a fractional number of nodes. Returns `None` outside the simulated sizes.
    pub fn miss_ratio_at(&self, nodes: f64) -> Option<f64> {
        let below = self.0.miss_ratio(nodes.floor() as u32)?;
        Some(below + (self.0.miss_ratio(nodes.ceil() as u32)? - below) * nodes.fract())
    }

    pub fn present_miss_ratio(&self) -> f64 {
        self.miss_ratio(self.nodes())
    }

    /// Returns the size with the lowest miss ratio from the current size up to `max`, preferring the smallest on a tie.
    pub fn best_size(&self, max: u32) -> u32 {
        let sizes = self.nodes()..=max.min(self.largest_size()).max(self.nodes());
        sizes.min_by(|a, b| self.miss_ratio(*a).total_cmp(&self.miss_ratio(*b))).unwrap_or(self.nodes())
    }

    /// Returns by how much a miss ratio may exceed the miss ratio with `reference` nodes.
    pub fn miss_tolerance(&self, reference: u32, extra_percent: u32) -> f64 {
        self.miss_ratio(reference) * f64::from(extra_percent) / 100.0 + TOLERANCE
    }

    /// Returns a lower confidence bound (two standard deviations) on how far the current miss ratio exceeds the miss
    /// ratio with `other` nodes.
    pub fn certain_excess(&self, other: u32) -> f64 {
        let deviation = self.0.at(other).map_or(0.0, |point| (point.variance as f64).sqrt()) / self.0.reads as f64;
        self.present_miss_ratio() - self.miss_ratio(other) - 2.0 * deviation
    }

    /// Returns the smallest size from `min` upward whose miss ratio is at most `limit`.
    pub fn smallest_size_within(&self, min: u32, limit: f64) -> Option<u32> {
        (min..=self.largest_size()).find(|nodes| self.0.miss_ratio(*nodes).is_some_and(|ratio| ratio <= limit))
    }

    /// Returns the size that the autoscaler grows to: the smallest that meets the target, but at most half as many
    /// nodes more, rounded up (rule Z4, growth).
    pub fn next_size(&self, max: u32, extra_percent: u32) -> Option<u32> {
        let best = self.best_size(max);
        let limit = self.miss_ratio(best) + self.miss_tolerance(best, extra_percent);
        Some(self.smallest_size_within(self.nodes() + 1, limit)?.min((3 * self.nodes()).div_ceil(2)))
    }

    /// Returns a clause such as `with 3 nodes 29 % of reads would miss instead of 13 %`.
    pub fn compare(&self, nodes: u32) -> String {
        format!(
            "with {} {} of reads would miss instead of {}",
            counted(nodes, "node"),
            percent(self.miss_ratio(nodes)),
            percent(self.present_miss_ratio())
        )
    }

    /// Returns the smallest fractional number of nodes at which misses rise by at most `extra_percent`.
    pub fn acceptable_nodes(&self, extra_percent: u32) -> f64 {
        let limit = self.present_miss_ratio() + self.miss_tolerance(self.nodes(), extra_percent);
        let mut nodes = self.nodes();
        while nodes > 1 && self.0.at(nodes - 1).is_some() {
            let with_fewer = self.miss_ratio(nodes - 1);
            if with_fewer > limit {
                let now = self.miss_ratio(nodes);
                return f64::from(nodes) - (limit - now) / (with_fewer - now);
            }
            nodes -= 1;
        }
        f64::from(nodes)
    }
}
