//! Runs a script under the lock of one partition (rule C6, scripts).
//!
//! The script can't wait meanwhile. If it needs another partition, a locked key or more than its limits, it is stopped,
//! and the caller undoes its changes.
//!
//! Most scripts are locks and rate limiters with one key. On the key's primary they run straight from the client's
//! buffer, like any other command. All others need a [task](crate::multi).

use std::time::Duration;

use mizuya_script::{Call, Limits};
use mizuya_store::{
    commands::{
        borrow_args,
        command_table::Cost,
        only_partition, partition_of_only_key,
        request::{KeySet, Script, size_of_args},
        script::{Arguments, Calls, Rights, access_of, allows_oom},
    },
    entries::mix,
    resp::{Declined, Reply},
};
use smallvec::SmallVec;

use super::{
    admission::Requirements,
    atomic::{ExecutionBudget, Halt, Scope},
};
use crate::{
    call::{CallContext, Shared},
    effects::Effects,
    partitions::pinned::{Allowance, has_found_nothing, takes_from_pinned},
    protocol::origin::{Origin, RequestId},
    replica::{MAX_QUEUE_WAIT, PartitionCopy},
    requests::{BatchContext, Execution, NOT_NOW, RoutedCommand, queue::Queues},
    task_resources::{MAX_ATOMIC_SCRIPT_TIME, known_scripts::Locality, running_scripts::interpreter_copies},
};

/// A script may block its thread for half the replica timeout, but no longer than this.
const MAX_OVERTIME: Duration = Duration::from_secs(2);
/// The CPU time after which a script is undone and retried later, while the node rests after a long script. A script
/// that has just run away fails after this time instead.
const SHORT_TIME: Duration = Duration::from_millis(10);

/// The result of [`RequestsApi::try_local_script`](crate::api::RequestsApi::try_local_script).
#[derive(Debug, PartialEq)]
pub enum LocalScript {
    Answered(Reply),
    /// The script has run. Its reply comes later, as an effect.
    AwaitsReplicas,
    /// The script has had no effect, and must run as a task.
    NeedsTask,
}

/// One call of a script, borrowed from a client's buffer or from a [`Script`].
#[derive(Clone, Copy)]
struct Invocation<'a> {
    source: &'a [u8],
    arguments: Arguments<'a>,
    rights: Rights<'a>,
}

impl Invocation<'_> {
    fn run(
        self,
        copy: &mut PartitionCopy,
        scope: Scope<'_>,
        budget: &mut ExecutionBudget,
        cx: &mut CallContext<'_>,
    ) -> Result<Reply, Halt> {
        let Scope { origin, partition, options } = scope;
        let Invocation { source, arguments: Arguments { keys, args }, rights } = self;
        let task_resources = &cx.shared.task_resources;
        let clock = cx.clock;
        let mut calls =
            Calls::new(rights, options.database, task_resources.authorize(), &task_resources.default_map, || {
                task_resources.time_in_micros(clock)
            });
        let running = &task_resources.running_scripts;
        let is_runaway = running.runaway.is(source, clock.now);
        let is_resting = running.is_resting(clock.now);
        let limits = if is_runaway || is_resting {
            Limits::new(SHORT_TIME, task_resources.max_value())
        } else {
            let overtime_until = (cx.shared.config.timing.replica_timeout / 2).min(MAX_OVERTIME);
            Limits { overtime_until, ..Limits::new(MAX_ATOMIC_SCRIPT_TIME, task_resources.max_value()) }
        };
        let for_memory = Halt::for_memory(copy);
        let copies = interpreter_copies(source, keys, args);
        let mut arguments = cx.shared.partitions.claim(copies);
        let heap = running.reserve_heap(&cx.shared.partitions.room, limits.memory, copies);
        let is_heap_reduced = heap.amount() < limits.memory;
        if arguments.is_none() || is_heap_reduced && running.hungry.is(source, clock.now) {
            return Err(for_memory);
        }
        let limits = Limits { memory: heap.amount(), ..limits };
        cx.random = mix(cx.random);
        let call = Call { text: source, keys, args, limits, random: cx.random };
        let mut locked = None;
        let mut lacked_room = false;
        if allows_oom(source) {
            budget.allowance = Allowance::Reserve;
        }
        let ran = mizuya_script::run(call, &task_resources.interrupt, |args| {
            arguments = None;
            let command = match calls.resolve(args, &cx.shared.partitions.protection.rules()) {
                Ok(command) => command,
                Err(reply) => return Ok(reply),
            };
            let needed = partition_of_only_key(command, args, task_resources.partitions)
                .or_else(|| only_partition(command, args, task_resources.partitions));
            // A message is published from the script's partition, so that the script stays atomic (rule P2, order after
            // writes).
            if !command.is_publish() && needed != Some(partition) {
                return Err(Declined::NeedsOtherPartitions.reply());
            }
            if copy.has_locks() && !mutant!("script_of_one_partition_ignores_locks") {
                locked = Some(KeySet::of(command, args)).filter(|keys| copy.is_locked(keys));
            }
            if locked.is_some() {
                return Err(Declined::Conflict.reply());
            }
            let routed = scope.in_database(calls.database).route(command, args);
            let result = budget.execute_for_script(copy, origin, routed, cx);
            lacked_room = matches!(result, Err(Halt::Locked(_)));
            let partitions = &cx.shared.partitions;
            let map = calls.database.map(&partitions.default_map);
            if takes_from_pinned(&partitions.protection.rules(), command, map, args)
                && result.as_ref().is_ok_and(|reply| !has_found_nothing(reply))
            {
                budget.allowance = Allowance::Reserve;
            }
            result.map_err(|halt| match halt {
                Halt::Failed(refusal) if refusal.promises_no_effect() || refusal.exceeds_limit() => refusal,
                Halt::Locked(_) => NOT_NOW,
                Halt::Failed(_) => Reply::error("ERR the script read or rewrote too much data and was aborted"),
            })
        });
        cx.effects.work += ran.work;
        if lacked_room || ran.lacked_memory && is_heap_reduced {
            running.hungry.set(source, clock.now + ran.duration);
            return Err(for_memory);
        }
        if ran.work > limits.time.as_nanos() as usize && !is_runaway {
            if !is_resting {
                running.rest_after(clock.now, ran.duration);
                if ran.result.as_ref().is_err_and(|error| error.declined().is_none()) {
                    running.runaway.set(source, clock.now);
                }
            } else if ran.result.is_err() {
                return Err(Halt::Failed(NOT_NOW));
            }
        }
        if let Ok(reply) = &ran.result {
            task_resources.report.count_caught_refusals(calls.caught_refusals(reply));
            cx.shared.partitions.count_reply(reply.size_hint());
        }
        ran.result.map_err(|reply| locked.map_or(Halt::Failed(reply), Halt::Locked))
    }
}

/// Runs `EVAL` or a variant from the client's buffer, if this member is the primary of its keys, and the script has
/// never needed another partition.
pub(crate) fn try_local_script(
    queues: &Queues,
    batch: &mut BatchContext,
    request_id: RequestId,
    routed: RoutedCommand<'_>,
    permissions: Option<&[u8]>,
    shared: &Shared,
    effects: &mut Effects,
) -> LocalScript {
    let RoutedCommand { command, partition, options, args, .. } = routed;
    if shared.task_resources.is_disabled || !queues.can_execute_locally(&batch.routing, partition) {
        return LocalScript::NeedsTask;
    }
    let known = shared.task_resources.known_scripts.called_by(command, args);
    let Some(known) = known.filter(|known| known.stays_in_its_partition()) else { return LocalScript::NeedsTask };
    // The task answers invalid calls.
    let (Ok(arguments), Ok(access)) = (Arguments::parse(args), access_of(&known.source, command)) else {
        return LocalScript::NeedsTask;
    };
    let invocation = Invocation { source: &known.source, arguments, rights: Rights { access, permissions } };
    let mut words = SmallVec::<&[u8], 8>::from([invocation.source]);
    words.extend(arguments.keys);
    words.extend(arguments.args);
    let requirements = Requirements { access, growth: Some(Cost::Large), args: &words, added: None };
    let scope = Scope { origin: &Origin::Client(request_id), partition, options };
    let cx = &mut batch.call(shared, effects);
    if cx.is_busy() {
        return LocalScript::NeedsTask;
    }
    let execution = scope.execute_atomically(requirements, cx.clock + MAX_QUEUE_WAIT, cx, |copy, cx| {
        copy.begin_undoable();
        invocation.run(copy, scope, &mut ExecutionBudget::new(size_of_args(&words), cx), cx)
    });
    match execution {
        Execution::Answered { reply, .. } if reply.declined() == Some(Declined::NeedsOtherPartitions) => {
            known.record_run(Locality::SeveralPartitions);
            LocalScript::NeedsTask
        }
        Execution::Answered { reply, .. } => LocalScript::Answered(reply),
        Execution::AwaitsCopies => LocalScript::AwaitsReplicas,
        Execution::RetryUntil(_) | Execution::Locked(_) => LocalScript::NeedsTask,
    }
}

/// Runs a script that a task or another member has sent.
pub(super) fn run_sent_script(
    copy: &mut PartitionCopy,
    scope: Scope<'_>,
    script: &Script,
    budget: &mut ExecutionBudget,
    cx: &mut CallContext<'_>,
) -> Result<Reply, Halt> {
    let arguments = Arguments { keys: &borrow_args(&script.keys), args: &borrow_args(&script.args) };
    let invocation = Invocation { source: &script.source, arguments, rights: script.into() };
    invocation.run(copy, scope, budget, cx)
}
