//! Removes dead entries, and keeps eviction from taking live ones in their place (rule W4, expiry and eviction).
//!
//! Each tick removes the entries that have died since the last one. If clients are faster than that, the dead entries
//! become a *backlog*. The node then counts their memory as free, and a write that needs memory removes some of them.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::keyspace_events,
    entries::{Cause, Change, Op, Store, Urgency},
};

use super::{Partitions, TOLERANCE, eviction::EvictionContext};
use crate::replica::{PartitionCopy, ServingState};

/// Entries that are removed under one lock of their partition.
const BATCH: usize = 64;
/// As `BATCH`, for invalidated entries.
const SWEEP_BATCH: usize = 256;
/// A sweep examines about this many entries in the time of one removal.
const EXAMINED_PER_REMOVAL: usize = 8;
/// Limits a batch of expired fields by the bytes of their names: a few hundred fields.
const FIELDS_BATCH: usize = 4 << 10;
/// Entries that a tick removes at most, in about 10 ms.
const REMOVED_PER_TICK: usize = 16 << 10;
/// A sweep examines all entries of its partition, however few are invalid. So without a backlog, only this many
/// partitions sweep in each tick.
const SWEPT_PARTITIONS: usize = 16;
/// A backlog counts as free memory up to the budget divided by this.
const MAX_OVERDRAFT: u64 = 8;

#[derive(Default)]
pub(super) struct ExpiryState {
    /// The partition at which the next search starts.
    next: AtomicUsize,
    /// Estimated bytes of the dead entries in all copies, or 0 if they are too few for a backlog.
    backlog: AtomicU64,
    /// Part of the backlog may be on this member's primaries.
    has_own: AtomicBool,
    /// Entries that expired since the start.
    expired: AtomicU64,
}

impl Partitions {
    /// Records the dead bytes of all copies.
    pub(super) fn set_dead_bytes(&self, bytes: u64) {
        let is_backlog = bytes > self.budget() / TOLERANCE && !mutant!("live_entries_are_evicted_before_dead_ones");
        self.expiry.backlog.store(if is_backlog { bytes } else { 0 }, Ordering::Relaxed);
        self.expiry.has_own.store(is_backlog, Ordering::Relaxed);
    }

    /// Whether the entries will fit once the dead ones are removed, so that none must be evicted.
    pub(super) fn awaits_expiry(&self) -> bool {
        self.account.excess() < self.expiry.backlog.load(Ordering::Relaxed).min(self.budget() / MAX_OVERDRAFT)
    }

    /// Removes about `entries` of a backlog, for a write. Call this without holding a partition lock.
    pub(super) fn reduce_backlog(&self, entries: usize, cx: &mut EvictionContext<'_>) {
        if self.expiry.has_own.load(Ordering::Relaxed) && !self.remove_dead(entries.max(BATCH), cx) {
            self.expiry.has_own.store(false, Ordering::Relaxed);
        }
    }

    /// Removes dead entries. Returns whether some may be left. Call it in each tick.
    pub(crate) fn remove_expired(&self, cx: &mut EvictionContext<'_>) -> bool {
        self.remove_dead(REMOVED_PER_TICK, cx)
    }

    /// Removes about `limit` dead entries of this member's primaries. Returns whether it has reached the limit.
    fn remove_dead(&self, mut limit: usize, cx: &mut EvictionContext<'_>) -> bool {
        let now = cx.clock.now;
        let has_backlog = self.expiry.backlog.load(Ordering::Relaxed) > 0;
        let (expired_at, urgency) =
            if has_backlog { (now, Urgency::Backlog) } else { (Store::end_of_last_tick(now), Urgency::Routine) };
        let first = self.expiry.next.fetch_add(SWEPT_PARTITIONS, Ordering::Relaxed);
        for (turn, partition) in self.all_from(first as u64).enumerate().filter(|(_, it)| self.is_due(*it, now)) {
            loop {
                let mut copy = self.lock(partition);
                if !self.may_expire(&mut copy, now) {
                    break;
                }
                let sweeps = (has_backlog || turn < SWEPT_PARTITIONS) && copy.store.is_sweep_due(now, urgency);
                let mut dead = copy.store.expired(expired_at, BATCH);
                dead.retain(|(map, key)| !copy.has_uncopyable_private_entry(map, key));
                let mut least_cost = 0;
                if sweeps {
                    least_cost = (copy.store.len() / EXAMINED_PER_REMOVAL).min(SWEEP_BATCH);
                    dead.append(&mut copy.store.swept(now, SWEEP_BATCH, urgency));
                }
                let removed = self.remove_entries(&mut copy, &dead) + self.remove_fields(&mut copy, now);
                if removed > 0 {
                    cx.outboxes.schedule_replication(&mut copy, cx.effects);
                }
                limit = limit.saturating_sub(removed.max(least_cost));
                if limit == 0 {
                    return true;
                }
                if removed < BATCH {
                    break;
                }
            }
        }
        false
    }

    /// Like writes, removals wait for the log (rule W12, backpressure). Until a tick has applied new rules to the
    /// partition, its store doesn't know which values may be served stale.
    fn may_expire(&self, copy: &mut PartitionCopy, now: Millis) -> bool {
        copy.is_primary()
            && copy.begin_serving(now) == ServingState::Serving
            && self.protection.quotas().are_counted_by(&copy.store)
            && copy.has_log_capacity(self.log_limit())
    }

    /// Removes entries, given by map and key. Returns their number.
    fn remove_entries(&self, copy: &mut PartitionCopy, expired: &[(Bytes, Bytes)]) -> usize {
        if expired.is_empty() {
            return 0;
        }
        self.expiry.expired.fetch_add(expired.len() as u64, Ordering::Relaxed);
        let removals =
            expired.iter().map(|(map, key)| Change::Remove { map, key: key[..].into(), cause: Cause::Expired });
        self.accounted(copy, |copy| copy.apply_and_log(removals.clone()));
        removals.for_each(|removal| copy.announcer().announce_removal(&removal, [keyspace_events::EXPIRED]));
        expired.len()
    }

    /// Removes one batch of expired fields. Returns the cost as a number of entries, which is a whole batch of a sweep
    /// if the byte limit was reached.
    fn remove_fields(&self, copy: &mut PartitionCopy, now: Millis) -> usize {
        let mut changes = copy.store.expired_fields(now, BATCH, FIELDS_BATCH);
        changes.retain(|change| !change.entry().is_some_and(|(map, key)| copy.has_uncopyable_private_entry(map, key)));
        if changes.is_empty() {
            return 0;
        }
        // No client has made these changes, so `NOLOOP` must not skip them.
        copy.events.writer = 0;
        self.accounted(copy, |copy| copy.apply_and_log(changes.iter().map(Op::change)));
        for change in changes.iter().map(Op::change) {
            copy.announcer().announce_removal(&change, keyspace_events::of_expired_fields(&change));
        }
        if changes.iter().map(Op::size).sum::<usize>() >= FIELDS_BATCH { SWEEP_BATCH } else { changes.len() }
    }

    /// Entries that expired since the start.
    pub(crate) fn expirations(&self) -> u64 {
        self.expiry.expired.load(Ordering::Relaxed)
    }
}
