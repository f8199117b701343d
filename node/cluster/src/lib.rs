//! The replication protocol: how nodes become one cluster that keeps its keys.
//!
//! Nothing here does IO. Time, random numbers and messages are arguments; what the server has to do is returned as
//! [`Effects`](effects::Effects). So the [simulation](../../simulation/main.rs) can run whole clusters of this code,
//! and search for failures.
//!
//! Log lines for operators are returned as effects. Details for debugging go to `tracing` at the level `debug`:
//! promises, topologies, and the roles and states of copies, each with its epoch. Commands log nothing.
//!
//! The server calls a [`Node`] through [`api`], in groups such as [`Node::requests`] and [`Node::peers`]. Each call
//! gets the node's [`config`] and shared state as a [`call`] context. A client's command passes the data plane in this
//! order:
//!
//! | module | owns |
//! |---|---|
//! | [`multi`], [`task_resources`] | commands with several steps, and the scripts and memory that they share |
//! | [`requests`] | where a command goes: it is executed here, forwarded to its primary, or queued |
//! | [`protection`] | the rules that protect the database behind the cache |
//! | [`partitions`], [`budget`] | this member's copies, and how much memory their entries may take |
//! | [`replica`] | one copy: its entries, its log, and the progress of the other copies |
//! | [`events`], [`tracking`] | pub/sub messages and invalidations, on their way to members and clients |
//! | [`peers`] | outgoing messages for other members |
//! | [`protocol`] | the messages and snapshots, and their encodings |
//!
//! The control plane decides which member holds which partition:
//!
//! | module | owns |
//! |---|---|
//! | [`membership`] | member identities and states, and the failure detector |
//! | [`control`] | heartbeats, leases and votes, joining and leaving |
//! | [`topology`] | partition ownership: the plan for the next topology, and how members agree on it |
//! | [`reports`] | status, problems and the miss-ratio curve |
//!
//! `docs/internals/protocol.md` explains the protocol. The rules that comments cite (`rule W2`) are defined in
//! `docs/internals/rules`.
//!
//! Locks are always taken in this order: control, a partition's queue, that partition, the forward table, the
//! destination of a partition's forwards, a set of the near cache, the interests, an event feed, an outbox, discarded
//! entries. Hold one partition lock at a time. Only `local_reads::try_local_mget` takes several, in ascending order.

#[macro_use(mutant)]
extern crate mizuya_store;

pub mod api;
pub mod budget;
mod call;
pub mod config;
mod control;
pub mod effects;
pub mod events;
mod interest_fence;
pub mod membership;
pub mod multi;
mod partitions;
pub mod peers;
pub mod protection;
pub mod protocol;
mod recent_reads;
pub mod replica;
pub mod reports;
pub mod requests;
mod slow_lane;
pub mod task_resources;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod tracking;

use std::sync::{
    Arc,
    atomic::{self, Ordering},
};

use mizuya_store::{
    clock::{Clock, Millis},
    partition::Partition,
};
use parking_lot::Mutex;

use crate::{
    api::{AdminApi, MemoryApi, PeersApi, ReportsApi, RequestsApi, SubscriptionsApi, VolumeApi},
    budget::pinned_room::Rooms,
    call::{CallContext, Counters, Shared},
    config::Config,
    control::Control,
    effects::Effects,
    events::Events,
    interest_fence::InterestFence,
    membership::member::MemberName,
    partitions::{MAX_ENTRIES_PER_TICK, Partitions, eviction::EvictionContext},
    peers::Outboxes,
    protection::Protection,
    protocol::{event::Event, message::Path},
    replica::CopyReports,
    reports::{sizing, status},
    requests::Requests,
    slow_lane::SlowLane,
    task_resources::TaskResources,
    topology::{Routing, copy_report::Demotion, view::View},
};
pub use crate::{
    budget::headroom::{Headroom, Shedding},
    call::ProcessUsage,
    config::NearCacheConfig,
    control::{
        departure::{LeaveLimits, LeaveProgress},
        snapshot_load::SnapshotLoad,
    },
    effects::Persist,
    peers::pacing::POLL_INTERVAL,
    reports::status::{ClientConnections, MemberConnections},
    requests::{
        BatchContext, LATE_AFTER, MIN_PREFETCH_BATCH, ReadSource, RoutedCommand,
        execute::{local_reads::ListPart, scripts::LocalScript},
    },
    topology::view::Standing,
};

/// One member of a cluster.
pub struct Node {
    control: Mutex<Control>,
    requests: Requests,
    /// Locked before `control`, never after it.
    sizing: Mutex<sizing::Windows>,
    interest_fence: InterestFence,
    shared: Shared,
}

impl Node {
    /// Creates a node that has not joined a cluster yet.
    pub fn new(config: Config, clock: Clock) -> Self {
        let room = Arc::default();
        Self {
            control: Mutex::new(Control::new(&config, clock.now)),
            requests: Requests::new(&config),
            sizing: Mutex::default(),
            interest_fence: InterestFence::default(),
            shared: Shared {
                view: View::default(),
                partitions: Partitions::new(&config, Arc::clone(&room)),
                outboxes: Outboxes::new(config.partitions, config.min_transfer_rate),
                counters: Counters::default(),
                slow_lane: SlowLane::default(),
                task_resources: Arc::new(TaskResources::new(&config, room)),
                config,
            },
        }
    }

    fn call<'a>(&'a self, clock: Clock, random: u64, effects: &'a mut Effects) -> CallContext<'a> {
        CallContext::new(&self.shared, clock, random, effects)
    }

    /// Executes or forwards the commands of clients.
    #[inline]
    pub fn requests(&self) -> RequestsApi<'_> {
        RequestsApi { node: self }
    }

    /// Registers the interests of clients, and delivers their events.
    #[inline]
    pub fn subscriptions(&self) -> SubscriptionsApi<'_> {
        SubscriptionsApi { node: self }
    }

    /// Exchanges messages with other nodes.
    #[inline]
    pub fn peers(&self) -> PeersApi<'_> {
        PeersApi { node: self }
    }

    /// Changes the topology, and makes this member leave.
    #[inline]
    pub fn admin(&self) -> AdminApi<'_> {
        AdminApi { node: self }
    }

    /// Saves and restores the state on the volume.
    #[inline]
    pub fn volume(&self) -> VolumeApi<'_> {
        VolumeApi { node: self }
    }

    /// Reads and limits the memory that entries take.
    #[inline]
    pub fn memory(&self) -> MemoryApi<'_> {
        MemoryApi { node: self }
    }

    /// Reports status, readiness and statistics.
    #[inline]
    pub fn reports(&self) -> ReportsApi<'_> {
        ReportsApi { node: self }
    }

    /// Returns the configuration that the node was started with.
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// Returns the committed topology and this node's member id in it.
    pub fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.shared.view.routing())
    }

    /// Returns the counter of the committed topology, or 0 if there is no topology yet.
    pub fn epoch(&self) -> u64 {
        self.shared.view.routing().epoch
    }

    /// Returns the maximum size of a value, in bytes (rule M2, longest value).
    pub fn max_value(&self) -> usize {
        self.shared.partitions.max_value()
    }

    /// Shared state of all tasks: scripts, memory pool and counters.
    pub fn task_resources(&self) -> &TaskResources {
        &self.shared.task_resources
    }

    /// Returns the per-prefix policies (`spec.rules`) and their counters.
    pub fn protection(&self) -> &Protection {
        &self.shared.partitions.protection
    }

    /// Returns the cluster's subscriptions and event queues.
    #[inline]
    pub fn events(&self) -> &Events {
        &self.shared.partitions.events
    }

    /// Returns the number of members, including those that are down, but no arbiter.
    pub fn members(&self) -> usize {
        self.shared.view.routing().topology.as_ref().map_or(0, |topology| topology.data_members().count())
    }

    /// Whether this member has heard from a quorum recently enough to execute commands. Takes no lock.
    pub fn has_lease(&self, now: Millis) -> bool {
        self.shared.view.has_lease(now)
    }

    /// Runs [`Node::tick_control`] and [`Node::tick_data`], for callers with a single thread.
    pub fn tick(&self, clock: Clock, random: u64, effects: &mut Effects) {
        self.tick_control(clock, random, effects);
        self.tick_data(clock, random, effects);
    }

    /// Sends heartbeats, renews the lease and drives votes. Call it about every 20 ms. Unless the topology changes, it
    /// waits for no partition's lock (rule T13, heartbeats first).
    pub fn tick_control(&self, clock: Clock, random: u64, effects: &mut Effects) {
        self.control.lock().tick(&mut self.call(clock, random, effects));
    }

    /// Runs expiry, eviction, timeouts and queued commands. Call it about every 20 ms. It waits for running commands.
    pub fn tick_data(&self, clock: Clock, random: u64, effects: &mut Effects) {
        self.shared.partitions.take_discarded(effects);
        self.tick_partitions(clock, random, effects);
        self.shared.partitions.tick_compression(clock.now, effects);
        self.tick_sizing(clock.now);
        self.shared.record_recent_reads(clock.now);
        self.shared.refresh_heartbeat_report(clock.now);
        self.protection().tick(self.members(), clock, effects);
        if self.protection().hides_other_keys.swap(false, Ordering::Acquire) {
            // Members get new rules at different times, so each tells the clients of all (rule I5, missed changes).
            let all = (0..self.config().partitions).map(Partition).map(Event::PartitionChanged);
            all.filter_map(|event| self.events().address(event).event).for_each(|event| event.send(None, effects));
        }
        self.shared.outboxes.tick(clock, effects);
        if self.shared.partitions.room.is_at_limit() {
            self.shared.outboxes.announce_limit(clock, effects);
        }
        self.requests.tick(&mut self.call(clock, random, effects));
        self.relay_events(effects);
        self.interest_fence.advance(&self.shared, effects);
        self.events().tick(&self.shared.view, self.shared.config.timing.suspicion, clock.now, effects);
        self.answer_publishers(clock.now, effects);
    }

    /// Exchanges the sizes of pinned entries with the other members (rule W15, pinned entries).
    fn pinned_rooms(&self, now: Millis) -> Rooms {
        let partitions = &self.shared.partitions;
        let topology = self.routing().topology.clone().filter(|_| partitions.protection.rules().pin_keys());
        let Some(topology) = topology else { return Rooms::default() };
        let sizes = partitions.primary_sizes();
        let mut control = self.control.lock();
        if control.inventory.record_own(&sizes, partitions.max_bytes()) {
            self.shared.set_primary_sizes(sizes);
            control.heartbeat_sender.hurry_report(now);
        }
        control.inventory.pinned_rooms(&topology, &control.reachability.heartbeats, &self.shared)
    }

    /// Resends unconfirmed changes, times out pending requests, removes expired entries, evicts down to the budget, and
    /// reports the state of replicas to the coordinator.
    fn tick_partitions(&self, clock: Clock, random: u64, effects: &mut Effects) {
        let Shared { config, partitions, outboxes, .. } = &self.shared;
        let mut due = Vec::new();
        let mut reports = Vec::new();
        let mut inquiries = Vec::new();
        let mut log_bytes = 0;
        let mut counted = 0;
        let mut lag = 0;
        let quorum_reachable_since = self.control.lock().reachability.quorum_reachable_since;
        let progress_at = |name: &MemberName| outboxes.outbox(name).progress_at();
        let routing = self.routing();
        let has_new_rules = self.protection().has_new_groups.swap(false, Ordering::Acquire);
        let mut has_visited = false;
        for partition in partitions.all_from(0).filter(|it| has_new_rules || partitions.is_due(*it, clock.now)) {
            has_visited = true;
            let mut copy = partitions.visit(partition);
            log_bytes += copy.log_bytes();
            copy.shrink_log();
            if counted < MAX_ENTRIES_PER_TICK {
                counted += partitions.apply_rules(&mut copy);
            }
            partitions.charge_incoming(&mut copy);
            if !copy.is_primary() {
                if let Some(primary) = copy.report_hits() {
                    outboxes.schedule_send(primary, partition, effects);
                }
                partitions.rest_if_settled(&mut copy, clock.now);
                continue;
            }
            if let Some(locks) = copy.locks_mut().filter(|locks| !locks.is_empty()) {
                let has_left = |attempt| routing.topology.as_ref().is_some_and(|it| it.lacks_owner(attempt));
                self.shared.task_resources.report.count_expired_leases(locks.remove_ended(clock.now, has_left));
                if self.has_lease(clock.now) && !mutant!("owner_is_never_asked") {
                    inquiries.extend(locks.due_inquiries(clock.now).into_iter().map(|attempt| (partition, attempt)));
                }
            }
            if routing.reads_from_replicas {
                copy.grant_reads(routing.epoch, clock.now);
            }
            let report = copy.tick(clock.now, config.timing.replica_timeout, quorum_reachable_since, progress_at);
            if copy.is_waiting() {
                copy.release_replies(&mut due);
                copy.time_out_requests(clock.now, &mut due);
                lag = lag.max(copy.replication_lag(clock.now));
            }
            copy.release_events(effects);
            // The topology that gave the copy its role may not be published yet.
            if routing.epoch == copy.topology && (!routing.reads_from_replicas || copy.do_all_replicas_read()) {
                partitions.rest_if_settled(&mut copy, clock.now);
            }
            drop(copy);
            for name in &report.wake {
                outboxes.schedule_send(name, partition, effects);
            }
            if !report.in_sync.is_empty() || !report.lost.is_empty() || report.wanted.is_some() {
                reports.push(report);
            }
        }
        partitions.set_log_bytes(log_bytes);
        partitions.renew_rooms(|| self.pinned_rooms(clock.now));
        self.shared.counters.replication_lag_ms.store(lag, Ordering::Relaxed);
        if let Some(topology) = &self.shared.view.routing().topology {
            let max_nodes = self.sizing.lock().max_nodes();
            partitions.process_samples(topology, max_nodes, clock.now);
        }
        let mut eviction = EvictionContext { clock, random, outboxes, effects };
        let has_dead_entries = partitions.remove_expired(&mut eviction);
        partitions.drop_outdated_entries(&self.shared.view.routing());
        let dropped = partitions.copies_to_drop(&self.shared.view.routing()).into_iter();
        reports
            .push(CopyReports { lost: dropped.map(|id| (id, Demotion::Dropped)).collect(), ..CopyReports::default() });
        partitions.evict_excess(has_visited, &mut eviction);
        partitions.note_displacement(clock.now);
        if !has_dead_entries {
            partitions.enforce_quotas(&mut eviction);
        }
        outboxes.reply_all(due, effects);
        for (partition, attempt) in inquiries {
            self.requests.inquire(partition, attempt, &mut self.call(clock, random, effects));
        }
        self.control.lock().own_requests.report(reports);
    }

    fn tick_sizing(&self, now: Millis) {
        let mut sizing = self.sizing.lock();
        if sizing.is_due(self.epoch(), now) {
            let own = self.shared.report();
            let reports = status::reports_of_all(&own, &self.shared, &self.control.lock());
            sizing.observe(reports.as_deref(), now);
        }
    }

    /// Tells the events which members are reached through a relay (rule E10, relayed events).
    fn relay_events(&self, effects: &mut Effects) {
        if self.events().is_used() {
            let outboxes = &self.shared.outboxes;
            let is_relayed = |name: &MemberName| outboxes.outbox(name).path() == Some(Path::Relayed);
            self.events().set_relayed(outboxes.names().into_iter().filter(is_relayed).collect(), effects);
        }
    }

    fn confirm_interests(&self, clock: Clock, effects: &mut Effects) {
        if self.shared.config.is_disabled {
            self.events().confirm_alone();
        }
        self.interest_fence.advance(&self.shared, effects);
        self.events().confirm(&self.shared.view, clock.now, effects);
    }

    fn answer_publishers(&self, now: Millis, effects: &mut Effects) {
        self.shared.outboxes.reply_all(self.events().due_replies(now), effects);
    }
}
