//! `make sim`: many random histories on all cores. Replays the first one that fails, with a trace.

mod history;
mod report;
mod suite;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Mutex, PoisonError},
};

use self::{
    history::{MIN_COMMANDS, MIN_FAULTS, play},
    report::Run,
    suite::{HISTORIES, number, on_all_cores, replay_command, seeds},
};
pub(crate) use self::{
    history::{check_with, spec_of},
    suite::play_suite,
};
use crate::world::{EntryKey, ONLY_INVARIANT, Trace, Violation};

/// In a run of fewer histories, rare events may be missing.
const ENOUGH_FOR_RARE_EVENTS: u64 = 1000;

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
fn play_until_violated(invariant: &str, seeds: Range<u64>) {
    let run = play_all(seeds, |violation| violation.invariant == invariant);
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
    let seeds = seeds(HISTORIES);
    if let Ok(invariant) = std::env::var(ONLY_INVARIANT) {
        return play_until_violated(&invariant, seeds);
    }
    let histories = seeds.end - seeds.start;
    let run = play_all(seeds, |_| false);
    println!("{}", run.summary());
    if let Some((seed, _)) = run.violations.first_key_value() {
        println!("{}", replay(*seed).1);
        panic!(
            "{} of {histories} histories failed; above is the trace of the first; `{}` replays it",
            run.violations.len(),
            replay_command(*seed)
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
