//! Forwards commands to their primary (rules F1, F2 and F3, forwarding).
//!
//! All in-flight forwards of a partition go to the same primary. A later request goes there too, or waits for their
//! replies, so no request overtakes another when the primary changes or its stream reconnects. Relayed requests go one
//! at a time, because the relay might reject one and pass on the next.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mizuya_store::{
    commands::{Access, request::Request},
    partition::Partition,
    resp::{DecodeError, Reply},
    version::PartitionEpoch,
};

use super::{
    Envelope, NOT_NOW, Requests, command_in,
    forward_table::{Forwards, Open},
    long_replies::RemoteReply,
    overloaded,
    queue::Queued,
};
use crate::{
    call::CallContext,
    effects::LongReply,
    membership::member::{MemberName, MemberState},
    message::{Forward, Forwarded, Message},
    origin::Origin,
    peers::outbox::Outbox,
    replica::{
        MAX_QUEUE_WAIT,
        errors::{not_begun, outcome_unknown, stream_broke},
    },
};

/// A command takes at most two hops: to a member that isn't the primary, and from there to the primary.
const MAX_HOPS: u8 = 2;
/// Maximum number of forwards in flight.
pub(super) const MAX_FORWARDS: usize = 65_536;
/// How long a forward may stay without an answer.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(6);

/// A partition's primary, as far as this member knows.
pub(super) struct Owner {
    pub(super) primary: MemberName,
    /// The partition's epoch.
    pub(super) since: PartitionEpoch,
    /// Counter of the topology that says so.
    pub(super) epoch: u64,
}

pub(super) fn unreadable_reply(error: DecodeError) -> Reply {
    Reply::Error(format!("OUTCOMEUNKNOWN the primary sent an unreadable reply: {error}"))
}

impl Requests {
    /// Forwards a request. Gives it back if it can't be sent now, or if there is no return stream for the reply.
    #[expect(clippy::result_large_err, reason = "the request is given back, which a box would make slower")]
    pub(super) fn forward(&self, mut queued: Queued, owner: Owner, cx: &mut CallContext<'_>) -> Result<(), Queued> {
        let Owner { primary, since, epoch } = owner;
        let hops = match &queued.request.origin {
            Origin::Client(_) => 1,
            Origin::Peer { hops, .. } => hops + 1,
        };
        if hops > MAX_HOPS {
            self.not_executed(queued.request, epoch, cx);
            return Ok(());
        }
        let keeps_order = queued.request.keeps_order();
        let mut forwards = self.forwards.lock();
        if forwards.unanswered() >= MAX_FORWARDS && keeps_order {
            drop(forwards);
            cx.reply(queued.request.origin, overloaded());
            return Ok(());
        }
        let Some((via, outbox)) = self.next_hop(&queued.request, &primary, hops, cx) else {
            drop(forwards);
            // The sender may reach the primary itself. Otherwise it learns that this member can't either.
            if hops == MAX_HOPS && !cx.shared.outboxes.outbox(&primary).is_connected() {
                self.not_executed(queued.request, epoch, cx);
                return Ok(());
            }
            return Err(queued);
        };
        queued.request.relayed |= via != primary;
        let id = forwards.next_id();
        let number = forwards.sent() + 1;
        let read = self.near_cache.forwarded(&queued.request, number, since, cx.now());
        let Envelope { partition, database, body, hot, origin, accepts_long_reply, .. } = &queued.request;
        let wants_near_cache = *hot && via == primary;
        let reply_credit = if *accepts_long_reply { forwards.credits.reserve(1) } else { u32::MAX };
        let request = queued.request.origin.request(cx.shared.config.identity.generation);
        let request = mutant!("repeated_read_counts_as_another_reader", request, id);
        let forward = Forward {
            id,
            epoch,
            hops,
            partition: *partition,
            database: *database,
            body: body.clone(),
            wants_near_cache,
            reply_credit,
            request,
            no_touch: self.no_touch.applies_to(origin),
            connection: origin.connection(cx.shared.config.identity.generation),
        };
        // Under the lock, so that commands leave in the order of their ids.
        if !outbox.push(Message::Forward(forward)) {
            forwards.credits.release(reply_credit);
            return Err(queued);
        }
        forwards.last_id = id;
        if queued.request.access() == Access::Write && self.may_follow_a_read(*partition, &forwards) {
            forwards.later_writes.add(id, origin.sender(), *partition);
        }
        cx.effects.wake_peer(&via);
        if keeps_order {
            let is_direct = via == primary || mutant!("later_request_overtakes_a_relayed_one");
            self.queues.forwarded(*partition, is_direct.then_some(&via));
        }
        let Queued { request, deadline: may_wait_until, .. } = queued;
        let deadline = cx.now() + FORWARD_TIMEOUT;
        forwards.open.insert(id, Open { request, via, since, deadline, may_wait_until, read, reply_credit });
        Ok(())
    }

    /// Whether a read of this partition may be in flight. Forwarding a write now would make that read unsafe to retry.
    pub(super) fn may_follow_a_read(&self, partition: Partition, forwards: &Forwards) -> bool {
        self.queues.has_forwards(partition) || forwards.remote.len() > 0
    }

    /// Returns the primary, or a relay if the primary is unreachable (rule F3, relays), or `None` if there is no route
    /// now.
    fn next_hop(
        &self,
        request: &Envelope,
        primary: &MemberName,
        hops: u8,
        cx: &CallContext<'_>,
    ) -> Option<(MemberName, Arc<Outbox>)> {
        let answering =
            |name: &MemberName| Some(cx.shared.outboxes.outbox(name)).filter(|outbox| outbox.is_connected());
        let follows_others = request.keeps_order() && self.queues.has_forwards(request.partition);
        if follows_others && !self.queues.forwards_go_to(request.partition, primary) {
            return None;
        }
        if let Some(outbox) = answering(primary) {
            return Some((primary.clone(), outbox));
        }
        if follows_others || request.relayed || hops >= MAX_HOPS {
            return None;
        }
        let routing = cx.shared.view.routing();
        let members = routing.topology.as_ref()?.live().filter(|member| member.state != MemberState::Joining);
        let others = members.map(|member| &member.name).filter(|name| *name != cx.own_name() && *name != primary);
        let others: Vec<&MemberName> = others.filter(|name| answering(name).is_some()).collect();
        let via = others.get(request.partition.index() % others.len().max(1))?;
        answering(via).map(|outbox| ((*via).clone(), outbox))
    }

    /// Returns a forwarded request to its sender, which retries once its topology has reached `epoch`. A step of an
    /// isolated command is declined instead.
    fn not_executed(&self, request: Envelope, epoch: u64, cx: &mut CallContext<'_>) {
        if !request.keeps_order() {
            cx.reply(request.origin, NOT_NOW);
        } else if let Origin::Peer { name, id, .. } = request.origin {
            self.queues.set_returned(request.partition, &name, epoch);
            cx.send(&name, Message::Forwarded { id, outcome: Forwarded::NotExecuted(epoch) });
        }
    }

    /// Handles a command that another member has forwarded.
    pub(crate) fn receive_forward(&self, from: &MemberName, forward: Forward, cx: &mut CallContext<'_>) {
        let Forward {
            id,
            epoch,
            hops,
            partition,
            database,
            body,
            wants_near_cache,
            reply_credit,
            request,
            connection,
            no_touch,
        } = forward;
        let origin = Origin::Peer {
            name: from.clone(),
            id,
            hops,
            wants_near_cache,
            reply_credit,
            request,
            connection,
            no_touch,
        };
        let own_epoch = cx.shared.view.routing().epoch;
        if cx.shared.partitions.get(partition).is_none() || matches!(&body, Request::Command(args) if args.is_empty()) {
            return cx.send(from, Message::Forwarded { id, outcome: Forwarded::NotExecuted(own_epoch) });
        }
        let request = Envelope { database, ..self.envelope(origin, partition, command_in(&body), body) };
        // Earlier requests are being returned to the sender, and this request must not overtake them.
        if let Some(needed) = self.queues.needed_by(partition, from, epoch)
            && request.keeps_order()
            && !mutant!("later_forward_overtakes_a_returned_one")
        {
            return self.not_executed(request, needed, cx);
        }
        if own_epoch < epoch {
            cx.send(from, Message::TopologyWanted);
        }
        let deadline = cx.clock + MAX_QUEUE_WAIT;
        // A commit can't wait for a topology, and needs none: its partition doesn't move while it has locks.
        let epoch = if request.keeps_order() { epoch } else { 0 };
        self.serve_in_order(Queued { request, deadline, epoch }, cx);
    }

    /// Handles the outcome of one of this member's forwards.
    pub(crate) fn receive_outcome(&self, id: u64, outcome: Forwarded, cx: &mut CallContext<'_>) {
        let answered = match outcome {
            Forwarded::Piece(bytes) => return self.receive_piece(id, bytes, cx),
            Forwarded::Buffered(bytes) => self.receive_buffered(id, bytes, cx),
            Forwarded::Reply { bytes, near_cache_ms } => self.receive_reply(id, &bytes, near_cache_ms, cx),
            Forwarded::NotExecuted(epoch) => self.queue_again(id, epoch, cx),
        };
        // Last, so that no later request overtakes one that was queued again.
        if let Some(partition) = answered {
            self.forward_ended(partition, cx);
        }
    }

    /// Serves the requests that have waited for the partition's last forward.
    pub(super) fn forward_ended(&self, partition: Partition, cx: &mut CallContext<'_>) {
        if self.queues.forward_ended(partition) && !self.queues.is_empty(partition) {
            self.serve_queue(partition, cx);
        }
    }

    /// Handles a reply. Like the handlers of the other outcomes, returns the partition if later requests may be waiting
    /// for this forward.
    fn receive_reply(&self, id: u64, bytes: &Bytes, near_cache_ms: u64, cx: &mut CallContext<'_>) -> Option<Partition> {
        let mut forwards = self.forwards.lock();
        let open = forwards.remove(id);
        let remote = forwards.remote.remove(id);
        drop(forwards);
        let reply = Reply::from_resp3(bytes).unwrap_or_else(unreadable_reply);
        if let Some(remote) = remote {
            // The primary dropped the buffered reply to free memory.
            let partition = remote.request.partition;
            let was_executed = remote.request.access() == Access::Write;
            cx.reply(remote.request.origin, if was_executed { outcome_unknown(partition) } else { reply });
            return None;
        }
        let Open { request, read, .. } = open?;
        if let Some(read) = &read {
            self.near_cache.read_answered(&request, read, &reply, near_cache_ms, cx.shared);
        }
        let partition = request.keeps_order().then_some(request.partition);
        self.delayed.reply_or_retry(request, reply, 0, cx);
        partition
    }

    fn receive_buffered(&self, id: u64, bytes: u64, cx: &mut CallContext<'_>) -> Option<Partition> {
        let mut forwards = self.forwards.lock();
        let Open { request, via, since, read, .. } = forwards.remove(id)?;
        let partition = request.keeps_order().then_some(request.partition);
        if let Some(read) = &read {
            self.near_cache.read_answered(&request, read, &Reply::Nil, 0, cx.shared);
        }
        if let Origin::Client(request_id) = request.origin {
            // Under the same lock, so that the request never stops counting as in flight.
            forwards.remote.add(id, RemoteReply { request, request_id, via, since, rest: bytes, is_begun: false });
            cx.effects.long_replies.push((request_id, LongReply::Remote { id, bytes }));
        }
        partition
    }

    fn queue_again(&self, id: u64, epoch: u64, cx: &mut CallContext<'_>) -> Option<Partition> {
        let Open { request, may_wait_until, .. } = self.forwards.lock().remove(id)?;
        let partition = request.keeps_order().then_some(request.partition);
        let deadline = if request.relayed { may_wait_until } else { cx.clock + MAX_QUEUE_WAIT };
        self.enqueue(Queued { request, deadline, epoch }, cx);
        partition
    }

    /// Handles a primary's notice that a key has changed, or all keys for `None` (rule C4, near cache).
    pub(crate) fn invalidate_near_cache(&self, partition: Partition, key: Option<&Bytes>, cx: &CallContext<'_>) {
        if cx.shared.partitions.get(partition).is_some() {
            // Reads that are already in flight may have been executed before the change.
            let next = self.forwards.lock().sent() + 1;
            self.near_cache.end(partition, key.map(|key| &key[..]), next);
        }
    }

    /// Handles the loss of the stream to a peer. In-flight writes have an unknown outcome. Reads are retried where that
    /// is safe.
    pub(crate) fn stream_broke(&self, peer: &MemberName, cx: &mut CallContext<'_>) {
        let mut forwards = self.forwards.lock();
        forwards.unbatch_sent_to(peer);
        let Forwards { open, remote, later_writes, credits, .. } = &mut *forwards;
        let mut lost = remote.lose(peer, later_writes, cx);
        let mut partitions = Vec::new();
        for (id, open) in open.extract_if(.., |_, open| open.via == *peer) {
            credits.release(open.reply_credit);
            partitions.extend(open.request.keeps_order().then_some(open.request.partition));
            lost.push((later_writes.may_repeat(id, &open.request), open.request));
        }
        drop(forwards);
        for (may_repeat, request) in lost {
            if may_repeat {
                let deadline = cx.clock + MAX_QUEUE_WAIT;
                self.enqueue(Queued { request, deadline, epoch: 0 }, cx);
            } else {
                // Nothing of an attempt is written before its commit.
                let is_private = request.call().is_some() && request.access() == Access::Read;
                cx.reply(request.origin, if is_private { stream_broke } else { outcome_unknown }(request.partition));
            }
        }
        for partition in partitions {
            self.queues.forward_ended(partition);
        }
    }

    pub(super) fn give_up_late_forwards(&self, cx: &mut CallContext<'_>) {
        let late = self.forwards.lock().remove_late(cx.now());
        for Open { request, .. } in late {
            if request.keeps_order() {
                self.queues.forward_ended(request.partition);
            }
            let reply = match request.access() {
                Access::Read => not_begun(request.partition),
                Access::Write => outcome_unknown(request.partition),
            };
            cx.reply(request.origin, reply);
        }
    }
}
