//! Commands between `MULTI` and `EXEC` (rule C3, several keys).

use std::collections::BTreeSet;

use bytes::Bytes;
use mizuya_limits::Allowance;
use mizuya_store::{partition::partition_of, resp::Reply};

use super::failures::hosts_of;
use crate::{
    cluster::Cluster,
    invariants::memory_and_queues_are_bounded,
    nodes::host_of,
    spec::ClusterSpec,
    world::{Cut, PARTITIONS},
};

pub(super) fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

/// Waits for `count` answers, and returns after how many milliseconds each has arrived.
fn answer_times(cluster: &mut Cluster, count: usize) -> Vec<u64> {
    let mut times = Vec::new();
    for millis in 0..10_000 {
        cluster.run_for(1);
        times.resize(cluster.answers.len(), millis);
        if times.len() == count {
            return times;
        }
    }
    panic!("only {} of {count} answers", times.len());
}

/// The primary crashes as soon as it has answered, and its replica must have all changes.
#[test]
fn an_answered_transaction_survives_its_primary() {
    for seed in 500..520 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"visits", PARTITIONS).index());
        cluster.faults.no_automatic_restarts = true;
        // Sends from the primary itself, and from a node that has to forward.
        let asked =
            if seed % 2 == 0 { primary } else { (0..3).find(|host| ![primary, replica].contains(host)).unwrap() };
        cluster.begin(asked, &words("MULTI SET visits 5 ; INCR visits ; GET visits"));
        while cluster.answers.is_empty() {
            cluster.run_for(1);
        }
        let replies = vec![Reply::OK, Reply::Integer(6), Reply::Bulk(Bytes::from_static(b"6"))];
        assert_eq!(cluster.answers.remove(0), Reply::Array(replies), "seed {seed}");
        cluster.crash(primary);
        cluster.begin(replica, &words("GET visits"));
        cluster.wait_until("an answer", |c| !c.answers.is_empty());
        assert_eq!(cluster.answers, [Reply::Bulk(Bytes::from_static(b"6"))], "seed {seed}\n{}", cluster.trace());
    }
}

/// The first value alone fills a frame between nodes, and the primary crashes after that frame. Also tested with a
/// script.
#[test]
fn a_replica_that_takes_over_has_all_of_a_transaction_or_nothing() {
    let mut found = BTreeSet::new();
    for seed in 600..640 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
        cluster.faults.no_automatic_restarts = true;
        let script = "redis.call('SET',KEYS[1],ARGV[1]);redis.call('SET',KEYS[2],1)";
        // Storing a new script is a change, too.
        cluster.ask(primary, &format!("EVAL {script} 2 {{t}}3 {{t}}4 x"));
        cluster.crash_after_next_changes(primary);
        let long = "x".repeat(300 << 10);
        let changes = if seed % 2 == 0 {
            format!("MULTI SET {{t}}1 {long} ; SET {{t}}2 x")
        } else {
            format!("EVAL {script} 2 {{t}}1 {{t}}2 {long}")
        };
        cluster.begin(primary, &words(&changes));
        cluster.run_for(3000);
        cluster.answers.clear();
        cluster.begin(replica, &words("EXISTS {t}1 {t}2"));
        cluster.wait_until("an answer", |c| !c.answers.is_empty());
        let Reply::Integer(count) = cluster.answers.remove(0) else { panic!("seed {seed}\n{}", cluster.trace()) };
        found.insert(count);
    }
    assert!(found.is_subset(&[0, 2].into()) && found.contains(&2), "{found:?}");
}

/// Only one of two replicas receives the transaction. If that replica is promoted, it replays its log to the other, and
/// crashes after one frame, which the first value alone would fill.
#[test]
fn a_promoted_replica_passes_on_all_of_a_transaction_or_nothing() {
    let mut found = BTreeSet::new();
    // Either replica may be promoted.
    for (seed, position) in (660..670).flat_map(|seed| [(seed, 1), (seed, 2)]) {
        let mut cluster = Cluster::healthy(ClusterSpec { members: 5, factor: 3, ..ClusterSpec::THREE_NODES }, seed);
        let topology = cluster.nodes.topology().unwrap();
        let copies = &topology.partitions[partition_of(b"t", PARTITIONS).index()].copies;
        let [primary, receiver] = [0, position].map(|at| host_of(&topology.member(copies[at].member).unwrap().name));
        let others: Vec<usize> = (0..5).filter(|host| ![primary, receiver].contains(host)).collect();
        assert_eq!(cluster.ask(primary, "SET {t}0 x"), Reply::OK);
        cluster.faults.no_automatic_restarts = true;
        for host in &others {
            cluster.world.network.block(primary, *host, Cut::Streams);
        }
        cluster.begin(primary, &words(&format!("MULTI SET {{t}}1 {} ; SET {{t}}2 x", "x".repeat(300 << 10))));
        cluster.run_for(100);
        cluster.crash(primary);
        cluster.crash_after_next_changes(receiver);
        cluster.run_for(10_000);
        let reply = cluster.ask(others[0], "EXISTS {t}1 {t}2");
        let Reply::Integer(count) = reply else { panic!("seed {seed}: {reply:?}\n{}", cluster.trace()) };
        found.insert(count);
    }
    assert!(found.is_subset(&[0, 2].into()) && found.contains(&2), "{found:?}");
}

/// The removal alone fills a frame between nodes, and the primary crashes after that frame.
#[test]
fn a_replica_that_takes_over_has_a_moved_member_in_one_of_the_sets() {
    for seed in 640..650 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
        let long = "x".repeat(300 << 10);
        assert_eq!(cluster.ask(primary, &format!("SADD {{t}}1 short {long}")), Reply::Integer(2));
        cluster.faults.no_automatic_restarts = true;
        cluster.crash_after_next_changes(primary);
        cluster.begin(primary, &words(&format!("SMOVE {{t}}1 {{t}}2 {long}")));
        cluster.run_for(3000);
        let sizes = [cluster.ask(replica, "SCARD {t}1"), cluster.ask(replica, "SCARD {t}2")];
        let is_whole = [[2, 0], [1, 1]].iter().any(|expected| expected.map(Reply::Integer) == sizes);
        assert!(is_whole, "seed {seed}: {sizes:?}");
    }
}

/// The script would exceed the budget, and its changes would not fit into one append (rule W11, atomicity).
#[test]
fn a_script_that_writes_much_more_than_it_was_sent_is_undone() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 650);
    let (primary, _) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
    let writes = (1..=30).map(|key| ["redis.call('SET',KEYS[1]..", &key.to_string(), ",ARGV[1]);"].concat());
    let reply = cluster.ask(primary, &format!("EVAL {} 1 {{t}} {}", writes.collect::<String>(), "x".repeat(300 << 10)));
    assert!(matches!(&reply, Reply::Error(error) if error.text().contains("too much")), "{reply:?}");
    assert_eq!(cluster.ask(primary, "EXISTS {t}1"), Reply::Integer(0));
}

/// Another client writes the key through another node, after this client has read its version.
#[test]
fn a_transaction_does_nothing_once_a_watched_key_has_changed() {
    for seed in 700..710 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        assert_eq!(cluster.ask(0, "WATCH visits"), Reply::OK);
        assert_eq!(cluster.ask(1, "SET visits 1"), Reply::OK);
        let transaction = if seed % 2 == 0 { "MULTI SET visits lost" } else { "MULTI MSET visits lost a 1 b 1 c 1" };
        assert_eq!(cluster.ask(0, transaction), Reply::Nil, "seed {seed}");
        assert_eq!(cluster.ask(2, "GET visits"), Reply::text("1"), "seed {seed}");
    }
}

/// The script runs again on its client's node, so a leftover change would count twice (rule C6, scripts).
#[test]
fn a_script_that_needs_another_partition_leaves_no_trace() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 720);
    let (primary, replica) = hosts_of(&cluster, partition_of(b"visits", PARTITIONS).index());
    cluster.ask(replica, "HSET visits home 1");
    let script = "redis.call('HINCRBY',KEYS[1],'home',1);pcall(redis.call,'DBSIZE')";
    assert_eq!(cluster.ask(replica, &format!("EVAL {script} 1 visits")), Reply::Nil);
    cluster.crash(primary);
    cluster.run_for(3000);
    assert_eq!(cluster.ask(replica, "HGET visits home"), Reply::text("2"));
}

/// The script may be what killed the primary, and would kill the replica next (rule F1, repeated commands).
#[test]
fn a_script_is_not_repeated_after_its_primary_has_died() {
    for (request, is_repeated) in [("EVAL_RO return(1) 1 key", false), ("SSCAN key 0", false), ("GET key", true)] {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 730);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"key", PARTITIONS).index());
        cluster.faults.no_automatic_restarts = true;
        cluster.ask(replica, request);
        cluster.begin(replica, &words(request));
        cluster.crash(primary);
        cluster.wait_until("an answer", |c| !c.answers.is_empty());
        let is_unknown =
            matches!(&cluster.answers[0], Reply::Error(error) if error.text().starts_with("OUTCOMEUNKNOWN"));
        assert_eq!(is_unknown, !is_repeated, "{request}: {:?}", cluster.answers);
    }
}

/// A script evicts nothing while it runs, because that could not be undone (rule M4, growth).
#[test]
fn scripts_that_create_large_values_wait_for_eviction() {
    const MAX_BYTES: u64 = 8 << 20;
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: MAX_BYTES, ..ClusterSpec::THREE_NODES }, 740);
    let (primary, _) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
    // Evicting one small entry doesn't free enough memory for a large value.
    for key in 0..2000 {
        cluster.begin(primary, &words(&format!("SET {{t}}small{key} {}", "x".repeat(4000))));
        cluster.run_for(1);
    }
    cluster.run_for(500);
    cluster.answers.clear();
    for key in 0..30 {
        cluster
            .begin(primary, &words(&format!("EVAL return(redis.call('SETRANGE',KEYS[1],1000000,'x')) 1 {{t}}{key}")));
    }
    let bytes = |cluster: &Cluster| cluster.nodes.node(primary).unwrap().memory().bytes();
    while cluster.answers.len() < 30 {
        assert!(bytes(&cluster) < MAX_BYTES + (2 << 20), "{} bytes", bytes(&cluster));
        // The invariant's bound is for small values. The one above allows for half the longest value, and one more.
        cluster.world.violation.take_if(|violation| violation.invariant == memory_and_queues_are_bounded::NAME);
        assert!(cluster.world.violation.is_none(), "{:?}", cluster.world.violation);
        cluster.run_for(1);
    }
    assert!(cluster.answers.iter().all(|reply| *reply == Reply::Integer(1_000_001)), "{:?}", cluster.answers);
}

/// Rule M7, room. The entries are far below their budget here.
#[test]
fn short_commands_that_allocate_a_long_value_wait_near_the_limit_of_the_process() {
    // The reply to the `GET` shares the value, so the patch has to copy it.
    for commands in ["SETRANGE {t}# 700000 x", "DUMP {t}", "GET {t}\nSETRANGE {t} # x"] {
        let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 741);
        let (primary, _) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
        cluster.ask(primary, "SETRANGE {t} 700000 x");
        cluster.run_for(500);
        let room = cluster.nodes.node(primary).unwrap().memory().room().clone();
        room.set(Allowance { new_work: 0, begun_work: 0, ..Allowance::UNLIMITED });
        let sockets = ["1", "2"].map(|number| {
            let socket = cluster.open_socket(primary, usize::MAX);
            cluster.send_bytes(socket, format!("{}\nPING\n", commands.replace('#', number)).as_bytes());
            socket
        });
        let finished_within = |cluster: &mut Cluster, millis| {
            cluster.run_for(millis);
            sockets.into_iter().filter(|socket| cluster.read_bytes(*socket).ends_with(b"+PONG\r\n")).count()
        };
        assert_eq!(finished_within(&mut cluster, 500), 0, "{commands}");
        room.set(Allowance::UNLIMITED);
        assert_eq!(finished_within(&mut cluster, 500), 2, "{commands}");
    }
}

/// Rule M7, room.
#[test]
fn commands_that_copy_a_long_reply_wait_while_their_primary_has_no_room() {
    let mget = format!("MGET {}", ["{t}"; 100].join(" "));
    let with_write = format!("MULTI\nINCR {{t}}count\n{}EXEC", "GET {t}\n".repeat(100));
    let isolated = format!("WATCH other\nMULTI\n{mget}\nEXEC");
    for command in ["EVAL \"return string.rep('x', 400000)\" 1 {t}", &mget, &with_write, &isolated] {
        let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 742);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
        cluster.ask(primary, "SETRANGE {t} 3999 x");
        cluster.run_for(500);
        cluster.nodes.node(primary).unwrap().memory().room().set(Allowance::NONE);
        let sockets = [command, "STRLEN {t}"].map(|command| {
            let socket = cluster.open_socket(replica, usize::MAX);
            cluster.send_bytes(socket, format!("{command}\n").as_bytes());
            cluster.run_for(300);
            socket
        });
        let [long, short] = sockets.map(|socket| cluster.read_bytes(socket).len());
        assert_eq!((long > 4000, short), (false, ":4000\r\n".len()), "{command:.20}");

        cluster.nodes.node(primary).unwrap().memory().room().set(Allowance::UNLIMITED);
        cluster.run_for(300);
        assert!(cluster.read_bytes(sockets[0]).len() > 400_000, "{command:.20}");
    }
}

/// Rule M7, room.
#[test]
fn a_script_that_outgrows_the_room_is_undone_and_waits_while_small_scripts_run() {
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 745);
    cluster.nodes.node(0).unwrap().memory().room().set_share(1 << 20);
    let (primary, replica) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
    let room = cluster.nodes.node(primary).unwrap().memory().room().clone();
    room.set(Allowance { new_work: 0, begun_work: 1 << 20, ..Allowance::UNLIMITED });
    let script = |bytes: usize| {
        format!("EVAL \"local n = redis.call('INCR', KEYS[1]) pcall(string.rep, 'x', {bytes}) return n\" 1 {{t}}\n")
    };
    let [hungry, small] = [1_200_000, 10].map(|bytes| {
        let socket = cluster.open_socket(replica, usize::MAX);
        cluster.send_bytes(socket, script(bytes).as_bytes());
        cluster.run_for(300);
        socket
    });
    assert_eq!([hungry, small].map(|socket| cluster.read_bytes(socket)), [&b""[..], b":1\r\n"]);
    room.set(Allowance::UNLIMITED);
    cluster.run_for(300);
    assert_eq!(cluster.read_bytes(hungry), &b":2\r\n"[..]);
}

/// Rule M7, room.
#[test]
fn a_script_on_the_node_of_its_client_reserves_a_large_heap_before_it_allocates() {
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 746);
    let room = cluster.nodes.node(0).unwrap().memory().room().clone();
    room.set(Allowance { ceiling: usize::MAX, ..Allowance::NONE });
    let [hungry, small] = [1_200_000, 10].map(|bytes| {
        let socket = cluster.open_socket(0, usize::MAX);
        cluster.send_bytes(socket, format!("EVAL \"return #string.rep('x', {bytes})\" 0\n").as_bytes());
        cluster.run_for(300);
        socket
    });
    assert_eq!([hungry, small].map(|socket| cluster.read_bytes(socket)), [&b""[..], b":10\r\n"]);
    room.set(Allowance { new_work: 0, begun_work: 1 << 20, ..Allowance::UNLIMITED });
    cluster.run_for(300);
    assert_eq!(cluster.read_bytes(hungry), &b":1200000\r\n"[..]);
}

/// Rule M5, memory of tasks. Each command may copy more than a share of 1 MiB, although its keys are missing.
#[test]
fn scripts_and_transactions_that_read_many_keys_take_turns() {
    let keys: Vec<_> = (0..300).map(|key| format!("key{key}")).collect();
    let gets = keys.iter().map(|key| format!("GET {key}\n")).collect::<Vec<_>>().concat();
    for command in [
        format!("EVAL \"return redis.call('MGET', unpack(KEYS))\" 300 {}\n", keys.join(" ")),
        format!("MULTI\n{gets}EXEC\n"),
        format!("MULTI\n{}EXEC\n", gets.replace("GET", "SET").replace('\n', " x XX GET\n")),
        format!("WATCH other\nMULTI\n{gets}EXEC\n"),
    ] {
        let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 744);
        cluster.nodes.node(0).unwrap().memory().room().set_share(1 << 20);
        cluster.world.network.extra_delay[1][0] += 40;
        let sockets = [(); 4].map(|()| cluster.open_socket(0, usize::MAX));
        for socket in sockets {
            cluster.send_bytes(socket, command.as_bytes());
        }
        let mut ends = Vec::new();
        for millis in 0..2000 {
            cluster.run_for(1);
            let has_ended = |socket: &&u64| cluster.read_bytes(**socket).ends_with(b"$-1\r\n");
            ends.extend(sockets.iter().filter(has_ended).map(|_| millis));
        }
        assert!(ends.len() == 4 && ends[3] >= ends[0] + 3 * 40, "{command:.20}: {ends:?}");
    }
}

/// Rule M5, memory of tasks.
#[test]
fn a_long_script_keeps_no_memory_for_its_earlier_reads() {
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 745);
    let keys = (0..300).map(|key| format!(" key{key}")).collect::<Vec<_>>().concat();
    let script = "redis.call('MGET', unpack(KEYS)) for i = 1, 1e6 do redis.call('INCR', 'n' .. i % 99) end";
    let long = cluster.open_socket(0, usize::MAX);
    cluster.send_bytes(long, format!("EVAL \"{script}\" 300{keys}\n").as_bytes());
    cluster.run_for(2500);
    let short = cluster.open_socket(0, usize::MAX);
    cluster.send_bytes(short, format!("MULTI\nMGET{keys}\nEXEC\n").as_bytes());
    cluster.run_for(500);
    assert!(cluster.read_bytes(short).ends_with(b"$-1\r\n") && cluster.read_bytes(long).is_empty());
}

/// Rule M5, memory of tasks. Each union of 5 MB is too slow for isolation, and far below the maximum value size.
#[test]
fn large_unions_run_through_one_node_at_a_time() {
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 1 << 30, ..ClusterSpec::THREE_NODES }, 746);
    for batch in 0..75 {
        let members: Vec<_> = (0..1000).map(|member| format!("1 {batch:08}{member:08}")).collect();
        cluster.ask(0, &format!("ZADD scores {}", members.join(" ")));
    }
    cluster.answers.clear();
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        cluster.world.network.extra_delay[from][to] += 20;
    }
    for host in 0..3 {
        cluster.begin(host, &words(&format!("ZUNIONSTORE union{host} 1 scores")));
    }
    let ends = answer_times(&mut cluster, 3);
    assert_eq!(cluster.answers, vec![Reply::Integer(75_000); 3]);
    assert!(ends[2] >= ends[0] + 300, "{ends:?}");
}

/// Rule M5, memory of tasks. The keys are short, because a reply that is fetched reserves memory anyway.
#[test]
fn long_lists_of_keys_are_collected_one_after_another() {
    const KEYS: usize = 4000;
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 743);
    for key in 0..KEYS {
        cluster.begin(0, &words(&format!("SET {key} x")));
        cluster.run_for(1);
    }
    cluster.run_for(500);
    cluster.world.network.extra_delay[1][0] += 20;
    cluster.nodes.node(0).unwrap().memory().room().set(Allowance { new_work: 0, ..Allowance::UNLIMITED });
    cluster.answers.clear();
    for _ in 0..4 {
        cluster.begin(0, &words("KEYS *"));
    }
    let ends = answer_times(&mut cluster, 4);
    assert!(ends.windows(2).all(|pair| pair[1] >= pair[0] + 20), "{ends:?}");
    assert!(cluster.answers.iter().all(|reply| matches!(reply, Reply::Array(keys) if keys.len() == KEYS)));

    // A list reserves all its keys, and not only those of one step.
    cluster.nodes.node(0).unwrap().memory().room().set(Allowance::UNLIMITED);
    cluster.begin(0, &words("KEYS *"));
    let reserved = (0..200).map(|_| {
        cluster.run_for(1);
        cluster.nodes.node(0).unwrap().memory().task_bytes()
    });
    let most = reserved.max().unwrap();
    assert!(most >= KEYS * size_of::<Reply>(), "{most}");
}
