//! A running node: starts the engine and the tasks that serve its sockets, and ends them.

use std::{any::type_name, future::pending, io, sync::Arc, time::Duration};

use mizuya_cluster::{ProcessUsage, config::RepairPolicy, membership::member::MemberName};
use mizuya_settings::{Mode, Settings, SettingsError, host_and_port};
use mizuya_store::clock::Millis;
use nix::time::ClockId;
use tokio::{
    net::{TcpListener, UdpSocket},
    runtime::Handle,
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time,
};
use tokio_util::sync::CancellationToken;

use super::{
    listeners::{ListenError, Listeners, load_security},
    node_config::node_config,
    settings_file::{Reloader, SettingsFile},
    watchdog::Watchdog,
};
use crate::{
    client::{
        self, AccessError, ClientPort,
        gate::{Gate, reload::AccessFiles},
    },
    engine::{Engine, problems::FoundBy, read_clock, volume_queue::VolumeQueue},
    gossip,
    http::{self, HttpPort},
    http_cache::{self, Origins},
    log::LogFilter,
    memory::{read_throttle::ReadThrottle, watch::Watch},
    peer::{self, PeerPort},
    security::{SecurityError, refusals::Refusals},
    threads::{Threads, until_next},
    volume,
};

const TICK: Duration = Duration::from_millis(20);
/// Number of ticks between updates of the process statistics that the node reports to the cluster.
const TICKS_PER_USAGE_UPDATE: u64 = 25;
/// A thread without progress for this many ticks (five seconds) counts as hung (rule T10, failure detection).
const HANGS_AFTER: u32 = 250;
/// Poll interval for the settings file, the passwords and the client port's certificate.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How long tasks may take to end before they are aborted.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a node's start, other than its sockets.
#[derive(Default)]
pub struct StartOptions {
    /// The validated settings, with flags applied.
    pub settings: Settings,
    /// The settings file to reload. `None` if the settings never change.
    pub settings_file: Option<SettingsFile>,
    /// Copies of a partition are placed in different zones; empty when unknown.
    pub zone: String,
    /// Within a zone, voters are chosen on different machines; empty when unknown.
    pub machine: String,
    /// The node only votes (rule T16, arbiters).
    pub is_arbiter: bool,
    /// True if the process only runs this node. Then entries are evicted when the process as a whole takes too much
    /// memory, and the allocator may be configured.
    pub owns_process: bool,
    /// Number of threads that serve connections. 0: use the caller's runtime.
    pub threads: usize,
    /// The handle for applying a reloaded `log` setting. `None` if the log filter never changes.
    pub log_filter: Option<LogFilter>,
}

impl StartOptions {
    /// For a node inside another program: it runs on the caller's runtime, and its settings never change.
    pub fn embedded(settings: Settings) -> Self {
        Self { settings, ..Self::default() }
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Certificates or the gossip key are missing or invalid.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// Users, passwords or the certificate of the client port are missing or invalid.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The node could not work with these settings.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A port is in use.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The snapshot on the volume can't be loaded with these settings: its key is missing, or its pinned entries
    /// don't fit.
    #[error("{0}")]
    Snapshot(String),
    /// The system allows no more threads.
    #[error("cannot start {count} threads: {source}; start fewer with --threads, or raise the limit of processes")]
    Threads {
        /// The configured or computed number of threads.
        count: usize,
        /// The operating system's error.
        source: io::Error,
    },
    /// The kernel is too old.
    #[error("cannot read the clock CLOCK_BOOTTIME: {0}; the kernel must be Linux 2.6.39 or newer")]
    Clock(nix::Error),
}

/// A running node. Dropping it stops the node immediately, without a handover; see [`super::shutdown`].
pub struct Server {
    engine: Arc<Engine>,
    client_port: ClientPort,
    leave_gossip: mpsc::Sender<gossip::Leave>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    _watchdog: Option<Watchdog>,
}

impl Server {
    /// Starts a node on these sockets. Must be called in a Tokio runtime.
    pub fn start(options: StartOptions, listeners: Listeners) -> Result<Self, StartError> {
        let StartOptions { settings, settings_file, zone, machine, is_arbiter, owns_process, threads, log_filter } =
            options;
        let security = Arc::new(load_security(&settings)?);
        settings.check_protected_mode()?;
        let gate = Arc::new(Gate::load(&settings)?);
        let clock = read_clock().map_err(StartError::Clock)?;
        let config = node_config(&settings, security.hash_seed(&settings)?, zone, machine, is_arbiter);
        let threads =
            Arc::new(Threads::start(threads).map_err(|source| StartError::Threads { count: threads, source })?);
        let (queue, inbox) = settings.data_dir.is_some().then(VolumeQueue::new).unzip();
        let engine = Arc::new(Engine::new(settings, config, queue, clock));
        if let (Some(folder), Some(inbox)) = (&engine.settings().data_dir, inbox) {
            volume::start(folder.as_ref(), &engine, inbox).map_err(|error| match error {
                volume::StartError::Snapshot(reason) => StartError::Snapshot(reason),
                volume::StartError::Threads(source) => StartError::Threads { count: 3, source },
            })?;
        }
        let watchdog = owns_process.then(|| watch_ticks(&engine)).transpose()?;
        let throttle = Arc::<ReadThrottle>::default();
        let refusals = Arc::<Refusals>::default();
        let (events, stream_events) = mpsc::channel(gossip::MAX_EVENTS);
        let (leave_gossip, leave) = mpsc::channel(1);
        let clients =
            ClientPort::new(engine.clone(), threads.clone(), throttle.clone(), gate.clone(), security.clone());
        let mut server = Self {
            client_port: clients.clone(),
            leave_gossip,
            stop: engine.poison().stop_token(),
            tasks: JoinSet::new(),
            engine: engine.clone(),
            _watchdog: watchdog,
        };
        let on_hang = if owns_process { OnHang::Exit } else { OnHang::StopHeartbeats };
        server.spawn_on(threads.control(), tick_control(engine.clone(), threads.clone(), on_hang));
        server.spawn(tick_data(clients.clone(), refusals.clone()));
        server.spawn(security.clone().follow_files());
        server.spawn(clients.clone().keep_counters());
        server.spawn_on(threads.least_busy(), clients.clone().dispatch_events());
        server.spawn_on(threads.least_busy(), clients.clone().check_tracking());
        server.spawn_on(threads.least_busy(), clients.loads().clone().run());
        threads.handles().for_each(|thread| server.spawn_on(thread, engine.clone().serve_slow_lane()));
        let origins = Arc::<Origins>::default();
        let (reloads, live) = watch::channel(engine.settings().clone());
        server.spawn(http_cache::run(engine.clone(), threads.clone(), gate.clone(), origins.clone(), live.clone()));
        server.follow_settings(settings_file, reloads, gate.clone(), log_filter);
        if owns_process {
            let watch = Watch::new(engine.clone(), threads.clone(), throttle.clone(), clients.shared().clone(), live);
            server.spawn(watch.run());
        }
        let peer_port = PeerPort {
            engine: engine.clone(),
            threads,
            security: security.clone(),
            refusals: refusals.clone(),
            gate: gate.clone(),
            clients: clients.clone(),
            throttle: throttle.clone(),
            events,
        };
        server.serve_peers(listeners.peer, &peer_port, gossip::Inbox { streams: stream_events, leave });
        if let Some(listener) = listeners.http {
            let port = HttpPort { engine, refusals, throttle, gate, origins, security, clients: clients.clone() };
            server.supervise(&Handle::current(), http::serve(listener, port, server.stop.clone()));
        }
        if let Some(listener) = listeners.client {
            let served = client::serve(listener, clients.clone());
            server.spawn(async {
                served.await;
                // A shutdown closes the client port before it stops the server.
                pending::<()>().await;
            });
            if server.engine.settings().mode == Mode::Ha {
                server.spawn(clients.balance());
            }
        }
        Ok(server)
    }

    /// Starts the task that follows the live settings, the passwords and the client port's certificate. Reloaded
    /// settings are sent to `reloads`.
    fn follow_settings(
        &mut self,
        file: Option<SettingsFile>,
        reloads: watch::Sender<Settings>,
        gate: Arc<Gate>,
        mut log_filter: Option<LogFilter>,
    ) {
        let engine = self.engine.clone();
        let mut running = self.engine.settings().clone();
        let port = self.client_port.clone();
        if file.is_none() && running.auth.dir.is_none() && running.tls.dir.is_none() {
            return;
        }
        let mut reloader = file.map(|file| Reloader::new(file, running.clone()));
        let mut access_files = AccessFiles::new(gate);
        self.spawn(async move {
            loop {
                until_next(RELOAD_INTERVAL).await;
                if let Some(settings) = reloader.as_mut().and_then(Reloader::poll) {
                    port.loads().configure(settings);
                    engine.set_rules(settings);
                    engine.node().task_resources().set_isolation(settings.isolation);
                    engine.node().admin().set_sizing(settings.sizing);
                    engine.node().admin().set_repair_policy(RepairPolicy::of(settings));
                    if let Some(log_filter) = &mut log_filter {
                        log_filter.set(&settings.log);
                    }
                    // A node that waits to start a cluster may ignore others only if they certainly have no pod.
                    let is_last = settings.is_from_operator() && settings.peers.len() == 1;
                    if is_last || engine.node().routing().topology.is_some() {
                        let known = engine.settings().peers.iter().chain(&running.peers);
                        let removed = known.filter(|peer| !settings.peers.contains(peer));
                        let names = removed.filter_map(|peer| Some(MemberName::from(host_and_port(peer)?.0)));
                        engine.node().peers().remove_peers(names, engine.clock());
                    }
                    reloads.send_replace(settings.clone());
                    running.clone_from(settings);
                }
                let problem = reloader.as_ref().and_then(|it| it.problem(&engine.identity().name.to_string()));
                engine.problems().update(Vec::from_iter(problem), FoundBy::Reload, engine.clock().now);
                access_files.poll(&running, || port.shared().disconnect_removed_users());
            }
        });
    }

    fn serve_peers(&mut self, sockets: Option<(TcpListener, UdpSocket)>, port: &PeerPort, inbox: gossip::Inbox) {
        let is_clustered = self.engine.settings().is_clustered();
        if let Some((streams, datagrams)) = sockets {
            let served = peer::listener::serve(streams, port.clone(), self.stop.clone());
            self.supervise(&Handle::current(), async move {
                if let Err(error) = served.await {
                    tracing::error!(%error, "the peer port is no longer served");
                }
            });
            if is_clustered {
                let PeerPort { engine, security, refusals, .. } = port.clone();
                // Re-register the socket with the runtime of the thread that reads it.
                let datagrams = datagrams.into_std();
                self.spawn_on(port.threads.control(), async {
                    match datagrams.and_then(UdpSocket::from_std) {
                        Ok(datagrams) => gossip::run(engine, security, refusals, datagrams, inbox).await,
                        Err(error) => tracing::error!(%error, "cannot receive gossip"),
                    }
                });
            }
        }
        if is_clustered {
            self.supervise(&Handle::current(), peer::outgoing::run(port.clone(), self.stop.clone()));
            self.spawn(peer::diagnosis::run(self.engine.clone()));
        }
    }

    /// Runs a task until the server stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&Handle::current(), task);
    }

    fn spawn_on(&mut self, thread: &Handle, task: impl Future<Output = ()> + Send + 'static) {
        self.supervise(thread, self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Runs a task that returns when the server stops. If it returns earlier or panics, the node stops.
    fn supervise<F: Future + Send + 'static>(&mut self, thread: &Handle, task: F) {
        let stop = self.stop.clone();
        let supervised = async move {
            task.await;
            assert!(stop.is_cancelled(), "a long-lived task has ended: {}", type_name::<F>());
        };
        self.tasks.spawn_on(self.engine.poison().guard_task(supervised), thread);
    }

    /// Returns the engine, which outlives the server while references to it remain.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Returns the client port, for serving an additional listener or closing all connections.
    pub fn client_port(&self) -> &ClientPort {
        &self.client_port
    }

    /// Lets the failure detector announce that this member leaves, and waits until the datagrams are sent.
    pub(super) async fn leave_gossip(&self) {
        let (sender, sent) = oneshot::channel();
        if self.leave_gossip.try_send(sender).is_ok() {
            let _ = sent.await;
        }
    }

    /// Stops all tasks without a handover; see [`super::shutdown`].
    pub async fn stop(mut self) {
        self.client_port.close();
        self.stop.cancel();
        // Dropping the set aborts the tasks that remain.
        let _ = time::timeout(STOP_TIMEOUT, async { while self.tasks.join_next().await.is_some() {} }).await;
    }
}

impl Drop for Server {
    // Connections on additional listeners run in their own tasks, which only these signals stop.
    fn drop(&mut self) {
        self.client_port.close();
        self.stop.cancel();
    }
}

fn watch_ticks(engine: &Arc<Engine>) -> Result<Watchdog, StartError> {
    let engine = engine.clone();
    Watchdog::start(move || engine.last_tick()).map_err(|source| StartError::Threads { count: 1, source })
}

/// The reaction to a connection thread that hangs.
#[derive(Clone, Copy)]
enum OnHang {
    Exit,
    /// The process belongs to an embedding program, so only stop the heartbeats. The other members take over, and
    /// `/healthz` fails.
    StopHeartbeats,
}

/// Sends heartbeats as long as the connection threads make progress. Never returns.
async fn tick_control(engine: Arc<Engine>, threads: Arc<Threads>, on_hang: OnHang) {
    let mut next_backlog_report = Millis::default();
    loop {
        until_next(TICK).await;
        if threads.longest_stall() < HANGS_AFTER {
            engine.tick_control();
            let now = engine.clock().now;
            if now >= next_backlog_report && threads.has_backlog(now) {
                next_backlog_report = now + engine.settings().environments().timing().heartbeat;
                tracing::debug!("a thread has a backlog, so replication may be late");
                engine.call(|node, clock, _, effects| node.peers().report_backlog(clock, effects));
            }
        } else if matches!(on_hang, OnHang::Exit) {
            // No handover is possible, but exiting closes the streams, so peers notice immediately. If this blocks on a
            // lock that the hung thread holds, the watchdog aborts the process.
            tracing::error!("a thread that serves connections has hung for 5 s; exiting");
            std::process::exit(1);
        }
    }
}

/// Runs the timers of partitions and requests. Never returns.
async fn tick_data(clients: ClientPort, refusals: Arc<Refusals>) {
    let engine = clients.engine();
    for count in (0..TICKS_PER_USAGE_UPDATE).cycle() {
        until_next(TICK).await;
        if count == 0 {
            engine.node().reports().set_usage(ProcessUsage {
                connections: clients.shared().connection_count(),
                rejected_callers: refusals.callers(),
                cpu_time: ClockId::CLOCK_PROCESS_CPUTIME_ID.now().map_or_default(Duration::from),
                oversized_values: clients.shared().oversized_values(),
            });
            clients.shared().sample_usage();
        }
        engine.tick_data();
    }
}
