//! The graceful shutdown on SIGTERM (rules L1 to L3, leaving and returning). The node:
//!
//! 1. hands its primaries over to in-sync replicas, as long as that makes progress, and keeps serving;
//! 2. in a pod, waits until 5 s after the signal, because new connections still arrive until then;
//! 3. closes client connections between two commands (rule L3, closed connections), and waits for long commands and
//!    replies;
//! 4. announces that it has left, writes a snapshot if it has a volume, and exits.
//!
//! A second signal makes it exit immediately.

use std::{env, time::Duration};

use mizuya_cluster::{LeaveLimits, LeaveProgress, membership::member::Intent};
use mizuya_session::LONGEST_REPLY;
use mizuya_settings::Settings;
use mizuya_store::clock::Millis;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::server::Server;
use crate::engine::Engine;

/// How long a pod may get new connections after it was removed from the endpoints (rule L2, shutdown).
const ENDPOINTS_SETTLE: Duration = Duration::from_secs(5);
/// How long the shutdown waits for client connections to end once their commands have. The rest stay open until
/// `Server::stop` aborts them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of a script, with a margin.
const LONGEST_COMMAND: Duration = Duration::from_secs(65);
/// How long each announcement may take: first over the streams, then by gossip.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval for the shutdown's progress.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// How the node ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The node left the cluster gracefully after a signal.
    Left,
    /// A second signal arrived before the node had left.
    Interrupted,
    /// The node can't rejoin its cluster, so the process must restart.
    MustRestart,
}

/// Handlers for SIGTERM and SIGINT. Install them before the node starts: the kernel ignores these signals for a
/// container's PID 1 if it has no handler, and the container would only stop after its grace period.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the handlers. Later signals are queued for [`Signals::next`].
    pub fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next SIGTERM or SIGINT.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Runs the node until a signal, then leaves the cluster.
pub async fn until_signal(server: Server, signals: &mut Signals) -> ExitReason {
    let engine = server.engine().clone();
    tokio::select! {
        () = signals.next() => {}
        restart = engine.until_must_restart() => {
            if let Some(volume) = engine.volume().filter(|_| restart.saves_entries) {
                volume.write_final_snapshot().await;
            }
            server.stop().await;
            return ExitReason::MustRestart;
        }
    }
    let settle = if env::var_os("KUBERNETES_SERVICE_HOST").is_some() { ENDPOINTS_SETTLE } else { Duration::ZERO };
    tokio::select! {
        _ = leave(server, settle) => ExitReason::Left,
        () = signals.next() => ExitReason::Interrupted,
    }
}

/// Leaves the cluster as the module describes; `settle` is the wait of step 2. Returns the number of keys that no
/// remaining member has, which are lost or only on this node's volume.
pub async fn leave(server: Server, settle: Duration) -> u64 {
    let began = Instant::now();
    let engine = server.engine().clone();
    tracing::info!(connections = server.client_port().shared().connection_count(), "leaving the cluster");
    let Settings { leave_timeout, grace_period, .. } = *engine.settings();
    let limits =
        LeaveLimits { began: engine.clock().now, leave_timeout, grace_period, has_volume: engine.volume().is_some() };
    let commands_end = began + Duration::from_millis(limits.deadline_of_commands().since(limits.began));
    engine.node().admin().begin_leave(Intent::Restart, engine.clock());
    // The handover runs meanwhile. Check it afterwards, because a node that was still starting may have joined by then.
    sleep_until(began + settle).await;
    let left_behind = wait_for_handover(&engine, limits).await;
    engine.node().requests().unblock_fetches();
    server.client_port().close();
    until(commands_end.min(Instant::now() + 2 * LONGEST_COMMAND), || {
        server.client_port().shared().has_finished_commands()
    })
    .await;
    until(Instant::now() + DRAIN_TIMEOUT, || server.client_port().shared().connection_count() == 0).await;
    // The long replies that this node holds are read by the clients of other nodes.
    let are_replies_read =
        || !server.client_port().shared().has_readers() && !engine.node().admin().holds_long_replies();
    until(commands_end.min(Instant::now() + LONGEST_REPLY), are_replies_read).await;
    // The node may also have joined while its clients were draining, and a closing cluster may wait for a script.
    until_drained(&engine, |progress| limits.last_deadline(progress)).await;
    let _ = timeout(GOODBYE_TIMEOUT, server.client_port().share_counters()).await;
    engine.call(|node, clock, _, effects| node.admin().finish_leave(clock, effects));
    until(Instant::now() + GOODBYE_TIMEOUT, || engine.node().admin().leave_progress().gone).await;
    let _ = timeout(GOODBYE_TIMEOUT, server.leave_gossip()).await;
    if let Some(volume) = engine.volume() {
        volume.write_final_snapshot().await;
    }
    server.stop().await;
    tracing::info!(after_ms = began.elapsed().as_millis() as u64, left_behind, "left the cluster");
    left_behind
}

/// Returns the number of keys that no remaining member has.
async fn wait_for_handover(engine: &Engine, limits: LeaveLimits) -> u64 {
    let node = engine.node();
    if !until_drained(engine, |progress| limits.deadline(progress)).await && !limits.has_volume {
        let primaries = node.admin().leave_progress().primaries;
        tracing::error!(primaries, "the handover made no progress for leave_timeout, or outlasted grace_period");
    }
    let keys = node.admin().unreplicated_keys();
    if keys > 0 && engine.volume().is_some() {
        tracing::info!(keys, "some keys are now only on this node's volume: no remaining node has a copy");
    } else if keys > 0 {
        tracing::warn!(keys, "some keys are lost: no remaining node has a copy");
    }
    keys
}

/// Returns false if the handover has timed out.
async fn until_drained(engine: &Engine, deadline: impl Fn(LeaveProgress) -> Millis) -> bool {
    loop {
        let progress = engine.node().admin().leave_progress();
        if progress.drained || engine.clock().now >= deadline(progress) {
            return progress.drained;
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Polls `done` until it is true, or the deadline has passed.
async fn until(deadline: Instant, mut done: impl FnMut() -> bool) {
    while !done() && Instant::now() < deadline {
        sleep(CHECK_EVERY).await;
    }
}
