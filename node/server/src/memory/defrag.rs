//! Schedules active defragmentation: rounds of two passes over all partitions ([`PageUsage`]), in short time slices.

use std::time::{Duration, Instant};

use mizuya_cluster::{Headroom, Node};
use mizuya_store::{
    entries::{DefragCursor, PageUsage},
    partition::Partition,
};

/// Length of a time slice. Short, so that timers and heartbeats on the same thread are not delayed.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// Blocks are moved only if sparse pages waste this fraction of the entries' bytes, and at least [`MIN_WASTE`].
const WASTE_SHARE: u64 = 32;
const MIN_WASTE: u64 = 1 << 20;
/// After a round that found too little waste, the next round waits this multiple of the round's working time, and at
/// least [`MIN_PAUSE`]. So futile scans cost at most 2 % of a core, unless the process is short of memory and grows.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Defrag {
    round: Option<Round>,
    paused_until: Instant,
    /// The waste found by the last round that moved blocks.
    former_waste: u64,
    /// The resident bytes and the entries' bytes at the start of the last round, or zeros if it has moved blocks.
    scanned_at: [u64; 2],
}

#[derive(Default)]
struct Round {
    usage: PageUsage,
    partition: u16,
    cursor: DefragCursor,
    worked: Duration,
}

/// The outcome of a time slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slice {
    /// No round has ended.
    Unfinished,
    /// A round has found too little waste.
    NothingFreed,
    /// A round has ended, and the allocator has empty pages to return to the kernel.
    PagesFreed,
}

impl Defrag {
    pub(super) fn new() -> Self {
        Self { round: None, paused_until: Instant::now(), former_waste: 0, scanned_at: [0; 2] }
    }

    pub(super) fn is_running(&self) -> bool {
        self.round.is_some()
    }

    /// Works for one time slice, if a process with `resident` bytes needs it.
    pub(super) fn run_slice(&mut self, node: &Node, headroom: &Headroom, resident: u64) -> Slice {
        let entries = node.memory().bytes();
        // New waste shows as fewer entries, or as more memory for the same ones. Clients' buffers come and go.
        let change = resident.saturating_sub(self.scanned_at[0]) + entries.abs_diff(self.scanned_at[1]);
        let may_find_more = change >= min_waste(entries) / 2 || headroom.is_short(resident);
        // Long commands may be waiting for the pages.
        let is_urgent = change >= min_waste(entries) && headroom.is_short(resident);
        let is_due = self.round.is_none() && (is_urgent || Instant::now() >= self.paused_until);
        if is_due && may_find_more && headroom.may_be_fragmented(resident, entries) {
            self.round = Some(Round::default());
            self.scanned_at = [resident, entries];
        }
        let Some(round) = &mut self.round else { return Slice::Unfinished };
        if !round.continue_pass(node) {
            return Slice::Unfinished;
        }
        if round.usage.is_moving() {
            tracing::debug!(moved_kib = round.usage.moved_bytes() >> 10, worked = ?round.worked, "defragmented");
            self.round = None;
            return Slice::PagesFreed;
        }
        round.partition = 0;
        let waste = round.usage.select_sparse_pages(headroom.defrag_bytes(resident));
        let former_waste = (!headroom.is_short(resident)).then_some(self.former_waste);
        if is_worth_moving(waste, former_waste, entries) {
            self.former_waste = waste;
            self.scanned_at = [0; 2];
            return Slice::Unfinished;
        }
        self.paused_until = Instant::now() + MIN_PAUSE.max(round.worked * PAUSE_FACTOR);
        self.round = None;
        Slice::NothingFreed
    }
}

/// Decides whether to move blocks. `former_waste` is the waste that the last moving round found, or `None` while memory
/// is short.
fn is_worth_moving(waste: u64, former_waste: Option<u64>, entry_bytes: u64) -> bool {
    // Some pages look sparse because other data shares them. Moving their entries again and again frees nothing.
    let is_futile = former_waste.is_some_and(|former| waste.abs_diff(former) < MIN_WASTE / 4);
    !is_futile && waste >= min_waste(entry_bytes)
}

fn min_waste(entry_bytes: u64) -> u64 {
    MIN_WASTE.max(entry_bytes / WASTE_SHARE)
}

impl Round {
    /// Continues the pass for one time slice. Returns whether the pass is complete.
    fn continue_pass(&mut self, node: &Node) -> bool {
        let began = Instant::now();
        let partitions = node.config().partitions;
        while self.partition < partitions && began.elapsed() < TIME_SLICE {
            let next = node.memory().defragment(Partition(self.partition), self.cursor, &mut self.usage);
            self.partition += u16::from(next.is_none());
            self.cursor = next.unwrap_or_default();
        }
        // Cap the measurement: anything longer was spent waiting for a core or a lock.
        self.worked += began.elapsed().min(2 * TIME_SLICE);
        self.partition == partitions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waste_that_the_last_moves_did_not_reduce_is_left_unless_memory_is_short() {
        for (waste, former_waste, expected) in
            [(8, Some(12), true), (8, Some(8), false), (8, None, true), (2, None, false)]
        {
            let moves = is_worth_moving(waste << 20, former_waste.map(|waste: u64| waste << 20), 100 << 20);
            assert_eq!(moves, expected, "{waste} after {former_waste:?}");
        }
    }
}
