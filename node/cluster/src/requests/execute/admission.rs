//! Decides whether this member may execute a request on a partition now: it checks the lease, the quorums, the log's
//! capacity and the memory budget.

use mizuya_limits::LARGE_BLOCK;
use mizuya_store::{
    clock::Millis,
    commands::{
        Access, Args,
        command_table::Cost,
        request::{KeySet, size_of_args},
    },
    partition::Partition,
    resp::Reply,
};
use parking_lot::MutexGuard;

use crate::{
    call::{CallContext, Shared},
    replica::{MAX_QUEUE_WAIT, PartitionCopy, ServingState, readers::ReadTime},
    requests::Execution,
};

/// The preconditions for executing a request.
#[derive(Clone, Copy)]
pub(super) struct Requirements<'a> {
    pub(crate) access: Access,
    /// Set if the request may store or copy much more than its own size (rule M4, growth).
    pub(super) growth: Option<Cost>,
    pub(crate) args: &'a Args<'a>,
    /// The part of the arguments that needs memory, if that is known.
    pub(super) added: Option<&'a [&'a [u8]; 2]>,
}

impl Requirements<'_> {
    /// Locks the partition, if this member may execute such a request on it now. Evicts first if a write needs memory.
    /// `Err` is the request's outcome instead: an error reply, or a retry until `deadline`, which is extended while a
    /// new primary waits for a handover.
    #[inline]
    pub(super) fn admit<'a>(
        self,
        partition: Partition,
        deadline: Millis,
        cx: &mut CallContext<'a>,
    ) -> Result<MutexGuard<'a, PartitionCopy>, Execution> {
        let now = cx.now();
        let partitions = &cx.shared.partitions;
        let writes = self.access == Access::Write;
        let bytes = if writes { size_of_args(self.args) } else { 0 };
        // A long request may store nothing, or replace as much. So a tick evicts for what it has really added.
        let evicts_later = bytes >= LARGE_BLOCK && self.added.is_none() && !mutant!("long_request_evicts_in_advance");
        let added = if evicts_later { &[] } else { self.added.map_or(self.args, |added| added) };
        let may_grow = self.growth.is_some() || evicts_later;
        if writes && (!evict_if_needed(added, cx) || may_grow && partitions.is_growing_too_fast()) {
            return Err(Execution::RetryUntil(deadline));
        }
        if self.growth.is_some_and(|cost| partitions.is_out_of_room(cost)) {
            return Err(Execution::Locked(KeySet::default()));
        }
        let mut copy = partitions.lock(partition);
        if !can_serve(&mut copy, now, cx.shared) {
            return Err(Execution::RetryUntil(match copy.serving_state(now) {
                ServingState::Starting(at) if at <= now + MAX_QUEUE_WAIT => deadline.max(at),
                _ => deadline,
            }));
        }
        if writes && partitions.are_replicas_behind(&mut copy) {
            return Err(Execution::RetryUntil(deadline));
        }
        if writes && copy.request_missing_copy(now) {
            return Err(Execution::Locked(KeySet::default()));
        }
        let refusal = match self.access {
            Access::Write => copy.write_quorum_error(now).or_else(|| too_large(bytes, partitions.budget())),
            Access::Read => copy.read_quorum_error(),
        };
        match refusal {
            Some(refusal) => Err(Execution::Answered { reply: refusal, near_cache_ms: 0 }),
            None => Ok(copy),
        }
    }
}

/// Whether this member may serve a partition now. This is never true for two members at once (rule T2, commits; rule
/// W7, leases).
pub(super) fn can_serve(copy: &mut PartitionCopy, now: Millis, shared: &Shared) -> bool {
    copy.begin_serving(now) == ServingState::Serving && (shared.view.has_lease(now) || mutant!("lease_is_ignored"))
}

/// Whether this copy is a replica, and its member may answer reads from replicas now (rule H1, read leases).
#[inline]
pub(super) fn may_read_replica(copy: &PartitionCopy, now: Millis, shared: &Shared) -> bool {
    !copy.is_primary() && (shared.view.has_read_lease(now) || mutant!("read_lease_is_ignored"))
}

/// A replica's deadlines are late by the time that their changes took to arrive (rule H9, deadlines).
#[inline]
pub(super) fn read_time(now: Millis, shared: &Shared) -> ReadTime {
    let timing = &shared.config.timing;
    ReadTime { now, after_margin: now + timing.replica_timeout + timing.longest_lease }
}

/// Evicts entries if a write with these arguments would exceed the memory budget. Returns false if the write must wait
/// until spare copies are dropped (rule U1, spare copies).
#[inline]
pub(super) fn evict_if_needed(args: &Args<'_>, cx: &mut CallContext<'_>) -> bool {
    cx.shared.partitions.has_memory_for(args) || cx.shared.partitions.evict_for_write(args, &mut cx.eviction_context())
}

/// Returns Redis' error if a command could never fit into the memory budget.
pub(super) fn too_large(bytes: usize, budget: u64) -> Option<Reply> {
    (bytes as u64 > budget).then(|| Reply::limit("OOM command not allowed when used memory > 'maxmemory'."))
}

/// Always false, except in a mutation test.
pub(super) fn reads_ignore_locks() -> bool {
    mutant!("reads_ignore_locks")
}
