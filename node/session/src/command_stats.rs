//! Counts the commands, bytes and error replies of the client port, and times a sample of the commands.

use std::{
    collections::{BTreeMap, HashMap},
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use mizuya_store::{
    commands::{
        Access,
        command_table::{self, Command, CommandId, Cost},
        is_size_error, refusals_in,
    },
    entries::GOLDEN_STEP,
    resp::Reply,
};
use mizuya_wire::admin::{CommandStatistics, Histogram};
use parking_lot::Mutex;
use thread_local::ThreadLocal;

/// Commands that a thread samples per second, besides those that are always timed. Reading the clock twice for every
/// command would be too slow on a busy thread.
const SAMPLES_PER_SECOND: u64 = 200;
/// The sampling period is adapted after this many samples, or at the first sample after [`ADAPT_EVERY`].
const ADAPT_AFTER_SAMPLES: u64 = 32;
const ADAPT_EVERY: Duration = Duration::from_millis(250);
/// The sampling period is at most one in this many commands. So after the load drops, the period adapts within about
/// this many commands.
const MAX_PERIOD: u64 = 256;

/// The error codes that are counted separately. A script can return any other first word, even a key's name; those
/// count as `OTHER`.
const ERROR_CODES: [&str; 27] = [
    "BUSY",
    "BUSYKEY",
    "CLUSTERQUORUM",
    "CROSSSLOT",
    "ERR",
    "EXECABORT",
    "KEYFOUND",
    "KEYNOTFOUND",
    "KEYTOOLARGE",
    "LOADEDKEY",
    "LOADFAILED",
    "LOADING",
    "NOAUTH",
    "NOPERM",
    "NOPROTO",
    "NOSCRIPT",
    "NOTBUSY",
    "NOTLOADED",
    "OOM",
    "OUTCOMEUNKNOWN",
    "OVERLOADED",
    "READQUORUM",
    "UNAVAILABLE",
    "WRITEQUORUM",
    "WRONGPASS",
    "WRONGTYPE",
    "OTHER",
];

/// Where a command is executed.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Local,
    /// On another node, at least in part.
    Forwarded,
}

/// Counters since the start of the process.
#[derive(Default)]
pub(crate) struct CommandStats {
    threads: ThreadLocal<ThreadStats>,
    errors: [AtomicU64; ERROR_CODES.len()],
    oversized_values: AtomicU64,
    refused_commands: Mutex<HashMap<&'static str, u64>>,
}

/// One thread's counters. Only that thread writes them, so counting needs no atomic addition.
struct ThreadStats {
    /// In the order of the command table.
    commands: Box<[CallCount]>,
    /// Read from clients, and written to them.
    bytes: [AtomicU64; 2],
    /// A call is timed if `phase` is at most `threshold`.
    phase: AtomicU32,
    threshold: AtomicU32,
    samples: Mutex<Samples>,
}

struct CallCount {
    calls: AtomicU64,
    /// Set for commands that can be slow despite a short request, so that sampling can't hide them from the slow log.
    is_always_timed: bool,
}

struct Samples {
    /// Microseconds, by the index of the command and by [`Route`].
    durations: HashMap<usize, [Histogram; 2]>,
    /// The samples since the period was last adapted.
    count: u64,
    /// When it was adapted, on the host's stopwatch. `None` before the first sample.
    since: Option<Duration>,
}

impl ThreadStats {
    fn new() -> Self {
        let count = |command: &Command| CallCount {
            calls: AtomicU64::new(0),
            is_always_timed: command.may_take_long()
                || command.cost == Cost::Large
                || command.id == CommandId::Exec
                || command.scope() == "all",
        };
        Self {
            commands: command_table::all().iter().map(count).collect(),
            bytes: Default::default(),
            phase: AtomicU32::new(0),
            threshold: AtomicU32::new(u32::MAX),
            samples: Mutex::new(Samples { durations: HashMap::new(), count: 0, since: None }),
        }
    }
}

impl CommandStats {
    /// Counts a call. Returns whether the caller should time it.
    #[inline]
    pub(crate) fn count_call(&self, command: &Command) -> bool {
        let thread = self.threads.get_or(ThreadStats::new);
        let CallCount { calls, is_always_timed } = &thread.commands[command.index()];
        calls.store(calls.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let phase = thread.phase.load(Ordering::Relaxed);
        thread.phase.store(phase.wrapping_add(GOLDEN_STEP), Ordering::Relaxed);
        *is_always_timed || phase <= thread.threshold.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn count_bytes(&self, read: usize, written: usize) {
        for (total, bytes) in self.threads.get_or(ThreadStats::new).bytes.iter().zip([read, written]) {
            total.store(total.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
        }
    }

    /// Returns the bytes that were read, and those that were written.
    pub(crate) fn bytes(&self) -> [u64; 2] {
        [0, 1].map(|kind| self.threads.iter().map(|thread| thread.bytes[kind].load(Ordering::Relaxed)).sum())
    }

    /// Starts a sample for a call that [`Self::count_call`] has chosen, and adapts the sampling period. Returns the
    /// sample's weight: the number of calls that it represents.
    pub(crate) fn begin_sample(&self, command: &Command, now: Duration) -> u64 {
        let thread = self.threads.get_or(ThreadStats::new);
        if thread.commands[command.index()].is_always_timed {
            return 1;
        }
        let period = u64::from(u32::MAX / thread.threshold.load(Ordering::Relaxed));
        let mut samples = thread.samples.lock();
        samples.count += 1;
        let elapsed = now.saturating_sub(*samples.since.get_or_insert(now));
        if samples.count >= ADAPT_AFTER_SAMPLES || elapsed >= ADAPT_EVERY {
            let per_second = samples.count * period * 1_000_000 / (elapsed.as_micros() as u64).max(1);
            let next_period = per_second.div_ceil(SAMPLES_PER_SECOND).clamp(1, MAX_PERIOD);
            thread.threshold.store(u32::MAX / next_period as u32, Ordering::Relaxed);
            samples.count = 0;
            samples.since = Some(now);
        }
        period
    }

    pub(crate) fn record_duration(&self, command: &Command, route: Route, duration: Duration, weight: u64) {
        let mut samples = self.threads.get_or(ThreadStats::new).samples.lock();
        let micros = duration.as_nanos().div_ceil(1000) as u64;
        samples.durations.entry(command.index()).or_default()[route as usize].record(micros, weight);
    }

    /// Counts the reply if it is an error, and the refused commands among the replies of a transaction.
    #[inline]
    pub(crate) fn count_reply(&self, reply: &Reply) {
        if let Some(text) = reply.error_text() {
            self.count_error(&text);
        }
        refusals_in(reply).for_each(|name| self.count_refusal(name));
    }

    #[cold]
    fn count_error(&self, text: &str) {
        let code = text.split(' ').next();
        let index = ERROR_CODES.iter().position(|known| Some(*known) == code).unwrap_or(ERROR_CODES.len() - 1);
        self.errors[index].fetch_add(1, Ordering::Relaxed);
        if is_size_error(text) {
            self.count_oversized_value();
        }
    }

    /// Counts by the reply, because a script may run several times, and on other nodes, before its client gets one.
    #[cold]
    fn count_refusal(&self, name: &'static str) {
        *self.refused_commands.lock().entry(name).or_default() += 1;
    }

    /// Returns the refusals in replies, added to those that scripts have `caught`.
    pub(crate) fn refused_commands(&self, mut caught: BTreeMap<&'static str, u64>) -> HashMap<String, u64> {
        for (name, count) in self.refused_commands.lock().iter() {
            *caught.entry(name).or_default() += count;
        }
        caught.into_iter().map(|(name, count)| (name.to_owned(), count)).collect()
    }

    /// Returns the number of calls of all commands.
    pub(crate) fn calls(&self) -> u64 {
        self.threads.iter().flat_map(|thread| &thread.commands).map(|count| count.calls.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn count_oversized_value(&self) {
        self.oversized_values.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn oversized_values(&self) -> u64 {
        self.oversized_values.load(Ordering::Relaxed)
    }

    /// The commands that were sent at least once, sorted by name.
    pub(crate) fn commands(&self) -> Vec<CommandStatistics> {
        let statistics = |command: &Command| {
            let calls = |thread: &ThreadStats| thread.commands[command.index()].calls.load(Ordering::Relaxed);
            let calls = Some(self.threads.iter().map(calls).sum()).filter(|calls| *calls > 0)?;
            let mut sums = <[Histogram; 2]>::default();
            for thread in &self.threads {
                let samples = thread.samples.lock();
                let histograms = samples.durations.get(&command.index()).into_iter().flatten();
                sums.iter_mut().zip(histograms).for_each(|(sum, histogram)| sum.add(histogram));
            }
            let [local, forwarded] = sums.map(Some);
            let name = command.name.to_owned();
            Some(CommandStatistics { name, group: group(command).to_owned(), calls, local, forwarded })
        };
        command_table::all().iter().filter_map(statistics).collect()
    }

    /// Returns the count of every error code, including zeros, so that Prometheus' `rate()` sees a code's first error.
    pub(crate) fn errors(&self) -> impl Iterator<Item = (String, u64)> {
        ERROR_CODES.map(str::to_owned).into_iter().zip(self.errors.iter().map(|count| count.load(Ordering::Relaxed)))
    }
}

fn group(command: &Command) -> &'static str {
    match command.access {
        _ if command.is_script() || command.id == CommandId::Exec => "script",
        _ if !command.concerns_keys() => "other",
        Access::Read => "read",
        Access::Write => "write",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends `calls` `GET` commands, `distance` apart. Returns the weight of each call, or 0 if it was not timed.
    fn weights(stats: &CommandStats, now: &mut Duration, calls: usize, distance: Duration) -> Vec<u64> {
        let get = command_table::find(b"get").unwrap();
        let call = |_| {
            *now += distance;
            if stats.count_call(get) { stats.begin_sample(get, *now) } else { 0 }
        };
        (0..calls).map(call).collect()
    }

    #[test]
    fn every_position_in_a_repeated_sequence_of_commands_is_sampled_alike() {
        let all = weights(&CommandStats::default(), &mut Duration::default(), 64 * 25_600, Duration::from_micros(1));
        assert!(all.iter().filter(|weight| **weight > 0).count() < all.len() / 200);
        for period in [1, 2, 16, 32, 64] {
            for position in 0..period {
                let estimate: u64 = all.iter().skip(position).step_by(period).sum();
                let truth = (all.len() / period) as u64;
                assert!(estimate.abs_diff(truth) < truth / 10, "{estimate} at {position} of {period}");
            }
        }
    }

    #[test]
    fn after_a_burst_every_command_of_a_quiet_client_is_timed_again() {
        let stats = CommandStats::default();
        let mut now = Duration::default();
        weights(&stats, &mut now, 10_000, Duration::from_micros(1));
        assert_eq!(weights(&stats, &mut now, 1500, Duration::from_millis(10))[1400..], [1; 100]);
    }
}
