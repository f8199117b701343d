//! The work queue: which cluster is reconciled next, and when (rule O29, queue order).
//!
//! A watch event triggers a reconcile of its cluster. Changes that no watch shows, such as the progress of a drain, are
//! found by timer-driven resyncs. A reconcile with a new result is followed by a resync after one second. While the
//! result stays the same, the interval doubles up to a minute, or more if there are many clusters.
//!
//! Example: a quota keeps the pods of 1,000 clusters from being created. They are resynced in turn, five per second,
//! and less often once they are stalled. A user then creates another cluster. It has priority, and finds a free slot
//! even if each resync takes seconds.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
    time::Duration,
};

/// Resync delay after a reconcile with a new result.
const FIRST_RESYNC_DELAY: Duration = Duration::from_secs(1);
/// Maximum resync interval of an unchanged cluster, unless there are many clusters.
const MAX_RESYNC_INTERVAL: Duration = Duration::from_mins(1);
/// Resync interval of a stalled cluster without running nodes. Such resyncs only detect changed Secrets and pod events.
const STALLED_RESYNC_INTERVAL: Duration = Duration::from_mins(10);
/// Average spacing between resyncs of unchanged clusters. It caps the CPU use of a large fleet at that of 300 clusters.
const RESYNC_SPACING: Duration = Duration::from_millis(200);
/// Debounce for object changes, which arrive in bursts, such as all writes of one reconcile.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// The trigger of a reconcile, in descending priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trigger {
    /// A user has created, changed or deleted the CacheCluster.
    Spec,
    /// A child or pod has changed.
    Objects,
    /// The resync timer has fired.
    Timer,
}

impl Trigger {
    const ALL: [Self; 3] = [Self::Spec, Self::Objects, Self::Timer];

    /// Returns the concurrency limit for this priority. The remaining slots are reserved for higher priorities, because
    /// a reconcile takes seconds if nodes don't answer.
    const fn concurrency_limit(self) -> usize {
        match self {
            Self::Spec => 32,
            Self::Objects => 24,
            Self::Timer => 12,
        }
    }

    /// Returns the earliest start of a reconcile that is triggered at `now`.
    fn earliest(self, now: Duration) -> Duration {
        if self == Self::Objects { now + DEBOUNCE } else { now }
    }
}

/// The result of a reconcile, for scheduling the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReconcileResult {
    /// Hash of the status or the error, to detect a changed result.
    pub fingerprint: u64,
    pub requeue_policy: RequeuePolicy,
}

/// The requeue policy after a reconcile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequeuePolicy {
    /// The cluster does not match its spec yet, or the reconcile failed. Resyncs back off as for `Steady`, but start at
    /// the shortest interval even after an operator restart.
    Converging,
    /// The cluster matches its spec.
    Steady,
    /// No node runs, and the status says why. Only a pod change can end the stall, and a watch reports such changes.
    StalledWithoutNodes,
}

/// The queue of all clusters. Times are measured from the start of the process.
#[derive(Default)]
pub struct WorkQueue<C> {
    clusters: HashMap<C, QueuedCluster>,
    /// Waiting clusters by trigger, ordered by the time from which they may run.
    waiting: [BTreeSet<(Duration, C)>; Trigger::ALL.len()],
    running: usize,
}

struct QueuedCluster {
    state: QueueState,
    /// The last result. `None` before the first reconcile.
    result: Option<ReconcileResult>,
    /// The current resync interval.
    wait: Duration,
}

#[derive(Clone, Copy)]
enum QueueState {
    /// The next reconcile may start from `until` on.
    Waiting { trigger: Trigger, until: Duration },
    /// `woken_by` is the most urgent trigger that arrived during the reconcile. If it is set, another reconcile
    /// follows.
    Running { woken_by: Option<Trigger> },
}

impl<C: Clone + Eq + Hash + Ord> WorkQueue<C> {
    /// Schedules a reconcile. If one is running for this cluster, another follows it.
    pub fn wake(&mut self, cluster: C, trigger: Trigger, now: Duration) {
        let until = trigger.earliest(now);
        match self.clusters.get_mut(&cluster) {
            None => {
                let state = QueueState::Waiting { trigger, until };
                self.clusters.insert(cluster.clone(), QueuedCluster { state, result: None, wait: FIRST_RESYNC_DELAY });
            }
            Some(QueuedCluster { state: QueueState::Running { woken_by }, .. }) => {
                *woken_by = Some(woken_by.map_or(trigger, |known| known.min(trigger)));
                return;
            }
            Some(QueuedCluster { state: QueueState::Waiting { trigger: known, until: due }, .. }) => {
                if *known <= trigger {
                    return;
                }
                self.waiting[*known as usize].remove(&(*due, cluster.clone()));
                *known = trigger;
                *due = until;
            }
        }
        self.waiting[trigger as usize].insert((until, cluster));
    }

    /// Returns the next due cluster and marks it as running, until `finish` or `finish_deleted` is called for it.
    /// Returns `None` if none is due, or the concurrency limit is reached.
    pub fn next(&mut self, now: Duration) -> Option<C> {
        let open = Trigger::ALL.into_iter().filter(|trigger| self.running < trigger.concurrency_limit());
        let is_due =
            |trigger: &Trigger| self.waiting[*trigger as usize].first().is_some_and(|(until, _)| *until <= now);
        let trigger = open.into_iter().find(is_due)?;
        let (_, cluster) = self.waiting[trigger as usize].pop_first()?;
        if let Some(entry) = self.clusters.get_mut(&cluster) {
            entry.state = QueueState::Running { woken_by: None };
            self.running += 1;
        }
        Some(cluster)
    }

    /// Returns the earliest time at which [`Self::next`] can return a cluster, barring new events.
    pub fn next_at(&self) -> Option<Duration> {
        let open = Trigger::ALL.into_iter().filter(|trigger| self.running < trigger.concurrency_limit());
        open.filter_map(|trigger| self.waiting[trigger as usize].first().map(|(until, _)| *until)).min()
    }

    /// Records the result of a reconcile, and schedules the next one. `random` adds jitter.
    pub fn finish(&mut self, cluster: C, result: ReconcileResult, now: Duration, random: u32) {
        self.running -= 1;
        let longest = MAX_RESYNC_INTERVAL.max(RESYNC_SPACING * self.clusters.len() as u32);
        let Some(entry) = self.clusters.get_mut(&cluster) else { return };
        entry.wait = match entry.result {
            _ if result.requeue_policy == RequeuePolicy::StalledWithoutNodes => STALLED_RESYNC_INTERVAL.max(longest),
            Some(before) if before == result => (entry.wait * 2).min(longest),
            // The cluster was already in steady state before this process started.
            None if result.requeue_policy == RequeuePolicy::Steady => longest,
            _ => FIRST_RESYNC_DELAY,
        };
        entry.result = Some(result);
        let (trigger, until) = match entry.state {
            QueueState::Running { woken_by: Some(trigger) } => (trigger, trigger.earliest(now)),
            _ => (Trigger::Timer, now + with_jitter(entry.wait, random)),
        };
        entry.state = QueueState::Waiting { trigger, until };
        self.waiting[trigger as usize].insert((until, cluster));
    }

    /// Ends a reconcile that found the cluster deleted.
    pub fn finish_deleted(&mut self, cluster: C, now: Duration) {
        self.running -= 1;
        let entry = self.clusters.remove(&cluster);
        if let Some(QueuedCluster { state: QueueState::Running { woken_by: Some(trigger) }, .. }) = entry {
            self.wake(cluster, trigger, now);
        }
    }
}

/// Adds up to 20 % of jitter in either direction.
fn with_jitter(wait: Duration, random: u32) -> Duration {
    let millis = wait.as_millis() as u64;
    Duration::from_millis(millis - millis / 5 + u64::from(random) % (millis * 2 / 5))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAME: ReconcileResult = ReconcileResult { fingerprint: 1, requeue_policy: RequeuePolicy::Converging };

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A queue of 1,000 clusters that are due for a resync.
    fn fleet() -> WorkQueue<u32> {
        let mut queue = WorkQueue::default();
        for cluster in 0..1000 {
            queue.wake(cluster, Trigger::Timer, Duration::ZERO);
        }
        queue
    }

    #[test]
    fn resyncs_back_off_while_the_result_is_unchanged() {
        let mut queue = WorkQueue::default();
        queue.wake('a', Trigger::Spec, Duration::ZERO);
        let mut now = Duration::ZERO;
        let mut waits = Vec::new();
        for result in [1, 1, 1, 1, 1, 1, 1, 1, 2, 2] {
            assert_eq!(queue.next(now), Some('a'));
            queue.finish('a', ReconcileResult { fingerprint: result, ..SAME }, now, 0);
            waits.push(queue.clusters[&'a'].wait.as_secs());
            now = queue.next_at().unwrap();
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60, 1, 2]);
    }

    #[test]
    fn a_stalled_cluster_without_nodes_waits_for_a_watch() {
        let mut queue = WorkQueue::default();
        queue.wake('a', Trigger::Spec, Duration::ZERO);
        assert_eq!(queue.next(Duration::ZERO), Some('a'));
        queue.finish(
            'a',
            ReconcileResult { requeue_policy: RequeuePolicy::StalledWithoutNodes, ..SAME },
            Duration::ZERO,
            0,
        );
        assert_eq!(queue.next(seconds(400)), None);
        queue.wake('a', Trigger::Objects, seconds(400));
        assert_eq!(queue.next(seconds(401)), Some('a'));
        queue.finish('a', SAME, seconds(401), 0);
        assert_eq!(queue.next(seconds(402)), Some('a'));
    }

    #[test]
    fn changed_clusters_have_priority_over_resyncs() {
        let mut queue = fleet();
        queue.wake(1001, Trigger::Objects, seconds(1));
        queue.wake(1002, Trigger::Spec, seconds(1));
        queue.wake(7, Trigger::Spec, seconds(2));
        let first: Vec<u32> = (0..4).filter_map(|_| queue.next(seconds(2))).collect();
        assert_eq!(first, [1002, 7, 1001, 0]);
    }

    #[test]
    fn slow_resyncs_leave_slots_for_changes() {
        let mut queue = fleet();
        let resyncs = std::iter::from_fn(|| queue.next(seconds(1))).count();
        assert_eq!(resyncs, Trigger::Timer.concurrency_limit());
        assert_eq!(queue.next_at(), None, "it waits until a reconcile ends");
        for cluster in 2000..2050 {
            queue.wake(cluster, Trigger::Objects, seconds(1));
        }
        assert_eq!(
            std::iter::from_fn(|| queue.next(seconds(2))).count(),
            Trigger::Objects.concurrency_limit() - resyncs
        );
        queue.wake(3000, Trigger::Spec, seconds(2));
        assert_eq!(queue.next(seconds(2)), Some(3000));
    }

    #[test]
    fn a_change_during_a_reconcile_triggers_another_one() {
        let mut queue = WorkQueue::default();
        queue.wake('a', Trigger::Spec, Duration::ZERO);
        assert_eq!(queue.next(Duration::ZERO), Some('a'));
        queue.wake('a', Trigger::Objects, Duration::ZERO);
        assert_eq!(queue.next(seconds(9)), None, "a cluster has one reconcile at a time");
        queue.finish('a', SAME, seconds(9), 0);
        assert_eq!(queue.next(seconds(9)), None);
        assert_eq!(queue.next(seconds(9) + DEBOUNCE), Some('a'));
        queue.wake('a', Trigger::Spec, seconds(10));
        queue.finish_deleted('a', seconds(10));
        assert_eq!(queue.next(seconds(10)), Some('a'), "it was created again");
        queue.finish_deleted('a', seconds(10));
        assert!(queue.clusters.is_empty() && queue.next_at().is_none());
    }

    /// No cluster starves, and a waiting fleet costs five reconciles per second.
    #[test]
    fn a_waiting_fleet_is_resynced_in_turn() {
        let mut queue = fleet();
        let mut reconciles = HashMap::<u32, u32>::new();
        let mut random = 1_u32;
        let mut late = 0;
        while let Some(now) = queue.next_at().filter(|now| *now < seconds(3600)) {
            let cluster = queue.next(now).unwrap();
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            queue.finish(cluster, SAME, now, random >> 8);
            *reconciles.entry(cluster).or_default() += 1;
            late += u32::from(now > seconds(600));
        }
        assert_eq!(reconciles.len(), 1000);
        assert!(reconciles.values().all(|reconciles| (20..35).contains(reconciles)), "{reconciles:?}");
        assert!((14_000..16_000).contains(&late), "{late} resyncs in 50 minutes");
    }
}
