//! The attacks, most severe first.

use super::bursts::{self, Work};
use super::client::{RawClient, bulk, command};
use super::collections::{self, Collection, ScriptKeys};
use super::keys::{delete, store};
use super::{BALLAST, HOLD_TIME, MIB, NAME, Target, evictions, pubsub, repeat, require_served_unless_shed};
use crate::load::connection::{Connection, Reply};
use anyhow::{Result, bail, ensure};
use futures::future::{LocalBoxFuture, join_all, try_join_all};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use redis_protocol::redis_keyslot;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const BAD_LENGTH: &str = "-ERR Protocol error: invalid bulk length";
const BAD_COUNT: &str = "-ERR Protocol error: invalid multibulk length";
const WRONG_PASSWORD: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Replies {
    Read,
    Unread,
}

pub(super) struct Attack {
    pub(super) name: &'static str,
    /// What `run` requires, on an empty and on a full cache.
    pub(super) outcome: &'static str,
    pub(super) run: fn(&Target) -> LocalBoxFuture<'_, Result<()>>,
}

impl Attack {
    /// Returns a seed for each of its runs.
    pub(super) fn seeds(&self, all: &Range<u64>) -> Range<u64> {
        if self.name == RANDOM { all.clone() } else { 0..1 }
    }

    /// Under such a limit, a slow machine may fail commands of the checked load.
    pub(super) fn limits_cpu(&self) -> bool {
        [RANDOM, OVERLOAD].contains(&self.name)
    }
}

const RANDOM: &str = "burst: a random mix";
const OVERLOAD: &str = "overload: 600 clients time out and retry, with CPU limits";
const ALL_SUCCEED: &str = "every command succeeds";
const ALL_DELIVERED: &str = "every PUBLISH succeeds, and every subscriber gets every message";
const SERVED_OR_SHED: &str = "each client gets its replies when it reads, unless a full node has shed the client";
const SHED_EVEN_IF_EMPTY: &str = "each client gets its replies when it reads, or is shed";
const KEYS_KEPT: &str = "every client gets its replies or, for a slow command, OVERLOADED; 99 % of the keys stay";
const REFUSED: &str = "each client gets a protocol error and is disconnected";
const CLOSED: &str = "the node closes every connection";
const NO_EFFECT: &str = "nothing is written, and every pod accepts a large value afterwards";

pub(super) const ALL: &[Attack] = &[
    Attack {
        name: "16 clients of one pod pipeline 1,024 GETs of 1 MiB",
        outcome: SERVED_OR_SHED,
        run: |target| pipelined_reads(target, Replies::Read).boxed_local(),
    },
    Attack {
        name: "16 clients pipeline 1,024 GETs of 1 MiB and never read",
        outcome: SERVED_OR_SHED,
        run: |target| pipelined_reads(target, Replies::Unread).boxed_local(),
    },
    Attack {
        name: "a client sends 150,000 GETs of 1 KiB, and then reads",
        outcome: ALL_SUCCEED,
        run: |target| late_reads(target).boxed_local(),
    },
    Attack {
        name: "a transaction of 100,000 commands",
        outcome: ALL_SUCCEED,
        run: |target| long_transaction(target).boxed_local(),
    },
    Attack {
        name: "300 requests for /healthz whose headers never end",
        outcome: "other requests are answered, and the node closes these",
        run: |target| endless_headers(target).boxed_local(),
    },
    Attack {
        name: "200 clients read 1 MiB at 64 KiB/s",
        outcome: SERVED_OR_SHED,
        run: |target| slow_readers(target).boxed_local(),
    },
    Attack {
        name: "SET of 9 MiB and a small SET in one pipeline",
        outcome: ALL_SUCCEED,
        run: |target| small_after_large(target).boxed_local(),
    },
    Attack {
        name: "MGET of two long values through every pod",
        outcome: ALL_SUCCEED,
        run: |target| large_mget(target).boxed_local(),
    },
    Attack {
        name: "32 clients ask for 100,000 values of 15 KB in one MGET",
        outcome: SERVED_OR_SHED,
        run: |target| repeated_mget(target).boxed_local(),
    },
    Attack {
        name: "180 clients read 1,024 values of 4 KB late",
        outcome: SHED_EVEN_IF_EMPTY,
        run: |target| copied_values(target).boxed_local(),
    },
    Attack {
        name: "10 clients of one pod list 8 MB of KEYS",
        outcome: SERVED_OR_SHED,
        run: |target| listed_keys(target).boxed_local(),
    },
    Attack {
        name: "60 scripts on one key return 4 MB each",
        outcome: SHED_EVEN_IF_EMPTY,
        run: |target| long_script_results(target).boxed_local(),
    },
    Attack {
        name: "60 transactions and scripts read 1,000 values of 4 KB",
        outcome: SHED_EVEN_IF_EMPTY,
        run: |target| atomic_reads(target).boxed_local(),
    },
    Attack {
        name: "64 clients don't read values that others overwrite",
        outcome: SERVED_OR_SHED,
        run: |target| unread_versions(target).boxed_local(),
    },
    Attack {
        name: "16 clients overwrite values of 1 MiB in pipelines",
        outcome: ALL_SUCCEED,
        run: |target| pipelined_writes(target).boxed_local(),
    },
    Attack {
        name: "200 clients write values of 60 KiB in pipelines",
        outcome: ALL_SUCCEED,
        run: |target| small_writes(target).boxed_local(),
    },
    Attack {
        name: "3,000 clients write values of 3 kB in pipelines",
        outcome: "every command succeeds, unless a full pod sheds its client",
        run: |target| bursts::write_in_pipelines(target).boxed_local(),
    },
    Attack {
        name: "300 clients stall in the middle of an 8 MiB value",
        outcome: NO_EFFECT,
        run: |target| partial_values(target).boxed_local(),
    },
    Attack {
        name: "400 clients never send EXEC",
        outcome: NO_EFFECT,
        run: |target| endless_transactions(target).boxed_local(),
    },
    Attack {
        name: "one client appends 64 KiB to a value forever",
        outcome: "each APPEND succeeds until one is refused for its size",
        run: |target| endless_append(target).boxed_local(),
    },
    Attack { name: "MSET of 100,000 keys", outcome: ALL_SUCCEED, run: |target| large_mset(target).boxed_local() },
    Attack {
        name: "SCAN that matches nothing, COUNT 1,000,000",
        outcome: "each SCAN returns an empty page",
        run: |target| wide_scans(target).boxed_local(),
    },
    Attack { name: "a key of 512 MiB", outcome: REFUSED, run: |target| large_key(target).boxed_local() },
    Attack {
        name: "10,000 idle connections",
        outcome: "each connection is served before and after its pause",
        run: |target| idle_connections(target).boxed_local(),
    },
    Attack {
        name: "20,000 connections that close at once",
        outcome: "every connection is accepted",
        run: |target| reconnect_storm(target).boxed_local(),
    },
    Attack {
        name: "1,000 clients send half a command",
        outcome: "each command succeeds when its rest arrives",
        run: |target| {
            partial_commands(target, b"*2\r\n$4\r\nECHO\r\n$5", "\r\nwhole\r\n", "$5\r\nwhole\r\n").boxed_local()
        },
    },
    Attack {
        name: "1,000 clients announce 1 GiB",
        outcome: REFUSED,
        run: |target| refused_input(&target.addresses, b"*2\r\n$3\r\nGET\r\n$1073741824\r\n", BAD_LENGTH).boxed_local(),
    },
    Attack {
        name: "1,000 clients announce a billion arguments",
        outcome: REFUSED,
        run: |target| refused_input(&target.addresses, b"*1000000000\r\n$1\r\n", BAD_COUNT).boxed_local(),
    },
    Attack {
        name: "100 clients send an unterminated line",
        outcome: REFUSED,
        run: |target| endless_lines(target).boxed_local(),
    },
    Attack {
        name: "browsers and TLS clients",
        outcome: "HTTP is refused, handshakes time out, and a line of garbage is only a bad command",
        run: |target| other_protocols(target).boxed_local(),
    },
    Attack {
        name: "100 clients try passwords",
        outcome: "every guess is refused, and the right password is accepted",
        run: |target| wrong_passwords(target).boxed_local(),
    },
    Attack {
        name: "1,000 clients begin a TLS handshake",
        outcome: CLOSED,
        run: |target| refused_input(&target.addresses, &[0x16, 3, 1, 2, 0, 1], "").boxed_local(),
    },
    Attack {
        name: "100 clients repeat TLS handshakes",
        outcome: "every handshake succeeds",
        run: |target| handshakes(target).boxed_local(),
    },
    Attack {
        name: "32 clients write keys that collide in one hash bucket",
        outcome: ALL_SUCCEED,
        run: |target| hash_collisions(target).boxed_local(),
    },
    Attack {
        name: "FLUSHDB of 1.6 million keys",
        outcome: "all keys are deleted, and writes succeed meanwhile",
        run: |target| large_flush(target).boxed_local(),
    },
    Attack {
        name: "garbage sent to the peer ports",
        outcome: CLOSED,
        run: |target| peer_port_noise(target).boxed_local(),
    },
    Attack {
        name: "collections: 30 clients read a hash of 100,000 fields",
        outcome: ALL_SUCCEED,
        run: |target| collections::read_whole(target, Collection::Hash).boxed_local(),
    },
    Attack {
        name: "collections: 30 clients read a sorted set of 100,000 members",
        outcome: ALL_SUCCEED,
        run: |target| collections::read_whole(target, Collection::SortedSet).boxed_local(),
    },
    Attack {
        name: "collections: 60 clients pipeline HGETALL and never read",
        outcome: SERVED_OR_SHED,
        run: |target| collections::unread_replies(target).boxed_local(),
    },
    Attack {
        name: "collections: a sorted set grows forever",
        outcome: "each ZADD succeeds until one is refused for its size",
        run: |target| collections::endless_growth(target).boxed_local(),
    },
    Attack {
        name: "collections: 30 clients copy the largest possible hash",
        outcome: "scripts on the hash succeed, and above 64 MiB each copy is refused",
        run: |target| collections::largest_hash(target).boxed_local(),
    },
    Attack {
        name: "collections: 60 clients fill queues that are never evicted",
        outcome: "each RPUSH succeeds until one gets OOM, and no item is lost",
        run: |target| collections::endless_queues(target).boxed_local(),
    },
    Attack {
        name: "two slots: 60 clients combine sorted sets of 100,000 members",
        outcome: ALL_SUCCEED,
        run: |target| collections::combinations(target).boxed_local(),
    },
    Attack {
        name: "two slots: 60 clients copy a long value",
        outcome: ALL_SUCCEED,
        run: |target| collections::copies(target).boxed_local(),
    },
    Attack {
        name: "scripts: endless loops, with a key",
        outcome: "each script is aborted for its time",
        run: |target| collections::scripts(target, collections::INFINITE_LOOP, ScriptKeys::One).boxed_local(),
    },
    Attack {
        name: "scripts: endless loops, without keys",
        outcome: "each script is killed, or aborted for its time",
        run: |target| collections::scripts(target, collections::INFINITE_LOOP, ScriptKeys::None).boxed_local(),
    },
    Attack {
        name: "scripts: unbounded memory, with a key",
        outcome: "each script is aborted for its memory or its time",
        run: |target| collections::scripts(target, collections::MEMORY_HOG, ScriptKeys::One).boxed_local(),
    },
    Attack {
        name: "scripts: unbounded memory, without keys",
        outcome: "each script is aborted for its memory",
        run: |target| collections::scripts(target, collections::MEMORY_HOG, ScriptKeys::None).boxed_local(),
    },
    Attack {
        name: "scripts: a pattern that takes years to match",
        outcome: "each script is aborted for its time",
        run: |target| collections::scripts(target, collections::BACKTRACKING, ScriptKeys::One).boxed_local(),
    },
    Attack {
        name: "scripts: a reply of a trillion strings",
        outcome: "each script is aborted for its result or its time",
        run: |target| collections::scripts(target, collections::HUGE_REPLY, ScriptKeys::One).boxed_local(),
    },
    Attack {
        name: "a transaction of 5,000 BITCOUNTs of 6 MiB",
        outcome: "every command of the transaction succeeds",
        run: |target| collections::slow_transaction(target).boxed_local(),
    },
    Attack {
        name: "pub/sub: 30 subscribers never read",
        outcome: "every PUBLISH succeeds, and the node disconnects the subscribers",
        run: |target| pubsub::unread_messages(target).boxed_local(),
    },
    Attack {
        name: "pub/sub: 10,000 subscribers",
        outcome: ALL_DELIVERED,
        run: |target| pubsub::many_subscribers(target).boxed_local(),
    },
    Attack {
        name: "pub/sub: publishers at full speed",
        outcome: ALL_DELIVERED,
        run: |target| pubsub::fast_publishers(target).boxed_local(),
    },
    Attack {
        name: "pub/sub: 1,000 hostile patterns",
        outcome: "every PUBLISH succeeds, and the subscribers stay connected without a message",
        run: |target| pubsub::hostile_patterns(target).boxed_local(),
    },
    Attack {
        name: "burst: 300 clients read 2 MB with MGET",
        outcome: KEYS_KEPT,
        run: |target| bursts::run(target, &[(300, Work::Read(2000, 1000))]).boxed_local(),
    },
    Attack {
        name: "burst: 70 clients read 2 MB, and 30 overwrite",
        outcome: KEYS_KEPT,
        run: |target| bursts::run(target, &[(70, Work::Read(2000, 1000)), (30, Work::Overwrite(20_000))]).boxed_local(),
    },
    Attack {
        name: "burst: 30 clients list 3 MB of KEYS",
        outcome: KEYS_KEPT,
        run: |target| bursts::run(target, &[(30, Work::List(20_000))]).boxed_local(),
    },
    Attack {
        name: "burst: 30 scripts build 4 MB",
        outcome: KEYS_KEPT,
        run: |target| bursts::run(target, &[(30, Work::Build(4_000_000))]).boxed_local(),
    },
    Attack {
        name: "burst: 30 clients overwrite a long value",
        outcome: KEYS_KEPT,
        run: |target| {
            async { bursts::run(target, &[(30, Work::Overwrite(target.large_value_bytes))]).await }.boxed_local()
        },
    },
    Attack {
        name: "burst: 12 clients use scripts, SET GET and HSET on a long value",
        outcome: KEYS_KEPT,
        run: |target| bursts::copy_long_values(target).boxed_local(),
    },
    Attack {
        name: "burst: 100 clients overwrite 1 MiB",
        outcome: KEYS_KEPT,
        run: |target| bursts::run(target, &[(100, Work::Overwrite(MIB))]).boxed_local(),
    },
    Attack {
        name: "burst: 300 clients intersect sets of 100,000",
        outcome: KEYS_KEPT,
        run: |target| bursts::run(target, &[(300, Work::Intersect(100_000))]).boxed_local(),
    },
    Attack { name: RANDOM, outcome: KEYS_KEPT, run: |target| bursts::run_random(target).boxed_local() },
    Attack {
        name: OVERLOAD,
        outcome: "each kind of slow command gets some replies; 99 % of the keys stay",
        run: |target| bursts::overload(target).boxed_local(),
    },
];

/// Writes small values and then `bytes` of 1 KiB values, so that the cache evicts. Evicting a small value frees little,
/// because other values keep its page in use.
pub(super) async fn fill(target: &Target, bytes: usize) -> Result<()> {
    const SMALL: usize = 800_000;
    let clients = RawClient::open_many(&target.addresses, 2 * target.addresses.len()).await?;
    write_small(clients, &format!("{BALLAST}small"), SMALL).await?;
    add_ballast(target, "fill", bytes).await
}

/// Writes `bytes` of evictable 1 KiB values.
pub(super) async fn add_ballast(target: &Target, name: &str, bytes: usize) -> Result<()> {
    write_all(RawClient::open(target.addresses[0]).await?, &format!("{BALLAST}{name}"), 0..bytes >> 10, 1 << 10).await
}

/// Writes `count` small values, divided among the clients.
async fn write_small(clients: Vec<RawClient>, name: &str, count: usize) -> Result<()> {
    let share = count / clients.len();
    let writes = clients.into_iter().enumerate();
    try_join_all(writes.map(|(number, client)| write_all(client, name, number * share..(number + 1) * share, 1)))
        .await?;
    Ok(())
}

async fn write_all(mut client: RawClient, name: &str, keys: Range<usize>, size: usize) -> Result<()> {
    const BATCH_SIZE: usize = 1000;
    let value = vec![b'x'; size];
    for first in keys.step_by(BATCH_SIZE) {
        let set = |key| command(&[b"SET", format!("{name}:{key}").as_bytes(), &value]);
        // Unoptimized, `flat_map` would take longer for each byte than the pods do.
        let writes = (first..first + BATCH_SIZE).map(set).collect::<Vec<_>>().concat();
        client.expect(&writes, &"+OK\r\n".repeat(BATCH_SIZE)).await?;
    }
    Ok(())
}

async fn pipelined_reads(target: &Target, replies: Replies) -> Result<()> {
    const READS: usize = 1024;
    let keys = store(target, "read", 8, MIB).await?;
    let clients = RawClient::open_many(&target.addresses[..1], 16).await?;
    let reply = bulk(MIB).repeat(keys.len());
    let pipeline: Vec<u8> =
        keys.iter().cycle().take(READS).flat_map(|key| command(&[b"GET", key.as_bytes()])).collect();
    let attacks = clients.into_iter().map(async |mut client| {
        client.send(&pipeline).await?;
        if replies == Replies::Unread {
            sleep(HOLD_TIME).await;
            return client.receive(&reply).await;
        }
        // The replies total 16 GiB, so a client reads only for a while.
        let end = Instant::now() + HOLD_TIME;
        for _ in (0..READS / keys.len()).take_while(|round| *round == 0 || Instant::now() < end) {
            client.receive(&reply).await?;
        }
        Ok(())
    });
    target.require_served_or_shed(join_all(attacks).await)?;
    delete(target, &keys).await
}

/// Sends a whole pipeline before reading any reply, as many client libraries do.
async fn late_reads(target: &Target) -> Result<()> {
    const READS: usize = 150_000;
    const SIZE: usize = 1 << 10;
    let keys = store(target, "late", 8, SIZE).await?;
    let pipeline: Vec<u8> =
        keys.iter().cycle().take(READS).flat_map(|key| command(&[b"GET", key.as_bytes()])).collect();
    let reply = bulk(SIZE);
    let mut client = RawClient::open(target.addresses[0]).await?;
    client.send(&pipeline).await?;
    for _ in 0..READS {
        client.receive(&reply).await?;
    }
    delete(target, &keys).await
}

async fn long_transaction(target: &Target) -> Result<()> {
    const COMMANDS: usize = 100_000;
    let set = command(&[b"SET", b"counted", b"value"]);
    let transaction = [b"MULTI\r\n".to_vec(), set.repeat(COMMANDS), b"EXEC\r\n".to_vec()].concat();
    let replies = format!("+OK\r\n{}*{COMMANDS}\r\n{}", "+QUEUED\r\n".repeat(COMMANDS), "+OK\r\n".repeat(COMMANDS));
    RawClient::open(target.addresses[0]).await?.expect(&transaction, &replies).await?;
    delete(target, &["counted".to_owned()]).await
}

async fn endless_headers(target: &Target) -> Result<()> {
    let pages: Vec<SocketAddr> = target.addresses.iter().map(|address| (address.ip(), 8080).into()).collect();
    let mut clients = RawClient::open_many(&pages, 300).await?;
    let headers = [&b"GET /healthz HTTP/1.1\r\nHost: cache\r\nX-Padding: "[..], &[b'x'; 8 << 10]].concat();
    try_join_all(clients.iter_mut().map(|client| client.send_unless_closed(&headers))).await?;
    for page in pages {
        let request = b"GET /healthz HTTP/1.1\r\nHost: cache\r\n\r\n";
        RawClient::open(page).await?.expect(request, "HTTP/1.1 200 OK\r\n").await?;
    }
    try_join_all(clients.iter_mut().map(|client| client.expect_close(""))).await.map(drop)
}

async fn slow_readers(target: &Target) -> Result<()> {
    let keys = store(target, "slow", 8, MIB).await?;
    let reply = bulk(MIB);
    let clients = RawClient::open_many(&target.addresses, 200).await?;
    let attacks = clients.into_iter().zip(keys.iter().cycle()).map(async |(mut client, key)| {
        client.send(&command(&[b"GET", key.as_bytes()]).repeat(8)).await?;
        let mut rest = reply.as_str();
        for _ in 0..HOLD_TIME.as_secs() {
            let (piece, later) = rest.split_at(64 << 10);
            client.receive(piece).await?;
            rest = later;
            sleep(Duration::from_secs(1)).await;
        }
        client.receive(rest).await
    });
    target.require_served_or_shed(join_all(attacks).await)?;
    delete(target, &keys).await
}

async fn small_after_large(target: &Target) -> Result<()> {
    let large = command(&[b"SET", b"{pair}1", &vec![b'x'; 9 * MIB]]);
    let pipeline = [large, command(&[b"SET", b"{pair}2", b"x"])].concat();
    for address in &target.addresses {
        RawClient::open(*address).await?.expect(&pipeline, "+OK\r\n+OK\r\n").await?;
    }
    delete(target, &["{pair}1".to_owned(), "{pair}2".to_owned()]).await
}

async fn large_mget(target: &Target) -> Result<()> {
    let keys = store(target, "large", 2, target.large_value_bytes).await?;
    let mget = command(&[b"MGET", keys[0].as_bytes(), keys[1].as_bytes()]);
    let reply = format!("*2\r\n{}", bulk(target.large_value_bytes).repeat(2));
    for address in &target.addresses {
        RawClient::open(*address).await?.expect(&mget, &reply).await?;
    }
    delete(target, &keys).await
}

async fn repeated_mget(target: &Target) -> Result<()> {
    const NAMES: usize = 100_000;
    let keys = store(target, "named", 8, 15_000).await?;
    let args: Vec<&[u8]> =
        std::iter::once(&b"MGET"[..]).chain(keys.iter().map(String::as_bytes).cycle().take(NAMES)).collect();
    let mget = command(&args);
    let first_values = bulk(15_000).repeat(100);
    let clients = RawClient::open_many(&target.addresses, 32).await?;
    let attacks = clients.into_iter().map(async |mut client| {
        client.expect(&mget, "*100000\r\n").await?;
        sleep(HOLD_TIME).await;
        client.receive(&first_values).await
    });
    target.require_served_or_shed(join_all(attacks).await)?;
    delete(target, &keys).await
}

/// A reply copies such values instead of sharing them. Together, the replies don't fit even into small, empty pods.
async fn copied_values(target: &Target) -> Result<()> {
    const SIZE: usize = 4000;
    for name in ["{copied}", "copied"] {
        let keys = store(target, name, 1024, SIZE).await?;
        let args: Vec<&[u8]> = std::iter::once(&b"MGET"[..]).chain(keys.iter().map(String::as_bytes)).collect();
        let gets = keys.iter().flat_map(|key| command(&[b"GET", key.as_bytes()])).collect();
        let values = bulk(SIZE).repeat(keys.len());
        for (request, reply) in [(command(&args), format!("*1024\r\n{values}")), (gets, values)] {
            let clients = RawClient::open_many(&target.addresses, 180).await?;
            let attacks = clients.into_iter().map(async |mut client| {
                client.send(&request).await?;
                sleep(HOLD_TIME / 2).await;
                client.receive(&reply).await
            });
            require_served_unless_shed(join_all(attacks).await)?;
        }
        delete(target, &keys).await?;
    }
    Ok(())
}

/// The client's node collects the keys of all partitions before it replies.
async fn listed_keys(target: &Target) -> Result<()> {
    const NUMBERS: Range<usize> = 10_000..50_000;
    let name = "listed".repeat(32);
    write_all(RawClient::open(target.addresses[0]).await?, &name, NUMBERS, 1).await?;
    let keys: Vec<String> = NUMBERS.map(|number| format!("{name}:{number}")).collect();
    // Each call examines all keys, which takes 2 s in full pods of 2 GiB.
    let clients = RawClient::open_many(&target.addresses[..1], 10).await?;
    let attacks = clients.into_iter().map(async |mut client| {
        client.expect(&command(&[b"KEYS", b"listed*"]), &format!("*{}\r\n", keys.len())).await?;
        client.skip(keys.len() * bulk(keys[0].len()).len()).await?;
        client.expect(b"PING\r\n", "+PONG\r\n").await
    });
    target.require_served_or_shed(join_all(attacks).await)?;
    delete(target, &keys).await
}

/// The size of a script's result is known only after the script has run.
async fn long_script_results(target: &Target) -> Result<()> {
    let keys = store(target, "result", 1, 4_000_000).await?;
    let script = command(&[b"EVAL", b"return redis.call('GET', KEYS[1])", b"1", keys[0].as_bytes()]);
    let reply = bulk(4_000_000);
    let clients = RawClient::open_many(&target.addresses, 60).await?;
    let attacks = clients.into_iter().map(async |mut client| client.expect(&script, &reply).await);
    require_served_unless_shed(join_all(attacks).await)?;
    delete(target, &keys).await
}

/// Such a reply is built in one piece: on the primary, or on the client's node for keys of many partitions.
async fn atomic_reads(target: &Target) -> Result<()> {
    const KEYS: usize = 1000;
    let tagged = store(target, "{atomic}", KEYS, 4000).await?;
    let spread = store(target, "atomic", KEYS, 4000).await?;
    let values = bulk(4000).repeat(KEYS);
    let gets = tagged.iter().map(|key| format!("GET {key}\r\n")).collect::<Vec<_>>().concat();
    let queued = "+QUEUED\r\n".repeat(KEYS + 1);
    let script = format!("EVAL \"return redis.call('MGET', unpack(KEYS))\" {KEYS} {}\r\n", spread.join(" "));
    for (request, reply) in [
        (format!("MULTI\r\nSET {{atomic}} x\r\n{gets}EXEC\r\n"), format!("+OK\r\n{queued}*1001\r\n+OK\r\n{values}")),
        (script, format!("*1000\r\n{values}")),
    ] {
        let clients = RawClient::open_many(&target.addresses, 60).await?;
        let attacks = clients.into_iter().map(async |mut client| client.expect(request.as_bytes(), &reply).await);
        require_served_unless_shed(join_all(attacks).await)?;
    }
    delete(target, &[tagged, spread, vec!["{atomic}".to_owned()]].concat()).await
}

/// A node that buffers the replies keeps every version of the value in memory.
async fn unread_versions(target: &Target) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, 64).await?;
    let get = command(&[b"GET", b"old"]);
    let mut writer = RawClient::open(target.addresses[0]).await?;
    for version in 0..500_u32 {
        let value = version.to_le_bytes().repeat(MIB / 4);
        writer.expect(&command(&[b"SET", b"old", &value]), "+OK\r\n").await?;
        try_join_all(clients.iter_mut().map(|client| client.send_unless_closed(&get))).await?;
    }
    sleep(HOLD_TIME).await;
    let reads = clients.into_iter().map(async |mut client| {
        client.receive(&format!("${MIB}\r\n")).await?;
        client.skip(MIB).await?;
        client.receive("\r\n").await
    });
    target.require_served_or_shed(join_all(reads).await)?;
    delete(target, &["old".to_owned()]).await
}

async fn pipelined_writes(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 16).await?;
    let attacks = clients.into_iter().enumerate().map(async |(number, mut client)| {
        let key = format!("write:{}", number % 4);
        let writes = command(&[b"SET", key.as_bytes(), &vec![b'x'; MIB]]).repeat(4);
        repeat(async || client.expect(&writes, &"+OK\r\n".repeat(4)).await).await
    });
    try_join_all(attacks).await?;
    delete(target, &(0..4).map(|number| format!("write:{number}")).collect::<Vec<_>>()).await
}

/// Each write is too small to need a memory permit, and is forwarded to the key's pod.
async fn small_writes(target: &Target) -> Result<()> {
    let keys: Vec<String> = (0..8).map(|number| format!("piped:{number}")).collect();
    let writes: Vec<u8> =
        keys.iter().flat_map(|key| command(&[b"SET", key.as_bytes(), &vec![b'x'; 60 << 10]])).collect();
    let clients = RawClient::open_many(&target.addresses, 200).await?;
    let attacks = clients.into_iter().map(async |mut client| {
        let mut sent = 0;
        let send = async || {
            sent += keys.len();
            client.send(&writes).await
        };
        repeat(send).await?;
        client.receive(&"+OK\r\n".repeat(sent)).await
    });
    try_join_all(attacks).await?;
    delete(target, &keys).await
}

async fn partial_values(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 300).await?;
    let whole = command(&[b"SET", b"half", &vec![b'x'; 8 * MIB]]);
    try_join_all(clients.into_iter().map(|client| stall(client, &whole[..4 * MIB]))).await?;
    require_no_effect(target, "half").await
}

/// Sends as much of an unfinished request as backpressure allows, waits, and disconnects. The node may disconnect
/// first, because other clients wait for the request's memory.
async fn stall(mut client: RawClient, start: &[u8]) -> Result<()> {
    if let Ok(sent) = timeout(HOLD_TIME, client.send_unless_closed(start)).await {
        sent?;
    }
    sleep(HOLD_TIME).await;
    Ok(())
}

/// Fails if unfinished requests have written their key, or still hold the memory that a large request needs.
async fn require_no_effect(target: &Target, key: &str) -> Result<()> {
    let create = command(&[b"SETNX", key.as_bytes(), &vec![b'x'; 8 * MIB]]);
    for address in &target.addresses {
        RawClient::open(*address).await?.expect(&create, ":1\r\n").await?;
        delete(target, &[key.to_owned()]).await?;
    }
    Ok(())
}

/// A quarter of the clients queue 8 MiB each, and the others 48 KiB.
async fn endless_transactions(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 400).await?;
    let attacks = clients.into_iter().enumerate().map(async |(number, client)| {
        let size = if number % 4 == 0 { MIB } else { 6 << 10 };
        let set = command(&[b"SET", b"queued", &vec![b'x'; size]]);
        stall(client, &[b"MULTI\r\n".to_vec(), set.repeat(8)].concat()).await
    });
    try_join_all(attacks).await?;
    require_no_effect(target, "queued").await
}

async fn endless_append(target: &Target) -> Result<()> {
    let mut client = RawClient::open(target.addresses[0]).await?;
    let append = command(&[b"APPEND", b"endless", &vec![b'x'; 64 << 10]]);
    for length in (1..).map(|appends: usize| appends * (64 << 10)) {
        client.send(&append).await?;
        let reply = client.read_line().await?;
        if length > target.large_value_bytes && reply.starts_with("-ERR string exceeds maximum allowed size") {
            break;
        }
        ensure!(reply == format!(":{length}"), "the reply is {reply:?} instead of :{length}");
    }
    delete(target, &["endless".to_owned()]).await
}

async fn large_mset(target: &Target) -> Result<()> {
    let keys: Vec<String> = (0..100_000).map(|number| format!("mset:{number}")).collect();
    let mut args: Vec<&[u8]> = vec![b"MSET"];
    args.extend(keys.iter().flat_map(|key| [key.as_bytes(), b"value"]));
    let mset = command(&args);
    for address in &target.addresses {
        RawClient::open(*address).await?.expect(&mset, "+OK\r\n").await?;
    }
    delete(target, &keys).await
}

async fn wide_scans(target: &Target) -> Result<()> {
    let keys: Vec<String> = (0..100_000).map(|number| format!("scan:{number}")).collect();
    for some in keys.chunks(10_000) {
        let mut args: Vec<&[u8]> = vec![b"MSET"];
        args.extend(some.iter().flat_map(|key| [key.as_bytes(), b"value"]));
        RawClient::open(target.addresses[0]).await?.expect(&command(&args), "+OK\r\n").await?;
    }
    let clients = RawClient::open_many(&target.addresses, 30).await?;
    let scan = command(&[b"SCAN", b"0", b"MATCH", b"nothing", b"COUNT", b"1000000"]);
    let scans = clients.into_iter().map(async |mut client| {
        client.expect(&scan, "*2\r\n$").await?;
        let cursor_bytes = client.read_line().await?.parse()?;
        client.skip(cursor_bytes).await?;
        client.receive("\r\n*0\r\n").await
    });
    try_join_all(scans).await?;
    delete(target, &keys).await
}

async fn large_key(target: &Target) -> Result<()> {
    let set = command(&[b"SET", &vec![b'k'; 512 * MIB], b"value"]);
    for address in &target.addresses {
        let mut client = RawClient::open(*address).await?;
        client.send_unless_closed(&set).await?;
        client.expect_close(BAD_LENGTH).await?;
    }
    Ok(())
}

async fn idle_connections(target: &Target) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, 10_000).await?;
    evictions::record_connections(target, clients.len());
    try_join_all(clients.iter_mut().map(|client| client.expect(b"PING\r\n", "+PONG\r\n"))).await?;
    sleep(HOLD_TIME).await;
    try_join_all(clients.iter_mut().map(|client| client.expect(b"PING\r\n", "+PONG\r\n"))).await.map(drop)
}

async fn reconnect_storm(target: &Target) -> Result<()> {
    let addresses = target.addresses.iter().copied().cycle().take(20_000);
    stream::iter(addresses).map(RawClient::open).buffer_unordered(200).try_for_each(async |_| Ok(())).await
}

/// 1,000 clients pause between the `start` and the `rest` of a command.
async fn partial_commands(target: &Target, start: &[u8], rest: &str, reply: &str) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, 1_000).await?;
    try_join_all(clients.iter_mut().map(|client| client.send(start))).await?;
    sleep(HOLD_TIME).await;
    try_join_all(clients.iter_mut().map(|client| client.expect(rest.as_bytes(), reply))).await.map(drop)
}

/// 1,000 clients send `input`, and stay until the node has sent `error` and closed their connections.
async fn refused_input(addresses: &[SocketAddr], input: &[u8], error: &str) -> Result<()> {
    let mut clients = RawClient::open_many(addresses, 1_000).await?;
    try_join_all(clients.iter_mut().map(|client| client.send_unless_closed(input))).await?;
    sleep(HOLD_TIME).await;
    try_join_all(clients.iter_mut().map(|client| client.expect_close(error))).await.map(drop)
}

async fn endless_lines(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 100).await?;
    let line = vec![b'x'; MIB];
    let attacks = clients.into_iter().map(async |mut client| {
        while client.send_unless_closed(&line).await? {}
        client.expect_close("-ERR Protocol error: too big inline request").await
    });
    try_join_all(attacks).await.map(drop)
}

async fn other_protocols(target: &Target) -> Result<()> {
    refused_input(&target.addresses, b"GET / HTTP/1.1\r\nHost: cache\r\n\r\n", "the Redis protocol, not HTTP").await?;
    refused_input(&target.addresses, &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3], "").await?;
    partial_commands(target, &[0; 4096], "\r\nPING\r\n", "-ERR unknown command").await?;
    partial_commands(target, &[0xff; 4096], "\r\n", "-ERR unknown command").await
}

async fn wrong_passwords(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 100).await?;
    let guesses = command(&[b"AUTH", b"guess"]).repeat(50);
    let refusals = WRONG_PASSWORD.repeat(50);
    let attacks =
        clients.into_iter().map(async |mut client| repeat(async || client.expect(&guesses, &refusals).await).await);
    try_join_all(attacks).await?;
    RawClient::open(target.addresses[0]).await?.expect(b"AUTH secret\r\n", "+OK\r\n").await
}

async fn handshakes(target: &Target) -> Result<()> {
    let attacks = target.addresses.iter().cycle().take(100).map(async |address| {
        repeat(async || RawClient::open(*address).await?.handshake(&target.tls, NAME).await).await
    });
    try_join_all(attacks).await.map(drop)
}

/// `SCAN` reveals the hash order. Adjacent keys share a bucket once the other keys are deleted.
async fn hash_collisions(target: &Target) -> Result<()> {
    const WRITTEN: usize = 200_000;
    write_small(RawClient::open_many(&target.addresses, 10).await?, "{list}", WRITTEN).await?;
    // A partition has 64 slots (there are 256 partitions). A cursor holds the partition above 24 position bits.
    let start = (u64::from(redis_keyslot(b"{list}") / 64) << 24).to_string();
    let scan = ["SCAN", &start, "MATCH", "{list}:*", "COUNT", "4000"];
    let Reply::Array(page) = Connection::open(target.addresses[0]).await?.call(&scan).await? else {
        bail!("the reply to SCAN is not an array")
    };
    let Some(Reply::Array(found)) = page.last() else { bail!("the reply to SCAN has no keys") };
    let text = |key: &Reply| if let Reply::BulkString(key) = key { String::from_utf8(key.to_vec()).ok() } else { None };
    let found: BTreeSet<String> = found.iter().filter_map(text).collect();
    ensure!(found.len() >= 4000, "the page has {} keys", found.len());
    let others: Vec<String> =
        (0..WRITTEN).map(|number| format!("{{list}}:{number}")).filter(|key| !found.contains(key)).collect();
    delete(target, &others).await?;
    let writes: Vec<u8> = found.iter().flat_map(|key| command(&[b"SET", key.as_bytes(), b"value"])).collect();
    let replies = "+OK\r\n".repeat(found.len());
    let clients = RawClient::open_many(&target.addresses, 32).await?;
    let attacks =
        clients.into_iter().map(async |mut client| repeat(async || client.expect(&writes, &replies).await).await);
    try_join_all(attacks).await?;
    delete(target, &found.into_iter().collect::<Vec<_>>()).await
}

/// Flushes the second cache, as Django's `cache.clear()` does.
async fn large_flush(target: &Target) -> Result<()> {
    const KEYS: usize = 1_600_000;
    let open = async |count| RawClient::open_many(&target.flushed, count).await;
    write_small(open(3).await?, "flushed", KEYS).await?;
    let mut flusher = RawClient::open(target.flushed[0]).await?;
    let users = open(3).await?;
    flusher.send(b"FLUSHDB\r\n").await?;
    let began = Instant::now();
    let waits = users.into_iter().map(async |mut user| {
        let mut longest = Duration::ZERO;
        while began.elapsed() < Duration::from_secs(1) {
            let asked = Instant::now();
            user.expect(&command(&[b"SET", b"key", b"value"]), "+OK\r\n").await?;
            longest = longest.max(asked.elapsed());
        }
        anyhow::Ok(longest)
    });
    let longest = try_join_all(waits).await?.into_iter().max().unwrap_or_default();
    println!("    other clients of all pods waited for at most {} ms", longest.as_millis());
    flusher.receive("+OK\r\n").await?;
    flusher.expect(b"SET key value\r\n", "+OK\r\n").await?;
    flusher.expect(b"DBSIZE\r\n", ":1\r\n").await
}

async fn peer_port_noise(target: &Target) -> Result<()> {
    let peers: Vec<_> = target.addresses.iter().map(|address| (address.ip(), address.port() + 2).into()).collect();
    let socket = tokio::net::UdpSocket::bind("0.0.0.0:0").await?;
    let noise: Vec<u8> = (0..1200_u32).map(|number| (number * 31) as u8).collect();
    for number in 0..30_000 {
        socket.send_to(&noise, peers[number % peers.len()]).await?;
    }
    refused_input(&peers, &noise, "").await
}
