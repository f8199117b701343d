//! Finds scripts, and runs them on this node with their commands in any partitions (rule C6, scripts).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mizuya_script::{Limits, ReplyUse, SOURCE_COPIES, ScriptProgress, Suspendable};
use mizuya_settings::memory::EVAL_SCRIPTS;
use mizuya_store::{
    commands::{
        Access, Args, Database, Route, borrow_args,
        command_table::{Command, CommandId, FEW_ARGS},
        request::{Script, size_of_args},
        route,
        script::{Arguments, Calls, access_of, allows_oom, declared_access, no_script},
    },
    resp::{Declined, Reply},
};

use super::{
    attempt::{Failure, Limit, Read},
    cross_slot::COPIES,
    keys::{self, Scatter},
    prefetch::Prefetched,
    router::{ABORTED, CommandResult, Router, Stage},
};
use crate::{
    effects::MAX_WORK_AT_ONCE,
    partitions::pinned::has_found_nothing,
    replica::errors::too_busy,
    task_resources::{
        MAX_ATOMIC_SCRIPT_TIME,
        known_scripts::KnownScript,
        running_scripts::{LEAST_HEAP, SlowScript, interpreter_copies},
        slots::Permit,
    },
};

/// CPU time limit of a script that is too large for isolation.
const MAX_TIME: Duration = Duration::from_secs(5);
/// Limit on a script's elapsed time, including its commands. A script that deletes a site's keys one by one waits for
/// other nodes most of the time.
const MAX_TOTAL_TIME: Duration = Duration::from_mins(1);
/// How long an isolated script, whose attempt may hold locks, waits for a concurrency slot.
const MAX_SLOT_WAIT: Duration = Duration::from_millis(400);
/// Limits of the writes that are sent together.
const MAX_PENDING_ARGUMENTS: usize = 1000;
const MAX_PENDING_BYTES: usize = 256 << 10;
/// An isolated script waits for each write during this many round trips, so that a short script needs no second attempt
/// to see an error.
const AWAITED_ROUND_TRIPS: usize = 32;
/// `COUNT` of a script's `SCAN` that names none. With Redis' default of 10, most time would go into round trips.
const SCAN_COUNT: [Bytes; 2] = [Bytes::from_static(b"count"), Bytes::from_static(b"1000")];
/// TTL in seconds of a script that `EVAL` stores in the hidden map. Some applications generate a new script for each
/// call.
const EVAL_TTL: &[u8] = b"3600";

/// Finds the script of `EVAL`, `EVALSHA` or their `_RO` variants, on this node or in the hidden map. A new script is
/// stored there, so that `EVALSHA` works through every node.
pub(super) async fn find(router: &mut Router, command: &Command, args: &Args<'_>) -> Result<Arc<KnownScript>, Reply> {
    if let Some(script) = router.task_resources.known_scripts.called_by(command, args) {
        return Ok(script);
    }
    if command.names_script() {
        return match router.call(Database::SCRIPTS, &[b"get", &args[1].to_ascii_lowercase()]).await? {
            Reply::Bulk(source) => remember(router, &source).await,
            _ => Err(no_script()),
        };
    }
    declared_access(args[1])?;
    let script = remember(router, args[1]).await?;
    // If storing fails, a later `EVALSHA` may get `NOSCRIPT`, and the client sends the source again.
    let stored = router.call(Database::SCRIPTS, &[b"set", &script.sha, &script.source, b"nx", b"ex", EVAL_TTL]).await;
    if stored != Ok(Reply::Nil) {
        let resources = &router.task_resources;
        let oldest = resources.stored_scripts.add(&script, resources.limit(EVAL_SCRIPTS));
        // A script that `SCRIPT LOAD` has stored since then has no TTL, and stays.
        let remove = |sha: &Bytes| router.part(Database::SCRIPTS, &[b"expire", sha, b"0", b"xx"]).ok();
        let removals: Vec<_> = oldest.iter().filter_map(remove).collect();
        if !removals.is_empty() {
            router.scatter(removals).await;
        }
    }
    Ok(script)
}

/// Copies a script to this node's table, if there is room to compile it too.
pub(super) async fn remember(router: &mut Router, source: &[u8]) -> Result<Arc<KnownScript>, Reply> {
    let _copies = router.claim(Stage::Refusable, (1 + SOURCE_COPIES) * source.len()).await?;
    Ok(router.task_resources.known_scripts.remember(source))
}

/// Builds the script request for `EVAL`, `EVALSHA` or their `_RO` variants.
pub(super) fn call_of(
    known: &KnownScript,
    command: &Command,
    args: &[Bytes],
    router: &Router,
) -> Result<Script, Reply> {
    let count = Arguments::parse(&borrow_args(args))?.keys.len();
    let (keys, args) = args[3..].split_at(count);
    Ok(Script {
        source: known.source.clone(),
        keys: keys.to_vec(),
        args: args.to_vec(),
        access: access_of(&known.source, command)?,
        permissions: router.permissions.clone(),
    })
}

/// Runs a script, in the router's attempt if there is one. A cluster error in one of its commands aborts the script,
/// which can't catch that error.
pub(super) async fn run(router: &mut Router, database: Database, script: &Script) -> CommandResult {
    let task_resources = router.task_resources.clone();
    let scripts = &task_resources.running_scripts;
    let is_isolated = router.attempt.is_some();
    let started = router.clock();
    let max_time = if is_isolated { MAX_ATOMIC_SCRIPT_TIME } else { MAX_TIME };
    let _slot = wait_for_interpreter(router).await?;
    let slow = (!is_isolated).then(|| scripts.add_slow());
    let mut calls =
        Calls::new(script.into(), database, task_resources.authorize(), &task_resources.default_map, || {
            task_resources.time_in_micros(started)
        });
    let copies = interpreter_copies(&script.source, &script.keys, &script.args);
    let mut arguments = Some(router.claim(Stage::Refusable, copies).await?);
    let limits = Limits::new(max_time, task_resources.max_value());
    let memory = first_heap(router, limits.memory);
    let mut lua = Suspendable::new(script.clone(), Limits { memory, ..limits }, router.random())?;
    let deadline = router.clock() + MAX_TOTAL_TIME;
    let mut pending = PendingWrites::default();
    router.uses_reserve = allows_oom(&script.source);
    let mut prefetched = Prefetched::read(router).await;
    let mut input = Ok(Reply::OK);
    loop {
        let before = lua.work();
        let progress = lua.resume(input);
        drop(arguments.take());
        router.mailbox.lock().work += lua.work().saturating_sub(before);
        let command = match progress {
            ScriptProgress::Ended(ran) if ran.lacked_memory && memory < limits.memory => {
                router.fail(Failure::NeedsMemory(limits.memory));
                return Err(ABORTED);
            }
            ScriptProgress::Ended(ran) => {
                if ran.result.is_err() && ran.work >= MAX_ATOMIC_SCRIPT_TIME.as_nanos() as usize {
                    router.exceed(Limit::Time)?;
                }
                // As in a single partition, an aborted script leaves no writes behind.
                let reply = ran.result.inspect_err(|reason| router.fail(Failure::Final(reason.clone())))?;
                pending.send(router).await?;
                task_resources.report.count_caught_refusals(calls.caught_refusals(&reply));
                return Ok(reply);
            }
            ScriptProgress::Paused => None,
            ScriptProgress::Command(args, reply_use) => Some((args, reply_use)),
        };
        // A script with many commands mostly waits for other members, so only a long stretch without one counts.
        if command.is_none() && lua.work() >= before + MAX_WORK_AT_ONCE / 2 {
            router.script_slices += 1;
            if is_isolated { router.begin_slow_work().await? } else { router.check_client()? }
        }
        router.reserve(lua.memory()).await?;
        if router.clock().now >= deadline {
            return Err(Reply::error(
                "ERR the script and its commands took longer than a minute, so the script was aborted",
            ));
        }
        input = Ok(match command {
            None => {
                router.pause().await;
                Reply::OK
            }
            Some((args, reply_use)) => {
                let resolved = calls.resolve(&borrow_args(&args), &router.rules);
                match resolved {
                    Ok(command) => {
                        if let Some(slow) = slow.as_deref().filter(|_| command.access == Access::Write) {
                            slow.will_write();
                        }
                        check_killed(slow.as_deref())?;
                        let reads = command.read_args(&args);
                        router.reserve_for_reads(reads, COPIES).await?;
                        let may_earn_reserve =
                            !router.uses_reserve && router.takes_from_pinned(calls.database, command, &args);
                        let reply_use = if may_earn_reserve { ReplyUse::Used } else { reply_use };
                        let call = ScriptCommand::new(calls.database, command, args);
                        let reply = match call.take_prefetched(router, &mut prefetched) {
                            Some(reply) => reply,
                            None => call.execute_or_delay(router, reply_use, &mut pending).await?,
                        };
                        // The script may go on for a minute, in which only its own memory counts.
                        if reads > FEW_ARGS && !is_isolated {
                            router.memory.shrink(0);
                        }
                        router.uses_reserve |= may_earn_reserve && !has_found_nothing(&reply);
                        reply
                    }
                    Err(reply) => reply,
                }
            }
        });
        // Commands that need no partition, such as `TIME`, never suspend the task.
        if router.mailbox.lock().work > MAX_WORK_AT_ONCE {
            router.pause().await;
        }
        check_killed(slow.as_deref())?;
    }
}

/// Returns how much a script may allocate, of `most` bytes. It reserves its heap only when it pauses, so an attempt
/// gets a share of the room, and starts over with a reservation if that is too little (rule M7, room).
fn first_heap(router: &Router, most: usize) -> usize {
    if router.attempt.is_none() || router.memory.covers(most) || mutant!("task_allocates_its_heap_unreserved") {
        return most;
    }
    (router.task_resources.memory.room.spare() / 4).clamp(LEAST_HEAP, most)
}

/// Waits until the node may run one more script.
async fn wait_for_interpreter(router: &mut Router) -> Result<Permit, Reply> {
    let task_resources = router.task_resources.clone();
    let scripts = &task_resources.running_scripts;
    if router.attempt.is_none() {
        // A script that doesn't compute may wait for other nodes for a minute.
        router.slot.take_if(|_| router.script_slices == 0);
        return router.wait_for_slot(&scripts.unisolated).await;
    }
    router.until(router.clock() + MAX_SLOT_WAIT, scripts.isolated.acquire()).await.ok_or_else(|| {
        router.mailbox.lock().is_slow = true;
        router.fail(Failure::NotNow);
        too_busy()
    })
}

fn check_killed(slow: Option<&SlowScript>) -> Result<(), Reply> {
    if slow.is_some_and(SlowScript::is_killed) {
        Err(Reply::error("ERR Script killed by user with SCRIPT KILL..."))
    } else {
        Ok(())
    }
}

/// One `redis.call`, or several deletions that were merged.
struct ScriptCommand {
    database: Database,
    command: &'static Command,
    args: Vec<Bytes>,
}

impl ScriptCommand {
    fn new(database: Database, command: &'static Command, mut args: Vec<Bytes>) -> Self {
        let has_count = || args.iter().skip(2).step_by(2).any(|option| option.eq_ignore_ascii_case(b"count"));
        if command.id == CommandId::Scan && args.len().is_multiple_of(2) && !has_count() {
            args.extend(SCAN_COUNT);
        }
        Self { database, command, args }
    }

    fn is_deletion(&self) -> bool {
        matches!(self.command.id, CommandId::Del | CommandId::Unlink)
    }

    /// Returns the reply to a read that was prefetched, and notes the read for the next attempt. For a write, drops the
    /// replies that it may change.
    fn take_prefetched(&self, router: &mut Router, prefetched: &mut Prefetched) -> Option<Reply> {
        let attempt = router.attempt.as_mut()?;
        let args = borrow_args(&self.args);
        let mut keys = self.command.keys_in(&args);
        // `FETCH` may grant a fill lease.
        if self.command.access == Access::Write || self.command.id == CommandId::Fetch {
            if !mutant!("prefetched_read_misses_a_write") {
                prefetched.invalidate(keys.copied());
            }
            return None;
        }
        let (Some(key), None) = (keys.next(), keys.next()) else { return None };
        let Ok(Route::Partition(partition)) = route(self.command, &args, router.task_resources.partitions) else {
            return None;
        };
        let read =
            Read { partition, database: self.database, key: Bytes::copy_from_slice(key), args: self.args.clone() };
        let reply = prefetched.take(&read);
        attempt.reads.push(read);
        reply
    }

    /// Whether the script may continue before the command has run. A deletion fails only with a cluster error, which
    /// the script wouldn't see. Another write may fail in any way, but an attempt can start over.
    fn may_be_delayed(&self, router: &Router) -> bool {
        let is_long = router.attempt.as_ref().is_some_and(|attempt| attempt.round_trips() >= AWAITED_ROUND_TRIPS);
        let is_write = self.command.access == Access::Write && !self.command.is_publish();
        (self.is_deletion() || is_write && is_long && !router.awaits_each_write)
            && size_of_args(&self.args) <= MAX_PENDING_BYTES
            && matches!(
                route(self.command, &borrow_args(&self.args), router.task_resources.partitions),
                Ok(Route::Partition(_) | Route::Split(..))
            )
    }

    /// Adds a write whose reply is unused to `pending`. Any other command is executed, after the pending writes (rule
    /// C6, scripts). `Ok` is the reply that the script sees, which may be an error. `Err` aborts the script.
    async fn execute_or_delay(
        self,
        router: &mut Router,
        reply_use: ReplyUse,
        pending: &mut PendingWrites,
    ) -> CommandResult {
        if reply_use == ReplyUse::Unused && self.may_be_delayed(router) {
            return pending.add(self, router).await.map(|()| Reply::OK);
        }
        if !mutant!("command_overtakes_pending_deletions") {
            pending.send(router).await?;
        }
        match keys::execute(router, self.database, self.command, &self.args).await.unwrap_or_else(|error| error) {
            _ if router.has_failed() => Err(ABORTED),
            reply if reply.declined() == Some(Declined::TooLarge) => {
                Err(Reply::error("ERR the script read too much data and was aborted"))
            }
            reply if reply.promises_no_effect() || reply.is_outcome_unknown() => Err(reply),
            reply => Ok(reply),
        }
    }
}

/// The writes that a script has not waited for. They are sent in one round.
#[derive(Default)]
struct PendingWrites {
    writes: Vec<ScriptCommand>,
    arguments: usize,
    bytes: usize,
}

impl PendingWrites {
    async fn add(&mut self, write: ScriptCommand, router: &mut Router) -> Result<(), Reply> {
        let arguments = write.args.len() - 1;
        let bytes = size_of_args(&write.args);
        if self.arguments + arguments > MAX_PENDING_ARGUMENTS || self.bytes + bytes > MAX_PENDING_BYTES {
            self.send(router).await?;
        }
        self.arguments += arguments;
        self.bytes += bytes;
        match self.writes.last_mut() {
            Some(last) if last.is_deletion() && write.is_deletion() && last.database == write.database => {
                last.args.extend(write.args.into_iter().skip(1));
            }
            _ => self.writes.push(write),
        }
        Ok(())
    }

    /// Fails with the first error, which aborts the script. An attempt is then repeated, so that the script sees the
    /// error at its command.
    async fn send(&mut self, router: &mut Router) -> Result<(), Reply> {
        let mut parts = Vec::new();
        for ScriptCommand { database, command, args } in std::mem::take(self).writes {
            let borrowed = borrow_args(&args);
            let route = route(command, &borrowed, router.task_resources.partitions)?;
            parts.extend(Scatter::of(route, database, &args).into_iter().flat_map(|scatter| scatter.parts));
        }
        if parts.is_empty() {
            return Ok(());
        }
        let Some(error) = router.scatter(parts).await.into_iter().find(Reply::is_error) else { return Ok(()) };
        if !router.has_failed() && !router.awaits_each_write && !mutant!("script_runs_past_a_failed_write") {
            router.awaits_each_write = true;
            router.fail(Failure::NotNow);
        }
        Err(error)
    }
}
