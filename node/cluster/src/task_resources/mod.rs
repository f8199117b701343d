//! State shared by all [tasks](crate::multi) of a node: known scripts, limits on running scripts and on memory, and
//! counters.

pub(crate) mod attempts;
pub(crate) mod known_scripts;
pub(crate) mod memory;
pub mod report;
pub(crate) mod running_scripts;
pub(crate) mod slots;
pub(crate) mod slow_tasks;
pub(crate) mod stepwise;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mizuya_limits::Room;
use mizuya_script::Interrupt;
use mizuya_settings::Isolation;
use mizuya_settings::memory::{Limit, VALUE};
use mizuya_store::{
    clock::Clock,
    commands::{Args, Database, command_table::Command, request::AttemptId, scratch::Scratch, script::Authorize},
    entries::{Store, mix},
    rules::Rules,
};
use parking_lot::Mutex;

use self::{
    attempts::OpenAttempts,
    known_scripts::{KnownScripts, StoredScripts},
    memory::TaskMemory,
    report::Report,
    running_scripts::RunningScripts,
    slow_tasks::SlowTasks,
    stepwise::StepwiseOperations,
};
use crate::{config::Config, membership::member::MemberId, protocol::origin::RequestId};

/// CPU time that a script may take while it blocks other clients from its partition or keys. A script of one partition
/// may get more (rule C6, scripts).
pub(crate) const MAX_ATOMIC_SCRIPT_TIME: Duration = Duration::from_millis(100);

/// The server's callbacks for scripts.
#[derive(Clone, Copy)]
pub struct ScriptHost {
    /// Checks the commands of users with restricted permissions.
    pub authorize: Authorize,
    /// Reads the Unix time in microseconds.
    pub read_time: fn() -> u64,
}

#[derive(Default)]
pub struct TaskResources {
    pub(crate) partitions: u16,
    max_bytes: AtomicU64,
    pub(crate) default_map: Bytes,
    /// The discriminant of an [`Isolation`].
    isolation: AtomicU8,
    /// The cache runs in mode `disabled`, and stores nothing.
    pub(crate) is_disabled: bool,
    /// Misses in mode `disabled`, in which no partition counts them.
    pub(crate) misses_without_store: AtomicU64,
    pub(crate) known_scripts: KnownScripts,
    pub(crate) stored_scripts: StoredScripts,
    pub(crate) running_scripts: RunningScripts,
    pub(crate) slow_tasks: SlowTasks,
    pub(crate) stepwise: StepwiseOperations,
    pub(crate) memory: TaskMemory,
    pub(crate) attempts: OpenAttempts,
    pub report: Report,
    /// Requested while a change of the topology needs the locks of partitions (rule T13, heartbeats first).
    pub(crate) interrupt: Interrupt,
    /// Tasks that can continue because another task has finished.
    pub(crate) woken: Mutex<Vec<RequestId>>,
    host: OnceLock<ScriptHost>,
    last_time: AtomicU64,
    next_attempt: AtomicU64,
}

impl TaskResources {
    pub(crate) fn new(config: &Config, room: Arc<Room>) -> Self {
        Self {
            partitions: config.partitions,
            max_bytes: AtomicU64::new(config.max_bytes),
            default_map: Bytes::copy_from_slice(config.identity.default_map.as_bytes()),
            isolation: AtomicU8::new(config.isolation as u8),
            is_disabled: config.is_disabled,
            memory: TaskMemory { room, ..TaskMemory::default() },
            ..Self::default()
        }
    }

    pub(crate) fn max_value(&self) -> usize {
        self.limit(VALUE)
    }

    pub(crate) fn limit(&self, limit: Limit) -> usize {
        limit.of(self.max_bytes.load(Ordering::Relaxed))
    }

    /// Returns the level for commands that start now (rule X11, levels).
    #[inline]
    pub fn isolation(&self) -> Isolation {
        match self.isolation.load(Ordering::Relaxed) {
            level if level == Isolation::Strict as u8 => Isolation::Strict,
            level if level == Isolation::Transactions as u8 => Isolation::Transactions,
            _ => Isolation::Auto,
        }
    }

    /// Changes the level. Running tasks keep the one that they started with.
    pub fn set_isolation(&self, level: Isolation) {
        self.isolation.store(level as u8, Ordering::Relaxed);
    }

    /// Whether a call of `EVAL` or a variant names `PUBLISH` or `SPUBLISH`, in its source or as an argument, as
    /// Redisson's scripts do. An unknown script may.
    pub fn may_publish(&self, command: &Command, args: &Args<'_>) -> bool {
        let is_name = |arg: &&[u8]| arg.eq_ignore_ascii_case(b"publish") || arg.eq_ignore_ascii_case(b"spublish");
        args.iter().any(is_name) || self.known_scripts.called_by(command, args).is_none_or(|known| known.names_publish)
    }

    /// Returns an empty store on which commands run as they would in a partition.
    pub fn scratch(&self, clock: Clock, random: u64, database: Database, rules: Arc<Rules>) -> Scratch {
        let (default_map, max_value) = (self.default_map.clone(), self.max_value());
        Scratch { clock, random, database, default_map, max_value, rules, store: Store::new(mix(random)), misses: 0 }
    }

    /// Counts the misses of a command that ran in mode `disabled`.
    pub fn count_misses_without_store(&self, misses: u32) {
        self.misses_without_store.fetch_add(misses.into(), Ordering::Relaxed);
    }

    pub(crate) fn set_max_bytes(&self, bytes: u64) {
        self.max_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the callbacks. Only the first call has an effect. Without a host, scripts of users with restricted
    /// permissions may run no commands, and `TIME` is based on the caller's clock.
    pub fn set_script_host(&self, host: ScriptHost) {
        self.host.get_or_init(|| host);
    }

    /// Lets more slow tasks run at once on a node with several threads. Call this before any task runs.
    pub fn set_threads(&self, threads: usize) {
        self.slow_tasks.slots.resize(threads + 1);
    }

    pub(crate) fn authorize(&self) -> Option<Authorize> {
        self.host.get().map(|host| host.authorize)
    }

    /// Returns the Unix time for `TIME`. No two calls return the same value, because rate limiters use it as the member
    /// of a sorted set.
    pub fn time_in_micros(&self, clock: Clock) -> u64 {
        /// If the clock is set back by more than this many microseconds, `TIME` follows it.
        const MAX_AHEAD: u64 = 1_000_000;
        let now = self.host.get().map_or(clock.wall * 1000, |host| (host.read_time)());
        let next = |last: u64| if (now..now + MAX_AHEAD).contains(&last) { last + 1 } else { now };
        let last = self.last_time.try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        last.map_or(now, next)
    }

    /// Opens an attempt, which the caller must end in [`Self::attempts`].
    pub(crate) fn new_attempt(&self, owner: MemberId) -> AttemptId {
        let id = AttemptId { owner: owner.0, number: self.next_attempt.fetch_add(1, Ordering::Relaxed) };
        self.attempts.begin(id);
        id
    }
}
