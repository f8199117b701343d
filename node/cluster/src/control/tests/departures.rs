//! The departure of member 0, and the fencing of a replaced member (rules L1, L2 and T2).

use std::sync::Arc;

use mizuya_store::{clock::Clock, version::PartitionEpoch};

use super::*;
use crate::{
    Node,
    config::Config,
    control::{Control, departure::Departure, missing::MissingMembers, volume::Volume},
    effects::Effects,
    membership::member::MemberState::{Active, Away, Down},
    protocol::message::TopologyChange,
    tests::config,
    topology::{Copy, Routing, proposer::HandedOver},
};

const ME: MemberId = MemberId(0);
const RESTARTS: MemberState = MemberState::Leaving(Intent::Restart);
const DEPARTS: MemberState = MemberState::Leaving(Intent::Depart);
const CLOCK: Clock = Clock { now: Millis(100_000), wall: 0 };

fn node() -> Node {
    let config = config(&"node-0".into(), &[], LiveSettings::default(), Generation(1));
    Node::new(Config { partitions: 1, ..config }, CLOCK)
}

/// `holders` have the in-sync copies of the only partition, the primary first.
fn cluster(states: [MemberState; 3], holders: &[u32]) -> Topology {
    let mut topology = Topology { live: LiveSettings::default(), ..topology() };
    topology.members.iter_mut().zip(states).for_each(|(member, state)| member.state = state);
    let copies = &mut topology.partitions[0].copies;
    *copies = holders.iter().map(|holder| Copy { member: MemberId(*holder), ..copies[0] }).collect();
    topology
}

/// Returns whether member 0 is drained, without volumes and with them.
fn is_drained(topology: Topology) -> [bool; 2] {
    let routing = Routing::new(Arc::new(topology), Some(ME));
    [false, true].map(|has_volumes| {
        let mut missing = MissingMembers::new(node().config(), CLOCK.now);
        missing.has_volumes = has_volumes;
        let progress = Departure::default().progress(&routing, &Volume::new(has_volumes), &missing, false);
        let others = routing.topology.iter().flat_map(|topology| topology.live()).filter(|member| member.id != ME);
        assert_eq!(progress.gone, others.count() == 0);
        progress.drained
    })
}

#[test]
fn a_member_stays_while_another_handover_needs_its_vote() {
    let needed = || cluster([RESTARTS, RESTARTS, Active], &[1]);
    assert_eq!(is_drained(needed()), [false; 2]);
    assert_eq!(is_drained(cluster([RESTARTS, RESTARTS, Active], &[2])), [true; 2], "the other member is drained");
    assert_eq!(is_drained(Topology { quorum: 1, ..needed() }), [true; 2], "the staying member is a quorum");
    let mut without_vote = needed();
    without_vote.members[0].has_vote = false;
    assert_eq!(is_drained(without_vote), [true; 2]);
}

#[test]
fn a_member_without_a_volume_stays_while_another_may_take_its_last_copies() {
    let lacking_memory = |mut topology: Topology| {
        topology.partitions[0].lacks_memory = true;
        topology
    };
    assert_eq!(is_drained(cluster([RESTARTS, Active, Active], &[0])), [false; 2]);
    assert_eq!(is_drained(lacking_memory(cluster([RESTARTS, Active, Active], &[0]))), [false, true]);
    assert_eq!(is_drained(cluster([RESTARTS, Down, Away], &[0])), [false, true], "a paused member may return");
    assert_eq!(is_drained(cluster([RESTARTS, Down, Active], &[2])), [true; 2], "no copy is the last");
    assert_eq!(is_drained(cluster([RESTARTS, Away, Away], &[0])), [true; 2], "nobody is left");
}

#[test]
fn members_with_volumes_that_all_restart_stay_until_the_cluster_is_closed() {
    let stopping = || cluster([RESTARTS; 3], &[0, 1]);
    assert_eq!(is_drained(stopping()), [true, false]);
    assert_eq!(is_drained(Topology { closed: true, ..stopping() }), [true; 2]);
}

#[test]
fn a_member_is_forgotten_and_erases_its_volume_only_if_it_departs_without_copies() {
    for (state, holder, has_departed) in [(DEPARTS, 1, true), (DEPARTS, 0, false), (RESTARTS, 1, false)] {
        let node = node();
        let topology = Arc::new(cluster([state, Active, Active], &[holder]));
        node.shared.view.publish(&topology, Some(ME), mizuya_store::clock::Millis(0));
        let mut departure = Departure::default();
        assert_eq!(departure.has_departed(&topology, &node.shared), has_departed);
        assert_eq!(matches!(departure.say_goodbye(&node.shared), Some(TopologyChange::Forget(_))), has_departed);
    }
}

#[test]
fn no_snapshot_replaces_one_that_is_still_needed_or_is_left_by_a_departed_member() {
    for (state, holder, is_last, loading, is_written) in [
        (Active, 0, false, 0, true),
        (Active, 0, false, 1, false),
        (RESTARTS, 1, true, 1, true),
        (DEPARTS, 0, false, 0, false),
        (DEPARTS, 0, true, 0, true),
        (DEPARTS, 1, true, 0, false),
    ] {
        let node = node();
        let topology = Arc::new(cluster([state, Active, Active], &[holder]));
        let mut volume = Volume::new(true);
        volume.retire(is_last.then_some(&topology), &node.shared);
        let header = volume.snapshot_header(&topology, loading, &node.shared, CLOCK);
        assert_eq!(header.is_some(), is_written, "{state:?}, holder {holder}, {is_last}, {loading}");
    }
}

#[test]
fn a_leaving_member_that_is_declared_down_rejoins_only_for_its_copies() {
    for (is_leaving, holder, rejoins) in [(false, 1, true), (true, 0, true), (true, 1, false)] {
        let node = node();
        let mut departure = Departure::default();
        if is_leaving {
            departure.begin(Intent::Restart, &node.shared);
        }
        let topology = Arc::new(cluster([Down, Active, Active], &[holder]));
        let mut effects = Effects::default();
        let mut cx = node.call(CLOCK, 1, &mut effects);
        assert_eq!(departure.removed_from_topology(&topology, &mut cx).is_some(), rejoins);
        assert_eq!([(); 2].map(|()| departure.runs_as(&topology.members[0])), [rejoins, false]);
        departure.abandon();
        assert_eq!(departure.removed_from_topology(&topology, &mut cx), None, "it has announced its exit");
        assert!(!departure.may_join(&topology, &node.shared));
    }
}

/// Commits `first`, and accepts `second`, in which the partition has a new primary.
fn with_accepted(first: &Topology, mut second: Topology) -> Node {
    let node = node();
    let mut effects = Effects::default();
    let mut cx = node.call(CLOCK, 1, &mut effects);
    let mut control = Control::new(node.config(), CLOCK.now);
    control.commit(&Arc::new(first.clone()), HandedOver::new(), &mut cx);
    second.ballot.counter += 1;
    second.partitions[0].epoch = PartitionEpoch(second.ballot.counter);
    control.accept(&"node-2".into(), &Arc::new(second), &mut cx);
    node
}

#[test]
fn a_replica_refuses_a_dead_primary_as_soon_as_it_has_accepted_the_successor() {
    let first = cluster([Active; 3], &[1, 0]);
    for (primary, is_followed) in [(Down, false), (Active, true)] {
        let node = with_accepted(&first, cluster([Active, primary, Active], &[0]));
        assert_eq!(node.shared.partitions.lock(Partition(0)).accepts(first.partitions[0].epoch), is_followed);
    }
}

#[test]
fn a_member_gives_up_its_lease_as_soon_as_it_has_accepted_its_own_exclusion() {
    let first = Topology { quorum: 1, ..cluster([Active; 3], &[0, 1]) };
    for (state, has_lease) in [(Down, false), (Active, true)] {
        let node = with_accepted(&first, Topology { quorum: 1, ..cluster([state, Active, Active], &[1]) });
        assert_eq!(node.shared.view.has_lease(CLOCK.now), has_lease);
    }
}

#[test]
fn a_late_commit_does_not_end_the_handover_for_a_higher_topology() {
    let numbered = |counter: u64, holders: &[u32]| {
        Arc::new(Topology { ballot: Ballot { counter, proposer: 1 }, ..cluster([Active; 3], holders) })
    };
    for (holders, hands_over) in [([1, 0], true), ([0, 1], false)] {
        let node = node();
        let mut effects = Effects::default();
        let mut cx = node.call(CLOCK, 1, &mut effects);
        let mut control = Control::new(node.config(), CLOCK.now);
        control.commit(&numbered(1, &[0, 1]), HandedOver::new(), &mut cx);
        control.accept(&"node-2".into(), &numbered(3, &holders), &mut cx);
        control.commit(&numbered(2, &[0, 1]), HandedOver::new(), &mut cx);
        let mut copy = node.shared.partitions.lock(Partition(0));
        assert_eq!(copy.locks_mut().map(|locks| locks.is_closing), Some(hands_over));
    }
}
