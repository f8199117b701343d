//! Clusters of two members with the quorum `auto`, as they occur while a cache grows or shrinks (rule T17, pairs).

use mizuya_cluster::{
    membership::member::{Intent, MemberState},
    protocol::message::TopologyChange,
    topology::LiveSettings,
};
use mizuya_settings::Restore;

use super::arbiters::has_lease;
use crate::{
    cluster::Cluster,
    nodes::name_of,
    spec::{ClusterSpec, FaultModel},
};

const PAIR: ClusterSpec = ClusterSpec { members: 2, ..ClusterSpec::THREE_NODES };
const SINGLE: ClusterSpec = ClusterSpec { members: 1, ..ClusterSpec::THREE_NODES };
const KEYS: u64 = 100;

impl Cluster {
    /// Asks this node to change the member quorum to `auto`.
    pub(super) fn ask_for_a_majority(&mut self, host: usize) {
        let live = LiveSettings { generation: 2, factor: self.spec.factor, ..LiveSettings::default() };
        let clock = self.clock(host);
        self.nodes.node(host).unwrap().admin().request_change(TopologyChange::Settings(live), clock);
    }

    /// Cuts nodes 0 and 1 apart, and returns how many of them still acknowledge a write.
    fn sides_after_a_split(&mut self) -> usize {
        self.cut_off(0, &[1]);
        self.run_for(45_000);
        let mut writes = |host| (0..8).any(|key| !self.ask(host, &format!("SET split-{key} value")).is_error());
        usize::from(writes(0)) + usize::from(writes(1))
    }

    fn rejoin(&mut self) {
        self.reconnect(0, &[1]);
        self.wait_until_healthy();
        assert!(self.keys() >= KEYS, "{}", self.trace());
    }
}

fn filled(spec: ClusterSpec, seed: u64, has_volumes: bool, arbiter: Option<usize>) -> Cluster {
    let mut cluster = Cluster::seeded(spec, seed);
    cluster.fault_model = FaultModel::Unlimited;
    cluster.arbiter = arbiter;
    cluster.faults.no_automatic_restarts = true;
    if has_volumes {
        cluster.add_volumes(Restore::Strict);
    }
    cluster.wait_until_healthy();
    cluster.write_keys(0..KEYS, "1");
    cluster
}

#[test]
fn a_split_at_any_moment_of_a_join_leaves_one_side() {
    for delay in [0, 20, 50, 100, 200, 400, 800, 3000] {
        let mut cluster = filled(SINGLE, delay, false, None);
        cluster.former_size = 1;
        cluster.faults.expect(1);
        cluster.start(1);
        cluster.run_for(delay);
        assert!(cluster.sides_after_a_split() <= 1, "{}", cluster.trace());
        cluster.rejoin();
    }
}

/// With one copy, a primary needs no confirmation for a write. Only a lease stops it.
#[test]
fn a_split_at_any_moment_of_a_return_leaves_one_side() {
    for delay in [0, 20, 50, 100, 150, 200, 300, 400, 3000] {
        let mut cluster = filled(ClusterSpec { factor: 1, ..PAIR }, delay, false, None);
        cluster.run_for(1000);
        cluster.shut_down_gracefully(1);
        cluster.start(1);
        cluster.run_for(delay);
        assert!(cluster.sides_after_a_split() <= 1, "{}", cluster.trace());
        cluster.rejoin();
    }
}

#[test]
fn two_nodes_that_stay_after_a_departure_do_not_both_go_on() {
    let mut cluster = filled(ClusterSpec::THREE_NODES, 1, false, None);
    cluster.begin_leave(2, Intent::Depart);
    cluster.wait_until("it is drained", |c| c.nodes.is_empty(2));
    cluster.shut_down_gracefully(2);
    cluster.wait_until("two are left", |c| c.nodes.topology().is_some_and(|topology| topology.members.len() == 2));
    assert_eq!(cluster.sides_after_a_split(), 0, "{}", cluster.trace());
}

#[test]
fn a_node_goes_on_while_its_partner_restarts() {
    for (seed, has_volumes) in [(2, false), (3, true)] {
        let mut cluster = filled(PAIR, seed, has_volumes, None);
        for host in [1, 0, 0] {
            cluster.shut_down_gracefully(host);
            cluster.run_for(10_000);
            assert!(!cluster.ask(1 - host, "SET other value").is_error(), "{}", cluster.trace());
            cluster.start(host);
            cluster.wait_until_healthy();
        }
        assert_eq!((cluster.keys(), cluster.nodes.topology().unwrap().quorum), (KEYS + 1, 2), "{}", cluster.trace());
    }
}

#[test]
fn a_pair_keeps_its_keys_through_the_crash_of_either() {
    let mut cluster = filled(PAIR, 4, false, None);
    for host in [0, 1, 1] {
        cluster.crash(host);
        cluster.run_for(60_000);
        assert!(!has_lease(&cluster, 1 - host), "{}", cluster.trace());
        cluster.start(host);
        cluster.wait_until_healthy();
        assert_eq!(cluster.keys(), KEYS, "{}", cluster.trace());
    }
}

#[test]
fn a_single_node_goes_on_without_its_arbiter() {
    let mut cluster = filled(ClusterSpec { factor: 1, ..PAIR }, 5, true, Some(1));
    for host in [1, 0] {
        cluster.shut_down_gracefully(host);
        cluster.start_all(host..host + 1);
        cluster.run_for(2000);
    }
    assert_eq!((cluster.nodes.state(1), cluster.keys()), (Some(MemberState::Active), KEYS), "{}", cluster.trace());
    cluster.crash(1);
    cluster.run_for(10_000);
    assert!(!cluster.ask(0, "SET other value").is_error(), "{}", cluster.trace());
}

#[test]
fn a_node_goes_on_once_the_exit_of_its_partner_is_certain() {
    for (seed, has_volumes, crashed) in [(6, false, 0), (7, false, 1), (8, true, 0), (9, true, 1)] {
        let mut cluster = filled(PAIR, seed, has_volumes, None);
        let (other, generation) = (1 - crashed, cluster.nodes.generation_of(crashed).unwrap());
        cluster.crash(crashed);
        cluster.run_for(5000);
        cluster.nodes.node(other).unwrap().admin().process_ended(&name_of(crashed), generation, cluster.clock(other));
        cluster.wait_until_it_answers();
        assert_eq!(cluster.keys(), KEYS, "{}", cluster.trace());
        cluster.start_all(crashed..crashed + 1);
    }
}

/// The settings still say that node 0 was alone, because the operator is down.
#[test]
fn the_first_node_starts_no_cluster_beside_the_second_that_went_on() {
    let mut cluster = filled(SINGLE, 10, false, None);
    cluster.former_size = 1;
    cluster.faults.expect(1);
    cluster.start_all(1..2);
    cluster.shut_down_gracefully(0);
    cluster.start(0);
    assert_eq!(cluster.sides_after_a_split(), 1, "{}", cluster.trace());
    cluster.rejoin();
}

#[test]
fn a_node_starts_alone_once_the_peer_that_it_waits_for_is_removed_from_its_settings() {
    let mut cluster = filled(SINGLE, 11, false, None);
    cluster.faults.expect(1);
    cluster.crash(0);
    cluster.start(0);
    cluster.run_for(45_000);
    assert!(!has_lease(&cluster, 0), "{}", cluster.trace());
    cluster.nodes.node(0).unwrap().peers().remove_peers([name_of(1)], cluster.clock(0));
    cluster.wait_until_it_answers();
}
