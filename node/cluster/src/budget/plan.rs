//! Decides which kind of entries a node evicts now, and from which partitions (rule W4, expiry and eviction).
//!
//! The decision is the node's, not a partition's: a session must stay while *any* partition here has an ordinary page,
//! also one that is only a replica here. It rests on exact byte counts, because a sample can miss a few large pages
//! among many small sessions.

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

/// A node that is over its budget and has not shrunk for this long no longer counts on the primaries of its replicas.
const STALLED_AFTER: Duration = Duration::from_millis(500);
/// How often a node that is less than half full moves its window of new entries on. A fuller one does so in each tick.
const WINDOW_INTERVAL: Duration = Duration::from_millis(200);

/// A number for each variant of [`Victims`].
pub(crate) type ByVictims = [u64; Victims::ALL.len()];

/// What is evicted until the tickets are dealt again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    /// From the partitions of which this node is primary.
    pub(crate) own: Victims,
    /// Whether those partitions have any such entries.
    pub(crate) has_own: bool,
    /// What the primaries of this node's replicas are asked for.
    pub(crate) asked: Victims,
}

/// The eviction weights of one partition.
#[derive(Clone, Copy)]
pub(crate) struct Weights {
    pub(crate) by_victims: ByVictims,
    pub(crate) is_primary: bool,
}

/// Whether the primaries of a node's replicas free what it asks for.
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
        // An entry may be old here and new on its primary, because each node has a window of its own.
        Self { own, has_own: has_own(own), asked: held.max(own.min(Victims::Unprotected)) }
    }
}

/// What the dealer of tickets remembers.
#[derive(Default)]
pub(crate) struct History {
    /// Bytes written to all partitions since the start: the clock of the window of new entries.
    pub(crate) written: u64,
    /// Accounted bytes at the last tick.
    bytes: u64,
    /// Since when the node is over its budget without shrinking.
    growing_since: Option<Millis>,
    next_window_move: Millis,
}

impl History {
    /// To be called in each tick.
    pub(crate) fn observe(&mut self, bytes: u64, budget: u64, now: Millis) {
        let is_growing = bytes > budget && bytes >= self.bytes;
        self.growing_since = is_growing.then(|| self.growing_since.unwrap_or(now));
        self.bytes = bytes;
    }

    /// True once in each [`WINDOW_INTERVAL`].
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

/// A node's plan, its lotteries, and its counters.
pub(crate) struct EvictionState {
    plan: RwLock<Plan>,
    policy: RwLock<Policy>,
    /// Locked while tickets are dealt: before a partition, never after one.
    pub(crate) history: Mutex<History>,
    /// Among the partitions that are here, for [`Plan::asked`].
    pub(crate) held: Lottery,
    /// Among those of which this node is primary, for [`Plan::own`].
    pub(crate) primaries: Lottery,
    /// Tickets are dealt again when the node has this many bytes. Evictions lower it by what they free.
    next_deal: AtomicU64,
    evictions: AtomicU64,
    protected_evictions: AtomicU64,
    last_protected_eviction: Mutex<Option<Millis>>,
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

    /// Makes a new plan and deals its tickets. `partitions` is in the order of their numbers.
    pub(crate) fn deal(&self, partitions: &[Weights], relief: Relief, random: u64) {
        let plan = Plan::of(partitions, relief);
        let asked = |weights: &Weights| weights.by_victims[plan.asked as usize];
        let own = |weights: &Weights| if weights.is_primary { weights.by_victims[plan.own as usize] } else { 0 };
        self.held.deal(&partitions.iter().map(asked).collect::<Vec<_>>(), random);
        self.primaries.deal(&partitions.iter().map(own).collect::<Vec<_>>(), random);
        *self.plan.write() = plan;
    }

    /// Makes a deal due when the node has grown to `bytes`, counting what it evicts meanwhile as growth.
    pub(crate) fn schedule_deal(&self, bytes: u64) {
        self.next_deal.store(bytes, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_deal_due(&self, bytes: u64) -> bool {
        bytes >= self.next_deal.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self, entries: usize, bytes: u64) {
        let lowered = |next: u64| Some(next.saturating_sub(bytes));
        let _ = self.next_deal.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lowered);
        self.evictions.fetch_add(entries as u64, Ordering::Relaxed);
    }

    pub(crate) fn count_protected(&self, evicted: Evicted, now: Millis) {
        if evicted.protected > 0 {
            self.protected_evictions.fetch_add(evicted.protected as u64, Ordering::Relaxed);
            *self.last_protected_eviction.lock() = Some(now);
        }
    }

    /// Entries that were evicted since the start.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions.load(Ordering::Relaxed)
    }

    /// Those of them that were protected.
    pub(crate) fn protected_evictions(&self) -> u64 {
        self.protected_evictions.load(Ordering::Relaxed)
    }

    pub(crate) fn last_protected_eviction(&self) -> Option<Millis> {
        *self.last_protected_eviction.lock()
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
