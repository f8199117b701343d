//! Ends this member's forwards: with a reply, a returned request, a broken stream or a timeout (rules F1, F2 and F3,
//! forwarding).

use bytes::Bytes;
use mizuya_store::{
    commands::{Access, command_table::CommandId},
    partition::Partition,
    resp::{DecodeError, Reply},
};

use super::{
    FORWARD_TIMEOUT, Forwarder,
    long_replies::RemoteReply,
    table::{CommandEntry, Forwards, OpenForward},
};
use crate::{
    Shared,
    call::CallContext,
    effects::LongReply,
    membership::member::{MemberName, MemberState},
    protocol::origin::Origin,
    replica::errors::{growing_too_fast, not_begun, outcome_unknown, stream_broke},
    requests::{Envelope, quorum_error},
};

impl Forwarder<'_> {
    /// Handles a reply. Like the handlers of the other outcomes, returns the partition if later requests may be waiting
    /// for this forward.
    pub(crate) fn receive_reply(
        &self,
        id: u64,
        bytes: &Bytes,
        near_cache_ms: u64,
        cx: &mut CallContext<'_>,
    ) -> Option<Partition> {
        let mut forwards = self.forwards.lock();
        let open = self.remove_answered(id, &mut forwards, cx.shared);
        let remote = forwards.remote.replies.remove(&id);
        drop(forwards);
        let reply = Reply::from_resp3(bytes).unwrap_or_else(unreadable_reply);
        if let Some(remote) = remote {
            // The primary dropped the buffered reply to free memory.
            remote.fail(id, reply, cx.effects);
            return None;
        }
        let OpenForward { request, read, .. } = open?;
        // The peer may have passed the write on, and then given it up.
        if reply.is_outcome_unknown() {
            self.fences.advance();
        }
        if let Some(read) = &read {
            self.near_cache.read_answered(&request, read, &reply, near_cache_ms, cx.shared);
        }
        let partition = request.keeps_order().then_some(request.partition);
        self.delayed.reply_or_retry(request, reply, 0, cx);
        partition
    }

    fn remove_answered(&self, id: u64, forwards: &mut Forwards, shared: &Shared) -> Option<OpenForward> {
        let open = forwards.remove(id)?;
        if self.may_hold(shared)(open.request.partition) {
            forwards.later_commands.add(id, open.request.origin.sender(), open.request.partition);
        }
        Some(open)
    }

    /// Returns a function that tells, for a partition with an answered forward, whether its primary may be holding the
    /// reply to another one (rule H3, dirty reads).
    fn may_hold(&self, shared: &Shared) -> impl Fn(Partition) -> bool {
        let holds_reads =
            shared.view.routing().reads_from_replicas && !mutant!("held_read_is_repeated_after_a_later_read");
        move |partition| holds_reads && self.queues.forwards(partition) > 1
    }

    /// Handles the notice that the peer buffers a long reply of this many bytes, which the server then fetches.
    pub(crate) fn receive_buffered(&self, id: u64, bytes: u64, cx: &mut CallContext<'_>) -> Option<Partition> {
        let mut forwards = self.forwards.lock();
        let OpenForward { request, via, read, .. } = self.remove_answered(id, &mut forwards, cx.shared)?;
        let partition = request.keeps_order().then_some(request.partition);
        if let Some(read) = &read {
            self.near_cache.read_answered(&request, read, &Reply::Nil, 0, cx.shared);
        }
        if let Origin::Client(request_id) = request.origin {
            // Under the same lock, so that the request never stops counting as in flight.
            forwards.remote.replies.insert(id, RemoteReply::new(request_id, request.access(), via, bytes));
            cx.effects.long_replies.push((request_id, LongReply::Remote { id, bytes }));
        }
        partition
    }

    /// Requeues a request that the peer did not execute. It is retried once this member's topology has reached `epoch`.
    pub(crate) fn queue_again(&self, id: u64, epoch: u64, cx: &mut CallContext<'_>) -> Option<Partition> {
        let OpenForward { request, is_forgotten, .. } = self.forwards.lock().remove(id)?;
        let partition = request.keeps_order().then_some(request.partition);
        // Its primary may keep returning a long request for lack of memory.
        if is_forgotten || cx.now() >= request.arrived + FORWARD_TIMEOUT && request.body.is_long() {
            cx.reply(request.origin, growing_too_fast());
            return partition;
        }
        let request = if request.relayed { request } else { request.renewed(cx.clock) };
        self.queues.enqueue(Envelope { epoch, ..request }, cx);
        partition
    }

    /// Removes the batched commands with these ids. Calls `each` for every id in order, while the
    /// forwards are locked, with `None` if the id belongs to no unanswered batched command.
    pub(crate) fn remove_batched(
        &self,
        ids: impl Iterator<Item = u64>,
        shared: &Shared,
        mut each: impl FnMut(Option<CommandEntry>),
    ) {
        self.forwards.lock().remove_batched(ids, self.may_hold(shared), |found| {
            each(found.map(|(batch, index)| {
                let entry = &batch.commands.entries[index];
                if let Some(read) = batch.for_near_cache(index).filter(|_| entry.command.id == CommandId::Get) {
                    self.near_cache.answered(batch.commands.decode(index).args[1], &read, None);
                }
                *entry
            }));
        });
    }

    /// Handles the loss of the stream to a peer. In-flight writes have an unknown outcome. Reads are retried where that
    /// is safe.
    pub(crate) fn stream_broke(&self, peer: &MemberName, cx: &mut CallContext<'_>) {
        let mut forwards = self.forwards.lock();
        forwards.unbatch_sent_to(peer);
        let Forwards { open, remote, later_commands, credits, .. } = &mut *forwards;
        remote.lose(peer, cx.shared, cx.effects);
        let mut lost = Vec::new();
        let mut partitions = Vec::new();
        for (id, open) in open.extract_if(.., |_, open| open.via == *peer) {
            credits.release(open.reply_credit);
            partitions.extend(open.request.keeps_order().then_some(open.request.partition));
            lost.push((later_commands.may_repeat(id, &open.request), open.request));
        }
        if lost.iter().any(|(_, request)| request.access() == Access::Write) {
            self.fences.advance();
        }
        forwards.check_invariants();
        drop(forwards);
        for (may_repeat, request) in lost {
            if may_repeat {
                debug_assert!(
                    request.access() == Access::Read,
                    "rule F1: a write that {peer} may have executed is retried"
                );
                debug_assert!(!request.is_costly(), "rule F1: a request that may have crashed {peer} is retried");
                self.queues.enqueue(request.renewed(cx.clock), cx);
            } else {
                // An attempt writes nothing before its commit, so its earlier steps have certainly had no effect.
                let is_private = request.call().is_some() && request.access() == Access::Read;
                cx.reply(request.origin, if is_private { stream_broke } else { outcome_unknown }(request.partition));
            }
        }
        for partition in partitions {
            self.queues.forward_ended(partition);
        }
    }

    /// The streams of a paused member stay open, and later requests would wait for its forwards to time out.
    pub(crate) fn give_up_forwards_to_down_members(&self, cx: &mut CallContext<'_>) {
        let Some(topology) = cx.shared.view.routing().topology.clone() else { return };
        for member in topology.in_state(MemberState::Down).filter(|_| !mutant!("forwards_wait_for_a_paused_member")) {
            self.stream_broke(&member.name, cx);
        }
    }

    pub(crate) fn give_up_late_forwards(&self, cx: &mut CallContext<'_>) {
        let mut forwards = self.forwards.lock();
        forwards.remote.give_up_late(cx.now(), cx.shared, cx.effects);
        let late = forwards.remove_late(cx.now());
        drop(forwards);
        if late.iter().any(|open| open.request.access() == Access::Write) {
            self.fences.advance();
        }
        for OpenForward { request, .. } in late {
            if request.keeps_order() {
                self.queues.forward_ended(request.partition);
            }
            let reply = match request.access() {
                Access::Read => quorum_error(cx).unwrap_or_else(|| not_begun(request.partition)),
                Access::Write => outcome_unknown(request.partition),
            };
            cx.reply(request.origin, reply);
        }
    }
}

pub(crate) fn unreadable_reply(error: DecodeError) -> Reply {
    Reply::outcome_unknown(format!("the primary sent an unreadable reply: {error}"))
}
