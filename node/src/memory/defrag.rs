//! Schedules active defragmentation: rounds of two passes over all partitions ([`PageUsage`]), in short time slices.

use std::time::{Duration, Instant};

use mizuya_cluster::{Headroom, Node};
use mizuya_store::{
    entries::{DefragCursor, PageUsage},
    partition::Partition,
};

/// No further step begins after this time, so that timers and heartbeats of the same thread are not delayed.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// Blocks are moved only if sparse pages waste this fraction of the entries' bytes, and at least [`MIN_WASTE`].
const WASTE_SHARE: u64 = 32;
const MIN_WASTE: u64 = 1 << 20;
/// After a round that found too little waste, the next one waits this multiple of the time that the round has worked,
/// and at least [`MIN_PAUSE`]. So a process whose memory is taken by connections spends at most 2 % of a core here.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_secs(1);

pub(super) enum Defrag {
    Paused { until: Instant },
    Running(Round),
}

#[derive(Default)]
pub(super) struct Round {
    usage: PageUsage,
    partition: u16,
    cursor: DefragCursor,
    worked: Duration,
}

/// What a time slice has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slice {
    NothingFreed,
    /// A round has ended, and the allocator has empty pages to return to the kernel.
    PagesFreed,
}

impl Defrag {
    pub(super) fn new() -> Self {
        Self::Paused { until: Instant::now() }
    }

    /// Works for one time slice, if a process with `resident` bytes needs it.
    pub(super) fn run_slice(&mut self, node: &Node, headroom: &Headroom, resident: u64) -> Slice {
        if let Self::Paused { until } = *self
            && Headroom::may_be_fragmented(resident, node.bytes())
            && Instant::now() >= until
        {
            *self = Self::Running(Round::default());
        }
        let Self::Running(round) = self else { return Slice::NothingFreed };
        if !round.continue_pass(node) {
            return Slice::NothingFreed;
        }
        if round.usage.is_moving() {
            tracing::debug!(moved_kib = round.usage.moved_bytes() >> 10, worked = ?round.worked, "defragmented");
            *self = Self::new();
            return Slice::PagesFreed;
        }
        round.partition = 0;
        let waste = round.usage.select_sparse_pages(headroom.defrag_bytes(resident));
        if waste < MIN_WASTE.max(node.bytes() / WASTE_SHARE) {
            *self = Self::Paused { until: Instant::now() + MIN_PAUSE.max(round.worked * PAUSE_FACTOR) };
        }
        Slice::NothingFreed
    }
}

impl Round {
    /// Returns whether the pass is complete.
    fn continue_pass(&mut self, node: &Node) -> bool {
        let began = Instant::now();
        let partitions = node.config().partitions;
        while self.partition < partitions && began.elapsed() < TIME_SLICE {
            let next = node.defragment(Partition(self.partition), self.cursor, &mut self.usage);
            self.partition += u16::from(next.is_none());
            self.cursor = next.unwrap_or_default();
        }
        // The rest of a longer slice was spent waiting for a core or a lock.
        self.worked += began.elapsed().min(2 * TIME_SLICE);
        self.partition == partitions
    }
}
