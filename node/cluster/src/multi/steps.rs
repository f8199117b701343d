//! Plans the commands of a transaction, and runs them in an isolated attempt.

use bytes::Bytes;
use mizuya_store::{
    commands::{
        Args, Database, ReplyMerge, Route, borrow_args,
        command_table::{Command, CommandId},
        only_partition,
        request::{Script, WatchedKey},
        route,
        transaction::{CommandQueue, selected_by},
    },
    partition::{Partition, partition_of},
    resp::Reply,
};

use super::{
    keys::{self, Scatter},
    router::{CommandResult, Part, Router},
    script,
};

/// A command of a transaction.
pub(super) struct TransactionCommand {
    pub(super) command: &'static Command,
    pub(super) args: Vec<Bytes>,
    /// The database selected by the preceding `SELECT`s.
    pub(super) database: Database,
    pub(super) work: Work,
    /// The partition of its keys, if they are in one.
    pub(super) partition: Option<Partition>,
}

pub(super) enum Work {
    /// The connection answers the command.
    Connection,
    /// The command fails without running, such as `EVALSHA` of an unknown script.
    Failed(Reply),
    Keys,
    Script(Script),
}

impl TransactionCommand {
    pub(super) fn uses_keys(&self) -> bool {
        matches!(self.work, Work::Keys | Work::Script(_))
    }
}

/// Plans the queued commands: resolves their scripts, and determines the database and partition of each.
pub(super) async fn plan(
    router: &mut Router,
    mut queue: CommandQueue,
    mut database: Database,
) -> Result<Vec<TransactionCommand>, Reply> {
    let partitions = router.task_resources.partitions;
    let mut steps = Vec::with_capacity(queue.len());
    while let Some((command, owned)) = queue.pop() {
        let args: &Args<'_> = &borrow_args(&owned);
        let work = match route(command, args, partitions) {
            Err(error) => Work::Failed(error),
            Ok(Route::Connection) => {
                // `SCRIPT LOAD` runs last, but a later `EVALSHA` of the transaction needs the script.
                if command.id == CommandId::Script && args[1].eq_ignore_ascii_case(b"load") {
                    script::remember(router, args[2]).await?;
                }
                Work::Connection
            }
            // `PUBLISH` runs after all other commands, because subscribers may want to read their writes (rule P2,
            // order after writes).
            Ok(_) if command.is_publish() => Work::Connection,
            Ok(Route::Script) => match script::find(router, command, args).await {
                Err(error) if error.promises_no_effect() => return Err(error),
                found => found
                    .and_then(|known| script::call_of(&known, command, &owned, router))
                    .map_or_else(Work::Failed, Work::Script),
            },
            Ok(_) => Work::Keys,
        };
        let partition = only_partition(command, args, partitions);
        let selected = selected_by(command, args).unwrap_or(database);
        steps.push(TransactionCommand { command, args: owned.clone(), database, work, partition });
        database = selected;
    }
    Ok(steps)
}

/// Commands that go to their partitions in one round.
#[derive(Default)]
struct Round {
    parts: Vec<Part>,
    /// For each command, its number of parts and how to merge their replies.
    merges: Vec<(usize, ReplyMerge)>,
    watched: Vec<(Partition, WatchedKey)>,
}

impl Round {
    async fn send(&mut self, router: &mut Router, replies: &mut Vec<Reply>) {
        let Self { parts, merges, watched } = std::mem::take(self);
        let mut of_parts = router.scatter_in_attempt(parts, watched).await.into_iter();
        replies.extend(merges.into_iter().map(|(count, merge)| merge.merge(of_parts.by_ref().take(count).collect())));
    }
}

/// Runs the steps that use keys in the router's attempt, and returns an array of their replies.
pub(super) async fn run(router: &mut Router, steps: &[TransactionCommand], watched: &[WatchedKey]) -> CommandResult {
    let partitions = router.task_resources.partitions;
    let watched = watched.iter().map(|key| (partition_of(&key.key, partitions), key.clone())).collect();
    let mut round = Round { watched, ..Round::default() };
    let mut replies = Vec::new();
    for TransactionCommand { command, args, database, work, .. } in steps.iter().filter(|step| step.uses_keys()) {
        if let Some(Scatter { parts, merge }) =
            Scatter::of(route(command, &borrow_args(args), partitions)?, *database, args)
        {
            round.merges.push((parts.len(), merge));
            round.parts.extend(parts);
            continue;
        }
        round.send(router, &mut replies).await;
        if router.has_failed() {
            break;
        }
        let result = match work {
            Work::Script(script) => script::run(router, *database, script).await,
            _ => keys::execute(router, *database, command, args).await,
        };
        replies.push(result.unwrap_or_else(|error| error));
    }
    round.send(router, &mut replies).await;
    Ok(Reply::Array(replies))
}
