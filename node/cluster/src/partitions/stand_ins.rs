//! Drops this member's stand-ins before it evicts entries for them (rule U1, spare copies).
//!
//! Only a topology can remove a copy. So the member asks early, at a watermark below its budget, and writes that need
//! the memory sooner wait.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mizuya_store::{clock::Millis, entries::Victims, partition::Partition};
use parking_lot::Mutex;

use super::Partitions;
use crate::{
    membership::member::{Intent, Member, MemberState},
    replica::PartitionCopy,
    topology::{
        Copy, Purpose, Routing, Topology,
        copy_report::CopyId,
        memory_map::{FOR_REDUNDANCY, FOR_WRITE_QUORUM},
        next_topology::copy_id,
    },
};

/// Replicas can't make writes wait. Beyond 1/32 above its budget, a member evicts although it is dropping copies.
const TOLERANCE: u64 = 32;

/// The stand-ins that could be dropped, as of the last tick.
#[derive(Default)]
pub(super) struct Expendable {
    has_spare: AtomicBool,
    has_repair: AtomicBool,
    /// The bytes of the largest write that has waited since the last tick.
    wanted: AtomicU64,
    /// The count of evictions when a stand-in took this member over its budget, while that lasts.
    overfilled_at: Mutex<Option<u64>>,
    displaced_at: Mutex<Option<Millis>>,
}

/// A stand-in of this member that could be dropped.
struct StandIn {
    copy: Copy,
    id: CopyId,
    is_needed_for_writes: bool,
}

impl StandIn {
    fn all(topology: &Topology, routing: &Routing) -> Vec<Self> {
        let own = topology.partitions.iter().zip(0..).filter_map(|(assignment, number)| {
            let copy = *assignment.copies.iter().find(|copy| Some(copy.member) == routing.me)?;
            (topology.is_expendable(assignment, &copy) && !mutant!("spare_copies_are_never_dropped")).then(|| Self {
                copy,
                id: copy_id(Partition(number), assignment, copy),
                is_needed_for_writes: topology.staying_beside(assignment, copy.member) < topology.live.write_quorum,
            })
        });
        own.collect()
    }
}

impl Partitions {
    /// Whether memory is freed by dropping copies, so that these victims must stay.
    pub(super) fn drops_copies_instead_of(&self, victims: Victims) -> bool {
        let Expendable { has_spare, has_repair, .. } = &self.expendable;
        (has_spare.load(Ordering::Relaxed) || victims == Victims::Any && has_repair.load(Ordering::Relaxed))
            && self.account.excess() <= self.budget() / TOLERANCE
    }

    /// Whether a write that needs this many bytes must wait until copies are dropped.
    pub(super) fn waits_for_dropped_copies(&self, bytes: u64) -> bool {
        let waits = self.account.missing(bytes) > 0 && self.drops_copies_instead_of(self.eviction.plan().own);
        if waits {
            self.expendable.wanted.fetch_max(bytes, Ordering::Relaxed);
        }
        waits
    }

    /// Records if the chunk of a stand-in has exceeded the budget. Call it after each chunk.
    pub(crate) fn note_overfilling(&self, partition: Partition, routing: &Routing) {
        let Some(topology) = routing.topology.as_ref().filter(|_| self.account.excess() > 0) else { return };
        // With one copy, a scale-down is reported like a drain. Otherwise its evictions raise no alert.
        let is_departing = |member: &Member| member.state == MemberState::Leaving(Intent::Depart);
        let departs = |id| topology.live.factor == 1 && topology.member(id).is_some_and(is_departing);
        let displaces =
            |copy: &Copy| Some(copy.member) == routing.me && copy.purpose == Purpose::Repair || departs(copy.member);
        if topology.assignment(partition).copies.iter().any(displaces) {
            self.expendable.overfilled_at.lock().get_or_insert(self.eviction.evictions.load(Ordering::Relaxed));
        }
    }

    /// Records if keys were evicted for that excess, which dropped copies may remove too. Call it in each tick, after
    /// evicting.
    pub(crate) fn note_displacement(&self, now: Millis) {
        let mut overfilled_at = self.expendable.overfilled_at.lock();
        if overfilled_at.take_if(|count| *count < self.eviction.evictions.load(Ordering::Relaxed)).is_some() {
            *self.expendable.displaced_at.lock() = Some(now);
        }
        overfilled_at.take_if(|_| self.account.excess() == 0);
    }

    /// Returns when keys were last evicted for a stand-in.
    pub(crate) fn last_displacement(&self) -> Option<Millis> {
        *self.expendable.displaced_at.lock()
    }

    /// Returns the copies to drop. Call it in each tick, before evicting.
    pub(crate) fn copies_to_drop(&self, routing: &Routing) -> Vec<CopyId> {
        let mut stand_ins = routing
            .topology
            .as_ref()
            .filter(|_| routing.has_stand_ins)
            .map_or_else(Vec::new, |topology| StandIn::all(topology, routing));
        let has = |purpose| stand_ins.iter().any(|stand_in| stand_in.copy.purpose == purpose);
        self.expendable.has_spare.store(has(Purpose::Spare), Ordering::Relaxed);
        self.expendable.has_repair.store(has(Purpose::Repair), Ordering::Relaxed);
        let bytes = self.bytes() + self.expendable.wanted.swap(0, Ordering::Relaxed);
        if stand_ins.is_empty() {
            return Vec::new();
        }
        let protected = if self.eviction.plan().own == Victims::Any {
            bytes
        } else {
            self.iter().map(|copy| copy.store.accounting.protected_bytes()).sum()
        };
        let mut freed = 0;
        let mut freed_protected = 0;
        // A copy that is still being built protects nothing yet.
        stand_ins.sort_by_key(|stand_in| (stand_in.is_needed_for_writes, stand_in.copy.in_sync()));
        stand_ins.retain(|stand_in| {
            let watermarks = if stand_in.is_needed_for_writes { FOR_WRITE_QUORUM } else { FOR_REDUNDANCY };
            let is_dropped = freed_protected < watermarks.excess(protected, self.budget())
                || stand_in.copy.purpose == Purpose::Spare && freed < watermarks.excess(bytes, self.budget());
            if is_dropped {
                let store = &self.lock(stand_in.id.partition).store;
                freed += store.bytes();
                freed_protected += store.accounting.protected_bytes();
            }
            is_dropped
        });
        stand_ins.into_iter().map(|stand_in| stand_in.id).collect()
    }

    /// Drops outdated entries while this member is over its budget. They would only shorten a sync (rule U2,
    /// rejoining), which is not worth a live key. Call it in each tick, before evicting.
    pub(crate) fn drop_outdated_entries(&self, routing: &Routing) {
        let Some((topology, me)) = routing.topology.as_ref().zip(routing.me) else { return };
        for (partition, assignment) in self.all_from(0).zip(&topology.partitions) {
            if self.account.excess() == 0 || mutant!("outdated_entries_displace_live_ones") {
                return;
            }
            if assignment.holds(me) || !topology.is_held(assignment) {
                continue;
            }
            let mut copy = self.lock(partition);
            // A newer topology may have retired the copy, as a last holder.
            let is_outdated = copy.loaded().is_some_and(|loaded| loaded.final_of != Some(me));
            if is_outdated {
                self.accounted(&mut copy, PartitionCopy::drop_loaded);
            }
        }
    }
}
