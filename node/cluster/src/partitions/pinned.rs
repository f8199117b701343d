//! Refuses writes to pinned entries, which eviction can't make room for (rule W15, pinned entries).
//!
//! A write needs memory on each copy of its partition, and a replica can't refuse a change. So the primary refuses for
//! all copies, by the [`Rooms`] of the last tick. They lack the other members' latest writes, but the limit leaves more
//! than half of each member free.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use mizuya_settings::memory::PINNED_PERCENT;
use mizuya_store::{
    commands::{Changes, command_table::Command},
    entries::Change,
    resp::Reply,
    rules::Rules,
};
use parking_lot::RwLock;

use super::Partitions;
use crate::{
    budget::pinned_room::{Room, Rooms},
    protocol::message::Chunk,
    replica::PartitionCopy,
    topology::memory_map::percent_of,
};

/// Pinned entries are reported as a problem from this percentage of their limit.
const REPORTED_PERCENT: u64 = 90;

#[derive(Default)]
pub(super) struct PinnedMemory {
    /// Accounted bytes of the pinned entries in all copies on this member.
    bytes: AtomicU64,
    /// Locked after a partition.
    rooms: RwLock<Rooms>,
    /// By how many bytes the pinned entries of this member's primaries have grown since `rooms` was computed.
    growth: AtomicI64,
}

/// The memory that a command may use for pinned entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Allowance {
    #[default]
    Normal,
    /// The command is a move from a pinned key, or a step of a script that has removed something from one.
    Reserve,
}

/// Whether a command removes something from a pinned key, unless it [finds nothing](has_found_nothing). `map` is that
/// of the connection's database.
pub(crate) fn takes_from_pinned(rules: &Rules, command: &Command, map: &[u8], args: &[impl AsRef<[u8]>]) -> bool {
    let mut sources = command.keys_in(args).take(if command.moves_data { 1 } else { usize::MAX });
    rules.pin_keys() && command.may_free_memory() && sources.any(|key| rules.is_pinned(map, key.as_ref()))
}

pub(crate) fn has_found_nothing(reply: &Reply) -> bool {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items.is_empty(),
        _ => matches!(reply, Reply::Nil | Reply::NilArray | Reply::Integer(0) | Reply::Error(_)),
    }
}

/// Returns the bytes of a change's data, plus the zeros with which a `SETRANGE` pads its string.
fn most_growth(change: &Change<'_>, copy: &PartitionCopy) -> usize {
    let Change::Patch { map, key, patch, .. } = change else { return change.value_len() };
    patch.bytes.len() + patch.offset.saturating_sub(copy.store.string_len(map, key))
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
            if copy.is_primary() {
                self.pinned.growth.fetch_add(after as i64 - before as i64, Ordering::Relaxed);
            }
        }
        if cfg!(debug_assertions) {
            let at = copy.partition();
            let kinds = [after, copy.store.accounting.protected_bytes(), copy.store.bytes()];
            debug_assert!(kinds.is_sorted(), "rule W4: the pinned, protected and total bytes of {at:?} are {kinds:?}");
            // Other threads change the sum, but none can take this partition's part out of it.
            let sum = self.pinned_bytes() as i64;
            debug_assert!(sum >= after as i64, "rule W15: {at:?} has {after} pinned bytes, and all partitions {sum}");
        }
        result
    }

    /// Replaces the rooms by the result of `compute`, which must read the sizes of the primaries itself.
    pub(crate) fn renew_rooms(&self, compute: impl FnOnce() -> Rooms) {
        let counted = self.pinned.growth.load(Ordering::Relaxed);
        let rooms = compute();
        *self.pinned.rooms.write() = rooms;
        self.pinned.growth.fetch_sub(counted, Ordering::Relaxed);
    }

    /// Returns the room of a partition at the last tick, and the number of other members.
    fn room_of(&self, copy: &PartitionCopy) -> (Room, i64) {
        let rooms = self.pinned.rooms.read();
        (rooms.partitions.get(copy.partition().index()).copied().unwrap_or(Room::UNLIMITED), rooms.others)
    }

    /// Whether this member has used its share of a partition's room, so that writes wait for the next tick. A share is
    /// half of an equal one, because the other members' sizes take about two ticks to arrive.
    #[inline]
    pub(super) fn is_pinned_share_used(&self, copy: &PartitionCopy) -> bool {
        let growth = self.pinned.growth.load(Ordering::Relaxed);
        if growth <= 0 || mutant!("pinned_writes_in_flight_are_unlimited") {
            return false;
        }
        let (room, others) = self.room_of(copy);
        // Consumers need a share too, also where producers have no room.
        growth * 2 * others > room.normal.max(percent_of(self.budget(), 2) as i64)
    }

    pub(super) fn has_pinned_entries(&self, chunk: &Chunk) -> bool {
        let rules = self.protection.rules();
        let mut keys = chunk.entries.iter().filter_map(|record| record.op.entry());
        rules.pin_keys() && keys.any(|(map, key)| rules.is_pinned(map, key))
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
        let is_pinned = |change: &Change<'_>| change.entry().is_some_and(|(map, key)| rules.is_pinned(map, key));
        let mut bytes = 0;
        let mut own = Room::in_budget(self.pinned_bytes(), self.budget());
        let mut quota = Room::UNLIMITED;
        for change in changes.iter().filter(|change| !matches!(change, Change::Remove { .. })) {
            let Some((map, key)) = change.entry().filter(|_| is_pinned(change)) else { continue };
            bytes += (key.len() + most_growth(change, copy)) as i64;
            quota = quota.min(self.protection.quotas().room(map, key));
        }
        let (mut room, others) = self.room_of(copy);
        if is_move && changes.iter().all(is_pinned) {
            // No member needs more memory for a move within a partition.
            (own, room) = (Room::UNLIMITED, Room::UNLIMITED);
        }
        let left = |room: Room| if allowance == Allowance::Reserve { room.with_reserve } else { room.normal };
        // One write can exceed a share, and every member may execute such a write in two ticks running.
        let is_too_large = bytes * 2 * others > room.with_reserve && !mutant!("large_pinned_writes_ignore_each_other");
        let growth = self.pinned.growth.load(Ordering::Relaxed);
        bytes > 0 && (bytes > left(own.min(quota)) || bytes + growth > left(room) || is_too_large)
    }

    /// Whether pinned entries almost fill their share of this member's memory, or one of their quotas.
    pub(crate) fn is_pinned_memory_short(&self) -> bool {
        let is_short = |bytes: u64, limit: u64| bytes > percent_of(limit, REPORTED_PERCENT);
        is_short(self.pinned.rooms.read().own_bytes, percent_of(self.max_bytes(), PINNED_PERCENT))
            || is_short(self.pinned_bytes(), self.budget())
            || self.protection.quotas().pinned_accounts().any(|account| is_short(account.bytes(), account.budget()))
    }
}
