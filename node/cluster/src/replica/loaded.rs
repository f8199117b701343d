//! Entries that wait for a role: read from the snapshot of an earlier generation, or left for the next one (rule S1,
//! restored snapshots).

use mizuya_store::{
    entries::{LargeEntry, Record},
    version::Version,
};

use super::{PartitionCopy, ReadyReply, Role, following::Following};
use crate::{
    membership::member::MemberId,
    topology::{Assignment, SyncState, memory_map::Size, saved_state::SavedPartition},
};

/// Metadata of restored entries that no topology has assigned a role yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// The version of the last change that the entries contain.
    pub last: Version,
    /// The member that saved the entries as its final state, with every acknowledged write. `None` for a periodic
    /// snapshot.
    pub final_of: Option<MemberId>,
    /// Whether the entries are exactly those at `last`. False if some were left out, because they may have
    /// expired meanwhile or did not fit, or if the partition changed while it was read.
    pub exact: bool,
}

/// One partition, to be written to a snapshot. It is read in pages, so that the partition is locked only briefly.
#[derive(Debug)]
pub struct PartitionSnapshot {
    /// The last change before the first page. Later pages may contain newer ones.
    pub last: Version,
    /// As [`Loaded::final_of`].
    pub final_of: Option<MemberId>,
    /// Whether nothing changed between the pages.
    pub exact: bool,
    /// In hash order.
    pub entries: Vec<Record>,
    next: Option<u64>,
    /// The large collection before `next` as it was at its first piece, and where its next piece starts.
    unfinished: Option<(LargeEntry, u64)>,
}

impl PartitionSnapshot {
    /// Whether the last page was read.
    pub fn is_complete(&self) -> bool {
        self.next.is_none()
    }
}

impl PartitionCopy {
    /// Adds entries of a snapshot. Call [`PartitionCopy::finish_load`] after the last ones.
    pub fn load_entries(&mut self, records: &[Record]) {
        for record in records {
            self.store.apply(&record.op, record.version);
        }
    }

    /// Completes the restore after the snapshot's last entries were added.
    pub fn finish_load(&mut self, loaded: Loaded) {
        self.restart_log(loaded.last);
        self.store.restart_window(loaded.last, loaded.last);
        self.store.invalidated.forget_details(loaded.last);
        self.loaded = Some(loaded);
    }

    /// Returns `None` once a topology has assigned the partition's roles.
    pub fn loaded(&self) -> Option<Loaded> {
        self.loaded
    }

    /// Drops entries that still wait for a role.
    pub fn drop_loaded(&mut self) {
        if self.loaded.take().is_some() {
            self.start_from(Version::default());
        }
    }

    /// Ends this member's role: nothing is executed or confirmed any more, and the entries stay as a final snapshot.
    /// `assignment` is the newest that is known, and may be ahead of the role.
    pub fn retire(&mut self, me: MemberId, assignment: &Assignment, due: &mut Vec<ReadyReply>) {
        // A role that this member never took has changed nothing: no write was acknowledged without its confirmation.
        let is_vouched_for = assignment.vouches_for(me);
        if let Some(loaded) = &mut self.loaded {
            loaded.final_of = is_vouched_for.then_some(me).or(loaded.final_of);
            return;
        }
        let (has_all, exact) = match &self.role {
            Role::None if !is_vouched_for => return,
            Role::None | Role::Primary(_) => (true, true),
            Role::Follower(Following { state, missing, .. }) => {
                let has_all = match state {
                    SyncState::InSync => missing.is_none(),
                    SyncState::Eligible => true,
                    SyncState::Building => missing.is_none() && is_vouched_for,
                };
                (has_all, missing.is_none())
            }
        };
        self.step_down(due);
        if !has_all && !exact && self.store.is_empty() {
            return self.restart_log(Version::default());
        }
        // An incomplete copy is only a base for a comparison.
        let last = if has_all || exact { self.last } else { Version::default() };
        self.restart_log(last);
        self.loaded = Some(Loaded { last, final_of: has_all.then_some(me), exact });
        self.check_invariants();
    }

    /// Describes the entries that wait for a role, for the coordinator.
    pub(crate) fn saved(&self) -> Option<SavedPartition> {
        let Loaded { last, final_of, exact } = self.loaded?;
        let digest = exact.then(|| self.store.digest());
        Some(SavedPartition { partition: self.partition, last, final_of, digest, size: Size::of(&self.store) })
    }

    /// Reads about `max_bytes` of a snapshot, after the pages that were read before. Returns `None` if this member has
    /// no complete copy.
    pub fn snapshot_page(&self, before: Option<PartitionSnapshot>, max_bytes: usize) -> Option<PartitionSnapshot> {
        let state = match (self.loaded, &self.role) {
            (Some(loaded), _) => loaded,
            (None, Role::None) => return None,
            (None, Role::Follower(following)) if following.missing.is_some() => return None,
            _ => Loaded { last: self.last, final_of: None, exact: true },
        };
        let Loaded { last, final_of, exact } = state;
        let first = PartitionSnapshot { last, final_of, exact, entries: Vec::new(), next: Some(0), unfinished: None };
        let mut snapshot = before.unwrap_or(first);
        if let Some((large, from)) = snapshot.unfinished.take() {
            let (record, piece) = large.read_piece(from, max_bytes);
            snapshot.entries.push(record);
            snapshot.unfinished = piece.next.map(|next| (large, next));
        } else if let Some(position) = snapshot.next {
            snapshot.exact &= last == snapshot.last || mutant!("snapshot_that_changed_counts_as_exact");
            snapshot.unfinished = self.store.large_entry_at(position, max_bytes).map(|large| (large, 0));
            let (page, next) = if snapshot.unfinished.is_some() {
                (Vec::new(), Some(position + 1))
            } else {
                self.store.read_from(position, max_bytes)
            };
            snapshot.entries.extend(page);
            snapshot.next = next;
        }
        Some(snapshot)
    }

    /// Adopts the restored entries when a topology gives this member a role. Returns whether they are exactly the
    /// entries at `last`.
    pub(super) fn adopt_loaded(&mut self) -> bool {
        self.loaded.take().is_none_or(|loaded| loaded.exact)
    }
}
