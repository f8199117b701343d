//! An `MSET`, `DEL` or similar with many keys: it is executed in steps, so that other clients of the same thread don't wait for
//! all of it.

use std::vec;

use bytes::Bytes;
use mizuya_cluster::{RoutedCommand, origin::RequestId};
use mizuya_store::{
    commands::{Args, MAX_KEYS_AT_ONCE, ReplyMerge, borrow_args, command_table::Command, copy_args},
    partition::Partition,
};
use smallvec::SmallVec;

use super::{Session, size};
use crate::{
    client::reply_queue::Parts,
    engine::{Batch, reply_router::LateReply},
};

/// The parts of a command that are not sent yet.
pub(super) struct Unsent {
    command: &'static Command,
    request: u64,
    /// Number of the next one.
    next: u32,
    parts: vec::IntoIter<(Partition, Vec<Bytes>)>,
}

impl Session {
    /// Sends the first parts of a command. The others follow before another command is accepted.
    pub(super) fn begin_steps(
        &mut self,
        batch: &mut Batch,
        command: &'static Command,
        parts: &[(Partition, Vec<&[u8]>)],
        merge: ReplyMerge,
    ) {
        let request = self.replies.next_request();
        let bytes = parts.iter().map(|(_, args)| size(args)).fold(0, u32::saturating_add);
        let partitions: SmallVec<_> = parts.iter().map(|(partition, _)| *partition).collect();
        let replies = partitions.iter().map(|_| None).collect();
        self.replies.push_parts(
            Parts { partitions, replies, merge: Some(merge), values: 1, request_bytes: bytes },
            self.protocol,
        );
        let copy = |(partition, args): &(Partition, Vec<&[u8]>)| (*partition, copy_args(args));
        let parts: Vec<_> = parts.iter().map(copy).collect();
        self.backlog.unsent = Some(Box::new(Unsent { command, request, next: 0, parts: parts.into_iter() }));
        self.send_next_parts(batch);
    }

    /// Whether a command that has begun can continue at once.
    pub(in crate::client) fn has_next_step(&self) -> bool {
        let next = self.backlog.unsent.as_ref().and_then(|unsent| unsent.parts.as_slice().first());
        next.is_some_and(|(partition, _)| self.may_send(&[*partition]))
    }

    pub(super) fn send_next_parts(&mut self, batch: &mut Batch) {
        let mut args_sent = 0;
        while args_sent < MAX_KEYS_AT_ONCE && !batch.effects.took_long() && self.has_next_step() {
            let Some(unsent) = &mut self.backlog.unsent else { return };
            let Some((partition, args)) = unsent.parts.next() else { return };
            let request_id = RequestId { connection: self.client.id, request: unsent.request, part: unsent.next };
            let command = unsent.command;
            unsent.next += 1;
            if unsent.parts.as_slice().is_empty() {
                self.backlog.unsent = None;
            }
            self.replies.set_part_sent(partition, batch.context.epoch());
            let args: &Args<'_> = &borrow_args(&args);
            let part =
                RoutedCommand { command, partition, database: self.database, args, hint: None, may_use_mirror: false };
            if let Some(reply) = self.port.engine.submit_in(batch, request_id, part, None) {
                self.receive_reply(request_id, LateReply::Whole(reply));
            }
            args_sent += args.len();
        }
    }
}
