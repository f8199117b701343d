//! Building replicas doesn't delay clients' commands or live replication.

use super::*;
use crate::protocol::{
    message::{Chunk, Message},
    origin::RequestId,
};

/// Builds a cluster of two with about `bytes` bytes in each partition. The second member has just restarted, and is
/// empty.
fn with_an_empty_copy(bytes: usize) -> Net {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let value = "v".repeat(1000);
    for partition in (0..PARTITIONS).map(Partition) {
        for number in 0..bytes / value.len() {
            assert_eq!(net.call(0, partition, &["SET", &format!("key-{number}"), &value]), Reply::OK);
        }
    }
    net.restart(1);
    net
}

fn is_chunk(message: &Message) -> bool {
    matches!(message, Message::Chunk(_))
}

#[test]
fn existing_entries_go_after_live_changes_and_commands_in_each_frame() {
    let mut net = with_an_empty_copy(35_000);
    let mut frames = 0;
    let mut effects = Effects::default();
    let b = net.nodes[1].1.clone();
    while net.nodes[1].0.routing().me.is_none()
        || net.nodes[0].0.reports().status(net.clock).partitions_under_replicated > 0
    {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        net.nodes.iter().for_each(|(node, ..)| node.tick(net.clock, 1, &mut effects));
        for partition in (0..PARTITIONS).map(Partition) {
            let args = ["SET", "live", "value"].map(|word| Bytes::copy_from_slice(word.as_bytes()));
            let request_id = RequestId { connection: 2, request: u64::from(partition.0), part: 0 };
            net.nodes[0].0.requests().submit(request_id, partition, &args, net.clock, 1, &mut effects);
        }
        loop {
            let frame = take_all(&net.nodes[0].0, &b, 96 << 10, net.clock);
            let others = frame.iter().rposition(|message| !is_chunk(message));
            if let Some(chunk) = frame.iter().position(is_chunk) {
                assert!(others.is_none_or(|other| other < chunk), "{others:?} after {chunk}");
                frames += usize::from(others.is_some());
            }
            let said = frame.len();
            for message in frame {
                net.nodes[1].0.peers().receive(&net.nodes[0].1, net.nodes[0].2, message, net.clock, 1, &mut effects);
            }
            if said + net.carry(&mut effects) == 0 {
                break;
            }
        }
        assert!(net.clock.now < Millis(120_000), "the copies are built");
    }
    assert!(frames > 0, "no frame had both");
}

#[test]
fn a_peer_that_answers_nothing_is_sent_a_bounded_number_of_bytes() {
    let mut net = with_an_empty_copy(35_000);
    let mut effects = Effects::default();
    let mut sent = 0;
    let mut ticks = 0;
    let a = net.nodes[0].1.clone();
    let b = net.nodes[1].1.clone();
    while ticks < 40 {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        net.nodes.iter().for_each(|(node, ..)| node.tick(net.clock, 1, &mut effects));
        loop {
            let mut frame = take_all(&net.nodes[0].0, &b, 1 << 20, net.clock);
            let generation = net.nodes[0].2;
            // From the first chunk on, no replication message reaches the new member, so it confirms no chunk.
            sent += frame.iter().filter(|message| is_chunk(message)).map(Message::weight).sum::<usize>();
            ticks += usize::from(sent > 0 && frame.is_empty());
            frame.retain(|message| sent == 0 || !matches!(message, Message::Appends(_) | Message::Chunk(Chunk { .. })));
            let said = frame.len();
            for message in frame {
                net.nodes[1].0.peers().receive(&a, generation, message, net.clock, 1, &mut effects);
            }
            if said + net.carry_from(1, 0, &mut effects) == 0 {
                break;
            }
        }
        assert!(net.clock.now < Millis(120_000), "chunks are sent");
    }
    // At most the flow-control window is sent, plus the chunk that fills it.
    assert!((64 << 10..(128 << 10) + (64 << 10)).contains(&sent), "{sent}");
}

#[test]
fn no_read_waits_while_primaries_move_to_a_member_that_has_just_started() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    net.restart(2);
    let name = net.nodes[2].1.clone();
    let generation = net.nodes[2].2;
    let leads = |net: &Net| {
        let topology = net.nodes[0].0.routing().topology.clone()?;
        let id = topology.with_generation(&name, generation)?.id;
        Some(topology.partitions.iter().filter(|assignment| assignment.primary() == Some(id)).count())
    };
    net.until("back", |net| leads(net).is_some());
    while leads(&net) < Some(usize::from(PARTITIONS) / 3) {
        for partition in (0..PARTITIONS).map(Partition) {
            let began = net.clock.now;
            assert_eq!(net.call(0, partition, &["GET", "key"]), Reply::Nil);
            let took = net.clock.now.since(began);
            assert!(took <= 80, "{took} ms");
        }
        net.step();
    }
}
