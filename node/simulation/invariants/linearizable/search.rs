//! Searches an order of one key's operations that explains every answer.
//!
//! Of the operations that are left, only one that was invoked before the first of them completed can come next. The
//! search tries each of these whose answer fits the value so far, and goes back where none fits (Wing and Gong,
//! "Testing and verifying concurrent objects", 1993). It remembers which sets of operations led to which value, so that
//! no state is tried twice (Lowe, "Testing for linearizability", 2017).
//!
//! Example: a `GET` that overlaps `SET 1` may miss or return 1. Once a `GET` has returned 1, every later `GET` must
//! return 1 too.

use std::collections::HashSet;

use crate::workload::{Command, Operation, Value};

fn end(operation: &Operation) -> u64 {
    operation.completed.map_or(u64::MAX, |(at, _)| at)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Linearizable,
    /// No order explains the answers.
    Refuted,
    /// Too many orders to try them all.
    Undecided,
}

/// The search gives up after this many states.
const MAX_STATES: usize = 4_000_000;

/// The set of operations that are linearized so far, one bit each.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Done(Vec<u64>);

impl Done {
    fn has(&self, at: usize) -> bool {
        self.0[at / 64] & 1 << (at % 64) != 0
    }

    fn with(&self, at: usize) -> Self {
        let mut more = self.clone();
        more.0[at / 64] |= 1 << (at % 64);
        more
    }
}

/// Searches for a linearization. The key is absent at the start.
pub(super) fn search(operations: &[Operation]) -> Verdict {
    let mut order: Vec<usize> = (0..operations.len()).collect();
    // A read without an answer changes nothing and proves nothing.
    let reads = [Command::Get, Command::Find, Command::Expire];
    order.retain(|at| operations[*at].completed.is_some() || !reads.contains(&operations[*at].command));
    // Operations without an answer come last, as they may take effect at any time.
    order.sort_by_key(|at| (end(&operations[*at]), operations[*at].invoked));
    let earlier: Vec<Option<usize>> = order.iter().map(|at| earlier(operations, *at, &order)).collect();
    let operations: Vec<Operation> = order.iter().map(|at| operations[*at]).collect();
    let start = (Done(vec![0; operations.len().div_ceil(64)]), None, false);
    let mut known = HashSet::from([start.clone()]);
    let mut states = vec![start];
    while let Some((done, value, was_unanswered)) = states.pop() {
        let left = || (0..operations.len()).filter(|at| !done.has(*at));
        // Operations are sorted by completion time, so the first remaining operation completes first.
        let Some(first_end) = left().next().map(|at| end(&operations[at])).filter(|end| *end < u64::MAX) else {
            return Verdict::Linearizable;
        };
        let is_next = |at: &usize| earlier[*at].is_none_or(|earlier| done.has(earlier));
        let candidates: Vec<usize> = left().filter(|at| operations[*at].invoked <= first_end).filter(is_next).collect();
        // The state that is pushed last is tried next.
        for at in candidates.into_iter().rev() {
            // An unanswered operation whose effect is overwritten at once might as well never take effect. Without this
            // shortcut, every subset of the unanswered writes is tried.
            if was_unanswered && matches!(operations[at].command, Command::Set(_)) {
                continue;
            }
            let (after, answer) = operations[at].command.execute(value);
            if operations[at].completed.is_some_and(|(_, seen)| seen != answer) {
                continue;
            }
            let next = (done.with(at), after, operations[at].completed.is_none());
            if known.insert(next.clone()) {
                states.push(next);
            }
        }
        if known.len() > MAX_STATES {
            return Verdict::Undecided;
        }
    }
    Verdict::Refuted
}

/// Returns the index in `order` of the previous answered operation on the same connection. An unanswered operation may
/// take effect late, even after operations that were sent later.
fn earlier(operations: &[Operation], at: usize, order: &[usize]) -> Option<usize> {
    let connection = operations[at].connection?;
    let is_earlier =
        |other: &usize| operations[*other].connection == Some(connection) && operations[*other].completed.is_some();
    let earlier = (0..at).rev().find(is_earlier)?;
    order.iter().position(|other| *other == earlier)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(command: Command, invoked: u64, at: u64, value: Value) -> Operation {
        Operation { command, invoked, completed: Some((at, value)), connection: None }
    }

    fn pending(command: Command, invoked: u64) -> Operation {
        Operation { command, invoked, completed: None, connection: None }
    }

    #[test]
    fn one_client_at_a_time_is_linearizable_and_any_wrong_answer_refutes_it() {
        let history = [
            completed(Command::Get, 0, 1, None),
            completed(Command::Set(5), 2, 3, None),
            completed(Command::Increment, 4, 5, Some(6)),
            completed(Command::SetIfAbsent(9), 6, 7, Some(0)),
            completed(Command::Exchange(7), 8, 9, Some(6)),
            completed(Command::Delete, 10, 11, Some(1)),
            completed(Command::Delete, 12, 13, Some(0)),
            completed(Command::SetIfAbsent(9), 14, 15, Some(1)),
            completed(Command::Get, 16, 17, Some(9)),
        ];
        assert_eq!(search(&history), Verdict::Linearizable);
        for wrong in 0..history.len() {
            let mut history = history;
            let (at, value) = history[wrong].completed.unwrap();
            history[wrong].completed = Some((at, value.map_or(Some(77), |value| Some(value + 1))));
            assert_eq!(search(&history), Verdict::Refuted, "with {:?}", history[wrong]);
        }
    }

    #[test]
    fn overlapping_writes_have_either_order_but_the_same_for_all_reads() {
        let writes = [completed(Command::Set(1), 0, 10, None), completed(Command::Set(2), 0, 10, None)];
        let reads = |first, second| {
            let reads = [completed(Command::Get, 11, 12, Some(first)), completed(Command::Get, 13, 14, Some(second))];
            search(&[writes.as_slice(), &reads].concat())
        };
        assert_eq!(reads(1, 1), Verdict::Linearizable);
        assert_eq!(reads(2, 2), Verdict::Linearizable);
        assert_eq!(reads(1, 2), Verdict::Refuted);
    }

    #[test]
    fn reading_an_old_value_is_refuted() {
        let history = [
            completed(Command::Set(1), 0, 1, None),
            completed(Command::Set(2), 2, 3, None),
            completed(Command::Get, 4, 5, Some(1)),
        ];
        assert_eq!(search(&history), Verdict::Refuted);
    }

    #[test]
    fn a_lost_write_is_refuted() {
        let history = [completed(Command::Set(1), 0, 1, None), completed(Command::Get, 2, 3, None)];
        assert_eq!(search(&history), Verdict::Refuted);
    }

    #[test]
    fn a_value_that_was_read_does_not_disappear() {
        let write = pending(Command::Set(1), 0);
        let read = |at, value| completed(Command::Get, at, at + 1, value);
        assert_eq!(search(&[write, read(1, None), read(3, Some(1)), read(5, Some(1))]), Verdict::Linearizable);
        assert_eq!(search(&[write, read(1, Some(1)), read(3, None)]), Verdict::Refuted);
    }

    #[test]
    fn an_operation_without_an_answer_takes_effect_late_or_never_but_not_twice() {
        let history = [pending(Command::Increment, 0), completed(Command::Increment, 1, 2, Some(1))];
        let after = |value| search(&[history.as_slice(), &[completed(Command::Get, 9, 10, Some(value))]].concat());
        assert_eq!(after(1), Verdict::Linearizable);
        assert_eq!(after(2), Verdict::Linearizable);
        assert_eq!(after(3), Verdict::Refuted);
        assert_eq!(search(&[completed(Command::Get, 0, 1, Some(1)), pending(Command::Set(1), 2)]), Verdict::Refuted);
    }

    #[test]
    fn two_clients_that_take_one_lock_are_refuted() {
        let history =
            [completed(Command::SetIfAbsent(1), 0, 9, Some(1)), completed(Command::SetIfAbsent(2), 0, 9, Some(1))];
        assert_eq!(search(&history), Verdict::Refuted);
    }

    #[test]
    fn commands_of_one_connection_keep_their_order() {
        let of = |connection, operation| Operation { connection: Some(connection), ..operation };
        let write = of(1, completed(Command::Set(1), 0, 9, None));
        let read = |connection, value| of(connection, completed(Command::Get, 0, 9, value));
        assert_eq!(search(&[write, read(1, Some(1))]), Verdict::Linearizable);
        assert_eq!(search(&[write, read(1, None)]), Verdict::Refuted);
        assert_eq!(search(&[write, read(2, None)]), Verdict::Linearizable);
        assert_eq!(search(&[read(1, None), write]), Verdict::Linearizable);
        assert_eq!(search(&[of(1, pending(Command::Set(1), 0)), read(1, None)]), Verdict::Linearizable);
    }

    #[test]
    fn long_histories_with_many_missing_answers_are_decided() {
        let mut history = Vec::new();
        let mut value = None;
        for at in 0..400 {
            if at % 10 == 0 {
                history.push(pending(Command::Set(10_000 + at), at as u64 * 10));
            }
            value = Some(at);
            history.push(completed(Command::Set(at), at as u64 * 10, at as u64 * 10 + 5, None));
            history.push(completed(Command::Get, at as u64 * 10 + 6, at as u64 * 10 + 9, value));
        }
        assert_eq!(search(&history), Verdict::Linearizable);
        history.push(completed(Command::Get, 5000, 5001, value.map(|value| value - 1)));
        assert_eq!(search(&history), Verdict::Refuted);
    }
}
