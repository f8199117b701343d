//! Decides which class of entries a node evicts, and from which partitions (rule W4, expiry and eviction).
//!
//! The decision is per node, not per partition: a protected entry, such as a session, must stay while *any* local
//! partition has an ordinary entry, even a partition that is only a replica here. It uses exact byte counts, because
//! sampling can miss a few large ordinary entries among many small protected ones.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::{
    clock::Millis,
    entries::{Evicted, Policy, Victims},
};
use parking_lot::{Mutex, RwLock};

use super::lottery::Lottery;
use crate::config::Config;

/// A node that has been over budget for this long without shrinking stops relying on its replicas' primaries to evict.
const STALLED_AFTER: Duration = Duration::from_millis(500);
/// Interval at which a node that is less than half full advances its window of new entries. A fuller node does so on
/// every tick.
const WINDOW_INTERVAL: Duration = Duration::from_millis(200);

/// A number for each variant of [`Victims`].
pub(crate) type ByVictims = [u64; Victims::ALL.len()];

/// The classes of entries to evict until the tickets are dealt again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The class to evict from partitions whose primary is this node.
    pub(crate) own: Victims,
    /// Whether those partitions have any such entries.
    pub(crate) has_own: bool,
    /// The class that this node asks its replicas' primaries to evict.
    pub(crate) asked: Victims,
}

/// The eviction weights of one partition.
#[derive(Clone, Copy)]
pub(crate) struct Weights {
    pub(crate) by_victims: ByVictims,
    pub(crate) is_primary: bool,
}

/// Whether the primaries of this node's replicas are evicting what it asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relief {
    Arrives,
    Stalled,
}

impl Plan {
    fn of(partitions: &[Weights], relief: Relief) -> Self {
        let has = |victims: Victims, weights: &Weights| weights.by_victims[victims as usize] > 0;
        let has_own = |victims| partitions.iter().any(|weights| weights.is_primary && has(victims, weights));
        let is_held = |victims| partitions.iter().any(|weights| has(victims, weights));
        let first = |exists: &dyn Fn(Victims) -> bool| {
            Victims::ALL.into_iter().find(|victims| exists(*victims)).unwrap_or(Victims::Any)
        };
        let held = first(&is_held);
        let own = if relief == Relief::Stalled { first(&has_own) } else { held };
        // An entry may be old here and new on its primary, because each node has its own window of new entries.
        Self { own, has_own: has_own(own), asked: held.max(own.min(Victims::Unprotected)) }
    }
}

/// State that is kept between deals.
#[derive(Default)]
pub(crate) struct History {
    /// Bytes written to all partitions since the start: the clock of the window of new entries.
    pub(crate) written: u64,
    /// Accounted bytes at the last tick.
    bytes: u64,
    /// Since when the node has been over budget without shrinking.
    growing_since: Option<Millis>,
    next_window_move: Millis,
}

impl History {
    /// Records the node's size. Call it on every tick.
    pub(crate) fn observe(&mut self, bytes: u64, budget: u64, now: Millis) {
        let is_growing = bytes > budget && bytes >= self.bytes;
        self.growing_since = is_growing.then(|| self.growing_since.unwrap_or(now));
        self.bytes = bytes;
    }

    /// Returns true once per [`WINDOW_INTERVAL`].
    pub(crate) fn is_window_due(&mut self, now: Millis) -> bool {
        let is_due = now >= self.next_window_move;
        if is_due {
            self.next_window_move = now + WINDOW_INTERVAL;
        }
        is_due
    }

    pub(crate) fn relief(&self, now: Millis) -> Relief {
        if self.growing_since.is_some_and(|since| now >= since + STALLED_AFTER) {
            Relief::Stalled
        } else {
            Relief::Arrives
        }
    }
}

/// A node's eviction plan, its lotteries, and its eviction counters.
pub(crate) struct EvictionState {
    plan: RwLock<Plan>,
    policy: RwLock<Policy>,
    /// Locked while tickets are dealt. Lock order: before any partition.
    pub(crate) history: Mutex<History>,
    /// The lottery over all local partitions, for [`Plan::asked`].
    pub(crate) held: Lottery,
    /// The lottery over partitions whose primary is this node, for [`Plan::own`].
    pub(crate) primaries: Lottery,
    /// The node size at which tickets are dealt again. Evictions lower it by the bytes that they free.
    next_deal: AtomicU64,
    /// Entries that were evicted since the start.
    pub(crate) evictions: AtomicU64,
    /// Protected entries that were evicted since the start.
    pub(crate) protected_evictions: AtomicU64,
    /// Lists without a TTL that were evicted since the start.
    pub(crate) evicted_lists: AtomicU64,
    pub(crate) last_protected_eviction: Mutex<Option<Millis>>,
}

impl EvictionState {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            plan: RwLock::new(Plan { own: Victims::Unprotected, has_own: true, asked: Victims::Unprotected }),
            policy: RwLock::new(Policy::initial(config.eviction)),
            history: Mutex::default(),
            held: Lottery::new(config.partitions),
            primaries: Lottery::new(config.partitions),
            next_deal: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
            protected_evictions: AtomicU64::new(0),
            evicted_lists: AtomicU64::new(0),
            last_protected_eviction: Mutex::new(None),
        }
    }

    pub(crate) fn plan(&self) -> Plan {
        *self.plan.read()
    }

    pub(crate) fn policy(&self) -> Policy {
        *self.policy.read()
    }

    pub(crate) fn set_policy(&self, policy: Policy) {
        *self.policy.write() = policy;
    }

    /// Makes a new plan and deals its tickets. `partitions` is indexed by partition number.
    pub(crate) fn deal(&self, partitions: &[Weights], relief: Relief, random: u64) {
        let plan = Plan::of(partitions, relief);
        let asked = |weights: &Weights| weights.by_victims[plan.asked as usize];
        let own = |weights: &Weights| if weights.is_primary { weights.by_victims[plan.own as usize] } else { 0 };
        self.held.deal(&partitions.iter().map(asked).collect::<Vec<_>>(), random);
        self.primaries.deal(&partitions.iter().map(own).collect::<Vec<_>>(), random);
        *self.plan.write() = plan;
    }

    /// Schedules the next deal for when the node has grown to `bytes`, counting evicted bytes as growth.
    pub(crate) fn schedule_deal(&self, bytes: u64) {
        self.next_deal.store(bytes, Ordering::Relaxed);
    }

    /// Whether a node with `bytes` of entries has grown enough to need a new eviction plan, which redistributes the
    /// partitions' tickets in the eviction lottery.
    #[inline]
    pub(crate) fn is_deal_due(&self, bytes: u64) -> bool {
        bytes >= self.next_deal.load(Ordering::Relaxed)
    }

    /// Counts evicted entries. Their `bytes` also bring the next deal closer.
    pub(crate) fn count(&self, evicted: Evicted, bytes: u64) {
        let lowered = |next: u64| Some(next.saturating_sub(bytes));
        let _ = self.next_deal.try_update(Ordering::Relaxed, Ordering::Relaxed, lowered);
        self.evictions.fetch_add(evicted.entries as u64, Ordering::Relaxed);
        if evicted.lists > 0 {
            self.evicted_lists.fetch_add(evicted.lists as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn count_protected(&self, evicted: Evicted, now: Millis) {
        if evicted.protected > 0 {
            self.protected_evictions.fetch_add(evicted.protected as u64, Ordering::Relaxed);
            *self.last_protected_eviction.lock() = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Victims::{Any, Old, Unprotected};

    #[test]
    fn a_node_evicts_the_first_kind_of_entries_that_any_of_its_partitions_has() {
        const PAGES: ByVictims = [1, 2, 3];
        const LOCKS: ByVictims = [0, 2, 3];
        const SESSIONS: ByVictims = [0, 0, 3];
        for (primary, replica, relief, own, has_own, asked) in [
            (PAGES, SESSIONS, Relief::Arrives, Old, true, Old),
            (LOCKS, PAGES, Relief::Arrives, Old, false, Old),
            (SESSIONS, PAGES, Relief::Arrives, Old, false, Old),
            (SESSIONS, LOCKS, Relief::Arrives, Unprotected, false, Unprotected),
            (SESSIONS, SESSIONS, Relief::Arrives, Any, true, Any),
            (PAGES, PAGES, Relief::Stalled, Old, true, Old),
            (LOCKS, PAGES, Relief::Stalled, Unprotected, true, Unprotected),
            (SESSIONS, PAGES, Relief::Stalled, Any, true, Unprotected),
        ] {
            let partitions =
                [Weights { by_victims: primary, is_primary: true }, Weights { by_victims: replica, is_primary: false }];
            assert_eq!(Plan::of(&partitions, relief), Plan { own, has_own, asked }, "{primary:?}, {replica:?}");
        }
    }
}
