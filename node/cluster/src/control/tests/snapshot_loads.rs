//! Which parts of a snapshot are loaded (rule S1, restored snapshots).

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use mizuya_settings::{KeyRule, MapSettings};
use mizuya_store::{
    clock::Clock,
    entries::{Op, Record, Tags},
    rules::Rules,
    version::Version,
};

use super::*;
use crate::{
    Node,
    effects::Effects,
    protocol::snapshot::{Coverage, Header, LONG_AGO, Section},
    tests::config,
};

const CLOCK: Clock = Clock { now: Millis(100_000), wall: 0 };

fn node() -> Node {
    Node::new(config(&"node-0".into(), &[], LiveSettings::default(), Generation(2)), CLOCK)
}

fn header(node: &Node) -> Header {
    let name = node.config().identity.name.clone();
    let partitions = node.config().partitions;
    Header { cluster: ClusterId(1), name, generation: Generation(1), epoch: 1, partitions, wall: 0 }
}

fn entry(key: &str, bytes: usize, expires: Option<Millis>) -> Record {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let op = Op::Put {
        map: "map".into(),
        key,
        value: vec![0; bytes].into(),
        dictionary: None,
        expires,
        tags: Tags::default(),
    };
    Record { version: Version::default(), op }
}

/// Loads a snapshot of one partition, which ends early without a `coverage`. Returns the number of keys, and whether
/// they count as an exact copy.
fn load(node: &Node, records: &[Record], coverage: Option<Coverage>) -> (u64, bool) {
    let partition = Partition(0);
    let mut sections = vec![
        Section::Header(header(node)),
        Section::Partition { partition, last: Version::default(), final_of: Some(MemberId(0)) },
        Section::Entries(records.to_vec()),
    ];
    sections.extend(coverage.map(|coverage| Section::PartitionEnd { entries: records.len() as u64, coverage }));
    let mut load = node.volume().load(CLOCK);
    for section in &sections {
        load.measure(section);
    }
    for section in sections {
        load.take(section);
    }
    load.finish(None, &mut Effects::default());
    let saved = node.shared.partitions.lock(partition).saved();
    assert_eq!(node.shared.counters.snapshot_stored.load(Ordering::Relaxed), saved.is_some());
    saved.map_or((0, false), |saved| (saved.size.keys, saved.digest.is_some()))
}

#[test]
fn a_snapshot_of_another_member_or_with_other_partitions_is_refused() {
    let node = node();
    let refusal = |header: Header| node.volume().load(CLOCK).check_header(&header).unwrap_or_default();
    assert_eq!(refusal(header(&node)), "");
    assert!(refusal(Header { name: "node-1".into(), ..header(&node) }).contains("belongs to node-1"));
    assert!(refusal(Header { partitions: 999, ..header(&node) }).contains("999 partitions"));
}

#[test]
fn an_incomplete_partition_leaves_no_entry() {
    let records = [entry("a", 1000, None)];
    assert_eq!(load(&node(), &records, Some(Coverage::Exact)), (1, true));
    assert_eq!(load(&node(), &records, Some(Coverage::Changed)), (1, false));
    for coverage in [Some(Coverage::Partial), None] {
        let node = node();
        let empty = node.shared.partitions.bytes();
        assert_eq!(load(&node, &records, coverage), (0, false));
        assert_eq!(node.shared.partitions.bytes(), empty);
    }
}

#[test]
fn expired_entries_are_loaded_only_if_everything_fits() {
    let records = |bytes| [entry("expired", bytes, Some(Millis(99_000))), entry("live", bytes, Some(Millis(101_000)))];
    assert_eq!(load(&node(), &records(1000), Some(Coverage::Exact)), (2, true));
    let node = node();
    let more_than_half = node.config().max_bytes as usize * 6 / 10;
    assert_eq!(load(&node, &records(more_than_half), Some(Coverage::Exact)), (1, false));
    let page = node.shared.partitions.lock(Partition(0)).snapshot_page(None, usize::MAX);
    let keys: Vec<_> = page.iter().flat_map(|page| &page.entries).filter_map(|record| record.op.entry()).collect();
    assert!(matches!(keys[..], [(_, key)] if key == "live"));
}

#[test]
fn an_entry_of_unknown_age_is_not_loaded_if_it_would_be_served_stale() {
    for (key, expires, is_loaded) in
        [("stale:a", LONG_AGO, false), ("stale:a", Millis(99_000), true), ("other", LONG_AGO, true)]
    {
        let node = node();
        let rule = KeyRule { prefix: "stale:".to_owned(), serve_stale: Duration::from_hours(1), ..KeyRule::default() };
        node.protection().set_rules(Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "map"));
        let loaded = load(&node, &[entry(key, 10, Some(expires))], Some(Coverage::Exact));
        assert_eq!(loaded, (is_loaded.into(), is_loaded), "{key} {expires:?}");
    }
}
