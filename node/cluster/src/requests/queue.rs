//! Queues for requests that can be neither executed nor forwarded yet. They wait in order, for a bounded time (rule F2,
//! order of commands; rule T2, commits).
//!
//! A request for a partition with a non-empty queue joins that queue, so a connection's requests for one partition are
//! never reordered. Requests that another member has forwarded have their own lane: one of them may be the request that
//! the queue waits for, returning from a former primary.
//!
//! Requests that wait for a locked key, for memory or for the CPU have their own lane. They block only their
//! connection, and new locks on their keys (rule X6, waiters).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::{AtomicU32, AtomicUsize, Ordering},
};

use mizuya_store::{
    commands::request::{AttemptId, CallAction, KeySet},
    partition::Partition,
};
use parking_lot::Mutex;

use super::{Envelope, NOT_NOW};
use crate::{
    call::CallContext, membership::member::MemberName, peers::outbox::Outbox, protocol::origin::Origin,
    replica::errors::overloaded, topology::Routing,
};

/// The most memory that a short request takes while it is queued.
const QUEUED_BYTES: usize = 1 << 10;
/// The [`Backlog::route`] of a forward that is at a relay (rule F3, relayed commands). No outbox has this number.
const RELAY: u32 = 0;

/// The requests that wait for locks, in the order of arrival.
#[derive(Default)]
pub(super) struct Waiters {
    pub(super) requests: Vec<(Envelope, KeySet)>,
    /// The keys of all waiters.
    keys: KeySet,
    connections: BTreeSet<u64>,
}

impl Waiters {
    pub(super) fn keys(&self) -> &KeySet {
        &self.keys
    }

    pub(super) fn has_connection_of(&self, request: &Envelope, cx: &CallContext<'_>) -> bool {
        !self.connections.is_empty()
            && self.connections.contains(&request.connection(cx))
            && !mutant!("command_overtakes_a_waiter_of_its_connection")
    }

    pub(super) fn push(&mut self, request: Envelope, keys: KeySet, cx: &CallContext<'_>) {
        debug_assert!(
            request.call().is_none_or(|call| matches!(call.action, CallAction::Lock(_))),
            "rule X3: a call other than Lock waits for locks in {:?}",
            request.partition
        );
        self.keys.extend(&keys);
        if request.call().is_none() {
            self.connections.insert(request.connection(cx));
        }
        self.requests.push((request, keys));
    }

    /// Removes the waiters that `is_taken` accepts.
    pub(super) fn extract(&mut self, is_taken: impl Fn(&Envelope) -> bool, cx: &CallContext<'_>) -> Vec<Envelope> {
        let taken: Vec<_> = self.requests.extract_if(.., |(it, _)| is_taken(it)).map(|(request, _)| request).collect();
        if !taken.is_empty() {
            std::mem::take(self).requests.into_iter().for_each(|(request, keys)| self.push(request, keys, cx));
        }
        taken
    }

    /// Lets the other connections go before the rest of this one's pipeline (rule M6, slow lane).
    pub(super) fn move_to_back(&mut self, connection: u64, cx: &CallContext<'_>) {
        let is_of_it =
            |(request, _): &mut (Envelope, _)| request.call().is_none() && request.connection(cx) == connection;
        let rest: Vec<_> = self.requests.extract_if(.., is_of_it).collect();
        self.requests.extend(rest);
    }

    /// Removes the `Lock` of a finished attempt, which would otherwise hold its keys for a whole lease.
    pub(super) fn remove(&mut self, attempt: AttemptId) -> Option<Envelope> {
        let is_of_it = |(request, _): &(Envelope, _)| request.call().is_some_and(|call| call.attempt == attempt);
        Some(self.requests.remove(self.requests.iter().position(is_of_it)?).0)
    }
}

/// One queue per partition.
pub(crate) struct Queues {
    by_partition: Box<[Queue]>,
    /// Apart from the queues, so that the few bytes that every command reads stay in the CPU cache.
    backlogs: Box<[Backlog]>,
    total: AtomicUsize,
    /// The partition whose queue is served first, so that one with slow commands starves no other.
    first: AtomicUsize,
}

#[derive(Default)]
struct Queue {
    lanes: Mutex<Lanes>,
    /// For each peer, the counter of the topology with which its requests were last returned.
    returned: Mutex<BTreeMap<MemberName, u64>>,
}

/// The requests of a partition that a later one must not overtake.
#[derive(Default)]
struct Backlog {
    /// Number of requests in the lanes.
    queued: AtomicU32,
    /// Number of forwards without an answer.
    forwards: AtomicU32,
    /// While there are forwards, the [`Outbox::number`] of the primary that they went to, or [`RELAY`]. Only used under
    /// the forward table's lock.
    route: AtomicU32,
}

/// A partition's queued requests. Each lane is in the order of arrival.
#[derive(Default)]
pub(super) struct Lanes {
    pub(super) from_peers: VecDeque<Envelope>,
    pub(super) from_clients: VecDeque<Envelope>,
    pub(super) for_locks: Waiters,
}

impl Lanes {
    fn len(&self) -> usize {
        self.from_peers.len() + self.from_clients.len() + self.for_locks.requests.len()
    }

    /// Returns the two ordinary lanes in serving order. Requests that wait for locks are served before both.
    fn in_order(&mut self) -> [&mut VecDeque<Envelope>; 2] {
        [&mut self.from_peers, &mut self.from_clients]
    }

    /// Queues a request until its partition is served. A call is declined instead, so that its owner releases its locks
    /// and retries.
    pub(super) fn keep(&mut self, request: Envelope, cx: &mut CallContext<'_>) {
        if request.keeps_order() { self.insert(request) } else { cx.reply(request.origin, NOT_NOW) }
    }

    /// Whether no request in the two ordinary lanes would be served before this one.
    pub(super) fn is_next(&self, request: &Envelope) -> bool {
        self.from_peers.is_empty() && (self.from_clients.is_empty() || is_from_peer(request))
    }

    /// Returns the [`Envelope::order`] below which clients' requests go before those of peers. A request that a peer
    /// has passed on may be the earlier one of such a client.
    pub(super) fn turn_of_peers(&self) -> u64 {
        let is_direct = |request: &Envelope| matches!(request.origin, Origin::Peer { hops: 1, .. });
        let may_wait = self.from_peers.iter().all(is_direct) && !mutant!("peers_starve_clients");
        self.from_peers.front().filter(|_| may_wait).map_or(0, |first| first.order)
    }

    /// Whether the request is a call that may bypass the queued requests (rule X5, lock holders). A call must not
    /// overtake a forward of its own connection, which may have timed out at its sender (rule F2, order of commands).
    pub(super) fn lets_call_pass(&self, request: &Envelope, cx: &CallContext<'_>) -> bool {
        let follows_forward = || {
            self.from_peers.iter().any(|queued| queued.connection(cx) == request.connection(cx))
                && !mutant!("call_overtakes_a_late_forward_of_its_connection")
        };
        !request.keeps_order() && (request.ends_attempt() || !follows_forward())
    }

    /// Inserts a request by its order, so that a request which another member has returned regains its position.
    fn insert(&mut self, request: Envelope) {
        debug_assert!(
            request.call().is_none_or(|call| call.action == CallAction::Release),
            "rule X5: a call waits in the queue of {:?}",
            request.partition
        );
        let lane = if is_from_peer(&request) { &mut self.from_peers } else { &mut self.from_clients };
        let place = lane.partition_point(|other| other.order <= request.order);
        lane.insert(place, request);
    }

    /// Removes the requests that `is_taken` accepts.
    pub(super) fn extract(&mut self, is_taken: impl Fn(&Envelope) -> bool, cx: &CallContext<'_>) -> Vec<Envelope> {
        let mut taken = self.for_locks.extract(&is_taken, cx);
        taken.extend(self.extract_queued(is_taken));
        taken
    }

    /// As [`Self::extract`], but leaves those that wait for locks.
    pub(super) fn extract_queued(&mut self, is_taken: impl Fn(&Envelope) -> bool) -> Vec<Envelope> {
        let mut taken = Vec::new();
        for lane in self.in_order().into_iter().filter(|lane| lane.iter().any(&is_taken)) {
            let (matching, rest): (VecDeque<_>, VecDeque<_>) = std::mem::take(lane).into_iter().partition(&is_taken);
            *lane = rest;
            taken.extend(matching);
        }
        taken
    }
}

impl Queues {
    pub(super) fn new(partitions: u16) -> Self {
        Self {
            by_partition: (0..partitions).map(|_| Queue::default()).collect(),
            backlogs: (0..partitions).map(|_| Backlog::default()).collect(),
            total: AtomicUsize::new(0),
            first: AtomicUsize::new(0),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self, partition: Partition) -> bool {
        self.backlogs[partition.index()].queued.load(Ordering::Acquire) == 0
    }

    /// Returns the number of this partition's forwards that are in flight.
    pub(super) fn forwards(&self, partition: Partition) -> u32 {
        self.backlogs[partition.index()].forwards.load(Ordering::Acquire)
    }

    pub(super) fn has_forwards(&self, partition: Partition) -> bool {
        self.forwards(partition) > 0
    }

    /// Whether this member is the partition's primary in the topology, and no earlier request is waiting.
    pub(super) fn can_execute_locally(&self, routing: &Routing, partition: Partition) -> bool {
        routing.is_primary_of(partition) && self.is_empty(partition) && !self.has_forwards(partition)
    }

    /// Whether all of the partition's in-flight forwards went directly to `primary`. The caller must hold the forward
    /// table's lock.
    pub(super) fn forwards_go_to(&self, partition: Partition, primary: &Outbox) -> bool {
        !self.has_forwards(partition)
            || self.backlogs[partition.index()].route.load(Ordering::Relaxed) == primary.number
    }

    /// Whether a request can be sent directly to `primary` without overtaking another. The caller must hold the forward
    /// table's lock.
    pub(super) fn is_clear_for(&self, partition: Partition, primary: &Outbox) -> bool {
        // Check the queue last, because a returned request is queued before its forward ends.
        self.forwards_go_to(partition, primary) && self.is_empty(partition)
    }

    /// Counts a forward to `primary`, or to a relay for `None`. The caller must hold the forward table's lock.
    pub(super) fn forwarded(&self, partition: Partition, primary: Option<&Outbox>) {
        let Backlog { forwards, route, .. } = &self.backlogs[partition.index()];
        let new = primary.map_or(RELAY, |outbox| outbox.number);
        if forwards.fetch_add(1, Ordering::AcqRel) == 0 {
            route.store(new, Ordering::Relaxed);
        } else {
            let former = route.load(Ordering::Relaxed);
            debug_assert!(former != RELAY, "rule F3: a forward follows a relayed one in {partition:?}");
            debug_assert!(former == new, "rule F2: a forward for {partition:?} takes another route");
        }
    }

    /// Records that a forward was answered or abandoned. Returns whether it was the last one.
    pub(super) fn forward_ended(&self, partition: Partition) -> bool {
        self.backlogs[partition.index()].forwards.fetch_sub(1, Ordering::AcqRel) == 1
    }

    /// Records that a peer's request was returned. The peer retries when it has a topology with this counter.
    pub(super) fn set_returned(&self, partition: Partition, to: &MemberName, epoch: u64) {
        let mut returned = self.by_partition[partition.index()].returned.lock();
        let known = returned.entry(to.clone()).or_default();
        *known = epoch.max(*known);
    }

    /// Returns the topology epoch that a peer needs, if it sent a request under `epoch` before it knew that earlier
    /// requests were returned.
    pub(super) fn needed_by(&self, partition: Partition, from: &MemberName, epoch: u64) -> Option<u64> {
        let returned = self.by_partition[partition.index()].returned.lock();
        returned.get(from).copied().filter(|needed| epoch < *needed)
    }

    /// Changes a queue under its lock, and updates its length.
    pub(super) fn change<T>(&self, partition: Partition, change: impl FnOnce(&mut Lanes) -> T) -> T {
        let mut lanes = self.by_partition[partition.index()].lanes.lock();
        let before = lanes.len();
        let result = change(&mut lanes);
        debug_assert!(
            lanes.from_clients.back().is_none_or(|last| !matches!(last.origin, Origin::Peer { .. })),
            "rule F2: a peer's request waits behind those of clients in {partition:?}"
        );
        self.total.fetch_add(lanes.len(), Ordering::Relaxed);
        self.total.fetch_sub(before, Ordering::Relaxed);
        self.backlogs[partition.index()].queued.store(lanes.len() as u32, Ordering::Release);
        result
    }

    pub(super) fn is_full(&self, cx: &CallContext<'_>) -> bool {
        self.count() >= cx.shared.partitions.room.share() / QUEUED_BYTES
    }

    /// Queues a request, or rejects it with `OVERLOADED` if the queues are full. Calls other than `Release` are
    /// declined.
    pub(super) fn enqueue(&self, request: Envelope, cx: &mut CallContext<'_>) {
        if self.is_full(cx) {
            return cx.reply(request.origin, overloaded());
        }
        // No other code retries a `Release` that a broken stream has lost, and its keys would stay locked for a whole
        // lease.
        let is_release = request.call().is_some_and(|call| call.action == CallAction::Release);
        self.change(
            request.partition,
            |lanes| {
                if is_release { lanes.insert(request) } else { lanes.keep(request, cx) }
            },
        );
    }

    /// Returns the partitions that have a queue, beginning with the one that is served first.
    pub(super) fn waiting_partitions(&self) -> impl Iterator<Item = Partition> {
        let first = self.first.load(Ordering::Relaxed);
        let all = (first..self.by_partition.len()).chain(0..first).map(|number| Partition(number as u16));
        all.filter(|partition| !self.is_empty(*partition))
    }

    /// Makes [`Self::waiting_partitions`] begin with this partition.
    pub(super) fn resume_at(&self, partition: Partition) {
        self.first.store(partition.index(), Ordering::Relaxed);
    }
}

fn is_from_peer(request: &Envelope) -> bool {
    matches!(request.origin, Origin::Peer { .. }) && !mutant!("returned_commands_wait_behind_later_ones")
}

#[cfg(test)]
mod tests {
    use mizuya_store::{clock::Millis, commands::request::Request};

    use super::*;
    use crate::protocol::origin::RequestId;

    fn request(order: u64, from_peer: bool) -> Envelope {
        let peer = Origin::Peer {
            name: MemberName::from("b"),
            id: order,
            hops: 1,
            wants_near_cache: false,
            reply_credit: u32::MAX,
            request: order,
            connection: 1,
        };
        let client = Origin::Client(RequestId { connection: 1, request: order, part: 0 });
        let origin = if from_peer { peer } else { client };
        Envelope::new(origin, Partition(0), None, Request::KillScripts, order, Millis(0))
    }

    #[test]
    fn a_request_that_comes_back_takes_the_place_that_it_had() {
        let mut lanes = Lanes::default();
        let came = [(10, true), (12, true), (5, false), (7, false)];
        let come_back = [(8, true), (6, false), (11, true), (4, false), (13, true), (9, false)];
        for (order, from_peer) in came.into_iter().chain(come_back) {
            lanes.insert(request(order, from_peer));
        }
        let orders = lanes.in_order().map(|lane| lane.iter().map(|request| request.order).collect::<Vec<_>>());
        assert_eq!(orders, [vec![8, 10, 11, 12, 13], vec![4, 5, 6, 7, 9]]);
    }
}
