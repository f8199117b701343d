//! Forwarding when the primary can't be reached directly (rules F2 and F3, forwarding).

use mizuya_store::{
    commands::request::Request,
    entries::{Op, Tags},
    version::{PartitionEpoch, Version},
};

use super::*;
use crate::{
    effects::LongReply,
    membership::member::Intent,
    protocol::{
        message::{Forward, Forwarded, Message},
        origin::{FencingToken, RequestId, RequestOptions},
        replication::{Append, Appends, AppendsWriter, Confirms, write_record},
    },
};

impl Net {
    /// Drops all messages from `from` to `to`, but not in the other direction.
    fn cut_one_way(&mut self, from: usize, to: usize) -> Effects {
        let mut effects = Effects::default();
        self.cut.insert((from, to));
        self.nodes[from].0.peers().stream_down(&self.nodes[to].1, self.clock, &mut effects);
        // The third member offers to relay at once, because some tests let no time pass.
        self.nodes[from].0.tick_control(self.clock, 1, &mut effects);
        if let Some(third) = (0..self.nodes.len()).find(|number| ![from, to].contains(number)) {
            self.inject(third, from, Message::RelayOffered(self.nodes[to].1.clone()));
        }
        effects
    }

    fn mend(&mut self, from: usize, to: usize) {
        self.cut.remove(&(from, to));
        self.nodes[from].0.peers().stream_up(&self.nodes[to].1, self.clock, &mut Effects::default());
    }

    /// Takes the messages from `from` to `to`, and returns the first forward among them.
    fn hold_up_forward(&self, from: usize, to: usize) -> Message {
        let messages = take_all(&self.nodes[from].0, &self.nodes[to].1, 1 << 20, self.clock);
        messages.into_iter().find(|message| matches!(message, Message::Forward(_))).expect("a forward")
    }

    /// The commit of a topology in which the partition's primary and replica have changed places.
    fn swap_of_copies(&self, partition: Partition) -> Message {
        let mut moved = Arc::unwrap_or_clone(self.topology(0));
        moved.ballot.counter += 1;
        let assignment = &mut moved.partitions[partition.index()];
        assignment.epoch = PartitionEpoch(moved.ballot.counter);
        assignment.copies.swap(0, 1);
        Message::Committed { topology: Arc::new(moved), handed_over: Vec::new() }
    }

    /// Submits a client's command to a node, without waiting for the reply.
    fn submit(&self, through: usize, partition: Partition, request: u64, args: &[&str], effects: &mut Effects) {
        let args: Vec<Bytes> = args.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let request_id = RequestId { connection: 1, request, part: 0 };
        let reply = self.nodes[through].0.requests().submit(request_id, partition, &args, self.clock, 1, effects);
        effects.replies.extend(reply.map(|reply| (request_id, reply)));
    }

    /// Waits until there are `count` replies, including the given `replies`, and returns them in the order of the
    /// commands.
    fn answers(&mut self, mut replies: Vec<(RequestId, Reply)>, count: u64, within: Duration) -> Vec<Reply> {
        let limit = self.clock.now + within;
        while replies.len() < count as usize {
            assert!(self.clock.now < limit, "{replies:?}");
            replies.extend(self.step().replies);
        }
        replies.sort_by_key(|(request_id, _)| request_id.request);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }
}

/// A seeded pseudorandom generator.
struct Chance(u64);

impl Chance {
    fn one_in(&mut self, count: u64) -> bool {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33).is_multiple_of(count)
    }
}

#[test]
fn a_command_whose_primary_cannot_be_reached_goes_through_a_third_member() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    net.cut_one_way(0, 2);
    let began = net.clock.now;
    assert_eq!(net.set(0, partition), Reply::OK);
    assert_eq!(net.call(0, partition, &["GET", "key"]), Reply::Bulk(Bytes::from_static(b"value")));
    assert!(net.clock.now.since(began) <= 100, "{} ms", net.clock.now.since(began));
}

/// A former process of the peer may still have a stream when the newest one ends.
#[test]
fn commands_are_forwarded_while_a_stream_can_bring_the_reply() {
    let net = Net::new(2, MemberQuorum::Fixed(1));
    let partition = net.held_by(1, 0);
    let peer = &net.nodes[1].1;
    let mut effects = Effects::default();
    for has_another in [true, false] {
        net.nodes[0].0.peers().replies_lost(peer, net.clock, &mut effects);
        if has_another {
            net.nodes[0].0.peers().replies_resumed(peer);
        }
        net.submit(0, partition, u64::from(has_another), &["GET", "key"], &mut effects);
        let messages = take_all(&net.nodes[0].0, peer, 1 << 20, net.clock);
        let is_forwarded = messages.iter().any(|message| matches!(message, Message::ForwardBatch(_)));
        assert_eq!(is_forwarded, has_another, "{messages:?}");
    }
}

#[test]
fn a_command_goes_through_a_third_member_once_and_then_waits_for_its_primary() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    net.cut_one_way(0, 2);
    net.cut_one_way(1, 2);
    let b = net.nodes[1].1.clone();
    let mut forwards = 0;
    let mut effects = Effects::default();
    net.submit(0, partition, 1, &["SET", "key", "value"], &mut effects);
    for _ in 0..10 {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        net.nodes[0].0.tick(net.clock, 1, &mut effects);
        for message in take_all(&net.nodes[0].0, &b, 1 << 20, net.clock) {
            forwards += usize::from(matches!(message, Message::Forward(_)));
            net.nodes[1].0.peers().receive(&net.nodes[0].1, net.nodes[0].2, message, net.clock, 1, &mut effects);
        }
        net.carry_from(1, 0, &mut effects);
    }
    assert_eq!((forwards, &effects.replies[..]), (1, &[][..]));
    net.mend(0, 2);
    net.mend(1, 2);
    let limit = net.clock.now + Duration::from_secs(1);
    while effects.replies.is_empty() {
        assert!(net.clock.now < limit, "an answer");
        effects = net.step();
    }
    assert!(matches!(&effects.replies[..], [(_, Reply::Simple("OK"))]), "{:?}", effects.replies);
}

#[test]
fn no_request_overtakes_another_of_its_connection_when_the_way_to_the_primary_changes() {
    for seed in 0..40_u64 {
        let mut net = Net::new(3, MemberQuorum::Auto);
        let partition = net.held_by(2, 1);
        let mut effects = Effects::default();
        let mut random = Chance(seed);
        let mut cut = false;
        let count = 60;
        for request in 0..count {
            if random.one_in(6) {
                if cut {
                    net.mend(0, 2);
                } else {
                    effects.replies.extend(net.cut_one_way(0, 2).replies);
                }
                cut = !cut;
            }
            net.submit(0, partition, request, &["INCR", "key"], &mut effects);
            // Delay frames at random, so that requests are in flight on the direct and the relayed path at the same
            // time.
            for (from, to) in net.pairs() {
                if random.one_in(3) {
                    net.carry_from(from, to, &mut effects);
                }
            }
        }
        let replies = net.answers(effects.replies, count, Duration::from_secs(20));
        let numbers: Vec<i64> = replies
            .iter()
            .filter_map(|reply| if let Reply::Integer(number) = reply { Some(*number) } else { None })
            .collect();
        assert!(numbers.is_sorted(), "seed {seed}: {numbers:?}");
        assert!(numbers.len() > count as usize / 2, "seed {seed}: {replies:?}");
    }
}

/// The write is held up behind the relay, until it times out or the stream of either hop breaks.
#[test]
fn a_relayed_write_that_was_given_up_does_not_overwrite_a_later_one() {
    for broken in [None, Some((0, 1)), Some((1, 2))] {
        let mut net = Net::new(3, MemberQuorum::Auto);
        let partition = net.held_by(2, 1);
        let mut effects = net.cut_one_way(0, 2);
        net.submit(0, partition, 0, &["SET", "key", "old"], &mut effects);
        net.carry_from(0, 1, &mut effects);
        let late = net.hold_up_forward(1, 2);
        if let Some((from, to)) = broken {
            effects.replies.extend(net.cut_one_way(from, to).replies);
            net.mend(from, to);
        }
        net.mend(0, 2);
        let replies = net.answers(effects.replies, 1, Duration::from_secs(7));
        assert!(replies[0].is_outcome_unknown(), "{broken:?}: {replies:?}");
        assert_eq!(net.set(0, partition), Reply::OK, "{broken:?}");
        net.inject(1, 2, late);
        assert_eq!(net.call(0, partition, &["GET", "key"]), Reply::Bulk(Bytes::from_static(b"value")), "{broken:?}");
    }
}

/// The client's node has an older topology. Only the former primary sees the write fail, when its own stream breaks.
#[test]
fn a_batched_write_that_a_former_primary_gave_up_does_not_overwrite_a_later_one() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(1, 2);
    let commit = net.swap_of_copies(partition);
    net.inject(0, 1, commit.clone());
    net.inject(0, 2, commit.clone());
    let mut effects = Effects::default();
    net.submit_together(&[(partition, "SET key old")], &mut effects);
    net.carry_from(0, 1, &mut effects);
    let late = net.hold_up_forward(1, 2);
    net.inject(1, 0, commit);
    net.cut_one_way(1, 2);
    net.mend(1, 2);
    let replies = net.answers(effects.replies, 1, Duration::from_secs(1));
    assert!(replies[0].is_outcome_unknown(), "{replies:?}");
    assert_eq!(net.set(0, partition), Reply::OK);
    net.inject(1, 2, late);
    assert_eq!(net.call(0, partition, &["GET", "key"]), Reply::Bulk(Bytes::from_static(b"value")));
}

/// `a` has an older topology, and forwards commands to `b`, which can't relay them at first.
#[test]
fn a_command_does_not_overtake_an_earlier_one_that_is_on_its_way_back() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    let mut effects = Effects::default();
    net.cut_one_way(1, 2);
    let a = net.nodes[0].1.clone();
    let epoch = net.nodes[1].0.epoch();
    let mut returns = |net: &mut Net, id: u64, epoch: u64| {
        let args = ["INCR", "key"].map(|word| Bytes::from_static(word.as_bytes())).to_vec();
        let forward = Forward {
            id,
            epoch,
            hops: 1,
            partition,
            options: RequestOptions::default(),
            body: Request::Command(args),
            connection: 1,
            token: FencingToken { owner: net.nodes[0].2, number: 0 },
            wants_near_cache: false,
            reply_credit: 1024,
            request: id,
        };
        net.nodes[1].0.peers().receive(&a, net.nodes[0].2, Message::Forward(forward), net.clock, 1, &mut effects);
        let messages = take_all(&net.nodes[1].0, &a, 1 << 20, net.clock);
        messages.iter().any(
            |message| matches!(message, Message::Forwarded { id: of, outcome: Forwarded::NotExecuted(_) } if *of == id),
        )
    };
    assert!(returns(&mut net, 1, epoch - 1), "the primary can't be reached");
    net.mend(1, 2);
    for _ in 0..10 {
        net.step();
    }
    assert!(returns(&mut net, 2, epoch - 1), "the first one is on its way back");
    assert!(!returns(&mut net, 3, epoch), "it was sent after that");
}

/// The relay can't reach the former primary either, so the first command is on its way back.
#[test]
fn a_command_waits_for_a_relayed_one_although_the_relay_has_become_the_primary() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    let mut effects = net.cut_one_way(0, 2);
    net.cut_one_way(1, 2);
    net.submit(0, partition, 0, &["INCR", "key"], &mut effects);
    net.carry_from(0, 1, &mut effects);
    net.mend(1, 2);

    let commit = net.swap_of_copies(partition);
    for (from, to) in [(1, 0), (0, 1), (1, 2)] {
        effects.replies.extend(net.inject(from, to, commit.clone()).replies);
    }

    net.submit(0, partition, 1, &["INCR", "key"], &mut effects);
    net.carry_from(0, 1, &mut effects);
    assert_eq!(net.answers(effects.replies, 2, Duration::from_secs(5)), [Reply::Integer(1), Reply::Integer(2)]);
}

#[test]
fn two_former_primaries_do_not_wait_for_each_other() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(1, 2);
    let mut topology = Topology::clone(&net.topology(0));
    let mut moved_to = |number: usize| {
        topology.ballot.counter += 1;
        let assignment = &mut topology.partitions[partition.index()];
        assignment.epoch = PartitionEpoch(topology.ballot.counter);
        assignment.copies.truncate(1);
        assignment.copies[0].member = topology.members[number].id;
        Message::Committed { topology: topology.clone().into(), handed_over: Vec::new() }
    };
    let mut effects = Effects::default();
    net.submit(2, partition, 1, &["SET", "one", "1"], &mut effects);
    net.inject(0, 1, moved_to(2));
    net.submit(1, partition, 2, &["SET", "other", "2"], &mut effects);
    net.carry_from(2, 1, &mut effects);
    let last = moved_to(0);
    for number in 0..3 {
        net.inject((number + 1) % 3, number, last.clone());
    }
    assert_eq!(net.answers(effects.replies, 2, Duration::from_secs(1)), [Reply::OK, Reply::OK]);
}

#[test]
fn a_primary_that_moves_while_commands_are_on_their_way_is_not_felt() {
    for seed in 0..50_u64 {
        let mut net = Net::new(3, MemberQuorum::Auto);
        let partition = net.held_by(2, 1);
        let mut random = Chance(seed);
        let mut effects = Effects::default();
        let count = 200;
        for request in 0..count {
            if request == 10 {
                net.nodes[2].0.admin().begin_leave(Intent::Restart, net.clock);
            }
            // The new primary's own clients send commands while its earlier forwards return from the former primary.
            net.submit(1, partition, request, &["INCR", "key"], &mut effects);
            net.clock.now = net.clock.now + Duration::from_millis(5);
            for (node, ..) in &net.nodes {
                node.tick(net.clock, 1, &mut effects);
            }
            for (from, to) in net.pairs() {
                if random.one_in(2) {
                    net.carry_from(from, to, &mut effects);
                }
            }
        }
        let wanted: Vec<Reply> = (1..=count as i64).map(Reply::Integer).collect();
        assert_eq!(net.answers(effects.replies, count, Duration::from_secs(10)), wanted, "seed {seed}");
    }
}

#[test]
fn a_primary_that_is_short_of_memory_drops_replies_that_no_client_has_begun_to_read() {
    const READS: u64 = 12;
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    let mut effects = Effects::default();
    assert_eq!(net.call(2, partition, &["SET", "key", &"x".repeat(100_000)]), Reply::OK);
    for request in 1..=READS {
        net.submit(0, partition, request, &["GET", "key"], &mut effects);
    }
    while net.carry(&mut effects) > 0 {}
    let held = std::mem::take(&mut effects.long_replies);
    let (RequestId { request: begun, .. }, LongReply::Remote { id, bytes }) = held[0] else { panic!("{held:?}") };
    assert_eq!(held.len() as u64, READS);
    net.nodes[0].0.requests().fetch_reply(id, 10, &mut effects);
    while net.carry(&mut effects) > 0 {}
    net.nodes[2].0.memory().drop_buffered_replies(crate::Shedding::Any, &mut effects);
    net.nodes[0].0.requests().fetch_reply(id, bytes - 10, &mut effects);
    while net.carry(&mut effects) > 0 {}
    let pieces = effects.long_replies.iter().map(|(request_id, reply)| match reply {
        LongReply::Piece { bytes, .. } if request_id.request == begun => bytes.len() as u64,
        other => panic!("{other:?}"),
    });
    assert_eq!(pieces.sum::<u64>(), bytes);
    assert_eq!(effects.replies.len() as u64, READS - 1);
    assert!(effects.replies.iter().all(|(id, reply)| id.request != begun && reply.is_error()), "{:?}", effects.replies);
}

#[test]
fn a_buffered_read_is_not_repeated() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    let mut effects = Effects::default();
    assert_eq!(net.call(2, partition, &["SET", "key", &"x".repeat(100_000)]), Reply::OK);
    net.submit(0, partition, 1, &["GET", "key"], &mut effects);
    while net.carry(&mut effects) > 0 {}
    let failed = net.cut_one_way(0, 2).replies;
    assert!(matches!(&failed[..], [(_, error)] if error.promises_no_effect()), "{failed:?}");
}

#[test]
fn a_held_read_is_not_repeated_once_a_later_read_is_answered() {
    let mut net = read_leases::with_read_leases();
    let partition = net.held_by(2, 1);
    let mut effects = Effects::default();
    net.submit(0, partition, 1, &["GET", "dirty"], &mut effects);
    // To the sender, a forward that never arrives looks like one whose reply is held.
    take_all(&net.nodes[0].0, &net.nodes[2].1, 1 << 20, net.clock);
    net.submit(0, partition, 2, &["GET", "clean"], &mut effects);
    while net.carry(&mut effects) > 0 {}
    assert_eq!(effects.replies.len(), 1);
    assert_eq!(net.cut_one_way(0, 2).replies.len(), 1, "the first read fails");
}

#[test]
fn a_reply_that_is_dropped_after_its_first_piece_is_reported_as_lost() {
    const REQUESTS: u64 = 12;
    let value = "x".repeat(100_000);
    for (command, code) in [(&["GET", "key"][..], "OVERLOADED"), (&["GETEX", "key", "EX", "60"], "OUTCOMEUNKNOWN")] {
        let mut net = Net::new(3, MemberQuorum::Auto);
        let partition = net.held_by(2, 1);
        let mut effects = Effects::default();
        assert_eq!(net.call(2, partition, &["SET", "key", &value]), Reply::OK);
        for request in 1..=REQUESTS {
            net.submit(0, partition, request, command, &mut effects);
        }
        while net.carry(&mut effects) > 0 {}
        for (_, reply) in std::mem::take(&mut effects.long_replies) {
            let LongReply::Remote { id, bytes } = reply else { panic!("{reply:?}") };
            // The last bytes keep the whole value in memory.
            net.nodes[0].0.requests().fetch_reply(id, bytes - 10, &mut effects);
        }
        for (shedding, expected) in [(crate::Shedding::Stalled, 0), (crate::Shedding::Any, REQUESTS)] {
            while net.carry(&mut effects) > 0 {}
            net.nodes[2].0.memory().drop_buffered_replies(shedding, &mut effects);
            while net.carry(&mut effects) > 0 {}
            let lost = effects.long_replies.iter().filter(|(_, reply)| {
                matches!(reply, LongReply::Lost { error, .. } if error.error_text().unwrap().starts_with(code))
            });
            assert_eq!((lost.count() as u64, effects.replies.len()), (expected, 0), "{code}, {shedding:?}");
        }
    }
}

#[test]
fn messages_for_partitions_that_are_not_there_change_nothing() {
    let net = Net::new(2, MemberQuorum::Auto);
    let (node, ..) = &net.nodes[0];
    let name = &net.nodes[1].1;
    let generation = net.nodes[1].2;
    let partition = Partition(PARTITIONS);
    let key = Bytes::from_static(b"key");
    let map = node.shared.partitions.default_map.clone();
    let op =
        Op::Put { map, key: key.clone(), value: key.clone(), dictionary: None, expires: None, tags: Tags::default() };
    let mut record = Vec::new();
    write_record(&mut record, Version::default(), Version::default(), &mut op.change());
    let mut appends = AppendsWriter::default();
    for _ in 0..2 {
        appends.push(&Append { partition, epoch: PartitionEpoch(1), records: 1, ..Append::default() }, &record, []);
    }
    let args = vec![Bytes::from_static(b"GET"), key];
    let forward = Forward {
        id: 1,
        epoch: 0,
        hops: 1,
        partition,
        options: RequestOptions::default(),
        body: Request::Command(args),
        connection: 1,
        token: FencingToken { owner: Generation(1), number: 0 },
        wants_near_cache: false,
        reply_credit: u32::MAX,
        request: 1,
    };
    let messages = [Message::Appends(appends.finish(net.clock.now).unwrap()), Message::Forward(forward)];
    let bytes = node.memory().bytes();
    for message in messages {
        node.peers().receive(name, generation, message, net.clock, 1, &mut Effects::default());
    }
    assert_eq!(node.memory().bytes(), bytes);
}

#[test]
fn malformed_appends_and_confirmations_are_dropped_and_logged_once() {
    let mut net = Net::new(2, MemberQuorum::Auto);
    let noise = Bytes::from_static(&[0, 0, 0x80]);
    let mut effects = Effects::default();
    let appends = Appends { encoded: noise.clone(), ..Appends::default() };
    for message in [Message::Confirms(Confirms(noise)), Message::Appends(appends)] {
        net.nodes[0].0.peers().receive(&net.nodes[1].1, net.nodes[1].2, message, net.clock, 1, &mut effects);
    }
    let [notice] = &effects.notices[..] else { panic!("{:?}", effects.notices) };
    assert!(notice.text.contains("malformed replication message"), "{}", notice.text);
    assert_eq!(net.call(0, Partition(0), &["SET", "key", "value"]), Reply::OK);
}
