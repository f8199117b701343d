//! Executes a batch of forwarded commands on their primary (rule F4, batches).
//!
//! Commands run as a local pipeline does: their arguments stay in the message, their keys are prefetched in groups, and
//! values are written straight from the store. A command that can't run immediately becomes a single [`Forward`], and
//! so do all later commands of the batch.

use mizuya_store::{
    commands::{command_table, copy_args, request::Request},
    entries::LookupHint,
    resp::{OutputBuffer, Protocol, ReplyWriter},
};
use smallvec::SmallVec;

use super::{execute, local_reads::try_local_read};
use crate::{
    call::{CallContext, Shared},
    effects::Effects,
    membership::member::MemberName,
    protocol::{
        forward_batch::{BatchedCommand, FULL_BATCH_BYTES, ForwardBatch, ReplyBatchWriter},
        message::Forward,
        origin::Origin,
    },
    replica::MAX_QUEUE_WAIT,
    requests::{
        BatchContext, Execution, MIN_PREFETCH_BATCH, RoutedCommand, forward::table::credit_for, near_cache::NearCache,
        queue::Queues,
    },
};

/// Commands whose keys are prefetched together.
const GROUP: usize = 16;
/// Initial capacity for a reply. Longer replies grow the buffer.
const SMALL_REPLY: usize = 256;

/// A command that was decoded and looked up.
pub(crate) struct Received<'a> {
    batched: BatchedCommand<'a>,
    /// `None` if this version doesn't know the command, or the cluster has no such partition.
    command: Option<&'static command_table::Command>,
    hint: Option<LookupHint>,
    /// The commands after this one.
    pub(crate) rest: &'a [u8],
}

/// The state of one batch while it is executed.
pub(crate) struct BatchRun<'a> {
    pub(crate) from: &'a MemberName,
    pub(crate) batch: &'a ForwardBatch,
    queues: &'a Queues,
    near_cache: &'a NearCache,
    pub(crate) context: BatchContext,
    pub(crate) shared: &'a Shared,
    pub(crate) effects: &'a mut Effects,
    /// The reply to the current command.
    encoded: OutputBuffer,
    replies: ReplyBatchWriter,
}

impl<'a> BatchRun<'a> {
    pub(crate) fn new(
        from: &'a MemberName,
        batch: &'a ForwardBatch,
        queues: &'a Queues,
        near_cache: &'a NearCache,
        cx: &'a mut CallContext<'_>,
    ) -> Self {
        Self {
            from,
            batch,
            queues,
            near_cache,
            context: BatchContext::new(cx.shared, cx.clock, cx.random),
            encoded: OutputBuffer::for_peer(SMALL_REPLY),
            replies: cx.shared.outboxes.outbox(from).take_replies(),
            shared: cx.shared,
            effects: cx.effects,
        }
    }

    /// Replaces `group` with the first commands of `input`, and prefetches their keys.
    pub(crate) fn read_group<'b>(&self, mut input: &'b [u8], group: &mut SmallVec<Received<'b>, GROUP>) {
        let partitions = &self.shared.partitions;
        group.clear();
        while group.len() < GROUP
            && let Some(batched) = BatchedCommand::read(&mut input)
        {
            let command = command_table::lookup(&batched.args).ok();
            let command = command.filter(|_| partitions.has(batched.partition));
            let hint =
                command.and_then(|command| partitions.hint_for(command, self.batch.options.database, &batched.args));
            group.push(Received { batched, command, hint, rest: input });
        }
        if group.len() >= MIN_PREFETCH_BATCH {
            partitions.prefetch(group, |received| Some((received.batched.partition, received.hint.as_mut()?)));
        }
    }

    /// Executes a command of the batch. Returns false if it was not executed, and must be unbatched.
    #[inline]
    pub(crate) fn execute(&mut self, id: u64, received: &Received<'_>) -> bool {
        let BatchedCommand { partition, request, ref args } = received.batched;
        let ForwardBatch { options, connection, .. } = *self.batch;
        let is_next = |_: &_| {
            self.queues.can_execute_locally(&self.context.routing, partition)
                && !self.shared.partitions.room.is_exhausted()
                || mutant!("batched_command_overtakes_the_primarys_queue")
        };
        let Some(command) = received.command.filter(is_next) else { return false };
        let routed = RoutedCommand { hint: received.hint, ..RoutedCommand::new(command, partition, options, args) };
        let reply_credit = credit_for(command, self.batch.reply_credit);
        let origin = || Origin::Peer {
            name: self.from.clone(),
            id,
            hops: 1,
            wants_near_cache: false,
            reply_credit,
            request,
            connection,
        };
        let writer = &mut ReplyWriter { sink: &mut self.encoded, protocol: Protocol::Resp3 };
        if try_local_read(self.queues, &self.context, &routed, writer, self.shared) {
            if !self.replies.push_encoded(id, &mut self.encoded, reply_credit) {
                let reply = std::mem::replace(&mut self.encoded, OutputBuffer::for_peer(SMALL_REPLY));
                self.shared.outboxes.reply_encoded(origin(), reply, 0, self.effects);
            }
        } else {
            let mut cx = self.context.call(self.shared, self.effects);
            match execute(&origin(), routed, self.near_cache, cx.clock + MAX_QUEUE_WAIT, &mut cx) {
                Execution::Answered { reply, .. } => {
                    if !self.replies.push(id, &reply, reply_credit) {
                        self.shared.outboxes.reply(origin(), reply, 0, self.effects);
                    }
                }
                Execution::AwaitsCopies => {}
                Execution::RetryUntil(_) | Execution::Locked(_) => return false,
            }
        }
        if self.replies.len() >= FULL_BATCH_BYTES {
            self.send_replies();
        }
        true
    }

    /// Converts a batched command into a single forward. Copies the arguments, because the forward may wait for a long
    /// time and must not keep the whole frame in memory.
    pub(crate) fn unbatch(&self, id: u64, received: &Received<'_>) -> Forward {
        let BatchedCommand { partition, request, ref args } = received.batched;
        let ForwardBatch { epoch, options, reply_credit, connection, token, .. } = *self.batch;
        let reply_credit = received.command.map_or(reply_credit, |command| credit_for(command, reply_credit));
        let body = Request::Command(copy_args(args));
        Forward {
            id,
            epoch,
            hops: 1,
            partition,
            options,
            body,
            wants_near_cache: false,
            reply_credit,
            request,
            connection,
            token,
        }
    }

    pub(crate) fn send_replies(&mut self) {
        self.shared.outboxes.send_replies(self.from, std::mem::take(&mut self.replies), self.effects);
    }
}
