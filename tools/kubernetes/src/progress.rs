//! Steps that report their progress, and waiting with a time limit.

use anyhow::{Result, bail};
use std::time::{Duration, Instant};

/// Time between two checks of something that we wait for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Prints the name of a step, runs it, and prints how long it took if that was a second or more.
pub(crate) fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    eprintln!("→ {name}");
    let done = work()?;
    let took = start.elapsed();
    if took >= Duration::from_secs(1) {
        eprintln!("  {name}: {:.1} s", took.as_secs_f64());
    }
    Ok(done)
}

/// Calls `check` until it returns a value. Fails if `check` fails, or after `limit`.
pub(crate) fn wait_for<T>(what: &str, limit: Duration, mut check: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(found) = check()? {
            return Ok(found);
        }
        if start.elapsed() > limit {
            bail!("waited {} s for {what}", limit.as_secs());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
