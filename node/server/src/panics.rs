//! Decides what a panic ends. `docs/guarantees.md` has the policy.
//!
//! Code that changes the node's state, or that the node can't do without, runs under the node's [`Poison`]. A panic
//! there may leave a partition half changed, or lose the effects of a batch, so the node must stop:
//!
//! - The program exits in its [panic hook](install_hook). The hook runs before unwinding releases a lock, so no other
//!   thread can read, replicate or save the damaged state.
//! - An embedded node doesn't own the hook. Unwinding sets its poison, which stops its tasks, calls and snapshots.
//!
//! Any other panic ends only its task, such as a TLS handshake or an HTTP request.

use std::{
    backtrace::Backtrace,
    cell::Cell,
    future::poll_fn,
    panic,
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
};

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

/// The exit code after a panic: `EX_SOFTWARE` of `sysexits.h`.
const BUG: i32 = 70;

thread_local! {
    /// Whether this thread is inside [`Poison::guard`].
    static IS_GUARDED: Cell<bool> = const { Cell::new(false) };
}

static SURVIVED: AtomicU64 = AtomicU64::new(0);

/// Makes a guarded panic end the process, and logs and counts all others.
pub(crate) fn install_hook() {
    let print_message = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // No log filter hides this line.
        print_message(panic);
        if IS_GUARDED.get() {
            let backtrace = Backtrace::force_capture();
            tracing::error!(%panic, %backtrace, "a bug may have damaged the node's state; exiting without a snapshot");
            std::process::exit(BUG);
        }
        SURVIVED.fetch_add(1, Ordering::Relaxed);
        tracing::error!(%panic, "a bug has ended a connection or a job; the node continues");
    }));
}

/// Returns the number of panics that the process has survived.
pub(crate) fn survived() -> u64 {
    SURVIVED.load(Ordering::Relaxed)
}

/// Marks a node whose state a panic may have damaged. Clones share the mark, which is never cleared.
#[derive(Clone, Default)]
pub struct Poison(CancellationToken);

impl Poison {
    /// Whether the node has stopped after a panic.
    pub fn is_set(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Returns a new token that is cancelled when the poison is set.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.0.child_token()
    }

    /// Runs `work`, and stops the node if it panics.
    #[inline]
    pub(crate) fn guard<T>(&self, work: impl FnOnce() -> T) -> T {
        let was_guarded = IS_GUARDED.replace(true);
        let unwinding = Unwinding { poison: self, was_guarded };
        let result = work();
        std::mem::forget(unwinding);
        IS_GUARDED.set(was_guarded);
        result
    }

    /// Guards each poll of a pinned future. Unlike [`Poison::guard_task`], this doesn't store the future twice.
    pub(crate) fn guard_polls<F: Future + Unpin>(&self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |context| self.guard(|| future.poll_unpin(context)))
    }

    /// Guards each poll of a future that is to be spawned.
    pub(crate) fn guard_task<F: Future>(&self, task: F) -> impl Future<Output = F::Output> + use<F> {
        let poison = self.clone();
        async move { poison.guard_polls(pin!(task)).await }
    }
}

/// Is dropped only by a panic.
struct Unwinding<'a> {
    poison: &'a Poison,
    was_guarded: bool,
}

impl Drop for Unwinding<'_> {
    #[cold]
    fn drop(&mut self) {
        IS_GUARDED.set(self.was_guarded);
        if !self.poison.is_set() {
            self.poison.0.cancel();
            tracing::error!("a bug may have damaged the node's state; the node has stopped");
        }
    }
}
