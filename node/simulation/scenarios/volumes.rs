//! Nodes with volumes (rules S1 and S2, volumes): what is restored after all nodes were down, and what must never come
//! back.

use std::ops::Range;

use bytes::Bytes;
use mizuya_cluster::membership::member::Intent;
use mizuya_settings::Restore;
use mizuya_store::resp::Reply;
use mizuya_wire::admin::Totals;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::transactions::words;
use crate::{
    cluster::Cluster,
    histories::{check_with, play_suite},
    invariants::copies_are_equal,
    spec::{ClusterSpec, FaultModel},
    world::{Cut, Disk, Trace},
};

impl Cluster {
    pub(super) fn with_volumes(fault_model: FaultModel, spec: ClusterSpec, seed: u64, restore: Restore) -> Self {
        let mut cluster = Self::new(fault_model, spec, StdRng::seed_from_u64(seed), Trace::recorded());
        cluster.world.log(|| format!("seed {seed}"));
        cluster.add_volumes(restore);
        cluster.faults.no_automatic_restarts = true;
        cluster.wait_until_healthy();
        cluster
    }

    /// A node hands over its primaries, leaves, writes a last snapshot and ends.
    pub(super) fn shut_down_gracefully(&mut self, host: usize) {
        self.begin_leave(host, Intent::Restart);
        self.wait_until_handed_over(host);
        self.leave_and_end(host);
    }

    fn leave_and_end(&mut self, host: usize) {
        self.leave_topology(host);
        self.shut_down(host);
        self.wait_until("the process has ended", |c| c.nodes.node(host).is_none());
    }

    /// All nodes get SIGTERM at about the same time, as when all pods are deleted.
    pub(super) fn shut_down_all(&mut self) {
        self.shut_down_together(&self.nodes.running());
    }

    pub(super) fn shut_down_together(&mut self, hosts: &[usize]) {
        for host in hosts {
            self.run_for_up_to(400);
            self.begin_leave(*host, Intent::Restart);
        }
        let end = self.world.now + 3000;
        for host in hosts {
            let left = end.saturating_sub(self.world.now).max(1);
            self.run_until(left, |c| c.nodes.node(*host).is_none_or(|node| node.admin().leave_progress().drained));
            self.run_for_up_to(300);
            self.finish_leave(*host);
        }
        for host in hosts {
            self.run_until(1000, |c| c.nodes.node(*host).is_none_or(|node| node.admin().leave_progress().gone));
            self.shut_down(*host);
        }
        self.wait_until("the processes have ended", |c| hosts.iter().all(|host| c.nodes.node(*host).is_none()));
    }

    pub(super) fn start_all(&mut self, hosts: Range<usize>) {
        for host in hosts {
            self.run_for_up_to(1500);
            self.start(host);
        }
        self.wait_until_healthy();
    }

    fn run_for_up_to(&mut self, millis: u64) {
        let millis = self.world.rng.random_range(0..millis);
        self.run_for(millis);
    }

    /// Deletes the keys of [`Cluster::write_keys`] through a node, and lets all nodes crash as soon as that is
    /// acknowledged. None of the keys may come back.
    fn delete_keys_and_crash(&mut self, keys: Range<u64>, host: usize) {
        let delete = |number| [Bytes::from_static(b"DEL"), Bytes::from(format!("filled:{number}"))];
        // Writes are refused while a partition lacks a copy.
        loop {
            self.answers.clear();
            keys.clone().for_each(|number| self.begin(host, &delete(number)));
            self.wait_until("all answers", |c| c.answers.len() == keys.clone().count());
            if !self.answers.iter().any(Reply::is_error) {
                break;
            }
            self.run_for(50);
        }
        self.crash_all();
        self.world.disks.max_write_time = 20;
        self.start_all(0..3);
        assert_eq!(self.keys(), 0, "{}", self.trace());
    }

    fn crash_all(&mut self) {
        for host in self.nodes.running() {
            self.crash(host);
        }
    }

    /// All nodes write a snapshot and continue, as they do from time to time.
    fn write_snapshots(&mut self) {
        for host in self.nodes.running() {
            self.begin_snapshot(host, false);
        }
        self.run_for(1000);
    }

    /// Writes these keys through node 0, and waits until they are there.
    pub(super) fn write_keys(&mut self, keys: Range<u64>, value: &str) {
        for number in keys {
            let key = Bytes::from(format!("filled:{number}"));
            self.execute(0, &[Bytes::from_static(b"SET"), key, Bytes::from(value.repeat(100))]);
            if number % 50 == 0 {
                self.run_for(20);
                self.run_until(1000, |c| c.nodes.node(0).is_none_or(|node| node.reports().backlog().requests < 100));
            }
        }
        self.run_for(1500);
    }

    /// Adds up a number in the status of all nodes.
    fn sum(&self, number: fn(&Totals) -> u64) -> u64 {
        let of = |host: usize| {
            let status = self.nodes.node(host).map(|node| node.reports().status(self.clock(host)));
            status.and_then(|status| status.totals).map_or(0, |totals| number(&totals))
        };
        self.nodes.running().into_iter().map(of).sum()
    }

    /// Keys in the whole cluster.
    pub(super) fn keys(&self) -> u64 {
        self.sum(|totals| totals.keys)
    }
}

pub(super) fn spec_for(seed: u64) -> ClusterSpec {
    let (members, factor) = [(3, 2), (3, 3), (3, 1), (2, 2)][seed as usize % 4];
    ClusterSpec { members, factor, ..ClusterSpec::THREE_NODES }
}

#[test]
fn a_shutdown_of_all_nodes_loses_no_acknowledged_write() {
    for seed in 0..40 {
        let spec = spec_for(seed);
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        for _ in 0..2 {
            cluster.run_clients_for(1500);
            cluster.shut_down_all();
            cluster.start_all(0..spec.members);
        }
        cluster.run_clients_for(500);
        cluster.check();
        assert_eq!(cluster.world.statistics.emptied_partitions, 0, "{}", cluster.trace());
    }
}

/// The restarting node's copies have every write, but no topology says so yet.
#[test]
fn a_shutdown_during_a_restart_is_not_reported_as_lossy() {
    for seed in 0..12 {
        let mut cluster =
            Cluster::with_volumes(FaultModel::PlannedOnly, ClusterSpec::THREE_NODES, seed, Restore::Strict);
        cluster.write_keys(0..300, "1");
        let restarting = seed as usize % 3;
        cluster.shut_down_gracefully(restarting);
        if seed % 2 == 0 {
            cluster.start(restarting);
        }
        cluster.shut_down_all();
        cluster.start_all(0..3);
        let lossy = |host| cluster.nodes.node(host).map(|node| node.reports().totals().restored_lossy);
        assert_eq!((cluster.keys(), [0, 1, 2].map(lossy)), (300, [Some(0); 3]), "seed {seed}\n{}", cluster.trace());
    }
}

/// Each partition was on two nodes, so losing one volume loses no data (rule V6, closed clusters). The node that lost
/// its volume may never come back.
#[test]
fn a_lost_volume_loses_nothing_after_a_shutdown_of_all_nodes() {
    for seed in 0..12 {
        let spec = ClusterSpec::THREE_NODES;
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        cluster.write_keys(0..300, "1");
        cluster.shut_down_all();
        let lost = seed as usize % 3;
        cluster.world.disks.hosts[lost] = Disk::default();
        if seed % 2 == 0 {
            cluster.start_all(0..3);
        } else {
            for host in (0..3).filter(|host| *host != lost) {
                cluster.start(host);
            }
            cluster.wait_until_it_answers();
        }
        assert_eq!(cluster.keys(), 300, "seed {seed}\n{}", cluster.trace());
        assert_eq!(cluster.world.statistics.emptied_partitions, 0);
    }
}

/// The invalidation's retention ends before the invalidated entries are removed.
#[test]
fn invalidated_keys_do_not_return_after_all_nodes_were_down() {
    for seed in 0..10 {
        let spec = ClusterSpec::THREE_NODES;
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        cluster.any_serves_stale();
        let invalidate = if seed % 2 == 0 { "INVALIDATEPREFIX ended" } else { "INVALIDATETAG ended" };
        for command in ["SET ended old TAGS ended", invalidate] {
            let words: Vec<Bytes> = command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            cluster.begin(0, &words);
            cluster.wait_until("an answer", |c| !c.answers.is_empty());
            assert_eq!(cluster.answers.remove(0), Reply::OK);
        }
        cluster.shut_down_all();
        cluster.run_for(300_000);
        cluster.start_all(0..spec.members);
        cluster.begin(0, &[Bytes::from_static(b"GET"), Bytes::from_static(b"ended")]);
        cluster.wait_until("an answer", |c| !c.answers.is_empty());
        assert_eq!(cluster.answers, [Reply::Nil], "seed {seed}\n{}", cluster.trace());
    }
}

#[test]
fn a_returning_node_does_not_bring_deleted_keys_back() {
    for seed in 0..24 {
        let spec = spec_for(seed);
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        let away = (seed % spec.members as u64) as usize;
        cluster.shut_down_gracefully(away);
        cluster.run_clients_for(1500);
        if seed % 3 == 0 {
            // All others end too, and the node with the old snapshot returns first.
            cluster.shut_down_all();
        }
        cluster.start(away);
        cluster.run_for(700);
        for host in (0..spec.members).filter(|host| *host != away) {
            cluster.start(host);
        }
        cluster.wait_until_healthy();
        cluster.run_clients_for(500);
        cluster.check();
    }
}

#[test]
fn after_a_power_failure_at_any_write_nothing_old_comes_back() {
    for cut in 1..60 {
        let seed = 100 + cut;
        let spec = spec_for(seed);
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, spec, seed, Restore::Strict);
        let before = cluster.world.disks.writes;
        cluster.world.disks.power_cut = Some((before + cut, cluster.world.rng.random_bool(0.5)));
        cluster.run_clients_for(800);
        cluster.write_snapshots();
        cluster.run_clients_for(800);
        for _ in 0..3 {
            let hosts = cluster.nodes.running();
            if hosts.len() == spec.members {
                cluster.shut_down_all();
            }
            for host in 0..spec.members {
                cluster.start(host);
                cluster.run_for(300);
            }
            cluster.run_until(20_000, Cluster::is_healthy);
        }
        for host in 0..spec.members {
            cluster.start(host);
        }
        cluster.wait_until_healthy();
        cluster.check();
    }
}

#[test]
fn periodic_snapshots_are_restored_after_a_crash_only_if_losses_are_allowed() {
    for (restore, back) in [(Restore::Strict, false), (Restore::Lossy, true)] {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, 7, restore);
        cluster.write_keys(0..300, "1");
        cluster.write_snapshots();
        cluster.write_keys(300..400, "2");
        cluster.crash_all();
        cluster.start_all(0..3);
        assert_eq!(cluster.keys(), if back { 300 } else { 0 }, "{restore:?}\n{}", cluster.trace());
    }
}

#[test]
fn a_node_that_returns_with_its_snapshot_receives_only_what_changed() {
    let sent = |restore: Option<Restore>| {
        let mut cluster = Cluster::seeded(ClusterSpec::THREE_NODES, 5);
        cluster.faults.no_automatic_restarts = true;
        if let Some(restore) = restore {
            cluster.add_volumes(restore);
        }
        cluster.wait_until_healthy();
        cluster.write_keys(0..6000, "a");
        cluster.shut_down_gracefully(2);
        cluster.write_keys(0..10, "b");
        let before = cluster.sum(|totals| totals.moved_keys);
        cluster.start(2);
        cluster.wait_until_healthy();
        assert!(cluster.world.violation.is_none(), "{:?}", cluster.world.violation);
        assert!(copies_are_equal::check(&cluster.nodes).is_none());
        cluster.sum(|totals| totals.moved_keys) - before
    };
    let all = sent(None);
    let difference = sent(Some(Restore::Strict));
    println!(
        "entries sent to a returning node: {all} without a snapshot, {difference} with it; 10 of 6000 had changed"
    );
    assert!(all > 3500, "{all}");
    assert!(difference > 0 && difference < all / 4, "{difference} of {all}");
}

#[test]
fn a_departed_member_that_returns_with_its_old_volume_brings_nothing_back() {
    for seed in 0..12 {
        let mut cluster =
            Cluster::with_volumes(FaultModel::PlannedOnly, ClusterSpec::THREE_NODES, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        cluster.write_snapshots();
        let retained = cluster.world.disks.hosts[2].clone();
        cluster.drain(2);
        cluster.wait_until_empty(2);
        assert!(cluster.world.disks.hosts[2].snapshot.is_none(), "a drained node erases its snapshot");
        cluster.begin_leave(2, Intent::Restart);
        cluster.leave_topology(2);
        cluster.shut_down(2);
        cluster.wait_until_healthy();
        cluster.run_clients_for(1500);
        // As after a crash before the volume was erased.
        if seed % 2 == 0 {
            cluster.world.disks.hosts[2] = retained;
        }
        if seed % 4 < 2 {
            cluster.shut_down_all();
            cluster.start_all(0..3);
        } else {
            cluster.start(2);
        }
        cluster.wait_until_healthy();
        cluster.run_clients_for(500);
        cluster.check();
    }
}

#[test]
fn damaged_parts_of_a_snapshot_are_not_served() {
    for seed in 0..24 {
        let spec = ClusterSpec { members: 1, factor: 1, ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, spec, seed, Restore::Strict);
        cluster.run_clients_for(1500);
        cluster.shut_down_all();
        let Some(snapshot) = cluster.world.disks.hosts[0].snapshot.as_mut() else { continue };
        let from = snapshot.len() / 10;
        let length = snapshot.len() * 9 / 10;
        for _ in 0..3 {
            snapshot[from + cluster.world.rng.random_range(0..length)] ^= 1 << cluster.world.rng.random_range(0..8);
        }
        cluster.start_all(0..1);
        cluster.run_clients_for(500);
        cluster.check();
    }
}

#[test]
fn the_snapshot_of_another_cluster_is_not_served() {
    let spec = ClusterSpec { members: 1, factor: 1, ..ClusterSpec::THREE_NODES };
    let mut other = Cluster::with_volumes(FaultModel::PlannedOnly, spec, 1, Restore::Strict);
    other.write_keys(0..100, "1");
    other.shut_down_all();
    let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, spec, 2, Restore::Strict);
    cluster.shut_down_all();
    // The node keeps its own topology, but gets another cluster's snapshot.
    cluster.world.disks.hosts[0].snapshot = other.world.disks.hosts[0].snapshot.clone();
    assert!(cluster.world.disks.hosts[0].snapshot.is_some());
    cluster.start_all(0..1);
    assert_eq!(cluster.keys(), 0, "{}", cluster.trace());
}

/// A member leaves with a final snapshot. The others continue without it, and crash before they write one.
fn others_go_on_and_crash(cluster: &mut Cluster, left: usize) {
    cluster.shut_down_gracefully(left);
    cluster.start_clients();
    cluster.run_for(400);
    cluster.crash_all();
    cluster.clients.stop();
}

#[test]
fn a_final_snapshot_is_not_restored_if_the_others_went_on_without_its_node() {
    for seed in 0..12 {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        others_go_on_and_crash(&mut cluster, seed as usize % 3);
        cluster.start_all(0..3);
        cluster.check();
    }
}

#[test]
fn a_topology_is_on_disk_before_writes_depend_on_it() {
    for seed in 0..12 {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        let left = seed as usize % 3;
        cluster.begin_leave(left, Intent::Restart);
        cluster.wait_until_handed_over(left);
        // The other nodes are slow to write the topology that excludes the leaving node.
        cluster.world.disks.max_write_time = 2500;
        cluster.leave_topology(left);
        cluster.world.disks.max_write_time = 5;
        cluster.shut_down(left);
        cluster.wait_until("the process has ended", |c| c.nodes.node(left).is_none());
        cluster.start_clients();
        cluster.run_for(300);
        cluster.crash_all();
        cluster.clients.stop();
        cluster.world.disks.max_write_time = 20;
        cluster.start_all(0..3);
        cluster.check();
    }
}

/// Only the node that left has a snapshot, and the others are slow to write the topologies that exclude it.
#[test]
fn keys_that_were_deleted_after_a_final_snapshot_stay_deleted() {
    for seed in 24..72 {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, seed, Restore::Strict);
        cluster.write_keys(0..40, "1");
        let left = seed as usize % 3;
        cluster.world.disks.max_write_time = if seed % 2 == 0 { 2500 } else { 5 };
        cluster.shut_down_gracefully(left);
        cluster.delete_keys_and_crash(0..40, (left + 1) % 3);
    }
}

/// Rule W10, changes of elements.
#[test]
fn a_returning_node_adds_no_field_to_its_older_version_of_a_hash() {
    for seed in 0..6 {
        let spec = ClusterSpec { members: 2, ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        // Each hash fills a range of its own, so most hashes are compared late.
        let set_all = |cluster: &mut Cluster, pair: &str| {
            cluster.answers.clear();
            (0..8).for_each(|number| cluster.begin(0, &words(&format!("HSET {{h}}{number} {pair}"))));
            cluster.wait_until("all answers", |c| c.answers.len() == 8);
            cluster.run_for(1);
        };
        set_all(&mut cluster, &format!("a old long {}", "x".repeat(20_000)));
        cluster.run_for(500);
        cluster.shut_down_gracefully(1);
        set_all(&mut cluster, "a new");
        cluster.run_for(1000);
        cluster.start(1);
        for round in 0..1500 {
            set_all(&mut cluster, &format!("b {round}"));
        }
        cluster.wait_until_healthy();
        cluster.run_for(1000);
        assert!(copies_are_equal::check(&cluster.nodes).is_none(), "seed {seed}: the copies differ");
    }
}

#[test]
fn the_newest_snapshot_is_restored_if_losses_are_allowed() {
    for seed in 0..4 {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, seed, Restore::Lossy);
        cluster.write_keys(0..100, "1");
        cluster.write_snapshots();
        cluster.write_keys(100..200, "2");
        // Each partition is on one of these two, and maybe on the third.
        for host in 0..2 {
            cluster.begin_snapshot(host, false);
        }
        cluster.run_for(1000);
        cluster.crash_all();
        cluster.start_all(0..3);
        assert_eq!(cluster.keys(), 200, "{}", cluster.trace());
    }
}

#[test]
fn copies_that_were_written_while_they_changed_become_equal() {
    for seed in 0..24 {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, seed, Restore::Lossy);
        cluster.write_keys(0..300, "1");
        for host in 0..3 {
            cluster.begin_snapshot(host, false);
        }
        cluster.write_keys(0..300, "2");
        cluster.crash_all();
        cluster.start_all(0..3);
        assert_eq!(cluster.keys(), 300, "{}", cluster.trace());
        assert!(copies_are_equal::check(&cluster.nodes).is_none(), "{}", cluster.trace());
    }
}

/// Rule S3, snapshots that don't fit.
#[test]
fn a_node_that_restarts_with_less_memory_loads_what_fits_and_its_copies_become_equal() {
    const LOWERED: u64 = 250_000;
    for seed in 0..24 {
        let spec = spec_for(seed);
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        cluster.write_keys(0..1200, "1234567890");
        let lowered = (seed / 8) as usize % spec.members;
        if seed % 8 < 4 {
            cluster.shut_down_all();
        } else {
            cluster.shut_down_gracefully(lowered);
        }
        cluster.spec.max_bytes = LOWERED;
        cluster.start(lowered);
        cluster.spec.max_bytes = spec.max_bytes;
        let bytes = |cluster: &Cluster| cluster.nodes.node(lowered).map_or(0, |node| node.memory().bytes());
        assert!(bytes(&cluster) <= LOWERED + LOWERED / 64, "seed {seed}: {} bytes", bytes(&cluster));
        cluster.start_all(0..spec.members);
        cluster.run_for(5000);
        assert!(cluster.world.violation.is_none(), "seed {seed}: {:?}", cluster.world.violation);
        assert!(copies_are_equal::check(&cluster.nodes).is_none(), "seed {seed}\n{}", cluster.trace());
        assert_eq!(cluster.sum(|totals| totals.diverged_copies), 0, "seed {seed}");
        assert_eq!(cluster.world.statistics.emptied_partitions, 0, "seed {seed}");
        assert!((1..=LOWERED).contains(&bytes(&cluster)), "seed {seed}: {} bytes", bytes(&cluster));
    }
}

#[test]
fn a_collection_is_loaded_completely_or_not_at_all() {
    const HASHES: usize = 20;
    const FIELDS: i64 = 100;
    let spec = ClusterSpec { members: 1, factor: 1, max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES };
    for max_bytes in (30_000..100_000).step_by(7000) {
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, max_bytes, Restore::Strict);
        for hash in 0..HASHES {
            let fields: Vec<String> = (0..FIELDS).map(|field| format!("{field} {}", "v".repeat(100))).collect();
            cluster.execute(0, &words(&format!("HSET hash:{hash} {}", fields.join(" "))));
        }
        cluster.run_for(500);
        cluster.shut_down_all();
        cluster.spec.max_bytes = max_bytes;
        cluster.start_all(0..1);
        cluster.answers.clear();
        (0..HASHES).for_each(|hash| cluster.begin(0, &words(&format!("HLEN hash:{hash}"))));
        cluster.wait_until("all answers", |c| c.answers.len() == HASHES);
        let lengths = &cluster.answers;
        assert!(lengths.iter().all(|length| matches!(length, Reply::Integer(0 | FIELDS))), "{lengths:?}");
        assert!(lengths.contains(&Reply::Integer(FIELDS)), "{lengths:?}");
    }
}

#[test]
fn a_partition_waits_until_its_only_copy_has_restarted() {
    for seed in 0..12 {
        let spec = ClusterSpec { factor: 1, ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, spec, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        // The node has no time to hand over any partition.
        let left = seed as usize % 3;
        cluster.begin_leave(left, Intent::Restart);
        cluster.leave_and_end(left);
        cluster.run_for(5000);
        cluster.start(left);
        cluster.wait_until_healthy();
        cluster.run_clients_for(500);
        cluster.check();
        assert_eq!(cluster.world.statistics.emptied_partitions, 0, "{}", cluster.trace());
    }
}

#[test]
fn volumes_that_were_full_for_a_while_have_everything_after_an_orderly_stop() {
    for seed in 0..24 {
        let spec = spec_for(seed);
        let mut cluster = Cluster::with_volumes(FaultModel::PlannedOnly, spec, seed, Restore::Strict);
        cluster.write_keys(0..200, "1");
        (0..spec.members).for_each(|host| cluster.world.disks.hosts[host].is_full = true);
        // Topologies change meanwhile.
        let restarted = spec.members - 1;
        cluster.shut_down_gracefully(restarted);
        cluster.start(restarted);
        cluster.wait_until_healthy();
        (0..spec.members).for_each(|host| cluster.free_disk(host));
        cluster.write_keys(200..300, "2");
        let before = cluster.keys();
        cluster.shut_down_all();
        cluster.start_all(0..spec.members);
        assert_eq!(cluster.keys(), before, "seed {seed}\n{}", cluster.trace());
        assert!(before >= 200);
        cluster.check();
    }
}

#[test]
fn a_snapshot_is_not_restored_again_after_a_run_that_could_write_nothing() {
    for seed in 0..24 {
        let spec = spec_for(seed);
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, spec, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        cluster.shut_down_all();
        (0..spec.members).for_each(|host| cluster.world.disks.hosts[host].is_full = true);
        cluster.start_all(0..spec.members);
        cluster.run_clients_for(1000);
        cluster.crash_all();
        (0..spec.members).for_each(|host| cluster.free_disk(host));
        cluster.start_all(0..spec.members);
        cluster.run_clients_for(500);
        cluster.check();
    }
}

#[test]
fn a_final_snapshot_is_not_restored_if_the_others_went_on_with_full_volumes() {
    for seed in 0..24 {
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, ClusterSpec::THREE_NODES, seed, Restore::Strict);
        cluster.run_clients_for(1000);
        let left = seed as usize % 3;
        let others = (0..3).filter(|host| *host != left);
        others.clone().for_each(|host| cluster.world.disks.hosts[host].is_full = true);
        others_go_on_and_crash(&mut cluster, left);
        others.for_each(|host| cluster.free_disk(host));
        cluster.start_all(0..3);
        cluster.run_clients_for(500);
        cluster.check();
    }
}

/// Nodes 0 and 1 have each continued without the other. Node 0's volume has a higher topology than the running cluster,
/// which can't build on it.
#[test]
fn a_third_node_joins_although_its_volume_has_the_other_side_of_a_split() {
    // Seed 3 reaches a known limit (docs/internals/rules/correctness.md).
    for seed in [1, 2, 4] {
        let mut cluster =
            Cluster::with_volumes(FaultModel::SplitBrain, ClusterSpec::QUORUM_OF_ONE, seed, Restore::Strict);
        cluster.pause(1, 20_000);
        cluster.run_for(3000);
        // Each drain and each cancellation is another topology.
        cluster.start(2);
        for _ in 0..8 {
            cluster.run_for(700);
            cluster.drain(2);
            cluster.run_for(700);
            cluster.cancel_drain(2);
        }
        cluster.crash(0);
        cluster.crash(2);
        cluster.run_for(10_000);
        cluster.world.disks.hosts[2] = Disk::default();
        cluster.start(2);
        cluster.run_for(3000);
        cluster.start(0);
        cluster.wait_until_healthy();
    }
}

/// The exit of node 0 closes the cluster, which then still lists the copies that node 1 has begun. Node 1 doesn't learn
/// whether that was committed, so it repeats that topology when node 0 returns.
#[test]
fn the_last_holder_keeps_its_snapshot_beside_a_copy_that_was_never_finished() {
    for seed in 0..4 {
        let spec = ClusterSpec { factor: 3, ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, spec, seed, Restore::Strict);
        cluster.write_keys(0..100, "1");
        cluster.shut_down_gracefully(1);
        cluster.shut_down_gracefully(2);
        cluster.world.disks.hosts[1] = Disk::default();
        cluster.world.network.extra_delay[0][1] = 100;
        cluster.start(1);
        cluster.wait_until("node 1 builds copies", |c| {
            c.nodes.topology().is_some_and(|topology| !topology.closed && topology.partitions[0].copies.len() == 2)
        });
        cluster.finish_leave(0);
        cluster.wait_until("the exit is proposed", |c| c.trace().contains("node-0 Away"));
        cluster.world.network.block(1, 0, Cut::Everything);
        cluster.run_for(300);
        cluster.shut_down(0);
        cluster.wait_until("the process has ended", |c| c.nodes.node(0).is_none());
        cluster.unblock(1, 0, Cut::Everything);
        cluster.start(2);
        cluster.start_all(0..1);
        assert_eq!(cluster.keys(), 100, "{}", cluster.trace());
    }
}

/// With all faults, and volumes that are slow at times.
#[test]
fn no_history_with_volumes_violates_an_invariant() {
    play_suite(300, |seed| {
        check_with(seed, |cluster| {
            cluster.add_volumes(Restore::Strict);
            cluster.world.disks.max_write_time = [5, 20, 300][seed as usize % 3];
        });
    });
}
