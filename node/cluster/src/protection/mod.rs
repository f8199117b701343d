//! Enforces the rules (`spec.rules`) that protect the database behind the cache. The user guide
//! is `docs/protection.md`.
//!
//! The command path has two hooks. On a node without rules, each costs one branch:
//!
//! | when | hook | what it does |
//! |---|---|---|
//! | before a command runs | [`Protection::rules`] | passes the rules to the command: TTLs, stale values, hidden keys |
//! | after a command | [`Protection::count`] | counts the reads whose result a rule changed |
//!
//! The commands themselves apply the rules: see `commands/fill/mod.rs` in the store. The rest happens outside of
//! commands:
//!
//! - [`quotas`]: every change of entries is charged to the memory quota of their keys, if they have one.
//! - [`drills`]: each tick checks whether a drill must end.
//! - [`Samples`]: each tick counts the cached values that differ from the database's.

mod drills;
mod quotas;

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use mizuya_settings::{Drill, Eviction};
use mizuya_store::{
    clock::Clock,
    commands::{
        Args, CommandOutcome, FillBudget, Samples,
        command_table::{Command, CommandId},
    },
    compression::{Compression, Sampling},
    rules::{self, Rules},
};
use mizuya_wire::admin::RuleCompression;
use parking_lot::Mutex;

use self::{
    drills::{DrillEnd, Drills},
    quotas::{GroupBytes, Quotas},
};
use crate::{
    effects::{Effects, Level},
    replica::PartitionCopy,
};

/// The rules, and this member's state for enforcing them.
pub struct Protection {
    /// The map used by commands without a map argument, such as `GET`.
    default_map: Bytes,
    eviction: Eviction,
    rules: ArcSwap<Rules>,
    /// False lets commands skip all checks of rules.
    has_rules: AtomicBool,
    /// The fills in progress.
    pub(crate) fills: FillBudget,
    pub(crate) samples: Samples,
    pub compression: Compression,
    /// Held while the rules are replaced, because a drill may end just when new rules arrive.
    drills: Mutex<Drills>,
    quotas: ArcSwap<Quotas>,
    /// The next tick has to visit all partitions, because their stores count other groups of keys.
    pub(crate) has_new_groups: AtomicBool,
    /// The next tick has to invalidate client-side caches, because reads may miss other keys than before.
    pub(crate) hides_other_keys: AtomicBool,
    reads: ReadCounters,
}

/// Counts the reads whose result was changed by a rule.
#[derive(Default)]
struct ReadCounters {
    stale_hits: AtomicU64,
    delayed_fills: AtomicU64,
    shadow_hits: AtomicU64,
    shadow_misses: AtomicU64,
    /// Reads that missed only because of a drill.
    drilled: AtomicU64,
}

/// Counters of the rules' effects since this member started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metrics {
    /// Reads that returned a stale value (rule R1, refills).
    pub stale_hits: u64,
    /// Fills delayed by `maxConcurrentFills` (rule R4, limited fills).
    pub delayed_fills: u64,
    /// Reads of keys in shadow mode that would have been hits.
    pub shadow_hits: u64,
    /// Reads of keys in shadow mode that would have been misses.
    pub shadow_misses: u64,
    /// Cached values that were compared with the database (rule R5, samples).
    pub compared_values: u64,
    /// Compared values that differed from the database.
    pub differing_values: u64,
    /// Current bytes of the keys with a memory limit or with compression, by prefix.
    pub limited_bytes: BTreeMap<String, u64>,
    pub compression: Vec<RuleCompression>,
    /// The memory of dictionaries and samples, in bytes.
    pub dictionary_bytes: u64,
}

/// A snapshot of the rules. Costs no load of the shared pointer if there are no rules.
pub struct CurrentRules(Option<Guard<Arc<Rules>>>);

impl Deref for CurrentRules {
    type Target = Rules;

    #[inline]
    fn deref(&self) -> &Rules {
        self.0.as_deref().map_or(&rules::NONE, Arc::as_ref)
    }
}

impl Protection {
    pub(crate) fn new(default_map: &Bytes, eviction: Eviction, sampling: Sampling) -> Self {
        Self {
            default_map: default_map.clone(),
            eviction,
            rules: ArcSwap::default(),
            has_rules: AtomicBool::new(false),
            has_new_groups: AtomicBool::new(false),
            hides_other_keys: AtomicBool::new(false),
            fills: FillBudget::default(),
            samples: Samples::default(),
            compression: Compression::new(sampling),
            drills: Mutex::default(),
            quotas: ArcSwap::from_pointee(Quotas::new(rules::NONE.eviction_rules(eviction))),
            reads: ReadCounters::default(),
        }
    }

    // ---- when commands run

    /// Returns the rules for a command that is about to run.
    #[inline]
    pub fn rules(&self) -> CurrentRules {
        CurrentRules(self.has_rules.load(Ordering::Relaxed).then(|| self.rules.load()))
    }

    /// Counts the outcome of a command that ran with these rules.
    #[inline]
    pub(crate) fn count(&self, rules: &CurrentRules, done: &CommandOutcome<'_>) {
        if rules.0.is_some() {
            self.reads.add(done);
        }
    }

    /// Returns an owned handle to the rules, for a command that runs outside of the partitions.
    pub fn shared_rules(&self) -> Arc<Rules> {
        self.rules.load_full()
    }

    /// Whether a drill delays reads, so that callers must check [`Self::read_delay`].
    #[inline]
    pub fn delays_reads(&self) -> bool {
        self.rules().delay_reads()
    }

    /// How long the client has to wait for the reply, because a drill slows reads of such keys.
    pub fn read_delay(&self, command: &Command, args: &Args<'_>) -> Duration {
        if !matches!(command.id, CommandId::Get | CommandId::Mget | CommandId::Fetch | CommandId::DmGet) {
            return Duration::ZERO;
        }
        let rules = self.rules();
        let map = command.map_in(args).unwrap_or(&self.default_map);
        command.keys_in(args).map(|key| rules.read_delay(map, key)).max().unwrap_or_default()
    }

    // ---- when entries change

    /// Runs `change`, and charges the bytes that it adds or frees to the memory quotas.
    #[inline]
    pub(crate) fn charged<T>(&self, copy: &mut PartitionCopy, change: impl FnOnce(&mut PartitionCopy) -> T) -> T {
        if copy.store.accounting.group_bytes().is_empty() {
            return change(copy);
        }
        let before: GroupBytes = copy.store.accounting.group_bytes().iter().copied().collect();
        let result = change(copy);
        // Loading the quotas takes two atomic operations.
        if !before.iter().eq(copy.store.accounting.group_bytes()) {
            self.quotas().charge(&before, &copy.store);
        }
        result
    }

    pub(crate) fn quotas(&self) -> Guard<Arc<Quotas>> {
        self.quotas.load()
    }

    // ---- new rules, and rules that end

    /// Replaces the rules, leaving out drills that have already ended.
    pub fn set_rules(&self, rules: Rules) {
        let mut drills = self.drills.lock();
        let over = drills.over(&rules.drills());
        self.replace_rules(rules.without_drills(&over).with_compression(&self.compression));
    }

    /// Installs the rules and their quotas. The caller must hold the lock of `drills`.
    fn replace_rules(&self, rules: Rules) {
        let has_rules = rules != rules::NONE;
        if let Some(quotas) = self.quotas.load().changed(rules.eviction_rules(self.eviction)) {
            self.quotas.store(Arc::new(quotas));
            self.has_new_groups.store(true, Ordering::Release);
        }
        let former = self.rules.load_full();
        let hides_other_keys = (former.hide_keys() || rules.hide_keys()) && *former != rules;
        self.rules.store(Arc::new(rules));
        self.has_rules.store(has_rules, Ordering::Relaxed);
        self.hides_other_keys.fetch_or(hides_other_keys, Ordering::Release);
    }

    /// Logs the samples that differed, and ends drills that are over. `members` is the number of members that share the
    /// drills' limits.
    pub(crate) fn tick(&self, members: usize, clock: Clock, effects: &mut Effects) {
        for key in self.samples.settle(clock.now) {
            let key = key.escape_ascii();
            effects.log(Level::Info, format!("the cached value differed from the database for the key '{key}'"));
        }
        let rules = self.rules();
        if rules.hide_keys() || rules.delay_reads() {
            self.end_drills(members, clock, effects);
        }
    }

    fn end_drills(&self, members: usize, clock: Clock, effects: &mut Effects) {
        let mut drills = self.drills.lock();
        let rules = self.rules.load_full();
        let reads = self.reads.drilled.load(Ordering::Relaxed);
        let ending = drills.ending(&rules.drills(), reads, members, clock);
        for (prefix, end) in &ending {
            let (level, text) = match end {
                DrillEnd::InTime => (Level::Info, "has ended"),
                DrillEnd::TooManyReads => (Level::Warn, "was stopped: it caused too many misses"),
            };
            effects.log(level, format!("the drill for keys with the prefix '{prefix}' {text}"));
        }
        if !ending.is_empty() {
            let ended: Vec<String> = ending.into_iter().map(|(prefix, _)| prefix).collect();
            self.replace_rules(Rules::clone(&rules).without_drills(&ended));
        }
    }

    // ---- reporting

    /// Returns the drills that were aborted for causing too many misses, by key prefix.
    pub(crate) fn stopped_drills(&self) -> BTreeMap<String, Drill> {
        self.drills.lock().stopped()
    }

    pub fn metrics(&self) -> Metrics {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (compared_values, differing_values) = self.samples.counts();
        Metrics {
            stale_hits: load(&self.reads.stale_hits),
            delayed_fills: load(&self.reads.delayed_fills),
            shadow_hits: load(&self.reads.shadow_hits),
            shadow_misses: load(&self.reads.shadow_misses),
            compared_values,
            differing_values,
            limited_bytes: self.quotas().bytes(),
            compression: self.compression_report(),
            dictionary_bytes: self.compression.bytes(),
        }
    }

    pub(crate) fn compression_report(&self) -> Vec<RuleCompression> {
        self.compression.report(|prefix| self.quotas().bytes_of(prefix))
    }

    /// Counts a comparison of a cached response with its origin, which doesn't pass through a client's command.
    pub fn count_sample(&self, is_equal: bool) {
        self.samples.count(is_equal);
    }
}

impl ReadCounters {
    fn add(&self, done: &CommandOutcome<'_>) {
        for (counter, more) in [
            (&self.stale_hits, done.stale),
            (&self.delayed_fills, done.delayed_fills),
            (&self.shadow_hits, done.shadow_hits),
            (&self.shadow_misses, done.shadow_misses),
            (&self.drilled, done.drilled),
        ] {
            if more > 0 {
                counter.fetch_add(u64::from(more), Ordering::Relaxed);
            }
        }
    }
}
