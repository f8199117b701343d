use mizuya_settings::Eviction;

use mizuya_settings::RuleEviction;

use super::*;
use crate::{
    entries::{
        Change, GroupRule, Policy, Tags, Victims,
        statistics::miniatures::{Capacity, Miniatures, Scale},
    },
    partition::Partition,
    version::Version,
};

const MAP: &[u8] = b"m";

/// A node with one partition and a simulated clock.
struct Node {
    store: Store,
    miniatures: Miniatures,
    statistics: KeyStatistics,
    rules: Groups,
    now: Millis,
    sequence: u64,
}

impl Node {
    fn new() -> Self {
        let rule = GroupRule {
            serve_stale: std::time::Duration::ZERO,
            maps: vec![MAP.into()],
            prefix: "page:1".into(),
            is_limited: false,
            covers_named_maps: false,
            eviction: RuleEviction::Normal,
        };
        let mut node = Self {
            store: Store::new(1),
            miniatures: Miniatures::new(Eviction::Lfu),
            statistics: KeyStatistics::default(),
            rules: Groups::new([rule], Eviction::Lfu),
            now: Millis(1),
            sequence: 0,
        };
        node.tick();
        node
    }

    fn apply(&mut self, change: &Change<'_>) {
        self.sequence += 1;
        self.store.change(change, Version { sequence: self.sequence, ..Version::default() });
    }

    fn put(&mut self, key: &str, bytes: usize, ttl: Option<u64>) {
        let value = Bytes::from(vec![0; bytes]).into();
        let expires = ttl.map(|ttl| Millis(self.now.0 + ttl));
        self.apply(&Change::Put {
            map: MAP,
            key: key.as_bytes().into(),
            value,
            dictionary: None,
            expires,
            tags: Tags::default(),
        });
    }

    fn read(&mut self, key: &str) -> bool {
        self.store.read(MAP, key.as_bytes(), self.now).is_some()
    }

    fn tick(&mut self) {
        self.now.0 += 20;
        for (map, key) in self.store.expired(self.now, usize::MAX) {
            self.apply(&Change::Remove { map: &map, key: key[..].into(), cause: Cause::Expired });
        }
        let capacity = Capacity { scale: Scale::of(1), factor: 1, bytes: 1 << 30, entries: self.store.len() };
        self.miniatures.prepare(capacity, self.now);
        self.miniatures.collect(Partition(0), &mut self.store);
        self.miniatures.replay(self.now);
        self.statistics.collect(&mut self.store);
        self.statistics.update(&self.rules, self.now);
    }

    fn report(&mut self) -> KeyActivity {
        let scope = ReportScope { rules: &self.rules, default_map: MAP, entries: self.store.len(), now: self.now };
        self.statistics.report([&self.store].into_iter(), scope)
    }
}

fn row<'a>(report: &'a KeyActivity, prefix: &str) -> &'a PrefixStatistics {
    report.prefixes.iter().find(|row| row.prefix == prefix).unwrap()
}

#[track_caller]
fn assert_close(estimate: u64, truth: u64) {
    println!("estimated {estimate} for {truth}");
    assert!(estimate.abs_diff(truth) * 10 <= truth, "{estimate} is not within 10 % of {truth}");
}

#[test]
fn a_hot_key_a_big_key_and_a_useless_prefix_are_measured_within_a_tenth() {
    const PAGES: u64 = 40_000;
    let mut node = Node::new();
    node.put("export:all", 900_000, None);
    node.put("flag:sale", 50, None);
    // 20,000 reads a second for 20 s, a tenth of them of one key.
    let mut misses = 0;
    for request in 0..400_000 {
        let page = format!("page:{}", mix(request) % PAGES);
        if request % 10 == 0 {
            node.read("flag:sale");
            node.put(&format!("search:{}", mix(!request) % 10_000), 100, None);
        } else if !node.read(&page) {
            misses += 1;
            node.put(&page, 200, None);
        }
        if request % 400 == 0 {
            node.tick();
        }
    }
    let report = node.report();
    let hot = &report.hot_keys[0];
    assert_eq!([&hot.key, &hot.database], ["flag:sale", "db0"]);
    assert_close(hot.commands_per_second as u64, 2000);
    assert_close(hot.bytes_per_second as u64, 2000 * 50);
    assert_eq!([&report.big_keys[0].key, &report.big_keys[0].r#type], ["export:all", "string"]);
    assert_close(row(&report, "export:").bytes, 900_000);

    let pages = row(&report, "page:");
    assert_close(pages.keys, PAGES);
    assert_close(pages.hits, 360_000 - misses);
    assert_close(pages.misses, misses);
    assert_close(row(&report, "page:1").keys, 11_111);
    let searches = row(&report, "search:");
    assert_close(searches.retired, 30_000);
    assert_eq!([searches.retired_unread, searches.hits], [searches.retired, 0]);
    assert_close(report.prefixes.iter().filter(|row| !row.is_rule).map(|row| row.bytes).sum(), node.store.bytes());
    assert_eq!(node.report().prefixes, report.prefixes, "a census must not add to the last one");

    assert!(node.store.frequency(MAP, b"flag:sale") > Some(100));
    (0..600).for_each(|_| node.tick());
    assert_eq!(node.report().hot_keys, []);
}

#[test]
fn misses_of_expired_keys_are_told_from_misses_of_new_ones() {
    let mut node = Node::new();
    for request in 0..6000 {
        for (key, ttl) in [(format!("short:{}", request % 500), 100), (format!("new:{request}"), 1000)] {
            if !node.read(&key) {
                node.put(&key, 10, Some(ttl));
            }
        }
        if request % 4 == 0 {
            node.tick();
        }
    }
    let report = node.report();
    assert_close(row(&report, "short:").expired_misses, 5500);
    assert_close(row(&report, "new:").misses, 6000);
    assert_eq!(row(&report, "new:").expired_misses, 0);
}

#[test]
fn evictions_count_with_their_age_and_whether_the_value_was_read() {
    let mut node = Node::new();
    for key in 0..200 {
        node.put(&format!("page:{key}"), 10, None);
        if key % 4 == 0 {
            node.read(&format!("page:{key}"));
        }
    }
    (0..500).for_each(|_| node.tick());
    node.store.evict(u64::MAX, Victims::Any, Policy::Lru, 1, |_, _| {});
    node.tick();
    let report = node.report();
    let pages = row(&report, "page:");
    assert_eq!([pages.keys, pages.evictions, pages.retired, pages.retired_unread], [0, 200, 200, 150]);
    assert_eq!(node.statistics.evicted_ages().sum, 200 * 10);
}

#[test]
fn a_large_key_that_shrinks_or_is_deleted_leaves_the_list() {
    let mut node = Node::new();
    (0..40_000).for_each(|key| node.put(&format!("page:{key}"), 10, None));
    for (key, bytes) in [("a", 9000), ("b", 8000), ("c", 7000), ("a", 10)] {
        node.put(key, bytes, None);
    }
    node.apply(&Change::Remove { map: MAP, key: b"b".into(), cause: Cause::Deleted });
    let big_keys = node.report().big_keys;
    assert!(big_keys[0].key == "c" && big_keys[1].bytes < 1000, "{big_keys:?}");
}

#[test]
fn a_burst_on_a_quiet_node_counts_whole_and_long_keys_stay_apart() {
    let mut node = Node::new();
    let long_key = |number| format!("url:{}{number}", "x".repeat(200));
    (0..900).for_each(|_| _ = node.read(&long_key(1)));
    node.tick();
    (0..10).for_each(|_| _ = node.read(&long_key(2)));
    node.tick();
    let report = node.report();
    assert_close(row(&report, "url:").misses, 910);
    assert_eq!(report.hot_keys.len(), 2);
}
