//! Full caches with a replication factor of 1.

use super::cache::{Cache, Layout};

const ONE_COPY: Layout = Layout { factor: 1, partitions: 128, ..Layout::FULL };

impl Cache {
    fn reports_eviction(&self) -> bool {
        self.cluster.nodes.running().into_iter().any(|host| self.problem(host, "EvictedForCopies").is_some())
    }

    /// Requires that the running nodes are as full as a cache that evicts for writes.
    #[track_caller]
    fn assert_full(&self, members: usize, full_keys: usize) {
        let keys = self.keys().len();
        let fitting = full_keys * members / self.layout.members;
        self.require(keys >= fitting * 97 / 100, &format!("{fitting} keys fit, but {keys} are left"));
    }
}

#[test]
fn a_roll_loses_nothing() {
    for (seed, members) in [(0, 3), (1, 4)] {
        let mut cache = Cache::new(Layout { members, ..ONE_COPY }, seed);
        let keys = cache.keys();
        cache.roll_with_surge_node();
        assert!(cache.keys() == keys && !cache.reports_eviction(), "seed {seed}");
    }
}

#[test]
fn a_scale_up_loses_nothing() {
    for (seed, members, added) in [(0, 3, 1), (1, 3, 2), (2, 2, 1)] {
        let mut cache = Cache::new(Layout { members, ..ONE_COPY }, seed);
        for host in members..members + added {
            cache.cluster.faults.expect(host);
            cache.start(host);
        }
        cache.assert_nothing_lost();
        assert!(cache.cluster.nodes.primaries(members) > 0 && !cache.reports_eviction());
    }
}

#[test]
fn a_node_drain_evicts_only_what_does_not_fit_and_says_so() {
    for (seed, members) in [(0, 3), (1, 4)] {
        let mut cache = Cache::new(Layout { members, ..ONE_COPY }, seed);
        let keys = cache.keys().len();
        cache.stop(&[1]);
        cache.run_for(1000);
        assert!(cache.reports_eviction());
        cache.start(1);
        cache.lost();
        cache.assert_full(members - 1, keys);
        assert_eq!(cache.problem(0, "PartitionsLost"), None);
    }
    let mut cache = Cache::new(Layout { pages: 60, ..ONE_COPY }, 0);
    cache.stop(&[1]);
    cache.start(1);
    cache.assert_nothing_lost();
    assert!(!cache.reports_eviction());
}

#[test]
fn an_allowed_scale_down_evicts_only_what_does_not_fit_and_says_so() {
    let mut cache = Cache::new(Layout { members: 4, ..ONE_COPY }, 0);
    let keys = cache.keys().len();
    cache.cluster.repair.allows_eviction = true;
    cache.cluster.nodes.processes().for_each(|it| it.node.admin().set_repair_policy(cache.cluster.repair.clone()));
    cache.cluster.drain(3);
    cache.cluster.wait_until_empty(3);
    cache.run_for(2000);
    cache.assert_full(3, keys);
    assert!(cache.reports_eviction());
}

#[test]
fn a_crash_costs_only_the_keys_of_its_node() {
    let mut cache = Cache::new(ONE_COPY, 0);
    let own = cache.keys_of(1);
    cache.cluster.crash(1);
    cache.run_for(5000);
    cache.start(1);
    assert_eq!(cache.lost(), Vec::from_iter(own));
    assert!(cache.problem(0, "PartitionsLost").is_some());
}
