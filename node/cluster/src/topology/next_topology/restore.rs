//! Decides about a partition without a running copy: it waits for its last holders, is restored from what they have
//! kept, or starts empty (rule S1, restored snapshots; rules U2 to U4, late members).

use mizuya_settings::Restore;
use mizuya_store::{partition::Partition, version::PartitionEpoch};

use super::{
    Next,
    capacity::{Capacity, Limit},
};
use crate::{
    membership::member::{Intent, Member, MemberId, MemberState},
    topology::{Copy, Purpose, SyncState, saved_state::SavedPartition},
};

enum Source {
    /// A member with the partition's entries may still return.
    Wait,
    /// These members have equal snapshots with the partition's last state.
    Snapshots(Vec<MemberId>),
    /// The entries are lost.
    Nobody,
}

/// A member, and its snapshot of one partition.
type Keeper = (MemberId, SavedPartition);

impl Next<'_> {
    /// Gives a partition new in-sync copies. Returns false if the partition has to wait.
    pub(super) fn restore_or_start_empty(
        &mut self,
        partition: usize,
        homes: &[MemberId],
        capacity: &mut Capacity<'_>,
    ) -> bool {
        let (mut members, since) = match self.source(partition) {
            Source::Wait => return false,
            // A restored copy is not a new build, so it keeps its `since`.
            Source::Snapshots(members) => (members, self.topology.partitions[partition].copies[0].since),
            Source::Nobody => {
                self.topology.partitions[partition].empty_since = self.counter;
                (self.empty_copies(partition, homes, capacity), self.counter)
            }
        };
        members
            .sort_by_key(|id| (self.is_leaving(*id), homes.iter().position(|home| home == id).unwrap_or(usize::MAX)));
        // The caller marks the copies that are on a home.
        let copy = |member| Copy { purpose: Purpose::Spare, ..Copy::new(member, SyncState::InSync, since) };
        let assignment = &mut self.topology.partitions[partition];
        assignment.copies = members.into_iter().map(copy).collect();
        assignment.epoch = PartitionEpoch(self.counter);
        assignment.closed_at = None;
        true
    }

    /// Returns the running homes, and a stand-in for each missing one.
    fn empty_copies(&self, partition: usize, homes: &[MemberId], capacity: &mut Capacity<'_>) -> Vec<MemberId> {
        let mut members: Vec<MemberId> = homes.iter().copied().filter(|id| self.topology.is_live(*id)).collect();
        while members.len() < homes.len().min(self.topology.live.factor as usize)
            && let Some(member) = capacity.choose(&self.topology, partition, &members, |_| Limit::None)
        {
            capacity.add_copy(member, partition);
            members.push(member);
        }
        members
    }

    /// Looks for the final snapshots of members whose copies were last in sync or eligible, and for those with
    /// the version at which the cluster was closed. Each of them has every acknowledged write.
    fn source(&self, partition: usize) -> Source {
        let topology = &self.topology;
        let assignment = &topology.partitions[partition];
        let is_lossy = self.input.restore == Some(Restore::Lossy) && !assignment.copies.is_empty();
        let is_unknown = |member: &Member| member.state.is_live() && !self.input.returned.contains_key(&member.id);
        if topology.possible_sources(assignment).any(is_unknown) || is_lossy && topology.data_members().any(is_unknown)
        {
            return Source::Wait;
        }
        let is_final =
            |(_, kept): &Keeper| assignment.accepts_as_final(kept.final_of, kept.digest.and(Some(kept.last)));
        let (finals, others): (Vec<_>, Vec<_>) = self.keepers(partition).partition(is_final);
        if !finals.is_empty() {
            self.newest(finals).unwrap_or(Source::Wait)
        } else if topology.possible_sources(assignment).any(|holder| self.is_awaited(holder)) {
            Source::Wait
        } else {
            self.newest(others).filter(|_| is_lossy).unwrap_or(Source::Nobody)
        }
    }

    fn keepers(&self, partition: usize) -> impl Iterator<Item = Keeper> {
        self.input.returned.iter().filter(|(id, _)| self.topology.is_live(**id)).filter_map(move |(id, index)| {
            let is_own = index.cluster.is_same_cluster(self.topology.cluster)
                || mutant!("snapshot_of_another_cluster_is_restored");
            Some((*id, *index.get(Partition(partition as u16)).filter(|_| is_own)?))
        })
    }

    /// Chooses the newest snapshot, with all that equal it. Returns `None` if no keeper can take the partition now.
    fn newest(&self, mut keepers: Vec<Keeper>) -> Option<Source> {
        keepers.retain(|(id, _)| match self.state(*id) {
            Some(MemberState::Joining) => false,
            // The member might exit before it learns of its role. Its volume keeps the snapshot for its next start.
            Some(MemberState::Leaving(Intent::Restart)) => self.input.restore.is_none(),
            _ => true,
        });
        keepers.sort_by_key(|(_, kept)| (kept.last, kept.digest.is_some(), kept.size.keys));
        let (chosen, newest) = *mutant!("oldest_snapshot_is_restored", keepers.last(), keepers.first())?;
        let is_equal = |kept: &SavedPartition| {
            kept.digest.is_some()
                && (kept.last, kept.digest) == (newest.last, newest.digest)
                && !mutant!("only_one_snapshot_is_restored")
        };
        keepers.retain(|(id, kept)| *id == chosen || is_equal(kept));
        Some(Source::Snapshots(keepers.into_iter().map(|(id, _)| id).collect()))
    }

    /// Whether a last holder is missing, and may still return with its entries.
    fn is_awaited(&self, holder: &Member) -> bool {
        let can_have_entries =
            self.input.restore.is_some() || self.topology.live.factor > 1 && holder.state == MemberState::Down;
        !holder.state.is_live()
            && can_have_entries
            && !self.input.overdue.restore.contains(&holder.id)
            && !mutant!("partition_does_not_wait_for_its_last_copy")
    }
}
