//! Some members vote for all others (rule T11, five voters).

use bytes::Bytes;
use mizuya_cluster::{
    protocol::message::TopologyChange,
    topology::{ClusterId, Topology},
};
use mizuya_settings::quorum::MemberQuorum;
use mizuya_store::resp::Reply;

use super::failures::write;
use crate::{
    cluster::Cluster,
    nodes::{host_of, name_of},
    spec::{ClusterSpec, Variation},
    world::{Cut, PARTITIONS},
};

const FIVE_NODES: ClusterSpec = ClusterSpec { members: 5, variation: Variation::FewVoters, ..ClusterSpec::THREE_NODES };

fn voters(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.topology().iter().flat_map(|topology| topology.voters()).map(|member| host_of(&member.name)).collect()
}

fn cluster_id(cluster: &Cluster) -> Option<ClusterId> {
    cluster.nodes.topology().map(|topology| topology.cluster)
}

#[test]
fn the_vote_of_a_lost_member_goes_to_another_one() {
    let mut cluster = Cluster::healthy(FIVE_NODES, 80);
    assert_eq!(voters(&cluster), [0, 1, 2]);
    cluster.faults.no_automatic_restarts = true;
    cluster.start_clients();
    cluster.run_for(500);
    for (lost, now) in [(0, [1, 2, 3]), (1, [2, 3, 4])] {
        cluster.crash(lost);
        cluster.wait_until("another member has the vote", |c| voters(c) == now);
        cluster.run_for(2000);
    }
    cluster.check();
}

/// The others know the topology and have copies, but none of them has a vote.
#[test]
fn the_others_keep_the_cluster_when_all_voters_restart_at_once() {
    for seed in 81..91 {
        let mut cluster = Cluster::healthy(FIVE_NODES, seed);
        let before = cluster_id(&cluster);
        let partition = (0..usize::from(PARTITIONS)).find(|partition| primary_of(&cluster, *partition) > 2);
        let partition = partition.expect("a member without a vote is primary of something");
        let host = primary_of(&cluster, partition);
        let key = write(&mut cluster, host, partition);
        cluster.run_for(100);
        (0..3).for_each(|host| cluster.crash(host));
        cluster.run_for(500);
        (0..3).for_each(|host| cluster.start(host));
        cluster.wait_until_healthy();
        assert_eq!(cluster_id(&cluster), before, "{}", cluster.trace());
        let host = primary_of(&cluster, partition);
        cluster.answers.clear();
        let reply = cluster.execute(host, &[Bytes::from_static(b"GET"), key]);
        assert_eq!(reply, Some(Reply::Bulk(Bytes::from_static(b"value"))), "{}", cluster.trace());
        cluster.check();
    }
}

fn primary_of(cluster: &Cluster, partition: usize) -> usize {
    let primary = |topology: &Topology| {
        topology.partitions[partition].primary().and_then(|id| topology.member(id)).map(|member| host_of(&member.name))
    };
    cluster.nodes.topology().as_deref().and_then(primary).expect("a primary")
}

/// Returns the links between two sides, in both directions.
fn links(side: &[usize], others: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    side.iter().flat_map(|one| others.iter().flat_map(move |other| [(*one, *other), (*other, *one)]))
}

pub(super) fn split(cluster: &mut Cluster, side: &[usize], others: &[usize]) {
    links(side, others).for_each(|(from, to)| cluster.world.network.block(from, to, Cut::Everything));
}

pub(super) fn heal(cluster: &mut Cluster, side: &[usize], others: &[usize]) {
    links(side, others).for_each(|(from, to)| cluster.unblock(from, to, Cut::Everything));
}

/// The member reaches one voter of three. If it counted itself, it would keep serving while the other side replaces it.
#[test]
fn a_member_without_a_vote_does_not_count_itself() {
    for seed in 91..96 {
        let mut cluster = Cluster::healthy(FIVE_NODES, seed);
        cluster.start_clients();
        cluster.run_for(500);
        split(&mut cluster, &[2, 4], &[0, 1, 3]);
        cluster.run_for(4000);
        heal(&mut cluster, &[2, 4], &[0, 1, 3]);
        cluster.wait_until_healthy();
        cluster.check();
    }
}

/// All voters are on one side, but fewer members than the quorum demands.
#[test]
fn a_quorum_above_the_votes_counts_members() {
    let mut cluster = Cluster::healthy(ClusterSpec { member_quorum: MemberQuorum::Fixed(4), ..FIVE_NODES }, 97);
    let partition = (0..usize::from(PARTITIONS)).find(|partition| primary_of(&cluster, *partition) < 3);
    let partition = partition.expect("a voter is primary of something");
    let host = primary_of(&cluster, partition);
    let key = write(&mut cluster, host, partition);
    cluster.run_for(100);
    split(&mut cluster, &[3, 4], &[0, 1, 2]);
    cluster.run_for(2000);
    cluster.answers.clear();
    cluster.begin(host, &[Bytes::from_static(b"GET"), key]);
    cluster.wait_until("an answer", |c| !c.answers.is_empty());
    let answer = format!("{:?}", cluster.answers);
    assert!(answer.contains("CLUSTERQUORUM"), "{answer}\n{}", cluster.trace());
    heal(&mut cluster, &[3, 4], &[0, 1, 2]);
    cluster.wait_until_healthy();
    cluster.check();
}

/// The member reaches only voters that are about to lose their votes. Then the network splits.
#[test]
fn former_voters_give_no_lease() {
    for seed in 100..110 {
        let mut cluster = Cluster::healthy(ClusterSpec { members: 6, ..FIVE_NODES }, seed);
        cluster.start_clients();
        cluster.run_for(500);
        split(&mut cluster, &[5], &[0, 3, 4]);
        cluster.drain(1);
        cluster.drain(2);
        cluster.wait_until("the first of them has no vote", |c| !voters(c).contains(&1) || !voters(c).contains(&2));
        split(&mut cluster, &[1, 2], &[0, 3, 4]);
        cluster.run_for(4000);
        heal(&mut cluster, &[1, 2, 5], &[0, 3, 4]);
        // The drains may still be requested.
        cluster.run_for(10_000);
        cluster.reconcile();
        cluster.wait_until_healthy();
        cluster.check();
    }
}

/// The member rejoins under a new ID, which is all that the later proposals know it by (rule T3, quorum changes).
#[test]
fn the_quorum_rises_although_a_rejoining_voter_misses_the_first_proposal() {
    for seed in 91..95 {
        let mut cluster = Cluster::healthy(ClusterSpec::QUORUM_OF_ONE, seed);
        cluster.pause(1, 6000);
        cluster.run_for(3000);
        cluster.ask_for_a_majority(0);
        cluster.start(2);
        cluster.run_for(2900);
        cluster.world.network.extra_delay[0][1] = 60;
        cluster.wait_until("a higher quorum is proposed", |c| c.trace().contains("quorum 2"));
        cluster.pause(1, 6000);
        cluster.run_for(6000);
        cluster.wait_until_healthy();
    }
}

/// No new node comes that could show the member that it waits in vain (rule U2, rejoining).
#[test]
fn a_member_restarts_when_the_only_other_one_declares_it_down_and_is_removed() {
    let mut cluster = Cluster::healthy(ClusterSpec::QUORUM_OF_ONE, 95);
    cluster.faults.no_automatic_restarts = true;
    cluster.run_for(1000);
    cluster.world.network.extra_delay[1][0] = 200;
    cluster.pause(1, 6000);
    cluster.wait_until("the member knows that it is down", |c| c.trace().contains("rejoining"));
    cluster.crash(0);
    cluster.request_change(0, TopologyChange::Forget(name_of(0)));
    cluster.wait_until("the member restarts", |c| c.trace().contains("node-1 must restart"));
}
