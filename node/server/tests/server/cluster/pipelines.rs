//! Faults that users have reported for Redis proxies, replayed on forwarded batches (rule F4, batches).

use mizuya_testkit::{Answer, Cluster};

/// With so many keys, every node is the primary of some.
const KEYS: usize = 60;

fn keys(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| format!("key-{number}").into_bytes()).collect()
}

/// twemproxy#193 and envoyproxy/ratelimit#329: `EXPIRE` ran before the `INCR` that creates the key.
#[test]
fn commands_for_one_key_run_in_the_order_of_their_pipeline() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    for key in keys(KEYS) {
        client.add(&[b"INCR", &key]);
        client.add(&[b"EXPIRE", &key, b"100"]);
        client.add(&[b"MGET", &key]);
        client.add(&[b"DEL", &key]);
        client.add(&[b"GET", &key]);
    }
    client.send();
    for _ in 0..KEYS {
        for expected in [":1", ":1", "*1"] {
            assert_eq!(client.answer(), Answer::Line(expected));
        }
        assert_eq!(client.answer(), Answer::Value(b"1"));
        assert_eq!(client.answer(), Answer::Line(":1"));
        assert_eq!(client.answer(), Answer::Line("$-1"));
    }
}

/// twemproxy#19: values that ended near the end of a buffer were lost.
#[test]
fn values_with_lengths_around_every_buffer_size_arrive_whole() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    for power in 6..=16 {
        let lengths = || (1usize << power) - 50..(1 << power) + 10;
        let value = |length: usize| vec![length as u8; length];
        for (key, length) in keys(KEYS).iter().zip(lengths()) {
            client.add(&[b"SET", key, &value(length)]);
            client.add(&[b"GET", key]);
        }
        client.send();
        for length in lengths() {
            assert_eq!(client.answer(), Answer::Line("+OK"));
            assert!(client.answer() == Answer::Value(&value(length)), "{length} bytes");
        }
    }
}

/// twemproxy#404: after a script's error without a code, clients got each other's replies.
#[test]
fn an_error_in_a_pipeline_shifts_no_later_reply() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    for key in keys(KEYS) {
        client.add(&[b"SET", &key, &key]);
        client.add(&[b"EVAL", b"return {err='taken'}", b"1", &key]);
        client.add(&[b"HGET", &key, b"field"]);
        client.add(&[b"GET", &key]);
    }
    client.send();
    for key in keys(KEYS) {
        assert_eq!(client.answer(), Answer::Line("+OK"));
        assert_eq!(client.answer(), Answer::Line("-taken"));
        assert!(matches!(client.answer(), Answer::Line(line) if line.starts_with("-WRONGTYPE")));
        assert_eq!(client.answer(), Answer::Value(&key));
    }
}

/// twemproxy#158 and #539: a long `MGET` stalled the proxy, or lost its connection.
#[test]
fn a_long_mget_with_repeated_and_missing_keys_keeps_their_order() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    let keys = keys(3000);
    let (present, missing) = keys.split_at(2000);
    for key in present {
        client.add(&[b"SET", key, key]);
    }
    let wanted: Vec<&Vec<u8>> = keys.iter().cycle().step_by(7).take(10_000).collect();
    let mut command: Vec<&[u8]> = vec![b"MGET"];
    command.extend(wanted.iter().map(|key| key.as_slice()));
    client.add(&command);
    client.send();
    for _ in present {
        assert_eq!(client.answer(), Answer::Line("+OK"));
    }
    assert_eq!(client.answer(), Answer::Line("*10000"));
    for key in wanted {
        let expected = if missing.contains(key) { Answer::Line("$-1") } else { Answer::Value(key) };
        assert_eq!(client.answer(), expected);
    }
}

/// StackExchange.Redis#2785: a proxy applied a change of the connection's state after the commands that followed it.
#[test]
fn database_and_protocol_change_between_two_commands_of_a_pipeline() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    for key in keys(KEYS) {
        client.add(&[b"SELECT", b"1"]);
        client.add(&[b"SET", &key, b"one"]);
        client.add(&[b"SELECT", b"0"]);
        client.add(&[b"GET", &key]);
    }
    client.add(&[b"HELLO", b"3"]);
    client.add(&[b"ECHO", b"greeted"]);
    for key in keys(KEYS) {
        client.add(&[b"GET", &key]);
    }
    client.send();
    for expected in ["+OK", "+OK", "+OK", "$-1"].repeat(KEYS) {
        assert_eq!(client.answer(), Answer::Line(expected));
    }
    while client.answer() != Answer::Value(b"greeted") {}
    for _ in 0..KEYS {
        assert_eq!(client.answer(), Answer::Line("_"));
    }
}
