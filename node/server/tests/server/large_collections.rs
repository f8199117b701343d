//! Collections above 64 MiB, which no message between nodes can hold (rule M2, longest value).

use std::ops::Range;

use mizuya_settings::{Isolation, Mode, Settings};
use mizuya_testkit::{Client, Cluster, workload::Keys};

const MIB: u64 = 1 << 20;
/// Allows collections of 80 MiB.
const MAX_MEMORY: u64 = 640 * MIB;
/// With this many, a collection takes 76 MiB: more than a frame.
const ELEMENTS: usize = 4000;
const ELEMENT_BYTES: usize = 20_000;
const TOO_MUCH: &str = "-ERR a command can change or copy at most 64 MiB";

fn cluster(members: u8) -> Cluster {
    Cluster::new(members).with(|settings| Settings { max_memory: Some(MAX_MEMORY), ..settings })
}

fn element(number: usize) -> String {
    format!("{number:0ELEMENT_BYTES$}")
}

/// Sends `command`, with `#` replaced by each number, and an element as its last argument. Returns the last reply.
fn add(client: &mut Client, command: &str, numbers: Range<usize>) -> String {
    let send = |number: usize| {
        let mut words: Vec<String> = command.split(' ').map(|word| word.replace('#', &number.to_string())).collect();
        words.push(element(number));
        String::from_utf8(client.ask_bytes(&words)).unwrap()
    };
    numbers.map(send).reduce(|_, last| last).unwrap()
}

#[test]
fn a_collection_grows_to_an_eighth_of_the_memory_but_is_never_copied_whole() {
    let cluster = cluster(1).with(|settings| Settings { mode: Mode::Single, ..settings }).started();
    let client = &mut cluster.client(1);
    add(client, "HSET hash #", 0..2500);
    assert_eq!(cluster.status(1).problems, []);
    assert_eq!(add(client, "HSET hash #", 2500..ELEMENTS), ":1\r\n");
    let problem = cluster.until_problem(1, "CollectionNearLimit", "");
    assert!(problem.contains("80 MiB"), "{problem}");
    let refusal = add(client, "HSET hash #", ELEMENTS..4300);
    assert!(refusal.starts_with("-ERR a hash, set or list can have at most 83886080 bytes"), "{refusal}");
    assert!(client.ask("HSCAN hash 0 COUNT 10000").len() < 5 << 20);

    add(client, "RPUSH list", 0..ELEMENTS);
    add(client, "SADD set", 0..ELEMENTS);
    client.expect(&[
        ("DUMP hash", TOO_MUCH),
        ("RENAME hash {hash}2", TOO_MUCH),
        ("RENAME hash other", TOO_MUCH),
        ("COPY hash other", TOO_MUCH),
        ("MOVE hash 1", TOO_MUCH),
        ("HRANDFIELD hash 5000 WITHVALUES", TOO_MUCH),
        ("LPOP list 4000", TOO_MUCH),
        ("SPOP set 3999", TOO_MUCH),
        ("SUNIONSTORE {set}2 set", TOO_MUCH),
        ("LTRIM list 0 99", "+OK"),
        ("RENAME list other", "+OK"),
        ("DEL hash set", ":2"),
    ]);
    cluster.until(1, "no warning", |status| status.problems.iter().all(|it| it.code != "CollectionNearLimit"));
}

#[test]
fn a_short_range_of_a_large_sorted_set_is_stored_in_another_slot() {
    let strict = |settings| Settings { max_memory: Some(MAX_MEMORY), isolation: Isolation::Strict, ..settings };
    let cluster = Cluster::new(2).with(strict).started();
    let client = &mut cluster.client(1);
    let source = cluster.key_of(2);
    add(client, &format!("ZADD {source} #.5"), 0..1900);
    client.expect(&[
        (&format!("ZADD {source} -inf a 0.1 b"), ":2"),
        (&format!("ZRANGESTORE top {source} 0 1"), ":2"),
        ("ZRANGE top 0 -1 WITHSCORES", "*4 $1 a $4 -inf $1 b $3 0.1"),
        (&format!("ZRANGESTORE top {source} +inf 0 BYSCORE REV LIMIT 1 3"), ":3"),
        ("ZCOUNT top 1896.5 1898.5", ":3"),
        (&format!("ZRANGESTORE top {source} 0 1 WITHSCORES"), "-ERR syntax error"),
        (&format!("ZRANGESTORE top {source} 0 -1"), "-CROSSSLOT"),
        (&format!("ZRANGESTORE top {source} 1 0"), ":0"),
        ("EXISTS top", ":0"),
    ]);
}

/// No rule protects the hash: it is only read often.
#[test]
fn a_large_hash_survives_a_roll_a_crash_and_a_stop_of_a_full_cache() {
    const PAGES: Keys = Keys::new("page:", 50_000);
    let mut cluster = cluster(2).with_volumes().started();
    let mut pages = 0;
    let mut check = |cluster: &Cluster, rounds: u64| {
        let client = &mut cluster.client(1);
        for _ in 0..rounds {
            client.expect(&[("HLEN hash", &format!(":{ELEMENTS}"))]);
            PAGES.write(client, pages..pages + 100);
            pages += 100;
        }
        for number in [0, ELEMENTS / 2, ELEMENTS - 1] {
            assert!(client.ask_strings(&format!("HGET hash {number}")) == [element(number)]);
        }
        for member in cluster.running() {
            let peak = cluster.process(member).peak_memory();
            assert!(peak < MAX_MEMORY / 70 * 100, "node {member} took {} MiB", peak / MIB);
            assert_eq!(cluster.status(member).totals.unwrap().diverged_copies, 0);
        }
    };
    add(&mut cluster.client(1), "HSET hash #", 0..ELEMENTS);
    check(&cluster, 150);
    assert!(cluster.total("mizuya_evictions_total") > 0);
    for member in [1, 2] {
        let client = &mut cluster.client(member);
        assert!(client.ask_bytes(&["HGETALL", "hash"]).len() > ELEMENTS * ELEMENT_BYTES);
        client.expect(&[
            ("EVAL \"return #redis.call('HGETALL', KEYS[1])\" 1 hash", "-ERR"),
            ("EVAL \"redis.call('HSET', KEYS[1], 1, 1) return redis.call('DEL', KEYS[2])\" 2 hash other", ":0"),
        ]);
    }
    for member in [2, 1] {
        cluster.restart(member);
        // The next node to return has an older version of the hash in its snapshot.
        add(&mut cluster.client(1), "HSET hash #", 0..1);
        check(&cluster, 10);
    }
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.volume(2)).unwrap();
    cluster.start(2);
    cluster.settled();
    cluster.kill(1);
    cluster.start(1);
    cluster.settled();
    check(&cluster, 10);
    (1..=2).for_each(|member| cluster.terminate(member));
    (1..=2).for_each(|member| assert!(cluster.exited(member).success()));
    check(&cluster.started(), 10);
}
