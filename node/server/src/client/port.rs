//! The client port's dependencies, and the state that its connections share.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mizuya_cluster::{Shedding, task_resources::ScriptHost};
use mizuya_wire::admin::{ActivityRequest, CacheActivity, ClientTraffic, NodeActivity};
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike,
};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::spawn_blocking, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    access::{Access, authorize_script},
    activity::{
        peers::Peers,
        slow_log::SlowLog,
        usage::{Throughput, UsageHistory},
    },
    clients::Clients,
    command_stats::CommandStats,
    pushes::Pushes,
};
use crate::{
    engine::{Engine, unix_micros},
    loads::Loads,
    memory::{client_memory::ClientMemory, limit::resident, read_throttle::ReadThrottle},
    pulse::Pulse,
    security::Security,
    threads::Threads,
};

const MEMBERS_CHECK: Duration = Duration::from_millis(200);

/// Everything that serving clients needs. Several listeners may share it.
#[derive(Clone)]
pub struct ClientPort {
    pub(super) threads: Arc<Threads>,
    pub(super) context: Arc<PortContext>,
}

/// State shared by all connections. Excludes the threads, because the threads own the connections.
pub(super) struct PortContext {
    pub(super) engine: Arc<Engine>,
    pub(super) throttle: Arc<ReadThrottle>,
    pub(super) memory: Arc<ClientMemory>,
    pub(super) access: Arc<Access>,
    pub(super) admission: Admission,
    /// A separate allocation, so that its frequently written counters don't share cache lines with read-only fields.
    pub(super) clients: Arc<Clients>,
    pub(super) command_stats: Arc<CommandStats>,
    pub(super) slow_log: SlowLog,
    pub(super) pushes: Arc<Pushes>,
    pub(super) loads: Arc<Loads>,
    /// The control thread waits for no command, so it stands still only if the whole process is paused.
    pub(super) control_pulse: Arc<Pulse>,
    peers: Peers,
    usage: Mutex<UsageHistory>,
    /// Limits this node to one activity report at a time.
    report_permit: Arc<Semaphore>,
}

impl PortContext {
    /// Whether a new connection is served. A node that is no longer cut off resumes here rather than on a timer, so
    /// that a client that has seen the node ready is never turned away.
    pub(super) fn admits(&self) -> bool {
        if self.admission.drain_signal().is_given() && !self.is_cut_off() {
            self.admission.admit();
        }
        !self.admission.drain_signal().is_given()
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.engine.node().reports().is_cut_off(self.engine.clock().now)
    }

    fn traffic(&self) -> ClientTraffic {
        let report = &self.engine.node().task_resources().report;
        ClientTraffic {
            commands: self.command_stats.commands(),
            errors: self.command_stats.errors().collect(),
            refused_commands: self.command_stats.refused_commands(report.caught_refusals()),
            subscribers: self.pushes.subscribers.load(Ordering::Relaxed),
            pushed_messages: self.pushes.pushed_messages.load(Ordering::Relaxed),
            closed_slow_subscribers: self.pushes.closed_slow.load(Ordering::Relaxed),
            event_gaps: self.engine.node().events().gaps(),
            split_transactions: report.split_transactions(),
            ..self.clients.traffic()
        }
    }

    /// Executes an activity request on all nodes, and merges their replies.
    pub(super) async fn cache_activity(self: Arc<Self>, request: ActivityRequest) -> CacheActivity {
        self.peers.ask(&request, self.clone().node_activity(request.clone())).await
    }

    /// Executes an activity request on this node. Returns `None` if the runtime is shutting down.
    async fn node_activity(self: Arc<Self>, request: ActivityRequest) -> Option<NodeActivity> {
        let permit = self.report_permit.clone().acquire_owned().await.ok()?;
        // Use a blocking thread: counting keys or listing all clients would delay this thread's clients or heartbeats.
        let report = move || {
            let _permit = permit;
            self.report(&request)
        };
        spawn_blocking(report).await.ok()
    }

    fn report(&self, request: &ActivityRequest) -> NodeActivity {
        let node = self.engine.node();
        let clock = self.engine.clock();
        if request.reset_slow_log {
            self.slow_log.reset();
        }
        let usage = getrusage(UsageWho::RUSAGE_SELF).ok();
        let totals = node.reports().totals();
        let peak_bytes = self.usage.lock().observe_memory(totals.bytes);
        let rates = self.usage.lock().per_second();
        let activity = NodeActivity {
            member: self.engine.identity().name.to_string(),
            uptime_ms: clock.now.since(self.engine.started()),
            traffic: Some(self.traffic()),
            databases: node.reports().database_sizes(clock),
            map_keys: if request.maps { node.reports().map_sizes().collect() } else { HashMap::new() },
            keys: request.keys.then(|| node.reports().key_activity(clock)),
            slow_log: if request.slow_log { self.slow_log.commands() } else { Vec::new() },
            clients: if request.clients { self.clients.groups() } else { Vec::new() },
            totals: Some(totals),
            client_list: request
                .client_list
                .as_ref()
                .map(|filter| self.clients.list(filter, clock.now))
                .unwrap_or_default(),
            killed_clients: request.kill_clients.as_ref().map_or(0, |filter| self.clients.kill(filter, clock.now)),
            resident_bytes: resident(),
            max_clients: self.access.connections.limit() as u64,
            user_cpu_us: usage.map_or(0, |usage| usage.user_time().num_microseconds() as u64),
            system_cpu_us: usage.map_or(0, |usage| usage.system_time().num_microseconds() as u64),
            peak_bytes,
            commands_per_second: rates.commands,
            received_bytes_per_second: rates.received_bytes,
            sent_bytes_per_second: rates.sent_bytes,
            tracking_clients: self.pushes.trackers.connections() as u64,
            counters: HashMap::new(),
        };
        NodeActivity { counters: self.peers.answer(&request.counters, &activity), ..activity }
    }
}

impl ClientPort {
    pub(crate) fn new(
        engine: Arc<Engine>,
        threads: Arc<Threads>,
        throttle: Arc<ReadThrottle>,
        access: Arc<Access>,
        security: Arc<Security>,
    ) -> Self {
        engine
            .node()
            .task_resources()
            .set_script_host(ScriptHost { authorize: authorize_script, read_time: unix_micros });
        // Each generation of a node has its own range of ids, below 2⁵³ so that JavaScript and Lua can represent them.
        let first_id = (engine.identity().generation.0 % (1 << 20) + 1) << 32;
        let context = PortContext {
            throttle,
            memory: Arc::new(ClientMemory::new(engine.node().memory().max_bytes())),
            access,
            admission: Admission::default(),
            clients: Arc::new(Clients::new(first_id)),
            command_stats: Arc::default(),
            pushes: Arc::default(),
            slow_log: SlowLog::new(engine.identity().name.to_string(), first_id),
            loads: Arc::new(Loads::new(engine.clone(), threads.least_busy())),
            control_pulse: Pulse::start(threads.control()),
            peers: Peers::new(engine.clone(), security),
            usage: Mutex::default(),
            report_permit: Arc::new(Semaphore::new(1)),
            engine,
        };
        Self { threads, context: Arc::new(context) }
    }

    pub(crate) fn traffic(&self) -> ClientTraffic {
        self.context.traffic()
    }

    /// Samples the counters behind the rates and the peak memory of `INFO`. Call this twice a second.
    pub(crate) fn sample_usage(&self) {
        let PortContext { engine, clients, command_stats, usage, .. } = &*self.context;
        let ClientTraffic { received_bytes, sent_bytes, .. } = clients.traffic();
        let totals = Throughput { commands: command_stats.calls(), received_bytes, sent_bytes };
        usage.lock().record(engine.clock().now, totals, engine.node().memory().bytes());
    }

    pub(crate) fn oversized_values(&self) -> u64 {
        self.context.command_stats.oversized_values()
    }

    /// Executes an activity request on this node. Returns `None` if the runtime is shutting down.
    pub(crate) async fn activity(&self, request: ActivityRequest) -> Option<NodeActivity> {
        self.context.clone().node_activity(request).await
    }

    /// Passes the counters of `INFO` to the other members. Returns whether all of them have answered.
    pub(crate) async fn share_counters(&self) -> bool {
        !self.context.peers.keeps_counters()
            || self.context.clone().cache_activity(ActivityRequest::default()).await.unreachable.is_empty()
    }

    /// Shares the counters of `INFO` whenever the members change, so that a new process continues its name's counts,
    /// and those of a lost member are not kept by one node alone. Never returns.
    pub(crate) async fn keep_counters(self) {
        let mut informed = Vec::new();
        loop {
            sleep(MEMBERS_CHECK).await;
            let members: Vec<_> = self.context.peers.members().iter().map(|member| member.id).collect();
            if members != informed && self.share_counters().await {
                informed = members;
            }
        }
    }

    pub(crate) fn loads(&self) -> &Arc<Loads> {
        &self.context.loads
    }

    pub(crate) fn memory(&self) -> Arc<ClientMemory> {
        self.context.memory.clone()
    }

    /// The node that executes the commands.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.context.engine
    }

    /// Returns the number of connection threads, which is at least 1.
    pub(crate) fn thread_count(&self) -> usize {
        self.threads.count()
    }

    /// Closes the connections that hold the most memory, and drops replies that are buffered for other nodes' clients.
    /// Returns whether a connection was closed.
    pub(crate) fn shed_clients(&self, shedding: Shedding) -> bool {
        let PortContext { engine, memory, clients, .. } = &*self.context;
        engine.drop_buffered_replies(shedding);
        let shed = clients.select_for_shedding(shedding, memory.limit(), engine.clock().now);
        for id in &shed {
            engine.replies().end(*id);
        }
        !shed.is_empty()
    }

    /// Closes the connections of users that no longer exist. An idle connection would not notice that by itself.
    pub(crate) fn disconnect_removed_users(&self) {
        let users = self.context.access.users();
        self.context.clients.kill_users(|name| users.find(name.as_bytes()).is_none());
    }

    /// Whether no connection executes commands any more, after [`ClientPort::close`].
    pub(crate) fn has_finished_commands(&self) -> bool {
        self.context.clients.have_finished()
    }

    /// Whether a client is reading its last replies, after [`ClientPort::has_finished_commands`].
    pub(crate) fn has_readers(&self) -> bool {
        self.context.clients.have_readers(self.context.engine.clock().now)
    }

    /// Accepts no more connections, and lets the open ones end between two commands (rule L3, closed connections).
    pub fn close(&self) {
        self.context.admission.closed.cancel();
        self.context.admission.close_connections();
    }
}

/// Whether clients may connect.
#[derive(Default)]
pub(super) struct Admission {
    /// The port is closed permanently.
    pub(super) closed: CancellationToken,
    /// The port has been closed for a while. Connections only finish the commands that have begun.
    pub(super) is_overdue: AtomicBool,
    /// The drain signal of the currently open connections.
    connections: Mutex<Arc<DrainSignal>>,
}

impl Admission {
    /// Drains the open connections, which close between two commands (rule L3, closed connections). New connections are
    /// closed immediately, until [`Admission::admit`].
    pub(super) fn close_connections(&self) {
        let signal = self.connections.lock().clone();
        signal.is_given.store(true, Ordering::Release);
        signal.token.cancel();
    }

    /// Accepts new connections again, unless the port is closed permanently.
    fn admit(&self) {
        let mut signal = self.connections.lock();
        if signal.is_given() && !self.closed.is_cancelled() {
            *signal = Arc::default();
        }
    }

    /// Returns the drain signal for a new connection.
    pub(super) fn drain_signal(&self) -> Arc<DrainSignal> {
        self.connections.lock().clone()
    }
}

/// Tells connections to end: see [`draining`](super::draining).
#[derive(Default)]
pub(super) struct DrainSignal {
    /// Idle connections wait on this token.
    pub(super) token: CancellationToken,
    /// Mirrors `token` for the check after each batch of commands, because reading the token takes a lock.
    is_given: AtomicBool,
}

impl DrainSignal {
    #[inline]
    pub(super) fn is_given(&self) -> bool {
        self.is_given.load(Ordering::Acquire)
    }
}
