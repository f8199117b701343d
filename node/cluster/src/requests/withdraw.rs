//! Takes waiting requests out of their queues: those whose client has given up (rule C10, late writes), and those for
//! which there is no memory (rule M7, room).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mizuya_store::{clock::Millis, commands::request::LONG_REQUEST, entries::MIN_SHARED_VALUE, partition::Partition};

use super::{Envelope, LATE_AFTER, Requests, queue::Lanes};
use crate::{
    budget::headroom::Shedding,
    call::CallContext,
    membership::member::MemberName,
    protocol::{
        message::{Forwarded, Message},
        origin::Origin,
    },
    replica::errors::{given_up, growing_too_fast, not_begun},
    task_resources::slow_tasks::MAX_WAIT,
};

/// The long forwards that wait on their senders.
#[derive(Default)]
pub(super) struct DroppedForwards {
    queue: VecDeque<DroppedForward>,
    /// The member whose repeated forward may wait here, if it arrives by this time.
    invited: Option<(MemberName, Millis)>,
}

impl DroppedForwards {
    pub(super) fn count(&self) -> usize {
        self.queue.len()
    }
}

/// A forward that was not executed, and whose sender doesn't know that yet.
struct DroppedForward {
    from: MemberName,
    id: u64,
    until: Millis,
}

impl Requests {
    /// Fails the requests for which a client has waited in vain before it closed its connection. The repetition of such
    /// a write through another member could overtake it, and a slow read would only waste time.
    pub(crate) fn cancel_requests_of(&self, connection: u64, closed: Millis, cx: &mut CallContext<'_>) {
        let was_awaited = |arrived: Millis| closed >= arrived + LATE_AFTER;
        let is_given_up = |it: &Envelope| it.is_of_client(connection) && it.keeps_order() && was_awaited(it.arrived);
        for request in self.withdraw(|lanes| lanes.extract_queued(|it| is_given_up(it) && it.is_plain_write())) {
            cx.reply(request.origin, not_begun(request.partition));
        }
        self.cancel_waiters(is_given_up, cx);
        self.prolong_waiters(|it| it.is_of_client(connection));
        let mut ids_by_peer: BTreeMap<MemberName, [Vec<u64>; 2]> = BTreeMap::new();
        for (id, peer, sent) in self.forwards.lock().of_connection(connection) {
            let [ids, unawaited] = ids_by_peer.entry(peer.clone()).or_default();
            if was_awaited(sent) { ids } else { unawaited }.push(id);
        }
        for (peer, [ids, unawaited]) in ids_by_peer {
            cx.send(&peer, Message::GivenUp { ids, unawaited });
        }
    }

    /// Does the same for these forwards of another member.
    pub(crate) fn receive_given_up(
        &self,
        from: &MemberName,
        ids: Vec<u64>,
        unawaited: Vec<u64>,
        cx: &mut CallContext<'_>,
    ) {
        let [ids, unawaited] = [ids, unawaited].map(BTreeSet::from_iter);
        let is_in = |ids: &BTreeSet<u64>, request: &Envelope| request.id_at(from).is_some_and(|id| ids.contains(&id));
        self.cancel_waiters(|request| request.keeps_order() && is_in(&ids, request), cx);
        self.prolong_waiters(|request| is_in(&unawaited, request));
    }

    /// Lets the writes of a client that has left at once wait as long as a task may, because it could not repeat them.
    fn prolong_waiters(&self, is_unawaited: impl Fn(&Envelope) -> bool) {
        for partition in self.queues.waiting_partitions().filter(|_| !mutant!("unawaited_write_is_refused")) {
            self.queues.change(partition, |lanes| {
                let requests = lanes.for_locks.requests.iter_mut().map(|(request, _)| request);
                for request in requests.filter(|request| request.is_plain_write() && is_unawaited(request)) {
                    request.deadline = request.arrived + MAX_WAIT;
                }
            });
        }
    }

    fn cancel_waiters(&self, is_given_up: impl Fn(&Envelope) -> bool, cx: &mut CallContext<'_>) {
        let is_cancelled = |request: &Envelope| is_given_up(request) && !mutant!("waiter_outlasts_its_client");
        for request in self.withdraw(|lanes| lanes.for_locks.extract(is_cancelled, cx)) {
            cx.reply(request.origin, given_up());
        }
    }

    /// Drops a [long](LONG_REQUEST) forward if it has to wait, because its sender has a copy anyway. One that is
    /// repeated stays, or the long writes of this node's own clients would always be first.
    pub(super) fn drop_long(&self, partition: Partition, from: &MemberName, id: u64, cx: &mut CallContext<'_>) {
        let is_invited = self.dropped.lock().invited.take_if(|(member, _)| member == from).is_some();
        if is_invited && !mutant!("repeated_forward_is_dropped_again") {
            return;
        }
        let is_it = |request: &Envelope| request.keeps_order() && request.id_at(from) == Some(id);
        if !self.queues.change(partition, |lanes| lanes.extract(is_it, cx)).is_empty() {
            self.return_later(from, id, cx.now());
        }
    }

    /// Records a forward that was dropped, or skipped unread.
    pub(crate) fn return_later(&self, from: &MemberName, id: u64, now: Millis) {
        self.dropped.lock().queue.push_back(DroppedForward { from: from.clone(), id, until: now + Shedding::STALL });
    }

    /// Lets the senders repeat the dropped forwards: the oldest one if there is room, and all that have waited long.
    pub(super) fn return_dropped(&self, cx: &mut CallContext<'_>) {
        let mut has_room = !cx.shared.partitions.room.is_full();
        let DroppedForwards { queue, invited } = &mut *self.dropped.lock();
        invited.take_if(|(_, until)| cx.now() >= *until);
        while let Some(next) = queue.pop_front_if(|next| std::mem::take(&mut has_room) || cx.now() >= next.until) {
            invited.get_or_insert_with(|| (next.from.clone(), cx.now() + Shedding::STALL));
            cx.send(&next.from, Message::Forwarded { id: next.id, outcome: Forwarded::NotExecuted(0) });
        }
    }

    /// Refuses the waiting requests that hold much, and frees the copies of long forwards. For the requests of other
    /// members, less counts as much, because each member limits only its own.
    pub(crate) fn shed_requests(&self, cx: &mut CallContext<'_>) {
        let is_shed = |request: &Envelope| {
            let least = if matches!(request.origin, Origin::Peer { .. }) { MIN_SHARED_VALUE } else { LONG_REQUEST };
            request.keeps_order() && request.body.size() >= least
        };
        for request in self.withdraw(|lanes| lanes.extract(is_shed, cx)) {
            cx.reply(request.origin, growing_too_fast());
        }
        if !mutant!("long_forward_keeps_its_copy") {
            self.forwards.lock().forget_long_writes();
        }
    }

    /// Returns what `extract` takes from the queues of all partitions.
    fn withdraw(&self, extract: impl Fn(&mut Lanes) -> Vec<Envelope>) -> Vec<Envelope> {
        self.queues.waiting_partitions().flat_map(|partition| self.queues.change(partition, &extract)).collect()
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
