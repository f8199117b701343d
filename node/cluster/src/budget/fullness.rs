//! How much of a memory limit pinned entries take (rule W15, pinned entries).

use mizuya_settings::memory::PINNED_PERCENT;

use crate::{
    membership::member::MemberId,
    topology::memory_map::{RESERVE_BURST_PERCENT, RESERVE_END_PERCENT, percent_of},
};

/// Which writes to pinned entries a member accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fullness {
    /// All of them.
    #[default]
    Free,
    /// Those that may use the reserve: a consumer that pops an item must be able to store it in another list.
    Full,
    /// Only those that need no memory, such as pops.
    ReserveUsed,
}

impl Fullness {
    pub(crate) fn of(pinned_bytes: u64, limit: u64) -> Self {
        let exceeds = |percent| pinned_bytes > percent_of(limit, percent);
        if exceeds(RESERVE_END_PERCENT) {
            Self::ReserveUsed
        } else if exceeds(PINNED_PERCENT) {
            Self::Full
        } else {
            Self::Free
        }
    }
}

/// A member's memory, as of the last heartbeats.
#[derive(Clone, Copy)]
pub(crate) struct PinnedReport {
    pub(crate) member: MemberId,
    pub(crate) pinned_bytes: u64,
    pub(crate) limit: u64,
}

/// By how many bytes a primary's pinned entries have grown in changes that its replicas may lack. Two sums take the
/// place of one for each change, so a change counts a little longer than it is unconfirmed.
#[derive(Default)]
pub(crate) struct UnconfirmedGrowth {
    /// The growth up to and including the change with the sequence `older_until`.
    older: i64,
    older_until: u64,
    newer: i64,
}

impl UnconfirmedGrowth {
    pub(crate) fn add(&mut self, bytes: i64) {
        self.newer += bytes;
    }

    /// Forgets the changes up to the sequence `confirmed`, and returns the growth of the others up to `last`.
    pub(crate) fn after(&mut self, confirmed: u64, last: u64) -> i64 {
        if confirmed >= last {
            *self = Self::default();
        } else if confirmed >= self.older_until {
            *self = Self { older: self.newer, older_until: last, newer: 0 };
        }
        (self.older + self.newer).max(0)
    }
}

/// By how many bytes one member may make the pinned entries of another grow before that member reports again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Credit {
    normal: i64,
    with_reserve: i64,
}

/// Divides the bytes that are free up to `percent` of the limit among the members.
fn share_of_free(pinned_bytes: u64, limit: u64, percent: u64, members: usize) -> i64 {
    let free = percent_of(limit, percent).saturating_sub(pinned_bytes);
    i64::try_from(free / members as u64).unwrap_or(i64::MAX)
}

impl Credit {
    /// Returns one member's share of the free memory of the fullest of these. `None` if there are none.
    pub(crate) fn of(reports: &[PinnedReport], members: usize) -> Option<Self> {
        let share = |percent| reports.iter().map(|it| share_of_free(it.pinned_bytes, it.limit, percent, members)).min();
        Some(Self { normal: share(PINNED_PERCENT)?, with_reserve: share(RESERVE_END_PERCENT)? })
    }

    /// Returns this credit, but with no more than `newer` left after `growth`.
    pub(crate) fn limited_by(self, newer: Self, growth: i64) -> Self {
        Self {
            normal: self.normal.min(growth.saturating_add(newer.normal)),
            with_reserve: self.with_reserve.min(growth.saturating_add(newer.with_reserve)),
        }
    }

    /// Returns one member's share of a copy's free memory, for writes that all members may make at the same moment. If
    /// they do, ordinary writes still leave a part of the reserve, and the copy's member gets its copies back after a
    /// restart.
    pub(crate) fn for_burst(pinned_bytes: u64, limit: u64, members: usize) -> Self {
        let share = |percent| share_of_free(pinned_bytes, limit, percent, members);
        Self { normal: share(100), with_reserve: share(RESERVE_BURST_PERCENT) }
    }

    pub(crate) fn fullness(self, growth: i64) -> Fullness {
        if growth > self.with_reserve {
            Fullness::ReserveUsed
        } else if growth > self.normal {
            Fullness::Full
        } else {
            Fullness::Free
        }
    }
}
