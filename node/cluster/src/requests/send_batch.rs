//! Forwards a connection's pipelined commands in one message per primary (rule F4, batches).
//!
//! Commands are collected first. [`Requests::send_forwards`] sends the batches after the last command that was read,
//! and before any other request is forwarded or queued for their partitions. So nothing overtakes a collected command.
//! No timer delays a batch.

use std::sync::atomic::Ordering;

use mizuya_store::{
    commands::{Access, Database},
    partition::Partition,
    resp::Reply,
};
use smallvec::SmallVec;

use super::{
    BatchContext, Requests, RoutedCommand,
    forward::{FORWARD_TIMEOUT, MAX_FORWARDS, unreadable_reply},
    forward_table::{CommandEntry, Commands, Forwards, OpenBatch},
    queue::Queued,
};
use crate::{
    call::{CallContext, Shared},
    effects::Effects,
    forward_batch::{CommandWriter, FULL_BATCH_BYTES, ForwardBatch, ReplyBatch, fits_in_batch},
    membership::member::{MemberId, MemberName},
    message::{Forwarded, Message},
    origin::{Origin, RequestId, Sender},
    replica::MAX_QUEUE_WAIT,
};

/// Maximum number of commands in a batch. The forwards stay locked while they are registered.
const MAX_COMMANDS: usize = 256;
/// The initial capacity: the share of one node in a typical pipeline.
const TYPICAL_COMMANDS: usize = 6;

/// Commands that are collected for one primary.
pub(super) struct UnsentBatch {
    member: MemberId,
    primary: MemberName,
    session: SessionOptions,
    encoded: CommandWriter,
    entries: Vec<CommandEntry>,
}

/// The state of a connection that all commands of a batch share.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SessionOptions {
    connection: u64,
    database: Database,
    no_touch: bool,
}

impl UnsentBatch {
    fn is_full(&self) -> bool {
        self.entries.len() >= MAX_COMMANDS || self.encoded.len() >= FULL_BATCH_BYTES
    }
}

impl Requests {
    /// Adds a client's command to the batch for its primary. Returns false if the command must be forwarded
    /// individually.
    pub(super) fn add_to_forward_batch(
        &self,
        batch: &mut BatchContext,
        request_id: RequestId,
        routed: RoutedCommand<'_>,
        shared: &Shared,
        effects: &mut Effects,
    ) -> bool {
        let RoutedCommand { command, partition, database, args, .. } = routed;
        let Some(topology) = batch.routing.topology.as_ref().filter(|_| fits_in_batch(args)) else { return false };
        let assignment = topology.assignment(partition);
        let since = assignment.epoch;
        let Some(member) = assignment.primary().filter(|primary| Some(*primary) != batch.routing.me) else {
            return false;
        };
        let connection = request_id.connection;
        let session = SessionOptions { connection, database, no_touch: self.no_touch.has(connection) };
        let found = batch.unsent.iter().position(|unsent| unsent.member == member);
        let usable = found.filter(|index| batch.unsent[*index].session == session && !batch.unsent[*index].is_full());
        let index = if let Some(index) = usable {
            index
        } else {
            let Some(primary) = topology.member(member).map(|member| member.name.clone()) else { return false };
            if let Some(index) = found {
                let earlier = batch.unsent.swap_remove(index);
                self.send_batch(earlier, batch, shared, effects);
            }
            let entries = Vec::with_capacity(TYPICAL_COMMANDS);
            batch.unsent.push(UnsentBatch { member, primary, session, encoded: CommandWriter::new(), entries });
            batch.unsent.len() - 1
        };
        let UnsentBatch { encoded, entries, .. } = &mut batch.unsent[index];
        let offset = encoded.len() as u32;
        entries.push(CommandEntry { request_id, command, partition, since, offset, is_answered: false });
        encoded.push(partition, Origin::Client(request_id).request(shared.config.identity.generation), args);
        true
    }

    /// Sends all collected commands.
    #[inline]
    pub(crate) fn send_forwards(&self, batch: &mut BatchContext, shared: &Shared, effects: &mut Effects) {
        while let Some(unsent) = batch.unsent.pop() {
            self.send_batch(unsent, batch, shared, effects);
        }
    }

    /// Sends a batch. If any of its commands can't go directly to the primary now, all are submitted individually, in
    /// order.
    fn send_batch(&self, unsent: UnsentBatch, batch: &mut BatchContext, shared: &Shared, effects: &mut Effects) {
        let UnsentBatch { primary, session, encoded, entries, .. } = unsent;
        let first_order = self.next.fetch_add(entries.len() as u64, Ordering::Relaxed);
        let commands =
            Commands { primary, database: session.database, encoded: encoded.finish(), entries, first_order };
        let Err(commands) = self.try_send_batch(commands, session, batch, shared, effects) else { return };
        for index in 0..commands.entries.len() {
            let queued = Queued { request: commands.envelope(index), deadline: batch.clock + MAX_QUEUE_WAIT, epoch: 0 };
            self.serve_in_order(queued, &mut batch.call(shared, effects));
        }
    }

    fn try_send_batch(
        &self,
        commands: Commands,
        session: SessionOptions,
        batch: &BatchContext,
        shared: &Shared,
        effects: &mut Effects,
    ) -> Result<(), Commands> {
        let Commands { primary, entries, encoded, .. } = &commands;
        let outbox = shared.outboxes.outbox(primary);
        let mut forwards = self.forwards.lock();
        let is_clear = |entry: &CommandEntry| {
            self.queues.is_clear_for(entry.partition, primary) || mutant!("batch_overtakes_waiting_commands")
        };
        if forwards.unanswered() + entries.len() > MAX_FORWARDS
            || shared.view.routing().epoch != batch.epoch()
            || !entries.iter().all(is_clear)
        {
            return Err(commands);
        }
        let first_id = forwards.next_id();
        let with_credit = entries.iter().filter(|entry| entry.command.has_plain_reply()).count();
        let reply_credit = forwards.credits.reserve(with_credit);
        let message = Message::ForwardBatch(ForwardBatch {
            first_id,
            epoch: batch.epoch(),
            database: session.database,
            reply_credit,
            connection: Origin::Client(entries[0].request_id).connection(shared.config.identity.generation),
            no_touch: session.no_touch,
            commands: encoded.clone(),
        });
        let open = OpenBatch {
            unanswered: entries.len(),
            commands,
            first_number: self.near_cache.is_on().then(|| forwards.sent() + 1),
            sent: batch.clock.now,
            deadline: batch.clock + FORWARD_TIMEOUT,
            reply_credit,
        };
        // Before the batch is sent, so that no client sees the effect of a write and then an older value in the near
        // cache.
        self.invalidate_near_cache_for(&open);
        // Under the lock, so that commands leave in the order of their ids.
        if !outbox.push_request(message) {
            (0..with_credit).for_each(|_| forwards.credits.release(reply_credit));
            return Err(open.commands);
        }
        effects.wake_peer(&open.commands.primary);
        self.keep_order(&open.commands, first_id, &mut forwards);
        forwards.add_batch(first_id, open);
        Ok(())
    }

    fn invalidate_near_cache_for(&self, batch: &OpenBatch) {
        for (index, entry) in batch.commands.entries.iter().enumerate() {
            let Some(sent) = batch.for_near_cache(index) else { return };
            self.near_cache.command_forwarded(entry.command, entry.partition, &batch.commands.decode(index).args, sent);
        }
    }

    /// Records the ordering constraints for later requests to the same partitions (rule F2, order of commands).
    fn keep_order(&self, commands: &Commands, first_id: u64, forwards: &mut Forwards) {
        for (entry, index) in commands.entries.iter().zip(0..) {
            if entry.command.access == Access::Write
                && self.may_follow_a_read(entry.partition, forwards)
                && !mutant!("read_is_repeated_after_a_write_of_its_batch")
            {
                let sender = Sender::Connection(entry.request_id.connection);
                forwards.later_writes.add(first_id.wrapping_add(index), sender, entry.partition);
            }
            self.queues.forwarded(entry.partition, Some(&commands.primary));
        }
    }

    /// Passes short replies on to their clients.
    pub(crate) fn receive_replies(&self, replies: &ReplyBatch, cx: &mut CallContext<'_>) {
        // Replies are decoded later, because every thread needs this lock.
        let mut batched: SmallVec<[Option<(RequestId, Partition)>; 32]> = SmallVec::new();
        self.forwards.lock().remove_batched(replies.replies().map(|(id, _)| id), |found| {
            batched.push(found.map(|(batch, index)| {
                let entry = &batch.commands.entries[index];
                if let Some(read) = batch.for_near_cache(index).filter(|_| entry.command.is_get()) {
                    self.near_cache.answered(batch.commands.decode(index).args[1], &read, None);
                }
                (entry.request_id, entry.partition)
            }));
        });
        cx.effects.replies.reserve(batched.len());
        for ((id, encoded), batched) in replies.replies().zip(batched) {
            if let Some((request_id, partition)) = batched {
                let reply = Reply::from_resp3_in(&replies.0, encoded).unwrap_or_else(unreadable_reply);
                cx.effects.replies.push((request_id, reply));
                self.forward_ended(partition, cx);
            } else {
                self.receive_outcome(
                    id,
                    Forwarded::Reply { bytes: replies.0.slice_ref(encoded), near_cache_ms: 0 },
                    cx,
                );
            }
        }
    }
}
