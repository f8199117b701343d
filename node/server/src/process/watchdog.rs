//! Aborts the process if its main timer stops. The timer detects hung threads itself, but such a thread may hold a lock
//! that the timer or a normal exit needs.

use std::{io, sync::mpsc, thread, time::Duration};

use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    unistd,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks without a tick that count as a hang. Counting checks instead of time tolerates a pause of the whole
/// process, and the value tolerates a slow disk.
const HANGS_AFTER: u32 = 15;

/// The watchdog thread, which stops when this is dropped.
pub(super) struct Watchdog {
    _stop: mpsc::Sender<()>,
}

impl Watchdog {
    /// Starts the watchdog. `last_tick` must change with every tick, and must not take a lock.
    pub(super) fn start(last_tick: impl Fn() -> u64 + Send + 'static) -> io::Result<Self> {
        Self::watch(INTERVAL, last_tick, || {
            // Avoid the logger and a normal exit, which both take locks, and don't block on a full stderr pipe.
            let _ = fcntl(io::stderr(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
            let _ = unistd::write(io::stderr(), b"the node's main loop has hung for 15 s; exiting\n");
            std::process::abort();
        })
    }

    fn watch(
        interval: Duration,
        last_tick: impl Fn() -> u64 + Send + 'static,
        on_hang: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            let mut seen = last_tick();
            let mut stalled = 0;
            while stalled < HANGS_AFTER {
                if stopped.recv_timeout(interval) != Err(mpsc::RecvTimeoutError::Timeout) {
                    return;
                }
                let tick = last_tick();
                stalled = if tick == seen { stalled + 1 } else { 0 };
                seen = tick;
            }
            on_hang();
        })?;
        Ok(Self { _stop: stop })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use super::*;

    const SHORT: Duration = Duration::from_millis(1);

    /// Returns the number of checks until the watchdog fires, if the timer stops after `ticks` checks.
    fn looks_until_end(ticks: u64) -> u64 {
        let looks = Arc::new(AtomicU64::new(0));
        let (ended, end) = mpsc::channel();
        let last_tick = {
            let looks = looks.clone();
            move || looks.fetch_add(1, Ordering::Relaxed).min(ticks)
        };
        let _watchdog = Watchdog::watch(SHORT, last_tick, move || ended.send(()).unwrap()).unwrap();
        end.recv_timeout(Duration::from_secs(20)).unwrap();
        looks.load(Ordering::Relaxed) - 1
    }

    #[test]
    fn the_process_ends_when_the_timer_stands_still() {
        assert_eq!(looks_until_end(0), u64::from(HANGS_AFTER));
        assert_eq!(looks_until_end(30), 30 + u64::from(HANGS_AFTER));
    }

    #[test]
    fn a_server_that_was_stopped_needs_no_timer() {
        let (ended, end) = mpsc::channel::<()>();
        drop(Watchdog::watch(SHORT, || 0, move || ended.send(()).unwrap()).unwrap());
        // The watchdog stops without firing.
        assert_eq!(end.recv_timeout(Duration::from_secs(20)), Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
