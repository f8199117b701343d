//! The primary's view of one replica's progress: the changes that were sent to it, and those that it has confirmed.

use std::sync::Arc;

use mizuya_store::clock::Millis;

use super::{
    CONFIRM_TIMEOUT, Victims,
    copy_state::{Build, BuildStep, CatchUp, ChunkState, CopyState},
    send_queue::SendQueue,
};
use crate::{
    membership::member::{MemberId, MemberName},
    protocol::replication::{Confirm, ReadGrant},
    topology::{
        Copy,
        copy_report::{CopyId, Demotion},
    },
};

pub(super) struct CopyProgress {
    pub(super) name: MemberName,
    /// Identifies this copy in reports to the coordinator.
    pub(super) copy_id: CopyId,
    pub(super) state: CopyState,
    pub(super) flow: Flow,
    pub(super) reader: Reader,
    /// The acknowledged writes that a replica which catches up has to confirm next.
    target: Option<Target>,
    /// The replica already has entries. If it must be built, they are compared first.
    pub(super) has_entries: bool,
    /// The sequence at which a full sync last began. Its first chunk may be a duplicate that is still in flight, and
    /// that empties a complete replica with an older version.
    pub(super) sync_began_at: u64,
    /// Where the last message of a full sync began.
    pub(super) last_sent: Option<SyncPosition>,
    /// When the replica was last sent a digest, or else when it was added.
    pub(super) compared_at: Millis,
    /// A pending request to evict, because the replica's member is over its memory budget.
    pub(super) eviction_request: Option<Victims>,
    /// The send queue of the replica's member, cached by the first write so that later writes take no node-wide lock.
    pub(super) send_queue: Option<Arc<SendQueue>>,
}

/// The highest sequence that was acknowledged at some time.
#[derive(Clone, Copy)]
struct Target {
    sequence: u64,
    since: Millis,
}

/// Whether a replica answers reads (rule H5, read grants).
#[derive(Clone, Copy)]
pub(super) enum Reader {
    No,
    /// Each append carries the grant.
    Granted(ReadGrant),
    /// The replica may read until it has confirmed this barrier.
    Revoked {
        read_barrier: u64,
    },
}

/// Where a chunk or a comparison begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SyncPosition {
    pub(super) step: BuildStep,
    pub(super) from: u64,
    pub(super) piece: u64,
}

/// Flow control for one replica, in any state.
#[derive(Default)]
pub(super) struct Flow {
    /// `None` until the replica's first confirmation, which is requested before any change is sent.
    pub(super) position: Option<Position>,
    /// The highest [`Confirm::number`] so far.
    pub(super) newest_confirmation: u64,
    pub(super) read_barrier_sent: u64,
    pub(super) read_barrier_confirmed: u64,
    /// The high watermark of the last append. `None` if the replica may lack that append, or its read grant.
    pub(super) watermark_sent: Option<u64>,
    /// An append is due even if it has no changes: see [`Flow::probe`].
    pub(super) is_probe_due: bool,
    /// When the replica was sent a message that it has not answered yet.
    pub(super) requested_at: Option<Millis>,
    /// When the replica last answered, or had nothing to answer.
    pub(super) heard_at: Millis,
}

/// A replica's position in the partition's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The sequence of the last change that the replica has confirmed.
    pub(super) confirmed: u64,
    /// The sequence of the last change that was sent. Moves back when changes must be sent again.
    pub(super) sent: u64,
}

impl Flow {
    pub(super) fn confirmed(&self) -> Option<u64> {
        self.position.map(|position| position.confirmed)
    }

    pub(super) fn has_confirmed(&self, sequence: u64) -> bool {
        self.position.is_some_and(|position| position.confirmed >= sequence)
    }

    /// Rewinds to the confirmed position, because unconfirmed changes may have been lost.
    pub(super) fn send_again(&mut self) {
        if let Some(position) = &mut self.position {
            position.sent = position.sent.min(position.confirmed);
        }
        self.probe();
    }

    /// Asks again for an overdue confirmation. The replica reports a gap if changes were lost. Usually it is only slow,
    /// and duplicates would take more of its time and memory.
    pub(super) fn probe(&mut self) {
        self.is_probe_due = self.position.is_some_and(|position| position.confirmed < position.sent);
        self.read_barrier_sent = self.read_barrier_confirmed;
        self.watermark_sent = None;
        self.requested_at = None;
    }
}

impl Position {
    /// Continues from the end of the replica's log, as reported in `confirm`.
    fn resume(&mut self, confirm: &Confirm) {
        let version = confirm.version.sequence;
        if confirm.gap || self.sent < version {
            self.sent = version;
        }
    }
}

impl CopyProgress {
    /// Creates the state of a replica whose position is not known yet.
    pub(super) fn new(name: MemberName, copy_id: CopyId, now: Millis) -> Self {
        Self {
            name,
            copy_id,
            state: CopyState::Building(CatchUp::Log),
            flow: Flow { heard_at: now, ..Flow::default() },
            reader: Reader::No,
            target: None,
            has_entries: false,
            sync_began_at: 0,
            last_sent: None,
            compared_at: now,
            eviction_request: None,
            send_queue: None,
        }
    }

    /// Whether `member` holds this replica.
    pub(super) fn is_on(&self, member: MemberId) -> bool {
        self.copy_id.member == member
    }

    pub(super) fn read_grant(&self) -> Option<ReadGrant> {
        if let Reader::Granted(grant) = self.reader { Some(grant) } else { None }
    }

    /// Whether the replica may be answering reads.
    pub(super) fn may_read(&self) -> bool {
        match self.reader {
            Reader::No => false,
            Reader::Granted(_) => true,
            Reader::Revoked { read_barrier } => self.flow.read_barrier_confirmed < read_barrier,
        }
    }

    /// Whether anything is left to send: a probe, changes up to `last`, a read barrier, a digest or a chunk.
    pub(super) fn wants_more(&self, last: u64, read_barrier: u64) -> bool {
        self.flow.position.is_none_or(|position| position.sent < last)
            || self.flow.is_probe_due
            || self.flow.read_barrier_sent < read_barrier
            || self.state.is_comparison_due()
            || self.state.build().is_some_and(|build| !build.awaits_answer())
    }

    /// Whether the primary still expects a confirmation from this replica: of its position, of sent changes, of a read
    /// barrier or of a chunk.
    pub(super) fn awaits_answer(&self) -> bool {
        self.flow.position.is_none_or(|position| position.confirmed < position.sent)
            || self.flow.read_barrier_confirmed < self.flow.read_barrier_sent
            || self.state.build().is_some_and(Build::awaits_answer)
    }

    /// Handles a confirmation from an in-sync or caught-up replica.
    pub(super) fn on_confirm(&mut self, confirm: &Confirm) {
        let position = self.flow.position.get_or_insert_default();
        position.confirmed = position.confirmed.max(confirm.version.sequence);
        position.resume(confirm);
    }

    /// Handles a confirmation from a replica that is still catching up.
    pub(super) fn on_build_confirm(&mut self, confirm: &Confirm) {
        let Some(catch_up) = self.state.catch_up_mut() else { return };
        let position = self.flow.position.get_or_insert_default();
        position.confirmed = confirm.version.sequence;
        match (catch_up, confirm.needs_from) {
            (CatchUp::Entries(build), Some(from)) => build.on_confirm(from, confirm),
            (catch_up, Some(_)) => {
                log(&self.copy_id, &self.name, "a replica lacks entries; starting a full sync");
                position.sent = position.confirmed;
                *catch_up = CatchUp::Entries(Build::new(confirm.has_entries));
            }
            (catch_up, None) => *catch_up = CatchUp::Log,
        }
        position.resume(confirm);
    }

    /// Starts a full sync at the sequence `last`, for a replica that can't catch up from the log.
    pub(super) fn rebuild(&mut self, last: u64) {
        // Log only once: until the build begins, this is called again for every change.
        if !self.waits_to_begin() {
            log(&self.copy_id, &self.name, "a replica can't catch up from the log; starting a full sync");
        }
        let Some(catch_up) = self.state.catch_up_mut() else { return };
        *catch_up = CatchUp::Entries(Build::new(self.has_entries));
        self.flow.position = Some(Position { confirmed: last, sent: last });
    }

    /// Makes writes wait for a replica that lacks at most the latest ones (rule W2, acknowledged writes). It would
    /// never have all of them if the partition gets several in each round trip.
    pub(super) fn finish_catch_up(&mut self, acknowledged: u64, now: Millis) {
        let is_forced = mutant!("copy_is_in_sync_before_everything_is_confirmed");
        let is_built = self.state.build().is_none() && self.flow.has_confirmed(self.sync_began_at);
        let reached = self.target.take_if(|target| !is_built || self.flow.has_confirmed(target.sequence));
        let is_close =
            reached.is_some_and(|target| now < target.since + CONFIRM_TIMEOUT) && !mutant!("replica_chases_a_hot_key");
        let next = Target { sequence: acknowledged, since: now };
        if let Some(catch_up) = self.state.catch_up_mut()
            && (is_built && (is_close || self.flow.has_confirmed(acknowledged)) || is_forced)
            && self.flow.position.is_some()
        {
            log(&self.copy_id, &self.name, "a replica has caught up; writes now wait for it");
            *catch_up = CatchUp::Done { demotion: None };
            self.target = (!is_forced).then_some(next);
        } else if is_built {
            self.target.get_or_insert(next);
        }
    }

    /// Whether a replica that writes wait for has the earlier acknowledged writes too, and may get its in-sync mark.
    pub(super) fn has_reached_target(&self) -> bool {
        self.target.is_none_or(|target| self.flow.has_confirmed(target.sequence))
            || mutant!("mark_is_claimed_before_the_earlier_writes_arrive")
    }

    /// Marks the replica for demotion, which is reported to the coordinator. Has no effect while it is still catching
    /// up.
    pub(super) fn demote(&mut self, why: Demotion) {
        let Some(demotion) = self.state.demotion_mut() else { return };
        if *demotion < Some(why) {
            *demotion = Some(why);
            let CopyId { partition, epoch, .. } = self.copy_id;
            tracing::debug!(partition = partition.0, epoch = epoch.0, member = %self.name, ?why, "demoting a replica");
        }
    }

    /// Whether the topology's state of the replica matches the primary's.
    pub(super) fn is_marked(&self, copy: &Copy) -> bool {
        self.copy_id.since == copy.since && self.state.sync_state() == copy.sync_state
    }

    /// Whether the replica needs a build that has not begun yet.
    pub(super) fn waits_to_begin(&self) -> bool {
        self.state.build().is_some_and(|build| build.chunk == ChunkState::First)
    }

    /// Schedules the chunk in flight for resending if it was sent by `sent_by`.
    pub(super) fn give_up_chunk(&mut self, sent_by: Millis) {
        if let Some(build) = self.state.build_mut() {
            build.give_up_chunk(sent_by);
        }
    }

    /// Returns the last change that the replica is known to have, even while it is rebuilt.
    pub(super) fn last_known(&self) -> Option<u64> {
        let kept = if let CopyState::Eligible { kept, .. } = &self.state { *kept } else { None };
        kept.max(self.flow.confirmed().filter(|_| self.state.build().is_none()))
    }
}

fn log(copy_id: &CopyId, member: &MemberName, event: &str) {
    tracing::debug!(partition = copy_id.partition.0, epoch = copy_id.epoch.0, %member, "{event}");
}
