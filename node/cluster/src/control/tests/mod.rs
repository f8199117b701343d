//! When a topology can be deferred, and which members count as running.

mod departures;
mod guards;
mod snapshot_loads;

use mizuya_settings::Environment;
use mizuya_store::{clock::Millis, partition::Partition};

use super::{
    coordinator::{Coordinator, MOVE_INTERVAL},
    handshake::Handshakes,
    heartbeats::{Heartbeat, Heartbeats},
    reachability::{Reachability, Verdict},
};
use crate::{
    membership::member::{Generation, Intent, Member, MemberId, MemberName, MemberState, Past, ProtocolRange},
    protocol::message::{Hello, MemberReport, Path},
    topology::{
        Assignment, Ballot, ClusterId, LiveSettings, SyncState, Topology,
        copy_report::CopyId,
        electorate::MaxVoters,
        next_topology::{CoordinatorInput, first_topology},
        saved_state::SavedState,
    },
};

/// Builds a topology with three members, one partition with two in-sync copies, and a write quorum of 2.
fn topology() -> Topology {
    let member = |number: u32| Member {
        id: MemberId(number),
        name: MemberName::from(format!("node-{number}").as_str()),
        generation: Generation(1),
        state: MemberState::Active,
        has_vote: true,
        client_port: 3320,
        peer_port: 3322,
        zone: String::new(),
        machine: String::new(),
        is_arbiter: false,
        has_volume: false,
        past: Past::default(),
        protocols: ProtocolRange::SUPPORTED,
    };
    first_topology(
        Topology {
            cluster: ClusterId(1),
            ballot: Ballot { counter: 1, proposer: 1 },
            hash_seed: 7,
            live: LiveSettings { write_quorum: 2, ..LiveSettings::default() },
            quorum: 2,
            next_member: 3,
            members: (0..3).map(member).collect(),
            partitions: vec![Assignment::default()],
            closed: false,
            queued_builds: 0,
        },
        MaxVoters::default(),
    )
}

#[test]
fn a_topology_that_only_continues_a_move_can_wait_and_no_other_one() {
    let topology = topology();
    let at = Millis(1000);
    let mut coordinator = Coordinator::new(at);
    let moves = |member| {
        let partition = Partition(0);
        let epoch = topology.partitions[0].epoch;
        let copy_id = CopyId { partition, epoch, member: MemberId(member), since: 1 };
        CoordinatorInput { in_sync: [copy_id].into(), ..CoordinatorInput::default() }
    };
    assert!(!coordinator.can_wait(&topology, &moves(2), at), "nothing was proposed yet");
    coordinator.proposed_for(moves(1), at);
    assert!(coordinator.can_wait(&topology, &moves(2), Millis(at.0 + MOVE_INTERVAL - 1)));
    assert!(!coordinator.can_wait(&topology, &moves(2), Millis(at.0 + MOVE_INTERVAL)));
    let down = CoordinatorInput { down: [(MemberName::from("node-2"), Generation(1))].into(), ..moves(2) };
    assert!(!coordinator.can_wait(&topology, &down, at));
    let mut leaving = topology.clone();
    leaving.members[2].state = MemberState::Leaving(Intent::Depart);
    assert!(!coordinator.can_wait(&leaving, &moves(2), at));
    let mut short = topology.clone();
    short.partitions[0].copies[1].sync_state = SyncState::Building;
    assert!(!coordinator.can_wait(&short, &moves(2), at), "writes wait for that copy");
    short.live.write_quorum = 1;
    let completed = moves(short.partitions[0].copies[1].member.0);
    assert!(coordinator.can_wait(&short, &completed, at));
    short.queued_builds = 1;
    assert!(coordinator.can_wait(&short, &CoordinatorInput::default(), at));
    assert!(!coordinator.can_wait(&short, &completed, at), "the next build can start");
}

fn hello(name: &MemberName, generation: u64) -> Hello {
    Hello {
        cluster_name: "test".to_owned(),
        name: name.clone(),
        generation: Generation(generation),
        client_port: 3320,
        peer_port: 3322,
        environment: "lan".to_owned(),
        default_map: "map".to_owned(),
        factor: 2,
        partitions: 1,
        zone: String::new(),
        machine: String::new(),
        is_arbiter: false,
        has_volume: false,
        rejoins: 0,
        loading: false,
        topology: None,
        joining: true,
        protocols: ProtocolRange::SUPPORTED,
        saved: SavedState::default(),
        cluster_age: 0,
        served_lately: false,
    }
}

/// A slow link delivered the hello after the next generation had become a member.
#[test]
fn the_late_hello_of_a_replaced_generation_is_ignored() {
    let before = topology();
    let at = Millis(1000);
    let name = &before.members[1].name;
    let mut after = before.clone();
    after.members[1].generation = Generation(2);
    let mut handshakes = Handshakes::default();
    handshakes.admitted(Some(&before), &after, at);
    handshakes.accept(name, hello(name, 1), at);
    assert!(handshakes.joiners(at).is_empty());
    handshakes.accept(name, hello(name, 3), at);
    assert_eq!(handshakes.joiners(at)[name].generation, Generation(3));
}

#[test]
fn a_removed_member_is_missed_by_nobody_until_another_process_of_its_name_says_hello() {
    let before = topology();
    let at = Millis(1000);
    let name = &before.members[2].name;
    let mut after = before.clone();
    after.members.truncate(2);
    let mut handshakes = Handshakes::default();
    handshakes.accept(name, hello(name, 1), at);
    handshakes.admitted(Some(&before), &after, at);
    assert!(handshakes.is_removed(name) && !handshakes.is_removed(&before.members[1].name));
    assert!(!handshakes.is_forgotten(name, Millis(9_000)), "it has to learn that it was removed");
    assert!(handshakes.is_forgotten(name, Millis(11_000)));
    handshakes.accept(name, hello(name, 1), Millis(12_000));
    assert!(handshakes.is_removed(name) && !handshakes.is_forgotten(name, Millis(20_000)), "it still runs");
    handshakes.accept(name, hello(name, 2), Millis(30_000));
    assert!(!handshakes.is_removed(name));
    handshakes.admitted(Some(&before), &after, at);
    handshakes.admitted(Some(&after), &before, at);
    assert!(!handshakes.is_removed(name), "it is a member again");
}

/// A delayed hello has admitted a process that had already exited, while a newer process of its name runs.
#[test]
fn a_member_that_never_ran_is_told_from_one_that_just_started() {
    let mut topology = topology();
    let mut heartbeats = Heartbeats::default();
    let name = topology.members[1].name.clone();
    topology.members[1].generation = Generation(2);
    let mut handshakes = Handshakes::default();
    handshakes.accept(&name, hello(&name, 2), Millis(5_000));
    let mut never_ran = |generation, now| {
        heartbeats.answer(&name, Generation(generation), Millis(now), Millis(0), false);
        handshakes.never_ran_since(&topology.members[1], heartbeats.get(&name).expect("a contact"))
    };
    assert!(!never_ran(1, 4_000) && !never_ran(1, 14_999), "these may be the last messages of its predecessor");
    assert!(never_ran(1, 15_000));
    assert!(!never_ran(2, 15_001) && !never_ran(1, 15_002), "it has just been heard");
}

#[test]
fn an_old_verdict_does_not_remove_a_member_that_others_hear() {
    let topology = topology();
    let timing = Environment::Lan.timing();
    let name = |number: usize| topology.members[number].name.clone();
    for heard in [true, false] {
        let mut reachability = Reachability::new(name(0), timing, Millis(0));
        reachability.detected(&name(2), Generation(1), Verdict::Down);
        reachability.heartbeats.answer(&name(2), Generation(1), Millis(1), Millis(0), true);
        let mut down = std::collections::BTreeSet::new();
        for tick in 0..50 {
            let now = Millis(tick * 100);
            let silent = if heard { vec![] } else { vec![MemberId(2)] };
            let heartbeat = Heartbeat {
                accepted: Ballot::default(),
                committed: Ballot::default(),
                report: MemberReport::default(),
                silent,
                path: Path::Direct,
            };
            reachability.heartbeats.heartbeat(&name(1), Generation(1), heartbeat, now);
            down = reachability.down(&topology, &Handshakes::default(), now);
        }
        assert_eq!(down.is_empty(), heard, "{down:?}");
    }
}

/// A single member needs no lease, so leases can't show whether the joiner still runs.
#[test]
fn a_member_that_dies_while_it_joins_a_single_one_is_down() {
    let mut topology = topology();
    topology.members.truncate(2);
    topology.members[1].state = MemberState::Joining;
    topology.members[1].has_vote = false;
    topology.quorum = 1;
    let own = topology.members[0].name.clone();
    let lost = topology.members[1].name.clone();
    let mut reachability = Reachability::new(own, Environment::Lan.timing(), Millis(0));
    reachability.detected(&lost, Generation(1), Verdict::Down);
    let mut down = |at| reachability.down(&topology, &Handshakes::default(), at);
    assert!(down(Millis(0)).is_empty(), "it has only begun to listen");
    assert!(down(Millis(5000)).contains(&(lost, Generation(1))));
}
