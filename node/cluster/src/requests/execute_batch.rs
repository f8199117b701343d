//! Executes a batch of forwarded commands on their primary (rule F4, batches).
//!
//! Commands run as a local pipeline does: their arguments stay in the message, their keys are prefetched in groups, and
//! values are written straight from the store. A command that can't run at once becomes a single [`Forward`], and later
//! commands for its partition follow it.

use mizuya_store::{
    commands::{Access, command_table, copy_args, request::Request},
    entries::LookupHint,
    resp::{OutputBuffer, Protocol, Reply, ReplyWriter},
};
use smallvec::SmallVec;

use super::{
    BatchContext, MIN_PREFETCH_BATCH, Requests, RoutedCommand, SMALL_REPLY, execute::Execution,
    forward_table::credit_for,
};
use crate::{
    call::{CallContext, Shared},
    effects::Effects,
    forward_batch::{BatchedCommand, FULL_BATCH_BYTES, ForwardBatch, ReplyBatchWriter},
    membership::member::MemberName,
    message::Forward,
    origin::Origin,
    replica::MAX_QUEUE_WAIT,
};

/// Commands whose keys are prefetched together.
const GROUP: usize = 16;

/// A command that was decoded and looked up.
struct Received<'a> {
    batched: BatchedCommand<'a>,
    /// `None` if this version doesn't know the command, or the cluster has no such partition.
    command: Option<&'static command_table::Command>,
    hint: Option<LookupHint>,
    /// The commands after this one.
    rest: &'a [u8],
}

/// The state of one batch while it is executed.
struct Run<'a> {
    from: &'a MemberName,
    batch: &'a ForwardBatch,
    context: BatchContext,
    shared: &'a Shared,
    effects: &'a mut Effects,
    /// The reply to the current command.
    encoded: OutputBuffer,
    replies: ReplyBatchWriter,
}

impl Requests {
    /// Executes a batch. Returns its remainder if it is time to yield to other work (rule M3, short work).
    pub(crate) fn receive_batch(
        &self,
        from: &MemberName,
        batch: &ForwardBatch,
        cx: &mut CallContext<'_>,
    ) -> Option<ForwardBatch> {
        let mut run = Run {
            from,
            batch,
            context: BatchContext::new(cx.shared, cx.clock, cx.random),
            shared: cx.shared,
            effects: cx.effects,
            encoded: OutputBuffer::for_peer(SMALL_REPLY),
            replies: ReplyBatchWriter::default(),
        };
        let rest = self.execute_batch(&mut run);
        run.send_replies();
        rest
    }

    fn execute_batch(&self, run: &mut Run<'_>) -> Option<ForwardBatch> {
        let batch = run.batch;
        // With equal topologies, no earlier command of the sender is being returned to it (rule F2, order of commands).
        let mut stays_batched = run.context.epoch() == batch.epoch;
        let mut input = &batch.commands[..];
        let mut id = batch.first_id;
        let mut group = SmallVec::new();
        loop {
            run.read_group(input, &mut group);
            if group.is_empty() {
                return None;
            }
            for received in &group {
                if stays_batched && !self.execute_batched(id, received, run) {
                    stays_batched = false;
                    if mutant!("half_executed_batch_is_unbatched_as_a_whole") && id != batch.first_id {
                        return Some(ForwardBatch { epoch: batch.epoch - 1, ..batch.clone() });
                    }
                }
                if !stays_batched {
                    let forward = run.unbatch(id, received);
                    self.receive_forward(run.from, forward, &mut run.context.call(run.shared, run.effects));
                }
                id = id.wrapping_add(1);
                input = received.rest;
                if run.effects.exceeds_time_slice() && !input.is_empty() {
                    return Some(ForwardBatch { first_id: id, commands: batch.commands.slice_ref(input), ..*batch });
                }
            }
        }
    }

    /// Returns false if the command was not executed.
    #[inline]
    fn execute_batched(&self, id: u64, received: &Received<'_>, run: &mut Run<'_>) -> bool {
        let BatchedCommand { partition, request, ref args } = received.batched;
        let ForwardBatch { database, connection, no_touch, .. } = *run.batch;
        let is_next = |_: &_| {
            self.can_execute_locally(&run.context.routing, partition)
                || mutant!("batched_command_overtakes_the_primarys_queue")
        };
        let Some(command) = received.command.filter(is_next) else { return false };
        let routed =
            RoutedCommand { command, partition, database, args, hint: received.hint, may_use_near_cache: false };
        let reply_credit = credit_for(command, run.batch.reply_credit);
        let origin = || Origin::Peer {
            name: run.from.clone(),
            id,
            hops: 1,
            wants_near_cache: false,
            reply_credit,
            request,
            connection,
            no_touch,
        };
        let clock = run.context.clock;
        let mut writer = ReplyWriter { sink: &mut run.encoded, protocol: Protocol::Resp3 };
        let execution = if !no_touch && Self::try_local_get(&routed, clock.now, &mut writer, run.shared) {
            Execution::Answered { reply: Reply::Written, near_cache_ms: 0 }
        } else {
            let writer = (command.access == Access::Read).then_some(writer);
            let mut cx = run.context.call(run.shared, run.effects);
            self.execute(&origin(), routed, clock + MAX_QUEUE_WAIT, writer, &mut cx)
        };
        match execution {
            Execution::Answered { reply: Reply::Written, .. } => {
                if !run.replies.push_encoded(id, &mut run.encoded, reply_credit) {
                    let reply = std::mem::replace(&mut run.encoded, OutputBuffer::for_peer(SMALL_REPLY));
                    run.shared.outboxes.reply_encoded(origin(), reply, 0, run.effects);
                }
            }
            Execution::Answered { reply, .. } => {
                if !run.replies.push(id, &reply, reply_credit) {
                    run.shared.outboxes.reply(origin(), reply, 0, run.effects);
                }
            }
            Execution::AwaitsCopies => {}
            Execution::RetryUntil(_) | Execution::Locked(_) => return false,
        }
        if run.replies.len() >= FULL_BATCH_BYTES {
            run.send_replies();
        }
        true
    }
}

impl Run<'_> {
    /// Replaces `group` with the first commands of `input`, and prefetches their keys.
    fn read_group<'a>(&self, mut input: &'a [u8], group: &mut SmallVec<[Received<'a>; GROUP]>) {
        let partitions = &self.shared.partitions;
        group.clear();
        while group.len() < GROUP
            && let Some(batched) = BatchedCommand::read(&mut input)
        {
            let command = command_table::lookup(&batched.args).ok();
            let command = command.filter(|_| partitions.get(batched.partition).is_some());
            let hint = command.and_then(|command| partitions.hint_for(command, self.batch.database, &batched.args));
            group.push(Received { batched, command, hint, rest: input });
        }
        if group.len() >= MIN_PREFETCH_BATCH {
            partitions.prefetch(group, |received| Some((received.batched.partition, received.hint.as_mut()?)));
        }
    }

    /// Copies the arguments, because the forward may wait for long and must not keep the whole frame in memory.
    fn unbatch(&self, id: u64, received: &Received<'_>) -> Forward {
        let BatchedCommand { partition, request, ref args } = received.batched;
        let ForwardBatch { epoch, database, reply_credit, connection, no_touch, .. } = *self.batch;
        let reply_credit = received.command.map_or(reply_credit, |command| credit_for(command, reply_credit));
        let body = Request::Command(copy_args(args));
        Forward {
            id,
            epoch,
            hops: 1,
            partition,
            database,
            body,
            wants_near_cache: false,
            reply_credit,
            request,
            connection,
            no_touch,
        }
    }

    fn send_replies(&mut self) {
        self.shared.outboxes.send_replies(self.from, std::mem::take(&mut self.replies), self.effects);
    }
}
