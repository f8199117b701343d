//! Recommends a number of nodes from the miss-ratio curve (rules Z3 to Z6).
//!
//! A cache is normally full, so memory usage is a poor signal. The target is instead that the database gets at most
//! `maxMissesAboveBestPercent` % more queries than with `maxReplicas` nodes. [`decide`] is a pure function whose only
//! state is its previous result, stored in `status.internal.sizing`. With `spec.autoscaling` the next reconcile follows
//! that status, so a decision is persisted before it takes effect and survives an operator restart.

use std::time::Duration;

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use mizuya_wire::{
    admin::SizingWindow,
    sizing::{
        KEPT_WINDOWS, recent,
        verdict::{Assessment, FILLING, FULL, Occupancy, POOR_MISS_RATIO, Verdict, assess, why_unsettled},
    },
    wording::counted,
};

use crate::crd::{SizingReason, SizingState};
use mizuya_wire::{sizing::curve::Curve, wording::percent};

/// The memory utilization to aim for after scaling. From `FILLING`, nodes are added for protected entries, and nodes
/// that were removed as underused are added back.
const COMFORTABLE: f64 = 0.65;
/// Divisors of `shrinkAfter` that give the rules' other periods, named after their length at the default of 24 hours.
const WINDOWS: u32 = 288;
const HALF_HOURS: u32 = 48;
const HOURS: u32 = 24;
/// Number of consecutive windows that must call for growth.
const GROWTH_WINDOWS: usize = 2;
/// Multiplies the miss allowance while a cache refills after a scale-down.
const CAUTION: f64 = 3.0;
/// CPU utilization thresholds: nodes are added above `BUSY`, and a scale-down must not exceed `RELAXED`.
const BUSY: f64 = 0.7;
const RELAXED: f64 = 0.5;

/// Returns the length of the window over which nodes estimate the curve.
pub fn window(shrink_after: Duration) -> Duration {
    Duration::from_millis((shrink_after / WINDOWS).as_millis() as u64).max(Duration::from_secs(1))
}

/// The sizing targets from the spec.
#[derive(Clone, Copy, Debug)]
pub struct SizingGoal {
    pub min: u32,
    pub max: u32,
    /// `sizing.maxMissesAboveBestPercent` and `changes.maxMissIncreasePercent`, in percent.
    pub extra_misses: u32,
    pub scale_down_misses: u32,
    pub shrink_after: Duration,
}

/// Measurements of a cache whose nodes all run. Byte counts exclude replicas.
#[derive(Clone, Debug)]
pub struct Usage<'a> {
    pub nodes: u32,
    /// Capacity that each node adds, in bytes.
    pub node_capacity: u64,
    pub bytes: u64,
    /// Bytes that the entries with `eviction: last` or `never` need. The latter may use only a share of the memory.
    pub protected_bytes: u64,
    /// Number of nodes whose own memory is full.
    pub full_nodes: u32,
    /// Oldest first.
    pub windows: &'a [SizingWindow],
    /// `None` unless the user has set a CPU request or limit.
    pub cpu: Option<CpuUsage>,
}

/// CPU capacity and usage, in millicores.
#[derive(Clone, Copy, Debug)]
pub struct CpuUsage {
    /// The request of each node, or else its limit.
    pub per_node: u64,
    /// Mean usage, summed over all nodes. `None` shortly after a topology change.
    pub used: Option<u64>,
}

impl CpuUsage {
    /// Returns the smallest number of nodes whose CPU utilization would be at most `share`.
    fn nodes_for(self, share: f64) -> Option<u32> {
        Some((self.used? as f64 / (self.per_node as f64 * share)).ceil() as u32)
    }
}

impl Usage<'_> {
    /// Returns the fraction of the capacity of `nodes` nodes that `bytes` would take.
    fn fill(&self, bytes: u64, nodes: u32) -> f64 {
        bytes as f64 / (self.node_capacity as f64 * f64::from(nodes)).max(1.0)
    }

    /// Returns the smallest number of nodes that `bytes` would fill to at most `COMFORTABLE`.
    fn nodes_for(&self, bytes: u64) -> u32 {
        (self.fill(bytes, 1) / COMFORTABLE).ceil() as u32
    }

    /// Returns the lower bound that CPU usage puts on a scale-down.
    fn fewest_for_cpu(&self) -> u32 {
        self.cpu.map_or(0, |cpu| cpu.nodes_for(RELAXED).unwrap_or(self.nodes))
    }
}

struct Recommendation {
    replicas: u32,
    reason: SizingReason,
    message: String,
}

/// The working state of one sizing decision.
struct Decider<'a> {
    goal: SizingGoal,
    usage: &'a Usage<'a>,
    /// All windows merged: the last hour, or less after a topology change.
    hour: Option<Curve>,
    now: Timestamp,
    /// The status being built, including the timers.
    next: SizingState,
}

/// Computes the next `status.internal.sizing` for a cache that is not currently scaling.
pub fn decide(previous: Option<&SizingState>, goal: SizingGoal, usage: &Usage<'_>, now: Timestamp) -> SizingState {
    let nodes = usage.nodes as i32;
    let mut next = previous.cloned().unwrap_or_default();
    if next.observed_replicas != nodes {
        next.oversized_since = None;
        next.sufficient_replicas = None;
        next.underused_since = None;
        next.shrunk_at = (nodes < next.observed_replicas).then_some(Time(now));
        // If the autoscaler did not choose this size, its earlier estimate of the needed size no longer applies.
        if next.recommended_replicas != nodes {
            next.needed_replicas = nodes;
        }
        next.observed_replicas = nodes;
    }
    next.needed_replicas = next.needed_replicas.max(nodes);
    let max_age = (goal.shrink_after / HOURS).max(window(goal.shrink_after) * KEPT_WINDOWS as u32);
    let usage = &Usage { windows: recent(usage.windows, max_age), ..usage.clone() };
    let mut decider = Decider { goal, usage, hour: Curve::of(usage.windows), now, next };
    decider.update_acceptable_capacity();
    let recommendation = decider.recommendation();
    decider.finish(recommendation)
}

impl Decider<'_> {
    /// Whether `shrinkAfter` divided by `parts_of_shrink_after` has elapsed since `since`.
    fn has_passed(&self, since: &Time, parts_of_shrink_after: u32) -> bool {
        let elapsed = Duration::try_from(self.now.duration_since(since.0)).unwrap_or_default();
        elapsed >= self.goal.shrink_after / parts_of_shrink_after
    }

    fn recommendation(&mut self) -> Recommendation {
        // On a tie `max_by_key` picks the last entry. Memory comes first and so loses ties, because it also recommends
        // sizes that were originally chosen for another reason.
        let growth = [self.grow_for_memory(), self.grow_for_cpu(), self.grow_for_misses()];
        if let Some(recommendation) = growth.into_iter().flatten().max_by_key(|recommendation| recommendation.replicas)
        {
            self.next.oversized_since = None;
            self.next.sufficient_replicas = None;
            self.next.underused_since = None;
            return recommendation;
        }
        // Evaluate both, because each updates its own timer.
        let oversized = self.shrink_for_misses();
        let underused = self.shrink_for_memory();
        oversized.or(underused).unwrap_or_else(|| self.stay())
    }

    /// Whether a recent scale-down may still cause misses. It evicts up to one node's share of the entries, each of
    /// which misses once, and the curve can't tell that from a lack of memory. Refilling needs reads, so both elapsed
    /// time and closed windows count.
    fn is_refilling(&self) -> bool {
        let is_recent = |at| !self.has_passed(at, HOURS) || self.usage.windows.len() < KEPT_WINDOWS;
        self.next.shrunk_at.as_ref().is_some_and(is_recent)
    }

    /// Recommends more nodes if the cache is full and the last `GROWTH_WINDOWS` windows each had too many misses. Grows
    /// by at most half, rounded up (rule Z4, growth).
    fn grow_for_misses(&self) -> Option<Recommendation> {
        let Usage { nodes, windows, bytes, .. } = *self.usage;
        let last = windows.last_chunk::<GROWTH_WINDOWS>().filter(|_| self.usage.fill(bytes, nodes) >= FULL)?;
        let misses_too_much = |curve: Curve| {
            let best = curve.best_size(self.goal.max);
            let miss_tolerance = curve.miss_tolerance(best, self.goal.extra_misses);
            let removed_share = 1.0 / f64::from(nodes + 1);
            let tolerated =
                if self.is_refilling() { removed_share.max(CAUTION * miss_tolerance) } else { miss_tolerance };
            curve.certain_excess(best) > tolerated
        };
        if !last.chunks(1).all(|window| Curve::of(window).is_some_and(misses_too_much)) {
            return None;
        }
        let curve = Curve::of(last)?;
        let replicas = curve.next_size(self.goal.max, self.goal.extra_misses)?;
        let message = format!(
            "{nodes} → {replicas} nodes: {} of reads miss; with {replicas} nodes {} would miss",
            percent(curve.present_miss_ratio()),
            percent(curve.miss_ratio(replicas))
        );
        Some(Recommendation { replicas, reason: SizingReason::TooManyMisses, message })
    }

    /// Rule Z6, memory: adds nodes for protected entries without waiting for misses, and brings back nodes that were
    /// removed as unused.
    fn grow_for_memory(&self) -> Option<Recommendation> {
        let usage = self.usage;
        let nodes = usage.nodes;
        let wanted =
            |bytes, most: u32| if usage.fill(bytes, nodes) >= FILLING { usage.nodes_for(bytes).min(most) } else { 0 };
        let for_protected = wanted(usage.protected_bytes, self.goal.max);
        let replicas = for_protected.max(wanted(usage.bytes, self.goal.max.min(self.next.needed_replicas as u32)));
        let (what, bytes) = if replicas == for_protected {
            ("protected entries", usage.protected_bytes)
        } else {
            ("the entries", usage.bytes)
        };
        let message =
            format!("{nodes} → {replicas} nodes: {what} take {} of the memory", percent(usage.fill(bytes, nodes)));
        (replicas > nodes).then_some(Recommendation { replicas, reason: SizingReason::MemoryFilling, message })
    }

    /// Recommends more nodes if the mean CPU utilization exceeds `BUSY`, at most twice as many (rule Z9, CPU). Uses the
    /// mean, because more nodes don't help a hot key.
    fn grow_for_cpu(&self) -> Option<Recommendation> {
        let nodes = self.usage.nodes;
        let cpu = self.usage.cpu?;
        let replicas = cpu.nodes_for(BUSY)?.min(self.goal.max).min(2 * nodes);
        let share = cpu.used? as f64 / (cpu.per_node * u64::from(nodes)) as f64;
        let message = format!("{nodes} → {replicas} nodes: they use {} of their CPU", percent(share));
        (replicas > nodes).then_some(Recommendation { replicas, reason: SizingReason::CpuBusy, message })
    }

    /// Returns the smallest size that would have met the target with a margin in the last hour, if it is below the
    /// current size.
    fn sufficient_size(&self) -> Option<u32> {
        let windows = self.usage.windows;
        let duration: Duration = windows.iter().map(|window| Duration::from_millis(window.duration_ms)).sum();
        let is_complete = windows.len() >= KEPT_WINDOWS || duration >= self.goal.shrink_after / HOURS;
        let hour = self.hour.as_ref().filter(|_| is_complete)?;
        let best = hour.best_size(self.goal.max);
        let limit = hour.miss_ratio(best) + hour.miss_tolerance(best, self.goal.extra_misses) / 2.0;
        let acceptable = hour.acceptable_nodes(self.goal.scale_down_misses).ceil() as u32;
        let fewest = self.goal.min.max(self.usage.nodes_for(self.usage.protected_bytes)).max(acceptable);
        hour.smallest_size_within(fewest.max(self.usage.fewest_for_cpu()), limit)
            .filter(|size| *size < self.usage.nodes)
    }

    /// Recommends fewer nodes once a smaller size has been sufficient for `shrinkAfter`, and updates that timer
    /// (rule Z5, shrinking).
    fn shrink_for_misses(&mut self) -> Option<Recommendation> {
        let sufficient = self.sufficient_size();
        let next = &mut self.next;
        next.sufficient_replicas = sufficient.map(|size| next.sufficient_replicas.unwrap_or_default().max(size as i32));
        next.oversized_since = sufficient.map(|_| next.oversized_since.clone().unwrap_or(Time(self.now)));
        let replicas = self.next.sufficient_replicas? as u32;
        if !self.has_passed(self.next.oversized_since.as_ref()?, 1) {
            return None;
        }
        self.next.needed_replicas = replicas as i32;
        let message = format!("{} → {replicas} nodes: {}", self.usage.nodes, self.hour.as_ref()?.compare(replicas));
        Some(Recommendation { replicas, reason: SizingReason::Oversized, message })
    }

    /// Rule Z6, memory: removes a node whose memory is not needed.
    fn shrink_for_memory(&mut self) -> Option<Recommendation> {
        let Usage { nodes, bytes, full_nodes, .. } = *self.usage;
        let replicas = nodes.saturating_sub(1);
        let fill = self.usage.fill(bytes, replicas);
        let fewest = self.goal.min.max(self.usage.fewest_for_cpu());
        let is_underused = replicas >= fewest && fill <= COMFORTABLE && full_nodes == 0;
        let since = self.next.underused_since.take().unwrap_or(Time(self.now));
        self.next.underused_since = is_underused.then(|| since.clone());
        let message = format!(
            "{nodes} → {}: the entries would take {} of their memory; the node is added back when memory fills up",
            counted(replicas, "node"),
            percent(fill)
        );
        (is_underused && self.has_passed(&since, HALF_HOURS)).then_some(Recommendation {
            replicas,
            reason: SizingReason::Underused,
            message,
        })
    }

    /// Recommends the current size, with the reason for keeping it.
    fn stay(&self) -> Recommendation {
        let Usage { nodes, bytes, full_nodes, .. } = *self.usage;
        let recommendation = |reason, message| Recommendation { replicas: nodes, reason, message };
        let Some(hour) = &self.hour else {
            return recommendation(
                SizingReason::TooFewReads,
                format!("too few reads for an estimate; keeping {}", counted(nodes, "node")),
            );
        };
        if let Some((since, replicas)) = self.next.oversized_since.as_ref().zip(self.next.sufficient_replicas) {
            let due = Timestamp::from_second(since.0.as_second() + self.goal.shrink_after.as_secs() as i64)
                .unwrap_or(self.now);
            let message =
                format!("{}; if this holds, the smaller size is recommended at {due}", hour.compare(replicas as u32));
            return recommendation(SizingReason::ShrinkPending, message);
        }
        let occupancy = Occupancy { fill: self.usage.fill(bytes, nodes), full_nodes };
        let Assessment { verdict, message, .. } = assess(self.usage.windows, occupancy, self.goal.extra_misses);
        match verdict {
            Verdict::TooFewReads => recommendation(SizingReason::TooFewReads, message),
            Verdict::Uneven => recommendation(SizingReason::Uneven, message),
            Verdict::Unsettled | Verdict::WarmingUp => recommendation(SizingReason::WarmingUp, message),
            Verdict::LargeEnough => recommendation(SizingReason::RightSized, message),
            Verdict::TooSmall if nodes >= self.goal.max => recommendation(
                SizingReason::AtMaximum,
                format!("maxReplicas is {}; {}", self.goal.max, hour.compare(hour.best_size(u32::MAX))),
            ),
            Verdict::TooSmall => {
                recommendation(SizingReason::RightSized, hour.compare(hour.best_size(self.goal.max).max(nodes + 1)))
            }
        }
    }

    /// Updates `acceptableCapacity`, the smallest capacity at which misses rise by at most
    /// `changes.maxMissIncreasePercent` (rule Z7, scale-down of a full cache). Ignores small changes, to avoid status
    /// writes.
    fn update_acceptable_capacity(&mut self) {
        let Some(hour) = &self.hour else {
            self.next.acceptable_capacity = None;
            return;
        };
        let capacity = (hour.acceptable_nodes(self.goal.scale_down_misses) * self.usage.node_capacity as f64) as i64;
        let in_nodes = |capacity: i64| (capacity as u64).div_ceil(self.usage.node_capacity.max(1));
        let is_close =
            |known: &i64| in_nodes(*known) == in_nodes(capacity) && known.abs_diff(capacity) <= capacity as u64 / 20;
        self.next.acceptable_capacity = self.next.acceptable_capacity.filter(is_close).or(Some(capacity));
    }

    /// Builds the status. Keeps the previous message for up to an hour if only its numbers would change.
    fn finish(mut self, recommendation: Recommendation) -> SizingState {
        let replicas = recommendation.replicas.clamp(self.goal.min, self.goal.max.max(self.goal.min)) as i32;
        let is_recent = self.next.at.as_ref().is_some_and(|at| !self.has_passed(at, HOURS));
        let is_same = self.next.recommended_replicas == replicas && self.next.reason == recommendation.reason;
        let advice = match (&self.hour, why_unsettled(self.usage.windows)) {
            (None, _) => String::new(),
            (Some(_), Some(why)) => format!("the best size is not known yet: {why}"),
            (Some(hour), None) => advice(hour),
        };
        let words = |text: &str| text.chars().filter(char::is_ascii_alphabetic).collect::<String>();
        let has_new_words =
            words(&self.next.advice) != words(&advice) || words(&self.next.message) != words(&recommendation.message);
        if !is_same
            || has_new_words
            || !is_recent && (self.next.message != recommendation.message || self.next.advice != advice)
        {
            self.next.message = recommendation.message;
            self.next.advice = advice;
            self.next.at = Some(Time(self.now));
        }
        self.next.recommended_replicas = replicas;
        self.next.needed_replicas = self.next.needed_replicas.max(replicas);
        self.next.reason = recommendation.reason;
        self.next
    }
}

/// Describes the size that reaches 80 % hits, if the current size does not, and the size above which more memory does
/// not help.
fn advice(curve: &Curve) -> String {
    let largest = curve.largest_size();
    let best = curve.best_size(largest);
    let enough = curve.smallest_size_within(1, curve.miss_ratio(best) + curve.miss_tolerance(best, 0)).unwrap_or(best);
    let most = if enough < largest {
        format!("more than {} would not help", counted(enough, "node"))
    } else {
        curve.compare(largest)
    };
    match curve.smallest_size_within(curve.nodes(), POOR_MISS_RATIO) {
        Some(nodes) if nodes == curve.nodes() => most,
        Some(nodes) => format!("an 80 % hit ratio needs {nodes} nodes; {most}"),
        None => format!("no size up to {largest} nodes reaches an 80 % hit ratio; {most}"),
    }
}
