//! The statistics of keys stay small whatever the keys are. This test has a process of its own, because it measures the
//! heap.

#![allow(missing_docs)]

use bytes::Bytes;
use mizuya_settings::Eviction;
use mizuya_store::{
    clock::Millis,
    entries::{
        Cause, Change, Groups, Store, Tags,
        statistics::{
            activity::{KeyStatistics, ReportScope},
            miniatures::{Capacity, Miniatures, Scale},
        },
    },
    partition::Partition,
    version::Version,
};
use peak_alloc::PeakAlloc;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

#[test]
fn long_keys_with_ever_new_prefixes_that_expire_take_less_than_a_mebibyte() {
    let mut store = Store::new(1);
    let mut miniatures = Miniatures::new(Eviction::Lfu);
    let mut statistics = KeyStatistics::default();
    let rules = Groups::default();
    // It stops shortly before the remembered expired keys are dropped.
    for request in 0..8100 {
        let now = Millis(request);
        if request % 20 == 0 {
            miniatures.prepare(Capacity { scale: Scale::of(1), factor: 1, bytes: 1 << 30, entries: 0 }, now);
            miniatures.collect(Partition(0), &mut store);
            statistics.collect(&mut store);
            statistics.update(&rules, now);
        }
        let name = format!("tenant{request:025}:{}:{}", "x".repeat(31), "y".repeat(1000));
        let key = name.as_bytes().into();
        let put = Change::Put {
            map: b"m",
            key,
            value: Bytes::new().into(),
            dictionary: None,
            expires: None,
            tags: Tags::default(),
        };
        store.change(&put, Version::default());
        store.read(b"m", key, now);
        store.change(&Change::Remove { map: b"m", key, cause: Cause::Expired }, Version::default());
    }
    let scope = ReportScope { rules: &rules, default_map: b"m", entries: 0, now: Millis(8100) };
    assert!(statistics.report([&store].into_iter(), scope).prefixes.len() > 200);
    let before = HEAP.current_usage();
    drop(statistics);
    let bytes = before - HEAP.current_usage();
    println!("the statistics of keys took {} KiB", bytes >> 10);
    assert!(bytes < 1 << 20);
}
