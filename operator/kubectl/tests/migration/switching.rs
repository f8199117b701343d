//! Moving an application that is in use.

use std::{
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use mizuya_testkit::{Cluster, Redis};

use crate::{
    application::Application,
    contents::{assert_equal, repeat, run},
    program::{Migration, one_node, url},
};

#[test]
#[ignore = "needs Redis"]
fn an_application_migrates_in_and_out_under_logins_logouts_and_counters() {
    let redis = Redis::start();
    let cluster = Cluster::new(3).started();
    let application = Application::default().start(redis.address());
    application.serve(1500);

    // The rate makes the scan overlap with many writes.
    let migration = Migration::start(redis.address(), cluster.client_address(1), &["--rate", "1000"]).following();
    application.serve(500);
    let application = application.stop();
    let printed = migration.finish();
    assert_equal(redis.address(), cluster.client_address(2));
    assert!(printed.contains("all keys are equal"), "{printed}");
    assert!(printed.contains("copying [") && printed.contains(", lag "), "{printed}");

    // The former Redis still has the sessions of users who log out from now on.
    let application = application.start(cluster.client_address(2));
    application.serve(500);
    let migration = Migration::start(cluster.client_address(3), redis.address(), &["--replace"]).following();
    application.serve(500);
    let application = application.stop();
    migration.finish();
    assert_equal(cluster.client_address(1), redis.address());

    let application = application.start(redis.address());
    application.serve(500);
    application.stop();
}

#[test]
#[ignore = "needs Redis"]
fn a_migration_does_not_end_while_the_source_is_written() {
    let redis = Redis::start();
    let cluster = one_node();
    let application = Application::default().start(redis.address());
    let mut migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    migration.press_enter();
    migration.until_printed("Not finished: the source is still being written, such as ");
    application.stop();
    migration.finish();
    assert_equal(redis.address(), cluster.client_address(1));
}

#[test]
#[ignore = "needs Redis"]
fn the_comparison_names_what_was_changed_in_the_target_and_reverts_nothing() {
    let redis = Redis::start();
    let cluster = one_node();
    run(&mut redis.client(), "MSET same 1 value 1 gone 1\nSET ttl 1 EX 9000\nHSET hash a 1\nRPUSH list a b");
    let mut migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    let writes =
        "INCR value\nDEL gone\nEXPIRE ttl 8000\nHSET hash b 2\nLMOVE list list LEFT RIGHT\nSELECT 5\nSET new 1";
    run(&mut cluster.client(1), writes);
    migration.press_enter();
    migration.fails_with(&[
        "value in database 0: the values differ",
        "hash in database 0: the values differ",
        "list in database 0: the values differ",
        "gone in database 0: missing in the target",
        "ttl in database 0: the TTLs differ",
        "new in database 5: exists only in the target",
        "6 keys differ",
    ]);
    cluster.client(1).expect(&[("GET value", "$1 2"), ("SELECT 5", "+OK"), ("GET new", "$1 1")]);
}

#[test]
#[ignore = "needs Redis"]
fn keys_that_keep_expiring_do_not_delay_the_end() {
    let redis = Redis::start();
    let cluster = one_node();
    // Twenty keys expire in each second, for longer than the test may take.
    repeat(&mut redis.client(), 6000, |number| format!("SET page:{number} text PX {}", 1 + number * 50));
    run(&mut redis.client(), "SET lasting text EX 9000");
    Migration::start(redis.address(), cluster.client_address(1), &[]).following().finish();
    cluster.client(1).expect(&[("GET lasting", "$4 text"), ("EXISTS page:0 page:1", ":0")]);
}

#[test]
#[ignore = "needs Redis"]
fn a_script_finishes_with_a_line_and_cannot_forget_to() {
    let redis = Redis::start();
    let cluster = one_node();
    run(&mut redis.client(), "SET a 1");
    let command = |flags| Migration::command(&url(redis.address()), &url(cluster.client_address(1)), flags);
    Migration::spawn(command(&[]).stdin(Stdio::null())).fails_with(&["standard input is closed"]);
    let printed = Migration::spawn(&mut command(&["--replace", "-o", "json"])).finish();
    let outcome: serde_json::Value = serde_json::from_str(&printed[printed.find('{').unwrap()..]).unwrap();
    assert_eq!([&outcome["compared"], &outcome["different"]], [1, 0]);
}

#[test]
#[ignore = "needs Redis"]
fn a_large_key_that_keeps_changing_is_not_copied_again_for_each_page() {
    const PAGES: usize = 100;
    let (source, target) = (Redis::start(), Redis::start());
    let mut client = source.client();
    repeat(&mut client, PAGES * 500, |number| format!("SET key:{number} 1"));
    repeat(&mut client, 100_000, |number| format!("ZADD board {number} member:{number}"));
    let is_copied = AtomicBool::new(false);
    let migration = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_copied.load(Ordering::Relaxed) {
                client.ask("ZINCRBY board 1 member:0");
                thread::sleep(Duration::from_millis(10));
            }
        });
        let mut migration = Migration::start(source.address(), target.address(), &["--rate", "1000000"]);
        migration.until_printed("comparing");
        is_copied.store(true, Ordering::Relaxed);
        migration
    });
    let statistics = source.client().ask("INFO commandstats");
    migration.following().finish();
    assert_equal(source.address(), target.address());
    let scans: usize =
        statistics.split("cmdstat_zscan:calls=").nth(1).unwrap().split(',').next().unwrap().parse().unwrap();
    // One read takes about 200 calls.
    assert!(scans < 200 * PAGES / 10, "{scans}");
}
