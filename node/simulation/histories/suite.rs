//! The seeds of a random suite: a test whose name starts with `no_history_`, which is how `make sim` selects it.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `HISTORIES` | the size of the main suite; the others grow in proportion | 1,000 |
//! | `FIRST` | the first seed of every suite | 0; `make sim` chooses a new one |
//! | `SEED` | the only seed to play | |

use std::{
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

/// The size of the main suite, unless `HISTORIES` is set.
pub(super) const HISTORIES: u64 = 1000;
/// A suite ends after this many failures, each of which prints its trace.
const MAX_FAILURES: usize = 5;

/// A number in an environment variable.
pub(super) fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text}")))
}

/// Returns and prints the seeds of a suite that has `size` histories by default.
pub(super) fn seeds(size: u64) -> Range<u64> {
    let first = number("FIRST").unwrap_or(0);
    let count = (size * number("HISTORIES").unwrap_or(HISTORIES)).div_ceil(HISTORIES);
    let seeds = number("SEED").map_or(first..first + count, |seed| seed..seed + 1);
    println!("seeds {seeds:?}");
    seeds
}

/// The command that replays a seed of the running test.
pub(super) fn replay_command(seed: u64) -> String {
    let test = thread::current();
    format!("make sim SEED={seed} ONLY={}", test.name().and_then(|name| name.rsplit("::").next()).unwrap_or_default())
}

/// Calls `play` for each seed, on all cores, until it returns true.
pub(super) fn on_all_cores(seeds: Range<u64>, play: impl Fn(u64) -> bool + Sync) {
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

/// Plays a suite that has `size` histories by default. `play` panics if its history fails.
pub(crate) fn play_suite(size: u64, play: impl Fn(u64) + Sync) {
    let failed = Mutex::new(Vec::new());
    on_all_cores(seeds(size), |seed| {
        let played = catch_unwind(AssertUnwindSafe(|| play(seed)));
        let mut failed = failed.lock().unwrap();
        failed.extend(played.is_err().then_some(seed));
        failed.len() >= MAX_FAILURES
    });
    let commands: Vec<_> = failed.into_inner().unwrap().into_iter().map(replay_command).collect();
    assert!(commands.is_empty(), "histories failed; to replay them:\n{}", commands.join("\n"));
}
