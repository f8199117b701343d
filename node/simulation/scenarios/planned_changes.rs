//! Nodes join, restart and depart, and settings change, while clients work.

use std::time::Duration;

use mizuya_cluster::{
    LeaveLimits,
    membership::member::{Intent, MemberState, ProtocolRange},
    protocol::message::TopologyChange,
    topology::LiveSettings,
};
use mizuya_settings::{Environment, Environments};
use mizuya_store::resp::Reply;

use super::{
    isolation::{cluster_with_keys, with_keys},
    transactions::words,
};
use crate::{
    cluster::Cluster,
    nodes::name_of,
    spec::{ClusterSpec, Variation},
    world::{Cut, HOSTS, PARTITIONS},
};

#[test]
fn three_nodes_form_one_cluster_and_share_the_partitions() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 1);
    cluster.start_clients();
    cluster.run_for(2000);
    cluster.check_without_errors();
    for host in 0..3 {
        assert_eq!(cluster.nodes.primaries(host), usize::from(PARTITIONS) / 3);
    }
}

#[test]
fn a_joining_node_takes_its_share_and_no_command_fails() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 2);
    cluster.start_clients();
    cluster.run_for(1000);
    cluster.faults.expect(3);
    cluster.start(3);
    cluster.run_for(100);
    cluster.wait_until("the fourth member has its share", |c| c.is_healthy() && c.nodes.primaries(3) >= 1);
    cluster.run_for(1000);
    ignore_errors_of_joining_nodes(&mut cluster);
    cluster.check_without_errors();
}

/// Until it is a member, a node refuses every command.
fn ignore_errors_of_joining_nodes(cluster: &mut Cluster) {
    cluster.clients.errors.retain(|error| !error.starts_with("LOADING"));
}

#[test]
fn a_departing_node_is_empty_before_it_leaves_and_no_command_fails() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 3);
    cluster.start_clients();
    cluster.run_for(1000);
    cluster.drain(2);
    cluster.wait_until_empty(2);
    cluster.clients.stop();
    cluster.run_for(500);
    cluster.begin_leave(2, Intent::Restart);
    cluster.leave_topology(2);
    cluster.crash(2);
    cluster.start_clients();
    cluster.wait_until_healthy();
    cluster.run_for(500);
    cluster.check_without_errors();
}

#[test]
fn a_node_gets_its_partitions_back_when_its_drain_is_cancelled() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 4);
    cluster.start_clients();
    cluster.run_for(500);
    cluster.drain(2);
    cluster.run_for(300);
    cluster.cancel_drain(2);
    cluster.wait_until("the node has its share again", |c| c.is_healthy() && c.nodes.primaries(2) == 2);
    cluster.check_without_errors();
}

/// The new copies are built before the quorums are raised.
#[test]
fn a_higher_factor_and_quorum_refuse_no_command_while_copies_are_built() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 40);
    cluster.start_clients();
    cluster.run_for(500);
    for (generation, factor, write_quorum) in [(10, 3, 3), (11, 1, 1), (12, 3, 2)] {
        let live = LiveSettings { generation, factor, write_quorum, ..LiveSettings::default() };
        cluster.request_change(0, TopologyChange::Settings(live));
        cluster.wait_until("the settings are committed", |c| {
            let topology = |host| c.nodes.node(host).and_then(|node| node.routing().topology.clone());
            (0..3).all(|host| topology(host).is_some_and(|topology| topology.live == live))
        });
        cluster.run_for(500);
    }
    cluster.check_without_errors();
}

#[test]
fn a_rolling_restart_loses_nothing_and_no_command_fails() {
    for (seed, write_quorum) in [(5, 1), (6, 2)] {
        let mut cluster = Cluster::healthy(ClusterSpec { write_quorum, ..ClusterSpec::THREE_NODES }, seed);
        cluster.start_clients();
        cluster.run_for(500);
        for host in [2, 1, 0] {
            restart(&mut cluster, host);
        }
        ignore_errors_of_joining_nodes(&mut cluster);
        cluster.check_without_errors();
    }
}

/// Rule T14, changing the environment. A node with two presets confirms nothing until the longer lease is over.
#[test]
fn the_first_node_with_a_slower_environment_makes_no_command_fail() {
    let local = Environments::new(Environment::Local, None);
    let both = Environments::new(Environment::Local, Some(Environment::Wan));
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 85);
    cluster.start_clients();
    cluster.run_for(500);
    cluster.spec.variation = Variation::Environments(both, local);
    restart(&mut cluster, 0);
    cluster.run_for(6000);
    ignore_errors_of_joining_nodes(&mut cluster);
    cluster.check_without_errors();
}

/// Rule T12, protocol versions. Nodes of two releases form one cluster, which uses the newest version that all support.
#[test]
fn a_newer_protocol_is_used_when_the_last_member_speaks_it_and_a_rollback_ends_that() {
    let mut cluster = Cluster::seeded(ClusterSpec::THREE_NODES, 41);
    cluster.protocols.newest = 1;
    cluster.wait_until_healthy();
    cluster.start_clients();
    let in_use = |cluster: &Cluster| cluster.nodes.topology().map(|topology| topology.protocols().newest);
    for (newest, host, expected) in [(2, 2, 1), (2, 1, 1), (2, 0, 2), (1, 1, 1), (2, 1, 2)] {
        cluster.protocols.newest = newest;
        restart(&mut cluster, host);
        assert_eq!(in_use(&cluster), Some(expected), "node-{host} speaks {newest}");
    }
    ignore_errors_of_joining_nodes(&mut cluster);
    cluster.check_without_errors();
}

/// Rule V3, a start without all. With a member quorum of 1, either node may start a cluster alone.
#[test]
fn a_node_that_its_peer_refuses_starts_no_second_cluster() {
    let mut cluster = Cluster::healthy(ClusterSpec::QUORUM_OF_ONE, 42);
    cluster.faults.no_automatic_restarts = true;
    cluster.ask(0, "SET key value");
    let compatible = cluster.protocols;
    cluster.protocols = ProtocolRange { oldest: compatible.newest + 1, newest: compatible.newest + 1 };
    cluster.crash(1);
    cluster.start(1);
    let has_started = |cluster: &Cluster| cluster.nodes.node(1).is_none_or(|node| node.routing().topology.is_some());
    assert!(!cluster.run_until(120_000, has_started));
    cluster.protocols = compatible;
    cluster.crash(1);
    cluster.start(1);
    cluster.wait_until_healthy();
    assert_eq!(cluster.ask(1, "GET key"), Reply::Bulk("value".into()));
}

/// A client of one member keeps writing a key of another, which restarts. One link is slow.
#[test]
fn no_write_fails_when_its_former_primary_exits_at_once() {
    for (client, leaving, third) in [(0, 1, 2), (2, 1, 0), (1, 0, 2), (1, 2, 0), (0, 2, 1), (2, 0, 1)] {
        for (from, to) in [(client, leaving), (leaving, third), (third, leaving), (third, client), (client, third)] {
            let (mut cluster, keys) = cluster_with_keys(1700);
            cluster.faults.no_automatic_restarts = true;
            cluster.world.network.extra_delay[from][to] = 150;
            let progress = |cluster: &Cluster| cluster.nodes.node(leaving).unwrap().admin().leave_progress();
            let mut sent = 0;
            let mut write = |cluster: &mut Cluster| {
                cluster.begin(client, &words(&format!("APPEND {} {sent},", keys[leaving])));
                cluster.run_for(5);
                sent += 1;
                assert!(sent < 1000, "the member doesn't leave");
            };
            cluster.begin_leave(leaving, Intent::Restart);
            while !progress(&cluster).drained {
                write(&mut cluster);
            }
            cluster.finish_leave(leaving);
            while !progress(&cluster).gone {
                write(&mut cluster);
            }
            // The pause lets messages in flight arrive before the crash.
            cluster.pause(leaving, 1000);
            cluster.run_for(200);
            cluster.crash(leaving);
            cluster.run_for(3000);
            let case = format!("{client} writes, {leaving} leaves, {from} to {to} is slow");
            assert_eq!(cluster.answers.drain(..).find(Reply::is_error), None, "{case}");
            let items = Reply::Bulk((0..sent).map(|item: u32| item.to_string() + ",").collect::<String>().into());
            assert_eq!(cluster.ask(client, &format!("GET {}", keys[leaving])), items, "{case}");
        }
    }
}

/// Rule T2, commits. A large value delays the data stream, while votes pass on the control stream.
#[test]
fn no_write_fails_in_a_handover_to_a_replica_that_is_a_second_late() {
    let lan = Environments::new(Environment::Lan, None);
    let spec = ClusterSpec { variation: Variation::Environments(lan, lan), ..ClusterSpec::THREE_NODES };
    let value = "x".repeat(1200 << 10);
    for leaving in 0..3 {
        let (mut cluster, keys) = with_keys(Cluster::healthy(spec, 1750));
        let key = &keys[leaving];
        let client = (leaving + 1) % 3;
        cluster.world.network.bytes_per_ms[leaving] = [1 << 10; HOSTS];
        cluster.begin(leaving, &words(&format!("SET {key} {value}")));
        cluster.begin_leave(leaving, Intent::Restart);
        for _ in 0..100 {
            cluster.begin(client, &words(&format!("APPEND {key} y")));
            cluster.run_for(20);
        }
        cluster.wait_until_handed_over(leaving);
        assert_eq!(cluster.run_until_answers(101).into_iter().find(Reply::is_error), None, "{leaving} leaves");
        assert_eq!(cluster.ask(client, &format!("STRLEN {key}")), Reply::Integer(value.len() as i64 + 100));
    }
}

#[test]
fn a_late_node_does_not_report_the_lost_keys_of_one_that_left_with_it() {
    let (mut cluster, keys) = cluster_with_keys(1760);
    cluster.faults.no_automatic_restarts = true;
    for key in &keys {
        cluster.ask(0, &format!("SET {key} 1"));
    }
    (0..3).for_each(|host| cluster.begin_leave(host, Intent::Restart));
    (0..3).for_each(|host| cluster.wait_until_handed_over(host));
    let lost = |cluster: &Cluster, host| cluster.nodes.node(host).unwrap().admin().unreplicated_keys();
    let first = (0..3).max_by_key(|host| lost(&cluster, *host)).unwrap();
    let reported = lost(&cluster, first);
    cluster.leave_topology(first);
    cluster.run_for(200);
    let later: u64 = (0..3).filter(|host| *host != first).map(|host| lost(&cluster, host)).sum();
    assert_eq!(reported + later, 3, "{}", cluster.trace());
}

/// Writes during the cut leave some partitions with one in-sync copy. The other partitions keep one across the cut.
#[test]
fn any_member_restarts_beside_a_broken_link_and_every_key_stays_available() {
    for members in [3, 4] {
        let links = (0..members).flat_map(|one| (0..one).map(move |other| (one, other)));
        for ((one, other), leaving) in links.flat_map(|link| (0..members).map(move |leaving| (link, leaving))) {
            for writes in [0, 4, 30] {
                let case =
                    format!("{leaving} of {members} restarts after {writes} writes; {one} doesn't reach {other}");
                let cluster = Cluster::healthy(ClusterSpec { members, ..ClusterSpec::THREE_NODES }, 1710);
                restart_beside_a_broken_link(cluster, (one, other), leaving, writes, &case);
            }
        }
    }
}

fn restart_beside_a_broken_link(mut cluster: Cluster, link: (usize, usize), leaving: usize, writes: i64, case: &str) {
    const KEYS: i64 = 30;
    let client = (0..3).find(|host| ![link.0, link.1].contains(host)).unwrap();
    cluster.faults.no_automatic_restarts = true;
    cluster.run_for(1000);
    (0..KEYS).for_each(|key| _ = cluster.ask(client, &format!("SET key{key} 1")));
    cluster.cut_link_between(link.0, link.1);
    (0..writes).for_each(|key| _ = cluster.ask(client, &format!("SET key{key} 1")));
    cluster.begin_leave(leaving, Intent::Restart);
    cluster.run_for(5000);
    cluster.finish_leave(leaving);
    cluster.run_for(1000);
    cluster.crash(leaving);
    cluster.run_for(3000);
    cluster.start(leaving);
    cluster.run_for(8000);
    for key in 0..KEYS {
        assert_eq!(
            cluster.ask(client, &format!("GET key{key}")),
            Reply::Bulk("1".into()),
            "{case}\n{}",
            cluster.trace()
        );
    }
}

/// With `wan`, a silent stream times out after 10 s, twice `leave_timeout`.
#[test]
fn a_leaving_member_does_not_wait_for_the_timeout_of_a_silent_stream() {
    let wan = Environments::new(Environment::Wan, None);
    let spec = ClusterSpec { variation: Variation::Environments(wan, wan), ..ClusterSpec::THREE_NODES };
    // The seed decides which end of the link notices the silence first.
    for seed in 1720..1735 {
        let leaving = (seed % 3) as usize;
        let mut cluster = Cluster::healthy(spec, seed);
        cluster.run_for(5000);
        cluster.world.network.block(0, 1, Cut::Streams);
        cluster.world.network.block(1, 0, Cut::Streams);
        let limits = LeaveLimits {
            began: cluster.clock(leaving).now,
            leave_timeout: Duration::from_secs(5),
            grace_period: Duration::from_mins(1),
            has_volume: false,
        };
        cluster.begin_leave(leaving, Intent::Restart);
        let progress = |cluster: &Cluster| cluster.nodes.node(leaving).unwrap().admin().leave_progress();
        let stops = |cluster: &Cluster| {
            progress(cluster).drained || cluster.clock(leaving).now >= limits.deadline(progress(cluster))
        };
        cluster.wait_until("the node stops", stops);
        assert!(progress(&cluster).drained, "{}", cluster.trace());
    }
}

/// The member loses its lease, but is heard again before the suspicion time is over.
#[test]
fn a_member_whose_links_to_both_other_voters_break_at_once_stays_a_member() {
    let lan = Environments::new(Environment::Lan, None);
    let variation = Variation::Environments(lan, lan);
    let mut cluster = Cluster::healthy(ClusterSpec { members: 4, variation, ..ClusterSpec::THREE_NODES }, 1721);
    cluster.run_for(2000);
    let before = cluster.nodes.topology().unwrap();
    for (from, to) in [(2, 0), (0, 2), (2, 1), (1, 2)] {
        cluster.world.network.block(from, to, Cut::Streams);
    }
    cluster.run_for(8000);
    assert_eq!(cluster.nodes.topology().unwrap().members, before.members, "{}", cluster.trace());
}

pub(super) fn restart(cluster: &mut Cluster, host: usize) {
    cluster.begin_leave(host, Intent::Restart);
    cluster.wait_until_handed_over(host);
    // The node's clients connect to another node before it stops.
    cluster.clients.stop();
    cluster.run_for(500);
    cluster.leave_topology(host);
    cluster.crash(host);
    cluster.start_clients();
    cluster.run_for(700);
    cluster.start(host);
    cluster.wait_until("the node has its share again", |c| c.is_healthy() && c.nodes.primaries(host) > 0);
}

#[test]
fn a_departing_node_can_leave_after_its_only_peer_crashed() {
    let mut cluster = Cluster::healthy(ClusterSpec { members: 2, factor: 1, ..ClusterSpec::THREE_NODES }, 32);
    // Node 1 gets the request itself.
    cluster.request_change(0, TopologyChange::SetState(name_of(1), MemberState::Leaving(Intent::Depart)));
    cluster.wait_until_empty(1);
    cluster.crash(0);
    cluster.begin_leave(1, Intent::Restart);
    cluster.leave_topology(1);
}

#[test]
fn a_new_primary_waits_for_a_former_one_that_learns_late_of_the_move() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 11);
    cluster.start_clients();
    cluster.run_for(500);
    let coordinator = cluster.nodes.coordinator().expect("a topology has a coordinator");
    let departing = (coordinator + 1) % 3;
    cluster.world.network.extra_delay[coordinator][departing] = 350;
    cluster.drain(departing);
    cluster.wait_until_empty(departing);
    cluster.world.network.extra_delay[coordinator][departing] = 0;
    cluster.run_for(1000);
    cluster.clients.stop();
    cluster.run_for(1000);
    cluster.check();
}

#[test]
fn a_joining_node_whose_cluster_ended_joins_the_next_one() {
    for early in (0..1500).step_by(50) {
        join_while_the_cluster_is_replaced(early);
    }
}

/// Node 2 joins a cluster of two, whose members restart and begin a new cluster. Node 1 restarts `early` milliseconds
/// before node 0 resumes.
fn join_while_the_cluster_is_replaced(early: u64) {
    let mut cluster = Cluster::healthy(ClusterSpec { members: 2, ..ClusterSpec::THREE_NODES }, 9);
    // Node 0 is considered dead, and does not know of node 2.
    cluster.crash(0);
    cluster.start(0);
    let awake = cluster.world.now + 5000;
    cluster.pause(0, 5000);
    cluster.begin_leave(1, Intent::Restart);
    cluster.faults.expect(2);
    cluster.start(2);
    cluster.wait_until("node 2 is joining", |c| c.nodes.node(2).is_some_and(|node| node.routing().topology.is_some()));
    cluster.leave_topology(1);
    cluster.crash(1);
    // Nodes 0 and 1 begin a new cluster before node 2 can be sure that the old one has ended.
    cluster.run_for(awake.saturating_sub(cluster.world.now + early));
    cluster.start(1);
    cluster.wait_until("all three are in one cluster", |c| c.nodes.running().len() == 3 && c.is_healthy());
    cluster.check();
}

/// One of two nodes is empty, because it departs. Then the other one restarts.
#[test]
fn a_member_that_departs_stays_while_the_other_one_restarts() {
    for seed in 0..8 {
        let mut cluster = Cluster::healthy(ClusterSpec { members: 2, ..ClusterSpec::THREE_NODES }, 400 + seed);
        cluster.run_clients_for(500);
        cluster.drain(0);
        cluster.wait_until_empty(0);
        cluster.begin_leave(1, Intent::Restart);
        cluster.wait_until_handed_over(1);
        cluster.leave_topology(1);
        cluster.crash(1);
        cluster.run_for(5000);
        cluster.cancel_drain(0);
        cluster.wait_until_healthy();
        cluster.check();
        assert_eq!(cluster.world.statistics.emptied_partitions, 0, "{}", cluster.trace());
    }
}

/// The second member holds the only copy of the partitions that both had, so it needs new copies to hand over to.
#[test]
fn a_member_that_leaves_while_another_is_away_hands_over_its_only_copies() {
    for seed in 0..12 {
        let mut cluster = Cluster::seeded(ClusterSpec { members: 4, partitions: 24, ..ClusterSpec::THREE_NODES }, seed);
        cluster.faults.no_automatic_restarts = true;
        cluster.wait_until_healthy();
        cluster.write_keys(0..300, "1");
        let hosts = [seed as usize % 4, (seed as usize + 1) % 4];
        for host in hosts {
            cluster.begin_leave(host, Intent::Restart);
            cluster.wait_until_handed_over(host);
            cluster.leave_topology(host);
            cluster.shut_down(host);
        }
        for host in hosts {
            cluster.start(host);
        }
        cluster.wait_until_healthy();
        assert_eq!(cluster.keys(), 300, "{}", cluster.trace());
    }
}

/// The returning member is both the missing copy of the write quorum and the successor.
#[test]
fn writes_that_wait_for_a_returning_member_do_not_fail_in_its_handover() {
    for seed in 0..8 {
        let mut cluster =
            Cluster::healthy(ClusterSpec { members: 2, write_quorum: 2, ..ClusterSpec::THREE_NODES }, seed);
        cluster.faults.no_automatic_restarts = true;
        cluster.begin_leave(1, Intent::Restart);
        cluster.wait_until_handed_over(1);
        cluster.leave_topology(1);
        cluster.shut_down(1);
        // Builds that are quicker than a lease would end before the new member may become a primary.
        cluster.world.network.extra_delay[0][1] = 10 * seed;
        cluster.start_clients();
        cluster.start(1);
        cluster.wait_until_healthy();
        cluster.run_for(3000);
        cluster.check();
        assert_eq!(cluster.clients.ledger.unknown, 0, "{}", cluster.trace());
    }
}

#[test]
fn a_node_whose_drain_is_cancelled_as_it_exits_gets_no_partitions_back() {
    let mut cluster = Cluster::healthy(ClusterSpec { factor: 1, members: 4, ..ClusterSpec::THREE_NODES }, 0);
    cluster.drain(3);
    cluster.wait_until_empty(3);
    cluster.run_for(2000);
    let active = TopologyChange::SetState(name_of(3), MemberState::Active);
    cluster.nodes.node(0).unwrap().admin().request_change(active, cluster.clock(0));
    cluster.finish_leave(3);
    cluster.run_for(1000);
    let topology = cluster.nodes.topology().unwrap();
    assert!(topology.named(&name_of(3)).is_none_or(|member| !member.state.is_live()), "{:?}", topology.members);
    assert!(topology.partitions.iter().all(|assignment| topology.is_held(assignment)));
}

/// Rule L1, leaving. Random histories excuse quorum errors, because their quorums may need all members.
#[test]
fn a_restart_leaves_enough_copies_for_either_quorum() {
    for (read_quorum, write_quorum) in [(2, 1), (1, 2)] {
        let mut cluster = Cluster::healthy(ClusterSpec { read_quorum, write_quorum, ..ClusterSpec::THREE_NODES }, 1);
        cluster.faults.no_automatic_restarts = true;
        cluster.begin_leave(2, Intent::Restart);
        cluster.run_for(3000);
        cluster.finish_leave(2);
        cluster.run_for(1000);
        for key in 0..30 {
            assert_eq!(cluster.ask(0, &format!("SET key{key} 1")), Reply::OK);
            assert_eq!(cluster.ask(0, &format!("GET key{key}")), Reply::text("1"));
        }
    }
}
