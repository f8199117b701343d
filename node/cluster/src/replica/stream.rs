//! The primary's side of replication: sends changes to each replica, handles confirmations, and resends (rule W3,
//! replication streams).
//!
//! Nothing is pushed. The sender of a peer's stream pulls the next messages ([`PartitionCopy::messages_for`]), so all
//! changes since its last call go into one message.

use std::{sync::Arc, time::Duration};

use mizuya_store::{
    clock::Millis,
    entries::{Piece, Record, Store},
    partition::Partition,
};

use super::{
    CHUNK_TIMEOUT, COMPARE_EVERY, CONFIRM_TIMEOUT, LONGEST_BACKLOG, MAX_LOG_BYTES, PartitionCopy, RANGE_BYTES,
    ReadyReply, Role,
    copy_progress::{CopyProgress, SyncPosition},
    copy_state::{Build, BuildStep, ChunkState, CopyState},
    log::{RECORD_OVERHEAD, Span},
    outgoing::Outgoing,
    send_queue::SendQueue,
};
use crate::{
    effects::Effects,
    membership::member::{MemberId, MemberName},
    protocol::{
        message::{Chunk, Digests, Message},
        replication::{Append, Confirm},
    },
    topology::copy_report::{CopyId, Demotion},
};

/// The state of a primary's replicas, as found by one tick.
#[derive(Debug, Default)]
pub struct CopyReports {
    /// Replicas that have caught up, to be reported to the coordinator.
    pub in_sync: Vec<CopyId>,
    /// Replicas that must lose their in-sync mark.
    pub lost: Vec<(CopyId, Demotion)>,
    /// The partition, if writes need another copy (rule U1, spare copies).
    pub wanted: Option<Partition>,
    /// Members for which messages are due.
    pub wake: Vec<MemberName>,
}

/// How much a partition may add to a frame.
#[derive(Clone, Copy, Debug)]
pub struct FrameLimit {
    /// About this many bytes of live changes.
    pub bytes: usize,
    /// About this many bytes of existing entries, or `None` if no chunk is allowed.
    pub chunk: Option<usize>,
}

/// The kinds of data that a partition has not yet sent to a peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unsent {
    /// More changes or access statistics are waiting.
    pub changes: bool,
    /// The replica needs existing entries. Some of them were added if a chunk was allowed.
    pub entries: bool,
}

impl PartitionCopy {
    /// Adds this partition to the send queue of each replica's member. `queue_of` is called once for each replica.
    #[inline]
    pub(crate) fn schedule_appends(&mut self, queue_of: impl Fn(&MemberName) -> Arc<SendQueue>, effects: &mut Effects) {
        let Role::Primary(primary) = &mut self.role else { return };
        for copy in &mut primary.copies {
            if copy.send_queue.get_or_insert_with(|| queue_of(&copy.name)).add(self.partition) {
                effects.wake_peer(&copy.name);
            }
        }
    }

    /// Adds the next messages for a peer to `outgoing`.
    pub fn messages_for(&mut self, to: &MemberName, limit: FrameLimit, now: Millis, outgoing: &mut Outgoing) -> Unsent {
        debug_assert!(!self.is_undoable(), "rule X2: {:?} sends changes that may be undone", self.partition);
        self.check_invariants();
        match &mut self.role {
            Role::None => Unsent::default(),
            Role::Follower(_) => {
                if let Some(confirm) = self.take_due_confirm(to) {
                    outgoing.confirm(&confirm);
                }
                if let Some(hits) = self.take_due_hits(to) {
                    outgoing.push(hits);
                }
                let Some(usage) = self.usage_for(to) else { return Unsent::default() };
                outgoing.push(usage);
                Unsent { changes: true, entries: false }
            }
            Role::Primary(_) => self.stream_for(to, limit, now, outgoing).unwrap_or_default(),
        }
    }

    /// Adds the primary's next append for the replica on `to`, and a chunk if one is due and allowed. Returns `None` if
    /// `to` has no replica, or its position is not known yet.
    fn stream_for(
        &mut self,
        to: &MemberName,
        limit: FrameLimit,
        now: Millis,
        outgoing: &mut Outgoing,
    ) -> Option<Unsent> {
        let partition = self.partition;
        let last = self.last;
        let Role::Primary(primary) = &mut self.role else { return None };
        let epoch = primary.epoch;
        // A replica keeps a log so that it can catch the other replicas up if it is promoted.
        let high_watermark = primary.high_watermark_to_send(last.sequence);
        let read_barrier = primary.read_barrier;
        let copy = primary.copies.iter_mut().find(|copy| copy.name == *to)?;
        let read_grant = copy.read_grant();
        let mut append = |span: Span, digest: Option<u64>| {
            let Span { previous, records, .. } = span;
            let append =
                Append { partition, epoch, previous, records, high_watermark, read_barrier, digest, read_grant };
            outgoing.append(&append, &self.log, span);
        };
        let flow = &mut copy.flow;
        let Some(position) = &mut flow.position else {
            // The replica's position is not known yet, so request it.
            if flow.requested_at.is_some_and(|requested_at| now < requested_at + CONFIRM_TIMEOUT) {
                return None;
            }
            flow.requested_at = Some(now);
            append(Span::empty(last), None);
            return None;
        };
        if copy.state.build().is_some_and(Build::restarts) {
            // The first chunk moves the replica to the current version.
            position.sent = last.sequence;
        }
        let has_new_barrier = flow.read_barrier_sent < read_barrier;
        let is_probe_due = std::mem::take(&mut flow.is_probe_due);
        if position.sent < last.sequence || is_probe_due || has_new_barrier || copy.state.is_comparison_due() {
            let span = self.log.span_after(position.sent, limit.bytes);
            // A late report of a gap may have rewound `sent` to changes that were confirmed and trimmed since.
            let from = mutant!("stream_starts_before_the_log", span.previous.sequence, position.sent);
            position.sent = from + span.records as u64;
            // A quorum read also compares digests, so that a diverged replica doesn't count for it.
            let mut digest = None;
            if let CopyState::InSync { is_comparison_due, .. } = &mut copy.state
                && position.sent == last.sequence
                && (*is_comparison_due || has_new_barrier)
            {
                *is_comparison_due = false;
                copy.compared_at = now;
                digest = Some(self.store.digest());
            }
            flow.read_barrier_sent = read_barrier;
            flow.watermark_sent = Some(high_watermark);
            flow.requested_at = Some(now);
            append(span, digest);
        }
        let has_more = position.sent < last.sequence;
        let build = copy.state.build_mut().filter(|build| !has_more && !build.awaits_answer());
        let unsent = Unsent { changes: has_more, entries: build.is_some() };
        if let Some((build, max_bytes)) = build.zip(limit.chunk) {
            build.chunk = ChunkState::Sent(now);
            flow.requested_at = Some(now);
            let at = last;
            let from = build.next;
            if from == 0 && !mutant!("copy_is_in_sync_before_a_repeated_first_chunk") {
                copy.sync_began_at = at.sequence;
            }
            // A leaving member takes moved bytes for progress (rule U5, handover), so a repeat must not count.
            let position = SyncPosition { step: build.step, from, piece: build.next_piece.unwrap_or(0) };
            let is_new = copy.last_sent.replace(position) != Some(position) || mutant!("repeated_chunks_are_progress");
            let max_bytes = match build.step {
                BuildStep::Compare => {
                    let ranges = self.store.range_digests(from, RANGE_BYTES, build.ranges);
                    self.moved_bytes += if is_new { size_of_val(&ranges[..]) as u64 } else { 0 };
                    outgoing.push(Message::Digests(Digests { partition, epoch, at, from, ranges }));
                    return Some(unsent);
                }
                // Nearly all ranges differ, so the next ones are sent without a comparison.
                BuildStep::Range if build.ranges == 1 => RANGE_BYTES.max(2 * max_bytes),
                BuildStep::Range => RANGE_BYTES,
                BuildStep::Chunk => max_bytes,
            };
            let (entries, next, piece) = read_chunk(&self.store, from, build.next_piece, max_bytes);
            if is_new && piece.is_none_or(|piece| piece.next.is_none()) {
                self.moved_keys += entries.len() as u64;
            }
            let bytes = entries.iter().map(|record| (RECORD_OVERHEAD + record.op.size()) as u64);
            self.moved_bytes += if is_new { bytes.sum() } else { 0 };
            let window_start = self.store.accounting.window_start();
            let dictionaries = Vec::new();
            outgoing.chunk(Chunk { partition, epoch, at, window_start, from, next, entries, dictionaries, piece });
        }
        Some(unsent)
    }

    /// Whether a chunk for this replica is still unconfirmed.
    pub fn awaits_chunk(&self, copy: MemberId) -> bool {
        let progress = self.copies().iter().find(|progress| progress.is_on(copy));
        progress.and_then(|copy| copy.state.build()).is_some_and(Build::awaits_answer)
    }

    /// Handles a replica's confirmation. Adds the replies that it releases to `due`, and returns whether the replica
    /// needs more data.
    pub fn on_confirm(&mut self, from: MemberId, confirm: &Confirm, now: Millis, due: &mut Vec<ReadyReply>) -> bool {
        let known = self.log.is_in_lineage(confirm.version);
        let last = self.last;
        let Role::Primary(primary) = &mut self.role else { return false };
        if confirm.epoch != primary.epoch && !mutant!("primary_ignores_the_epoch_of_confirmations") {
            return false;
        }
        let Some(copy) = primary.copies.iter_mut().find(|copy| copy.is_on(from)) else { return false };
        if (1..copy.copy_id.since).contains(&confirm.since) && !mutant!("confirmation_of_a_removed_copy_counts") {
            // A delayed confirmation from an earlier copy on that member.
            return false;
        }
        // A new stream or a relay can overtake the last messages of a broken stream.
        if confirm.number < copy.flow.newest_confirmation && !mutant!("overtaken_confirmation_counts") {
            return false;
        }
        copy.flow.newest_confirmation = confirm.number;
        copy.flow.heard_at = now;
        copy.eviction_request = confirm.eviction_request.or(copy.eviction_request);
        copy.has_entries = confirm.has_entries;
        copy.flow.read_barrier_confirmed = copy.flow.read_barrier_confirmed.max(confirm.read_barrier);
        if copy.state.holds_high_watermark() {
            if confirm.needs_from.is_some() {
                // The replica's entries differ from the primary's or are incomplete, so it is rebuilt (rule W6,
                // comparison of copies).
                copy.demote(Demotion::Diverged);
            } else if known {
                copy.on_confirm(confirm);
            } else {
                // The replica has changes that this primary lacks, so it must not count until it is rebuilt (rule W3,
                // replication streams).
                copy.demote(Demotion::Silent);
            }
        } else {
            if known {
                copy.on_build_confirm(confirm);
            } else {
                copy.rebuild(last.sequence);
            }
            copy.finish_catch_up(primary.acknowledged, now);
        }
        copy.flow.requested_at = copy.awaits_answer().then_some(now);
        self.release_replies(due);
        self.trim(MAX_LOG_BYTES);
        matches!(&self.role, Role::Primary(primary) if primary.copies.iter().any(|copy| copy.is_on(from) && copy.wants_more(last.sequence, primary.read_barrier)))
    }

    /// Drops the changes that no replica needs. Above `limit`, keeps only those needed by replicas that writes wait
    /// for.
    pub(super) fn trim(&mut self, limit: usize) {
        let Role::Primary(primary) = &self.role else { return };
        // A build that has not begun will start at the version that is current then.
        let begun = primary.copies.iter().filter(|copy| !copy.waits_to_begin());
        let everyone = begun.map(|copy| copy.flow.confirmed().unwrap_or(self.log.base().sequence)).min();
        let mut keep_after = everyone.unwrap_or(self.last.sequence);
        if self.log.bytes() > limit && !mutant!("writes_wait_for_copies_that_are_built") {
            // Builds restart instead of holding back the log.
            keep_after = keep_after.max(primary.high_watermark(self.last.sequence));
        }
        self.log.trim_to(mutant!("log_is_never_trimmed", keep_after, 0));
        let base = self.log.base().sequence;
        let Role::Primary(primary) = &mut self.role else { return };
        let is_behind = |copy: &&mut CopyProgress| copy.flow.confirmed().is_some_and(|confirmed| confirmed < base);
        for copy in primary.copies.iter_mut().filter(|copy| !copy.state.holds_high_watermark()).filter(is_behind) {
            copy.rebuild(self.last.sequence);
        }
        if cfg!(debug_assertions) && self.log.len() > 0 {
            let at = (self.partition, base + 1);
            let lacking = || primary.copies.iter().filter(|copy| !copy.flow.has_confirmed(base + 1));
            debug_assert!(lacking().next().is_some(), "rule W5: the log keeps {at:?}, which all replicas have");
            let may_wait = self.log.bytes() <= limit || lacking().any(|copy| copy.state.holds_high_watermark());
            debug_assert!(may_wait, "rule W12: a build fills the log from {at:?} beyond {limit} bytes");
        }
        self.check_invariants();
    }

    /// Probes replicas that are late to confirm, and detects those whose state has changed. `quorum_reachable_since` is
    /// when this member began to hear a quorum: a member that is cut off itself must not report its replicas as silent.
    /// `progress_at` returns when a member has last confirmed any partition: the others may be in a backlog.
    pub fn tick(
        &mut self,
        now: Millis,
        replica_timeout: Duration,
        quorum_reachable_since: Option<Millis>,
        progress_at: impl Fn(&MemberName) -> Millis,
    ) -> CopyReports {
        let last = self.last;
        let mut reports = CopyReports::default();
        let Role::Primary(primary) = &mut self.role else { return reports };
        primary.wants_copy_until.take_if(|until| now >= *until);
        reports.wanted = primary.wants_copy_until.map(|_| self.partition);
        let has_rested = std::mem::take(&mut self.has_rested) && !mutant!("rest_counts_as_silence");
        let high_watermark = primary.high_watermark_to_send(last.sequence);
        for copy in &mut primary.copies {
            if copy.flow.requested_at.is_some_and(|requested_at| now >= requested_at + CONFIRM_TIMEOUT) {
                mutant!("slow_replica_gets_duplicates", copy.flow.probe(), copy.flow.send_again());
            }
            copy.give_up_chunk(now - CHUNK_TIMEOUT);
            if let CopyState::InSync { is_comparison_due, .. } = &mut copy.state {
                *is_comparison_due |= now >= copy.compared_at + COMPARE_EVERY;
                // Until the next write, the replica's log would keep the last changes, and count against its limit.
                copy.flow.is_probe_due |= copy.flow.watermark_sent.is_some_and(|sent| sent < high_watermark)
                    && !mutant!("replica_keeps_the_last_changes");
            }
            let waits = copy.flow.requested_at.is_some() || copy.wants_more(last.sequence, primary.read_barrier);
            if !waits || has_rested {
                copy.flow.heard_at = now;
            }
            let is_silent = |since: Millis| {
                let since = copy.flow.heard_at.max(since);
                now >= since + replica_timeout
                    && (now >= progress_at(&copy.name) + replica_timeout || now >= since + LONGEST_BACKLOG)
            };
            if quorum_reachable_since.map_or(mutant!("isolated_primary_gives_up_its_copies"), is_silent) {
                copy.demote(Demotion::Silent);
            }
            let deserves_mark = !copy.state.in_sync() && copy.has_reached_target();
            match copy.state.demotion_mut() {
                Some(Some(why)) => reports.lost.push((copy.copy_id, *why)),
                Some(None) if deserves_mark => reports.in_sync.push(copy.copy_id),
                _ => {}
            }
            debug_assert!(
                reports.in_sync.last() != Some(&copy.copy_id) || copy.last_known() >= Some(primary.acknowledged),
                "rule W2: {:?} is reported in sync without acknowledged {}",
                copy.copy_id,
                primary.acknowledged
            );
            if waits {
                reports.wake.push(copy.name.clone());
            }
        }
        reports
    }

    fn copies(&self) -> &[CopyProgress] {
        if let Role::Primary(primary) = &self.role { &primary.copies } else { &[] }
    }

    /// Returns the replicas that are not in sync and have been silent for `time`.
    pub fn stalled(&self, time: Duration, now: Millis) -> impl Iterator<Item = &MemberName> {
        let silent = move |copy: &&CopyProgress| !copy.state.in_sync() && copy.flow.heard_at + time <= now;
        self.copies().iter().filter(silent).map(|copy| &copy.name)
    }

    /// Prepares to resend to a member whose stream broke.
    pub fn stream_broke(&mut self, name: &MemberName) {
        if let Role::Primary(primary) = &mut self.role {
            for copy in primary.copies.iter_mut().filter(|copy| copy.name == *name) {
                copy.flow.send_again();
                copy.give_up_chunk(Millis(u64::MAX));
            }
        }
    }
}

/// Returns the `entries`, `next` and `piece` of a [`Chunk`].
fn read_chunk(
    store: &Store,
    from: u64,
    next_piece: Option<u64>,
    max_bytes: usize,
) -> (Vec<Record>, Option<u64>, Option<Piece>) {
    if let Some(next_piece) = next_piece
        && let Some(large) = store.large_entry_at(from, max_bytes)
    {
        let (record, piece) = large.read_piece(next_piece, max_bytes);
        return (vec![record], Some(from + 1), Some(piece));
    }
    let (entries, next) = store.read_from(from, max_bytes);
    (entries, next, None)
}
