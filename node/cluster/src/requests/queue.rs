//! Requests that can be neither executed nor passed on yet: they wait in their order, for a bounded time (rule F2,
//! order of commands; rule T2, commits).
//!
//! A request for a partition for which others wait goes behind them. So one connection's requests for one partition are never
//! executed in another order than they came in. Requests that another member has passed on come first: one of them may be the
//! very request that the others wait for, on its way back from a former primary.
//!
//! Requests that wait for a locked key are apart, and hold up only their own connection and new locks on their keys (rule X6, waiters).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::{AtomicUsize, Ordering},
};

use mizuya_store::{
    clock::Millis,
    commands::request::{AttemptId, CallAction, KeySet},
    partition::Partition,
    resp::{Declined, Reply},
};
use parking_lot::Mutex;

use super::{Envelope, NOT_NOW, Requests, overloaded};
use crate::{call::CallContext, membership::member::MemberName, origin::Origin, replica::errors::still_locked};

/// Most requests that wait, over all partitions.
const MAX_QUEUED: usize = 65_536;
/// Work, in nanoseconds, after which the rest of the queues waits for the next call. Timers and heartbeats wait for the caller.
const MAX_WORK_PER_CALL: usize = 20_000_000;

pub(super) struct Queued {
    pub(super) request: Envelope,
    /// How long it may wait.
    pub(super) deadline: Millis,
    /// It needs a topology with at least this counter.
    pub(super) epoch: u64,
}

/// Why a request comes back from [`Requests::serve`].
pub(super) enum NotServed {
    /// Nothing of its partition can be served now.
    Later(Queued),
    /// It waits for these keys. None: it waits behind a request of its connection.
    Locked(Queued, KeySet),
}

/// The requests that wait for locks, in the order of arrival.
#[derive(Default)]
pub(super) struct Waiters {
    requests: Vec<(Queued, KeySet)>,
    /// Of all of them together.
    keys: KeySet,
    connections: BTreeSet<u64>,
}

impl Waiters {
    pub(super) fn keys(&self) -> &KeySet {
        &self.keys
    }

    pub(super) fn has_connection_of(&self, request: &Envelope, cx: &CallContext<'_>) -> bool {
        !self.connections.is_empty()
            && self.connections.contains(&request.origin.connection(cx.shared.config.identity.generation))
            && !mutant!("command_overtakes_a_waiter_of_its_connection")
    }

    fn push(&mut self, queued: Queued, keys: KeySet, cx: &CallContext<'_>) {
        self.keys.extend(&keys);
        if queued.request.call().is_none() {
            self.connections.insert(queued.request.origin.connection(cx.shared.config.identity.generation));
        }
        self.requests.push((queued, keys));
    }

    /// Takes out the `Lock` of an attempt that has ended. It would keep its keys for a whole lease.
    fn remove(&mut self, attempt: AttemptId) -> Option<Queued> {
        let is_of_it = |(queued, _): &(Queued, _)| queued.request.call().is_some_and(|call| call.attempt == attempt);
        Some(self.requests.remove(self.requests.iter().position(is_of_it)?).0)
    }
}

/// One queue a partition.
pub(super) struct Queues {
    by_partition: Box<[Queue]>,
    total: AtomicUsize,
    /// The partition whose queue is served first, so that one with slow commands starves no other.
    first: AtomicUsize,
}

#[derive(Default)]
struct Queue {
    lanes: Mutex<Lanes>,
    /// Number of requests in the lanes, to be read without the lock.
    length: AtomicUsize,
    /// Number of this partition's forwards without an answer.
    forwards: AtomicUsize,
    open_forwards: Mutex<OpenForwards>,
    /// By the peer that had sent them: the counter of the topology with which requests were last returned.
    returned: Mutex<BTreeMap<MemberName, u64>>,
}

/// Where a partition's forwards without an answer are.
#[derive(Clone, Default)]
pub(super) enum OpenForwards {
    #[default]
    None,
    /// At its primary.
    To(MemberName),
    /// One is at a third member (rule F3, relays).
    Relay,
}

/// Each in the order of arrival.
#[derive(Default)]
struct Lanes {
    from_peers: VecDeque<Queued>,
    from_clients: VecDeque<Queued>,
    for_locks: Waiters,
}

impl Lanes {
    fn len(&self) -> usize {
        self.from_peers.len() + self.from_clients.len() + self.for_locks.requests.len()
    }

    /// In the order in which they are served, after those that wait for locks.
    fn in_order(&mut self) -> [&mut VecDeque<Queued>; 2] {
        [&mut self.from_peers, &mut self.from_clients]
    }

    /// Keeps a request until its partition is served. A call is declined instead: its owner releases its locks and begins again.
    fn keep(&mut self, queued: Queued, cx: &mut CallContext<'_>) {
        if queued.request.keeps_order() { self.insert(queued) } else { cx.reply(queued.request.origin, NOT_NOW) }
    }

    /// Whether nothing is served before this request.
    fn is_next(&self, queued: &Queued) -> bool {
        self.from_peers.is_empty() && (self.from_clients.is_empty() || is_from_peer(queued))
    }

    /// A request may have been sent to another member and come back: it takes the place that it had.
    fn insert(&mut self, queued: Queued) {
        let lane = if is_from_peer(&queued) { &mut self.from_peers } else { &mut self.from_clients };
        let place = lane.partition_point(|other| other.request.order <= queued.request.order);
        lane.insert(place, queued);
    }
}

impl Queues {
    pub(super) fn new(partitions: u16) -> Self {
        Self {
            by_partition: (0..partitions).map(|_| Queue::default()).collect(),
            total: AtomicUsize::new(0),
            first: AtomicUsize::new(0),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self, partition: Partition) -> bool {
        self.by_partition[partition.index()].length.load(Ordering::Acquire) == 0
    }

    /// Whether forwards of this partition are without an answer.
    pub(super) fn has_forwards(&self, partition: Partition) -> bool {
        self.by_partition[partition.index()].forwards.load(Ordering::Acquire) > 0
    }

    pub(super) fn open_forwards(&self, partition: Partition) -> OpenForwards {
        self.by_partition[partition.index()].open_forwards.lock().clone()
    }

    /// Whether a request may be sent directly to `primary` now without overtaking another one. To be called while the forwards
    /// are locked.
    pub(super) fn is_clear_for(&self, partition: Partition, primary: &MemberName) -> bool {
        // In this order: a returned request is queued before its forward ends.
        let takes_same_way = !self.has_forwards(partition)
            || match &*self.by_partition[partition.index()].open_forwards.lock() {
                OpenForwards::None => true,
                OpenForwards::To(member) => member == primary,
                OpenForwards::Relay => false,
            };
        takes_same_way && self.is_empty(partition)
    }

    /// Counts a forward to `primary`, or with none to a third member. To be called while the forwards are locked.
    pub(super) fn forwarded(&self, partition: Partition, primary: Option<&MemberName>) {
        let queue = &self.by_partition[partition.index()];
        let mut open = queue.open_forwards.lock();
        if queue.forwards.fetch_add(1, Ordering::AcqRel) == 0 {
            *open = primary.cloned().map_or(OpenForwards::Relay, OpenForwards::To);
        }
    }

    /// A forward was answered or given up. Returns whether it was the last one.
    pub(super) fn forward_ended(&self, partition: Partition) -> bool {
        let queue = &self.by_partition[partition.index()];
        let mut open = queue.open_forwards.lock();
        let last = queue.forwards.fetch_sub(1, Ordering::AcqRel) == 1;
        if last {
            *open = OpenForwards::None;
        }
        last
    }

    /// A peer's request is returned. It sends it again when it has a topology with this counter.
    pub(super) fn set_returned(&self, partition: Partition, to: &MemberName, epoch: u64) {
        let mut returned = self.by_partition[partition.index()].returned.lock();
        let known = returned.entry(to.clone()).or_default();
        *known = epoch.max(*known);
    }

    /// If a peer sent a request with this topology before it knew that earlier ones were returned: the topology that it needs.
    pub(super) fn needed_by(&self, partition: Partition, from: &MemberName, epoch: u64) -> Option<u64> {
        let returned = self.by_partition[partition.index()].returned.lock();
        returned.get(from).copied().filter(|needed| epoch < *needed)
    }

    /// Changes a queue under its lock, and counts what is in it afterwards.
    fn change<T>(&self, partition: Partition, change: impl FnOnce(&mut Lanes) -> T) -> T {
        let queue = &self.by_partition[partition.index()];
        let mut lanes = queue.lanes.lock();
        let before = lanes.len();
        let result = change(&mut lanes);
        self.total.fetch_add(lanes.len(), Ordering::Relaxed);
        self.total.fetch_sub(before, Ordering::Relaxed);
        queue.length.store(lanes.len(), Ordering::Release);
        result
    }

    fn is_full(&self) -> bool {
        self.total.load(Ordering::Relaxed) >= MAX_QUEUED
    }
}

impl Requests {
    /// Serves a request after those that wait for its partition.
    pub(super) fn serve_in_order(&self, queued: Queued, cx: &mut CallContext<'_>) {
        if !self.queues.is_empty(queued.request.partition) || !queued.request.keeps_order() {
            return self.serve_behind_queue(queued, cx);
        }
        match self.serve(queued, &Waiters::default(), cx) {
            Ok(()) => {}
            Err(NotServed::Later(queued)) => self.enqueue(queued, cx),
            Err(NotServed::Locked(queued, _)) => self.serve_behind_queue(queued, cx),
        }
    }

    /// The same under the lock of the queue. Whoever ends a lock takes that too, so no waiter misses it.
    pub(super) fn serve_behind_queue(&self, queued: Queued, cx: &mut CallContext<'_>) {
        let is_full = self.queues.is_full();
        self.queues.change(queued.request.partition, |lanes| {
            let last_call =
                queued.request.call().filter(|call| matches!(call.action, CallAction::Commit | CallAction::Release));
            let ends = last_call.is_some();
            if let Some(lock) = last_call.and_then(|call| lanes.for_locks.remove(call.attempt)) {
                cx.reply(lock.request.origin, Reply::Declined(Declined::Aborted));
            }
            // Those before it may have been served meanwhile.
            let is_next = lanes.is_next(&queued) || !queued.request.keeps_order();
            let result = if is_next { self.serve(queued, &lanes.for_locks, cx) } else { Err(NotServed::Later(queued)) };
            match result {
                Ok(()) if ends => self.serve_waiters(lanes, cx),
                Ok(()) => {}
                Err(NotServed::Later(queued) | NotServed::Locked(queued, _)) if is_full => {
                    cx.reply(queued.request.origin, overloaded());
                }
                Err(NotServed::Later(queued)) => lanes.keep(queued, cx),
                Err(NotServed::Locked(queued, keys)) => lanes.for_locks.push(queued, keys, cx),
            }
        });
    }

    pub(super) fn enqueue(&self, queued: Queued, cx: &mut CallContext<'_>) {
        if self.queues.is_full() {
            return cx.reply(queued.request.origin, overloaded());
        }
        // Nobody else would repeat a `Release` that a broken stream has lost, and its keys would stay locked for a whole lease.
        let is_release = queued.request.call().is_some_and(|call| call.action == CallAction::Release);
        self.queues.change(queued.request.partition, |lanes| {
            if is_release { lanes.insert(queued) } else { lanes.keep(queued, cx) }
        });
    }

    /// Serves the requests whose keys are no longer locked, and gives up those that have waited for too long.
    fn serve_waiters(&self, lanes: &mut Lanes, cx: &mut CallContext<'_>) {
        let mut former = std::mem::take(&mut lanes.for_locks).requests.into_iter();
        for (queued, keys) in former.by_ref() {
            // A script would run up to its locked key once more. A `Lock` has to learn of a handover.
            let is_locked = || cx.shared.partitions.lock(queued.request.partition).is_locked(&keys, cx.now());
            let result = if keys.conflicts_with(&lanes.for_locks.keys) || queued.request.call().is_none() && is_locked()
            {
                Err(NotServed::Locked(queued, keys))
            } else {
                self.serve(queued, &lanes.for_locks, cx)
            };
            match result {
                Ok(()) => {}
                Err(NotServed::Locked(queued, _)) if cx.now() >= queued.deadline => {
                    let is_call = queued.request.call().is_some();
                    let reply = if is_call {
                        Reply::Declined(Declined::Conflict)
                    } else {
                        still_locked(queued.request.partition)
                    };
                    cx.reply(queued.request.origin, reply);
                }
                Err(NotServed::Locked(queued, keys)) => lanes.for_locks.push(queued, keys, cx),
                Err(NotServed::Later(queued)) => {
                    lanes.keep(queued, cx);
                    break;
                }
            }
        }
        former.for_each(|(queued, _)| lanes.keep(queued, cx));
    }

    /// Serves what can be served now in all partitions.
    pub(crate) fn serve_all_queues(&self, cx: &mut CallContext<'_>) {
        let first = self.queues.first.load(Ordering::Relaxed);
        for number in (first..self.queues.by_partition.len()).chain(0..first) {
            let partition = Partition(number as u16);
            if self.queues.is_empty(partition) {
                continue;
            }
            if cx.effects.work > MAX_WORK_PER_CALL {
                return self.queues.first.store(number, Ordering::Relaxed);
            }
            self.serve_queue(partition, cx);
        }
    }

    /// A copy has confirmed changes, so the log may have capacity for the next write.
    pub(crate) fn on_log_capacity(&self, partition: Partition, cx: &mut CallContext<'_>) {
        if !self.queues.is_empty(partition) {
            self.serve_queue(partition, cx);
        }
    }

    /// Serves what waits for a partition and can be served now, and gives up what has waited for too long.
    pub(super) fn serve_queue(&self, partition: Partition, cx: &mut CallContext<'_>) {
        let mut overdue = Vec::new();
        self.queues.change(partition, |lanes| {
            // First what can be served, even if it is late: if this process itself stood still, nobody else is to blame.
            self.serve_waiters(lanes, cx);
            let Lanes { from_peers, from_clients, for_locks } = lanes;
            for lane in [from_peers, from_clients] {
                while cx.effects.work <= MAX_WORK_PER_CALL
                    && let Some(first) = lane.pop_front()
                {
                    match self.serve(first, for_locks, cx) {
                        Ok(()) => {}
                        Err(NotServed::Locked(first, keys)) => for_locks.push(first, keys, cx),
                        Err(NotServed::Later(first)) => {
                            lane.push_front(first);
                            break;
                        }
                    }
                }
            }
            for lane in lanes.in_order() {
                let (late, rest): (VecDeque<_>, VecDeque<_>) =
                    std::mem::take(lane).into_iter().partition(|queued| cx.now() >= queued.deadline);
                *lane = rest;
                overdue.extend(late);
            }
        });
        for queued in overdue {
            let reply = Self::timeout_error(partition, cx);
            cx.reply(queued.request.origin, reply);
        }
    }
}

fn is_from_peer(queued: &Queued) -> bool {
    matches!(queued.request.origin, Origin::Peer { .. }) && !mutant!("returned_commands_wait_behind_later_ones")
}

#[cfg(test)]
mod tests {
    use mizuya_store::commands::request::Request;

    use super::*;
    use crate::origin::RequestId;

    fn queued(order: u64, from_peer: bool) -> Queued {
        let peer = Origin::Peer {
            name: MemberName::from("b"),
            id: order,
            hops: 1,
            wants_near_cache: false,
            reply_credit: u32::MAX,
            request: order,
            connection: 1,
            no_touch: false,
        };
        let client = Origin::Client(RequestId { connection: 1, request: order, part: 0 });
        let origin = if from_peer { peer } else { client };
        let request = Envelope::new(origin, Partition(0), None, Request::KillScripts, order);
        Queued { request, deadline: Millis(0), epoch: 0 }
    }

    #[test]
    fn a_request_that_comes_back_takes_the_place_that_it_had() {
        let mut lanes = Lanes::default();
        let came = [(10, true), (12, true), (5, false), (7, false)];
        let come_back = [(8, true), (6, false), (11, true), (4, false), (13, true), (9, false)];
        for (order, from_peer) in came.into_iter().chain(come_back) {
            lanes.insert(queued(order, from_peer));
        }
        let orders = lanes.in_order().map(|lane| lane.iter().map(|queued| queued.request.order).collect::<Vec<_>>());
        assert_eq!(orders, [vec![8, 10, 11, 12, 13], vec![4, 5, 6, 7, 9]]);
    }
}
