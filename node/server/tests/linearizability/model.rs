//! Translates histories into the operations that a level promises, and lets Porcupine search for an order of them.
//!
//! Porcupine knows only when an operation began and ended, and the requests of a pipeline overlap. So their order is
//! part of the model. A *chain* counts the operations of one client on one key. An operation can take effect only when
//! the chains that it has to follow have reached certain counts.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use mizuya_settings::Isolation;
use serde_json::{Value, json};

use crate::{
    request::{KEYS, Kind, Outcome, Step},
    round::{Call, History},
};

/// A client has a chain for each key, and one for the channel.
const CHAINS: usize = KEYS + 1;

/// Splits a request into the parts that are atomic at this level.
fn atomic_parts(call: &Call, level: Isolation) -> Vec<Vec<Step>> {
    let steps = call.request.steps(&call.outcome);
    // The documented exception: `WATCH` misses a key that was created and deleted again.
    if let (Kind::WatchedMulti, [before, at_exec, ..]) = (call.request.kind, &steps[..])
        && at_exec.answer == Some(0)
        && before.answer > Some(0)
    {
        return vec![vec![at_exec.clone()], vec![before.clone()], steps[1..].to_vec()];
    }
    let is_atomic = match call.request.kind {
        Kind::GetSeveral | Kind::SetSeveral | Kind::DeleteSeveral => level == Isolation::Strict,
        Kind::PlainMulti => level != Isolation::Auto,
        _ => true,
    };
    if is_atomic {
        return vec![steps];
    }
    let by_key = |step: &Step| {
        let answer = step.answer.filter(|_| step.keys.len() == 1);
        step.keys.iter().map(|key| vec![Step { keys: vec![*key], answer, ..step.clone() }]).collect::<Vec<_>>()
    };
    steps.iter().flat_map(by_key).collect()
}

fn operations_of(client: usize, calls: &[Call], level: Isolation) -> Vec<Value> {
    let mut counts = [0; CHAINS];
    let mut counts_before_scripts = [0; CHAINS];
    let mut operations = Vec::new();
    for call in calls {
        let kind = call.request.kind;
        for steps in atomic_parts(call, level) {
            let is_own = |chain: &usize| {
                steps.iter().any(|step| step.keys.contains(chain)) || *chain == KEYS && kind == Kind::Publish
            };
            let count_to_follow = |chain: usize| match kind {
                _ if level == Isolation::Strict || kind.publishes() || is_own(&chain) => counts[chain],
                _ if kind.is_script() => counts_before_scripts[chain],
                _ => 0,
            };
            // A request with an unknown outcome may take effect after later ones.
            let is_unknown = matches!(call.outcome, Outcome::Unknown);
            let chains = || (0..CHAINS).filter(|_| !is_unknown);
            let step = |Step { command, keys, value, answer }: &Step| json!({ "command": command, "keys": keys, "value": value, "answer": answer });
            operations.push(json!({
                "request": format!("client {client}: {kind:?}"),
                "steps": steps.iter().map(step).collect::<Vec<_>>(),
                "follows": chains().map(|chain| [client * CHAINS + chain, count_to_follow(chain)]).collect::<Vec<_>>(),
                "advances": chains().filter(is_own).map(|chain| client * CHAINS + chain).collect::<Vec<_>>(),
                "optional": !matches!(call.outcome, Outcome::Executed { .. }),
                "sent": call.sent.as_nanos() as i64,
                "answered": if is_unknown { i64::MAX } else { call.answered.as_nanos() as i64 },
            }));
            for chain in chains().filter(is_own) {
                counts[chain] += 1;
                if !kind.is_script() {
                    counts_before_scripts[chain] = counts[chain];
                }
            }
        }
    }
    operations
}

/// Returns Porcupine's verdict on each history, and the file that has one history in each line.
fn verdicts(histories: &[History], level: Isolation) -> (Vec<String>, PathBuf) {
    let line = |history: &History| {
        let operations = history.iter().enumerate().flat_map(|(client, calls)| operations_of(client, calls, level));
        operations.collect::<Value>().to_string() + "\n"
    };
    let name = format!("{}.{level:?}.jsonl", thread::current().name().unwrap());
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::write(&file, histories.iter().map(line).collect::<String>()).unwrap();
    let output = Command::new("go")
        .args(["run", "."])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/linearizability/porcupine"))
        .stdin(File::open(&file).unwrap())
        .stderr(Stdio::inherit())
        .output()
        .expect("go is missing: run `make linearizability`");
    let verdicts: Vec<_> = String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    assert!(output.status.success() && verdicts.len() == histories.len(), "the checker has failed");
    (verdicts, file)
}

/// Requires that Porcupine finds an order for each history.
pub fn check(histories: &[History], level: Isolation) {
    let calls = || histories.iter().flatten().flatten();
    let unseen = calls().filter(|call| matches!(call.outcome, Outcome::Unseen)).count();
    let unknown = calls().filter(|call| matches!(call.outcome, Outcome::Unknown)).count();
    println!(
        "{} histories with {} requests: {unseen} on closed sockets, {unknown} with an unknown outcome",
        histories.len(),
        calls().count()
    );
    let (verdicts, file) = verdicts(histories, level);
    let failed: Vec<_> = (1..).zip(verdicts).filter(|(_, verdict)| verdict != "Ok").collect();
    assert!(failed.is_empty(), "these lines of {} don't pass the model {level:?}: {failed:?}", file.display());
}

/// Whether some history is impossible at this level, which shows that the model can tell the levels apart.
pub fn refutes_any(histories: &[History], level: Isolation) -> bool {
    let refuted = verdicts(histories, level).0.iter().filter(|verdict| *verdict == "Illegal").count();
    println!("{refuted} histories don't pass the model {level:?}");
    refuted > 0
}
