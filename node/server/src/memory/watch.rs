//! Adjusts the budget of the entries to the container's limit and to the memory that the process holds, every 20 ms.

use std::{sync::Arc, time::Duration};

use mizuya_cluster::{Headroom, Shedding};
use mizuya_limits::{Allocated, Allowance};
use mizuya_session::{LogLimit, Port, memory::ClientMemory};
use mizuya_settings::Settings;
use mizuya_store::clock::Millis;
use tokio::{sync::watch, task::yield_now, time::timeout};

use super::{
    allocator::return_free_memory,
    defrag::{Defrag, Slice},
    huge_pages,
    limit::{Cgroups, MemoryLimits, process_limit, resident_anonymous},
    read_throttle::ReadThrottle,
};
use crate::{
    engine::Engine,
    thread_cache,
    threads::{Threads, until_next},
};

const CHECK_EVERY: Duration = Duration::from_millis(20);
/// Check interval while the process is short of memory.
const CHECK_EVERY_WHEN_SHORT: Duration = Duration::from_millis(5);
/// Free memory is returned this often while the process does not grow much.
const RETURN_EVERY: Duration = Duration::from_millis(200);
/// Interval for returning free memory while the process is not short of it, but holds far more than it needs, such as
/// after `FLUSHALL`.
const RETURN_SPARE_EVERY: Duration = Duration::from_secs(20);
/// How long threads may take to return free memory before the budget is computed.
const RETURN_TIMEOUT: Duration = Duration::from_millis(5);
/// Interval for reading the sockets' memory while the process is far from its limit. The kernel has to add it up first.
const SOCKETS_EVERY: Duration = Duration::from_millis(100);
/// The kernel's memory for a socket, its file and its place in `epoll`. A cgroup's own figure would include caches.
const CONNECTION_BYTES: u64 = 4 << 10;
/// Minimum interval between log messages of one kind.
const LOG_EVERY: Duration = Duration::from_mins(10);

/// The memory watcher of a process that runs only the node.
pub(crate) struct Watch {
    engine: Arc<Engine>,
    threads: Arc<Threads>,
    throttle: Arc<ReadThrottle>,
    port: Arc<Port>,
    clients: Arc<ClientMemory>,
    cgroups: Cgroups,
    settings: watch::Receiver<Settings>,
    headroom: Headroom,
    defrag: Defrag,
    /// Resident memory after free memory was last returned. `returned` is the time of that.
    held: u64,
    returned: Millis,
    /// Bytes in the kernel's socket buffers. `sockets_read` is the time of that reading.
    socket_bytes: u64,
    sockets_read: Millis,
    logs: LogLimits,
}

#[derive(Default)]
struct LogLimits {
    throttle: LogLimit,
    budget: LogLimit,
    readers: LogLimit,
}

impl Watch {
    pub(crate) fn new(
        engine: Arc<Engine>,
        threads: Arc<Threads>,
        throttle: Arc<ReadThrottle>,
        port: Arc<Port>,
        settings: watch::Receiver<Settings>,
    ) -> Self {
        let max_bytes = engine.node().memory().max_bytes();
        thread_cache::follow(engine.node().memory().room());
        engine.node().memory().room().read_resident_with(resident_anonymous);
        Self {
            engine,
            threads,
            throttle,
            clients: port.memory(),
            port,
            cgroups: Cgroups::open(),
            settings,
            headroom: Headroom::new(process_limit(max_bytes), max_bytes),
            defrag: Defrag::new(),
            held: 0,
            returned: Millis::default(),
            socket_bytes: 0,
            sockets_read: Millis::default(),
            logs: LogLimits::default(),
        }
    }

    /// Runs the checks forever.
    pub(crate) async fn run(mut self) {
        loop {
            let pause = self.check().await;
            // Waiting writes need the pages that the round will free, and are refused after 2 s.
            if self.defrag.is_running() && self.engine.node().memory().room().stops_writes() {
                yield_now().await;
            } else {
                until_next(pause).await;
            }
        }
    }

    /// Runs one check, and returns the interval of the checks.
    async fn check(&mut self) -> Duration {
        let now = self.engine.clock().now;
        let of_connections = self.port.connection_count() * CONNECTION_BYTES;
        let mut resident = resident_anonymous() + of_connections;
        self.follow_limits(resident, now);
        huge_pages::allow(
            self.headroom.can_afford_huge_pages(resident) && !self.engine.node().routing().is_receiving_copies,
        );
        let is_short = self.headroom.is_short(resident);
        let grew = self.headroom.is_growth(resident.saturating_sub(self.held));
        let is_due = now >= self.returned + RETURN_EVERY;
        let creeps = resident > self.held && self.headroom.is_near_limit(resident);
        let spares = Headroom::has_much_spare(resident, self.engine.node().memory().bytes());
        let is_overdue = spares && now >= self.returned + RETURN_SPARE_EVERY;
        let slice = self.defrag.run_slice(self.engine.node(), &self.headroom, resident);
        if is_short && (grew || is_due || creeps) || is_overdue || slice == Slice::PagesFreed {
            // Most free memory belongs to the threads that serve connections. A busy one returns it later.
            let _ = timeout(RETURN_TIMEOUT, self.threads.run_on_each(return_free_memory)).await;
            return_free_memory();
            resident = resident_anonymous() + of_connections;
            self.held = resident;
            self.returned = now;
        }
        // The sockets' buffers hold work back and get clients shed, but never cost entries.
        let charged = resident + self.socket_bytes(resident, now);
        let memory = self.engine.node().memory();
        let traffic = || [self.clients.command_bytes(), self.clients.reply_bytes() + memory.buffered_reply_bytes()];
        let [commands, replies] = if self.headroom.is_short(charged) { traffic() } else { [0; 2] };
        self.headroom.observe_traffic(memory.room().measure_claims(), commands as u64, replies as u64, now);
        self.headroom.observe(charged, Allocated::measure(), memory.bytes(), now);
        self.throttle_clients(charged, of_connections + self.socket_bytes, now);
        if slice != Slice::Unfinished {
            self.headroom.defragmented(resident);
        }
        self.adjust_budget(resident, now);
        let for_long_reads = || self.clients.are_long_reads_stuck(now).then_some(Shedding::Stalled);
        let shedding = self.headroom.shedding(charged, now).or_else(for_long_reads);
        let has_shed = shedding.is_some_and(|it| self.port.shed_clients(it, self.socket_bytes as usize));
        if has_shed && self.logs.readers.allows(now, LOG_EVERY) {
            tracing::warn!(
                "the process is near its memory limit: disconnecting clients with many unread replies or unfinished \
                 commands"
            );
        }
        if is_short || self.headroom.is_short(charged) { CHECK_EVERY_WHEN_SHORT } else { CHECK_EVERY }
    }

    fn socket_bytes(&mut self, resident: u64, now: Millis) -> u64 {
        if self.headroom.is_short(resident + self.socket_bytes) || now >= self.sockets_read + SOCKETS_EVERY {
            self.socket_bytes = self.cgroups.socket_bytes();
            self.sockets_read = now;
        }
        self.socket_bytes
    }

    /// Resizes the node if the cgroup's limit or the settings have changed.
    fn follow_limits(&mut self, resident: u64, now: Millis) {
        // A failed read must not be taken for a removed limit.
        let Ok(container) = self.cgroups.limit() else { return };
        let settings = self.settings.borrow();
        let max_memory = settings.entries_limit();
        let limits = MemoryLimits::new(max_memory, container.into_iter().chain(settings.memory_limit).min());
        drop(settings);
        let memory = self.engine.node().memory();
        if limits != (MemoryLimits { entries: memory.max_bytes(), process: self.headroom.limit() }) {
            self.headroom.resize(limits.process, limits.entries, now);
            self.engine.resize(limits.entries);
            tracing::info!(
                limit_mib = limits.process >> 20,
                max_memory_mib = limits.entries >> 20,
                entries_mib = memory.bytes() >> 20,
                "the memory limits have changed"
            );
            limits.warn_if_unexpected(max_memory);
        }
        self.headroom.follow_container(container, resident, memory.bytes(), now);
    }

    /// Of the `resident` bytes, `in_kernel` are not among those that a claim reads.
    fn throttle_clients(&mut self, resident: u64, in_kernel: u64, now: Millis) {
        let is_near_limit = self.headroom.is_near_limit(resident);
        let allowance = self.headroom.allowance(resident);
        let ceiling = allowance.ceiling.saturating_sub(in_kernel as usize);
        let pauses_writes = self.headroom.pauses_writes(resident, self.defrag.is_running(), now);
        self.engine.node().memory().room().set(Allowance { ceiling, pauses_writes, ..allowance });
        let Self { headroom, throttle, .. } = &*self;
        throttle.allow(headroom.read_allowance(resident), headroom.read_rate(resident), headroom.stream_rate(resident));
        if is_near_limit && self.logs.throttle.allows(now, LOG_EVERY) {
            tracing::warn!(
                process_mib = resident >> 20,
                limit_mib = self.headroom.limit() >> 20,
                "the process is near its memory limit: applying backpressure to clients that send a lot of data; raise \
                 the container's memory limit or lower max_memory"
            );
        }
    }

    fn adjust_budget(&mut self, resident: u64, now: Millis) {
        let node = self.engine.node();
        let entries = node.memory().bytes();
        let before = node.memory().budget();
        let lasting = self.headroom.lasting_size(resident, now);
        let budget = self.headroom.budget_for(lasting, entries);
        node.memory().set_budget(budget);
        if budget < before && entries > budget && self.logs.budget.allows(now, LOG_EVERY) {
            tracing::warn!(
                process_mib = resident >> 20,
                limit_mib = self.headroom.limit() >> 20,
                entries_mib = entries >> 20,
                budget_mib = budget >> 20,
                max_memory_mib = node.memory().max_bytes() >> 20,
                "the process is near its memory limit: entries are evicted below max_memory, because of connection \
                 buffers or memory fragmentation; raise the container's memory limit or lower max_memory"
            );
        }
    }
}
