//! Nodes with volumes that get SIGTERM while they form a cluster (rule L2, shutdown), as in a rollout or a drain right
//! after a start.

use mizuya_cluster::membership::member::Intent;
use mizuya_settings::Restore;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::volumes::spec_for;
use crate::{cluster::Cluster, histories::play_suite, spec::FaultModel, world::Trace};

// The server's times, in ms.
const POD_SETTLE: u64 = 5000;
const LEAVE_TIMEOUT: u64 = 5000;
const GOODBYE_TIMEOUT: u64 = 1000;

/// The steps of a process from its start to its exit. Times are in ms since the phase began.
#[derive(Clone, Copy)]
enum Phase {
    Stopped { start_after: u64 },
    Running { signal_after: u64 },
    HandingOver,
    SayingGoodbye,
    LeavingGossip { exit_after: u64 },
    Exiting,
}

struct Pod {
    host: usize,
    /// How often the node will still be terminated.
    signals: u32,
    phase: Phase,
    since: u64,
}

/// When signals arrive, and how the server reacts. Times are in ms.
#[derive(Clone, Copy)]
struct Interruptions {
    /// The latest signal after a start.
    within: u64,
    /// The minimum time that a node serves after a signal.
    settle: u64,
}

impl Interruptions {
    /// Signals arrive before the founders have met, around their first topology, or while they restore snapshots.
    fn new(seed: u64, settle: u64) -> Self {
        Self { within: [20, 400, 3000][seed as usize % 3], settle }
    }
}

impl Cluster {
    /// Starts all nodes, and terminates and restarts each up to twice. No node waits for another.
    fn start_with(&mut self, interruptions: Interruptions) {
        let now = self.world.now;
        let hosts = 0..self.spec.members;
        let stopped =
            |host| Pod { host, signals: self.world.rng.random_range(0..=2), phase: self.stopped(), since: now };
        let mut pods: Vec<Pod> = hosts.map(stopped).collect();
        while !pods.is_empty() && self.world.violation.is_none() {
            for pod in &mut pods {
                if let Some(phase) = self.next_phase(pod, interruptions) {
                    (pod.phase, pod.since) = (phase, self.world.now);
                }
            }
            pods.retain(|pod| pod.signals > 0 || !matches!(pod.phase, Phase::Running { .. }));
            assert!(self.world.now < now + 120_000, "a process doesn't end\n{}", self.trace());
            self.run_for(1);
        }
        self.wait_until_healthy();
    }

    /// Most nodes start at once. Some start about when another node's time to leave runs out.
    fn stopped(&mut self) -> Phase {
        let delay = if self.world.rng.random_bool(0.25) { LEAVE_TIMEOUT - 500 } else { 0 };
        Phase::Stopped { start_after: delay + self.world.rng.random_range(0..500) }
    }

    /// Takes the pod's next step if it is due.
    fn next_phase(&mut self, pod: &mut Pod, Interruptions { within, settle }: Interruptions) -> Option<Phase> {
        let waited = self.world.now - pod.since;
        let progress = self.nodes.node(pod.host).map(|node| node.admin().leave_progress());
        Some(match (pod.phase, progress) {
            (Phase::Stopped { start_after }, _) if waited >= start_after => {
                self.start(pod.host);
                Phase::Running { signal_after: self.world.rng.random_range(0..within) }
            }
            (Phase::Stopped { .. }, _) => return None,
            (_, None) => self.stopped(),
            (Phase::Running { signal_after }, _) if waited >= signal_after => {
                pod.signals -= 1;
                self.begin_leave(pod.host, Intent::Restart);
                Phase::HandingOver
            }
            (Phase::HandingOver, Some(progress))
                if (progress.drained && waited >= settle) || waited >= LEAVE_TIMEOUT =>
            {
                self.finish_leave(pod.host);
                Phase::SayingGoodbye
            }
            (Phase::SayingGoodbye, Some(progress)) if progress.gone || waited >= GOODBYE_TIMEOUT => {
                Phase::LeavingGossip { exit_after: self.world.rng.random_range(0..GOODBYE_TIMEOUT) }
            }
            (Phase::LeavingGossip { exit_after }, _) if waited >= exit_after => {
                self.shut_down(pod.host);
                Phase::Exiting
            }
            _ => return None,
        })
    }
}

#[test]
fn no_history_loses_a_key_to_sigterm_while_a_stopped_cluster_starts() {
    play_suite(360, |seed| {
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec_for(seed), seed, Restore::Strict);
        cluster.write_keys(0..100, "1");
        cluster.shut_down_all();
        // A slow volume lengthens the time between a founder's acceptance of a topology and its commit.
        cluster.world.disks.max_write_time = if seed % 5 < 2 { 20 } else { 300 };
        let settle = if seed / 12 % 2 == 0 { 0 } else { POD_SETTLE };
        cluster.start_with(Interruptions::new(seed, settle));
        assert_eq!(cluster.keys(), 100, "{}", cluster.trace());
    });
}

#[test]
fn no_history_reports_lost_partitions_after_sigterm_while_pods_form_a_new_cluster() {
    play_suite(240, |seed| {
        let rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(FaultModel::PlannedOnly, spec_for(seed), rng, Trace::recorded());
        cluster.add_volumes(Restore::Strict);
        cluster.faults.no_automatic_restarts = true;
        cluster.start_with(Interruptions::new(seed, if seed / 12 % 2 == 0 { 0 } else { POD_SETTLE }));
        assert_eq!(cluster.world.statistics.emptied_partitions, 0, "{}", cluster.trace());
    });
}
