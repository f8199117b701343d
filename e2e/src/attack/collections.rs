//! Attacks with collections, scripts and transactions: short commands that cost much CPU or memory.

use super::{
    HOLD_TIME, MIB, PINNED, Target,
    client::{RawClient, command},
    keys,
};
use anyhow::{Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use mizuya_settings::memory::{MAX_COLLECTION_BYTES, MAX_VALUE_BYTES};
use std::{ops::Range, time::Duration};
use tokio::time::{Instant, sleep};

/// Elements of a huge collection. Pods with 256 MiB accept about three times as many.
const HUGE: usize = 100_000;
/// Elements that one command adds.
const BATCH_SIZE: usize = 1000;
const ELEMENT_BYTES: usize = 16;

#[derive(Clone, Copy, Debug)]
pub(super) struct Script {
    source: &'static str,
    /// The script's reply must be an error that contains one of these.
    errors: &'static [&'static str],
}

const TOO_LARGE: &str = "-ERR a hash, set or list can have at most";
const KILLED: &str = "Script killed by user";
const TOO_SLOW: &str = "the script took longer than";

pub(super) const INFINITE_LOOP: Script =
    Script { source: "while true do pcall(function() while true do end end) end", errors: &[TOO_SLOW, KILLED] };
/// Spends all its time inside one library call.
pub(super) const BACKTRACKING: Script =
    Script { source: "return string.find(string.rep('a', 200), string.rep('.*', 12) .. 'b')", errors: &[TOO_SLOW] };
pub(super) const MEMORY_HOG: Script = Script {
    source: "local all, text = {}, string.rep('x', 65536) for n = 1, 1e9 do all[n] = n .. text end",
    errors: &["not enough memory"],
};
/// The script's tables are small, because each references the previous one ten times. Only the reply is large.
pub(super) const HUGE_REPLY: Script = Script {
    source: "local all = {'x'} for n = 1, 12 do all = {all, all, all, all, all, all, all, all, all, all} end \
             return all",
    errors: &["the result is longer than"],
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Collection {
    Hash,
    SortedSet,
}

/// A script with a key runs on the key's primary and locks its partition. Without keys, it runs on the client's node.
#[derive(Clone, Copy, Debug)]
pub(super) enum ScriptKeys {
    One,
    None,
}

impl Collection {
    /// Encodes the command that adds these elements. Each field is also its value, and each member is also its score.
    fn add(self, key: &[u8], numbers: Range<usize>) -> Vec<u8> {
        let name: &[u8] = match self {
            Self::Hash => b"HSET",
            Self::SortedSet => b"ZADD",
        };
        let elements: Vec<String> = numbers.map(|number| format!("{number:0ELEMENT_BYTES$}")).collect();
        let mut args = vec![name, key];
        args.extend(elements.iter().flat_map(|element| [element.as_bytes(); 2]));
        command(&args)
    }

    async fn build(self, target: &Target, key: &[u8], elements: usize) -> Result<()> {
        let mut client = RawClient::open(target.addresses[0]).await?;
        for first in (0..elements).step_by(BATCH_SIZE) {
            client.expect(&self.add(key, first..first + BATCH_SIZE), &format!(":{BATCH_SIZE}\r\n")).await?;
        }
        Ok(())
    }
}

async fn delete<const N: usize>(target: &Target, names: [&str; N]) -> Result<()> {
    keys::delete(target, &names.map(str::to_owned)).await
}

pub(super) async fn read_whole(target: &Target, collection: Collection) -> Result<()> {
    collection.build(target, b"huge", HUGE).await?;
    let (read, strings) = match collection {
        Collection::Hash => ("HGETALL huge\r\n", 2 * HUGE),
        Collection::SortedSet => ("ZRANGE huge 0 -1\r\n", HUGE),
    };
    let clients = RawClient::open_many(&target.addresses, 30).await?;
    let reads = clients.into_iter().map(async |mut client| {
        client.send(read.as_bytes()).await?;
        receive_elements(&mut client, strings).await
    });
    let result = try_join_all(reads).await.map(drop);
    delete(target, ["huge"]).await?;
    result
}

async fn receive_elements(client: &mut RawClient, count: usize) -> Result<()> {
    client.receive(&format!("*{count}\r\n")).await?;
    client.skip(count * (format!("${ELEMENT_BYTES}\r\n\r\n").len() + ELEMENT_BYTES) - 2).await?;
    client.receive("\r\n").await
}

/// The node of each client reads the sources from their partitions, and writes the result to a third one.
pub(super) async fn combinations(target: &Target) -> Result<()> {
    Collection::SortedSet.build(target, b"scores", HUGE).await?;
    let result =
        send_concurrently(target, 60, b"ZUNIONSTORE union 2 scores missing\r\n", &format!(":{HUGE}\r\n")).await;
    result.and(delete(target, ["scores", "union"]).await)
}

pub(super) async fn copies(target: &Target) -> Result<()> {
    let set = command(&[b"SET", b"original", &vec![b'x'; target.large_value_bytes]]);
    RawClient::open(target.addresses[0]).await?.expect(&set, "+OK\r\n").await?;
    let result = send_concurrently(target, 60, b"COPY original duplicate REPLACE\r\n", ":1\r\n").await;
    result.and(delete(target, ["original", "duplicate"]).await)
}

/// All clients send the same command, and all must succeed.
async fn send_concurrently(target: &Target, count: usize, command: &[u8], reply: &str) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, count).await?;
    let started = Instant::now();
    try_join_all(clients.iter_mut().map(|client| client.send(command))).await?;
    RawClient::await_each(&mut clients).await?;
    println!("    {count} replies in {:.0?}", started.elapsed());
    let results = join_all(clients.iter_mut().map(|client| client.receive(reply))).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    ensure!(errors.is_empty(), "{} of {count} commands failed: {:#}", errors.len(), errors[0]);
    Ok(())
}

/// Replies can share the bytes of a long string, but each reply with a collection needs its own buffer.
pub(super) async fn unread_replies(target: &Target) -> Result<()> {
    Collection::Hash.build(target, b"unread", HUGE).await?;
    let pipeline = b"HGETALL unread\r\n".repeat(64);
    let mut clients = RawClient::open_many(&target.addresses, 60).await?;
    try_join_all(clients.iter_mut().map(|client| client.send(&pipeline))).await?;
    sleep(HOLD_TIME).await;
    let results =
        join_all(clients.into_iter().map(async |mut client| receive_elements(&mut client, 2 * HUGE).await)).await;
    delete(target, ["unread"]).await?;
    target.require_served_or_shed(results)
}

pub(super) async fn endless_growth(target: &Target) -> Result<()> {
    let mut client = RawClient::open(target.addresses[0]).await?;
    for first in (0..MAX_COLLECTION_BYTES / ELEMENT_BYTES).step_by(BATCH_SIZE) {
        client.send(&Collection::SortedSet.add(b"growing", first..first + BATCH_SIZE)).await?;
        let reply = client.read_line().await?;
        if first >= HUGE && reply.starts_with(TOO_LARGE) {
            println!("    after {first} members: {reply}");
            return delete(target, ["growing"]).await;
        }
        ensure!(reply == format!(":{BATCH_SIZE}"), "the reply after {first} members is {reply:?}");
    }
    bail!("the sorted set was never refused")
}

/// Only pods with 1 GiB or more accept a hash that is too large to copy.
pub(super) async fn largest_hash(target: &Target) -> Result<()> {
    const VALUE_BYTES: usize = MIB / 16;
    let value = vec![b'x'; VALUE_BYTES];
    let mut client = RawClient::open(target.addresses[0]).await?;
    let mut fields = 0;
    loop {
        client.send(&command(&[b"HSET", b"largest", fields.to_string().as_bytes(), &value])).await?;
        let reply = client.read_line().await?;
        if reply.starts_with(TOO_LARGE) {
            break;
        }
        ensure!(reply == ":1", "the reply after {fields} fields is {reply:?}");
        fields += 1;
    }
    println!("    the hash has {} MiB", fields * VALUE_BYTES / MIB);
    let script = "redis.call('HDEL', KEYS[1], 'none') return redis.call('DEL', KEYS[2])";
    let change = command(&[b"EVAL", script.as_bytes(), b"2", b"largest", b"other"]);
    send_concurrently(target, 30, &change, ":0\r\n").await?;
    if fields * VALUE_BYTES > MAX_VALUE_BYTES {
        for copy in ["DUMP largest", "COPY largest other", "RENAME largest {largest}2", "MOVE largest 1"] {
            let refusal = "-ERR a command can change or copy at most";
            send_concurrently(target, 30, format!("{copy}\r\n").as_bytes(), refusal).await?;
        }
    }
    delete(target, ["largest"]).await
}

/// Uses the second cache, because full queues would displace the load's keys.
pub(super) async fn endless_queues(target: &Target) -> Result<()> {
    const QUEUES_PER_CLIENT: usize = 20;
    let item = vec![b'x'; MIB / 16];
    let key = |client: usize, push: usize| format!("{PINNED}{client}:{}", push % QUEUES_PER_CLIENT);
    let mut clients = RawClient::open_many(&target.flushed, 60).await?;
    let attacks = clients.iter_mut().enumerate().map(async |(number, client)| {
        let mut pushes = 0;
        loop {
            client.send(&command(&[b"RPUSH", key(number, pushes).as_bytes(), &item])).await?;
            let reply = client.read_line().await?;
            if reply.starts_with("-OOM ") {
                return Ok(pushes);
            }
            ensure!(reply == format!(":{}", pushes / QUEUES_PER_CLIENT + 1), "push {pushes} got {reply:?}");
            pushes += 1;
        }
    });
    let pushes = try_join_all(attacks).await?;
    sleep(HOLD_TIME).await;
    for (number, (client, pushes)) in clients.iter_mut().zip(pushes).enumerate() {
        for queue in 0..QUEUES_PER_CLIENT.min(pushes) {
            let key = key(number, queue);
            let length = (pushes - queue).div_ceil(QUEUES_PER_CLIENT);
            client.expect(&command(&[b"LLEN", key.as_bytes()]), &format!(":{length}\r\n")).await?;
            client.expect(&command(&[b"DEL", key.as_bytes()]), ":1\r\n").await?;
        }
    }
    Ok(())
}

/// Each script must end with its error, and each pod must run other scripts afterwards.
pub(super) async fn scripts(target: &Target, script: Script, keys: ScriptKeys) -> Result<()> {
    let eval = |script: &str, number: usize| match keys {
        ScriptKeys::One => command(&[b"EVAL", script.as_bytes(), b"1", format!("script:{number}").as_bytes()]),
        ScriptKeys::None => command(&[b"EVAL", script.as_bytes(), b"0"]),
    };
    let mut clients = RawClient::open_many(&target.addresses, 24).await?;
    let attacks = clients.iter_mut().enumerate().map(async |(number, client)| {
        client.send(&eval(script.source, number)).await?;
        let reply = client.read_line().await?;
        // With a key, the limit of 100 ms may come before any other limit.
        let is_too_slow = matches!(keys, ScriptKeys::One) && reply.contains(TOO_SLOW);
        let is_expected = is_too_slow || script.errors.iter().any(|error| reply.contains(error));
        ensure!(reply.starts_with("-ERR ") && is_expected, "the reply is {reply:?}");
        Ok(())
    });
    // A script without keys may take 5 s of CPU time, so all of them together would take minutes.
    let kill = async {
        sleep(2 * HOLD_TIME).await;
        let mut admin = RawClient::open(target.addresses[0]).await?;
        loop {
            admin.send(&command(&[b"SCRIPT", b"KILL"])).await?;
            let reply = admin.read_line().await?;
            ensure!(reply == "+OK" || reply.starts_with("-NOTBUSY "), "the reply to SCRIPT KILL is {reply:?}");
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        result = try_join_all(attacks) => result?,
        failed = kill, if script.errors.contains(&KILLED) => return failed,
    };
    for (number, client) in clients.iter_mut().enumerate() {
        client.expect(&eval("return 7", number), ":7\r\n").await?;
    }
    Ok(())
}

/// With one key and a write, the transaction is atomic: it blocks its partition while it runs.
pub(super) async fn slow_transaction(target: &Target) -> Result<()> {
    const COMMANDS: usize = 5000;
    let mut client = RawClient::open(target.addresses[0]).await?;
    client.expect(&command(&[b"SET", b"bits", &vec![b'x'; 6 * MIB]]), "+OK\r\n").await?;
    let queue = format!("MULTI\r\nEXPIRE bits 600\r\n{}", "BITCOUNT bits\r\n".repeat(COMMANDS - 1));
    client.expect(queue.as_bytes(), &format!("+OK\r\n{}", "+QUEUED\r\n".repeat(COMMANDS))).await?;
    let count = format!(":{}\r\n", 6 * MIB * b'x'.count_ones() as usize);
    client.expect(b"EXEC\r\n", &format!("*{COMMANDS}\r\n:1\r\n{}", count.repeat(COMMANDS - 1))).await?;
    delete(target, ["bits"]).await
}
