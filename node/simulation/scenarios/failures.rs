//! Nodes crash, and replicas that missed writes must not be promoted.

use bytes::Bytes;
use mizuya_cluster::{protocol::message::TopologyChange, topology::LiveSettings};
use mizuya_settings::{Environment, Environments};
use mizuya_store::{partition::partition_of, resp::Reply};

use crate::{
    cluster::Cluster,
    nodes::host_of,
    spec::{ClusterSpec, Variation},
    world::{Arrival, Cut, Event, PARTITIONS},
};

#[test]
fn a_crash_loses_no_acknowledged_write_and_the_others_soon_answer() {
    for seed in 10..20 {
        let mut cluster = Cluster::healthy(ClusterSpec { write_quorum: 2, ..ClusterSpec::THREE_NODES }, seed);
        cluster.start_clients();
        cluster.run_for(1000);
        let victim = (seed % 3) as usize;
        cluster.crash(victim);
        cluster.run_for(8000);
        cluster.start(victim);
        cluster.wait_until_healthy();
        cluster.check();
        let silence = cluster.world.statistics.longest_unavailable;
        assert!(silence < 6000, "{silence} ms without an answer");
    }
}

/// The member's peer port is cut off, but datagrams still pass, so the failure detector sees no fault.
#[test]
fn a_member_that_answers_only_datagrams_is_replaced() {
    for seed in 70..80 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        cluster.start_clients();
        cluster.run_for(1000);
        let victim = (seed % 3) as usize;
        let links = (0..3).filter(|other| *other != victim).flat_map(|other| [(victim, other), (other, victim)]);
        for (from, to) in links.clone() {
            cluster.world.network.block(from, to, Cut::Everything);
        }
        cluster.run_for(6000);
        let others: usize = (0..3).filter(|host| *host != victim).map(|host| cluster.nodes.primaries(host)).sum();
        assert_eq!(others, usize::from(PARTITIONS), "{}", cluster.trace());
        for (from, to) in links {
            cluster.unblock(from, to, Cut::Everything);
        }
        cluster.wait_until_healthy();
        cluster.check();
    }
}

/// The other two members notice the silence at different times, so one may still offer to relay for the other.
#[test]
fn a_paused_member_keeps_its_streams() {
    let lan = Environments::new(Environment::Lan, None);
    let spec = ClusterSpec { variation: Variation::Environments(lan, lan), ..ClusterSpec::THREE_NODES };
    let streams = |cluster: &Cluster| {
        let network = &cluster.world.network;
        let ids = network.open_streams().into_iter().filter_map(|(from, to)| Some(network.stream(from, to)?.id));
        ids.collect::<Vec<_>>()
    };
    for seed in 0..10 {
        let mut cluster = Cluster::healthy(spec, seed);
        cluster.run_for(2000);
        let before = streams(&cluster);
        for round in 0..12 {
            cluster.pause(round % 3, 1500);
            cluster.run_for(3013);
        }
        assert_eq!(streams(&cluster), before, "{}", cluster.trace());
    }
}

/// Every pair of presets that two rolls from `local` to `wan` mix, and the pair that a single roll would mix.
#[test]
fn a_member_that_is_cut_off_while_the_environment_changes_answers_no_stale_read() {
    let local = Environments::new(Environment::Local, None);
    let both = Environments::new(Environment::Local, Some(Environment::Wan));
    let wan = Environments::new(Environment::Wan, None);
    for (seed, (first, others)) in (80..).zip([(local, both), (both, local), (both, wan), (wan, both), (wan, local)]) {
        let spec = ClusterSpec { variation: Variation::Environments(first, others), ..ClusterSpec::THREE_NODES };
        let mut cluster = Cluster::seeded(spec, seed);
        let has_formed = cluster.run_until(30_000, Cluster::is_healthy);
        assert_eq!(has_formed, (first, others) != (wan, local), "{first} and {others}");
        if !has_formed {
            continue;
        }
        cluster.start_clients();
        cluster.run_for(1000);
        let links = [(0, 1), (0, 2), (1, 0), (2, 0)];
        for (from, to) in links {
            cluster.world.network.block(from, to, Cut::Everything);
        }
        cluster.run_for(30_000);
        assert_eq!(cluster.nodes.primaries(1) + cluster.nodes.primaries(2), usize::from(PARTITIONS));
        for (from, to) in links {
            cluster.unblock(from, to, Cut::Everything);
        }
        cluster.wait_until_healthy();
        cluster.check();
    }
}

#[test]
fn a_survivor_keeps_the_cluster_when_all_other_voters_restart() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 30);
    cluster.start_clients();
    cluster.run_for(500);
    cluster.clients.stop();
    cluster.crash(1);
    cluster.crash(2);
    cluster.run_for(500);
    cluster.start(1);
    cluster.start(2);
    cluster.wait_until_healthy();
    let partitions: usize = (0..3).map(|host| cluster.nodes.primaries(host)).sum();
    assert_eq!(partitions, usize::from(PARTITIONS));
    let topology = cluster.nodes.topology().expect("a topology");
    let kept = topology.partitions.iter().filter(|assignment| assignment.empty_since < assignment.epoch.0);
    assert!(kept.count() > 0, "the survivor's entries are current\n{}", cluster.trace());
}

#[test]
fn nodes_that_all_crash_at_once_form_a_new_cluster() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 31);
    for host in 0..3 {
        cluster.crash(host);
    }
    for host in 0..3 {
        cluster.start(host);
    }
    cluster.wait_until_healthy();
}

#[test]
fn a_copy_that_its_primary_could_not_reach_is_promoted_if_it_has_every_acknowledged_write() {
    for partition in 0..usize::from(PARTITIONS) {
        let (mut cluster, primary, replica) = with_replica_out_of_sync(partition, 50);
        cluster.run_for(300);
        primary_crashes_and_returns(&mut cluster, primary, replica);
        let statistics = &cluster.world.statistics;
        assert_eq!(statistics.emptied_partitions, 0, "{}", cluster.trace());
        assert!(statistics.eligible_promotions > 0, "{}", cluster.trace());
    }
}

#[test]
fn a_copy_is_not_promoted_once_writes_are_acknowledged_without_it() {
    for partition in 0..usize::from(PARTITIONS) {
        let (mut cluster, primary, replica) = with_replica_out_of_sync(partition, 60);
        let live = LiveSettings { generation: 10, ..LiveSettings::default() };
        cluster.request_change(replica, TopologyChange::Settings(live));
        cluster.wait_until("the primary alone is enough for a write", |c| {
            let topology = c.nodes.node(primary).and_then(|node| node.routing().topology.clone());
            topology.is_some_and(|topology| topology.live == live)
        });
        write(&mut cluster, primary, partition);
        cluster.wait_until("the write is answered", |c| !c.answers.is_empty());
        primary_crashes_and_returns(&mut cluster, primary, replica);
        assert!(cluster.world.statistics.emptied_partitions > 0, "{}", cluster.trace());
    }
}

/// A cluster in which a partition's primary and its replica cannot reach each other, so that the replica is out of
/// sync. Returns the hosts of both.
fn with_replica_out_of_sync(partition: usize, seed: u64) -> (Cluster, usize, usize) {
    let spec = ClusterSpec { write_quorum: 2, ..ClusterSpec::THREE_NODES };
    let mut cluster = Cluster::healthy(spec, seed + partition as u64);
    cluster.faults.no_relays = true;
    cluster.start_clients();
    cluster.run_for(1000);
    let (primary, replica) = hosts_of(&cluster, partition);
    for (from, to) in [(primary, replica), (replica, primary)] {
        cluster.world.network.block(from, to, Cut::Everything);
    }
    write(&mut cluster, primary, partition);
    cluster.wait_until("the replica is out of sync", |c| is_primary_alone(c, partition));
    (cluster, primary, replica)
}

fn primary_crashes_and_returns(cluster: &mut Cluster, primary: usize, replica: usize) {
    cluster.crash(primary);
    for (from, to) in [(primary, replica), (replica, primary)] {
        cluster.unblock(from, to, Cut::Everything);
    }
    cluster.run_for(3000);
    cluster.start(primary);
    cluster.wait_until_healthy();
    cluster.check();
}

/// A replica is removed, emptied and added again. Its confirmations from before the removal arrive late, while its new
/// copy is still incomplete.
#[test]
fn a_late_confirmation_of_a_removed_copy_does_not_count_for_the_new_one() {
    let mut cluster = Cluster::healthy(ClusterSpec::QUORUM_OF_ONE, 70);
    cluster.start_clients();
    cluster.run_for(1000);
    cluster.clients.stop();
    cluster.run_for(500);
    let (primary, replica) = hosts_of(&cluster, 0);
    cluster.world.network.block(replica, primary, Cut::Everything);
    let key = write(&mut cluster, primary, 0);
    cluster.run_for(50);
    let (ends, messages) = cluster.world.network.take_stalled(replica, primary).expect("a stream to the primary");
    cluster.unblock(replica, primary, Cut::Everything);
    cluster.break_stream(replica, primary);
    cluster.drain(replica);
    cluster.wait_until_empty(replica);
    // Slows down the build of the new replica.
    cluster.world.network.extra_delay[primary][replica] = 300;
    cluster.cancel_drain(replica);
    cluster.wait_until("a new copy is being built", |c| {
        let topology = c.nodes.node(primary).and_then(|node| node.routing().topology.clone());
        topology.is_some_and(|topology| topology.partitions[0].copies.len() == 2) && is_primary_alone(c, 0)
    });
    let late = Arrival::Frame { from: replica, stream: 0, ends, messages };
    cluster.world.schedule(cluster.world.now, Event::Deliver(primary, ends.to, late));
    cluster.wait_until("the new copy is in sync", |c| !is_primary_alone(c, 0));
    cluster.faults.no_automatic_restarts = true;
    cluster.crash(primary);
    cluster.wait_until("the replica is promoted", |c| c.nodes.primaries(replica) == usize::from(PARTITIONS));
    cluster.run_for(1000);
    let reply = cluster.execute(replica, &[Bytes::from_static(b"GET"), key]);
    assert_eq!(reply, Some(Reply::Bulk(Bytes::from_static(b"value"))), "{}", cluster.trace());
    cluster.check();
}

/// Writes a key of this partition. Returns it.
pub(super) fn write(cluster: &mut Cluster, host: usize, partition: usize) -> Bytes {
    let mut keys = (0..).map(|number| Bytes::from(format!("unknown:{number}")));
    let key = keys.find(|key| partition_of(key, PARTITIONS).index() == partition).expect("a key of the partition");
    cluster.execute(host, &[Bytes::from_static(b"SET"), key.clone(), Bytes::from_static(b"value")]);
    key
}

/// The hosts of a partition's primary and its first replica.
pub(super) fn hosts_of(cluster: &Cluster, partition: usize) -> (usize, usize) {
    let topology = cluster.nodes.topology().expect("a topology");
    let copies = &topology.partitions[partition].copies;
    let host = |at: usize| topology.member(copies[at].member).map(|member| host_of(&member.name)).expect("a member");
    (host(0), host(1))
}

/// Whether no replica of a partition is in sync.
fn is_primary_alone(cluster: &Cluster, partition: usize) -> bool {
    cluster.nodes.topology().is_some_and(|topology| topology.partitions[partition].in_sync().count() == 1)
}
