//! Faults that users have reported for Redis proxies, replayed on forwarded batches (rule F4, batches).

use crate::support::{
    Place,
    client::{Answer, Client},
};
use mizuya_wire::settings::{Environment, Settings};

/// With so many keys, every node is the primary of some.
const KEYS: usize = 60;

/// Runs `replay` with a client of one of three nodes.
async fn through_one_node(replay: fn(&mut Client)) {
    let place = Place::new();
    // Long pipelines delay heartbeats on a busy machine for longer than the environment `local` allows.
    let _members = place.cluster_with(3, |settings| Settings { environment: Environment::Wan, ..settings }).await;
    let address = place.address(1, 3320);
    tokio::task::spawn_blocking(move || replay(&mut Client::open(address))).await.unwrap();
}

fn keys(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| format!("key-{number}").into_bytes()).collect()
}

/// twemproxy#193 and envoyproxy/ratelimit#329: `EXPIRE` ran before the `INCR` that creates the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_for_one_key_run_in_the_order_of_their_pipeline() {
    through_one_node(|client| {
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
    })
    .await;
}

/// twemproxy#19: values that ended near the end of a buffer were lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_with_lengths_around_every_buffer_size_arrive_whole() {
    through_one_node(|client| {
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
    })
    .await;
}

/// twemproxy#404: after a script's error without a code, clients got each other's replies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_in_a_pipeline_shifts_no_later_reply() {
    through_one_node(|client| {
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
    })
    .await;
}

/// twemproxy#158 and #539: a long `MGET` stalled the proxy, or lost its connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_mget_with_repeated_and_missing_keys_keeps_their_order() {
    through_one_node(|client| {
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
    })
    .await;
}

/// StackExchange.Redis#2785: a proxy applied a change of the connection's state after the commands that followed it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn database_and_protocol_change_between_two_commands_of_a_pipeline() {
    through_one_node(|client| {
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
    })
    .await;
}
