//! `make sim`: many random histories on all cores. Replays the first one that fails, with a trace.

mod history;
mod report;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

pub(crate) use self::history::play_with;
use self::{
    history::{MIN_COMMANDS, MIN_FAULTS, play},
    report::Run,
};
use crate::world::{EntryKey, ONLY_INVARIANT, Trace, Violation};

/// Histories of a run, unless `HISTORIES` is set, as `make sim` and CI do.
pub(crate) const HISTORIES: u64 = 1000;
/// In a run of fewer histories, rare events may be missing.
const ENOUGH_FOR_RARE_EVENTS: u64 = 1000;

/// A number in an environment variable.
pub(crate) fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text}")))
}

/// Calls `play` for each seed, on all cores, until it returns true.
pub(crate) fn on_all_cores(seeds: Range<u64>, play: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(seeds.start);
    let stop = AtomicBool::new(false);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        break;
                    }
                    if play(seed) {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Plays the histories of these seeds, until there is a violation that `is_enough`.
fn play_all(seeds: Range<u64>, is_enough: impl Fn(&Violation) -> bool + Sync) -> Run {
    let run = Mutex::new(Run::default());
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    on_all_cores(seeds, |seed| {
        let played = play(seed, Trace::default());
        if let Some(Violation { invariant, text }) = &played.violation {
            println!("SEED={seed} {invariant}: {text:.300}");
        }
        let mut run = run.lock().unwrap_or_else(PoisonError::into_inner);
        run.add(seed, played);
        run.violations.get(&seed).is_some_and(&is_enough)
    });
    std::panic::set_hook(hook);
    run.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Replays a history and returns its trace. The trace includes the commands for the key in `KEY`, or else for the key
/// that the violation is about.
fn replay(seed: u64) -> (Option<Violation>, String) {
    let watched = number("KEY").map(|key| EntryKey { map: u8::from(key >= 100), key: (key % 100) as u32 });
    let played = play(seed, Trace::watching(watched.or_else(|| play(seed, Trace::default()).watched)));
    (played.violation, played.trace.text())
}

/// Plays until this invariant is violated, and prints the line that `make sim-mutants` reads.
fn play_until_violated(invariant: &str, histories: u64) {
    let run = play_all(0..histories, |violation| violation.invariant == invariant);
    let is_caught = run.violations.values().any(|violation| violation.invariant == invariant);
    // With a single test thread, the harness has printed the test's name without ending its line.
    println!("\n{} {}", if is_caught { "CAUGHT" } else { "NOT CAUGHT" }, run.mutant_line());
    let mut found: BTreeMap<&str, usize> = BTreeMap::new();
    run.violations.values().for_each(|violation| *found.entry(violation.invariant).or_default() += 1);
    println!("found: {found:?}");
}

#[test]
fn no_history_violates_an_invariant() {
    if let Some(seed) = number("SEED") {
        let (violation, trace) = replay(seed);
        println!("{trace}");
        if let Some(Violation { invariant, text }) = violation {
            panic!("SEED={seed} {invariant}: {text}");
        }
        return;
    }
    let histories = number("HISTORIES").unwrap_or(HISTORIES);
    if let Ok(invariant) = std::env::var(ONLY_INVARIANT) {
        return play_until_violated(&invariant, histories);
    }
    let first = number("FIRST").unwrap_or(0);
    let run = play_all(first..first + histories, |_| false);
    println!("{}", run.summary());
    if let Some((seed, _)) = run.violations.first_key_value() {
        println!("{}", replay(*seed).1);
        panic!(
            "{} of {histories} histories failed; above is the trace of the first; `make sim SEED={seed}` replays it",
            run.violations.len()
        );
    }
    let (commands, faults) = run.fewest.unwrap_or_default();
    assert!(
        commands >= MIN_COMMANDS && faults >= MIN_FAULTS,
        "a history had only {commands} commands and {faults} faults"
    );
    assert!(run.total.undecided <= 1 + histories / 1000, "too few keys were decided: {}", run.total.undecided);
    if histories >= ENOUGH_FOR_RARE_EVENTS {
        for (event, times) in run.total.required() {
            assert!(times > 0, "{histories} histories had no {event}, so this case was not tested");
        }
    }
}

#[test]
fn a_seed_always_gives_the_same_history() {
    for seed in 0..12 {
        let digest = || play(seed, Trace::default()).trace.digest;
        assert_eq!(digest(), digest(), "seed {seed}");
    }
}
