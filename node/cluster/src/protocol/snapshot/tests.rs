use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    compression::RuleId,
    entries::{Op, Tags},
    version::PartitionEpoch,
};
use proptest::{collection::vec, prelude::*};

use super::*;

const CLOCK: Clock = Clock { now: Millis(50_000), wall: 1_700_000_000_000 };

fn header() -> Header {
    Header {
        cluster: ClusterId(0x1234_5678_9abc_def0_0fed_cba9_8765_4321),
        name: MemberName::from("cache-0.cache.default"),
        generation: Generation(u64::MAX),
        epoch: 7,
        partitions: 16,
        wall: CLOCK.wall,
    }
}

fn version(sequence: u64) -> Version {
    Version { epoch: PartitionEpoch(3), sequence }
}

fn put(key: &[u8], value: &[u8], expires: Option<Millis>, sequence: u64) -> Record {
    let op = Op::Put {
        map: Bytes::from_static(b"map"),
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        dictionary: None,
        expires,
        tags: Tags::default(),
    };
    Record { version: version(sequence), op }
}

/// Builds the sections of a whole file with these partitions' entries, three entries per section.
fn sections(partitions: &[Vec<Record>]) -> Vec<Section> {
    let mut sections = vec![Section::Header(header())];
    for (number, records) in partitions.iter().enumerate() {
        let partition = Partition(number as u16 * 2);
        sections.push(Section::Partition {
            partition,
            last: version(number as u64 + 9),
            final_of: (number % 2 == 0).then_some(MemberId(5)),
        });
        sections.extend(records.chunks(3).map(|piece| Section::Entries(piece.to_vec())));
        let coverage = [Coverage::Exact, Coverage::Changed, Coverage::Partial][number % 3];
        sections.push(Section::PartitionEnd { entries: records.len() as u64, coverage });
    }
    sections.push(Section::End { partitions: partitions.len() as u16 });
    sections
}

fn file(sections: &[Section]) -> Vec<u8> {
    let mut out = BytesMut::new();
    write_start(&mut out);
    for section in sections {
        write(section, CLOCK, &mut out);
    }
    out.to_vec()
}

fn read(file: &[u8], step: usize, clock: Clock) -> Result<Vec<Section>, Unreadable> {
    let mut reader = Reader::new(clock);
    let mut sections = Vec::new();
    for piece in file.chunks(step) {
        reader.push(piece);
        while let Some(section) = reader.next_section()? {
            sections.push(section);
        }
    }
    reader.finish().map(|()| sections)
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    let expires = prop::option::of((CLOCK.now.0..90_000).prop_map(Millis));
    let record = (vec(any::<u8>(), 0..20), vec(any::<u8>(), 0..200), expires, any::<u64>())
        .prop_map(|(key, value, expires, sequence)| put(&key, &value, expires, sequence));
    vec(record, 0..8)
}

proptest! {
    #[test]
    fn what_is_written_is_read(partitions in vec(records(), 0..6), step in 1..400_usize) {
        let sections = sections(&partitions);
        prop_assert_eq!(read(&file(&sections), step, CLOCK), Ok(sections));
    }

    #[test]
    fn a_file_that_was_cut_is_refused(partitions in vec(records(), 0..4), at in any::<prop::sample::Index>()) {
        let file = file(&sections(&partitions));
        prop_assert!(read(&file[..at.index(file.len())], 100, CLOCK).is_err());
    }

    #[test]
    fn a_file_with_one_wrong_byte_is_refused(partitions in vec(records(), 0..4), at in any::<prop::sample::Index>(), flip in 1..=255_u8) {
        let mut file = file(&sections(&partitions));
        let at = at.index(file.len());
        file[at] ^= flip;
        // No checksum covers the format, and these sections are the same in all formats.
        let is_earlier_format = at == MAGIC.len() && (1..FORMAT).contains(&file[at].into());
        prop_assert_eq!(read(&file, 100, CLOCK).ok(), is_earlier_format.then(|| sections(&partitions)));
    }

    #[test]
    fn sections_that_are_missing_or_twice_are_noticed(partitions in vec(records(), 1..4), at in any::<prop::sample::Index>(), twice in any::<bool>()) {
        let mut sections = sections(&partitions);
        let at = at.index(sections.len());
        let section = sections.remove(at);
        if twice {
            sections.splice(at..at, [section.clone(), section]);
        }
        prop_assert!(read(&file(&sections), 1000, CLOCK).is_err());
    }

    #[test]
    fn anything_at_all_ends_in_an_error_and_no_panic(mut bytes in vec(any::<u8>(), 0..300), honest in any::<bool>()) {
        if honest {
            bytes.splice(0..0, MAGIC.iter().copied().chain(FORMAT.to_le_bytes()));
        }
        prop_assert!(read(&bytes, 7, CLOCK).is_err());
    }
}

#[test]
fn deadlines_go_on_at_wall_time_and_are_dropped_where_it_cannot_be_trusted() {
    let records = vec![
        put(b"for ever", b"1", None, 1),
        put(b"soon over", b"2", Some(Millis(CLOCK.now.0 + 1_000)), 2),
        put(b"later", b"3", Some(Millis(CLOCK.now.0 + 60_000)), 3),
    ];
    let file = file(&sections(&[records]));
    let kept = |clock: Clock| {
        let sections = read(&file, 4096, clock).unwrap();
        let entries = sections.into_iter().find_map(|section| match section {
            Section::Entries(records) => Some(records),
            _ => None,
        });
        let seen = |record: Record| match record.op {
            Op::Put { key, expires, .. } => (String::from_utf8_lossy(&key).into_owned(), expires),
            other => panic!("{other:?}"),
        };
        entries.unwrap().into_iter().map(seen).collect::<Vec<_>>()
    };
    // Ten seconds later, after a reboot has reset the monotonic clock.
    let later = Clock { now: Millis(100), wall: CLOCK.wall + 10_000 };
    let expected = [("for ever", None), ("soon over", Some(super::LONG_AGO)), ("later", Some(Millis(50_100)))];
    assert_eq!(kept(later), expected.map(|(key, deadline)| (key.to_owned(), deadline)));
    let back = Clock { now: Millis(100), wall: CLOCK.wall - 1 };
    assert_eq!(kept(back), [("for ever".to_owned(), None)]);
}

#[test]
fn other_formats_are_named() {
    let mut file = file(&sections(&[]));
    file[8] = 200;
    assert_eq!(read(&file, 64, CLOCK), Err(Unreadable::NewerFormat(200)));
    assert_eq!(read(b"REDIS0011", 64, CLOCK), Err(Unreadable::NoSnapshot));
    assert_eq!(read(b"", 64, CLOCK), Err(Unreadable::Torn(0)));
}

#[test]
fn format_1_says_before_a_partition_whether_it_changed_while_it_was_read() {
    /// The protobuf field 5, with the value `true`.
    const CHANGED: [u8; 2] = [5 << 3, 1];
    let mut file = [&MAGIC[..], &1_u16.to_le_bytes()].concat();
    for mut section in sections(&[vec![put(b"a", b"1", None, 1)], vec![put(b"b", b"2", None, 2)]]) {
        if let Section::PartitionEnd { coverage, .. } = &mut section {
            // The default, which protobuf leaves out.
            *coverage = Coverage::Exact;
        }
        let (kind, mut body) = super::body::encode(&section, CLOCK);
        if matches!(section, Section::Partition { partition: Partition(0), .. }) {
            body.extend(CHANGED);
        }
        let frame = [&[kind][..], &(body.len() as u32).to_le_bytes(), &body].concat();
        file.extend([&frame[..], &super::CRC.checksum(&frame).to_le_bytes()].concat());
    }
    let coverage = |section| if let Section::PartitionEnd { coverage, .. } = section { Some(coverage) } else { None };
    let found: Vec<_> = read(&file, 64, CLOCK).unwrap().into_iter().filter_map(coverage).collect();
    assert_eq!(found, [Coverage::Changed, Coverage::Exact]);
}

#[test]
fn fields_keep_their_deadlines_unless_the_wall_clock_went_back() {
    use mizuya_store::entries::{
        CollectionEdit,
        collection::{Edit, Element, Kind, pack},
    };
    let hash = |deadline: u64| {
        let elements = pack([Edit::Put(Element { name: b"f", rank: Some(deadline), data: b"v" })]).into();
        let edit = CollectionEdit { kind: Kind::Hash, base: None, elements };
        vec![Record {
            version: version(1),
            op: Op::Edit { map: "map".into(), key: "hash".into(), edit, expires: None },
        }]
    };
    let file = file(&sections(&[hash(CLOCK.now.0 + 5000)]));
    let entries_at = |wall| read(&file, 100, Clock { now: Millis(7), wall }).unwrap().remove(2);
    assert_eq!(entries_at(CLOCK.wall + 1000), Section::Entries(hash(4007)));
    assert!(
        matches!(entries_at(CLOCK.wall - 1), Section::Entries(records) if matches!(records[0].op, Op::Remove { .. }))
    );
}

/// The sections of a file with one compressed value.
fn compressed_file(content: &[u8], frame: &[u8]) -> Vec<Section> {
    let dictionary = Arc::new(Dictionary::new(RuleId(1), content).unwrap());
    let mut record = put(b"key", frame, None, 1);
    *record.op.dictionary_mut().unwrap() = Some(dictionary.clone());
    let mut sections = sections(&[vec![record]]);
    sections.insert(2, Section::Dictionary(dictionary));
    sections
}

/// A frame for 100 times the letter `a`: its header, and a last block of one repeated byte.
const FRAME: [u8; 6] = [0x20, 100, 0x23, 0x03, 0, b'a'];

fn check(file: &[u8]) -> Result<(), Unreadable> {
    let mut reader = Reader::checking(CLOCK);
    reader.push(file);
    while reader.next_section()?.is_some() {}
    reader.finish()
}

#[test]
fn a_value_that_cannot_be_expanded_is_damage_although_the_checksums_are_right() {
    let intact = compressed_file(b"a dictionary", &FRAME);
    assert_eq!((check(&file(&intact)), read(&file(&intact), 9, CLOCK)), (Ok(()), Ok(intact.clone())));
    let mut other_dictionary = intact.clone();
    other_dictionary[2] = compressed_file(b"a dictionarY", &FRAME).remove(2);
    let mut no_dictionary = intact;
    no_dictionary.remove(2);
    for sections in [other_dictionary, no_dictionary, compressed_file(b"a dictionary", &FRAME[..5])] {
        assert!(matches!(check(&file(&sections)), Err(Unreadable::Damaged(_))));
    }
}

#[test]
fn no_changed_bit_of_a_compressed_value_or_its_dictionary_goes_unnoticed() {
    let intact = file(&compressed_file(b"a dictionary", &FRAME));
    for bit in 0..intact.len() * 8 {
        let mut damaged = intact.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(check(&damaged).is_err(), "{bit}");
    }
}
