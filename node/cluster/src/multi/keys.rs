//! Executes any key command in the partitions that it needs.

use bytes::Bytes;
use mizuya_store::{
    commands::{
        Args, Database, ReplyMerge, ResponsePolicy, Route, Split, borrow_args,
        command_table::{Command, CommandId},
        copy_args, route,
    },
    partition::Partition,
    resp::Reply,
};

use super::{
    attempt::Limit,
    cross_slot, key_listing,
    router::{CommandResult, Part, Router},
};

/// A single-round command: its parts, and how to merge their replies.
pub(super) struct Scatter {
    pub(super) parts: Vec<Part>,
    pub(super) merge: ReplyMerge,
}

impl Scatter {
    /// Returns `None` if the command isn't routed by its keys.
    pub(super) fn of(route: Route<'_>, database: Database, args: &[Bytes]) -> Option<Self> {
        match route {
            Route::Partition(partition) => Some(Self {
                parts: vec![Part { partition, database, args: args.to_vec() }],
                merge: ResponsePolicy::Whole.into(),
            }),
            Route::Split(split) => Some(Self::split(split, database)),
            _ => None,
        }
    }

    /// Copies the arguments of each part of a [`Route::Split`].
    pub(super) fn split(split: Split<'_>, database: Database) -> Self {
        let parts = split.parts().map(|(partition, args)| Part { partition, database, args: copy_args(args) });
        Self { parts: parts.collect(), merge: split.merge }
    }

    pub(super) async fn execute(self, router: &mut Router) -> Reply {
        self.merge.merge(router.scatter(self.parts).await)
    }
}

pub(super) async fn execute(
    router: &mut Router,
    database: Database,
    command: &'static Command,
    args: &[Bytes],
) -> CommandResult {
    let borrowed: &Args<'_> = &borrow_args(args);
    let partitions = router.task_resources.partitions;
    match route(command, borrowed, partitions)? {
        Route::CrossSlot(kind) => cross_slot::execute(router, database, command, kind, borrowed).await,
        Route::AllPartitions(merge) => {
            router.exceed(Limit::AllKeys)?;
            if let Some(readable) = (command.id == CommandId::Randomkey).then(|| router.readable_keys()).flatten() {
                return key_listing::random_key(router, database, &readable).await;
            }
            let part = |number| Part { partition: Partition(number), database, args: args.to_vec() };
            Ok(merge.merge(router.scatter((0..partitions).map(part).collect()).await))
        }
        Route::Scan(scan) => {
            router.exceed(Limit::AllKeys)?;
            key_listing::scan(router, database, command, borrowed, scan).await
        }
        Route::AllKeys(keys) => {
            router.exceed(Limit::AllKeys)?;
            key_listing::all_keys(router, database, keys).await
        }
        route => {
            let scatter = Scatter::of(route, database, args)
                .ok_or_else(|| Reply::error("ERR this command does not operate on keys"))?;
            Ok(scatter.execute(router).await)
        }
    }
}
