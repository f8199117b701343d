//! A cluster of three nodes and a real Redis get the same commands, and must reply the same. `FIRST=n` sends other
//! random ones, and `PIPELINES=n` more of them.

use std::{
    env,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use mizuya_settings::Settings;
use mizuya_store::commands::command_table;
use mizuya_testkit::{Client, Cluster, Redis, parse};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    compression::compressing,
    differential::{Generator, Suite, compare},
};

fn number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn compare_random(suite: Suite, pipelines: u64, cluster: &Cluster, redis: &Redis) {
    let seed = number("FIRST", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut generator = Generator::new(suite, |below| rng.random_range(0..below));
    let mut different = Vec::new();
    for round in 0..number("PIPELINES", pipelines) / 50 {
        // Connections are short-lived, because nodes close some to rebalance them towards a node that has just started.
        let mut ours = cluster.client((round % 3) as u8 + 1);
        let mut theirs = redis.client();
        let hello = parse(&format!("HELLO {}", 2 + round % 2));
        ours.pipeline(&hello);
        theirs.pipeline(&hello);
        if let Err(difference) = (0..50).try_for_each(|_| compare(&generator.pipeline(), &mut ours, &mut theirs)) {
            different.push(difference);
            // A command with differing replies may have changed the keys differently.
            compare(&parse("FLUSHALL"), &mut ours, &mut theirs).unwrap();
        }
    }
    assert!(different.is_empty(), "FIRST={seed}, {} differences:\n{}", different.len(), different.join("\n"));
}

/// Compares the replies to `lines`, sent as one pipeline through each node.
fn compare_written(lines: &str, cluster: &Cluster, redis: &Redis) {
    for member in 1..=3 {
        let commands = parse(&format!("FLUSHALL\n{lines}\nFLUSHALL"));
        compare(&commands, &mut cluster.client(member), &mut redis.client())
            .unwrap_or_else(|difference| panic!("{difference}"));
    }
}

#[test]
#[ignore = "needs Redis"]
fn random_commands_are_answered_as_redis_does() {
    compare_random(Suite::Small, 4000, &Cluster::new(3).started(), &Redis::start());
}

#[test]
#[ignore = "needs Redis"]
fn random_commands_on_compressed_values_are_answered_as_redis_does() {
    compare_random(Suite::LongValues, 4000, &compressing(Cluster::new(3)).started(), &Redis::start());
}

#[test]
#[ignore = "needs Redis"]
fn restore_takes_the_eviction_hints_that_redis_takes() {
    let cluster = Cluster::new(1).started();
    let redis = Redis::start();
    let options = ["FREQ 0", "freq 255", "FREQ 256", "FREQ -1", "FREQ x", "FREQ", "IDLETIME 9", "IDLETIME -1"];
    let options = options.into_iter().chain(["FREQ 1 IDLETIME 1", "IDLETIME 1 FREQ 1", "FREQ 1 FREQ 2 ABSTTL"]);
    let [ours, theirs] = [cluster.client(1), redis.client()].map(|mut client| {
        client.ask("SET key value");
        let dump = client.ask_bytes(&["DUMP", "key"]);
        let payload = &dump[dump.iter().position(|byte| *byte == b'\n').unwrap() + 1..dump.len() - 2];
        let restore = |options: &str| {
            let mut words = vec![&b"RESTORE"[..], b"key", b"0", payload, b"REPLACE"];
            words.extend(options.split(' ').map(str::as_bytes));
            String::from_utf8(client.ask_bytes(&words)).unwrap()
        };
        options.clone().map(restore).collect::<Vec<_>>()
    });
    assert_eq!(ours, theirs);
}

#[test]
#[ignore = "needs Redis"]
fn large_collections_are_answered_as_redis_does() {
    compare_random(Suite::Large, 1000, &Cluster::new(3).started(), &Redis::start());
}

const FIELD_DEADLINES: &str = "
HSET a f 1 g 2 h 3
HEXPIRE a 1000 FIELDS 2 f none
HPEXPIRE a 500000 LT FIELDS 2 f g
HEXPIREAT a 1 FIELDS 1 h
RENAME a b
HTTL b FIELDS 3 f g h
HGETEX b EX 300 FIELDS 1 f
HSETEX b PX 200000 FIELDS 1 h 4
HSET b g 5
HTTL b FIELDS 3 f g h
HPTTL b FIELDS 2 g none
HPEXPIRETIME b FIELDS 2 g none
HEXPIRE b 9223372036854775807 FIELDS 1 f
HPEXPIREAT b 70368744177664 FIELDS 1 f
HPEXPIREAT b 70368744177663 FIELDS 1 f
";

const OF_REDIS_8: &str = r##"
EVAL "redis.call('SET', 'a', 0.1) return redis.call('GET', 'a')" 0
EVAL "local r = {} for i, n in ipairs{1e15, 1e17, 1e22, 1.5e22, 1e-7, 1e-4, 1/3, -0.0, 2^53, 2^63, 123456.789, 1/0} do r[i] = redis.call('ECHO', n) end return r" 0
EVAL "local ok, e = pcall(cjson.decode, '{') return 'failed: ' .. e" 0
EVAL "local ok, e = pcall(redis.call, 'nope') return {type(e), e}" 0
EVAL "local a = 1\nredis.call('nope')" 0
EVAL "return redis.error_reply('word')" 0
EVAL "return os.clock() >= 0" 0
EVAL "redis.call('SELECT', 2) redis.call('SET', KEYS[1], 'two') return redis.call('GET', KEYS[1])" 1 a
GET a
EVAL "redis.call('SELECT', 2) return redis.call('MGET', 'a', 'b', 'c')" 0
EVAL "#!lua flags=no-writes\nredis.call('SET', KEYS[1], 1)" 1 a
EVAL "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])" 1 a
EVAL "#!lua flags=nonsense\nreturn 1" 0
EVAL "#!python\nreturn 1" 0
EVAL_RO "#!lua\nreturn 1" 0
SCRIPT LOAD "#!lua flags=nonsense\nreturn 1"
SCRIPT FLUSH LATER
EVAL "return redis.call('OBJECT', 'nope', 'a')" 0
ZADD scores 1e17 a 4e18 b 5e18 c 123456789012345678901234 d 1e-6 e 1e-7 f 1.5e-6 g 0.000123456789 h 0.0000123 i -inf j
ZRANGE scores 0 -1 WITHSCORES
ZRANGE scores 0 2 LIMIT 1 -1
SET a 1 PXAT 9000000000123
PEXPIRETIME a
WAIT x 0
WAIT 0 -1
FLUSHALL
RANDOMKEY
SET only 1
RANDOMKEY
SET long x
SETRANGE long 20000 end
APPEND long more
SETBIT long 77 1
SETBIT long 170000 1
SETRANGE long 3 abc
BITFIELD long SET u8 800 200 INCRBY u4 90000 3
EXPIRE long 1000
APPEND long last
TTL long
PERSIST long
GET long
"##;

/// Wall time and the monotonic clock must begin each millisecond together.
#[test]
fn a_ttl_that_is_given_as_a_unix_time_is_never_too_long() {
    let cluster = Cluster::new(1).started();
    let mut client = cluster.client(1);
    for _ in 0..2000 {
        let until = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() + 100_000;
        let replies =
            client.pipeline(&parse(&format!("SET a 1 PXAT {until}\nEVAL \"return redis.call('PTTL', 'a')\" 1 a")));
        assert!(replies[1].text[1..].parse::<u64>().unwrap() <= 100_000, "{replies:?}");
    }
}

#[test]
fn reads_with_no_touch_keep_no_key_from_eviction() {
    let cluster = Cluster::new(3).with(|settings| Settings { max_memory: Some(8 << 20), ..settings }).started();
    let mut touching = cluster.client(1);
    let mut untouching = cluster.client(1);
    assert_eq!(untouching.pipeline(&parse("CLIENT NO-TOUCH on"))[0].text, "+OK");
    let keys = |name: &str| (0..200).map(|number| format!("{name}{number}")).collect::<Vec<_>>();
    let value = "x".repeat(2000);
    let set =
        |name: &str| keys(name).into_iter().map(|key| vec!["SET".to_owned(), key, value.clone()]).collect::<Vec<_>>();
    let found = |client: &mut Client, name: &str| {
        let reads: Vec<_> = keys(name).into_iter().map(|key| vec!["GET".to_owned(), key]).collect();
        client.pipeline(&reads).iter().filter(|reply| reply.text.len() > 100).count()
    };
    touching.pipeline(&[set("touched"), set("untouched")].concat());
    let mut left = (0, 0);
    for round in 0..100 {
        touching.pipeline(&set(&format!("filler{round}:")));
        left = (found(&mut touching, "touched"), found(&mut untouching, "untouched"));
    }
    assert!(left.0 > 150 && left.1 < 100, "{left:?}");
}

/// From a few elements, which are stored in runs, to many.
#[test]
#[ignore = "needs Redis"]
fn hyperloglogs_count_as_in_redis() {
    let add = |key: &str, first: usize, count: usize| {
        let elements: Vec<_> = (first..first + count).map(|n| format!("user{n}")).collect();
        format!("PFADD {key} {}\nPFCOUNT {key}\n", elements.join(" "))
    };
    let sizes = [1, 1, 5, 100, 1000, 3000, 20_000].into_iter().enumerate();
    let added: String = sizes.map(|(at, count)| add("a", at * 7, count) + &add("b", 15_000, count / 10 + 1)).collect();
    let rest = "PFADD e\nPFADD e\nPFCOUNT e none\nPFCOUNT a b\nEXPIRE b 1000\nPFMERGE b a e\nPFCOUNT b\nTTL b\nPFMERGE c\nPFCOUNT c\n\
        SET s text\nPFADD s 1\nPFCOUNT a s\nSADD set 1\nPFMERGE set a\nAPPEND e x\nPFADD a user1\nPFCOUNT e a";
    compare_written(&(added + rest), &Cluster::new(3).started(), &Redis::start());
}

#[test]
fn a_script_that_was_loaded_through_one_node_runs_through_all() {
    let cluster = Cluster::new(3).started();
    let mut clients = [1, 2, 3].map(|member| cluster.client(member));
    // Longer than a reply that another node sends in one message.
    let script = &format!("return redis.call('INCR', KEYS[1]) --{}", "-".repeat(100_000));
    let name = clients[0].ask_bytes(&["SCRIPT", "LOAD", script]);
    let name = String::from_utf8(name).unwrap().lines().nth(1).unwrap().to_owned();
    for key in 0..30 {
        for (at, client) in clients.iter_mut().enumerate() {
            let reply = client.ask_bytes(&["EVALSHA", &name, "1", &format!("counter {key}")]);
            assert_eq!(reply, format!(":{}\r\n", at + 1).into_bytes(), "through node {}", at + 1);
        }
    }
    // `FLUSHALL` keeps scripts, and `SCRIPT FLUSH` keeps everything else.
    assert_eq!(clients[0].ask("FLUSHALL"), "+OK\r\n");
    let call = |key: &str| ["EVALSHA", &name, "1", key].map(str::to_owned);
    assert_eq!(cluster.client(2).ask_bytes(&call("counter 1")), b":1\r\n");
    let unknown = "0".repeat(40);
    for client in &mut clients {
        let known = client.ask_bytes(&["SCRIPT", "EXISTS", &name, &unknown]);
        assert_eq!(known, b"*2\r\n:1\r\n:0\r\n");
        assert!(client.ask_bytes(&["EVALSHA", &unknown, "0"]).starts_with(b"-NOSCRIPT "));
    }
    for key in 2..50 {
        clients[0].ask_bytes(&call(&format!("counter {key}")));
    }
    assert_eq!(clients[0].ask("SCRIPT FLUSH"), "+OK\r\n");
    assert_eq!(clients[0].ask("DBSIZE"), ":49\r\n");
}

#[test]
fn a_loaded_script_is_known_after_all_nodes_were_replaced() {
    let mut cluster = Cluster::new(3).started();
    let loaded = cluster.client(1).pipeline(&parse("SCRIPT LOAD \"return 7\""));
    let name = loaded[0].text.rsplit("\\n").next().unwrap();
    for member in 1..=3 {
        cluster.restart(member);
    }
    for member in 1..=3 {
        assert_eq!(cluster.client(member).pipeline(&parse(&format!("EVALSHA {name} 1 key")))[0].text, ":7");
    }
}

#[test]
#[ignore = "needs Redis"]
fn what_a_cache_leaves_out_is_refused_with_advice() {
    let cluster = Cluster::new(1).started();
    for (line, advice) in
        [("XADD s * f v", "keep a Redis"), ("BLPOP l 0", "keep a Redis"), ("FUNCTION LIST", "use EVAL")]
    {
        let reply = cluster.client(1).pipeline(&parse(line)).remove(0);
        assert!(reply.text.starts_with("-ERR unknown command") && reply.text.contains(advice), "{reply:?}");
    }
    let names = Redis::start().client().pipeline(&parse("COMMAND LIST")).remove(0).items;
    let mut unexplained = Vec::new();
    for name in &names {
        let words: Vec<String> =
            name.text.rsplit(r"\n").next().unwrap().to_lowercase().split('|').map(str::to_owned).collect();
        let error = command_table::lookup(&words.iter().map(String::as_bytes).collect::<Vec<_>>()).err();
        let text = error.as_ref().and_then(|error| error.command_error()).unwrap_or_default();
        if text.starts_with("ERR unknown") && !text.contains(" use ") {
            unexplained.push(text.to_owned());
        }
    }
    assert!(names.len() > 300 && unexplained.is_empty(), "{unexplained:#?}");
}

/// Sequences that random commands rarely produce.
const SEQUENCES: &str = "
RPUSH {l}1 a b c d e f g
LREM {l}1 1 f
LINSERT {l}1 AFTER e X
LRANGE {l}1 0 -1
LREM {l}1 1 b
LINSERT {l}1 BEFORE c Y
LINSERT {l}1 BEFORE c Z
LRANGE {l}1 0 -1
SET {b}1 abc
BITOP XOR {b}2 {b}1
GET {b}2
BITOP NOT {b}2 {b}1
BITOP AND {b}3 {b}1 {b}2
GET {b}3
SADD {s}1 a b c
SADD {s}2 b c d
SDIFFSTORE {s}1 {s}1 {s}2
SMEMBERS {s}1
SINTERSTORE {s}2 {s}1 {s}2
EXISTS {s}2
SET a 1
RENAME a b
GET b
KEYS b
DEL b
EVAL \"return redis.call('INCR', 'b')\" 1 a
GET b
WATCH a
MULTI
INCR b
EVAL \"return redis.call('INCR', KEYS[1])\" 1 a
UNWATCH
EVALSHA 0000000000000000000000000000000000000000 1 a
MGET b c
INCR a
EXEC
MULTI
SCRIPT LOAD \"return 2\"
EVALSHA 7f923f79fe76194c868d7e1d0820de36700eb649 0
EXEC
WATCH a b c
MULTI
SELECT 1
SET a 1
RENAME a b
PING
SELECT 0
MSETNX x 1 y 2
EXEC
MULTI
INCR a
EVAL \"redis.call('INCR', KEYS[1]) return redis.call('INCR', 'b')\" 1 a
INCR a
EXEC
MULTI
INCR {l}n
MGET {l}1 {l}n
EXEC
EVAL \"return 1\" 0
SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db
EVAL \"return redis.call('PUBLISH', 'channel', 'released')\" 1 a
ZADD z 1 m
ZUNION 0 z
ZREVRANGE z 0 -1 WITHSCORES WITHSCORES
COPY z b REPLACE REPLACE
";

#[test]
#[ignore = "needs Redis"]
fn sequences_of_commands_are_answered_as_redis_does() {
    compare_written(SEQUENCES, &Cluster::new(3).started(), &Redis::start());
}

/// Each script finishes after the long reply to the following `GET` has been announced.
#[test]
#[ignore = "needs Redis"]
fn long_replies_follow_pipelined_scripts() {
    let pair = |key: usize| format!("EVAL \"return redis.call('INCR', KEYS[1])\" 1 n{key}\nGET long{key}\n");
    let fill: String = (0..10).map(|key| ["SETRANGE long", &key.to_string(), " 100000 x\n"].concat()).collect();
    let lines = fill + &(0..10).chain(0..10).map(pair).collect::<String>();
    compare_written(&lines, &Cluster::new(3).started(), &Redis::start());
}

/// Between partitions, a value travels as one message.
#[test]
fn a_long_value_can_be_renamed() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    let value = Bytes::from(vec![b'x'; 8 << 20]);
    let set = [Bytes::from_static(b"SET"), Bytes::from_static(b"long"), value];
    assert_eq!(client.ask_bytes(&set), b"+OK\r\n");
    for (from, to) in [("long", "a"), ("a", "b"), ("b", "c")] {
        assert_eq!(client.ask(&format!("RENAME {from} {to}")), "+OK\r\n");
        assert_eq!(client.ask(&format!("STRLEN {to}")), format!(":{}\r\n", 8 << 20));
    }
}

/// Each line is sent by the first or the second client of each server.
const WATCHES: &str = "
1 SET {w}a 1
1 WATCH {w}a {w}b
2 GET {w}a
1 MULTI
1 INCR {w}a
1 EXEC
1 WATCH {w}a
2 INCR {w}a
1 MULTI
1 SET {w}a lost
1 EXEC
1 GET {w}a
1 WATCH {w}a
1 MULTI
1 GET {w}a
1 EXEC
1 WATCH {w}b
2 HSET {w}b f v
1 MULTI
1 SET {w}b lost
1 EXEC
1 WATCH {w}b
2 HSET {w}b f w
1 UNWATCH
1 MULTI
1 HGETALL {w}b
1 DEL {w}b
1 EXEC
1 WATCH {w}a
2 SET {w}a again
1 MULTI
1 WATCH {w}a
1 DISCARD
1 MULTI
1 SET {w}a kept
1 EXEC
1 GET {w}a
1 UNWATCH
1 WATCH {w}a
2 DEL {w}a
1 MULTI
1 SET elsewhere lost
1 EXEC
1 GET elsewhere
1 WATCH {w}a
2 SET {w}a 1
1 EXEC
1 MULTI
1 EXEC
";

#[test]
#[ignore = "needs Redis"]
fn watched_keys_decide_on_a_transaction_as_in_redis() {
    let cluster = Cluster::new(3).started();
    let redis = Redis::start();
    for member in 1..=3 {
        let mut ours = [cluster.client(member), cluster.client(member % 3 + 1)];
        let mut theirs = [redis.client(), redis.client()];
        for line in WATCHES.lines().filter(|line| !line.is_empty()).chain(["1 FLUSHALL"]) {
            let client = usize::from(line.starts_with('2'));
            compare(&parse(&line[2..]), &mut ours[client], &mut theirs[client]).unwrap();
        }
    }
}

/// As plugins of `WordPress` flush the keys of one site.
#[test]
#[ignore = "needs Redis"]
fn a_script_without_keys_scans_all_partitions() {
    let script = "local at, gone = '0', 0 repeat local page = redis.call('SCAN', at, 'MATCH', 'site:1*') at = page[1] \
        for _, key in ipairs(page[2]) do gone = gone + redis.call('DEL', key) end until at == '0' return gone";
    let keys = (0..2000).map(|number| format!("site:{number} x")).collect::<Vec<_>>().join(" ");
    let lines = format!("MSET {keys}\nEVAL \"{script}\" 0\nDBSIZE");
    compare_written(&lines, &Cluster::new(3).started(), &Redis::start());
}

mod with_redis_8 {
    use super::*;

    #[test]
    #[ignore = "needs Redis 8"]
    fn fields_expire_as_in_redis_8() {
        let redis = Redis::version_8();
        let cluster = Cluster::new(3).started();
        compare_written(FIELD_DEADLINES, &cluster, &redis);
        compare_random(Suite::FieldExpiry, 2000, &cluster, &redis);
    }

    #[test]
    #[ignore = "needs Redis 8"]
    fn scripts_and_newer_commands_are_answered_as_redis_8_does() {
        let redis = Redis::version_8();
        let cluster = Cluster::new(3).started();
        compare_written(OF_REDIS_8, &cluster, &redis);
        compare_random(Suite::Conditions, 2000, &cluster, &redis);
        assert_eq!(cluster.client(1).pipeline(&parse("SET a 1\nWAIT 1 0"))[1].text, ":1", "one replica of each key");
    }

    /// Lua's stack has 8,000 slots for a function's arguments and results.
    #[test]
    #[ignore = "needs Redis 8"]
    fn unpack_passes_as_many_items_as_in_redis() {
        let calls = [
            "redis.call('LPUSH', KEYS[1], unpack(t))",
            "redis.call('LPUSH', 'elsewhere', unpack(t))",
            "redis.pcall('SADD', 'set', unpack(t, 1, #t))",
            "{pcall(redis.call, 'RPUSH', KEYS[1], unpack(t, 1))}",
            "redis.pcall('GET', unpack(t))",
            "#redis.call('HMGET', 'hash', unpack(t))",
            "select('#', unpack(t))",
        ];
        let script =
            |count, call| format!("EVAL \"local t = {{}} for i = 1, {count} do t[i] = i end return {call}\" 1 a");
        let lines: Vec<_> = (7997..=8000).flat_map(|count| calls.map(|call| script(count, call))).collect();
        compare_written(&lines.join("\n"), &Cluster::new(3).started(), &Redis::version_8());
    }

    /// Cluster clients use `COMMAND` to find a command's keys.
    #[test]
    #[ignore = "needs Redis 8"]
    fn commands_are_described_as_in_redis() {
        let cluster = Cluster::new(1).started();
        let redis = Redis::version_8();
        // `EXEC` checks its own arguments, because too many discard the transaction.
        let compared =
            command_table::all().iter().filter(|command| command.subcommands.is_empty() && command.name != "exec");
        let requests: Vec<_> = compared.flat_map(|command| parse(&format!("COMMAND INFO {}", command.name))).collect();
        let mut different = Vec::new();
        for (ours, theirs) in cluster.client(1).pipeline(&requests).iter().zip(redis.client().pipeline(&requests)) {
            // Name, arity, flags, keys and categories; not the tips. Redis doesn't know all commands.
            let ours = &ours.items[0].items[..7];
            different.extend(
                theirs.items[0]
                    .items
                    .get(..7)
                    .filter(|theirs| *theirs != ours)
                    .map(|theirs| format!("{ours:?}\n{theirs:?}")),
            );
        }
        assert!(different.is_empty(), "{}", different.join("\n"));
    }
}
