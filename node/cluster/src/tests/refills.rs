//! Single-flight fills of expired values (rule R1, refills).

use mizuya_settings::{KeyRule, MapSettings};
use mizuya_store::rules::Rules;

use super::*;

#[test]
fn of_many_readers_that_come_together_one_renews_the_value() {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let rule = KeyRule { serve_stale: Duration::from_mins(1), ..KeyRule::default() };
    let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
    for (node, ..) in &net.nodes {
        node.protection().set_rules(Rules::new(std::slice::from_ref(&map), "map"));
    }
    let partition = net.held_by(0, 1);
    assert_eq!(net.call(0, partition, &["SET", "key", "old", "PX", "20"]), Reply::OK);
    for _ in 0..3 {
        net.step();
    }
    // All readers arrive at the same moment, as after a failover, when all queued commands are served.
    let mut effects = Effects::default();
    let mut replies = Vec::new();
    for reader in 0..10 {
        let request_id = RequestId { connection: reader, request: 1, part: 0 };
        let args = ["GET", "key"].map(|word| Bytes::copy_from_slice(word.as_bytes()));
        replies.extend(net.nodes[(reader % 2) as usize].0.requests().submit(
            request_id,
            partition,
            &args,
            net.clock,
            1,
            &mut effects,
        ));
    }
    while replies.len() < 10 {
        replies.extend(effects.replies.drain(..).chain(net.step().replies).map(|(_, reply)| reply));
        assert!(net.clock.now < Millis(60_000), "{replies:?}");
    }
    let missed = replies.iter().filter(|reply| **reply == Reply::Nil).count();
    assert_eq!(missed, 1, "{replies:?}");
}

fn submit(net: &Net, through: usize, connection: u64, partition: Partition, args: &str) -> Option<Reply> {
    let request_id = RequestId { connection, request: 1, part: 0 };
    let args: Vec<Bytes> = args.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    net.nodes[through].0.requests().submit(request_id, partition, &args, net.clock, connection, &mut Effects::default())
}

fn words(reply: &Reply) -> Vec<String> {
    let Reply::Array(parts) = reply else { panic!("{reply:?}") };
    let word = |part: &Reply| {
        if let Reply::Bulk(word) = part { String::from_utf8_lossy(word).into_owned() } else { String::new() }
    };
    parts.iter().map(word).collect()
}

#[test]
fn a_reader_can_wait_for_the_value_that_another_one_fills_in() {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let partition = net.held_by(0, 1);
    let first = words(&net.call(0, partition, &["FETCH", "key"]));
    assert_eq!(first[..2], ["absent", "refresh"]);
    // One client waits on the primary, and one on the other node.
    for through in [0, 1] {
        assert_eq!(submit(&net, through, 7 + through as u64, partition, "FETCH key WAIT 5000"), None);
    }
    // The waiting client may be gone, so it must not get the fill lease.
    assert_eq!(submit(&net, 0, 9, partition, "FETCH key WAIT 5000"), None);
    let mut effects = Effects::default();
    net.nodes[0].0.requests().unblock_fetches_of(9, net.clock, &mut effects);
    assert_eq!(words(&effects.replies[0].1)[..2], ["absent", "wait"]);
    let mut replies = Vec::new();
    for _ in 0..20 {
        replies.extend(net.step().replies);
    }
    assert!(replies.is_empty(), "{replies:?}");
    assert_eq!(net.call(0, partition, &["FILL", "key", &first[2], "row"]), Reply::OK);
    for _ in 0..20 {
        replies.extend(net.step().replies);
    }
    let mut found: Vec<_> = replies.iter().map(|(id, reply)| (id.connection, words(reply)[3].clone())).collect();
    found.sort();
    assert_eq!(found, [(7, "row".to_owned()), (8, "row".to_owned())]);
    // No client fills this key, so the wait times out.
    net.call(0, partition, &["FETCH", "other"]);
    assert_eq!(words(&net.call(1, partition, &["FETCH", "other", "WAIT", "100"]))[1], "wait");
    assert_eq!(net.call(0, partition, &["FETCH", "key", "WAIT"]), Reply::error("ERR syntax error"));
}
