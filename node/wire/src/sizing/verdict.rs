//! Answers "is the cache large enough?" for the operator's status and the nodes' status page.

use serde::{Deserialize, Serialize};

use super::{KEPT_WINDOWS, curve::Curve, is_settled};
use crate::{
    admin::{SizingWindow, Totals},
    wording::{counted, percent},
};

/// The default of `sizing.maxMissesAboveBestPercent`.
pub const DEFAULT_EXTRA_MISSES: u32 = 10;
/// Shares of the memory from which a cache counts as full, and as filling.
pub const FULL: f64 = 0.9;
pub const FILLING: f64 = 0.8;
/// The share of its own memory from which a node counts as full.
const NODE_FULL: f64 = 0.95;
/// Miss ratio above which a cache performs poorly.
pub const POOR_MISS_RATIO: f64 = 0.2;

/// How much of a cache's memory is in use.
#[derive(Clone, Copy, Debug)]
pub struct Occupancy {
    /// The share of the whole capacity.
    pub fill: f64,
    /// Number of nodes whose own memory is full.
    pub full_nodes: u32,
}

impl Occupancy {
    /// Measures each node against its current budget, which is below `max_bytes` while the process is near its limit.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a Totals>) -> Self {
        let budget = |totals: &Totals| if totals.budget_bytes > 0 { totals.budget_bytes } else { totals.max_bytes };
        let fills: Vec<f64> = nodes.into_iter().map(|totals| totals.bytes as f64 / budget(totals) as f64).collect();
        Self {
            fill: fills.iter().sum::<f64>() / fills.len().max(1) as f64,
            full_nodes: fills.iter().filter(|fill| **fill >= NODE_FULL).count() as u32,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    #[default]
    TooFewReads,
    /// Some nodes are full and others are not.
    Uneven,
    /// The curve is too young to show whether more memory helps.
    Unsettled,
    LargeEnough,
    /// More memory would help, but the present memory is not full yet.
    WarmingUp,
    TooSmall,
}

/// A verdict with its explanation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Assessment {
    pub verdict: Verdict,
    pub message: String,
    /// With [`Verdict::TooSmall`], the next number of nodes that misses clearly less.
    pub suggested_nodes: Option<u32>,
}

/// Judges a cache's size by its recent `windows`, oldest first. A size may cause `extra_misses` percent more misses
/// than the best size (rule Z3, the goal).
pub fn assess(windows: &[SizingWindow], occupancy: Occupancy, extra_misses: u32) -> Assessment {
    let Occupancy { fill, full_nodes } = occupancy;
    let assessment = |verdict, message| Assessment { verdict, message, suggested_nodes: None };
    let Some(curve) = Curve::of(windows) else {
        return assessment(Verdict::TooFewReads, "too few reads for an estimate".to_owned());
    };
    let nodes = curve.nodes();
    let misses = percent(curve.present_miss_ratio());
    let best = curve.best_size(u32::MAX);
    if full_nodes > 0 && fill < FILLING {
        let message = format!(
            "{full_nodes} of {nodes} nodes are full and the others are not, because keys share a hash tag or are very \
             large. More nodes won't help; raise the memory of each"
        );
        assessment(Verdict::Uneven, message)
    } else if curve.certain_excess(best) <= curve.miss_tolerance(best, extra_misses) {
        // A cache with free memory and few misses needs no estimate. Many misses may be about to fill it.
        let is_in_doubt = full_nodes > 0 || fill >= FULL || curve.present_miss_ratio() > POOR_MISS_RATIO;
        if let Some(why) = why_unsettled(windows).filter(|_| is_in_doubt) {
            let message = format!("{misses} of reads miss; it is not known yet whether more memory would help: {why}");
            return assessment(Verdict::Unsettled, message);
        }
        let message =
            format!("{misses} of reads miss, and more memory would hardly help: these keys are new or have expired");
        assessment(Verdict::LargeEnough, message)
    } else if fill < FULL {
        let message = format!("waiting for {} to fill up ({} used)", counted(nodes, "node"), percent(fill));
        assessment(Verdict::WarmingUp, message)
    } else {
        let next = curve.next_size(u32::MAX, extra_misses).unwrap_or(best);
        let clearly_less = curve.present_miss_ratio() / (1.0 + f64::from(extra_misses) / 100.0);
        let suggested = curve.smallest_size_within(next, clearly_less).unwrap_or(next);
        Assessment { verdict: Verdict::TooSmall, message: curve.compare(suggested), suggested_nodes: Some(suggested) }
    }
}

/// Returns why the curve can't show yet what larger sizes achieve.
pub fn why_unsettled(windows: &[SizingWindow]) -> Option<String> {
    if windows.len() < KEPT_WINDOWS {
        return Some(format!("the estimate needs {KEPT_WINDOWS} windows of reads at this size"));
    }
    (!is_settled(windows)).then(|| "the estimated miss ratio is still falling".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::CurvePoint;

    const STEEP: [u64; 4] = [300, 180, 60, 60];
    const FLAT: [u64; 4] = [400, 400, 390, 380];

    /// `misses` are of 1,000 reads, with 2, 3, 6 and 12 nodes. `bytes` are of 100 on each node.
    fn assessed(misses: [u64; 4], variance: u64, windows: usize, bytes: [u64; 3]) -> Assessment {
        let point = |(nodes, misses)| CurvePoint { nodes, misses, variance };
        let curve = [2, 3, 6, 12].into_iter().zip(misses).map(point).collect();
        let window = SizingWindow { nodes: 3, reads: 1000, curve, ..SizingWindow::default() };
        let totals = bytes.map(|bytes| Totals { bytes, max_bytes: 100, ..Totals::default() });
        assess(&vec![window; windows], Occupancy::of(&totals), DEFAULT_EXTRA_MISSES)
    }

    #[test]
    fn a_small_cache_is_told_the_next_size_that_clearly_misses_less() {
        let message = |misses| assessed(misses, 0, 1, [99; 3]).message;
        assert_eq!(message(STEEP), "with 5 nodes 10 % of reads would miss instead of 18 %");
        assert_eq!(message([900, 900, 900, 0]), "with 7 nodes 75 % of reads would miss instead of 90 %");
    }

    #[test]
    fn more_memory_is_advised_only_for_a_full_cache_with_a_clear_curve() {
        for (assessment, verdict) in [
            (assessed(FLAT, 0, KEPT_WINDOWS, [99; 3]), Verdict::LargeEnough),
            (assessed(FLAT, 0, 1, [99; 3]), Verdict::Unsettled),
            (assessed(STEEP, 200_000, KEPT_WINDOWS, [99; 3]), Verdict::LargeEnough),
            (assessed(STEEP, 0, 1, [50; 3]), Verdict::WarmingUp),
            (assessed(STEEP, 0, 1, [99, 9, 9]), Verdict::Uneven),
            (assessed(STEEP, 0, 0, [99; 3]), Verdict::TooFewReads),
        ] {
            assert_eq!(assessment.verdict, verdict, "{}", assessment.message);
        }
    }
}
