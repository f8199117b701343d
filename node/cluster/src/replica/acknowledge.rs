//! When a write is acknowledged and when a read is answered (rule W2, acknowledged writes; rule Q1, confirmed reads).
//!
//! A write is acknowledged when at least `write_quorum` in-sync copies, including the primary, have it, and so does
//! every copy that may be promoted: see [`PartitionCopy::answer_write`], and [`Primary::can_acknowledge`] for the
//! condition. Until then its reply waits here. A read is answered immediately or, with a read quorum above 1, when
//! enough copies have confirmed that this member is still the primary. If replicas answer reads, it also waits until
//! the [readers](super::readers) have its value.
//!
//! [`Primary::can_acknowledge`]: super::primary::Primary::can_acknowledge

use std::{borrow::BorrowMut, time::Duration};

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    entries::{Applied, Cause, Change, Evicted, Policy, Record, Store},
    resp::{Obstacle, Reply},
    version::Version,
};

use super::{
    MAX_WAIT_FOR_NEW_COPY, PartitionCopy, ReadyReply, Role, ServeFrom, Victims, WRITE_TIMEOUT,
    primary::{PendingRead, PendingWrite, Shortage},
};
use crate::{
    protocol::origin::Origin,
    replica::errors::{outcome_unknown, read_quorum_missed, unconfirmed_value},
};

/// Whether this member executes commands on a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingState {
    Serving,
    /// This member is the new primary, and waits for the former primary's last changes, at most until this time.
    Starting(Millis),
    /// This member is not the primary, or is handing the partition over.
    NotPrimary,
}

impl PartitionCopy {
    /// Returns [`PartitionCopy::serving_state`], and ends a new primary's wait if it may serve now.
    pub fn begin_serving(&mut self, now: Millis) -> ServingState {
        let state = self.serving_state(now);
        if let Role::Primary(primary) = &mut self.role
            && state == ServingState::Serving
            && let ServeFrom::Version { version, epoch, .. } = primary.serve_from
        {
            tracing::debug!(
                partition = self.partition.0,
                epoch = primary.epoch.0,
                last = ?self.last,
                "the primary started serving"
            );
            primary.serve_from = ServeFrom::Now;
            primary.inherited_epoch = (self.last >= version).then_some(epoch);
            primary.acknowledged = self.last.sequence;
        }
        state
    }

    pub fn serving_state(&self, now: Millis) -> ServingState {
        let Role::Primary(primary) = &self.role else { return ServingState::NotPrimary };
        if primary.frozen_since.is_some() && !mutant!("former_primary_goes_on") {
            return ServingState::NotPrimary;
        }
        match primary.serve_from {
            ServeFrom::Version { version, deadline, .. } if self.last < version && now < deadline => {
                ServingState::Starting(deadline)
            }
            _ => ServingState::Serving,
        }
    }

    /// Fails the requests that have waited too long for replicas, and those that have no replica left to wait for.
    /// Later commands may be queued behind those.
    pub fn time_out_requests(&mut self, now: Millis, due: &mut Vec<ReadyReply>) {
        let partition = self.partition;
        let Role::Primary(primary) = &mut self.role else { return };
        let copies = 1 + primary.copies.len();
        while let Some(write) =
            primary.writes.pop_front_if(|write| copies < primary.write_quorum || now >= write.deadline)
        {
            due.push((write.origin, outcome_unknown(partition)));
        }
        while let Some(read) = primary.reads.pop_front_if(|read| copies < primary.read_quorum || now >= read.deadline) {
            let error = match read.read_barrier {
                Some(_) => read_quorum_missed(partition, primary.read_quorum),
                None => unconfirmed_value(partition),
            };
            due.push((read.origin, error));
        }
    }

    /// The milliseconds for which the oldest unacknowledged write has waited for copies.
    pub fn replication_lag(&self, now: Millis) -> u64 {
        let Role::Primary(primary) = &self.role else { return 0 };
        primary.writes.front().map_or(0, |write| (now + WRITE_TIMEOUT).since(write.deadline))
    }

    /// Whether the log is within `limit` bytes, after trimming it if necessary. Replicas that are being built never
    /// fill the log: trimming restarts their build. If a replica that writes wait for is behind, the next write waits
    /// until that replica has confirmed more.
    pub fn has_log_capacity(&mut self, limit: usize) -> bool {
        // A build that restarted now would begin at a change that may be undone.
        if self.log.bytes() > limit && (!self.is_undoable() || mutant!("build_restarts_at_an_undone_change")) {
            self.trim(limit);
        }
        self.log.bytes() <= limit
    }

    /// Returns the number of changes that the replicas which writes wait for have not confirmed.
    pub fn unconfirmed(&self) -> u64 {
        let Role::Primary(primary) = &self.role else { return 0 };
        self.last.sequence.saturating_sub(primary.high_watermark(self.last.sequence))
    }

    /// Returns the kind of entries that a replica has asked to evict since the last call, if any.
    pub fn take_eviction_request(&mut self) -> Option<Victims> {
        let Role::Primary(primary) = &mut self.role else { return None };
        primary.copies.iter_mut().filter_map(|copy| copy.eviction_request.take()).max()
    }

    /// Call this for each write. If the partition has too few copies, it asks the coordinator for one. Returns whether
    /// the write should wait for that copy, instead of getting the [error](PartitionCopy::write_quorum_error).
    #[inline]
    pub fn request_missing_copy(&mut self, now: Millis) -> bool {
        /// Long enough for several reports.
        const WANTED_FOR: Duration = Duration::from_secs(1);
        let Role::Primary(primary) = &mut self.role else { return false };
        if primary.shortage.is_some() || primary.building_since.is_some() {
            primary.wants_copy_until = Some(now + WANTED_FOR);
        }
        if matches!(primary.shortage, Some(Shortage::RefusesUntil(end)) if now >= end) {
            primary.shortage = Some(Shortage::WaitsUntil(now + MAX_WAIT_FOR_NEW_COPY));
        }
        matches!(primary.shortage, Some(Shortage::WaitsUntil(end)) if now < end) && !mutant!("write_awaits_no_copy")
    }

    /// Returns the error for writes if the partition has too few copies, or building them takes too long.
    pub fn write_quorum_error(&self, now: Millis) -> Option<Reply> {
        let Role::Primary(primary) = &self.role else { return None };
        let copies = 1 + primary.copies.len();
        if copies < primary.write_quorum {
            return Some(Reply::not_executed(
                Obstacle::WriteQuorum,
                format!(
                    "partition {} has {copies} of the {} copies that a write needs",
                    self.partition.0, primary.write_quorum
                ),
            ));
        }
        primary.building_since.is_some_and(|since| now >= since + MAX_WAIT_FOR_NEW_COPY).then(|| {
            Reply::not_executed(
                Obstacle::WriteQuorum,
                format!(
                    "partition {} has {} of the {} copies that a write needs, and more replicas \
                 are syncing; try again later",
                    self.partition.0,
                    primary.in_sync(),
                    primary.write_quorum
                ),
            )
        })
    }

    /// Returns the error for reads if too few copies are in sync.
    pub fn read_quorum_error(&self) -> Option<Reply> {
        if self.can_read_locally() {
            return None;
        }
        let Role::Primary(primary) = &self.role else { return None };
        (primary.in_sync() < primary.read_quorum).then(|| read_quorum_missed(self.partition, primary.read_quorum))
    }

    /// Applies changes on the primary, and logs them for the replicas. Returns the sequence of the last change.
    pub fn apply_and_log<'a>(&mut self, changes: impl IntoIterator<Item: BorrowMut<Change<'a>>>) -> u64 {
        self.check_may_change();
        let Role::Primary(primary) = &self.role else { return self.last.sequence };
        let epoch = primary.epoch;
        let has_replicas = !primary.copies.is_empty();
        for mut change in changes {
            let change = change.borrow_mut();
            if let Some(undo) = &mut self.undo {
                undo.remember(change, &self.store);
            }
            self.last = Version { epoch, sequence: self.last.sequence + 1 };
            if matches!(change, Change::Remove { .. } | Change::Clear { .. }) {
                self.last_removal = self.last.sequence;
            }
            if self.is_observed() {
                self.observe(change);
            }
            if has_replicas {
                self.log.push(self.last, change);
            }
            let applied = self.store.change(change, self.last);
            debug_assert!(applied == Applied::Whole, "rule W10: the primary lacks the base of delta {:?}", self.last);
        }
        if !has_replicas {
            self.log.restart(self.last);
        }
        self.check_invariants();
        self.last.sequence
    }

    /// Evicts entries as [`Store::evict`] does (rule W4, expiry and eviction), and logs their removal.
    pub fn evict(&mut self, bytes: u64, victims: Victims, policy: Policy, random: u64) -> Evicted {
        self.log_evictions(|store, removed| store.evict(bytes, victims, policy, random, removed))
    }

    /// Evicts entries as [`Store::evict_groups`] does, and logs their removal.
    pub fn evict_groups(&mut self, wanted: &mut [u64], searched: &mut usize, random: u64) -> Evicted {
        self.log_evictions(|store, removed| store.evict_groups(wanted, searched, random, removed))
    }

    fn log_evictions<T: Default>(&mut self, evict: impl FnOnce(&mut Store, &mut dyn FnMut(&Bytes, &[u8])) -> T) -> T {
        self.check_may_change();
        debug_assert!(!self.is_undoable(), "rule X2: {:?} evicts during changes that may be undone", self.partition);
        let pinned = self.store.accounting.pinned_bytes();
        let Role::Primary(primary) = &self.role else { return T::default() };
        let epoch = primary.epoch;
        let has_replicas = !primary.copies.is_empty();
        let mut last = self.last;
        let is_observed = self.is_observed();
        let mut observed = Vec::new();
        let mut removed = |map: &Bytes, key: &[u8]| {
            last = Version { epoch, sequence: last.sequence + 1 };
            self.last_removal = last.sequence;
            let mut removal = Change::Remove { map, key: key.into(), cause: Cause::Evicted };
            if has_replicas {
                self.log.push(last, &mut removal);
            }
            if is_observed {
                observed.push(Record { version: last, op: removal.to_op(&mut map.clone()) });
            }
        };
        let count = evict(&mut self.store, &mut removed);
        for record in observed {
            self.last = record.version;
            self.observe(&record.op.change());
        }
        self.last = last;
        if !has_replicas {
            self.log.restart(last);
        }
        debug_assert_eq!(self.store.accounting.pinned_bytes(), pinned, "rule W15: pinned bytes were evicted");
        self.check_invariants();
        count
    }

    /// Returns the reply to a write whose last change is `sequence`, if enough copies have it. Otherwise queues the
    /// reply.
    pub fn answer_write(&mut self, origin: &Origin, reply: Reply, sequence: u64, now: Millis) -> Option<Reply> {
        debug_assert!(self.is_primary(), "rule W2: a replica of {:?} acknowledges a write", self.partition);
        let Role::Primary(primary) = &mut self.role else { return Some(reply) };
        let is_replicated = primary.writes.is_empty() && primary.can_acknowledge(sequence);
        if is_replicated || mutant!("write_is_acknowledged_before_replication") {
            primary.acknowledge(sequence);
            return Some(reply);
        }
        debug_assert!(
            primary.writes.back().is_none_or(|before| before.sequence <= sequence),
            "rule W2: the reply to change {sequence} waits behind that to a later change"
        );
        if primary.waits_for_builds() {
            primary.building_since.get_or_insert(now);
        }
        primary.writes.push_back(PendingWrite {
            sequence,
            origin: origin.clone(),
            reply,
            deadline: now + WRITE_TIMEOUT,
        });
        self.check_invariants();
        None
    }

    /// Whether this primary needs no other copy for any read (rule Q1, confirmed reads; rule H3, dirty reads).
    #[inline]
    pub fn can_read_locally(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.read_quorum <= 1 && primary.readers_have(self.last.sequence))
    }

    /// Returns the reply to a read if it needs no other copy. Otherwise queues it until enough copies have confirmed.
    pub fn answer_read(&mut self, origin: &Origin, reply: Reply, now: Millis) -> Option<Reply> {
        self.check_invariants();
        let Role::Primary(primary) = &mut self.role else { return Some(reply) };
        let needs_quorum = primary.read_quorum > 1 && !mutant!("read_quorum_is_ignored");
        if !needs_quorum && !primary.awaits_readers(self.last.sequence) {
            primary.check_held_read(self.last.sequence);
            return Some(reply);
        }
        primary.read_barrier += u64::from(needs_quorum);
        primary.reads.push_back(PendingRead {
            read_barrier: needs_quorum.then_some(primary.read_barrier),
            sequence: self.last.sequence,
            origin: origin.clone(),
            reply,
            deadline: now + WRITE_TIMEOUT,
        });
        None
    }

    /// Moves the replies whose quorum is reached to `due`.
    pub fn release_replies(&mut self, due: &mut Vec<ReadyReply>) {
        let Role::Primary(primary) = &mut self.role else { return };
        // A confirmation usually covers all waiting writes, and then one check is enough.
        let has_all = primary.writes.back().is_some_and(|last| primary.can_acknowledge(last.sequence));
        while let Some(write) = primary.writes.front() {
            if !has_all && !primary.can_acknowledge(write.sequence) {
                break;
            }
            primary.acknowledge(write.sequence);
            if let Some(PendingWrite { origin, reply, .. }) = primary.writes.pop_front() {
                due.push((origin, reply));
            }
        }
        while let Some(read) = primary.reads.front() {
            let lacks_quorum =
                read.read_barrier.is_some_and(|barrier| !primary.has_read_quorum(barrier, read.sequence));
            if lacks_quorum || primary.awaits_readers(read.sequence) {
                break;
            }
            primary.check_held_read(read.sequence);
            if let Some(read) = primary.reads.pop_front() {
                due.push((read.origin, read.reply));
            }
        }
    }
}
