//! Decides how a command runs: its parts, how their replies merge, and whether it is isolated (rule C3, several keys;
//! rule X11, levels). A command with one key needs no plan.

use mizuya_settings::Isolation;
use mizuya_store::{
    commands::{
        Access, Args, Database, MAX_KEYS_AT_ONCE, Route, Split,
        command_table::{Command, CommandId},
        partition, route, split,
        transaction::CommandQueue,
    },
    mutant,
    partition::Partition,
    resp::Reply,
};

use super::loads::is_loadable;
use crate::backend::Backend;

pub(super) enum Plan<'a> {
    /// The connection answers the command itself.
    Connection,
    /// One partition executes the command unchanged.
    Whole(Partition),
    /// The parts run concurrently, and so may later commands.
    Parts(Split<'a>),
    /// A long `MGET` is read in steps. Its values may be in memory twice, so each step waits for the client to read.
    Steps(LongList),
    /// A task locks all keys of a command that would otherwise have parts.
    Isolated,
    /// A task runs the command, in several rounds or with pauses for other clients.
    Task(Route<'a>),
}

/// The rest of a long `MGET`.
pub(super) struct LongList {
    /// One `MGET` for each step. The keys are packed, because a slow client keeps them in memory for long.
    pub(super) steps: CommandQueue,
    /// The number of all keys, until the reply has begun.
    pub(super) length: Option<usize>,
}

/// The state of the node and the connection that decides a command's plan.
pub(super) struct Planner<'s> {
    pub(super) backend: &'s Backend,
    pub(super) database: Database,
    pub(super) is_restricted: bool,
}

impl Planner<'_> {
    /// `args` must be valid for `command`. `Err` has the reply.
    pub(super) fn plan<'a>(&self, command: &Command, args: &Args<'a>) -> Result<Plan<'a>, Reply> {
        let partitions = self.backend.partitions();
        let is_mget = command.id == CommandId::Mget;
        if self.needs_isolation(command, args) && !mutant!("strict_splits_a_command") {
            return Ok(Plan::Isolated);
        }
        if is_long_list(command, args) {
            args[1..].iter().try_for_each(|key| partition(key, partitions).map(drop))?;
            let mut steps = CommandQueue::default();
            args[1..].chunks(MAX_KEYS_AT_ONCE).for_each(|keys| steps.push(&[&args[..1], keys].concat()));
            return Ok(Plan::Steps(LongList { steps, length: Some(args.len() - 1) }));
        }
        if is_mget {
            return self.split_list(args).map(Plan::Parts);
        }
        Ok(match route(command, args, partitions)? {
            route if command.needs_task => Plan::Task(route),
            Route::Connection => Plan::Connection,
            Route::Partition(partition) => Plan::Whole(partition),
            Route::Split(split) if args.len() <= MAX_KEYS_AT_ONCE => Plan::Parts(split),
            // Excludes `FLUSHDB`, which visits each entry of a partition with several databases, and a restricted
            // user's `RANDOMKEY`, whose task hides keys that the user may not read.
            Route::AllPartitions(merge)
                if command.access == Access::Read && !(command.id == CommandId::Randomkey && self.is_restricted) =>
            {
                Plan::Parts(Split::to_all(args, partitions, merge))
            }
            route => Plan::Task(route),
        })
    }

    /// Splits an `MGET`. A part with loaded keys may be read again later. Other keys must be read now, before the
    /// connection's next write.
    pub(super) fn split_list<'a>(&self, args: &Args<'a>) -> Result<Split<'a>, Reply> {
        let rules = self.backend.node().protection().rules();
        let loads = Some(rules.loads()).filter(|loads| self.database.is_default() && !loads.is_empty());
        let is_loadable = |key: &[u8]| loads.is_some_and(|loads| loads.contains(key));
        split(CommandId::Mget.row(), args, self.backend.partitions(), is_loadable)
    }

    /// Only the loader writes loaded keys, and an isolated read could not load them.
    fn needs_isolation(&self, command: &Command, args: &Args<'_>) -> bool {
        let is_loadable = |key: &&[u8]| is_loadable(self.backend, self.database, key);
        self.backend.node().task_resources().isolation() == Isolation::Strict
            && command.is_isolated_when_strict()
            && !(command.id == CommandId::Mget && args[1..].iter().all(is_loadable))
            && (is_long_list(command, args)
                || matches!(route(command, args, self.backend.partitions()), Ok(Route::Split(_))))
    }
}

pub(super) fn is_long_list(command: &Command, args: &Args<'_>) -> bool {
    args.len() > MAX_KEYS_AT_ONCE + 1 && command.id == CommandId::Mget
}
