//! Decides which members should hold each partition (rule T9, placement).
//!
//! Placement is a minimum-cost flow ([`flow`]): each partition sends one unit to each member that holds it, and an
//! arrangement costs the sum of the prices of its units. Copies are placed first, and primaries are then chosen among
//! them. The result is optimal, and an arrangement that is already optimal stays as it is.
//!
//! The goals, most important first:
//!
//! 1. no member exceeds its cap, which is 10 % above its share
//! 2. copies of a partition are on different machines, and then in different zones
//! 3. no member has less than its share while others have more
//! 4. few moves
//! 5. in-sync copies are kept rather than copies that are being built
//! 6. evenness within the caps
//!
//! The share ranks above the moves because the caps alone leave 10 % of slack: a new member could stay empty, and the
//! next joiner would cause more moves than its own share.

mod flow;
#[cfg(test)]
mod tests;

use mizuya_store::entries::mix;

use self::flow::{COPIES, Flow, Grade, PRIMARIES, Place, Share};
use super::Assignment;
use crate::membership::member::{Member, MemberId};

/// The members for each partition, without duplicates and with the primary first. Empty if there is no seat at all.
pub type Target = Vec<Vec<MemberId>>;

/// A member that may hold partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seat<'a> {
    pub id: MemberId,
    /// Empty if unknown. The member's machine then counts as a zone of its own.
    pub zone: &'a str,
    /// Empty if unknown. Such a member counts as a machine of its own.
    pub machine: &'a str,
}

/// What would take two members down at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shared {
    Nothing,
    Zone,
    Machine,
}

impl<'a> Seat<'a> {
    pub(crate) fn of(member: &'a Member) -> Self {
        Self { id: member.id, zone: &member.zone, machine: &member.machine }
    }

    pub(crate) fn shared_with(self, other: Self) -> Shared {
        match (self.zone == other.zone, self.machine == other.machine) {
            (true, true) if !self.machine.is_empty() => Shared::Machine,
            (true, _) if !self.zone.is_empty() => Shared::Zone,
            _ => Shared::Nothing,
        }
    }

    /// Returns the most that this seat shares with one of `others`.
    pub(crate) fn shared_with_any(self, others: impl Iterator<Item = &'a Member>) -> Shared {
        others.map(|other| self.shared_with(Self::of(other))).max().unwrap_or(Shared::Nothing)
    }
}

/// Plans `factor` copies of each partition, or one on every seat if there are fewer.
///
/// `current` has the existing assignments by partition. Copies on members without a seat are replaced; all others stay
/// wherever the rules allow it. The result depends on nothing else, not even on the order of `seats`.
pub fn place(seats: &[Seat<'_>], current: &[Assignment], factor: u32, hash_seed: u64) -> Target {
    place_and_adjust(seats, current, factor, hash_seed, |_| {})
}

/// As [`place`], but `adjust` may replace the holders of each partition with other seats before primaries are chosen.
pub(crate) fn place_and_adjust(
    seats: &[Seat<'_>],
    current: &[Assignment],
    factor: u32,
    hash_seed: u64,
    adjust: impl FnOnce(&mut [Vec<MemberId>]),
) -> Target {
    let mut seats = seats.to_vec();
    seats.sort_unstable_by_key(|seat| seat.id);
    seats.dedup_by_key(|seat| seat.id);
    if seats.is_empty() {
        return vec![Vec::new(); current.len()];
    }
    let factor = (factor.max(1) as usize).min(seats.len());
    let weights = weights(&seats, current.len(), hash_seed);
    let grades = grades(&seats, current);

    let mut copies = Flow::new(places(&seats), &weights, Share::of_copies(current.len(), seats.len(), factor), COPIES);
    copies.grades = grades.iter().copied().map(Some).collect();
    copies.start(factor, |grade| grade != Grade::New);
    copies.improve();
    let mut holders: Vec<Vec<MemberId>> =
        copies.holders.iter().map(|holders| holders.iter().map(|&seat| seats[seat].id).collect()).collect();
    adjust(&mut holders);

    let apart = (0..seats.len()).map(|seat| Place { zone: seat, machine: seat }).collect();
    let mut primaries = Flow::new(apart, &weights, Share::of_primaries(current.len(), seats.len()), PRIMARIES);
    let held = holders.iter().flat_map(|holders| seats.iter().map(|seat| holders.contains(&seat.id)));
    primaries.grades = grades.iter().zip(held).map(|(&grade, held)| held.then_some(grade)).collect();
    primaries.start(1, |grade| grade == Grade::Primary);
    primaries.improve();

    for ((holders, now), primary) in holders.iter_mut().zip(current).zip(&primaries.holders) {
        holders.sort_by_key(|&id| {
            let place_now = now.copies.iter().position(|copy| copy.member == id).unwrap_or(now.copies.len());
            (primary.iter().all(|&seat| seats[seat].id != id), place_now, id)
        });
    }
    holders
}

/// Rendezvous weight of each seat for each partition; the lowest wins (Thaler and Ravishankar 1998).
fn weights(seats: &[Seat<'_>], partitions: usize, hash_seed: u64) -> Vec<u32> {
    let weight = |partition: usize, id: MemberId| {
        (mix(mix(hash_seed ^ partition as u64).wrapping_add(u64::from(id.0))) >> 32) as u32
    };
    (0..partitions).flat_map(|partition| seats.iter().map(move |seat| weight(partition, seat.id))).collect()
}

/// Numbers each zone and machine by its first seat.
fn places(seats: &[Seat<'_>]) -> Vec<Place> {
    let first = |index: usize, shared: Shared| {
        seats.iter().position(|other| seats[index].shared_with(*other) >= shared).unwrap_or(index)
    };
    let place = |index| Place { zone: first(index, Shared::Zone), machine: first(index, Shared::Machine) };
    (0..seats.len()).map(place).collect()
}

/// Returns the grade of each seat for each partition.
fn grades(seats: &[Seat<'_>], current: &[Assignment]) -> Vec<Grade> {
    let mut grades = vec![Grade::New; seats.len() * current.len()];
    for (assignment, row) in current.iter().zip(grades.chunks_exact_mut(seats.len())) {
        for (place, copy) in assignment.copies.iter().enumerate().rev() {
            let Ok(seat) = seats.binary_search_by_key(&copy.member, |seat| seat.id) else { continue };
            row[seat] = match copy.in_sync() {
                _ if place == 0 => Grade::Primary,
                true => Grade::InSync,
                false => Grade::Syncing,
            };
        }
    }
    grades
}
