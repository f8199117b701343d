//! The owner's side of isolation: lock on first use, write at the end, retry on a conflict (rules X1 to X10,
//! isolation).
//!
//! This is two-phase locking with the "no wait" policy, and private copies instead of an undo log. A command that was
//! refused waits for the refused keys in partition order before its next attempt, which prevents both starvation and
//! deadlock.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use mizuya_settings::Isolation;
use mizuya_store::{
    commands::{
        Database,
        command_table::Command,
        request::{CallAction, KeySet, Script, Transaction, WatchedKey},
    },
    partition::Partition,
    resp::{Declined, Obstacle, Reply},
};

use super::{
    attempt::{Attempt, Failure, Limit, MAX_KEYS, MAX_KEYS_OF_SCRIPT},
    keys,
    mailbox::Outgoing,
    router::{CommandResult, Router},
    script,
    steps::{self, TransactionCommand, Work},
};
use crate::{
    membership::member::MemberId,
    replica::{MAX_QUEUE_WAIT, errors::too_busy},
    task_resources::{
        attempts::CommitOutcome,
        report::{Ending, Kind},
    },
};

/// Pause between attempts while a partition is being handed over (rule X9, handovers).
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A script that takes too many round trips, or outlasts a lease, is repeated with its reads prefetched, if the attempt
/// has found this many more reads. Otherwise the script waits for something else.
const MIN_SCOUTED_READS: usize = 16;

/// The work that runs atomically.
#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    Command(Database, &'static Command, &'a [Bytes]),
    Script(Database, &'a Script),
    Transaction(&'a [TransactionCommand], &'a [WatchedKey]),
}

impl Body<'_> {
    pub(super) async fn run(self, router: &mut Router) -> CommandResult {
        router.uses_reserve = false;
        match self {
            Self::Command(database, command, args) => keys::execute(router, database, command, args).await,
            Self::Script(database, script) => script::run(router, database, script).await,
            Self::Transaction(steps, watched) => steps::run(router, steps, watched).await,
        }
    }

    fn has_script(self) -> bool {
        match self {
            Self::Command(..) => false,
            Self::Script(..) => true,
            Self::Transaction(steps, _) => steps.iter().any(|step| matches!(step.work, Work::Script(_))),
        }
    }

    fn kind(self) -> Kind {
        match self {
            Self::Command(..) => Kind::Command,
            Self::Script(..) => Kind::Script,
            Self::Transaction(..) => Kind::Transaction,
        }
    }

    /// Returns a name for problems and errors, without keys or values.
    fn name(self) -> String {
        match self {
            Self::Command(_, command, _) => command.name.to_ascii_uppercase(),
            Self::Script(_, script) => format!("the script {}", mizuya_script::sha(&script.source)),
            Self::Transaction(..) => "a MULTI".to_owned(),
        }
    }

    /// Counts a command that is too large for isolation. Fails if it must not run without isolation (rule X10, limits
    /// of isolation), or [can't begin](Router::begin_steps) now.
    pub(super) fn allow_unisolated(self, router: &mut Router, limit: Limit, fallback: Fallback) -> Result<(), Reply> {
        let report = &router.task_resources.report;
        report.count(self.kind(), Ending::TooLarge);
        if fallback == Fallback::Refuse || router.isolation != Isolation::Auto {
            return Err(Reply::not_executed(
                Obstacle::CrossSlot,
                format!(
                    "{} can't be isolated, because it {}; split it, or give its keys a common {{hash tag}} if they have \
                     none",
                    self.name(),
                    limit.text()
                ),
            ));
        }
        report.not_isolated(&self.name(), limit.text(), router.clock().now);
        router.begin_steps()
    }
}

/// How `isolation: auto` handles a command that is too large for isolation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fallback {
    StepByStep,
    /// The command checks a condition, so its reply could be wrong.
    Refuse,
}

/// Runs a command atomically.
///
/// # Errors
///
/// Returns the limit that the command exceeded. Nothing is written in that case.
pub(super) async fn isolated(router: &mut Router, body: Body<'_>) -> Result<Reply, Limit> {
    let task_resources = router.task_resources.clone();
    let mut deadline = router.clock() + MAX_QUEUE_WAIT;
    let mut refused: BTreeMap<Partition, KeySet> = BTreeMap::new();
    let mut retried_since = None;
    router.scouted.clear();
    loop {
        debug_assert!(!router.mailbox.lock().has_written, "rule X4: {} starts over after it has written", body.name());
        // Primaries decline the calls of an ID that no member has.
        let owner = router.mailbox.lock().member.unwrap_or(MemberId(0));
        let max_keys = if body.has_script() { MAX_KEYS_OF_SCRIPT } else { MAX_KEYS };
        router.attempt = Some(Attempt::new(task_resources.clone(), owner, max_keys));
        lock_in_order(router, &refused).await;
        if let Some(since) = retried_since {
            task_resources.report.count_retry(router.clock().now.since(since));
        }
        let reply = if router.has_failed() { Reply::Nil } else { body.run(router).await.unwrap_or_else(|error| error) };
        let result = finish(router, reply).await;
        router.mailbox.lock().release_locks();
        let reads = router.attempt.take().map_or_default(|mut attempt| std::mem::take(&mut attempt.reads));
        let now = router.clock().now;
        retried_since = Some(now);
        let contended = match result {
            Ok((reply, ending)) => {
                task_resources.report.count(body.kind(), ending);
                return Ok(reply);
            }
            Err(Failure::Final(reply)) => return Ok(reply),
            Err(Failure::TooLarge(Limit::RoundTrips) | Failure::NotNow)
                if router.scouted.len() < MAX_KEYS
                    && reads.len() >= router.scouted.len() + MIN_SCOUTED_READS
                    && !mutant!("reads_are_not_prefetched") =>
            {
                router.scouted = reads;
                deadline = now + MAX_QUEUE_WAIT;
                None
            }
            Err(Failure::TooLarge(limit)) => return Err(limit),
            Err(Failure::Conflict(_)) if mutant!("retry_takes_no_locks_first") => {
                router.sleep_until(now + Duration::from_millis(1)).await;
                None
            }
            Err(Failure::Conflict(keys)) => {
                for (partition, keys) in &keys {
                    refused.entry(*partition).or_default().extend(keys);
                }
                keys.first().map(|(partition, _)| *partition)
            }
            Err(Failure::NotNow) => {
                router.sleep_until(now + RETRY_PAUSE).await;
                None
            }
            Err(lack @ (Failure::NeedsMemory(_) | Failure::NeedsSlot)) => {
                let waited = match lack {
                    Failure::NeedsMemory(bytes) => router.reserve(2 * bytes).await,
                    _ => router.begin_slow_work().await,
                };
                if let Err(error) = waited {
                    return Ok(error);
                }
                deadline = deadline + Duration::from_millis(router.clock().now.since(now));
                None
            }
        };
        if router.clock().now >= deadline {
            return Ok(time_out(router, body, contended));
        }
    }
}

/// Waits for the keys on which earlier attempts conflicted, in ascending partition order (rule X3, retries).
async fn lock_in_order(router: &mut Router, refused: &BTreeMap<Partition, KeySet>) {
    let mut refused: Vec<_> = refused.iter().collect();
    if mutant!("locks_are_taken_in_any_order") && router.random().is_multiple_of(2) {
        refused.reverse();
    }
    for (partition, keys) in refused {
        let Some(id) = router.attempt.as_ref().map(|attempt| attempt.id) else { return };
        router.may_lock(*partition);
        debug_assert!(router.mailbox.lock().locked.is_sorted(), "rule X3: {id:?} locks {partition:?} out of order");
        match router.exchange(vec![Outgoing::call(*partition, id, CallAction::Lock(keys.clone()))]).await.pop() {
            Some(reply) if reply == Reply::OK => {}
            Some(reply) if reply.declined() == Some(Declined::Conflict) => {
                return router.fail(Failure::Conflict(vec![(*partition, keys.clone())]));
            }
            _ => return router.fail(Failure::NotNow),
        }
    }
}

/// Commits the attempt if it still has all of its locks. Returns the client's reply.
async fn finish(router: &mut Router, reply: Reply) -> Result<(Reply, Ending), Failure> {
    // A `Run` without commands shows that the primary still knows the attempt, and returns a new lease (rule X8,
    // leases).
    let renewals: Vec<_> =
        stale_partitions(router).into_iter().map(|partition| (partition, Transaction::default())).collect();
    if !renewals.is_empty() {
        router.run(renewals).await;
        if !stale_partitions(router).is_empty() {
            router.fail(Failure::NotNow);
        }
    }
    let Some(attempt) = &mut router.attempt else { return Err(Failure::NotNow) };
    if let Some(failure) = attempt.failure.take() {
        return Err(failure);
    }
    match router.commit().await {
        CommitOutcome::Applied => Ok((reply, Ending::Isolated)),
        CommitOutcome::NotApplied => Err(Failure::NotNow),
        CommitOutcome::Unknown => {
            let error = "the command may have been executed in some partitions only: a partition lost \
                         its primary or replicas; read before you retry";
            Ok((Reply::outcome_unknown(error), Ending::OutcomeUnknown))
        }
    }
}

fn stale_partitions(router: &Router) -> Vec<Partition> {
    router.attempt.as_ref().map_or_else(Vec::new, |attempt| attempt.stale_partitions(router.clock().now))
}

/// Counts a command that has found no time to hold all its locks, and returns its error.
fn time_out(router: &Router, body: Body<'_>, contended: Option<Partition>) -> Reply {
    let report = &router.task_resources.report;
    let mailbox = router.mailbox.lock();
    report.count(body.kind(), Ending::TimedOut);
    if let Some(partition) = contended {
        report.lock_contention(&body.name(), partition, mailbox.clock.now);
    } else if mailbox.is_slow && mailbox.quorum_error.is_none() {
        report.overloaded(&router.command.name.to_uppercase(), mailbox.clock.now);
        return too_busy();
    }
    let timeout = "timed out after 2 s waiting for locks or for a primary; try again";
    mailbox.quorum_error.clone().unwrap_or_else(|| Reply::not_executed(Obstacle::Unavailable, timeout))
}
