//! A committed topology gives this member a role in a partition: primary, copy, or none.
//!
//! | before | after | entries |
//! |---|---|---|
//! | copy in sync | primary | kept; the new primary serves once it has the version that the former primary reported |
//! | primary | copy, or none | as a copy: kept, and compared with the new primary's |
//! | nothing | copy | received from the primary |
//! | any | none | dropped, unless this member may get a copy again |

use mizuya_store::{
    clock::Millis,
    version::{PartitionEpoch, Version},
};

use super::{
    FREEZE, MAX_LOG_BYTES, PAUSE_TOLERATED, PartitionCopy, ReadyReply, Role, ServingState,
    copy_progress::{CopyProgress, Reader},
    following::{Following, Missing, NextConfirmation},
    hits::Hits,
    primary::{Primary, Shortage},
};
use crate::{
    config::SILENCE_LIMIT,
    membership::member::{MemberId, MemberName},
    protocol::origin::Origin,
    replica::{errors::outcome_unknown, primary::ServeFrom},
    topology::{Assignment, Copy, SyncState, copy_report::CopyId},
};

pub struct RoleChange<'a> {
    pub me: MemberId,
    /// The topology's counter.
    pub counter: u64,
    pub assignment: &'a Assignment,
    /// Finds a member's name.
    pub names: &'a dyn Fn(MemberId) -> Option<MemberName>,
    pub serve_from: ServeFrom,
    pub write_quorum: u32,
    pub read_quorum: u32,
    /// The partition may be restored from this member, or a place is reserved for it, so its entries are kept.
    pub may_get_copy: bool,
    /// This member has accepted a higher topology that moves its primary role, so it must not execute commands.
    pub hands_over: bool,
}

impl PartitionCopy {
    /// Fences a dead primary: refuses changes below `epoch`, after this member has accepted a topology that replaces
    /// it.
    pub fn refuse_below(&mut self, epoch: PartitionEpoch) {
        self.min_epoch = self.min_epoch.max(epoch);
    }

    /// Applies a role change, and fails the requests that can no longer get a reply.
    pub fn change_role(&mut self, change: &RoleChange<'_>, now: Millis, due: &mut Vec<ReadyReply>) {
        let assignment = change.assignment;
        self.topology = change.counter;
        let mine = assignment.copies.iter().find(|copy| copy.member == change.me).copied();
        // A newer topology overrides `min_epoch`: this member may have been primary on the losing side of a split brain
        // (rule Q3, half the voters).
        let is_newer = change.counter >= self.min_epoch.0;
        self.min_epoch = if is_newer { assignment.epoch } else { self.min_epoch.max(assignment.epoch) };
        let Some(mine) = mine else {
            let is_obsolete = (1..assignment.empty_since).contains(&self.last.epoch.0);
            if change.may_get_copy && !is_obsolete {
                self.retire(change.me, assignment, due);
            } else {
                self.resign(due);
            }
            return;
        };
        // The partition restarted empty, and all local entries are older than that, so this copy is emptied too.
        if mine.has_all()
            && self.last.epoch.0 < assignment.empty_since
            && !mutant!("old_entries_survive_an_empty_start")
        {
            self.loaded = None;
            self.start_from(Version { epoch: PartitionEpoch(assignment.empty_since), sequence: 0 });
            if matches!(self.role, Role::Follower(_)) {
                self.role = Role::None;
            }
        }
        let leads = assignment.primary() == Some(change.me);
        // A primary also steps down if it keeps the role in a new epoch, because requests of the former epoch are never
        // confirmed.
        let keeps_epoch = leads && self.knows(assignment.epoch);
        if matches!(self.role, Role::Primary(_)) && !keeps_epoch {
            self.step_down(due);
        }
        if leads {
            self.lead(change, now);
        } else {
            self.follow(assignment, mine, change);
        }
        self.check_invariants();
        debug_assert!(
            self.is_primary() == leads,
            "rule T2: {:?} has the wrong role for {assignment:?}",
            self.partition
        );
        debug_assert!(
            !change.hands_over || self.locks_mut().is_none_or(|locks| locks.is_closing),
            "rule T2: topology {} ends the handover of {:?}",
            change.counter,
            self.partition
        );
    }

    /// Gives up any role, and drops the entries.
    fn resign(&mut self, due: &mut Vec<ReadyReply>) {
        self.step_down(due);
        self.loaded = None;
        if !matches!(self.role, Role::None) || !self.store.is_empty() {
            self.start_from(Version::default());
        }
        self.role = Role::None;
    }

    /// Ends any role, and keeps the entries. A primary fails its pending requests with `OUTCOMEUNKNOWN`, except for
    /// reads that have waited only for its readers, whose grants end here.
    pub(super) fn step_down(&mut self, due: &mut Vec<ReadyReply>) {
        let Role::Primary(primary) = std::mem::replace(&mut self.role, Role::None) else { return };
        self.events.lose();
        let unanswered = primary.writes.len() + primary.reads.len();
        tracing::debug!(partition = self.partition.0, epoch = primary.epoch.0, unanswered, "stepped down as primary");
        let unknown = |origin: Origin| (origin, outcome_unknown(self.partition));
        due.extend(primary.writes.into_iter().map(|write| unknown(write.origin)));
        for read in primary.reads {
            due.push(if read.read_barrier.is_some() { unknown(read.origin) } else { (read.origin, read.reply) });
        }
    }

    fn follow(&mut self, assignment: &Assignment, mine: Copy, change: &RoleChange<'_>) {
        let Some(primary) = assignment.primary().and_then(|id| (change.names)(id)) else { return };
        let epoch = assignment.epoch;
        if let Role::Follower(following) = &mut self.role
            && following.epoch == epoch
            && following.primary == primary
        {
            let is_new = following.since != mine.since;
            if is_new && !mine.in_sync() {
                following.has_entries = !self.store.is_empty();
            }
            following.may_start_over = !mine.in_sync() && (is_new || following.may_start_over);
            following.state = mine.sync_state;
            following.since = mine.since;
            return;
        }
        tracing::debug!(
            partition = self.partition.0,
            epoch = epoch.0,
            %primary,
            state = ?mine.sync_state,
            "following a primary"
        );
        if !self.adopt_loaded() {
            self.restart_log(Version::default());
        }
        let is_complete = match &self.role {
            // A full sync that the former primary left unfinished starts over.
            Role::Follower(following) => following.missing.is_none(),
            _ => mine.in_sync() || self.last != Version::default(),
        };
        let has_handed_over = assignment.former_primary == Some(change.me)
            && !self.store.is_empty()
            && !mutant!("new_primary_starts_without_use_counts");
        self.role = Role::Follower(Following {
            epoch,
            primary,
            since: mine.since,
            state: mine.sync_state,
            may_start_over: !mine.in_sync(),
            missing: (!is_complete).then_some(Missing::ALL),
            has_entries: !self.store.is_empty(),
            incomplete: None,
            confirmation: NextConfirmation::default(),
            unsent_usage: has_handed_over.then_some(0),
            read_grant: None,
            high_watermark: 0,
            hits: Hits::default(),
        });
    }

    fn lead(&mut self, change: &RoleChange<'_>, now: Millis) {
        let partition = self.partition;
        let assignment = change.assignment;
        self.events.interests.becomes_primary();
        let is_exact = self.adopt_loaded();
        let is_rebuilt = |following: &Following| {
            following.missing.is_some()
                && following.state != SyncState::InSync
                && !mutant!("incomplete_copy_keeps_its_version_when_promoted")
        };
        if !is_exact || matches!(&self.role, Role::Follower(following) if is_rebuilt(following)) {
            // A snapshot that changed while it was read, or an eligible copy that was being rebuilt, has entries of
            // several versions. It continues at a new version, so that no other copy is assumed to equal it.
            self.restart_log(Version { epoch: assignment.epoch, sequence: self.last.sequence + 1 });
        }
        if !matches!(&self.role, Role::Primary(primary) if primary.epoch == assignment.epoch) {
            let epoch = assignment.epoch.0;
            tracing::debug!(
                partition = partition.0,
                epoch,
                last = ?self.last,
                serve_from = ?change.serve_from,
                "became the primary"
            );
            self.role = Role::Primary(Box::new(Primary {
                epoch: assignment.epoch,
                serve_from: if self.last.epoch == assignment.epoch { ServeFrom::Now } else { change.serve_from },
                // Any change that this copy has may have been acknowledged.
                acknowledged: self.last.sequence,
                suspended_until: now,
                ..Primary::default()
            }));
        }
        let Role::Primary(primary) = &mut self.role else { return };
        let hands_over = change.hands_over && !mutant!("late_topology_ends_a_handover");
        primary.locks.is_closing = hands_over;
        // While locks are held, this member has not confirmed the handover yet. The partition is frozen when it does.
        primary.frozen_since =
            primary.frozen_since.or((!primary.locks.are_held(now)).then_some(now)).filter(|_| hands_over);
        primary.write_quorum = change.write_quorum as usize;
        primary.read_quorum = change.read_quorum as usize;
        // The read leases of earlier topologies have ended, and their grants with them.
        primary.has_readers = false;
        primary.copies.iter_mut().for_each(|copy| copy.reader = Reader::No);
        let mut former = std::mem::take(&mut primary.copies);
        for copy in assignment.copies.iter().skip(1) {
            let Some(name) = (change.names)(copy.member) else { continue };
            let known = former.extract_if(.., |known| known.is_on(copy.member)).next();
            if known.as_ref().is_none_or(|known| !known.is_marked(copy)) {
                let state = copy.sync_state;
                tracing::debug!(
                    partition = partition.0,
                    epoch = primary.epoch.0,
                    member = %name,
                    ?state,
                    "a replica changed state"
                );
            }
            let last_known = known.as_ref().and_then(CopyProgress::last_known);
            let same_build = known.filter(|known| known.copy_id.since == copy.since);
            let copy_id = CopyId { partition, epoch: primary.epoch, member: copy.member, since: copy.since };
            let mut progress = same_build.unwrap_or_else(|| CopyProgress::new(name, copy_id, now));
            progress.state.mark(copy.sync_state, last_known);
            primary.copies.push(progress);
        }
        primary.copies.sort_unstable_by_key(|copy| copy.copy_id.member);
        let is_short = 1 + primary.copies.len() < primary.write_quorum;
        primary.shortage = is_short.then(|| primary.shortage.unwrap_or(Shortage::RefusesUntil(now + PAUSE_TOLERATED)));
        if !primary.waits_for_builds() {
            primary.building_since = None;
        }
        // Removed replicas no longer hold back the log.
        self.trim(MAX_LOG_BYTES);
    }

    /// Prepares a handover by admitting no new isolated commands (rule X9, handovers). Returns whether all locks are
    /// released.
    pub(crate) fn close_for_locks(&mut self, now: Millis) -> bool {
        let Some(locks) = self.locks_mut() else { return true };
        locks.is_closing = !mutant!("locks_are_taken_during_a_handover");
        !locks.are_held(now) || mutant!("handover_ignores_locks")
    }

    /// Whether this primary has all commits of `epoch`, whose primary has handed over to it.
    pub(crate) fn has_inherited(&self, epoch: PartitionEpoch) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.inherited_epoch == Some(epoch))
    }

    /// Starts a handover by executing no new commands. Returns the last version once it is confirmed, or after a
    /// timeout. Call it again while it returns `None`.
    pub fn freeze(&mut self, successor: Option<MemberId>, now: Millis) -> Option<Version> {
        let last = self.last;
        let Role::Primary(primary) = &mut self.role else { return Some(last) };
        if primary.frozen_since.is_none() {
            tracing::debug!(
                partition = self.partition.0,
                epoch = primary.epoch.0,
                ?last,
                "handing over; new commands are paused"
            );
        }
        let since = *primary.frozen_since.get_or_insert(now);
        // An unconfirmed write may be lost, but other partitions have applied their part of a commit (rule X9,
        // handovers).
        let successor = primary.copies.iter().find(|copy| Some(copy.copy_id.member) == successor);
        let lacks_commit = successor.is_some_and(|copy| copy.last_known() < primary.last_commit)
            && !mutant!("successor_may_lack_a_commit");
        let limit = if lacks_commit { SILENCE_LIMIT } else { FREEZE };
        let over = now >= since + mutant!("handover_gives_up_on_a_late_replica", limit, limit / 3);
        let calm = primary.can_acknowledge(last.sequence) && primary.writes.is_empty() && primary.reads.is_empty();
        let at = (self.partition, last);
        debug_assert!(primary.locks.is_closing, "rule X9: {at:?} admits attempts during a handover");
        debug_assert!(!primary.locks.have_leases(now), "rule X9: {at:?} is frozen while attempts hold locks");
        debug_assert!(self.serving_state(now) == ServingState::NotPrimary, "rule T2: {at:?} serves while it is frozen");
        (calm || over).then_some(last)
    }
}
