//! Commands whose keys are in several partitions, and that can't be split by key (rule C3, several keys).
//!
//! Each such command becomes a few single-key commands:
//!
//! | command | steps |
//! |---|---|
//! | `SUNIONSTORE c a b` | `DUMP a`, `DUMP b`, the command itself in a [`Scratch`], `RESTORE c` |
//! | `ZRANGESTORE c a 0 9` | as `SUNIONSTORE`, but a large source is read with `ZRANGE a 0 9` and `ZMSCORE a …` |
//! | `RENAME a b` | `DUMP a`, `RESTORE b`, `DEL a` |
//! | `SMOVE a b member` | `SREM a member`, `SADD b member` |
//! | `LMPOP 2 a b` | `LMPOP 1 a`, `LMPOP 1 b` |
//! | `MSETNX a 1 b 2` | `EXISTS a`, `EXISTS b`, `SET a 1`, `SET b 2` |
//!
//! The first three copy whole values to this node, so they read the values' sizes first, and reserve memory. If the
//! values are too large for isolation, the steps run without it. Only a moved element is then in neither key for a
//! moment, because two clients must never get the same one.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use mizuya_settings::memory::MAX_VALUE_BYTES;
use mizuya_store::{
    commands::{
        Args, CopyOptions, Database, MultiSet, borrow_args,
        command_table::{Command, CommandId, CrossSlot},
        copy_args, key_exists,
        keyspace_events::STEP_OF,
        partition,
        request::{LONG_REQUEST, Request, Step, Transaction, WatchedKey, footprint, unexpected_reply},
        scratch::Scratch,
        transaction::MAX_PROCESSED_BYTES,
    },
    resp::{Declined, Reply},
};

use super::{
    attempt::Limit,
    router::{CommandResult, Router, Stage},
};
use crate::{
    replica::MAX_LOG_BYTES,
    task_resources::{MAX_ATOMIC_SCRIPT_TIME, slow_tasks::MAX_WAIT},
};

/// Approximate number of copies of a value in memory: as read, unpacked, combined, and as written.
pub(super) const COPIES: usize = 4;
/// Values up to this size are combined on the client's thread.
const SMALL_BYTES: usize = 16 << 10;
/// Combining more takes milliseconds (rule M6, slow lane).
const SLOW_BYTES: usize = 128 << 10;
/// Estimated CPU time in nanoseconds to unpack and combine an element, and to store it in the destination.
const COMBINE_WORK: usize = 500;
const STORE_WORK: usize = 1500;
/// Maximum number of attempts of a `RENAME` without isolation, which retries if its source key has changed.
const MAX_RENAME_ATTEMPTS: u32 = 100;
/// The key that exists while a command has the cluster's turn. The names of scripts, beside it, are in lower case.
const TURN: &[u8] = b"TURN";
/// Larger values take the turn. Two of them fill a partition's log, for which all its writers wait.
const TURN_BYTES: usize = MAX_LOG_BYTES / 2;
/// The TTL of the turn, and the longest wait for it.
const MAX_TURN: Duration = Duration::from_secs(10);
const TURN_POLL: Duration = Duration::from_millis(10);
const PUT_BACK_PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn execute(
    router: &mut Router,
    database: Database,
    command: &'static Command,
    kind: CrossSlot,
    args: &Args<'_>,
) -> CommandResult {
    let mut steps = Steps { router, database, command, args, turn: None };
    let reply = match kind {
        CrossSlot::SetAll => steps.set_all().await,
        CrossSlot::Combine => steps.combine().await,
        CrossSlot::StoreRange => steps.store_range().await,
        CrossSlot::Rename => steps.rename().await,
        CrossSlot::Copy => steps.copy().await,
        CrossSlot::MoveMember => steps.move_member().await,
        CrossSlot::MoveItem => steps.move_item().await,
        CrossSlot::PopFirst => steps.pop_first().await,
    };
    if let Some(token) = steps.turn {
        _ = router.call(Database::SCRIPTS, &[b"delex", TURN, b"ifeq", &token]).await;
    }
    reply
}

/// The context in which the steps of one cross-slot command run.
struct Steps<'a> {
    router: &'a mut Router,
    database: Database,
    command: &'static Command,
    args: &'a Args<'a>,
    /// The value that this command may have given to [`TURN`].
    turn: Option<[u8; 8]>,
}

/// A key's value, as `DUMP` returns it.
struct Dump {
    payload: Bytes,
    /// The TTL in milliseconds, or 0 for no TTL, as `RESTORE` takes it.
    ttl: i64,
}

impl Dump {
    /// Combines the replies to `DUMP` and `PTTL`. Returns `None` if the key doesn't exist.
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
    async fn set_all(&mut self) -> CommandResult {
        self.check_syntax()?;
        let parse = if self.command.id == CommandId::Msetnx { MultiSet::of_msetnx } else { MultiSet::of_msetex };
        let MultiSet { pairs, must_exist, expiry } = parse(self.args)?;
        if let Some(must_exist) = must_exist {
            let found = self.call_all(pairs.iter().map(|[key, _]| vec![b"exists", *key]).collect()).await?;
            if found.iter().any(|found| *found != Reply::Integer(must_exist.into())) {
                return Ok(Reply::Integer(0));
            }
        }
        // With a TTL, `SET` publishes its keyspace events in another order.
        let set: &[&[u8]] = if expiry.is_empty() { &[b"set"] } else { &[b"msetex", b"1"] };
        self.call_all(pairs.iter().map(|pair| [set, &pair[..], &expiry].concat()).collect()).await?;
        Ok(Reply::Integer(1))
    }

    async fn combine(&mut self) -> CommandResult {
        let keys: Vec<_> = self.command.key_accesses(self.args).collect();
        let destination = keys.iter().find(|(_, access)| access.writes).map(|(key, _)| *key);
        let sources = keys.iter().filter(|(_, access)| access.reads || !access.writes).map(|(key, _)| *key);
        let sources: Vec<&[u8]> = sources.collect::<BTreeSet<_>>().into_iter().collect();
        let work = COMBINE_WORK + if destination.is_some() { STORE_WORK } else { 0 };
        let bytes = self.reserve_for(&sources, work).await?;
        let reads = sources.iter().flat_map(|key| [vec![&b"pttl"[..], key], vec![b"dump", key]]);
        let mut replies = self.call_all(reads.collect()).await?.into_iter();
        let mut dump = |key: &&[u8]| {
            let ttl = replies.next()?;
            Some((Bytes::copy_from_slice(key), Dump::new(replies.next()?, &ttl)?))
        };
        let combination = self.combination(sources.iter().filter_map(&mut dump).collect(), destination);
        self.store(combination, bytes).await
    }

    /// Reads only the range if the whole source is too large for the attempt, or for any command.
    async fn store_range(&mut self) -> CommandResult {
        /// Members per `ZMSCORE`.
        const AT_ONCE: usize = 1000;
        let [_, destination, source, range @ ..] = self.args else { return Err(unexpected_reply()) };
        let limit = if self.router.attempt.is_some() { MAX_PROCESSED_BYTES } else { MAX_VALUE_BYTES };
        if self.measure(&[source], b"plain").await? <= limit {
            return self.combine().await;
        }
        self.check_syntax()?;
        let members = items(self.call(&[&[&b"zrange"[..], source], range].concat()).await?)?;
        let bytes = members.iter().map(Reply::size_hint).sum();
        self.router.reserve(bytes * COPIES).await?;
        let mut args = copy_args(&[b"zadd", destination]);
        for members in members.chunks(AT_ONCE) {
            let names = members.iter().filter_map(|it| if let Reply::Bulk(name) = it { Some(name) } else { None });
            let read: Vec<&[u8]> = [b"zmscore", *source].into_iter().chain(names.clone().map(|it| &it[..])).collect();
            for (name, score) in names.zip(items(self.call(&read).await?)?) {
                // Without isolation, the member may have been removed meanwhile.
                if let Reply::Double(score) = score {
                    args.extend([format!("{score:e}").into(), name.clone()]);
                }
            }
        }
        if args.len() == 2 {
            return self.call(&[b"del", destination]).await.map(|_| Reply::Integer(0));
        }
        let combination = Combination { args, ..self.combination(Vec::new(), Some(destination)) };
        self.store(combination, bytes).await
    }

    /// Runs a combination of about this many bytes, and writes the result to its destination.
    async fn store(&mut self, combination: Combination, bytes: usize) -> CommandResult {
        let destination = combination.destination.clone();
        // The first copy exists already.
        let copies = self.router.claim(Stage::Refusable, (COPIES - 1) * bytes).await?;
        let (reply, result) =
            if bytes <= SMALL_BYTES { combination.run()? } else { self.router.compute(|| combination.run()).await?? };
        drop(copies);
        match (destination.as_deref(), result) {
            (Some(key), Some(dump)) => self.restore(self.database, key, &dump, true).await?,
            (Some(key), None) => self.call(&[b"del", key]).await?,
            (None, _) => return Ok(reply),
        };
        Ok(reply)
    }

    /// Runs `RENAME` or `RENAMENX`. Without isolation, both keys briefly have the value.
    async fn rename(&mut self) -> CommandResult {
        let [_, source, target] = *self.args else { return Err(unexpected_reply()) };
        let replaces = self.command.id == CommandId::Rename;
        let done = if replaces { Reply::OK } else { Reply::Integer(1) };
        self.commit_last(source)?;
        self.reserve_for(&[source], 0).await?;
        for attempt in 0..MAX_RENAME_ATTEMPTS {
            let Some((dump, watched)) = self.dump(source).await? else {
                // If another client has deleted the source since the last attempt, the target already has its value.
                return if attempt == 0 { Err(Reply::error("ERR no such key")) } else { Ok(done) };
            };
            // From the second attempt on, the target has an older value of the source.
            let options = CopyOptions { database: self.database, replaces: replaces || attempt > 0 };
            if !self.write_copy(target, &dump, options).await? {
                return Ok(Reply::Integer(0));
            }
            if self.delete_unchanged(watched).await? {
                return Ok(done);
            }
        }
        Err(Reply::error(
            "ERR the key changes too often to be renamed, and was only copied; give both keys a common {hash tag}",
        ))
    }

    async fn copy(&mut self) -> CommandResult {
        let [_, source, target, options @ ..] = self.args else { return Err(unexpected_reply()) };
        let options = CopyOptions::parse(options, self.database)?;
        self.reserve_for(&[source], 0).await?;
        let Some((dump, _)) = self.dump(source).await? else { return Ok(Reply::Integer(0)) };
        Ok(Reply::Integer(self.write_copy(target, &dump, options).await?.into()))
    }

    async fn move_member(&mut self) -> CommandResult {
        let [_, source, target, member] = *self.args else { return Err(unexpected_reply()) };
        let Some(expiry) = self.begin_move(b"scard", source, target).await? else { return Ok(Reply::Integer(0)) };
        let copy = self.router.claim(Stage::Refusable, member.len()).await?;
        let member = Bytes::copy_from_slice(member);
        drop(copy);
        let removed = self.call_with(self.database, &[b"srem", source], &member, &[]).await?;
        if removed == Reply::Integer(1) {
            self.add_or_put_back([b"sadd", target], [b"sadd", source], &member, expiry).await?;
        }
        Ok(removed)
    }

    async fn move_item(&mut self) -> CommandResult {
        self.check_syntax()?;
        let [_, source, target, ends @ ..] = self.args else { return Err(unexpected_reply()) };
        // `RPOPLPUSH` names no ends.
        let takes_left = ends.first().is_some_and(|end| end.eq_ignore_ascii_case(b"left"));
        let adds_left = ends.last().is_none_or(|end| end.eq_ignore_ascii_case(b"left"));
        let (pop, put_back) = if takes_left { (b"lpop", b"lpush") } else { (b"rpop", b"rpush") };
        let push = if adds_left { b"lpush" } else { b"rpush" };
        let Some(expiry) = self.begin_move(b"llen", source, target).await? else { return Ok(Reply::Nil) };
        let popped = self.call(&[pop, source]).await?;
        if let Reply::Bulk(item) = &popped {
            self.add_or_put_back([push, target], [put_back, source], item, expiry).await?;
        }
        Ok(popped)
    }

    async fn pop_first(&mut self) -> CommandResult {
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

    /// Makes the attempt commit the source of a move only after the target (rule X4, commits).
    fn commit_last(&mut self, source: &[u8]) -> Result<(), Reply> {
        let partition = partition(source, self.router.task_resources.partitions)?;
        self.router.attempt.iter_mut().for_each(|attempt| _ = attempt.sources.insert(partition));
        Ok(())
    }

    /// Prepares to move an element. Returns the `PEXPIRETIME` of `source`, or `None` if it has no elements. If it has,
    /// fails if `target` is of another type. `length` is the command that counts elements, such as `LLEN`.
    async fn begin_move(&mut self, length: &[u8], source: &[u8], target: &[u8]) -> Result<Option<i64>, Reply> {
        self.commit_last(source)?;
        // Without isolation, the element may be a long one.
        if self.router.attempt.is_none() {
            self.reserve_for(&[source], 0).await?;
        }
        let reads = [[length, source], [b"pexpiretime", source], [length, target]];
        let parts = reads.iter().map(|args| self.router.part(self.database, args)).collect::<Result<_, _>>()?;
        let [source, expiry, target] = self.router.scatter(parts).await.try_into().map_err(|_| unexpected_reply())?;
        if source.into_result()? == Reply::Integer(0) {
            return Ok(None);
        }
        target.into_result()?;
        let Reply::Integer(expiry) = expiry.into_result()? else { return Err(unexpected_reply()) };
        Ok(Some(expiry))
    }

    /// Adds an element that was removed from its source. `add` and `put_back` are each a command's name and its key.
    async fn add_or_put_back(
        &mut self,
        add: [&[u8]; 2],
        put_back: [&[u8]; 2],
        element: &Bytes,
        expiry: i64,
    ) -> CommandResult {
        self.router.uses_reserve |= self.router.takes_from_pinned(self.database, self.command, self.args);
        let added = self.call_with(self.database, &add, element, &[]).await;
        if added.is_ok() {
            return added;
        }
        // Without isolation, this is the element's only copy.
        let persists = self.router.attempt.is_none() && !mutant!("refused_element_is_put_back_once");
        let end = self.router.clock() + MAX_WAIT;
        while let Err(error) = self.call_with(self.database, &put_back, element, &[]).await {
            if !persists || !error.promises_no_effect() || self.router.clock().now >= end {
                return Err(error);
            }
            self.router.sleep_until(self.router.clock() + PUT_BACK_PAUSE).await;
        }
        // The source has lost its TTL if the element was its last.
        if expiry > 0 {
            self.call(&[b"pexpireat", put_back[1], expiry.to_string().as_bytes(), b"nx"]).await?;
        }
        added
    }

    /// Validates the arguments by running the command on an empty store, where nothing else can make it fail.
    fn check_syntax(&mut self) -> Result<(), Reply> {
        self.combination(Vec::new(), None).run().map(drop)
    }

    fn combination(&mut self, sources: Vec<(Bytes, Dump)>, destination: Option<&[u8]>) -> Combination {
        let scratch = self.router.scratch(self.database);
        Combination {
            scratch,
            sources,
            args: copy_args(self.args),
            destination: destination.map(Bytes::copy_from_slice),
        }
    }

    /// Returns the sum of `MEMORY USAGE key option` over the keys.
    async fn measure(&mut self, keys: &[&[u8]], option: &[u8]) -> Result<usize, Reply> {
        let sizes = self.call_all(keys.iter().map(|key| vec![&b"memory"[..], b"usage", key, option]).collect()).await?;
        Ok(sizes.iter().map(|size| if let Reply::Integer(size) = size { *size as usize } else { 0 }).sum())
    }

    /// Reserves memory for the values of these keys, and returns their total size. Fails if the values are too large to
    /// combine, or too large for the current attempt, in which each of their elements takes `work` nanoseconds.
    async fn reserve_for(&mut self, keys: &[&[u8]], work: usize) -> Result<usize, Reply> {
        let bytes = self.measure(keys, b"plain").await?;
        let limit = self.router.task_resources.max_value();
        if bytes > limit && keys.len() > 1 {
            return Err(Reply::error(format!(
                "ERR keys in different slots are too large to combine: the limit is {limit} bytes in total; give them \
                 a common {{hash tag}}"
            )));
        }
        if bytes > MAX_PROCESSED_BYTES {
            self.router.exceed(Limit::Bytes)?;
        }
        // Estimated before the values are read, because other commands wait for the locks meanwhile. An element takes
        // at least a byte.
        let is_slow = |elements: usize| elements * work > MAX_ATOMIC_SCRIPT_TIME.as_nanos() as usize;
        if self.router.attempt.is_some() && is_slow(bytes) && is_slow(self.measure(keys, b"elements").await?) {
            self.router.exceed(Limit::Time)?;
        }
        // A script without isolation can't give up its memory for a wait.
        let can_wait = self.router.attempt.is_some() || self.router.command.id == self.command.id;
        if bytes > SLOW_BYTES && work > 0 && can_wait {
            self.router.begin_slow_work().await?;
        }
        self.router.reserve(bytes * COPIES).await?;
        if bytes > TURN_BYTES && self.router.attempt.is_none() && !mutant!("large_values_take_no_turn") {
            self.take_turn().await;
        }
        Ok(bytes)
    }

    /// Waits until no other member copies that much, because the values of all would meet at the primaries of their
    /// keys (rule M5, memory of tasks). No reply depends on the turn, so the command goes on without it after an error.
    async fn take_turn(&mut self) {
        let token = *self.turn.insert(self.router.random().to_le_bytes());
        let ttl = MAX_TURN.as_millis().to_string();
        let take = [b"set", TURN, &token, b"nx", b"px", ttl.as_bytes()];
        let deadline = self.router.clock() + MAX_TURN;
        while self.router.call(Database::SCRIPTS, &take).await == Ok(Reply::Nil) && self.router.clock().now < deadline {
            self.router.sleep_until(self.router.clock() + TURN_POLL).await;
        }
    }

    /// Reads a key's value with the TTL and version that belong to it. Returns `None` if the key doesn't exist.
    async fn dump(&mut self, key: &[u8]) -> Result<Option<(Dump, WatchedKey)>, Reply> {
        let reads = [&b"watch"[..], b"pttl", b"dump"].map(|name| vec![name, key]).to_vec();
        let replies = if self.router.attempt.is_some() {
            self.call_all(reads).await?
        } else {
            self.together(key, None, reads).await?
        };
        let Ok([Reply::Array(mut versions), ttl, payload]) = <[Reply; 3]>::try_from(replies) else {
            return Err(unexpected_reply());
        };
        let Some(Reply::Bulk(version)) = versions.pop() else { return Err(unexpected_reply()) };
        let watched = WatchedKey { database: self.database, key: Bytes::copy_from_slice(key), version };
        Ok(Dump::new(payload.into_result()?, &ttl).map(|dump| (dump, watched)))
    }

    /// Deletes a key. Returns false, and keeps the key, if it has changed since it was read. That can't happen under
    /// isolation.
    async fn delete_unchanged(&mut self, watched: WatchedKey) -> Result<bool, Reply> {
        let key = watched.key.clone();
        let deletion = [vec![b"delex", &key[..]], self.step_option()].concat();
        if self.router.attempt.is_some() {
            return self.call(&deletion).await.map(|_| true);
        }
        Ok(!self.together(&key, Some(watched), vec![deletion]).await?.is_empty())
    }

    /// Returns the option with which a step publishes the keyspace events of the whole command (rule Y1, keyspace
    /// events).
    fn step_option(&self) -> Vec<&'static [u8]> {
        if self.router.has_keyspace_events { vec![STEP_OF, self.command.name.as_bytes()] } else { Vec::new() }
    }

    /// Writes a dumped value to `key`. Returns false if the key exists and may not be replaced.
    async fn write_copy(&mut self, key: &[u8], dump: &Dump, options: CopyOptions) -> Result<bool, Reply> {
        match self.restore(options.database, key, dump, options.replaces).await {
            Err(error) if error == key_exists() => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn restore(&mut self, database: Database, key: &[u8], dump: &Dump, replaces: bool) -> CommandResult {
        let ttl = dump.ttl.to_string();
        let replace: &Args<'_> = if replaces { &[b"replace"] } else { &[] };
        let options = [replace, &self.step_option()].concat();
        self.call_with(database, &[b"restore", key, ttl.as_bytes()], &dump.payload, &options).await
    }

    /// Executes a single-key command without copying its `value`, which stands between the other arguments.
    async fn call_with(
        &mut self,
        database: Database,
        before: &Args<'_>,
        value: &Bytes,
        after: &Args<'_>,
    ) -> CommandResult {
        let mut part = self.router.part(database, &[before, &[b""], after].concat())?;
        part.args[before.len()] = value.clone();
        self.router.scatter(vec![part]).await.pop().ok_or_else(unexpected_reply)?.into_result()
    }

    /// Runs commands as one transaction in the partition of `key`. Use it only outside an isolated attempt. Returns no
    /// replies if the watched key has changed.
    async fn together(
        &mut self,
        key: &[u8],
        watched: Option<WatchedKey>,
        commands: Vec<Vec<&[u8]>>,
    ) -> Result<Vec<Reply>, Reply> {
        let partition = self.router.part(self.database, &[b"get", key])?.partition;
        let steps = commands.iter().map(|args| Step::Command(self.database, copy_args(args))).collect();
        let transaction = Transaction { watched: watched.into_iter().collect(), steps, ..Transaction::default() };
        let reply = self.router.request(partition, self.database, Request::Transaction(Box::new(transaction))).await;
        Ok(if let Reply::Array(replies) = reply.into_result()? { replies } else { Vec::new() })
    }

    async fn call(&mut self, args: &Args<'_>) -> CommandResult {
        self.router.call(self.database, args).await
    }

    /// Executes single-key commands concurrently. Fails with the first error.
    async fn call_all(&mut self, commands: Vec<Vec<&[u8]>>) -> Result<Vec<Reply>, Reply> {
        /// Commands per round. Without isolation, each command is a separate request.
        const AT_ONCE: usize = 2048;
        let mut replies = Vec::with_capacity(commands.len());
        // A later command of its round could overtake a long one (rule M7, room).
        let is_long =
            |args: &Vec<&[u8]>| footprint(args) >= LONG_REQUEST && !mutant!("round_goes_on_after_a_long_command");
        for commands in commands.split_inclusive(is_long).flat_map(|commands| commands.chunks(AT_ONCE)) {
            let copies = self.router.claim(Stage::Refusable, commands.iter().map(|args| footprint(args)).sum()).await?;
            let parts = commands.iter().map(|args| self.router.part(self.database, args)).collect::<Result<_, _>>()?;
            drop(copies);
            for reply in self.router.scatter(parts).await {
                replies.push(reply.into_result()?);
            }
        }
        Ok(replies)
    }
}

/// Returns the items of the reply to `ZRANGE` or `ZMSCORE`.
fn items(reply: Reply) -> Result<Vec<Reply>, Reply> {
    match reply {
        Reply::Array(items) => Ok(items),
        Reply::Listing(listing) => items(listing.to_reply()),
        _ if reply.declined() == Some(Declined::TooLarge) => {
            Err(Reply::error("ERR the range is too large to copy to another slot; give both keys a common {hash tag}"))
        }
        _ => Err(unexpected_reply()),
    }
}

/// A command with copies of its source values. It borrows nothing, so that another thread can run it.
struct Combination {
    scratch: Scratch,
    sources: Vec<(Bytes, Dump)>,
    args: Vec<Bytes>,
    destination: Option<Bytes>,
}

impl Combination {
    /// Runs the command. Returns its reply, and the destination's new value if there is one.
    fn run(self) -> Result<(Reply, Option<Dump>), Reply> {
        let Self { mut scratch, sources, args, destination } = self;
        let mut keys = Vec::with_capacity(sources.len());
        for (key, Dump { payload, ttl }) in sources {
            scratch.run(&[b"restore", &key, ttl.to_string().as_bytes(), &payload])?;
            keys.push(key);
        }
        let reply = scratch.run(&borrow_args(&args))?;
        let Some(key) = destination else { return Ok((reply, None)) };
        for source in keys.iter().filter(|source| **source != key) {
            scratch.run(&[b"del", source])?;
        }
        let result = Dump::new(scratch.run(&[b"dump", &key])?, &scratch.run(&[b"pttl", &key])?);
        Ok((reply, result))
    }
}
