//! Two nodes with data, and a third that only votes (rule T16, arbiters).

use mizuya_cluster::membership::member::Intent;
use mizuya_settings::{Restore, quorum::MemberQuorum};

use super::voters::{heal, split};
use crate::{
    cluster::Cluster,
    histories::{check_with, play_suite, spec_of},
    spec::ClusterSpec,
    world::{Disk, PARTITIONS},
};

const ARBITER: usize = 2;
const KEYS: u64 = 100;

fn pair(seed: u64, has_volumes: bool) -> Cluster {
    let mut cluster = Cluster::seeded(ClusterSpec::THREE_NODES, seed);
    cluster.arbiter = Some(ARBITER);
    cluster.faults.no_automatic_restarts = true;
    if has_volumes {
        cluster.add_volumes(Restore::Strict);
    }
    cluster.wait_until_healthy();
    cluster.write_keys(0..KEYS, "1");
    cluster
}

fn pair_whose_arbiter_has_no_volume(seed: u64) -> Cluster {
    let mut cluster = pair(seed, true);
    cluster.shut_down_gracefully(ARBITER);
    cluster.world.disks.without_volume = Some(ARBITER);
    cluster.start(ARBITER);
    cluster.wait_until_healthy();
    cluster
}

pub(super) fn has_lease(cluster: &Cluster, host: usize) -> bool {
    cluster.nodes.node(host).is_some_and(|node| node.has_lease(cluster.clock(host).now))
}

#[test]
fn only_one_side_of_a_split_pair_serves() {
    for (seed, cut_off) in [(1, 0), (2, 1)] {
        let mut cluster = pair(seed, false);
        let other = 1 - cut_off;
        cluster.start_clients();
        split(&mut cluster, &[cut_off], &[other, ARBITER]);
        cluster.wait_until("one node has all partitions", |c| c.nodes.primaries(other) == usize::from(PARTITIONS));
        cluster.run_for(60_000);
        assert_eq!([cut_off, other].map(|host| has_lease(&cluster, host)), [false, true], "{}", cluster.trace());
        heal(&mut cluster, &[cut_off], &[other, ARBITER]);
        cluster.wait_until_healthy();
        cluster.check();
    }
}

#[test]
fn a_pair_survives_each_crash_and_its_arbiter_gets_no_copy() {
    let mut cluster = pair(3, false);
    for victim in [0, ARBITER, 1, 0] {
        cluster.crash(victim);
        cluster.run_for(10_000);
        let topology = cluster.nodes.topology().unwrap();
        let arbiter = topology.members.iter().find(|member| member.is_arbiter).unwrap();
        assert!(topology.partitions.iter().all(|each| !each.holds(arbiter.id)), "{}", cluster.trace());
        assert!(cluster.nodes.running().into_iter().all(|host| has_lease(&cluster, host)), "{}", cluster.trace());
        assert_eq!(cluster.keys(), KEYS, "{}", cluster.trace());
        cluster.start(victim);
        cluster.wait_until_healthy();
        assert_ne!(cluster.nodes.coordinator(), Some(ARBITER));
    }
}

/// The operator stops the arbiter last. Both snapshots are final, so either is enough.
#[test]
fn a_pair_that_stops_before_its_arbiter_may_lose_a_volume() {
    for (seed, lost) in [(4, 0), (5, 1), (6, ARBITER)] {
        let mut cluster = pair(seed, true);
        cluster.shut_down_together(&[0, 1]);
        cluster.shut_down_gracefully(ARBITER);
        cluster.world.disks.hosts[lost] = Disk::default();
        cluster.start_all(0..3);
        assert_eq!(cluster.keys(), KEYS, "{}", cluster.trace());
    }
}

#[test]
fn a_pair_closes_although_its_arbiter_stays() {
    let mut cluster = pair(7, true);
    (0..2).for_each(|host| cluster.begin_leave(host, Intent::Restart));
    cluster.wait_until("the cluster is closed", |c| c.nodes.topology().is_some_and(|topology| topology.closed));
}

#[test]
fn a_pair_keeps_its_keys_through_a_stop_although_its_arbiter_has_no_volume() {
    for (seed, stopped) in [(8, &[0, 1][..]), (9, &[0, 1, ARBITER])] {
        let mut cluster = pair_whose_arbiter_has_no_volume(seed);
        for host in stopped {
            cluster.begin_leave(*host, Intent::Restart);
        }
        cluster.wait_until("the cluster is closed", |c| c.nodes.topology().is_some_and(|topology| topology.closed));
        cluster.shut_down_together(stopped);
        cluster.start_all(0..stopped.len());
        assert_eq!(cluster.keys(), KEYS, "{}", cluster.trace());
    }
}

#[test]
fn an_arbiter_without_a_volume_waits_for_the_volume_that_has_the_last_writes() {
    let mut cluster = pair_whose_arbiter_has_no_volume(10);
    cluster.shut_down_gracefully(1);
    cluster.write_keys(KEYS..2 * KEYS, "2");
    cluster.shut_down_gracefully(0);
    cluster.start(1);
    cluster.run_for(90_000);
    cluster.start_all(0..1);
    assert_eq!(cluster.keys(), 2 * KEYS, "{}", cluster.trace());
}

#[test]
fn no_history_with_an_arbiter_violates_an_invariant() {
    play_suite(200, |seed| {
        let spec = spec_of(seed);
        if spec.member_quorum == MemberQuorum::Auto && (spec.factor as usize) < spec.members {
            check_with(seed, |cluster| {
                cluster.arbiter = Some(seed as usize / 2 % spec.members);
                if seed % 2 == 0 {
                    cluster.add_volumes(Restore::Strict);
                }
            });
        }
    });
}
