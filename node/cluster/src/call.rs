//! The state that all calls into the node share, and the context of one call.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use mizuya_store::{
    clock::{Clock, Millis},
    partition::Partition,
    resp::Reply,
};
use mizuya_wire::admin::Totals;
use parking_lot::Mutex;

use crate::{
    config::Config,
    effects::{Effects, Level},
    membership::member::{MemberName, MemberState},
    partitions::{Partitions, eviction::EvictionContext},
    peers::Outboxes,
    protocol::{
        message::{MemberReport, Message},
        origin::Origin,
    },
    recent_reads::{Reads, RecentReads},
    replica::{PartitionCopy, ReadyReply},
    slow_lane::{self, SlowLane},
    task_resources::TaskResources,
    topology::{memory_map::Size, view::View},
};

/// The state that `Control` and `Requests` share. It references neither of them, so code that has only `Shared` can't
/// take one of their locks a second time.
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) view: View,
    pub(crate) partitions: Partitions,
    pub(crate) outboxes: Outboxes,
    pub(crate) counters: Counters,
    pub(crate) slow_lane: SlowLane,
    pub(crate) task_resources: Arc<TaskResources>,
}

impl Shared {
    /// Returns this member's counters, as every heartbeat carries them. Locks each partition in turn.
    pub(crate) fn totals(&self) -> Totals {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let partitions = &self.partitions;
        let counters = &self.counters;
        let usage = *counters.usage.lock();
        let (compared_values, differing_values) = partitions.protection.samples.counts();
        let mut totals = Totals {
            compared_values,
            differing_values,
            bytes: partitions.bytes(),
            max_bytes: partitions.max_bytes(),
            budget_bytes: partitions.budget(),
            evictions: load(&partitions.eviction.evictions),
            protected_evictions: load(&partitions.eviction.protected_evictions),
            evicted_lists: load(&partitions.eviction.evicted_lists),
            pinned_bytes: partitions.pinned_bytes(),
            expirations: partitions.expirations(),
            connections: usage.connections,
            lost_partitions: load(&counters.lost_partitions),
            restored_lossy: load(&counters.restored_lossy),
            diverged_copies: load(&counters.diverged_copies),
            rejected_callers: usage.rejected_callers,
            cpu_ms: usage.cpu_time.as_millis() as u64,
            oversized_values: usage.oversized_values,
            replication_lag_ms: load(&counters.replication_lag_ms),
            fills: partitions.protection.fills.begun(),
            hits: load(&counters.near_cache_hits),
            misses: load(&self.task_resources.misses_without_store),
            ..Totals::default()
        };
        for copy in partitions.iter() {
            let keys = copy.store.visible_len() as u64;
            *(if copy.is_primary() { &mut totals.keys } else { &mut totals.replica_keys }) += keys;
            totals.protected_bytes += copy.store.accounting.protected_bytes();
            if copy.is_primary() {
                let largest = copy.store.largest_collection_bytes();
                totals.largest_collection_bytes = totals.largest_collection_bytes.max(largest);
            }
            totals.commands += copy.counts.commands;
            totals.hits += copy.counts.hits;
            totals.misses += copy.counts.misses;
            totals.moved_keys += copy.moved_keys;
            totals.moved_bytes += copy.moved_bytes;
        }
        let recent = counters.recent_reads.lock().of(Reads { hits: totals.hits, misses: totals.misses });
        Totals { recent_hits: recent.hits, recent_misses: recent.misses, ..totals }
    }

    /// Builds a current report. Locks each partition in turn, so heartbeats use `heartbeat_report` instead.
    pub(crate) fn report(&self) -> MemberReport {
        MemberReport {
            totals: self.totals(),
            stored: self.counters.snapshot_stored.load(Ordering::Relaxed),
            is_ready_to_close: self.task_resources.stepwise.is_ready_to_close(),
            matched_rules: self.partitions.protection.quotas().matched_rules(),
            miniatures: self.partitions.miniatures.lock().counts(),
        }
    }

    /// Returns the report cached by [`Shared::refresh_heartbeat_report`]. Locks no partition: under a CPU limit a
    /// script may hold such a lock for longer than a lease.
    pub(crate) fn heartbeat_report(&self) -> MemberReport {
        let stored = self.counters.snapshot_stored.load(Ordering::Relaxed);
        let is_ready_to_close = self.task_resources.stepwise.is_ready_to_close();
        MemberReport { stored, is_ready_to_close, ..self.counters.heartbeat_report.lock().report }
    }

    /// Returns the sizes of this member's primaries, cached like [`Shared::heartbeat_report`].
    pub(crate) fn primary_sizes(&self) -> Arc<[(Partition, Size)]> {
        self.counters.heartbeat_report.lock().sizes.clone()
    }

    pub(crate) fn set_primary_sizes(&self, sizes: Arc<[(Partition, Size)]>) {
        self.counters.heartbeat_report.lock().sizes = sizes;
    }

    pub(crate) fn refresh_heartbeat_report(&self, now: Millis) {
        if now >= self.counters.heartbeat_report.lock().expires {
            let report = self.report();
            let sizes = self.partitions.primary_sizes();
            *self.counters.heartbeat_report.lock() =
                CachedReport { report, sizes, expires: now + self.config.timing.heartbeat };
        }
    }

    pub(crate) fn record_recent_reads(&self, now: Millis) {
        if self.counters.recent_reads.lock().is_due(now) {
            let Totals { hits, misses, .. } = self.totals();
            self.counters.recent_reads.lock().record(Reads { hits, misses }, now);
        }
    }
}

/// Node-wide counters and gauges. Counters start with the process. The server sets `usage`.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) usage: Mutex<ProcessUsage>,
    /// The longest wait of an unacknowledged write, as of the last tick.
    pub(crate) replication_lag_ms: AtomicU64,
    pub(crate) lost_partitions: AtomicU64,
    pub(crate) diverged_copies: AtomicU64,
    pub(crate) restored_partitions: AtomicU64,
    /// The restored partitions that had no final snapshot.
    pub(crate) restored_lossy: AtomicU64,
    /// Reads that the near cache answered.
    pub(crate) near_cache_hits: AtomicU64,
    recent_reads: Mutex<RecentReads>,
    heartbeat_report: Mutex<CachedReport>,
    /// A snapshot is on the volume now.
    pub(crate) snapshot_stored: AtomicBool,
    pub(crate) has_logged_malformed: AtomicBool,
}

#[derive(Default)]
struct CachedReport {
    report: MemberReport,
    expires: Millis,
    sizes: Arc<[(Partition, Size)]>,
}

/// The context of one call from the server into the protocol: shared state, time, randomness and collected effects.
pub(crate) struct CallContext<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) clock: Clock,
    /// A random number that the server draws for each call.
    pub(crate) random: u64,
    pub(crate) effects: &'a mut Effects,
    pub(crate) serves_slow_lane: bool,
}

impl<'a> CallContext<'a> {
    #[inline]
    pub(crate) fn new(shared: &'a Shared, clock: Clock, random: u64, effects: &'a mut Effects) -> Self {
        Self { shared, clock, random, effects, serves_slow_lane: false }
    }

    /// Whether a command that may be slow has to wait (rule M6, slow lane).
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        if self.serves_slow_lane {
            self.effects.work > slow_lane::MAX_WORK
        } else {
            self.shared.slow_lane.is_busy() && !mutant!("slow_commands_never_wait")
        }
    }

    /// Whether even small writes must wait until this member or a replica has freed pages (rule M7, room).
    #[inline]
    pub(crate) fn stops_writes(&self, partition: Partition) -> bool {
        self.shared.partitions.room.stops_writes() && !mutant!("writes_go_on_at_the_limit")
            || self.shared.outboxes.limit_notices.has_any(self.now()) && self.has_replica_at_limit(partition)
    }

    #[cold]
    fn has_replica_at_limit(&self, partition: Partition) -> bool {
        let is_at_limit = |member| self.shared.outboxes.limit_notices.is_at_limit(member, self.now());
        self.shared
            .view
            .routing()
            .topology
            .as_ref()
            .is_some_and(|it| it.assignment(partition).in_sync().any(is_at_limit))
            && !mutant!("writes_go_on_at_a_replicas_limit")
    }

    pub(crate) fn now(&self) -> Millis {
        self.clock.now
    }

    pub(crate) fn eviction_context(&mut self) -> EvictionContext<'_> {
        EvictionContext {
            clock: self.clock,
            random: self.random,
            outboxes: &self.shared.outboxes,
            effects: self.effects,
        }
    }

    pub(crate) fn own_name(&self) -> &'a MemberName {
        &self.shared.config.identity.name
    }

    pub(crate) fn log(&mut self, level: Level, text: impl Into<String>) {
        self.effects.log(level, text);
    }

    pub(crate) fn send(&mut self, to: &MemberName, message: Message) {
        self.shared.outboxes.send(to, message, self.effects);
    }

    /// Returns the member that can forward a command to `target` (rule F3, relayed commands).
    pub(crate) fn relay_to(&self, target: &MemberName) -> Option<MemberName> {
        let relay = self.shared.outboxes.relays.lock().relay_to(target)?.clone();
        let state = self.shared.view.routing().topology.as_ref()?.named(&relay)?.state;
        (state.is_live() && state != MemberState::Joining).then_some(relay)
    }

    pub(crate) fn schedule_send(&mut self, to: &MemberName, partition: Partition) {
        self.shared.outboxes.schedule_send(to, partition, self.effects);
    }

    #[inline]
    pub(crate) fn schedule_replication(&mut self, copy: &mut PartitionCopy) {
        self.shared.outboxes.schedule_replication(copy, self.effects);
    }

    pub(crate) fn reply(&mut self, origin: Origin, reply: Reply) {
        self.shared.outboxes.reply(origin, reply, 0, self.effects);
    }

    pub(crate) fn reply_all(&mut self, due: Vec<ReadyReply>) {
        self.shared.outboxes.reply_all(due, self.effects);
    }
}

/// Counters of the process that runs a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    /// Open connections of clients.
    pub connections: u64,
    /// Connections to the peer port that had no certificate of this cluster.
    pub rejected_callers: u64,
    /// CPU time of all threads, in user and kernel mode.
    pub cpu_time: Duration,
    /// Commands that were refused because a value was too large.
    pub oversized_values: u64,
}
