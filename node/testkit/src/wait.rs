//! Waiting for a state, with a timeout.

use std::{fmt::Debug, sync::LazyLock, time::Duration};

use tokio::{
    runtime::{Builder, Runtime},
    task::coop::unconstrained,
    time::{Instant, sleep, timeout_at},
};

/// How long a test waits for an event that it expects. Nodes wait up to 30 s for a silent member.
pub const TIMEOUT: Duration = Duration::from_mins(1);
const INTERVAL: Duration = Duration::from_millis(20);

/// Calls `observe` until the state that it returns satisfies `is_reached`, and returns that state.
///
/// Panics with the last state after [`TIMEOUT`]. `what` completes the sentence "timed out waiting until …".
#[track_caller]
pub fn wait_until<S: Debug>(what: &str, observe: impl FnMut() -> S, is_reached: impl Fn(&S) -> bool) -> S {
    wait_within(TIMEOUT, what, observe, is_reached)
}

/// Like [`wait_until`], for work that may take longer than [`TIMEOUT`].
#[track_caller]
pub fn wait_within<S: Debug>(
    timeout: Duration,
    what: &str,
    mut observe: impl FnMut() -> S,
    is_reached: impl Fn(&S) -> bool,
) -> S {
    let deadline = Instant::now() + timeout;
    loop {
        let state = observe();
        if is_reached(&state) {
            return state;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}; last state: {state:?}");
        std::thread::sleep(INTERVAL);
    }
}

/// Like [`wait_until`], but lets the other tasks of the test's runtime run meanwhile.
pub async fn wait_until_async<S: Debug>(
    what: &str,
    mut observe: impl AsyncFnMut() -> S,
    is_reached: impl Fn(&S) -> bool,
) -> S {
    let mut last = None;
    let polling = async {
        while !is_reached(last.insert(observe().await)) {
            sleep(INTERVAL).await;
        }
    };
    let is_in_time = timeout_at(Instant::now() + TIMEOUT, polling).await.is_ok();
    assert!(is_in_time, "timed out waiting until {what}; last state: {last:?}");
    last.unwrap()
}

/// Like [`wait_until_async`], but returns at once if `observe` fails.
pub async fn try_wait_until<S: Debug, E: Debug>(
    what: &str,
    observe: impl AsyncFnMut() -> Result<S, E>,
    is_reached: impl Fn(&S) -> bool,
) -> Result<S, E> {
    wait_until_async(what, observe, |state| state.as_ref().map_or(true, &is_reached)).await
}

/// Runs a future, such as a call to the admin service. Unlike tokio's `block_on`, this also works in an async test.
#[track_caller]
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    let _context = RUNTIME.enter();
    // An async test can't yield here, so tokio would never renew its cooperative budget.
    let limited = unconstrained(timeout_at(Instant::now() + TIMEOUT, future));
    futures::executor::block_on(limited).expect("timed out waiting for a future")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "timed out waiting until the queue is empty; last state: [7]"]
    fn a_timeout_shows_the_last_state() {
        wait_within(Duration::ZERO, "the queue is empty", || vec![7], Vec::is_empty);
    }
}
