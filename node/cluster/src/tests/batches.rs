//! How commands are grouped into messages (rule F4, batches). The simulation tests batches under faults.

use mizuya_store::commands::command_table;

use super::*;
use crate::{
    ReadSource, RoutedCommand,
    effects::LongReply,
    protocol::{
        forward_batch::{BatchedCommand, MAX_ITEM_BYTES},
        origin::RequestOptions,
    },
};

impl Net {
    /// Submits these commands to the first node as one socket read. Their requests are numbered from 0.
    pub(super) fn submit_together(&self, commands: &[(Partition, &str)], effects: &mut Effects) {
        let node = &self.nodes[0].0;
        let mut batch = node.requests().begin_batch(self.clock, 1);
        for ((partition, text), request) in commands.iter().zip(0..) {
            let args: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
            let routed = RoutedCommand {
                command: command_table::lookup(&args).unwrap(),
                partition: *partition,
                options: RequestOptions::default(),
                args: &args,
                hint: None,
                source: ReadSource::Primary,
                long_argument: None,
            };
            let request_id = RequestId { connection: 1, request, part: 0 };
            assert_eq!(node.requests().submit_in_batch(&mut batch, request_id, routed, effects), None);
        }
        node.requests().send_forwards(&mut batch, effects);
    }

    /// Takes the first node's messages for the node `to`, and returns the number of commands in each.
    fn commands_by_message(&self, to: usize) -> Vec<usize> {
        let count = |message| match message {
            Message::ForwardBatch(batch) => {
                let mut input = &batch.commands[..];
                Some(std::iter::from_fn(|| BatchedCommand::read(&mut input)).count())
            }
            Message::Forward(_) => Some(1),
            _ => None,
        };
        take_all(&self.nodes[0].0, &self.nodes[to].1, 1 << 20, self.clock).into_iter().filter_map(count).collect()
    }

    /// Delivers all messages, and returns the replies in the order of their requests.
    fn replies_in_order(&self, mut effects: Effects) -> Vec<Reply> {
        while self.carry(&mut effects) > 0 {}
        effects.replies.sort_by_key(|(request_id, _)| request_id.request);
        effects.replies.into_iter().map(|(_, reply)| reply).collect()
    }
}

#[test]
fn commands_that_are_read_together_take_one_message_to_each_primary() {
    let net = Net::new(3, MemberQuorum::Auto);
    let partitions = [net.held_by(1, 0), net.held_by(2, 0), net.held_by(1, 2)];
    let commands = partitions.map(|partition| (partition, "GET key")).repeat(5);
    net.submit_together(&commands, &mut Effects::default());
    assert_eq!([net.commands_by_message(1), net.commands_by_message(2)], [[10], [5]]);
}

#[test]
fn a_long_command_goes_alone_and_keeps_its_place() {
    let long = format!("SET key {}", "x".repeat(MAX_ITEM_BYTES));
    let submit = |effects: &mut Effects| {
        let net = Net::new(2, MemberQuorum::Fixed(1));
        let partition = net.held_by(1, 0);
        let commands = ["SET key a", "STRLEN key", &long, "STRLEN key"].map(|text| (partition, text));
        net.submit_together(&commands, effects);
        net
    };
    assert_eq!(submit(&mut Effects::default()).commands_by_message(1), [2, 1, 1]);
    let mut effects = Effects::default();
    let net = submit(&mut effects);
    let expected = [Reply::OK, Reply::Integer(1), Reply::OK, Reply::Integer(MAX_ITEM_BYTES as i64)];
    assert_eq!(net.replies_in_order(effects), expected);
    assert_eq!(net.nodes[0].0.reports().backlog().requests, 0);
}

#[test]
fn a_long_reply_in_a_batch_is_buffered_and_its_command_runs_once() {
    let mut net = Net::new(2, MemberQuorum::Auto);
    let partition = net.held_by(1, 0);
    assert_eq!(net.call(1, partition, &["SET", "key", &"x".repeat(100_000)]), Reply::OK);
    let mut effects = Effects::default();
    net.submit_together(&["GET key", "GETSET key a", "GET key"].map(|text| (partition, text)), &mut effects);
    while net.carry(&mut effects) > 0 {}
    let held = effects.long_replies.iter().map(|(request_id, reply)| match reply {
        LongReply::Remote { bytes, .. } if *bytes > 100_000 => request_id.request,
        other => panic!("{other:?}"),
    });
    assert_eq!(held.collect::<Vec<_>>(), [0, 1]);
    assert_eq!(net.replies_in_order(effects), [Reply::text("a")]);
}

#[test]
fn a_batch_that_takes_long_is_executed_in_several_calls() {
    let mut net = Net::new(2, MemberQuorum::Auto);
    let partition = net.held_by(1, 0);
    assert_eq!(net.call(1, partition, &["SET", "key", &"x".repeat(500_000)]), Reply::OK);
    net.submit_together(&[(partition, "BITCOUNT key"); 200], &mut Effects::default());
    let (sender, name, generation) = &net.nodes[0];
    let mut calls = 0;
    for message in take_all(sender, &net.nodes[1].1, 1 << 20, net.clock) {
        let mut rest = Some(message);
        while let Some(message) = rest {
            rest = net.nodes[1].0.peers().receive(name, *generation, message, net.clock, 1, &mut Effects::default());
            calls += 1;
        }
    }
    assert!(calls > 2, "{calls}");
    while net.nodes[1].0.reports().backlog().requests > 0 {
        net.nodes[1].0.requests().serve_slow_lane(net.clock, 1, &mut Effects::default());
    }
    assert_eq!(net.replies_in_order(Effects::default()), vec![Reply::Integer(2_000_000); 200]);
}

#[test]
fn each_command_of_an_unanswered_batch_times_out_with_its_own_error() {
    let mut net = Net::new(2, MemberQuorum::Auto);
    let partition = net.held_by(1, 0);
    net.submit_together(&["GET key", "SET key a"].map(|text| (partition, text)), &mut Effects::default());
    assert_eq!(net.commands_by_message(1), [2]);
    let replies: Vec<_> = (0..400).flat_map(|_| net.step().replies).map(|(_, reply)| reply).collect();
    assert!(matches!(&replies[..], [read, write] if read.promises_no_effect() && write.is_outcome_unknown()));
    assert_eq!(net.nodes[0].0.reports().backlog().requests, 0);
    assert_eq!(net.set(0, partition), Reply::OK);
}
