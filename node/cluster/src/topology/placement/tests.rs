//! The invariants of placement, checked over random histories of members and zones.

use proptest::prelude::*;

use super::*;
use crate::topology::{Copy, SyncState};

const SEED: u64 = 7;

/// A cluster that grows and shrinks: its members by `zone` or `zone/machine`, and a topology with all copies in sync.
#[derive(Clone, Debug)]
struct Cluster {
    members: Vec<(MemberId, String)>,
    next: u32,
    factor: u32,
    topology: Vec<Assignment>,
}

impl Cluster {
    fn new(partitions: usize, factor: u32) -> Self {
        Self { members: Vec::new(), next: 1, factor, topology: vec![Assignment::default(); partitions] }
    }

    fn of(partitions: usize, factor: u32, zones: &[&str]) -> Self {
        let mut cluster = Self::new(partitions, factor);
        for zone in zones {
            cluster.join(zone);
        }
        cluster.settle();
        cluster
    }

    fn join(&mut self, zone: &str) {
        self.members.push((MemberId(self.next), zone.to_owned()));
        self.next += 1;
    }

    fn leave(&mut self, index: usize) -> MemberId {
        self.members.remove(index % self.members.len()).0
    }

    fn seats(&self) -> Vec<Seat<'_>> {
        let seats = self.members.iter().map(|(id, place)| (*id, place.split_once('/').unwrap_or((place, ""))));
        seats.map(|(id, (zone, machine))| Seat { id, zone, machine }).collect()
    }

    fn target(&self) -> Target {
        place(&self.seats(), &self.topology, self.factor, SEED)
    }

    /// Applies the target, and returns how many copies had to be built.
    fn settle(&mut self) -> usize {
        let target = self.target();
        let moves = moves(&self.topology, &target);
        self.topology = topology(&target);
        moves
    }

    fn copies(&self) -> usize {
        (self.factor as usize).min(self.members.len())
    }

    /// The most copies that one member may hold, according to rule T9 (placement).
    fn cap(&self, units_a_partition: usize) -> usize {
        let units = self.topology.len() * units_a_partition;
        let members = self.members.len();
        units.div_ceil(members).max(units * 11 / (members * 10))
    }

    fn held(&self, member: MemberId) -> usize {
        self.topology.iter().filter(|assignment| assignment.holds(member)).count()
    }

    fn led(&self, member: MemberId) -> usize {
        self.topology.iter().filter(|assignment| assignment.primary() == Some(member)).count()
    }

    fn zones(&self) -> Vec<usize> {
        let mut sizes = std::collections::BTreeMap::new();
        for (id, zone) in &self.members {
            let name = if zone.is_empty() { id.to_string() } else { zone.clone() };
            *sizes.entry(name).or_insert(0) += 1;
        }
        sizes.into_values().collect()
    }

    /// Whether each partition can have its copies in different zones without breaking a cap.
    fn is_separable(&self) -> bool {
        let cap = self.cap(self.copies()).min(self.copies() * self.cap(1));
        let capacity: usize = self.zones().iter().map(|size| (size * cap).min(self.topology.len())).sum();
        capacity >= self.topology.len() * self.copies()
    }

    fn shared_zones(&self) -> usize {
        let zone = |id: MemberId| &self.members.iter().find(|member| member.0 == id).unwrap().1;
        let shared = |assignment: &Assignment| {
            let zones: Vec<_> = assignment.copies.iter().map(|copy| zone(copy.member)).collect();
            (1..zones.len()).filter(|&at| !zones[at].is_empty() && zones[..at].contains(&zones[at])).count()
        };
        self.topology.iter().map(shared).sum()
    }

    fn check(&self) {
        for (partition, assignment) in self.topology.iter().enumerate() {
            assert_eq!(assignment.copies.len(), self.copies(), "copies of partition {partition}");
            for (at, copy) in assignment.copies.iter().enumerate() {
                assert!(self.members.iter().any(|member| member.0 == copy.member), "{} has no seat", copy.member);
                assert!(!assignment.copies[..at].iter().any(|other| other.member == copy.member), "twice on one");
            }
        }
        for &(id, _) in &self.members {
            assert!(self.held(id) <= self.cap(self.copies()), "{id} holds {}", self.held(id));
            assert!(self.led(id) <= self.cap(1), "{id} leads {}", self.led(id));
        }
        assert!(!self.is_separable() || self.shared_zones() == 0, "{} in one zone", self.shared_zones());
        assert_eq!(topology(&self.target()), self.topology, "a second placement moves something");
    }
}

fn assignment(copies: &[(u32, bool)]) -> Assignment {
    let mark = |in_sync| if in_sync { SyncState::InSync } else { SyncState::Building };
    let copy = |&(id, in_sync)| Copy::new(MemberId(id), mark(in_sync), 0);
    Assignment { copies: copies.iter().map(copy).collect(), ..Assignment::default() }
}

fn topology(target: &Target) -> Vec<Assignment> {
    let row = |copies: &Vec<MemberId>| assignment(&copies.iter().map(|id| (id.0, true)).collect::<Vec<_>>());
    target.iter().map(row).collect()
}

fn moves(before: &[Assignment], target: &Target) -> usize {
    let new = |(row, copies): (&Assignment, &Vec<MemberId>)| copies.iter().filter(|&&id| !row.holds(id)).count();
    before.iter().zip(target).map(new).sum()
}

#[derive(Clone, Debug)]
enum Step {
    Join(String),
    Leave(usize),
    Factor(u32),
}

fn step(zones: usize) -> impl Strategy<Value = Step> {
    let zone = (0..zones).prop_map(|zone| Step::Join(format!("z{zone}")));
    let unknown = Just(Step::Join(String::new()));
    let join = if zones == 0 { unknown.boxed() } else { zone.boxed() };
    prop_oneof![3 => join, 2 => (0..1000_usize).prop_map(Step::Leave), 1 => (1..=3_u32).prop_map(Step::Factor)]
}

/// Generates a cluster of 2 to 50 members, and up to ten changes.
fn history(zones: usize) -> impl Strategy<Value = (Cluster, Vec<Step>)> {
    let start = (prop::sample::select(vec![16, 64, 256]), 1..=3_u32, prop::collection::vec(0..zones.max(1), 2..=50));
    let cluster = start.prop_map(move |(partitions, factor, members)| {
        let mut cluster = Cluster::new(partitions, factor);
        for zone in members {
            cluster.join(&if zones == 0 { String::new() } else { format!("z{zone}") });
        }
        cluster.settle();
        cluster
    });
    (cluster, prop::collection::vec(step(zones), 1..=10))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn caps_and_move_bounds_hold_through_any_history((mut cluster, steps) in history(0)) {
        cluster.check();
        for step in steps {
            match step {
                Step::Join(zone) => {
                    cluster.join(&zone);
                    let moves = cluster.settle();
                    let bound = cluster.cap(cluster.copies());
                    prop_assert!(moves <= bound, "a join moves {moves} copies, more than {bound}");
                }
                Step::Leave(index) if cluster.members.len() > 1 => {
                    let leaver = cluster.leave(index);
                    let held = cluster.held(leaver);
                    let moves = cluster.settle();
                    // With few partitions, a member may already hold all of the leaver's partitions, and must get its
                    // share from others.
                    let bound = held + usize::from(cluster.topology.len() == 16);
                    prop_assert!(moves <= bound, "a leave moves {moves} copies, more than {bound}");
                }
                Step::Leave(_) => {}
                Step::Factor(factor) => {
                    cluster.factor = factor;
                    cluster.settle();
                }
            }
            cluster.check();
        }
    }

    #[test]
    fn zones_are_separated_through_any_history((mut cluster, steps) in (1..=5_usize).prop_flat_map(history)) {
        cluster.check();
        for step in steps {
            match step {
                Step::Join(zone) => cluster.join(&zone),
                Step::Leave(index) if cluster.members.len() > 1 => drop(cluster.leave(index)),
                Step::Leave(_) => {}
                Step::Factor(factor) => cluster.factor = factor,
            }
            cluster.settle();
            cluster.check();
        }
    }
}

/// A partition's copies on members 1 to 5, of which some may have no seat.
fn copies() -> impl Strategy<Value = Vec<(u32, bool)>> {
    let members = prop::sample::subsequence(vec![1_u32, 2, 3, 4, 5], 0..=4).prop_shuffle();
    (members, prop::collection::vec(any::<bool>(), 4))
        .prop_map(|(members, in_sync)| members.into_iter().zip(in_sync).collect())
}

/// All ways to take `count` of `items`.
fn choices<T: Clone>(items: &[T], count: usize) -> Vec<Vec<T>> {
    match items.split_first() {
        _ if count == 0 => vec![Vec::new()],
        None => Vec::new(),
        Some((first, rest)) => {
            let with = choices(rest, count - 1).into_iter().map(|tail| [vec![first.clone()], tail].concat());
            with.chain(choices(rest, count)).collect()
        }
    }
}

/// All ways to take one item of each list.
fn combinations<T: Clone>(lists: &[Vec<T>]) -> Vec<Vec<T>> {
    let extend = |all: Vec<Vec<T>>, list: &Vec<T>| {
        all.iter().flat_map(|head| list.iter().map(|item| [head.clone(), vec![item.clone()]].concat())).collect()
    };
    lists.iter().fold(vec![Vec::new()], extend)
}

/// Sum of 1 to `count`.
fn rising(count: usize) -> usize {
    count * (count + 1) / 2
}

/// Units above `cap`, below `floor` and above `floor`, over all members.
fn unevenness(cluster: &Cluster, holders: &[Vec<MemberId>], floor: usize, cap: usize) -> [usize; 3] {
    let load = |id: MemberId| holders.iter().flatten().filter(|&&holder| holder == id).count();
    let loads: Vec<usize> = cluster.members.iter().map(|member| load(member.0)).collect();
    let sum = |excess: &dyn Fn(usize) -> usize| loads.iter().map(|&load| rising(excess(load))).sum();
    [
        sum(&|load| load.saturating_sub(cap)),
        sum(&|load| floor.saturating_sub(load)),
        sum(&|load| load.saturating_sub(floor)),
    ]
}

/// Scores an arrangement of copies, most important criterion first. Lower is better.
fn score_of_copies(cluster: &Cluster, holders: &[Vec<MemberId>]) -> [usize; 7] {
    let units = cluster.topology.len() * cluster.copies();
    let cap = cluster.cap(cluster.copies());
    let cap = cap.min(cluster.copies() * cluster.cap(1));
    let [above, below, uneven] = unevenness(cluster, holders, units / cluster.members.len(), cap);
    let seats = cluster.seats();
    let seat = |id: MemberId| *seats.iter().find(|seat| seat.id == id).unwrap();
    let [mut on_machine, mut together, mut moves, mut choice] = [0; 4];
    for (row, holders) in cluster.topology.iter().zip(holders) {
        let pairs = choices(holders, 2);
        let sharing = |shared| pairs.iter().filter(|ids| seat(ids[0]).shared_with(seat(ids[1])) >= shared).count();
        on_machine += sharing(Shared::Machine);
        together += sharing(Shared::Zone);
        for &holder in holders {
            match row.copies.iter().position(|copy| copy.member == holder) {
                None => moves += 1,
                Some(0) => {}
                Some(at) => choice += if row.copies[at].in_sync() { 2 } else { 3 },
            }
        }
    }
    [above, on_machine, together, below, moves, choice, uneven]
}

/// Scores a choice of primaries. Lower is better.
fn score_of_primaries(cluster: &Cluster, primaries: &[MemberId]) -> [usize; 5] {
    let holders: Vec<Vec<MemberId>> = primaries.iter().map(|&primary| vec![primary]).collect();
    let floor = primaries.len() / cluster.members.len();
    let [above, below, uneven] = unevenness(cluster, &holders, floor, cluster.cap(1));
    let [mut to_fill, mut handovers] = [0; 2];
    for (row, &primary) in cluster.topology.iter().zip(primaries) {
        match row.copies.iter().position(|copy| copy.member == primary) {
            Some(0) => {}
            Some(at) if row.copies[at].in_sync() => handovers += 1,
            Some(_) => to_fill += 1,
            None => to_fill += 2,
        }
    }
    [above, below, to_fill, handovers, uneven]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn nothing_better_exists(
        zones in prop::collection::vec(prop::sample::select(vec!["", "/1", "a", "a/2", "a/3", "b/4"]), 1..=4),
        factor in 1..=3_u32,
        rows in prop::collection::vec(copies(), 4),
    ) {
        let mut cluster = Cluster::new(0, factor);
        for zone in zones {
            cluster.join(zone);
        }
        cluster.topology = rows.iter().map(|row| assignment(row)).collect();
        let target = cluster.target();

        let ids: Vec<MemberId> = cluster.members.iter().map(|member| member.0).collect();
        let all = combinations(&vec![choices(&ids, cluster.copies()); rows.len()]);
        let best = all.iter().map(|holders| score_of_copies(&cluster, holders)).min();
        prop_assert_eq!(Some(score_of_copies(&cluster, &target)), best);
        prop_assert_eq!(best.unwrap()[0], 0, "above the cap");

        let primaries: Vec<MemberId> = target.iter().map(|copies| copies[0]).collect();
        let all = combinations(&target);
        let best = all.iter().map(|primaries| score_of_primaries(&cluster, primaries)).min();
        prop_assert_eq!(Some(score_of_primaries(&cluster, &primaries)), best);
        prop_assert_eq!(best.unwrap()[0], 0, "above the cap of primaries");
    }

    #[test]
    fn a_move_that_is_under_way_causes_no_others(
        (mut cluster, steps) in (0..=4_usize).prop_flat_map(history),
        done in prop::collection::vec((any::<bool>(), any::<bool>()), 256),
    ) {
        for step in steps {
            match step {
                Step::Join(zone) => cluster.join(&zone),
                Step::Leave(index) if cluster.members.len() > 1 => drop(cluster.leave(index)),
                Step::Leave(_) => {}
                Step::Factor(factor) => cluster.factor = factor,
            }
        }
        let target = cluster.target();
        let mut missing = moves(&cluster.topology, &target);
        for ((row, wanted), (begun, in_sync)) in cluster.topology.iter_mut().zip(&target).zip(done) {
            for &member in wanted.iter().filter(|_| begun) {
                if !row.holds(member) {
                    let mark = if in_sync { SyncState::InSync } else { SyncState::Building };
                    row.copies.push(Copy::new(member, mark, 0));
                    missing -= 1;
                }
            }
        }
        prop_assert_eq!(moves(&cluster.topology, &cluster.target()), missing);
    }
}

/// Returns the target of each partition's two copies, for three members with this current assignment.
fn copies_of_three_members(topology: Vec<Assignment>) -> Vec<Vec<u32>> {
    let mut cluster = Cluster::new(0, 2);
    for _ in 0..3 {
        cluster.join("");
    }
    cluster.topology = topology;
    cluster.target().iter().map(|copies| copies.iter().map(|member| member.0).collect()).collect()
}

#[test]
fn copies_that_are_in_sync_survive_a_lower_factor() {
    let target = copies_of_three_members(vec![
        assignment(&[(1, true), (2, false), (3, true)]),
        assignment(&[(2, true), (3, false), (1, true)]),
        assignment(&[(3, true), (1, false), (2, true)]),
    ]);
    assert_eq!(target, [[1, 3], [2, 1], [3, 2]]);
}

#[test]
fn primaries_stay_when_the_factor_changes() {
    let mut cluster = Cluster::of(256, 3, &[""; 7]);
    let primaries: Vec<_> = cluster.topology.iter().map(Assignment::primary).collect();
    for factor in [2, 1, 2, 3] {
        cluster.factor = factor;
        cluster.settle();
        cluster.check();
        assert_eq!(cluster.topology.iter().map(Assignment::primary).collect::<Vec<_>>(), primaries);
    }
}

#[test]
fn a_lost_primary_is_followed_by_a_copy_in_sync() {
    let target = copies_of_three_members(vec![
        assignment(&[(9, true), (1, false), (2, true)]),
        assignment(&[(9, true), (2, false), (3, true)]),
        assignment(&[(9, true), (3, false), (1, true)]),
    ]);
    assert_eq!(target, [[2, 1], [3, 2], [1, 3]]);
}

#[test]
fn a_joiner_takes_its_share_of_copies_and_primaries() {
    let mut cluster = Cluster::of(256, 3, &[""; 48]);
    cluster.join("");
    cluster.settle();
    let joiner = cluster.members[48].0;
    assert_eq!((cluster.held(joiner), cluster.led(joiner)), (256 * 3 / 49, 256 / 49));
}

#[test]
fn there_are_as_many_copies_as_members_when_the_factor_is_higher() {
    let mut cluster = Cluster::of(16, 3, &[""]);
    for copies in 1..=3 {
        assert!(cluster.topology.iter().all(|row| row.copies.len() == copies));
        cluster.check();
        cluster.join("");
        cluster.settle();
    }
    assert!(cluster.topology.iter().all(|row| row.copies.len() == 3));
}

/// Three members hold 34 partitions among themselves. That is within the cap for copies, but each may be primary of
/// only 11.
#[test]
fn copies_leave_room_for_the_cap_of_primaries() {
    let mut cluster = Cluster::new(0, 3);
    for _ in 0..20 {
        cluster.join("");
    }
    let apart = (0..176).map(|at| [0, 1, 2].map(|copy| (4 + (3 * at + copy) % 17, true)));
    let topology = std::iter::repeat_n([1, 2, 3].map(|id| (id, true)), 34).chain(apart);
    cluster.topology = topology.map(|copies| assignment(&copies)).collect();
    assert_eq!((cluster.cap(3), cluster.cap(1)), (34, 11));
    assert_eq!(cluster.settle(), 3);
    cluster.check();
}

#[test]
fn copies_are_on_different_machines_in_one_zone_in_two_and_without_any() {
    for (factor, places) in [
        (2, "a/1 a/1 a/2 a/2 a/3"),
        (2, "/1 /1 /2 /2 /3"),
        (3, "a/1 a/1 a/2 a/2 b/3 b/3 b/4 b/4"),
        (3, "a/1 a/1 a/1 a/2 a/2 a/3 a/3 a/4 b/5 b/5 b/6"),
    ] {
        // As placed by a release that knows no machines.
        let places: Vec<&str> = places.split(' ').collect();
        let mut cluster = Cluster::of(256, factor, &Vec::from_iter(places.iter().map(|it| &it[..it.len() - 2])));
        for (member, place) in cluster.members.iter_mut().zip(&places) {
            member.1 = (*place).to_owned();
        }
        cluster.settle();
        let [above_cap, on_one_machine, ..] = score_of_copies(&cluster, &cluster.target());
        assert_eq!((above_cap, on_one_machine, cluster.settle()), (0, 0, 0), "{places:?}");
    }
}

#[test]
fn without_seats_nobody_holds_anything() {
    let current = vec![assignment(&[(1, true)]), assignment(&[])];
    assert_eq!(place(&[], &current, 2, SEED), [vec![], vec![]]);
    assert!(place(&[Seat { id: MemberId(1), zone: "", machine: "" }], &[], 2, SEED).is_empty());
}

#[test]
fn the_order_of_seats_does_not_matter() {
    let cluster = Cluster::of(64, 2, &["a", "b", "", "c", "a"]);
    let mut seats = cluster.seats();
    seats.remove(1);
    let target = place(&seats, &cluster.topology, 3, SEED);
    seats.reverse();
    assert_eq!(place(&seats, &cluster.topology, 3, SEED), target);
}
