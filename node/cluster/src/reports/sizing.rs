//! The cluster's miss-ratio curve over the last windows of time (rule Z2, windows).
//!
//! Each node sums the counters that the heartbeats of all members carry, so any node can answer for the cluster. The
//! nodes keep the windows because the operator remembers nothing.

use std::{collections::VecDeque, time::Duration};

use mizuya_settings::Sizing;
use mizuya_store::{
    clock::Millis,
    entries::statistics::miniatures::{Counts, PRESENT, SIZES},
};
use mizuya_wire::{
    admin::{CurvePoint, SizingWindow},
    sizing::KEPT_WINDOWS,
};

use crate::protocol::message::MemberReport;

/// A window stays open until it has this many sampled reads, so an idle cache closes none.
const MIN_SAMPLED_READS: u64 = 1000;
/// Interval for rechecking counters that don't have enough samples yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// CPU usage is the mean over this many windows.
const CPU_WINDOWS: usize = 2;

#[derive(Default)]
pub(crate) struct Windows {
    settings: Sizing,
    /// Counter of the topology that the windows belong to.
    epoch: u64,
    /// The start of the open window.
    open: Option<Reading>,
    next_try: Millis,
    /// The closed windows with their end times, oldest first.
    closed: VecDeque<(SizingWindow, Millis)>,
    /// Readings at least one window apart, oldest first. CPU usage is measured even without reads.
    cpu_readings: VecDeque<Reading>,
}

/// The sums of all members' counters at one moment. They wrap around.
#[derive(Clone, Copy)]
struct Reading {
    at: Millis,
    hits: u64,
    misses: u64,
    cpu_ms: u64,
    miniatures: Counts,
}

impl Reading {
    /// Returns `None` until all members simulate the same sizes, based on the current member count.
    fn of(members: &[MemberReport], at: Millis) -> Option<Self> {
        let scale = members.first()?.miniatures.scale;
        let agree = scale.nodes as usize == members.len() && members.iter().all(|it| it.miniatures.scale == scale);
        let sum = |counter: &dyn Fn(&MemberReport) -> u64| members.iter().map(counter).fold(0, u64::wrapping_add);
        agree.then(|| Self {
            at,
            hits: sum(&|report| report.totals.hits),
            misses: sum(&|report| report.totals.misses),
            cpu_ms: sum(&|report| report.totals.cpu_ms),
            miniatures: Counts {
                scale,
                sampled_reads: sum(&|report| report.miniatures.sampled_reads),
                misses: std::array::from_fn(|size| sum(&|report| report.miniatures.misses[size])),
                variances: std::array::from_fn(|size| sum(&|report| report.miniatures.variances[size])),
            },
        })
    }

    /// Computes the window from `start` to this reading. The misses at another size are the real misses plus the
    /// difference between the miniatures of that size and of the current size.
    fn since(&self, start: &Self) -> SizingWindow {
        let misses = self.misses.wrapping_sub(start.misses);
        let reads = self.hits.wrapping_sub(start.hits).wrapping_add(misses);
        let simulated = |size: usize| self.miniatures.misses[size].wrapping_sub(start.miniatures.misses[size]);
        let nodes = self.miniatures.scale.sizes();
        let point = |size: usize| CurvePoint {
            nodes: nodes[size],
            misses: misses.saturating_add(simulated(size)).saturating_sub(simulated(PRESENT)).min(reads),
            variance: self.miniatures.variances[size].wrapping_sub(start.miniatures.variances[size]),
        };
        // If several sizes are equal, keep the current one, which has the real misses.
        let is_new = |size: &usize| *size == PRESENT || nodes[*size] != nodes[PRESENT];
        let mut curve: Vec<CurvePoint> = (0..SIZES).filter(is_new).map(point).collect();
        curve.dedup_by_key(|point| point.nodes);
        SizingWindow {
            nodes: self.miniatures.scale.nodes,
            duration_ms: self.at.since(start.at),
            age_ms: 0,
            reads,
            sampled_reads: self.miniatures.sampled_reads.wrapping_sub(start.miniatures.sampled_reads),
            curve,
        }
    }
}

impl Windows {
    pub(crate) fn configure(&mut self, settings: Sizing) {
        self.settings = settings;
    }

    pub(crate) fn max_nodes(&self) -> u32 {
        self.settings.max_nodes
    }

    /// Whether [`Windows::observe`] should be called. A new topology drops all windows: partitions may have moved, and
    /// a member's counters may have restarted.
    pub(crate) fn is_due(&mut self, epoch: u64, now: Millis) -> bool {
        if epoch != self.epoch {
            *self = Self { settings: self.settings, epoch, next_try: now + RETRY_INTERVAL, ..Self::default() };
        }
        now >= self.next_try && self.open.is_none_or(|start| now >= start.at + self.settings.window)
    }

    /// Samples the counters, and closes the open window if it has enough reads. `members` has the reports of all
    /// members, or is `None` if any is missing.
    pub(crate) fn observe(&mut self, members: Option<&[MemberReport]>, now: Millis) {
        self.next_try = now + RETRY_INTERVAL;
        let Some(reading) = members.and_then(|members| Reading::of(members, now)) else { return };
        if self.cpu_readings.back().is_none_or(|last| now >= last.at + self.settings.window) {
            self.cpu_readings.drain(..self.cpu_readings.len().saturating_sub(CPU_WINDOWS));
            self.cpu_readings.push_back(reading);
        }
        if self.open.is_some_and(|start| start.miniatures.scale != reading.miniatures.scale) {
            self.closed.clear();
        } else if let Some(start) = &self.open {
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

    /// The mean CPU usage of all members together. `None` until enough time has passed with this topology.
    pub(crate) fn cpu_millicores(&self) -> Option<u64> {
        let first = self.cpu_readings.front()?;
        let last = self.cpu_readings.get(CPU_WINDOWS)?;
        (last.cpu_ms.saturating_sub(first.cpu_ms) * 1000).checked_div(last.at.since(first.at))
    }

    /// The closed windows, the oldest first.
    pub(crate) fn closed(&self, now: Millis) -> Vec<SizingWindow> {
        self.closed.iter().map(|(window, end)| SizingWindow { age_ms: now.since(*end), ..window.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use mizuya_wire::admin::Totals;

    use mizuya_store::entries::statistics::miniatures::Scale;

    use super::*;

    /// Four members that have each had this many reads, of which a fifth missed.
    fn members(reads: u64) -> [MemberReport; 4] {
        let misses = [50, 35, 30, 26, 20, 5].map(|percent| reads * percent / 100);
        let miniatures = Counts { scale: Scale::of(4), sampled_reads: reads / 10, misses, variances: [0; SIZES] };
        let totals = Totals { hits: reads * 4 / 5, misses: reads / 5, ..Totals::default() };
        [MemberReport { totals, miniatures, ..MemberReport::default() }; 4]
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

    #[test]
    fn cpu_usage_is_the_mean_of_two_windows_also_without_reads() {
        let mut windows = Windows::default();
        let usage = [(0, 0), (5, 1), (9, 2), (10, 3), (15, 6)].map(|(minute, cpu_minutes)| {
            let members = members(0).map(|report| MemberReport {
                totals: Totals { cpu_ms: cpu_minutes * 60_000, ..report.totals },
                ..report
            });
            windows.observe(Some(&members), Millis(minute * 60_000));
            windows.cpu_millicores()
        });
        assert_eq!(usage, [None, None, None, Some(1200), Some(2000)]);
    }
}
