//! Counters and problems of slow commands, and of those with keys in several partitions (rule X10, limits of
//! isolation).

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::{clock::Millis, partition::Partition};
use mizuya_wire::{Reason, admin::Problem};
use parking_lot::Mutex;

/// A problem is reported for this long after its last occurrence.
const PROBLEM_LASTS: Duration = Duration::from_mins(1);
const MAX_PROBLEMS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Script,
    Transaction,
    /// `RENAME`, `MSETNX` and the like.
    Command,
}

impl Kind {
    const ALL: [(Self, &str); 3] =
        [(Self::Script, "script"), (Self::Transaction, "transaction"), (Self::Command, "command")];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Isolated,
    /// The command ran without isolation, or was refused.
    TooLarge,
    /// The command was not executed.
    TimedOut,
    OutcomeUnknown,
}

impl Ending {
    const ALL: [(Self, &str); 4] = [
        (Self::Isolated, "isolated"),
        (Self::TooLarge, "too_large"),
        (Self::TimedOut, "timed_out"),
        (Self::OutcomeUnknown, "outcome_unknown"),
    ];
}

/// Counters since the process started.
#[derive(Default)]
pub struct Report {
    endings: [[AtomicU64; Ending::ALL.len()]; Kind::ALL.len()],
    retries: AtomicU64,
    waited_millis: AtomicU64,
    expired_leases: AtomicU64,
    split_transactions: AtomicU64,
    caught_refusals: Mutex<BTreeMap<&'static str, u64>>,
    problems: Mutex<RecentProblems>,
}

/// Maps a problem's code and command to its message, and the time until which it is reported.
type RecentProblems = BTreeMap<(Reason, String), (String, Millis)>;

impl Report {
    /// Returns the metric labels `kind` and `result`, each pair with its number of commands.
    pub fn endings(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        Kind::ALL.into_iter().flat_map(move |(kind, kind_label)| {
            Ending::ALL.map(|(ending, label)| (kind_label, label, self.count_of(kind, ending)))
        })
    }

    pub fn count_of(&self, kind: Kind, ending: Ending) -> u64 {
        self.endings[kind as usize][ending as usize].load(Ordering::Relaxed)
    }

    /// Returns the number of retries, excluding each command's first attempt.
    pub fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// Returns the total time that commands waited for locks before retries.
    pub fn waited(&self) -> Duration {
        Duration::from_millis(self.waited_millis.load(Ordering::Relaxed))
    }

    /// Returns the number of locks on this node that expired because their owner didn't release them.
    pub fn expired_leases(&self) -> u64 {
        self.expired_leases.load(Ordering::Relaxed)
    }

    /// Returns the number of plain transactions that wrote to several partitions, and were atomic only within each.
    pub fn split_transactions(&self) -> u64 {
        self.split_transactions.load(Ordering::Relaxed)
    }

    /// Returns the refused commands that scripts on this node have called with `redis.pcall`, by name.
    pub fn caught_refusals(&self) -> BTreeMap<&'static str, u64> {
        self.caught_refusals.lock().clone()
    }

    pub(crate) fn count_caught_refusals(&self, refusals: BTreeMap<&'static str, u64>) {
        for (name, count) in refusals {
            *self.caught_refusals.lock().entry(name).or_default() += count;
        }
    }

    pub(crate) fn count_split_transaction(&self) {
        self.split_transactions.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count(&self, kind: Kind, ending: Ending) {
        self.endings[kind as usize][ending as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_retry(&self, waited_millis: u64) {
        self.retries.fetch_add(1, Ordering::Relaxed);
        self.waited_millis.fetch_add(waited_millis, Ordering::Relaxed);
    }

    pub(crate) fn count_expired_leases(&self, count: usize) {
        self.expired_leases.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Reports the problem that `command` ran without isolation. `limit` completes the sentence "because it …".
    pub(crate) fn not_isolated(&self, command: &str, limit: &str, now: Millis) {
        let message = format!(
            "{command} ran without isolation, because it {limit}: other clients may have seen partial writes; split \
             it, or set isolation to transactions to refuse such commands"
        );
        self.add_problem(Reason::NotIsolated, command, message, now);
    }

    pub(crate) fn lock_contention(&self, command: &str, partition: Partition, now: Millis) {
        let message = format!(
            "{command} was not executed, because it timed out after 2 s waiting for locks in partition {}; give its \
             keys a common {{hash tag}}, so that it needs no locks",
            partition.0
        );
        self.add_problem(Reason::LockContention, command, message, now);
    }

    /// Reports that `command` has waited too long behind slow commands (rule M6, slow lane).
    pub(crate) fn overloaded(&self, command: &str, now: Millis) {
        let message = format!(
            "{command} was refused with OVERLOADED, because it waited for seconds behind slow commands; send fewer \
             of those that SLOWLOG GET lists, or give the node more CPU"
        );
        self.add_problem(Reason::Overloaded, command, message, now);
    }

    fn add_problem(&self, code: Reason, command: &str, message: String, now: Millis) {
        let mut problems = self.problems.lock();
        problems.retain(|_, (_, until)| now < *until);
        let name = (code, command.to_owned());
        if problems.len() < MAX_PROBLEMS || problems.contains_key(&name) {
            problems.insert(name, (message, now + PROBLEM_LASTS));
        }
    }

    pub(crate) fn problems(&self, node: &str, now: Millis) -> Vec<Problem> {
        let problems = self.problems.lock();
        let recent = problems.iter().filter(|(_, (_, until))| now < *until);
        recent.map(|((code, _), (message, _))| Problem::new(*code, node, message)).collect()
    }
}
