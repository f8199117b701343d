//! The entry points for other members' messages: their forwarded requests, and the outcomes of this member's forwards.

use mizuya_store::{commands::request::Request, partition::Partition, resp::Reply};
use smallvec::SmallVec;

use super::{
    Envelope, Requests,
    execute::batch::BatchRun,
    forward::{MAX_HOPS, long_replies::LEAST_CREDIT, outcomes::unreadable_reply, table::CommandEntry},
};
use crate::{
    call::CallContext,
    membership::member::{MemberName, MemberState},
    protocol::{
        forward_batch::{ForwardBatch, ReplyBatch},
        message::{Forward, Forwarded, Message},
        origin::{Origin, WHOLE_REPLY},
    },
    replica::errors::not_begun,
};

impl Requests {
    /// Handles a command that another member has forwarded.
    pub(crate) fn receive_forward(&self, from: &MemberName, forward: Forward, cx: &mut CallContext<'_>) {
        let Forward { id, epoch, hops, partition, wants_near_cache, reply_credit, request, connection, .. } = forward;
        let Forward { options, body, token, .. } = forward;
        let is_exhausted = cx.shared.partitions.room.is_exhausted();
        // Replies that are sent unasked would pile up. A buffered one holds up its connection's next read.
        let reply_credit =
            if is_exhausted && reply_credit != WHOLE_REPLY { reply_credit.min(LEAST_CREDIT) } else { reply_credit };
        let origin = Origin::Peer { name: from.clone(), id, hops, wants_near_cache, reply_credit, request, connection };
        let own_epoch = cx.shared.view.routing().epoch;
        if !cx.shared.partitions.has(partition) || matches!(&body, Request::Command(args) if args.is_empty()) {
            return cx.send(from, Message::Forwarded { id, outcome: Forwarded::NotExecuted(own_epoch) });
        }
        let admitted = self.fences.admit(token);
        if let Request::Keys(keys) = &body {
            drop(admitted);
            return self.receive_list(from, origin, keys, cx);
        }
        let request = Envelope { options, token: Some(token), ..self.envelope(origin, partition, body, cx.clock) };
        if request.is_plain_write() && (admitted.is_none() || is_down(from, cx)) {
            return cx.reply(request.origin, not_begun(partition));
        }
        // The sender's later commands arrive on another stream, perhaps now, and must wait until this one is served.
        let _admitted = admitted.filter(|_| hops == MAX_HOPS);
        // Earlier requests are being returned to the sender, and this request must not overtake them.
        if let Some(needed) = self.queues.needed_by(partition, from, epoch)
            && request.keeps_order()
            && !mutant!("later_forward_overtakes_a_returned_one")
        {
            return self.forwarder().not_executed(request, needed, cx);
        }
        if own_epoch < epoch {
            cx.send(from, Message::TopologyWanted);
        }
        // A commit can't wait for a topology, and needs none: its partition doesn't move while it has locks.
        let epoch = if request.keeps_order() { epoch } else { 0 };
        let is_too_long = cx.shared.partitions.room.is_full() && request.body.is_long();
        self.serve_in_order(Envelope { epoch, ..request }, cx);
        if is_too_long && !mutant!("long_forward_waits_without_room") {
            self.drop_long(partition, from, id, cx);
        }
    }

    /// Executes a batch. Returns its remainder if it is time to yield to other work (rule M3, short work).
    pub(crate) fn receive_batch(
        &self,
        from: &MemberName,
        batch: &ForwardBatch,
        cx: &mut CallContext<'_>,
    ) -> Option<ForwardBatch> {
        let mut run = BatchRun::new(from, batch, &self.queues, &self.near_cache, cx);
        let rest = self.execute_batch(&mut run);
        run.send_replies();
        rest
    }

    fn execute_batch(&self, run: &mut BatchRun<'_>) -> Option<ForwardBatch> {
        let batch = run.batch;
        // With equal topologies, no earlier command of the sender is being returned to it (rule F2, order of commands).
        let mut stays_batched = run.context.epoch() == batch.epoch;
        stays_batched &= self.fences.admit(batch.token).is_some();
        let mut input = &batch.commands[..];
        let mut id = batch.first_id;
        let mut group = SmallVec::new();
        loop {
            run.read_group(input, &mut group);
            if group.is_empty() {
                return None;
            }
            for received in &group {
                if stays_batched && !run.execute(id, received) {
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

    /// Handles the outcome of one of this member's forwards.
    pub(crate) fn receive_outcome(&self, id: u64, outcome: Forwarded, cx: &mut CallContext<'_>) {
        let answered = match outcome {
            Forwarded::Piece(bytes) => return self.forwards.lock().remote.receive_piece(id, bytes, cx.effects),
            Forwarded::Buffered(bytes) => self.forwarder().receive_buffered(id, bytes, cx),
            Forwarded::Reply { bytes, near_cache_ms } => self.forwarder().receive_reply(id, &bytes, near_cache_ms, cx),
            Forwarded::NotExecuted(epoch) => self.forwarder().queue_again(id, epoch, cx),
        };
        // End the forward last, so that no later request overtakes one that was requeued.
        if let Some(partition) = answered {
            self.forward_ended(partition, cx);
        }
    }

    /// Passes short replies on to their clients.
    pub(crate) fn receive_replies(&self, replies: &ReplyBatch, cx: &mut CallContext<'_>) {
        let mut in_order: SmallVec<(u64, &[u8]), 64> = replies.replies().collect();
        // Writes are answered by partition. In the order of their ids, the replies for one connection are together.
        in_order.sort_unstable_by_key(|(id, _)| *id);
        // Decode the replies after the forward table is unlocked, because every thread needs that lock.
        let mut batched: SmallVec<Option<CommandEntry>, 64> = SmallVec::with_capacity(in_order.len());
        self.forwarder().remove_batched(in_order.iter().map(|(id, _)| *id), cx.shared, |found| batched.push(found));
        cx.effects.replies.reserve(batched.len());
        for (&(id, encoded), &batched) in in_order.iter().zip(&batched) {
            if let Some(CommandEntry { request_id, partition, .. }) = batched {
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

    /// Records the end of a forward. If it was the partition's last, serves the requests that have waited for it.
    fn forward_ended(&self, partition: Partition, cx: &mut CallContext<'_>) {
        if self.queues.forward_ended(partition) && !self.queues.is_empty(partition) {
            self.serve_queue(partition, cx);
        }
    }

    /// Handles the loss of the stream to a peer.
    pub(crate) fn stream_broke(&self, peer: &MemberName, cx: &mut CallContext<'_>) {
        self.forwarder().stream_broke(peer, cx);
    }
}

/// A member that is down may send what its clients gave up long ago (rule C10, late writes).
fn is_down(member: &MemberName, cx: &CallContext<'_>) -> bool {
    let state = cx.shared.view.routing().topology.as_ref().and_then(|topology| Some(topology.named(member)?.state));
    state == Some(MemberState::Down) && !mutant!("write_from_a_down_member_is_executed")
}
