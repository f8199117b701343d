//! Which cluster is reconciled next, and when (rule O29, queue order).
//!
//! A change that a watch shows starts a round of its cluster. What no watch shows, such as the progress of a drain, is found by *looks*:
//! rounds that only a timer starts. A round that finds something new is followed by a look after a second. While looks find the same, each
//! waits twice as long as the one before, up to a minute, or longer if there are many clusters.
//!
//! Example: a quota keeps the pods of 1,000 clusters from being created. They are looked at in turn, five a second, and less often once
//! they are stalled. A user creates another cluster. It goes first, and there is a free place for it even if each look takes seconds.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
    time::Duration,
};

/// The first look after a round that found something new.
const FIRST_WAIT: Duration = Duration::from_secs(1);
/// Between two looks at a cluster that stays as it is, unless there are many.
const LONGEST_WAIT: Duration = Duration::from_mins(1);
/// Between two looks at a stalled cluster that has no node to ask. They only find changed Secrets and events of pods.
const WAIT_WITHOUT_NODES: Duration = Duration::from_mins(10);
/// Between two looks at any clusters that stay as they are. So a large fleet needs no more CPU than one of 300.
const SPACING: Duration = Duration::from_millis(200);
/// Changes of objects come in groups, such as all that a round has written. One round is enough for them.
const PAUSE: Duration = Duration::from_millis(100);

/// What starts a round. The first goes before the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// A user has created, changed or deleted the CacheCluster.
    Spec,
    /// Kubernetes or somebody else has changed one of its objects.
    Objects,
    /// It is time to look.
    Timer,
}

impl Cause {
    const ALL: [Self; 3] = [Self::Spec, Self::Objects, Self::Timer];

    /// A round begins only if fewer than this many run. The remaining places are for those that go before it: a round takes seconds if
    /// nodes don't answer.
    const fn places(self) -> usize {
        match self {
            Self::Spec => 32,
            Self::Objects => 24,
            Self::Timer => 12,
        }
    }

    /// From when a round may begin that something starts now.
    fn earliest(self, now: Duration) -> Duration {
        if self == Self::Objects { now + PAUSE } else { now }
    }
}

/// What a round has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Findings {
    /// Differs if the status or the error does.
    pub fingerprint: u64,
    pub outlook: Outlook,
}

/// What the next look may find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// Something is under way.
    Unfinished,
    /// The cluster matches its spec.
    AtRest,
    /// No node runs, and the status says why. Only a pod can change that, which a watch shows.
    StalledWithoutNodes,
}

/// All clusters. Times are counted from the start of the process.
pub struct Queue<C> {
    clusters: HashMap<C, Entry>,
    /// Those that wait, by their cause, with the time from which they may run.
    waiting: [BTreeSet<(Duration, C)>; Cause::ALL.len()],
    running: usize,
}

struct Entry {
    state: State,
    /// None before the first round.
    found: Option<Findings>,
    /// Between the last round and the next look.
    wait: Duration,
}

#[derive(Clone, Copy)]
enum State {
    Waits { cause: Cause, until: Duration },
    Runs { woken_by: Option<Cause> },
}

impl<C> Default for Queue<C> {
    fn default() -> Self {
        Self { clusters: HashMap::new(), waiting: [BTreeSet::new(), BTreeSet::new(), BTreeSet::new()], running: 0 }
    }
}

impl<C: Clone + Eq + Hash + Ord> Queue<C> {
    /// The cluster needs a round. If one runs, another follows.
    pub fn wake(&mut self, cluster: C, cause: Cause, now: Duration) {
        let until = cause.earliest(now);
        match self.clusters.get_mut(&cluster) {
            None => {
                let state = State::Waits { cause, until };
                self.clusters.insert(cluster.clone(), Entry { state, found: None, wait: FIRST_WAIT });
            }
            Some(Entry { state: State::Runs { woken_by }, .. }) => {
                *woken_by = Some(woken_by.map_or(cause, |known| known.min(cause)));
                return;
            }
            Some(Entry { state: State::Waits { cause: known, .. }, .. }) if *known <= cause => return,
            Some(Entry { state, .. }) => {
                if let State::Waits { cause: known, until } = *state {
                    self.waiting[known as usize].remove(&(until, cluster.clone()));
                }
                *state = State::Waits { cause, until };
            }
        }
        self.waiting[cause as usize].insert((until, cluster));
    }

    /// The cluster whose round begins now. None if nobody's turn has come, or too many run.
    pub fn next(&mut self, now: Duration) -> Option<C> {
        let open = Cause::ALL.into_iter().filter(|cause| self.running < cause.places());
        let is_due = |cause: &Cause| self.waiting[*cause as usize].first().is_some_and(|(until, _)| *until <= now);
        let cause = open.into_iter().find(is_due)?;
        let (_, cluster) = self.waiting[cause as usize].pop_first()?;
        if let Some(entry) = self.clusters.get_mut(&cluster) {
            entry.state = State::Runs { woken_by: None };
            self.running += 1;
        }
        Some(cluster)
    }

    /// When [`Self::next`] may return a cluster if nothing happens before.
    pub fn next_at(&self) -> Option<Duration> {
        let open = Cause::ALL.into_iter().filter(|cause| self.running < cause.places());
        open.filter_map(|cause| self.waiting[cause as usize].first().map(|(until, _)| *until)).min()
    }

    /// A round has ended. `random` spreads the looks at many clusters over time.
    pub fn ended(&mut self, cluster: C, found: Findings, now: Duration, random: u32) {
        self.running -= 1;
        let longest = LONGEST_WAIT.max(SPACING * self.clusters.len() as u32);
        let Some(entry) = self.clusters.get_mut(&cluster) else { return };
        entry.wait = match entry.found {
            _ if found.outlook == Outlook::StalledWithoutNodes => WAIT_WITHOUT_NODES.max(longest),
            Some(before) if before == found => (entry.wait * 2).min(longest),
            // It was at rest before this process started.
            None if found.outlook == Outlook::AtRest => longest,
            _ => FIRST_WAIT,
        };
        entry.found = Some(found);
        let (cause, until) = match entry.state {
            State::Runs { woken_by: Some(cause) } => (cause, cause.earliest(now)),
            _ => (Cause::Timer, now + spread(entry.wait, random)),
        };
        entry.state = State::Waits { cause, until };
        self.waiting[cause as usize].insert((until, cluster));
    }

    /// A round has found that the cluster no longer exists.
    pub fn gone(&mut self, cluster: C, now: Duration) {
        self.running -= 1;
        let entry = self.clusters.remove(&cluster);
        if let Some(Entry { state: State::Runs { woken_by: Some(cause) }, .. }) = entry {
            self.wake(cluster, cause, now);
        }
    }
}

/// Up to a fifth shorter or longer.
fn spread(wait: Duration, random: u32) -> Duration {
    let millis = wait.as_millis() as u64;
    Duration::from_millis(millis - millis / 5 + u64::from(random) % (millis * 2 / 5))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAME: Findings = Findings { fingerprint: 1, outlook: Outlook::Unfinished };

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// 1,000 clusters that wait for something, each looked at a few times.
    fn fleet() -> Queue<u32> {
        let mut queue = Queue::default();
        for cluster in 0..1000 {
            queue.wake(cluster, Cause::Timer, Duration::ZERO);
        }
        queue
    }

    #[test]
    fn looks_that_find_the_same_are_further_and_further_apart() {
        let mut queue = Queue::default();
        queue.wake('a', Cause::Spec, Duration::ZERO);
        let mut now = Duration::ZERO;
        let mut waits = Vec::new();
        for found in [1, 1, 1, 1, 1, 1, 1, 1, 2, 2] {
            assert_eq!(queue.next(now), Some('a'));
            queue.ended('a', Findings { fingerprint: found, ..SAME }, now, 0);
            waits.push(queue.clusters[&'a'].wait.as_secs());
            now = queue.next_at().unwrap();
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60, 1, 2]);
    }

    #[test]
    fn a_stalled_cluster_without_nodes_waits_for_a_watch() {
        let mut queue = Queue::default();
        queue.wake('a', Cause::Spec, Duration::ZERO);
        assert_eq!(queue.next(Duration::ZERO), Some('a'));
        queue.ended('a', Findings { outlook: Outlook::StalledWithoutNodes, ..SAME }, Duration::ZERO, 0);
        assert_eq!(queue.next(seconds(400)), None);
        queue.wake('a', Cause::Objects, seconds(400));
        assert_eq!(queue.next(seconds(401)), Some('a'));
        queue.ended('a', SAME, seconds(401), 0);
        assert_eq!(queue.next(seconds(402)), Some('a'));
    }

    #[test]
    fn who_has_changed_goes_before_who_waits() {
        let mut queue = fleet();
        queue.wake(1001, Cause::Objects, seconds(1));
        queue.wake(1002, Cause::Spec, seconds(1));
        queue.wake(7, Cause::Spec, seconds(2));
        let first: Vec<u32> = (0..4).filter_map(|_| queue.next(seconds(2))).collect();
        assert_eq!(first, [1002, 7, 1001, 0]);
    }

    #[test]
    fn looks_that_take_long_leave_places_for_changes() {
        let mut queue = fleet();
        let looks = std::iter::from_fn(|| queue.next(seconds(1))).count();
        assert_eq!(looks, Cause::Timer.places());
        assert_eq!(queue.next_at(), None, "it waits until a round ends");
        for cluster in 2000..2050 {
            queue.wake(cluster, Cause::Objects, seconds(1));
        }
        assert_eq!(std::iter::from_fn(|| queue.next(seconds(2))).count(), Cause::Objects.places() - looks);
        queue.wake(3000, Cause::Spec, seconds(2));
        assert_eq!(queue.next(seconds(2)), Some(3000));
    }

    #[test]
    fn a_change_during_a_round_starts_another_one() {
        let mut queue = Queue::default();
        queue.wake('a', Cause::Spec, Duration::ZERO);
        assert_eq!(queue.next(Duration::ZERO), Some('a'));
        queue.wake('a', Cause::Objects, Duration::ZERO);
        assert_eq!(queue.next(seconds(9)), None, "a cluster has one round at a time");
        queue.ended('a', SAME, seconds(9), 0);
        assert_eq!(queue.next(seconds(9)), None);
        assert_eq!(queue.next(seconds(9) + PAUSE), Some('a'));
        queue.wake('a', Cause::Spec, seconds(10));
        queue.gone('a', seconds(10));
        assert_eq!(queue.next(seconds(10)), Some('a'), "it was created again");
        queue.gone('a', seconds(10));
        assert!(queue.clusters.is_empty() && queue.next_at().is_none());
    }

    /// Nobody is forgotten, and a fleet that waits costs five rounds a second.
    #[test]
    fn a_fleet_that_waits_is_looked_at_in_turn() {
        let mut queue = fleet();
        let mut rounds = HashMap::<u32, u32>::new();
        let mut random = 1_u32;
        let mut late = 0;
        while let Some(now) = queue.next_at().filter(|now| *now < seconds(3600)) {
            let cluster = queue.next(now).unwrap();
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            queue.ended(cluster, SAME, now, random >> 8);
            *rounds.entry(cluster).or_default() += 1;
            late += u32::from(now > seconds(600));
        }
        assert_eq!(rounds.len(), 1000);
        assert!(rounds.values().all(|rounds| (20..35).contains(rounds)), "{rounds:?}");
        assert!((14_000..16_000).contains(&late), "{late} looks in 50 minutes");
    }
}
