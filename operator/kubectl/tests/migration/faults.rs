//! What happens to the source and the target during a migration.

use std::time::Duration;

use mizuya_settings::{Restore, Settings};
use mizuya_testkit::{Cluster, Redis, wait_until};

use crate::{
    application::Application,
    contents::{assert_equal, contents, repeat, run, until_equal},
    program::{Migration, one_node},
};

#[test]
#[ignore = "needs Redis"]
fn flushes_swaps_new_databases_and_changes_during_a_disconnect_reach_the_target() {
    let redis = Redis::start();
    let cluster = one_node();
    let mut source = redis.client();
    repeat(&mut source, 300, |number| format!("SELECT {}\nSET key:{} {number}", number % 3, number / 2));
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    for change in [
        "SELECT 9\nSET first-of-its-database 1",
        "SELECT 0\nMOVE key:0 7\nRENAME key:1 renamed\nDEL key:3\nRPUSH key:3 another type",
        "SWAPDB 0 1",
        "SWAPDB 2 12",
        "SELECT 1\nFLUSHDB\nSET after-the-flush 1",
        "CLIENT KILL TYPE normal\nDEL after-the-flush\nSET while-disconnected 1",
        "MULTI\nCLIENT KILL TYPE normal\nFLUSHALL\nSET flushed-while-disconnected 1\nEXEC",
        "FLUSHALL\nSET last 1",
    ] {
        run(&mut source, change);
        until_equal(redis.address(), cluster.client_address(1));
    }
    migration.finish();
}

#[test]
#[ignore = "needs Redis"]
fn a_swap_that_info_cannot_report_fails_the_comparison() {
    let redis = Redis::start_with(&["--rename-command", "INFO", ""]);
    let cluster = one_node();
    run(&mut redis.client(), "SET key 0\nSELECT 1\nSET key 1");
    let mut migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    assert!(migration.output().contains("the pause will compare all keys, because the source forbids INFO"));
    run(&mut redis.client(), "SWAPDB 0 1");
    migration.press_enter();
    migration.fails_with(&["key in database 0: the values differ", "key in database 1: the values differ"]);
}

#[test]
#[ignore = "needs Redis"]
fn a_cache_is_migrated_while_its_nodes_are_restarted() {
    let redis = Redis::start();
    let mut cluster = Cluster::new(3).started();
    let application = Application::default().start(cluster.client_address(3));
    application.serve(500);
    let migration = Migration::start(cluster.client_address(1), redis.address(), &[]).following();
    for member in [2, 1] {
        cluster.restart(member);
        application.serve(100);
    }
    application.stop();
    cluster.kill(2);
    migration.finish();
    assert_equal(cluster.client_address(3), redis.address());
}

#[test]
#[ignore = "needs Redis"]
fn a_target_that_restarts_empty_is_filled_again() {
    let redis = Redis::start();
    let mut cluster = one_node();
    repeat(&mut redis.client(), 1000, |number| format!("RPUSH list:{} {number}", number % 100));
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    cluster.kill(1);
    cluster.start(1);
    cluster.settled();
    migration.finish();
    assert_equal(redis.address(), cluster.client_address(1));
}

#[test]
#[ignore = "needs Redis"]
fn a_source_that_restarts_empty_does_not_empty_the_target() {
    let redis = Redis::start();
    let mut cluster = one_node();
    run(&mut cluster.client(1), "SET session a");
    let mut migration = Migration::start(cluster.client_address(1), redis.address(), &[]).following();
    cluster.kill(1);
    migration.press_enter();
    cluster.start(1);
    migration.fails_with(&["has restarted", "repeat with --replace"]);
    redis.client().expect(&[("GET session", "$1 a")]);
}

#[test]
#[ignore = "needs Redis"]
fn a_source_that_restarts_from_an_older_snapshot_deletes_nothing_in_the_target() {
    let mut redis = Redis::start();
    let cluster = one_node();
    run(&mut redis.client(), "MSET a 1 b 1 c 1\nSAVE\nSET newer 1");
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    redis.crash_and_restart();
    migration.fails_with(&["has restarted"]);
    redis.client().expect(&[("DBSIZE", ":3")]);
    cluster.client(1).expect(&[("DBSIZE", ":4")]);
}

#[test]
#[ignore = "needs Redis"]
fn a_source_whose_losses_would_go_unnoticed_is_not_scanned_again() {
    let mut redis = Redis::start_with(&["--rename-command", "INFO", ""]);
    let cluster = one_node();
    // A full sync from another server sends the same invalidation as a flush.
    for lose in [Redis::crash_and_restart, |redis: &mut Redis| run(&mut redis.client(), "FLUSHALL")] {
        run(&mut redis.client(), "SET session a");
        let migration = Migration::start(redis.address(), cluster.client_address(1), &["--replace"]).following();
        lose(&mut redis);
        migration.fails_with(&["without `+info`"]);
        cluster.client(1).expect(&[("GET session", "$1 a")]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_source_that_forgets_its_former_primary_is_migrated() {
    let redis = Redis::start();
    let cluster = one_node();
    run(&mut redis.client(), "SET session a\nREPLICAOF 127.0.0.1 1\nREPLICAOF NO ONE");
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    // The first replica makes Redis create a backlog, with new IDs.
    let address = redis.address();
    let _replica = Redis::start_with(&["--replicaof", &address.ip().to_string(), &address.port().to_string()]);
    redis.client().ask_until("INFO replication", |info| info.contains("master_replid2:0000000000"));
    migration.finish();
}

#[test]
#[ignore = "needs Redis"]
fn the_partitions_that_a_cache_loses_stay_in_the_target() {
    let redis = Redis::start();
    let mut cluster = Cluster::new(3).started();
    repeat(&mut cluster.client(1), 1000, |number| format!("SET key:{number} 1"));
    let mut migration = Migration::start(cluster.client_address(1), redis.address(), &[]).following();
    cluster.kill(2);
    cluster.kill(3);
    cluster.start(2);
    cluster.start(3);
    cluster.settled();
    migration.until_printed("the source has lost data");
    migration.fails_with(&[]);
    redis.client().expect(&[("DBSIZE", ":1000")]);
}

#[test]
#[ignore = "needs Redis"]
fn partitions_that_return_from_an_older_snapshot_end_the_migration() {
    let redis = Redis::start();
    let snapshot_interval = Duration::from_millis(200);
    let lossy = move |it| Settings { restore: Restore::Lossy, snapshot_interval, ..it };
    let mut cluster = Cluster::new(3).with_volumes().with(lossy).started();
    repeat(&mut cluster.client(1), 1000, |number| format!("SET key:{number} 1"));
    let mut migration = Migration::start(cluster.client_address(1), redis.address(), &[]).following();
    for member in [2, 3] {
        let snapshots = || cluster.metric(member, "mizuya_snapshots_total").unwrap();
        let before = snapshots();
        wait_until("a snapshot has all keys", snapshots, |count| *count >= before + 2);
    }
    (2..=3).for_each(|member| cluster.kill(member));
    (2..=3).for_each(|member| cluster.start(member));
    cluster.settled();
    assert_eq!(cluster.total("mizuya_lost_partitions_total"), 0);
    migration.until_printed("the source has lost data");
    migration.fails_with(&[]);
}

#[test]
#[ignore = "needs Redis"]
fn a_source_that_was_a_replica_for_a_while_deletes_nothing_in_the_target() {
    let [redis, lagging] = [(); 2].map(|()| Redis::start_with(&["--repl-diskless-sync-delay", "0"]));
    let cluster = one_node();
    let demote_and_promote = || {
        run(&mut redis.client(), &format!("REPLICAOF {} {}", lagging.address().ip(), lagging.address().port()));
        redis.client().ask_until("INFO replication", |info| info.contains("master_link_status:up"));
        run(&mut redis.client(), "REPLICAOF NO ONE");
    };
    run(&mut lagging.client(), "SET old 1");
    demote_and_promote();
    run(&mut redis.client(), "SET new 1");
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    demote_and_promote();
    migration.fails_with(&["failed over"]);
    cluster.client(1).expect(&[("DBSIZE", ":2")]);
}

/// The second loss is as large as the first, and the counter has begun again in between.
#[test]
#[ignore = "needs Redis"]
fn a_cache_that_loses_its_partitions_again_does_not_empty_the_target() {
    let redis = Redis::start();
    let mut cluster = Cluster::new(1).with_volumes().started();
    let crash = |cluster: &mut Cluster| {
        cluster.kill(1);
        cluster.start(1);
        cluster.settled();
    };
    crash(&mut cluster);
    repeat(&mut cluster.client(1), 1000, |number| format!("SET key:{number} 1"));
    assert!(cluster.total("mizuya_lost_partitions_total") > 0);
    let migration = Migration::start(cluster.client_address(1), redis.address(), &[]).following();
    crash(&mut cluster);
    migration.fails_with(&["may have lost data again"]);
    redis.client().expect(&[("DBSIZE", ":1000")]);
}

#[test]
#[ignore = "needs Redis"]
fn what_the_source_evicts_is_deleted_in_the_target() {
    let redis = Redis::start_with(&["--maxmemory", "4mb", "--maxmemory-policy", "allkeys-random"]);
    let cluster = one_node();
    let write = |prefix| repeat(&mut redis.client(), 2000, |number| format!("SET {prefix}:{number} {:01000}", 0));
    write("early");
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    write("late");
    // The buffers of later reads would evict more.
    run(&mut redis.client(), "CONFIG SET maxmemory 0");
    migration.finish();
    assert!(contents(redis.address()).len() < 4000);
    assert_equal(redis.address(), cluster.client_address(1));
}

#[test]
#[ignore = "needs Redis"]
fn a_burst_of_writes_is_followed_without_loss() {
    let redis = Redis::start();
    let cluster = one_node();
    run(&mut redis.client(), "SET first 1");
    let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    run(&mut redis.client(), "EVAL \"for n = 1, 30000 do redis.call('SET', 'key:' .. n, n) end\" 0");
    assert!(migration.finish().contains("all keys are equal"));
    cluster.client(1).expect(&[("DBSIZE", ":30001")]);
}
