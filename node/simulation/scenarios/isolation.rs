//! Commands with keys in several partitions (rules X1 to X10, isolation).

use mizuya_cluster::{
    membership::member::Intent,
    task_resources::report::{Ending, Kind},
};
use mizuya_settings::Isolation;
use mizuya_store::{partition::partition_of, resp::Reply};
use rand::{SeedableRng, rngs::StdRng};

use super::transactions::words;
use crate::{
    cluster::Cluster,
    histories::{check_with, play_suite},
    nodes::host_of,
    spec::{ClusterSpec, FaultModel, Variation},
    world::PARTITIONS,
};

/// Adds 1 to each of its `ARGV`, in their order, by a read and a write.
const INCREMENT_ALL: &str =
    "for\t_,k\tin\tipairs(ARGV)do\tredis.call('SET',k,(redis.call('GET',k)or\t0)+1)end\treturn\t1";

/// A healthy cluster of three nodes, and for each host a key whose primary is there.
pub(super) fn cluster_with_keys(seed: u64) -> (Cluster, [String; 3]) {
    with_keys(Cluster::healthy(ClusterSpec::THREE_NODES, seed))
}

pub(super) fn with_keys(mut cluster: Cluster) -> (Cluster, [String; 3]) {
    cluster.run_for(1000);
    let routing = cluster.nodes.node(0).unwrap().routing().clone();
    let primary = |key: &String| host_of(routing.primary(partition_of(key.as_bytes(), PARTITIONS)).unwrap());
    let keys = [0, 1, 2].map(|host| (0..1000).map(|n| format!("key{n}")).find(|key| primary(key) == host).unwrap());
    (cluster, keys)
}

impl Cluster {
    fn expired_leases(&self) -> u64 {
        self.nodes.processes().map(|process| process.node.task_resources().report.expired_leases()).sum()
    }

    pub(super) fn run_until_answers(&mut self, count: usize) -> Vec<Reply> {
        self.wait_until("all answers", |c| c.answers.len() >= count);
        std::mem::take(&mut self.answers)
    }

    /// Starts a script on host 0, and pauses that host for `millis` as soon as it has sent its first `Run`.
    pub(super) fn begin_and_pause(&mut self, script: &str, millis: u64) {
        // From then on the node knows the script, and need not store it.
        self.ask(0, &format!("EVAL if(ARGV[1])then\t{script}\tend 0"));
        self.begin(0, &words(&format!("EVAL if(ARGV[1])then\t{script}\tend 0 go")));
        self.flush_now(0);
        self.pause(0, millis);
        self.run_for(30);
    }
}

/// Random histories of the fault models that lose no acknowledged write: rolls, scaling, crashes, pauses and network
/// faults.
#[test]
fn no_history_violates_strict_serializability() {
    play_suite(500, |seed| {
        let (model, spec) = FaultModel::draw(&mut StdRng::seed_from_u64(seed));
        if matches!(model, FaultModel::PlannedOnly | FaultModel::Linearizable) && !spec.evicts() {
            check_with(seed, |cluster| {
                cluster.isolation = Isolation::Strict;
                cluster.spec.variation = Variation::None;
                cluster.clients.use_logs();
            });
        }
    });
}

#[test]
fn scripts_that_use_the_same_keys_in_opposite_orders_all_finish_soon() {
    for seed in 900..905 {
        let (mut cluster, [a, b, c]) = cluster_with_keys(seed);
        for n in 0..30 {
            let keys = [format!("{a} {b} {c}"), format!("{c} {b} {a}")];
            cluster.begin(n % 3, &words(&format!("EVAL {INCREMENT_ALL} 0 {}", keys[n % 2])));
        }
        assert_eq!(cluster.run_until_answers(30), vec![Reply::Integer(1); 30], "seed {seed}");
        assert_eq!([a, b, c].map(|key| cluster.ask(0, &format!("GET {key}"))), [(); 3].map(|()| Reply::text("30")));
        let retries: u64 =
            cluster.nodes.processes().map(|process| process.node.task_resources().report.retries()).sum();
        assert!(retries <= 30 * 6 && cluster.expired_leases() == 0, "seed {seed}: {retries} retries");
    }
}

/// At any time, some reader holds a shared lock.
#[test]
fn readers_do_not_starve_a_writer() {
    let (mut cluster, [_, b, c]) = cluster_with_keys(910);
    let read = format!("EVAL for\ti=1,5\tdo\tredis.call('MGET',ARGV[1],ARGV[2])end\treturn\t0 0 {b} {c}");
    for millis in 0..1000 {
        cluster.begin(0, &words(&read));
        if millis == 50 {
            cluster.begin(1, &words(&format!("SET {b} 1")));
        }
        cluster.run_for(1);
    }
    assert!(cluster.answers.contains(&Reply::OK));
}

#[test]
fn a_command_that_waits_for_a_lock_holds_up_its_own_connection_only() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(920);
    cluster.begin_and_pause(&format!("redis.call('SET','{b}','script')"), 300);
    let socket = cluster.send_lines(2, &format!("SET {b} data"));
    cluster.run_for(10);
    cluster.send_bytes(socket, format!("SET {{{b}}}ready 1\n").as_bytes());
    cluster.run_for(50);
    assert_eq!(cluster.ask(1, &format!("GET {{{b}}}ready")), Reply::Nil);
    cluster.run_for(500);
    assert_eq!(
        cluster.ask(1, &format!("MGET {b} {{{b}}}ready")),
        Reply::Array(vec![Reply::text("data"), Reply::text("1")])
    );
}

/// Increments `KEYS[1]`, and the keys that `ARGV` names.
const INCREMENT_KEY: &str =
    "local\tn=redis.call('INCR',KEYS[1])for\t_,k\tin\tipairs(ARGV)do\tredis.call('INCR',k)end\treturn\tn";

#[test]
fn a_known_script_on_its_primary_waits_for_the_replica_and_may_still_need_another_partition() {
    let (mut cluster, [a, b, _]) = cluster_with_keys(921);
    let local = format!("EVAL {INCREMENT_KEY} 1 {a}");
    assert_eq!(cluster.ask(0, &local), Reply::Integer(1));
    cluster.begin(0, &words(&local));
    assert!(cluster.answers.is_empty(), "answered before the replica has the write");
    assert_eq!(cluster.run_until_answers(1), [Reply::Integer(2)]);
    assert_eq!(cluster.ask(0, &format!("EVAL {INCREMENT_KEY} 1 {b}")), Reply::Integer(1));
    assert_eq!(cluster.ask(0, &format!("{local} {b}")), Reply::Integer(3));
    assert_eq!(cluster.ask(0, &local), Reply::Integer(4));
    assert_eq!(cluster.ask(0, &format!("GET {b}")), Reply::text("2"));
}

#[test]
fn a_known_script_waits_for_a_locked_key_and_counts_once() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(922);
    let script = format!("EVAL {INCREMENT_KEY} 1 {b}");
    assert_eq!(cluster.ask(1, &script), Reply::Integer(1));
    cluster.begin_and_pause(&format!("redis.call('SET','{{{b}}}locked',10)"), 300);
    cluster.begin(1, &words(&format!("{script} {{{b}}}locked")));
    cluster.run_for(50);
    assert!(cluster.answers.is_empty(), "{:?}", cluster.answers);
    assert!(cluster.run_until_answers(2).contains(&Reply::Integer(2)));
    assert_eq!(cluster.ask(1, &format!("GET {{{b}}}locked")), Reply::text("11"));
}

/// This happens to commands that are pipelined after a script that needs other partitions for the first time.
#[test]
fn a_commit_passes_the_commands_that_wait_for_it() {
    let (mut cluster, [a, b, _]) = cluster_with_keys(924);
    cluster.world.network.extra_delay[1][0] = 50;
    let script = format!("EVAL redis.call('INCR','{b}')redis.call('INCR','{a}') 0");
    cluster.ask(0, &script);
    cluster.begin(0, &words(&script));
    cluster.begin(0, &words(&format!("INCR {b}")));
    let answers = cluster.run_until_answers(2);
    assert!(answers.contains(&Reply::Nil) && answers.contains(&Reply::Integer(3)), "{answers:?}");
}

/// The commit for `c` is slower than that for `b`.
#[test]
fn a_client_that_has_seen_one_write_of_a_script_sees_the_other() {
    let (mut cluster, [_, b, c]) = cluster_with_keys(927);
    cluster.world.network.extra_delay[0][2] = 100;
    cluster.begin(0, &words(&format!("EVAL {INCREMENT_ALL} 0 {b} {c}")));
    while cluster.execute(1, &words(&format!("GET {b}"))) != Some(Reply::text("1")) {
        cluster.run_for(5);
    }
    assert_ne!(cluster.execute(2, &words(&format!("GET {c}"))), Some(Reply::Nil));
}

#[test]
fn a_commit_does_not_bring_back_a_flushed_value() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(930);
    cluster.ask(1, &format!("SET {b} old"));
    cluster.begin_and_pause(&format!("redis.call('APPEND','{b}','er')"), 300);
    cluster.begin(1, &words("FLUSHDB"));
    cluster.run_until_answers(2);
    assert_eq!(cluster.ask(1, &format!("GET {b}")), Reply::Nil);
}

/// Expiry removes the hash between the script's commands.
#[test]
fn a_key_that_expires_under_a_lock_is_committed_whole() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(940);
    cluster.ask(1, &format!("HSET {b} old 1"));
    cluster.ask(1, &format!("PEXPIRE {b} 200"));
    cluster.begin_and_pause(&format!("redis.call('HSET','{b}','new',2)redis.call('PERSIST','{b}')"), 350);
    assert_eq!(cluster.run_until_answers(1), [Reply::Nil]);
    assert_eq!(cluster.ask(1, &format!("HLEN {b}")), Reply::Integer(2));
    cluster.run_for(500);
    assert!(cluster.check_at_rest().is_none());
}

#[test]
fn the_locks_of_a_dead_owner_end_when_it_is_declared_down() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(950);
    cluster.begin_and_pause(&format!("redis.call('SET','{b}','script')"), 300);
    cluster.crash(0);
    assert_eq!(cluster.ask(1, &format!("GET {b}")), Reply::Nil);
    assert_eq!(cluster.expired_leases(), 0, "the owner is declared down before the lease ends");
}

#[test]
fn the_read_locks_of_a_stalled_attempt_end_with_their_lease() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(951);
    cluster.begin_and_pause(&format!("redis.call('GET','{b}')"), 100);
    cluster.stall_connections(0);
    assert_eq!(cluster.ask(2, &format!("DEL {b}")), Reply::Integer(0));
    assert_eq!(cluster.expired_leases(), 1);
}

#[test]
fn a_client_that_leaves_releases_its_locks_at_once() {
    let (mut cluster, [a, b, c]) = cluster_with_keys(955);
    for _ in 0..5 {
        cluster.begin(0, &words(&format!("EVAL {INCREMENT_ALL} 0 {b} {c} {a} {b} {c}")));
    }
    cluster.run_for(20);
    cluster.drop_connections(0);
    cluster.run_for(3000);
    assert_eq!(cluster.expired_leases(), 0);
}

/// While the first reply is in flight, the lease of the script's lock expires, and a client changes `b` and then `c`.
#[test]
fn a_script_that_has_lost_a_lock_begins_again() {
    for (seed, reads_b_again) in [(960, false), (961, true)] {
        let (mut cluster, [_, b, c]) = cluster_with_keys(seed);
        cluster.faults.no_relays = true;
        let again = if reads_b_again { format!("redis.call('GET','{b}')") } else { String::new() };
        let script = format!("local\tb=redis.call('EXISTS','{b}'){again}return{{b,redis.call('EXISTS','{c}')}}");
        cluster.ask(0, &format!("EVAL {script} 0"));
        cluster.world.network.extra_delay[1][0] = 1100;
        cluster.begin(0, &words(&format!("EVAL {script} 0")));
        cluster.run_for(30);
        cluster.world.network.extra_delay[1][0] = 0;
        assert_eq!(cluster.execute(1, &words(&format!("SET {b} 1"))), None);
        cluster.run_for(1010);
        assert_eq!(cluster.execute(2, &words(&format!("SET {c} 1"))), None);
        let both = Reply::Array(vec![Reply::Integer(1); 2]);
        assert!(cluster.run_until_answers(3).contains(&both), "seed {seed}");
    }
}

/// Scripts hold locks on the node all the time while it hands over its partitions.
#[test]
fn a_handover_neither_splits_a_commit_nor_waits_for_a_lease() {
    for seed in 970..980 {
        let (mut cluster, _) = cluster_with_keys(seed);
        let mut sent = 0;
        for millis in 0..1500 {
            if millis == 100 {
                cluster.begin_leave(1, Intent::Restart);
            }
            if millis % 2 == 0 {
                let keys: Vec<_> = (0..6).map(|n| format!("{}:{n}", millis % 100)).collect();
                cluster.begin([0, 2][sent % 2], &words(&format!("EVAL {INCREMENT_ALL} 0 {}", keys.join(" "))));
                sent += 1;
            }
            cluster.run_for(1);
        }
        assert_eq!(cluster.nodes.primaries(1), 0, "seed {seed}");
        let failed: Vec<_> = cluster.run_until_answers(sent).into_iter().filter(Reply::is_error).collect();
        assert!(failed.is_empty() && cluster.expired_leases() == 0, "seed {seed}: {failed:?}");
    }
}

/// Each round crashes the primary of `c` at a later point of the script.
#[test]
fn a_script_whose_primary_dies_has_written_all_or_nothing_or_says_that_it_does_not_know() {
    let mut unknown = 0;
    for (seed, delay) in (1000..).zip(0..40) {
        let (mut cluster, [_, b, c]) = cluster_with_keys(seed);
        cluster.faults.no_automatic_restarts = true;
        cluster.begin(0, &words(&format!("EVAL return{{redis.call('INCR','{b}'),redis.call('INCR','{c}')}} 0")));
        cluster.run_for(delay);
        cluster.crash(2);
        let reply = cluster.run_until_answers(1).remove(0);
        cluster.run_for(5000);
        let counts = [b, c].map(|key| cluster.ask(0, &format!("INCRBY {key} 0")));
        if reply.starts_with("OUTCOMEUNKNOWN") {
            unknown +=
                cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, Ending::OutcomeUnknown);
            assert!(!counts.contains(&Reply::Integer(2)), "seed {seed}: {counts:?}");
        } else {
            assert_eq!(counts, [(); 2].map(|()| Reply::Integer((!reply.is_error()).into())), "seed {seed}: {reply:?}");
        }
    }
    assert!(unknown > 0);
}

#[test]
fn a_script_sees_its_own_deletions_and_sends_them_together() {
    let (mut cluster, [_, b, c]) = cluster_with_keys(1050);
    cluster.ask(1, &format!("SET {b} 1"));
    let deletions = format!("for\ti=1,2500\tdo\tredis.call('DEL','{c}'..i)end\tredis.call('DEL','{b}')");
    assert_eq!(cluster.ask(0, &format!("EVAL {deletions}return\tredis.call('EXISTS','{b}') 0")), Reply::Integer(0));
    assert_eq!(cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, Ending::Isolated), 1);
}

/// The round trips to the owner's own partitions take no simulated time.
#[test]
fn a_script_with_many_round_trips_is_isolated_as_long_as_they_are_quick() {
    let (mut cluster, [a, b, _]) = cluster_with_keys(1060);
    cluster.world.network.extra_delay[0][1] = 2;
    for (tag, ending) in [(a, Ending::Isolated), (b, Ending::TooLarge)] {
        cluster.ask(0, &format!("EVAL for\ti=1,500\tdo\tlocal\tn=redis.call('INCR','{{{tag}}}'..i)end 0"));
        assert_eq!(cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, ending), 1);
    }
}

/// Magento collects garbage like this. Here the script also writes each key that it has read, and reads it again.
#[test]
fn a_script_that_reads_1000_keys_over_slow_links_is_isolated() {
    let (mut cluster, [_, b, _]) = cluster_with_keys(1064);
    let key = format!("'{{{b}}}'..i");
    cluster.ask(0, &format!("EVAL for\ti=2,1000,2\tdo\tredis.call('SET',{key},1)end 0"));
    let counts = format!("local\tn=0\tfor\ti=1,1000\tdo\tn=n+redis.call('EXISTS',{key})");
    let fills =
        format!("if(i<10)then\tredis.call('SET',{key},1)n=n+1000*redis.call('EXISTS',{key})end\tend\treturn\tn");
    assert_eq!(cluster.ask(0, &format!("EVAL {counts}{fills} 0")), Reply::Integer(9500));
    assert_eq!(cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, Ending::TooLarge), 0);
}

/// With the longer delay, an attempt outlasts its first lease before it has taken 200 round trips.
#[test]
fn a_script_that_copies_1000_keys_is_isolated_however_slow_the_link_is() {
    for delay in [0, 15] {
        let (mut cluster, [a, b, _]) = cluster_with_keys(1065);
        cluster.world.network.extra_delay[0][1] = delay;
        let copy = format!("local\tv=redis.call('EXISTS','{{{b}}}'..i)redis.call('SET','{{{b}}}to'..i,v)");
        cluster.begin(0, &words(&format!("EVAL redis.call('GET','{a}')for\ti=1,1000\tdo\t{copy}end 0")));
        assert_eq!(cluster.run_until_answers(1), [Reply::Nil]);
        assert_eq!(cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, Ending::Isolated), 1);
    }
}

#[test]
fn a_script_with_many_round_trips_stays_isolated_when_a_primary_pauses() {
    let (mut cluster, [a, b, _]) = cluster_with_keys(1061);
    cluster.pause(1, 850);
    let reads = format!("redis.call('GET','{a}')redis.call('GET','{b}')for\ti=1,250\tdo\tredis.call('GET','{a}')end");
    cluster.ask(0, &format!("EVAL {reads} 0"));
    assert_eq!(cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, Ending::Isolated), 1);
}

/// Magento cleans a tag like this if it keeps a set of all pages.
#[test]
fn a_script_that_alternates_two_writes_on_3000_keys_is_isolated() {
    let (mut cluster, [_, b, c]) = cluster_with_keys(1062);
    let writes = format!("for\ti=1,3000\tdo\tredis.call('DEL','{c}'..i)redis.call('SADD','{b}',i)end");
    assert_eq!(cluster.ask(0, &format!("EVAL {writes}\treturn\tredis.call('SCARD','{b}') 0")), Reply::Integer(3000));
    assert_eq!(cluster.nodes.node(0).unwrap().task_resources().report.count_of(Kind::Script, Ending::Isolated), 1);
}

#[test]
fn a_long_script_ends_at_the_write_that_fails() {
    let (mut cluster, [a, b, c]) = cluster_with_keys(1063);
    cluster.ask(0, &format!("SADD {c} member"));
    let writes = format!("for\ti=1,200\tdo\tredis.call('INCR','{b}')redis.call('INCR',i==100\tand'{c}'or'{a}')end");
    assert!(cluster.ask(0, &format!("EVAL {writes} 0")).starts_with("WRONGTYPE"));
    assert_eq!([a, b].map(|key| cluster.ask(0, &format!("INCRBY {key} 0"))), [99, 100].map(Reply::Integer));
}
