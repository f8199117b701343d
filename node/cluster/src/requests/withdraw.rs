//! Takes waiting requests out of their queues: those whose client has given up (rule C10, late writes), and those of
//! other members for which there is no memory (rule M7, room).

use std::collections::BTreeMap;

use mizuya_store::{
    clock::Millis,
    commands::command_table::Command,
    entries::{MIN_ADOPTED_VALUE, MIN_SHARED_VALUE},
    partition::Partition,
};

use super::{Envelope, LATE_AFTER, Requests, queue::Lanes};
use crate::{
    call::CallContext,
    membership::member::MemberName,
    protocol::{
        message::{Forwarded, Message},
        origin::Origin,
    },
    replica::errors::{given_up, growing_too_fast, not_begun},
};

/// A request of this size is the only unanswered one of its connection, or the last (rule M7, room).
pub const LONG_REQUEST: usize = MIN_ADOPTED_VALUE;

impl Requests {
    /// Fails the requests for which a client has waited in vain before it closed its connection. The repetition of such
    /// a write through another member could overtake it, and a slow read would only waste time.
    pub(crate) fn cancel_requests_of(&self, connection: u64, closed: Millis, cx: &mut CallContext<'_>) {
        let is_given_up = |request: &Envelope| {
            matches!(request.origin, Origin::Client(id) if id.connection == connection)
                && request.keeps_order()
                && closed >= request.arrived + LATE_AFTER
        };
        for request in self.withdraw(|lanes| lanes.extract_queued(|it| is_given_up(it) && it.is_plain_write())) {
            cx.reply(request.origin, not_begun(request.partition));
        }
        self.cancel_waiters(is_given_up, cx);
        let mut ids_by_peer: BTreeMap<MemberName, Vec<u64>> = BTreeMap::new();
        for (id, peer, sent) in self.forwards.lock().of_connection(connection) {
            if closed >= sent + LATE_AFTER {
                ids_by_peer.entry(peer.clone()).or_default().push(id);
            }
        }
        for (peer, ids) in ids_by_peer {
            cx.send(&peer, Message::GivenUp(ids));
        }
    }

    /// Fails the waiters among these forwards of another member.
    pub(crate) fn receive_given_up(&self, from: &MemberName, mut ids: Vec<u64>, cx: &mut CallContext<'_>) {
        ids.sort_unstable();
        let is_listed = |request: &Envelope| request.id_at(from).is_some_and(|id| ids.binary_search(&id).is_ok());
        self.cancel_waiters(|request| request.keeps_order() && is_listed(request), cx);
    }

    fn cancel_waiters(&self, is_given_up: impl Fn(&Envelope) -> bool, cx: &mut CallContext<'_>) {
        let is_cancelled = |request: &Envelope| is_given_up(request) && !mutant!("waiter_outlasts_its_client");
        for request in self.withdraw(|lanes| lanes.for_locks.extract(is_cancelled, cx)) {
            cx.reply(request.origin, given_up());
        }
    }

    /// Gives a [long](LONG_REQUEST) forward back if it has to wait, because its sender has a copy anyway.
    pub(super) fn return_long(&self, partition: Partition, from: &MemberName, id: u64, cx: &mut CallContext<'_>) {
        let is_it = |request: &Envelope| request.keeps_order() && request.id_at(from) == Some(id);
        let Some(request) = self.queues.change(partition, |lanes| lanes.extract(is_it, cx)).pop() else { return };
        // The next part of an `MSET` may be on its way, and would overtake a repetition.
        if request.command.is_some_and(Command::is_split_by_key) {
            cx.reply(request.origin, growing_too_fast());
        } else {
            cx.send(from, Message::Forwarded { id, outcome: Forwarded::NotExecuted(request.epoch) });
        }
    }

    /// Refuses the waiting requests of other members, except for short ones. Each member limits only its own.
    pub(crate) fn shed_forwards(&self, cx: &mut CallContext<'_>) {
        let is_shed = |request: &Envelope| {
            matches!(request.origin, Origin::Peer { .. })
                && request.keeps_order()
                && request.body.size() >= MIN_SHARED_VALUE
        };
        for request in self.withdraw(|lanes| lanes.extract(is_shed, cx)) {
            cx.reply(request.origin, growing_too_fast());
        }
    }

    /// Returns what `extract` takes from the queues of all partitions.
    fn withdraw(&self, extract: impl Fn(&mut Lanes) -> Vec<Envelope>) -> Vec<Envelope> {
        let waiting = self.queues.partitions_in_turn().filter(|partition| !self.queues.is_empty(*partition));
        waiting.flat_map(|partition| self.queues.change(partition, &extract)).collect()
    }
}

impl Envelope {
    /// Returns the id of the forward, if `peer` has sent it.
    fn id_at(&self, peer: &MemberName) -> Option<u64> {
        match &self.origin {
            Origin::Peer { name, id, .. } if name == peer => Some(*id),
            _ => None,
        }
    }
}
