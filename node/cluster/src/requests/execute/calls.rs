//! The primary's side of commands that are isolated across partitions: `Run`, `Lock`, `Commit` and `Release` (rules X1
//! to X9, isolation).
//!
//! Only `Lock` ever waits. Every other call is executed or declined immediately, because its attempt may hold locks
//! that others wait for.

use mizuya_limits::LARGE_BLOCK;
use mizuya_store::{
    commands::{
        Access, borrow_args,
        command_table::{Cost, FEW_ARGS},
        request::{AttemptId, Call, CallAction, KeySet, RunReply, Step, Transaction, size_of_args},
        transaction::MAX_PROCESSED_BYTES,
    },
    resp::{Declined, Reply},
};

use super::{
    admission::{can_serve, evict_if_needed, too_large},
    atomic::{Halt, Scope, answer_together},
    known_command,
    transactions::execute_steps,
};
use crate::{
    call::CallContext,
    protocol::origin::Origin,
    replica::{
        PartitionCopy,
        locks::{Attempt, LOCK_LEASE},
    },
    requests::Execution,
    task_resources::attempts::INHERITED,
};

/// A call with its routing information on the primary.
#[derive(Clone, Copy)]
pub(crate) struct RoutedCall<'a> {
    pub(crate) scope: Scope<'a>,
    pub(crate) call: &'a Call,
    /// The keys that earlier requests are waiting for.
    pub(crate) wanted: &'a KeySet,
}

fn declined(reason: Declined) -> Execution {
    Execution::Answered { reply: reason.reply(), near_cache_ms: 0 }
}

impl RoutedCall<'_> {
    pub(crate) fn execute(self, cx: &mut CallContext<'_>) -> Execution {
        let Self { scope: Scope { origin, partition, .. }, call, wanted } = self;
        let now = cx.now();
        free_memory_for_call(call, cx);
        let mut copy = cx.shared.partitions.lock(partition);
        if !can_serve(&mut copy, now, cx.shared) && call.action != CallAction::Release {
            return declined(Declined::NotNow);
        }
        let Some(locks) = copy.locks_mut() else { return declined(Declined::NotNow) };
        let known = locks.take(call.attempt, now);
        let has_left = cx.shared.view.routing().topology.as_ref().is_some_and(|it| it.lacks_owner(call.attempt));
        let new = || Attempt::new(now, cx.shared.partitions.uncommitted.clone());
        match (&call.action, known) {
            (CallAction::Release, _) => Execution::Answered { reply: Reply::OK, near_cache_ms: 0 },
            _ if has_left && !mutant!("owner_that_is_down_may_commit") => declined(Declined::LeaseExpired),
            (_, Some(attempt)) if attempt.is_given_up => {
                locks.insert(call.attempt, attempt);
                declined(Declined::LeaseExpired)
            }
            (CallAction::Lock(_) | CallAction::Begin(_), None) if !locks.accepts_attempts() => {
                declined(Declined::NotNow)
            }
            (CallAction::Lock(keys), _) if locks.conflict_with(keys) || wanted.conflicts_with(keys) => {
                Execution::Locked(keys.clone())
            }
            (CallAction::Lock(keys), _) => {
                let mut attempt = new();
                attempt.keys = keys.clone();
                locks.insert(call.attempt, attempt);
                Execution::Answered { reply: Reply::OK, near_cache_ms: 0 }
            }
            (CallAction::Begin(commands), known) => self.run(&mut copy, known.unwrap_or_else(new), commands, cx),
            (CallAction::Run(commands), Some(attempt)) => self.run(&mut copy, attempt, commands, cx),
            (CallAction::Run(commands), None) if mutant!("run_goes_on_after_its_lease") => {
                self.run(&mut copy, new(), commands, cx)
            }
            (CallAction::Commit { .. }, Some(attempt)) => commit(&mut copy, origin, attempt, Reply::OK, cx),
            // Only the earlier `Commit` can have ended the attempt. The reply waits until the replicas have that one.
            (CallAction::Commit { repeats: Some(epoch) }, None)
                if copy.primary_epoch() == Some(*epoch) || mutant!("repeated_commit_ignores_the_epoch") =>
            {
                commit(&mut copy, origin, new(), Reply::OK, cx)
            }
            (CallAction::Commit { repeats: Some(epoch) }, None)
                if copy.has_inherited(*epoch) && !mutant!("commit_in_doubt_fails_after_a_handover") =>
            {
                commit(&mut copy, origin, new(), INHERITED, cx)
            }
            (CallAction::Run(_) | CallAction::Commit { .. }, None) => declined(Declined::LeaseExpired),
        }
    }

    /// Locks the keys of these commands, and executes them on private copies. An attempt that is declined loses its
    /// locks here.
    fn run(
        self,
        copy: &mut PartitionCopy,
        mut attempt: Attempt,
        commands: &Transaction,
        cx: &mut CallContext<'_>,
    ) -> Execution {
        let Self { scope: Scope { origin, .. }, call, wanted } = self;
        let now = cx.now();
        let partitions = &cx.shared.partitions;
        let keys = commands.keys().without(&attempt.keys);
        if keys.is_everything {
            return declined(Declined::TooLarge);
        }
        if copy.is_locked(&keys) || wanted.conflicts_with(&keys) && !mutant!("new_locks_pass_waiters") {
            if mutant!("run_waits_for_locks") {
                keep(copy, call.attempt, attempt);
                return Execution::Locked(keys);
            }
            return declined(Declined::Conflict);
        }
        if let Some(refusal) = refusal(copy, &attempt, commands, cx) {
            return Execution::Answered { reply: refusal, near_cache_ms: 0 };
        }
        attempt.keys.extend(&keys);
        attempt.has_written |= commands.access() == Access::Write;
        // Extend the lease on the first `Run`, and later if no request waits for these keys, so that slow attempts can
        // finish.
        let is_closing = copy.locks_mut().is_some_and(|locks| locks.is_closing);
        if !is_closing && (attempt.clock.is_none() || !wanted.conflicts_with(&attempt.keys)) {
            attempt.until = now + LOCK_LEASE;
        }
        for step in &commands.steps {
            if let Step::Command(database, args) = step
                && let Some(command) = known_command(args)
            {
                let map = command.map_in(args).unwrap_or_else(|| database.map(&partitions.default_map));
                command.keys_in(args).for_each(|key| attempt.keep(map, key, &copy.store));
            }
        }
        let present = cx.clock;
        cx.clock = *attempt.clock.get_or_insert(present);
        let visible = (copy.last(), copy.store.digest());
        partitions.accounted(copy, |copy| copy.begin_private(&attempt));
        let result = execute_steps(copy, self.scope, commands, cx);
        if mutant!("run_writes_to_the_store") {
            copy.keep_changes();
            cx.schedule_replication(copy);
        }
        partitions.accounted(copy, |copy| copy.end_private(&mut attempt));
        cx.clock = present;
        debug_assert_eq!((copy.last(), copy.store.digest()), visible, "rule X2: {:?} changed the store", call.attempt);
        let reply = match result {
            Ok(reply) if attempt.changed_bytes() <= MAX_PROCESSED_BYTES => reply,
            Err(Halt::Failed(reply)) => return Execution::Answered { reply, near_cache_ms: 0 },
            Ok(_) | Err(Halt::Locked(_)) => return declined(Declined::TooLarge),
        };
        let lease = attempt.until.min(cx.shared.view.lease_until()).since(now);
        let needs_commit = copy.primary_epoch().filter(|_| attempt.needs_commit());
        let reply = RunReply { lease, needs_commit, reply }.into_reply();
        keep(copy, call.attempt, attempt);
        if needs_commit.is_some() && !mutant!("replicas_read_during_a_commit") {
            copy.suspend_readers(now);
        }
        let reply = copy.answer_read(origin, reply, now);
        if reply.is_none() {
            cx.schedule_replication(copy);
        }
        Execution::of(reply)
    }
}

/// Neither a full log nor the memory budget stops a commit: `Run` has checked both (rule X5, no waiting with
/// locks).
fn commit(
    copy: &mut PartitionCopy,
    origin: &Origin,
    attempt: Attempt,
    reply: Reply,
    cx: &mut CallContext<'_>,
) -> Execution {
    debug_assert!(!attempt.is_given_up, "rule X8: {:?} commits an attempt that it gave up", copy.partition());
    let before = copy.last().sequence;
    cx.effects.work += attempt.changed_bytes() / 4;
    cx.shared.partitions.count_growth(attempt.changed_bytes());
    cx.shared.partitions.accounted(copy, |copy| copy.commit(attempt));
    Execution::of(answer_together(copy, origin, reply, before, cx))
}

/// Frees the memory that the commands of a `Run` will need, except for long ones, which may replace as much. Call this
/// without holding a partition lock.
fn free_memory_for_call(call: &Call, cx: &mut CallContext<'_>) {
    let Some(commands) = call.commands() else { return };
    for step in commands.steps.iter().filter(|step| step.access() == Access::Write) {
        if let Step::Command(_, args) = step
            && size_of_args(args) < LARGE_BLOCK
        {
            evict_if_needed(&borrow_args(args), cx);
        }
    }
}

/// Puts an attempt back into the lock table, so that it keeps its locks.
fn keep(copy: &mut PartitionCopy, id: AttemptId, attempt: Attempt) {
    if let Some(locks) = copy.locks_mut() {
        locks.insert(id, attempt);
    }
}

/// Checks up front the conditions that an ordinary write would wait for or fail on, because a commit must neither wait
/// nor fail.
fn refusal(copy: &mut PartitionCopy, attempt: &Attempt, commands: &Transaction, cx: &CallContext<'_>) -> Option<Reply> {
    let partitions = &cx.shared.partitions;
    if partitions.is_out_of_room(Cost::Small) && commands.read_args() > FEW_ARGS {
        return Some(Declined::NotNow.reply());
    } else if commands.access() == Access::Read {
        return copy.read_quorum_error();
    }
    if copy.request_missing_copy(cx.now()) {
        return Some(Declined::NotNow.reply());
    }
    let must_wait = partitions.are_replicas_behind(copy)
        || partitions.is_growing_too_fast()
        || cx.stops_writes(copy.partition())
        || attempt.uncommitted_by_others() > partitions.room.share();
    (copy.write_quorum_error(cx.now()).or_else(|| copy.read_quorum_error()))
        .or_else(|| too_large(size_of_args(&commands.words()), partitions.budget()))
        .or_else(|| must_wait.then_some(Declined::NotNow.reply()))
}
