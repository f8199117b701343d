//! An `MGET` with many keys: they are read in steps, as fast as the client reads their values.

use mizuya_cluster::ListPart;
use mizuya_store::{
    commands::{
        self, Args, MAX_KEYS_AT_ONCE, ReplyMerge, Route, borrow_args, command_table::Command, partition,
        transaction::CommandQueue,
    },
    resp::ReplyWriter,
};

use super::{End, Outcome, Session};
use crate::engine::Batch;

/// A longer `MGET` continues when the client has read the first values. Those may be in memory twice.
pub(super) fn is_long_list(command: &Command, args: usize) -> bool {
    args > MAX_KEYS_AT_ONCE + 1 && command.is_mget()
}

/// The keys that are not read yet. They are packed, because a slow client keeps them here: as separate arguments, short keys would
/// take several times the memory that they are charged with.
pub(super) struct LongList {
    /// One `MGET` for each step.
    pub(super) steps: CommandQueue,
    keys: usize,
    /// The client has the beginning of the reply.
    pub(super) has_begun: bool,
}

impl LongList {
    /// None: this is another command, or a short `MGET`.
    pub(super) fn of(command: &Command, args: &Args<'_>) -> Option<Self> {
        let (name, keys) = args.split_first().filter(|_| is_long_list(command, args.len()))?;
        let mut steps = CommandQueue::default();
        for keys in keys.chunks(MAX_KEYS_AT_ONCE) {
            steps.push(&[&[*name], keys].concat());
        }
        Some(Self { steps, keys: keys.len(), has_begun: false })
    }
}

impl Session {
    /// Reads the next keys of a long `MGET`, as far as the client has read the values before.
    pub(super) fn read_list(&mut self, batch: &mut Batch, list: &mut LongList) -> Outcome {
        while !list.steps.is_empty() {
            if self.end != End::Open {
                // The user is gone.
                self.end = if list.has_begun { End::Broken } else { self.end };
                return Outcome::Accepted;
            }
            if !self.replies.is_empty() {
                return Outcome::MustWait;
            }
            if !self.accepts_commands() {
                self.backlog.waits_for_reader = true;
                return Outcome::MustWait;
            }
            if !list.has_begun {
                let partitions = self.port.engine.partitions();
                let mut keys = list.steps.iter().flat_map(|(_, args)| args.into_iter().skip(1));
                if let Some(error) = keys.find_map(|key| partition(key, partitions).err()) {
                    self.answer(error);
                    return Outcome::Accepted;
                }
                ReplyWriter { sink: &mut self.output, protocol: self.protocol }.array(list.keys);
            }
            list.has_begun = true;
            let Some((command, args)) = list.steps.pop() else { break };
            let args = borrow_args(&args);
            if !self.read_all(batch, &args, ListPart::Items) {
                self.read_next_items(batch, command, &args);
            }
        }
        Outcome::Accepted
    }

    /// Sends for the values of these keys, which continue the list that is at the end of the output.
    fn read_next_items(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) {
        let (partitions, requests, positions) = match commands::route(command, args, self.port.engine.partitions()) {
            Ok(Route::Split(parts, ReplyMerge::InOrder(positions))) => {
                let (partitions, requests) = parts.into_iter().unzip();
                (partitions, requests, positions)
            }
            Ok(Route::Partition(partition)) => {
                (vec![partition], vec![args.to_vec()], vec![(1..args.len()).map(|at| at - 1).collect()])
            }
            _ => return self.end = End::Broken,
        };
        let merge = ReplyMerge::NextItems(positions);
        self.execute_in_parts(batch, command, &partitions, merge, |part| &requests[part]);
        // It is there already if a part has failed: then the connection ends.
        self.continue_long_reply();
    }
}
