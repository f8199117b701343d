//! Evicts entries to free memory (rule W4, expiry and eviction).
//!
//! All partitions share one budget, so eviction searches all of them. Otherwise a partition that was small when memory
//! filled up would stay small, however hot its keys are. The node's [`Plan`] says which class of entries may be
//! evicted.
//!
//! | what needs memory | action |
//! |---|---|
//! | a write | evicts in partitions that a [`Lottery`] draws, before it locks its own; so writes never deadlock |
//! | a write for which that was not enough | evicts from its own partition |
//! | a member that is over its budget | evicts wherever it is primary, in each tick |
//! | both, if replicas on this member use the memory | ask the primaries of replicas that the lottery draws |
//! | a group of keys that is over its limit | evicts from this group, in each tick |
//!
//! [`Lottery`]: crate::budget::lottery::Lottery
//! [`Plan`]: crate::budget::plan::Plan

mod shrink;

use std::cell::LazyCell;

use mizuya_store::{
    clock::Clock,
    commands::Args,
    entries::{Change, Evicted, Victims, WINDOW_GENERATIONS, WINDOW_SHARE, mix},
};

use super::{MAX_ENTRIES_PER_TICK, Partitions};
use crate::{
    budget::plan::Weights,
    effects::Effects,
    peers::Outboxes,
    replica::{PartitionCopy, ServingState},
};

/// Bytes that an argument needs beyond its length if it becomes an entry.
const ARG_OVERHEAD: u64 = 32;
/// A write's estimate grows by its size divided by this, because the allocator's size classes are up to 25% apart.
const ROUNDING: u64 = 4;
/// Writes leave 1/1024 of the budget free, for commands that add more than their arguments have.
const SPARE: u64 = 1024;
/// Bytes that a write frees beyond what it adds while entries are over their budget.
const WRITE_FREES: u64 = 16 << 10;
/// An eviction is spread over about this many draws. The next constants bound the bytes that each draw frees.
const DRAWS: u64 = 64;
const DRAW_FREES: (u64, u64) = (2 << 10, 64 << 10);
/// Consecutive draws without a victim after which a write, or a tick, gives up.
const MAX_EMPTY_DRAWS_OF_WRITE: usize = 4;
const MAX_EMPTY_DRAWS_OF_TICK: usize = 16;
/// Bytes that one tick frees at most while entries are over their budget.
const TICK_FREES: u64 = 16 << 20;
/// Entries that a write or a tick evicts at most, over all partitions: more would take longer than a few milliseconds.
const MOST_EVICTED: usize = 4096;
/// Bytes that are evicted in one step, and entries after which no further step begins.
const EVICTED_AT_ONCE: u64 = 2 << 10;
const MAX_EVICTED: usize = 192;
/// While its replicas lag by more changes than this, a partition evicts only what a write needs. Until confirmed, the
/// removal of a small entry takes four times the memory that it frees, on both the primary and the replica.
const MAX_UNCONFIRMED: u64 = 192;
/// Bytes that a primary evicts when a replica asks it to free memory.
const EVICTED_FOR_REPLICA: u64 = 16 << 10;
/// Maximum number of primaries that are asked to free memory at a time.
const MAX_ASKED: u64 = 64;
/// The golden ratio as a fraction of 2^64. Steps of this length cover all tickets of a lottery evenly.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The context of an eviction, such as the current time and where to report effects.
pub(crate) struct EvictionContext<'a> {
    pub(crate) clock: Clock,
    pub(crate) random: u64,
    pub(crate) outboxes: &'a Outboxes,
    pub(crate) effects: &'a mut Effects,
}

/// The result of [`Partitions::evict_anywhere`].
#[derive(Default)]
struct Freed {
    bytes: u64,
    /// The lottery is out of date: it drew a partition that has no evictable entries left.
    has_stale_tickets: bool,
}

impl Partitions {
    // ---- writes

    /// Estimates the bytes that a command may add, with a margin.
    fn needed(&self, args: &Args<'_>) -> u64 {
        let bytes: u64 = args.iter().map(|arg| arg.len() as u64).sum();
        bytes + bytes / ROUNDING + ARG_OVERHEAD * args.len() as u64 + self.max_bytes() / SPARE
    }

    /// Whether a write can skip [`Partitions::evict_for_write`].
    #[inline]
    pub(crate) fn has_memory_for(&self, args: &Args<'_>) -> bool {
        self.account.missing(self.needed(args)) == 0 && !self.eviction.is_deal_due(self.account.bytes())
    }

    /// Evicts enough for a write, unless the write could never fit. Returns false if the write must wait until spare
    /// copies are dropped. Call this without holding a partition lock.
    #[cold]
    pub(crate) fn evict_for_write(&self, args: &Args<'_>, cx: &mut EvictionContext<'_>) -> bool {
        let needed = self.needed(args);
        if needed > self.account.budget() || mutant!("victims_come_from_the_partition_that_is_written") {
            return true;
        }
        let missing = self.account.missing(needed).min(needed + WRITE_FREES);
        // Unprotected entries may have been written since the last tick.
        let would_evict_protected = self.far_over_budget() && self.eviction.plan().own == Victims::Any;
        // Under heavy load a small cache fills or turns over between two ticks, and all its entries would count as new.
        if self.eviction.is_deal_due(self.account.bytes()) || would_evict_protected {
            self.deal_tickets(cx);
        }
        if self.waits_for_dropped_copies(needed) {
            return false;
        }
        if missing > 0 {
            self.reduce_backlog(((missing / ARG_OVERHEAD) as usize).min(MOST_EVICTED), cx);
        }
        self.request_eviction(missing, cx);
        self.free(missing, MAX_EMPTY_DRAWS_OF_WRITE, cx);
        true
    }

    /// Applies a command's changes and returns the last change's sequence number. The added bytes are charged only once
    /// they fit into the budget together with other threads' charges; until then this partition evicts. Usually they
    /// fit, because [`Partitions::evict_for_write`] has freed memory. If the plan allows no victim in this partition,
    /// the budget is exceeded until the next write or tick.
    pub(crate) fn apply_within_budget(&self, copy: &mut PartitionCopy, changes: &mut [Change<'_>], random: u64) -> u64 {
        if copy.is_undoable() {
            // An eviction could not be undone. The next write frees the memory.
            return self.accounted(copy, |copy| copy.apply_and_log(changes));
        }
        self.charge_rules(copy, |copy| self.apply_and_evict(copy, changes, random))
    }

    /// Applies and logs the changes, then evicts from this partition while their bytes don't fit into the budget.
    /// Returns the sequence of the last of `changes`, not counting the evictions.
    fn apply_and_evict(&self, copy: &mut PartitionCopy, changes: &mut [Change<'_>], mut random: u64) -> u64 {
        let before = copy.store.bytes();
        let sequence = copy.apply_and_log(changes);
        let delta = |copy: &PartitionCopy| copy.store.bytes() as i64 - before as i64;
        let most = delta(copy).max(0) as u64 + WRITE_FREES;
        self.account.charge_or_free(delta(copy), |over| {
            random = random.wrapping_add(1);
            // Only new tickets prove that no other partition has an unprotected entry, and dealing needs their locks.
            let victims = self.allowed(self.eviction.plan().own.min(Victims::Unprotected))?;
            (self.evict(copy, over.min(most), victims, random).entries > 0).then(|| delta(copy))
        });
        self.collect_discarded(copy);
        sequence
    }

    // ---- victims

    /// Returns which of the plan's `victims` may be evicted now. Protected entries may exceed the budget slightly, so
    /// that they survive a burst of other writes that a later tick evicts.
    fn allowed(&self, victims: Victims) -> Option<Victims> {
        ((victims != Victims::Any || self.far_over_budget()) && !self.frees_instead_of(victims)).then_some(victims)
    }

    /// Whether the removal of dead entries or of spare copies is about to free memory, so that these victims must stay.
    fn frees_instead_of(&self, victims: Victims) -> bool {
        self.awaits_expiry() || self.drops_copies_instead_of(victims)
    }

    /// Evicts about this many bytes from this member's primaries, and makes a new plan whenever the current one runs
    /// out of victims.
    fn free(&self, mut bytes: u64, max_empty_draws: usize, cx: &mut EvictionContext<'_>) {
        for _ in Victims::ALL {
            let freed = self.evict_anywhere(bytes, max_empty_draws, cx);
            bytes = bytes.saturating_sub(freed.bytes);
            if bytes == 0 || !freed.has_stale_tickets {
                return;
            }
            self.deal_tickets(cx);
        }
    }

    /// Evicts according to the current plan. Gives up after `max_empty_draws` consecutive draws without a victim.
    fn evict_anywhere(&self, bytes: u64, max_empty_draws: usize, cx: &mut EvictionContext<'_>) -> Freed {
        let mut freed = Freed::default();
        let plan = self.eviction.plan();
        let step = (bytes / DRAWS).clamp(DRAW_FREES.0, DRAW_FREES.1);
        let mut place = mix(cx.random);
        let mut evicted = 0;
        let mut fruitless = 0;
        while freed.bytes < bytes && evicted < MOST_EVICTED && fruitless < max_empty_draws {
            let Some(victims) = self.allowed(plan.own).filter(|_| plan.has_own) else { break };
            place = place.wrapping_add(GOLDEN_STEP);
            let mut copy = self.lock(self.eviction.primaries.draw(place));
            let before = copy.store.bytes();
            let count = self.evict_from(&mut copy, step.min(bytes - freed.bytes), victims, mix(place), cx);
            freed.bytes += before - copy.store.bytes();
            evicted += count;
            fruitless = if count == 0 { fruitless + 1 } else { 0 };
            freed.has_stale_tickets |= count == 0 && copy.store.evictable_bytes(victims) == 0;
        }
        freed.has_stale_tickets &= fruitless == max_empty_draws;
        freed
    }

    /// Evicts entries if this member is the partition's primary and the replicas keep up. Returns the number of
    /// entries.
    fn evict_from(
        &self,
        copy: &mut PartitionCopy,
        bytes: u64,
        victims: Victims,
        random: u64,
        cx: &mut EvictionContext<'_>,
    ) -> usize {
        let is_served = copy.is_primary() && copy.begin_serving(cx.clock.now) == ServingState::Serving;
        if !is_served || !may_remove_more(copy) {
            return 0;
        }
        let evicted = self.accounted(copy, |copy| self.evict(copy, bytes, victims, random));
        debug_assert!(victims == Victims::Any || evicted.protected == 0, "rule W4: {evicted:?} instead of {victims:?}");
        self.eviction.count_protected(evicted, cx.clock.now);
        if evicted.entries > 0 {
            cx.outboxes.schedule_replication(copy, cx.effects);
        }
        evicted.entries
    }

    /// Evicts entries of a primary to free `bytes`, or less if its replicas lag. The caller updates the memory account.
    fn evict(&self, copy: &mut PartitionCopy, bytes: u64, victims: Victims, mut random: u64) -> Evicted {
        let mut evicted = Evicted::default();
        // Until a tick has applied new rules to the partition, the store doesn't know which entries are protected.
        if !self.protection.quotas().are_counted_by(&copy.store) || mutant!("nothing_is_evicted") {
            return evicted;
        }
        let victims = mutant!("each_partition_chooses_what_kind_of_entries_go", victims, Victims::Any);
        let before = copy.store.bytes();
        let policy = self.eviction.policy();
        while evicted.entries < MAX_EVICTED && (evicted.entries == 0 || may_remove_more(copy)) {
            let missing = bytes.saturating_sub(before - copy.store.bytes());
            random = random.wrapping_add(1);
            let step = copy.evict(missing.min(EVICTED_AT_ONCE), victims, policy, random);
            if step.entries == 0 {
                break;
            }
            evicted.entries += step.entries;
            evicted.protected += step.protected;
            evicted.lists += step.lists;
        }
        // Trim the log, even if that restarts the full sync of a new replica.
        copy.has_log_capacity(self.log_limit());
        self.eviction.count(evicted, before - copy.store.bytes());
        evicted
    }

    // ---- copies

    /// Asks some primaries to evict. Replicas on this node use memory too, and only their primaries can evict. On
    /// average they free their share of these bytes.
    fn request_eviction(&self, bytes: u64, cx: &mut EvictionContext<'_>) {
        let Some(victims) = self.allowed(self.eviction.plan().asked) else { return };
        let mut place = mix(cx.random ^ GOLDEN_STEP);
        // A primary evicts more per request than most writes need.
        let asked = (bytes + place % EVICTED_FOR_REPLICA) / EVICTED_FOR_REPLICA;
        for _ in 0..asked.min(MAX_ASKED) {
            place = place.wrapping_add(GOLDEN_STEP);
            let mut copy = self.lock(self.eviction.held.draw(place));
            let partition = copy.partition();
            if let Some(primary) = copy.request_eviction(victims) {
                cx.outboxes.schedule_send(primary, partition, cx.effects);
            }
        }
    }

    /// Evicts a little from this partition if a replica has asked for memory. Called after each confirmation, because
    /// the replica that delays evictions may not be the one that needs them.
    pub(crate) fn evict_for_replicas(&self, copy: &mut PartitionCopy, cx: &mut EvictionContext<'_>) {
        if !may_remove_more(copy) {
            return;
        }
        if let Some(victims) = copy.take_eviction_request() {
            self.evict_from(copy, EVICTED_FOR_REPLICA, victims, cx.random, cx);
        }
    }

    // ---- in each tick

    /// Evicts until entries fit their budget, which may have been lowered or exceeded by replicas. Without
    /// `has_changes` in any partition, the tickets stay as they are.
    pub(crate) fn evict_excess(&self, has_changes: bool, cx: &mut EvictionContext<'_>) {
        let mut history = self.eviction.history.lock();
        history.observe(self.account.bytes(), self.account.budget(), cx.clock.now);
        // Even a node with plenty of free memory advances its window occasionally, because its replicas may ask it to
        // evict old entries.
        let is_settled = !has_changes && self.account.excess() == 0;
        if (is_settled || self.account.bytes() < self.account.budget() / 2) && !history.is_window_due(cx.clock.now) {
            return;
        }
        drop(history);
        self.deal_tickets(cx);
        let over = self.account.excess().min(TICK_FREES);
        if !self.shrink(cx) && over > 0 {
            self.request_eviction(over.max(EVICTED_FOR_REPLICA), cx);
            self.free(over, MAX_EMPTY_DRAWS_OF_TICK, cx);
        }
    }

    /// Advances the window of new entries, makes a new plan, and redistributes the lottery tickets. Call this without
    /// holding a partition lock.
    fn deal_tickets(&self, cx: &EvictionContext<'_>) {
        let mut history = self.eviction.history.lock();
        let generation = self.account.budget() / WINDOW_SHARE / WINDOW_GENERATIONS;
        self.eviction.schedule_deal(self.account.bytes() + generation);
        history.written += self.iter().map(|mut copy| copy.store.accounting.take_written()).sum::<u64>();
        let window = mutant!("new_entries_are_evicted_like_others", self.account.budget() / WINDOW_SHARE, 0);
        let mut dead_bytes = 0;
        let weights = self.iter().map(|mut copy| {
            dead_bytes += copy.store.dead_bytes(cx.clock.now, mix(cx.random));
            copy.store.accounting.advance_window(history.written, window);
            let by_victims = Victims::ALL.map(|victims| copy.store.eviction_weight(victims));
            Weights { by_victims, is_primary: copy.is_primary() }
        });
        self.eviction.deal(&weights.collect::<Vec<_>>(), history.relief(cx.clock.now), cx.random);
        self.set_dead_bytes(dead_bytes);
    }

    /// Evicts until each group of keys is below its limit. Writes don't do this, because their partition may have no
    /// other entry of the group.
    pub(crate) fn enforce_quotas(&self, cx: &mut EvictionContext<'_>) {
        let quotas = self.protection.quotas();
        let mut searched = MAX_ENTRIES_PER_TICK;
        let nonempty_partitions = LazyCell::new(|| self.iter().filter(|copy| !copy.store.is_empty()).count());
        for partition in self.all_from(cx.random) {
            if searched == 0 || !quotas.are_exceeded() {
                return;
            }
            let nonempty_partitions = *nonempty_partitions;
            let mut copy = self.lock(partition);
            let is_served = copy.is_primary() && copy.begin_serving(cx.clock.now) == ServingState::Serving;
            if !is_served || !quotas.are_counted_by(&copy.store) || !copy.has_log_capacity(self.log_limit()) {
                continue;
            }
            let mut wanted = quotas.surplus(&copy.store, nonempty_partitions);
            let random = cx.random.wrapping_add(partition.0.into());
            let evict = |copy: &mut PartitionCopy| copy.evict_groups(&mut wanted, &mut searched, random);
            let before = copy.store.bytes();
            let evicted = self.accounted(&mut copy, evict);
            if evicted.entries > 0 {
                self.eviction.count(evicted, before - copy.store.bytes());
                cx.outboxes.schedule_replication(&mut copy, cx.effects);
            }
        }
    }
}

/// Whether the replicas lag little enough for eviction to continue.
fn may_remove_more(copy: &PartitionCopy) -> bool {
    copy.unconfirmed() <= MAX_UNCONFIRMED || mutant!("entries_are_evicted_faster_than_copies_confirm_it")
}
