//! `make sim-mutants`: wrong versions of the protocol, each of which a test must catch. This tests the tests.
//!
//! A mutant is a named point in the code that ships, such as `quorum <= 1 || mutant!("no_lease_needed")`, and a row in
//! [`list`]. The macro is explained in [`mizuya_store::mutant`]: it is `false`, except in a build with `--cfg mutants`
//! if the environment variable `MUTANT` has this name. `make sim-mutants` makes that build of this program, in a target
//! folder of its own. There the program starts itself again for each mutant. It plays histories until the invariant
//! that is meant for the mutant is violated, or runs the scenario or the unit test that must fail.

mod list;

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use self::list::{MUTANTS, Mutant, REDUNDANT};
use crate::world::ONLY_INVARIANT;

/// The variable in which `make sim-mutants` passes the path of the program with the library's unit tests.
const UNIT_TESTS: &str = "UNIT_TESTS";

/// The kind of test that catches a mutant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TestKind {
    Histories,
    Scenario,
    Unit,
}

impl TestKind {
    fn of(mutant: &Mutant) -> Self {
        match mutant.caught_by.split_once("::") {
            None => Self::Histories,
            Some(("scenarios", _)) => Self::Scenario,
            Some(_) => Self::Unit,
        }
    }
}

/// The folder `node/`.
fn sources() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the names in all `mutant!` calls below a folder, except in comments.
fn points(folder: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).expect("a source folder").flatten() {
        let path = entry.path();
        if path.is_dir() {
            names.extend(points(&path));
            continue;
        }
        let source = fs::read_to_string(&path).expect("a source");
        let code: String = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        let name = |after: &str| Some(after.trim_start().strip_prefix('"')?.split_once('"')?.0.to_owned());
        names.extend(code.split("mutant!(").skip(1).filter_map(name));
    }
    names
}

/// Plays histories on a mutant until its invariant is violated, or runs its test. Returns whether the mutant was
/// caught, and its line for the table.
fn catch(mutant: &Mutant) -> (bool, String) {
    let kind = TestKind::of(mutant);
    let mut program = match kind {
        TestKind::Unit => Command::new(env::var_os(UNIT_TESTS).expect("`make sim-mutants` sets UNIT_TESTS")),
        TestKind::Histories | TestKind::Scenario => Command::new(env::current_exe().expect("the path of this program")),
    };
    // Always the same seeds, because only one history in thousands catches some mutants.
    program.env("MUTANT", mutant.name).env_remove("FIRST").env_remove("SEED");
    if kind != TestKind::Histories {
        let output = program.args(["--exact", mutant.caught_by]).output().expect("this program runs");
        let text = String::from_utf8_lossy(&output.stdout);
        return (text.contains("test result: FAILED. 0 passed; 1 failed;"), format!("  {}", mutant.caught_by));
    }
    let output = program
        .args(["--exact", "histories::no_history_violates_an_invariant", "--nocapture"])
        .env(ONLY_INVARIANT, mutant.caught_by)
        .output()
        .expect("this program runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let caught = text.lines().find_map(|line| line.strip_prefix("CAUGHT "));
    let missed = || {
        let rest_of = |start: &str| text.lines().find_map(|line| line.strip_prefix(start));
        Some(format!("{}  {}", rest_of("NOT CAUGHT ")?, rest_of("found: ")?))
    };
    let line = caught.map(str::to_owned).or_else(missed);
    (caught.is_some(), line.unwrap_or_else(|| "the program ended early".to_owned()))
}

#[test]
fn every_mutant_has_one_point_in_the_code_and_its_test_exists() {
    let mutants = || MUTANTS.iter().chain(REDUNDANT.iter().map(|(mutant, _)| mutant));
    let mut rows_and_points: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for mutant in mutants() {
        rows_and_points.entry(mutant.name.to_owned()).or_default().0 += 1;
    }
    for name in ["store/src", "cluster/src", "session/src"].iter().flat_map(|folder| points(&sources().join(folder))) {
        rows_and_points.entry(name).or_default().1 += 1;
    }
    rows_and_points.retain(|_, counts| *counts != (1, 1));
    assert!(rows_and_points.is_empty(), "not one row in the list and one point in the code: {rows_and_points:?}");
    for mutant in mutants() {
        if let Some((module, test)) = mutant.caught_by.rsplit_once("::") {
            let folder = if TestKind::of(mutant) == TestKind::Unit { "cluster/src" } else { "simulation" };
            let read = |module: &str| {
                let path = sources().join(folder).join(module.replace("::", "/"));
                fs::read_to_string(path.with_extension("rs")).or_else(|_| fs::read_to_string(path.join("mod.rs")))
            };
            // A module `tests` may be inline, in the file of its parent.
            let tests = read(module).or_else(|_| read(module.trim_end_matches("::tests"))).expect("the file of a test");
            assert!(tests.contains(&format!("fn {test}()")), "{}: {}", mutant.name, mutant.caught_by);
        }
    }
}

/// A test only in the build that `make sim-mutants` makes.
#[cfg_attr(mutants, test)]
#[cfg_attr(not(mutants), allow(dead_code))]
fn every_mutant_is_caught() {
    let only = env::var("ONLY").unwrap_or_default();
    let named = |mutant: &&Mutant| only.split(',').any(|part| mutant.name.contains(part));
    let others = REDUNDANT.iter().map(|(mutant, _)| mutant).filter(|_| !only.is_empty());
    println!(
        "{:<60}{:<30}{:>10}{:>10}{:>14}{:>8}{:>8}{:>8}{:>16}",
        "mutant", "caught by", "histories", "faults", "acknowledged", "lost", "wrong", "stale", "unavailable ms"
    );
    let mut missed = Vec::new();
    for mutant in MUTANTS.iter().chain(others).filter(named) {
        let (caught, line) = catch(mutant);
        let caught_by = match TestKind::of(mutant) {
            TestKind::Histories => mutant.caught_by,
            TestKind::Scenario => "a scenario:",
            TestKind::Unit => "a unit test:",
        };
        println!("{:<60}{:<30}{line}", mutant.name, if caught { caught_by } else { "NOT CAUGHT" });
        if !caught {
            missed.push(mutant.name);
        }
    }
    for (mutant, why) in REDUNDANT {
        println!("redundant: {:<60}{why}", mutant.name);
    }
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
