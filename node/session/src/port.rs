//! The state that all connections of a node share.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use mizuya_cluster::Shedding;
use mizuya_wire::admin::{ActivityRequest, ClientTraffic, NodeActivity};
use parking_lot::Mutex;

use crate::{
    access::Access,
    activity::{
        slow_log::SlowLog,
        usage::{Throughput, UsageHistory},
    },
    backend::{Backend, LateReply},
    clients::Clients,
    command_stats::CommandStats,
    memory::ClientMemory,
    pulse::Pulse,
    pushes::Pushes,
};

/// The client port of a node.
pub struct Port {
    pub(crate) backend: Arc<Backend>,
    pub(crate) memory: Arc<ClientMemory>,
    pub(crate) access: Arc<Access>,
    pub(crate) clients: Clients,
    pub(crate) command_stats: CommandStats,
    pub(crate) slow_log: SlowLog,
    pub(crate) pushes: Arc<Pushes>,
    pub(crate) control_pulse: Arc<Pulse>,
    usage: Mutex<UsageHistory>,
    /// Tells the connections that are open now to drain. Replaced when the port admits clients again.
    drain_signal: Mutex<Arc<AtomicBool>>,
    /// The port is closed permanently.
    is_closed: AtomicBool,
    is_overdue: AtomicBool,
}

impl Port {
    /// `control_pulse` beats on a thread that waits for no command, and so stands still only if the whole process is
    /// paused.
    pub fn new(backend: Arc<Backend>, access: Arc<Access>, control_pulse: Arc<Pulse>) -> Self {
        // Each generation of a node has its own range of ids, below 2⁵³ so that JavaScript and Lua can represent them.
        let first_id = (backend.identity().generation.0 % (1 << 20) + 1) << 32;
        let memory = backend.node().memory();
        Self {
            memory: Arc::new(ClientMemory::new(memory.room().clone())),
            access,
            clients: Clients::new(first_id),
            command_stats: CommandStats::default(),
            slow_log: SlowLog::new(backend.identity().name.to_string(), first_id),
            pushes: Arc::default(),
            control_pulse,
            usage: Mutex::default(),
            drain_signal: Mutex::default(),
            is_closed: AtomicBool::new(false),
            is_overdue: AtomicBool::new(false),
            backend,
        }
    }

    /// Whether a new connection is served. A node that is no longer cut off resumes here rather than on a timer, so
    /// that a client that has seen the node ready is never turned away.
    pub fn admits(&self) -> bool {
        let mut signal = self.drain_signal.lock();
        if signal.load(Ordering::Acquire) && !self.is_closed.load(Ordering::Relaxed) && !self.is_cut_off() {
            *signal = Arc::default();
        }
        !signal.load(Ordering::Acquire)
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.backend.node().reports().is_cut_off(self.backend.clock().now)
    }

    /// Returns the drain signal for a new connection.
    pub(crate) fn drain_signal(&self) -> Arc<AtomicBool> {
        self.drain_signal.lock().clone()
    }

    /// Lets the open connections end between two commands (rule L3, closed connections). The port admits no client
    /// while it is cut off or closed.
    pub(crate) fn drain(&self) {
        self.drain_signal.lock().store(true, Ordering::Release);
        self.clients.wake_all(&self.backend);
    }

    /// Drains the open connections, and admits no client again.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.drain();
    }

    /// Lets the connections of a port that has been closed for a while finish only the commands that have begun.
    pub fn set_overdue(&self) {
        self.is_overdue.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Relaxed)
    }

    /// Whether no connection executes commands any more, after [`Port::close`].
    pub fn has_finished_commands(&self) -> bool {
        self.clients.have_finished()
    }

    /// Whether a client is reading its last replies, after [`Port::has_finished_commands`].
    pub fn has_readers(&self) -> bool {
        self.clients.have_readers(self.backend.clock().now)
    }

    /// Returns the accounts of the memory that all connections hold.
    pub fn memory(&self) -> Arc<ClientMemory> {
        self.memory.clone()
    }

    /// Closes the connections that hold the most memory, and drops replies that are buffered for other nodes' clients.
    /// Returns whether a connection was closed. The container is charged `socket_bytes` for the kernel's buffers.
    pub fn shed_clients(&self, shedding: Shedding, socket_bytes: usize) -> bool {
        // The replies for other nodes don't hold up this node's line of long reads.
        if self.memory.room.is_full() {
            self.backend.call(|node, _, _, effects| node.memory().drop_buffered_replies(shedding, effects));
        }
        let mut most = self.memory.least_for_long_reads();
        if shedding == Shedding::Any {
            // Requests in flight outlive their connection, so it is closed only to keep them within their share.
            most = (most + self.memory.requests_within_share()).saturating_sub(socket_bytes);
            self.backend.call(|node, clock, _, effects| node.memory().shed_requests(clock, effects));
        }
        let shed = self.clients.select_for_shedding(shedding, most, self.backend.clock().now);
        for id in &shed {
            self.backend.host().signal(*id, LateReply::Close);
        }
        !shed.is_empty()
    }

    /// Closes the connections of users that no longer exist. An idle connection would not notice that by itself.
    pub fn disconnect_removed_users(&self) {
        self.clients.kill_users(|name| !self.access.has_user(name), &self.backend);
    }

    /// Runs the timers of client-side caching. Call this every
    /// [`CHECK_INTERVAL`](mizuya_cluster::tracking::CHECK_INTERVAL).
    pub fn check_tracking(&self) {
        let Self { backend, pushes, .. } = self;
        if pushes.trackers.connections() > 0 {
            pushes.trackers.update(|tracking, out| tracking.check(backend.node(), backend.clock().now, out));
        }
    }

    /// How many connections clients have open.
    pub fn connection_count(&self) -> u64 {
        self.clients.traffic().open_connections
    }

    #[inline]
    pub(crate) fn small_input(&self) -> usize {
        self.memory.small_input(|| self.connection_count())
    }

    /// Counts a client that was turned away at the connection limit.
    pub fn count_refused(&self) {
        self.clients.count_refused();
    }

    /// Samples the counters behind the rates and the peak memory of `INFO`. Call this twice a second.
    pub fn sample_usage(&self) {
        let [received_bytes, sent_bytes] = self.command_stats.bytes();
        let totals = Throughput { commands: self.command_stats.calls(), received_bytes, sent_bytes };
        self.usage.lock().record(self.backend.clock().now, totals, self.backend.node().memory().bytes());
    }

    /// Returns how many requests were refused for the size of a value.
    pub fn oversized_values(&self) -> u64 {
        self.command_stats.oversized_values()
    }

    /// Returns the counters of connections, commands and errors since the start.
    pub fn traffic(&self) -> ClientTraffic {
        let report = &self.backend.node().task_resources().report;
        let [received_bytes, sent_bytes] = self.command_stats.bytes();
        ClientTraffic {
            received_bytes,
            sent_bytes,
            commands: self.command_stats.commands(),
            errors: self.command_stats.errors().collect(),
            refused_commands: self.command_stats.refused_commands(report.caught_refusals()),
            subscribers: self.pushes.subscribers.load(Ordering::Relaxed),
            pushed_messages: self.pushes.pushed_messages.load(Ordering::Relaxed),
            closed_slow_subscribers: self.pushes.closed_slow.load(Ordering::Relaxed),
            event_gaps: self.backend.node().events().gaps(),
            split_transactions: report.split_transactions(),
            ..self.clients.traffic()
        }
    }

    /// Executes an activity request on this node. Leaves out what only the process knows: its memory and CPU time.
    pub fn activity(&self, request: &ActivityRequest) -> NodeActivity {
        let node = self.backend.node();
        let clock = self.backend.clock();
        if request.reset_slow_log {
            self.slow_log.reset();
        }
        let totals = node.reports().totals();
        let peak_bytes = self.usage.lock().observe_memory(totals.bytes);
        let rates = self.usage.lock().per_second();
        let client_list = request.client_list.as_ref().map(|filter| self.clients.list(filter, clock.now));
        NodeActivity {
            member: self.backend.identity().name.to_string(),
            uptime_ms: clock.now.since(self.backend.started()),
            traffic: Some(self.traffic()),
            databases: node.reports().database_sizes(clock),
            map_keys: if request.maps { node.reports().map_sizes().collect() } else { HashMap::new() },
            keys: request.keys.then(|| node.reports().key_activity(clock)),
            slow_log: if request.slow_log { self.slow_log.commands() } else { Vec::new() },
            clients: if request.clients { self.clients.groups() } else { Vec::new() },
            totals: Some(totals),
            client_list: client_list.unwrap_or_default(),
            killed_clients: request.kill_clients.as_ref().map_or(0, |filter| self.clients.kill(filter, &self.backend)),
            max_clients: self.access.connections.limit() as u64,
            peak_bytes,
            commands_per_second: rates.commands,
            received_bytes_per_second: rates.received_bytes,
            sent_bytes_per_second: rates.sent_bytes,
            tracking_clients: self.pushes.trackers.connections() as u64,
            ..NodeActivity::default()
        }
    }
}
