//! An `MGET` with many keys: they are read in steps, as fast as the client reads their values.

use std::iter;

use mizuya_cluster::ListPart;
use mizuya_store::{
    commands::{self, Args, MAX_KEYS_AT_ONCE, ReplyMerge, Route, command_table::Command, partition},
    resp::ReplyWriter,
};

use super::{End, Held, Outcome, Session};
use crate::engine::Batch;

/// A longer `MGET` continues when the client has read the first values. Those may be in memory twice.
pub(super) fn is_long_list(command: &Command, args: usize) -> bool {
    args > MAX_KEYS_AT_ONCE + 1 && command.is_mget()
}

impl Session {
    /// Reads the next keys of a long `MGET`, as far as the client has read the values before.
    pub(super) fn read_list(&mut self, batch: &mut Batch, held: &mut Held) -> Outcome {
        let Held { command, args, read, .. } = held;
        let Some((name, keys)) = args.split_first() else { return Outcome::Accepted };
        while *read < keys.len() {
            if self.end != End::Open {
                // The user is gone.
                self.end = if *read > 0 { End::Broken } else { self.end };
                return Outcome::Accepted;
            }
            if !self.replies.is_empty() {
                return Outcome::MustWait;
            }
            if !self.accepts_commands() {
                self.backlog.waits_for_reader = true;
                return Outcome::MustWait;
            }
            if *read == 0 {
                let partitions = self.port.engine.partitions();
                if let Some(error) = keys.iter().find_map(|key| partition(key, partitions).err()) {
                    self.answer(error);
                    return Outcome::Accepted;
                }
                ReplyWriter { sink: &mut self.output, protocol: self.protocol }.array(keys.len());
            }
            let next = &keys[*read..keys.len().min(*read + MAX_KEYS_AT_ONCE)];
            let args: Vec<&[u8]> = iter::once(name).chain(next).map(|arg| &arg[..]).collect();
            if !self.read_all(batch, &args, ListPart::Items) {
                self.read_next_items(batch, command, &args);
            }
            *read += next.len();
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
