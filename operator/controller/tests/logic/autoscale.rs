//! The autoscaler's decision: single cases, and simulated days of a cache that follows it.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use mizuya_operator::{
    crd::{SizingReason, SizingState},
    logic::autoscale::{CpuUsage, SizingGoal, Usage, decide},
};
use mizuya_wire::{
    admin::{CurvePoint, SizingWindow},
    sizing::KEPT_WINDOWS,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const GOAL: SizingGoal =
    SizingGoal { min: 3, max: 12, extra_misses: 10, scale_down_misses: 25, shrink_after: Duration::from_hours(24) };
const NODE_CAPACITY: u64 = 1000;
const READS: u64 = 1_000_000;
/// An hour and a day, counted in five-minute windows.
const HOUR: i64 = 12;
const DAY: i64 = 24 * HOUR;

/// The clients' traffic during a window. Sizes are in units of one node's memory.
#[derive(Clone, Copy)]
struct Workload {
    /// Size of the set of keys that are read repeatedly, with uniform popularity.
    working_set: f64,
    /// The share of reads of keys that are never read again.
    read_once: f64,
    /// Memory that the entries would use without eviction.
    live: f64,
    protected: f64,
    is_idle: bool,
    /// Millicores of all nodes together. Each may use 1,000.
    cpu: u64,
}

const FULL: Workload =
    Workload { working_set: 2.0, read_once: 0.05, live: f64::INFINITY, protected: 0.0, is_idle: false, cpu: 0 };

impl Workload {
    fn miss_ratio(self, nodes: u32) -> f64 {
        self.read_once + (1.0 - self.read_once) * (1.0 - f64::from(nodes) / self.working_set).max(0.0)
    }
}

/// A window as a cluster of this size reports it. `miss_ratio` gets each simulated size.
pub fn window(nodes: u32, mut miss_ratio: impl FnMut(u32) -> f64) -> SizingWindow {
    let step = nodes.div_ceil(8);
    let mut sizes = vec![nodes.div_ceil(2), (nodes - step).max(1), nodes, nodes + step, 2 * nodes, 4 * nodes];
    sizes.dedup();
    let point = |nodes| CurvePoint { nodes, misses: (miss_ratio(nodes) * READS as f64) as u64, variance: 0 };
    let curve = sizes.into_iter().map(point).collect();
    SizingWindow { nodes, duration_ms: 300_000, age_ms: 0, reads: READS, sampled_reads: 10_000, curve }
}

/// A cache that follows the recommendation.
struct Cache {
    nodes: u32,
    /// Used memory, in nodes. It grows by a fifth of a node per window.
    filled: f64,
    windows: Vec<SizingWindow>,
    status: Option<SizingState>,
    time: i64,
    /// The size after each change.
    changes: Vec<u32>,
    random: StdRng,
}

impl Cache {
    fn new(nodes: u32) -> Self {
        let random = StdRng::seed_from_u64(7);
        Self { nodes, filled: nodes.into(), windows: Vec::new(), status: None, time: 0, changes: Vec::new(), random }
    }

    fn run(&mut self, windows: i64, workload: Workload) -> &SizingState {
        for _ in 0..windows {
            self.time += 1;
            self.filled = (self.filled + 0.2).min(workload.live).min(self.nodes.into());
            self.windows.iter_mut().for_each(|window| window.age_ms += 300_000);
            if !workload.is_idle {
                // Each estimate errs by up to 4 %.
                let noisy = |nodes| workload.miss_ratio(nodes) * self.random.random_range(0.96..1.04);
                self.windows.push(window(self.nodes, noisy));
                self.windows.drain(..self.windows.len().saturating_sub(KEPT_WINDOWS));
            }
            self.follow(workload);
        }
        self.status.as_ref().unwrap()
    }

    fn follow(&mut self, workload: Workload) {
        let bytes = |nodes: f64| (nodes * NODE_CAPACITY as f64) as u64;
        let usage = Usage {
            nodes: self.nodes,
            node_capacity: NODE_CAPACITY,
            bytes: bytes(self.filled),
            protected_bytes: bytes(workload.protected.min(self.filled)),
            full_nodes: if self.filled >= self.nodes.into() { self.nodes } else { 0 },
            windows: &self.windows,
            cpu: Some(CpuUsage { per_node: 1000, used: Some(workload.cpu) }),
        };
        let now = Timestamp::from_second(self.time * 300).unwrap();
        let status = decide(self.status.as_ref(), GOAL, &usage, now);
        assert_eq!(decide(Some(&status), GOAL, &usage, now), status, "a restarted operator decides otherwise");
        let recommended = status.recommended_replicas as u32;
        if recommended != self.nodes {
            self.nodes = recommended;
            self.changes.push(recommended);
            self.windows.clear();
        }
        self.status = Some(status);
    }
}

#[test]
fn the_status_says_why_a_size_is_right_or_wrong() {
    use SizingReason::*;
    let large = Workload { working_set: 5.0, ..FULL };
    for (nodes, workload, windows, reason, replicas, words) in [
        (4, Workload { is_idle: true, ..FULL }, 3, TooFewReads, 4, "too few reads for an estimate; keeping 4 nodes"),
        (3, Workload { read_once: 0.4, ..FULL }, HOUR, RightSized, 3, "more memory would hardly help"),
        (4, large, 2, TooManyMisses, 5, "% of reads miss; with 5 nodes"),
        (4, Workload { working_set: 40.0, ..FULL }, 2, TooManyMisses, 6, "4 → 6 nodes"),
        (4, Workload { live: 3.0, ..large }, 2, WarmingUp, 4, "waiting for 4 nodes to fill up (75 % used)"),
        (12, Workload { working_set: 24.0, ..FULL }, HOUR, AtMaximum, 12, "maxReplicas is 12; with "),
        (6, FULL, HOUR, ShrinkPending, 6, "the smaller size is recommended at 1970-01-02T01:00:00Z"),
        (6, Workload { live: 3.0, ..FULL }, 7, Underused, 5, "6 → 5 nodes: the entries would take 60 %"),
        (4, Workload { protected: 3.4, ..FULL }, 1, MemoryFilling, 6, "protected entries take 85 %"),
        (4, Workload { cpu: 3600, ..FULL }, 1, CpuBusy, 6, "4 → 6 nodes: they use 90 % of their CPU"),
    ] {
        let status = Cache::new(nodes).run(windows, workload).clone();
        assert_eq!((status.reason, status.recommended_replicas), (reason, replicas), "{}", status.message);
        assert!(status.message.contains(words), "{}", status.message);
    }
}

#[test]
fn nodes_that_a_hash_tag_leaves_empty_are_neither_added_nor_removed() {
    let windows = vec![window(5, |nodes| 1.0 / f64::from(nodes)); KEPT_WINDOWS];
    let usage = Usage {
        nodes: 5,
        node_capacity: 1000,
        bytes: 2000,
        protected_bytes: 0,
        full_nodes: 2,
        windows: &windows,
        cpu: None,
    };
    let first = decide(None, GOAL, &usage, Timestamp::UNIX_EPOCH);
    let status = decide(Some(&first), GOAL, &usage, Timestamp::from_second(100_000).unwrap());
    assert_eq!((status.reason, status.recommended_replicas), (SizingReason::Uneven, 5));
}

#[test]
fn an_uncertain_estimate_adds_no_node() {
    let mut window = window(4, |nodes| if nodes > 4 { 0.1 } else { 0.2 });
    window.curve.iter_mut().for_each(|point| point.variance = (READS / 20).pow(2));
    let windows = [window.clone(), window];
    let usage = Usage {
        nodes: 4,
        node_capacity: 1000,
        bytes: 4000,
        protected_bytes: 0,
        full_nodes: 4,
        windows: &windows,
        cpu: None,
    };
    assert_eq!(decide(None, GOAL, &usage, Timestamp::UNIX_EPOCH).recommended_replicas, 4);
}

#[test]
fn a_cache_grows_with_its_working_set_within_hours_and_shrinks_a_day_after_it() {
    let mut cache = Cache::new(3);
    cache.run(DAY, Workload { working_set: 3.0, ..FULL });
    assert_eq!(cache.changes, [0; 0]);
    cache.run(2 * HOUR, Workload { working_set: 6.0, ..FULL });
    assert_eq!(cache.changes, [5, 6]);
    cache.run(3 * DAY, Workload { working_set: 6.0, ..FULL });
    cache.run(DAY - HOUR, Workload { working_set: 3.0, ..FULL });
    assert_eq!(cache.changes, [5, 6]);
    cache.run(3 * DAY, Workload { working_set: 3.0, ..FULL });
    assert_eq!(cache.changes, [5, 6, 3]);
}

#[test]
fn misses_that_refill_a_cache_after_a_removal_bring_no_node_back_unless_they_last_or_are_many() {
    let shrunk = || {
        let mut cache = Cache::new(4);
        while cache.changes.is_empty() {
            cache.run(1, FULL);
            assert!(cache.time < 2 * DAY, "no node was removed");
        }
        cache
    };
    // With three nodes, 6 % more reads miss than with four.
    let refilling = Workload { working_set: 3.2, ..FULL };
    let mut cache = shrunk();
    cache.run(HOUR / 2, refilling);
    cache.run(DAY, FULL);
    assert_eq!(cache.changes, [3]);

    let mut cache = shrunk();
    cache.run(1, refilling);
    cache.run(2 * HOUR, Workload { is_idle: true, ..FULL });
    cache.run(HOUR / 2, refilling);
    assert_eq!(cache.changes, [3], "time without reads refills nothing");
    cache.run(HOUR, refilling);
    assert_eq!(cache.changes, [3, 4]);

    let mut cache = shrunk();
    cache.run(2, Workload { working_set: 6.0, ..FULL });
    assert_eq!(cache.changes, [3, 5]);
}

#[test]
fn keys_that_are_read_once_keep_a_cache_small_and_a_high_hit_ratio_does_not() {
    let mut cache = Cache::new(3);
    cache.run(3 * DAY, Workload { read_once: 0.4, ..FULL });
    assert_eq!(cache.changes, [0; 0]);
    cache.run(DAY, Workload { working_set: 3.05, read_once: 0.002, ..FULL });
    assert_eq!(cache.changes, [4]);
}

#[test]
fn neither_nights_nor_idle_days_shrink_a_full_cache() {
    let mut cache = Cache::new(6);
    for _ in 0..4 {
        cache.run(14 * HOUR, Workload { working_set: 6.0, ..FULL });
        cache.run(10 * HOUR, FULL);
    }
    cache.run(2 * DAY, Workload { is_idle: true, ..FULL });
    assert_eq!(cache.changes, [0; 0]);
}

#[test]
fn evidence_from_before_an_idle_weekend_neither_shrinks_a_cache_nor_allows_a_scale_down() {
    let mut cache = Cache::new(6);
    assert!(cache.run(2 * HOUR, FULL).acceptable_capacity.is_some());
    assert_eq!(cache.run(2 * DAY, Workload { is_idle: true, ..FULL }).acceptable_capacity, None);
    cache.run(8 * HOUR, FULL);
    assert_eq!(cache.changes, [0; 0]);
}

#[test]
fn a_cache_of_logins_follows_the_day_and_never_evicts_one() {
    let mut cache = Cache::new(3);
    let mut sizes = Vec::new();
    for time in 0..3 * DAY {
        let logins = 3.0 - 2.0 * (time as f64 / DAY as f64 * std::f64::consts::TAU).cos();
        cache.run(1, Workload { live: logins, protected: logins, is_idle: true, ..FULL });
        assert!(logins < f64::from(cache.nodes), "{logins} at {time}");
        sizes.push(cache.nodes);
    }
    assert_eq!([sizes[DAY as usize], sizes[3 * DAY as usize / 2]], [3, 7]);
}

#[test]
fn an_empty_cache_follows_its_cpu_usage_without_flapping() {
    let mut cache = Cache::new(3);
    let nearly_empty = Workload { live: 0.1, is_idle: true, ..FULL };
    for (cpu, nodes) in [(2000, 3), (4000, 6), (2600, 6), (1900, 4), (2700, 4), (0, 3)] {
        cache.run(DAY, Workload { cpu, ..nearly_empty });
        assert_eq!(cache.nodes, nodes, "{cpu}m");
    }
    assert_eq!(cache.changes, [6, 5, 4, 3]);
}

#[test]
fn the_advice_names_the_sizes_for_80_percent_hits_and_for_the_most() {
    let advice = |miss_ratio: fn(u32) -> f64| {
        let windows = vec![window(4, miss_ratio); KEPT_WINDOWS];
        let usage = Usage {
            nodes: 4,
            node_capacity: 1,
            bytes: 4,
            protected_bytes: 0,
            full_nodes: 4,
            windows: &windows,
            cpu: None,
        };
        decide(None, GOAL, &usage, Timestamp::UNIX_EPOCH).advice
    };
    assert_eq!(advice(|nodes| if nodes < 5 { 0.1 } else { 0.05 }), "more than 5 nodes would not help");
    assert_eq!(
        advice(|nodes| if nodes < 8 { 0.4 } else { 0.05 }),
        "an 80 % hit ratio needs 7 nodes; more than 8 nodes would not help"
    );
    assert_eq!(
        advice(|nodes| 0.5 - f64::from(nodes) / 64.0),
        "no size up to 16 nodes reaches an 80 % hit ratio; with 16 nodes 25 % of reads would miss instead of 44 %"
    );
}

#[test]
fn a_young_or_falling_curve_says_that_it_does_not_know_yet() {
    let mut status = None;
    let mut next = |windows: &[SizingWindow]| {
        let usage =
            Usage { nodes: 3, node_capacity: 1, bytes: 3, protected_bytes: 0, full_nodes: 3, windows, cpu: None };
        let decided = decide(status.as_ref(), GOAL, &usage, Timestamp::UNIX_EPOCH);
        status.insert(decided).clone()
    };
    // Most keys are read for the first time, so every size misses alike.
    let cold = |age: usize| window(3, |_| 0.6 - 0.02 * age as f64);
    let windows: Vec<SizingWindow> = (0..KEPT_WINDOWS).map(cold).collect();
    for (count, why) in [(1, "needs 12 windows"), (11, "needs 12 windows"), (12, "still falling")] {
        let SizingState { advice, message, reason, .. } = next(&windows[..count]);
        assert!(advice.starts_with("the best size is not known yet") && advice.contains(why), "{advice}");
        assert!(reason == SizingReason::WarmingUp && message.contains("not known yet"), "{message}");
    }
    let settled = next(&vec![cold(KEPT_WINDOWS); KEPT_WINDOWS]);
    assert!(settled.advice.starts_with("no size up to 12 nodes") && settled.reason == SizingReason::RightSized);
}

#[test]
fn a_cache_that_first_fills_is_not_called_right_sized() {
    let reason = |miss_ratio: fn(u32) -> f64| {
        let windows = &[window(3, miss_ratio)];
        let usage =
            Usage { nodes: 3, node_capacity: 9, bytes: 20, protected_bytes: 0, full_nodes: 0, windows, cpu: None };
        decide(None, GOAL, &usage, Timestamp::UNIX_EPOCH).reason
    };
    assert_eq!(reason(|_| 0.93), SizingReason::WarmingUp);
    assert_eq!(reason(|_| 0.02), SizingReason::RightSized);
}
