//! Attacks with collections, scripts and transactions: short commands that cost much CPU or memory.

use super::client::{RawClient, command};
use super::{HOLD_TIME, MIB, Target};
use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Elements of a huge collection. Pods with 256 MiB accept about three times as many.
const HUGE: usize = 100_000;
/// Elements that one command adds.
const BATCH_SIZE: usize = 1000;
const ELEMENT_BYTES: usize = 16;
/// Timeout for scripts or a transaction. Shorter than an attack's time limit, because an attack that hits that limit
/// passes.
const WORK_TIMEOUT: Duration = Duration::from_secs(35);
/// Longest allowed time without any reply while the commands queue behind each other.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients that send the same expensive command concurrently.
const CONCURRENT_CLIENTS: usize = 60;

pub(super) const INFINITE_LOOP: &str = "while true do pcall(function() while true do end end) end";
/// Spends all its time inside one library call.
pub(super) const BACKTRACKING: &str = "return string.find(string.rep('a', 200), string.rep('.*', 12) .. 'b')";
pub(super) const MEMORY_HOG: &str = "local all = {} for n = 1, 1e9 do all[n] = string.rep('x', 65536) .. n end";
/// The script's tables are small, because each references the previous one ten times. Only the reply is large.
pub(super) const HUGE_REPLY: &str =
    "local all = {'x'} for n = 1, 12 do all = {all, all, all, all, all, all, all, all, all, all} end return all";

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

    async fn build(self, target: &Target, key: &[u8]) -> Result<()> {
        let mut client = RawClient::open(target.addresses[0]).await?;
        for first in (0..HUGE).step_by(BATCH_SIZE) {
            client.expect(&self.add(key, first..first + BATCH_SIZE), &format!(":{BATCH_SIZE}\r\n")).await?;
        }
        Ok(())
    }
}

async fn delete(target: &Target, key: &[u8]) -> Result<()> {
    RawClient::open(target.addresses[0]).await?.expect(&command(&[b"DEL", key]), ":1\r\n").await
}

pub(super) async fn read_whole(target: &Target, collection: Collection) -> Result<()> {
    collection.build(target, b"huge").await?;
    let (read, strings) = match collection {
        Collection::Hash => ("HGETALL huge\r\n", 2 * HUGE),
        Collection::SortedSet => ("ZRANGE huge 0 -1\r\n", HUGE),
    };
    let clients = RawClient::open_many(&target.addresses, 30).await?;
    let reads = clients.into_iter().map(async |mut client| {
        client.expect(read.as_bytes(), &format!("*{strings}\r\n")).await?;
        client.read(strings * (format!("${ELEMENT_BYTES}\r\n\r\n").len() + ELEMENT_BYTES)).await
    });
    let result = try_join_all(reads).await.map(drop);
    delete(target, b"huge").await?;
    result
}

/// The node of each client reads the sources from their partitions, and writes the result to a third one.
pub(super) async fn combinations(target: &Target) -> Result<()> {
    Collection::SortedSet.build(target, b"scores").await?;
    let result = store_unions(target).await;
    // Before the source, because a waiting union of a deleted source would remove the destination.
    let deleted = delete(target, b"union").await;
    delete(target, b"scores").await?;
    result.and(deleted)
}

/// The unions queue for memory and for the destination's lock. Without spare CPU, a union can outlast its lock's lease
/// and be refused, and the queue can outlast the attack. So replies must keep arriving, and one union must succeed.
async fn store_unions(target: &Target) -> Result<()> {
    let union = command(&[b"ZUNIONSTORE", b"union", b"2", b"scores", b"no scores"]);
    let mut clients = RawClient::open_many(&target.addresses, CONCURRENT_CLIENTS).await?;
    let send = async |client: &mut RawClient| {
        client.send(&union).await?;
        client.read_line().await
    };
    let mut replies: FuturesUnordered<_> = clients.iter_mut().map(send).collect();
    let deadline = Instant::now() + WORK_TIMEOUT - STALL_TIMEOUT;
    let mut stored = 0;
    let mut refused = 0;
    while Instant::now() < deadline
        && let Some(reply) = timeout(STALL_TIMEOUT, replies.next()).await.context("the replies have stopped")?
    {
        match reply? {
            line if line == format!(":{HUGE}") => stored += 1,
            line if line.starts_with('-') && line.contains(" not executed: ") => refused += 1,
            line => bail!("the reply is {line:?} instead of :{HUGE}"),
        }
    }
    println!("    {stored} unions were stored, {refused} refused, and {} still waiting", replies.len());
    ensure!(stored > 0, "no union was stored");
    Ok(())
}

pub(super) async fn copies(target: &Target) -> Result<()> {
    let set = command(&[b"SET", b"original", &vec![b'x'; target.large_value_bytes]]);
    RawClient::open(target.addresses[0]).await?.expect(&set, "+OK\r\n").await?;
    let result = send_concurrently(target, b"COPY original duplicate REPLACE\r\n", ":1\r\n").await;
    delete(target, b"original").await?;
    result.and(delete(target, b"duplicate").await)
}

/// All clients send the same command, and all must succeed.
async fn send_concurrently(target: &Target, command: &[u8], reply: &str) -> Result<()> {
    let mut clients = RawClient::open_many(&target.addresses, CONCURRENT_CLIENTS).await?;
    let replies = try_join_all(clients.iter_mut().map(|client| client.expect(command, reply)));
    timeout(WORK_TIMEOUT, replies).await.context("the commands timed out")?.map(drop)
}

/// Replies can share the bytes of a long string, but each reply with a collection needs its own buffer.
pub(super) async fn unread_replies(target: &Target) -> Result<()> {
    Collection::Hash.build(target, b"unread").await?;
    let pipeline = b"HGETALL unread\r\n".repeat(64);
    let mut clients = RawClient::open_many(&target.addresses, 60).await?;
    try_join_all(clients.iter_mut().map(|client| client.send(&pipeline))).await?;
    sleep(HOLD_TIME).await;
    drop(clients);
    delete(target, b"unread").await
}

pub(super) async fn endless_growth(target: &Target) -> Result<()> {
    /// The largest value size, regardless of the pods' memory.
    const MAX_VALUE: usize = 64 * MIB;
    let mut client = RawClient::open(target.addresses[0]).await?;
    for first in (0..MAX_VALUE / ELEMENT_BYTES).step_by(BATCH_SIZE) {
        client.send(&Collection::SortedSet.add(b"growing", first..first + BATCH_SIZE)).await?;
        let reply = client.read_line().await?;
        if reply.starts_with('-') {
            println!("    after {first} members: {reply}");
            return delete(target, b"growing").await;
        }
    }
    bail!("the sorted set was never refused")
}

/// Each script must end with an error, and each pod must run other scripts afterwards.
pub(super) async fn scripts(target: &Target, script: &str, keys: ScriptKeys) -> Result<()> {
    let eval = |script: &str, number: usize| match keys {
        ScriptKeys::One => command(&[b"EVAL", script.as_bytes(), b"1", format!("script:{number}").as_bytes()]),
        ScriptKeys::None => command(&[b"EVAL", script.as_bytes(), b"0"]),
    };
    let mut clients = RawClient::open_many(&target.addresses, 24).await?;
    let attacks = clients.iter_mut().enumerate().map(async |(number, client)| {
        client.send(&eval(script, number)).await?;
        let reply = client.read_line().await?;
        ensure!(reply.starts_with('-'), "the reply is {reply:?} instead of an error");
        Ok(())
    });
    // A script without keys may take 5 s of CPU time, so all of them together would take minutes.
    let kill = async {
        sleep(2 * HOLD_TIME).await;
        let mut admin = RawClient::open(target.addresses[0]).await?;
        loop {
            admin.send(&command(&[b"SCRIPT", b"KILL"])).await?;
            admin.read_line().await?;
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        result = timeout(WORK_TIMEOUT, try_join_all(attacks)) => result.context("the scripts timed out")??,
        failed = kill => return failed,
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
    let replies = format!("*{COMMANDS}\r\n");
    timeout(WORK_TIMEOUT, client.expect(b"EXEC\r\n", &replies)).await.context("the transaction timed out")??;
    let mut refused = 0;
    for _ in 0..COMMANDS {
        refused += usize::from(client.read_line().await?.starts_with('-'));
    }
    println!("    {refused} of {COMMANDS} commands were refused");
    delete(target, b"bits").await
}
