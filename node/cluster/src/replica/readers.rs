//! Which copies may answer a read without asking another one (rules H3 to H10, reads from replicas).
//!
//! A *reader* is a replica that its primary has allowed to answer reads. A change is *clean* once all readers have it,
//! and *dirty* until then. No copy returns a dirty value, so none returns a value that is older than one that another
//! has returned. These are the clean reads of CRAQ (Terrace and Freedman, "Object storage on CRAQ").
//!
//! ```text
//! primary    41 42 43 44    k has version 44: a GET waits until c has confirmed it
//! reader b   41 42 43 44    knows that 43 is clean: forwards a GET of k, and answers those of older keys
//! reader c   41 42 43
//! ```

use std::time::Duration;

use mizuya_store::{clock::Millis, entries::Key};

use super::{PartitionCopy, Role, ServingState, copy_progress::Reader, copy_state::CopyState, following::Following};
use crate::{
    membership::member::MemberName,
    protocol::{message::Message, replication::ReadGrant},
    topology::SyncState,
};

/// How long replicas stay suspended after an isolated write, so that the next one needs no round trip for that.
const SUSPENSION: Duration = Duration::from_millis(100);

/// The time of a read, and until when a replica's entry must live (rule H9, deadlines).
#[derive(Clone, Copy)]
pub(crate) struct ReadTime {
    pub(crate) now: Millis,
    pub(crate) after_margin: Millis,
}

impl PartitionCopy {
    /// Whether this copy may answer a read of the key at once: the key has a clean, live entry, or on the primary is
    /// missing since a clean change. The caller checks the leases.
    #[inline]
    pub(crate) fn is_key_clean(&self, map: &[u8], key: Key<'_>, time: ReadTime) -> bool {
        match &self.role {
            Role::Primary(primary) if primary.readers_have(self.last.sequence) => primary.read_quorum <= 1,
            Role::Primary(primary) => {
                let seen = match self.store.peek(map, key, time.now) {
                    Some(entry) => entry.version().sequence,
                    None if self.store.stored_version(map, &key).is_some() => self.last.sequence,
                    None => mutant!("primary_returns_dirty_misses", self.last_removal, 0),
                };
                primary.read_quorum <= 1 && primary.readers_have(seen.min(self.last.sequence))
            }
            Role::Follower(following) if self.is_reader(following) => {
                let until = mutant!("replica_trusts_its_deadlines", time.after_margin, time.now);
                self.store.version_until(map, key, until).is_some_and(|version| {
                    version.sequence <= following.high_watermark || mutant!("replica_returns_dirty_values")
                })
            }
            Role::Follower(_) | Role::None => false,
        }
    }

    #[inline]
    fn is_reader(&self, following: &Following) -> bool {
        let is_valid = |grant: ReadGrant| {
            grant.topology == self.topology
                && (self.last.sequence >= grant.from || mutant!("replica_reads_before_it_has_what_was_read"))
        };
        following.read_grant.is_some_and(is_valid)
            && following.state == SyncState::InSync
            && following.missing.is_none()
    }

    /// Asserts that this copy may return a key without asking another copy.
    pub(crate) fn check_clean(&self, map: &[u8], key: Key<'_>, time: ReadTime) {
        let at = (self.partition, self.last);
        let stored = || self.store.stored_version(map, &key).map(|version| version.sequence);
        match &self.role {
            Role::Primary(primary) if !primary.has_readers => {}
            Role::Primary(primary) => primary.check_read(stored().unwrap_or(self.last_removal).min(self.last.sequence)),
            Role::Follower(Following { state, missing, read_grant, high_watermark, .. }) => {
                debug_assert!(*state == SyncState::InSync, "rule H4: {at:?} answers a read as {state:?}");
                debug_assert!(missing.is_none(), "rule H4: {at:?} answers a read without {missing:?}");
                let is_granted = read_grant.is_some_and(|it| it.topology == self.topology && it.from <= at.1.sequence);
                debug_assert!(is_granted, "rule H5: {at:?} reads in topology {} with {read_grant:?}", self.topology);
                let seen = stored().unwrap_or(u64::MAX);
                debug_assert!(seen <= *high_watermark, "rule H4: {at:?} returns {seen}, above {high_watermark}");
                let lasts = self.store.peek(map, key, time.after_margin).is_some();
                debug_assert!(lasts, "rule H9: {at:?} returns an entry that expires by {:?}", time.after_margin);
            }
            Role::None => panic!("rule H4: {at:?} answers a read without a role"),
        }
    }

    /// Whether all readers have the changes up to `sequence`. Always true on a replica.
    pub(crate) fn is_clean_up_to(&self, sequence: u64) -> bool {
        let Role::Primary(primary) = &self.role else { return true };
        primary.readers_have(sequence.min(self.last.sequence))
    }

    /// Lets the in-sync replicas answer reads, and schedules the watermarks that no append has carried. Call it before
    /// each [`PartitionCopy::tick`] while the topology with this counter reads from replicas.
    pub(crate) fn grant_reads(&mut self, topology: u64, now: Millis) {
        let is_serving = self.topology == topology && self.serving_state(now) == ServingState::Serving;
        let Role::Primary(primary) = &mut self.role else { return };
        let may_grant = is_serving && now >= primary.suspended_until && !primary.locks.await_commit();
        let high_watermark = primary.high_watermark_to_send(self.last.sequence);
        for copy in &mut primary.copies {
            let is_in_sync = matches!(copy.state, CopyState::InSync { demotion: None, .. });
            if may_grant && is_in_sync && copy.flow.position.is_some() && !copy.may_read() {
                copy.reader = Reader::Granted(ReadGrant { topology, from: self.last.sequence });
                copy.flow.watermark_sent = None;
                primary.has_readers = true;
            }
            copy.flow.is_probe_due |= copy.read_grant().is_some() && copy.flow.watermark_sent < Some(high_watermark);
        }
    }

    pub(crate) fn do_all_replicas_read(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.copies.iter().all(|copy| copy.read_grant().is_some()))
    }

    /// Takes the grants back, for a write that replicas don't get at once (rule H7, locks). Until the readers have
    /// confirmed that, [`PartitionCopy::answer_read`] holds its replies.
    pub(crate) fn suspend_readers(&mut self, now: Millis) {
        let Role::Primary(primary) = &mut self.role else { return };
        primary.suspended_until = now + SUSPENSION;
        if primary.copies.iter().any(|copy| copy.read_grant().is_some()) {
            primary.read_barrier += 1;
            for copy in primary.copies.iter_mut().filter(|copy| copy.read_grant().is_some()) {
                copy.reader = Reader::Revoked { read_barrier: primary.read_barrier };
            }
        }
    }

    /// Notes a read that this replica has answered (rule H10, reported hits). Does nothing on the primary.
    #[inline]
    pub(crate) fn record_hit(&mut self, map: &[u8], key: Key<'_>) {
        let Role::Follower(following) = &mut self.role else { return };
        self.counts.replica_hits += 1;
        if !self.store.no_touch && !mutant!("replica_reports_no_hits") {
            following.hits.push(self.store.position_in(map, key));
        }
    }

    /// Returns the primary if the recorded hits are due. Call it in each tick.
    pub(crate) fn report_hits(&mut self) -> Option<&MemberName> {
        let Role::Follower(following) = &mut self.role else { return None };
        following.hits.tick();
        following.hits.is_due().then_some(&following.primary)
    }

    /// Takes the hits that [`PartitionCopy::report_hits`] has made due, if `to` is the primary.
    pub(super) fn take_due_hits(&mut self, to: &MemberName) -> Option<Message> {
        let Role::Follower(following) = &mut self.role else { return None };
        if !following.hits.is_due() || following.primary != *to {
            return None;
        }
        Some(Message::Hits { partition: self.partition, positions: following.hits.take() })
    }
}
