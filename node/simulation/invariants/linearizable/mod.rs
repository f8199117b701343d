//! With factor 3 and R = W = 2, every key is linearizable: some order of its operations explains all replies and
//! respects the real-time order of non-overlapping operations. Locks taken with `SETNX` rely on this.

mod search;

use std::{fs::OpenOptions, io::Write};

use serde_json::{Value, json};

use self::search::{Verdict, search};
use crate::{
    workload::{Command, Operation, Registers},
    world::{Statistics, Violation},
};

pub(crate) const NAME: &str = "linearizable";

/// Names a file to which the history of every key is appended, for `porcupine/main.go`.
const RECORD: &str = "MIZUYA_RECORD";

pub(crate) fn check(registers: &Registers, statistics: &mut Statistics) -> Option<Violation> {
    if let Some(path) = std::env::var_os(RECORD) {
        let mut file = OpenOptions::new().create(true).append(true).open(path).expect("the file for histories opens");
        // Porcupine doesn't know the order within a connection.
        let has_pipeline = |operations: &&Vec<Operation>| operations.iter().any(|o| o.connection.is_some());
        for operations in registers.keys.values().filter(|operations| !has_pipeline(operations)) {
            let corrupted = corrupted(operations).map(|wrong| to_json(&wrong, true));
            for line in [Some(to_json(operations, false)), corrupted].into_iter().flatten() {
                file.write_all(format!("{line}\n").as_bytes()).expect("a history is written");
            }
        }
    }
    registers.keys.iter().find_map(|(key, operations)| match search(operations) {
        Verdict::Linearizable => None,
        Verdict::Refuted => {
            let text = format!(
                "no order of operations explains the answers of number:{key}, the last ones first: {}",
                describe(operations)
            );
            Some(Violation::new(NAME, text))
        }
        Verdict::Undecided => {
            statistics.undecided += 1;
            None
        }
    })
}

fn to_json(operations: &[Operation], corrupted: bool) -> Value {
    let operation = |operation: &Operation| {
        let (command, value) = match operation.command {
            Command::Get => ("get", 0),
            Command::Set(value) => ("set", value),
            Command::Delete => ("delete", 0),
            Command::Increment => ("increment", 0),
            Command::SetIfAbsent(value) => ("set if absent", value),
            Command::Exchange(value) => ("exchange", value),
            Command::Append | Command::Expire | Command::Find | Command::Flush => unreachable!("only in pipelines"),
        };
        let (completed, answer) = operation.completed.unzip();
        json!({
            "command": command,
            "value": value,
            "invoked": operation.invoked,
            "completed": completed,
            "answer": answer.flatten(),
        })
    };
    let verdict = format!("{:?}", search(operations));
    let operations: Vec<Value> = operations.iter().map(operation).collect();
    json!({ "verdict": verdict, "corrupted": corrupted, "operations": operations })
}

/// The same history with one wrong answer. Both checkers must refute most of these.
fn corrupted(operations: &[Operation]) -> Option<Vec<Operation>> {
    let mut operations = operations.to_vec();
    let mut answers = operations.iter_mut().rev().filter_map(|operation| operation.completed.as_mut());
    let (_, value) = answers.find(|(_, value)| value.is_some())?;
    *value = value.map(|value| value + 1);
    Some(operations)
}

/// The operations up to the first answer that no order explains.
fn describe(operations: &[Operation]) -> String {
    let until = |time: u64| {
        let mut known: Vec<Operation> = operations.iter().filter(|o| o.invoked <= time).copied().collect();
        for operation in &mut known {
            operation.completed = operation.completed.filter(|(at, _)| *at <= time);
        }
        known
    };
    let mut answers: Vec<u64> = operations.iter().filter_map(|o| o.completed).map(|(at, _)| at).collect();
    answers.sort_unstable();
    answers.dedup();
    let first = answers.partition_point(|at| search(&until(*at)) != Verdict::Refuted);
    let line = |operation: &Operation| {
        let Operation { command, invoked, completed, connection } = operation;
        let connection = connection.map_or_default(|id| format!("#{id} "));
        match completed {
            Some((at, value)) => format!("{connection}{invoked}..{at} {command:?} -> {value:?}"),
            None => format!("{connection}{invoked}.. {command:?}"),
        }
    };
    let shown = answers.get(first).map_or_else(|| operations.to_vec(), |at| until(*at));
    shown.iter().map(line).rev().collect::<Vec<_>>().join(", ")
}
