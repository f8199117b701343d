//! Background work keeps up with the fastest clients, and scripts may be as large as applications need.

use std::{thread, time::Duration};

use mizuya_settings::{Environment, Isolation, KeyRule, MapSettings, Settings};
use mizuya_testkit::{Client, Cluster, parse, workload::Keys};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const LASTING: Keys = Keys::new("lasting:", 1000);
/// With their replicas, these take a quarter of three nodes of 16 MiB.
const LASTING_KEYS: u64 = 5500;

fn with_lasting_keys() -> Cluster {
    let rule = KeyRule { prefix: "{a}stale".to_owned(), serve_stale: Duration::from_mins(10), ..KeyRule::default() };
    let maps = vec![MapSettings { rules: vec![rule], ..MapSettings::default() }];
    let small = move |it| Settings { max_memory: Some(16 << 20), partitions: 256, maps: maps.clone(), ..it };
    let cluster = Cluster::new(3).with(small).started();
    LASTING.write(&mut cluster.client(1), 0..LASTING_KEYS);
    cluster
}

#[track_caller]
fn assert_nothing_evicted(cluster: &Cluster) {
    assert_eq!(LASTING.missing(&mut cluster.client(1), 0..LASTING_KEYS).len(), 0);
}

fn run(client: &mut Client, lines: impl Iterator<Item = String>) {
    for reply in client.pipeline(&parse(&lines.collect::<Vec<_>>().join("\n"))) {
        assert!(!reply.text.starts_with('-'), "{reply:?}");
    }
}

/// Returns a command that writes short-lived data. `name` is new each time.
fn short_lived(kind: u32, name: &str) -> String {
    let value = "x".repeat(200);
    match kind {
        0 => format!("SET {{a}}{name} {value} PX 20"),
        1 => format!("SET {name} {value} PX 20"),
        2 => format!("HSETEX {{a}}hash PX 20 FIELDS 1 {name} {value}"),
        3 => format!("SET {{a}}gone:{name} {value}"),
        4 => format!("EVAL \"return '{name}{}'\" 0", value.repeat(5)),
        5 => format!("SET {name} {value} TAGS 1 {}", name.rsplit_once(':').unwrap().0),
        _ => format!("SET {{b}}{name} {} PX 1", value.repeat(10)),
    }
}

#[test]
fn no_mix_of_short_lived_data_evicts_a_lasting_key() {
    let cluster = with_lasting_keys();
    // Values that are served stale precede all others in the order of deadlines.
    run(&mut cluster.client(1), (0..5000).map(|number| format!("SET {{a}}stale{number} 1 PX 1")));
    thread::scope(|scope| {
        for member in 1..=3 {
            let mut client = cluster.client(member);
            let mut rng = StdRng::seed_from_u64(member.into());
            scope.spawn(move || {
                for round in 0..150 {
                    let kind = rng.random_range(0..7);
                    let names = (0..if kind == 4 { 100 } else { 500 }).map(|it| format!("{member}:{round}:{it}"));
                    let invalidation = match kind {
                        3 => Some("INVALIDATEPREFIX {a}gone:".to_owned()),
                        5 => Some(format!("INVALIDATETAG {member}:{round}")),
                        _ => None,
                    };
                    run(&mut client, names.map(|name| short_lived(kind, &name)).chain(invalidation));
                }
            });
        }
    });
    assert_nothing_evicted(&cluster);
}

#[test]
fn invalidated_keys_evict_no_lasting_key_while_their_invalidation_is_retained() {
    let cluster = with_lasting_keys();
    let mut client = cluster.client(1);
    let value = "x".repeat(10_000);
    for round in 0..60 {
        let writes = (0..100).map(|number| format!("SET p:{round}:{number} {value} TAGS 1 t"));
        run(&mut client, writes.chain([["INVALIDATETAG t", "INVALIDATEPREFIX p:"][round / 30].to_owned()]));
    }
    assert_nothing_evicted(&cluster);
}

#[test]
fn distinct_scripts_take_little_memory_and_loaded_ones_stay() {
    let cluster = with_lasting_keys();
    let mut client = cluster.client(1);
    client.expect(&[("EVAL \"return 7\" 0", ":7")]);
    let sha = client.ask_strings("SCRIPT LOAD \"return 7\"").remove(0);
    run(&mut client, (0..3000).map(|number| format!("EVAL \"return {number} --{}\" 0", "x".repeat(8000))));
    assert_nothing_evicted(&cluster);
    cluster.client(2).expect(&[(&format!("EVALSHA {sha} 0"), ":7")]);
    let newest = client.ask_strings("EVAL \"return redis.sha1hex('return 8')\" 0").remove(0);
    client.expect(&[("EVAL \"return 8\" 0", ":8")]);
    cluster.client(3).expect(&[(&format!("EVALSHA {newest} 0"), ":8")]);
}

#[test]
fn a_script_sets_bits_of_a_large_string_and_is_undone_exactly() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    let bits = "for i = 1, #ARGV do redis.call('SETBIT', KEYS[1], ARGV[i], 1) end";
    client.expect(&[
        ("SETBIT b 58720255 1", ":0"),
        (&format!("EVAL \"{bits} return 1\" 1 b 1 9 999 9999999 58720000"), ":1"),
        ("BITCOUNT b", ":6"),
        // A new filter grows with each bit.
        (&format!("EVAL \"{bits} return 1\" 1 c 20000000 30000000 40000000 50000000 58000000"), ":1"),
        ("BITCOUNT c", ":5"),
    ]);
    let more = "redis.call('EXPIRE', KEYS[1], 100) redis.call('APPEND', KEYS[1], 'x')";
    for last in ["", "redis.call('DEL', KEYS[1])"] {
        let reply = client.ask(&format!("EVAL \"{bits} {more} {last} while true do end\" 1 b 0 2 1 58800000"));
        assert!(reply.contains("was aborted"), "{reply}");
        client.expect(&[("BITCOUNT b", ":6"), ("STRLEN b", ":7340032"), ("TTL b", ":-1"), ("SETBIT b 1 1", ":1")]);
    }
    assert_eq!(cluster.total("mizuya_diverged_copies_total"), 0);
}

#[test]
fn a_script_reads_a_whole_map_cache_and_no_copy_falls_out_of_sync() {
    const FIELDS: usize = 50_000;
    let large = |it| Settings { max_memory: Some(1 << 30), environment: Environment::Wan, ..it };
    let cluster = Cluster::new(3).with(large).with(|it| Settings { isolation: Isolation::Strict, ..it }).started();
    let value = "x".repeat(200);
    let mut client = cluster.client(1);
    for first in (0..FIELDS).step_by(1000) {
        let pairs = |pair: &dyn Fn(usize) -> String| (first..first + 1000).map(pair).collect::<Vec<_>>().join(" ");
        let (fields, scores) = (pairs(&|it| format!("f{it} {value}")), pairs(&|it| format!("{it} f{it}")));
        run(&mut client, [format!("HSET {{m}}map {fields}"), format!("ZADD {{m}}ttl {scores}")].into_iter());
    }
    let epoch = cluster.status(1).epoch;
    let script = "local all, n = redis.call('HGETALL', KEYS[1]), 0 \
                  for i = 1, #all, 2 do if redis.call('ZSCORE', KEYS[2], all[i]) then n = n + 1 end end \
                  redis.call('SET', KEYS[3], n) return n";
    for member in 1..=3 {
        let reply = cluster.client(member).ask_text(&format!("EVAL \"{script}\" 3 {{m}}map {{m}}ttl {{m}}count"));
        assert_eq!(reply, format!(":{FIELDS}"));
    }
    assert_eq!(cluster.status(1).epoch, epoch);
}
