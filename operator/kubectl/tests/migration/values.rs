//! Every kind of value arrives unchanged, in both directions.

use std::time::Duration;

use mizuya_settings::{KeyRule, MapSettings, Settings};
use mizuya_testkit::{Cluster, Redis};

use crate::{
    contents::{assert_equal, repeat, run},
    program::{Migration, one_node},
};

#[test]
#[ignore = "needs Redis"]
fn large_and_unusual_values_migrate_in_and_out_unchanged() {
    let redis = Redis::start();
    let maps = vec![MapSettings { default_ttl: Duration::from_hours(1), ..MapSettings::default() }];
    let cluster = Cluster::new(2).with(move |settings| Settings { maps: maps.clone(), ..settings }).started();
    let mut source = redis.client();
    repeat(&mut source, 20_000, |n| {
        format!("HSET hash f{n} {n}\nSADD set {n}\nZADD zset {n}.1 m{n}\nRPUSH list {}", n % 7)
    });
    repeat(&mut source, 5, |number| format!("RPUSH long-items {}", number.to_string().repeat(700_000)));
    run(&mut source, "SETRANGE long 3000000 x\nSETRANGE one-piece 1048575 x\nSET empty ''\nHSET empty-field '' ''");
    run(&mut source, "ZADD scores inf a -inf b 1e300 c 0.1 d 9007199254740993 e 1e-300 f\nPFADD visitors a b c");
    run(&mut source, "EXPIRE hash 9000\nPEXPIREAT long 99999999999999\nSADD {a}{} 1\nSADD }{ 1");
    let binary = r#""\xff\x00\r\n""#;
    source.expect(&[(&format!("HSET {binary} {binary} {binary}"), ":1")]);
    Migration::start(redis.address(), cluster.client_address(1), &[]).finish();
    let back = Redis::start();
    Migration::start(cluster.client_address(2), back.address(), &[]).finish();
    for mut client in [source, cluster.client(1), back.client()] {
        assert!(client.ask_bytes(&[&b"HGET"[..], b"\xff\0\r\n", b"\xff\0\r\n"]).ends_with(b"\n\xff\0\r\n\r\n"));
        client.expect(&[(&format!("DEL {binary}"), ":1")]);
    }
    assert_equal(redis.address(), cluster.client_address(1));
    assert_equal(redis.address(), back.address());
    for mut client in [cluster.client(1), back.client()] {
        client.expect(&[("PFCOUNT visitors", ":3")]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn compressed_values_migrate_in_and_out_unchanged() {
    let redis = Redis::start();
    let maps =
        vec![MapSettings { rules: vec![KeyRule { compress: true, ..KeyRule::default() }], ..Default::default() }];
    let cluster = Cluster::new(2).with(move |settings| Settings { maps: maps.clone(), ..settings }).started();
    let value = |n: usize| format!("id:{n},").repeat(if n.is_multiple_of(1000) { 20_000 } else { 50 });
    repeat(&mut redis.client(), 10_000, |n| format!("SET row:{n} {} EX 9000", value(n)));
    Migration::start(redis.address(), cluster.client_address(1), &[]).finish();
    assert!(cluster.status(1).compression[0].ratio() > Some(2.0));
    let back = Redis::start();
    Migration::start(cluster.client_address(2), back.address(), &[]).finish();
    assert_equal(redis.address(), back.address());
}

mod with_redis_8 {
    use super::*;

    #[test]
    #[ignore = "needs Redis 8"]
    fn a_hash_whose_last_field_has_expired_is_missing() {
        let redis = Redis::start_with(&["--enable-debug-command", "yes"]);
        let cluster = one_node();
        run(&mut redis.client(), "DEBUG SET-ACTIVE-EXPIRE 0\nHSETEX devices PX 1 FIELDS 1 a 1\nDEBUG SLEEP 0.01");
        Migration::start(redis.address(), cluster.client_address(1), &["--once"]).succeeds();
        cluster.client(1).expect(&[("DBSIZE", ":0")]);
    }

    #[test]
    #[ignore = "needs Redis 8"]
    fn hash_fields_keep_their_deadlines_or_are_named() {
        let redis = Redis::version_8();
        let cluster = one_node();
        run(&mut redis.client(), "HSET devices a 1 b 2 c 3\nHEXPIREAT devices 4000000000 FIELDS 1 a");
        let migration = Migration::start(redis.address(), cluster.client_address(1), &[]).following();
        run(&mut redis.client(), "HEXPIREAT devices 4100000000 FIELDS 1 b");
        migration.finish();
        let back = Redis::version_8();
        Migration::start(cluster.client_address(1), back.address(), &["--once"]).succeeds();
        let deadlines = back.client().ask_text("HEXPIRETIME devices FIELDS 3 a b c");
        let deadlines: Vec<i64> = deadlines.split(" :").skip(1).map(|at| at.parse().unwrap()).collect();
        assert_eq!(deadlines.iter().map(|at| (at + 5) / 10).collect::<Vec<_>>(), [400_000_000, 410_000_000, 0]);

        let older = Redis::start_with(&["--rename-command", "HPEXPIREAT", "", "--rename-command", "HPEXPIRETIME", ""]);
        Migration::start(cluster.client_address(1), older.address(), &["--once"])
            .fails_with(&["devices in database 0: the target replies ERR unknown command"]);
        older.client().expect(&[("DBSIZE", ":0")]);
    }
}
