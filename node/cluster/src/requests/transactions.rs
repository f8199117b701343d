//! Transactions and scripts of one partition. They run under its lock, so their intermediate states are invisible (rule
//! C3, several keys; rule C6, scripts).

use mizuya_store::{
    clock::Millis,
    commands::{
        Access, Database, MAX_WORK, borrow_args,
        command_table::{self, Cost},
        request::{AtLimit, KeySet, Request, Step, Transaction, WatchedKey, size_of_args},
        transaction::{MAX_PROCESSED_BYTES, MAX_READ_BYTES},
    },
    entries::mix,
    partition::Partition,
    resp::{Declined, Reply},
    version,
};

use super::{
    Envelope, Requests, RoutedCommand,
    execute::{Execution, Requirements},
    publish::publish,
    queue::Queued,
};
use crate::{call::CallContext, origin::Origin, replica::Replica};

/// Why a transaction or script has not run to its end.
pub(super) enum Halt {
    /// It has to wait for these keys (rule X6, waiters).
    Locked(KeySet),
    /// It failed or was declined, with this reply.
    Failed(Reply),
}

impl Halt {
    pub(super) const TOO_LARGE: Self = Self::Failed(Reply::Declined(Declined::TooLarge));
}

/// The resources that a transaction or script has used. They are limited, because other clients of the partition wait
/// (rule M3, short work).
pub(super) struct ExecutionBudget {
    reply_bytes: usize,
    written_bytes: usize,
    /// Writes up to the request's own size don't count, because the client's values are in memory already.
    request_bytes: usize,
    work_before: usize,
}

impl ExecutionBudget {
    pub(super) fn new(request_bytes: usize, cx: &CallContext<'_>) -> Self {
        Self { reply_bytes: 0, written_bytes: 0, request_bytes, work_before: cx.effects.work }
    }

    fn is_used_up(&self, cx: &CallContext<'_>) -> bool {
        let bytes = self.reply_bytes + self.written_bytes.saturating_sub(self.request_bytes);
        bytes > MAX_PROCESSED_BYTES || cx.effects.work - self.work_before > MAX_WORK
    }
}

/// Where the commands of a transaction or script run, and for whom.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) origin: &'a Origin,
    pub(super) partition: Partition,
    pub(super) database: Database,
}

impl Requests {
    /// Executes a [`Request::Script`] or a [`Request::Transaction`]: all of it, or nothing.
    pub(super) fn execute_together(&self, queued: &Queued, cx: &mut CallContext<'_>) -> Execution {
        let Envelope { origin, partition, database, body, .. } = &queued.request;
        let words = body.words();
        let requirements = Requirements { access: body.access(), may_grow: body.cost() == Cost::Large, args: &words };
        let scope = Scope { origin, partition: *partition, database: *database };
        Self::execute_atomically(scope, requirements, queued.deadline, cx, |replica, cx| match body {
            Request::Script(script) => {
                replica.begin_undoable();
                self.run_sent_script(replica, scope, script, &mut ExecutionBudget::new(size_of_args(&words), cx), cx)
            }
            Request::Transaction(transaction) => {
                if let Some(keys) = replica.has_locks().then(|| transaction.keys())
                    && replica.is_locked(&keys, cx.now())
                {
                    return Err(Halt::Locked(keys));
                }
                if transaction.at_limit == AtLimit::Undo {
                    replica.begin_undoable();
                }
                self.execute_steps(replica, origin, *partition, transaction, cx)
            }
            _ => Err(Halt::TOO_LARGE),
        })
    }

    /// Calls `run` under the partition's lock. Its changes are replicated together, or undone if it halts.
    pub(super) fn execute_atomically(
        scope: Scope<'_>,
        requirements: Requirements<'_>,
        deadline: Millis,
        cx: &mut CallContext<'_>,
        run: impl FnOnce(&mut Replica, &mut CallContext<'_>) -> Result<Reply, Halt>,
    ) -> Execution {
        let Scope { origin, partition, .. } = scope;
        let mut replica = match Self::admit(partition, requirements, deadline, cx) {
            Ok(replica) => replica,
            Err(execution) => return execution,
        };
        let before = replica.last().sequence;
        let result = run(&mut replica, cx);
        if result.is_err() && !mutant!("stopped_script_keeps_its_changes") {
            cx.shared.partitions.accounted(&mut replica, Replica::undo_changes);
        }
        replica.keep_changes();
        match result {
            Err(Halt::Locked(keys)) => Execution::Locked(keys),
            Err(Halt::Failed(reply)) => Execution::Answered { reply, near_cache_ms: 0 },
            Ok(reply) if requirements.access == Access::Read && replica.last().sequence == before => {
                let reply = replica.answer_read(origin, reply, cx.now());
                if reply.is_none() {
                    cx.schedule_replication(&mut replica);
                }
                Execution::of(reply)
            }
            Ok(reply) => Execution::of(answer_together(&mut replica, origin, reply, before, cx)),
        }
    }

    /// Returns a transaction's reply. After an error the caller undoes its changes.
    pub(super) fn execute_steps(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        partition: Partition,
        transaction: &Transaction,
        cx: &mut CallContext<'_>,
    ) -> Result<Reply, Halt> {
        let Transaction { watched, steps, at_limit } = transaction;
        let has_changed = |WatchedKey { database, key, version }: &WatchedKey| {
            let entry = replica.store.peek(database.map(&cx.shared.partitions.default_map), &key[..], cx.clock.now);
            version::watched(entry.map(|entry| entry.version())) != *version
        };
        if watched.iter().any(has_changed) && !mutant!("transaction_ignores_changes_of_watched_keys") {
            return Ok(Reply::NilArray);
        }
        let stops = *at_limit == AtLimit::Stop;
        let max_reply_bytes = if stops && transaction.access() == Access::Read { MAX_READ_BYTES } else { usize::MAX };
        let mut budget = ExecutionBudget::new(size_of_args(&transaction.words()), cx);
        let mut replies = Vec::with_capacity(steps.len());
        for step in steps {
            let result = match step {
                Step::Command(database, args) => {
                    let args = &borrow_args(args);
                    command_table::lookup(args).map_or_else(Ok, |command| {
                        let database = *database;
                        let routed =
                            RoutedCommand { command, partition, database, args, hint: None, may_use_near_cache: false };
                        self.execute_step(replica, origin, routed, &mut budget, cx)
                    })
                }
                Step::Script(..) if stops || budget.is_used_up(cx) => Err(Halt::TOO_LARGE),
                Step::Script(database, script) => {
                    let scope = Scope { origin, partition, database: *database };
                    let result = self.run_sent_script(replica, scope, script, &mut budget, cx);
                    result.inspect(|reply| budget.reply_bytes += reply.size_hint())
                }
            };
            match result {
                Ok(reply) if budget.reply_bytes <= max_reply_bytes => replies.push(reply),
                Err(halt) if !stops => return Err(halt),
                _ => break,
            }
        }
        replies.resize(steps.len(), Reply::Declined(Declined::TooLarge));
        Ok(Reply::Array(replies))
    }

    /// Executes one command of a transaction or script, unless the budget is exhausted.
    pub(super) fn execute_step(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        budget: &mut ExecutionBudget,
        cx: &mut CallContext<'_>,
    ) -> Result<Reply, Halt> {
        let RoutedCommand { command, args, .. } = routed;
        if budget.is_used_up(cx) {
            return Err(Halt::TOO_LARGE);
        }
        if command.is_publish() {
            budget.written_bytes += size_of_args(args);
            return Ok(publish(replica, routed, cx).map_or_else(|error| error, |published| published.reply));
        }
        // Each command needs its own random number.
        cx.random = mix(cx.random);
        if command.is_mget()
            && let Some(get) = command_table::find(b"get")
        {
            // Read the keys one by one, because the command may name a long value many times.
            let read = |key: &&[u8]| {
                let one = RoutedCommand { command: get, args: &[&b"get"[..], *key], ..routed };
                let reply = self.execute_step(replica, origin, one, budget, cx)?;
                Ok(if reply.is_error() { Reply::Nil } else { reply })
            };
            return args[1..].iter().map(read).collect::<Result<_, _>>().map(Reply::Array);
        }
        let hint = cx.shared.partitions.hint_for(command, routed.database, args);
        let done = self.execute_on_store(replica, origin, RoutedCommand { hint, ..routed }, None, cx);
        if done.last_change.is_some() {
            // Keys take memory, too.
            budget.written_bytes += done.written.max(size_of_args(args));
        }
        budget.reply_bytes += done.reply.size_hint();
        Ok(done.reply)
    }
}

/// Replicates the changes after `before` atomically (rule W11, batches), and makes the reply wait for them.
pub(super) fn answer_together(
    replica: &mut Replica,
    origin: &Origin,
    reply: Reply,
    before: u64,
    cx: &mut CallContext<'_>,
) -> Option<Reply> {
    cx.schedule_replication(replica);
    replica.mark_atomic_since(before);
    let last = mutant!("transaction_is_answered_before_a_copy_has_it", replica.last().sequence, before);
    replica.answer_write(origin, reply, last, cx.now())
}
