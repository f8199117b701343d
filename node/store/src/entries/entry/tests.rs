use proptest::prelude::*;

use super::*;
use crate::entries::Tags;

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![any::<u64>(), (0..64_u32, 0..2_u64).prop_map(|(bits, less)| (1 << bits) - less)]
}

fn long() -> impl Strategy<Value = Vec<u8>> {
    let lengths = prop_oneof![0..300_usize, MIN_SHARED_VALUE - 9..MIN_SHARED_VALUE + 9];
    (lengths, any::<u8>()).prop_map(|(length, byte)| (0..length).map(|i| byte.wrapping_add(i as u8)).collect())
}

type Contents = (u32, Vec<u8>, Vec<u8>, u64, u64, u64);

/// Derives tags from the value, so that some entries have none.
fn tags_of(value: &[u8]) -> Tags {
    Tags::new(&value.chunks(7).take(value.len() % 3).collect::<Vec<_>>())
}

fn contents<'a>((map, key, value, expires, epoch, sequence): &'a Contents, tags: &'a Tags) -> NewEntry<'a> {
    let version = Version { epoch: PartitionEpoch(*epoch), sequence: *sequence };
    let value = EntryValue::String(NewValue::Borrowed(value));
    let tags = tags.as_bytes();
    NewEntry { map: MapId(*map), key, tags, value, expires: *expires, version }
}

fn check(entry: &EntryBox, made: &Contents) {
    let tags = tags_of(&made.2);
    let contents = contents(made, &tags);
    assert_eq!(entry.tags(), tags.as_bytes());
    assert!(entry.is(contents.map, contents.key) && entry.map() == contents.map && entry.key() == contents.key);
    assert_eq!(entry.view(Millis(0)).and_then(|entry| entry.plain_string()), Some(&made.2[..]));
    assert_eq!((entry.expires(), entry.version()), (contents.expires, contents.version));
    assert!(
        !entry.is(contents.map, &[contents.key, b"x"].concat()) && !entry.is(MapId(contents.map.0 ^ 1), contents.key)
    );
    let whole = contents.key.len() + contents.tags.len() + made.2.len();
    assert!(entry.bytes() > whole as u64 && entry.bytes() < (whole + whole / 4 + 220) as u64);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 8 } else { 512 }, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_entry_returns_its_contents(
        map in 0..1_u32 << 31, key in long(), hash: u64, uses in (0..=Uses::MASK).prop_map(Uses::from_bits),
        states in prop::collection::vec((long(), number(), number(), number()), 1..4))
    {
        let mut entry: Option<EntryBox> = None;
        for (value, expires, epoch, sequence) in states {
            let tags = tags_of(&value);
            let made = (map, key.clone(), value, expires, epoch, sequence);
            match &mut entry {
                Some(entry) => {
                    let before = entry.stats(hash);
                    let stats = entry.replace(hash, &contents(&made, &tags));
                    prop_assert_eq!(stats, (before, entry.stats(hash)));
                }
                none => *none = Some(EntryBox::new(hash, &contents(&made, &tags))),
            }
            let entry = entry.as_mut().unwrap();
            entry.set_uses(uses);
            prop_assert_eq!((entry.tag(), entry.uses()), (hash as u16, uses));
            check(entry, &made);
        }
    }
}

#[test]
fn a_long_value_outlives_its_entry_and_is_shared() {
    let made = (0, b"k".to_vec(), vec![7; MIN_SHARED_VALUE], NEVER, 1, 1);
    let mut entry = EntryBox::new(0, &contents(&made, &Tags::default()));
    let Value::Shared(value) = entry.value() else { panic!("a long value is shared") };
    let value = value.clone();
    entry.replace(0, &contents(&(0, b"k".to_vec(), Vec::new(), NEVER, 1, 2), &Tags::default()));
    assert!(matches!(entry.value(), Value::Embedded([])));
    drop(entry);
    assert_eq!(value, vec![7; MIN_SHARED_VALUE]);
}

#[test]
fn entries_are_shared_between_threads_and_dropped_on_another() {
    for length in [100, MIN_SHARED_VALUE] {
        let made = (0, b"k".to_vec(), vec![7; length], NEVER, 1, 1);
        let entry = EntryBox::new(0, &contents(&made, &tags_of(&made.2)));
        std::thread::scope(|scope| {
            scope.spawn(|| check(&entry, &made));
            scope.spawn(|| check(&entry, &made));
        });
        std::thread::spawn(move || drop(entry)).join().unwrap();
    }
}

#[test]
fn an_entry_of_the_usual_size_fits_its_block() {
    // A key of 16 bytes, a value of 100, an epoch of Unix seconds, 16 million changes.
    let made = (0, vec![1; 16], vec![2; 100], NEVER, 1_800_000_000, (1 << 24) - 1);
    assert_eq!(EntryBox::new(0, &contents(&made, &Tags::default())).bytes(), 128 + SLOT_BYTES);
    assert_eq!(size_of::<EntryBox>(), 8);
}
