//! Counts the commands and error replies of the client port, and times a sample of the commands.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::{
    commands::{
        Access,
        command_table::{self, Command},
    },
    resp::Reply,
};
use prometheus_client::metrics::{family::Family, histogram::Histogram};
use thread_local::ThreadLocal;

/// One in so many commands is timed: two readings of the clock and a lock are too much for each.
const TIMED_ONE_IN: u32 = 32;
/// 2³² divided by the golden ratio. Its multiples have no period, so a client that alternates between commands has all
/// of them timed.
const GOLDEN_STEP: u32 = 0x9E37_79B9;
/// Upper bounds in seconds.
const BUCKETS: [f64; 14] = [25e-6, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];

/// The first words of error replies. A script can return any other, even a key's name; those count as the last one.
const ERROR_CODES: [&str; 22] = [
    "BUSY",
    "BUSYKEY",
    "CROSSSLOT",
    "ERR",
    "EXECABORT",
    "KEYFOUND",
    "KEYNOTFOUND",
    "KEYTOOLARGE",
    "LOADING",
    "NOAUTH",
    "NOPERM",
    "NOPROTO",
    "NOSCRIPT",
    "NOTBUSY",
    "OOM",
    "OVERLOADED",
    "READQUORUM",
    "UNAVAILABLE",
    "WRITEQUORUM",
    "WRONGPASS",
    "WRONGTYPE",
    "OTHER",
];

/// Histograms in seconds, by the labels `group` and `route`.
pub(crate) type Durations = Family<[(&'static str, &'static str); 2], Histogram, fn() -> Histogram>;

/// Where a command is executed.
#[derive(Clone, Copy)]
pub(super) enum Route {
    Local,
    /// On another node, at least in part.
    Forwarded,
}

/// Counters since the start of the process.
pub(crate) struct CommandStats {
    threads: ThreadLocal<ThreadCalls>,
    errors: [AtomicU64; ERROR_CODES.len()],
    durations: Durations,
}

/// Only its own thread writes to it, so counting needs no atomic addition.
struct ThreadCalls {
    /// In the order of the command table.
    calls: Box<[AtomicU64]>,
    phase: AtomicU32,
}

impl Default for CommandStats {
    fn default() -> Self {
        let durations = Durations::new_with_constructor(|| Histogram::new(BUCKETS));
        Self { threads: ThreadLocal::new(), errors: Default::default(), durations }
    }
}

impl CommandStats {
    /// Returns whether this call is in the sample that is timed.
    #[inline]
    pub(super) fn count_call(&self, command: &Command) -> bool {
        let thread = self.threads.get_or(|| ThreadCalls {
            calls: command_table::all().iter().map(|_| AtomicU64::new(0)).collect(),
            phase: AtomicU32::new(0),
        });
        let calls = &thread.calls[command.index()];
        calls.store(calls.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let phase = thread.phase.load(Ordering::Relaxed);
        thread.phase.store(phase.wrapping_add(GOLDEN_STEP), Ordering::Relaxed);
        phase < u32::MAX / TIMED_ONE_IN
    }

    /// Counts the reply if it is an error.
    #[inline]
    pub(super) fn count_reply(&self, reply: &Reply) {
        if let Some(text) = reply.error_text() {
            let code = text.split(' ').next();
            let index = ERROR_CODES.iter().position(|known| Some(*known) == code).unwrap_or(ERROR_CODES.len() - 1);
            self.errors[index].fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn record_duration(&self, command: &Command, route: Route, duration: Duration) {
        let group = match command.access {
            _ if command.is_script() || command.name == "exec" => "script",
            _ if !command.concerns_keys() => "other",
            Access::Read => "read",
            Access::Write => "write",
        };
        let route = match route {
            Route::Local => "local",
            Route::Forwarded => "forwarded",
        };
        self.durations.get_or_create(&[("group", group), ("route", route)]).observe(duration.as_secs_f64());
    }

    /// The commands that were sent at least once, with their numbers of calls.
    pub(crate) fn calls(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let sum = |index: usize| self.threads.iter().map(|thread| thread.calls[index].load(Ordering::Relaxed)).sum();
        let all = command_table::all().iter().map(move |command| (command.name, sum(command.index())));
        all.filter(|(_, calls)| *calls > 0)
    }

    /// Every code, also with a count of 0, so that `rate()` sees its first error.
    pub(crate) fn errors(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ERROR_CODES.into_iter().zip(self.errors.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    pub(crate) fn durations(&self) -> Durations {
        self.durations.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_position_in_a_repeated_sequence_of_commands_is_sampled_alike() {
        let stats = CommandStats::default();
        for period in [1, 2, 16, 32, 64] {
            let mut drawn = vec![0_u32; period];
            for position in (0..period).cycle().take(period * 3200) {
                drawn[position] += u32::from(stats.count_call(&command_table::all()[0]));
            }
            assert!(drawn.iter().all(|count| (90..=110).contains(count)), "{drawn:?}");
        }
    }
}
