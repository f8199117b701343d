use bytes::Bytes;
use mizuya_settings::quorum::MemberQuorum;
use mizuya_store::{
    commands::{
        Access, Database,
        request::{
            AtLimit, AttemptId, Call, CallAction, KeySet, LockMode, Request, Script, Step, Transaction, WatchedKey,
        },
    },
    compression::{Dictionaries, Dictionary, DictionaryId},
    entries::{BucketUsage, Cause, Op, Piece, RangeDigest, Record, Tags, statistics::miniatures::Counts},
};
use mizuya_wire::admin::Totals;
use proptest::{collection::vec, option, prelude::*};
use prost::Message as _;

use super::*;
use crate::{
    membership::member::{Intent, Member, MemberId, MemberState, Past, ProtocolRange},
    protocol::{
        event::{Event, EventBatch, Interest, InterestKind, InterestUpdate, KeyChange, KeyspaceSetting, Publication},
        forward_batch::ForwardBatch,
        message::{Chunk, Digests, Forward, Forwarded, Relayed, TopologyChange},
        origin::{FencingToken, RequestOptions},
    },
    topology::{
        Assignment, ClusterId, Copy, LiveSettings, SyncState, Topology,
        copy_report::{CopyId, Demotion},
        difference::Difference,
        saved_state::{SavedPartition, SavedState, SnapshotIndex},
    },
};

const NOW: Millis = Millis(1_000_000);

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..20).prop_map(Bytes::from)
}

fn name() -> impl Strategy<Value = MemberName> {
    "[a-z]{1,8}".prop_map(|name| MemberName::from(name.as_str()))
}

fn ballot() -> impl Strategy<Value = Ballot> {
    any::<(u64, u64)>().prop_map(|(counter, proposer)| Ballot { counter, proposer })
}

fn version() -> impl Strategy<Value = Version> {
    any::<(u64, u64)>().prop_map(|(epoch, sequence)| Version { epoch: PartitionEpoch(epoch), sequence })
}

fn request() -> impl Strategy<Value = Request> {
    (vec(bytes(), 1..4), bytes(), option::of(bytes()), any::<bool>(), 0..9_u8).prop_map(
        |(args, key, permissions, flag, kind)| {
            let database = Database::new(kind).unwrap();
            let access = if flag { Access::Read } else { Access::Write };
            let script =
                Script { source: key.clone(), keys: vec![key.clone()], args: args.clone(), access, permissions };
            let transaction = Transaction {
                watched: vec![WatchedKey { database, key: key.clone(), version: args[0].clone() }],
                steps: vec![Step::Command(database, args.clone()), Step::Script(database, script.clone())],
                at_limit: if flag { AtLimit::Stop } else { AtLimit::Undo },
                uses_reserve: !flag,
            };
            let keys = [(key, LockMode::Shared), (args[0].clone(), LockMode::Exclusive)].into();
            let call =
                |action| Request::Call(Box::new(Call { attempt: AttemptId { owner: 7, number: u64::MAX }, action }));
            match kind {
                0 => Request::Command(args),
                1 => Request::Script(Box::new(script)),
                2 => Request::Transaction(Box::new(transaction)),
                3 => call(CallAction::Begin(transaction)),
                4 => call(CallAction::Run(transaction)),
                5 => call(CallAction::Lock(KeySet { keys, is_everything: false })),
                6 => call(CallAction::Commit { repeats: Some(PartitionEpoch(3)) }),
                7 => call(CallAction::Release),
                _ if flag => Request::Keys(args[0].clone()),
                _ => Request::KillScripts,
            }
        },
    )
}

fn partition() -> impl Strategy<Value = Partition> {
    any::<u16>().prop_map(Partition)
}

fn state() -> impl Strategy<Value = MemberState> {
    prop_oneof![
        Just(MemberState::Joining),
        Just(MemberState::Active),
        Just(MemberState::Cordoned),
        Just(MemberState::Leaving(Intent::Restart)),
        Just(MemberState::Leaving(Intent::Depart)),
        Just(MemberState::Away),
        Just(MemberState::Down),
    ]
}

fn live() -> impl Strategy<Value = LiveSettings> {
    any::<(u64, [u32; 4], bool)>().prop_map(|(generation, [factor, read_quorum, write_quorum, members], is_nearest)| {
        let read_from = mizuya_settings::ReadFrom::from_wire(is_nearest);
        LiveSettings {
            generation,
            factor,
            read_quorum,
            read_from,
            write_quorum,
            member_quorum: MemberQuorum::from_wire(members),
        }
    })
}

fn op() -> impl Strategy<Value = Op> {
    let cause = prop_oneof![Just(Cause::Deleted), Just(Cause::Expired), Just(Cause::Evicted)];
    prop_oneof![
        (bytes(), bytes(), bytes(), option::of(0..u64::from(u32::MAX))).prop_map(|(map, key, value, left)| Op::Put {
            map,
            key,
            value,
            dictionary: None,
            tags: Tags::new(if left.is_some() { &[b"user:7", b""] } else { &[] }),
            expires: left.map(|left| Millis(NOW.0 + left)),
        }),
        (bytes(), bytes(), cause).prop_map(|(map, key, cause)| Op::Remove { map, key, cause }),
        option::of(bytes()).prop_map(|map| Op::Clear { map }),
    ]
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    vec((version(), op()).prop_map(|(version, op)| Record { version, op }), 0..4)
}

fn hello() -> impl Strategy<Value = Hello> {
    let topology = option::of((any::<u128>().prop_map(ClusterId), ballot()));
    (name(), any::<(u64, u16, u16, u32, u16, bool, u32, u32)>(), topology, "[a-z]{0,5}", saved()).prop_map(
        |(name, numbers, topology, text, saved)| {
            let (generation, client_port, peer_port, factor, partitions, joining, oldest, newest) = numbers;
            Hello {
                cluster_name: text.clone(),
                name,
                generation: Generation(generation),
                client_port,
                peer_port,
                environment: text.clone(),
                default_map: text.clone(),
                factor,
                partitions,
                zone: text,
                machine: String::new(),
                is_arbiter: false,
                has_volume: false,
                rejoins: 0,
                loading: false,
                topology,
                joining,
                protocols: ProtocolRange { oldest, newest },
                saved,
                cluster_age: u64::from(factor),
                served_lately: joining,
            }
        },
    )
}

fn saved() -> impl Strategy<Value = SavedState> {
    let kept = vec((version(), option::of(any::<u32>())), 0..3).prop_map(|kept| {
        let kept = kept.into_iter().enumerate();
        kept.map(|(number, (last, final_of))| SavedPartition {
            digest: final_of.map(u64::from),
            size: Size { bytes: last.epoch.0, protected_bytes: 2, pinned_bytes: 1, keys: last.sequence },
            partition: Partition(number as u16),
            last,
            final_of: final_of.map(MemberId),
        })
        .collect()
    });
    (option::of(topology()), any::<u128>(), kept).prop_map(|(topology, cluster, partitions)| SavedState {
        topology: topology.map(std::sync::Arc::new),
        snapshot: std::sync::Arc::new(SnapshotIndex { cluster: ClusterId(cluster), partitions }),
    })
}

fn topology() -> impl Strategy<Value = Topology> {
    let member = (name(), any::<(u32, u64, u16, u16, u32, u32, bool)>(), state()).prop_map(
        |(name, (id, generation, client_port, peer_port, oldest, newest, may_vote), state)| Member {
            id: MemberId(id),
            name,
            generation: Generation(generation),
            state,
            has_vote: may_vote && state != MemberState::Joining,
            client_port,
            peer_port,
            zone: "z".into(),
            machine: format!("machine-{id}"),
            is_arbiter: id % 3 == 0,
            has_volume: id % 2 == 0,
            past: Past { ids: vec![MemberId(oldest)], rejoins: newest, has_left: may_vote },
            protocols: ProtocolRange { oldest, newest },
        },
    );
    let mark = prop_oneof![Just(SyncState::InSync), Just(SyncState::Eligible), Just(SyncState::Building)];
    let copy = (any::<(u32, u64)>(), mark).prop_map(|((member, since), mark)| Copy::new(MemberId(member), mark, since));
    let assignment = (any::<(u64, u64)>(), vec(copy, 0..4), option::of(any::<u32>()));
    let assignment = assignment.prop_map(|((epoch, empty_since), copies, from)| Assignment {
        epoch: PartitionEpoch(epoch),
        empty_since,
        copies,
        former_primary: from.map(MemberId),
        former_epoch: PartitionEpoch(epoch / 2),
        ..Assignment::default()
    });
    let numbers = any::<(u128, u64, u32, u32, bool)>();
    (ballot(), live(), numbers, vec(member, 0..4), vec(assignment, 1..6)).prop_map(
        |(ballot, live, numbers, members, partitions)| {
            let (cluster, hash_seed, quorum, next_member, closed) = numbers;
            Topology {
                cluster: ClusterId(cluster),
                ballot,
                hash_seed,
                live,
                quorum,
                next_member,
                members,
                partitions,
                closed,
                queued_builds: 0,
            }
        },
    )
}

fn change() -> impl Strategy<Value = TopologyChange> {
    let claim = || {
        (partition(), any::<(u64, u32, u64)>()).prop_map(|(partition, (epoch, member, since))| CopyId {
            partition,
            epoch: PartitionEpoch(epoch),
            member: MemberId(member),
            since,
        })
    };
    prop_oneof![
        (name(), state()).prop_map(|(name, state)| TopologyChange::SetState(name, state)),
        name().prop_map(TopologyChange::Forget),
        live().prop_map(TopologyChange::Settings),
        claim().prop_map(TopologyChange::CopyInSync),
        claim().prop_map(|claim| TopologyChange::CopyWanted(claim.partition)),
        claim().prop_map(|claim| TopologyChange::CopyLost(claim, Demotion::Silent)),
        claim().prop_map(|claim| TopologyChange::CopyLost(claim, Demotion::Diverged)),
    ]
}

fn control() -> impl Strategy<Value = Message> {
    let handed_over = || vec((partition(), version()), 0..4);
    prop_oneof![
        hello().prop_map(|hello| Message::Hello(Box::new(hello))),
        hello().prop_map(|hello| Message::Welcome(Box::new(hello))),
        any::<(String, String)>().prop_map(|(code, message)| Message::Refused(Refusal { code, message })),
        (any::<(u64, u64)>(), ballot(), ballot(), vec(any::<u32>().prop_map(MemberId), 0..3)).prop_map(
            |((sent, keys), accepted, committed, silent)| {
                let report = Box::new(MemberReport {
                    totals: Totals { keys, ..Totals::default() },
                    is_ready_to_close: keys % 2 == 0,
                    matched_rules: [keys; 4],
                    miniatures: Counts { misses: [keys; 6], ..Counts::default() },
                    ..MemberReport::default()
                });
                let sizes =
                    [(Partition(3), Size { bytes: sent, protected_bytes: 2, pinned_bytes: sent % 3, keys: 1 })].into();
                Message::Heartbeat { sent, accepted, committed, report, silent, sizes }
            }
        ),
        any::<(u64, bool, Option<u64>)>().prop_map(|(sent, confirms, read_lease)| Message::HeartbeatAck {
            sent,
            confirms,
            read_lease
        }),
        ballot().prop_map(Message::Prepare),
        (ballot(), ballot(), option::of(topology().prop_map(Arc::new)))
            .prop_map(|(asked, promised, accepted)| Message::Promise { asked, promised, accepted }),
        topology().prop_map(|topology| Message::Propose(Arc::new(topology))),
        (ballot(), ballot(), handed_over()).prop_map(|(ballot, promised, handed_over)| Message::Accepted {
            ballot,
            promised,
            handed_over
        }),
        (topology(), handed_over())
            .prop_map(|(topology, handed_over)| Message::Committed { topology: Arc::new(topology), handed_over }),
        (topology(), topology()).prop_filter_map("of one cluster", |(base, next)| {
            let next = Topology { cluster: base.cluster, partitions: base.partitions.clone(), ..next };
            Some(Message::ProposeChange(Box::new(Difference::between(&base, &next)?)))
        }),
        (ballot(), handed_over()).prop_map(|(ballot, handed_over)| Message::Commit { ballot, handed_over }),
        Just(Message::TopologyWanted),
        Just(Message::Backlog),
        change().prop_map(Message::Request),
    ]
}

fn data() -> impl Strategy<Value = Message> {
    let numbers = || (partition(), any::<u64>().prop_map(PartitionEpoch), version());
    let outcome = prop_oneof![
        (bytes(), any::<u64>()).prop_map(|(bytes, near_cache_ms)| Forwarded::Reply { bytes, near_cache_ms }),
        any::<u64>().prop_map(Forwarded::NotExecuted),
        any::<u64>().prop_map(Forwarded::Buffered),
        bytes().prop_map(Forwarded::Piece),
    ];
    prop_oneof![
        (any::<u64>(), bytes(), vec(bytes(), 0..3)).prop_map(|(sent, encoded, long_data)| Message::Appends(Appends {
            sent: Millis(sent),
            encoded,
            long_data
        })),
        (numbers(), records(), any::<(u64, Option<u64>)>()).prop_map(
            |((partition, epoch, at), entries, (from, next))| {
                let piece = next.map(|next| Piece { from: next, next: from.checked_sub(next), length: from });
                let dictionaries =
                    entries.iter().map(|record: &Record| DictionaryId(record.version.sequence)).collect();
                Message::Chunk(Chunk {
                    partition,
                    epoch,
                    at,
                    window_start: at,
                    from,
                    next,
                    entries,
                    dictionaries,
                    piece,
                })
            }
        ),
        (numbers(), any::<u64>(), vec(any::<(Option<u64>, u64)>(), 0..4)).prop_map(
            |((partition, epoch, at), from, ranges)| {
                let ranges = ranges.into_iter().map(|(next, digest)| RangeDigest { next, digest }).collect();
                Message::Digests(Digests { partition, epoch, at, from, ranges })
            }
        ),
        (partition(), any::<(u64, u64, Vec<u8>, Vec<u8>)>()).prop_map(|(partition, (start, end, entries, ghosts))| {
            Message::Usage { partition, buckets: vec![BucketUsage { hashes: start..end, entries, ghosts }] }
        }),
        (partition(), any::<Vec<u64>>()).prop_map(|(partition, positions)| Message::Hits { partition, positions }),
        bytes().prop_map(|encoded| Message::Confirms(Confirms(encoded))),
        (any::<(u64, u64, u8, bool, u32)>(), partition(), request()).prop_map(|(numbers, partition, body)| {
            let (id, epoch, hops, wants_near_cache, reply_credit) = numbers;
            let database = Database::of_member((id % 16) as u8).unwrap_or_default();
            Message::Forward(Forward {
                id,
                epoch,
                hops,
                partition,
                options: RequestOptions { database, no_touch: !wants_near_cache },
                body,
                wants_near_cache,
                reply_credit,
                request: id | 1,
                connection: !id,
                token: FencingToken { owner: Generation(!epoch), number: id / 2 },
            })
        }),
        (any::<(u64, u64, u32, bool)>(), bytes()).prop_map(|((first_id, epoch, reply_credit, no_touch), commands)| {
            let database = Database::of_member((first_id % 16) as u8).unwrap_or_default();
            let connection = !first_id;
            Message::ForwardBatch(ForwardBatch {
                first_id,
                epoch,
                options: RequestOptions { database, no_touch },
                reply_credit,
                connection,
                token: FencingToken { owner: Generation(!epoch), number: first_id / 2 },
                commands,
            })
        }),
        bytes().prop_map(|bytes| Message::Replies(ReplyBatch(bytes))),
        (partition(), any::<(u32, u64)>()).prop_map(|(partition, (owner, number))| Message::Inquiry {
            partition,
            attempt: AttemptId { owner, number }
        }),
        any::<(u64, u64)>().prop_map(|(id, bytes)| Message::ReadReply { id, bytes }),
        any::<[u64; 3]>().prop_map(|ids| Message::GivenUp { ids: ids[..2].to_vec(), unawaited: ids[2..].to_vec() }),
        (any::<u64>(), outcome).prop_map(|(id, outcome)| Message::Forwarded { id, outcome }),
    ]
}

fn events() -> impl Strategy<Value = Message> {
    let database = || (0..Database::COUNT).prop_map(|number| Database::new(number).unwrap());
    let interest =
        (0..InterestKind::ALL.len(), bytes()).prop_map(|(kind, name)| Interest { kind: InterestKind::ALL[kind], name });
    let event =
        prop_oneof![
            (bytes(), bytes(), any::<bool>(), option::of((database(), bytes()))).prop_map(
                |(channel, payload, is_sharded, key)| Event::Message(Publication { channel, payload, is_sharded, key })
            ),
            (bytes(), option::of(database()), any::<u64>())
                .prop_map(|(key, database, writer)| Event::Changed(KeyChange { key, database, writer })),
            partition().prop_map(Event::PartitionChanged),
            bytes().prop_map(Event::Monitored),
            Just(Event::KeyspaceEventsLost),
        ];
    prop_oneof![
        (any::<[u64; 4]>(), vec((interest, any::<u32>()), 0..3), any::<u32>()).prop_map(
            |([base, version, epoch, counter], counts, flags)| {
                let keyspace = KeyspaceSetting { counter, flags };
                Message::Interests(InterestUpdate { base, version, epoch, counts, keyspace })
            }
        ),
        (any::<[u64; 4]>(), vec(event, 0..3), any::<(bool, Option<u64>)>()).prop_map(
            |([to, position, delivered, confirmed], events, (is_last, serving_from))| {
                let to = Generation(to);
                Message::Events(EventBatch { to, position, events, is_last, delivered, confirmed, serving_from })
            }
        ),
    ]
}

fn relayed(message: Message, generation: u64) -> Message {
    let [from, to] = ["from", "to"].map(MemberName::from);
    Message::Relayed(Box::new(Relayed { from, generation: Generation(generation), to, message }))
}

fn relays() -> impl Strategy<Value = Message> {
    prop_oneof![
        (prop_oneof![control(), data(), events()], any::<u64>()).prop_map(|(message, id)| relayed(message, id)),
        Just(Message::RelayWanted("target".into())),
        Just(Message::RelayOffered("target".into())),
    ]
}

#[test]
fn a_message_takes_one_relay_at_most() {
    let nested = relayed(relayed(Message::TopologyWanted, 1), 2);
    assert!(from_wire(to_wire(nested, NOW), NOW).is_err());
}

proptest! {
    #[test]
    fn every_message_arrives_as_it_was_sent(message in prop_oneof![control(), data(), events(), relays()]) {
        let sent = to_wire(message.clone(), NOW).encode_to_vec();
        let arrived = wire::Message::decode(Bytes::from(sent)).unwrap();
        prop_assert_eq!(from_wire(arrived, NOW), Ok(Some(message)));
    }

    #[test]
    fn no_bytes_make_the_reader_panic(noise in vec(any::<u8>(), 0..300)) {
        if let Ok(frame) = wire::Frame::decode(Bytes::from(noise)) {
            for message in frame.messages {
                let _ = from_wire(message, NOW);
            }
        }
    }

    #[test]
    fn a_message_with_some_bytes_changed_does_not_make_the_reader_panic(
        message in prop_oneof![control(), data(), events()],
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut sent = to_wire(message, NOW).encode_to_vec();
        prop_assume!(!sent.is_empty());
        for (at, byte) in changes {
            let at = at.index(sent.len());
            sent[at] = byte;
        }
        if let Ok(arrived) = wire::Message::decode(Bytes::from(sent)) {
            let _ = from_wire(arrived, NOW);
        }
    }
}

fn put(expires: Option<Millis>) -> Message {
    let key = Bytes::from_static(b"k");
    Message::Chunk(Chunk {
        piece: None,
        dictionaries: Vec::new(),
        partition: Partition(0),
        epoch: PartitionEpoch(1),
        at: Version::default(),
        window_start: Version::default(),
        from: 0,
        next: None,
        entries: vec![Record {
            version: Version::default(),
            op: Op::Put {
                map: key.clone(),
                key: key.clone(),
                value: key,
                dictionary: None,
                expires,
                tags: Tags::default(),
            },
        }],
    })
}

#[test]
fn a_deadline_travels_as_time_left_between_different_clocks() {
    let sent = to_wire(put(Some(Millis(5_000))), Millis(4_000));
    assert_eq!(from_wire(sent, Millis(77)), Ok(Some(put(Some(Millis(1_077))))));
    let overdue = to_wire(put(Some(Millis(5_000))), Millis(9_000));
    assert_eq!(from_wire(overdue.clone(), Millis(7_077)), Ok(Some(put(Some(Millis(3_077))))));
    // The receiver's machine was started after the deadline.
    assert_eq!(from_wire(overdue, Millis(77)), Ok(Some(put(Some(Millis(0))))));
}

#[test]
fn a_kind_from_a_newer_version_is_ignored_and_a_malformed_message_is_an_error() {
    let newer = wire::Message::decode(&[0xfa, 0x07, 0x02, 0x08, 0x01][..]).unwrap();
    assert_eq!(from_wire(newer, NOW), Ok(None));
    let wide = Kind::Digests(wire::Digests { partition: 70_000, ..Default::default() });
    assert_eq!(from_wire(wire::Message { kind: Some(wide) }, NOW), Err(Malformed::Range("partition", 70_000)));
    let empty = wire::Message { kind: Some(Kind::Heartbeat(Box::default())) };
    assert_eq!(from_wire(empty, NOW), Err(Malformed::Missing("accepted")));
}

#[test]
fn values_are_shared_not_copied() {
    let value = Bytes::from(vec![7; 1 << 20]);
    let address = value.as_ptr();
    let forward = Forward {
        options: RequestOptions::default(),
        id: 1,
        epoch: 1,
        hops: 0,
        partition: Partition(0),
        body: Request::Command(vec![value]),
        connection: 1,
        token: FencingToken { owner: Generation(1), number: 0 },
        wants_near_cache: false,
        reply_credit: 0,
        request: 1,
    };
    let Some(Kind::Forward(sent)) = to_wire(Message::Forward(forward), NOW).kind else { panic!("a forward") };
    assert_eq!(sent.args[0].as_ptr(), address);
}

#[test]
fn a_chunk_is_complete_only_with_its_dictionaries() {
    let dictionary = Arc::new(Dictionary::new(RuleId(1), b"a fragment of a value").unwrap());
    let Message::Chunk(mut chunk) = put(None) else { panic!("no chunk") };
    chunk.entries.push(chunk.entries[0].clone());
    *chunk.entries[1].op.dictionary_mut().unwrap() = Some(dictionary.clone());
    let mut sent = chunk.clone();
    assert_eq!(sent.detach_dictionaries(), std::slice::from_ref(&dictionary));
    let Ok(Some(Message::Chunk(received))) = from_wire(to_wire(Message::Chunk(sent), NOW), NOW) else { panic!("lost") };
    let known = Dictionaries::default();
    assert_eq!(received.clone().with_dictionaries(&known), None);
    known.add(dictionary);
    assert_eq!(received.with_dictionaries(&known), Some(chunk));
}
