//! Refuses writes to pinned entries, which eviction can't make room for (rule W15, pinned entries).
//!
//! A write needs memory on each copy of its partition, and a replica can't refuse a change. So each confirmation says
//! how full the replica's member is, and the primary refuses for it. One report stops the writes of all partitions with
//! a copy on that member: otherwise each of them would send one more value.
//!
//! A member that is away can't report, and still needs room for its copies when it returns. So its last free memory is
//! divided among the other members, as the [`Credit`] for their partitions that lack a copy.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
};

use mizuya_store::{
    commands::{Changes, command_table::Command},
    entries::Change,
    partition::Partition,
};
use parking_lot::{MutexGuard, RwLock};

use super::Partitions;
use crate::{
    budget::fullness::{Credit, Fullness},
    membership::member::MemberId,
    protocol::message::Chunk,
    replica::PartitionCopy,
};

/// Pinned entries are reported as a problem from this percentage of their limit.
const REPORTED_PERCENT: u64 = 90;

#[derive(Default)]
pub(super) struct PinnedMemory {
    /// Accounted bytes of the pinned entries in all copies on this member.
    bytes: AtomicU64,
    /// The other members that are not [`Fullness::Free`]. Locked after a partition.
    full_members: RwLock<BTreeMap<MemberId, Fullness>>,
    /// By how many bytes the pinned entries have grown in the primaries that lack a copy.
    unreplicated_growth: AtomicI64,
    /// The limit of that growth. Locked after a partition.
    credit: RwLock<Option<Credit>>,
}

/// The memory that a command may use for pinned entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    Normal,
    /// The command is a step of a script or a move that has removed something.
    Reserve,
}

fn is_heeded(report: Fullness) -> bool {
    report != Fullness::Free && !mutant!("full_replica_is_ignored")
}

impl Partitions {
    pub(crate) fn pinned_bytes(&self) -> u64 {
        self.pinned.bytes.load(Ordering::Relaxed)
    }

    /// Runs `change`, and counts the pinned bytes that it adds or frees.
    #[inline]
    pub(crate) fn count_pinned<T>(&self, copy: &mut PartitionCopy, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        let before = copy.store.accounting.pinned_bytes();
        let result = change(copy);
        let after = copy.store.accounting.pinned_bytes();
        if after != before {
            self.pinned.bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            if copy.lacks_copy {
                self.pinned.unreplicated_growth.fetch_add(after as i64 - before as i64, Ordering::Relaxed);
            }
        }
        result
    }

    /// Locks a partition to take its messages, so that a confirmation reports how full this member is now.
    #[inline]
    pub(crate) fn lock_to_send(&self, partition: Partition) -> MutexGuard<'_, PartitionCopy> {
        let mut copy = self.lock(partition);
        copy.fullness = Fullness::of(self.pinned_bytes(), self.budget());
        copy
    }

    /// Records a confirmation's report. Only [`Partitions::set_full_members`] takes it back.
    #[inline]
    pub(crate) fn report_fullness(&self, member: MemberId, fullness: Fullness) {
        if is_heeded(fullness) {
            let mut members = self.pinned.full_members.write();
            let known = members.entry(member).or_default();
            *known = fullness.max(*known);
        }
    }

    /// Replaces the reports by the latest ones of all replicas. Call it in each tick.
    pub(crate) fn set_full_members(&self, mut reports: Vec<(MemberId, Fullness)>) {
        // Of a member's reports, the last one stays.
        reports.sort_unstable();
        reports.retain(|(_, fullness)| is_heeded(*fullness));
        *self.pinned.full_members.write() = reports.into_iter().collect();
    }

    pub(crate) fn has_credit(&self) -> bool {
        self.pinned.credit.read().is_some()
    }

    /// Replaces the credit. `new` is only called if a rule pins keys.
    pub(crate) fn renew_credit(&self, new: impl FnOnce() -> Option<Credit>) {
        let new = self.protection.rules().pin_keys().then(new).flatten();
        *self.pinned.credit.write() = new;
    }

    pub(crate) fn reset_unreplicated_growth(&self) {
        self.pinned.unreplicated_growth.store(0, Ordering::Relaxed);
    }

    pub(super) fn has_pinned_entries(&self, chunk: &Chunk) -> bool {
        let rules = self.protection.rules();
        let mut keys = chunk.entries.iter().filter_map(|record| record.op.entry());
        rules.pin_keys() && keys.any(|(map, key)| rules.is_pinned(map, key))
    }

    /// Returns how full the missing copies of a partition would be with `more` bytes.
    fn fullness_of_missing_copies(&self, copy: &PartitionCopy, more: u64) -> Fullness {
        if !copy.lacks_copy || mutant!("missing_copies_need_no_memory") {
            return Fullness::Free;
        }
        let growth = self.pinned.unreplicated_growth.load(Ordering::Relaxed) + more as i64;
        self.pinned.credit.read().map_or(Fullness::Free, |credit| credit.fullness(growth))
    }

    /// Whether a command's changes must be dropped, because a copy of the partition has no memory for them.
    pub(crate) fn refuses_pinned(
        &self,
        copy: &PartitionCopy,
        command: &Command,
        changes: &Changes<'_>,
        allowance: Allowance,
    ) -> bool {
        let is_move = command.moves_data;
        if !is_move && !command.needs_memory() {
            return false;
        }
        let rules = self.protection.rules();
        let quotas = self.protection.quotas();
        let stores = changes.iter().filter(|change| !matches!(change, Change::Remove { .. }));
        let mut bytes = 0;
        let mut fullness = Fullness::Free;
        for change in stores {
            let Some((map, key)) = change.entry().filter(|(map, key)| rules.is_pinned(map, key)) else { continue };
            bytes += (key.len() + change.value_len()) as u64;
            fullness = fullness.max(quotas.fullness(map, key, bytes));
        }
        if bytes == 0 {
            return false;
        }
        let members = self.pinned.full_members.read();
        let of_replicas = copy.replica_members().filter_map(|member| members.get(&member).copied());
        let own = Fullness::of(self.pinned_bytes() + bytes, self.budget());
        let accepted = if is_move || allowance == Allowance::Reserve { Fullness::Full } else { Fullness::Free };
        let missing = self.fullness_of_missing_copies(copy, bytes);
        of_replicas.chain([own, fullness, missing]).any(|fullness| fullness > accepted)
    }

    /// Whether pinned entries almost fill this member's budget, or one of their quotas.
    pub(crate) fn is_pinned_memory_short(&self) -> bool {
        let is_short = |bytes: u64, limit: u64| bytes > limit / 100 * REPORTED_PERCENT;
        is_short(self.pinned_bytes(), self.budget())
            || self.protection.quotas().pinned_accounts().any(|account| is_short(account.bytes(), account.budget()))
    }
}
