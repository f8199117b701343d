//! Adjusts the budget of the entries to the container's limit and to the memory that the process holds, every 20 ms.

use std::{sync::Arc, time::Duration};

use mizuya_cluster::{Headroom, LastingMemory, Shedding};
use mizuya_session::{LogLimit, memory::ClientMemory};
use mizuya_settings::Settings;
use mizuya_store::clock::Millis;
use tokio::{sync::watch, time::timeout};

use super::{
    allocator::return_free_memory,
    defrag::{Defrag, Slice},
    huge_pages::HugePages,
    limit::{CgroupLimit, MemoryLimits, process_limit, resident_anonymous},
    read_throttle::ReadThrottle,
};
use crate::{
    engine::Engine,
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
/// Minimum interval between log messages of one kind.
const LOG_EVERY: Duration = Duration::from_mins(10);

/// The memory watcher of a process that runs only the node.
pub(crate) struct Watch {
    engine: Arc<Engine>,
    threads: Arc<Threads>,
    throttle: Arc<ReadThrottle>,
    clients: Arc<ClientMemory>,
    cgroup: CgroupLimit,
    settings: watch::Receiver<Settings>,
    headroom: Headroom,
    lasting: LastingMemory,
    huge_pages: HugePages,
    defrag: Defrag,
    /// Resident memory after free memory was last returned. `returned` is the time of that.
    held: u64,
    returned: Millis,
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
        clients: Arc<ClientMemory>,
        settings: watch::Receiver<Settings>,
    ) -> Self {
        let max_bytes = engine.node().memory().max_bytes();
        Self {
            engine,
            threads,
            throttle,
            clients,
            cgroup: CgroupLimit::open(),
            settings,
            headroom: Headroom::new(process_limit(max_bytes), max_bytes),
            lasting: LastingMemory::default(),
            huge_pages: HugePages::default(),
            defrag: Defrag::new(),
            held: 0,
            returned: Millis::default(),
            logs: LogLimits::default(),
        }
    }

    /// Runs the checks forever. `shed_clients` returns whether it has disconnected a client.
    pub(crate) async fn run(mut self, shed_clients: impl Fn(Shedding) -> bool) {
        loop {
            let pause = self.check(&shed_clients).await;
            until_next(pause).await;
        }
    }

    /// Runs one check, and returns the interval of the checks.
    async fn check(&mut self, shed_clients: impl Fn(Shedding) -> bool) -> Duration {
        let now = self.engine.clock().now;
        let mut resident = resident_anonymous();
        self.follow_limits(resident, now);
        self.huge_pages
            .allow(self.headroom.can_afford_huge_pages(resident) && !self.engine.node().routing().is_receiving_copies);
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
            resident = resident_anonymous();
            self.held = resident;
            self.returned = now;
        }
        self.throttle_clients(resident, now);
        self.adjust_budget(resident, now);
        let shedding = self.headroom.shedding(resident, self.engine.node().memory().bytes());
        // Clients that don't read must not keep the others waiting.
        let shedding = shedding.or(self.clients.has_too_many_replies().then_some(Shedding::Stalled));
        if shedding.is_some_and(shed_clients) && self.logs.readers.allows(now, LOG_EVERY) {
            tracing::warn!(
                "the process is near its memory limit: disconnecting clients with many unread replies or unfinished \
                 commands"
            );
        }
        if is_short { CHECK_EVERY_WHEN_SHORT } else { CHECK_EVERY }
    }

    /// Resizes the node if the cgroup's limit or the settings have changed.
    fn follow_limits(&mut self, resident: u64, now: Millis) {
        // A failed read must not be taken for a removed limit.
        let Ok(container) = self.cgroup.read() else { return };
        let settings = self.settings.borrow();
        let max_memory = settings.entries_limit();
        let limits = MemoryLimits::new(max_memory, container.into_iter().chain(settings.memory_limit).min());
        drop(settings);
        let memory = self.engine.node().memory();
        if limits != (MemoryLimits { entries: memory.max_bytes(), process: self.headroom.limit() }) {
            self.headroom.resize(limits.process, limits.entries, now);
            self.clients.resize(limits.entries);
            self.engine.resize(limits.entries);
            tracing::info!(
                limit_mib = limits.process >> 20,
                max_memory_mib = limits.entries >> 20,
                entries_mib = memory.bytes() >> 20,
                "the memory limits have changed"
            );
            limits.warn_if_unexpected(max_memory);
        }
        self.headroom.follow_shrinking(container, resident, memory.bytes(), now);
    }

    fn throttle_clients(&mut self, resident: u64, now: Millis) {
        let is_near_limit = self.headroom.is_near_limit(resident);
        self.engine.node().memory().set_process_room(self.headroom.room(resident));
        self.throttle.allow(self.headroom.read_allowance(resident));
        self.clients.allow_replies(self.headroom.reply_allowance(resident));
        self.engine.node().memory().allow_replies(self.headroom.peer_reply_allowance(resident));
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
        // Discount in-flight data, which is bounded and short-lived. Entries evicted for it would be missed for much
        // longer.
        let replies = self.clients.reply_bytes() + node.memory().reply_bytes();
        let on_its_way = (self.clients.sent() + node.memory().log_bytes() + replies) as u64;
        let held = if self.headroom.is_near_limit(resident) { resident } else { resident.saturating_sub(on_its_way) };
        let lasting = self.lasting.measure(held, self.engine.written_bytes(), now);
        let budget = self.headroom.budget_for(self.headroom.relevant_size(resident, lasting), entries);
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
