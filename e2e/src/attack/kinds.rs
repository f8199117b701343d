//! The attacks, most severe first.

use super::client::{RawClient, command};
use super::collections::{self, Collection, ScriptKeys};
use super::{HOLD_TIME, MIB, NAME, Target, pubsub};
use crate::load::connection::{Connection, Reply};
use anyhow::{Result, bail, ensure};
use futures::future::{BoxFuture, join_all, try_join_all};
use futures::{FutureExt, StreamExt, stream};
use redis_protocol::redis_keyslot;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const WRONG_PASSWORD: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Replies {
    Read,
    Unread,
}

pub(super) struct Attack {
    pub(super) name: &'static str,
    pub(super) run: fn(&Target) -> BoxFuture<'_, Result<()>>,
}

pub(super) const ALL: &[Attack] = &[
    Attack {
        name: "16 clients of one pod pipeline 1,024 GETs of 1 MiB",
        run: |target| pipelined_reads(target, Replies::Read).boxed(),
    },
    Attack {
        name: "16 clients pipeline 1,024 GETs of 1 MiB and never read",
        run: |target| pipelined_reads(target, Replies::Unread).boxed(),
    },
    Attack { name: "a client sends 150,000 GETs of 1 KiB, and then reads", run: |target| late_reads(target).boxed() },
    Attack { name: "a transaction of 100,000 commands", run: |target| long_transaction(target).boxed() },
    Attack { name: "300 requests for /healthz whose headers never end", run: |target| endless_headers(target).boxed() },
    Attack { name: "200 clients read 1 MiB at 64 KiB/s", run: |target| slow_readers(target).boxed() },
    Attack { name: "SET of 9 MiB and a small SET in one pipeline", run: |target| small_after_large(target).boxed() },
    Attack { name: "MGET of two long values through every pod", run: |target| large_mget(target).boxed() },
    Attack {
        name: "32 clients ask for 100,000 values of 15 KB in one MGET",
        run: |target| repeated_mget(target).boxed(),
    },
    Attack {
        name: "64 clients don't read values that others overwrite",
        run: |target| unread_versions(target).boxed(),
    },
    Attack {
        name: "16 clients overwrite values of 1 MiB in pipelines",
        run: |target| pipelined_writes(target).boxed(),
    },
    Attack { name: "200 clients write values of 60 KiB in pipelines", run: |target| small_writes(target).boxed() },
    Attack { name: "300 clients stall in the middle of an 8 MiB value", run: |target| partial_values(target).boxed() },
    Attack { name: "400 clients never send EXEC", run: |target| endless_transactions(target).boxed() },
    Attack { name: "one client appends 64 KiB to a value forever", run: |target| endless_append(target).boxed() },
    Attack { name: "MSET of 100,000 keys", run: |target| large_mset(target).boxed() },
    Attack { name: "SCAN that matches nothing, COUNT 1,000,000", run: |target| wide_scans(target).boxed() },
    Attack { name: "a key of 512 MiB", run: |target| large_key(target).boxed() },
    Attack { name: "10,000 idle connections", run: |target| idle_connections(target).boxed() },
    Attack { name: "20,000 connections that close at once", run: |target| reconnect_storm(target).boxed() },
    Attack {
        name: "1,000 clients send half a command",
        run: |target| partial_commands(&target.addresses, b"*3\r\n$3\r\nSET\r\n$5").boxed(),
    },
    Attack {
        name: "1,000 clients announce 1 GiB",
        run: |target| partial_commands(&target.addresses, b"*2\r\n$3\r\nGET\r\n$1073741824\r\n").boxed(),
    },
    Attack {
        name: "1,000 clients announce a billion arguments",
        run: |target| partial_commands(&target.addresses, b"*1000000000\r\n$1\r\n").boxed(),
    },
    Attack { name: "100 clients send an unterminated line", run: |target| endless_lines(target).boxed() },
    Attack { name: "browsers and TLS clients", run: |target| other_protocols(target).boxed() },
    Attack { name: "100 clients try passwords", run: |target| wrong_passwords(target).boxed() },
    Attack {
        name: "1,000 clients begin a TLS handshake",
        run: |target| partial_commands(&target.addresses, &[0x16, 3, 1, 2, 0, 1]).boxed(),
    },
    Attack { name: "100 clients repeat TLS handshakes", run: |target| handshakes(target).boxed() },
    Attack {
        name: "32 clients write keys that collide in one hash bucket",
        run: |target| hash_collisions(target).boxed(),
    },
    Attack { name: "FLUSHDB of 1.6 million keys", run: |target| large_flush(target).boxed() },
    Attack { name: "garbage sent to the peer ports", run: |target| peer_port_noise(target).boxed() },
    Attack {
        name: "collections: 30 clients read a hash of 100,000 fields",
        run: |target| collections::read_whole(target, Collection::Hash).boxed(),
    },
    Attack {
        name: "collections: 30 clients read a sorted set of 100,000 members",
        run: |target| collections::read_whole(target, Collection::SortedSet).boxed(),
    },
    Attack {
        name: "collections: 60 clients pipeline HGETALL and never read",
        run: |target| collections::unread_replies(target).boxed(),
    },
    Attack {
        name: "collections: a sorted set grows forever",
        run: |target| collections::endless_growth(target).boxed(),
    },
    Attack {
        name: "two slots: 60 clients combine sorted sets of 100,000 members",
        run: |target| collections::combinations(target).boxed(),
    },
    Attack { name: "two slots: 60 clients copy a long value", run: |target| collections::copies(target).boxed() },
    Attack {
        name: "scripts: endless loops, with a key",
        run: |target| collections::scripts(target, collections::INFINITE_LOOP, ScriptKeys::One).boxed(),
    },
    Attack {
        name: "scripts: endless loops, without keys",
        run: |target| collections::scripts(target, collections::INFINITE_LOOP, ScriptKeys::None).boxed(),
    },
    Attack {
        name: "scripts: unbounded memory, with a key",
        run: |target| collections::scripts(target, collections::MEMORY_HOG, ScriptKeys::One).boxed(),
    },
    Attack {
        name: "scripts: unbounded memory, without keys",
        run: |target| collections::scripts(target, collections::MEMORY_HOG, ScriptKeys::None).boxed(),
    },
    Attack {
        name: "scripts: a pattern that takes years to match",
        run: |target| collections::scripts(target, collections::BACKTRACKING, ScriptKeys::One).boxed(),
    },
    Attack {
        name: "scripts: a reply of a trillion strings",
        run: |target| collections::scripts(target, collections::HUGE_REPLY, ScriptKeys::One).boxed(),
    },
    Attack {
        name: "a transaction of 5,000 BITCOUNTs of 6 MiB",
        run: |target| collections::slow_transaction(target).boxed(),
    },
    Attack { name: "pub/sub: 30 subscribers never read", run: |target| pubsub::unread_messages(target).boxed() },
    Attack { name: "pub/sub: 10,000 subscribers", run: |target| pubsub::many_subscribers(target).boxed() },
    Attack { name: "pub/sub: publishers at full speed", run: |target| pubsub::fast_publishers(target).boxed() },
    Attack { name: "pub/sub: 1,000 hostile patterns", run: |target| pubsub::hostile_patterns(target).boxed() },
];

/// Stores `count` values of `size` bytes, spread over the partitions, and returns their keys.
async fn store(target: &Target, name: &str, count: usize, size: usize) -> Result<Vec<String>> {
    let keys: Vec<String> = (0..count).map(|number| format!("{name}:{number}")).collect();
    let mut client = RawClient::open(target.addresses[0]).await?;
    for key in &keys {
        client.expect(&command(&[b"SET", key.as_bytes(), &vec![b'x'; size]]), "+OK\r\n").await?;
    }
    Ok(keys)
}

/// Writes small values and then `bytes` of 1 KiB values, so that the cache evicts. Evicting a small value frees little,
/// because other values keep its page in use.
pub(super) async fn fill(target: &Target, bytes: usize) -> Result<()> {
    const SMALL: usize = 800_000;
    let clients = RawClient::open_many(&target.addresses, 2 * target.addresses.len()).await?;
    write_small(clients, "small", SMALL).await?;
    write_all(RawClient::open(target.addresses[0]).await?, "fill", 0..bytes >> 10, 1 << 10).await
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
        let writes =
            (first..first + BATCH_SIZE).flat_map(|key| command(&[b"SET", format!("{name}:{key}").as_bytes(), &value]));
        client.expect(&writes.collect::<Vec<_>>(), &"+OK\r\n".repeat(BATCH_SIZE)).await?;
    }
    Ok(())
}

async fn delete(target: &Target, keys: &[String]) -> Result<()> {
    let mut args: Vec<&[u8]> = vec![b"DEL"];
    args.extend(keys.iter().map(String::as_bytes));
    RawClient::open(target.addresses[0]).await?.expect(&command(&args), ":").await
}

async fn pipelined_reads(target: &Target, replies: Replies) -> Result<()> {
    const READS: usize = 1024;
    let keys = store(target, "read", 8, MIB).await?;
    let clients = RawClient::open_many(&target.addresses[..1], 16).await?;
    let reply = format!("${MIB}\r\n").len() + MIB + 2;
    let pipeline: Vec<u8> =
        keys.iter().cycle().take(READS).flat_map(|key| command(&[b"GET", key.as_bytes()])).collect();
    let attacks = clients.into_iter().map(async |mut client| {
        client.send(&pipeline).await?;
        if replies == Replies::Unread {
            sleep(HOLD_TIME).await;
            return Ok(());
        }
        // A timeout is expected, because the replies total 16 GiB.
        timeout(HOLD_TIME, client.read(READS * reply)).await.unwrap_or(Ok(()))
    });
    let result = try_join_all(attacks).await.map(drop);
    delete(target, &keys).await?;
    result
}

/// Sends a whole pipeline before reading any reply, as many client libraries do.
async fn late_reads(target: &Target) -> Result<()> {
    const READS: usize = 150_000;
    const SIZE: usize = 1 << 10;
    let keys = store(target, "late", 8, SIZE).await?;
    let pipeline: Vec<u8> =
        keys.iter().cycle().take(READS).flat_map(|key| command(&[b"GET", key.as_bytes()])).collect();
    let reply = format!("${SIZE}\r\n").len() + SIZE + 2;
    let mut client = RawClient::open(target.addresses[0]).await?;
    client.send(&pipeline).await?;
    client.read(READS * reply).await?;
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
    join_all(clients.iter_mut().map(|client| client.send(&headers))).await;
    for page in pages {
        let request = b"GET /healthz HTTP/1.1\r\nHost: cache\r\n\r\n";
        RawClient::open(page).await?.expect(request, "HTTP/1.1 200 OK\r\n").await?;
    }
    sleep(HOLD_TIME).await;
    Ok(())
}

async fn slow_readers(target: &Target) -> Result<()> {
    let keys = store(target, "slow", 8, MIB).await?;
    let clients = RawClient::open_many(&target.addresses, 200).await?;
    let attacks = clients.into_iter().zip(keys.iter().cycle()).map(async |(mut client, key)| {
        client.send(&command(&[b"GET", key.as_bytes()]).repeat(8)).await?;
        let _ = timeout(HOLD_TIME, client.read_slowly(64 << 10, Duration::from_secs(1))).await;
        anyhow::Ok(())
    });
    try_join_all(attacks).await?;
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
    for address in &target.addresses {
        let mut client = RawClient::open(*address).await?;
        let header = format!("${}\r\n", target.large_value_bytes);
        client.expect(&mget, &format!("*2\r\n{header}")).await?;
        client.read(2 * target.large_value_bytes + "\r\n\r\n".len() + header.len()).await?;
    }
    delete(target, &keys).await
}

async fn repeated_mget(target: &Target) -> Result<()> {
    const NAMES: usize = 100_000;
    let keys = store(target, "named", 8, 15_000).await?;
    let args: Vec<&[u8]> =
        std::iter::once(&b"MGET"[..]).chain(keys.iter().map(String::as_bytes).cycle().take(NAMES)).collect();
    let mget = command(&args);
    let mut clients = RawClient::open_many(&target.addresses, 32).await?;
    let result = try_join_all(clients.iter_mut().map(async |client| client.expect(&mget, "*100000\r\n").await)).await;
    sleep(HOLD_TIME).await;
    drop(clients);
    delete(target, &keys).await?;
    result.map(drop)
}

/// A node that buffers the replies keeps every version of the value in memory.
async fn unread_versions(target: &Target) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, 64).await?;
    let get = command(&[b"GET", b"old"]);
    let mut writer = RawClient::open(target.addresses[0]).await?;
    for version in 0..500_u32 {
        let value = version.to_le_bytes().repeat(MIB / 4);
        writer.expect(&command(&[b"SET", b"old", &value]), "+OK\r\n").await?;
        try_join_all(clients.iter_mut().map(|client| client.send(&get))).await?;
    }
    sleep(HOLD_TIME).await;
    drop(clients);
    delete(target, &["old".to_owned()]).await
}

async fn pipelined_writes(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 16).await?;
    let attacks = clients.into_iter().enumerate().map(async |(number, mut client)| {
        let key = format!("write:{}", number % 4);
        let write = command(&[b"SET", key.as_bytes(), &vec![b'x'; MIB]]);
        let overwrite = async {
            for _ in 0..16 {
                client.expect(&write.repeat(4), "+OK\r\n+OK\r\n+OK\r\n+OK\r\n").await?;
            }
            Ok(())
        };
        timeout(2 * HOLD_TIME, overwrite).await.unwrap_or(Ok(()))
    });
    let result = try_join_all(attacks).await.map(drop);
    delete(target, &(0..4).map(|number| format!("write:{number}")).collect::<Vec<_>>()).await?;
    result
}

/// Each write is too small to need a memory permit, and is forwarded to the key's pod.
async fn small_writes(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 200).await?;
    join_all(clients.into_iter().enumerate().map(async |(number, mut client)| {
        let writes: Vec<u8> = (0..64)
            .flat_map(|key| {
                command(&[b"SET", format!("piped:{}", (number + key) % 8).as_bytes(), &vec![b'x'; 60 << 10]])
            })
            .collect();
        let _ = timeout(HOLD_TIME, async { while client.send(&writes).await.is_ok() {} }).await;
    }))
    .await;
    delete(target, &(0..8).map(|number| format!("piped:{number}")).collect::<Vec<_>>()).await
}

async fn partial_values(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 300).await?;
    let whole = command(&[b"SET", b"half", &vec![b'x'; 8 * MIB]]);
    join_all(clients.into_iter().map(async |mut client| {
        let _ = timeout(HOLD_TIME, client.send(&whole[..4 * MIB])).await;
        sleep(HOLD_TIME).await;
    }))
    .await;
    Ok(())
}

/// A quarter of the clients queue 8 MiB each, and the others 48 KiB.
async fn endless_transactions(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 400).await?;
    join_all(clients.into_iter().enumerate().map(async |(number, mut client)| {
        let size = if number % 4 == 0 { MIB } else { 6 << 10 };
        let set = command(&[b"SET", b"queued", &vec![b'x'; size]]);
        let _ = timeout(HOLD_TIME, client.send(&[b"MULTI\r\n".to_vec(), set.repeat(8)].concat())).await;
        sleep(HOLD_TIME).await;
    }))
    .await;
    Ok(())
}

async fn endless_append(target: &Target) -> Result<()> {
    let mut client = RawClient::open(target.addresses[0]).await?;
    let append = command(&[b"APPEND", b"endless", &vec![b'x'; 64 << 10]]);
    let appends = async { while client.send(&append).await.is_ok() && client.read_line().await.is_ok() {} };
    let _ = timeout(Duration::from_secs(1), appends).await;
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
    try_join_all(clients.into_iter().map(async |mut client| client.expect(&scan, "*2\r\n").await)).await?;
    delete(target, &keys).await
}

async fn large_key(target: &Target) -> Result<()> {
    let key = vec![b'k'; 512 * MIB];
    for address in &target.addresses {
        // Accepted or refused: both are fine.
        let _ = RawClient::open(*address).await?.expect(&command(&[b"SET", &key, b"value"]), "+").await;
    }
    let _ = RawClient::open(target.addresses[0]).await?.expect(&command(&[b"DEL", &key]), ":").await;
    Ok(())
}

async fn idle_connections(target: &Target) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, 10_000).await?;
    try_join_all(clients.iter_mut().map(|client| client.expect(b"PING\r\n", "+PONG\r\n"))).await?;
    sleep(HOLD_TIME).await;
    Ok(())
}

async fn reconnect_storm(target: &Target) -> Result<()> {
    let addresses = target.addresses.iter().copied().cycle().take(20_000);
    stream::iter(addresses).map(RawClient::open).buffer_unordered(200).for_each(async |_| {}).await;
    Ok(())
}

async fn partial_commands(addresses: &[SocketAddr], start: &[u8]) -> Result<()> {
    let mut clients = RawClient::open_many(addresses, 1_000).await?;
    join_all(clients.iter_mut().map(|client| client.send(start))).await;
    sleep(HOLD_TIME).await;
    Ok(())
}

async fn endless_lines(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 100).await?;
    let line = vec![b'x'; MIB];
    let attacks = clients.into_iter().map(async |mut client| while client.send(&line).await.is_ok() {});
    let _ = timeout(HOLD_TIME, join_all(attacks)).await;
    Ok(())
}

async fn other_protocols(target: &Target) -> Result<()> {
    let tls = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    for first in [&b"GET / HTTP/1.1\r\nHost: cache\r\n\r\n"[..], &tls, &[0; 4096], &[0xff; 4096]] {
        partial_commands(&target.addresses, first).await?;
    }
    Ok(())
}

async fn wrong_passwords(target: &Target) -> Result<()> {
    let clients = RawClient::open_many(&target.addresses, 100).await?;
    let guesses = command(&[b"AUTH", b"guess"]).repeat(50);
    let attacks = clients.into_iter().map(async |mut client| {
        while client.send(&guesses).await.is_ok() && client.read(50 * WRONG_PASSWORD.len()).await.is_ok() {}
    });
    let _ = timeout(HOLD_TIME, join_all(attacks)).await;
    RawClient::open(target.addresses[0]).await?.expect(&command(&[b"AUTH", b"guess"]), WRONG_PASSWORD).await
}

async fn handshakes(target: &Target) -> Result<()> {
    let handshake = async |address: &SocketAddr| RawClient::open(*address).await?.handshake(&target.tls, NAME).await;
    handshake(&target.addresses[0]).await?;
    let attacks = target.addresses.iter().cycle().take(100).map(async |address| {
        loop {
            let _ = handshake(address).await;
        }
    });
    let _ = timeout(HOLD_TIME, join_all(attacks)).await;
    handshake(&target.addresses[0]).await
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
    let attacks = clients.into_iter().map(async |mut client| while client.expect(&writes, &replies).await.is_ok() {});
    let _ = timeout(HOLD_TIME, join_all(attacks)).await;
    RawClient::open(target.addresses[0]).await?.expect(&writes, &replies).await?;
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
    flusher.read_line().await.map(drop)
}

async fn peer_port_noise(target: &Target) -> Result<()> {
    let peers: Vec<_> = target.addresses.iter().map(|address| (address.ip(), address.port() + 2).into()).collect();
    let socket = tokio::net::UdpSocket::bind("0.0.0.0:0").await?;
    let noise: Vec<u8> = (0..1200_u32).map(|number| (number * 31) as u8).collect();
    for number in 0..30_000 {
        let _ = socket.send_to(&noise, peers[number % peers.len()]).await;
    }
    let mut clients = RawClient::open_many(&peers, 1_000).await?;
    join_all(clients.iter_mut().map(|client| client.send(&noise))).await;
    sleep(HOLD_TIME).await;
    Ok(())
}
