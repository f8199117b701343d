//! Applies a peer's appends and confirmations. Apart from the partitions' locks, shared state is touched once for each
//! message or group of changes, not for each partition.

use std::{sync::atomic::Ordering, time::Duration};

use mizuya_store::partition::Partition;
use smallvec::SmallVec;

use crate::{
    call::CallContext,
    effects::Level,
    membership::member::{MemberId, MemberName},
    protocol::{
        message::{Chunk, Message},
        replication::{Append, Appends, AppendsReader, Confirms, ConfirmsWriter, Malformed, VersionedChange},
    },
    replica::send_queue::SendQueue,
};

/// About this many changes are decoded before the first one is applied, so that their entries are prefetched together.
const GROUP: usize = 32;
/// Limits the first allocation for the replies that one message of confirmations releases.
const MAX_EXPECTED_REPLIES: usize = 512;

/// Decoded appends, and all their changes in order.
#[derive(Default)]
struct Group<'a> {
    appends: SmallVec<Append, GROUP>,
    changes: Vec<VersionedChange<'a>>,
}

impl<'a> Group<'a> {
    fn read(&mut self, reader: &mut AppendsReader<'a>) -> Result<(), Malformed> {
        self.appends.clear();
        self.changes.clear();
        while !reader.is_at_end() && self.appends.len().max(self.changes.len()) < GROUP {
            self.appends.push(reader.read(&mut self.changes)?);
        }
        Ok(())
    }

    fn for_each_append(&mut self, mut visit: impl FnMut(&Append, &mut [VersionedChange<'a>])) {
        let mut rest = &mut self.changes[..];
        for append in &self.appends {
            let (own, later) = rest.split_at_mut(append.records);
            visit(append, own);
            rest = later;
        }
    }

    /// Prefetches the hash buckets and then the entries, as
    /// [`Partitions::prefetch`](crate::partitions::Partitions::prefetch) does, but with one lock for all changes of a
    /// partition.
    fn prefetch(&mut self, cx: &CallContext<'_>) {
        let partitions = &cx.shared.partitions;
        self.for_each_append(|append, changes| {
            let Some(copy) = partitions.get(append.partition) else { return };
            for VersionedChange { change, .. } in changes {
                if let Some((map, key)) = change.entry_mut()
                    && map == partitions.default_map
                {
                    let hint = partitions.hint(key);
                    *key.hint_mut() = Some(hint);
                    copy.store.prefetch_bucket(hint);
                }
            }
        });
        self.for_each_append(|append, changes| {
            let Some(copy) = partitions.get(append.partition) else { return };
            for VersionedChange { change, .. } in changes {
                if let Some(hint) = change.entry_mut().and_then(|(_, key)| key.hint_mut().as_mut()) {
                    *hint = copy.store.prefetch_entry(*hint);
                }
            }
        });
    }

    /// Applies the appends. Returns whether a confirmation for the primary was queued.
    fn apply(&mut self, from: &MemberName, send_queue: &SendQueue, cx: &mut CallContext<'_>) -> bool {
        let partitions = &cx.shared.partitions;
        let mut has_new_confirms = false;
        let mut charge = partitions.deferred_charge();
        self.for_each_append(|append, changes| {
            let Some(mut copy) = partitions.get(append.partition) else { return };
            let outcome = charge.change(&mut copy, |copy| copy.append(append, changes));
            drop(copy);
            has_new_confirms |= outcome.needs_confirm && send_queue.add(append.partition);
            if outcome.differs {
                cx.shared.counters.diverged_copies.fetch_add(1, Ordering::Relaxed);
                let partition = append.partition.0;
                cx.log(
                    Level::Error,
                    format!(
                        "the local replica of partition {partition} differs from its primary {from}; rebuilding it"
                    ),
                );
            }
        });
        has_new_confirms
    }
}

/// Whether this member may have stood still for the replica timeout. The changes that have waited in its sockets must
/// count as lost then, or their TTLs would start late (rule W9, remaining time).
#[inline]
pub(crate) fn may_be_late(cx: &CallContext<'_>) -> bool {
    let timing = &cx.shared.config.timing;
    let lease_until = cx.shared.view.lease_until();
    lease_until.0 > 0
        && Duration::from_millis(cx.now().since(lease_until)) + timing.lease > timing.replica_timeout
        && !mutant!("ttl_starts_after_a_pause")
}

pub(crate) fn receive_appends(from: &MemberName, appends: &Appends, cx: &mut CallContext<'_>) {
    let outbox = cx.shared.outboxes.outbox(from);
    let dictionaries = cx.shared.partitions.protection.compression.dictionaries();
    let find_dictionary = |id| dictionaries.get(id);
    let mut reader = appends.reader(cx.now(), &find_dictionary);
    let mut group = Group::default();
    // Most records have more bytes than this, so that a small message needs no large allocation.
    group.changes.reserve(GROUP.min(appends.encoded.len() / 16));
    while !reader.is_at_end() {
        match group.read(&mut reader) {
            Ok(()) => {}
            Err(Malformed::UnknownDictionary) => return report_unknown_dictionary(from, cx),
            Err(malformed) => return log_malformed_once(from, malformed, cx),
        }
        if group.changes.len() > 1 {
            group.prefetch(cx);
        }
        if group.apply(from, outbox.send_queue(), cx) {
            cx.effects.wake_peer(from);
        }
    }
}

pub(crate) fn receive_chunk(from: &MemberName, chunk: Chunk, cx: &mut CallContext<'_>) {
    let partitions = &cx.shared.partitions;
    let Some(chunk) = chunk.with_dictionaries(partitions.protection.compression.dictionaries()) else {
        return report_unknown_dictionary(from, cx);
    };
    if partitions.receive_chunk(&chunk) {
        cx.schedule_send(from, chunk.partition);
    }
    partitions.note_overfilling(chunk.partition, &cx.shared.view.routing());
}

/// The rest of the message counts as lost (rule D2, dictionaries).
#[cold]
fn report_unknown_dictionary(from: &MemberName, cx: &mut CallContext<'_>) {
    if !mutant!("unknown_dictionary_is_not_reported") {
        cx.shared.outboxes.send(from, Message::DictionaryUnknown, cx.effects);
    }
}

/// Releases the replies that have waited for these confirmations, and calls `on_log_capacity` for each partition.
/// Returns the remaining confirmations if the time slice is used up (rule M3, short work).
pub(crate) fn receive_confirms(
    from: &MemberName,
    member: MemberId,
    confirms: &Confirms,
    on_log_capacity: impl Fn(Partition, &mut CallContext<'_>),
    cx: &mut CallContext<'_>,
) -> Option<Confirms> {
    let partitions = &cx.shared.partitions;
    let outbox = cx.shared.outboxes.outbox(from);
    if !mutant!("backlog_counts_as_silence") {
        outbox.record_progress(cx.now());
    }
    let has_chunks_under_way = outbox.pace(|pace| pace.has_chunks_under_way());
    // A confirmation has about ten bytes, and rarely releases more replies than that.
    let mut due = Vec::with_capacity(confirms.0.len().min(MAX_EXPECTED_REPLIES));
    let mut decoded = confirms.decode();
    for confirm in decoded.by_ref() {
        let confirm = match confirm {
            Ok(confirm) => confirm,
            Err(malformed) => {
                log_malformed_once(from, malformed, cx);
                break;
            }
        };
        let Some(mut copy) = partitions.get(confirm.partition) else { continue };
        let more = copy.on_confirm(member, &confirm, cx.now(), &mut due);
        if has_chunks_under_way && !copy.awaits_chunk(member) {
            outbox.pace(|pace| {
                if confirm.gap {
                    pace.declined(confirm.partition, cx.now())
                } else {
                    pace.answered(confirm.partition, cx.now())
                }
            });
        }
        copy.release_events(cx.effects);
        partitions.evict_for_replicas(&mut copy, &mut cx.eviction_context());
        drop(copy);
        if more && outbox.send_queue().add(confirm.partition) {
            cx.effects.wake_peer(from);
        }
        on_log_capacity(confirm.partition, cx);
        if cx.effects.exceeds_time_slice() {
            break;
        }
    }
    cx.effects.replies.reserve(due.len());
    cx.reply_all(due);
    let mut rest = ConfirmsWriter::default();
    decoded.flatten().for_each(|confirm| rest.push(&confirm));
    rest.finish()
}

/// Logs the first malformed message. The rest of a message counts as lost, so the primary sends its changes again.
#[cold]
fn log_malformed_once(from: &MemberName, malformed: Malformed, cx: &mut CallContext<'_>) {
    if !cx.shared.counters.has_logged_malformed.swap(true, Ordering::Relaxed) {
        let text =
            format!("dropped a malformed replication message from {from}: {malformed}; later ones are not logged");
        cx.log(Level::Error, text);
    }
}
