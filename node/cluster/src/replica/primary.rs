//! The primary's state: its copies, and the requests that wait for them.

use std::{collections::VecDeque, ops::RangeInclusive};

use mizuya_store::{
    clock::Millis,
    resp::Reply,
    version::{PartitionEpoch, Version},
};

use super::{copy_progress::CopyProgress, copy_state::CopyState, locks::Locks};
use crate::protocol::origin::Origin;

#[derive(Default)]
pub(super) struct Primary {
    pub(super) epoch: PartitionEpoch,
    pub(super) serve_from: ServeFrom,
    pub(super) write_quorum: usize,
    pub(super) read_quorum: usize,
    /// The replicas, without this primary, sorted by member number. A `Vec`, because each write and confirmation
    /// iterates over it several times.
    pub(super) copies: Vec<CopyProgress>,
    pub(super) writes: VecDeque<PendingWrite>,
    /// Since when writes wait for copies that are being built.
    pub(super) building_since: Option<Millis>,
    /// Set while the topology has fewer copies than the write quorum.
    pub(super) shortage: Option<Shortage>,
    /// Until when the coordinator is told that a write needs another copy.
    pub(super) wants_copy_until: Option<Millis>,
    pub(super) reads: VecDeque<PendingRead>,
    /// The highest acknowledged sequence. A replica must confirm it to become in sync.
    pub(super) acknowledged: u64,
    /// Counts quorum reads. A replica that echoes the number confirms that this member was still its primary after that
    /// read, like the heartbeat round of Raft's `ReadIndex` (rule Q1, confirmed reads). Revoked read grants count too.
    pub(super) read_barrier: u64,
    /// Some replica has had a read grant in this topology. Otherwise a read need not look at the copies.
    pub(super) has_readers: bool,
    /// No replica gets a read grant before this time.
    pub(super) suspended_until: Millis,
    /// Since when the primary is frozen for a handover, because it has accepted a topology that moves its role.
    pub(super) frozen_since: Option<Millis>,
    pub(super) locks: Locks,
    /// The sequence after the last commit of an isolated command in this epoch.
    pub(super) last_commit: Option<u64>,
    /// The epoch whose primary has handed over to this one, with all its commits (rule X9, handovers).
    pub(super) inherited_epoch: Option<PartitionEpoch>,
}

/// What happens to the writes of a partition with too few copies (rule U1, spare copies).
#[derive(Clone, Copy)]
pub(super) enum Shortage {
    /// The missing member may only be paused, so no key is evicted for a copy before this time.
    RefusesUntil(Millis),
    /// A write has asked for a copy. If none is being built by this time, it doesn't fit.
    WaitsUntil(Millis),
}

pub(super) struct PendingWrite {
    /// The sequence that the replicas must confirm: that of the write's last change, or of the partition's last change
    /// if the write changed nothing.
    pub(super) sequence: u64,
    /// The client or forwarding member that gets the reply.
    pub(super) origin: Origin,
    pub(super) reply: Reply,
    pub(super) deadline: Millis,
}

pub(super) struct PendingRead {
    /// `None` if the read needs no quorum, and waits only for the readers.
    pub(super) read_barrier: Option<u64>,
    /// The last change that the read may have seen.
    pub(super) sequence: u64,
    pub(super) origin: Origin,
    pub(super) reply: Reply,
    pub(super) deadline: Millis,
}

impl Primary {
    /// Returns the number of in-sync copies, including the primary.
    pub(super) fn in_sync(&self) -> usize {
        1 + self.copies.iter().filter(|copy| copy.state.in_sync()).count()
    }

    /// Whether nothing waits, and all replicas are in sync and have the changes up to `last`.
    pub(super) fn is_settled(&self, last: u64) -> bool {
        let is_settled = |copy: &CopyProgress| {
            matches!(copy.state, CopyState::InSync { demotion: None, .. })
                && copy.flow.requested_at.is_none()
                && !copy.wants_more(last, self.read_barrier)
        };
        self.serve_from == ServeFrom::Now
            && self.wants_copy_until.is_none()
            && self.writes.is_empty()
            && self.reads.is_empty()
            && self.locks.is_empty()
            && self.copies.iter().all(is_settled)
    }

    /// Whether writes have to wait for copies that are being built.
    pub(super) fn waits_for_builds(&self) -> bool {
        self.in_sync() < self.write_quorum
            && self.copies.iter().any(|copy| matches!(copy.state, CopyState::Building(_)))
    }

    /// Whether a change can be acknowledged: enough in-sync copies have it, and every copy that may be promoted (rule
    /// W2, acknowledged writes). A copy that is still being built doesn't count, because it would not be promoted.
    pub(super) fn can_acknowledge(&self, sequence: u64) -> bool {
        let confirmed = || self.copies.iter().filter(|copy| copy.flow.has_confirmed(sequence));
        let holders = 1 + confirmed().filter(|copy| copy.state.in_sync()).count();
        let holders = mutant!("incomplete_copies_count_for_the_write_quorum", holders, 1 + confirmed().count());
        holders >= self.write_quorum
            && (self.promotable_copies_have(sequence) || mutant!("silent_copies_are_not_waited_for"))
    }

    /// Whether every copy that may be promoted has a change.
    pub(super) fn promotable_copies_have(&self, sequence: u64) -> bool {
        self.copies.iter().filter(|copy| copy.state.may_be_promoted()).all(|copy| copy.last_known() >= Some(sequence))
    }

    /// Whether every replica that may answer reads has a change (rule H3, dirty reads).
    #[inline]
    pub(super) fn readers_have(&self, sequence: u64) -> bool {
        !self.has_readers
            || self.copies.iter().all(|copy| copy.flow.has_confirmed(sequence) || !copy.may_read())
            || mutant!("primary_returns_dirty_values")
    }

    /// Whether the reply to a read that has seen the changes up to `sequence` must wait for a replica that answers
    /// reads: it lacks such a change, or has not confirmed the end of its grant (rule H7, locks).
    pub(super) fn awaits_readers(&self, sequence: u64) -> bool {
        let is_being_revoked = |copy: &CopyProgress| copy.may_read() && copy.read_grant().is_none();
        !self.readers_have(sequence)
            || self.copies.iter().any(is_being_revoked) && !mutant!("run_does_not_wait_for_readers")
    }

    /// Whether enough replicas have confirmed a quorum read, and its value would survive the loss of this primary.
    pub(super) fn has_read_quorum(&self, read_barrier: u64, sequence: u64) -> bool {
        let confirms = |copy: &&CopyProgress| copy.state.in_sync() && copy.flow.read_barrier_confirmed >= read_barrier;
        1 + self.copies.iter().filter(confirms).count() >= self.read_quorum
            && (self.promotable_copies_have(sequence) || mutant!("read_returns_a_value_that_may_be_lost"))
    }

    /// Returns [`Append::high_watermark`](crate::protocol::replication::Append::high_watermark). A sole replica needs
    /// no log, and all of its changes are clean.
    pub(super) fn high_watermark_to_send(&self, last: u64) -> u64 {
        if self.copies.len() == 1 { last } else { self.high_watermark(last) }
    }

    /// The highest sequence that all in-sync and caught-up copies have confirmed.
    pub(super) fn high_watermark(&self, last: u64) -> u64 {
        let awaited = self.copies.iter().filter(|copy| copy.state.holds_high_watermark());
        let confirmed = awaited.map(|copy| copy.flow.confirmed().unwrap_or(0));
        confirmed.min().unwrap_or(last)
    }

    /// Asserts that the replicas' progress fits the log, which has the sequences `log`, including its base.
    pub(super) fn check_invariants(&self, log: RangeInclusive<u64>, topology: u64) {
        let last = *log.end();
        let awaited = self.writes.back().map_or(0, |write| write.sequence).max(self.acknowledged);
        debug_assert!(awaited <= last, "rule W2: a reply depends on change {awaited}, but the last one is {last}");
        for copy in &self.copies {
            let id = copy.copy_id;
            if let Some(at) = copy.flow.position {
                debug_assert!(at.sent <= last, "rule W3: {id:?} is at {at:?}, beyond the log {log:?}");
                debug_assert!(log.contains(&at.confirmed), "rule W3: {id:?} is at {at:?}, outside the log {log:?}");
            }
            if copy.state.holds_high_watermark() && !copy.state.in_sync() {
                let began = copy.sync_began_at;
                debug_assert!(copy.flow.has_confirmed(began), "rule W2: {id:?} has caught up without change {began}");
            }
            if let Some(grant) = copy.read_grant() {
                debug_assert!(copy.state.in_sync(), "rule H5: {id:?} has {grant:?}, and is not in sync");
                debug_assert!(grant.topology == topology, "rule H5: {id:?} keeps {grant:?} in topology {topology}");
                debug_assert!(self.has_readers, "rule H3: reads don't wait for {id:?}, which has {grant:?}");
                debug_assert!(self.locks.written().next().is_none(), "rule H7: {id:?} may read before a commit");
            }
        }
    }

    /// Records that the write with this sequence is acknowledged.
    #[inline]
    pub(super) fn acknowledge(&mut self, sequence: u64) {
        self.acknowledged = self.acknowledged.max(sequence);
        if cfg!(debug_assertions) {
            let in_sync = self.in_sync();
            debug_assert!(in_sync >= self.write_quorum, "rule W2: only {in_sync} copies have acknowledged {sequence}");
            for copy in self.copies.iter().filter(|copy| copy.state.may_be_promoted()) {
                let id = copy.copy_id;
                debug_assert!(copy.last_known() >= Some(sequence), "rule W2: {id:?} lacks acknowledged {sequence}");
            }
        }
    }

    /// Asserts that a read which has seen the changes up to `sequence` may be answered.
    pub(super) fn check_read(&self, sequence: u64) {
        if cfg!(debug_assertions) {
            for copy in self.copies.iter().filter(|copy| copy.may_read()) {
                let id = copy.copy_id;
                debug_assert!(copy.flow.has_confirmed(sequence), "rule H3: reader {id:?} lacks returned {sequence}");
            }
        }
    }

    /// Like [`Primary::check_read`], for a read that also has to wait for revocations, as a `Run` does.
    pub(super) fn check_held_read(&self, sequence: u64) {
        self.check_read(sequence);
        let revoked = || self.copies.iter().find(|it| it.may_read() && it.read_grant().is_none()).map(|it| it.copy_id);
        debug_assert!(revoked().is_none(), "rule H7: a reply overtakes the revocation of {:?}", revoked());
    }
}

/// When a new primary may serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServeFrom {
    /// Immediately: the former primary is dead, and its lease has expired (rule W7, leases).
    #[default]
    Now,
    /// When it has the former primary's last `version`, or at `deadline`. Changes that are still missing then were
    /// never acknowledged (rule T2, commits). `epoch` is the former primary's.
    Version { version: Version, epoch: PartitionEpoch, deadline: Millis },
}
