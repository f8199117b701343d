//! The fast paths of `GET` and `MGET`. Most commands only read a value, which takes a single lookup unless a rule or
//! a read quorum applies.

use mizuya_store::{
    clock::Millis,
    commands::{self, Lookup, command_table::CommandId, loaded::is_unusable_row},
    entries::{Key, LookupHint},
    partition::Partition,
    resp::ReplyWriter,
};
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use super::{
    admission::{can_serve, may_read_replica, read_time, reads_ignore_locks},
    check_clean,
};
use crate::{
    call::Shared,
    protocol::origin::RequestOptions,
    replica::PartitionCopy,
    requests::{BatchContext, ListPart, RoutedCommand, queue::Queues},
};

/// Answers a client's `GET` directly from the store, if that needs no other member. Returns false if nothing was
/// done. This is the fast path of [`execute`](super::execute) for the most frequent command.
#[allow(clippy::inline_always)] // the call would cost a pipelined `GET` one percent
#[inline(always)]
pub(crate) fn try_local_get(
    routed: &RoutedCommand<'_>,
    now: Millis,
    writer: &mut ReplyWriter<'_>,
    shared: &Shared,
) -> bool {
    let ([_, key], true) =
        (routed.args, routed.command.id == CommandId::Get && routed.options == RequestOptions::default())
    else {
        return false;
    };
    let map = &shared.partitions.default_map;
    let key = Key::at(key, routed.hint);
    let mut copy = shared.partitions.lock(routed.partition);
    if !can_serve(&mut copy, now, shared)
        || !needs_no_other_copy(&copy, key, now, shared) && !mutant!("fast_path_ignores_the_read_quorum")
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
    true
}

/// Reads these keys of the default map atomically, and writes the values directly to the client, if that needs no
/// other member. Returns false if nothing was done. The connection must have no unanswered request (rule H6, own
/// requests). No other code locks more than one partition.
pub(crate) fn try_local_mget(
    queues: &Queues,
    batch: &BatchContext,
    keys: &[(Partition, &[u8])],
    part: ListPart,
    mut writer: ReplyWriter<'_>,
    shared: &Shared,
) -> bool {
    let now = batch.clock.now;
    let partitions = &shared.partitions;
    let rules = partitions.protection.rules();
    let is_here = |partition| {
        batch.routing.has_readable_replica(partition) || queues.can_execute_locally(&batch.routing, partition)
    };
    if rules.hide_keys() || !keys.iter().all(|(partition, _)| is_here(*partition)) {
        return false;
    }
    let mut sought: SmallVec<[(LookupHint, usize); 64]> =
        keys.iter().map(|(_, key)| (partitions.hint(key), 0)).collect();
    // Partitions are locked in ascending order, so that two such reads can't deadlock.
    let mut order: SmallVec<[(Partition, usize); 64]> =
        keys.iter().enumerate().map(|(at, (partition, _))| (*partition, at)).collect();
    order.sort_unstable();
    let mut copies: Vec<MutexGuard<'_, PartitionCopy>> = Vec::with_capacity(keys.len());
    let mut last = None;
    for (partition, at) in order {
        if last.replace(partition) != Some(partition) {
            copies.push(partitions.lock(partition));
        }
        let place = copies.len() - 1;
        sought[at].1 = place;
        copies[place].store.prefetch_bucket_address(sought[at].0);
    }
    if !copies.iter_mut().all(|copy| can_serve(copy, now, shared) || may_read_replica(copy, now, shared))
        || copies.iter().any(|copy| copy.has_locks())
    {
        return false;
    }
    for (hint, place) in &sought {
        copies[*place].store.prefetch_bucket(*hint);
    }
    for (hint, place) in &mut sought {
        *hint = copies[*place].store.prefetch_entry(*hint);
    }
    if !copies.iter().all(|copy| copy.can_read_locally())
        && !keys
            .iter()
            .zip(&sought)
            .all(|((_, key), (hint, place))| needs_no_other_copy(&copies[*place], Key::at(key, *hint), now, shared))
    {
        return false;
    }
    if rules.any_serves_stale()
        && keys.iter().zip(&sought).any(|((_, key), (hint, place))| {
            is_expired_but_stored(&mut copies[*place], Key::at(key, *hint), now, shared)
        })
    {
        return false;
    }
    if !rules.loads().is_empty()
        && keys.iter().zip(&sought).any(|((_, key), (_, place))| {
            is_unusable_row(&copies[*place].store, &partitions.default_map, key, now, rules.loads())
        })
    {
        return false;
    }
    if part == ListPart::Whole {
        writer.array(keys.len());
    }
    for ((_, key), (hint, place)) in keys.iter().zip(sought) {
        write_value(&mut copies[place], Key::at(key, hint), now, &mut writer, shared);
    }
    true
}

#[inline]
fn needs_no_other_copy(copy: &PartitionCopy, key: Key<'_>, now: Millis, shared: &Shared) -> bool {
    copy.can_read_locally() || copy.is_key_clean(&shared.partitions.default_map, key, read_time(now, shared))
}

/// Writes a key's value, or nil.
fn write_value(copy: &mut PartitionCopy, key: Key<'_>, now: Millis, writer: &mut ReplyWriter<'_>, shared: &Shared) {
    check_clean(copy, &shared.partitions.default_map, [key], now, shared);
    let found = commands::write_value(&mut copy.store, &shared.partitions.default_map, key, now, writer);
    if found != Lookup::Hit {
        writer.nil();
    }
    copy.counts.count_read(found != Lookup::Miss);
    copy.record_hit(&shared.partitions.default_map, key);
}

/// For such an entry, the command itself decides whether the stale value is served (rule R1, fills).
fn is_expired_but_stored(copy: &mut PartitionCopy, key: Key<'_>, now: Millis, shared: &Shared) -> bool {
    let map = &shared.partitions.default_map;
    copy.store.peek(map, key, now).is_none() && copy.store.get_including_expired(map, key).is_some()
}
