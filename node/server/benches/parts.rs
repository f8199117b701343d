//! Microbenchmarks of the parts that a command passes through, on one thread and without network. `store.rs` measures
//! the store with millions of entries.
//!
//!     cargo bench --bench parts

#![allow(missing_docs, clippy::unwrap_used)]

use std::{collections::BTreeSet, hint::black_box, sync::Arc};

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use mizuya_cluster::{
    membership::member::{Generation, Member, MemberId, MemberName, MemberState, Past, ProtocolRange},
    protocol::{
        codec::{from_wire, to_wire},
        message::Message,
        replication::{Append, AppendsWriter, write_record},
    },
    topology::{
        Assignment, Ballot, ClusterId, LiveSettings, Topology,
        electorate::MaxVoters,
        next_topology::{BaseState, CoordinatorInput, first_topology, next_topology},
    },
};
use mizuya_store::{
    clock::Millis,
    entries::{Op, Store, Tags},
    resp::{Limits, RequestParser},
    version::{PartitionEpoch, Version},
};
use mizuya_wire::peer::Frame;
use prost::Message as _;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Commands in a pipeline, and changes in a frame that a busy primary sends.
const BATCH: u64 = 64;
/// The number of entries in one partition of a node with 1 GiB.
const ENTRIES: u64 = 20_000;
const MEMBERS: u32 = 30;
const PARTITIONS: usize = 1024;

fn key(number: u64) -> Bytes {
    format!("key:{number:012}").into()
}

fn value() -> Bytes {
    Bytes::from(vec![b'v'; 100])
}

fn parser(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("request parser");
    group.throughput(Throughput::Elements(BATCH));
    let get = |number| [&b"*2\r\n$3\r\nGET\r\n$16\r\n"[..], &key(number), b"\r\n"].concat();
    let set = |number| [&b"*3\r\n$3\r\nSET\r\n$16\r\n"[..], &key(number), b"\r\n$100\r\n", &value(), b"\r\n"].concat();
    let batches = [("GET", (0..BATCH).flat_map(get).collect::<Vec<u8>>()), ("SET", (0..BATCH).flat_map(set).collect())];
    for (name, buffer) in batches {
        let mut parser = RequestParser::new(Limits::default());
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let mut at = 0;
                let mut found = 0;
                while let Some((_, end)) = parser.next(black_box(&buffer[at..]), |_| found += 1).unwrap() {
                    at += end;
                }
                found
            });
        });
    }
    group.finish();
}

fn store(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("store");
    let map = Bytes::from_static(b"default");
    let mut store = Store::new(42);
    let mut sequence = 0;
    let mut put = |store: &mut Store, key: &Bytes| {
        sequence += 1;
        let op = Op::Put {
            map: map.clone(),
            key: key.clone(),
            value: value(),
            dictionary: None,
            expires: None,
            tags: Tags::default(),
        };
        store.apply(&op, Version { epoch: PartitionEpoch(1), sequence });
    };
    let keys: Vec<Bytes> = (0..ENTRIES).map(key).collect();
    for key in &keys {
        put(&mut store, key);
    }
    let mut any = keys.iter().cycle().step_by(7919);
    group.throughput(Throughput::Elements(1));
    group.bench_function("get", |bencher| {
        bencher.iter(|| {
            store
                .get(b"default", &any.next().unwrap()[..], Millis(0))
                .and_then(|entry| entry.plain_string().map(Bytes::copy_from_slice))
                .map(|value| value.len())
        });
    });
    group.bench_function("set", |bencher| bencher.iter(|| put(&mut store, any.next().unwrap())));
    // The longest operation on a partition, which stays locked meanwhile.
    let two_maps = || {
        let mut store = Store::new(42);
        for (number, key) in keys.iter().enumerate() {
            for map in [&b"default"[..], b"other"].into_iter().take(if number % 4 == 0 { 2 } else { 1 }) {
                let map = Bytes::from_static(map);
                let key = key.clone();
                let tags = Tags::default();
                let op = Op::Put { map, key, value: value(), dictionary: None, expires: None, tags };
                store.apply(&op, Version { epoch: PartitionEpoch(1), sequence: 1 });
            }
        }
        store
    };
    let clear = |mut store: Store| {
        store.apply(&Op::Clear { map: Some(map.clone()) }, Version { epoch: PartitionEpoch(1), sequence: 2 });
        store
    };
    group.bench_function("empty one map, while another keeps a quarter as many", |bencher| {
        bencher.iter_batched(two_maps, clear, BatchSize::LargeInput);
    });
    group.finish();
}

/// A topology in which all copies are in sync.
fn topology() -> Topology {
    let member = |number: u32| Member {
        machine: String::new(),
        is_arbiter: false,
        has_volume: false,
        past: Past::default(),
        id: MemberId(number),
        name: MemberName::from(format!("sessions-{number}.sessions-peers.default.svc").as_str()),
        generation: Generation(u64::from(number) + 1),
        state: MemberState::Active,
        has_vote: true,
        client_port: 3320,
        peer_port: 3322,
        zone: String::new(),
        protocols: ProtocolRange::SUPPORTED,
    };
    first_topology(
        Topology {
            queued_builds: 0,
            cluster: ClusterId(1),
            ballot: Ballot { counter: 1, proposer: 1 },
            hash_seed: 42,
            live: LiveSettings::default(),
            quorum: 1,
            next_member: MEMBERS,
            members: (0..MEMBERS).map(member).collect(),
            partitions: (0..PARTITIONS).map(|_| Assignment::default()).collect(),
            closed: false,
        },
        MaxVoters::default(),
    )
}

fn topologies(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group(format!("topology of {MEMBERS} members and {PARTITIONS} partitions"));
    group.sample_size(20);
    let topology = topology();
    let last = topology.members.last().map(|last| (last.name.clone(), last.generation));
    let lost = CoordinatorInput { down: BTreeSet::from_iter(last), ..CoordinatorInput::default() };
    group.bench_function("compute the next one after the loss of a member", |bencher| {
        bencher.iter(|| next_topology(black_box(&topology), &lost, 2, BaseState::Committed).unwrap());
    });
    let wire = to_wire(Message::Propose(Arc::new(topology.clone())), Millis(0)).encode_to_vec();
    group.bench_function("encode", |bencher| {
        let message = || Message::Propose(Arc::new(topology.clone()));
        bencher.iter_batched(message, |message| to_wire(message, Millis(0)).encode_to_vec(), BatchSize::SmallInput);
    });
    group.bench_function("decode", |bencher| {
        let decode = |bytes: &[u8]| from_wire(mizuya_wire::peer::Message::decode(bytes).unwrap(), Millis(0)).unwrap();
        bencher.iter(|| decode(black_box(&wire)));
    });
    group.finish();
}

/// Changes of one partition, as a primary sends them to a replica.
fn frame() -> Message {
    let version = |sequence| Version { epoch: PartitionEpoch(1), sequence };
    let mut records = Vec::new();
    for number in 0..BATCH {
        let map = Bytes::from_static(b"default");
        let op =
            Op::Put { map, key: key(number), value: value(), dictionary: None, expires: None, tags: Tags::default() };
        write_record(&mut records, version(number), version(number + 1), &mut op.change());
    }
    let append = Append { previous: version(0), records: BATCH as usize, ..Append::default() };
    let mut appends = AppendsWriter::default();
    appends.push(&append, &records, []);
    Message::Appends(appends.finish(Millis(0)).unwrap())
}

fn frames(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group(format!("peer frame of {BATCH} changes"));
    group.throughput(Throughput::Elements(BATCH));
    let out = |message| Frame { messages: vec![to_wire(message, Millis(0))], ..Frame::default() };
    let wire = Bytes::from(out(frame()).encode_to_vec());
    group.bench_function("encode", |bencher| {
        bencher.iter_batched(frame, |message| out(message).encode_to_vec(), BatchSize::SmallInput);
    });
    group.bench_function("decode", |bencher| {
        bencher.iter(|| {
            let frame = Frame::decode(black_box(wire.clone())).unwrap();
            for message in frame.messages {
                let Ok(Some(Message::Appends(appends))) = from_wire(message, Millis(0)) else { panic!("no appends") };
                black_box(appends.decode(Millis(0)).unwrap());
            }
        });
    });
    group.finish();
}

criterion_group!(parts, parser, store, topologies, frames);
criterion_main!(parts);
