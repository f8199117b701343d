//! Everything that is queued for a peer is sent soon, regardless of other traffic to that peer.

use super::*;
use crate::protocol::message::Message;

const FRAME: usize = 4 << 10;

/// Sends a long value to `busy` before each frame, and counts the frames until one has the change of `other`.
fn frames_until_sent(net: &Net, busy: Partition, other: Partition) -> usize {
    let (node, _, _) = &net.nodes[0];
    let set = |partition: Partition, value: String, number: usize| {
        let args = ["SET".to_owned(), format!("key-{number}"), value].map(Bytes::from);
        let request_id = RequestId { connection: 1, request: number as u64, part: 0 };
        node.requests().submit(request_id, partition, &args, net.clock, 1, &mut Effects::default());
    };
    let long = || "v".repeat(2 * FRAME);
    set(busy, long(), 0);
    set(other, "short".to_owned(), 0);
    for number in 1..100 {
        set(busy, long(), number);
        let frame = node.peers().take_messages(&net.nodes[1].1, FRAME, net.clock);
        let is_other = |message: &Message| {
            let Message::Appends(appends) = message else { return false };
            appends
                .decode(net.clock.now)
                .unwrap()
                .iter()
                .any(|(append, _)| append.partition == other && append.records > 0)
        };
        if frame.iter().any(is_other) {
            return number;
        }
    }
    panic!("the change is never sent");
}

/// Returns the partitions whose primary is `node`. The other node has their replicas.
fn led_by(net: &Net, node: usize) -> Vec<Partition> {
    let held = |partition: &Partition| net.serving(*partition) == [&net.nodes[node].1];
    (0..PARTITIONS).map(Partition).filter(held).collect()
}

#[test]
fn a_partition_with_long_values_does_not_hold_back_the_others() {
    let net = Net::new(2, MemberQuorum::Fixed(1));
    let own = led_by(&net, 0);
    for busy in [own[0], own[own.len() - 1]] {
        for other in own.iter().filter(|other| **other != busy) {
            let frames = frames_until_sent(&net, busy, *other);
            assert!(frames <= 2, "{other:?} after {frames} frames of {busy:?}");
        }
    }
}

#[test]
fn forwarded_commands_with_long_values_do_not_hold_back_changes() {
    let net = Net::new(2, MemberQuorum::Fixed(1));
    let frames = frames_until_sent(&net, led_by(&net, 1)[0], led_by(&net, 0)[0]);
    assert!(frames <= 2, "after {frames} frames");
}

/// Rule W14, compact batches.
#[test]
fn writes_to_all_partitions_take_one_message_and_are_answered_by_one_confirmation() {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    net.step();
    let own = led_by(&net, 0);
    let mut effects = Effects::default();
    for (request, partition) in (0..).zip(&own) {
        let args = ["SET", "key", "value"].map(Bytes::from);
        let request_id = RequestId { connection: 1, request, part: 0 };
        assert_eq!(net.nodes[0].0.requests().submit(request_id, *partition, &args, net.clock, 1, &mut effects), None);
    }
    for (from, to) in [(&net.nodes[0], &net.nodes[1]), (&net.nodes[1], &net.nodes[0])] {
        assert!(effects.replies.is_empty());
        let mut frame = from.0.peers().take_messages(&to.1, 1 << 20, net.clock);
        assert_eq!(frame.len(), 1, "{frame:?}");
        to.0.peers().receive(&from.1, from.2, frame.remove(0), net.clock, 1, &mut effects);
    }
    assert!(own.len() > 1);
    assert_eq!(effects.replies.len(), own.len());
}
