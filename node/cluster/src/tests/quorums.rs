//! When a write is acknowledged, waits, fails or is refused (rule W2, acknowledged writes; rules Q1 and Q2, reads and
//! quorums), and the limits of buffers.

use mizuya_store::resp::{Protocol, ReplyWriter};

use super::*;
use crate::{
    ListPart,
    protocol::origin::RequestId,
    replica::{MAX_LOG_BYTES, MAX_QUEUE_WAIT, WRITE_TIMEOUT},
    topology::LiveSettings,
};

fn live(factor: u32, write_quorum: u32, read_quorum: u32, member_quorum: MemberQuorum) -> LiveSettings {
    LiveSettings { generation: 1, factor, read_quorum, write_quorum, member_quorum, ..LiveSettings::default() }
}

impl Net {
    /// Kills a member's process and lets the others notice.
    fn kill(&mut self, number: usize) {
        for other in 0..self.nodes.len() {
            if other != number {
                self.cut(number, other);
            }
        }
        let name = self.nodes[number].1.clone();
        let generation = self.nodes[number].2;
        let suspicion = Environment::Local.timing().suspicion;
        self.pass(suspicion * 2);
        for other in 0..self.nodes.len() {
            self.nodes[other].0.peers().member_down(&name, generation, self.clock, &mut Effects::default());
        }
        self.pass(suspicion);
    }

    fn pass(&mut self, time: Duration) {
        let end = self.clock.now + time;
        while self.clock.now < end {
            self.step();
        }
    }

    /// Returns a command's reply, and its latency in milliseconds.
    fn timed(&mut self, through: usize, partition: Partition, args: &[&str]) -> (String, u64) {
        let began = self.clock.now;
        let text = match self.call(through, partition, args) {
            Reply::Error(error) => error.to_string(),
            other => format!("{other:?}"),
        };
        (text, self.clock.now.since(began))
    }

    fn in_sync(&self, number: usize, partition: Partition) -> usize {
        let routing = self.nodes[number].0.routing();
        routing.topology.as_ref().map_or(0, |topology| topology.assignment(partition).in_sync().count())
    }
}

/// Latency in milliseconds of a reply that waits for no peer: one or two ticks of these tests.
const SOON: u64 = 60;
const SET: [&str; 3] = ["SET", "key", "value"];

#[test]
fn a_copy_that_cannot_be_reached_delays_a_write_until_a_topology_removes_it_and_does_not_fail_it() {
    let timeout = Environment::Local.timing().replica_timeout.as_millis() as u64;
    // With three copies and W = 2, the other replica is enough. With two copies and W = 1, the primary alone is enough.
    for (factor, write_quorum) in [(2, 1), (3, 2)] {
        let mut net = Net::with(3, live(factor, write_quorum, 1, MemberQuorum::Auto));
        let partition = net.held_by(0, 1);
        assert!(net.timed(0, partition, &SET).1 <= SOON);
        net.has_relays = false;
        net.cut.insert((0, 1));
        let b = net.nodes[1].1.clone();
        net.nodes[0].0.peers().stream_down(&b, net.clock, &mut Effects::default());
        let (answer, took) = net.timed(0, partition, &SET);
        assert_eq!(answer, format!("{:?}", Reply::OK));
        assert!((timeout..timeout * 2).contains(&took), "{took} ms");
        assert_eq!(net.in_sync(0, partition), factor as usize - 1);
        // From then on no write waits for that replica.
        assert!(net.timed(0, partition, &SET).1 <= SOON);
    }
}

#[test]
fn a_copy_behind_a_broken_link_gets_its_changes_through_a_relay() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(0, 1);
    net.cut.insert((0, 1));
    net.nodes[0].0.peers().stream_down(&net.nodes[1].1, net.clock, &mut Effects::default());
    net.pass(Duration::from_secs(1));
    assert!(net.timed(0, partition, &SET).1 <= SOON);
    assert_eq!(net.in_sync(0, partition), 2);
}

#[test]
fn a_write_whose_copies_become_too_few_is_not_acknowledged_and_later_ones_are_refused() {
    let mut net = Net::with(2, live(2, 2, 1, MemberQuorum::Fixed(1)));
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    net.cut(0, 1);
    let (answer, took) = net.timed(0, partition, &["SET", "key", "other"]);
    assert!(answer.starts_with("OUTCOMEUNKNOWN "), "{answer}");
    assert_eq!(took, WRITE_TIMEOUT.as_millis() as u64);
    net.kill(1);
    let (answer, took) = net.timed(0, partition, &SET);
    assert!(answer.starts_with("WRITEQUORUM not executed: "), "{answer}");
    assert!(took <= SOON, "{took} ms");
    // Reads with R = 1 continue, because they don't need the write quorum.
    assert_eq!(net.call(0, partition, &["GET", "key"]), Reply::Bulk(Bytes::from_static(b"other")));
}

#[test]
fn a_read_is_refused_when_too_few_copies_are_in_sync() {
    let mut net = Net::with(2, live(2, 1, 2, MemberQuorum::Fixed(1)));
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    assert_eq!(net.call(0, partition, &["GET", "key"]), Reply::Bulk(Bytes::from_static(b"value")));
    net.kill(1);
    let (answer, _) = net.timed(0, partition, &["GET", "key"]);
    assert!(answer.starts_with("READQUORUM "), "{answer}");
    assert_eq!(net.set(0, partition), Reply::OK);
}

#[test]
fn a_read_that_asks_copies_is_not_answered_with_what_a_copy_lacks_that_may_be_promoted() {
    let timeout = Environment::Local.timing().replica_timeout;
    let mut net = Net::with(3, live(3, 3, 2, MemberQuorum::Auto));
    let partition = net.held_by(0, 1);
    let get = ["GET", "key"];
    let found = |value: &'static [u8]| Reply::Bulk(Bytes::from_static(value));
    assert_eq!(net.set(0, partition), Reply::OK);
    net.has_relays = false;
    net.cut.insert((0, 1));
    let b = net.nodes[1].1.clone();
    net.nodes[0].0.peers().stream_down(&b, net.clock, &mut Effects::default());
    assert_eq!(net.call(0, partition, &get), found(b"value"));
    net.pass(timeout * 2);
    assert_eq!(net.in_sync(0, partition), 2);
    // The unreachable replica is known to have this value.
    assert_eq!(net.call(0, partition, &get), found(b"value"));
    let (answer, _) = net.timed(0, partition, &["SET", "key", "other"]);
    assert!(answer.starts_with("OUTCOMEUNKNOWN "), "{answer}");
    let (answer, _) = net.timed(0, partition, &get);
    assert!(answer.starts_with("READQUORUM "), "{answer}");
    // Once the unreachable replica is down, it can't be promoted, so the new value may be read.
    net.kill(1);
    assert_eq!(net.call(0, partition, &get), found(b"other"));
}

#[test]
fn a_primary_that_cannot_reach_its_quorum_answers_nothing_but_that() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    net.cut(0, 1);
    net.cut(0, 2);
    net.pass(Environment::Local.timing().lease * 2);
    for args in [&SET[..], &["GET", "key"]] {
        let (answer, _) = net.timed(0, partition, args);
        assert!(answer.starts_with("CLUSTERQUORUM "), "{answer}");
    }
}

#[test]
fn changes_that_a_copy_does_not_confirm_are_kept_within_a_bound_and_then_writes_wait() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    net.cut.insert((0, 1));
    let b = net.nodes[1].1.clone();
    net.nodes[0].0.peers().stream_down(&b, net.clock, &mut Effects::default());
    let value = Bytes::from(vec![b'v'; 256 << 10]);
    let args = [Bytes::from_static(b"SET"), Bytes::from_static(b"key"), value.clone()];
    let mut effects = Effects::default();
    let count = 2 * MAX_LOG_BYTES / value.len();
    for request in 0..count as u64 {
        let request_id = RequestId { connection: 1, request, part: 0 };
        assert_eq!(net.nodes[0].0.requests().submit(request_id, partition, &args, net.clock, 1, &mut effects), None);
    }
    let kept = net.nodes[0].0.reports().backlog().changes * value.len();
    assert!((1..MAX_LOG_BYTES + 2 * value.len()).contains(&kept), "{kept} bytes");
    // The waiting writes are executed once the replica is removed.
    while effects.replies.len() < count {
        assert!(net.clock.now < Millis(60_000), "{:?}", effects.replies.len());
        effects.replies.extend(net.step().replies);
    }
    assert!(effects.replies.iter().all(|(_, reply)| *reply == Reply::OK), "{:?}", effects.replies.last());
    assert_eq!(net.set(0, partition), Reply::OK);
}

#[test]
fn requests_that_wait_are_kept_within_a_bound_and_then_refused() {
    const MOST: u64 = 4096;
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let partition = net.held_by(1, 0);
    net.cut(0, 1);
    let mut effects = Effects::default();
    let args = SET.map(|word| Bytes::copy_from_slice(word.as_bytes()));
    for request in 0..=MOST {
        let request_id = RequestId { connection: 1, request, part: 0 };
        assert_eq!(net.nodes[0].0.requests().submit(request_id, partition, &args, net.clock, 1, &mut effects), None);
    }
    let [(request_id, error)] = &effects.replies[..] else { panic!("{:?}", effects.replies.len()) };
    assert_eq!(request_id.request, MOST);
    assert!(error.starts_with("OVERLOADED not executed: "), "{error:?}");
}

fn key_of(partition: Partition, node: &crate::Node) -> String {
    let mut keys = (0..u32::MAX).map(|number| format!("key{number}"));
    keys.find(|key| mizuya_store::partition::partition_of(key.as_bytes(), node.config().partitions) == partition)
        .unwrap()
}

/// Returns this node's local reply to a list read with one key of this partition.
fn writer(net: &Net, partition: Partition) -> (bool, Bytes) {
    let node = &net.nodes[0].0;
    let mut output = bytes::BytesMut::new();
    let writer = &mut ReplyWriter { sink: &mut output, protocol: Protocol::Resp2 };
    let answered = node.requests().try_local_mget(
        &node.requests().begin_batch(net.clock, 1),
        &[key_of(partition, node).as_bytes()],
        ListPart::Whole,
        writer,
    );
    (answered, output.freeze())
}

#[test]
fn a_value_goes_straight_to_the_client_only_where_this_member_may_answer_alone() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let own = net.held_by(0, 1);
    let other = net.held_by(1, 0);
    let key = key_of(own, &net.nodes[0].0);
    assert_eq!(net.call(0, own, &["SET", &key, "value"]), Reply::OK);
    assert_eq!(writer(&net, own), (true, Bytes::from_static(b"*1\r\n$5\r\nvalue\r\n")));
    assert_eq!(writer(&net, other), (false, Bytes::new()));
    // Without a lease no node answers (rule W7, leases).
    net.cut(0, 1);
    net.cut(0, 2);
    net.pass(Environment::Local.timing().lease * 2);
    assert_eq!(writer(&net, own), (false, Bytes::new()));
    // With R > 1, replicas must confirm the read first (rule Q1, confirmed reads).
    let mut net = Net::with(3, live(3, 2, 2, MemberQuorum::Auto));
    let own = net.held_by(0, 1);
    assert_eq!(net.set(0, own), Reply::OK);
    assert_eq!(writer(&net, own), (false, Bytes::new()));
}

#[test]
fn a_missing_quorum_is_reported_once_commands_fail() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let is_reported = |net: &Net| {
        let problems = net.nodes[0].0.reports().status(net.clock).problems;
        problems.iter().any(|problem| problem.code == "TooFewMembers")
    };
    net.cut(0, 1);
    net.cut(0, 2);
    net.pass(MAX_QUEUE_WAIT);
    assert!(!is_reported(&net));
    net.pass(Environment::Local.timing().lease * 2);
    assert!(is_reported(&net));
}

/// Two members, of which the second has declared the first down. The first has stood still meanwhile.
fn after_a_pause_of_the_first() -> Net {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    net.cut(0, 1);
    while net.topology(1).live().count() == 2 {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        let (node, ..) = &net.nodes[1];
        node.peers().member_down(&net.nodes[0].1, net.nodes[0].2, net.clock, &mut Effects::default());
        node.tick(net.clock, 1, &mut Effects::default());
    }
    net
}

#[test]
fn a_member_that_decides_alone_first_learns_what_the_other_has_decided() {
    let net = after_a_pause_of_the_first();
    let (before, theirs) = (net.topology(0).ballot, net.topology(1).ballot);
    let heartbeat = Message::Heartbeat {
        sent: 0,
        accepted: theirs,
        committed: theirs,
        report: Box::default(),
        silent: Vec::new(),
        sizes: [].into(),
    };
    net.inject(1, 0, heartbeat);
    net.nodes[0].0.tick(net.clock, 1, &mut Effects::default());
    assert_eq!(net.topology(0).ballot, before);
}

#[test]
fn a_member_whose_promotion_is_undone_discards_its_entries() {
    let net = after_a_pause_of_the_first();
    let mut winner = Topology::clone(&net.topology(0));
    winner.ballot.counter += 100;
    let effects = net.inject(0, 1, Message::Committed { topology: winner.into(), handed_over: Vec::new() });
    assert!(effects.must_restart.is_some_and(|restart| !restart.saves_entries));
}
