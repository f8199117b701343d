//! Drops this member's stand-ins before it evicts entries for them (rule U1, spare copies).
//!
//! Only a topology can remove a copy. So the member asks early, at a watermark below its budget, and writes that need
//! the memory sooner wait.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mizuya_store::{entries::Victims, partition::Partition};

use super::Partitions;
use crate::topology::{
    Purpose, Routing,
    copy_report::CopyId,
    memory_map::{SHED_ABOVE, SHED_TO, percent_of},
    next_topology::copy_id,
};

/// Replicas can't make writes wait. Beyond 1/32 above its budget, a member evicts although it is shedding copies.
const TOLERANCE: u64 = 32;

/// The stand-ins that could be dropped, as of the last tick.
#[derive(Default)]
pub(super) struct Expendable {
    has_spare: AtomicBool,
    has_repair: AtomicBool,
    /// The bytes of the largest write that has waited since the last tick.
    wanted: AtomicU64,
}

impl Partitions {
    /// Whether memory is freed by dropping copies, so that these victims must stay.
    pub(super) fn sheds_instead_of(&self, victims: Victims) -> bool {
        let Expendable { has_spare, has_repair, .. } = &self.expendable;
        (has_spare.load(Ordering::Relaxed) || victims == Victims::Any && has_repair.load(Ordering::Relaxed))
            && self.account.excess() <= self.budget() / TOLERANCE
    }

    /// Whether a write that needs this many bytes must wait until copies are dropped.
    pub(super) fn waits_for_shedding(&self, bytes: u64) -> bool {
        let waits = self.account.missing(bytes) > 0 && self.sheds_instead_of(self.eviction.plan().own);
        if waits {
            self.expendable.wanted.fetch_max(bytes, Ordering::Relaxed);
        }
        waits
    }

    /// Returns the copies to drop. Call it in each tick, before evicting.
    pub(crate) fn copies_to_shed(&self, routing: &Routing) -> Vec<CopyId> {
        let mut stand_ins = Vec::new();
        if let Some(topology) = routing.topology.as_ref().filter(|_| !mutant!("spare_copies_are_never_dropped")) {
            for (number, assignment) in topology.partitions.iter().enumerate() {
                let own = assignment.copies.iter().find(|copy| Some(copy.member) == routing.me);
                let own = own.filter(|copy| topology.is_expendable(assignment, copy));
                stand_ins.extend(own.map(|copy| (*copy, copy_id(Partition(number as u16), assignment, *copy))));
            }
        }
        let has = |purpose| stand_ins.iter().any(|(copy, _)| copy.purpose == purpose);
        self.expendable.has_spare.store(has(Purpose::Spare), Ordering::Relaxed);
        self.expendable.has_repair.store(has(Purpose::Repair), Ordering::Relaxed);
        let wanted = self.expendable.wanted.swap(0, Ordering::Relaxed);
        if stand_ins.is_empty() {
            return Vec::new();
        }
        let mut excess = self.above_watermark(self.bytes() + wanted);
        let protected: u64 = self.iter().map(|replica| replica.lock().store.protected_bytes()).sum();
        let has_only_protected = self.eviction.plan().own == Victims::Any;
        let mut protected_excess = if has_only_protected { excess } else { self.above_watermark(protected) };
        // A copy that is still being built protects nothing yet.
        stand_ins.sort_by_key(|(copy, _)| copy.in_sync());
        stand_ins.retain(|(copy, id)| {
            let is_shed = protected_excess > 0 || copy.purpose == Purpose::Spare && excess > 0;
            if is_shed {
                let store = &self.lock(id.partition).store;
                excess = excess.saturating_sub(store.bytes());
                protected_excess = protected_excess.saturating_sub(store.protected_bytes());
            }
            is_shed
        });
        stand_ins.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns how many of these bytes must be freed.
    fn above_watermark(&self, bytes: u64) -> u64 {
        let budget = self.budget();
        if bytes > percent_of(budget, SHED_ABOVE) { bytes - percent_of(budget, SHED_TO) } else { 0 }
    }
}
