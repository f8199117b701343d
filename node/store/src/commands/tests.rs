//! Compares commands with recorded Redis replies, for any number of partitions, and tests Olric's commands.

use std::time::Duration;

use bytes::BytesMut;
use mizuya_settings::{KeyRule, MapSettings};

use super::*;
use crate::{
    clock::Millis,
    entries::{Cause, HashOrder, Op},
    partition::{Partition, partition_of},
    resp::{Protocol, inline},
    rules::{self, Rules},
    version::Version,
};

/// Checks and executes a command, as a node does.
fn checked<'a>(args: &'a Args<'a>, store: &mut Store, context: &'a Context<'a>) -> (Reply, CommandOutcome<'a>) {
    let mut outcome = CommandOutcome::default();
    let mut execute = |command| execute(command, args, store, context, &mut outcome);
    let reply = command_table::lookup(args).map_or_else(|error| error, &mut execute);
    (reply, outcome)
}

/// The hash seed of all stores.
const SEED: u64 = 11;

/// Some partitions, as a client sees them.
struct World {
    stores: Vec<Store>,
    clock: Clock,
    rules: Rules,
    fills: FillBudget,
    samples: Samples,
    database: Database,
    reader: u64,
    changes: u64,
    /// Hits and misses so far.
    counted_reads: u32,
}

impl World {
    fn new(partitions: u16) -> Self {
        let clock = Clock { now: Millis(5_000_000), wall: 1_700_000_000_000 };
        let stores = (0..partitions).map(|_| Store::new(SEED)).collect();
        Self {
            stores,
            clock,
            rules: Rules::default(),
            fills: FillBudget::default(),
            samples: Samples::default(),
            database: Database::default(),
            reader: 0,
            changes: 0,
            counted_reads: 0,
        }
    }

    fn pass(&mut self, ms: u64) {
        self.clock.now.0 += ms;
        self.clock.wall += ms;
    }

    fn on(&mut self, partition: Partition, args: &Args<'_>) -> Reply {
        let key = command_table::lookup(args).ok().and_then(|command| command.key_of_default_map(args));
        let hint = key.map(|key| LookupHint::new(HashOrder::new(SEED, b"cc-relay").position(key)));
        let default_map = &Bytes::from_static(b"cc-relay");
        let context = Context {
            clock: self.clock,
            random: 1 + self.reader,
            database: self.database,
            default_map,
            max_value: MAX_VALUE_BYTES,
            max_collection: MAX_VALUE_BYTES,
            hint: hint.filter(|_| self.database.is_default()),
            rules: &self.rules,
            may_compress: true,
            reader: self.reader,
            fills: Some(&self.fills),
            samples: &self.samples,
        };
        let store = &mut self.stores[partition.index()];
        let (reply, outcome) = checked(args, store, &context);
        let is_read = command_table::lookup(args).is_ok_and(|command| command.access == Access::Read);
        if is_read && !self.rules.any_serves_stale() && !args[0].eq_ignore_ascii_case(b"fetch") {
            assert!(outcome.changes.is_empty(), "{args:?} is a read and changes something");
        }
        self.counted_reads += outcome.hits + outcome.misses;
        for change in &outcome.changes {
            self.changes += 1;
            store.change(change, Version { sequence: self.changes, ..Version::default() });
        }
        reply
    }

    fn on_each(&mut self, requests: &[(Partition, Vec<Bytes>)]) -> Vec<Reply> {
        requests.iter().map(|(partition, args)| self.on(*partition, &borrow_args(args))).collect()
    }

    fn run(&mut self, args: &[Bytes]) -> Reply {
        let args = &borrow_args(args)[..];
        let partitions = self.stores.len() as u16;
        match routed(args, partitions) {
            Err(error) => error,
            Ok(Route::Connection | Route::Script | Route::CrossSlot(_)) => {
                panic!("{args:?} is not executed by partitions")
            }
            Ok(Route::Partition(partition)) => self.on(partition, args),
            Ok(Route::Split(split)) => {
                let replies = split.parts().map(|(partition, args)| self.on(partition, args)).collect();
                split.merge.merge(replies)
            }
            Ok(Route::AllPartitions(merge)) => {
                merge.merge((0..partitions).map(|p| self.on(Partition(p), args)).collect())
            }
            Ok(Route::AllKeys(mut keys)) => loop {
                let replies = self.on_each(&keys.next_requests());
                if let Some(reply) = keys.on_replies(replies, |_| true) {
                    break reply;
                }
            },
            Ok(Route::Scan(mut scan)) => loop {
                let requests = scan.next_requests();
                if requests.is_empty() {
                    break scan.reply();
                }
                if let Some(reply) = scan.on_replies(self.on_each(&requests), |_| true) {
                    break reply;
                }
            },
        }
    }

    /// Runs a read as this reader and returns the result.
    fn read(&mut self, reader: u64, line: &str) -> String {
        self.reader = reader;
        self.line(line)
    }

    /// Runs a line and gives the reply in RESP2.
    fn line(&mut self, line: &str) -> String {
        let reply = self.run(&args(line));
        text(&reply, Protocol::Resp2)
    }
}

fn args(line: &str) -> Vec<Bytes> {
    inline::split(line.as_bytes()).unwrap()
}

fn text(reply: &Reply, protocol: Protocol) -> String {
    let mut out = BytesMut::new();
    reply.encode(protocol, &mut out);
    out.iter().map(|byte| if *byte == b'\\' { "\\\\".to_owned() } else { plain(*byte) }).collect()
}

fn plain(byte: u8) -> String {
    match byte {
        b'\r' => "\\r".to_owned(),
        b'\n' => "\\n".to_owned(),
        b' '..=b'~' => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    }
}

/// Requests of the recording, each with its line number and its replies in both versions.
fn recording(text: &str) -> Vec<(usize, String, String, String)> {
    let mut all: Vec<(usize, String, String, String)> = Vec::new();
    for (number, line) in text.lines().enumerate() {
        match (line.get(..2), all.last_mut()) {
            (Some("> "), _) => all.push((number + 1, line[2..].to_owned(), String::new(), String::new())),
            (Some("2 "), Some(last)) => (last.2, last.3) = (line[2..].to_owned(), line[2..].to_owned()),
            (Some("3 "), Some(last)) => last.3 = line[2..].to_owned(),
            _ => {}
        }
    }
    all
}

fn routed<'a>(args: &Args<'a>, partitions: u16) -> Result<Route<'a>, Reply> {
    route(command_table::lookup(args)?, args, partitions)
}

#[test]
fn replies_are_those_of_redis() {
    let recording = recording(include_str!("redis_7.txt"));
    assert!(recording.len() > 250);
    let mut wrong = Vec::new();
    for partitions in [1, 7, 64] {
        let mut world = World::new(partitions);
        for (number, line, resp2, resp3) in &recording {
            let reply = world.run(&args(line));
            let got = (text(&reply, Protocol::Resp2), text(&reply, Protocol::Resp3));
            if got != (resp2.clone(), resp3.clone()) {
                wrong.push(format!("line {number}, {partitions} partitions: {line}\n  {got:?}\n  {resp2}\n  {resp3}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn time_left_is_rounded_and_runs_out() {
    let mut world = World::new(4);
    for (line, expected) in [("SET k v PX 1500", "+OK\\r\\n"), ("TTL k", ":2\\r\\n"), ("PTTL k", ":1500\\r\\n")] {
        assert_eq!(world.line(line), expected);
    }
    world.pass(1001);
    assert_eq!(world.line("TTL k"), ":0\\r\\n");
    assert_eq!(world.line("PTTL k"), ":499\\r\\n");
    assert_eq!(world.line("PEXPIRETIME k"), ":1700000001500\\r\\n");
    world.pass(499);
    assert_eq!(world.line("GET k"), "$1\\r\\nv\\r\\n");
    world.pass(1);
    assert_eq!(world.line("GET k"), "$-1\\r\\n");
    assert_eq!(world.line("DEL k"), ":0\\r\\n");
    assert_eq!(world.line("EXPIRE k 10"), ":0\\r\\n");
    assert_eq!(world.line("SET k w XX"), "$-1\\r\\n");
    assert_eq!(world.line("INCR k"), ":1\\r\\n");
    assert_eq!(world.line("TTL k"), ":-1\\r\\n");
}

#[test]
fn an_absolute_time_follows_the_wall_clock_of_the_moment_only() {
    let mut world = World::new(1);
    world.line("SET k v PXAT 1700000010000");
    // The wall clock jumps; the deadline stays ten seconds of machine time away (rule W9, time left).
    world.clock.wall += 3_600_000;
    assert_eq!(world.line("PTTL k"), ":10000\\r\\n");
}

#[test]
fn scan_meets_every_key_once_over_all_partitions() {
    for (partitions, keys, options) in
        [(1, 500, ""), (64, 500, "COUNT 7"), (256, 3, ""), (1000, 5, "COUNT 100 MATCH k*")]
    {
        let mut world = World::new(partitions);
        for i in 0..keys {
            world.line(&format!("SET k{i} v"));
            world.line(&format!("DM.PUT other o{i} v"));
        }
        let mut cursor = "0".to_owned();
        let mut met = Vec::new();
        let mut steps = 0;
        loop {
            let reply = world.run(&args(&format!("SCAN {cursor} {options}")));
            let Reply::Array(items) = reply else { panic!("{reply:?}") };
            let [Reply::Bulk(next), Reply::Array(page)] = &items[..] else { panic!("{items:?}") };
            met.extend(page.iter().map(|key| text(key, Protocol::Resp2)));
            cursor = String::from_utf8(next.to_vec()).unwrap();
            assert!(cursor.parse::<i64>().unwrap() >= 0);
            steps += 1;
            if cursor == "0" {
                break;
            }
        }
        met.sort();
        let count = met.len();
        met.dedup();
        assert_eq!((count, met.len()), (keys, keys), "{partitions} partitions");
        assert!(steps <= usize::from(partitions) / 16 + keys);
    }
}

#[test]
fn scan_returns_after_ten_thousand_entries_although_no_key_matches() {
    let mut world = World::new(4);
    (0..25_000).for_each(|i| drop(world.line(&format!("SET k{i} v"))));
    let mut cursor = "0".to_owned();
    let mut steps = 0;
    while steps == 0 || cursor != "0" {
        let reply = world.line(&format!("SCAN {cursor} MATCH nothing COUNT 10000"));
        assert!(reply.ends_with("*0\\r\\n"), "{reply}");
        cursor = reply.split("\\r\\n").nth(2).unwrap().to_owned();
        steps += 1;
    }
    assert!((2..=4).contains(&steps), "{steps}");
}

#[test]
fn named_maps_answer_as_olric_does() {
    let table = [
        ("dm.put m k v", "+OK\\r\\n"),
        ("dm.get m k", "$1\\r\\nv\\r\\n"),
        ("dm.get other k", "-KEYNOTFOUND key not found\\r\\n"),
        ("GET k", "$-1\\r\\n"),
        ("dm.get cc-relay k", "-KEYNOTFOUND key not found\\r\\n"),
        ("DM.PUT cc-relay k w", "+OK\\r\\n"),
        ("GET k", "$1\\r\\nw\\r\\n"),
        ("DM.GET m k", "$1\\r\\nv\\r\\n"),
        ("dm.put m k w NX", "-KEYFOUND key found\\r\\n"),
        ("dm.put m none w XX", "-KEYNOTFOUND key not found\\r\\n"),
        ("dm.put m none w NX XX", "+OK\\r\\n"),
        ("dm.put m k x xx ex 1.5", "+OK\\r\\n"),
        (
            "dm.get m k RW",
            "$31\\r\\n\\x01k\\x00\\x00\\x01\\x8b\\xcf\\xe5m\\xdc\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x01x\\r\\n",
        ),
        ("dm.get m k rw", "-INVALIDARGUMENT invalid argument: rw\\r\\n"),
        ("dm.put m k x FOO", "-ERR syntax error\\r\\n"),
        ("dm.put m k x EX", "-ERR syntax error\\r\\n"),
        ("dm.put m k x EX abc", "-ERR value is not a valid float\\r\\n"),
        ("dm.put m k x PX 1.5", "-ERR value is not an integer or out of range\\r\\n"),
        ("dm.put m k", "-ERR wrong number of arguments for 'dm.put m k' command\\r\\n"),
        ("DM.GET M", "-ERR wrong number of arguments for 'dm.get m' command\\r\\n"),
        ("dm.put m e v EX 0", "+OK\\r\\n"),
        ("dm.get m e", "$1\\r\\nv\\r\\n"),
        ("dm.put m e v PX -1", "+OK\\r\\n"),
        ("dm.get m e", "-KEYNOTFOUND key not found\\r\\n"),
        ("dm.put m p v PX 5000 EX 1", "+OK\\r\\n"),
        ("dm.put m a v PXAT 1700000001000", "+OK\\r\\n"),
        ("dm.del m k none x", ":3\\r\\n"),
        ("dm.get m k", "-KEYNOTFOUND key not found\\r\\n"),
        ("dm.del m", "-ERR wrong number of arguments for 'dm.del m' command\\r\\n"),
        ("dm.put \"\" \"\" \"\"", "+OK\\r\\n"),
        ("dm.get \"\" \"\"", "$0\\r\\n\\r\\n"),
        ("DBSIZE", ":1\\r\\n"),
        ("FLUSHDB", "+OK\\r\\n"),
        ("DBSIZE", ":0\\r\\n"),
        ("dm.get m p", "$1\\r\\nv\\r\\n"),
        ("FLUSHALL", "+OK\\r\\n"),
        ("dm.get m p", "-KEYNOTFOUND key not found\\r\\n"),
    ];
    let mut world = World::new(8);
    for (line, expected) in table {
        assert_eq!(world.line(line), expected, "{line}");
    }
    assert_eq!(world.line("dm.put m t v PX 5000 EX 1"), "+OK\\r\\n");
    world.pass(1001);
    assert_eq!(world.line("dm.get m t"), "-KEYNOTFOUND key not found\\r\\n");
    let long = "k".repeat(256);
    assert_eq!(world.line(&format!("dm.put m {long} v")), "-KEYTOOLARGE key too large\\r\\n");
    assert_eq!(world.line(&format!("dm.put m {} v", &long[1..])), "+OK\\r\\n");
}

#[test]
fn olric_counters_and_swaps_keep_or_drop_the_ttl_as_in_olric() {
    for (write, reply, keeps_ttl) in [
        ("dm.incr m k 3", ":8", true),
        ("dm.decr m k -3", ":8", true),
        ("dm.incr m k 9223372036854775807", ":-9223372036854775804", true),
        ("dm.incrbyfloat m k 1e21", "$22\\r\\n1000000000000000000000", false),
        ("dm.incrbyfloat m k 0.25", "$4\\r\\n5.25", false),
        ("dm.incrbyfloat m k inf", "-ERR value is not a valid float", true),
        ("dm.getput m k new", "$1\\r\\n5", false),
        ("dm.cas m k 5 6", "*2\\r\\n:1\\r\\n$-1", false),
        ("dm.cas m k 5 6 PX 500", "*2\\r\\n:1\\r\\n$-1", true),
        ("dm.cas m k 4 6", "*2\\r\\n:0\\r\\n$31\\r\\n\\x01k", true),
        ("dm.cas m k \"\" 6", "*2\\r\\n:0\\r\\n$31\\r\\n\\x01k", true),
        ("dm.cas m k 5 6 NX", "-ERR syntax error", true),
        ("dm.expire m k 0", "+OK", false),
        ("dm.expire m k 0.0000001", "+OK", true),
        ("dm.pexpire m k 5000", "+OK", false),
        ("dm.pexpire m k -1", "+OK", true),
    ] {
        let mut world = World::new(2);
        world.line("dm.put m k 5 EX 1");
        let got = world.line(write);
        assert!(got.starts_with(reply), "{write}: {got}");
        world.pass(1001);
        assert_eq!(world.line("dm.get m k RW") == "$-1\\r\\n", keeps_ttl, "{write}");
    }
    let mut world = World::new(2);
    world.line("dm.put m text 1.5x");
    assert!(world.line("dm.incrbyfloat m text 1").starts_with("-ERR"));
    assert_eq!(world.line("dm.incr m text 2"), ":2\\r\\n");
    assert_eq!(world.line("dm.cas m none 1 2"), "*2\\r\\n:0\\r\\n$-1\\r\\n");
    assert_eq!(world.line("dm.cas m none \"\" 2"), "*2\\r\\n:1\\r\\n$-1\\r\\n");
}

/// Olric treats such an entry as present, and brings its value back.
#[test]
fn an_expired_entry_that_is_still_stored_is_absent_for_olric_commands() {
    let mut world = World::new(1);
    world.line("dm.put m k old PX 10");
    world.pass(11);
    for command in ["dm.expire m k 100", "dm.put m k new XX", "dm.get m k"] {
        assert_eq!(world.line(command), "-KEYNOTFOUND key not found\\r\\n", "{command}");
    }
    assert_eq!(world.line("dm.getput m k new"), "$-1\\r\\n");
}

#[test]
fn sizes_have_limits() {
    let mut world = World::new(2);
    let long = "k".repeat(MAX_KEY_BYTES);
    let longer = "k".repeat(MAX_KEY_BYTES + 1);
    assert_eq!(world.line(&format!("SET {long} v")), "+OK\\r\\n");
    assert_eq!(world.line(&format!("SET {longer} v")), "-KEYTOOLARGE key is longer than 65535 bytes\\r\\n");
    assert_eq!(world.line(&format!("MGET a {longer}")), "-KEYTOOLARGE key is longer than 65535 bytes\\r\\n");
    let half = Bytes::from(vec![b'x'; MAX_VALUE_BYTES / 2]);
    let append = [Bytes::from_static(b"APPEND"), Bytes::from_static(b"k"), half];
    assert_eq!(world.run(&append), Reply::Integer(MAX_VALUE_BYTES as i64 / 2));
    assert_eq!(world.run(&append), Reply::Integer(MAX_VALUE_BYTES as i64));
    let too_long = "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\\r\\n";
    assert_eq!(world.line("APPEND k x"), too_long);
}

#[test]
fn the_first_error_of_a_split_command_is_its_reply() {
    let error = |text: &str| Reply::error(text);
    let parts = || vec![Reply::Integer(1), error("ERR a"), error("ERR b")];
    let in_order = |order: &[usize]| ReplyMerge { policy: ResponsePolicy::InOrder, order: order.to_vec() };
    for merge in [ResponsePolicy::Sum.into(), ResponsePolicy::AllOk.into(), in_order(&[0, 1, 2])] {
        assert_eq!(merge.merge(parts()), error("ERR a"));
    }
    let list = |n| Reply::Array(vec![Reply::Integer(n)]);
    let both = Reply::Array(vec![Reply::Integer(2), Reply::Integer(1)]);
    assert_eq!(in_order(&[1, 0]).merge(vec![list(1), list(2)]), both);
    let values = vec![Reply::text("a"), Reply::Nil];
    assert_eq!(in_order(&[0, 1]).merge(values.clone()), Reply::Array(values));
    assert!(in_order(&[0]).merge(vec![Reply::OK]).is_error());
    assert!(ReplyMerge::from(ResponsePolicy::Sum).merge(vec![Reply::OK]).is_error());
}

#[test]
fn keys_of_one_partition_are_not_split() {
    let tag = partition_of(b"{t}", 64);
    for line in ["GET {t}1", "MGET {t}1 {t}2", "MSET {t}a 1 {t}b 2", "DEL {t}x", "DM.DEL m {t}1 {t}2", "DM.GET m {t}"] {
        assert_eq!(routed(&borrow_args(&args(line)), 64), Ok(Route::Partition(tag)), "{line}");
    }
    assert!(matches!(routed(&borrow_args(&args("MGET a b c d e f")), 64), Ok(Route::Split(..))));
    assert!(matches!(routed(&borrow_args(&args("PING")), 64), Ok(Route::Connection)));
}

#[test]
fn reads_are_counted() {
    let mut store = Store::new(1);
    let context = Context {
        may_compress: true,
        database: Database::default(),
        clock: Clock::default(),
        random: 0,
        default_map: &Bytes::from_static(b"m"),
        max_value: 1000,
        max_collection: 1000,
        hint: None,
        rules: &rules::NONE,
        reader: 0,
        fills: None,
        samples: &Samples::default(),
    };
    let set = args("SET a 1");
    let mget = args("MGET a b c");
    let set = borrow_args(&set);
    let mget = borrow_args(&mget);
    let put = checked(&set, &mut store, &context).1;
    assert_eq!((put.hits, put.misses, put.changes.len()), (0, 0, 1));
    store.change(&put.changes[0], Version::default());
    let read = checked(&mget, &mut store, &context).1;
    assert_eq!((read.hits, read.misses, read.changes.len()), (1, 2, 0));
}

/// Values of `user:` are served stale for 30 s after they expire.
fn stale_rules(max_concurrent_fills: u32) -> Rules {
    let rule = KeyRule { prefix: "user:".to_owned(), serve_stale: Duration::from_secs(30), ..KeyRule::default() };
    let map = MapSettings { rules: vec![rule], max_concurrent_fills, ..MapSettings::default() };
    Rules::new(&[map], "cc-relay")
}

fn serving_stale() -> World {
    World { rules: stale_rules(0), ..World::new(4) }
}

const NIL: &str = "$-1\\r\\n";
const OK: &str = "+OK\\r\\n";
const OLD: &str = "$3\\r\\nold\\r\\n";
const NEW: &str = "$3\\r\\nnew\\r\\n";

#[test]
fn one_reader_misses_a_value_that_has_ended_and_the_others_get_it() {
    let mut world = serving_stale();
    world.line("SET user:1 old PX 100");
    world.line("SET other old PX 100");
    assert_eq!([world.read(1, "GET user:1"), world.read(1, "GET other")], [OLD, OLD]);
    world.pass(101);
    // The first reader may retry, because its reply was lost.
    let found = [1, 2, 1, 3].map(|reader| world.read(reader, "GET user:1"));
    assert_eq!(found, [NIL, OLD, NIL, OLD]);
    assert_eq!(world.read(4, "MGET user:1 other"), format!("*2\\r\\n{OLD}{NIL}"));
    assert_eq!(
        ["EXISTS user:1", "TTL user:1", "STRLEN user:1"].map(|line| world.line(line)),
        [":0\\r\\n", ":-2\\r\\n", ":0\\r\\n"]
    );
    world.pass(5001);
    assert_eq!([5, 2].map(|reader| world.read(reader, "GET user:1")), [NIL, OLD]);
    world.line("SET user:1 new PX 100");
    assert_eq!(world.read(6, "GET user:1"), NEW);
    world.pass(101);
    assert_eq!([5, 2].map(|reader| world.read(reader, "GET user:1")), [NIL, NEW]);
    world.pass(30_000);
    assert_eq!([7, 8].map(|reader| world.read(reader, "GET user:1")), [NIL, NIL]);
}

#[test]
fn an_invalidated_value_is_renewed_by_one_reader() {
    for invalidate in ["INVALIDATE user:1 other user:1 none", "INVALIDATEPREFIX \"\""] {
        let mut world = serving_stale();
        let token = fetched(&mut world, 9, "user:1").1;
        world.line("SET other old");
        world.line(invalidate);
        // This client has read the old row.
        assert_eq!(world.line(&format!("FILL user:1 {} old", token.escape_ascii())), NIL);
        world.line("SET user:1 old");
        world.pass(1);
        world.line(invalidate);
        let found = [1, 2, 1, 3].map(|reader| world.read(reader, "GET user:1"));
        assert_eq!(found, [NIL, OLD, NIL, OLD]);
        assert_eq!([world.line("GET other"), world.line("EXISTS user:1 other")], [NIL, ":0\\r\\n"]);
        assert_eq!(world.line("SCAN 0 COUNT 100"), "*2\\r\\n$1\\r\\n0\\r\\n*0\\r\\n");
        world.line("SET user:1 new");
        assert_eq!([4, 5].map(|reader| world.read(reader, "GET user:1")), [NEW, NEW]);
        world.line(invalidate);
        world.pass(30_001);
        assert_eq!([6, 7].map(|reader| world.read(reader, "GET user:1")), [NIL, NIL]);
    }
}

/// The tag of a busy category is invalidated every 20 seconds, and each time one reader refills the value.
#[test]
fn old_values_are_served_however_often_their_tag_is_invalidated() {
    let mut world = serving_stale();
    for _ in 0..5 {
        world.line("SET user:1 old TAGS busy");
        world.pass(20_000);
        world.line("INVALIDATETAG busy");
        world.pass(1);
        assert_eq!([1, 2].map(|reader| world.read(reader, "GET user:1")), [NIL, OLD]);
    }
}

#[test]
fn tags_end_all_keys_that_have_them() {
    let rule =
        KeyRule { fill_window: Duration::from_secs(5), serve_stale: Duration::from_secs(30), ..KeyRule::default() };
    let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
    let mut world = World { rules: Rules::new(&[map], "cc-relay"), ..World::new(4) };
    world.line("SET a old TAGS user:1 user:2");
    world.line("SET b old EX 60 TAGS user:2");
    world.line("SET c old TAGS user:3");
    let late = fetched(&mut world, 9, "d").1;
    assert_eq!(["INVALIDATETAG user:4", "INVALIDATETAG user:2"].map(|line| world.line(line)), [OK, OK]);
    world.pass(1);
    let found = [(1, "a"), (2, "a"), (3, "b"), (4, "c")].map(|(by, key)| world.read(by, &format!("GET {key}")));
    assert_eq!(found, [NIL, OLD, NIL, OLD]);
    assert_eq!(world.line("EXISTS a b c"), ":1\\r\\n");
    // These clients have read the old row.
    assert_eq!(world.line(&format!("FILL d {} old TAGS user:2", late.escape_ascii())), NIL);
    world.line("SET b old TAGS user:2");
    world.line("PERSIST b");
    assert_eq!(world.line("PTTL b"), ":4999\\r\\n");
    let token = fetched(&mut world, 9, "d").1;
    assert_eq!(world.line(&format!("FILL d {} new TAGS user:2", token.escape_ascii())), OK);
    let token = fetched(&mut world, 9, "none").1;
    assert_eq!(world.line(&format!("FILL none {} \"\" ABSENT EX 60 TAGS user:9", token.escape_ascii())), OK);
    assert_eq!(fetched(&mut world, 8, "none").0, "negative serve -");
    world.line("INVALIDATETAG user:9");
    assert_eq!(fetched(&mut world, 8, "none").0, "absent refresh -");
    // The empty tag invalidates all keys with tags. A key without tags stays.
    world.line("SET e new");
    world.line("INVALIDATETAG \"\"");
    assert_eq!(
        ["EXISTS c", "EXISTS d", "EXISTS e"].map(|line| world.line(line)),
        [0, 0, 1].map(|is| format!(":{is}\\r\\n"))
    );
    let too_many = format!("SET a new TAGS {}", "x ".repeat(65));
    assert!(["SET a new TAGS", &too_many].iter().all(|line| world.line(line).starts_with("-ERR ")));
}

#[test]
fn a_value_keeps_its_tags_until_another_one_is_set() {
    for (command, remains) in [
        ("EXPIRE a 60", 0),
        ("PERSIST a", 0),
        ("APPEND a x", 0),
        ("GETEX a PX 9000", 0),
        ("SET a new KEEPTTL", 1),
        ("SET a new TAGS user:8", 1),
        ("GETSET a new", 1),
    ] {
        let mut world = World::new(1);
        world.line("SET a old EX 5 TAGS user:7");
        world.line(command);
        world.line("INVALIDATETAG user:7");
        assert_eq!(world.line("EXISTS a"), format!(":{remains}\\r\\n"), "{command}");
    }
}

/// No rule extends the invalidation's retention here.
#[test]
fn a_fill_that_the_invalidation_of_a_tag_overtook_is_refused_without_any_rule() {
    let mut world = World::new(1);
    let token = fetched(&mut world, 1, "a").1;
    world.line("INVALIDATETAG user:7");
    world.pass(4900);
    let now = world.clock.now;
    for (map, key) in world.stores[0].swept(now, 100, crate::entries::Urgency::Routine) {
        world.stores[0].apply(&Op::Remove { map, key, cause: Cause::Expired }, Version::default());
    }
    assert_eq!(world.line(&format!("FILL a {} old TAGS user:7", token.escape_ascii())), NIL);
}

#[test]
fn while_the_database_is_down_everybody_gets_the_old_value() {
    let rule = KeyRule { serve_stale: Duration::from_mins(5), ..KeyRule::default() };
    let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
    let mut world = World { rules: Rules::new(&[map], "cc-relay"), ..World::new(4) };
    world.line("SET a old EX 1");
    world.pass(1001);
    for reader in 0..600 {
        // Occasionally a reader is told to query the database. It gets the stale value too, and stores no new value.
        let found = fetched(&mut world, reader, "a").0;
        assert!(found.starts_with("stale ") && found.ends_with(" old"), "{reader}: {found}");
        world.pass(400);
    }
    world.pass(60_000);
    assert_eq!(fetched(&mut world, 600, "a").0, "absent refresh -");
}

#[test]
fn a_cache_can_be_introduced_without_being_used() {
    let mut world = World::new(4);
    let rule = |prefix: &str, enabled_percent, shadow| KeyRule {
        prefix: prefix.to_owned(),
        serve_stale: Duration::from_secs(30),
        enabled_percent,
        shadow,
        ..KeyRule::default()
    };
    let rules =
        |off| MapSettings { rules: vec![rule("off:", off, false), rule("new:", None, true)], ..Default::default() };
    world.line("SET off:1 old");
    world.rules = Rules::new(&[rules(Some(0))], "cc-relay");
    assert_eq!(["GET off:1", "SET off:1 new PX 1", "EXISTS off:1"].map(|line| world.line(line)), [NIL, OK, ":0\\r\\n"]);
    world.pass(2);
    assert_eq!(["GET off:1", "MGET off:1"].map(|line| world.line(line)), [NIL.to_owned(), format!("*1\\r\\n{NIL}")]);
    assert!(fetched(&mut world, 1, "off:1").0.starts_with("absent refresh"));

    // All readers query the database, and one of them writes the value.
    let (found, token) = fetched(&mut world, 1, "new:1");
    assert_eq!((&found[..], token.len()), ("absent refresh -", 16));
    assert_eq!(fetched(&mut world, 2, "new:1"), (found.clone(), Bytes::from_static(b"-")));
    assert_eq!(world.line(&format!("FILL new:1 {} new", token.escape_ascii())), OK);
    assert_eq!(fetched(&mut world, 3, "new:1"), (found, Bytes::from_static(b"-")));
    assert_eq!(["GET new:1", "EXISTS new:1"].map(|line| world.line(line)), [NIL, ":1\\r\\n"]);
    world.rules = Rules::new(&[], "cc-relay");
    assert_eq!(world.line("GET new:1"), NEW);
}

#[test]
fn reads_of_disabled_keys_count_as_neither_hits_nor_misses() {
    let rule = KeyRule { enabled_percent: Some(0), ..KeyRule::default() };
    let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "cc-relay");
    let mut world = World { rules, ..World::new(1) };
    for line in ["GET a", "MGET a", "HGET a field", "SMEMBERS a", "LRANGE a 0 -1", "ZCARD a"] {
        world.line(line);
        assert_eq!(world.counted_reads, 0, "{line}");
    }
}

#[test]
fn some_readers_compare_the_cache_with_the_database() {
    let mut world = World::new(4);
    let rule = KeyRule { compare_one_in: 1, ..KeyRule::default() };
    world.rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "cc-relay");
    world.line("SET a old");
    let mut compare = |value: &str, options: &str| {
        let (found, token) = fetched(&mut world, 1, "a");
        // Meanwhile all other readers get the cached value.
        assert_eq!((&found[..6], &fetched(&mut world, 2, "a").0[..12]), ("fresh ", "fresh serve "));
        assert_eq!(world.line(&format!("FILL a {} {value} {options}", token.escape_ascii())), OK);
        world.samples.settle(world.clock.now + Duration::from_secs(2));
        world.samples.counts()
    };
    assert_eq!(
        [compare("old", ""), compare("new", ""), compare("new", ""), compare("new", "ABSENT")],
        [(1, 0), (2, 1), (3, 1), (4, 2)]
    );
    assert_eq!(fetched(&mut world, 3, "a").0, "negative serve -");
}

#[test]
fn only_so_many_readers_renew_values_at_once() {
    let mut world = serving_stale();
    world.rules = stale_rules(4);
    for id in 0..5 {
        world.line(&format!("SET user:{id} old PX 100"));
    }
    world.pass(101);
    assert_eq!([0, 1, 2, 3].map(|id| world.read(id, &format!("GET user:{id}"))), [NIL, NIL, NIL, OLD]);
    // One permit is reserved for a key without a stale value.
    let roles = [5, 6].map(|id| fetched(&mut world, id, &format!("user:{id}")).0);
    assert_eq!(roles, ["absent refresh -", "absent wait -"]);
    // Writing, deleting or invalidating a key releases its permit.
    for (id, end) in [(10, "SET user:0 new"), (20, "DEL user:1"), (30, "INVALIDATE user:2")] {
        world.line(end);
        let roles = [id, id + 1].map(|id| fetched(&mut world, id, &format!("user:{id}")).0);
        assert_eq!(roles, ["absent refresh -", "absent wait -"], "{end}");
    }
    world.pass(5001);
    assert_eq!(fetched(&mut world, 1, "user:7").0, "absent refresh -");
}

#[test]
fn whoever_invalidates_too_many_prefixes_can_take_a_shorter_one() {
    let mut world = serving_stale();
    let refused = (0..5000).map(|id| world.line(&format!("INVALIDATEPREFIX list:{id}:"))).find(|reply| reply != OK);
    assert!(refused.is_some_and(|reply| reply.starts_with("-OVERLOADED")));
    assert_eq!([world.line("INVALIDATEPREFIX list:0:"), world.line("INVALIDATEPREFIX list:")], [OK, OK]);
}

/// A reader has the old row and writes it just after the deletion. Later the row changes again.
#[test]
fn an_invalidation_does_not_bring_back_what_was_deleted() {
    let rule =
        KeyRule { fill_window: Duration::from_secs(5), serve_stale: Duration::from_mins(1), ..KeyRule::default() };
    let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
    for invalidate in ["INVALIDATE a", "INVALIDATEPREFIX a"] {
        for pause in [1000, 7000] {
            let mut world = World { rules: Rules::new(std::slice::from_ref(&map), "cc-relay"), ..World::new(4) };
            world.line(invalidate);
            world.pass(100);
            world.line("DEL a");
            world.pass(100);
            world.line("SET a old");
            world.pass(pause);
            world.line(invalidate);
            world.pass(1);
            assert_eq!([1, 2].map(|reader| world.read(reader, "GET a")), [NIL, NIL], "{invalidate} after {pause}");
        }
    }
}

#[test]
fn what_is_written_just_after_a_deletion_does_not_stay() {
    let rule = KeyRule {
        prefix: "user:".to_owned(),
        fill_window: Duration::from_secs(5),
        serve_stale: Duration::from_mins(1),
        ..KeyRule::default()
    };
    let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
    for delete in [
        "DEL user:1",
        "UNLINK user:1",
        "GETDEL user:1",
        "FLUSHDB",
        "FLUSHALL",
        "INVALIDATE user:1",
        "INVALIDATEPREFIX us",
    ] {
        for exists in [false, true] {
            let mut world = World { rules: Rules::new(std::slice::from_ref(&map), "cc-relay"), ..World::new(4) };
            if exists {
                world.line("SET user:1 old");
            }
            world.line(delete);
            world.pass(1000);
            // This client has read the old row before it was changed.
            world.line("SET user:1 old EX 60");
            assert_eq!([world.line("GET user:1"), world.line("PTTL user:1")], [OLD, ":4000\\r\\n"], "{delete}");
            world.line("EXPIRE user:1 60");
            world.line("PERSIST user:1");
            world.line("SET other old EX 60");
            assert_eq!(
                ["PTTL user:1", "TTL other"].map(|line| world.line(line)),
                [":4000\\r\\n", ":60\\r\\n"],
                "{delete}"
            );
            world.pass(4001);
            let second = if delete.starts_with("INVALIDATE") { OLD } else { NIL };
            assert_eq!([1, 2].map(|reader| world.read(reader, "GET user:1")), [NIL, second], "{delete}");
            world.line("SET user:1 new EX 60");
            assert_eq!(world.line("TTL user:1"), ":60\\r\\n", "{delete}");
            world.line(delete);
            let token = fetched(&mut world, 1, "user:1").1;
            world.line(&format!("FILL user:1 {} new EX 60", token.escape_ascii()));
            assert_eq!(world.line("TTL user:1"), ":60\\r\\n", "{delete}");
        }
    }
}

#[test]
fn keys_without_a_time_to_live_get_the_maps_unless_they_were_persisted() {
    let map = MapSettings { default_ttl: Duration::from_mins(1), ..MapSettings::default() };
    let mut world = World { rules: Rules::new(&[map], "cc-relay"), ..World::new(4) };
    for (write, again) in [
        ("SET a 1", "INCR a"),
        ("INCR a", "INCRBYFLOAT a 1"),
        ("APPEND a 1", "APPEND a 1"),
        ("MSET a 1", "SET a 1 KEEPTTL"),
    ] {
        world.line("DEL a");
        world.line(write);
        assert_eq!(world.line("TTL a"), ":60\\r\\n", "{write}");
        world.line("PERSIST a");
        world.line(again);
        assert_eq!(world.line("TTL a"), ":-1\\r\\n", "{again}");
    }
}

#[test]
fn many_deletions_count_as_one_of_all_keys() {
    let rule = KeyRule { fill_window: Duration::from_secs(5), ..KeyRule::default() };
    let map = MapSettings { rules: vec![rule], ..MapSettings::default() };
    let mut world = World { rules: Rules::new(&[map], "cc-relay"), ..World::new(1) };
    for key in 0..3000 {
        world.line(&format!("DEL {key}"));
    }
    assert!(world.stores[0].len() <= 1001, "{}", world.stores[0].len());
    assert_eq!(world.line("DBSIZE"), ":0\\r\\n");
    world.line("SET 2999 old");
    assert_eq!(world.line("PTTL 2999"), ":5000\\r\\n");
}

#[test]
fn a_deleted_value_is_never_served() {
    for delete in ["DEL user:1", "UNLINK user:1", "GETDEL user:1", "FLUSHDB", "FLUSHALL", "SET user:1 x PXAT 1"] {
        for is_missed in [false, true] {
            let mut world = serving_stale();
            world.line("SET user:1 old PX 100");
            world.pass(101);
            if is_missed {
                assert_eq!(world.read(1, "GET user:1"), NIL);
            }
            world.line(delete);
            assert_eq!([2, 3].map(|reader| world.read(reader, "GET user:1")), [NIL, NIL], "{delete}");
        }
    }
}

/// State, role and value that a reader fetches, and its token.
fn fetched(world: &mut World, reader: u64, key: &str) -> (String, Bytes) {
    world.reader = reader;
    let Reply::Array(parts) = world.run(&args(&format!("FETCH {key}"))) else { panic!("no array") };
    let text = |part: &Reply| match part {
        Reply::Bulk(text) => text.clone(),
        _ => Bytes::from_static(b"-"),
    };
    let [state, role, token, value] = [0, 1, 2, 3].map(|at| text(&parts[at]));
    (format!("{} {} {}", state.escape_ascii(), role.escape_ascii(), value.escape_ascii()), token)
}

/// Fetches a key, and returns its token.
fn lease(world: &mut World, fetch: &str) -> String {
    world.reader += 1;
    let (found, token) = fetched(world, world.reader, fetch);
    assert_eq!(found, "absent refresh -");
    token.escape_ascii().to_string()
}

/// Advances the clock, and sweeps the invalidations whose retention has ended.
fn pass_and_sweep(world: &mut World, ms: u64) {
    world.pass(ms);
    loop {
        let swept = world.stores[0].swept(world.clock.now, usize::MAX, crate::entries::Urgency::Routine);
        for (map, key) in swept {
            world.stores[0].apply(&Op::Remove { map, key, cause: Cause::Expired }, Version::default());
        }
        if !world.stores[0].has_deletions() {
            return;
        }
    }
}

#[test]
fn a_token_is_valid_for_its_lease_or_the_rules_fill_timeout() {
    let rule = KeyRule { prefix: "llm:".to_owned(), fill_timeout: Duration::from_secs(30), ..KeyRule::default() };
    let rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }], "cc-relay");
    for (key, options, valid) in
        [("a", "", 5000), ("llm:a", "", 30_000), ("llm:a", "LEASE 100", 100), ("a", "lease 60000 WAIT 1", 60_000)]
    {
        for (took, reply) in [(valid - 1, OK), (valid + 1, NIL)] {
            let mut world = World { rules: rules.clone(), ..World::new(1) };
            let token = lease(&mut world, &format!("{key} {options}"));
            world.pass(took);
            assert_eq!(world.line(&format!("FILL {key} {token} row")), reply, "{key} {options}, after {took} ms");
        }
    }
    let mut world = World::new(1);
    for line in ["FETCH a LEASE 0", "FETCH a LEASE 3600001", "FETCH a LEASE -1", "FILLRENEW a 1 99999999999999999999"] {
        assert!(world.line(line).contains("must be 1 to 3600000 milliseconds"), "{line}");
    }
    assert!(["FETCH a LEASE", "FETCH a LEASE 1 LEASE 1"].iter().all(|line| world.line(line).contains("syntax")));
}

#[test]
fn a_renewed_token_keeps_its_key_and_its_place_among_the_fills() {
    let rules = stale_rules(1).with_origin_prefixes(vec!["http:shop:".to_owned()]);
    let mut world = World { rules, ..World::new(1) };
    let token = lease(&mut world, "a");
    for reader in 10..20 {
        world.pass(4000);
        world.play(&format!("FILLRENEW a {token} 5000 → :1\nFILLRENEW a wrong 5000 → :0"));
        assert_eq!(["a", "b"].map(|key| fetched(&mut world, 100 * reader, key).0), ["absent wait -"; 2]);
    }
    // HTTP services have limits of their own.
    lease(&mut world, "http:shop:/a");
    world.play(&format!("FILL a {token} row → +OK\nFILLRENEW a {token} 5000 → :0"));
    lease(&mut world, "b");
}

#[test]
fn a_dead_client_with_a_long_lease_frees_its_place_after_a_minute() {
    let mut world = World { rules: stale_rules(1), ..World::new(1) };
    lease(&mut world, "a LEASE 3600000");
    assert_eq!(fetched(&mut world, 100, "b").0, "absent wait -");
    world.pass(60_001);
    lease(&mut world, "b");
}

#[test]
fn a_lock_cannot_be_born_expired() {
    World::new(1).play("DM.LOCK m k 0 PX -5 → -INVALIDARGUMENT the TTL of a lock must be positive");
}

#[test]
fn a_token_that_has_ended_cannot_be_renewed() {
    for end in ["DEL a", "SET a new", "INVALIDATE a", "INVALIDATEPREFIX a", "FLUSHDB", "FLUSHALL"] {
        let mut world = World::new(1);
        let token = lease(&mut world, "a LEASE 60000");
        world.line(end);
        pass_and_sweep(&mut world, 30_000);
        world.play(&format!("FILLRENEW a {token} 5000 → :0\nFILL a {token} old → $-1"));
    }
}

#[test]
fn a_slow_fill_is_refused_only_if_one_of_its_own_tags_was_invalidated() {
    let mut world = World::new(1);
    let [a, b, c] = ["a", "b", "c"].map(|key| lease(&mut world, &format!("{key} LEASE 60000")));
    world.line("INVALIDATETAG user:7");
    pass_and_sweep(&mut world, 30_000);
    world.play(&format!(
        "FILLRENEW b {b} 5000 → :1
         FILL a {a} old TAGS user:7 → $-1
         FILL b {b} old TAGS user:7 → $-1
         FILL c {c} row TAGS user:8 → +OK"
    ));
}

#[test]
fn a_slow_fill_with_tags_is_refused_if_too_many_tags_were_invalidated_to_tell() {
    let mut world = World::new(1);
    let [a, b] = ["a", "b"].map(|key| lease(&mut world, &format!("{key} LEASE 60000")));
    for round in 0..4 {
        for tag in 0..300 {
            assert_eq!(world.line(&format!("INVALIDATETAG {round}:{tag}")), OK);
        }
        pass_and_sweep(&mut world, 6000);
    }
    world.play(&format!("FILL a {a} old TAGS 0:0 → $-1\nFILL b {b} row → +OK"));
}

#[test]
fn a_client_that_cannot_fill_a_key_lets_another_one_try() {
    let mut world = World::new(4);
    let token = fetched(&mut world, 1, "a").1;
    assert_eq!(fetched(&mut world, 2, "a").0, "absent wait -");
    assert_eq!(world.line(&format!("FILL a {} \"\" ABSENT PXAT 1", token.escape_ascii())), OK);
    assert_eq!(fetched(&mut world, 2, "a").0, "absent refresh -");
}

#[test]
fn only_the_holder_releases_a_lease_and_then_another_client_gets_it() {
    let mut world = World::new(4);
    let token = fetched(&mut world, 1, "a").1;
    assert_eq!(fetched(&mut world, 2, "a").0, "absent wait -");
    let token = token.escape_ascii();
    world.play(&format!(
        "FILLRELEASE a wrong → :0\nFILLRELEASE a {token} → :1\nFILLRELEASE a {token} → :0\nFILL a {token} late → $-1"
    ));
    assert_eq!(fetched(&mut world, 2, "a").0, "absent refresh -");
}

#[test]
fn a_released_lease_keeps_the_stale_value() {
    let mut world = serving_stale();
    world.line("SET user:1 old PX 100");
    world.pass(101);
    let (found, token) = fetched(&mut world, 1, "user:1");
    assert_eq!(found, "stale refresh old");
    assert_eq!(world.line(&format!("FILLRELEASE user:1 {}", token.escape_ascii())), ":1\\r\\n");
    assert_eq!([2, 3].map(|reader| fetched(&mut world, reader, "user:1").0), ["stale refresh old", "stale serve old"]);
}

#[test]
fn one_client_fills_an_absent_key_and_the_others_wait() {
    let mut world = World::new(4);
    let (found, token) = fetched(&mut world, 1, "a");
    assert_eq!(found, "absent refresh -");
    // The same client may retry, because its reply was lost.
    assert_eq!(fetched(&mut world, 1, "a"), (found, token.clone()));
    assert_eq!(fetched(&mut world, 2, "a").0, "absent wait -");
    let token = token.escape_ascii().to_string();
    assert_eq!(world.line("FILL a wrong old"), NIL);
    assert_eq!(world.line(&format!("FILL a {token} old PX 100")), "+OK\\r\\n");
    assert_eq!(world.line(&format!("FILL a {token} new PX 100")), NIL);
    assert_eq!([fetched(&mut world, 2, "a").0, world.line("DBSIZE")], ["fresh serve old", ":1\\r\\n"]);
    world.pass(101);
    assert_eq!([1, 2].map(|reader| fetched(&mut world, reader, "a").0), ["absent refresh -", "absent wait -"]);
    world.pass(5001);
    assert_eq!(fetched(&mut world, 2, "a").0, "absent refresh -");
}

#[test]
fn a_fill_that_was_overtaken_is_refused() {
    for change in ["SET a new", "DEL a", "UNLINK a", "FLUSHDB", "FLUSHALL", "INCR a", "GETDEL a"] {
        for other_map in [false, true] {
            let mut world = World::new(4);
            if other_map {
                world.line("DM.PUT other a 1");
            }
            let token = fetched(&mut world, 1, "a").1.escape_ascii().to_string();
            // A write to the same key in another map doesn't revoke the lease.
            world.line("DM.DEL other a");
            world.line("DM.PUT other b 1");
            world.line(change);
            assert_eq!(world.line(&format!("FILL a {token} old")), NIL, "{change}");
            assert_ne!(world.line("GET a"), OLD, "{change}");
            assert_eq!(world.line("DM.GET other b") == "$1\\r\\n1\\r\\n", change != "FLUSHALL", "{change}");
        }
    }
}

#[test]
fn old_values_are_fetched_and_absent_ones_remembered() {
    let mut world = serving_stale();
    world.line("SET user:1 old PX 100");
    world.pass(101);
    let (found, token) = fetched(&mut world, 1, "user:1");
    assert_eq!([found, fetched(&mut world, 2, "user:1").0], ["stale refresh old", "stale serve old"]);
    let fill = format!("FILL user:1 {} ignored PX 100 ABSENT", token.escape_ascii());
    assert_eq!(world.line(&fill), "+OK\\r\\n");
    assert_eq!([fetched(&mut world, 3, "user:1").0, world.line("GET user:1")], ["negative serve -", NIL]);
    world.pass(101);
    assert_eq!(fetched(&mut world, 3, "user:1").0, "absent refresh -");
    world.line("SET user:1 new");
    assert_eq!(fetched(&mut world, 3, "user:1").0, "fresh serve new");
}

#[test]
fn while_nobody_can_write_everybody_gets_the_old_value() {
    let mut world = serving_stale();
    world.line("SET user:1 old PX 100");
    world.pass(101);
    let args = args("GET user:1");
    let default_map = Bytes::from_static(b"cc-relay");
    let args = borrow_args(&args);
    let context = Context {
        may_compress: true,
        database: Database::default(),
        clock: world.clock,
        random: 1,
        default_map: &default_map,
        max_value: 1000,
        max_collection: 1000,
        hint: None,
        rules: &world.rules,
        reader: 1,
        fills: None,
        samples: &Samples::default(),
    };
    let (reply, outcome) = checked(&args, &mut world.stores[partition_of(b"user:1", 4).index()], &context);
    assert_eq!((reply, outcome.changes.len(), outcome.stale), (Reply::Bulk(Bytes::from_static(b"old")), 0, 1));
}

proptest::proptest! {
    /// Requests from other nodes are not trusted: any arguments get a reply.
    #[test]
    fn any_arguments_get_a_reply(
        index in 0..command_table::all().len(),
        rest in proptest::collection::vec("[a-zA-Z0-9 *-]{0,6}|EX|PX|NX|0|1|COUNT", 0..6))
    {
        let mut args = vec![Bytes::from_static(command_table::all()[index].name.as_bytes())];
        args.extend(rest.into_iter().map(Bytes::from));
        let context = Context { clock: Clock::default(), random: 0, database: Database::default(), default_map: &Bytes::new(), max_value: 1000, max_collection: 1000, hint: None, rules: &rules::NONE, may_compress: true, reader: 0, fills: Some(&FillBudget::default()), samples: &Samples::default() };
        let slices = borrow_args(&args);
        let _ = (checked(&slices, &mut Store::new(0), &context), routed(&slices, 16), request::Request::Command(args.clone()).access());
    }
}

impl World {
    /// Each line has a command, an arrow, and the lines of the reply. Or it selects a database, or lets milliseconds
    /// pass.
    #[track_caller]
    fn play(&mut self, story: &str) {
        for line in story.lines().map(str::trim).filter(|line| !line.is_empty()) {
            if let Some(number) = line.strip_prefix("SELECT ") {
                self.database = Database::new(number.parse().unwrap()).unwrap();
            } else if let Some(millis) = line.strip_prefix("wait ") {
                self.pass(millis.parse().unwrap());
            } else {
                let (command, reply) = line.split_once(" → ").unwrap();
                self.reader += 1;
                assert_eq!(self.line(command).replace("\\r\\n", " ").trim_end(), reply, "{command}");
            }
        }
    }
}

#[test]
fn a_write_just_after_the_invalidation_of_its_tag_is_short_lived() {
    let mut world = World::new(1);
    let rule = KeyRule { prefix: "slow:".to_owned(), fill_window: Duration::from_secs(20), ..KeyRule::default() };
    let maps = [MapSettings { rules: vec![rule], ..MapSettings::default() }];
    world.rules = Rules::new(&maps, "cc-relay").with_tag_window(Duration::from_secs(5));
    world.play(
        "INVALIDATETAG product:7 → +OK
        SET page late TAGS product:7 → +OK
        TTL page → :5
        SET slow:page late TAGS product:7 → +OK
        TTL slow:page → :20
        DEL product:7 other → :0
        SET other new TAGS product:8 → +OK
        TTL other → :-1",
    );
}

#[test]
fn rules_and_invalidations_hold_in_all_databases() {
    let mut world = World::new(1);
    let seconds = Duration::from_secs;
    let rule =
        KeyRule { serve_stale: seconds(60), fill_window: seconds(5), negative_ttl: seconds(1), ..KeyRule::default() };
    let own = MapSettings { name: Some("db3".to_owned()), ..MapSettings::default() };
    world.rules = Rules::new(&[MapSettings { rules: vec![rule], ..MapSettings::default() }, own], "cc-relay");
    world.play(
        "SET page a → +OK
        SELECT 1
        SET page b → +OK
        HSET user:1 name c → :1
        TTL user:1 → :-1
        SELECT 3
        SET page d → +OK
        SELECT 0
        INVALIDATE page → :3
        INVALIDATEPREFIX user: → +OK
        GET page → $-1
        GET page → $1 a
        SELECT 3
        GET page → $-1
        GET page → $-1
        SELECT 1
        EXISTS user:1 → :0
        GET page → $-1
        GET page → $1 b
        SET page late → +OK
        TTL page → :5
        FLUSHDB → +OK
        SET other late → +OK
        TTL other → :5
        SELECT 0
        GET page → $1 a
        SET session e → +OK
        TTL session → :-1",
    );
}

/// Each of these has gone wrong in Redis, Valkey or Kvrocks.
#[test]
fn an_expired_field_is_gone_for_every_command_before_it_is_removed() {
    for value in ["v".to_owned(), "v".repeat(3000)] {
        World::new(1).play(&format!(
            "HSET h old {value} text x live 1 → :3
            HPEXPIRE h 10 FIELDS 2 old text → *2 :1 :1
            HEXPIRE h 20 FIELDS 1 live → *1 :1
            EXPIRE h 60 → :1
            wait 11
            HGETALL h → *2 $4 live $1 1
            HRANDFIELD h -2 → *2 $4 live $4 live
            HRANDFIELD h 3 → *1 $4 live
            HSCAN h 0 → *2 $1 0 *2 $4 live $1 1
            HPERSIST h FIELDS 1 old → *1 :-2
            HEXPIRE h 100 FIELDS 1 old → *1 :-2
            HDEL h old → :0
            HINCRBY h text 1 → :1
            HINCRBYFLOAT h live 1 → $1 2
            RENAME h g → +OK
            HTTL g FIELDS 3 old text live → *3 :-2 :-1 :20
            HDEL g text → :1
            wait 20000
            EXISTS g → :0
            HSET g new 1 → :1
            TTL g → :-1"
        ));
    }
}

#[test]
fn a_short_request_cannot_make_a_node_work_for_seconds() {
    let mut world = World::new(1);
    let members = (0..1000).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    world.play(&format!("SADD s {members} → :1000\nSETBIT b 8000000 1 → :0"));
    for command in ["SUNION", "SINTER", "SDIFF", "ZUNION 501"] {
        assert!(world.line(&format!("{command}{}", " s".repeat(501))).contains("split the command"), "{command}");
    }
    assert!(world.line(&format!("BITOP OR c{}", " b".repeat(501))).contains("split the command"));
}

/// `WordPress` scans like this for the keys of a group. Each request may be a round trip to another node.
#[test]
fn a_scan_that_matches_little_takes_few_requests() {
    let mut world = World::new(16);
    for key in 0..16_000 {
        world.line(&format!("SET key:{key} x"));
    }
    let mut scan = redis::scan::ClusterScan::begin(&[b"SCAN", b"0", b"MATCH", b"group:*"], 16).unwrap();
    let mut sent = 0;
    loop {
        let requests = scan.next_requests();
        sent += requests.len();
        if scan.on_replies(world.on_each(&requests), |_| true).is_some() {
            break;
        }
    }
    assert!(sent < 50, "{sent} requests for 10,000 entries");
}

#[test]
fn keys_asks_large_partitions_side_by_side_and_examines_each_entry_once() {
    let mut world = World::new(4);
    for key in 0..48_000 {
        world.line(&format!("SET key:{key} x"));
    }
    let mut keys = redis::scan::AllKeys::begin(b"*0", 4).unwrap();
    let mut widths = Vec::new();
    let reply = loop {
        let requests = keys.next_requests();
        widths.push(requests.len());
        if let Some(reply) = keys.on_replies(world.on_each(&requests), |_| true) {
            break reply;
        }
    };
    assert_eq!(widths, [1, 2, 4, 1]);
    assert!(matches!(reply, Reply::Array(keys) if keys.len() == 4800));
}

#[test]
fn no_command_does_unbounded_work_on_a_large_value() {
    let mut world = World::new(1);
    let words = |words: &[&str]| words.iter().map(|word| Bytes::from((*word).to_owned())).collect::<Vec<_>>();
    for _ in 0..3 {
        world.run(&[words(&["RPUSH", "list"]), words(&vec!["x"; 200_000])].concat());
        world.line("RPUSH list pivot");
    }
    world.run(&words(&["SADD", "set", &"a".repeat(1 << 20)]));
    world.run(&words(&["SET", &"a".repeat(65_000), "value"]));
    let pattern = |length| format!("*{}b", "a".repeat(length));
    for (request, error) in [
        (args("LINSERT list AFTER pivot new"), "moves at most"),
        (args("LREM list 0 x"), "at most 500000 elements"),
        (args("LPOP list 600000"), "at most 500000 elements"),
        (args("LPOS list x COUNT 0"), "at most 500000 elements"),
        (args("LTRIM list 0 0"), "at most 500000 elements"),
        (words(&["SSCAN", "set", "0", "MATCH", &pattern(100_000)]), "takes too long to match"),
        (words(&["KEYS", &pattern(1000)]), "takes too long to match"),
        ([words(&["SINTER"]), words(&vec!["set"; 100_000])].concat(), "combines at most"),
        ([words(&["ZUNION", "1000"]), words(&["set"; 1000])].concat(), "combines at most"),
    ] {
        let reply = world.run(&request);
        assert!(reply.error_text().is_some_and(|text| text.contains(error)), "{:?}: {reply:?}", request[0]);
    }
    assert_eq!(world.line("LINSERT list BEFORE x first"), r":600004\r\n");
    assert_eq!(world.line("LPOS list x RANK -2"), r":600001\r\n");
}

#[test]
fn a_small_change_of_a_long_string_neither_copies_nor_replicates_it() {
    let default_map = Bytes::new();
    let context = Context {
        clock: Clock::default(),
        random: 0,
        database: Database::default(),
        default_map: &default_map,
        max_value: 2 << 20,
        max_collection: 2 << 20,
        hint: None,
        rules: &rules::NONE,
        may_compress: true,
        reader: 0,
        fills: None,
        samples: &Samples::default(),
    };
    let mut store = Store::new(0);
    let mut run = |line: &str| {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let mut outcome = CommandOutcome::default();
        execute(command_table::lookup(&args).unwrap(), &args, &mut store, &context, &mut outcome);
        let [change] = &outcome.changes[..] else { panic!("{line}: {:?}", outcome.changes.len()) };
        store.change(change, Version::default());
        (change.value_len(), store.peek(b"", &b"key"[..], Millis(0)).unwrap().plain_string().unwrap().as_ptr())
    };
    let (_, address) = run("SETBIT key 10000000 1");
    for (line, bytes) in [
        ("SETBIT key 7 1", 1),
        ("SETRANGE key 9 abc", 3),
        ("APPEND key ab", 2),
        ("EXPIRE key 9", 0),
        ("PERSIST key", 0),
    ] {
        assert_eq!(run(line), (bytes, address), "{line}");
    }
}
