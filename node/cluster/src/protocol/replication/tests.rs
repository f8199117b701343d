use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::MAX_VALUE_BYTES,
    entries::{
        Cause, Change, CollectionEdit, NewValue, Op, StringPatch, Tags, Victims,
        collection::{Edit, Element, Kind, pack},
    },
    partition::Partition,
    version::{PartitionEpoch, Version},
};
use proptest::{collection::vec, option, prelude::*, sample::select};

use super::*;

const NOW: Millis = Millis(1_000_000);

/// An append, and the epoch and change of each record.
type Sent = (Append, Vec<(PartitionEpoch, Op)>);

/// Generates numbers of every varint length.
fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0..u64::BITS).prop_map(|(number, shift)| number >> shift)
}

fn version() -> impl Strategy<Value = Version> {
    (number(), number()).prop_map(|(epoch, sequence)| Version { epoch: PartitionEpoch(epoch), sequence: sequence / 2 })
}

fn name() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..12).prop_map(Bytes::from)
}

fn data() -> impl Strategy<Value = Bytes> {
    let length = prop_oneof![3 => 0..200_usize, 1 => LONG_DATA - 1..=LONG_DATA + 1];
    (length, any::<u8>()).prop_map(|(length, first)| (0..length).map(|at| first.wrapping_add(at as u8)).collect())
}

fn op() -> impl Strategy<Value = Op> {
    let entry = || (name(), name(), option::of(number().prop_map(Millis)));
    let kind = select(&[Kind::Set, Kind::SortedSet, Kind::List][..]);
    let cause = select(&[Cause::Deleted, Cause::Expired, Cause::Evicted][..]);
    prop_oneof![
        (entry(), data(), vec(name(), 0..3)).prop_map(|((map, key, expires), value, tags)| {
            let tags = Tags::new(&tags.iter().map(|tag| &tag[..]).collect::<Vec<_>>());
            Op::Put { map, key, value, dictionary: None, expires, tags }
        }),
        (entry(), kind, option::of(version()), data()).prop_map(|((map, key, expires), kind, base, elements)| {
            Op::Edit { map, key, edit: CollectionEdit { kind, base, elements }, expires }
        }),
        (entry(), version(), 0..=MAX_VALUE_BYTES, data()).prop_map(|((map, key, expires), base, offset, bytes)| {
            Op::Patch { map, key, patch: StringPatch { base, offset, bytes }, expires }
        }),
        (name(), name(), cause).prop_map(|(map, key, cause)| Op::Remove { map, key, cause }),
        option::of(name()).prop_map(|map| Op::Clear { map }),
    ]
}

fn append() -> impl Strategy<Value = Sent> {
    let records = vec((number().prop_map(PartitionEpoch), op()), 0..4);
    let grant = option::of([number(), number()].prop_map(|[topology, from]| super::ReadGrant { topology, from }));
    (any::<u16>(), [number(), number(), number()], version(), option::of(number()), grant, records).prop_map(
        |(partition, [epoch, high_watermark, read_barrier], previous, digest, read_grant, records)| {
            let append = Append {
                partition: Partition(partition),
                epoch: PartitionEpoch(epoch),
                previous,
                records: records.len(),
                high_watermark,
                read_barrier,
                digest,
                read_grant,
            };
            (append, records)
        },
    )
}

fn confirm() -> impl Strategy<Value = Confirm> {
    let numbers = [number(), number(), number(), number(), number()];
    let eviction_request = option::of(select(&Victims::ALL[..]));
    (any::<(u16, [bool; 3])>(), numbers, version(), option::of(number()), eviction_request).prop_map(
        |((partition, [gap, has_entries, differs]), numbers, version, needs_from, eviction_request)| {
            let [epoch, since, number, needs_piece, read_barrier] = numbers;
            Confirm {
                partition: Partition(partition),
                epoch: PartitionEpoch(epoch),
                since,
                number,
                version,
                gap,
                needs_from,
                needs_piece,
                has_entries,
                differs,
                read_barrier,
                eviction_request,
            }
        },
    )
}

fn changes_of((append, records): &Sent) -> Vec<VersionedChange<'_>> {
    let numbered = records.iter().zip(append.previous.sequence + 1..);
    numbered
        .map(|((epoch, op), sequence)| VersionedChange {
            version: Version { epoch: *epoch, sequence },
            change: op.change(),
        })
        .collect()
}

fn encode(appends: &[Sent], now: Millis) -> Appends {
    let mut writer = AppendsWriter::default();
    for sent in appends {
        let mut records = Vec::new();
        let mut long_data = Vec::new();
        let mut previous = sent.0.previous;
        for VersionedChange { version, mut change } in changes_of(sent) {
            long_data.extend(write_record(&mut records, previous, version, &mut change));
            previous = version;
        }
        writer.push(&sent.0, &records, long_data);
    }
    writer.finish(now).unwrap()
}

fn encode_confirms(confirms: &[Confirm]) -> Confirms {
    let mut writer = ConfirmsWriter::default();
    for confirm in confirms {
        writer.push(confirm);
    }
    writer.finish().unwrap()
}

/// Returns the change that a replica decodes, as an owned one.
fn transfer(op: Op, sent: Millis, received: Millis) -> Op {
    let message = encode(&[(Append { records: 1, ..Append::default() }, vec![(PartitionEpoch(1), op)])], sent);
    message.decode(received).unwrap()[0].1[0].change.to_op(&mut Bytes::new())
}

proptest! {
    #[test]
    fn appends_are_decoded_as_they_were_encoded(appends in vec(append(), 1..4)) {
        let expected: Vec<_> = appends.iter().map(|sent| (sent.0, changes_of(sent))).collect();
        let message = encode(&appends, NOW);
        prop_assert_eq!(message.decode(NOW), Ok(expected));
    }

    #[test]
    fn confirmations_are_decoded_as_they_were_encoded(confirms in vec(confirm(), 1..5)) {
        let decoded: Result<Vec<_>, _> = encode_confirms(&confirms).decode().collect();
        prop_assert_eq!(decoded, Ok(confirms));
    }

    /// Otherwise a replica could apply a part of a transaction (rule W11, atomicity).
    #[test]
    fn a_truncated_append_is_an_error(append in append(), at in any::<prop::sample::Index>()) {
        let whole = encode(&[append], NOW);
        let truncated = Appends { encoded: whole.encoded.slice(..at.index(whole.encoded.len()).max(1)), ..whole.clone() };
        prop_assert_eq!(truncated.decode(NOW), Err(Malformed::Truncated));
        if let Some((_, others)) = whole.long_data.split_last() {
            let without_last = Appends { long_data: others.to_vec(), ..whole.clone() };
            prop_assert_eq!(without_last.decode(NOW), Err(Malformed::Truncated));
        }
    }

    #[test]
    fn damaged_messages_do_not_make_the_decoders_panic(
        appends in vec(append(), 1..3),
        confirms in vec(confirm(), 1..3),
        damage in vec(any::<(prop::sample::Index, u8)>(), 1..6),
        clocks in [number(), number()],
    ) {
        let message = encode(&appends, Millis(clocks[0]));
        for encoded in [message.encoded.clone(), encode_confirms(&confirms).0] {
            let mut encoded = encoded.to_vec();
            for (at, byte) in &damage {
                *at.get_mut(&mut encoded) = *byte;
            }
            let encoded = Bytes::from(encoded);
            let _ = Appends { encoded: encoded.clone(), ..message.clone() }.decode(Millis(clocks[1]));
            prop_assert!(Confirms(encoded).decode().filter(Result::is_err).count() <= 1);
        }
    }
}

#[test]
fn numbers_that_are_out_of_range_are_errors() {
    let too_long = [[0, 0].as_slice(), &[0xff; 9], &[2]].concat();
    let last_sequence = [[0, 0, 0, 0].as_slice(), &[0xff; 9], &[1, 0, 0, 1, 7, 0]].concat();
    let cases: [(&[u8], &str); 7] = [
        (&[0x80], "flags"),
        (&[0, 0x80, 0x80, 4], "partition"),
        (&too_long, "varint"),
        (&[0, 0, 0, 0, 0, 0, 0, 0x81, 0x80, 0x10], "records"),
        (&last_sequence, "sequence"),
        (&[0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 0, 9], "kind"),
        (&[0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x0f], "offset"),
    ];
    for (encoded, field) in cases {
        let message = Appends { encoded: Bytes::copy_from_slice(encoded), ..Appends::default() };
        assert_eq!(message.decode(NOW), Err(Malformed::Range(field)));
    }
}

#[test]
fn deadlines_of_keys_and_fields_keep_their_time_left_between_different_clocks() {
    let hash = |deadline: u64| {
        let field = Edit::Put(Element { name: b"field", rank: Some(deadline), data: b"value" });
        let edit = CollectionEdit { kind: Kind::Hash, base: None, elements: pack([field]).into() };
        Op::Edit { map: Bytes::new(), key: Bytes::new(), edit, expires: Some(Millis(deadline)) }
    };
    assert_eq!(transfer(hash(5_000), Millis(4_000), Millis(77)), hash(1_077));
    // An expired value may still be served stale.
    assert_eq!(transfer(hash(5_000), Millis(9_000), Millis(7_077)), hash(3_077));
    // The receiver's machine was started after the deadline.
    assert_eq!(transfer(hash(5_000), Millis(9_000), Millis(77)), hash(0));
}

#[test]
fn a_long_value_is_copied_once_and_shared_with_the_store() {
    let long = vec![7; LONG_DATA];
    let value = NewValue::Borrowed(&long);
    let mut change =
        Change::Put { map: b"m", key: b"k".into(), value, dictionary: None, expires: None, tags: Tags::default() };
    let mut record = Vec::new();
    let logged = write_record(&mut record, Version::default(), Version::default(), &mut change).unwrap();
    let Change::Put { value: NewValue::Owned(stored), .. } = change else { panic!("{change:?}") };
    assert_eq!(stored.as_ptr(), logged.as_ptr());
    assert!(record.len() < 16);
}
