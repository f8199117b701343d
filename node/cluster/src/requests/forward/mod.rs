//! Forwards commands to their primary (rules F1, F2 and F3, forwarding).
//!
//! All in-flight forwards of a partition go to the same primary. A later request goes there too, or waits for their
//! replies, so no request overtakes another when the primary changes or its stream reconnects. Relayed requests go one
//! at a time, because the relay might reject one and pass on the next.

pub(super) mod batch;
pub(super) mod fences;
mod later_commands;
pub(super) mod long_replies;
pub(super) mod outcomes;
pub(super) mod table;

use std::{sync::Arc, time::Duration};

use mizuya_store::{
    commands::{Access, request::CallAction},
    partition::Partition,
    version::PartitionEpoch,
};
use parking_lot::Mutex;

use self::{
    fences::Fences,
    table::{Commands, Forwards, OpenForward},
};
use super::{Envelope, NOT_NOW, delayed::Delayed, near_cache::NearCache, queue::Queues};
use crate::{
    call::CallContext,
    membership::member::MemberName,
    peers::outbox::Outbox,
    protocol::{
        message::{Forward, Forwarded, Message},
        origin::{Origin, Sender, WHOLE_REPLY},
    },
    replica::errors::overloaded,
    topology::Routing,
};

/// A command takes at most two hops: to a member that isn't the primary, and from there to the primary.
pub(super) const MAX_HOPS: u8 = 2;
/// Maximum number of forwards in flight.
pub(super) const MAX_FORWARDS: usize = 65_536;
/// The values of a list get as much credit as this many replies.
const LIST_CREDITS: usize = 4;
/// How long a forward may stay without an answer.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(6);

/// A partition's primary, as far as this member knows.
pub(super) struct Owner {
    pub(super) primary: MemberName,
    /// The partition's epoch.
    pub(super) since: PartitionEpoch,
    /// Counter of the topology that names this primary.
    pub(super) epoch: u64,
}

impl Owner {
    /// Returns `None` unless the partition has a live primary.
    pub(super) fn of(partition: Partition, routing: &Routing) -> Option<Self> {
        let topology = routing.topology.as_ref()?;
        let assignment = topology.assignment(partition);
        let member = topology.member(assignment.primary()?).filter(|member| member.state.is_live())?;
        Some(Self { primary: member.name.clone(), since: assignment.epoch, epoch: routing.epoch })
    }
}

/// Sends requests to other members, and tracks them so that later requests stay in order. When a forward ends, it
/// answers the request or queues it again.
pub(super) struct Forwarder<'a> {
    pub(super) forwards: &'a Mutex<Forwards>,
    pub(super) fences: &'a Fences,
    pub(super) queues: &'a Queues,
    pub(super) near_cache: &'a NearCache,
    pub(super) delayed: &'a Delayed,
}

impl Forwarder<'_> {
    /// Forwards a request, or rejects it if it has too many hops or too many forwards are in flight. Returns it as
    /// `Err` if it can't be sent now, or if there is no return stream for the reply.
    #[expect(clippy::result_large_err, reason = "the request is given back, which a box would make slower")]
    pub(super) fn forward(
        &self,
        mut request: Envelope,
        owner: Owner,
        cx: &mut CallContext<'_>,
    ) -> Result<(), Envelope> {
        let Owner { primary, since, epoch } = owner;
        let hops = match &request.origin {
            Origin::Client(_) | Origin::Node(_) => 1,
            Origin::Peer { hops, .. } => hops.saturating_add(1),
        };
        if hops > MAX_HOPS {
            self.not_executed(request, epoch, cx);
            return Ok(());
        }
        let keeps_order = request.keeps_order();
        let mut forwards = self.forwards.lock();
        if forwards.unanswered() >= MAX_FORWARDS && request.call().is_none() {
            drop(forwards);
            cx.reply(request.origin, overloaded());
            return Ok(());
        }
        let Some((via, outbox)) = self.next_hop(&request, &primary, hops, cx) else {
            drop(forwards);
            // The sender may be able to reach the primary directly, if this member can't.
            let is_unreachable = !cx.shared.outboxes.outbox(&primary).accepts_commands();
            // This member's forwards to a former primary may in turn wait there for this request.
            let may_deadlock = request.epoch < epoch && !mutant!("former_primaries_wait_for_each_other");
            if hops == MAX_HOPS && (is_unreachable || may_deadlock) {
                self.not_executed(request, epoch, cx);
                return Ok(());
            }
            return Err(request);
        };
        request.relayed |= via != primary;
        debug_assert!(via == primary || hops == 1, "rule F1: the relay {via} would add a third hop");
        let id = forwards.next_id();
        let number = forwards.sent() + 1;
        let read = self.near_cache.forwarded(&request, number, since, cx.now());
        let Envelope { partition, options, body, hot, origin, accepts_long_reply, .. } = &request;
        let wants_near_cache = *hot && via == primary;
        let credits = if request.is_list() { LIST_CREDITS } else { 1 };
        let reply_credit =
            if *accepts_long_reply { forwards.credits.reserve(credits) * credits as u32 } else { WHOLE_REPLY };
        let generation = cx.shared.config.identity.generation;
        let forward = Forward {
            id,
            epoch,
            hops,
            partition: *partition,
            options: *options,
            body: body.clone(),
            wants_near_cache,
            reply_credit,
            request: mutant!("repeated_read_counts_as_another_reader", origin.request(generation), id),
            connection: origin.connection(generation),
            token: request.token.unwrap_or_else(|| self.fences.own_token()),
        };
        // Under the lock, so that commands leave in the order of their ids.
        if !outbox.push(Message::Forward(forward)) {
            forwards.credits.release(reply_credit);
            return Err(request);
        }
        forwards.last_id = id;
        // A read of this partition may be in flight, and is now unsafe to retry.
        if request.access() == Access::Write && self.queues.has_forwards(*partition) {
            forwards.later_commands.add(id, origin.sender(), *partition);
        }
        cx.effects.wake_peer(&via);
        if keeps_order {
            let is_direct = via == primary || mutant!("later_request_overtakes_a_relayed_one");
            self.queues.forwarded(*partition, is_direct.then_some(&outbox));
        }
        let deadline = cx.now() + FORWARD_TIMEOUT;
        let open = OpenForward { request, via, deadline, read, reply_credit, is_forgotten: false };
        let former = forwards.open.insert(id, open);
        debug_assert!(former.is_none(), "rule F1: two forwards have the id {id}");
        forwards.check_invariants();
        Ok(())
    }

    /// Returns the primary, or a relay if the primary is unreachable (rule F3, relayed commands), or `None` if there
    /// is no route now.
    fn next_hop(
        &self,
        request: &Envelope,
        primary: &MemberName,
        hops: u8,
        cx: &CallContext<'_>,
    ) -> Option<(MemberName, Arc<Outbox>)> {
        let outbox = cx.shared.outboxes.outbox(primary);
        let follows_others = request.keeps_order() && self.queues.has_forwards(request.partition);
        if follows_others && !self.queues.forwards_go_to(request.partition, &outbox) {
            return None;
        }
        if outbox.is_connected() {
            // A commit is already decided, so a paused primary should find it when it resumes.
            let is_commit = || request.call().is_some_and(|call| matches!(call.action, CallAction::Commit { .. }));
            return (outbox.accepts_commands() || is_commit()).then(|| (primary.clone(), outbox));
        }
        if follows_others || request.relayed || hops >= MAX_HOPS {
            return None;
        }
        let via = cx.relay_to(primary)?;
        let outbox = cx.shared.outboxes.outbox(&via);
        outbox.is_connected().then_some((via, outbox))
    }

    /// Returns a forwarded request to its sender, which retries once its topology has reached `epoch`. A step of an
    /// isolated command is declined instead.
    pub(super) fn not_executed(&self, request: Envelope, epoch: u64, cx: &mut CallContext<'_>) {
        if !request.keeps_order() {
            cx.reply(request.origin, NOT_NOW);
        } else if let Origin::Peer { name, id, .. } = request.origin {
            self.queues.set_returned(request.partition, &name, epoch);
            cx.send(&name, Message::Forwarded { id, outcome: Forwarded::NotExecuted(epoch) });
        }
    }

    /// Counts each command as in flight until `Queues::forward_ended`, and records the writes that make earlier reads
    /// unsafe to retry (rule F2, order of commands).
    pub(super) fn register_in_flight(&self, commands: &Commands, first_id: u64, to: &Outbox, forwards: &mut Forwards) {
        for (entry, index) in commands.entries.iter().zip(0..) {
            if entry.command.access == Access::Write
                && self.queues.has_forwards(entry.partition)
                && !mutant!("read_is_repeated_after_a_write_of_its_batch")
            {
                let sender = Sender::Connection(entry.request_id.connection);
                forwards.later_commands.add(first_id.wrapping_add(index), sender, entry.partition);
            }
            self.queues.forwarded(entry.partition, Some(to));
        }
    }
}
