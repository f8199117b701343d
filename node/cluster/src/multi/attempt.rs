//! The owner's state for one attempt of an isolated command: where the attempt holds locks, and why it failed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{
        Database,
        request::{AttemptId, CallAction, KeySet, RunReply, Transaction, size_of_args},
        transaction::MAX_PROCESSED_BYTES,
    },
    partition::Partition,
    resp::{Declined, Reply},
    version::PartitionEpoch,
};

use super::mailbox::Outgoing;
use crate::{
    membership::member::MemberId,
    task_resources::{
        TaskResources,
        attempts::{CommitPart, Stage},
    },
};

/// Limits of an isolated command (rule X10, limits of isolation).
pub(super) const MAX_KEYS: usize = 1024;
pub(super) const MAX_KEYS_OF_SCRIPT: usize = 10_240;
const MAX_ROUND_TRIPS: usize = 2048;
/// Beyond this many round trips, an attempt must also stay within a time that fits into the lease of its first lock.
/// The slowest round trip doesn't count, because a primary that pauses once says nothing about the command's size.
const MAX_SLOW_ROUND_TRIPS: usize = 200;
const MAX_DURATION: Duration = Duration::from_millis(800);

/// The limit that makes a command too large for isolation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Keys,
    RoundTrips,
    Bytes,
    Time,
    AllKeys,
}

impl Limit {
    /// Returns the text that completes "because it …" in a message.
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Keys => "uses more than 1,024 keys (10,240 in a script)",
            Self::RoundTrips => "needs more than 2,048 round trips, or more than 200 that take 0.8 s",
            Self::Bytes => "reads or writes more than 7 MiB, or keeps a partition busy",
            Self::Time => "computes for more than 100 ms",
            Self::AllKeys => "uses a command on the whole keyspace, such as SCAN or FLUSHDB",
        }
    }
}

/// Why an attempt can't commit.
#[derive(Debug)]
pub(super) enum Failure {
    /// These keys were refused. The next attempt waits for them first (rule X3, retries).
    Conflict(Vec<(Partition, KeySet)>),
    /// A partition is temporarily unavailable, or a lease has expired. The command is retried after a pause.
    NotNow,
    /// The next attempt reserves this many bytes before it locks (rule X5, no waiting with locks).
    NeedsMemory(usize),
    /// The next attempt waits for other slow tasks before it locks (rule M6, slow lane).
    NeedsSlot,
    TooLarge(Limit),
    /// The command is not retried and gets this reply.
    Final(Reply),
}

/// A partition that has executed commands of the attempt.
struct Participant {
    /// The time at which half of the lease has elapsed (rule X8, leases).
    is_stale_at: Millis,
    /// The primary's epoch, if the attempt has written there.
    needs_commit: Option<PartitionEpoch>,
}

/// A script's command that reads one key and changes nothing.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Read {
    pub(super) partition: Partition,
    pub(super) database: Database,
    pub(super) key: Bytes,
    pub(super) args: Vec<Bytes>,
}

pub(super) struct Attempt {
    pub(super) id: AttemptId,
    participants: BTreeMap<Partition, Participant>,
    pub(super) failure: Option<Failure>,
    /// Total size of all requests and replies.
    pub(super) bytes: usize,
    /// The partitions from which a command such as `RENAME` has moved a value.
    pub(super) sources: BTreeSet<Partition>,
    /// The reads of its scripts that another attempt could prefetch.
    pub(super) reads: Vec<Read>,
    /// The attempt has only read, and had all its locks after the last read. It no longer needs them (rule X8, leases).
    is_snapshot: bool,
    keys: KeySet,
    max_keys: usize,
    round_trips: usize,
    /// When the first and the latest round were sent.
    sent: Option<(Millis, Millis)>,
    slowest_round: Duration,
    task_resources: Arc<TaskResources>,
}

impl Attempt {
    pub(super) fn new(task_resources: Arc<TaskResources>, owner: MemberId, max_keys: usize) -> Self {
        Self {
            id: task_resources.new_attempt(owner),
            participants: BTreeMap::new(),
            failure: None,
            bytes: 0,
            sources: BTreeSet::new(),
            reads: Vec::new(),
            is_snapshot: false,
            keys: KeySet::default(),
            max_keys,
            round_trips: 0,
            sent: None,
            slowest_round: Duration::ZERO,
            task_resources,
        }
    }

    /// Returns the partitions in which the attempt has written.
    pub(super) fn commit_parts(&self) -> Vec<CommitPart> {
        let part = |(partition, participant): (&Partition, &Participant)| {
            let stage = if self.sources.contains(partition) { Stage::Last } else { Stage::First };
            Some(CommitPart::new(*partition, participant.needs_commit?, stage))
        };
        self.participants.iter().filter_map(part).collect()
    }

    /// Asserts that the attempt may commit. `locked` has the partitions that get a `Commit` or a `Release`.
    pub(super) fn check_commit(&self, locked: &[(Partition, AttemptId)], now: Millis) {
        let Self { id, bytes, .. } = *self;
        let keys = self.keys.keys.len();
        debug_assert!(keys <= self.max_keys, "rule X10: {id:?} commits with {keys} keys");
        debug_assert!(bytes <= MAX_PROCESSED_BYTES, "rule X10: {id:?} commits with {bytes} bytes");
        for (partition, participant) in &self.participants {
            let is_valid = self.is_snapshot || now < participant.is_stale_at;
            debug_assert!(is_valid, "rule X8: {id:?} commits with a stale lease in {partition:?}");
            debug_assert!(locked.contains(&(*partition, id)), "rule X4: {id:?} forgets its locks in {partition:?}");
        }
    }

    pub(super) fn round_trips(&self) -> usize {
        self.round_trips
    }

    pub(super) fn has_written_in(&self, partition: Partition) -> bool {
        self.participants.get(&partition).is_some_and(|participant| participant.needs_commit.is_some())
    }

    /// Records a failure. The first failure wins, except that conflicts accumulate and a final failure prevents any
    /// retry.
    pub(super) fn fail(&mut self, failure: Failure) {
        match (&mut self.failure, failure) {
            (Some(Failure::Conflict(known)), Failure::Conflict(more)) => known.extend(more),
            (Some(Failure::Final(_)), _) => {}
            (None, failure) | (_, failure @ Failure::Final(_)) => self.failure = Some(failure),
            _ => {}
        }
    }

    /// Builds one round of `Run`s, each with its keys, and counts them against the limits. Returns `None` if the
    /// attempt has failed.
    pub(super) fn prepare(
        &mut self,
        runs: Vec<(Partition, Transaction)>,
        now: Millis,
    ) -> Option<Vec<(Outgoing, KeySet)>> {
        let mut calls = Vec::with_capacity(runs.len());
        for (partition, commands) in runs {
            let keys = commands.keys();
            self.keys.extend(&keys);
            self.bytes += size_of_args(&commands.words());
            let has_begun = self.participants.contains_key(&partition);
            let action = if has_begun { CallAction::Run(commands) } else { CallAction::Begin(commands) };
            calls.push((Outgoing::call(partition, self.id, action), keys));
        }
        if calls.iter().any(|(_, keys)| !keys.is_empty()) {
            self.round_trips += 1;
            let (first, latest) = self.sent.unwrap_or((now, now));
            self.sent = Some((first, now));
            self.slowest_round = self.slowest_round.max(Duration::from_millis(now.since(latest)));
            let is_slow = now >= first + MAX_DURATION + self.slowest_round;
            if self.round_trips > if is_slow { MAX_SLOW_ROUND_TRIPS } else { MAX_ROUND_TRIPS } {
                self.fail(Failure::TooLarge(Limit::RoundTrips));
            }
        }
        self.check_limits();
        self.failure.is_none().then_some(calls)
    }

    /// Records the reply to a `Run` that was sent at `sent`. Returns the reply to its commands, or `Declined::Aborted`
    /// if the `Run` has failed the attempt.
    pub(super) fn on_reply(&mut self, partition: Partition, keys: KeySet, sent: Millis, reply: Reply) -> Reply {
        self.bytes += reply.size_hint();
        self.check_limits();
        let failure = match RunReply::from_reply(reply) {
            Ok(RunReply { lease, needs_commit, reply }) => {
                let is_stale_at = sent + Duration::from_millis(lease / 2);
                self.participants.insert(partition, Participant { is_stale_at, needs_commit });
                return reply;
            }
            Err(error) => match error.declined() {
                Some(Declined::Conflict) => Failure::Conflict(vec![(partition, keys)]),
                Some(Declined::TooLarge) => Failure::TooLarge(Limit::Bytes),
                None if error.is_error() && !error.is_outcome_unknown() => Failure::Final(error),
                // Whichever message was lost, nothing has been written yet.
                _ => Failure::NotNow,
            },
        };
        self.fail(failure);
        Declined::Aborted.reply()
    }

    /// Call this when all `Run`s of a round are answered.
    pub(super) fn end_round(&mut self, now: Millis) {
        let is_fresh =
            |participant: &Participant| now < participant.is_stale_at || mutant!("late_reads_are_a_snapshot");
        self.is_snapshot = self.participants.values().all(|it| it.needs_commit.is_none() && is_fresh(it));
    }

    /// Returns the partitions whose locks the attempt needs, and in which half of its lease has elapsed.
    pub(super) fn stale_partitions(&self, now: Millis) -> Vec<Partition> {
        let is_stale =
            |it: &Participant| !self.is_snapshot && now >= it.is_stale_at && !mutant!("owner_ignores_leases");
        self.participants.iter().filter(|(_, it)| is_stale(it)).map(|(partition, _)| *partition).collect()
    }

    fn check_limits(&mut self) {
        let limits =
            [(self.keys.keys.len() > self.max_keys, Limit::Keys), (self.bytes > MAX_PROCESSED_BYTES, Limit::Bytes)];
        if let Some((_, limit)) = limits.into_iter().find(|(is_passed, _)| *is_passed) {
            self.fail(Failure::TooLarge(limit));
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.task_resources.attempts.end(self.id);
    }
}
