//! Evicts down to a lower `max_memory`, by cutting the largest partitions to a common size.
//!
//! All members shrink, though not at the same moment, and each eviction also frees memory on the partition's other
//! members. With the lottery, each member would take its share again from the partitions that another one has already
//! cut, and the cache would end up well below its new size. A common size is the same target for all of them.

use std::sync::atomic::Ordering;

use mizuya_store::entries::{Victims, mix};

use super::{EVICTED_FOR_REPLICA, EvictionContext, MOST_EVICTED, Partitions, TICK_FREES};
use crate::budget::plan::Relief;

impl Partitions {
    /// Does one tick's evictions after `max_memory` was lowered. Returns false if the lottery is in charge: the entries
    /// fit, the process needs memory urgently, or no unprotected entries can be evicted.
    pub(super) fn shrink(&self, cx: &mut EvictionContext<'_>) -> bool {
        if !self.is_shrinking.load(Ordering::Relaxed) || self.budget() < self.max_bytes() {
            return false;
        }
        let excess = self.account.excess();
        let plan = self.eviction.plan();
        let is_stalled = self.eviction.history.lock().relief(cx.clock.now) == Relief::Stalled;
        if excess == 0 || is_stalled || plan.own == Victims::Any {
            self.is_shrinking.store(false, Ordering::Relaxed);
            return false;
        }
        if self.frees_instead_of(plan.own) {
            return true;
        }
        let sizes = self.iter().map(|copy| copy.store.evictable_bytes(Victims::Unprotected));
        let target = common_size(sizes.collect(), excess);
        let mut to_free = excess.min(TICK_FREES);
        let mut evicted = 0;
        for partition in self.all_from(cx.random) {
            let mut copy = self.lock(partition);
            while to_free > 0 && evicted < MOST_EVICTED {
                let surplus = copy.store.evictable_bytes(Victims::Unprotected).saturating_sub(target);
                if surplus == 0 {
                    break;
                }
                if let Some(primary) = copy.request_eviction(plan.asked) {
                    cx.outboxes.schedule_send(primary, partition, cx.effects);
                    to_free = to_free.saturating_sub(EVICTED_FOR_REPLICA);
                    break;
                }
                let before = copy.store.bytes();
                match self.evict_from(&mut copy, surplus.min(to_free), plan.own, mix(cx.random ^ to_free), cx) {
                    0 => break,
                    count => evicted += count,
                }
                to_free = to_free.saturating_sub(before - copy.store.bytes());
            }
        }
        true
    }
}

/// Returns the size to which the larger partitions must be cut to free `excess` bytes.
fn common_size(mut sizes: Vec<u64>, excess: u64) -> u64 {
    sizes.sort_unstable();
    let mut kept = sizes.iter().sum::<u64>().saturating_sub(excess);
    for (smaller, size) in sizes.iter().enumerate() {
        let share = kept / (sizes.len() - smaller) as u64;
        if share < *size {
            return share;
        }
        kept -= size;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_partitions_are_cut() {
        assert_eq!([10, 40, 70, 200].map(|excess| common_size(vec![50, 0, 10, 30], excess)), [40, 20, 6, 0]);
    }
}
