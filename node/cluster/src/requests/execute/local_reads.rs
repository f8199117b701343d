//! The fast ways of `GET` and `MGET`, which write values from the store straight to the output.
//!
//! Most commands only read a value, which takes a single lookup unless a rule or a read quorum applies. In any other
//! case these functions do nothing and return false, and the command takes [the general way](super::execute).

use mizuya_store::{
    clock::Millis,
    commands::{self, Args, Lookup, MAX_KEYS_AT_ONCE, command_table::CommandId, loaded::is_unusable_row},
    entries::{Key, LookupHint},
    partition::Partition,
    resp::{Reply, ValueWriter},
};
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use super::{
    admission::{can_serve, may_read_replica, read_time, reads_ignore_locks},
    check_clean,
};
use crate::{
    call::{CallContext, Shared},
    protocol::key_list::{Items, ValueList},
    replica::PartitionCopy,
    requests::{BatchContext, NOT_NOW, ReadSource, RoutedCommand, queue::Queues},
};

/// Maximum bytes of the values of a list, which are copied under the locks of all their partitions.
const MAX_LIST_BYTES: usize = 256 << 10;
/// Estimated nanoseconds for a key of a list.
const KEY_WORK: usize = 200;

/// Which part of an array reply is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListPart {
    /// The array header, and then all items.
    Whole,
    /// Only items, for an array whose header is already written.
    Items,
}

/// Answers a `GET` or an `MGET` of one partition, if that needs no other member.
#[allow(clippy::inline_always)] // the call would cost a pipelined `GET` one percent
#[inline(always)]
pub(crate) fn try_local_read(
    queues: &Queues,
    batch: &BatchContext,
    routed: &RoutedCommand<'_>,
    writer: &mut impl ValueWriter,
    shared: &Shared,
) -> bool {
    let RoutedCommand { command, partition, options, args, hint, source, .. } = *routed;
    if !matches!(command.id, CommandId::Get | CommandId::Mget) || options.no_touch {
        return false;
    }
    let is_primary = queues.can_execute_locally(&batch.routing, partition);
    if !is_primary && (source == ReadSource::Primary || !batch.routing.has_readable_replica(partition)) {
        return false;
    }
    let now = batch.clock.now;
    if command.id == CommandId::Mget {
        let keys = args[1..].iter().enumerate().map(|(at, key)| (Key::at(key, hint.filter(|_| at == 0)), 0));
        return options.database.is_default()
            && write_list(
                &mut [shared.partitions.lock_to_read(partition)],
                keys,
                ListPart::Whole,
                now,
                writer,
                shared,
            );
    }
    let default_map = &shared.partitions.default_map[..];
    let map = mutant!("fast_get_ignores_the_database", options.database.map(default_map), default_map);
    let key = Key::at(args[1], hint);
    let mut copy = shared.partitions.lock_to_read(partition);
    let may_read = if is_primary { can_serve(&mut copy, now, shared) } else { may_read_replica(&copy, now, shared) };
    if !may_read
        || !needs_no_other_copy(&copy, map, key, now, shared) && !mutant!("fast_path_ignores_the_read_quorum")
        || copy.has_locks() && !reads_ignore_locks()
    {
        return false;
    }
    let rules = shared.partitions.protection.rules();
    let loaded = rules.loads().find(&key);
    if rules.hide_keys() || loaded.is_some_and(|template| template.usable_until() <= now) {
        return false;
    }
    check_clean(&copy, map, [key], now, shared);
    let found = commands::write_value(&mut copy.store, map, key, now, writer);
    if found == Lookup::WrongKind || found == Lookup::Miss && loaded.is_some() {
        return false;
    }
    if found == Lookup::Miss {
        // An expired value may still be served stale (rule R1, fills).
        if rules.any_serves_stale() && copy.store.get_including_expired(map, key).is_some() {
            return false;
        }
        writer.nil();
    }
    copy.counts.count_read(found == Lookup::Hit);
    if !is_primary {
        copy.record_hit(map, key);
        shared.partitions.end_rest(&copy);
    }
    true
}

/// Reads at most [`MAX_KEYS_AT_ONCE`] keys of the default map atomically, if that needs no other member. The connection
/// must have no unanswered request (rule H6, own requests). No other code locks more than one partition.
pub(crate) fn try_local_mget(
    queues: &Queues,
    batch: &BatchContext,
    keys: &Args<'_>,
    part: ListPart,
    writer: &mut impl ValueWriter,
    shared: &Shared,
) -> bool {
    let partitions = &shared.partitions;
    // One number for each key, which sorts fastest: its partition, and its position in 16 bits.
    let mut order: SmallVec<u32, 64> = SmallVec::with_capacity(keys.len());
    for (key, at) in keys.iter().zip(0..) {
        let Ok(partition) = commands::partition(key, shared.config.partitions) else { return false };
        if !batch.routing.has_readable_replica(partition) && !queues.can_execute_locally(&batch.routing, partition) {
            return false;
        }
        partitions.prefetch_lock(partition);
        order.push(u32::from(partition.0) << 16 | at);
    }
    let mut sought: SmallVec<(LookupHint, usize), 64> = keys.iter().map(|key| (partitions.hint(key), 0)).collect();
    // Partitions are locked in ascending order, so that two such reads can't deadlock.
    order.sort_unstable();
    let mut copies: SmallVec<MutexGuard<'_, PartitionCopy>, 64> = SmallVec::new();
    let mut last = None;
    for (partition, at) in order.iter().map(|key| (Partition((key >> 16) as u16), usize::from(*key as u16))) {
        if last.replace(partition) != Some(partition) {
            copies.push(partitions.lock_to_read(partition));
        }
        let place = copies.len() - 1;
        sought[at].1 = place;
        copies[place].store.prefetch_bucket_address(sought[at].0);
    }
    for (hint, place) in &sought {
        copies[*place].store.prefetch_bucket(*hint);
    }
    for (hint, place) in &mut sought {
        *hint = copies[*place].store.prefetch_entry(*hint);
    }
    let keys = keys.iter().zip(&sought).map(|(key, (hint, place))| (Key::at(key, *hint), *place));
    write_list(&mut copies, keys, part, batch.clock.now, writer, shared)
}

/// Answers a [`Request::Keys`](mizuya_store::commands::request::Request::Keys) with at most `max_bytes`, or
/// declines it (rule F6, gathered reads).
pub(crate) fn read_list(queues: &Queues, keys: &[u8], max_bytes: usize, cx: &mut CallContext<'_>) -> Reply {
    let keys: SmallVec<&[u8], 64> = Items(keys).flatten().take(MAX_KEYS_AT_ONCE).collect();
    let framing = Reply::text("").size_hint();
    let mut values = ValueList::new(MAX_LIST_BYTES.min(max_bytes.saturating_sub(framing)));
    let batch = BatchContext::new(cx.shared, cx.clock, cx.random);
    let is_read = try_local_mget(queues, &batch, &keys, ListPart::Whole, &mut values, cx.shared);
    let reply = values.finish().filter(|_| is_read).map_or(NOT_NOW, Reply::Bulk);
    cx.effects.work += keys.len() * KEY_WORK + reply.size_hint() / 4;
    reply
}

/// Writes the value of each key, or nil, unless one of them needs the general way. Each key comes with the index of its
/// copy.
fn write_list<'a>(
    copies: &mut [MutexGuard<'_, PartitionCopy>],
    keys: impl ExactSizeIterator<Item = (Key<'a>, usize)> + Clone,
    part: ListPart,
    now: Millis,
    writer: &mut impl ValueWriter,
    shared: &Shared,
) -> bool {
    let map = &shared.partitions.default_map;
    let rules = shared.partitions.protection.rules();
    let may_read = |copy: &mut PartitionCopy| can_serve(copy, now, shared) || may_read_replica(copy, now, shared);
    if rules.hide_keys() || !copies.iter_mut().all(|copy| may_read(copy) && !copy.has_locks()) {
        return false;
    }
    let is_plain =
        !rules.any_serves_stale() && rules.loads().is_empty() && copies.iter().all(|it| it.can_read_locally());
    // For an expired entry, the command itself decides whether the stale value is served (rule R1, fills).
    let needs_general_way = |(key, place): (Key<'_>, usize)| {
        let copy = &mut copies[place];
        !needs_no_other_copy(copy, map, key, now, shared)
            || is_unusable_row(&copy.store, map, &key, now, rules.loads())
            || rules.any_serves_stale()
                && copy.store.peek(map, key, now).is_none()
                && copy.store.get_including_expired(map, key).is_some()
    };
    if !is_plain && keys.clone().any(needs_general_way) {
        return false;
    }
    if part == ListPart::Whole {
        writer.array(keys.len());
    }
    for (key, place) in keys {
        let copy = &mut *copies[place];
        check_clean(copy, map, [key], now, shared);
        let found = commands::write_value(&mut copy.store, map, key, now, writer);
        match found {
            Lookup::Hit => {}
            Lookup::Miss => writer.nil(),
            Lookup::WrongKind => writer.collection(),
        }
        copy.counts.count_read(found != Lookup::Miss);
        if !copy.is_primary() {
            copy.record_hit(map, key);
            shared.partitions.end_rest(copy);
        }
    }
    true
}

#[inline]
fn needs_no_other_copy(copy: &PartitionCopy, map: &[u8], key: Key<'_>, now: Millis, shared: &Shared) -> bool {
    copy.can_read_locally() || copy.is_key_clean(map, key, read_time(now, shared))
}
