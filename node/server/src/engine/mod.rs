//! Runs the replication protocol of `mizuya_cluster`, which does no IO itself.
//!
//! Every input of the protocol, such as a client's command, a peer's message or a timer, goes through [`Engine`]. The
//! protocol returns [`Effects`], and [`Engine::apply`] passes each to the part of the server that executes it: replies
//! to the [`reply_router`], messages for other members to their [`links`], topologies and snapshots to the
//! [`volume_queue`].

pub mod links;
pub mod local_client;
pub mod problems;
pub mod reply_router;
pub mod volume_queue;

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use mizuya_cluster::{
    BatchContext, ListPart, Node, RoutedCommand, Shedding,
    config::{Config, Identity},
    effects::{Effects, Level, Notice, Restart},
    protocol::{message::Lane, origin::RequestId},
};
use mizuya_settings::memory::REPLY_CREDIT;
use mizuya_settings::{Mode, Origin, Settings, Timing};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{self, scratch::Scratch},
    entries::{Discarded, Store},
    loaded_keys::LoadedKeys,
    partition::Partition,
    resp::{Obstacle, Reply, ReplyWriter},
    rules::Rules,
};
use mizuya_wire::admin;
use nix::time::{ClockId, clock_gettime};
use tokio::{
    sync::{Notify, watch},
    task::yield_now,
    time,
};

use self::{links::Links, problems::Problems, reply_router::ReplyRouter, volume_queue::VolumeQueue};

/// Discarded entries are freed this many at a time; after this many steps the task first sleeps for [`FREE_PAUSE`].
const FREE_ENTRIES: usize = 16;
const FREE_STEPS: usize = 8;
const FREE_PAUSE: Duration = Duration::from_millis(1);
/// A node whose last tick is older than this is unhealthy.
pub const HEALTHY_WITHIN: Duration = Duration::from_secs(5);

/// The node of this process and everything that its effects act on.
pub struct Engine {
    node: Node,
    settings: Settings,
    replies: ReplyRouter,
    links: Links,
    volume: Option<VolumeQueue>,
    problems: Problems,
    has_events: Notify,
    /// This process can't rejoin its cluster.
    must_restart: watch::Sender<Option<Restart>>,
    started: Millis,
    last_control_tick: AtomicU64,
    last_data_tick: AtomicU64,
}

/// Commands that arrived together. The clock and the topology are read once for all of them, and their effects are
/// applied once, by [`Engine::finish`].
pub struct Batch {
    /// The topology and the clock reading that the commands share.
    pub context: BatchContext,
    pub effects: Effects,
    /// Whether read-through is configured (`spec.postgres.loads`), so that a miss may have to be loaded from the
    /// database.
    pub has_loads: bool,
    /// Whether the HTTP cache owns keys, which clients must not write.
    pub has_origins: bool,
    /// Set if the writes that have not begun are refused.
    pub lateness: Option<Lateness>,
}

/// Why a write that has waited is not executed (rule C10, late writes).
#[derive(Clone, Copy)]
pub enum Lateness {
    ClientHasClosed,
    NodeWasDown,
    NoLease,
}

impl Lateness {
    pub(crate) fn error(self) -> Reply {
        let (obstacle, reason) = match self {
            Self::ClientHasClosed => {
                (Obstacle::Unavailable, "the command was delayed, and its client has closed the connection")
            }
            Self::NodeWasDown => {
                (Obstacle::Unavailable, "the node was declared down while the command waited; try again")
            }
            Self::NoLease => {
                (Obstacle::ClusterQuorum, "the command was delayed, and the node may have been declared down")
            }
        };
        Reply::not_executed(obstacle, reason)
    }
}

impl Engine {
    /// Creates an engine whose timers have not run yet. `volume` queues the node's disk writes, if it has a volume.
    pub fn new(settings: Settings, config: Config, volume: Option<VolumeQueue>, now: Clock) -> Self {
        let node = Node::new(config, now);
        set_rules(&node, &settings, &settings.dmap_name);
        node.admin().set_sizing(settings.sizing);
        Self {
            node,
            settings,
            replies: ReplyRouter::default(),
            links: Links::new(now.now),
            volume,
            problems: Problems::default(),
            has_events: Notify::new(),
            must_restart: watch::Sender::new(None),
            started: now.now,
            last_control_tick: AtomicU64::new(now.now.0),
            last_data_tick: AtomicU64::new(now.now.0),
        }
    }

    /// Returns the protocol's node, for calls without effects, such as reading the topology. Other calls go through
    /// `call`.
    #[inline]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the settings that the node was started with. Reloads, `CONFIG` and the admin service don't change them.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Applies the rules, loaded keys, origin prefixes and keyspace event flags of reloaded settings.
    pub fn set_rules(&self, settings: &Settings) {
        set_rules(&self.node, settings, &self.settings.dmap_name);
    }

    /// Changes `max_memory`, and the limits that are derived from it.
    pub(crate) fn resize(&self, max_bytes: u64) {
        self.node.memory().resize(max_bytes, REPLY_CREDIT.of(max_bytes) as u64);
    }

    /// Name, ports and generation of this member.
    pub fn identity(&self) -> &Identity {
        &self.node.config().identity
    }

    /// How many partitions the cluster has.
    #[inline]
    pub fn partitions(&self) -> u16 {
        self.node.config().partitions
    }

    /// Intervals and timeouts of the settings' `environment`.
    pub fn timing(&self) -> Timing {
        self.node.config().timing
    }

    /// Returns the router for replies that are not ready immediately.
    pub fn replies(&self) -> &ReplyRouter {
        &self.replies
    }

    /// The streams to other members.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns the queue of disk writes, or `None` if the settings have no `data_dir`.
    pub fn volume(&self) -> Option<&VolumeQueue> {
        self.volume.as_ref()
    }

    /// Returns the problems that the server's own checks found. [`Engine::status`] merges them with the protocol's.
    pub fn problems(&self) -> &Problems {
        &self.problems
    }

    /// Time since boot when the node was started.
    pub fn started(&self) -> Millis {
        self.started
    }

    /// Time since boot and wall time.
    #[inline]
    pub fn clock(&self) -> Clock {
        // The server fails to start if this clock can't be read, so the default is never used.
        read_clock().unwrap_or_default()
    }

    /// Begins a batch of commands.
    #[allow(clippy::inline_always)] // otherwise each read copies the batch
    #[inline(always)]
    pub fn batch(&self) -> Batch {
        let rules = self.node.protection().rules();
        Batch {
            context: self.node.requests().begin_batch(self.clock(), rand::random()),
            effects: Effects::default(),
            has_loads: !rules.loads().is_empty(),
            has_origins: rules.has_origins(),
            lateness: None,
        }
    }

    /// Executes or forwards a command of a batch. Returns `None` if the [`ReplyRouter`] delivers the reply later. A
    /// value may be written directly to `writer`; then the result is `Reply::Written`.
    #[inline]
    pub fn submit_in_batch(
        &self,
        batch: &mut Batch,
        request_id: RequestId,
        command: RoutedCommand<'_>,
        writer: Option<ReplyWriter<'_>>,
    ) -> Option<Reply> {
        if self.settings.mode == Mode::Disabled {
            return Some(self.execute_on_empty_store(batch, command));
        }
        self.node.requests().submit_in_batch(&mut batch.context, request_id, command, writer, &mut batch.effects)
    }

    /// Submits a single command in its own batch; see [`Engine::submit_in_batch`].
    pub fn submit(&self, request_id: RequestId, command: RoutedCommand<'_>) -> Option<Reply> {
        let mut batch = self.batch();
        let reply = self.submit_in_batch(&mut batch, request_id, command, None);
        self.finish(batch);
        reply
    }

    /// Sends the forwards of a batch, and applies its effects.
    #[allow(clippy::inline_always)] // otherwise each read copies the batch
    #[inline(always)]
    pub fn finish(&self, mut batch: Batch) {
        self.node.requests().send_forwards(&mut batch.context, &mut batch.effects);
        self.apply(batch.effects);
    }

    /// Requests the next `bytes` of a reply that another member buffers. 0 discards the rest of the reply.
    pub fn fetch_reply(&self, id: u64, bytes: u64) {
        self.call(|node, _, _, effects| node.requests().fetch_reply(id, bytes, effects));
    }

    /// Answers a request that a task of this node has executed.
    pub(crate) fn answer(&self, request_id: RequestId, reply: Reply) {
        self.apply(Effects { replies: vec![(request_id, reply)], ..Effects::default() });
    }

    /// Drops the replies that this node buffers for other members' clients, if they take much memory.
    pub(crate) fn drop_buffered_replies(&self, shedding: Shedding) {
        self.call(|node, _, _, effects| node.memory().drop_buffered_replies(shedding, effects));
    }

    /// Answers a connection's blocked `FETCH … WAIT` requests. Call this when the client has closed its sending side.
    pub fn unblock_fetches_of(&self, connection: u64) {
        self.call(|node, clock, _, effects| node.requests().unblock_fetches_of(connection, clock, effects));
    }

    /// Fails the queued writes for which a client has waited before it closed its connection (rule C10, late writes).
    pub(crate) fn cancel_writes_of(&self, connection: u64) {
        self.call(|node, clock, _, effects| node.requests().cancel_writes_of(connection, clock, effects));
    }

    /// Unregisters a closed connection. Its outstanding replies are dropped.
    pub fn close_connection(&self, id: u64) {
        self.replies.close(id);
        self.call(|node, _, _, effects| node.requests().connection_closed(id, effects));
    }

    /// Writes the values of these keys of the default map to the client, if all can be read on this node immediately.
    /// Otherwise writes nothing, and returns false.
    pub fn try_local_mget(
        &self,
        batch: &mut Batch,
        keys: &[(Partition, &[u8])],
        part: ListPart,
        writer: ReplyWriter<'_>,
    ) -> bool {
        self.settings.mode != Mode::Disabled
            && self.node.requests().try_local_mget(&mut batch.context, keys, part, writer)
    }

    /// Mode `disabled`: every command works as on an empty cache, and nothing is kept.
    fn execute_on_empty_store(&self, batch: &Batch, RoutedCommand { args, options, .. }: RoutedCommand<'_>) -> Reply {
        let mut scratch = Scratch {
            clock: batch.context.clock(),
            random: 0,
            database: options.database,
            default_map: Bytes::from(self.settings.dmap_name.clone()),
            max_value: commands::MAX_VALUE_BYTES,
            rules: self.node.protection().shared_rules(),
            store: Store::new(0),
            misses: 0,
        };
        let reply = scratch.answer_command(args);
        self.node.task_resources().count_misses_without_store(scratch.misses);
        reply
    }

    /// Calls the node with the clock and a random number, and applies the effects.
    pub fn call<T>(&self, call: impl FnOnce(&Node, Clock, u64, &mut Effects) -> T) -> T {
        let mut effects = Effects::default();
        let result = call(&self.node, self.clock(), rand::random(), &mut effects);
        self.apply(effects);
        result
    }

    /// Passes each effect to the part of the server that carries it out.
    pub fn apply(&self, mut effects: Effects) {
        for connection in self.replies.deliver(&mut effects) {
            self.node.requests().connection_closed(connection, &mut effects);
        }
        self.node.peers().wake_relays(&mut effects);
        if !effects.wake.is_empty() {
            self.links.wake(&effects.wake, Lane::Data);
        }
        if !effects.wake_control.is_empty() {
            self.links.wake(&effects.wake_control, Lane::Control);
        }
        for link in effects.close_streams.iter().filter_map(|peer| self.links.get(peer)) {
            link.close();
        }
        if effects.has_events {
            self.has_events.notify_one();
        }
        for notice in effects.notices {
            log(&notice);
        }
        if effects.topology_changed {
            self.links.peers_changed();
        }
        if let Some(volume) = &self.volume {
            if let Some(topology) = effects.persist {
                volume.write_topology(topology);
            }
            if let Some(topology) = effects.keep_unserved {
                volume.keep_unserved(topology);
            }
            if effects.erase {
                volume.erase_snapshot();
            }
        }
        if !effects.discarded.is_empty() {
            tokio::spawn(free(effects.discarded));
        }
        if let Some(restart) = effects.must_restart {
            tracing::error!("{}", restart.reason);
            self.must_restart.send_modify(|first| _ = first.get_or_insert(restart));
        }
    }

    /// Waits until [`SubscriptionsApi::take_events`](mizuya_cluster::api::SubscriptionsApi::take_events) has something.
    /// Only one task may call this.
    pub(crate) async fn until_events(&self) {
        self.has_events.notified().await;
    }

    /// Runs the timers of heartbeats, leases and votes. Called every 20 ms.
    #[inline(never)] // `make bench-instructions` excludes it by name
    pub fn tick_control(&self) {
        self.call(Node::tick_control);
        self.last_control_tick.store(self.clock().now.0, Ordering::Relaxed);
    }

    /// Runs the timers of partitions and requests. Called every 20 ms.
    #[inline(never)] // `make bench-instructions` excludes it by name
    pub fn tick_data(&self) {
        self.call(Node::tick_data);
        self.last_data_tick.store(self.clock().now.0, Ordering::Relaxed);
    }

    /// Returns when the less recent of the two timers last ran, in milliseconds since boot. Takes no lock.
    pub fn last_tick(&self) -> u64 {
        self.last_control_tick.load(Ordering::Relaxed).min(self.last_data_tick.load(Ordering::Relaxed))
    }

    /// Whether the timers still run, for `/healthz`.
    pub fn is_healthy(&self) -> bool {
        Millis(self.last_tick()) + HEALTHY_WITHIN > self.clock().now
    }

    /// Returns `Ok` if clients should use this node, or else the reason why not (rule O10, readiness).
    pub fn ready(&self) -> Result<(), String> {
        if self.settings.mode == Mode::Disabled { Ok(()) } else { self.node.reports().ready(self.clock()) }
    }

    /// Waits until this process can't rejoin its cluster, and has to restart.
    pub async fn until_must_restart(&self) -> Restart {
        let mut requests = self.must_restart.subscribe();
        loop {
            if let Some(restart) = requests.borrow_and_update().clone() {
                return restart;
            }
            // Fails only if the sender is gone, which lives as long as this engine.
            let _ = requests.changed().await;
        }
    }

    /// Builds the status for the admin service, `/_stats` and the status page.
    pub fn status(&self) -> admin::StatusReply {
        let mut status = self.node.reports().status(self.clock());
        self.mode().clone_into(&mut status.mode);
        if let Err(reason) = self.ready() {
            status.not_ready_because = reason;
        } else {
            status.ready = true;
            status.not_ready_because.clear();
        }
        status.problems.extend(self.problems.found_by_server());
        status
    }

    /// The mode as the settings file spells it.
    pub fn mode(&self) -> &'static str {
        match self.settings.mode {
            Mode::Single => "single",
            Mode::Ha => "ha",
            Mode::Disabled => "disabled",
        }
    }
}

fn set_rules(node: &Node, settings: &Settings, default_map: &str) {
    let loads = LoadedKeys::new(settings.loads.as_ref(), node.protection().rules().loads());
    let origin_prefixes = settings.origins.iter().flat_map(|origin| Origin::key_prefixes(&origin.name)).collect();
    let rules = Rules::new(&settings.maps, default_map).with_loads(loads).with_origin_prefixes(origin_prefixes);
    node.protection().set_rules(rules);
    // The settings were checked when they were read.
    node.events().set_configured_flags(settings.clients.keyspace_flags().unwrap_or_default().0);
}

fn log(Notice { level, text }: &Notice) {
    match level {
        Level::Info => tracing::info!("{text}"),
        Level::Warn => tracing::warn!("{text}"),
        Level::Error => tracing::error!("{text}"),
    }
}

/// Frees entries in small steps, so that connections on the same thread are not delayed. The pauses become rarer, or
/// gigabytes would stay allocated for minutes while new entries take their place in the budget. When the runtime shuts
/// down, the rest is freed in one go.
async fn free(discarded: Vec<Discarded>) {
    let mut steps = 0;
    let mut steps_between_pauses = FREE_STEPS;
    for mut entries in discarded {
        while entries.free(FREE_ENTRIES) {
            steps += 1;
            if steps < steps_between_pauses {
                yield_now().await;
            } else {
                steps = 0;
                steps_between_pauses += 1;
                time::sleep(FREE_PAUSE).await;
            }
        }
    }
}

/// Time since boot, which also passes while the machine sleeps, and wall time.
pub fn read_clock() -> nix::Result<Clock> {
    /// Nanoseconds by which the monotonic clock is read ahead.
    static PHASE: OnceLock<u128> = OnceLock::new();
    const MILLISECOND: u128 = 1_000_000;
    #[cfg(target_os = "linux")]
    const SINCE_BOOT: ClockId = ClockId::CLOCK_BOOTTIME;
    // On macOS, this clock includes sleep.
    #[cfg(not(target_os = "linux"))]
    const SINCE_BOOT: ClockId = ClockId::CLOCK_MONOTONIC;
    let boot = Duration::from(clock_gettime(SINCE_BOOT)?).as_nanos();
    let wall = since_unix_epoch().as_nanos();
    // Align the millisecond boundaries of the two clocks. Otherwise an expiry that was given as a Unix time could be
    // read back a millisecond off.
    let boot = boot + PHASE.get_or_init(|| wall.saturating_sub(boot) % MILLISECOND);
    let now = (boot / MILLISECOND) as u64;
    let offset = (wall.saturating_sub(boot) + MILLISECOND / 2) / MILLISECOND;
    Ok(Clock { now: Millis(now), wall: now + offset as u64 })
}

/// Time since boot.
pub(crate) fn now() -> Millis {
    read_clock().unwrap_or_default().now
}

/// Unix time in microseconds.
pub(crate) fn unix_micros() -> u64 {
    since_unix_epoch().as_micros() as u64
}

fn since_unix_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
