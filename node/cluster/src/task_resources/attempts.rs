//! The owner's record of its open attempts, and the commits that it has begun (rule X4, commits; rule X8, leases).
//!
//! This is two-phase commit with presumed abort. A `Run` that writes is the primary's vote: the primary keeps those
//! locks until the owner has decided. An attempt that isn't recorded here is aborted.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mizuya_store::{
    clock::Millis,
    commands::request::{AttemptId, Call, CallAction},
    partition::Partition,
    resp::{Declined, Reply},
    version::PartitionEpoch,
};
use parking_lot::Mutex;

use crate::{
    config::SILENCE_LIMIT,
    protocol::origin::{ReplySlot, RequestId},
};

/// Pause before a `Commit` is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(20);

/// The reply to a repeated `Commit` from the successor of the primary that had the attempt. That primary has applied
/// the commit, unless it gave the attempt up (rule X9, handovers).
pub(crate) const INHERITED: Reply = Reply::Integer(0);

#[derive(Default)]
pub(crate) struct OpenAttempts(Mutex<BTreeMap<AttemptId, Decision>>);

enum Decision {
    Pending,
    Commit(Arc<Commit>),
}

impl Decision {
    fn is_committing(&self) -> bool {
        matches!(self, Self::Commit(commit) if commit.outcome().is_none())
    }
}

impl OpenAttempts {
    pub(crate) fn begin(&self, attempt: AttemptId) {
        self.0.lock().insert(attempt, Decision::Pending);
    }

    /// Records the decision to commit. Returns false if the attempt was aborted first.
    pub(crate) fn decide(&self, commit: &Arc<Commit>) -> bool {
        let mut open = self.0.lock();
        let is_open = open.contains_key(&commit.attempt) || mutant!("aborted_attempt_is_committed");
        if is_open {
            let former = open.insert(commit.attempt, Decision::Commit(commit.clone()));
            debug_assert!(matches!(former, Some(Decision::Pending)), "rule X8: {:?} is decided twice", commit.attempt);
        }
        is_open
    }

    /// Forgets an attempt, which can then no longer commit. Returns false, and does nothing, while it is committing.
    pub(crate) fn end(&self, attempt: AttemptId) -> bool {
        let mut open = self.0.lock();
        let may_end = !open.get(&attempt).is_some_and(Decision::is_committing) || mutant!("begun_commit_is_aborted");
        if may_end {
            let former = open.remove(&attempt);
            debug_assert!(!former.is_some_and(|it| it.is_committing()), "rule X4: {attempt:?} ends during its commit");
        }
        may_end
    }

    /// Forgets the commits that have ended, and returns the others.
    pub(crate) fn commits(&self) -> Vec<Arc<Commit>> {
        let mut open = self.0.lock();
        open.retain(|_, decision| matches!(decision, Decision::Pending) || decision.is_committing());
        let commit =
            |decision: &Decision| if let Decision::Commit(commit) = decision { Some(commit.clone()) } else { None };
        open.values().filter_map(commit).collect()
    }
}

/// When a partition gets its `Commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    First,
    /// After all others are acknowledged. The source of a move commits last, so that a crash can't lose the value.
    Last,
}

/// How a commit has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitOutcome {
    Applied,
    /// No partition has applied anything.
    NotApplied,
    Unknown,
}

/// The `Commit` calls of one attempt. They are repeated until they end, also after the task has gone.
pub(crate) struct Commit {
    attempt: AttemptId,
    /// Wakes the task after each reply.
    task: RequestId,
    decided: Millis,
    parts: Mutex<Vec<CommitPart>>,
}

/// A commit's state in one partition.
pub(crate) struct CommitPart {
    partition: Partition,
    /// The epoch of the primary that has the attempt's changes.
    epoch: PartitionEpoch,
    stage: Stage,
    progress: CommitProgress,
    /// A call has ended without a definite reply.
    is_in_doubt: bool,
}

enum CommitProgress {
    Due(Millis),
    Sent(Arc<ReplySlot>),
    Applied,
    /// No primary has the attempt's changes any more, or an earlier stage has failed.
    Failed,
}

/// A call that the owner has to send.
pub(crate) struct DueCall {
    pub(crate) partition: Partition,
    pub(crate) call: Call,
    pub(crate) reply: Arc<ReplySlot>,
}

impl CommitPart {
    pub(crate) fn new(partition: Partition, epoch: PartitionEpoch, stage: Stage) -> Self {
        Self { partition, epoch, stage, progress: CommitProgress::Due(Millis(0)), is_in_doubt: false }
    }

    fn is_applied(&self) -> bool {
        matches!(self.progress, CommitProgress::Applied)
    }

    fn has_failed(&self) -> bool {
        matches!(self.progress, CommitProgress::Failed)
    }

    fn take_reply(&mut self, decided: Millis, now: Millis) {
        let CommitProgress::Sent(slot) = &self.progress else { return };
        let Some(reply) = slot.take() else { return };
        let is_definite = reply.declined().is_some() || reply.promises_no_effect();
        self.is_in_doubt |= !is_definite;
        self.progress = match reply {
            _ if reply == Reply::OK || mutant!("failed_commit_is_ignored") => CommitProgress::Applied,
            // A primary gives up after `SILENCE_LIMIT`. The margin covers a pause just before the decision.
            _ if reply == INHERITED && now < decided + SILENCE_LIMIT / 2 => CommitProgress::Applied,
            _ if reply == INHERITED => CommitProgress::Failed,
            _ if reply.declined() == Some(Declined::LeaseExpired) => CommitProgress::Failed,
            _ if mutant!("commit_is_sent_once") => CommitProgress::Failed,
            _ => CommitProgress::Due(now + REPEAT_AFTER),
        };
    }
}

impl Commit {
    pub(crate) fn new(attempt: AttemptId, task: RequestId, parts: Vec<CommitPart>, decided: Millis) -> Self {
        Self { attempt, task, decided, parts: Mutex::new(parts) }
    }

    /// Processes the replies that have arrived, and returns the calls to send now.
    pub(crate) fn advance(&self, now: Millis) -> Vec<DueCall> {
        let mut parts = self.parts.lock();
        parts.iter_mut().for_each(|part| part.take_reply(self.decided, now));
        let first = || parts.iter().filter(|part| part.stage == Stage::First);
        let last_has_failed = first().any(CommitPart::has_failed);
        let last_may_begin = first().all(CommitPart::is_applied) || mutant!("source_of_a_move_commits_at_once");
        let mut calls = Vec::new();
        for part in parts.iter_mut().filter(|part| matches!(part.progress, CommitProgress::Due(at) if at <= now)) {
            if part.stage == Stage::First || last_may_begin {
                let reply = Arc::new(ReplySlot::waking(self.task));
                let action = CallAction::Commit { repeats: part.is_in_doubt.then_some(part.epoch) };
                part.progress = CommitProgress::Sent(reply.clone());
                calls.push(DueCall { partition: part.partition, call: Call { attempt: self.attempt, action }, reply });
            } else if last_has_failed {
                part.progress = CommitProgress::Failed;
            }
        }
        let has_begun = |part: &CommitPart| matches!(part.progress, CommitProgress::Sent(_) | CommitProgress::Applied);
        debug_assert!(
            !parts.iter().any(|part| part.stage == Stage::Last && has_begun(part))
                || parts.iter().all(|part| part.stage == Stage::Last || part.is_applied()),
            "rule X4: {:?} commits the source of a move before its target",
            self.attempt
        );
        calls
    }

    /// Returns `None` until every partition has applied the commit or failed.
    pub(crate) fn outcome(&self) -> Option<CommitOutcome> {
        let parts = self.parts.lock();
        if parts.iter().all(CommitPart::is_applied) {
            return Some(CommitOutcome::Applied);
        }
        let has_no_effect = parts.iter().all(|part| part.has_failed() && !part.is_in_doubt);
        let outcome = if has_no_effect || mutant!("partial_commit_is_retried") {
            CommitOutcome::NotApplied
        } else {
            CommitOutcome::Unknown
        };
        parts.iter().all(|part| part.is_applied() || part.has_failed()).then_some(outcome)
    }

    /// Returns the partitions that get no further `Commit`, and may still have the attempt's locks.
    pub(crate) fn failed_partitions(&self) -> Vec<Partition> {
        self.parts.lock().iter().filter(|part| part.has_failed()).map(|part| part.partition).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another thread may handle an inquiry after the task has checked its leases.
    #[test]
    fn an_attempt_is_either_aborted_or_committed() {
        let attempt = AttemptId { owner: 1, number: 0 };
        let part = CommitPart::new(Partition(0), PartitionEpoch(1), Stage::First);
        let commit =
            Arc::new(Commit::new(attempt, RequestId { connection: 1, request: 1, part: 0 }, vec![part], Millis(0)));
        let open = OpenAttempts::default();
        open.begin(attempt);
        assert!(open.end(attempt) && !open.decide(&commit));
        open.begin(attempt);
        assert!(open.decide(&commit) && !open.end(attempt));
        commit.advance(Millis(0))[0].reply.fill(Reply::OK);
        assert!(commit.advance(Millis(0)).is_empty() && open.commits().is_empty());
    }

    #[test]
    fn a_successor_vouches_for_a_commit_only_while_no_primary_can_have_given_it_up() {
        for (now, outcome) in [(14_999, CommitOutcome::Applied), (15_000, CommitOutcome::Unknown)] {
            let part = CommitPart::new(Partition(0), PartitionEpoch(1), Stage::First);
            let task = RequestId { connection: 1, request: 1, part: 0 };
            let commit = Commit::new(AttemptId { owner: 1, number: 0 }, task, vec![part], Millis(0));
            commit.advance(Millis(0))[0].reply.fill(INHERITED);
            commit.advance(Millis(now));
            assert_eq!(commit.outcome(), Some(outcome));
        }
    }
}
