//! Compares the estimates with real stores of other sizes.

use bytes::Bytes;

use super::*;
use crate::{
    entries::{Cause, Op, Tags, Victims, WINDOW_SHARE},
    version::Version,
};

const NODES: u32 = 4;
const ENTRY_BYTES: u64 = 160;
/// Entries that fit at the present size.
const FITS: u64 = 10_000;
const REQUESTS_PER_TICK: u64 = 200;

enum Request {
    /// A miss writes the key, with this TTL in milliseconds.
    Read(u64, Option<u64>),
    Delete(u64),
}

type Workload<'a> = &'a dyn Fn(u64) -> Request;

/// One partition with the memory of `nodes` nodes.
struct Cache {
    store: Store,
    miniatures: Miniatures,
    budget: u64,
    written: u64,
    requests: u64,
    reads: u64,
    misses: u64,
}

impl Cache {
    fn new(nodes: u32, eviction: Eviction) -> Self {
        Self {
            store: Store::new(3),
            miniatures: Miniatures::new(eviction),
            budget: FITS * ENTRY_BYTES * u64::from(nodes) / u64::from(NODES),
            written: 0,
            requests: 0,
            reads: 0,
            misses: 0,
        }
    }

    fn run(&mut self, workload: Workload<'_>, requests: u64) {
        for _ in 0..requests {
            let now = Millis(self.requests / REQUESTS_PER_TICK * 20);
            if self.requests.is_multiple_of(REQUESTS_PER_TICK) {
                self.tick(now);
            }
            self.requests += 1;
            let map = Bytes::from_static(b"m");
            let version = Version { sequence: self.requests, ..Version::default() };
            match workload(self.requests) {
                Request::Read(key, ttl) => {
                    self.reads += 1;
                    if self.store.read(&map, &key.to_le_bytes(), now).is_none() {
                        self.misses += 1;
                        let key = Bytes::copy_from_slice(&key.to_le_bytes());
                        let value = Bytes::from_static(&[0; 110]);
                        let expires = ttl.map(|ttl| Millis(now.0 + ttl));
                        self.store.apply(
                            &Op::Put { map, key, value, dictionary: None, expires, tags: Tags::default() },
                            version,
                        );
                    }
                }
                Request::Delete(key) => {
                    let key = Bytes::copy_from_slice(&key.to_le_bytes());
                    self.store.sample_deletion(&map, key[..].into());
                    self.store.apply(&Op::Remove { map, key, cause: Cause::Deleted }, version);
                }
            }
            let over = self.store.bytes().saturating_sub(self.budget);
            self.store.evict(over, Victims::Any, self.miniatures.policy(), self.requests, |_, _| ());
        }
    }

    fn tick(&mut self, now: Millis) {
        for (map, key) in self.store.expired(now, usize::MAX) {
            self.store.apply(&Op::Remove { map, key, cause: Cause::Expired }, Version::default());
        }
        self.written += self.store.accounting.take_written();
        self.store.accounting.advance_window(self.written, self.budget / WINDOW_SHARE);
        let capacity = Capacity { scale: Scale::of(NODES), factor: 1, bytes: self.budget, entries: self.store.len() };
        self.miniatures.prepare(capacity, now);
        self.miniatures.collect(Partition(0), &mut self.store);
        self.miniatures.replay(now);
    }

    /// Warms up, and returns the percentage of misses that is estimated for each size. That of [`PRESENT`] is real.
    fn measure(&mut self, workload: Workload<'_>) -> [f64; SIZES] {
        self.run(workload, 30 * FITS);
        let before = self.miniatures.counts().misses;
        self.reads = 0;
        self.misses = 0;
        self.run(workload, 20 * FITS);
        let simulated = |size: usize| (self.miniatures.counts().misses[size] - before[size]) as f64;
        std::array::from_fn(|size| {
            100.0 * (self.misses as f64 + simulated(size) - simulated(PRESENT)) / self.reads as f64
        })
    }
}

/// Keys whose popularity follows Zipf's law with exponent 0.8.
fn zipf(request: u64) -> u64 {
    let uniform = (mix(request) >> 11) as f64 / (1_u64 << 53) as f64;
    (uniform.powi(5) * 6.0 * FITS as f64) as u64
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn the_estimates_are_within_two_points_of_real_stores_and_take_less_than_a_mebibyte() {
    let workloads: [(&str, Workload<'_>); 3] = [
        ("Zipf", &|request| Request::Read(zipf(request), None)),
        ("TTLs", &|request| Request::Read(zipf(request), Some(3000))),
        ("deletes", &|request| {
            if request % 5 == 0 { Request::Delete(zipf(request)) } else { Request::Read(zipf(request), None) }
        }),
    ];
    for (name, workload) in workloads {
        let mut cache = Cache::new(NODES, Eviction::Auto);
        let estimates = cache.measure(workload);
        for size in [0, PRESENT - 1, PRESENT + 1, SIZES - 2] {
            let nodes = Scale::of(NODES).sizes()[size];
            let real = Cache::new(nodes, Eviction::Auto).measure(workload)[PRESENT];
            println!("{name}, {nodes} nodes: {:.1} % estimated, {real:.1} % real", estimates[size]);
            assert!((estimates[size] - real).abs() < 2.0, "{name}, {nodes} nodes: {estimates:?}, {real} real");
        }
        let memory: usize = cache.miniatures.all().map(|miniature| miniature.memory()).sum();
        assert!(memory < 1 << 20, "{name}: {memory} bytes");
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn auto_follows_the_policy_that_misses_less() {
    let recent: Workload<'_> = &|request| Request::Read(request / 4 + FITS - mix(request) % (FITS * 9 / 10), None);
    let endless_loop: Workload<'_> = &|request| Request::Read(request % (FITS * 3 / 2), None);
    let mut cache = Cache::new(NODES, Eviction::Auto);
    for (workload, policy) in [(recent, Policy::Lru), (endless_loop, Policy::Lfu), (recent, Policy::Lru)] {
        cache.run(workload, 20 * FITS);
        assert_eq!(cache.miniatures.policy(), policy);
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn a_hot_key_leaves_the_sample() {
    let mut cache = Cache::new(NODES, Eviction::Auto);
    cache.tick(Millis(0));
    for tick in 1..250 {
        (0..2000).for_each(|_| assert!(cache.store.read(b"m", b"hot", Millis(0)).is_none()));
        cache.tick(Millis(tick * 20));
    }
    assert!(cache.miniatures.counts().sampled_reads <= 2 * MAX_RATE as u64);
}

#[test]
fn a_flush_and_a_lost_role_reach_the_miniatures() {
    let mut cache = Cache::new(NODES, Eviction::Auto);
    let workload: Workload<'_> = &|request| Request::Read(request, None);
    let entries = |cache: &mut Cache| cache.miniatures.all().map(|miniature| miniature.len()).max();
    cache.run(workload, 50);
    cache.tick(Millis(0));
    assert_eq!(entries(&mut cache), Some(50));
    cache.miniatures.exclude(Partition(0), &mut cache.store);
    cache.miniatures.replay(Millis(0));
    assert_eq!(entries(&mut cache), Some(0));
    cache.tick(Millis(0));
    assert_eq!(entries(&mut cache), Some(50), "a new primary adds its entries");
    cache.store.clear_all();
    cache.tick(Millis(0));
    assert_eq!(entries(&mut cache), Some(0));
}

#[test]
fn the_autoscalers_limit_is_one_of_the_simulated_sizes() {
    for (max_nodes, larger) in [(0, [8, 16]), (5, [8, 16]), (6, [6, 16]), (8, [8, 16]), (10, [8, 10]), (20, [8, 16])] {
        assert_eq!(Scale { nodes: 4, max_nodes }.sizes()[SIZES - 2..], larger, "{max_nodes}");
    }
}
