//! The ordering, atomicity and allowed anomalies of each level of `isolation` (rule X11, levels).

use std::thread;

use mizuya_settings::{
    Environment,
    Isolation::{self, Auto, Strict, Transactions},
    Mode, Settings,
};
use mizuya_testkit::{Client, Cluster, Reply, parse};

use crate::embedded::{Embedded, single};

const SET_AND_PUBLISH: &str =
    "EVAL \"redis.call('SET', KEYS[1], 1) return redis.call('publish', KEYS[1], 'script')\" 1";

fn last(client: &mut Client, lines: &str) -> Reply {
    client.pipeline(&parse(lines)).pop().unwrap()
}

/// Three nodes, of which the third is paused at times. With the timeouts of `wan` it stays a member meanwhile, and with
/// one copy the other nodes' writes don't wait for it.
struct SlowThird {
    cluster: Cluster,
    /// A key of the first node, to which the clients are connected.
    near: String,
    /// A key of the third node.
    far: String,
}

impl SlowThird {
    fn start() -> Self {
        let wan = |settings| Settings { environment: Environment::Wan, replica_count: 1, ..settings };
        let cluster = Cluster::new(3).with(wan).started();
        Self { near: cluster.key_of(1), far: cluster.key_of(3), cluster }
    }

    /// Changes the level of the running nodes.
    fn set(&mut self, isolation: Isolation) {
        self.cluster.configure(move |settings| Settings { isolation, revision: format!("{isolation:?}"), ..settings });
        for member in 1..=3 {
            self.cluster.until(member, "the new level", |status| status.settings_revision == format!("{isolation:?}"));
        }
    }

    /// Pauses the third node, and sends a pipeline. Returns its connection and the number of its commands, once the
    /// first node has begun it.
    fn send_in_pause(&self, lines: &str) -> (Client, usize) {
        let Self { cluster, near, far } = self;
        let lines = lines.replace("; ", "\n").replace("NEAR", near).replace("FAR", far);
        let commands = parse(&format!("SET {{{near}}}begun 1\n{lines}"));
        let mut client = cluster.client(1);
        // A script is pipelined from its second run on.
        client.pipeline(&commands);
        client.expect(&[("FLUSHALL", "+OK")]);
        cluster.pause(3);
        client.send_all(&commands);
        cluster.client(2).ask_until(&format!("EXISTS {{{near}}}begun"), |reply| reply == ":1\r\n");
        (client, commands.len())
    }
}

#[test]
fn the_message_of_a_script_follows_the_earlier_writes_of_its_pipeline() {
    let nodes = SlowThird::start();
    let mut subscriber = nodes.cluster.client(2);
    last(&mut subscriber, &format!("SUBSCRIBE {}", nodes.near));
    let _pipeline = nodes.send_in_pause(&format!("SET FAR new; {SET_AND_PUBLISH} NEAR"));
    assert_eq!(subscriber.receive().items[2].string(), "script", "the run before the pause");
    nodes.cluster.client(1).expect(&[(&format!("PUBLISH {} paused", nodes.near), ":1")]);
    assert_eq!(subscriber.receive().items[2].string(), "paused");
    nodes.cluster.resume(3);
    assert_eq!(subscriber.receive().items[2].string(), "script");
    nodes.cluster.client(2).expect(&[(&format!("GET {}", nodes.far), "$3 new")]);
}

#[test]
fn only_below_strict_a_script_is_overtaken_when_it_first_uses_an_undeclared_key() {
    let mut nodes = SlowThird::start();
    for level in [Strict, Auto] {
        nodes.set(level);
        let SlowThird { cluster, far, .. } = &nodes;
        let key = cluster.key_of(2);
        let script =
            format!("EVAL \"--{level:?}\\nredis.call('GET', ARGV[1]) return redis.call('GET', KEYS[1])\" 1 {key}");
        let mut client = cluster.client(1);
        client.expect(&[(&format!("SET {key} old"), "+OK"), (&format!("{script} {key}"), "$3 old")]);
        let replies = client.pipeline(&parse(&format!("{script} {far}\nSET {key} new")));
        assert_eq!(replies[0].string(), if level == Strict { "old" } else { "new" });
    }
}

#[test]
fn a_flush_and_an_invalidation_of_several_keys_are_not_atomic_even_with_strict() {
    let mut nodes = SlowThird::start();
    nodes.set(Strict);
    let SlowThird { cluster, near, far } = &nodes;
    let mut client = cluster.client(1);
    for (line, reply) in [("FLUSHALL", "+OK"), (&format!("INVALIDATE {far} {near}"), ":2")] {
        client.expect(&[(&format!("MSET {near} 1 {far} 1"), "+OK")]);
        cluster.pause(3);
        client.send_all(&parse(line));
        cluster.client(2).ask_until(&format!("EXISTS {near}"), |reply| reply == ":0\r\n");
        cluster.resume(3);
        assert_eq!(client.receive().text, reply);
    }
}

#[test]
fn a_fetch_that_waits_is_overtaken_in_its_slot_even_with_strict() {
    let node = Embedded::with(Settings { isolation: Strict, ..single() });
    let mut holder = node.client();
    let token = last(&mut holder, "FETCH {t}key LEASE 60000").items[2].string().to_owned();
    let mut waiter = node.client();
    waiter.send_all(&parse("FETCH {t}key WAIT 10000\nSET {t}later 1"));
    holder.ask_until("EXISTS {t}later", |reply| reply == ":1\r\n");
    last(&mut holder, &format!("FILL {{t}}key {token} value"));
    assert_eq!(waiter.receive().items[3].string(), "value");
}

#[test]
fn with_strict_readers_see_all_or_nothing_of_mset_and_del() {
    let cluster = Cluster::new(3).with(|settings| Settings { isolation: Strict, ..settings }).started();
    let [a, b, c] = [1, 2, 3].map(|member| cluster.key_of(member));
    thread::scope(|threads| {
        for number in 0..4 {
            let mut client = cluster.client(1 + number % 3);
            let keys = format!("{a} {b} {c}");
            let write = format!("MSET {a} {number} {b} {number} {c} {number}");
            threads.spawn(move || {
                for _ in 0..100 {
                    client.expect(&[(&write, "+OK")]);
                    let values = last(&mut client, &format!("MGET {keys}")).items;
                    assert!(values.len() == 3 && values.iter().all(|value| *value == values[0]), "{values:?}");
                    for name in ["EXISTS", "TOUCH", "DEL", "UNLINK"] {
                        let count = client.ask_text(&format!("{name} {keys}"));
                        assert!(count == ":0" || count == ":3", "{name}: {count}");
                    }
                }
            });
        }
    });
}

#[test]
fn strict_refuses_a_command_with_too_many_keys_unless_they_share_a_slot() {
    let cluster = Cluster::new(3).with(|settings| Settings { isolation: Strict, ..settings }).started();
    let mut client = cluster.client(1);
    let command = |name: &str, tag: &str, count: usize| {
        let value = if name == "MSET" { " 1" } else { "" };
        (0..count).fold(name.to_owned(), |line, key| line + &format!(" {tag}{key}{value}"))
    };
    for name in ["MSET", "MGET", "DEL"] {
        for (tag, count) in [("", 15_000), ("{tag}", 25_000)] {
            client.expect(&[(&command(name, tag, count), "-CROSSSLOT not executed"), ("DBSIZE", ":0")]);
        }
    }
    client.expect(&[
        (&command("MSET", "{tag}", 3000), "+OK"),
        (&command("MGET", "{tag}", 3000), "*3000 $1 1"),
        (&command("DEL", "{tag}", 3000), ":3000"),
        (&command("INVALIDATE", "", 15_000), ":0"),
        ("MSET a 1 b", "-ERR wrong number of arguments"),
    ]);
}

#[test]
fn a_disabled_cache_accepts_commands_on_several_keys_with_strict() {
    let node = Embedded::with(Settings { mode: Mode::Disabled, isolation: Strict, ..single() });
    node.client().expect(&[("MSET a 1 b 2", "+OK"), ("MGET a b", "*2 $-1 $-1"), ("DEL a b", ":0")]);
}

#[test]
fn above_auto_a_transaction_of_one_slot_is_refused_instead_of_cut_short() {
    let node = Embedded::with(Settings { isolation: Transactions, ..single() });
    let mut client = node.client();
    client.expect(&[("SETRANGE {t}long 5000000 x", ":")]);
    let reply = last(&mut client, "MULTI\nINCR {t}first\nGET {t}long\nGET {t}long\nINCR {t}last\nEXEC");
    assert!(reply.text.starts_with("-CROSSSLOT not executed"), "{:.100}", reply.text);
    client.expect(&[("EXISTS {t}first {t}last", ":0")]);
}

#[test]
fn plain_transactions_that_write_to_several_slots_are_counted() {
    let cluster = Cluster::new(1).started();
    let mut client = cluster.client(1);
    for commands in ["SET a 1\nGET b", "SET {a}1 1\nSET {a}2 1", "SET a 1\nRENAME a b", "SET a 1\nDEL b"] {
        last(&mut client, &format!("MULTI\n{commands}\nEXEC"));
    }
    assert_eq!(cluster.total("mizuya_split_transactions_total"), 1);
    assert!(cluster.http(1, "/_stats").1.contains(r#""splitTransactions":1"#));
}

#[test]
fn watch_misses_a_key_that_was_created_and_deleted_again() {
    let node = Embedded::with(Settings { isolation: Strict, ..single() });
    let mut client = node.client();
    client.expect(&[("WATCH key", "+OK")]);
    node.client().expect(&[("SET key 1", "+OK"), ("DEL key", ":1")]);
    client.expect(&[("MULTI", "+OK"), ("SET other 1", "+QUEUED"), ("EXEC", "*1 +OK")]);
}

mod as_root {
    use mizuya_testkit::root::Split;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn an_invalidation_can_arrive_after_the_reply_that_grants_a_lock() {
        let mut nodes = SlowThird::start();
        nodes.set(Strict);
        let SlowThird { cluster, near: lock, far: key } = &nodes;
        let mut reader = cluster.client(1);
        reader.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK"), (&format!("GET {key}"), "_")]);
        let split = Split::between(cluster, 1, &[3]);
        let mut writer = cluster.client(2);
        for command in [format!("SET {lock} writer NX"), format!("SET {key} new"), format!("GETDEL {lock}")] {
            assert!(!writer.ask(&command).starts_with('-'));
        }
        reader.expect(&[(&format!("SET {lock} reader NX"), "+OK")]);
        drop(split);
        assert_eq!(reader.receive().items[0].string(), "invalidate");
    }

    #[test]
    #[ignore = "needs root"]
    fn messages_of_different_channels_can_arrive_in_another_order() {
        let mut nodes = SlowThird::start();
        nodes.set(Strict);
        let SlowThird { cluster, near, far } = &nodes;
        let mut subscriber = cluster.client(1);
        last(&mut subscriber, &format!("SUBSCRIBE {near}\nSUBSCRIBE {far}"));
        let split = Split::between(cluster, 1, &[3]);
        cluster.client(2).expect(&[(&format!("PUBLISH {far} first"), ":1"), (&format!("PUBLISH {near} second"), ":1")]);
        assert_eq!(subscriber.receive().items[2].string(), "second");
        drop(split);
        assert_eq!(subscriber.receive().items[2].string(), "first");
    }
}
