//! Compares a store with a simple model, and tests iteration and eviction.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proptest::prelude::*;

use mizuya_settings::{Eviction, RuleEviction};

use super::{eviction::free_memory::MIN_EVICTION, *};
use crate::version::PartitionEpoch;

type Model = BTreeMap<(Bytes, Bytes), (Bytes, Option<Millis>, Version)>;

fn version(sequence: u64) -> Version {
    Version { epoch: PartitionEpoch(7), sequence }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(map: &str, key: &str, value: &str, expires: Option<u64>) -> Op {
    Op::Put {
        map: bytes(map),
        key: bytes(key),
        value: bytes(value),
        dictionary: None,
        expires: expires.map(Millis),
        tags: Tags::default(),
    }
}

fn remove(map: &str, key: &str) -> Op {
    Op::Remove { map: bytes(map), key: bytes(key), cause: Cause::Deleted }
}

/// Keys and maps that repeat often, and whose concatenations collide (`a` + `bc`, `ab` + `c`).
fn ops() -> impl Strategy<Value = Op> {
    let name = || prop::sample::select(vec!["", "a", "ab", "b"]);
    let key = || prop_oneof![prop::sample::select(vec!["", "c", "bc", "b"]).prop_map(str::to_owned), "[a-d]{1,2}"];
    prop_oneof![
        8 => (name(), key(), "[a-z]{0,9}", prop::option::of(0..50_u64)).prop_map(|(m, k, v, e)| put(m, &k, &v, e)),
        4 => (name(), key()).prop_map(|(map, key)| remove(map, &key)),
        1 => prop::option::weighted(0.8, name()).prop_map(|map| Op::Clear { map: map.map(bytes) }),
    ]
}

fn policies() -> impl Strategy<Value = Policy> {
    prop::sample::select(vec![Policy::Lru, Policy::Lfu])
}

fn apply(model: &mut Model, op: &Op, version: Version) {
    match op.clone() {
        Op::Put { map, key, value, expires, .. } => {
            model.insert((map, key), (value, expires, version));
        }
        Op::Remove { map, key, .. } => {
            model.remove(&(map, key));
        }
        Op::Edit { .. } | Op::Patch { .. } => panic!("the model has whole strings only"),
        Op::Clear { map: Some(name) } => model.retain(|(map, _), _| *map != name),
        Op::Clear { map: None } => model.clear(),
    }
}

fn accounted(model: &Model) -> u64 {
    let entries = model.iter().map(|((_, key), (value, expires, version))| {
        let expires = expires.map_or(entry::NEVER, |at| at.0);
        let value = EntryValue::String(NewValue::Borrowed(value));
        EntryBox::new(0, &NewEntry { map: MapId(0), key, tags: &[], value, expires, version: *version }).bytes()
    });
    let maps: BTreeSet<&Bytes> = model.keys().map(|(map, _)| map).collect();
    entries.sum::<u64>() + maps.iter().map(|map| map.len() as u64 + MAP_OVERHEAD).sum::<u64>()
}

fn all_records(store: &Store, max_bytes: usize) -> Vec<Record> {
    let mut records = Vec::new();
    let mut position = Some(0);
    while let Some(from) = position {
        let (page, next) = store.read_from(from, max_bytes);
        assert!(!page.is_empty() || next.is_none_or(|next| store.large_entry_at(next, max_bytes).is_some()));
        assert!(next.is_none_or(|next| next > from), "no progress");
        records.extend(page);
        position = next;
    }
    records
}

#[test]
fn a_change_for_another_version_of_a_collection_changes_nothing() {
    let mut store = Store::new(1);
    let edit = |base: Option<u64>| {
        let mut elements = Vec::new();
        let element = collection::Element { name: b"field", rank: None, data: b"value" };
        collection::push(collection::Edit::Put(element), &mut elements);
        let edit = CollectionEdit { kind: collection::Kind::Hash, base: base.map(version), elements: elements.into() };
        Op::Edit { map: bytes("m"), key: bytes("k"), edit, expires: None }
    };
    assert_eq!(store.apply(&edit(Some(1)), version(2)), Applied::NotForThisCopy);
    assert_eq!(store.apply(&edit(None), version(3)), Applied::Whole);
    assert_eq!(store.apply(&edit(Some(3)), version(4)), Applied::Whole);
    assert_eq!(store.apply(&edit(Some(3)), version(5)), Applied::NotForThisCopy);
    assert_eq!(store.peek(b"m", b"k", Millis(0)).map(|entry| entry.version()), Some(version(4)));
    // The edit doesn't apply to a string, either.
    store.apply(&put("m", "k", "text", None), version(6));
    assert_eq!(store.apply(&edit(Some(5)), version(7)), Applied::NotForThisCopy);
    assert_eq!(store.peek(b"m", b"k", Millis(0)).map(|entry| entry.version()), Some(version(6)));
}

/// The hint that prefetching returns for the key of a change.
fn seen(store: &Store, op: &Op) -> Option<LookupHint> {
    let (map, key) = Op::entry(op)?;
    Some(store.prefetch_entry(LookupHint::new(HashOrder::new(3, map).position(key))))
}

proptest! {
    #[test]
    fn a_store_equals_its_model(ops in prop::collection::vec(ops(), 0..120), now in 0..60_u64) {
        let now = Millis(now);
        let mut store = Store::new(3);
        let mut model = Model::new();
        let mut plain = Store::new(3);
        // Each hint is computed before the preceding change, which may move the entry.
        let mut hint = None;
        for (sequence, op) in ops.iter().enumerate() {
            let next = ops.get(sequence + 1).and_then(|op| seen(&store, op));
            let mut change = op.change();
            if let Change::Put { key, .. } | Change::Remove { key, .. } = &mut change
                && let (Some(hint), Some((_, bytes))) = (hint, Op::entry(op))
            {
                *key = Key::at(bytes, hint);
            }
            hint = next;
            store.change(&change, version(sequence as u64));
            plain.apply(op, version(sequence as u64));
            apply(&mut model, op, version(sequence as u64));
            prop_assert_eq!(store.len(), model.len());
            prop_assert_eq!((store.bytes(), plain.bytes()), (accounted(&model), accounted(&model)));
            prop_assert_eq!((store.digest(), store.expiring()), (plain.digest(), plain.expiring()));
        }
        for ((map, key), (value, expires, version)) in &model {
            let expected = expires.is_none_or(|at| at >= now).then(|| (value.clone(), *expires, *version));
            let seen = |entry: Entry<'_>| (entry.to_bytes().unwrap(), entry.expires(), entry.version());
            let placed = Key::at(key, store.prefetch_entry(LookupHint::new(HashOrder::new(3, map).position(key))));
            prop_assert_eq!(store.peek(map, &key[..], now).map(seen), expected.clone());
            prop_assert_eq!(store.get(map, &key[..], now).map(seen), expected.clone());
            prop_assert_eq!(store.get(map, placed, now).map(seen), expected);
        }
        for map in ["", "a", "ab", "b", "c"] {
            prop_assert_eq!(store.map_len(map.as_bytes()), model.keys().filter(|(name, _)| name == map).count());
            if !model.contains_key(&(bytes(map), bytes("x"))) {
                prop_assert!(store.peek(map.as_bytes(), b"x", now).is_none());
            }
        }
        prop_assert_eq!(store.expiring(), model.values().filter(|(_, expires, _)| expires.is_some()).count());
        let due: BTreeSet<_> = store.expired(now, usize::MAX).into_iter().collect();
        let over = model.iter().filter(|(_, (_, expires, _))| expires.is_some_and(|at| at < now));
        prop_assert_eq!(due, over.map(|(name, _)| name.clone()).collect());
        prop_assert!(store.expired(now, 1).len() <= 1);
    }

    #[test]
    fn a_copy_read_in_pages_equals_the_original(ops in prop::collection::vec(ops(), 0..80), page in 0..400_usize) {
        let mut store = Store::new(9);
        for (sequence, op) in ops.iter().enumerate() {
            store.apply(op, version(sequence as u64));
        }
        let mut copy = Store::new(9);
        let records = all_records(&store, page);
        prop_assert_eq!(records.len(), store.len());
        for record in &records {
            copy.apply(&record.op, record.version);
        }
        prop_assert_eq!(all_records(&copy, usize::MAX), all_records(&store, usize::MAX));
        prop_assert_eq!(copy.bytes(), store.bytes());
        prop_assert_eq!(copy.digest(), store.digest());
        // The digest changes if an entry is added, is removed, has another version, or gains or loses a TTL.
        for record in &records {
            let Op::Put { map, key, value, expires, .. } = &record.op else { panic!("{record:?}") };
            let changed = Op::Put { map: map.clone(), key: key.clone(), value: value.clone(), dictionary: None, expires: expires.xor(Some(Millis(9))), tags: Tags::default() };
            let later = Version { sequence: record.version.sequence + 1, ..record.version };
            let gone = Op::Remove { map: map.clone(), key: key.clone(), cause: Cause::Deleted };
            for (op, version) in [(&gone, record.version), (&record.op, later), (&changed, record.version)] {
                copy.apply(op, version);
                prop_assert_eq!(copy.digest() == store.digest(), op == &record.op && version == record.version);
                copy.apply(&record.op, record.version);
                prop_assert_eq!(copy.digest(), store.digest());
            }
        }
        copy.apply(&Op::Clear { map: None }, version(0));
        prop_assert_eq!(copy.digest(), 0);
    }

    #[test]
    fn a_copy_of_collections_equals_the_original(
        changes in prop::collection::vec((0..3_u8, 0..400_u16, 0..60_usize, any::<bool>()), 0..400), page in 0..4000_usize)
    {
        let mut store = Store::new(9);
        let mut copy = Store::new(9);
        for (sequence, (key, name, length, put)) in changes.iter().enumerate() {
            let map = bytes("m");
            let key = bytes(&format!("hash {key}"));
            let base = store.peek(&map, &key[..], Millis(0)).map(|entry| entry.version());
            let name = format!("field {name}").into_bytes();
            let data = vec![b'x'; *length];
            let element = collection::Element { name: &name, rank: None, data: &data };
            let mut elements = Vec::new();
            let edit = if *put { collection::Edit::Put(element) } else { collection::Edit::Remove(element) };
            collection::push(edit, &mut elements);
            let edit = CollectionEdit { kind: collection::Kind::Hash, base, elements: elements.into() };
            let expires = put.then_some(Millis(sequence as u64));
            let op = Op::Edit { map, key, edit, expires };
            prop_assert_eq!(store.apply(&op, version(sequence as u64)), Applied::Whole);
            prop_assert_eq!(copy.apply(&op, version(sequence as u64)), Applied::Whole);
            prop_assert_eq!((store.digest(), store.bytes(), store.expiring()), (copy.digest(), copy.bytes(), copy.expiring()));
        }
        let mut rebuilt = Store::new(9);
        for record in all_records(&store, page) {
            rebuilt.apply(&record.op, record.version);
        }
        prop_assert_eq!((store.digest(), store.expiring(), store.len()), (rebuilt.digest(), rebuilt.expiring(), rebuilt.len()));
        for key in 0..3 {
            let fields = |store: &Store| {
                let entry = store.peek(b"m", format!("hash {key}").as_bytes(), Millis(0))?;
                let Value::Collection(elements) = entry.value() else { panic!("it is a hash") };
                Some(elements.elements().map(|field| (field.name.to_vec(), field.data.len())).collect::<BTreeSet<_>>())
            };
            prop_assert_eq!(fields(&store), fields(&rebuilt));
        }
        store.clear_all();
        prop_assert_eq!((store.bytes(), store.digest()), (0, 0));
    }

    #[test]
    fn an_iteration_never_misses_a_key_that_stays(
        stay in 1..60_usize, count in 1..7_usize, churn in prop::collection::vec((any::<bool>(), 0..400_u32), 0..200))
    {
        let mut store = Store::new(5);
        for i in 0..stay {
            store.apply(&put("m", &format!("stay{i}"), "v", None), version(0));
            store.apply(&put("other", &format!("stay{i}"), "v", None), version(0));
        }
        let mut met = BTreeSet::new();
        let mut records = BTreeSet::new();
        let mut position = Some(0);
        let mut from = Some(0);
        let mut churn = churn.into_iter();
        while position.is_some() || from.is_some() {
            if let Some(at) = position {
                let mut keys = Vec::new();
let (next, _) = store.scan(b"m", at, count, Listed::LiveAt(Millis(0)), |key, _| { keys.push(Bytes::copy_from_slice(key)); ControlFlow::Continue(()) });
                met.extend(keys);
                position = next;
            }
            if let Some(at) = from {
                let (page, next) = store.read_from(at, count * 200);
                records.extend(page.into_iter().map(|record| match record.op {
                    Op::Put { map, key, .. } => (map, key),
                    other => panic!("{other:?}"),
                }));
                from = next;
            }
            // Grows and shrinks the table between the steps.
            for (add, i) in churn.by_ref().take(40) {
                let key = format!("churn{i}");
                store.apply(&if add { put("m", &key, "v", None) } else { remove("m", &key) }, version(1));
            }
        }
        for i in 0..stay {
            let key = bytes(&format!("stay{i}"));
            prop_assert!(met.contains(&key));
            prop_assert!(records.contains(&(bytes("m"), key.clone())));
            prop_assert!(records.contains(&(bytes("other"), key)));
        }
    }

    #[test]
    fn an_eviction_frees_enough_or_all(
        sizes in prop::collection::vec(0..500_usize, 0..400), want in 0..40_000_u64, how in policies(), random: u64)
    {
        let mut store = Store::new(1);
        for (i, size) in sizes.iter().enumerate() {
            let expires = (i % 3 == 0).then_some(i as u64);
            store.apply(&put("m", &i.to_string(), &"x".repeat(*size), expires), version(0));
        }
        let mut copy = Store::new(1);
        for record in all_records(&store, usize::MAX) {
            copy.apply(&record.op, record.version);
        }
        let before = store.bytes();
        let mut removed = Vec::new();
        let count = store.evict(want, Victims::Any, how, random, |map, key| removed.push((map.clone(), Bytes::copy_from_slice(key))));
        prop_assert_eq!(count.entries, removed.len());
        prop_assert!(before - store.bytes() >= want || store.is_empty());
        // A replica that removes the same entries is equal.
        for (map, key) in removed {
            prop_assert!(copy.peek(&map, &key[..], Millis(0)).is_some());
            copy.apply(&Op::Remove { map, key, cause: Cause::Evicted }, version(1));
        }
        prop_assert_eq!((copy.bytes(), copy.digest()), (store.bytes(), store.digest()));
        prop_assert_eq!(all_records(&copy, usize::MAX), all_records(&store, usize::MAX));
        // Not much more is evicted than needed.
        let largest = 1000;
        prop_assert!(before - store.bytes() < want.max(MIN_EVICTION) + largest || want == 0);
    }
}

proptest! {
    #[test]
    fn the_bytes_of_groups_are_those_of_their_entries(ops in prop::collection::vec(ops(), 0..60), random: u64) {
        let rule = |map, prefix, is_limited| GroupRule { is_limited, ..group_rule(map, prefix) };
        let groups = Arc::new(Groups::new([rule("a", "bc", false), rule("a", "b", true), rule("ab", "", true)], Eviction::VolatileLru));
        let mut store = Store::new(1);
        store.count_groups(&groups);
        for (op, sequence) in ops.iter().zip(1..) {
            store.apply(op, version(sequence));
            store.accounting.advance_window(sequence, 16);
        }
        let counted = store.accounting.group_bytes().to_vec();
        let evictable = Victims::ALL.map(|victims| store.evictable_bytes(victims));
        let others = |store: &Store| store.accounting.bytes - store.accounting.group_bytes().iter().sum::<u64>();
        store.count_groups(&groups);
        prop_assert_eq!(&counted, store.accounting.group_bytes());
        prop_assert_eq!(evictable, Victims::ALL.map(|victims| store.evictable_bytes(victims)));
        let before = others(&store);
        let mut removed = Vec::new();
        // Used entries are evicted after several passes.
        for _ in 0..6 {
            let removed = |map: &Bytes, key: &[u8]| removed.push((map.clone(), key.to_vec()));
            store.evict_groups(&mut [u64::MAX, 0], &mut 1000, random, removed);
        }
        prop_assert!(removed.iter().all(|(map, key)| map == "a" && key.starts_with(b"b") && !key.starts_with(b"bc")));
        prop_assert_eq!((store.accounting.group_bytes(), others(&store)), (&[0, counted[1]][..], before));
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn discarded_entries_are_freed_in_steps() {
    let mut store = Store::new(7);
    store.clear_all();
    assert!(store.take_discarded().is_empty());
    // Also if only one map is cleared, but there is no other.
    for map in [None, Some(bytes("m"))] {
        for number in 0..10_000_u64 {
            store.apply(&put("m", &number.to_string(), "v", None), version(number + 1));
        }
        store.apply(&Op::Clear { map }, version(10_001));
        assert!(store.is_empty());
        let mut discarded = store.take_discarded().pop().expect("entries");
        let steps = std::iter::from_fn(|| discarded.free(100).then_some(())).count();
        // Buckets are dropped as a whole.
        assert!((50..=100).contains(&steps), "{steps}");
        assert!(!discarded.free(100));
    }
}

#[test]
fn an_entry_lives_in_the_millisecond_of_its_deadline() {
    let mut store = Store::new(0);
    store.apply(&put("m", "k", "v", Some(10)), version(1));
    assert!(store.peek(b"m", b"k", Millis(10)).is_some());
    assert!(store.expired(Millis(10), 9).is_empty());
    assert!(store.peek(b"m", b"k", Millis(11)).is_none());
    assert_eq!(store.expired(Millis(11), 9), [(bytes("m"), bytes("k"))]);
    assert_eq!(store.database_sizes(b"m", Millis(4)).map(|size| size.ttl_sum_ms).sum::<u64>(), 6);
}

#[test]
fn entries_that_are_kept_after_their_end_hold_up_no_others() {
    let mut store = Store::new(2);
    for i in 0..2000 {
        store.apply(
            &put("m", &format!("{}:{i}", if i % 10 == 0 { "removed" } else { "kept" }), "v", Some(i)),
            version(i),
        );
    }
    let rule = GroupRule { serve_stale: Duration::from_secs(10), ..group_rule("m", "kept") };
    store.count_groups(&Arc::new(Groups::new([rule], Eviction::Lru)));
    assert!(store.dead_bytes(Millis(5000), 1).abs_diff(store.bytes() / 10) < store.bytes() / 50);
    for _ in 0..50 {
        for (map, key) in store.expired(Millis(5000), 4) {
            store.apply(&Op::Remove { map, key, cause: Cause::Expired }, version(3000));
        }
    }
    assert_eq!(store.dead_bytes(Millis(5000), 1), 0);
    assert_eq!(store.expired(Millis(12_000), usize::MAX).len(), 1800);
    assert_eq!(store.len(), 1800);
}

/// A store of 2000 entries, `n0` to `n1999`.
fn full() -> Store {
    let mut store = Store::new(2);
    // All entries of these tests are old.
    store.restart_window(version(0), version(0));
    for i in 0..2000 {
        store.apply(&put("m", &format!("n{i}"), "v", None), version(0));
    }
    store
}

fn uses(store: &mut Store, numbers: impl IntoIterator<Item = u64>) {
    for i in numbers {
        assert!(store.get(b"m", format!("n{i}").as_bytes(), Millis(0)).is_some());
    }
}

fn remaining(store: &Store, numbers: impl Iterator<Item = u64>) -> usize {
    numbers.filter(|i| store.peek(b"m", format!("n{i}").as_bytes(), Millis(0)).is_some()).count()
}

/// Adds entries that are never read, within the present size.
fn scan(store: &mut Store, count: u64, how: Policy) {
    let limit = store.bytes();
    for i in 0..count {
        store.apply(&put("m", &format!("s{i}"), "v", None), version(0));
        store.evict(store.bytes().saturating_sub(limit), Victims::Old, how, i, |_, _| ());
        assert!(store.bytes() <= limit && store.bytes() + 4 * MIN_EVICTION > limit);
    }
}

fn group_rule(map: &str, prefix: &str) -> GroupRule {
    let (eviction, serve_stale) = (RuleEviction::Normal, Duration::ZERO);
    GroupRule {
        maps: vec![bytes(map)],
        prefix: bytes(prefix),
        is_limited: false,
        covers_named_maps: false,
        eviction,
        serve_stale,
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn old_entries_go_before_new_ones_and_protected_entries_last() {
    for how in [Policy::Lru, Policy::Lfu] {
        let mut store = full();
        let rule = GroupRule { eviction: RuleEviction::Last, ..group_rule("m", "session") };
        store.count_groups(&Arc::new(Groups::new([rule], Eviction::Auto)));
        uses(&mut store, (0..2000).cycle().take(6000));
        for i in 0..20_000 {
            let key = if i % 200 == 0 { format!("lock{i}") } else { format!("session{i}") };
            store.apply(&put("m", &key, "v", None), version(i + 1));
        }
        for (victims, prefix, entries, protected) in [
            (Victims::Old, "n", 2000, 0),
            (Victims::Unprotected, "lock", 100, 0),
            (Victims::Any, "session", 19_900, 19_900),
        ] {
            let is_expected =
                |_: &Bytes, key: &[u8]| assert!(key.starts_with(prefix.as_bytes()), "{how:?}, {victims:?}");
            // A search for a rare victim may end early.
            let steps: Vec<Evicted> =
                (0..20).map(|random| store.evict(u64::MAX, victims, how, random, is_expected)).collect();
            assert_eq!(steps.iter().map(|step| step.entries).sum::<usize>(), entries);
            assert_eq!(steps.iter().map(|step| step.protected).sum::<usize>(), protected);
        }
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn a_store_with_the_usage_of_another_keeps_the_entries_that_were_used_there() {
    for how in [Policy::Lru, Policy::Lfu] {
        let mut former = full();
        uses(&mut former, 0..1000);
        let mut store = full();
        // Its table has more buckets.
        let gone = (0..500).map(|i| format!("gone{i}"));
        for op in gone.clone().map(|key| put("m", &key, "v", None)).chain(gone.map(|key| remove("m", &key))) {
            store.apply(&op, version(0));
        }
        former.read_usage(0, usize::MAX).iter().for_each(|usage| store.apply_usage(usage));
        store.evict(store.bytes() / 4, Victims::Old, how, 7, |_, _| ());
        assert!(remaining(&store, 0..1000) > 950, "{how:?}: {}", remaining(&store, 0..1000));
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn a_loaded_script_is_evicted_last() {
    let mut store = Store::new(2);
    store.apply(&put("\0scripts", "loaded", "return 1", None), version(0));
    for key in 0..2000 {
        store.apply(&put("m", &format!("n{key}"), "v", None), version(0));
    }
    store.evict(u64::MAX, Victims::Unprotected, Policy::Lfu, 7, |_, _| ());
    assert_eq!([store.map_len(SCRIPTS), store.len()], [1, 1]);
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn recently_used_entries_stay() {
    for how in [Policy::Lru, Policy::Lfu] {
        let mut store = full();
        uses(&mut store, 0..1000);
        for random in 0..30 {
            store.evict(store.bytes() / 100, Victims::Old, how, random, |_, _| ());
        }
        let used = remaining(&store, 0..1000);
        let unused = remaining(&store, 1000..2000);
        assert!(used > 950 && unused < 700, "{how:?}: {used} of those that were used, {unused} of the others");
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn often_used_entries_outlive_a_scan_except_under_lru() {
    for (how, outlives) in [(Policy::Lfu, true), (Policy::Lru, false)] {
        let mut store = full();
        uses(&mut store, (0..1000).cycle().take(4000));
        scan(&mut store, 8000, how);
        let used = remaining(&store, 0..1000);
        assert!(if outlives { used > 900 } else { used < 50 }, "{how:?}: {used} of 1000 that were used often");
    }
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn under_lru_only_the_last_use_counts() {
    let mut store = full();
    uses(&mut store, (0..1000).cycle().take(8000));
    uses(&mut store, 1000..2000);
    scan(&mut store, 1000, Policy::Lru);
    let often = remaining(&store, 0..1000);
    let lately = remaining(&store, 1000..2000);
    assert!(lately > 850 && often < 250, "{lately} that were used lately, {often} that were used often");
}

#[test]
#[cfg_attr(miri, ignore = "minutes of steps")]
fn entries_that_return_outlive_those_that_do_not() {
    for (how, told) in [(Policy::Lfu, true), (Policy::Lru, false)] {
        let mut store = full();
        let limit = store.bytes();
        // A hundred keys are written repeatedly, never read, and evicted each time before they return.
        for i in 0..20_000 {
            let key = if i % 20 == 0 { format!("n{}", i / 20 % 100) } else { format!("s{i}") };
            store.apply(&put("m", &key, "v", None), version(0));
            store.evict(store.bytes().saturating_sub(limit / 4), Victims::Old, how, i, |_, _| ());
        }
        let back = remaining(&store, 0..100);
        assert!(if told { back > 80 } else { back < 50 }, "{how:?}: {back} of 100 that come back");
    }
}

/// A snapshot that changed while it was read has entries beyond its last version.
#[test]
fn entries_that_are_newer_than_a_restarted_window_are_counted_once() {
    let mut store = Store::new(2);
    store.apply(&put("m", "late", "v", None), version(105));
    store.restart_window(version(100), version(100));
    store.apply(&put("m", "early", "v", None), version(102));
    store.accounting.advance_window(1000, 100);
    store.apply(&remove("m", "late"), version(106));
    assert_eq!(store.evictable_bytes(Victims::Old), 0);
    store.accounting.advance_window(2000, 100);
    assert_eq!(store.evictable_bytes(Victims::Old), store.evictable_bytes(Victims::Any));
}

#[test]
fn values_keep_no_read_buffer_alive() {
    let mut store = Store::new(2);
    let buffer = Bytes::from(vec![b'x'; 1 << 16]);
    let value = buffer.slice(..4);
    store.apply(
        &Op::Put { map: bytes("m"), key: bytes("k"), value, dictionary: None, expires: None, tags: Tags::default() },
        version(0),
    );
    assert!(buffer.is_unique());
}

const LASTS: Duration = Duration::from_millis(100);

fn invalidate(store: &mut Store, prefix: &str, now: u64, sequence: u64) {
    invalidate_by(store, (INVALIDATIONS, prefix), now, sequence);
}

fn invalidate_by(store: &mut Store, (kind, name): (&'static [u8], &str), now: u64, sequence: u64) {
    let first = store.invalidated.began(kind, name.as_bytes());
    let change = invalidation(kind, name.as_bytes(), b"m", first, Millis(now), LASTS);
    store.change(&change, version(sequence));
}

/// Runs a primary's periodic expiry and sweep once. Returns the number of removed entries.
fn sweep(store: &mut Store, now: u64) -> usize {
    let mut removed = store.expired(Millis(now), 100);
    removed.append(&mut store.swept(Millis(now), 100, crate::entries::Urgency::Routine));
    let count = removed.len();
    for (map, key) in removed {
        store.apply(&Op::Remove { map, key, cause: Cause::Expired }, version(u64::MAX));
    }
    count
}

#[test]
fn a_sweep_removes_invalidated_entries_and_then_the_invalidation() {
    let mut store = Store::new(1);
    for number in 0..5000 {
        store.apply(&put("m", &format!("a:{number}"), "1", None), version(2 * number));
        store.apply(&put("m", &format!("b:{number}"), "1", None), version(2 * number + 1));
    }
    invalidate(&mut store, "a:", 100, 10_000);
    assert_eq!(store.invalidated.times_of_prefixes(b"m", b"a:1").collect::<Vec<_>>(), [Millis(100)]);
    store.apply(&put("m", "a:1", "2", None), version(10_001));
    let exist = |store: &Store| ["a:1", "a:2", "b:2"].map(|key| store.peek(b"m", key.as_bytes(), Millis(0)).is_some());
    assert_eq!(exist(&store), [true, false, true]);
    assert_eq!(sweep(&mut store, 200), 0, "old values may still be served");
    let mut sweeps = 0;
    while store.map_len(INVALIDATIONS) > 0 {
        assert!(sweep(&mut store, 201) < 200);
        assert_eq!(exist(&store), [true, false, true]);
        sweeps += 1;
    }
    assert_eq!((store.len(), sweeps > 40), (5001, true));
}

#[test]
fn a_second_invalidation_does_not_make_values_last_longer() {
    let mut store = Store::new(1);
    let ended =
        |store: &mut Store, key: &str| store.get_including_expired(b"m", key.as_bytes()).and_then(|(_, ended)| ended);
    store.apply(&put("m", "a:1", "1", None), version(1));
    invalidate(&mut store, "a:", 1000, 2);
    store.apply(&put("m", "a:2", "1", None), version(3));
    invalidate(&mut store, "a:", 1090, 4);
    assert_eq!(["a:1", "a:2"].map(|key| ended(&mut store, key)), [1000, 1090].map(|at| Some(Millis(at))));
    assert!(store.peek(b"m", b"a:2", Millis(0)).is_none());
    // Nothing is left of the first one, but late refills are still recognized.
    sweep(&mut store, 1101);
    assert_eq!((store.map_len(b"m"), store.map_len(INVALIDATIONS)), (1, 1));
    assert_eq!(store.invalidated.times_of_prefixes(b"m", b"a:1").collect::<Vec<_>>(), [Millis(1090)]);
    store.apply(&put("m", "a:3", "1", None), version(5));
    invalidate(&mut store, "a:", 1110, 6);
    assert_eq!(["a:2", "a:3"].map(|key| ended(&mut store, key)), [1090, 1110].map(|at| Some(Millis(at))));
    sweep(&mut store, 1191);
    assert_eq!(ended(&mut store, "a:2"), None);
    sweep(&mut store, 1211);
    assert!(store.is_empty());
}

/// Each prefix is invalidated twice before a client refills the value.
#[test]
fn entries_end_when_they_are_invalidated_although_that_happens_more_often_than_sweeps_end() {
    let mut store = Store::new(1);
    for number in 0..9000 {
        store.apply(&put("m", &format!("b:{number}"), "1", None), version(number));
    }
    for round in 0..50 {
        let now = 1000 + 40 * round;
        let changes = 10_000 + 3 * round;
        store.apply(&put("m", "a:1", "1", None), version(changes));
        invalidate(&mut store, "a:", now, changes + 1);
        invalidate(&mut store, "a:", now + 15, changes + 2);
        assert_eq!(store.get_including_expired(b"m", b"a:1").and_then(|(_, ended)| ended), Some(Millis(now)));
        sweep(&mut store, now + 20);
    }
    assert_eq!(store.map_len(b"m"), 9001);
}

#[test]
fn an_invalidation_is_never_evicted() {
    for policy in [Policy::Lru, Policy::Lfu] {
        let mut store = Store::new(1);
        for number in 0..300 {
            invalidate(&mut store, &number.to_string(), 200, 2 * number);
            store.apply(&put("m", &number.to_string(), "1", None), version(2 * number + 1));
        }
        assert_eq!(store.evict(u64::MAX, Victims::Any, policy, 7, |_, _| {}).entries, 300);
        assert_eq!((store.len(), store.map_len(INVALIDATIONS)), (300, 300));
    }
}

#[test]
fn with_volatile_lru_keys_without_a_deadline_go_last() {
    let mut store = Store::new(7);
    for number in 0..4000_u32 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        let expires = (number >= 400).then_some(Millis(1000));
        store.apply(
            &Op::Put { map: bytes("m"), key, value: bytes("v"), dictionary: None, expires, tags: Tags::default() },
            Version::default(),
        );
    }
    store.count_groups(&Arc::new(Groups::new([], Eviction::VolatileLru)));
    store.evict(u64::MAX, Victims::Unprotected, Policy::Lru, 7, |_, _| ());
    assert_eq!([store.len(), store.expiring()], [400, 0]);
}

impl Store {
    /// The number of entries with a deadline.
    fn expiring(&self) -> usize {
        self.deadlines.len()
    }
}

impl Entry<'_> {
    /// Returns an owned value, or `None` for a collection. A short string is copied, a long one is shared, and a
    /// compressed one is expanded.
    pub(crate) fn to_bytes(self) -> Option<Bytes> {
        match self.value() {
            Value::Embedded(value) => Some(Bytes::copy_from_slice(value)),
            Value::Shared(value) => Some(value.clone()),
            Value::Compressed(value) => value.expand().map(Bytes::from),
            Value::Collection(_) => None,
        }
    }
}
