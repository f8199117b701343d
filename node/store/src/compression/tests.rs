use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use proptest::prelude::*;

use super::{encoder::is_worth_trying, *};
use crate::{
    entries::{Cause, Op, Store, StringPatch, Tags, mix},
    resp::{OutputBuffer, Protocol, Reply, Sink},
    version::Version,
};

const MAX_BYTES: u64 = 1 << 30;

fn rule() -> RuleId {
    RuleId::new(b"m", None, "row:")
}

fn one_rule() -> (Compression, Arc<Compressor>) {
    let compression = Compression::new(Sampling::default());
    let compressor = compression.set_rules([(rule(), "row:")].into_iter()).remove(0);
    (compression, compressor)
}

/// About 300 bytes, which hardly compress alone.
fn row(kind: u64, number: u64) -> Vec<u8> {
    let field = |field: u64| format!("\"{:x}\":{},", mix(kind * 100 + field), mix(number * 20 + field) % 100);
    (0..13).map(field).collect::<String>().into()
}

fn random(length: usize, seed: u64) -> Vec<u8> {
    (0..length as u64).map(|at| mix(mix(seed) ^ at) as u8).collect()
}

/// Writes rows for a little more than a round, and returns the ratio of the last ones.
fn write_round(compression: &Compression, compressor: &Compressor, kind: u64, now: &mut Millis) -> f64 {
    let mut ratio = 1.0;
    for _ in 0..65 {
        *now = *now + Duration::from_secs(1);
        if let Some(training) = compression.tick(MAX_BYTES, |_| 1, *now).training {
            training.run();
        }
        let rows: Vec<_> = (0..100).map(|number| row(kind, now.0 + number)).collect();
        let stored = |row: &Vec<u8>| compressor.compress(row, &mut 0).map_or(row.len(), |it| it.frame.len());
        ratio = rows.iter().map(Vec::len).sum::<usize>() as f64 / rows.iter().map(stored).sum::<usize>() as f64;
    }
    ratio
}

fn compressed(value: &[u8]) -> Compressed {
    one_rule().1.compress(value, &mut 0).unwrap()
}

#[test]
#[cfg_attr(miri, ignore = "calls C")]
fn a_dictionary_is_replaced_only_when_the_values_change_their_kind() {
    let (compression, compressor) = one_rule();
    let now = &mut Millis(0);
    assert!(write_round(&compression, &compressor, 1, now) > 4.0);
    let first = compressor.trained_dictionary();
    write_round(&compression, &compressor, 1, now);
    assert_eq!(compressor.trained_dictionary(), first);
    write_round(&compression, &compressor, 2, now);
    assert!(write_round(&compression, &compressor, 2, now) > 4.0);
    assert_ne!(compressor.trained_dictionary(), first);
}

#[test]
#[cfg_attr(miri, ignore = "calls C")]
fn at_the_limit_of_their_memory_no_dictionary_is_added() {
    let (compression, compressor) = one_rule();
    let held: Vec<_> = (0..7).map(|seed| Dictionary::new(rule(), &random(64 << 10, seed)).unwrap()).collect();
    let _held: Vec<_> = held.into_iter().map(|it| compression.dictionaries().add(Arc::new(it))).collect();
    let max_bytes = 32 << 20;
    assert!(compression.tick(max_bytes, |_| 1, Millis(0)).growth > 1 << 20);
    (0..3000).for_each(|number| drop(compressor.compress(&row(1, number), &mut 0)));
    compression.tick(max_bytes, |_| 1, Millis(0)).training.unwrap().run();
    assert_eq!(compression.dictionaries().trained().len(), 7);
    assert!(compression.report(|_| 1)[0].is_at_limit);
}

/// Zstandard's trainer has crashed on few samples, and failed on samples without variety.
#[test]
#[cfg_attr(miri, ignore = "calls C")]
fn degenerate_samples_leave_a_rule_that_compresses() {
    let kinds: [fn(usize) -> Vec<u8>; 4] =
        [|_| vec![0; 64], |_| vec![7; MAX_PLAIN_BYTES], |_| b"ab".repeat(300), |number| vec![number as u8; 5000]];
    for value in kinds {
        let (compression, compressor) = one_rule();
        let training = (0..).find_map(|number| {
            compressor.compress(&value(number), &mut 0);
            compression.tick(MAX_BYTES, |_| 1, Millis(0)).training
        });
        training.unwrap().run();
        assert!(compressor.compress(&value(1), &mut 0).unwrap().expand().unwrap() == value(1));
    }
}

#[test]
fn random_short_and_huge_values_are_not_tried() {
    assert!((0..1000).filter(|seed| is_worth_trying(&random(1000, *seed))).count() < 10);
    assert!((0..1000).all(|number| is_worth_trying(&row(1, number))));
    let tried = [63, 64, MAX_PLAIN_BYTES, MAX_PLAIN_BYTES + 1].map(|length| is_worth_trying(&vec![0; length]));
    assert_eq!(tried, [false, true, true, false]);
}

#[test]
#[cfg_attr(miri, ignore = "calls C")]
fn an_entry_keeps_its_dictionary_until_it_is_replaced_or_removed() {
    // The second frame is too long for the entry's block.
    for value in [vec![b'a'; 100], random(20_000, 1).iter().map(|byte| byte % 16).collect()] {
        let Compressed { frame, dictionary } = compressed(&value);
        let (map, key) = (Bytes::from("m"), Bytes::from("row:1"));
        let put = |value: &Bytes, dictionary| {
            let tags = Tags::new(&[b"tag"]);
            Op::Put { map: map.clone(), key: key.clone(), value: value.clone(), dictionary, expires: None, tags }
        };
        let version = |sequence| Version { sequence, ..Version::default() };
        let patch = StringPatch { base: version(1), offset: 0, bytes: Bytes::new() };
        let renewal = Op::Patch { map: map.clone(), key: key.clone(), patch, expires: None };
        let removal = Op::Remove { map: map.clone(), key: key.clone(), cause: Cause::Deleted };
        let mut store = Store::new(0);
        for end in [put(&frame, None), removal, Op::Clear { map: None }] {
            store.apply(&put(&frame, Some(dictionary.clone())), version(1));
            store.apply(&renewal, version(2));
            assert_eq!(store.recreating(&map, &key), put(&frame, Some(dictionary.clone())));
            assert_eq!(store.peek(&map, &key[..], Millis(0)).unwrap().to_bytes().unwrap(), value);
            assert!(dictionary.entries() == 1 && dictionary.saved_bytes() as usize > value.len() / 3);
            store.apply(&end, version(3));
            drop(store.take_discarded());
            assert_eq!((Arc::strong_count(&dictionary), dictionary.entries(), dictionary.saved_bytes()), (1, 0, 0));
        }
    }
}

#[test]
#[cfg_attr(miri, ignore = "calls C")]
fn a_reply_is_expanded_only_as_it_is_read() {
    let value = vec![b'a'; MAX_PLAIN_BYTES];
    let reply = Reply::Array(vec![Reply::Compressed(Box::new(compressed(&value))); 100]);
    let mut expected = BytesMut::new();
    Reply::Array(vec![Reply::Bulk(value.into()); 100]).encode(Protocol::Resp2, &mut expected);
    for mut output in [OutputBuffer::default(), OutputBuffer::for_peer(0)] {
        let before = expansion_work();
        reply.encode(Protocol::Resp2, &mut output);
        assert_eq!((output.remaining(), expansion_work()), (expected.len(), before));
        let mut read = output.take_chunk(usize::MAX).to_vec();
        read.extend_from_slice(&output.take_chunk(1000));
        assert!(expansion_work() - before < 3 * MAX_PLAIN_BYTES);
        read.extend_from_slice(&output.into_bytes());
        assert!(read == expected);
    }
}

proptest! {
    #[test]
    #[cfg_attr(miri, ignore = "calls C")]
    fn every_length_is_expanded_as_it_was(length in prop_oneof![64..400_usize, 65_000..67_000_usize, Just(MAX_PLAIN_BYTES)]) {
        let value: Vec<u8> = (0..length).map(|at| (at % 7) as u8).collect();
        let compressed = compressed(&value);
        prop_assert_eq!(compressed.plain_length(), length);
        prop_assert!(compressed.expand().unwrap() == value);
    }

    #[test]
    #[cfg_attr(miri, ignore = "calls C")]
    fn a_damaged_frame_gives_a_reply_of_the_announced_size(at: prop::sample::Index, byte: u8, length in 100..30_000_usize) {
        let mut value = compressed(&random(length, 1).iter().map(|byte| byte % 4).collect::<Vec<_>>());
        let mut frame = value.frame.to_vec();
        *at.get_mut(&mut frame) = byte;
        value.frame = frame.into();
        let mut output = OutputBuffer::for_peer(0);
        output.put_compressed(&value);
        let announced = output.remaining();
        let written = output.into_bytes();
        prop_assert_eq!(written.len(), announced);
        prop_assert_eq!(Reply::from_resp3(&written).unwrap().is_error(), value.expand().is_none());
    }
}
