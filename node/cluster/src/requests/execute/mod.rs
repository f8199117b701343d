//! Executes commands on partitions whose primary is this member (rules W2, W4 and W7, writes and replication; rule Q1,
//! confirmed reads).
//!
//! 1. [`Requirements::admit`] frees memory for a write, locks the partition, and checks the lease and the quorums.
//! 2. [`execute_locked`] keeps the reply until enough copies have confirmed.
//! 3. [`execute_on_store`] runs the command with the rules of [`protection`](crate::protection), and
//!    makes its changes.
//!
//! Most `GET` and `MGET` commands skip these steps: see [`local_reads`](self::local_reads).

mod admission;
pub(super) mod atomic;
pub(super) mod batch;
pub(super) mod calls;
mod copies;
pub mod local_reads;
mod publish;
pub mod scripts;
pub(super) mod transactions;

use bytes::Bytes;
use mizuya_limits::LARGE_BLOCK;
use mizuya_store::{
    clock::Millis,
    commands::{
        self, Access, CommandOutcome, Context, MAX_KEYS_AT_ONCE, borrow_args,
        command_table::{self, CommandId, Cost},
        loaded::is_unusable_row,
        request::{KeySet, LockMode},
    },
    entries::{Change, Key, MIN_ADOPTED_VALUE, Value, is_hidden},
    resp::Reply,
};

use self::{
    admission::{Requirements, may_read_replica, read_time, reads_ignore_locks},
    copies::{NoRoom, claim_for_changes, copied_by, copied_by_command, string_set_by},
    publish::execute_publish,
};
use super::{Envelope, Execution, RoutedCommand, near_cache::NearCache};
use crate::{
    call::{CallContext, Shared},
    partitions::pinned::{Allowance, takes_from_pinned},
    protocol::origin::Origin,
    replica::PartitionCopy,
};

/// From this length on, looking up a value's predecessor costs less than evicting for it.
const LONG_VALUE: usize = 64 << 10;
/// A read of more values waits while the room is exhausted, or one reply for each of a few hundred clients could take
/// the process to its limit.
const VALUES_WITHOUT_ROOM: usize = 4;

/// A command whose changes are applied, but possibly not replicated yet.
pub(super) struct Executed {
    pub(super) reply: Reply,
    /// The sequence of the command's last change, if it made any.
    pub(super) last_change: Option<u64>,
    /// The number of changes that the command made.
    changes: usize,
    /// Plain bytes of the values that the command stored.
    pub(super) written: usize,
    /// See [`CommandOutcome::compression_work`].
    pub(super) compression_work: usize,
}

/// The limits of a command, which differ inside a transaction or script.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    pub(super) allowance: Allowance,
    pub(super) may_compress: bool,
}

impl Terms {
    const ALONE: Self = Self { allowance: Allowance::Normal, may_compress: true };
}

impl Executed {
    fn unchanged(reply: Reply) -> Self {
        Self { reply, last_change: None, changes: 0, written: 0, compression_work: 0 }
    }
}

/// Executes a command if this member is the partition's primary and may serve it. `deadline` is the time until
/// which the command may be retried if it can't run now. It doesn't limit the execution or the wait for replicas.
pub(super) fn execute(
    origin: &Origin,
    routed: RoutedCommand<'_>,
    near_cache: &NearCache,
    deadline: Millis,
    cx: &mut CallContext<'_>,
) -> Execution {
    let RoutedCommand { command, partition, args, .. } = routed;
    if command.is_publish() {
        return execute_publish(origin, routed, deadline, cx);
    }
    if command.id == CommandId::Dump && cx.shared.partitions.is_growing_too_fast() {
        return Execution::RetryUntil(deadline);
    }
    if cx.is_busy() && (command.may_be_slow() || args.len() > MAX_KEYS_AT_ONCE) {
        return Execution::Locked(KeySet::default());
    }
    if command.access == Access::Read
        && cx.shared.partitions.room.is_exhausted()
        && (command.read_args(args) > VALUES_WITHOUT_ROOM || cx.shared.outboxes.awaits_fetch(origin))
    {
        return Execution::Locked(KeySet::default());
    }
    if cx.stops_writes(partition) && command.needs_memory() {
        return Execution::Locked(KeySet::default());
    }
    let added = added_by_long_set(routed, cx);
    let growth = command.may_copy_much(args.len()).then_some(command.cost);
    let requirements = Requirements { access: command.access, growth, args, added: added.as_ref() };
    let mut copy = match requirements.admit(partition, deadline, cx) {
        Ok(copy) => copy,
        Err(execution) => return execution,
    };
    if copy.has_locks()
        && let Some(keys) = locked_keys(&copy, routed)
    {
        return Execution::Locked(keys);
    }
    let wants_near_cache = matches!(origin, Origin::Peer { wants_near_cache: true, .. });
    let near_cache_ms = if wants_near_cache { near_cache.allow(&copy, routed, cx) } else { 0 };
    let work_before = cx.effects.work;
    let reply = execute_locked(origin, &mut copy, routed, cx);
    cx.shared.slow_lane.count(work_before, cx.effects);
    match reply {
        Ok(reply) => reply.map_or(Execution::AwaitsCopies, |reply| Execution::Answered { reply, near_cache_ms }),
        Err(NoRoom) => Execution::Locked(KeySet::default()),
    }
}

/// Returns the key of a long `SET` or a relative, and as much of its value as exceeds the one that it replaces.
#[inline]
fn added_by_long_set<'a>(routed: RoutedCommand<'a>, cx: &CallContext<'_>) -> Option<[&'a [u8]; 2]> {
    let [key, value] = string_set_by(routed)?;
    (value.len() >= LONG_VALUE).then(|| {
        let copy = cx.shared.partitions.lock_to_read(routed.partition);
        let replaced = match copy.store.peek(map_of(routed, cx.shared), key, cx.now()).map(|entry| entry.value()) {
            Some(Value::Shared(former)) => former.len().min(value.len()),
            _ => 0,
        };
        [key, &value[replaced..]]
    })
}

/// Executes a queued command like [`execute`].
pub(super) fn execute_queued(request: &Envelope, near_cache: &NearCache, cx: &mut CallContext<'_>) -> Execution {
    let Envelope { origin, partition, options, command, .. } = request;
    let args = &borrow_args(request.args());
    let command = match command.map_or_else(|| command_table::lookup(args), Ok) {
        Ok(command) => command,
        Err(error) => return Execution::of(Some(error)),
    };
    let hint = cx.shared.partitions.hint_for(command, options.database, args);
    let long_argument = request.args().iter().find(|arg| arg.len() >= MIN_ADOPTED_VALUE);
    let routed = RoutedCommand { hint, long_argument, ..RoutedCommand::new(command, *partition, *options, args) };
    execute(origin, routed, near_cache, request.deadline, cx)
}

/// Answers a read from this member's replica. Returns `None`, without any effect, unless all keys are clean hits
/// (rule H4, clean hits).
pub(super) fn read_from_replica(origin: &Origin, routed: RoutedCommand<'_>, cx: &mut CallContext<'_>) -> Option<Reply> {
    let partitions = &cx.shared.partitions;
    let now = cx.now();
    let mut copy = partitions.lock(routed.partition);
    let rules = partitions.protection.rules();
    let map = routed.options.database.map(&partitions.default_map);
    let may_miss = |key: Key<'_>| rules.hides(map, &key) || is_unusable_row(&copy.store, map, &key, now, rules.loads());
    if !may_read_replica(&copy, now, cx.shared)
        || !are_keys_clean(&copy, routed, now, cx.shared)
        || routed.keys().any(may_miss)
    {
        return None;
    }
    check_clean(&copy, map, routed.keys(), now, cx.shared);
    copy.store.no_touch = routed.options.no_touch || routed.command.ignores_values();
    routed.keys().for_each(|key| copy.record_hit(map, key));
    copy.store.no_touch = false;
    execute_on_store(origin, &mut copy, routed, Terms::ALONE, cx).ok().map(|done| done.reply)
}

/// Executes a command on a locked partition that this member may serve. Returns `None` if the reply waits for
/// replicas.
fn execute_locked(
    origin: &Origin,
    copy: &mut PartitionCopy,
    routed: RoutedCommand<'_>,
    cx: &mut CallContext<'_>,
) -> Result<Option<Reply>, NoRoom> {
    let command = routed.command;
    let clock = cx.clock;
    let before = copy.last().sequence;
    let Executed { reply, last_change, changes, .. } = execute_on_store(origin, copy, routed, Terms::ALONE, cx)?;
    if let Some(sequence) = last_change {
        // `SMOVE` removes and adds: a promoted replica must have both changes or neither (rule W11, atomicity).
        if changes > 1 && !mutant!("copy_gets_a_part_of_a_command") {
            copy.mark_atomic_since(before, cx.now());
        }
        cx.schedule_replication(copy);
        if command.access == Access::Read && mutant!("miss_is_answered_before_a_copy_knows_of_it")
            || command.id == CommandId::Del && mutant!("deletion_is_answered_before_a_copy_knows_of_it")
        {
            return Ok(Some(reply));
        }
        return Ok(copy.answer_write(origin, reply, sequence, clock.now));
    }
    // A write that changes nothing still waits for the replicas. Otherwise an earlier, unreplicated removal could
    // be lost after this write has reported the key as missing.
    let reply = match command.access {
        Access::Write if mutant!("removal_of_nothing_is_not_replicated") => Some(reply),
        Access::Write => copy.answer_write(origin, reply, copy.last().sequence, clock.now),
        // A `wait` reply reveals nothing about the value, so it needs no confirmation.
        Access::Read if command.id == CommandId::Fetch && commands::is_wait_reply(&reply) => Some(reply),
        Access::Read if copy.can_read_locally() || are_keys_clean(copy, routed, clock.now, cx.shared) => {
            if cfg!(debug_assertions) {
                check_clean(copy, map_of(routed, cx.shared), routed.keys(), clock.now, cx.shared);
            }
            Some(reply)
        }
        Access::Read => copy.answer_read(origin, reply, clock.now),
    };
    if reply.is_none() {
        cx.schedule_replication(copy);
    } else {
        copy.release_events(cx.effects);
    }
    Ok(reply)
}

/// Runs a command and applies its changes, without waiting for replicas.
pub(super) fn execute_on_store(
    origin: &Origin,
    copy: &mut PartitionCopy,
    routed: RoutedCommand<'_>,
    Terms { allowance, may_compress }: Terms,
    cx: &mut CallContext<'_>,
) -> Result<Executed, NoRoom> {
    let RoutedCommand { command, args, hint, .. } = routed;
    let clock = cx.clock;
    let random = cx.random;
    let partitions = &cx.shared.partitions;
    let protection = &partitions.protection;
    let rules = protection.rules();
    let can_change = command.access == Access::Write
        || copy.is_primary()
            && copy.has_log_capacity(partitions.log_limit())
            && copy.write_quorum_error(clock.now).is_none();
    let context = Context {
        clock,
        random,
        database: routed.options.database,
        default_map: &partitions.default_map,
        max_value: partitions.max_value(),
        max_collection: partitions.max_collection(),
        hint,
        rules: &rules,
        may_compress,
        reader: origin.request(cx.shared.config.identity.generation),
        fills: can_change.then_some(&protection.fills),
        samples: &protection.samples,
    };
    let mut outcome = CommandOutcome::default();
    let claim = partitions.claim(copied_by_command(routed, copy, cx)).ok_or(NoRoom)?;
    copy.store.no_touch = routed.options.no_touch && command.id != CommandId::Touch;
    let reply = commands::execute(command, args, &mut copy.store, &context, &mut outcome);
    copy.store.no_touch = false;
    drop(claim);
    if cfg!(debug_assertions) && (copy.has_locks() || copy.is_private()) {
        check_locks(copy, routed, &outcome);
    }
    let written: usize = outcome.changes.iter().map(|change| change.plain_len() + copy.also_written_by(change)).sum();
    let copied = copied_by(&outcome.changes, copy, clock.now);
    let is_long = written + copied >= LARGE_BLOCK;
    let _claim = if is_long { Some(claim_for_changes(&mut outcome.changes, &reply, routed, copy, cx)?) } else { None };
    copy.counts.count(&outcome);
    protection.count(&rules, &outcome);
    let compression_work = outcome.compression_work;
    cx.effects.work += outcome.work + compression_work;
    if rules.pin_keys() {
        let map = routed.options.database.map(&partitions.default_map);
        let allowance = if takes_from_pinned(&rules, command, map, args) { Allowance::Reserve } else { allowance };
        if partitions.refuses_pinned(copy, command, &outcome.changes, allowance) {
            return Ok(Executed::unchanged(commands::pinned_memory_full()));
        }
    }
    let is_watched = partitions.events.watches_changes();
    if is_watched {
        copy.events.writer = origin.connection(cx.shared.config.identity.generation);
        copy.announcer().announce_command(command, args, &outcome.changes, &context);
    }
    if command.id == CommandId::Dump {
        partitions.count_growth(reply.size_hint());
    } else if command.cost == Cost::Large {
        partitions.count_reply(reply.size_hint());
    }
    if outcome.changes.is_empty() {
        return Ok(Executed::unchanged(reply));
    }
    cx.effects.work += written / 4;
    // Nothing was evicted for these: see `Requirements::admit`.
    let evicts_later = is_long && (copy.is_undoable() || string_set_by(routed).is_none());
    let may_grow = (command.cost == Cost::Large || evicts_later) && !copy.is_private();
    let growth = if may_grow { written + copied } else { 0 };
    let changes = outcome.changes.len();
    let sequence = if evicts_later {
        partitions.accounted(copy, |copy| copy.apply_and_log(&mut outcome.changes))
    } else {
        partitions.apply_within_budget(copy, &mut outcome.changes, random)
    };
    partitions.count_growth(growth);
    if is_watched {
        copy.announcer().queue_command_messages();
    }
    if command.writes_all_keys() {
        copy.observe_all_keys();
    }
    if command.id == CommandId::Flushall && !mutant!("dictionary_outlives_a_flush") {
        protection.compression.forget();
    }
    Ok(Executed { reply, last_change: Some(sequence), changes, written, compression_work })
}

/// Whether a read has keys, and this copy may answer for each of them at once.
fn are_keys_clean(copy: &PartitionCopy, routed: RoutedCommand<'_>, now: Millis, shared: &Shared) -> bool {
    let map = map_of(routed, shared);
    let time = read_time(now, shared);
    let mut keys = routed.keys().peekable();
    keys.peek().is_some() && keys.all(|key| copy.is_key_clean(map, key, time))
}

#[inline]
fn map_of<'a>(routed: RoutedCommand<'a>, shared: &'a Shared) -> &'a [u8] {
    let RoutedCommand { command, options, args, .. } = routed;
    command.map_in(args).unwrap_or_else(|| options.database.map(&shared.partitions.default_map))
}

/// Asserts that a copy may answer a read of these keys at once.
#[inline]
fn check_clean<'a>(
    copy: &PartitionCopy,
    map: &[u8],
    keys: impl IntoIterator<Item = Key<'a>>,
    now: Millis,
    shared: &Shared,
) {
    if cfg!(debug_assertions) {
        keys.into_iter().for_each(|key| copy.check_clean(map, key, read_time(now, shared)));
    }
}

/// Asserts that a command respects the locks of isolated commands, or is covered by those of its own attempt.
fn check_locks(copy: &PartitionCopy, routed: RoutedCommand<'_>, outcome: &CommandOutcome<'_>) {
    let name = routed.command.name;
    let keys = KeySet::of(routed.command, routed.args);
    if copy.is_private() {
        let mut changed = outcome.changes.iter().filter_map(Change::entry).filter(|(map, _)| !is_hidden(map));
        let are_locked = changed.all(|(_, key)| keys.keys.get(&key[..]) == Some(&LockMode::Exclusive));
        debug_assert!(are_locked, "rule X1: {name} changes a key without an exclusive lock");
    } else {
        debug_assert!(!copy.is_locked(&keys), "rule X6: {name} ignores a lock in {:?}", routed.partition);
    }
}

/// Returns the command's keys if any of them is locked.
#[cold]
fn locked_keys(copy: &PartitionCopy, routed: RoutedCommand<'_>) -> Option<KeySet> {
    let keys = KeySet::of(routed.command, routed.args);
    let ignores_locks = routed.command.access == Access::Read && reads_ignore_locks()
        || keys.is_everything && mutant!("flush_ignores_locks");
    (copy.is_locked(&keys) && !ignores_locks).then_some(keys)
}

/// Looks up a request from another member in the command table. Returns `None` if this version doesn't know the
/// command.
pub(super) fn known_command(args: &[Bytes]) -> Option<&'static command_table::Command> {
    command_table::lookup(&borrow_args(args)).ok()
}
