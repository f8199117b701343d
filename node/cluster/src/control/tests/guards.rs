//! The conditions under which members decide without others, one at a time. In a history, one of them hides another.

use std::sync::Arc;

use mizuya_settings::quorum::MemberQuorum;
use mizuya_store::clock::Clock;
use mizuya_wire::Reason;

use super::*;
use crate::{
    Node,
    config::{Config, SILENCE_LIMIT},
    control::{
        Control,
        bootstrap::{Bootstrap, mismatch},
        change_requests::{OwnRequests, ReceivedRequests},
        volume::Volume,
    },
    effects::Effects,
    protocol::message::TopologyChange,
    tests::config,
};

const START: Millis = Millis(100_000);

fn name(number: usize) -> MemberName {
    MemberName::from(format!("node-{number}").as_str())
}

fn after(millis: u64) -> Millis {
    Millis(START.0 + millis)
}

fn lease() -> u64 {
    Environment::Local.timing().longest_lease.as_millis() as u64
}

/// Returns the members that member 0 counts as exited at `now`, given this evidence.
fn exited(now: Millis, evidence: impl FnOnce(&mut Control)) -> Vec<u32> {
    let clock = Clock { now, wall: 0 };
    let node = Node::new(config(&name(0), &[], LiveSettings::default(), Generation(1)), clock);
    let mut control = Control::new(node.config(), START);
    evidence(&mut control);
    let replaced = control.liveness().replaced(&topology(), &node.call(clock, 1, &mut Effects::default()));
    replaced.into_iter().map(|member| member.0).collect()
}

fn hear(control: &mut Control, number: usize, at: Millis) {
    control.reachability.heartbeats.answer(&name(number), Generation(1), at, at, true);
}

/// Returns the hello of a restarted member 2 that has this topology on its volume.
fn hello_with_saved(cluster: ClusterId, counter: u64) -> Hello {
    let saved = Topology { cluster, ballot: Ballot { counter, proposer: 1 }, ..topology() };
    Hello { saved: SavedState { topology: Some(Arc::new(saved)), ..SavedState::default() }, ..hello(&name(2), 2) }
}

#[test]
fn reported_exits_count_once_their_leases_have_expired() {
    let reports = |control: &mut Control| {
        (0..3).for_each(|number| control.absences.report_ended(&name(number), Generation(1), START));
    };
    assert!(exited(after(lease() - 1), reports).is_empty());
    assert_eq!(exited(after(lease()), reports), [1, 2]);
}

#[test]
fn a_hello_proves_an_exit_only_after_a_lease_and_while_nothing_contradicts_it() {
    let restarted = hello(&name(2), 2);
    for (case, hello, millis, has_exited) in [
        ("a restart", restarted.clone(), lease(), true),
        ("a lease may be left", restarted.clone(), lease() - 1, false),
        ("an old hello", restarted.clone(), 10_000, false),
        ("the member's own hello", hello(&name(2), 1), lease(), false),
        ("the sender is leaving", Hello { joining: false, ..restarted }, lease(), false),
        ("the same topology is saved", hello_with_saved(ClusterId(1), 1), lease(), true),
        ("a higher topology is saved", hello_with_saved(ClusterId(1), 2), lease(), false),
        ("another cluster is saved", hello_with_saved(ClusterId(2), 2), lease(), true),
    ] {
        let exited = exited(after(millis), |control| control.handshakes.accept(&name(2), hello, START));
        assert_eq!(exited == [2], has_exited, "{case}");
    }
}

#[test]
fn only_a_higher_topology_of_the_same_cluster_is_learned_from_a_volume() {
    for (cluster, counter, millis, is_learned) in
        [(1, 2, 0, true), (1, 1, 0, false), (2, 2, 0, false), (1, 2, 10_000, false)]
    {
        let mut handshakes = Handshakes::default();
        handshakes.accept(&name(2), hello_with_saved(ClusterId(cluster), counter), START);
        let learned = handshakes.remembered(&topology(), after(millis));
        assert_eq!(learned.is_some(), is_learned, "cluster {cluster}, counter {counter}, after {millis} ms");
    }
}

#[test]
fn a_member_that_is_to_be_forgotten_counts_as_exited_only_after_a_silence() {
    for (requested, now, has_exited) in [(4000, 5000, true), (4000, 4999, false), (0, 5000, false)] {
        let exited = exited(after(now), |control| {
            hear(control, 2, START);
            control.received_requests.add(TopologyChange::Forget(name(2)), &topology(), after(requested));
        });
        assert_eq!(exited, if has_exited { vec![2] } else { vec![] }, "requested at {requested}, now {now}");
    }
}

/// Member 1 has restarted, and member 2 is silent (rule V2, silent voters).
#[test]
fn a_silent_voter_is_given_up_only_after_the_whole_wait() {
    let limit = SILENCE_LIMIT.as_millis() as u64;
    for (heard, now, is_given_up) in [(None, limit, true), (None, limit - 1, false), (Some(after(1)), limit, false)] {
        let exited = exited(after(now), |control| {
            control.handshakes.accept(&name(1), hello(&name(1), 2), START);
            control.absences.watch(&topology(), &control.handshakes, &control.reachability, START);
            if let Some(at) = heard {
                hear(control, 2, at);
            }
        });
        assert_eq!(exited.contains(&2), is_given_up, "heard at {heard:?}, now {now}");
    }
}

#[test]
fn a_cluster_starts_without_some_peers_only_with_a_quorum_that_is_a_majority() {
    for (configured, present, member_quorum, starts) in [
        (3, 2, MemberQuorum::Auto, true),
        (3, 1, MemberQuorum::Auto, false),
        (3, 1, MemberQuorum::Fixed(1), true),
        (3, 2, MemberQuorum::Fixed(3), false),
        (4, 2, MemberQuorum::Fixed(2), false),
        (5, 3, MemberQuorum::Fixed(2), true),
    ] {
        let now = START + SILENCE_LIMIT;
        let mut handshakes = Handshakes::default();
        (1..present).map(name).for_each(|name| handshakes.accept(&name, hello(&name, 1), now));
        let live = LiveSettings { member_quorum, ..LiveSettings::default() };
        let config = Config {
            elders: Vec::new(),
            former_members: Vec::new(),
            bootstrap_timeout: SILENCE_LIMIT,
            max_voters: MaxVoters::default(),
            ..config(&name(0), &[], live, Generation(1))
        };
        let bootstrap = || Bootstrap {
            own: hello(&name(0), 1),
            config: &config,
            peers: (1..configured).map(name).collect(),
            hellos: handshakes.hellos(),
            is_refused: false,
            started: START,
            restore_timeout: SILENCE_LIMIT,
            now,
        };
        assert_eq!(bootstrap().founders().is_some(), starts, "{present} of {configured}, {member_quorum:?}");
        assert!(Bootstrap { started: after(1), ..bootstrap() }.founders().is_none(), "before the timeout");
        let mut leaving = Handshakes::default();
        leaving.accept(&name(1), Hello { joining: false, ..hello(&name(1), 1) }, now);
        assert!(Bootstrap { hellos: leaving.hellos(), ..bootstrap() }.missing().contains(&&name(1)), "a leaving node");
    }
}

#[test]
fn a_leaving_founder_waits_for_its_cluster_unless_it_has_announced_its_exit() {
    for has_announced_exit in [false, true] {
        let clock = Clock { now: START, wall: 0 };
        let node =
            Node::new(Config { partitions: 1, ..config(&name(0), &[], LiveSettings::default(), Generation(1)) }, clock);
        let mut effects = Effects::default();
        let mut cx = node.call(clock, 1, &mut effects);
        let mut control = Control::new(node.config(), START);
        control.begin_leave(Intent::Restart, cx.shared, START);
        if has_announced_exit {
            control.finish_leave(cx.shared, START);
        }
        control.accept(&name(1), &Arc::new(topology()), &mut cx);
        assert_eq!(control.voter.accepted().is_none(), has_announced_exit);
        assert_eq!(control.leave_progress(cx.shared).drained, has_announced_exit);
    }
}

#[test]
fn each_setting_that_must_match_refuses_a_node_on_its_own() {
    let own = hello(&name(0), 1);
    let other = || hello(&name(1), 1);
    for (other, reason) in [
        (other(), None),
        (Hello { cluster_name: "other".to_owned(), ..other() }, Some(Reason::ClusterNameMismatch)),
        (Hello { default_map: "other".to_owned(), ..other() }, Some(Reason::DefaultMapMismatch)),
        (Hello { client_port: 1, ..other() }, Some(Reason::PortMismatch)),
        (Hello { peer_port: 1, ..other() }, Some(Reason::PortMismatch)),
        (Hello { partitions: 2, ..other() }, Some(Reason::PartitionsMismatch)),
        (Hello { factor: 3, ..other() }, Some(Reason::FactorMismatch)),
        // A running cluster has its factor in the topology.
        (Hello { factor: 3, topology: Some((ClusterId(1), Ballot::default())), ..other() }, None),
    ] {
        let code = mismatch(&own, &other).map(|refusal| refusal.code);
        assert_eq!(code, reason.map(|reason| reason.to_string()), "{other:?}");
    }
}

#[test]
fn a_request_is_repeated_until_it_is_replaced_committed_or_old() {
    let cordon = |number| TopologyChange::SetState(name(number), MemberState::Cordoned);
    let settings = |generation| TopologyChange::Settings(LiveSettings { generation, ..LiveSettings::default() });
    let uncordon = TopologyChange::SetState(name(1), MemberState::Active);
    let mut requests = OwnRequests::default();
    for change in [cordon(1), cordon(2), settings(8), settings(9), uncordon] {
        requests.add(change, START);
    }
    for now in [START, after(1000)] {
        assert!(requests.is_due(&topology(), now));
        assert_eq!(requests.take(), [cordon(2), settings(9)]);
        assert!(!requests.is_due(&topology(), now));
    }
    assert!(!requests.is_due(&topology(), after(10_000)));
}

#[test]
fn the_coordinator_keeps_the_newest_settings_and_drops_requests_that_are_not_repeated() {
    let topology = topology();
    let mut requests = ReceivedRequests::default();
    for generation in [7, 9, 8] {
        requests.add(TopologyChange::Settings(LiveSettings { generation, ..topology.live }), &topology, START);
    }
    assert_eq!(requests.live.map(|live| live.generation), Some(9));
    requests.add(TopologyChange::Forget(name(1)), &topology, START);
    requests.add(TopologyChange::SetState(name(2), MemberState::Cordoned), &topology, START);
    for (millis, kept) in [(1999, 2), (2000, 0)] {
        requests.drop_old(after(millis));
        assert_eq!(requests.forget.len() + requests.states.len(), kept);
    }
}

#[test]
fn a_volume_is_behind_until_its_newest_topology_is_written_and_stuck_after_three_seconds() {
    let mut volume = Volume::new(true);
    for counter in [1, 2] {
        let topology = Arc::new(Topology { ballot: Ballot { counter, proposer: 1 }, ..topology() });
        volume.write(&topology, START, &mut Effects::default());
    }
    volume.written(1);
    assert!(volume.is_behind());
    assert!(!volume.is_stuck(after(2999)) && volume.is_stuck(after(3000)));
    volume.written(2);
    assert!(!volume.is_behind() && !volume.is_stuck(after(3000)));
}

#[test]
fn a_non_voter_stands_in_for_voters_that_have_saved_a_higher_topology() {
    let mut topology = topology();
    topology.members.remove(1);
    topology.members[0].has_vote = false;
    let clock = Clock { now: after(lease()), wall: 0 };
    let node = Node::new(config(&name(0), &[], LiveSettings::default(), Generation(1)), clock);
    let mut control = Control::new(node.config(), START);
    let mut effects = Effects::default();
    assert!(!control.liveness().is_coordinator(&topology, &node.call(clock, 1, &mut effects)), "the voter may run");
    for at in [START, clock.now] {
        control.handshakes.accept(&name(2), hello_with_saved(topology.cluster, 2), at);
    }
    assert!(control.liveness().is_coordinator(&topology, &node.call(clock, 1, &mut Effects::default())));
}

#[test]
fn a_joining_member_gives_up_only_if_nobody_is_left_to_admit_it() {
    for (ended, has_vote, gives_up) in
        [(1..3, true, true), (1..2, true, false), (1..2, false, false), (1..3, false, true)]
    {
        let mut topology = topology();
        (topology.members[0].state, topology.members[0].has_vote) = (MemberState::Joining, false);
        topology.members[2].has_vote = has_vote;
        let clock = Clock { now: after(lease()), wall: 0 };
        let node = Node::new(config(&name(0), &[], LiveSettings::default(), Generation(1)), clock);
        let mut control = Control::new(node.config(), START);
        ended.for_each(|number| control.absences.report_ended(&name(number), Generation(1), START));
        let mut effects = Effects::default();
        assert_eq!(control.liveness().has_lost_all_voters(&topology, &node.call(clock, 1, &mut effects)), gives_up);
    }
}

#[test]
fn a_member_that_is_down_yields_to_new_nodes_once_all_others_have_ended_or_after_a_long_wait() {
    let long = SILENCE_LIMIT.as_millis() as u64 + 5000;
    for (ended, waited, yields) in [(1..3, lease(), true), (1..2, lease(), false), (1..2, long, true)] {
        let mut topology = topology();
        topology.members[0].state = MemberState::Down;
        let clock = Clock { now: after(waited), wall: 0 };
        let node = Node::new(config(&name(0), &[], LiveSettings::default(), Generation(1)), clock);
        let mut control = Control::new(node.config(), START);
        ended.for_each(|number| control.absences.report_ended(&name(number), Generation(1), START));
        for millis in (0..=waited).step_by(100) {
            control.handshakes.accept(&name(9), hello(&name(9), 1), after(millis));
        }
        let mut effects = Effects::default();
        assert_eq!(control.liveness().waits_in_vain(&topology, START, &node.call(clock, 1, &mut effects)), yields);
    }
}

/// The last other member has declared this one down, and has then left for good.
#[test]
fn a_member_that_is_down_restarts_without_a_new_node_only_if_all_others_have_ended() {
    for (ended, restarts) in [(1..3, true), (1..2, false)] {
        let mut topology = topology();
        topology.members[0].state = MemberState::Down;
        let clock = Clock { now: START + 2 * SILENCE_LIMIT, wall: 0 };
        let node = Node::new(config(&name(0), &[], LiveSettings::default(), Generation(1)), clock);
        let mut control = Control::new(node.config(), START);
        ended.for_each(|number| control.absences.report_ended(&name(number), Generation(1), START));
        let mut effects = Effects::default();
        assert_eq!(control.liveness().waits_in_vain(&topology, START, &node.call(clock, 1, &mut effects)), restarts);
    }
}
