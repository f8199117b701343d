//! What each member can still take, while one topology is planned (rule T9, placement; rule U1, spare copies).

use mizuya_settings::memory::pinned_reserve_end;

use std::collections::BTreeMap;

use crate::{
    membership::member::{MemberId, MemberState},
    topology::{
        Topology,
        memory_map::{BUILD_BELOW, MemoryMap, Size, percent_of},
        placement::{Seat, Shared},
    },
};

/// Maximum number of concurrent copy builds per member, so that the first copies are complete early. Copies that a
/// partition needs to accept writes are exempt.
pub(super) const MAX_BUILDS_PER_MEMBER: usize = 32;
/// The percentage of its budget that a full member's protected entries may take: eviction tolerates a small excess.
pub(super) const FULL: u64 = 103;

/// How full a new copy may make its member, in percent of the member's budget.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    /// All entries count, so none is evicted.
    AllEntries(u64),
    /// Ordinary entries may be evicted.
    ProtectedEntries(u64),
    /// All entries that aren't pinned may be evicted (rule W15, pinned entries).
    PinnedEntries,
    /// For a copy without entries.
    None,
}

#[derive(Clone, Copy, Default)]
struct Load {
    /// Includes the whole size of copies that are reserved, or still being built.
    size: Size,
    /// The pinned bytes of the copies that exist or are being built, without the reserved ones.
    pinned_bytes: u64,
    /// The size of all partitions of which the member is to be a home.
    target: Size,
    is_home: bool,
    copies: usize,
    builds: usize,
}

pub(super) struct Capacity<'a> {
    memory: &'a MemoryMap,
    loads: BTreeMap<MemberId, Load>,
}

impl<'a> Capacity<'a> {
    pub(super) fn new(topology: &Topology, memory: &'a MemoryMap) -> Self {
        let mut capacity = Self { memory, loads: BTreeMap::new() };
        for (partition, assignment) in topology.partitions.iter().enumerate() {
            for member in assignment.present_and_future_holders() {
                capacity.add_copy(member, partition);
            }
            for copy in &assignment.copies {
                capacity.add_pinned(copy.member, partition);
            }
            for copy in assignment.copies.iter().filter(|copy| !copy.in_sync()) {
                capacity.add_build(copy.member);
            }
        }
        capacity
    }

    /// Records the homes that each partition is to have.
    pub(super) fn set_target(&mut self, target: &[Vec<MemberId>]) {
        for (partition, homes) in target.iter().enumerate() {
            for home in homes {
                let load = self.loads.entry(*home).or_default();
                load.target = load.target + self.memory.size(partition);
                load.is_home = true;
            }
        }
    }

    fn load(&self, member: MemberId) -> Load {
        self.loads.get(&member).copied().unwrap_or_default()
    }

    pub(super) fn add_copy(&mut self, member: MemberId, partition: usize) {
        let load = self.loads.entry(member).or_default();
        load.size = load.size + self.memory.size(partition);
        load.copies += 1;
    }

    pub(super) fn add_pinned(&mut self, member: MemberId, partition: usize) {
        let load = self.loads.entry(member).or_default();
        load.pinned_bytes = load.pinned_bytes.saturating_add(self.memory.size(partition).pinned_bytes);
    }

    pub(super) fn remove_pinned(&mut self, member: MemberId, partition: usize) {
        let load = self.loads.entry(member).or_default();
        load.pinned_bytes = load.pinned_bytes.saturating_sub(self.memory.size(partition).pinned_bytes);
    }

    /// Whether the member's pinned entries have passed the point at which consumers' writes are refused and chunks are
    /// declined. Builds start only below its budget, so that none is built and cancelled in turn.
    pub(super) fn pins_too_much(&self, member: MemberId) -> bool {
        self.load(member).pinned_bytes > pinned_reserve_end(self.memory.budget(member))
    }

    /// Whether the member would have pinned entries with a copy of the partition.
    pub(super) fn would_pin(&self, member: MemberId, partition: usize) -> bool {
        self.load(member).pinned_bytes > 0 || self.memory.size(partition).pinned_bytes > 0
    }

    pub(super) fn add_build(&mut self, member: MemberId) {
        self.loads.entry(member).or_default().builds += 1;
    }

    pub(super) fn is_busy(&self, member: MemberId) -> bool {
        self.load(member).builds >= MAX_BUILDS_PER_MEMBER
    }

    /// Returns the limit for copies that the cluster didn't have before. If not all of them fit, the member must not be
    /// filled up: each eviction would make room for the next copy.
    pub(super) fn limit_for_more_copies(&self, home: MemberId) -> Limit {
        let all_fit = self.load(home).target.protected_bytes <= percent_of(self.memory.budget(home), FULL);
        Limit::ProtectedEntries(if all_fit || mutant!("evictions_make_room_for_more_copies") {
            FULL
        } else {
            BUILD_BELOW
        })
    }

    /// Returns the limit for the copies of a departing member. The operator or the user has accepted evictions if the
    /// total size exceeds the remaining memory. Even if the total fits, a large partition may fit on no member.
    pub(super) fn limit_for_drain(&self) -> Limit {
        let homes = || self.loads.iter().filter(|(_, load)| load.is_home);
        let total = homes().fold(Size::default(), |total, (_, load)| total + load.target);
        let budgets = homes().map(|(id, _)| self.memory.budget(*id)).fold(0, u64::saturating_add);
        if total.bytes <= percent_of(budgets, BUILD_BELOW) {
            Limit::AllEntries(FULL)
        } else if total.protected_bytes <= budgets {
            Limit::ProtectedEntries(FULL)
        } else {
            Limit::PinnedEntries
        }
    }

    pub(super) fn percent_used(&self, member: MemberId) -> u64 {
        self.load(member).size.bytes / percent_of(self.memory.budget(member), 1).max(1)
    }

    pub(super) fn fits(&self, member: MemberId, partition: usize, limit: Limit) -> bool {
        let size = self.load(member).size + self.memory.size(partition);
        let budget = self.memory.budget(member);
        let pinned = self.memory.size(partition).pinned_bytes;
        let pinned_fit = pinned == 0
            || self.load(member).pinned_bytes.saturating_add(pinned) <= self.memory.budget(member)
            || mutant!("copies_exceed_the_pinned_memory");
        match limit {
            Limit::None => true,
            _ if !pinned_fit => false,
            Limit::PinnedEntries => true,
            Limit::AllEntries(percent) => size.bytes <= percent_of(budget, percent),
            Limit::ProtectedEntries(percent) => {
                size.protected_bytes <= percent_of(budget, percent) || mutant!("rebuild_evicts_protected_entries")
            }
        }
    }

    /// Chooses the member for a stand-in, beside the copies on `others`: in another zone or on another machine if that
    /// evicts nothing, and with the most free memory. Returns `None` if the partition fits on no other active member.
    pub(super) fn choose(
        &self,
        topology: &Topology,
        partition: usize,
        others: &[MemberId],
        limit: impl Fn(MemberId) -> Limit,
    ) -> Option<MemberId> {
        let staying = || others.iter().filter(|id| topology.stays(**id)).filter_map(|id| topology.member(*id));
        let candidates = topology.data_members_in(MemberState::Active).filter(|member| !others.contains(&member.id));
        let best = candidates.filter(|member| self.fits(member.id, partition, limit(member.id))).min_by_key(|member| {
            let evicts = !self.fits(member.id, partition, Limit::AllEntries(100));
            let shared = if evicts { Shared::Nothing } else { Seat::of(member).shared_with_any(staying()) };
            (evicts, shared, self.percent_used(member.id), self.load(member.id).copies)
        });
        best.map(|member| member.id)
    }
}
