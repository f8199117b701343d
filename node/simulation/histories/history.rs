//! One random history. Its seed decides the cluster, what clients do, and which faults it has.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    cluster::Cluster,
    invariants::one_topology,
    spec::{ClusterSpec, FaultModel},
    world::{EntryKey, Statistics, Trace, Violation},
};

/// Every history has at least this many commands and faults.
pub(super) const MIN_COMMANDS: u64 = 200;
pub(super) const MIN_FAULTS: u64 = 3;
/// How long a cluster may take to recover from the last fault, in milliseconds.
const RECOVERY_TIMEOUT: u64 = 60_000;
/// How long queues may take to become empty after the last command, in milliseconds: longer than a node holds a command
/// or waits for another node that executes it.
const DRAIN_TIMEOUT: u64 = 8500;
/// How long a topology that was proposed during a fault may take to be committed afterwards, in milliseconds.
const PENDING_PROPOSAL: u64 = 500;
/// One of this many histories encodes its messages. No variation is chosen by this divisor, so each gets its share.
const ENCODED_ONE_IN: u64 = 7;
/// An invariant without a file: no node panics.
const NO_PANIC: &str = "no_panic";

pub(crate) struct Played {
    pub(crate) fault_model: FaultModel,
    pub(crate) violation: Option<Violation>,
    pub(crate) statistics: Statistics,
    /// The key that the violation is about.
    pub(crate) watched: Option<EntryKey>,
    pub(crate) trace: Trace,
}

/// Plays the history of a seed.
pub(crate) fn play(seed: u64, trace: Trace) -> Played {
    play_with(seed, trace, |_| ())
}

/// Plays the history of a seed after `prepare` has changed the cluster, whose nodes have not started yet. Panics with
/// the trace if an invariant is violated.
pub(crate) fn check_with(seed: u64, prepare: impl Fn(&mut Cluster)) {
    let played = play_with(seed, Trace::default(), &prepare);
    if let Some(Violation { invariant, text }) = played.violation {
        let trace = play_with(seed, Trace::watching(played.watched), &prepare).trace.text();
        panic!("{trace}\nSEED={seed} {invariant}: {text}");
    }
}

/// Returns the cluster of a seed's history.
pub(crate) fn spec_of(seed: u64) -> ClusterSpec {
    draw(seed).1
}

fn draw(seed: u64) -> (FaultModel, ClusterSpec, StdRng) {
    let mut rng = StdRng::seed_from_u64(seed);
    let (fault_model, mut spec) = FaultModel::draw(&mut rng);
    spec.vary(seed, fault_model);
    (fault_model, spec, rng)
}

fn play_with(seed: u64, trace: Trace, prepare: impl FnOnce(&mut Cluster)) -> Played {
    let (fault_model, spec, rng) = draw(seed);
    let mut cluster = Cluster::new(fault_model, spec, rng, trace);
    cluster.encodes_messages = seed.is_multiple_of(ENCODED_ONE_IN);
    prepare(&mut cluster);
    let starts_late = fault_model == FaultModel::Unlimited && seed % 11 == 3;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        if starts_late {
            start_without_one(&mut cluster);
        }
        run(&mut cluster);
    }));
    if let Err(cause) = outcome {
        let text = cause.downcast_ref::<String>().cloned();
        let text = text.or_else(|| cause.downcast_ref::<&str>().map(ToString::to_string));
        cluster.world.report(Some(Violation::new(NO_PANIC, text.unwrap_or_default())));
    }
    let world = cluster.world;
    let ledger = &cluster.clients.ledger;
    let statistics = Statistics {
        operations: ledger.operations,
        acknowledged: ledger.acknowledged,
        unknown: ledger.unknown,
        simulated_millis: world.now,
        ..world.statistics
    };
    Played { fault_model, violation: world.violation, statistics, watched: world.trace.watched, trace: world.trace }
}

fn run(cluster: &mut Cluster) {
    if cluster.run_until(30_000, Cluster::is_healthy) {
        cluster.start_clients();
        cluster.run_for(300);
        inject_faults(cluster);
        recover_and_check(cluster);
    } else {
        let text = "no cluster formed within 30 s".to_owned();
        cluster.world.report(Some(Violation::new(one_topology::NAME, text)));
    }
}

/// Delays the start of one node for so long that the others form the cluster without it, if they have a quorum.
fn start_without_one(cluster: &mut Cluster) {
    let late = cluster.world.rng.random_range(0..cluster.spec.members);
    cluster.faults.absent.insert(late);
    cluster.run_for(12_000);
    cluster.faults.absent.clear();
}

fn inject_faults(cluster: &mut Cluster) {
    let faults = cluster.world.rng.random_range(MIN_FAULTS..MIN_FAULTS + 3);
    let one_at_a_time = cluster.world.rng.random_bool(0.4);
    let mut tries = 0;
    while cluster.world.statistics.fault_count() < faults && cluster.world.violation.is_none() && tries < 400 {
        tries += 1;
        if !cluster.inject_fault() {
            cluster.run_for(20);
            continue;
        }
        let pause = cluster.world.rng.random_range(50..1200);
        cluster.run_for(pause);
        if one_at_a_time {
            cluster.run_until(8000, |cluster| cluster.faults.are_over() && cluster.is_healthy());
        }
    }
}

/// Repeats the operator's requests until the cluster is healthy: a delayed request may have undone a newer one.
fn become_healthy(cluster: &mut Cluster, limit: u64) {
    let end = cluster.world.now + limit;
    while cluster.world.violation.is_none() && cluster.world.now < end && !cluster.is_healthy() {
        cluster.reconcile();
        cluster.run_until(500, Cluster::is_healthy);
    }
}

fn recover_and_check(cluster: &mut Cluster) {
    cluster.run_until(50_000, |cluster| cluster.faults.are_over());
    become_healthy(cluster, RECOVERY_TIMEOUT);
    cluster.reunited();
    cluster.run_until(10_000, |cluster| cluster.clients.ledger.operations >= MIN_COMMANDS);
    // No fault was injected since, so the cluster is still healthy, or recovers soon.
    become_healthy(cluster, 5000);
    if cluster.world.violation.is_some() {
        return;
    }
    cluster.check_recovered(RECOVERY_TIMEOUT);
    cluster.check_subscribers();
    // A delayed request to drain a node must not take effect during the final reads.
    cluster.clients.stop();
    cluster.run_until(DRAIN_TIMEOUT, |cluster| cluster.clients.are_idle());
    cluster.run_for(PENDING_PROPOSAL);
    become_healthy(cluster, 5000);
    cluster.check_clients();
    // Entries expire and are evicted at any time, so copies may differ for a moment.
    if !cluster.run_until(DRAIN_TIMEOUT, |cluster| cluster.check_at_rest().is_none()) {
        let violation = cluster.check_at_rest();
        cluster.world.report(violation);
    }
}
