//! The states of a copy, as its primary sees them (rule W2, acknowledged writes).
//! `docs/internals/rules/replication.md` specifies the transitions.
//!
//! | state | has every acknowledged write | writes wait for it |
//! |---|---|---|
//! | building | perhaps not | no |
//! | eligible | yes: none was acknowledged since it was in sync | yes, until it is demoted; the log isn't kept for it |
//! | either of them, and caught up | within a round trip; the primary then asks for its in-sync mark | yes |
//! | in sync | yes | yes |
//!
//! Only a topology moves a copy from one variant of [`CopyState`] to another. Within a variant, [`CatchUp`] tracks the
//! copy's progress. A copy becomes in sync in four steps: `CopyProgress::finish_catch_up` makes writes wait for it,
//! `PartitionCopy::tick` reports to the coordinator that nothing is missing, `apply_copy_reports` puts that into the
//! next topology, and [`CopyState::mark`] applies that topology once it is committed.

use mizuya_store::clock::Millis;

use super::RANGES;
use crate::{
    protocol::replication::Confirm,
    topology::{SyncState, copy_report::Demotion},
};

pub(super) enum CopyState {
    Building(CatchUp),
    Eligible {
        catch_up: CatchUp,
        /// The replica's last change when it lost its mark, if known. The replica keeps that state while it is rebuilt.
        kept: Option<u64>,
    },
    InSync {
        /// Set when the primary has asked the coordinator to remove the in-sync mark.
        demotion: Option<Demotion>,
        /// The replica is due for a digest of the primary's entries (rule W6, comparison of copies).
        is_comparison_due: bool,
    },
}

/// How a replica catches up.
pub(super) enum CatchUp {
    /// By changes from the log.
    Log,
    /// By a full sync, because the log doesn't reach back far enough: existing entries, interleaved with new changes.
    Entries(Build),
    /// The replica has caught up, and writes wait for it.
    Done {
        /// As in [`CopyState::InSync`].
        demotion: Option<Demotion>,
    },
}

impl CopyState {
    /// Applies the state that a topology gives the copy. `last_known` is the last change that the copy is known to
    /// have.
    pub(super) fn mark(&mut self, mark: SyncState, last_known: Option<u64>) {
        let catch_up = match std::mem::replace(self, Self::Building(CatchUp::Log)) {
            Self::Building(catch_up) | Self::Eligible { catch_up, .. } => catch_up,
            Self::InSync { demotion, is_comparison_due } if mark == SyncState::InSync => {
                *self = Self::InSync { demotion, is_comparison_due };
                return;
            }
            Self::InSync { .. } => CatchUp::Log,
        };
        *self = match mark {
            SyncState::Building => Self::Building(catch_up),
            SyncState::Eligible => Self::Eligible { catch_up, kept: last_known },
            SyncState::InSync => {
                let demotion = if let CatchUp::Done { demotion } = catch_up { demotion } else { None };
                Self::InSync { demotion, is_comparison_due: false }
            }
        };
    }

    pub(super) fn in_sync(&self) -> bool {
        matches!(self, Self::InSync { .. })
    }

    /// Whether the log keeps every change until this copy has confirmed it, because it is in sync or caught up.
    pub(super) fn holds_high_watermark(&self) -> bool {
        matches!(
            self,
            Self::InSync { .. }
                | Self::Building(CatchUp::Done { .. })
                | Self::Eligible { catch_up: CatchUp::Done { .. }, .. }
        )
    }

    /// Whether the copy may be promoted if this primary is lost.
    pub(super) fn may_be_promoted(&self) -> bool {
        self.holds_high_watermark() || matches!(self, Self::Eligible { .. })
    }

    /// Returns `None` if the copy is in sync.
    pub(super) fn catch_up(&self) -> Option<&CatchUp> {
        match self {
            Self::Building(catch_up) | Self::Eligible { catch_up, .. } => Some(catch_up),
            Self::InSync { .. } => None,
        }
    }

    pub(super) fn catch_up_mut(&mut self) -> Option<&mut CatchUp> {
        match self {
            Self::Building(catch_up) | Self::Eligible { catch_up, .. } => Some(catch_up),
            Self::InSync { .. } => None,
        }
    }

    /// Returns `None` if the copy needs no full sync.
    pub(super) fn build(&self) -> Option<&Build> {
        if let Some(CatchUp::Entries(build)) = self.catch_up() { Some(build) } else { None }
    }

    pub(super) fn build_mut(&mut self) -> Option<&mut Build> {
        if let Some(CatchUp::Entries(build)) = self.catch_up_mut() { Some(build) } else { None }
    }

    /// Returns the slot for a pending demotion, or `None` if writes don't wait for this copy.
    pub(super) fn demotion_mut(&mut self) -> Option<&mut Option<Demotion>> {
        match self {
            Self::InSync { demotion, .. }
            | Self::Building(CatchUp::Done { demotion })
            | Self::Eligible { catch_up: CatchUp::Done { demotion }, .. } => Some(demotion),
            _ => None,
        }
    }

    /// Returns the state that the last topology gave the copy.
    pub(super) fn sync_state(&self) -> SyncState {
        match self {
            Self::Building(_) => SyncState::Building,
            Self::Eligible { .. } => SyncState::Eligible,
            Self::InSync { .. } => SyncState::InSync,
        }
    }

    pub(super) fn is_comparison_due(&self) -> bool {
        matches!(self, Self::InSync { is_comparison_due: true, .. })
    }
}

/// The progress of a full sync, which sends existing entries one chunk at a time.
pub(super) struct Build {
    /// Where the next chunk starts.
    pub(super) next: u64,
    /// See [`Confirm::needs_piece`].
    pub(super) next_piece: Option<u64>,
    pub(super) step: BuildStep,
    pub(super) chunk: ChunkState,
    /// How many ranges the next comparison covers. The replica stops at the first difference, so the digests after it
    /// are computed in vain.
    pub(super) ranges: usize,
}

/// The next message for a replica that is being built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BuildStep {
    /// Digests of the next ranges.
    Compare,
    /// The entries of one range that differs.
    Range,
    /// Entries, to a copy that has none.
    Chunk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkState {
    /// The build has not begun: nothing was sent yet.
    First,
    /// A chunk was sent at this time, and is not confirmed yet.
    Sent(Millis),
    /// The next chunk may be sent.
    Due,
}

impl Build {
    /// With `has_entries`, the replica's existing entries are compared first.
    pub(super) fn new(has_entries: bool) -> Self {
        let step = if has_entries { BuildStep::Compare } else { BuildStep::Chunk };
        Self { next: 0, next_piece: None, step, chunk: ChunkState::First, ranges: RANGES }
    }

    /// Handles a confirmation that asks for the entries from `needs_from` on.
    pub(super) fn on_confirm(&mut self, needs_from: u64, confirm: &Confirm) {
        let is_different = confirm.differs && self.step == BuildStep::Compare;
        let has_piece = self.next_piece.unwrap_or(0) != confirm.needs_piece;
        self.next_piece = Some(confirm.needs_piece);
        if self.next == needs_from && !has_piece && !confirm.gap && !is_different {
            return;
        }
        if self.step == BuildStep::Compare {
            self.ranges = if confirm.differs { self.ranges.div_ceil(2) } else { RANGES.min(self.ranges * 2) };
        }
        self.step = match (confirm.has_entries, confirm.differs) {
            (true, true) => BuildStep::Range,
            (true, false) => BuildStep::Compare,
            (false, _) => BuildStep::Chunk,
        };
        self.next = needs_from;
        self.give_up_chunk(Millis(u64::MAX));
    }

    /// Schedules the chunk in flight for resending if it was sent by `sent_by`.
    pub(super) fn give_up_chunk(&mut self, sent_by: Millis) {
        if matches!(self.chunk, ChunkState::Sent(at) if at <= sent_by) {
            self.chunk = ChunkState::Due;
        }
    }

    pub(super) fn awaits_answer(&self) -> bool {
        matches!(self.chunk, ChunkState::Sent(_))
    }

    /// Whether the next chunk restarts the full sync at the primary's current version.
    pub(super) fn restarts(&self) -> bool {
        self.next == 0 && !self.awaits_answer() && self.step != BuildStep::Range
    }
}
