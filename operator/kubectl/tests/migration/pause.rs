//! The pause compares only what has changed, and still finds every difference.

use mizuya_settings::Settings;
use mizuya_testkit::{Cluster, Redis, wait_until, wait_within};

use crate::{
    contents::{assert_equal, repeat, run, until_equal},
    program::{LIMIT, Migration, one_node},
};

const KEYS: usize = 5000;

fn filled() -> Redis {
    let redis = Redis::start();
    repeat(&mut redis.client(), KEYS, |number| format!("SET key:{number} {number} EX 9000"));
    redis
}

fn compared_in_pause(printed: &str) -> usize {
    printed.split("compared in the pause: ").nth(1).unwrap().lines().next().unwrap().parse().unwrap()
}

/// Counts a command's calls in the server itself.
fn calls(redis: &Redis, name: &str) -> usize {
    let statistics = redis.client().ask("INFO commandstats");
    statistics.split(&format!("cmdstat_{name}:calls=")).nth(1).unwrap().split(',').next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs Redis"]
fn the_pause_compares_only_the_keys_that_have_changed() {
    let redis = filled();
    let cluster = one_node();
    let mut migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    let before = ["scan", "type"].map(|name| calls(&redis, name));
    // The names of the plugin's own writes would overflow a cache's batch of invalidations.
    repeat(&mut redis.client(), 100, |number| format!("SET {number:01000} new"));
    migration.press_enter();
    let printed = migration.succeeds();
    assert!(printed.contains(&format!("comparison: {KEYS},")) && compared_in_pause(&printed) <= 100, "{printed}");
    // Each changed key is read for its copy, and for its comparison.
    assert_eq!(["scan", "type"].map(|name| calls(&redis, name)), [before[0], before[1] + 200]);
    assert_equal(redis.address(), cluster.client_address(1));
}

#[test]
#[ignore = "needs Redis"]
fn changes_of_the_target_after_the_comparison_are_found_without_another_one() {
    let redis = filled();
    let (cache, other_redis) = (one_node(), Redis::start());
    for (target, mut client) in
        [(cache.client_address(1), cache.client(1)), (other_redis.address(), other_redis.client())]
    {
        let mut migration = Migration::start(redis.address(), target, &[]).following();
        run(&mut client, "INCR key:1\nDEL key:2\nPERSIST key:3\nPEXPIRE key:4 1\nSET new 1\nINCR key:5\nDECR key:5");
        migration.press_enter();
        let printed = migration.fails_with(&[
            "key:1 in database 0: the values differ",
            "key:2 in database 0: missing in the target",
            "key:3 in database 0: the TTLs differ",
            "key:4 in database 0: missing in the target",
            "new in database 0: exists only in the target",
            "5 keys differ",
        ]);
        assert!(compared_in_pause(&printed) < 100, "{printed}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn keys_that_the_last_writes_evict_from_the_target_are_found() {
    let cache = Cluster::new(1).with(|settings| Settings { max_memory: Some(8 << 20), ..settings }).started();
    let other_redis = Redis::start_with(&["--maxmemory", "12mb", "--maxmemory-policy", "allkeys-random"]);
    for target in [cache.client_address(1), other_redis.address()] {
        let redis = Redis::start();
        let write = |prefix, keys| repeat(&mut redis.client(), keys, |n| format!("SETRANGE {prefix}:{n} 50000 x"));
        write("early", 50);
        let mut migration = Migration::start(redis.address(), target, &["-o", "json"]).following();
        assert!(!migration.output().contains("warning"));
        write("late", 400);
        migration.press_enter();
        migration.fails_with(&["\"early:", "missing in the target"]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn what_names_no_key_makes_the_plugin_compare_everything_and_say_so() {
    let redis = filled();
    run(&mut redis.client(), "SELECT 1\nSET other 1");
    let why = "All keys are compared again, because the target was flushed or swapped";
    for change in ["FLUSHALL", "SWAPDB 0 1"] {
        let target = Redis::start();
        let mut migration = Migration::start(redis.address(), target.address(), &[]).following();
        run(&mut target.client(), change);
        migration.press_enter();
        migration.fails_with(&[why, "missing in the target"]);
    }
    let cluster = one_node();
    let mut migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
    run(&mut cluster.client(1), "INVALIDATEPREFIX key:499");
    migration.until_printed("warning: 11 keys differ at the moment");
    migration.press_enter();
    migration.fails_with(&["All keys are compared again", "key:4990 in database 0: missing in the target"]);
}

#[test]
#[ignore = "needs Redis"]
fn a_reconnect_is_followed_by_another_comparison_and_another_prompt() {
    let (redis, target) = (filled(), Redis::start());
    let mut migration = Migration::start(redis.address(), target.address(), &[]).following();
    run(&mut target.client(), "CLIENT KILL TYPE normal\nDEL key:1");
    migration.until_printed("because changes are missed during a reconnect. Let the writers run until the next prompt");
    until_equal(redis.address(), target.address());
    wait_until("the next prompt", || migration.output(), |text| text.matches("press Enter").count() > 1);
    assert_eq!(compared_in_pause(&migration.finish()), 0);
}

#[test]
#[ignore = "needs Redis"]
fn a_target_without_tracking_is_compared_completely_in_the_pause() {
    let redis = filled();
    for hidden in ["HELLO", "CLIENT"] {
        let target = Redis::start_with(&["--rename-command", hidden, ""]);
        let mut migration = Migration::start(redis.address(), target.address(), &[]).following();
        run(&mut target.client(), "INCR key:1");
        migration.press_enter();
        let why = "the pause will compare all keys, because the target lacks or forbids CLIENT TRACKING";
        let printed = migration.fails_with(&[why, "key:1 in database 0: the values differ"]);
        assert!(compared_in_pause(&printed) >= KEYS, "{printed}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn lost_invalidations_do_not_delay_the_prompt_for_ever() {
    let (redis, target) = (filled(), Redis::start());
    // Redis reports the flush of any database as a change of all keys.
    let mut flusher = target.client();
    run(&mut flusher, "SELECT 9");
    let migration = Migration::start(redis.address(), target.address(), &["--rate", "3000"]);
    let flush = || {
        run(&mut flusher, "FLUSHDB");
        migration.output()
    };
    let why = "the pause will compare all keys, because invalidations are lost again and again";
    wait_within(LIMIT, why, flush, |printed| printed.contains(why));
    assert!(compared_in_pause(&migration.finish()) >= KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn neither_reset_statistics_nor_hidden_ones_conceal_a_swap() {
    for (before, during) in [("SWAPDB 2 3", "CONFIG RESETSTAT"), ("ACL SETUSER default -info +info|server", "PING")] {
        let (redis, target) = (filled(), Redis::start());
        run(&mut redis.client(), "SELECT 1\nSET other 1");
        run(&mut target.client(), before);
        let mut migration = Migration::start(redis.address(), target.address(), &[]).following();
        run(&mut target.client(), &format!("MULTI\n{during}\nSWAPDB 0 1\nEXEC"));
        migration.press_enter();
        migration.fails_with(&["missing in the target"]);
    }
}
