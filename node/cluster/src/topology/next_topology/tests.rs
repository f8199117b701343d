use proptest::prelude::*;

use super::*;
use crate::{
    membership::member::Past,
    topology::{Ballot, ClusterId, difference::Difference, memory_map::Size},
};

fn joiner(generation: u64, zone: &str) -> Joiner {
    Joiner {
        generation: Generation(generation),
        client_port: 3320,
        peer_port: 3322,
        zone: zone.to_owned(),
        machine: String::new(),
        is_arbiter: false,
        has_volume: false,
        protocols: ProtocolRange::SUPPORTED,
    }
}

/// A cluster in which every proposed topology is committed immediately.
struct Cluster {
    topology: Topology,
    /// Number of copies added so far. `roles_moved` counts handovers to an existing copy.
    copies_moved: usize,
    roles_moved: usize,
    recently_started: BTreeSet<MemberId>,
}

impl Cluster {
    fn new(members: u32, zones: u32, partitions: usize, factor: u32) -> Self {
        let zone = |number: u32| if zones == 0 { String::new() } else { format!("zone-{}", number % zones) };
        let member = |number: u32| Member {
            id: MemberId(number),
            name: name(number),
            generation: Generation(u64::from(number)),
            state: MemberState::Active,
            has_vote: true,
            client_port: 3320,
            peer_port: 3322,
            zone: zone(number),
            machine: String::new(),
            is_arbiter: false,
            has_volume: false,
            past: Past::default(),
            protocols: ProtocolRange::SUPPORTED,
        };
        let live = LiveSettings { factor, ..LiveSettings::default() };
        let topology = first_topology(
            Topology {
                cluster: ClusterId(1),
                ballot: Ballot { counter: 1, proposer: 1 },
                hash_seed: 7,
                live,
                quorum: 1,
                next_member: members,
                members: (0..members).map(member).collect(),
                partitions: vec![Assignment::default(); partitions],
                closed: false,
                queued_builds: 0,
            },
            MaxVoters::default(),
        );
        Self { topology, copies_moved: 0, roles_moved: 0, recently_started: BTreeSet::new() }
    }

    /// Commits topologies until nothing is left to do. Every copy that is being built gets in sync.
    fn settle(&mut self, joiners: &BTreeMap<MemberName, Joiner>) {
        for _ in 0..10_000 {
            let building = |copy: &&Copy| !copy.in_sync();
            let claims = self.topology.partitions.iter().enumerate().flat_map(|(number, assignment)| {
                let copies = assignment.copies.iter().filter(building);
                copies.map(move |copy| copy_id(Partition(number as u16), assignment, *copy))
            });
            let input = CoordinatorInput {
                joiners: joiners.clone(),
                caught_up: self.topology.in_state(MemberState::Joining).map(|member| member.id).collect(),
                in_sync: claims.collect(),
                recently_started: self.recently_started.clone(),
                votes_may_move: true,
                ..CoordinatorInput::default()
            };
            let counter = self.topology.ballot.counter + 1;
            let Some(mut next) = next_topology(&self.topology, &input, counter, BaseState::Committed) else { return };
            next.ballot.counter = counter;
            let difference = Difference::between(&self.topology, &next).expect("a difference");
            assert_eq!(difference.apply(&self.topology).as_ref(), Some(&next));
            for (before, after) in self.topology.partitions.iter().zip(&next.partitions) {
                self.copies_moved += after.copies.iter().filter(|copy| !before.holds(copy.member)).count();
                self.roles_moved += usize::from(before.primary() != after.primary());
            }
            self.topology = next;
        }
        panic!("topologies without end");
    }

    fn led_by(&self, id: MemberId) -> usize {
        self.topology.partitions.iter().filter(|assignment| assignment.primary() == Some(id)).count()
    }

    fn held_by(&self, name: &MemberName) -> usize {
        let id = self.topology.named(name).map(|member| member.id).expect("a member");
        self.topology.partitions.iter().filter(|assignment| assignment.holds(id)).count()
    }
}

fn name(number: u32) -> MemberName {
    MemberName::from(format!("member-{number}").as_str())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Checks the total cost of a join over all its topologies (rule T9, placement). `members` includes the joiner.
    #[test]
    fn a_join_moves_no_more_copies_than_a_share_and_a_tenth(
        members in 2..=50_u32,
        factor in 1..=3_u32,
        partitions in prop::sample::select(vec![16_usize, 64, 256]),
    ) {
        let mut cluster = Cluster::new(members - 1, 0, partitions, factor);
        cluster.settle(&BTreeMap::new());
        prop_assert_eq!(cluster.copies_moved, 0, "a cluster at rest");
        cluster.settle(&BTreeMap::from([(name(members), joiner(1000, ""))]));
        let copies = partitions * factor.min(members) as usize;
        let bound = copies.div_ceil(members as usize).max(copies * 11 / (10 * members as usize));
        prop_assert!(cluster.copies_moved <= bound, "{} copies moved, more than {bound}", cluster.copies_moved);
        // The joiner must hold at least its share, rounded down.
        prop_assert!(cluster.held_by(&name(members)) >= copies / members as usize);
        prop_assert!(cluster.roles_moved <= partitions);
    }

    #[test]
    fn no_two_copies_share_a_zone_while_there_are_enough_after_any_join(
        members in 3..=24_u32,
        zones in 1..=4_u32,
        factor in 2..=3_u32,
        joins in 0..4_u32,
    ) {
        let members = members - members % zones;
        prop_assume!(members >= zones && members >= factor);
        let mut cluster = Cluster::new(members, zones, 64, factor);
        for number in members..members + joins * zones {
            cluster.settle(&BTreeMap::from([(name(number), joiner(1000, &format!("zone-{}", number % zones)))]));
        }
        let zone = |id: MemberId| cluster.topology.member(id).map(|member| member.zone.clone());
        for assignment in &cluster.topology.partitions {
            let used: BTreeSet<Option<String>> = assignment.copies.iter().map(|copy| zone(copy.member)).collect();
            prop_assert_eq!(used.len() as u32, factor.min(zones), "{:?}", assignment);
        }
    }
}

/// A request to the coordinator for one topology.
#[derive(Clone, Copy, Debug)]
enum Ask {
    Demotion(u32, Demotion),
    InSync(u32),
    WriteQuorum(u32),
    Ends(u32),
    /// No missing member is waited for any longer.
    GiveUp,
}

/// Returns the topology after these requests, for one partition on members 0, 1 and so on, with member 0 as primary.
fn after(factor: u32, write_quorum: u32, topologies: &[&[Ask]]) -> Topology {
    let mut topology = Cluster::new(3, 0, 1, factor).topology;
    topology.live.write_quorum = write_quorum;
    topology.partitions[0].copies.sort_by_key(|copy| copy.member);
    for asked in topologies {
        let assignment = topology.partitions[0].clone();
        let claimed = |id: u32| {
            let copy = assignment.copies.iter().find(|copy| copy.member == MemberId(id)).expect("a copy");
            copy_id(Partition(0), &assignment, *copy)
        };
        let mut input = CoordinatorInput::default();
        for ask in *asked {
            match ask {
                Ask::Demotion(id, lost) => drop(input.lost.insert(claimed(*id), *lost)),
                Ask::InSync(id) => drop(input.in_sync.insert(claimed(*id))),
                Ask::WriteQuorum(write_quorum) => {
                    let generation = topology.live.generation + 1;
                    input.live = Some(LiveSettings { generation, write_quorum: *write_quorum, ..topology.live });
                }
                Ask::GiveUp => input
                    .overdue
                    .restore
                    .extend(topology.members.iter().filter(|member| !member.state.is_live()).map(|member| member.id)),
                Ask::Ends(id) => drop(input.down.insert((name(*id), Generation(u64::from(*id))))),
            }
        }
        let counter = topology.ballot.counter + 1;
        topology = next_topology(&topology, &input, counter, BaseState::Committed).expect("something changes");
        topology.ballot.counter = counter;
    }
    topology
}

/// Whether the partition started empty in the topology.
fn started_empty(topology: &Topology) -> bool {
    topology.partitions[0].copies[0].since == topology.ballot.counter
}

#[test]
fn a_copy_without_which_no_write_was_acknowledged_follows_its_primary() {
    use Ask::{Demotion as Gone, Ends, InSync};
    use Demotion::Silent;
    let ends: &[Ask] = &[Ends(0)];
    let cases: [(u32, u32, &[&[Ask]], u32); 5] = [
        (2, 2, &[&[Gone(1, Silent)], ends], 1),
        // Of several eligible copies, the one that was in sync last is promoted.
        (3, 3, &[&[Gone(1, Silent)], &[Gone(2, Silent)], ends], 2),
        (3, 3, &[&[Gone(2, Silent)], &[Gone(1, Silent)], ends], 1),
        // An in-sync copy takes precedence.
        (3, 3, &[&[Gone(1, Silent)], ends], 2),
        // A copy may get in sync again, and then fall out again.
        (2, 2, &[&[Gone(1, Silent)], &[InSync(1)], &[Gone(1, Silent)], ends], 1),
    ];
    for (factor, write_quorum, topologies, successor) in cases {
        let topology = after(factor, write_quorum, topologies);
        assert_eq!(topology.partitions[0].primary(), Some(MemberId(successor)), "{topologies:?}");
        assert!(!started_empty(&topology), "{topologies:?}");
    }
}

#[test]
fn a_copy_without_which_a_write_may_have_been_acknowledged_is_never_promoted() {
    use Ask::{Demotion as Gone, Ends, InSync, WriteQuorum};
    use Demotion::{Diverged, Silent};
    let cases: [(u32, u32, &[&[Ask]]); 6] = [
        // The primary alone is enough.
        (2, 1, &[&[Gone(1, Silent)], &[Ends(0)]]),
        // Enough others were in sync, in the same topology or in a later one.
        (3, 2, &[&[Gone(1, Silent)], &[Ends(0), Ends(2)]]),
        (3, 2, &[&[Gone(1, Silent), Gone(2, Silent)], &[InSync(2)], &[Ends(0), Ends(2)]]),
        (3, 2, &[&[Gone(1, Silent), Gone(2, Silent)], &[InSync(2)], &[Gone(2, Diverged)], &[Ends(0), Ends(2)]]),
        // The write quorum was lowered.
        (2, 2, &[&[Gone(1, Silent)], &[WriteQuorum(1)], &[Ends(0)]]),
        // A diverged copy may not have what it confirmed.
        (2, 2, &[&[Gone(1, Diverged)], &[Ends(0)]]),
    ];
    for (factor, write_quorum, topologies) in cases {
        let waiting = after(factor, write_quorum, topologies);
        assert!(!waiting.is_held(&waiting.partitions[0]), "{topologies:?}");
        let given_up = [topologies, &[&[Ask::GiveUp]]].concat();
        assert!(started_empty(&after(factor, write_quorum, &given_up)), "{topologies:?}");
    }
}

#[test]
fn copies_without_which_writes_are_refused_are_built_all_at_once_and_others_a_few_at_a_time() {
    for write_quorum in [1, 2] {
        let mut topology = Cluster::new(3, 0, 256, 2).topology;
        topology.live.write_quorum = write_quorum;
        let lost = topology.partitions.iter().filter(|assignment| assignment.holds(MemberId(2))).count();
        let builds = if write_quorum == 2 { lost } else { 2 * capacity::MAX_BUILDS_PER_MEMBER };
        let input =
            CoordinatorInput { down: BTreeSet::from([(name(2), Generation(2))]), ..CoordinatorInput::default() };
        let next = next_topology(&topology, &input, 2, BaseState::Committed).expect("something changes");
        let copies = next.partitions.iter().flat_map(|assignment| &assignment.copies);
        assert_eq!(copies.filter(|copy| copy.sync_state == SyncState::Building).count(), builds);
        let short = next.partitions.iter().filter(|assignment| assignment.copies.len() < write_quorum as usize);
        assert_eq!(short.count(), 0);
    }
}

/// Plans the next topology for partitions of one size. Member 0 has memory for none, and the others for all.
fn with_a_full_member(topology: &Topology, size: Size) -> Topology {
    let sizes = [(Partition(0), size)].into();
    let budgets = [(0, 1), (1, 1 << 20), (2, 1 << 20)].map(|(id, bytes)| (MemberId(id), bytes)).into();
    let input = CoordinatorInput { memory: Arc::new(MemoryMap::new(sizes, budgets)), ..CoordinatorInput::default() };
    next_topology(topology, &input, 2, BaseState::Committed).expect("something changes")
}

#[test]
fn a_drain_builds_its_copies_where_they_fit() {
    let mut topology = Cluster::new(3, 0, 16, 1).topology;
    topology.members[2].state = MemberState::Leaving(Intent::Depart);
    let next = with_a_full_member(&topology, Size { bytes: 1000, ..Size::default() });
    let drained = next.partitions.iter().filter(|assignment| assignment.holds(MemberId(2)));
    assert_eq!(drained.map(|assignment| assignment.holds(MemberId(1))).min(), Some(true));
}

#[test]
fn pinned_copies_that_no_longer_fit_on_their_home_are_built_elsewhere() {
    let mut topology = Cluster::new(3, 0, 16, 2).topology;
    for assignment in topology.partitions.iter_mut().filter(|assignment| assignment.holds(MemberId(0))) {
        assignment.copies.retain(|copy| copy.member != MemberId(0));
        assignment.reserved.push(MemberId(0));
    }
    let next = with_a_full_member(&topology, Size { bytes: 1000, protected_bytes: 1000, pinned_bytes: 1000, keys: 1 });
    assert!(next.partitions.iter().all(|assignment| assignment.holds(MemberId(1)) && assignment.holds(MemberId(2))));
}

#[test]
fn no_primary_is_handed_to_a_start_that_does_not_consent_yet() {
    let mut cluster = Cluster::new(2, 0, 16, 2);
    cluster.settle(&BTreeMap::new());
    let joiners = BTreeMap::from([(name(3), joiner(1000, ""))]);
    let id = MemberId(cluster.topology.next_member);
    cluster.recently_started = BTreeSet::from([id]);
    cluster.settle(&joiners);
    assert!(cluster.held_by(&name(3)) > 0);
    assert_eq!((cluster.led_by(id), cluster.roles_moved), (0, 0));
    cluster.recently_started.clear();
    cluster.settle(&joiners);
    assert_eq!((cluster.led_by(id), cluster.roles_moved), (16 / 3, 16 / 3));
}

/// As a member that is down, the joiner would count toward the cluster's size (rule T6, generations).
#[test]
fn a_member_that_dies_while_it_joins_is_removed() {
    let before = Cluster::new(2, 0, 4, 2).topology;
    let joins = CoordinatorInput { joiners: [(name(2), joiner(2, ""))].into(), ..CoordinatorInput::default() };
    let joining = next_topology(&before, &joins, 2, BaseState::Committed).expect("the joiner is admitted");
    let dies = CoordinatorInput { down: [(name(2), Generation(2))].into(), ..CoordinatorInput::default() };
    let after = next_topology(&joining, &dies, 3, BaseState::Committed).expect("the joiner's failure is recorded");
    assert_eq!(after.members, before.members);
    assert_eq!(after.quorum, before.quorum);
}

#[test]
fn a_leaving_member_is_drained_only_after_its_handover() {
    for intent in [Intent::Restart, Intent::Depart] {
        let mut cluster = Cluster::new(3, 0, 16, 2);
        cluster.topology.members[2].state = MemberState::Leaving(intent);
        assert!(!drained(&cluster.topology, MemberId(2)));
        cluster.settle(&BTreeMap::new());
        assert!(drained(&cluster.topology, MemberId(2)));
    }
}
