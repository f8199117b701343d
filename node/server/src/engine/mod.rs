//! Runs the replication protocol of `mizuya_cluster`, which does no IO itself.
//!
//! Every input of the protocol, such as a client's command, a peer's message or a timer, goes through [`Engine`]. The
//! protocol returns effects, and `host` passes each to the part of the server that executes it: replies to the
//! [`reply_router`], messages for other members to their [`links`], topologies and snapshots to the [`volume_queue`].

mod host;
pub mod links;
pub mod local_client;
pub mod problems;
pub mod reply_router;
mod slow_lane;
pub mod volume_queue;

use std::{
    ops::Deref,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use mizuya_cluster::{
    Node,
    config::Config,
    effects::{Effects, Restart},
};
use mizuya_session::Backend;
use mizuya_settings::{Origin, Settings, invalidation::FILL_WINDOW, memory::SHARE};
use mizuya_store::{
    clock::{Clock, Millis},
    loaded_keys::LoadedKeys,
    rules::Rules,
};
use mizuya_wire::admin;
use nix::{
    sys::time::TimeValLike,
    time::{ClockId, clock_gettime},
};
use tokio::{
    sync::{Notify, SetOnce},
    task::yield_now,
};

use self::{
    host::ServerHost, links::Links, problems::Problems, reply_router::ReplyRouter, slow_lane::SlowLaneTasks,
    volume_queue::VolumeQueue,
};
use crate::{injected_faults::panic_if_injected, panics::Poison};

/// After slow commands, a thread rests from them for this fraction of their time.
const SLOW_LANE_REST: u32 = 16;

/// A node whose last tick is older than this is unhealthy.
pub const HEALTHY_WITHIN: Duration = Duration::from_secs(5);

/// The node of this process and everything that its effects act on. The node is called through its [`Backend`].
pub struct Engine {
    backend: Arc<Backend>,
    host: Arc<ServerHost>,
    problems: Problems,
    poison: Poison,
    last_control_tick: AtomicU64,
    last_data_tick: AtomicU64,
}

impl Deref for Engine {
    type Target = Arc<Backend>;

    fn deref(&self) -> &Arc<Backend> {
        &self.backend
    }
}

impl Engine {
    /// Creates an engine whose timers have not run yet. `volume` queues the node's disk writes, if it has a volume.
    pub fn new(settings: Settings, config: Config, volume: Option<VolumeQueue>, now: Clock) -> Self {
        let node = Node::new(config, now);
        node.admin().set_sizing(settings.sizing);
        let host = Arc::new(ServerHost {
            replies: ReplyRouter::default(),
            links: Links::new(now.now),
            volume,
            has_events: Notify::new(),
            slow_lane: SlowLaneTasks::default(),
            must_restart: SetOnce::new(),
            started: Instant::now(),
        });
        let engine = Self {
            backend: Arc::new(Backend::new(node, settings, host.clone())),
            host,
            problems: Problems::default(),
            poison: Poison::default(),
            last_control_tick: AtomicU64::new(now.now.0),
            last_data_tick: AtomicU64::new(now.now.0),
        };
        engine.set_rules(engine.settings());
        engine
    }

    /// Returns the mark that stops this node after a panic.
    pub fn poison(&self) -> &Poison {
        &self.poison
    }

    /// Calls the node as [`Backend::call`] does, and stops it if the call panics.
    pub fn call<T>(&self, call: impl FnOnce(&Node, Clock, u64, &mut Effects) -> T) -> T {
        self.poison.guard(|| self.backend.call(call))
    }

    /// Applies the rules, loaded keys, origin prefixes and keyspace event flags of reloaded settings.
    pub fn set_rules(&self, settings: &Settings) {
        let node = self.node();
        let loads = LoadedKeys::new(settings.loads.as_ref(), node.protection().rules().loads());
        let origin_prefixes = settings.origins.iter().flat_map(|origin| Origin::key_prefixes(&origin.name)).collect();
        let tag_window = if settings.watched_tables.is_empty() { Duration::ZERO } else { FILL_WINDOW };
        let default_map = &self.settings().dmap_name;
        let mut maps = settings.maps.clone();
        if !settings.origins.is_empty() {
            Origin::add_tag_rule(&mut maps, default_map);
        }
        let rules = Rules::new(&maps, default_map).with_tag_window(tag_window);
        node.protection().set_rules(rules.with_loads(loads).with_origin_prefixes(origin_prefixes));
        // The settings were checked when they were read.
        node.events().set_configured_flags(settings.clients.keyspace_flags().unwrap_or_default().0);
    }

    /// Changes `max_memory`, and the limits that are derived from it.
    pub(crate) fn resize(&self, max_bytes: u64) {
        self.node().memory().resize(max_bytes, SHARE.of(max_bytes) as u64);
    }

    /// Returns the router for replies that are not ready immediately.
    pub fn replies(&self) -> &ReplyRouter {
        &self.host.replies
    }

    /// The streams to other members.
    pub fn links(&self) -> &Links {
        &self.host.links
    }

    /// Returns the queue of disk writes, or `None` if the settings have no `data_dir`.
    pub fn volume(&self) -> Option<&VolumeQueue> {
        self.host.volume.as_ref()
    }

    /// Returns the problems that the server's own checks found. [`Engine::status`] merges them with the protocol's.
    pub fn problems(&self) -> &Problems {
        &self.problems
    }

    /// Unregisters a closed connection. Its outstanding replies are dropped.
    pub fn close_connection(&self, id: u64) {
        self.host.replies.close(id);
        self.call(|node, _, _, effects| node.requests().connection_closed(id, effects));
    }

    /// Waits until [`SubscriptionsApi::take_events`](mizuya_cluster::api::SubscriptionsApi::take_events) has something.
    /// Only one task may call this.
    pub(crate) async fn until_events(&self) {
        self.host.has_events.notified().await;
    }

    /// Runs waiting slow commands on the calling thread, whenever its other tasks have run. Never returns.
    pub(crate) async fn serve_slow_lane(self: Arc<Self>) {
        let has_work = self.host.slow_lane.register();
        loop {
            let began = Instant::now();
            self.call(|node, clock, random, effects| node.requests().serve_slow_lane(clock, random, effects));
            // In this time, a quick command can make its round trips to other members. A timer takes a millisecond.
            let rest = began.elapsed() / SLOW_LANE_REST;
            if rest >= Duration::from_millis(1) {
                tokio::time::sleep(rest).await;
            }
            has_work.notified().await;
            // A connection needs one turn to read a command or take a reply, and another to write.
            yield_now().await;
            yield_now().await;
        }
    }

    /// Runs the timers of heartbeats, leases and votes. Called every 20 ms.
    pub fn tick_control(&self) {
        self.call(Node::tick_control);
        self.last_control_tick.store(self.clock().now.0, Ordering::Relaxed);
    }

    /// Runs the timers of partitions and requests. Called every 20 ms.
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

    /// Waits until this process can't rejoin its cluster, and has to restart.
    pub async fn until_must_restart(&self) -> Restart {
        self.host.must_restart.wait().await.clone()
    }

    /// Builds the status for the admin service, `/_stats` and the status page.
    pub fn status(&self) -> admin::StatusReply {
        let mut status = self.node().reports().status(self.clock());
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
}

/// Time since boot, which also passes while the machine sleeps, and wall time.
pub fn read_clock() -> nix::Result<Clock> {
    /// Nanoseconds by which the monotonic clock is read ahead.
    static PHASE: OnceLock<u64> = OnceLock::new();
    const MILLISECOND: u64 = 1_000_000;
    #[cfg(target_os = "linux")]
    const SINCE_BOOT: ClockId = ClockId::CLOCK_BOOTTIME;
    // On macOS, this clock includes sleep.
    #[cfg(not(target_os = "linux"))]
    const SINCE_BOOT: ClockId = ClockId::CLOCK_MONOTONIC;
    let boot = nanos(SINCE_BOOT)?;
    let wall = nanos(ClockId::CLOCK_REALTIME)?;
    // Align the millisecond boundaries of the two clocks. Otherwise an expiry that was given as a Unix time could be
    // read back a millisecond off.
    let boot = boot + PHASE.get_or_init(|| wall.saturating_sub(boot) % MILLISECOND);
    let now = boot / MILLISECOND;
    let offset = (wall.saturating_sub(boot) + MILLISECOND / 2) / MILLISECOND;
    Ok(Clock { now: Millis(now), wall: now + offset })
}

/// Time since boot.
pub(crate) fn now() -> Millis {
    read_clock().unwrap_or_default().now
}

/// Unix time in microseconds.
pub(crate) fn unix_micros() -> u64 {
    panic_if_injected("time");
    nanos(ClockId::CLOCK_REALTIME).unwrap_or_default() / 1000
}

/// Returns 0 for a time before 1970.
fn nanos(clock: ClockId) -> nix::Result<u64> {
    Ok(u64::try_from(clock_gettime(clock)?.num_nanoseconds()).unwrap_or_default())
}
