//! A cache recovers after losing its quorum, with the keys that a running node can prove to be current (rule T4, who
//! may vote; rules V1 to V7, how a cluster comes back).

use std::collections::BTreeSet;

use bytes::Bytes;
use mizuya_cluster::{membership::member::Intent, protocol::message::TopologyChange};
use mizuya_settings::{Restore, quorum::MemberQuorum};
use mizuya_store::{partition::Partition, resp::Reply};

use super::failures::write;
use crate::{
    cluster::Cluster,
    nodes::{Process, name_of},
    spec::{ClusterSpec, FaultModel},
    world::{Cut, PARTITIONS},
};

/// How long the present members wait for missing ones, in milliseconds.
const SILENCE_LIMIT: u64 = 30_000;

impl Cluster {
    /// Whether every partition has a primary that answers.
    fn answers(&self) -> bool {
        let serves = |partition: u16| {
            self.nodes.processes().any(|process| {
                process.pause.is_none()
                    && process.node.requests().serves(Partition(partition), process.clock.read(self.world.now).now)
            })
        };
        (0..PARTITIONS).all(serves)
    }

    /// Waits until the cluster serves, and returns the elapsed milliseconds.
    #[track_caller]
    pub(super) fn wait_until_it_answers(&mut self) -> u64 {
        let began = self.world.now;
        self.wait_until("every partition is served", Self::answers);
        self.world.now - began
    }

    /// Stops a node permanently.
    fn lose(&mut self, host: usize) {
        self.faults.no_automatic_restarts = true;
        self.crash(host);
    }

    /// A node hands over its primaries, leaves and ends, as on SIGTERM.
    fn stop_in_order(&mut self, host: usize) {
        self.begin_leave(host, Intent::Restart);
        self.run_until(5000, |c| c.nodes.node(host).is_none_or(|node| node.admin().leave_progress().drained));
        self.finish_leave(host);
        self.run_until(1000, |c| c.nodes.node(host).is_none_or(|node| node.admin().leave_progress().gone));
        self.crash(host);
    }

    pub(super) fn cut_off(&mut self, host: usize, others: &[usize]) {
        for other in others {
            self.world.network.block(host, *other, Cut::Everything);
            self.world.network.block(*other, host, Cut::Everything);
        }
    }

    pub(super) fn reconnect(&mut self, host: usize, others: &[usize]) {
        for other in others {
            self.unblock(host, *other, Cut::Everything);
            self.unblock(*other, host, Cut::Everything);
        }
    }

    #[track_caller]
    fn assert_kept(&self) {
        assert_eq!(self.world.statistics.emptied_partitions, 0, "{}", self.trace());
    }
}

#[test]
fn nodes_are_lost_one_after_the_other_and_then_another_one_restarts() {
    for (members, lost) in [(3, 1), (4, 1), (5, 1), (5, 2), (7, 3)] {
        for seed in 0..8 {
            let spec = ClusterSpec { members, ..ClusterSpec::THREE_NODES };
            let mut cluster = Cluster::healthy(spec, 900 + seed);
            cluster.run_clients_for(1000);
            for host in 0..lost {
                cluster.lose(host);
                cluster.run_for(12_000);
            }
            let restarted = lost + seed as usize % (members - lost);
            if seed % 2 == 0 {
                cluster.crash(restarted);
            } else {
                cluster.stop_in_order(restarted);
            }
            cluster.run_for(500);
            cluster.start(restarted);
            let waited = cluster.wait_until_it_answers();
            assert!(waited < 5000, "{members} nodes, {lost} lost: {waited} ms\n{}", cluster.trace());
            cluster.assert_kept();
            cluster.run_clients_for(500);
            cluster.check();
        }
    }
}

#[test]
fn two_of_three_crash_at_once_and_one_never_returns() {
    for seed in 0..8 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 920 + seed);
        cluster.run_clients_for(1000);
        let survivor = seed as usize % 3;
        let lost = (survivor + 1) % 3;
        let restarted = (survivor + 2) % 3;
        cluster.lose(lost);
        cluster.crash(restarted);
        cluster.run_for(700);
        cluster.start(restarted);
        let waited = cluster.wait_until_it_answers();
        assert!((SILENCE_LIMIT - 1000..SILENCE_LIMIT + 5000).contains(&waited), "{waited} ms\n{}", cluster.trace());
        let kept = cluster.nodes.topology().expect("a topology").partitions.iter().any(|a| a.empty_since < a.epoch.0);
        assert!(kept, "the survivor has entries that are current\n{}", cluster.trace());
        cluster.run_clients_for(500);
        cluster.check();
        cluster.start(lost);
        cluster.wait_until_healthy();
    }
}

/// The operator knows that the lost pod has ended.
#[test]
fn nobody_waits_for_a_process_that_has_certainly_ended() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 930);
    cluster.run_clients_for(1000);
    let ended = cluster.nodes.generation_of(1).expect("it runs");
    cluster.lose(1);
    cluster.crash(2);
    cluster.start(2);
    cluster.run_for(2000);
    assert!(!cluster.answers(), "{}", cluster.trace());
    for host in [0, 2] {
        let clock = cluster.clock(host);
        cluster.nodes.node(host).expect("it runs").admin().process_ended(&name_of(1), ended, clock);
    }
    let waited = cluster.wait_until_it_answers();
    assert!(waited < 3000, "{waited} ms\n{}", cluster.trace());
    cluster.check();
}

#[test]
fn a_cluster_starts_with_whom_it_has_and_the_others_join_later() {
    for (members, late, timeout) in [(3, 2, 10_000), (3, 0, 30_000), (5, 1, 10_000)] {
        let spec = ClusterSpec { members, ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::seeded(spec, 940 + late as u64);
        cluster.faults.absent.insert(late);
        let waited = cluster.wait_until_it_answers();
        assert!((timeout..timeout + 3000).contains(&waited), "{waited} ms\n{}", cluster.trace());
        let topology = cluster.nodes.topology().expect("a topology");
        assert_eq!((topology.members.len(), topology.quorum as usize), (members, (members - 1) / 2 + 1));
        cluster.run_clients_for(500);
        cluster.faults.absent.clear();
        cluster.start(late);
        cluster.wait_until_healthy();
        assert_eq!(cluster.nodes.topology().expect("a topology").voters().count(), members);
        cluster.assert_kept();
        cluster.check();
    }
}

/// Two nodes with a fixed quorum of two. One leaves gracefully, and is then declared permanently gone.
#[test]
fn the_last_node_goes_on_when_the_others_are_forgotten() {
    let spec = ClusterSpec { members: 2, member_quorum: MemberQuorum::Fixed(2), ..ClusterSpec::THREE_NODES };
    let mut cluster = Cluster::healthy(spec, 945);
    cluster.faults.no_automatic_restarts = true;
    cluster.stop_in_order(0);
    cluster.run_for(6000);
    let forgotten = |c: &Cluster| c.nodes.topology().is_some_and(|topology| topology.named(&name_of(0)).is_none());
    for _ in 0..20 {
        cluster.request_change(0, TopologyChange::Forget(name_of(0)));
        cluster.run_until(1000, forgotten);
    }
    assert!(forgotten(&cluster), "{}", cluster.trace());
}

/// A minority must not start a cluster, because the other nodes may have started one already.
#[test]
fn a_minority_starts_no_cluster() {
    let mut cluster = Cluster::seeded(ClusterSpec { members: 5, ..ClusterSpec::THREE_NODES }, 950);
    cluster.faults.absent.extend([0, 2, 3]);
    cluster.run_for(60_000);
    assert!(cluster.nodes.topology().is_none(), "{}", cluster.trace());
}

/// Two of four voters can't know whether the others are still running.
#[test]
fn half_of_a_cluster_does_not_go_on() {
    let mut cluster = Cluster::healthy(
        ClusterSpec { members: 4, member_quorum: MemberQuorum::Fixed(3), ..ClusterSpec::THREE_NODES },
        951,
    );
    for host in [0, 1] {
        cluster.cut_off(host, &[2, 3]);
    }
    cluster.run_for(2 * SILENCE_LIMIT);
    let serves = |c: &Cluster, host: usize| {
        let now = c.clock(host).now;
        c.nodes
            .node(host)
            .is_some_and(|node| (0..PARTITIONS).any(|partition| node.requests().serves(Partition(partition), now)))
    };
    assert!((0..4).all(|host| !serves(&cluster, host)), "{}", cluster.trace());
    for host in [0, 1] {
        cluster.reconnect(host, &[2, 3]);
    }
    cluster.wait_until_healthy();
    cluster.assert_kept();
}

/// Only one of three voters is silent, but the present members are no majority (rule V2, silent voters).
#[test]
fn two_of_four_members_do_not_give_up_on_a_silent_voter() {
    let mut cluster = Cluster::healthy(ClusterSpec { members: 4, ..ClusterSpec::THREE_NODES }, 952);
    cluster.run_for(2000);
    cluster.lose(2);
    cluster.lose(3);
    cluster.crash(1);
    cluster.start(1);
    cluster.run_for(2 * SILENCE_LIMIT);
    assert!(!cluster.answers(), "{}", cluster.trace());
}

/// Rule U6, four members.
#[test]
fn two_restarted_nodes_of_four_start_no_cluster_beside_two_voters() {
    let mut cluster = Cluster::healthy(ClusterSpec { members: 4, ..ClusterSpec::THREE_NODES }, 953);
    for host in [0, 3] {
        cluster.cut_off(host, &[1, 2]);
        cluster.crash(host);
    }
    cluster.run_for(2 * SILENCE_LIMIT);
    assert!(cluster.answers(), "{}", cluster.trace());
    assert!([0, 3].iter().all(|host| cluster.nodes.node(*host).is_some_and(|node| node.epoch() == 0)));
}

/// One of three nodes is lost, and loses its vote. Two voters are left, but the cluster still has three members.
#[test]
fn two_nodes_that_are_left_of_three_do_not_both_go_on() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 952);
    cluster.lose(2);
    cluster.run_for(5000);
    assert_eq!(cluster.nodes.topology().expect("a topology").voters().count(), 2);
    cluster.cut_off(0, &[1]);
    cluster.run_for(5000);
    assert!(!cluster.answers(), "{}", cluster.trace());
    cluster.reconnect(0, &[1]);
    cluster.wait_until_it_answers();
    cluster.assert_kept();
}

/// At the first start nodes 0 and 1 don't reach each other, and both reach node 2.
#[test]
fn two_nodes_that_do_not_reach_each_other_start_no_two_clusters_with_a_third() {
    for seed in 0..8 {
        let mut cluster = Cluster::seeded(ClusterSpec::THREE_NODES, 990 + seed);
        cluster.cut_off(0, &[1]);
        // The delay makes each node propose its cluster before it learns of the other's.
        for host in [0, 1] {
            cluster.world.network.extra_delay[2][host] = 600;
        }
        let clusters = |c: &Cluster| {
            let of = |process: &Process| process.node.routing().topology.as_ref().map(|topology| topology.cluster);
            c.nodes.processes().filter_map(of).collect::<BTreeSet<_>>().len()
        };
        assert!(!cluster.run_until(20_000, |c| clusters(c) > 1), "seed {seed}\n{}", cluster.trace());
        cluster.reconnect(0, &[1]);
        cluster.wait_until_healthy();
    }
}

/// Node 2 is cut off when a key is deleted. Then the nodes that saw the deletion stop, and return empty.
#[test]
fn a_deleted_key_does_not_return_with_a_node_that_was_cut_off() {
    for seed in 0..60 {
        let mut cluster = Cluster::healthy(ClusterSpec { factor: 3, ..ClusterSpec::THREE_NODES }, 960 + seed);
        let key = write(&mut cluster, 0, seed as usize % usize::from(PARTITIONS));
        cluster.run_for(500);
        cluster.cut_off(2, &[0, 1]);
        cluster.run_for(5000);
        cluster.answers.clear();
        cluster.begin(0, &[Bytes::from_static(b"DEL"), key.clone()]);
        cluster.wait_until("the key is deleted", |c| c.answers == [Reply::Integer(1)]);
        cluster.faults.no_automatic_restarts = true;
        // Stalled heartbeats may still arrive before the streams close.
        let meets_them = seed % 2 == 0;
        if meets_them {
            cluster.reconnect(2, &[0, 1]);
            cluster.run_for(seed % 40);
        }
        cluster.crash(0);
        cluster.crash(1);
        if !meets_them {
            cluster.reconnect(2, &[0, 1]);
        }
        cluster.run_for(seed % 8 * 300);
        cluster.start(0);
        cluster.start(1);
        cluster.wait_until("node 2 has restarted or serves", |c| c.nodes.node(2).is_none() || c.answers());
        cluster.faults.no_automatic_restarts = false;
        cluster.wait_until_healthy();
        cluster.answers.clear();
        cluster.begin(0, &[Bytes::from_static(b"GET"), key]);
        cluster.wait_until("an answer", |c| !c.answers.is_empty());
        assert_eq!(cluster.answers, [Reply::Nil], "seed {seed}\n{}", cluster.trace());
    }
}

/// Node 1 restarts, can't reach node 0, and starts a cluster of its own. Node 0 serves all the time.
#[test]
fn two_clusters_become_one_with_the_keys_of_the_node_that_ran_on() {
    for seed in 0..8 {
        let spec = ClusterSpec::QUORUM_OF_ONE;
        let has_volumes = seed % 2 == 0;
        let mut cluster = if has_volumes {
            Cluster::with_volumes(FaultModel::Unlimited, spec, seed, Restore::Strict)
        } else {
            Cluster::healthy(spec, 970 + seed)
        };
        cluster.write_keys(0..100, "1");
        cluster.faults.no_automatic_restarts = true;
        if has_volumes {
            cluster.stop_in_order(1);
        } else {
            cluster.crash(1);
        }
        cluster.run_for(4000);
        cluster.write_keys(100..200, "2");
        cluster.cut_off(1, &[0]);
        cluster.start(1);
        cluster.wait_until("node 1 has a cluster of its own", |c| {
            c.nodes.node(1).is_some_and(|node| node.routing().me.is_some())
        });
        cluster.run_for(1000);
        cluster.reconnect(1, &[0]);
        cluster.faults.no_automatic_restarts = false;
        let survivor = cluster.nodes.generation_of(0);
        cluster.wait_until_healthy();
        assert_eq!(cluster.nodes.generation_of(0), survivor, "{}", cluster.trace());
        assert_eq!(cluster.keys(), 200, "seed {seed}\n{}", cluster.trace());
    }
}

/// Both nodes of a split two-node cluster continue. A third node joins one side, which then has two of three voters.
/// Neither side may raise the quorum without the other (rule T3, quorum changes).
#[test]
fn the_quorum_is_not_raised_without_a_voter_that_may_run() {
    for seed in 0..8 {
        let mut cluster = Cluster::healthy(ClusterSpec::QUORUM_OF_ONE, 980 + seed);
        cluster.cut_off(0, &[1]);
        cluster.run_for(4000);
        cluster.cut_off(2, &[0]);
        cluster.faults.expect(2);
        cluster.start(2);
        cluster.wait_until("the third node votes", |c| {
            let topology = c.nodes.node(1).and_then(|node| node.routing().topology.clone());
            topology.is_some_and(|topology| topology.voters().count() == 3)
        });
        cluster.ask_for_a_majority(1);
        cluster.run_for(3000);
        let quorum = |c: &Cluster, host: usize| {
            c.nodes.node(host).and_then(|node| node.routing().topology.clone()).map_or(0, |topology| topology.quorum)
        };
        assert_eq!([quorum(&cluster, 0), quorum(&cluster, 1), quorum(&cluster, 2)], [1, 1, 1], "{}", cluster.trace());
        cluster.reconnect(0, &[1, 2]);
        cluster.wait_until_healthy();
        cluster.ask_for_a_majority(0);
        cluster.wait_until("the quorum is a majority", |c| quorum(c, 0) == 2);
    }
}
