//! How large the partitions are, and how much memory the members have (rule U1, spare copies).
//!
//! Stand-ins have watermarks, like the disks in Elasticsearch's shard allocation. The coordinator builds them while a
//! member stays below [`BUILD_BELOW`]. Above its [`Watermarks`], the member drops them. The gaps
//! keep a copy from being built and dropped in turn.

use std::{collections::BTreeMap, ops::Add};

use mizuya_store::{entries::Store, partition::Partition};

use crate::membership::member::MemberId;

/// In percent of a member's budget.
pub(crate) const BUILD_BELOW: u64 = 85;
pub(crate) const FOR_REDUNDANCY: Watermarks = Watermarks { drop_above: 95, drop_to: 90 };
/// For the copies without which writes are refused. They are built up to `drop_to`.
pub(crate) const FOR_WRITE_QUORUM: Watermarks = Watermarks { drop_above: 99, drop_to: 96 };

/// When a member drops stand-ins, in percent of its budget.
#[derive(Clone, Copy)]
pub(crate) struct Watermarks {
    drop_above: u64,
    pub(crate) drop_to: u64,
}

impl Watermarks {
    /// Returns how many of these bytes must be freed.
    pub(crate) fn excess(self, bytes: u64, budget: u64) -> u64 {
        if bytes > percent_of(budget, self.drop_above) { bytes - percent_of(budget, self.drop_to) } else { 0 }
    }
}

/// The size of one copy, or of several together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Accounted bytes of all entries.
    pub bytes: u64,
    /// The part of `bytes` that is evicted last or never.
    pub protected_bytes: u64,
    /// The part of `protected_bytes` that is never evicted.
    pub pinned_bytes: u64,
    pub keys: u64,
}

impl Size {
    pub(crate) fn of(store: &Store) -> Self {
        Self {
            bytes: store.bytes(),
            protected_bytes: store.accounting.protected_bytes(),
            pinned_bytes: store.accounting.pinned_bytes(),
            keys: store.visible_len() as u64,
        }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            protected_bytes: self.protected_bytes.saturating_add(other.protected_bytes),
            pinned_bytes: self.pinned_bytes.saturating_add(other.pinned_bytes),
            keys: self.keys.saturating_add(other.keys),
        }
    }
}

/// Sizes and budgets, as of the last heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryMap {
    sizes: BTreeMap<Partition, Size>,
    mean: Size,
    budgets: BTreeMap<MemberId, u64>,
}

impl MemoryMap {
    /// Both maps may be incomplete. `budgets` has the bytes that each member's entries may take.
    pub fn new(sizes: BTreeMap<Partition, Size>, budgets: BTreeMap<MemberId, u64>) -> Self {
        let count = sizes.len().max(1) as u64;
        let sum = sizes.values().fold(Size::default(), |sum, size| sum + *size);
        let mean = Size {
            bytes: sum.bytes / count,
            protected_bytes: sum.protected_bytes / count,
            pinned_bytes: sum.pinned_bytes / count,
            keys: sum.keys / count,
        };
        Self { sizes, mean, budgets }
    }

    /// Returns a partition's size, or the mean size if no primary has reported it.
    pub(crate) fn size(&self, partition: usize) -> Size {
        self.sizes.get(&Partition(partition as u16)).copied().unwrap_or(self.mean)
    }

    pub(crate) fn mean(&self) -> Size {
        self.mean
    }

    /// Returns a member's budget in bytes, or the smallest known budget if the member has not reported one.
    pub(crate) fn budget(&self, member: MemberId) -> u64 {
        self.budgets.get(&member).or_else(|| self.budgets.values().min()).copied().unwrap_or(u64::MAX)
    }
}

pub(crate) fn percent_of(bytes: u64, percent: u64) -> u64 {
    (bytes / 100).saturating_mul(percent)
}
