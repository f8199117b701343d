//! Computes the share of a container's memory that is available for entries. Nodes apply the result, and the operator
//! predicts it.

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

/// Longest value that any node accepts, and longest argument of a request.
pub const MAX_VALUE_BYTES: usize = 64 << 20;

/// Returns the maximum value size for a budget of `max_bytes`: an eighth of it, but between 1 MiB and 64 MiB (rule M2,
/// longest value).
pub fn max_value_bytes(max_bytes: u64) -> usize {
    (max_bytes / 8).clamp(1 << 20, MAX_VALUE_BYTES as u64) as usize
}

/// Largest collection on any node. A collection counts its bytes, and those of a reply with all elements, in 32 bits.
pub const MAX_COLLECTION_BYTES: usize = 1 << 30;

/// Returns the size to which a hash, set or list may grow with a budget of `max_bytes`: an eighth of it, but between
/// 1 MiB and 1 GiB. Above [`MAX_VALUE_BYTES`], a collection is never copied whole.
pub fn max_collection_bytes(max_bytes: u64) -> usize {
    (max_bytes / 8).clamp(1 << 20, MAX_COLLECTION_BYTES as u64) as usize
}

/// Whether a collection of `bytes` has reached 70 % of its limit, so that a person should act before writes fail.
pub fn is_near_collection_limit(bytes: u64, max_bytes: u64) -> bool {
    bytes >= max_collection_bytes(max_bytes) as u64 / 10 * 7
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
}
