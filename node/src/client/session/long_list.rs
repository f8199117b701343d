//! An `MGET` with many keys: they are read in steps, as fast as the client reads their values.

use mizuya_cluster::ListPart;
use mizuya_store::{
    commands::{
        self, Args, MAX_KEYS_AT_ONCE, ReplyMerge, Route,
        command_table::{self, Command},
    },
    resp::ReplyWriter,
};

use super::{End, Outcome, Session};
use crate::engine::Batch;

const MGET: usize = command_table::position("mget");

/// A longer `MGET` continues when the client has read the first values. Those may be in memory twice.
pub(super) fn is_long_list(command: &Command, args: usize) -> bool {
    args > MAX_KEYS_AT_ONCE + 1 && command.is_mget()
}

impl Session {
    /// Reads the next keys of a long `MGET`, once the values before them are written. With `length`, these are its first keys.
    pub(super) fn read_items(&mut self, batch: &mut Batch, args: &Args<'_>, length: Option<usize>) -> Outcome {
        let command = &command_table::all()[MGET];
        if !self.replies.is_empty() {
            return Outcome::MustWait;
        }
        if let Some(length) = length {
            // Permissions may have changed while it waited.
            if !self.login.may_do_everything() && self.refuses(batch, command, args) {
                self.abandon_top_task();
                return Outcome::Accepted;
            }
            ReplyWriter { sink: &mut self.output, protocol: self.protocol }.array(length);
        }
        if !self.read_all(batch, args, ListPart::Items) {
            self.send_for_items(batch, command, args);
        }
        Outcome::Accepted
    }

    /// Sends for the values of these keys, which continue the list that is at the end of the output.
    fn send_for_items(&mut self, batch: &mut Batch, command: &'static Command, args: &Args<'_>) {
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
