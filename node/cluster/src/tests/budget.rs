//! Entries are evicted when their budget is lowered.

use mizuya_settings::{KeyRule, MapSettings, RuleEviction};
use mizuya_store::{entries::mix, rules::Rules};

use super::*;

const VALUE: usize = 1000;

/// Writes this many values to a partition through the first node.
fn fill(net: &mut Net, partition: Partition, values: usize) {
    let value = "v".repeat(VALUE);
    for number in 0..values {
        let reply = net.call(0, partition, &["SET", &number.to_string(), &value]);
        assert_eq!(reply, Reply::OK);
    }
}

fn bytes(net: &Net, partition: Partition) -> u64 {
    net.nodes[0].0.shared.partitions.lock(partition).store.bytes()
}

#[test]
fn a_cut_takes_from_all_partitions_alike_and_a_write_takes_little() {
    let mut net = Net::new(1, MemberQuorum::Fixed(1));
    let all = (0..PARTITIONS).map(Partition);
    all.clone().for_each(|partition| fill(&mut net, partition, 40));
    let node = &net.nodes[0].0;
    let before = net.nodes[0].0.memory().bytes();
    let budget = before / 3;
    node.memory().set_budget(budget);
    fill(&mut net, Partition(0), 1);
    assert!(bytes(&net, Partition(0)) > 40 * VALUE as u64 - (20 << 10), "one write does not empty its partition");
    assert!(net.nodes[0].0.memory().bytes() > budget);
    for _ in 0..3 {
        net.step();
    }
    let left = net.nodes[0].0.memory().bytes();
    assert!((budget * 8 / 10..=budget).contains(&left), "{left} of {budget}");
    for partition in all.skip(1) {
        let left = bytes(&net, partition);
        assert!(left > budget / u64::from(PARTITIONS) / 3, "{left} in {partition:?}");
    }
}

#[test]
fn accounted_bytes_stay_within_a_budget_that_was_cut_and_come_back_with_it() {
    let mut net = Net::new(1, MemberQuorum::Fixed(1));
    let budget = 20 * VALUE as u64;
    net.nodes[0].0.memory().set_budget(budget);
    fill(&mut net, Partition(3), 100);
    assert!(net.nodes[0].0.memory().bytes() <= budget);
    net.nodes[0].0.memory().set_budget(u64::MAX);
    assert_eq!(net.nodes[0].0.memory().budget(), net.nodes[0].0.config().max_bytes);
    fill(&mut net, Partition(3), 100);
    assert!(net.nodes[0].0.memory().bytes() > 100 * VALUE as u64);
}

#[test]
fn a_copy_whose_budget_was_cut_has_its_primary_make_room() {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let partition = net.held_by(0, 1);
    fill(&mut net, partition, 300);
    let budget = 100 * VALUE as u64;
    net.nodes[1].0.memory().set_budget(budget);
    // Every confirmation asks the primary to evict.
    for _ in 0..10 {
        fill(&mut net, partition, 1);
        net.step();
    }
    assert!(net.nodes[1].0.memory().bytes() <= budget, "{}", net.nodes[1].0.memory().bytes());
    assert!(net.nodes[0].0.memory().bytes() > 0);
}

/// No further write follows that would make the replica repeat its eviction request.
#[test]
fn a_copy_gets_its_room_also_if_another_one_was_behind_when_it_asked() {
    let live = LiveSettings { member_quorum: MemberQuorum::Fixed(1), factor: 3, ..LiveSettings::default() };
    let mut net = Net::with(3, live);
    let partition = net.held_by(0, 1);
    fill(&mut net, partition, 300);
    let budget = net.nodes[1].0.memory().bytes() - (32 << 10);
    net.nodes[1].0.memory().set_budget(budget);
    // The third node is cut off briefly.
    net.cut.extend([(0, 2), (2, 0)]);
    for request in 0..300 {
        let request_id = RequestId { connection: 1, request, part: 0 };
        let args = [Bytes::from_static(b"SET"), Bytes::from(format!("more {request}")), Bytes::from_static(b"value")];
        net.nodes[0].0.requests().submit(request_id, partition, &args, net.clock, 1, &mut Effects::default());
    }
    net.step();
    assert!(net.nodes[1].0.memory().bytes() > budget);
    net.cut.clear();
    for _ in 0..50 {
        net.step();
    }
    assert!(net.nodes[1].0.memory().bytes() <= budget, "{} of {budget}", net.nodes[1].0.memory().bytes());
}

/// A removal takes more memory than a small entry, on both sides, until the replica has confirmed it.
#[test]
fn entries_are_evicted_only_as_fast_as_copies_confirm_it() {
    const ENTRIES: usize = 15_000;
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let partition = net.held_by(0, 1);
    for first in (0..ENTRIES).step_by(1000) {
        let keys: Vec<String> = (first..first + 1000).map(|number| number.to_string()).collect();
        let pairs = keys.iter().flat_map(|key| [key.as_str(), "v"]);
        assert_eq!(net.call(0, partition, &std::iter::once("MSET").chain(pairs).collect::<Vec<_>>()), Reply::OK);
    }
    let node = &net.nodes[0].0;
    node.memory().set_budget(1);
    for _ in 0..20 {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        node.tick(net.clock, 1, &mut Effects::default());
    }
    let waiting = node.reports().backlog().changes;
    assert!((1..1000).contains(&waiting), "{waiting}");
    net.until("empty", |net| net.nodes[0].0.memory().bytes() < 1000);
}

/// There may be a thousand partitions, and each log could take more than the entries.
#[test]
fn the_logs_of_all_partitions_share_a_limit() {
    const WRITES_PER_TICK: u64 = 8;
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let value = "v".repeat(50_000);
    let here = |partition: &Partition| net.nodes[0].0.requests().serves(*partition, net.clock.now);
    let served: Vec<Partition> = (0..PARTITIONS).map(Partition).filter(here).collect();
    // The replicas are cut off, so writes wait for them.
    net.cut.extend([(0, 1), (1, 0)]);
    for (request, partition) in (0..2000).zip(served.iter().cycle()) {
        let args = ["SET", "key", &value].map(|word| Bytes::copy_from_slice(word.as_bytes()));
        let node = &net.nodes[0].0;
        let request_id = RequestId { connection: request, request, part: 0 };
        node.requests().submit(request_id, *partition, &args, net.clock, 1, &mut Effects::default());
        if request % WRITES_PER_TICK == 0 {
            net.clock.now = net.clock.now + Duration::from_millis(1);
            node.tick(net.clock, 1, &mut Effects::default());
        }
    }
    let logs = net.nodes[0].0.shared.partitions.log_bytes();
    let value = value.len();
    assert!((3 << 20..(4 << 20) + (WRITES_PER_TICK as usize + served.len()) * value).contains(&logs), "{logs}");
}

#[test]
fn keys_with_a_limit_make_room_for_each_other_only() {
    let mut net = Net::new(1, MemberQuorum::Fixed(1));
    let limit = 50 * VALUE as u64;
    let rule = KeyRule { prefix: "noisy:".to_owned(), max_memory: limit, ..KeyRule::default() };
    let rules =
        |rule: &KeyRule| Rules::new(&[MapSettings { rules: vec![rule.clone()], ..MapSettings::default() }], "map");
    // Each partition stores the map's name, which must be part of the baseline.
    (0..PARTITIONS).for_each(|partition| fill(&mut net, Partition(partition), 5));
    let others = net.nodes[0].0.memory().bytes();
    let value = "v".repeat(VALUE);
    let write = |net: &mut Net, count: usize| {
        for number in 0..count {
            let partition = Partition(number as u16 % PARTITIONS);
            let key = format!("noisy:{number}");
            net.call(0, partition, &[if number % 2 == 0 { "SET" } else { "SADD" }, &key, &value]);
        }
    };
    let noisy = |net: &Net| net.nodes[0].0.memory().bytes() - others;
    write(&mut net, 200);
    assert!(noisy(&net) > 3 * limit);
    // Existing entries count too.
    net.nodes[0].0.protection().set_rules(rules(&rule));
    for _ in 0..20 {
        net.step();
    }
    assert!((limit / 2..=limit).contains(&noisy(&net)), "{}", noisy(&net));
    write(&mut net, 500);
    // Recently used entries get a second chance.
    for _ in 0..20 {
        net.step();
    }
    assert!((limit / 2..=limit).contains(&noisy(&net)), "{}", noisy(&net));
    assert_eq!(net.nodes[0].0.protection().metrics().limited_bytes["noisy:"], noisy(&net));
    let lower = KeyRule { max_memory: limit / 4, ..rule };
    net.nodes[0].0.protection().set_rules(rules(&lower));
    for _ in 0..20 {
        net.step();
    }
    assert!(noisy(&net) <= limit / 4, "{}", noisy(&net));
}

#[test]
fn entries_that_are_to_go_last_go_when_nothing_else_is_left() {
    let mut net = Net::new(2, MemberQuorum::Fixed(1));
    let rule = KeyRule { eviction: RuleEviction::Last, ..KeyRule::default() };
    let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "map");
    let partition = net.held_by(0, 1);
    let budget = 100 * VALUE as u64;
    for (member, other) in [(0, 1), (1, 0)] {
        net.nodes.iter().for_each(|(node, ..)| node.protection().set_rules(rules.clone()));
        net.nodes[other].0.memory().set_budget(u64::MAX);
        net.nodes[member].0.memory().set_budget(budget);
        for _ in 0..10 {
            fill(&mut net, partition, 300);
            net.step();
        }
        let bytes = net.nodes[member].0.memory().bytes();
        // The primary evicts 64 KiB at a time for a replica that is over its budget.
        assert!((budget / 3..=budget + budget / 64 + 2 * VALUE as u64).contains(&bytes), "{member}: {bytes}");
    }
}

/// Sends the `number`th command of a series, with its own random number. Time advances every 100 commands.
fn send(net: &mut Net, through: usize, number: u64, partition: Partition, args: &[&str]) -> Reply {
    let args: Vec<Bytes> = args.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    let request_id = RequestId { connection: 1, request: number, part: 0 };
    let mut effects = Effects::default();
    if number.is_multiple_of(100) {
        net.step();
    }
    let node = &net.nodes[through].0;
    let reply = node.requests().submit(request_id, partition, &args, net.clock, mix(number), &mut effects);
    reply.unwrap_or_else(|| {
        loop {
            if let Some((_, reply)) = net.step().replies.pop() {
                return reply;
            }
        }
    })
}

/// Applications that were written for Redis Cluster have their keys under one hash tag.
#[test]
fn a_hash_tag_that_fills_the_memory_makes_room_for_keys_that_are_used_more() {
    const OTHERS: u64 = 400;
    const ROUNDS: u64 = 20;
    let mut net = Net::new(1, MemberQuorum::Fixed(1));
    let hot = Partition(3);
    let value = "v".repeat(VALUE);
    let limit = net.nodes[0].0.config().max_bytes;
    for number in 0..limit * 5 / 4 / VALUE as u64 {
        send(&mut net, 0, number, hot, &["SET", &format!("{{hot}}:{number}"), &value]);
    }
    assert!(bytes(&net, hot) > limit * 9 / 10);
    let mut missed = 0;
    for number in 0..OTHERS * ROUNDS {
        let key = format!("other:{}", number % OTHERS);
        let partition = Partition((number % OTHERS) as u16 % PARTITIONS);
        if send(&mut net, 0, number, partition, &["GET", &key]) == Reply::Nil {
            missed += u64::from(number >= OTHERS * ROUNDS / 2);
            send(&mut net, 0, number, partition, &["SET", &key, &value[..VALUE / 2]]);
        }
        assert!(net.nodes[0].0.memory().bytes() <= limit);
    }
    assert!(missed < OTHERS * ROUNDS / 2 / 100, "{missed} of {} reads missed", OTHERS * ROUNDS / 2);
}

/// All keys of an application may be in one partition.
#[test]
fn expired_keys_of_one_hash_tag_are_removed_about_as_fast_as_others() {
    const KEYS: u64 = 5000;
    let mut net = Net::new(1, MemberQuorum::Fixed(1));
    for number in 0..KEYS {
        send(&mut net, 0, number, Partition(3), &["SET", &number.to_string(), "v", "PX", "5000"]);
    }
    net.clock.now = net.clock.now + Duration::from_secs(10);
    // Half a second.
    for _ in 0..25 {
        net.step();
    }
    assert_eq!(bytes(&net, Partition(3)), 0);
}

/// Each writer evicts from all partitions, including those that the other threads are writing to.
#[test]
fn writes_in_a_full_cache_do_not_wait_for_each_other_and_stay_within_the_budget() {
    const THREADS: u64 = 4;
    const WRITES: u64 = 5000;
    let net = Net::new(1, MemberQuorum::Fixed(1));
    let node = &net.nodes[0].0;
    let clock = net.clock;
    let value = Bytes::from(vec![b'v'; VALUE]);
    let write = &|thread: u64| {
        for number in 0..WRITES {
            let request_id = RequestId { connection: thread, request: number, part: 0 };
            let args = [Bytes::from_static(b"SET"), Bytes::from(format!("{thread}:{number}")), value.clone()];
            let partition = Partition((number % THREADS) as u16);
            let random = mix(number * THREADS + thread);
            let reply = node.requests().submit(request_id, partition, &args, clock, random, &mut Effects::default());
            assert_eq!(reply, Some(Reply::OK));
            assert!(node.memory().bytes() <= node.config().max_bytes);
        }
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || write(thread));
        }
    });
    assert!(node.memory().bytes() > node.config().max_bytes * 9 / 10);
}
