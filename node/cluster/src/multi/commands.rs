//! The commands that run as a task, apart from `EXEC`.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use mizuya_script::SOURCE_COPIES;
use mizuya_store::{
    commands::{
        Args, Database, MAX_VALUE_BYTES, ReplyMerge, ResponsePolicy, borrow_args,
        command_table::{Command, CrossSlot},
        only_partition,
        request::{Request, Step, Transaction, WatchedKey, size_of_args, unexpected_reply},
        script::{Arguments, declared_access},
    },
    partition::Partition,
    resp::{Declined, Reply},
};

use super::{
    attempt::Limit,
    isolation::{Body, Fallback, isolated},
    keys,
    mailbox::{Outgoing, Output},
    router::{CommandResult, Part, Router, Stage},
    script,
};
use crate::task_resources::known_scripts::{KnownScript, Locality};

/// Runs a command such as `RENAME`, `SUNIONSTORE` or `MSETNX` whose keys are in several partitions.
pub(super) async fn cross_slot(
    router: &mut Router,
    database: Database,
    command: &'static Command,
    kind: CrossSlot,
    args: &[Bytes],
) -> CommandResult {
    let fallback = if kind == CrossSlot::SetAll { Fallback::Refuse } else { Fallback::StepByStep };
    isolate_if_possible(router, Body::Command(database, command, args), fallback).await
}

async fn isolate_if_possible(router: &mut Router, body: Body<'_>, fallback: Fallback) -> CommandResult {
    let limit = match isolated(router, body).await {
        Ok(reply) => return Ok(reply),
        Err(limit) => limit,
    };
    body.allow_unisolated(router, limit, fallback)?;
    router.start_over();
    body.run(router).await
}

/// Runs `MGET`, `MSET`, `DEL` or a relative atomically, as `isolation: strict` requires (rule X11, levels). `args` is
/// `None` if the command has too many keys for any attempt.
pub(super) async fn several_keys(
    router: &mut Router,
    database: Database,
    command: &'static Command,
    args: Option<&[Bytes]>,
) -> CommandResult {
    let body = Body::Command(database, command, args.unwrap_or_default());
    let Some(args) = args else { return refuse(router, body, Limit::Keys) };
    let partition = only_partition(command, &borrow_args(args), router.task_resources.partitions);
    let Some(partition) = partition.filter(|_| size_of_args(args) <= MAX_VALUE_BYTES) else {
        return isolate_if_possible(router, body, Fallback::Refuse).await;
    };
    let transaction = Transaction { steps: vec![Step::Command(database, args.to_vec())], ..Transaction::default() };
    match router.request(partition, database, Request::Transaction(Box::new(transaction))).await {
        Reply::Array(mut replies) => replies.pop().ok_or_else(unexpected_reply),
        error if error.declined() == Some(Declined::TooLarge) => refuse(router, body, Limit::Bytes),
        error => Err(error),
    }
}

/// Counts a command that is too large for isolation, and returns its error.
fn refuse(router: &mut Router, body: Body<'_>, limit: Limit) -> CommandResult {
    body.allow_unisolated(router, limit, Fallback::Refuse).map(|()| unexpected_reply())
}

/// Runs `EVAL`, `EVALSHA` and their `_RO` variants. A script runs in the partition of its `KEYS` if it needs no other,
/// and on this node otherwise.
pub(super) async fn eval(
    router: &mut Router,
    database: Database,
    command: &'static Command,
    owned: &[Bytes],
    known: Option<Arc<KnownScript>>,
) -> CommandResult {
    let args = &borrow_args(owned);
    Arguments::parse(args)?;
    let known = match known {
        Some(known) => known,
        None => script::find(router, command, args).await?,
    };
    let script = script::call_of(&known, command, owned, router)?;
    if let Some(partition) = only_partition(command, args, router.task_resources.partitions) {
        let reply = router.request(partition, database, Request::Script(Box::new(script.clone()))).await;
        match reply.declined() {
            Some(Declined::NeedsOtherPartitions) => known.record_run(Locality::SeveralPartitions),
            Some(Declined::TooLarge) => return Err(Reply::error("ERR the script's result is too long")),
            _ => return reply.into_result().inspect(|_| known.record_run(Locality::OnePartition)),
        }
    }
    if known.is_slow.load(Ordering::Relaxed) {
        router.begin_slow_work().await?;
    }
    let reply = isolate_if_possible(router, Body::Script(database, &script), Fallback::StepByStep).await;
    // A refusal says nothing about the script.
    if router.script_slices > 0 || reply.as_ref().is_ok_and(|reply| !reply.promises_no_effect()) {
        known.is_slow.store(router.script_slices > 0, Ordering::Relaxed);
    }
    reply
}

/// `SCRIPT LOAD | EXISTS | FLUSH | KILL | HELP`
pub(super) async fn control_scripts(router: &mut Router, args: &Args<'_>) -> CommandResult {
    /// Script SHAs that `SCRIPT EXISTS` looks up per batch.
    const AT_ONCE: usize = 256;
    let task_resources = router.task_resources.clone();
    let all = (0..task_resources.partitions).map(Partition);
    match (&args[1].to_ascii_lowercase()[..], &args[2..]) {
        (b"load", [source]) => {
            declared_access(source)?;
            let copies = router.claim(Stage::Refusable, SOURCE_COPIES * source.len()).await?;
            mizuya_script::check(source)?;
            drop(copies);
            let script = script::remember(router, source).await?;
            router.call(Database::SCRIPTS, &[b"set", &script.sha, &script.source]).await?;
            Ok(Reply::Bulk(script.sha.clone()))
        }
        (b"exists", names) => {
            let mut found = Vec::new();
            for names in names.chunks(AT_ONCE) {
                let exists = |name: &&[u8]| router.part(Database::SCRIPTS, &[b"exists", &name.to_ascii_lowercase()]);
                let parts = names.iter().map(exists).collect::<Result<_, _>>()?;
                found.extend(router.scatter(parts).await);
            }
            found.into_iter().map(Reply::into_result).collect::<Result<_, _>>().map(Reply::Array)
        }
        (b"flush", options) => {
            let is_mode = |word: &&[u8]| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
            if options.len() > 1 || !options.iter().all(is_mode) {
                return Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            task_resources.known_scripts.forget_all();
            let flush =
                |partition| Part { partition, database: Database::SCRIPTS, args: vec![Bytes::from_static(b"flushdb")] };
            Ok(ReplyMerge::from(ResponsePolicy::AllOk).merge(router.scatter(all.map(flush).collect()).await))
        }
        (b"kill", _) => {
            // The script's client may be connected to any node.
            let own = task_resources.running_scripts.kill();
            let kill = |partition| Outgoing { partition, database: Database::default(), request: Request::KillScripts };
            let mut replies = router.exchange(all.map(kill).collect()).await;
            replies.push(own);
            if replies.contains(&Reply::Boolean(true)) {
                return Ok(Reply::OK);
            }
            Err(Reply::error(if replies.contains(&Reply::Boolean(false)) {
                "UNKILLABLE the script has already written data; it times out after at most 5 s of execution"
            } else {
                "NOTBUSY No scripts in execution right now."
            }))
        }
        (b"help", _) => {
            let title = "SCRIPT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:";
            let lines = [title, "EXISTS <sha1> [<sha1> ...]", "FLUSH [ASYNC|SYNC]", "KILL", "LOAD <script>"];
            Ok(Reply::Array(lines.into_iter().map(Reply::Simple).collect()))
        }
        _ => Err(Reply::error("ERR the debugger isn't available")),
    }
}

/// Runs `WATCH`: reads the version of each key, and passes the versions to the connection.
pub(super) async fn watch(
    router: &mut Router,
    database: Database,
    command: &'static Command,
    args: &[Bytes],
) -> CommandResult {
    let reply = keys::execute(router, database, command, args).await.and_then(Reply::into_result);
    let versions = if let Ok(Reply::Array(versions)) = &reply { &versions[..] } else { &[] };
    let watched = |(position, key): (usize, &Bytes)| {
        let version = match versions.get(position) {
            Some(Reply::Bulk(version)) => Bytes::copy_from_slice(version),
            // No key ever has this version. A pipelining client doesn't see the error in time, so its `EXEC` must
            // execute nothing.
            _ => Bytes::from_static(b"unknown"),
        };
        WatchedKey { database, key: key.clone(), version }
    };
    router.emit(Output::Watched(args[1..].iter().enumerate().map(watched).collect())).await;
    reply.map(|_| Reply::OK)
}
