//! The replica's side of replication: applies the primary's messages, and confirms its progress (rule W3, replication
//! streams).
//!
//! A replica that already has entries keeps them. The primary first sends digests of ranges, and then only the ranges
//! that differ. Entries that the primary lacks are removed.

use std::collections::BTreeSet;

use bytes::Bytes;
use mizuya_store::{
    entries::{Applied, Cause, Change, LargeEntry, Op, Piece, Record},
    version::{PartitionEpoch, Version},
};

use super::{MAX_LOG_BYTES, PartitionCopy, Role, Victims, hits::Hits};
use crate::{
    membership::member::MemberName,
    protocol::{
        message::{Chunk, Digests, Message},
        replication::{Append, Confirm, ReadGrant, VersionedChange},
    },
    topology::SyncState,
};

/// Buckets per `Usage` message: about 16 KiB.
const USAGE_BUCKETS: usize = 128;

/// The result of applying an append.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppendOutcome {
    /// The primary needs a confirmation.
    pub needs_confirm: bool,
    /// The entries differ from the primary's at the same version.
    pub differs: bool,
}

/// The state of a copy in the follower role: its primary, its sync progress and its next confirmation.
pub(super) struct Following {
    pub(super) epoch: PartitionEpoch,
    pub(super) primary: MemberName,
    /// Epoch of the topology that added or demoted this replica.
    pub(super) since: u64,
    /// This replica's state in the topology (rule W2, acknowledged writes).
    pub(super) state: SyncState,
    /// The replica was added or demoted since it was last complete, so the primary may restart its sync. The primary
    /// never restarts the sync of an in-sync replica, so a message that would restart it is outdated.
    pub(super) may_start_over: bool,
    /// `None` if the replica is complete.
    pub(super) missing: Option<Missing>,
    /// The replica already has entries. If it must be built, they are compared with the primary's first.
    pub(super) has_entries: bool,
    pub(super) incomplete: Option<Box<IncompleteEntry>>,
    pub(super) confirmation: NextConfirmation,
    /// Set on a former primary: the position from which the new primary still lacks the access statistics.
    pub(super) unsent_usage: Option<u64>,
    /// The grant of the newest append.
    pub(super) read_grant: Option<ReadGrant>,
    /// The highest watermark of all appends: see [`Append::high_watermark`].
    pub(super) high_watermark: u64,
    pub(super) hits: Hits,
}

/// The pieces that have arrived of the large collection at [`Missing::from`].
pub(super) struct IncompleteEntry {
    entry: LargeEntry,
    next_piece: u64,
}

/// Existing entries that this copy lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Missing {
    /// Position in hash order. All entries before it equal the primary's.
    pub(super) from: u64,
    /// The local range that starts at `from` is known to differ from the primary's.
    pub(super) differs: bool,
}

/// The contents of the next confirmation.
#[derive(Default)]
pub(super) struct NextConfirmation {
    is_due: bool,
    /// A message did not continue this replica's log or sync: see [`Confirm::gap`].
    gap: bool,
    read_barrier: u64,
    /// Asks the primary to evict, because this member is over its memory budget.
    eviction_request: Option<Victims>,
}

impl Missing {
    pub(super) const ALL: Self = Self { from: 0, differs: false };
}

impl Following {
    /// Whether a full sync at version `at` may replace the entries here. A delayed duplicate must not empty a complete
    /// replica.
    fn accepts_start(&self, at: Version, last: Version) -> bool {
        self.state != SyncState::InSync && (self.may_start_over || at > last)
    }

    fn needs_from(&self) -> Option<u64> {
        self.missing.map(|missing| missing.from)
    }

    fn needs_piece(&self) -> u64 {
        self.incomplete.as_ref().map_or(0, |incomplete| incomplete.next_piece)
    }

    fn built(&mut self, missing: Option<Missing>) {
        self.missing = missing;
        self.incomplete = None;
        self.may_start_over &= missing.is_some();
    }
}

impl PartitionCopy {
    /// Takes the pending confirmation, if one is due and `to` is the primary.
    pub(super) fn take_due_confirm(&mut self, to: &MemberName) -> Option<Confirm> {
        let partition = self.partition;
        let version = self.last;
        let Role::Follower(following) = &mut self.role else { return None };
        let next = &mut following.confirmation;
        if !next.is_due || following.primary != *to {
            return None;
        }
        next.is_due = false;
        let gap = std::mem::take(&mut next.gap);
        let eviction_request = next.eviction_request.take();
        self.confirmations += 1;
        Some(Confirm {
            partition,
            epoch: following.epoch,
            since: following.since,
            number: self.confirmations,
            version,
            gap,
            needs_from: following.needs_from(),
            needs_piece: following.needs_piece(),
            has_entries: following.has_entries,
            differs: following.missing.is_some_and(|missing| missing.differs),
            read_barrier: following.confirmation.read_barrier,
            eviction_request,
        })
    }

    /// Returns the next page of access statistics for this member's successor (rule W13, access statistics).
    pub(super) fn usage_for(&mut self, to: &MemberName) -> Option<Message> {
        let Role::Follower(following) = &mut self.role else { return None };
        let position = following.unsent_usage.filter(|_| following.primary == *to)?;
        let buckets = self.store.read_usage(position, USAGE_BUCKETS);
        following.unsent_usage = buckets.last().map(|last| last.hashes.end);
        (!buckets.is_empty()).then_some(Message::Usage { partition: self.partition, buckets })
    }

    /// The member that waits for [`PartitionCopy::usage_for`], if any.
    pub fn usage_recipient(&self) -> Option<&MemberName> {
        let Role::Follower(following) = &self.role else { return None };
        following.unsent_usage.map(|_| &following.primary)
    }

    /// Makes the next confirmation ask the primary to evict in this partition. Returns the primary, or `None` if this
    /// member is not following one.
    pub fn request_eviction(&mut self, victims: Victims) -> Option<&MemberName> {
        let Role::Follower(following) = &mut self.role else { return None };
        following.confirmation.eviction_request = Some(victims);
        following.confirmation.is_due = true;
        Some(&following.primary)
    }

    /// Whether a message with this epoch comes from the primary that this copy follows.
    pub(crate) fn accepts(&self, epoch: PartitionEpoch) -> bool {
        matches!(&self.role, Role::Follower(following) if following.epoch == epoch) && epoch >= self.min_epoch
    }

    /// Applies the changes of one append. `changes` is mutable so that log and store can share a long value.
    pub fn append(&mut self, append: &Append, changes: &mut [VersionedChange<'_>]) -> AppendOutcome {
        if !self.accepts(append.epoch) {
            return AppendOutcome::default();
        }
        let had = self.last.sequence;
        let starts = append.previous;
        let ends = changes.last().map_or(starts, |change| change.version);
        if starts.sequence > self.last.sequence && mutant!("gap_in_the_log_is_ignored") {
            self.restart_log(starts);
        }
        // A batch that starts before this replica's last change must contain that very change.
        let follows = starts == self.last
            || starts.sequence < self.last.sequence && changes.iter().any(|change| change.version == self.last);
        // A copy that is being built gets the whole collection later.
        let is_complete = matches!(&self.role, Role::Follower(following) if following.missing.is_none());
        let mut lacks_base = false;
        if follows {
            self.log.trim_to(append.high_watermark);
            let before = self.last.sequence;
            for VersionedChange { version, change } in &mut *changes {
                if version.sequence != self.last.sequence + 1 {
                    continue;
                }
                self.last = *version;
                if version.sequence > append.high_watermark {
                    self.log.push(*version, change);
                } else {
                    self.log.restart(*version);
                }
                if !is_left_out(change) {
                    let applied = self.store.change(change, *version);
                    lacks_base |= is_complete && applied == Applied::NotForThisCopy;
                }
                if let Role::Follower(Following { incomplete: Some(incomplete), .. }) = &mut self.role
                    && matches!(change, Change::Edit { .. })
                {
                    incomplete.entry.apply(&Record { version: *version, op: change.to_op(&mut Bytes::new()) });
                }
            }
            // Records don't say which of them belong together. After a promotion, this member must not split them.
            if !mutant!("promoted_replica_splits_a_transaction") {
                self.log.mark_atomic_since(before.max(self.log.base().sequence));
            }
            if self.log.bytes() > MAX_LOG_BYTES {
                self.log.restart(self.last);
            }
        }
        debug_assert!(
            (had..=had.saturating_add(changes.len() as u64)).contains(&self.last.sequence),
            "rule W3: a replica went from {had} to {:?} with {append:?}",
            self.last
        );
        self.check_invariants();
        let same = !lacks_base && append.digest.is_none_or(|digest| self.last != ends || self.store.digest() == digest);
        let Role::Follower(following) = &mut self.role else { return AppendOutcome::default() };
        let differs = !same && following.missing.is_none();
        if differs {
            tracing::debug!(
                partition = self.partition.0,
                epoch = following.epoch.0,
                at = ?self.last,
                "the replica differs from its primary"
            );
            following.missing = Some(Missing::ALL);
        }
        following.high_watermark = following.high_watermark.max(append.high_watermark);
        let next = &mut following.confirmation;
        // An append from a former stream may arrive after the one that has revoked its grant.
        if append.read_barrier >= next.read_barrier || mutant!("late_append_restores_a_read_grant") {
            following.read_grant = append.read_grant;
        }
        next.gap |= !follows;
        if same {
            next.read_barrier = next.read_barrier.max(append.read_barrier);
        }
        next.is_due = true;
        AppendOutcome { needs_confirm: true, differs }
    }

    /// Asks the primary to send its chunk again, because eviction has to catch up first (rule U7, transfers). Returns
    /// false if the chunk replaces at least as many entries as it has, and so may free memory itself.
    pub(crate) fn decline_chunk(&mut self, chunk: &Chunk) -> bool {
        let Role::Follower(following) = &mut self.role else { return false };
        if following.has_entries && self.store.keys_between(chunk.from, chunk.next).len() >= chunk.entries.len() {
            return false;
        }
        following.confirmation.gap = true;
        following.confirmation.is_due = true;
        true
    }

    /// Applies a chunk of a full sync. Returns whether the primary needs a confirmation.
    pub fn apply_chunk(&mut self, chunk: &Chunk) -> bool {
        if !self.accepts(chunk.epoch) {
            return false;
        }
        let last = self.last;
        let Role::Follower(following) = &mut self.role else { return false };
        following.confirmation.is_due = true;
        let is_first_range = following.missing == Some(Missing { from: 0, differs: true }) && chunk.at == last;
        if chunk.from == 0 && !is_first_range {
            if !following.accepts_start(chunk.at, last) {
                return true;
            }
            // A copy that may be promoted keeps its entries, and receives only what differs.
            if following.state == SyncState::Eligible && !self.store.is_empty() && !mutant!("eligible_copy_is_emptied")
            {
                following.has_entries = true;
                following.confirmation.gap = true;
                return true;
            }
            debug_assert!(
                following.state == SyncState::Building || self.store.is_empty(),
                "rule W2: a full sync empties {:?}, which may be promoted",
                self.partition
            );
            tracing::debug!(
                partition = self.partition.0,
                epoch = following.epoch.0,
                at = ?chunk.at,
                "starting a full sync of the replica"
            );
            following.has_entries = false;
            following.confirmation.gap = false;
            mutant!("entries_survive_the_start_of_a_sync", self.start_from(chunk.at), self.restart_log(chunk.at));
            self.store.restart_window(chunk.window_start, chunk.at);
            debug_assert!(self.store.is_empty(), "rule W3: {:?} keeps entries into a full sync", self.partition);
        } else if following.needs_from() != Some(chunk.from) || chunk.at != last {
            following.confirmation.gap = true;
            return true;
        }
        if matches!(&self.role, Role::Follower(following) if following.has_entries)
            && !mutant!("keys_that_the_primary_lacks_are_kept")
        {
            self.drop_others(chunk);
        }
        if let (Some(piece), [record]) = (chunk.piece, &chunk.entries[..]) {
            if !self.add_piece(piece, record) {
                return true;
            }
        } else {
            for record in &chunk.entries {
                self.store.apply(&record.op, record.version);
            }
        }
        debug_assert!(
            !matches!(&self.role, Role::Follower(following) if following.has_entries)
                || self.store.keys_between(chunk.from, chunk.next).len() <= chunk.entries.len(),
            "rule W3: {:?} keeps entries from position {} that its primary lacks",
            self.partition,
            chunk.from
        );
        self.built(chunk.next.map(|from| Missing { from, differs: false }));
        true
    }

    /// Adds a piece of a large collection. Returns whether the store now has the whole collection (rule W10, changes of
    /// elements).
    fn add_piece(&mut self, piece: Piece, record: &Record) -> bool {
        let Role::Follower(following) = &mut self.role else { return false };
        if self.store.has_all_of(record) {
            return true;
        }
        if piece.from != following.needs_piece() {
            following.confirmation.gap = true;
            return false;
        }
        let entry = if let Some(mut incomplete) = following.incomplete.take() {
            incomplete.entry.apply(record).then_some(incomplete.entry)
        } else {
            // Two versions of a large collection may not fit. A copy that may be promoted has to keep the old one.
            if let (SyncState::Building, Op::Edit { map, key, .. }) = (following.state, &record.op) {
                let removal = Op::Remove { map: map.clone(), key: key.clone(), cause: Cause::Deleted };
                self.store.apply(&removal, record.version);
            }
            self.store.begin_large_entry(record)
        };
        // If the piece could not be applied, the next confirmation asks for the first piece again.
        let Some(entry) = entry else { return false };
        let next = entry.needs_after(piece);
        match next {
            Some(next_piece) => following.incomplete = Some(Box::new(IncompleteEntry { entry, next_piece })),
            None => self.store.insert_large_entry(entry),
        }
        next.is_none()
    }

    /// Returns by how many bytes the pieces of an incomplete collection have grown since the last call.
    pub(crate) fn take_incoming_delta(&mut self) -> i64 {
        let bytes = match &self.role {
            Role::Follower(Following { incomplete: Some(incomplete), .. }) => incomplete.entry.bytes(),
            _ => 0,
        };
        bytes as i64 - std::mem::replace(&mut self.incoming_bytes, bytes) as i64
    }

    /// Records the progress of the build: this replica now equals the primary, except for `missing`.
    fn built(&mut self, missing: Option<Missing>) {
        if let Role::Follower(following) = &mut self.role {
            following.built(missing);
        }
        if missing.is_none() {
            self.store.invalidated.forget_details(self.last);
        }
        self.check_invariants();
    }

    /// Removes the local entries in the chunk's range that the primary doesn't have.
    fn drop_others(&mut self, chunk: &Chunk) {
        let kept: BTreeSet<_> = chunk.entries.iter().filter_map(|record| record.op.entry()).collect();
        for (map, key) in self.store.keys_between(chunk.from, chunk.next) {
            if !kept.contains(&(&map, &key)) {
                self.store.apply(&Op::Remove { map, key, cause: Cause::Deleted }, chunk.at);
            }
        }
    }

    /// Compares the primary's digests with the local ranges, and keeps those that match. Returns whether a confirmation
    /// is due.
    pub fn compare_digests(&mut self, digests: &Digests) -> bool {
        if !self.accepts(digests.epoch) {
            return false;
        }
        let last = self.last;
        let Role::Follower(following) = &mut self.role else { return false };
        following.confirmation.is_due = true;
        if digests.from == 0 {
            if !following.accepts_start(digests.at, last) {
                return true;
            }
            tracing::debug!(
                partition = self.partition.0,
                epoch = following.epoch.0,
                at = ?digests.at,
                "resyncing the replica by comparing digests"
            );
            following.confirmation.gap = false;
            self.restart_log(digests.at);
        } else if following.needs_from() != Some(digests.from) || digests.at != last {
            following.confirmation.gap = true;
            return true;
        }
        let mut needs_from = Some(digests.from);
        let same = digests.ranges.iter().take_while(|range| {
            let from = needs_from.unwrap_or_default();
            let same = self.store.range_digest(from, range.next) == range.digest;
            if same {
                needs_from = range.next;
            }
            same
        });
        let differs = same.count() < digests.ranges.len();
        self.built(needs_from.map(|from| Missing { from, differs }));
        true
    }
}

/// Whether a mutant makes the replica skip this change. Always false in normal builds.
fn is_left_out(change: &Change<'_>) -> bool {
    match change {
        Change::Remove { .. } => mutant!("removals_are_not_replicated"),
        Change::Clear { .. } => mutant!("copies_keep_the_entries_of_a_map_that_was_emptied"),
        Change::Put { .. } | Change::Edit { .. } | Change::Patch { .. } => false,
    }
}
