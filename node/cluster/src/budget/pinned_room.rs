//! By how much pinned entries may still grow (rule W15, pinned entries).

use std::collections::BTreeMap;

use mizuya_settings::memory::{PINNED_PERCENT, pinned_reserve_end};

use crate::{
    membership::member::MemberId,
    topology::{Assignment, Purpose, Topology, memory_map::percent_of},
};

/// Bytes by which pinned entries may grow. Negative if they are beyond their limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    pub(crate) normal: i64,
    /// For consumers, which must be able to store a popped item in another list.
    pub(crate) with_reserve: i64,
}

impl Room {
    pub(crate) const UNLIMITED: Self = Self { normal: i64::MAX, with_reserve: i64::MAX };

    /// Returns the room in a member's budget or in a quota.
    pub(crate) fn in_budget(pinned_bytes: u64, budget: u64) -> Self {
        Self { normal: left(pinned_bytes, budget), with_reserve: left(pinned_bytes, pinned_reserve_end(budget)) }
    }

    pub(crate) fn min(self, other: Self) -> Self {
        Self { normal: self.normal.min(other.normal), with_reserve: self.with_reserve.min(other.with_reserve) }
    }
}

fn left(bytes: u64, limit: u64) -> i64 {
    limit.min(i64::MAX as u64) as i64 - bytes as i64
}

/// A member's memory in bytes, as of its last heartbeat.
#[derive(Clone, Copy)]
pub(crate) struct MemberMemory {
    pub(crate) max_bytes: u64,
    pub(crate) budget: u64,
    pub(crate) pinned_bytes: u64,
}

/// The room of each partition: that of its fullest member.
#[derive(Default)]
pub(crate) struct Rooms {
    pub(crate) partitions: Vec<Room>,
    /// The other members, whose writes take from the same room.
    pub(crate) others: i64,
    /// The pinned bytes of the partitions of which this member is a home.
    pub(crate) own_bytes: u64,
}

impl Rooms {
    /// `size` returns a partition's pinned bytes. A copy counts with that size even if it is missing or being built.
    pub(crate) fn new(
        topology: &Topology,
        me: Option<MemberId>,
        size: impl Fn(usize) -> u64,
        memory: impl Fn(MemberId) -> MemberMemory,
    ) -> Self {
        let mut sums = BTreeMap::<MemberId, (u64, u64)>::new();
        for (partition, assignment) in topology.partitions.iter().enumerate() {
            for (member, is_home) in holders(assignment) {
                let (at_home, all) = sums.entry(member).or_default();
                *at_home += if is_home { size(partition) } else { 0 };
                *all += size(partition);
            }
        }
        let rooms_of = |(member, (at_home, all)): (&MemberId, &(u64, u64))| {
            let MemberMemory { max_bytes, budget, pinned_bytes } = memory(*member);
            // A member's own report also has the writes of primaries that this member doesn't hear.
            let as_stand_in = Room::in_budget(pinned_bytes.max(*all), budget);
            let as_home =
                as_stand_in.min(Room { normal: left(*at_home, percent_of(max_bytes, PINNED_PERCENT)), ..as_stand_in });
            (*member, [as_stand_in, as_home])
        };
        let members: BTreeMap<_, _> = sums.iter().map(rooms_of).collect();
        let room = |assignment| {
            let counted = holders(assignment).filter(|(id, _)| Some(*id) == me || !mutant!("full_replica_is_ignored"));
            counted.map(|(member, is_home)| members[&member][usize::from(is_home)]).fold(Room::UNLIMITED, Room::min)
        };
        Self {
            partitions: topology.partitions.iter().map(room).collect(),
            others: topology.size().saturating_sub(1) as i64,
            own_bytes: me.and_then(|me| sums.get(&me)).map_or(0, |(at_home, _)| *at_home),
        }
    }
}

/// Returns the members that have a copy or will get theirs back, and whether each is a home.
fn holders(assignment: &Assignment) -> impl Iterator<Item = (MemberId, bool)> {
    let is_home = |purpose| purpose == Purpose::Home || mutant!("stand_ins_take_pinned_memory");
    let copies = assignment.copies.iter().map(move |copy| (copy.member, is_home(copy.purpose)));
    let missing = assignment.reserved.iter().filter(|_| !mutant!("missing_copies_need_no_memory"));
    copies.chain(missing.map(|member| (*member, true)))
}
