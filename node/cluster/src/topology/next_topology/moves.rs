//! Moves each partition one step towards its *homes*, the members on which the placement puts it (rule T9, placement).
//!
//! A member that is restarting or down remains a home. Meanwhile other members may hold *stand-ins* for its copies, as
//! far as their memory allows (rule U1, spare copies).

use std::{cmp::Reverse, collections::BTreeSet};

use mizuya_store::{partition::Partition, version::PartitionEpoch};

use super::{
    Next, Overdue,
    capacity::{Capacity, Limit},
    copies_to_stay,
};
use crate::{
    membership::member::{Intent, Member, MemberId, MemberState},
    topology::{
        Assignment, Copy, Purpose, SyncState, Topology,
        memory_map::{BUILD_BELOW, FOR_WRITE_QUORUM},
        placement::{Seat, place_and_adjust},
    },
};

/// Maximum number of handovers in one topology. Each briefly delays its partition's requests.
pub(super) const MAX_HANDOVERS: usize = 64;

impl Next<'_> {
    /// Cancels builds, the largest first, whose pinned entries overfill their member (rule W15, pinned entries). A
    /// build may have been planned with an outdated size or budget, and would keep its slot for good.
    pub(super) fn cancel_builds_without_memory(&mut self) {
        let pinned = |partition: &usize| self.input.memory.size(*partition).pinned_bytes;
        let mut partitions: Vec<usize> = (0..self.topology.partitions.len()).filter(|it| pinned(it) > 0).collect();
        partitions.sort_by_key(|partition| Reverse(pinned(partition)));
        if partitions.is_empty() || mutant!("build_without_memory_is_kept") {
            return;
        }
        let mut capacity = Capacity::new(&self.topology, &self.input.memory);
        for partition in partitions {
            self.topology.partitions[partition].copies.retain(|copy| {
                let stays = copy.has_all() || !capacity.pins_too_much(copy.member);
                if !stays {
                    capacity.remove_pinned(copy.member, partition);
                }
                stays
            });
        }
    }

    pub(super) fn move_towards_target(&mut self, base: &Topology) {
        let Some((target, postponed)) = self.target() else { return };
        let mut capacity = Capacity::new(&self.topology, &self.input.memory);
        capacity.set_target(&target);
        let mut partitions: Vec<_> = target.into_iter().enumerate().collect();
        // Time or memory may not suffice for all partitions (rule U5, handover).
        partitions.sort_by_key(|(partition, _)| Reverse(self.input.memory.size(*partition).protected_bytes));
        let mut handovers = 0;
        for (partition, mut homes) in partitions {
            let is_held = self.topology.is_held(&self.topology.partitions[partition]);
            if !is_held && !self.restore_or_start_empty(partition, &homes, &mut capacity) {
                continue;
            }
            self.replace_full_homes(partition, &mut homes, &capacity);
            let mut wanted = self.build_on_homes(partition, &homes, &mut capacity);
            self.add_stand_ins(partition, &homes, &mut wanted, &mut capacity);
            wanted.sort_by_key(|id| self.is_leaving(*id));
            // A leaving member waits for queued builds, even if a further copy doesn't fit.
            let assignment = &mut self.topology.partitions[partition];
            assignment.lacks_memory &= wanted.iter().all(|id| assignment.holds(*id));
            // A primary accepts writes while the copies for its write quorum are built. Frozen, it would wait in vain
            // for the topology that counts them (rule T2).
            let write_quorum = base.live.write_quorum as usize;
            let copies =
                self.topology.partitions[partition].copies.iter().filter(|it| self.topology.is_live(it.member)).count();
            let gains_quorum = base.running(&base.partitions[partition]).count() < write_quorum
                && copies >= write_quorum
                && !mutant!("primary_freezes_before_it_has_a_write_quorum");
            let moved = is_held && !gains_quorum && handovers < MAX_HANDOVERS && self.hand_over(partition, &wanted);
            handovers += usize::from(moved);
            if !moved {
                self.drop_surplus(partition, &wanted);
            }
            // The mark makes the coordinator plan again when sizes change.
            let assignment = &self.topology.partitions[partition];
            if postponed.contains(&partition)
                && assignment.copies.iter().all(|copy| copy.in_sync() && self.topology.stays(copy.member))
            {
                self.topology.partitions[partition].lacks_memory = true;
            }
        }
    }

    /// Returns the homes of each partition, the wanted primary first, and the partitions whose moves wait for memory.
    /// Returns `None` while no member can take partitions, or the cluster is closed.
    fn target(&self) -> Option<(Vec<Vec<MemberId>>, BTreeSet<usize>)> {
        let topology = &self.topology;
        topology.data_members_in(MemberState::Active).next().filter(|_| !topology.closed)?;
        let seats = self.seats();
        let current: Vec<Assignment> =
            topology.partitions.iter().map(|each| self.present_homes(each, &seats)).collect();
        let mut postponed = BTreeSet::new();
        let fit = |homes: &mut [Vec<MemberId>]| postponed = self.fit(&current, homes);
        let mut target = place_and_adjust(&seats, &current, topology.live.factor, topology.hash_seed, fit);
        let pauses = |member: &Member| {
            matches!(member.state, MemberState::Cordoned | MemberState::Away | MemberState::Leaving(Intent::Restart))
        };
        if topology.data_members().any(pauses) {
            postponed.clear();
            for (homes, current) in target.iter_mut().zip(&current) {
                *homes = self.without_rebalancing(current, homes);
            }
        }
        Some((target, postponed))
    }

    /// Returns the members that may be homes. A surge node is one only if the others are too few for all copies (rule
    /// U9, surge nodes).
    fn seats(&self) -> Vec<Seat<'_>> {
        let mut seated: Vec<&Member> = self.topology.data_members().filter(|member| self.is_seated(member)).collect();
        if seated.len() > self.topology.live.factor as usize && !mutant!("surge_node_takes_its_share") {
            seated.retain(|member| Some(&member.name) != self.input.surge_node.as_ref());
        }
        seated.into_iter().map(Seat::of).collect()
    }

    fn is_seated(&self, member: &Member) -> bool {
        let is_a_home = || self.topology.partitions.iter().any(|each| each.reserved.contains(&member.id));
        match member.state {
            MemberState::Active | MemberState::Cordoned | MemberState::Leaving(Intent::Restart) => true,
            MemberState::Away => is_a_home(),
            // A scale-down was checked against the memory of the running members, and must leave every copy on them.
            MemberState::Down => {
                is_a_home() && self.topology.data_members_in(MemberState::Leaving(Intent::Depart)).next().is_none()
            }
            MemberState::Joining | MemberState::Leaving(Intent::Depart) => false,
        }
    }

    /// Returns the assignment as the placement should see it: with reserved places, and with stand-ins only where their
    /// home is gone.
    fn present_homes(&self, assignment: &Assignment, seats: &[Seat<'_>]) -> Assignment {
        let is_seated = |copy: &Copy| seats.iter().any(|seat| seat.id == copy.member);
        let running = assignment.copies.iter().copied().filter(|copy| self.topology.is_live(copy.member));
        let (mut copies, stand_ins): (Vec<_>, Vec<_>) =
            running.filter(is_seated).partition(|copy| copy.purpose == Purpose::Home);
        copies.extend(assignment.reserved.iter().map(|id| Copy::new(*id, SyncState::InSync, 0)).filter(is_seated));
        let vacancies = (self.topology.live.factor as usize).saturating_sub(copies.len());
        copies.extend(stand_ins.into_iter().take(vacancies));
        Assignment { copies, ..Assignment::default() }
    }

    /// Keeps the present homes, and only fills vacancies, preferably from `ideal`.
    fn without_rebalancing(&self, current: &Assignment, ideal: &[MemberId]) -> Vec<MemberId> {
        let mut homes: Vec<MemberId> = current.copies.iter().map(|copy| copy.member).collect();
        let active = self.topology.data_members_in(MemberState::Active).map(|member| member.id);
        let mut others: Vec<MemberId> = active.filter(|id| !homes.contains(id)).collect();
        others.sort_by_key(|id| !ideal.contains(id));
        others.truncate((self.topology.live.factor as usize).saturating_sub(homes.len()));
        homes.append(&mut others);
        homes
    }

    /// Replaces the running homes on which pinned entries leave no room for their missing copy. Unlike a missing
    /// member, such a home may never be able to take the copy (rule W15, pinned entries).
    fn replace_full_homes(&self, partition: usize, homes: &mut [MemberId], capacity: &Capacity<'_>) {
        let topology = &self.topology;
        let assignment = &topology.partitions[partition];
        for at in 0..homes.len() {
            let home = homes[at];
            let limit = |member| self.limit_for_home(partition, member, homes, capacity);
            let is_full = topology.stays(home)
                && !assignment.holds(home)
                && capacity.would_pin(home, partition)
                && !capacity.fits(home, partition, limit(home));
            if is_full && !mutant!("missing_copy_waits_for_a_full_member") {
                let mut holders = assignment.copies.iter().map(|copy| copy.member);
                let other_holder = holders.find(|id| topology.stays(*id) && !homes.contains(id));
                let with_room = || capacity.choose(topology, partition, homes, limit);
                homes[at] = other_holder.or_else(with_room).unwrap_or(home);
            }
        }
    }

    /// Starts the missing copies of running homes. Returns the homes that have a copy or will get one, and a
    /// departing member whose copy fits on no home.
    fn build_on_homes(&mut self, partition: usize, homes: &[MemberId], capacity: &mut Capacity<'_>) -> Vec<MemberId> {
        let mut wanted = Vec::new();
        let departing = self.topology.departing_holder(&self.topology.partitions[partition]);
        for &home in homes {
            let stays = self.topology.stays(home);
            if let Some(copy) = self.topology.partitions[partition].copies.iter_mut().find(|copy| copy.member == home) {
                copy.purpose = Purpose::Home;
                wanted.push(home);
            } else if stays && capacity.fits(home, partition, self.limit_for_home(partition, home, homes, capacity)) {
                self.start_build(partition, home, Purpose::Home, capacity);
                wanted.push(home);
            } else {
                self.topology.partitions[partition].lacks_memory |= stays;
            }
        }
        let Assignment { reserved, copies, lacks_memory, .. } = &mut self.topology.partitions[partition];
        wanted.extend(departing.filter(|_| *lacks_memory));
        reserved.retain(|id| homes.contains(id) && copies.iter().all(|copy| copy.member != *id));
        wanted
    }

    /// Returns how full a new copy may make `home`. A returning member had the copy before, and `fit` has checked a
    /// move.
    fn limit_for_home(&self, partition: usize, home: MemberId, homes: &[MemberId], capacity: &Capacity<'_>) -> Limit {
        let assignment = &self.topology.partitions[partition];
        if self.input.allows_eviction || assignment.reserved.contains(&home) {
            Limit::PinnedEntries
        } else if let Some(limit) = self.limit_for_disturbed_drain() {
            limit
        } else if assignment.copies.len() < homes.len() {
            capacity.limit_for_more_copies(home)
        } else if self.topology.departing_holder(assignment).is_some() && !mutant!("drain_evicts_for_a_large_partition")
        {
            capacity.limit_for_drain()
        } else {
            Limit::PinnedEntries
        }
    }

    /// Returns the limit for new homes while one member is drained and another is missing. The drain may have been
    /// planned with the memory of the missing member.
    fn limit_for_disturbed_drain(&self) -> Option<Limit> {
        self.topology.data_members_in(MemberState::Leaving(Intent::Depart)).next()?;
        let is_missing =
            |member: &&Member| !member.state.is_live() || member.state == MemberState::Leaving(Intent::Restart);
        let missing =
            self.topology.data_members().filter(is_missing).filter(|_| !mutant!("drain_evicts_for_a_missing_member"));
        let all_overdue = missing.map(|member| self.input.overdue.repair.contains(&member.id)).min()?;
        Some(if all_overdue { Limit::ProtectedEntries(100) } else { Limit::AllEntries(BUILD_BELOW) })
    }

    /// Adds to `wanted` the stand-ins for homes that are missing or leaving, and starts their builds.
    fn add_stand_ins(
        &mut self,
        partition: usize,
        homes: &[MemberId],
        wanted: &mut Vec<MemberId>,
        capacity: &mut Capacity<'_>,
    ) {
        // A departing member is only wanted if it has to keep its copy.
        let at_home = wanted.iter().filter(|id| self.topology.stays(**id) || !homes.contains(id)).count();
        let down = homes.iter().filter(|id| self.state(**id) == Some(MemberState::Down));
        let overdue = down.clone().filter(|id| self.input.overdue.repair.contains(id)).count();
        let down = down.count();
        let is_any_away = self.topology.data_members_in(MemberState::Away).next().is_some();
        let needed = if is_any_away && mutant!("leaving_member_counts_while_another_is_away") {
            0
        } else {
            copies_to_stay(&self.topology)
        };
        for present in at_home..self.topology.live.factor as usize {
            let (purpose, limit) = match present {
                // A volume saves the partitions that don't fit. Without one, evicting cold entries loses less.
                0 if self.input.restore.is_some() && self.is_restarting(partition) => {
                    (Purpose::Spare, Limit::AllEntries(100))
                }
                0 if self.awaits_paused_member() && !mutant!("drain_evicts_for_a_paused_member") => {
                    (Purpose::Spare, Limit::AllEntries(100))
                }
                0 => (Purpose::Repair, Limit::PinnedEntries),
                _ if present < needed && self.spares_keys(partition, homes) => {
                    (Purpose::Spare, Limit::AllEntries(FOR_WRITE_QUORUM.drop_to))
                }
                _ if present < needed => (Purpose::Repair, Limit::ProtectedEntries(FOR_WRITE_QUORUM.drop_to)),
                _ if present < at_home + overdue || mutant!("rebuild_evicts_at_once") => {
                    (Purpose::Repair, Limit::ProtectedEntries(BUILD_BELOW))
                }
                _ => (Purpose::Spare, Limit::AllEntries(BUILD_BELOW)),
            };
            if let Some(member) = self.keep_stand_in(partition, wanted, purpose) {
                wanted.push(member);
            } else if present >= needed.max(at_home + down) {
                return;
            } else if let Some(member) = capacity.choose(&self.topology, partition, wanted, |_| limit) {
                self.start_build(partition, member, purpose, capacity);
                wanted.push(member);
            } else {
                let has_candidate = capacity.choose(&self.topology, partition, wanted, |_| Limit::None).is_some();
                self.topology.partitions[partition].lacks_memory |= has_candidate;
                return;
            }
        }
    }

    /// Whether the copies for the write quorum take only free memory: the missing homes are silent, and either may be
    /// back in a moment, or no write needs the copies.
    fn spares_keys(&self, partition: usize, homes: &[MemberId]) -> bool {
        let Overdue { repair, write_quorum, .. } = &self.input.overdue;
        let is_wanted = self.input.wanted.contains(&Partition(partition as u16)) || mutant!("unused_copy_evicts");
        let may_wait = |id: &MemberId| {
            self.topology.member(*id).is_some_and(Member::may_be_paused)
                && !repair.contains(id)
                && !(is_wanted && (write_quorum.contains(id) || mutant!("short_pause_evicts_for_the_write_quorum")))
        };
        homes.iter().filter(|id| !self.topology.stays(**id)).map(may_wait).min().unwrap_or(false)
    }

    /// Whether a member may rejoin at any moment, with memory for the last copies of a leaving member.
    fn awaits_paused_member(&self) -> bool {
        let is_awaited = |member: &Member| member.may_be_paused() && !self.input.overdue.restore.contains(&member.id);
        self.topology.data_members().any(is_awaited)
    }

    fn is_restarting(&self, partition: usize) -> bool {
        let primary = self.topology.partitions[partition].primary();
        primary.and_then(|id| self.state(id)) == Some(MemberState::Leaving(Intent::Restart))
    }

    /// Returns the member of an existing copy that can stand in, beside those in `wanted`.
    fn keep_stand_in(&mut self, partition: usize, wanted: &[MemberId], purpose: Purpose) -> Option<MemberId> {
        let copies = self.topology.partitions[partition].copies.iter().enumerate();
        let others = copies.filter(|(_, copy)| self.topology.stays(copy.member) && !wanted.contains(&copy.member));
        let (at, _) = others.min_by_key(|(_, copy)| !copy.in_sync())?;
        let copy = &mut self.topology.partitions[partition].copies[at];
        if copy.purpose == Purpose::Spare {
            copy.purpose = purpose;
        }
        Some(copy.member)
    }

    /// Adds a copy, unless the member has to finish other builds first.
    fn start_build(&mut self, partition: usize, member: MemberId, purpose: Purpose, capacity: &mut Capacity<'_>) {
        let needed = copies_to_stay(&self.topology);
        let assignment = &mut self.topology.partitions[partition];
        if !assignment.reserved.contains(&member) {
            capacity.add_copy(member, partition);
        }
        capacity.add_pinned(member, partition);
        if assignment.copies.len() >= needed && capacity.is_busy(member) || mutant!("lost_copies_are_not_replaced") {
            self.topology.queued_builds += 1;
        } else {
            capacity.add_build(member);
            assignment.reserved.retain(|id| *id != member);
            assignment.copies.push(Copy { purpose, ..Copy::new(member, SyncState::Building, self.counter) });
        }
    }

    /// Hands the primary role to the wanted member, if its copy is in sync and enough others are. Returns whether the
    /// primary has changed.
    fn hand_over(&mut self, partition: usize, wanted: &[MemberId]) -> bool {
        let counter = self.counter;
        let needed = copies_to_stay(&self.topology);
        let assignment = &self.topology.partitions[partition];
        let leaves = |id: MemberId| self.is_leaving(id);
        let Some(primary) = assignment.primary() else { return false };
        let staying = assignment.in_sync().filter(|id| !leaves(*id)).count();
        let first_choice = wanted.first().copied();
        if first_choice == Some(primary) || (leaves(primary) && staying < needed && !assignment.lacks_memory) {
            return false;
        }
        // A leaving member doesn't wait for the ideal successor.
        let successor = assignment
            .in_sync()
            .find(|id| Some(*id) == first_choice)
            .or(first_choice.filter(|id| assignment.holds(*id) && mutant!("partition_is_handed_to_an_incomplete_copy")))
            .or_else(|| assignment.in_sync().find(|id| leaves(primary) && !leaves(*id)))
            .filter(|id| !self.input.recently_started.contains(id));
        let Some(at) = successor.and_then(|id| assignment.copies.iter().position(|copy| copy.member == id)) else {
            return false;
        };
        let assignment = &mut self.topology.partitions[partition];
        assignment.copies[..=at].rotate_right(1);
        assignment.former_epoch = std::mem::replace(&mut assignment.epoch, PartitionEpoch(counter));
        assignment.former_primary = Some(primary);
        true
    }

    /// Cancels the builds of stand-ins that are no longer wanted, and removes surplus copies once all wanted copies are
    /// in sync.
    fn drop_surplus(&mut self, partition: usize, wanted: &[MemberId]) {
        let assignment = &mut self.topology.partitions[partition];
        let is_obsolete =
            |copy: &Copy| copy.purpose != Purpose::Home && !copy.has_all() && !wanted.contains(&copy.member);
        assignment.copies.retain(|copy| !is_obsolete(copy));
        let whole = !wanted.is_empty() && wanted.iter().all(|id| assignment.in_sync().any(|copy| copy == *id));
        if whole && assignment.former_primary.is_none() {
            let primary = assignment.primary();
            assignment.copies.retain(|copy| wanted.contains(&copy.member) || Some(copy.member) == primary);
        }
    }
}
