//! What the client port needs from the server, and what its connections share.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use mizuya_cluster::executor::ScriptHost;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    access::{Access, authorize_script},
    clients::{Clients, Traffic},
    command_stats::CommandStats,
};
use crate::{
    engine::{Engine, unix_micros},
    memory::{
        client_memory::{ClientMemory, MAX_UNREAD_WHEN_FULL},
        read_throttle::ReadThrottle,
    },
    threads::Threads,
};

/// Everything that serving clients needs. Several listeners may share it.
#[derive(Clone)]
pub struct ClientPort {
    pub(super) threads: Arc<Threads>,
    pub(super) context: Arc<PortContext>,
}

/// What each connection needs. It doesn't have the threads, because those have the connections.
pub(super) struct PortContext {
    pub(super) engine: Arc<Engine>,
    pub(super) throttle: Arc<ReadThrottle>,
    pub(super) memory: Arc<ClientMemory>,
    pub(super) access: Arc<Access>,
    pub(super) admission: Admission,
    /// Its counters change all the time, so it isn't beside what all threads only read.
    pub(super) clients: Arc<Clients>,
    pub(super) command_stats: Arc<CommandStats>,
}

impl ClientPort {
    pub(crate) fn new(
        engine: Arc<Engine>,
        threads: Arc<Threads>,
        throttle: Arc<ReadThrottle>,
        access: Arc<Access>,
    ) -> Self {
        engine.node().executor().set_script_host(ScriptHost { authorize: authorize_script, read_time: unix_micros });
        let memory = Arc::new(ClientMemory::new(engine.node().max_bytes()));
        let admission = Admission::default();
        let clients = Arc::<Clients>::default();
        let command_stats = Arc::default();
        let context = PortContext { engine, throttle, memory, access, admission, clients, command_stats };
        Self { threads, context: Arc::new(context) }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        self.context.clients.traffic()
    }

    pub(crate) fn command_stats(&self) -> &CommandStats {
        &self.context.command_stats
    }

    pub(crate) fn memory(&self) -> Arc<ClientMemory> {
        self.context.memory.clone()
    }

    /// The node that executes the commands.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.context.engine
    }

    /// At least 1. For the log.
    pub(crate) fn thread_count(&self) -> usize {
        self.threads.count()
    }

    /// The process is at its memory limit. If clients leave many replies unread, ends the connection of the one that leaves most,
    /// and drops what this node holds for clients of others. Returns whether a connection was ended.
    pub(crate) fn drop_unread_replies(&self) -> bool {
        let PortContext { engine, memory, clients, .. } = &*self.context;
        engine.drop_held_replies();
        let slowest = if memory.replies.is_full() { clients.slowest_reader(MAX_UNREAD_WHEN_FULL) } else { None };
        slowest.inspect(|id| engine.replies().end(*id)).is_some()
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
    /// The port is closed for good.
    pub(super) closed: CancellationToken,
    /// For the connections that are open now.
    connections: Mutex<Arc<DrainSignal>>,
}

impl Admission {
    /// Lets the open connections end between two commands (rule L3, closed connections). New ones are closed at once,
    /// until [`Admission::admit`].
    pub(super) fn close_connections(&self) {
        let signal = self.connections.lock().clone();
        signal.is_given.store(true, Ordering::Release);
        signal.token.cancel();
    }

    /// Clients may connect again.
    pub(super) fn admit(&self) {
        let mut signal = self.connections.lock();
        if signal.is_given() && !self.closed.is_cancelled() {
            *signal = Arc::default();
        }
    }

    /// For a new connection.
    pub(super) fn drain_signal(&self) -> Arc<DrainSignal> {
        self.connections.lock().clone()
    }
}

/// Tells connections to end: see [`draining`](super::draining).
#[derive(Default)]
pub(super) struct DrainSignal {
    /// Connections wait for it while they have nothing else to do.
    pub(super) token: CancellationToken,
    /// The same, to be read after each batch of commands: the token takes a lock for that.
    is_given: AtomicBool,
}

impl DrainSignal {
    #[inline]
    pub(super) fn is_given(&self) -> bool {
        self.is_given.load(Ordering::Acquire)
    }
}
