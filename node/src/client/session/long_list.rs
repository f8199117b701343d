//! Streams an `MGET` with many keys: the keys are read in steps, with backpressure from the client.

use std::{collections::BTreeMap, iter};

use mizuya_cluster::ListPart;
use mizuya_store::{
    commands::{
        self, Args, MAX_KEYS_AT_ONCE, ReplyMerge,
        command_table::{self, Command},
    },
    partition::Partition,
    resp::{Reply, ReplyWriter},
};

use super::{CloseState, Dispatch, Session};
use crate::engine::Batch;

const MGET: usize = command_table::position("mget");

/// Whether an `MGET` is long enough to be read in steps. Its values may be in memory twice, so it continues only after
/// the client has read the first ones.
pub(super) fn is_long_list(command: &Command, args: usize) -> bool {
    args > MAX_KEYS_AT_ONCE + 1 && command.is_mget()
}

impl Session {
    /// Reads the next keys of a long `MGET`, once the values before them are written. With `length`, these are its
    /// first keys.
    pub(super) fn read_items(&mut self, batch: &mut Batch, args: &Args<'_>, length: Option<usize>) -> Dispatch {
        let command = &command_table::all()[MGET];
        if !self.replies.is_empty() {
            return Dispatch::MustWait;
        }
        if let Some(length) = length {
            // Permissions may have changed while the command waited.
            if !self.login.is_unrestricted() && self.reject_by_acl(batch, command, args) {
                self.abandon_top_task();
                return Dispatch::Accepted;
            }
            ReplyWriter { sink: &mut self.output, protocol: self.protocol }.array(length);
        }
        if !self.try_local_mget(batch, args, ListPart::Items) {
            if self.execute_list(batch, args, ReplyMerge::NextItems).is_err() {
                self.close_state = CloseState::Broken;
            }
            // The reply is complete already if a part has failed. Then the connection ends.
            self.continue_long_reply();
        }
        Dispatch::Accepted
    }

    /// Sends the parts of an `MGET` to their partitions. `merge` takes the positions of each part's keys.
    pub(super) fn execute_list(
        &mut self,
        batch: &mut Batch,
        args: &Args<'_>,
        merge: fn(Vec<Vec<usize>>) -> ReplyMerge,
    ) -> Result<Dispatch, Reply> {
        let command = &command_table::all()[MGET];
        let keys = &args[1..];
        // A part with loaded keys may be read again later. Other keys must be read now, before the connection's next
        // write.
        let mut parts: BTreeMap<(Partition, bool), Vec<usize>> = BTreeMap::new();
        for (position, key) in keys.iter().enumerate() {
            let partition = commands::partition(key, self.port.engine.partitions())?;
            parts.entry((partition, self.is_loaded(key))).or_default().push(position);
        }
        let request =
            |positions: &Vec<usize>| iter::once(args[0]).chain(positions.iter().map(|at| keys[*at])).collect();
        let requests: Vec<Vec<&[u8]>> = parts.values().map(request).collect();
        let partitions: Vec<Partition> = parts.keys().map(|(partition, _)| *partition).collect();
        let merge = merge(parts.into_values().collect());
        Ok(self.execute_in_parts(batch, command, &partitions, merge, |part| &requests[part]))
    }
}
