//! The cluster's miss-ratio curve over the last windows of time (rule Z2, windows).
//!
//! Each node sums the counters that the heartbeats of all members carry, so any node can answer for the cluster. The
//! nodes keep the windows because the operator remembers nothing.

use std::{collections::VecDeque, time::Duration};

use mizuya_store::{
    clock::Millis,
    entries::miniatures::{Counts, PRESENT, SIZES, sizes},
};
use mizuya_wire::{
    admin::{CurvePoint, SizingWindow},
    sizing::{DEFAULT_WINDOW, KEPT_WINDOWS},
};

use crate::message::Totals;

/// A window stays open until it has this many sampled reads, so an idle cache closes none.
const MIN_SAMPLED_READS: u64 = 1000;
/// Counters that don't suffice yet are looked at again after this time.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Windows {
    length: Duration,
    /// Counter of the topology that the windows belong to.
    epoch: u64,
    /// The start of the open window.
    open: Option<Reading>,
    next_try: Millis,
    /// The oldest first, each with its end.
    closed: VecDeque<(SizingWindow, Millis)>,
}

/// The sums of all members' counters at one moment. They wrap around.
#[derive(Clone, Copy)]
struct Reading {
    at: Millis,
    hits: u64,
    misses: u64,
    miniatures: Counts,
}

impl Reading {
    /// None until all members simulate the sizes for this many members.
    fn of(members: &[Totals], at: Millis) -> Option<Self> {
        let nodes = members.len() as u32;
        let sum = |counter: &dyn Fn(&Totals) -> u64| members.iter().map(counter).fold(0, u64::wrapping_add);
        members.iter().all(|totals| totals.miniatures.nodes == nodes).then(|| Self {
            at,
            hits: sum(&|totals| totals.hits),
            misses: sum(&|totals| totals.misses),
            miniatures: Counts {
                nodes,
                sampled_reads: sum(&|totals| totals.miniatures.sampled_reads),
                misses: std::array::from_fn(|size| sum(&|totals| totals.miniatures.misses[size])),
                variances: std::array::from_fn(|size| sum(&|totals| totals.miniatures.variances[size])),
            },
        })
    }

    /// The misses at another size are the real ones plus the difference between two miniatures.
    fn since(&self, start: &Self) -> SizingWindow {
        let misses = self.misses.wrapping_sub(start.misses);
        let reads = self.hits.wrapping_sub(start.hits).wrapping_add(misses);
        let simulated = |size: usize| self.miniatures.misses[size].wrapping_sub(start.miniatures.misses[size]);
        let nodes = sizes(self.miniatures.nodes);
        let point = |size: usize| CurvePoint {
            nodes: nodes[size],
            misses: misses.saturating_add(simulated(size)).saturating_sub(simulated(PRESENT)).min(reads),
            variance: self.miniatures.variances[size].wrapping_sub(start.miniatures.variances[size]),
        };
        // Of equal sizes, the present one has the real misses.
        let is_new = |size: &usize| *size == PRESENT || nodes[*size] != nodes[PRESENT];
        let mut curve: Vec<CurvePoint> = (0..SIZES).filter(is_new).map(point).collect();
        curve.dedup_by_key(|point| point.nodes);
        SizingWindow {
            nodes: self.miniatures.nodes,
            duration_ms: self.at.since(start.at),
            age_ms: 0,
            reads,
            sampled_reads: self.miniatures.sampled_reads.wrapping_sub(start.miniatures.sampled_reads),
            curve,
        }
    }
}

impl Default for Windows {
    fn default() -> Self {
        Self { length: DEFAULT_WINDOW, epoch: 0, open: None, next_try: Millis(0), closed: VecDeque::new() }
    }
}

impl Windows {
    pub(crate) fn set_length(&mut self, length: Duration) {
        self.length = length;
    }

    /// Whether [`Windows::observe`] should be called. A new topology drops all windows: partitions may have moved, and
    /// a member's counters may have restarted.
    pub(crate) fn is_due(&mut self, epoch: u64, now: Millis) -> bool {
        if epoch != self.epoch {
            *self = Self { length: self.length, epoch, next_try: now + RETRY_INTERVAL, ..Self::default() };
        }
        now >= self.next_try && self.open.is_none_or(|start| now >= start.at + self.length)
    }

    /// `members`: the totals of all members, if they are known.
    pub(crate) fn observe(&mut self, members: Option<&[Totals]>, now: Millis) {
        self.next_try = now + RETRY_INTERVAL;
        let Some(reading) = members.and_then(|members| Reading::of(members, now)) else { return };
        if let Some(start) = &self.open {
            let window = reading.since(start);
            if window.sampled_reads < MIN_SAMPLED_READS {
                return;
            }
            if self.closed.len() == KEPT_WINDOWS {
                self.closed.pop_front();
            }
            self.closed.push_back((window, now));
        }
        self.open = Some(reading);
    }

    /// The closed windows, the oldest first.
    pub(crate) fn closed(&self, now: Millis) -> Vec<SizingWindow> {
        self.closed.iter().map(|(window, end)| SizingWindow { age_ms: now.since(*end), ..window.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four members that have each had this many reads, of which a fifth missed.
    fn members(reads: u64) -> [Totals; 4] {
        let misses = [50, 35, 30, 26, 20, 5].map(|percent| reads * percent / 100);
        let miniatures = Counts { nodes: 4, sampled_reads: reads / 10, misses, variances: [0; SIZES] };
        [Totals { hits: reads * 4 / 5, misses: reads / 5, miniatures, ..Totals::default() }; 4]
    }

    fn tick(windows: &mut Windows, epoch: u64, minute: u64, reads: u64) -> Vec<SizingWindow> {
        let now = Millis(minute * 60_000);
        if windows.is_due(epoch, now) {
            windows.observe(Some(&members(reads)), now);
        }
        windows.closed(now)
    }

    #[test]
    fn a_window_closes_after_its_time_and_enough_reads_and_ends_with_its_topology() {
        let windows = &mut Windows::default();
        assert_eq!(tick(windows, 1, 0, 0), []);
        assert_eq!(tick(windows, 1, 1, 0), []);
        assert_eq!(tick(windows, 1, 5, 10_000), [], "too early");
        let [window] = &tick(windows, 1, 6, 10_000)[..] else { panic!() };
        let percent = window.curve.iter().map(|point| (point.nodes, point.misses * 100 / window.reads));
        assert_eq!(percent.collect::<Vec<_>>(), [(2, 40), (3, 25), (4, 20), (5, 16), (8, 10), (16, 0)]);
        assert_eq!(tick(windows, 1, 600, 12_000).len(), 1, "too few reads");
        let kept = (1..20).map(|round| tick(windows, 1, 600 + 5 * round, 20_000 * round).len()).max();
        assert_eq!(kept, Some(KEPT_WINDOWS));
        assert_eq!(tick(windows, 2, 1000, 1_000_000), []);
    }
}
