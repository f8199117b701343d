//! Derives every limit in bytes from a node's memory: the entries' budget from the container's limit, and each
//! [`Limit`] from that budget or from the *headroom*, which is the limit minus the budget. Nodes apply the results, and
//! the operator predicts them.

const MIB: usize = 1 << 20;

/// By default the headroom is [`HEADROOM`], but within these percentages of the limit. So it is 30 % up to 1 GiB, and
/// 15 % from 2 GiB on.
const HEADROOM_PERCENT: (u64, u64) = (15, 30);
/// Memory for a few values of the maximum size on their way, whatever the node's budget.
const HEADROOM: u64 = (1 << 30) / 100 * HEADROOM_PERCENT.1;
/// Minimum headroom, unless that leaves entries less than a third of the limit.
const MIN_HEADROOM: u64 = 96 << 20;
/// Memory that a node needs without any entries, in bytes.
const IDLE_NODE: u64 = 32 << 20;

/// Returns the bytes that entries may take, from the container's limit and the setting `max_memory`.
pub fn entries_budget(limit: u64, max_memory: Option<u64>) -> u64 {
    let percent = |percent: u64| limit / 100 * percent;
    let (least, most) = HEADROOM_PERCENT;
    let usual = limit.saturating_sub(HEADROOM).clamp(percent(100 - most), percent(100 - least));
    let default = usual.min(limit.saturating_sub(MIN_HEADROOM)).max(limit / 3);
    let highest = percent(100 - least).saturating_sub(IDLE_NODE).max(default);
    max_memory.unwrap_or(default).min(highest)
}

/// Returns the headroom in a container's `limit`, but at most 30 % of it: a low `max_memory` is no reason to evict
/// sooner.
pub fn headroom(limit: u64, budget: u64) -> u64 {
    limit.saturating_sub(budget).min(limit / 100 * HEADROOM_PERCENT.1)
}

/// Returns the headroom of the container in which `budget` is the default, for code that knows no limit.
#[inline]
pub const fn headroom_beside(budget: u64) -> u64 {
    let (least, most) = HEADROOM_PERCENT;
    let (least, most) = (budget / (100 - least) * least, budget / (100 - most) * most);
    match HEADROOM {
        bytes if bytes < least => least,
        bytes if bytes > most => most,
        bytes => bytes,
    }
}

/// A fraction of the entries' budget or of the headroom, within bounds.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    is_of_headroom: bool,
    divisor: u64,
    min: usize,
    max: usize,
}

impl Limit {
    const fn of_budget(divisor: u64, min: usize, max: usize) -> Self {
        Self { is_of_headroom: false, divisor, min, max }
    }

    const fn of_headroom(divisor: u64, min: usize, max: usize) -> Self {
        Self { is_of_headroom: true, divisor, min, max }
    }

    /// Returns the limit in bytes, for a budget of `max_bytes`.
    #[inline]
    pub const fn of(self, max_bytes: u64) -> usize {
        let whole = if self.is_of_headroom { headroom_beside(max_bytes) } else { max_bytes };
        match (whole / self.divisor) as usize {
            bytes if bytes < self.min => self.min,
            bytes if bytes > self.max => self.max,
            bytes => bytes,
        }
    }
}

/// Longest value that any node accepts, and longest argument of a request.
pub const MAX_VALUE_BYTES: usize = 64 * MIB;
/// Largest collection on any node. A collection counts its bytes, and those of a reply with all elements, in 32 bits.
pub const MAX_COLLECTION_BYTES: usize = 1024 * MIB;

/// One string (rule M2, longest value).
pub const VALUE: Limit = Limit::of_budget(8, MIB, MAX_VALUE_BYTES);
/// One hash, set or list. Above [`MAX_VALUE_BYTES`], a collection is never copied whole.
pub const COLLECTION: Limit = Limit::of_budget(8, MIB, MAX_COLLECTION_BYTES);
/// One command.
pub const REQUEST: Limit = Limit::of_budget(4, 16 * MIB, 128 * MIB);
/// The scripts that one node stores for `EVAL`. They count as entries.
pub const EVAL_SCRIPTS: Limit = Limit::of_budget(64, MIB / 8, 8 * MIB);
/// The dictionaries of compressed values, at which a node trains no more. They count as entries.
pub const DICTIONARIES: Limit = Limit::of_budget(32, 0, 64 * MIB);

/// One kind of short-lived memory, such as replies or unconfirmed changes (rule M7, room). More than the maximum would
/// only lengthen queues, whose deadlines don't grow with the node.
pub const SHARE: Limit = Limit::of_headroom(7, 4 * MIB, 64 * MIB);
/// The subscriptions of a node's clients.
pub const SUBSCRIPTIONS: Limit = Limit::of_headroom(14, 4 * MIB, 64 * MIB);
/// One member's channels and prefixes, which all members store. Divide the budget by the number of members first.
pub const INTERESTS: Limit = Limit::of_budget(64, 2 * MIB, 16 * MIB);
/// The table of `CLIENT TRACKING`, which is cleared in one step.
pub const TRACKED_KEYS: Limit = Limit::of_headroom(28, 0, 64 * MIB);
/// Keys that wait for the loader (rule G2, connections).
pub const WAITING_KEYS: Limit = Limit::of_budget(8, 4 * MIB, 64 * MIB);
/// Loaded rows that clients have not read yet.
pub const LOADED_ROWS: Limit = Limit::of_budget(4, 8 * MIB, 128 * MIB);
/// HTTP bodies in transit. The minimum holds the three copies of the longest body.
pub const HTTP_BODIES: Limit = Limit::of_headroom(7, 24 * MIB, 128 * MIB);

/// Whether a collection of `bytes` has reached 70 % of its limit, so that a person should act before writes fail.
pub fn is_near_collection_limit(bytes: u64, max_bytes: u64) -> bool {
    bytes >= COLLECTION.of(max_bytes) as u64 / 10 * 7
}

/// Share of a node's budget that pinned entries may take, without the copies that stand in for an absent node's. The
/// rest is room for those copies, and for writes in flight (rule W15, pinned entries).
pub const PINNED_PERCENT: u64 = 45;

/// Returns how far pinned entries may grow for consumers, beyond a budget or quota (rule W15, pinned entries).
pub fn pinned_reserve_end(budget: u64) -> u64 {
    budget.saturating_add(headroom_beside(budget) / 4)
}

/// Compares a predicted budget with a reported one. The kernel rounds a limit to whole pages, so 1 % is tolerated.
pub fn is_same_budget(predicted: u64, reported: u64) -> bool {
    predicted.abs_diff(reported) <= predicted / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_max_memory_or_follows_the_limit() {
        for (limit, max_memory, expected) in [
            (96, None, 32),
            (256, None, 160),
            (1000, None, 700),
            (3000, None, 2550),
            (256, Some(16), 16),
            (200, Some(190), 138),
            (3000, Some(2900), 2550),
        ] {
            assert_eq!(entries_budget(limit << 20, max_memory.map(|size: u64| size << 20)), expected << 20, "{limit}");
        }
    }

    #[test]
    fn entries_get_70_percent_or_more_and_85_from_2_gib_on() {
        let mut former = 0;
        for limit in (320..=65_536).step_by(32).map(|mebibytes: u64| mebibytes << 20) {
            let budget = entries_budget(limit, None);
            assert!(budget >= limit / 100 * if limit < 2 << 30 { 70 } else { 85 } && budget > former, "{limit}");
            assert!(headroom_beside(budget).abs_diff(headroom(limit, budget)) < 1 << 10, "{limit}");
            former = budget;
        }
    }

    #[test]
    fn the_limits_fit_into_the_container() {
        for limit in (256..=65_536).step_by(64).map(|mebibytes: u64| mebibytes << 20) {
            let budget = entries_budget(limit, None);
            let sum = |limits: &[Limit]| limits.iter().map(|it| it.of(budget) as u64).sum::<u64>();
            // Ordinary commands cost no entry.
            let traffic = IDLE_NODE + sum(&[SHARE; 4]);
            assert!(budget + traffic <= limit, "{limit}");
            // With the others at their limits too, memory pressure cuts the budget, to a quarter at most.
            let others = traffic + sum(&[SHARE; 5]) + sum(&[SUBSCRIPTIONS, INTERESTS, TRACKED_KEYS]);
            assert!(budget / 4 + others <= limit, "{limit}");
            let all = others + sum(&[WAITING_KEYS, LOADED_ROWS, HTTP_BODIES]);
            assert!(budget / 4 + all <= limit || limit < 1 << 30, "{limit}");
        }
    }
}
