//! A read lease is for one topology (rule H1, read leases).

use super::*;
use crate::protocol::message::TopologyChange;

pub(super) fn with_read_leases() -> Net {
    let mut net = Net::with(3, LiveSettings { read_from: ReadFrom::Nearest, ..LiveSettings::default() });
    net.until("with read leases", |net| (0..3).all(|number| has_read_lease(net, number)));
    net
}

fn has_read_lease(net: &Net, number: usize) -> bool {
    net.nodes[number].0.shared.view.has_read_lease(net.clock.now)
}

/// Returns the committed topology with the next epoch.
fn next_topology(net: &Net) -> Arc<Topology> {
    let mut topology = Topology::clone(&net.topology(0));
    topology.ballot.counter += 1;
    Arc::new(topology)
}

#[test]
fn a_voter_that_has_accepted_a_later_topology_renews_no_read_lease() {
    let mut net = with_read_leases();
    for voter in [0, 1] {
        net.inject(2, voter, Message::Propose(next_topology(&net)));
    }
    // Only the third node ticks, so that no coordinator completes the topology.
    for _ in 0..100 {
        net.clock.now = net.clock.now + Duration::from_millis(20);
        net.nodes[2].0.tick(net.clock, 1, &mut Effects::default());
        for (from, to) in [(2, 0), (2, 1), (0, 2), (1, 2)] {
            let messages = take_all(&net.nodes[from].0, &net.nodes[to].1, 1 << 20, net.clock).into_iter();
            for message in messages.filter(|it| matches!(it, Message::Heartbeat { .. } | Message::HeartbeatAck { .. }))
            {
                net.inject(from, to, message);
            }
        }
    }
    assert!(net.nodes[2].0.has_lease(net.clock.now) && !has_read_lease(&net, 2));
}

#[test]
fn a_read_lease_ends_with_the_acceptance_of_a_topology_and_does_not_return_with_its_commit() {
    let net = with_read_leases();
    let topology = next_topology(&net);
    net.inject(0, 2, Message::Propose(topology.clone()));
    assert!(!has_read_lease(&net, 2));
    net.inject(0, 2, Message::Commit { ballot: topology.ballot, handed_over: Vec::new() });
    assert_eq!(net.topology(2), topology);
    assert!(!has_read_lease(&net, 2));
}

#[test]
fn a_quorum_that_is_no_majority_allows_no_read_lease_and_is_reported() {
    let mut net = with_read_leases();
    let live = LiveSettings { generation: 2, member_quorum: MemberQuorum::Fixed(1), ..net.topology(0).live };
    net.nodes[0].0.control.lock().request(TopologyChange::Settings(live), net.clock.now);
    net.until("with a quorum of 1", |net| (0..3).all(|number| net.topology(number).quorum == 1));
    (0..50).for_each(|_| drop(net.step()));
    assert!(!(0..3).any(|number| has_read_lease(&net, number)));
    let problems = net.nodes[0].0.reports().status(net.clock).problems;
    assert!(problems.iter().any(|problem| problem.code == "NoReplicaReads"), "{problems:?}");
}
