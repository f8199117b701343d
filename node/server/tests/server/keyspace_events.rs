//! Keyspace events of three nodes (rules Y1 and Y2, keyspace events).

use std::collections::BTreeMap;

use mizuya_settings::{ClientLimits, Settings};
use mizuya_testkit::{Client, Cluster, Redis, parse};

use crate::{
    differential::compare,
    embedded::{Embedded, single},
};

/// `a` and `b` are in different partitions, unless they get a common hash tag.
const COMMANDS: &str = r#"
SET a 1; SET a 2 EX 1000; SET a 3 KEEPTTL; SET a 4 NX; SETEX b 1000 1; PSETEX b 1000000 1; DEL a b; DEL a; SETNX a 1; GETSET a 2; GETDEL a
MSET a 1 b 2; UNLINK a b; MSETNX a 1 b 2; MSETEX 2 a 1 b 2; MSETEX 2 a 1 b 2 EX 1000; MSETEX 2 a 1 b 2 KEEPTTL; DELEX a IFEQ 1; SET b 1 PXAT 1
INCR a; DECR a; INCRBY a 2; DECRBY a 2; INCRBYFLOAT a 1.5; APPEND a x; SETRANGE a 1 y; SETBIT a 99 1; BITFIELD a SET u8 0 7; BITOP NOT b a; BITOP NOT b none
SET a 1; EXPIRE a 1000; PERSIST a; PEXPIREAT a 99999999999999; GETEX a PERSIST; GETEX a EX 1000; GETEX a; EXPIRE a -1
SET a 1; RENAME a b; RENAMENX b a; COPY a b; COPY a b REPLACE; RENAME a b; MOVE b 1; SELECT 1; DEL b; SELECT 0
RPUSH a 1 2 3 4 5 6 7 8; LPUSH a 0; LPUSHX a 0; RPUSHX a 9; LINSERT a BEFORE 2 x; LSET a 0 y; LREM a 1 x; LTRIM a 1 -1; LPOP a; RPOP a
RPUSH a 1 2 3 4 5; LMOVE a b LEFT RIGHT; RPOPLPUSH a b; LMOVE a a RIGHT LEFT; LMPOP 2 a b LEFT; LMPOP 2 a b RIGHT COUNT 9; LPOP b 9
HSET a f 1 g 2; HMSET a h 3; HSETNX a i 4; HINCRBY a f 1; HINCRBYFLOAT a f 0.5; HDEL a f; HGETDEL a FIELDS 1 g; HDEL a h i
HSET a f 1; HEXPIRE a 1000 FIELDS 1 f; HPERSIST a FIELDS 1 f; HGETEX a EX 1000 FIELDS 1 f; HGETEX a PERSIST FIELDS 1 f; HSETEX a EX 1000 FIELDS 1 g 1
SADD a 1 2 3; SREM a 3; SMOVE a b 1; SUNIONSTORE b a b; SINTERSTORE b a b; SDIFFSTORE b b a; SPOP a
ZADD a 1 v 2 w 3 x 4 y 5 z 6 u; ZINCRBY a 1 u; ZADD a INCR 1 u; ZUNIONSTORE b 1 a; ZINTERSTORE b 1 a; ZDIFFSTORE b 1 a; ZRANGESTORE b a 0 1; ZREM a v; ZPOPMIN a; ZPOPMAX a
ZADD a 1 v 2 w 3 x 4 y 5 z; ZREMRANGEBYRANK a 0 0; ZREMRANGEBYSCORE a 2 2; ZMPOP 1 a MIN; ZMPOP 1 a MAX COUNT 1; ZREMRANGEBYLEX a - +
PFADD a 1; PFMERGE b a
MULTI; SET a 1; RPUSH b 1; EXEC; EVAL "redis.call('INCR', KEYS[1]) redis.call('DEL', KEYS[2])" 2 a b
"#;

fn ask(connection: &mut Client, lines: &str) -> String {
    format!("{:?}", connection.pipeline(&parse(lines)).pop().unwrap())
}

/// Reads pattern messages until the payload `last` has arrived `keys` times. Returns the payloads of each channel.
fn events_until(subscriber: &mut Client, last: &str, keys: usize) -> BTreeMap<String, Vec<String>> {
    let mut events = BTreeMap::<_, Vec<_>>::new();
    let mut finished = 0;
    while finished < keys {
        let message = subscriber.receive();
        let payload = message.items[3].string();
        finished += usize::from(payload == last);
        events.entry(message.items[2].string().to_owned()).or_default().push(payload.to_owned());
    }
    events
}

#[test]
fn config_set_holds_for_the_whole_cache_and_for_a_node_that_restarts() {
    let mut cluster = Cluster::new(3).started();
    assert_eq!(ask(&mut cluster.client(1), "CONFIG SET notify-keyspace-events Egx"), "+OK");
    assert!(ask(&mut cluster.client(3), "CONFIG GET notify-keyspace-events").ends_with("gxE"));
    cluster.restart(1);
    let mut subscriber = cluster.client(1);
    ask(&mut subscriber, "SUBSCRIBE __keyevent@0__:expired");
    let keys: Vec<_> = (0..100).map(|number| format!("session:{number:02}")).collect();
    let writes: Vec<_> = keys.iter().map(|key| format!("SET {key} 1 PX 1")).collect();
    ask(&mut cluster.client(2), &writes.join("\n"));
    let mut expired: Vec<_> = keys.iter().map(|_| subscriber.receive().items[2].string().to_owned()).collect();
    expired.sort();
    assert_eq!(expired, keys);
}

#[test]
fn the_settings_switch_on_events_for_evictions_and_config_set_cannot_switch_them_off() {
    let clients = ClientLimits { keyspace_events: "Ke".to_owned(), ..ClientLimits::default() };
    let node = Embedded::with(Settings { max_memory: Some(8 << 20), clients, ..single() });
    let mut client = node.client();
    assert!(ask(&mut client, "CONFIG SET notify-keyspace-events Egx").contains("spec.keyspaceEvents"));
    assert!(ask(&mut client, "CONFIG SET notify-keyspace-events Kem").contains("supported"));
    assert!(ask(&mut client, "CONFIG SET maxmemory 1").contains("CacheCluster"));
    let mut subscriber = node.client();
    ask(&mut subscriber, "PSUBSCRIBE __keyspace@0__:*");
    let value = "x".repeat(20_000);
    for number in 0..1000 {
        ask(&mut client, &format!("SET key-{number} {value}"));
    }
    for channel in events_until(&mut subscriber, "evicted", 100).keys() {
        assert_eq!(ask(&mut client, &format!("EXISTS {}", channel.split_once(':').unwrap().1)), ":0");
    }
}

/// The node has only one thread, so nothing is delivered until the `MSET` has made all its events.
#[test]
fn a_write_with_more_events_than_a_queue_holds_closes_only_subscribers_of_keyspace_events() {
    let node = Embedded::on_one_thread(Settings { max_memory: Some(256 << 20), ..single() });
    let key = |number: u32| format!("{{tag}}{number:08000}");
    let mut tracker = node.client();
    tracker.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK"), (&format!("GET {}", key(499)), "_")]);
    let mut unrelated = node.client();
    unrelated.ask("PSUBSCRIBE news*");
    let mut of_keyspace = node.client();
    of_keyspace.ask("SUBSCRIBE __keyevent@0__:set");
    let pairs: Vec<_> = (0..500).map(|number| format!("{} 1", key(number))).collect();
    let mut writer = node.client();
    writer.expect(&[("CONFIG SET notify-keyspace-events E$", "+OK"), (&format!("MSET {}", pairs.join(" ")), "+OK")]);

    let invalidation = format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n$8005\r\n{}\r\n", key(499));
    assert!(tracker.take(invalidation.len()) == invalidation.as_bytes());
    of_keyspace.rest();
    let info = writer.ask_text("INFO stats");
    assert!(info.contains("limit_disconnections:0") && info.contains("mizuya_event_gaps:0"), "{info}");
    assert_eq!(unrelated.ask_text("PING"), "*2 $4 pong $0");
}

mod with_redis_8 {
    use super::*;

    #[test]
    #[ignore = "needs Redis 8"]
    fn commands_publish_the_same_keyspace_events_as_in_redis() {
        let redis = Redis::version_8();
        let cluster = Cluster::new(3).started();
        let mut ours = cluster.client(1);
        let mut theirs = redis.client();
        let setup = "CONFIG SET notify-keyspace-events KA\nCONFIG GET notify-keyspace-events\nCONFIG SET notify-keyspace-events KAn";
        compare(&parse(setup), &mut ours, &mut theirs).unwrap();
        let mut subscribers = [cluster.client(2), redis.client()];
        for subscriber in &mut subscribers {
            ask(subscriber, "PSUBSCRIBE __keyspace@*");
        }
        let mut different = Vec::new();
        for (number, line) in COMMANDS.trim().lines().enumerate() {
            for tag in ["", "{tag}"] {
                // `move_to` marks the end, because no line of `COMMANDS` causes that event.
                let lines = format!(
                    "{line}; DEL a b; ZADD a 0 x; ZADD b 0 x; SELECT 2; SET a 1; SET b 1; MOVE a 3; MOVE b 3; SELECT 0"
                );
                let mut commands = parse(&lines.replace("; ", "\n"));
                for word in commands.iter_mut().flatten().filter(|word| *word == "a" || *word == "b") {
                    *word = format!("{tag}{word}{number}");
                }
                compare(&commands, &mut ours, &mut theirs).unwrap();
                let moves = commands.iter().filter(|words| words[0] == "MOVE").count();
                let [ours, theirs] = subscribers.each_mut().map(|subscriber| {
                    let mut events = events_until(subscriber, "move_to", moves);
                    events.retain(|channel, _| channel.ends_with(&number.to_string()) && !channel.contains("@2"));
                    events
                });
                different.extend((ours != theirs).then(|| format!("{line}\n  ours:   {ours:?}\n  theirs: {theirs:?}")));
            }
        }
        assert!(different.is_empty(), "{}", different.join("\n"));
    }
}
