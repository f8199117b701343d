//! What can't be migrated is named, and fails the migration.

use std::time::Duration;

use mizuya_settings::{KeyRule, MapSettings, Settings};
use mizuya_testkit::{Cluster, Redis};

use crate::{
    contents::{assert_equal, repeat, run},
    program::{Migration, one_node, url},
};

#[test]
#[ignore = "needs Redis"]
fn keys_that_a_cache_cannot_hold_are_named_and_the_others_are_copied() {
    let redis = Redis::start_with(&["--databases", "32"]);
    let cluster = one_node();
    let mut source = redis.client();
    run(&mut source, "SET good 1\nXADD jobs * a b\nSETRANGE long 9000000 x");
    repeat(&mut source, 100, |number| format!("HSET wide {number} {}", "x".repeat(100_000)));
    run(&mut source, "SELECT 20\nSET far 1");
    let reasons = [
        "jobs in database 0: the type stream is not supported",
        "long in database 0: the value is larger than 8.0Mi",
        "wide in database 0: the target replies ",
        "far in database 20: the target has no such database",
    ];
    Migration::start(redis.address(), cluster.client_address(1), &["--once"])
        .fails_with(&[&reasons[..], &["comparison: 5,", "4 keys differ"]].concat());
    assert_eq!(cluster.client(1).ask_strings("KEYS *"), ["good"]);

    // The warnings come while the writers still run, and the user can remove their causes.
    let migration = Migration::start(redis.address(), cluster.client_address(1), &["--replace"]).following();
    for reason in reasons {
        assert!(migration.output().contains(&format!("warning: cannot copy {reason}")), "{reason}");
    }
    run(&mut source, "MOVE far 3\nSELECT 0\nDEL jobs wide\nSET long short");
    migration.finish();
    assert_equal(redis.address(), cluster.client_address(1));
}

#[test]
#[ignore = "needs Redis"]
fn a_target_with_keys_is_changed_only_on_request_and_only_within_the_scope() {
    let redis = Redis::start_with(&["--databases", "32"]);
    let cluster = one_node();
    let to = cluster.client_address(1);
    run(&mut redis.client(), "MSET a*:1 new ab:1 new\nSELECT 20\nSET far new");
    let mut target = cluster.client(1);
    run(&mut target, "MSET a*:1 old a*:2 old ab:1 old");
    Migration::start(redis.address(), to, &[]).fails_with(&["the target is not empty", "--replace"]);
    target.expect(&[("MGET a*:1 a*:2 ab:1", "*3 $3 old $3 old $3 old"), ("DBSIZE", ":3")]);

    let migration = Migration::start(redis.address(), to, &["--replace", "--prefix", "a*", "--database=0"]).following();
    run(&mut redis.client(), "MSET a*:3 new ab:3 new\nSELECT 1\nSET a*:4 new");
    migration.finish();
    target.expect(&[("MGET a*:1 a*:2 a*:3 ab:1", "*4 $3 new $-1 $3 new $3 old"), ("DBSIZE", ":3")]);

    let far = format!("{}/20", url(redis.address()));
    Migration::spawn(&mut Migration::command(&far, &url(to), &["--database=1", "--once"])).succeeds();
    target.expect(&[("DBSIZE", ":3"), ("SELECT 1", "+OK"), ("KEYS *", "*1 $3 far")]);
}

#[test]
#[ignore = "needs Redis"]
fn stale_values_in_the_target_count_as_keys_and_are_replaced() {
    let redis = Redis::start();
    run(&mut redis.client(), "SET page:kept new");
    let rule = KeyRule { prefix: "page:".to_owned(), serve_stale: Duration::from_mins(10), ..KeyRule::default() };
    let maps = vec![MapSettings { rules: vec![rule], ..MapSettings::default() }];
    let cluster = Cluster::new(1).with(move |settings| Settings { maps: maps.clone(), ..settings }).started();
    let mut target = cluster.client(1);
    run(&mut target, "MSET page:kept old page:expired old page:old:1 old");
    run(&mut target, "INVALIDATE page:kept page:expired\nINVALIDATEPREFIX page:old:");
    // The first read of a stale value is a miss, and takes the lease.
    let read = "MGET page:kept page:expired page:old:1";
    target.expect(&[("KEYS *", "*0"), (read, "*3 $-1 $-1 $-1")]);
    cluster.client(1).expect(&[(read, "*3 $3 old $3 old $3 old")]);

    let migrate = |flags| Migration::start(redis.address(), cluster.client_address(1), flags);
    migrate(&["--once"]).fails_with(&["the target is not empty"]);
    migrate(&["--once", "--replace"]).succeeds();
    for _ in 0..2 {
        cluster.client(1).expect(&[(read, "*3 $3 new $-1 $-1")]);
    }

    // Another client leaves a stale value after the comparison.
    let migration = migrate(&["--replace"]).following();
    run(&mut target, "SET page:late old\nINVALIDATE page:late");
    migration.finish();
    for _ in 0..2 {
        cluster.client(1).expect(&[("GET page:late", "$-1")]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_target_that_evicts_or_is_full_fails_the_migration() {
    let redis = Redis::start();
    repeat(&mut redis.client(), 400, |number| format!("SET page:{number} {}", "x".repeat(50_000)));
    let small = Cluster::new(1).with(|settings| Settings { max_memory: Some(8 << 20), ..settings }).started();
    Migration::start(redis.address(), small.client_address(1), &["--once"]).fails_with(&[
        "missing in the target",
        "the target has evicted",
        "more keys",
    ]);
    let full = Redis::start_with(&["--maxmemory", "8mb"]);
    Migration::start(redis.address(), full.address(), &["--once"]).fails_with(&["the target replies OOM"]);
}

#[test]
#[ignore = "needs Redis"]
fn a_migration_to_the_same_server_or_from_a_replica_is_refused() {
    let cluster = Cluster::new(2).started();
    run(&mut cluster.client(1), "SET a 1");
    Migration::start(cluster.client_address(1), cluster.client_address(2), &["--replace"])
        .fails_with(&["the same server"]);
    cluster.client(1).expect(&[("KEYS *", "*1 $1 a")]);
    let replica = Redis::start_with(&["--replicaof", "127.0.0.1", "1"]);
    Migration::start(replica.address(), cluster.client_address(1), &["--replace"]).fails_with(&["is a replica"]);
}

#[test]
#[ignore = "needs Redis"]
fn a_collection_that_a_rule_hides_is_not_taken_for_deleted() {
    let redis = Redis::start();
    let rules = vec![KeyRule { prefix: "page:".to_owned(), shadow: true, ..KeyRule::default() }];
    let maps = vec![MapSettings { rules, ..MapSettings::default() }];
    let cluster = Cluster::new(1).with(move |settings| Settings { maps: maps.clone(), ..settings }).started();
    run(&mut cluster.client(1), "SET page:text a\nRPUSH page:list a");
    Migration::start(cluster.client_address(1), redis.address(), &["--once"])
        .fails_with(&["page:list in database 0: a rule such as shadow hides the elements"]);
    redis.client().expect(&[("GET page:text", "$1 a")]);
}

#[test]
#[ignore = "needs Redis"]
fn the_payloads_of_redis_are_refused_with_the_name_of_the_command_that_works() {
    let redis = Redis::start();
    let cluster = one_node();
    let to = cluster.client_address(1);
    let mut source = redis.client();
    run(&mut source, "SET text a\nHSET hash a b");
    for key in ["text", "hash"] {
        let reply = source.ask_text(&format!("MIGRATE {} {} {key} 0 60000", to.ip(), to.port()));
        assert!(reply.contains("Redis' DUMP payloads aren't supported; use `kubectl mizuya migrate`"), "{reply}");
    }
    source.expect(&[("DBSIZE", ":2")]);
    cluster.client(1).expect(&[("RESTORE key 0 'a damaged payload'", "-ERR DUMP payload version or checksum")]);
}

#[test]
#[ignore = "needs Redis"]
fn a_selection_without_keys_is_a_mistake_and_deletes_nothing() {
    let [source, empty, target] = [(); 3].map(|()| Redis::start());
    run(&mut source.client(), "SET session:1 a");
    run(&mut target.client(), "SET kept a");
    for (from, flag) in [(&source, "--prefix=session:*"), (&source, "--database=3"), (&empty, "--replace")] {
        Migration::start(from.address(), target.address(), &[flag, "--once"]).fails_with(&["has no key to migrate"]);
    }
    target.client().expect(&[("EXISTS kept", ":1")]);
}
