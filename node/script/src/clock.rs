//! The clocks that time scripts. A simulation replaces them, because a script that the kernel happens to deschedule
//! would count as slow, and change the history.

use std::{cell::Cell, time::Duration};

use nix::time::ClockId;

/// How far simulated time advances with each reading: about the time between two checks of a running script.
const STEP: Duration = Duration::from_nanos(250);

thread_local! {
    static SIMULATED: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// From now on, both clocks of this thread advance only when they are read.
pub(crate) fn simulate() {
    SIMULATED.set(Some(Duration::ZERO));
}

/// Returns the monotonic wall time.
#[inline]
pub(crate) fn now() -> Duration {
    read(ClockId::CLOCK_MONOTONIC)
}

/// Returns this thread's CPU time, which takes a system call.
pub(crate) fn cpu_time() -> Duration {
    read(ClockId::CLOCK_THREAD_CPUTIME_ID)
}

#[inline]
fn read(clock: ClockId) -> Duration {
    let Some(simulated) = SIMULATED.get() else { return clock.now().map_or_default(Duration::from) };
    SIMULATED.set(Some(simulated + STEP));
    simulated
}
