//! `EXEC`: chooses how the commands of a transaction run (rule C3, several keys; rule X11, levels).
//!
//! | transaction | how it runs |
//! |---|---|
//! | all keys in one partition | as one request, under that partition's lock |
//! | no `WATCH`, and each command stays in one partition | as one batch per partition, concurrently and without locks |
//! | any other; above `isolation: auto`, or if it stores a pinned key, also the previous row | isolated |
//! | too large for isolation | command by command; refused with `WATCH`, and above `auto` |

use std::collections::BTreeMap;

use bytes::Bytes;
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
    commands::refuse,
    isolation::{Body, Fallback, isolated},
    mailbox::{Outgoing, Output},
    router::{CommandResult, Router},
    steps::{self, TransactionCommand, Work},
};

/// The keys that a connection watches.
pub type Watched = Vec<WatchedKey>;

const TOO_LARGE: Reply = Reply::Declined(Declined::TooLarge);

/// Runs `EXEC`. Returns [`Reply::Written`] if the reply was emitted in parts.
pub(super) async fn exec(
    router: &mut Router,
    database: Database,
    mut queue: CommandQueue,
    watched: Watched,
) -> CommandResult {
    let fallback = if watched.is_empty() { Fallback::StepByStep } else { Fallback::Refuse };
    if queue.is_too_long() {
        Body::Transaction(&[], &[]).allow_unisolated(router, Limit::Keys, fallback)?;
        router.emit(header(queue.iter().map(|(command, _)| command.access))).await;
        return one_by_one(router, std::iter::from_fn(|| queue.pop()).map(|(_, args)| args)).await;
    }
    let steps = steps::plan(router, queue, database).await?;
    match atomically(router, &steps, &watched).await {
        Ok(Reply::Array(replies)) => answer(router, steps, replies).await,
        Ok(reply) => Ok(reply),
        Err(limit) => {
            Body::Transaction(&[], &[]).allow_unisolated(router, limit, fallback)?;
            router.emit(header(steps.iter().map(|step| step.command.access))).await;
            one_by_one(router, steps.into_iter().map(|step| step.args)).await
        }
    }
}

/// Runs an `EXEC` without `WATCH` that has only short writes to this partition. Later commands of the pipeline don't
/// wait for it, so it can't continue step by step at a limit.
pub(super) async fn exec_short(
    router: &mut Router,
    database: Database,
    queue: CommandQueue,
    partition: Partition,
) -> CommandResult {
    let at_limit = if router.isolation == Isolation::Auto { AtLimit::Stop } else { AtLimit::Undo };
    let transaction = Transaction { at_limit, ..queue.into_transaction(database) };
    match router.request(partition, database, Request::Transaction(Box::new(transaction))).await {
        Reply::Declined(Declined::TooLarge) => refuse(router, Body::Transaction(&[], &[]), Limit::Bytes),
        reply => Ok(reply),
    }
}

/// Returns an array with the replies of the steps that use keys, or the whole reply if none was executed.
async fn atomically(router: &mut Router, steps: &[TransactionCommand], watched: &[WatchedKey]) -> Result<Reply, Limit> {
    let keyed = || steps.iter().filter(|step| step.uses_keys());
    let has_scripts = keyed().any(|step| matches!(step.work, Work::Script(_)));
    let is_batch = watched.is_empty() && !has_scripts && router.isolation == Isolation::Auto;
    if is_batch && keyed().all(|step| step.partition.is_some()) && !may_be_refused_in_part(router, steps) {
        return Ok(batches(router, steps).await);
    }
    let of_watched = watched.iter().map(|watched| Some(partition_of(&watched.key, router.task_resources.partitions)));
    let mut partitions = keyed().map(|step| step.partition).chain(of_watched);
    if let Some(partition) = partitions.next().flatten().filter(|first| partitions.all(|other| other == Some(*first))) {
        let steps = keyed().map(for_partition).collect();
        let transaction = Transaction { watched: watched.to_vec(), steps, ..Transaction::default() };
        match router.request(partition, Database::default(), Request::Transaction(Box::new(transaction))).await {
            Reply::Declined(Declined::NeedsOtherPartitions) => {}
            Reply::Declined(Declined::TooLarge) => return Err(Limit::Bytes),
            reply => return Ok(reply),
        }
    }
    isolated(router, Body::Transaction(steps, watched)).await
}

/// Whether one batch could take effect, while another gets `OOM` for a pinned key (rule W15, pinned entries).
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

/// Sends one batch to each partition, which runs it atomically. Commands beyond a partition's limits are not executed,
/// and get [`TOO_LARGE`].
async fn batches(router: &mut Router, steps: &[TransactionCommand]) -> Reply {
    let keyed = || steps.iter().filter(|step| step.uses_keys()).filter_map(|step| Some((step.partition?, step)));
    let mut batches: BTreeMap<Partition, Vec<request::Step>> = BTreeMap::new();
    keyed().for_each(|(partition, step)| batches.entry(partition).or_default().push(for_partition(step)));
    let partitions: Vec<_> = batches.keys().copied().collect();
    if writes_to_several_partitions(steps) {
        if let Err(error) = router.begin_steps() {
            return error;
        }
        router.task_resources.report.count_split_transaction();
    }
    let request = |(partition, steps)| {
        let transaction = Transaction { steps, at_limit: AtLimit::Stop, ..Transaction::default() };
        Outgoing { partition, database: Database::default(), request: Request::Transaction(Box::new(transaction)) }
    };
    let replies = router.exchange(batches.into_iter().map(request).collect()).await;
    let has_failed =
        |reply: &Reply| reply.promises_no_effect() || replies.len() == 1 && matches!(reply, Reply::Error(_));
    if let Some(error) = replies.first().filter(|_| replies.iter().all(has_failed)) {
        return error.clone();
    }
    let of_commands = |reply| -> Box<dyn Iterator<Item = Reply>> {
        match reply {
            Reply::Array(items) => Box::new(items.into_iter()),
            // Client libraries raise an item's error as the error of the whole transaction (rule C8, not executed).
            error if router.has_written => Box::new(std::iter::repeat(error.after_writes())),
            error => Box::new(std::iter::repeat(error)),
        }
    };
    let mut replies: BTreeMap<_, _> = partitions.into_iter().zip(replies.into_iter().map(of_commands)).collect();
    let reply = |(partition, _)| replies.get_mut(&partition).and_then(Iterator::next).unwrap_or_else(unexpected_reply);
    Reply::Array(keyed().map(reply).collect())
}

/// Completes the replies of the steps that use keys. The connection executes the other steps, and those that were too
/// large.
async fn answer(router: &mut Router, steps: Vec<TransactionCommand>, replies: Vec<Reply>) -> CommandResult {
    let is_cut_short = replies.contains(&TOO_LARGE);
    if !is_cut_short && steps.iter().all(TransactionCommand::uses_keys) {
        return Ok(Reply::Array(replies));
    }
    if is_cut_short {
        Body::Transaction(&[], &[]).allow_unisolated(router, Limit::Bytes, Fallback::StepByStep)?;
    }
    router.mailbox.lock().reply_bytes = replies.iter().map(Reply::size_hint).sum();
    router.emit(header(steps.iter().map(|step| step.command.access))).await;
    let mut replies = replies.into_iter();
    for TransactionCommand { args, work, .. } in steps {
        let reply = match work {
            Work::Connection => None,
            Work::Failed(error) => Some(error),
            Work::Keys | Work::Script(_) => replies.next().filter(|reply| *reply != TOO_LARGE),
        };
        router.emit(reply.map_or(Output::Command(args), Output::Reply)).await;
    }
    Ok(Reply::Written)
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

async fn one_by_one(router: &mut Router, commands: impl Iterator<Item = Vec<Bytes>>) -> CommandResult {
    for args in commands {
        router.emit(Output::Command(args)).await;
    }
    Ok(Reply::Written)
}
