//! Derives every limit in bytes from a node's memory: the entries' budget from the container's limit, and each
//! [`Limit`] from that budget. Nodes apply the results, and the operator predicts them.

const MIB: usize = 1 << 20;

/// Share of the memory limit that entries may take by default.
pub const ENTRIES_PERCENT: u64 = 70;
/// Minimum memory reserved for everything but entries, unless that leaves entries less than a third of the limit.
const MIN_REST: u64 = 96 << 20;
/// A configured `max_memory` is capped at this share of the limit, less [`IDLE_NODE`]. The process can't hold more.
const MAX_ENTRIES_PERCENT: u64 = 85;
/// Memory that a node needs without any entries, in bytes.
const IDLE_NODE: u64 = 32 << 20;

/// Returns the bytes that entries may take, from the container's limit and the setting `max_memory`.
pub fn entries_budget(limit: u64, max_memory: Option<u64>) -> u64 {
    let default = (limit / 100 * ENTRIES_PERCENT).min(limit.saturating_sub(MIN_REST)).max(limit / 3);
    let most = (limit / 100 * MAX_ENTRIES_PERCENT).saturating_sub(IDLE_NODE).max(default);
    max_memory.unwrap_or(default).min(most)
}

/// A fraction of the entries' budget, within bounds.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    divisor: u64,
    min: usize,
    max: usize,
}

impl Limit {
    const fn new(divisor: u64, min: usize, max: usize) -> Self {
        Self { divisor, min, max }
    }

    /// Returns the limit in bytes, for a budget of `max_bytes`.
    #[inline]
    pub const fn of(self, max_bytes: u64) -> usize {
        match (max_bytes / self.divisor) as usize {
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
pub const VALUE: Limit = Limit::new(8, MIB, MAX_VALUE_BYTES);
/// One hash, set or list. Above [`MAX_VALUE_BYTES`], a collection is never copied whole.
pub const COLLECTION: Limit = Limit::new(8, MIB, MAX_COLLECTION_BYTES);
/// One command.
pub const REQUEST: Limit = Limit::new(4, 16 * MIB, 128 * MIB);
/// The scripts that one node stores for `EVAL`. They count as entries.
pub const EVAL_SCRIPTS: Limit = Limit::new(64, MIB / 8, 8 * MIB);

/// Each of four kinds that all clients hold together: unread replies, requests in flight, input and watched keys.
pub const CLIENTS: Limit = Limit::new(16, 4 * MIB, 256 * MIB);
/// The replication logs of all partitions (rule W12, backpressure).
pub const LOGS: Limit = Limit::new(16, 4 * MIB, usize::MAX);
/// Replies that other members send without a fetch (rule M1, long replies).
pub const REPLY_CREDIT: Limit = Limit::new(16, 0, 64 * MIB);
/// The values that multi-step commands hold (rule M5, memory of tasks).
pub const TASKS: Limit = VALUE;
/// Changes that wait for their commit (rule X2, private copies).
pub const UNCOMMITTED: Limit = VALUE;
/// The subscriptions of a node's clients.
pub const SUBSCRIPTIONS: Limit = Limit::new(32, 4 * MIB, 64 * MIB);
/// One member's channels and prefixes, which all members store. Divide the budget by the number of members first.
pub const INTERESTS: Limit = Limit::new(64, 2 * MIB, 16 * MIB);
/// The table of `CLIENT TRACKING`, which is cleared in one step.
pub const TRACKED_KEYS: Limit = Limit::new(64, 0, 64 * MIB);
/// Keys that wait for the loader (rule G2, connections).
pub const WAITING_KEYS: Limit = Limit::new(8, 4 * MIB, 64 * MIB);
/// Loaded rows that clients have not read yet.
pub const LOADED_ROWS: Limit = Limit::new(4, 8 * MIB, 128 * MIB);
/// HTTP bodies in transit. The minimum holds the three copies of the longest body.
pub const HTTP_BODIES: Limit = Limit::new(16, 24 * MIB, 128 * MIB);

/// Whether a collection of `bytes` has reached 70 % of its limit, so that a person should act before writes fail.
pub fn is_near_collection_limit(bytes: u64, max_bytes: u64) -> bool {
    bytes >= COLLECTION.of(max_bytes) as u64 / 10 * 7
}

/// Share of a node's budget that pinned entries may take, without the copies that stand in for an absent node's. The
/// rest is room for those copies, and for writes in flight (rule W15, pinned entries).
pub const PINNED_PERCENT: u64 = 45;

/// Compares a predicted budget with a reported one. The kernel rounds a limit to whole pages, so 1 % is tolerated.
pub fn is_same_budget(predicted: u64, reported: u64) -> bool {
    predicted.abs_diff(reported) <= predicted / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_max_memory_or_follows_the_limit() {
        for (limit, max_memory, expected) in
            [(96, None, 32), (256, None, 160), (1000, None, 700), (256, Some(16), 16), (200, Some(190), 138)]
        {
            assert_eq!(entries_budget(limit << 20, max_memory.map(|size: u64| size << 20)), expected << 20, "{limit}");
        }
    }

    #[test]
    fn the_limits_fit_into_the_container() {
        for limit in (256..=65_536).step_by(64).map(|mebibytes: u64| mebibytes << 20) {
            let budget = entries_budget(limit, None);
            let sum = |limits: &[Limit]| limits.iter().map(|it| it.of(budget) as u64).sum::<u64>();
            // Ordinary commands cost no entry.
            let traffic = IDLE_NODE + sum(&[CLIENTS, CLIENTS, CLIENTS, LOGS]);
            assert!(budget + traffic <= limit, "{limit}");
            // With the others at their limits too, memory pressure cuts the budget, to a quarter at most.
            let others =
                traffic + sum(&[CLIENTS, REPLY_CREDIT, TASKS, UNCOMMITTED, SUBSCRIPTIONS, INTERESTS, TRACKED_KEYS]);
            assert!(budget / 4 + others <= limit, "{limit}");
            let all = others + sum(&[WAITING_KEYS, LOADED_ROWS, HTTP_BODIES]);
            assert!(budget / 4 + all <= limit || limit < 1 << 30, "{limit}");
        }
    }
}
