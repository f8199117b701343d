//! Transactions and scripts of one partition. They run under its lock, so their intermediate states are invisible (rule
//! C3, several keys; rule C6, scripts).

use mizuya_limits::LARGE_BLOCK;
use mizuya_store::{
    commands::{
        Access, borrow_args,
        command_table::{self, Cost, FEW_ARGS},
        request::{AtLimit, KeySet, Request, Step, Transaction, WatchedKey, size_of_args},
        transaction::MAX_READ_BYTES,
    },
    resp::{Declined, Reply},
    version,
};

use super::{
    admission::Requirements,
    atomic::{ExecutionBudget, Halt, Scope},
    scripts::run_sent_script,
};
use crate::{
    call::CallContext,
    partitions::pinned::Allowance,
    replica::PartitionCopy,
    requests::{Envelope, Execution},
};

/// Executes a [`Request::Script`] or a [`Request::Transaction`]: all of it, or nothing.
pub(crate) fn execute_together(request: &Envelope, cx: &mut CallContext<'_>) -> Execution {
    let body = &request.body;
    if cx.is_busy() && body.may_be_slow() || cx.stops_writes(request.partition) && body.access() == Access::Write {
        return Execution::Locked(KeySet::default());
    }
    let words = body.words();
    let reads_much = || matches!(body, Request::Transaction(it) if it.read_args() > FEW_ARGS);
    let cost = body.cost();
    let may_grow = cost == Cost::Large || cx.shared.partitions.is_out_of_room(cost) && reads_much();
    let requirements =
        Requirements { access: body.access(), growth: may_grow.then_some(cost), args: &words, added: None };
    let bytes = size_of_args(&words);
    let scope = Scope::of(request);
    scope.execute_atomically(requirements, request.deadline, cx, |copy, cx| match body {
        Request::Script(script) => {
            copy.begin_undoable();
            run_sent_script(copy, scope, script, &mut ExecutionBudget::new(bytes, cx), cx)
        }
        Request::Transaction(transaction) => {
            if let Some(keys) = copy.has_locks().then(|| transaction.keys())
                && copy.is_locked(&keys)
            {
                return Err(Halt::Locked(keys));
            }
            let partitions = &cx.shared.partitions;
            // Also a short step may need a claim, for the value that it changes or returns.
            let may_lack_room = partitions.room.spare() < 2 * partitions.max_value()
                && !mutant!("transaction_without_room_runs_in_part");
            let may_halt = transaction.at_limit == AtLimit::Undo || bytes >= LARGE_BLOCK || may_lack_room;
            if may_halt || partitions.protection.rules().pin_keys() {
                copy.begin_undoable();
            }
            execute_steps(copy, scope, transaction, cx)
        }
        _ => Err(Halt::TOO_LARGE),
    })
}

/// Executes a transaction's steps, and returns its reply. After an `Err` the caller undoes the changes.
pub(super) fn execute_steps(
    copy: &mut PartitionCopy,
    scope: Scope<'_>,
    transaction: &Transaction,
    cx: &mut CallContext<'_>,
) -> Result<Reply, Halt> {
    let Transaction { watched, steps, at_limit, uses_reserve } = transaction;
    let has_changed = |WatchedKey { database, key, version }: &WatchedKey| {
        let entry = copy.store.peek(database.map(&cx.shared.partitions.default_map), &key[..], cx.clock.now);
        version::watched(entry.map(|entry| entry.version())) != *version
    };
    if watched.iter().any(has_changed) && !mutant!("transaction_ignores_changes_of_watched_keys") {
        return Ok(Reply::NilArray);
    }
    let stops = *at_limit == AtLimit::Stop;
    let max_reply_bytes = if stops && transaction.access() == Access::Read { MAX_READ_BYTES } else { usize::MAX };
    let mut budget = ExecutionBudget::new(size_of_args(&transaction.words()), cx);
    if *uses_reserve {
        budget.allowance = Allowance::Reserve;
    }
    let mut replies = Vec::with_capacity(steps.len());
    for step in steps {
        let result = match step {
            Step::Command(database, args) => {
                let args = &borrow_args(args);
                command_table::lookup(args).map_or_else(Ok, |command| {
                    budget.execute_step(copy, scope.origin, scope.in_database(*database).route(command, args), cx)
                })
            }
            Step::Script(..) if stops || budget.is_used_up(cx) => Err(Halt::TOO_LARGE),
            Step::Script(database, script) => {
                let scope = scope.in_database(*database);
                let result = run_sent_script(copy, scope, script, &mut budget, cx);
                result.inspect(|reply| budget.reply_bytes += reply.size_hint())
            }
        };
        match result {
            Ok(reply) if budget.reply_bytes <= max_reply_bytes => replies.push(reply),
            Err(Halt::Failed(reply)) if reply.exceeds_limit() => return Err(Halt::Failed(reply)),
            Err(halt @ Halt::Locked(_)) if copy.is_undoable() => return Err(halt),
            Err(halt) if !stops => return Err(halt),
            _ => break,
        }
    }
    replies.resize(steps.len(), Declined::TooLarge.reply());
    Ok(Reply::Array(replies))
}
