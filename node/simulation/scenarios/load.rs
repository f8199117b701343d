//! Heavy load on one partition, replica or client doesn't delay the others.

use bytes::Bytes;
use mizuya_cluster::effects::Effects;
use mizuya_limits::Allowance;
use mizuya_store::{
    partition::{Partition, partition_of},
    resp::Reply,
};

use super::{failures::hosts_of, overload::set_room};
use crate::{
    cluster::{Cluster, SLOW_NETWORK},
    spec::ClusterSpec,
    world::{HOSTS, PARTITIONS},
};

/// Latency limit, in milliseconds, of a command that waits for no other.
const SOON: u64 = 250;

fn words(words: &[&str]) -> Vec<Bytes> {
    words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

/// A key of this partition.
fn key_of(cluster: &Cluster, partition: usize) -> String {
    let mut keys = (0..).map(|number| format!("load:{number}"));
    keys.find(|key| partition_of(key.as_bytes(), cluster.spec.partitions).index() == partition).expect("a key")
}

/// Sends a command to a partition's primary. Returns how long its answer takes.
fn time_of(cluster: &mut Cluster, partition: usize, args: &[Bytes], answer: &Reply) -> u64 {
    let (primary, _) = hosts_of(cluster, partition);
    let began = cluster.world.now;
    cluster.answers.clear();
    cluster.begin(primary, args);
    cluster.wait_until("an answer", |c| c.answers.contains(answer));
    cluster.world.now - began
}

/// Rule T13, heartbeats first. Each value takes 0.6 s to reach the replicas, and a lease lasts 0.3 s.
#[test]
fn large_values_on_their_way_delay_no_lease() {
    let mut cluster = Cluster::healthy(ClusterSpec { factor: 3, ..ClusterSpec::THREE_NODES }, 42);
    cluster.start_clients();
    cluster.run_for(500);
    cluster.world.network.bytes_per_ms = [[1 << 10; HOSTS]; HOSTS];
    // Long enough to outlast the suspicion time, and short enough for the replica timeout.
    let value = Bytes::from(vec![b'x'; 720 << 10]);
    for host in 0..3 {
        let key = Bytes::from(format!("large:{host}"));
        cluster.execute(host, &[Bytes::from_static(b"SET"), key, value.clone()]);
    }
    let has_lost_lease = |c: &Cluster, host| {
        let requests = c.nodes.node(host).expect("the node runs").requests();
        !(0..PARTITIONS).any(|partition| requests.serves(Partition(partition), c.clock(host).now))
    };
    assert!(!cluster.run_until(5000, |c| (0..3).any(|host| has_lost_lease(c, host))), "{}", cluster.trace());
    cluster.check_without_errors();
}

/// One of 256 partitions gets a burst of 4 MiB, which takes half a second to replicate.
#[test]
fn a_busy_partition_delays_no_other() {
    const BUSY: usize = 0;
    let mut cluster = Cluster::healthy(ClusterSpec { partitions: 256, ..ClusterSpec::THREE_NODES }, 43);
    cluster.world.network.bytes_per_ms = [[SLOW_NETWORK; HOSTS]; HOSTS];
    let busy = key_of(&cluster, BUSY);
    let hosts = hosts_of(&cluster, BUSY);
    let beside: Vec<usize> = (1..256).filter(|partition| hosts_of(&cluster, *partition) == hosts).collect();
    let value = "x".repeat(64 << 10);
    for partition in beside.into_iter().step_by(8) {
        for _ in 0..64 {
            cluster.execute(hosts.0, &words(&["SET", &busy, &value]));
        }
        let increment = words(&["INCR", &key_of(&cluster, partition)]);
        let took = time_of(&mut cluster, partition, &increment, &Reply::Integer(1));
        assert!(took < SOON, "{took} ms for partition {partition}\n{}", cluster.trace());
        cluster.run_for(1000);
    }
    cluster.check_without_errors();
}

/// Rule W12, slow copies. The new copy gets a megabyte a second, and the partition much more.
#[test]
fn a_copy_that_is_built_slowly_delays_no_write() {
    const NEW: usize = 2;
    let spec = ClusterSpec { members: 2, factor: 3, ..ClusterSpec::THREE_NODES };
    let mut cluster = Cluster::healthy(spec, 44);
    let key = key_of(&cluster, 0);
    let value = "x".repeat(1 << 20);
    let set = words(&["SET", &key, &value]);
    time_of(&mut cluster, 0, &set, &Reply::OK);
    for from in &mut cluster.world.network.bytes_per_ms[..NEW] {
        from[NEW] = 1 << 10;
    }
    cluster.faults.expect(NEW);
    cluster.start(NEW);
    let copies = |cluster: &Cluster| {
        let topology = cluster.nodes.topology().expect("a topology");
        (topology.partitions[0].copies.len(), topology.partitions[0].in_sync().count())
    };
    cluster.wait_until("a third copy is being built", |c| copies(c) == (3, 2));
    cluster.run_for(500);
    for _ in 0..32 {
        let took = time_of(&mut cluster, 0, &set, &Reply::OK);
        assert!(took < SOON, "{took} ms\n{}", cluster.trace());
    }
    assert_eq!(copies(&cluster), (3, 2), "the copy was built too early to show anything");
    cluster.world.network.bytes_per_ms = [[0; HOSTS]; HOSTS];
    cluster.wait_until("the copy is complete", |c| copies(c) == (3, 3));
    cluster.check_without_errors();
}

/// Rule W12, slow copies. Until the replica confirms it, the removal of a small entry takes more memory than the entry
/// did.
#[test]
fn small_entries_give_way_only_as_fast_as_copies_confirm_it() {
    const ENTRIES: usize = 20_000;
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 47);
    let key = key_of(&cluster, 0);
    let (primary, copy) = hosts_of(&cluster, 0);
    let pairs = (0..ENTRIES).flat_map(|number| [format!("{{{key}}}:{number}"), "v".to_owned()]);
    let set: Vec<Bytes> = std::iter::once("MSET".to_owned()).chain(pairs).map(Bytes::from).collect();
    time_of(&mut cluster, 0, &set, &Reply::OK);
    cluster.world.network.extra_delay[primary][copy] = 700;
    let node = cluster.nodes.node(primary).expect("the primary runs");
    node.memory().set_budget(1);
    cluster.run_for(600);
    let waiting = cluster.nodes.node(primary).expect("the primary runs").reports().backlog().changes;
    assert!((1..1000).contains(&waiting), "{waiting}");
}

/// Rule M2, longest value.
#[test]
fn no_value_grows_beyond_its_limit() {
    const MAX_VALUE: i64 = 1 << 20;
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 45);
    let key = key_of(&cluster, 0);
    let more = "x".repeat(100 << 10);
    let (primary, _) = hosts_of(&cluster, 0);
    for _ in 0..15 {
        cluster.begin(primary, &words(&["APPEND", &key, &more]));
        cluster.run_for(200);
    }
    let lengths = cluster.answers.iter().filter_map(|answer| match answer {
        Reply::Integer(length) => Some(*length),
        _ => None,
    });
    let longest = lengths.max().expect("some fit");
    assert!((MAX_VALUE / 2..=MAX_VALUE).contains(&longest), "{longest}");
    assert!(cluster.answers.iter().any(Reply::is_error), "{:?}", cluster.answers);
}

/// Rule M3, short work. A partition is locked while a command scans its entries.
#[test]
fn no_scan_looks_at_all_entries_of_a_partition_at_once() {
    const MOST: i64 = 10_000;
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 46);
    let partition = partition_of(b"0", cluster.spec.partitions).index();
    let pairs = (0..MOST * 2).flat_map(|number| [format!("{{0}}:{number}"), "value".to_owned()]);
    let set: Vec<Bytes> = std::iter::once("MSET".to_owned()).chain(pairs).map(Bytes::from).collect();
    time_of(&mut cluster, partition, &set, &Reply::OK);
    cluster.answers.clear();
    let (primary, _) = hosts_of(&cluster, partition);
    cluster.begin(primary, &words(&["SCAN", "0", "COUNT", "1000000"]));
    let [Reply::Array(page)] = &cluster.run_until_answers(1)[..] else { panic!("no page") };
    let Reply::Array(keys) = &page[1] else { panic!("{:?}", page[1]) };
    assert!((1..=MOST + 10).contains(&(keys.len() as i64)), "{}", keys.len());
}

/// Rule W4, expiry and eviction. All nodes are full of the keys of one hash tag. Other keys that are read repeatedly
/// must get cached, whichever node is their primary.
#[test]
fn a_hash_tag_that_fills_all_nodes_makes_room_for_keys_that_are_used_more() {
    const MAX_BYTES: u64 = 1 << 20;
    const KEYS: u64 = 400;
    const ROUNDS: u64 = 20;
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: MAX_BYTES, ..ClusterSpec::THREE_NODES }, 48);
    let value = "x".repeat(1000);
    let send = |cluster: &mut Cluster, number: u64, args: &[&str]| {
        let partition = partition_of(args[1].as_bytes(), cluster.spec.partitions).index();
        let (primary, _) = hosts_of(cluster, partition);
        if number.is_multiple_of(10) {
            cluster.run_for(20);
        }
        cluster.execute(primary, &words(args))
    };
    for number in 0..MAX_BYTES * 5 / 4 / 1000 {
        send(&mut cluster, number, &["SET", &format!("{{hot}}:{number}"), &value]);
    }
    let mut missed = 0;
    for number in 0..KEYS * ROUNDS {
        let key = format!("other:{}", number % KEYS);
        if send(&mut cluster, number, &["GET", &key]) == Some(Reply::Nil) {
            missed += u64::from(number >= KEYS * ROUNDS / 2);
            send(&mut cluster, number, &["SET", &key, &value[..500]]);
        }
    }
    assert!(missed < KEYS * ROUNDS / 2 / 50, "{missed} of {} reads missed", KEYS * ROUNDS / 2);
    cluster.run_for(1000);
    cluster.check_without_errors();
    assert!(cluster.check_at_rest().is_none(), "{:?}", cluster.check_at_rest());
}

#[test]
fn a_replica_gets_in_sync_although_its_partition_is_written_in_each_round_trip() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 1210);
    let key = key_of(&cluster, 0);
    let (primary, replica) = hosts_of(&cluster, 0);
    cluster.world.network.extra_delay = [[5; HOSTS]; HOSTS];
    cluster.crash(replica);
    cluster.start(replica);
    for _ in 0..10_000 {
        if cluster.nodes.node(primary).is_some_and(|node| node.reports().backlog().requests < 100) {
            cluster.begin(primary, &words(&["INCR", &key]));
        }
        cluster.run_for(1);
    }
    assert!(cluster.is_healthy(), "{}", cluster.trace());
}

/// Returns a cluster, and the partitions that host 0 replicates to host 1.
fn pair_of_many_partitions() -> (Cluster, Vec<usize>) {
    let spec = ClusterSpec { partitions: 256, frame_bytes: 8 << 10, ..ClusterSpec::THREE_NODES };
    let mut cluster = Cluster::healthy(spec, 45);
    cluster.run_for(1000);
    let partitions = (0..256).filter(|partition| hosts_of(&cluster, *partition) == (0, 1)).collect();
    (cluster, partitions)
}

fn epochs(cluster: &Cluster) -> Vec<impl Eq + std::fmt::Debug + use<>> {
    cluster.nodes.processes().map(|process| process.node.epoch()).collect()
}

/// Rule W2, acknowledged writes. The last partition gets its turn after four replica timeouts.
#[test]
fn a_replica_whose_changes_wait_behind_others_stays_in_sync() {
    let (mut cluster, partitions) = pair_of_many_partitions();
    let before = epochs(&cluster);
    cluster.world.network.bytes_per_ms[0][1] = 100;
    let value = "x".repeat(320_000 / partitions.len());
    for partition in &partitions {
        cluster.begin(0, &words(&["SET", &key_of(&cluster, *partition), &value]));
    }
    assert_eq!(cluster.run_until_answers(partitions.len()), vec![Reply::OK; partitions.len()]);
    assert_eq!(epochs(&cluster), before);
}

/// Rule W2, acknowledged writes.
#[test]
fn a_stream_that_is_held_up_costs_neither_of_its_members_a_replica() {
    assert_marks_stay_while_host_1_is_slow(|cluster| {
        set_room(cluster, 1, Allowance { is_at_limit: true, ..Allowance::UNLIMITED });
        cluster.nodes.node(1).expect("the node runs").peers().stream_paused(cluster.nodes.name(0), cluster.clock(1));
    });
}

/// Rule W2, acknowledged writes.
#[test]
fn a_member_whose_threads_lag_keeps_and_costs_no_mark() {
    assert_marks_stay_while_host_1_is_slow(|cluster| {
        let mut effects = Effects::default();
        cluster.nodes.node(1).expect("the node runs").peers().report_backlog(cluster.clock(1), &mut effects);
        cluster.apply_effects(1, effects);
    });
}

/// Host 1 takes 3 s for a change of host 0, which has a confirmation behind it. Its server calls `report` meanwhile.
fn assert_marks_stay_while_host_1_is_slow(report: impl Fn(&mut Cluster)) {
    let (mut cluster, partitions) = pair_of_many_partitions();
    let before = epochs(&cluster);
    let reverse = (0..256).find(|partition| hosts_of(&cluster, *partition) == (1, 0)).expect("a partition");
    cluster.world.network.bytes_per_ms[0][1] = 100;
    cluster.begin(0, &words(&["SET", &key_of(&cluster, partitions[0]), &"x".repeat(300_000)]));
    cluster.run_for(10);
    cluster.begin(1, &words(&["SET", &key_of(&cluster, reverse), "value"]));
    for _ in 0..30 {
        report(&mut cluster);
        cluster.run_for(100);
    }
    assert_eq!(cluster.run_until_answers(2), [Reply::OK; 2]);
    assert_eq!(epochs(&cluster), before);
}
