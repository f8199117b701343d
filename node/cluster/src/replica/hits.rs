//! The keys that a replica has returned since its last report to the primary (rule H10, reported hits).

use std::collections::BTreeSet;

/// Limits each of the two lists. A tick sends them, so this allows 200,000 hits a second in one partition.
const MAX_POSITIONS: usize = 4096;
/// Fewer hits wait for more, because a message costs far more than one hit.
const FULL_REPORT: usize = 256;
/// No hit waits for more ticks than this.
const MAX_TICKS: u8 = 5;

/// Keys are identified by their positions in hash order.
#[derive(Default)]
pub(super) struct Hits {
    in_order: Vec<u64>,
    /// Takes over when `in_order` is full, so that a hot key doesn't crowd the others out.
    distinct: BTreeSet<u64>,
    /// The ticks since the first of these hits.
    ticks: u8,
}

impl Hits {
    #[inline]
    pub(super) fn push(&mut self, position: u64) {
        if self.in_order.len() < MAX_POSITIONS {
            self.in_order.push(position);
        } else if self.distinct.len() < MAX_POSITIONS && !mutant!("hot_key_fills_the_reported_hits") {
            self.distinct.insert(position);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_order.is_empty()
    }

    pub(super) fn tick(&mut self) {
        self.ticks = self.ticks.saturating_add(u8::from(!self.in_order.is_empty()));
    }

    /// Whether the next frame carries the report.
    pub(super) fn is_due(&self) -> bool {
        self.ticks >= MAX_TICKS || self.ticks > 0 && self.in_order.len() >= FULL_REPORT
    }

    pub(super) fn take(&mut self) -> Vec<u64> {
        let Self { mut in_order, distinct, .. } = std::mem::take(self);
        in_order.extend(distinct);
        in_order
    }
}
