//! The near cache (rule C4, near cache). Two reads make a key hot here, so the second reply is cached.

use std::sync::Arc;

use super::*;
use crate::{
    protocol::origin::{RequestId, RequestOptions},
    requests::{ReadSource, RoutedCommand},
    topology::LiveSettings,
};

const LIFE: u64 = 100;

impl Net {
    fn get(&mut self, through: usize, partition: Partition) -> Reply {
        self.call(through, partition, &["GET", "key"])
    }

    /// Returns the reply from a node's near cache, if any.
    fn near_cache_reply(&self, through: usize, partition: Partition) -> Option<Reply> {
        let request_id = RequestId { connection: 9, request: 0, part: 0 };
        let args = [Bytes::from_static(b"GET"), Bytes::from_static(b"key")];
        self.nodes[through].0.requests().submit(request_id, partition, &args, self.clock, 1, &mut Effects::default())
    }

    /// Sends a command without waiting for its reply.
    fn send(&self, through: usize, partition: Partition, args: &[&str]) {
        let args: Vec<Bytes> = args.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let request_id = RequestId { connection: 3, request: 0, part: 0 };
        let reply = self.nodes[through].0.requests().submit(
            request_id,
            partition,
            &args,
            self.clock,
            1,
            &mut Effects::default(),
        );
        assert_eq!(reply, None);
    }

    fn deliver(&self) {
        while self.carry(&mut Effects::default()) > 0 {}
    }

    fn later(&mut self, millis: u64) {
        self.clock.now = self.clock.now + Duration::from_millis(millis);
    }
}

fn value(text: &'static str) -> Reply {
    Reply::Bulk(Bytes::from_static(text.as_bytes()))
}

/// The first node reads a hot key of the third. The cached read is answered after `way` milliseconds.
fn cached_after(way: u64, set: &[&str]) -> (Net, Partition) {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    assert_eq!(net.call(2, partition, set), Reply::OK);
    net.send(0, partition, &["GET", "key"]);
    net.deliver();
    assert_eq!(net.nodes[0].0.reports().near_cache_hits(), 0);
    net.send(0, partition, &["GET", "key"]);
    net.later(way);
    net.deliver();
    (net, partition)
}

#[test]
fn a_hot_key_is_cached_for_a_ttl_that_starts_with_its_forward() {
    let (mut net, partition) = cached_after(60, &["SET", "key", "old"]);
    assert_eq!(net.near_cache_reply(0, partition), Some(value("old")));
    net.send(2, partition, &["SET", "key", "new"]);
    net.later(LIFE - 60 - 1);
    assert_eq!(net.near_cache_reply(0, partition), Some(value("old")));
    assert_eq!(net.nodes[0].0.reports().near_cache_hits(), 2);
    net.later(1);
    assert_eq!(net.near_cache_reply(0, partition), None);
    net.deliver();
    assert_eq!(net.get(0, partition), value("new"));
}

#[test]
fn a_cold_or_missing_key_is_not_cached() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    assert_eq!(net.set(2, partition), Reply::OK);
    assert_eq!(net.get(0, partition), value("value"));
    net.later(500);
    assert_eq!(net.get(0, partition), value("value"), "one read in each window");
    assert_eq!(net.call(0, partition, &["DEL", "key"]), Reply::Integer(1));
    for _ in 0..5 {
        assert_eq!(net.get(0, partition), Reply::Nil);
    }
    assert_eq!(net.nodes[0].0.reports().near_cache_hits(), 0);
}

#[test]
fn a_value_is_not_cached_beyond_its_own_ttl() {
    let (mut net, partition) = cached_after(0, &["SET", "key", "value", "PX", "30"]);
    net.later(29);
    assert_eq!(net.near_cache_reply(0, partition), Some(value("value")));
    net.later(1);
    assert_eq!(net.get(0, partition), Reply::Nil);
}

#[test]
fn any_other_forwarded_command_for_a_key_invalidates_it() {
    let commands: [&[&str]; 8] = [
        &["SET", "key", "new"],
        &["DEL", "other", "key"],
        &["MSET", "other", "1", "key", "2"],
        &["EXPIRE", "key", "100"],
        &["GETEX", "key", "PERSIST"],
        &["DM.PUT", "map", "key", "new"],
        &["FLUSHALL"],
        &["STRLEN", "key"],
    ];
    for args in commands {
        let (net, partition) = cached_after(0, &["SET", "key", "old"]);
        assert_eq!(net.near_cache_reply(0, partition), Some(value("old")), "{args:?}");
        net.send(0, partition, args);
        assert_eq!(net.near_cache_reply(0, partition), None, "{args:?} is under way");
        net.deliver();
        let expected = net.nodes[2].0.requests().submit(
            RequestId { connection: 5, request: 0, part: 0 },
            partition,
            &[Bytes::from_static(b"GET"), Bytes::from_static(b"key")],
            net.clock,
            1,
            &mut Effects::default(),
        );
        if let Some(found) = net.near_cache_reply(0, partition) {
            assert_eq!(Some(found), expected, "{args:?}: the read behind it was cached");
        }
    }
}

#[test]
fn a_command_for_another_key_invalidates_nothing() {
    let (net, partition) = cached_after(0, &["SET", "key", "old"]);
    net.send(0, partition, &["SET", "other", "new"]);
    assert_eq!(net.near_cache_reply(0, partition), Some(value("old")));
}

#[test]
fn a_reply_that_was_in_flight_during_a_write_is_not_cached() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    assert_eq!(net.call(2, partition, &["SET", "key", "old"]), Reply::OK);
    for _ in 0..2 {
        net.send(0, partition, &["GET", "key"]);
    }
    net.send(0, partition, &["SET", "key", "new"]);
    net.deliver();
    assert_eq!(net.near_cache_reply(0, partition), None);
    net.deliver();
    assert_eq!(net.near_cache_reply(0, partition), Some(value("new")));
}

#[test]
fn a_read_through_a_node_finds_nothing_older_than_one_before_it() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(2, 1);
    assert_eq!(net.call(2, partition, &["SET", "key", "old"]), Reply::OK);
    net.send(0, partition, &["GET", "key"]);
    net.send(0, partition, &["GET", "key"]);
    net.carry_from(0, 2, &mut Effects::default());
    // This read is sent before the cached reply to the previous read arrives, and is executed after the write.
    net.send(0, partition, &["GET", "key"]);
    assert!(net.carry_from(2, 0, &mut Effects::default()) > 0);
    assert_eq!(net.near_cache_reply(0, partition), Some(value("old")));
    net.send(2, partition, &["SET", "key", "new"]);
    net.deliver();
    assert_eq!(net.near_cache_reply(0, partition), Some(value("new")));
}

#[test]
fn a_client_with_a_pending_command_for_the_partition_bypasses_the_near_cache() {
    let (net, partition) = cached_after(0, &["SET", "key", "old"]);
    let args = [b"GET".as_slice(), b"key"];
    let command = mizuya_store::commands::command_table::lookup(&args).expect("a command");
    let ask = |source| RoutedCommand {
        command,
        partition,
        options: RequestOptions::default(),
        args: &args,
        hint: None,
        source,
        long_argument: None,
    };
    let submit = |source| {
        let request_id = RequestId { connection: 4, request: 0, part: 0 };
        let batch = &mut net.nodes[0].0.requests().begin_batch(net.clock, 1);
        net.nodes[0].0.requests().submit_in_batch(batch, request_id, ask(source), &mut Effects::default())
    };
    assert_eq!(submit(ReadSource::Primary), None);
    assert_eq!(submit(ReadSource::NearCache), Some(value("old")));
}

#[test]
fn a_read_quorum_above_1_disables_the_near_cache() {
    let live = LiveSettings { read_quorum: 2, ..LiveSettings::default() };
    let mut net = Net::with(3, live);
    let partition = net.held_by(2, 1);
    assert_eq!(net.set(2, partition), Reply::OK);
    for _ in 0..5 {
        assert_eq!(net.get(0, partition), value("value"));
    }
    assert_eq!(net.nodes[0].0.reports().near_cache_hits(), 0);
}

#[test]
fn a_value_from_another_epoch_of_its_partition_is_not_used() {
    let (net, partition) = cached_after(0, &["SET", "key", "old"]);
    let node = &net.nodes[0].0;
    let routing = node.routing();
    let mut topology = (**routing.topology.as_ref().expect("a topology")).clone();
    topology.partitions[partition.index()].epoch.0 += 1;
    node.shared.view.publish(&Arc::new(topology), routing.me, mizuya_store::clock::Millis(0));
    assert_eq!(net.near_cache_reply(0, partition), None);
    // The reply to a forward of another epoch isn't cached either.
    node.shared.view.publish(
        routing.topology.as_ref().expect("a topology"),
        routing.me,
        mizuya_store::clock::Millis(0),
    );
    net.deliver();
    assert_eq!(net.near_cache_reply(0, partition), None);
}
