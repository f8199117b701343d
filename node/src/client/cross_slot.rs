//! Commands whose keys are in several partitions, and that can't be split by key (rule C3, several keys).
//!
//! Each becomes a few commands about one key, which a task sends one after the other. Each of those is atomic, the whole is not:
//!
//! | command | steps |
//! |---|---|
//! | `SUNIONSTORE c a b` | `DUMP a`, `DUMP b`, the command itself in a [`Scratch`], `RESTORE c` |
//! | `RENAME a b` | `DUMP a`, `RESTORE b`, `DEL a` if it hasn't changed, or else all of it again |
//! | `SMOVE a b member` | `SREM a member`, `SADD b member` |
//! | `LMPOP 2 a b` | `LMPOP 1 a`, `LMPOP 1 b` |
//!
//! The first two bring whole values to this node. So they ask for their sizes first, and wait until there is room for them.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use mizuya_cluster::origin::RequestId;
use mizuya_store::{
    commands::{
        Access, Args, CopyOptions, Database, Route, borrow_args,
        command_table::{self, Command, CrossSlot},
        copy_args, route,
        scratch::Scratch,
        transaction::{self, WatchedKey},
    },
    entries::Store,
    partition::partition_of,
    resp::Reply,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::spawn_blocking,
};

use super::port::PortContext;
use crate::{engine::local_client::LocalClient, memory::read_throttle::ReadThrottle};

/// All commands together may take as many bytes as the longest value has, or one alone what it needs. That room is counted in this many
/// shares.
const SHARES: usize = 1024;
/// A value is in memory about this often: as it was read, unpacked, combined, and as it is written.
const COPIES: usize = 4;
static ROOM: Semaphore = Semaphore::const_new(SHARES);
/// Values up to this size need no room, like a client's own small commands, and are combined without a thread.
const SMALL_BYTES: usize = 16 << 10;
/// Keys that one command reads at the same time.
const READS_AT_ONCE: usize = 64;
/// How often `RENAME` begins again because its key has changed.
const MAX_RENAME_ATTEMPTS: u32 = 100;

/// The reply, or an error reply.
type CommandResult = Result<Reply, Reply>;

/// Executes a command in a task of its own, and answers this request with its reply.
pub(super) fn spawn(
    port: Arc<PortContext>,
    request_id: RequestId,
    command: &'static Command,
    args: Vec<Bytes>,
    database: Database,
) {
    tokio::spawn(async move {
        let client = LocalClient::new(port.engine.clone());
        let reply = execute(&client, &port.throttle, database, command, &borrow_args(&args)).await;
        port.engine.answer(request_id, reply);
    });
}

/// Executes any command about keys, wherever they are.
pub(super) async fn execute(
    client: &LocalClient,
    throttle: &ReadThrottle,
    database: Database,
    command: &'static Command,
    args: &Args<'_>,
) -> Reply {
    let steps = Steps { client, throttle, database, command, args };
    let result = match route(command, args, client.engine().partitions()) {
        Ok(Route::CrossSlot(CrossSlot::Combine)) => steps.combine().await,
        Ok(Route::CrossSlot(CrossSlot::Rename)) => steps.rename().await,
        Ok(Route::CrossSlot(CrossSlot::Copy)) => steps.copy().await,
        Ok(Route::CrossSlot(CrossSlot::MoveMember)) => steps.move_member().await,
        Ok(Route::CrossSlot(CrossSlot::MoveItem)) => steps.move_item().await,
        Ok(Route::CrossSlot(CrossSlot::PopFirst)) => steps.pop_first().await,
        _ => Ok(client.execute(database, command, args).await),
    };
    result.unwrap_or_else(|error| error)
}

/// One command on its way.
#[derive(Clone, Copy)]
struct Steps<'a> {
    client: &'a LocalClient,
    throttle: &'a ReadThrottle,
    database: Database,
    command: &'static Command,
    args: &'a Args<'a>,
}

/// A key's value, as `DUMP` returns it.
struct Dump {
    payload: Bytes,
    /// In milliseconds, as `RESTORE` takes it: 0 is no deadline.
    ttl: i64,
}

impl Dump {
    /// From the replies to `DUMP` and `PTTL`. None: the key doesn't exist.
    fn new(payload: Reply, ttl: &Reply) -> Option<Self> {
        let Reply::Bulk(payload) = payload else { return None };
        let ttl = match ttl {
            // `PTTL` is 0 in the last millisecond.
            Reply::Integer(ttl @ 0..) => (*ttl).max(1),
            _ => 0,
        };
        Some(Self { payload, ttl })
    }
}

impl Steps<'_> {
    async fn combine(self) -> CommandResult {
        let mut keys = self.command.keys_in(self.args).copied();
        let destination = if self.command.access == Access::Write { keys.next() } else { None };
        let sources = keys.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>();
        let limit = self.client.engine().node().max_value();
        let mut bytes = 0;
        for keys in sources.chunks(READS_AT_ONCE) {
            bytes += join_all(keys.iter().map(|key| self.size_of(key))).await.iter().sum::<usize>();
        }
        if bytes > limit {
            return Err(Reply::error(format!(
                "ERR keys of several slots can be combined if they have at most {limit} bytes together; give them a common {{hash tag}}"
            )));
        }
        let _room = self.wait_for_room(bytes).await;
        let mut values = Vec::new();
        for keys in sources.chunks(READS_AT_ONCE) {
            let payloads = try_join_all(keys.iter().map(|key| self.payload_of(key))).await?;
            let found = keys.iter().zip(payloads);
            values.extend(found.filter_map(|(key, payload)| Some((Bytes::copy_from_slice(key), payload?))));
        }
        let combination = self.combination(values, destination);
        let (reply, result) = if bytes <= SMALL_BYTES {
            combination.run()?
        } else {
            let running = spawn_blocking(move || combination.run());
            running.await.map_err(|error| Reply::error(format!("ERR the command failed: {error}")))??
        };
        match (destination, result) {
            (Some(key), Some(dump)) => self.restore(key, &dump, &[b"replace"]).await?,
            (Some(key), None) => self.call(&[b"del", key]).await?,
            (None, _) => return Ok(reply),
        };
        Ok(reply)
    }

    /// The value is never lost: for a moment, both keys have it.
    async fn rename(self) -> CommandResult {
        let [_, source, target] = *self.args else { return Err(unexpected()) };
        let replaces = self.command.name == "rename";
        let done = if replaces { Reply::OK } else { Reply::Integer(1) };
        let size = self.size_of(source).await;
        let _room = self.wait_for_room(size).await;
        for attempt in 0..MAX_RENAME_ATTEMPTS {
            let Some((dump, watched)) = self.dump(source, size).await? else {
                // If somebody has deleted it since the last attempt, the target has its value all the same.
                return if attempt == 0 { Err(Reply::error("ERR no such key")) } else { Ok(done) };
            };
            // From the second attempt on, the target has an older value of the source.
            let options = CopyOptions { database: self.database, replaces: replaces || attempt > 0 };
            if !self.write_copy(target, &dump, options).await? {
                return Ok(Reply::Integer(0));
            }
            if let Reply::Array(_) = self.transaction(source, &[watched], &[&[b"del", source]]).await? {
                return Ok(done);
            }
        }
        Err(Reply::error(
            "ERR the key changes too often to be renamed, and was only copied; give both keys a common {hash tag}",
        ))
    }

    async fn copy(self) -> CommandResult {
        let [_, source, target, options @ ..] = self.args else { return Err(unexpected()) };
        let options = CopyOptions::parse(options, self.database)?;
        let size = self.size_of(source).await;
        let _room = self.wait_for_room(size).await;
        let Some((dump, _)) = self.dump(source, size).await? else { return Ok(Reply::Integer(0)) };
        Ok(Reply::Integer(self.write_copy(target, &dump, options).await?.into()))
    }

    /// Removes first, so that of several clients only one moves the member.
    async fn move_member(self) -> CommandResult {
        let [_, source, target, member] = *self.args else { return Err(unexpected()) };
        if self.call(&[b"scard", source]).await? == Reply::Integer(0) {
            return Ok(Reply::Integer(0));
        }
        // Fails if the target is no set.
        self.call(&[b"scard", target]).await?;
        let removed = self.call(&[b"srem", source, member]).await?;
        if removed == Reply::Integer(1) {
            self.add_or_put_back(&[b"sadd", target, member], &[b"sadd", source, member]).await?;
        }
        Ok(removed)
    }

    async fn move_item(self) -> CommandResult {
        self.check_syntax()?;
        let [_, source, target, ends @ ..] = self.args else { return Err(unexpected()) };
        // `RPOPLPUSH` names no ends.
        let takes_left = ends.first().is_some_and(|end| end.eq_ignore_ascii_case(b"left"));
        let adds_left = ends.last().is_none_or(|end| end.eq_ignore_ascii_case(b"left"));
        let (pop, put_back) = if takes_left { (b"lpop", b"lpush") } else { (b"rpop", b"rpush") };
        let push = if adds_left { b"lpush" } else { b"rpush" };
        if self.call(&[b"llen", source]).await? == Reply::Integer(0) {
            return Ok(Reply::Nil);
        }
        // Fails if the target is no list.
        self.call(&[b"llen", target]).await?;
        let popped = self.call(&[pop, source]).await?;
        if let Reply::Bulk(item) = &popped {
            self.add_or_put_back(&[push, target, item], &[put_back, source, item]).await?;
        }
        Ok(popped)
    }

    async fn pop_first(self) -> CommandResult {
        self.check_syntax()?;
        let keys: Vec<&[u8]> = self.command.keys_in(self.args).copied().collect();
        let options = &self.args[2 + keys.len()..];
        for key in keys {
            let popped = self.call(&[&[self.args[0], b"1", key], options].concat()).await?;
            if !matches!(popped, Reply::Nil | Reply::NilArray) {
                return Ok(popped);
            }
        }
        Ok(Reply::NilArray)
    }

    async fn add_or_put_back(self, add: &Args<'_>, put_back: &Args<'_>) -> CommandResult {
        let added = self.call(add).await;
        if added.is_err() {
            self.call(put_back).await?;
        }
        added
    }

    /// Where no key exists, a command can only fail because of its arguments.
    fn check_syntax(self) -> Result<(), Reply> {
        self.combination(Vec::new(), None).run().map(drop)
    }

    fn combination(self, sources: Vec<(Bytes, Bytes)>, destination: Option<&[u8]>) -> Combination {
        let engine = self.client.engine();
        Combination {
            scratch: Scratch {
                clock: engine.clock(),
                random: rand::random(),
                database: self.database,
                default_map: engine.identity().default_map.clone().into(),
                max_value: engine.node().max_value(),
                rules: engine.node().protection().shared_rules(),
                store: Store::new(rand::random()),
            },
            sources,
            args: copy_args(self.args),
            destination: destination.map(Bytes::copy_from_slice),
        }
    }

    /// 0 if its node doesn't say: an older release can't.
    async fn size_of(self, key: &[u8]) -> usize {
        match self.call(&[b"memory", b"usage", key]).await {
            Ok(Reply::Integer(bytes)) => bytes as usize,
            _ => 0,
        }
    }

    async fn wait_for_room(self, bytes: usize) -> Option<SemaphorePermit<'static>> {
        if bytes <= SMALL_BYTES {
            return None;
        }
        let shares = (bytes * COPIES * SHARES).div_ceil(self.client.engine().node().max_value());
        let room = ROOM.acquire_many(shares.min(SHARES) as u32).await.ok();
        // Near the memory limit, this is as slow as if the client had sent these bytes.
        if self.throttle.is_on() {
            self.throttle.wait(bytes * COPIES).await;
        }
        room
    }

    async fn payload_of(self, key: &[u8]) -> Result<Option<Bytes>, Reply> {
        Ok(if let Reply::Bulk(payload) = self.call(&[b"dump", key]).await? { Some(payload) } else { None })
    }

    /// Reads a key's value with the deadline and version that belong to it. None: it doesn't exist.
    async fn dump(self, key: &[u8], size: usize) -> Result<Option<(Dump, WatchedKey)>, Reply> {
        let reads: [&Args<'_>; 3] = [&[b"watch", key], &[b"pttl", key], &[b"dump", key]];
        let mut replies = Vec::new();
        if size > SMALL_BYTES {
            // The reply to a transaction travels whole, and is copied on the way. That to a plain command comes in pieces.
            for read in reads {
                replies.push(self.call(read).await?);
            }
            if self.call(reads[0]).await? != replies[0] {
                replies.clear();
            }
        }
        if replies.is_empty() {
            let Reply::Array(together) = self.transaction(key, &[], &reads).await? else { return Err(unexpected()) };
            replies = together;
        }
        let Ok([Reply::Array(mut versions), ttl, payload]) = <[Reply; 3]>::try_from(replies) else {
            return Err(unexpected());
        };
        let Some(Reply::Bulk(version)) = versions.pop() else { return Err(unexpected()) };
        let watched = WatchedKey { key: Bytes::copy_from_slice(key), version };
        Ok(Dump::new(payload.into_result()?, &ttl).map(|dump| (dump, watched)))
    }

    /// False: the key exists, and stays as it is.
    async fn write_copy(self, key: &[u8], dump: &Dump, options: CopyOptions) -> Result<bool, Reply> {
        let replace: &Args<'_> = if options.replaces { &[b"replace"] } else { &[] };
        match (Self { database: options.database, ..self }).restore(key, dump, replace).await {
            Err(Reply::Error(text)) if text.starts_with("BUSYKEY") => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn restore(self, key: &[u8], dump: &Dump, options: &Args<'_>) -> CommandResult {
        self.call(&[&[b"restore", key, dump.ttl.to_string().as_bytes(), &dump.payload], options].concat()).await
    }

    /// Runs commands together in the partition of `key`, unless a watched key has changed.
    async fn transaction(self, key: &[u8], watched: &[WatchedKey], commands: &[&Args<'_>]) -> CommandResult {
        let partition = partition_of(key, self.client.engine().partitions());
        let request = transaction::request_for(watched, commands);
        let args = borrow_args(&request);
        self.client.call_database(self.database, command_table::exec(), partition, &args).await.into_result()
    }

    async fn call(self, args: &Args<'_>) -> CommandResult {
        self.client.execute(self.database, command_table::lookup(args)?, args).await.into_result()
    }
}

/// A command with copies of its sources. It owns all of it, so that another thread can run it.
struct Combination {
    scratch: Scratch,
    /// Keys with their payloads.
    sources: Vec<(Bytes, Bytes)>,
    args: Vec<Bytes>,
    destination: Option<Bytes>,
}

impl Combination {
    /// Returns the reply, and what the destination has afterwards.
    fn run(self) -> Result<(Reply, Option<Dump>), Reply> {
        let Self { mut scratch, sources, args, destination } = self;
        for (key, payload) in sources {
            scratch.run(&[b"restore", &key, b"0", &payload])?;
        }
        let reply = scratch.run(&borrow_args(&args))?;
        let Some(key) = destination else { return Ok((reply, None)) };
        let result = Dump::new(scratch.run(&[b"dump", &key])?, &scratch.run(&[b"pttl", &key])?);
        Ok((reply, result))
    }
}

fn unexpected() -> Reply {
    Reply::error("ERR unexpected reply from a partition")
}
