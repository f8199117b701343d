//! `EXEC`: chooses how the commands of a transaction run (rule C3, several keys; rule X11, levels).
//!
//! | transaction | how it runs |
//! |---|---|
//! | all keys in one partition | in parts, of which there is one: a request that runs under that partition's lock |
//! | with `isolation: auto`: commands of one partition each; no `WATCH`, script or pinned key | in concurrent parts |
//! | any other | isolated |
//!
//! A transaction that is too large for its way runs command by command, or is refused.

use std::collections::BTreeMap;

use mizuya_settings::Isolation;
use mizuya_store::{
    commands::{
        Access, Database,
        request::{self, AtLimit, Request, Transaction, WatchedKey, unexpected_reply},
        transaction::CommandQueue,
    },
    partition::{Partition, partition_of},
    resp::{Declined, Reply},
};

use super::{
    attempt::Limit,
    cross_slot::COPIES,
    isolation::{Body, Fallback, isolated},
    mailbox::{Outgoing, Output},
    router::Router,
    steps::{self, TransactionCommand, Work},
};

/// The keys that a connection watches.
pub type Watched = Vec<WatchedKey>;

/// The requests of a transaction that runs in parts.
type Parts = BTreeMap<Partition, Transaction>;

const TOO_LARGE: Reply = Declined::TooLarge.reply();
const ANY_TRANSACTION: Body<'_> = Body::Transaction(&[], &[]);

/// Whether the connection's later commands wait for a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pipeline {
    Waits,
    /// They would overtake commands that run one by one, so those are refused.
    Continues,
}

/// Runs `EXEC`. Returns `None` if the reply was emitted in parts.
pub(super) async fn exec(
    router: &mut Router,
    database: Database,
    mut queue: CommandQueue,
    watched: Watched,
    pipeline: Pipeline,
) -> Result<Option<Reply>, Reply> {
    let fallback =
        if watched.is_empty() && pipeline == Pipeline::Waits { Fallback::StepByStep } else { Fallback::Refuse };
    if queue.is_too_long() {
        ANY_TRANSACTION.allow_unisolated(router, Limit::Keys, fallback)?;
        router.emit(header(queue.iter().map(|(command, _)| command.access))).await;
        while let Some((_, args)) = queue.pop() {
            router.emit(Output::Command(args)).await;
        }
        return Ok(None);
    }
    let steps = steps::plan(router, queue, database).await?;
    // Such a reply is built in one piece, and may wait for replicas beside those for the other members.
    let copies = if writes(&steps).next().is_some() || !watched.is_empty() { COPIES } else { 1 };
    router.reserve_for_reads(steps.iter().map(|step| step.command.read_args(&step.args)).sum(), copies).await?;
    let replies = match atomically(router, &steps, &watched).await {
        Ok(Reply::Array(replies)) => {
            if pipeline == Pipeline::Waits && replies.contains(&TOO_LARGE) {
                ANY_TRANSACTION.allow_unisolated(router, Limit::Bytes, Fallback::StepByStep)?;
            }
            replies
        }
        Ok(reply) => return Ok(Some(reply)),
        Err(limit) => ANY_TRANSACTION.allow_unisolated(router, limit, fallback).map(|()| Vec::new())?,
    };
    Ok(answer(router, steps, replies, pipeline).await)
}

/// Returns an array with the replies of the steps that use keys, or the whole reply if none was executed.
async fn atomically(router: &mut Router, steps: &[TransactionCommand], watched: &[WatchedKey]) -> Result<Reply, Limit> {
    if let Some(parts) = split(router, steps, watched) {
        let reply = in_parts(router, steps, parts).await;
        match reply.declined() {
            Some(Declined::NeedsOtherPartitions) => {}
            Some(Declined::TooLarge) => return Err(Limit::Bytes),
            _ => return Ok(reply),
        }
    }
    isolated(router, Body::Transaction(steps, watched)).await
}

/// Returns `None` if the transaction has to be isolated.
fn split(router: &Router, steps: &[TransactionCommand], watched: &[WatchedKey]) -> Option<Parts> {
    let keyed = || steps.iter().filter(|step| step.uses_keys());
    let are_parts_independent = router.isolation == Isolation::Auto
        && watched.is_empty()
        && keyed().all(|step| matches!(step.work, Work::Keys))
        && !may_be_refused_in_part(router, steps);
    let at_limit = if are_parts_independent { AtLimit::Stop } else { AtLimit::Undo };
    let new = || Transaction { at_limit, ..Transaction::default() };
    let mut parts = Parts::new();
    for key in watched {
        let partition = partition_of(&key.key, router.task_resources.partitions);
        parts.entry(partition).or_insert_with(new).watched.push(key.clone());
    }
    for step in keyed() {
        parts.entry(step.partition?).or_insert_with(new).steps.push(for_partition(step));
    }
    (are_parts_independent || parts.len() == 1 || mutant!("transaction_is_never_isolated")).then_some(parts)
}

/// Whether one part could take effect, while another gets `OOM` for a pinned key (rule W15, pinned entries).
fn may_be_refused_in_part(router: &Router, steps: &[TransactionCommand]) -> bool {
    let stores_pinned = |step: &TransactionCommand| {
        let map =
            step.command.map_in(&step.args).unwrap_or_else(|| step.database.map(&router.task_resources.default_map));
        (step.command.needs_memory() || step.command.moves_data)
            && step.command.keys_in(&step.args).any(|key| router.rules.is_pinned(map, key))
    };
    router.rules.pin_keys() && writes_to_several_partitions(steps) && writes(steps).any(stores_pinned)
}

fn writes(steps: &[TransactionCommand]) -> impl Iterator<Item = &TransactionCommand> {
    steps.iter().filter(|step| step.uses_keys() && step.command.access == Access::Write)
}

fn writes_to_several_partitions(steps: &[TransactionCommand]) -> bool {
    let mut partitions = writes(steps).map(|step| step.partition);
    partitions.next().is_some_and(|first| partitions.any(|other| other != first))
}

fn for_partition(step: &TransactionCommand) -> request::Step {
    match &step.work {
        Work::Script(script) => request::Step::Script(step.database, script.clone()),
        _ => request::Step::Command(step.database, step.args.clone()),
    }
}

/// Sends each part to its partition, which runs it atomically. With [`AtLimit::Stop`], commands beyond a partition's
/// limits are not executed, and get [`TOO_LARGE`].
async fn in_parts(router: &mut Router, steps: &[TransactionCommand], parts: Parts) -> Reply {
    let partitions: Vec<_> = parts.keys().copied().collect();
    if writes_to_several_partitions(steps) {
        if let Err(error) = router.begin_steps() {
            return error;
        }
        router.task_resources.report.count_split_transaction();
    }
    let request = |(partition, part)| Outgoing {
        partition,
        database: Database::default(),
        request: Request::Transaction(Box::new(part)),
    };
    let mut replies = router.exchange(parts.into_iter().map(request).collect()).await;
    if replies.len() == 1 || !replies.is_empty() && replies.iter().all(Reply::promises_no_effect) {
        return replies.swap_remove(0);
    }
    let has_written = router.mailbox.lock().has_written;
    let of_commands = |reply| -> Box<dyn Iterator<Item = Reply>> {
        match reply {
            Reply::Array(items) => Box::new(items.into_iter()),
            // Client libraries raise an item's error as the error of the whole transaction (rule C8, not executed).
            error if has_written => Box::new(std::iter::repeat(error.after_writes())),
            error => Box::new(std::iter::repeat(error)),
        }
    };
    let mut replies: BTreeMap<_, _> = partitions.into_iter().zip(replies.into_iter().map(of_commands)).collect();
    let reply = |step: &TransactionCommand| replies.get_mut(&step.partition?)?.next();
    Reply::Array(
        steps
            .iter()
            .filter(|step| step.uses_keys())
            .map(reply)
            .map(|reply| reply.unwrap_or_else(unexpected_reply))
            .collect(),
    )
}

/// Completes the `replies` of the steps that use keys. The connection executes the other steps, and those that were too
/// large or have no reply. Returns `None` if the reply was emitted for that.
async fn answer(
    router: &mut Router,
    steps: Vec<TransactionCommand>,
    replies: Vec<Reply>,
    pipeline: Pipeline,
) -> Option<Reply> {
    let mut replies = replies.into_iter();
    let reply_to = |step: &TransactionCommand| match &step.work {
        Work::Connection => None,
        Work::Failed(error) => Some(error.clone()),
        Work::Keys | Work::Script(_) => {
            replies.next().filter(|reply| pipeline == Pipeline::Continues || *reply != TOO_LARGE)
        }
    };
    let items: Vec<_> = steps.iter().map(reply_to).collect();
    if items.iter().all(Option::is_some) {
        return Some(Reply::Array(items.into_iter().flatten().collect()));
    }
    router.mailbox.lock().reply_bytes = items.iter().flatten().map(Reply::size_hint).sum();
    router.emit(header(steps.iter().map(|step| step.command.access))).await;
    for (step, item) in steps.into_iter().zip(items) {
        router.emit(item.map_or(Output::Command(step.args), Output::Reply)).await;
    }
    None
}

/// Begins a reply that is emitted in parts, for commands with these accesses.
fn header(accesses: impl Iterator<Item = Access>) -> Output {
    let mut count = 0;
    let mut writes = false;
    for access in accesses {
        count += 1;
        writes |= access == Access::Write;
    }
    Output::Transaction { count, access: if writes { Access::Write } else { Access::Read } }
}
