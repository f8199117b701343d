//! Decides where a request goes: it is executed here, forwarded to its primary, or left in its partition's
//! [queue](super::queue). Queued requests are tried again in order (rule F2, order of commands).

use mizuya_store::{
    commands::request::{KeySet, Request},
    partition::Partition,
    resp::{Declined, Reply},
};

use super::{
    Envelope, Execution, NOT_NOW, Requests,
    execute::{atomic::Scope, calls::RoutedCall, execute_queued, transactions::execute_together},
    forward::Owner,
    queue::{Lanes, Waiters},
    quorum_error,
};
use crate::{
    call::CallContext,
    protocol::origin::Origin,
    replica::errors::{awaits_holder, copies_behind, growing_too_fast, not_begun, overloaded, still_locked, too_busy},
};

/// Nanoseconds of work after which the remaining queues wait for the next call, because the caller blocks timers and
/// heartbeats.
const MAX_WORK_PER_CALL: usize = 20_000_000;

/// Why [`Requests::serve`] has returned a request unserved.
enum NotServed {
    /// No request of its partition can be served now.
    Later(Envelope),
    /// The request waits for locks on these keys. With an empty set, it waits for memory, in the slow lane, or
    /// behind an earlier request of its connection.
    Locked(Envelope, KeySet),
}

impl Requests {
    /// Serves a request, or queues it if it can't be served now or earlier requests are queued for its partition.
    pub(super) fn serve_in_order(&self, request: Envelope, cx: &mut CallContext<'_>) {
        if !self.queues.is_empty(request.partition) || !request.keeps_order() {
            return self.serve_behind_queue(request, cx);
        }
        match self.serve(request, &Waiters::default(), cx) {
            Ok(()) => {}
            Err(NotServed::Later(request)) => self.queues.enqueue(request, cx),
            Err(NotServed::Locked(request, _)) => self.serve_behind_queue(request, cx),
        }
    }

    /// Serves a request in order, under the queue's lock. Releasing a key lock takes the queue's lock too, so no waiter
    /// misses a wakeup.
    pub(super) fn serve_behind_queue(&self, request: Envelope, cx: &mut CallContext<'_>) {
        let is_full = self.queues.is_full(cx);
        self.queues.change(request.partition, |lanes| {
            let ends = request.ends_attempt();
            let last_call = request.call().filter(|_| ends);
            if let Some(lock) = last_call.and_then(|call| lanes.for_locks.remove(call.attempt)) {
                cx.reply(lock.origin, Declined::Aborted.reply());
            }
            // The earlier requests may have been served meanwhile.
            let is_next = lanes.is_next(&request) || lanes.lets_call_pass(&request, cx);
            let result =
                if is_next { self.serve(request, &lanes.for_locks, cx) } else { Err(NotServed::Later(request)) };
            match result {
                Ok(()) if ends => self.serve_waiters(lanes, cx),
                Ok(()) => {}
                Err(NotServed::Later(request) | NotServed::Locked(request, _)) if is_full => {
                    cx.reply(request.origin, overloaded());
                }
                Err(NotServed::Later(request)) => lanes.keep(request, cx),
                Err(NotServed::Locked(request, keys)) => {
                    if keys.is_empty() {
                        cx.shared.slow_lane.record_arrival(cx.effects);
                    }
                    lanes.for_locks.push(request, keys, cx);
                }
            }
        });
    }

    /// Executes or forwards a request if possible, and otherwise gives it back. `waiters` are the earlier requests that
    /// wait for locks.
    #[expect(clippy::result_large_err, reason = "the request is given back, which a box would make slower")]
    fn serve(&self, request: Envelope, waiters: &Waiters, cx: &mut CallContext<'_>) -> Result<(), NotServed> {
        let partition = request.partition;
        let routing = cx.shared.view.routing();
        let topology = routing.topology.as_ref().filter(|_| routing.epoch >= request.epoch);
        let Some(topology) = topology else { return Err(NotServed::Later(request)) };
        // The sender may have given up long ago, and its client may have overwritten the key since (rule U2,
        // rejoining).
        if (1..routing.rejoined_at).contains(&request.epoch)
            && matches!(request.origin, Origin::Peer { .. })
            && !mutant!("forward_is_executed_after_a_pause")
        {
            self.forwarder().not_executed(request, routing.epoch, cx);
            return Ok(());
        }
        // So may this member's own client (rule C10, late writes).
        if routing.was_down_since(request.arrived)
            && matches!(request.origin, Origin::Client(_))
            && request.is_plain_write()
            && !mutant!("queued_write_outlasts_a_rejoin")
        {
            cx.reply(request.origin, not_begun(partition));
            return Ok(());
        }
        let assignment = topology.assignment(partition);
        let Some(primary) = assignment.primary() else { return Err(NotServed::Later(request)) };
        if Some(primary) != routing.me {
            let Some(owner) = Owner::of(partition, &routing) else {
                // A member that is down may be the holder itself, and a call is retried by its owner.
                if routing.me.is_none() || !request.keeps_order() || !topology.awaits_holder(assignment) {
                    return Err(NotServed::Later(request));
                }
                cx.reply(request.origin, awaits_holder(partition));
                return Ok(());
            };
            return self.forwarder().forward(request, owner, cx).map_err(NotServed::Later);
        }
        if request.keeps_order() {
            // Earlier requests went to a former primary, and are still in flight (rule F2, order of commands).
            if self.queues.has_forwards(partition) && matches!(request.origin, Origin::Client(_)) {
                return Err(NotServed::Later(request));
            }
            if waiters.has_connection_of(&request, cx) {
                return Err(NotServed::Locked(request, KeySet::default()));
            }
        }
        let execution = match &request.body {
            Request::Command(_) => execute_queued(&request, &self.near_cache, cx),
            Request::Script(_) | Request::Transaction(_) => execute_together(&request, cx),
            Request::Call(call) => RoutedCall { scope: Scope::of(&request), call, wanted: waiters.keys() }.execute(cx),
            // A list is answered as it arrives, or never.
            Request::Keys(_) => Execution::of(Some(NOT_NOW)),
            Request::KillScripts => Execution::of(Some(cx.shared.task_resources.running_scripts.kill())),
        };
        match execution {
            Execution::Answered { reply, near_cache_ms } => {
                self.delayed.reply_or_retry(request, reply, near_cache_ms, cx)
            }
            Execution::AwaitsCopies => {}
            Execution::RetryUntil(deadline) => return Err(NotServed::Later(Envelope { deadline, ..request })),
            Execution::Locked(keys) => return Err(NotServed::Locked(request, keys)),
        }
        Ok(())
    }

    /// Serves the waiters that can run now, and fails those that have timed out.
    fn serve_waiters(&self, lanes: &mut Lanes, cx: &mut CallContext<'_>) {
        let mut former = std::mem::take(&mut lanes.for_locks).requests.into_iter();
        let mut last_served = None;
        for (request, keys) in former.by_ref() {
            let connection = request.connection(cx);
            // Check the locks first, or a script would run again only to stop at the same key. A `Lock` is always
            // retried, so that it notices a handover.
            let is_locked = || !keys.is_empty() && cx.shared.partitions.lock(request.partition).is_locked(&keys);
            let result = if keys.conflicts_with(lanes.for_locks.keys()) || request.call().is_none() && is_locked() {
                Err(NotServed::Locked(request, keys))
            } else {
                self.serve(request, &lanes.for_locks, cx)
            };
            match result {
                Ok(()) if cx.serves_slow_lane => {
                    cx.shared.slow_lane.record_served(connection, cx.now());
                    last_served = Some(connection);
                }
                Ok(()) => {}
                Err(NotServed::Locked(request, keys)) => match waiter_timeout(&request, &keys, cx) {
                    Some(error) => cx.reply(request.origin, error),
                    None => lanes.for_locks.push(request, keys, cx),
                },
                Err(NotServed::Later(request)) => {
                    lanes.keep(request, cx);
                    break;
                }
            }
        }
        former.for_each(|(request, _)| lanes.keep(request, cx));
        if let Some(connection) = last_served.filter(|_| cx.is_busy() && !mutant!("slow_pipeline_keeps_its_place")) {
            lanes.for_locks.move_to_back(connection, cx);
        }
    }

    /// Serves the queued requests of all partitions, as far as possible.
    pub(crate) fn serve_all_queues(&self, cx: &mut CallContext<'_>) {
        for partition in self.queues.waiting_partitions() {
            if cx.effects.work > MAX_WORK_PER_CALL {
                return self.queues.resume_at(partition);
            }
            self.serve_queue(partition, cx);
        }
    }

    /// Serves waiting slow commands, from one partition after another, until the time is used up (rule M6, slow lane).
    pub(crate) fn serve_slow_lane(&self, cx: &mut CallContext<'_>) {
        cx.serves_slow_lane = true;
        if cx.shared.slow_lane.begin_serving(cx.now()) {
            for partition in self.queues.waiting_partitions() {
                if cx.is_busy() {
                    self.queues.resume_at(partition);
                    break;
                }
                self.serve_queue(partition, cx);
            }
        }
        cx.shared.slow_lane.finish_serving(cx.effects);
    }

    /// Retries a partition's queued requests after a replica has confirmed changes, which may have freed log capacity.
    pub(crate) fn on_log_capacity(&self, partition: Partition, cx: &mut CallContext<'_>) {
        if !self.queues.is_empty(partition) {
            self.serve_queue(partition, cx);
        }
    }

    /// Serves a partition's queued requests as far as possible, and fails those that have timed out.
    pub(super) fn serve_queue(&self, partition: Partition, cx: &mut CallContext<'_>) {
        let overdue = self.queues.change(partition, |lanes| {
            // Serve before checking deadlines: a request may be late only because this process was paused.
            self.serve_waiters(lanes, cx);
            // Peers that keep the queue busy must not starve this member's own clients.
            let turn = lanes.turn_of_peers();
            let Lanes { from_peers, from_clients, for_locks } = lanes;
            for (is_peer, before) in [(false, turn), (true, u64::MAX), (false, u64::MAX)] {
                let lane = if is_peer { &mut *from_peers } else { &mut *from_clients };
                while cx.effects.work <= MAX_WORK_PER_CALL
                    && let Some(first) = lane.pop_front_if(|request| request.order < before)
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
            lanes.extract_queued(|request| cx.now() >= request.deadline)
        });
        for request in overdue {
            let reply = timeout_error(partition, cx);
            cx.reply(request.origin, reply);
        }
    }
}

/// Returns the error for a request that has waited too long for locks on `keys`, for memory or in the slow lane.
fn waiter_timeout(request: &Envelope, keys: &KeySet, cx: &CallContext<'_>) -> Option<Reply> {
    let now = cx.now();
    let is_pipeline_running =
        || cx.shared.slow_lane.is_serving(request.connection(cx), now) && !mutant!("slow_pipeline_times_out");
    let partitions = &cx.shared.partitions;
    if now < request.deadline {
        None
    } else if request.call().is_some() {
        Some(Declined::Conflict.reply())
    } else if !keys.is_empty() {
        Some(still_locked(request.partition))
    } else if partitions.is_out_of_room(request.body.cost()) || cx.stops_writes(request.partition) {
        Some(growing_too_fast())
    } else if is_pipeline_running() {
        None
    } else if cx.is_busy() {
        cx.shared.task_resources.report.overloaded(&request.name(), now);
        Some(too_busy())
    } else if cx.shared.task_resources.running_scripts.hungry.is_set(now)
        || !partitions.room.fits(2 * partitions.max_value() + request.body.footprint())
    {
        Some(growing_too_fast())
    } else {
        Some(still_locked(request.partition))
    }
}

/// Returns the error for a command whose partition was unavailable until its deadline.
fn timeout_error(partition: Partition, cx: &CallContext<'_>) -> Reply {
    if let Some(error) = quorum_error(cx) {
        return error;
    }
    if cx.shared.partitions.is_growing_too_fast() {
        return growing_too_fast();
    }
    let is_behind = cx.shared.partitions.are_replicas_behind(&mut cx.shared.partitions.lock(partition));
    if is_behind { copies_behind(partition) } else { not_begun(partition) }
}
