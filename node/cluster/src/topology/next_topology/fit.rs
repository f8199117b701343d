//! Corrects a placement, which counts copies, for the sizes of the partitions (rule T9, placement; rule U1, spare
//! copies).
//!
//! Copies that have to move are placed first, starting with the largest. Moves that only improve the placement get the
//! memory that is left.

use std::{cmp::Reverse, collections::BTreeSet};

use super::{
    Next,
    capacity::{Capacity, FULL, Limit},
};
use crate::{
    membership::member::MemberId,
    topology::{
        Assignment,
        memory_map::BUILD_BELOW,
        placement::{Seat, Shared},
    },
};

/// The percentage of its budget up to which a move may fill a member, if there is a choice.
const MOVE_BELOW: u64 = 95;

/// A new home of a partition.
#[derive(Clone, Copy)]
struct Move {
    partition: usize,
    /// The home that it replaces. `None` if the partition lacks a home, so that the move can't be postponed.
    from: Option<MemberId>,
    to: MemberId,
}

impl Next<'_> {
    /// Replaces the homes in `target` that have no memory for their partition. `current` has the present homes. Returns
    /// the partitions of which a move is postponed.
    pub(super) fn fit(&self, current: &[Assignment], target: &mut [Vec<MemberId>]) -> BTreeSet<usize> {
        let mut moves = moves(current, target);
        moves.retain(|each| !self.topology.partitions[each.partition].holds(each.to));
        moves.sort_by_key(|each| (each.from.is_some(), Reverse(self.input.memory.size(each.partition).bytes)));
        let mut capacity = Capacity::new(&self.topology, &self.input.memory);
        let mut postponed = BTreeSet::new();
        for planned @ Move { partition, from, to } in moves {
            let homes = &mut target[partition];
            homes.retain(|home| *home != to);
            let home = match from {
                _ if capacity.fits(to, partition, Limit::AllEntries(MOVE_BELOW)) => to,
                None => self.home_with_memory(planned, &current[partition], homes, &capacity),
                Some(from) if self.is_worth_evictions(planned, from, homes, &capacity) => to,
                Some(from) => from,
            };
            homes.push(home);
            if Some(home) == from {
                postponed.insert(partition);
            } else {
                capacity.add_copy(home, partition);
            }
        }
        postponed
    }

    /// Returns a member on which the partition evicts nothing, or else no protected entry, or else the planned member.
    fn home_with_memory(
        &self,
        planned: Move,
        current: &Assignment,
        others: &[MemberId],
        capacity: &Capacity<'_>,
    ) -> MemberId {
        let Move { partition, to, .. } = planned;
        let taken: Vec<MemberId> =
            current.copies.iter().map(|copy| copy.member).chain(others.iter().copied()).collect();
        let choose = |limit| capacity.choose(&self.topology, partition, &taken, |_| limit);
        let protected = Limit::ProtectedEntries(100);
        choose(Limit::AllEntries(100))
            .or_else(|| choose(protected).filter(|_| !capacity.fits(to, partition, protected)))
            .filter(|_| !mutant!("drain_ignores_the_sizes_of_partitions"))
            .unwrap_or(to)
    }

    /// Whether a move may evict ordinary entries: it has waited long enough, and relieves a full member or separates
    /// two copies in one zone or on one machine. A member takes only a few such moves at a time, because it may be
    /// about to give others away.
    fn is_worth_evictions(&self, planned: Move, from: MemberId, others: &[MemberId], capacity: &Capacity<'_>) -> bool {
        let others = || others.iter().filter_map(|id| self.topology.member(*id));
        let shared = |id| self.topology.member(id).map_or(Shared::Nothing, |it| Seat::of(it).shared_with_any(others()));
        let is_useful = capacity.percent_used(from) >= BUILD_BELOW || shared(planned.to) < shared(from);
        self.input.overdue.rebalance
            && is_useful
            && capacity.percent_used(planned.to) < FULL
            && capacity.fits(planned.to, planned.partition, Limit::ProtectedEntries(BUILD_BELOW))
            || mutant!("rebalancing_evicts_at_once")
    }
}

fn moves(current: &[Assignment], target: &[Vec<MemberId>]) -> Vec<Move> {
    let mut moves = Vec::new();
    for (partition, (current, homes)) in current.iter().zip(target).enumerate() {
        let mut replaced = current.copies.iter().map(|copy| copy.member).filter(|id| !homes.contains(id));
        let new = homes.iter().filter(|id| !current.holds(**id));
        moves.extend(new.map(|&to| Move { partition, from: replaced.next(), to }));
    }
    moves
}
