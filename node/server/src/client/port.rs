//! The client port's threads, timers and services, around the [`Port`] that its connections share.

use std::{sync::Arc, time::Duration};

use mizuya_cluster::{task_resources::ScriptHost, tracking};
use mizuya_session::{
    Port,
    access::authorize_script,
    balance::{self, Balancer},
    dispatcher::Dispatcher,
};
use mizuya_wire::admin::{ActivityRequest, CacheActivity, NodeActivity};
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike,
};
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking};
use tokio_util::sync::CancellationToken;

use super::{gate::Gate, peers::Peers};
use crate::{
    engine::{Engine, unix_micros},
    injected_faults::is_injected,
    loads::Loads,
    memory::{limit::resident, read_throttle::ReadThrottle},
    security::Security,
    threads::{Threads, start_pulse, until_next},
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
    pub(super) port: Arc<Port>,
    pub(super) engine: Arc<Engine>,
    pub(super) throttle: Arc<ReadThrottle>,
    pub(super) gate: Arc<Gate>,
    pub(super) loads: Arc<Loads>,
    pub(super) compute: Handle,
    /// Ends the listeners and the handshakes.
    pub(super) closed: CancellationToken,
    peers: Peers,
    /// Limits this node to one activity report at a time.
    report_permit: Arc<Semaphore>,
}

impl PortContext {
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
            let usage = getrusage(UsageWho::RUSAGE_SELF).ok();
            let activity = NodeActivity {
                resident_bytes: resident(),
                user_cpu_us: usage.map_or(0, |usage| usage.user_time().num_microseconds() as u64),
                system_cpu_us: usage.map_or(0, |usage| usage.system_time().num_microseconds() as u64),
                ..self.port.activity(&request)
            };
            NodeActivity { counters: self.peers.answer(&request.counters, &activity), ..activity }
        };
        spawn_blocking(report).await.ok()
    }
}

impl ClientPort {
    pub(crate) fn new(
        engine: Arc<Engine>,
        threads: Arc<Threads>,
        throttle: Arc<ReadThrottle>,
        gate: Arc<Gate>,
        security: Arc<Security>,
    ) -> Self {
        let script_host = ScriptHost { authorize: authorize_script, read_time: unix_micros };
        engine.node().task_resources().set_script_host(script_host);
        engine.node().task_resources().set_threads(threads.handles().count());
        let control_pulse = start_pulse(threads.control());
        let context = PortContext {
            port: Arc::new(Port::new(Arc::clone(&**engine), gate.access.clone(), control_pulse)),
            throttle,
            gate,
            loads: Arc::new(Loads::new(engine.clone(), threads.least_busy())),
            compute: threads.compute(),
            closed: CancellationToken::new(),
            peers: Peers::new(engine.clone(), security),
            report_permit: Arc::new(Semaphore::new(1)),
            engine,
        };
        Self { threads, context: Arc::new(context) }
    }

    /// Returns the state that the connections share.
    pub fn shared(&self) -> &Arc<Port> {
        &self.context.port
    }

    /// Delivers the node's events to the connections. Never returns.
    pub(crate) async fn dispatch_events(self) {
        let mut dispatcher = Dispatcher::new(self.shared(), &*self.threads);
        loop {
            self.engine().until_events().await;
            dispatcher.deliver_events().await;
        }
    }

    /// Never returns.
    pub(crate) async fn check_tracking(self) {
        while !is_injected("tracking-returns") {
            until_next(tracking::CHECK_INTERVAL).await;
            self.shared().check_tracking();
        }
    }

    /// Never returns.
    pub(crate) async fn balance(self) {
        let mut balancer = Balancer::default();
        loop {
            until_next(balance::CHECK_EVERY).await;
            balancer.check(self.shared());
        }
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
            until_next(MEMBERS_CHECK).await;
            let members: Vec<_> = self.context.peers.members().iter().map(|member| member.id).collect();
            if members != informed && self.share_counters().await {
                informed = members;
            }
        }
    }

    pub(crate) fn loads(&self) -> &Arc<Loads> {
        &self.context.loads
    }

    /// The node that executes the commands.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.context.engine
    }

    /// Returns the number of connection threads, which is at least 1.
    pub(crate) fn thread_count(&self) -> usize {
        self.threads.count()
    }

    /// Accepts no more connections, and lets the open ones end between two commands (rule L3, closed connections).
    pub fn close(&self) {
        self.context.closed.cancel();
        self.shared().close();
    }
}
