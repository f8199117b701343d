//! Executes commands on partitions whose primary is this member (rules W2, W4 and W7, writes and replication; rule Q1,
//! confirmed reads).
//!
//! 1. [`Requests::admit`] frees memory for a write, locks the partition, and checks the lease and the quorums.
//! 2. [`Requests::execute_locked`] keeps the reply until enough copies have confirmed.
//! 3. [`Requests::execute_on_store`] runs the command with the rules of [`protection`](crate::protection), and makes
//!    its changes.
//!
//! Most commands only read a value. [`Requests::try_local_get`] and [`Requests::try_local_mget`] do that in one step
//! where no rule and no quorum is in the way.

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{
        self, Access, Args, CommandOutcome, Context, Lookup, borrow_args,
        command_table::{self, Cost},
        loaded::is_unusable_row,
        request::KeySet,
    },
    entries::{Key, LookupHint},
    partition::Partition,
    resp::{OutputBuffer, Protocol, Reply, ReplyWriter},
};
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use super::{BatchContext, Envelope, ListPart, Requests, RoutedCommand, queue::Queued};
use crate::{
    call::{CallContext, Shared},
    origin::Origin,
    replica::{MAX_QUEUE_WAIT, Replica, ServingState},
};

/// The result of trying to execute a command on this member.
pub(super) enum Execution {
    /// The requesting member may keep the value in its near cache for `near_cache_ms`.
    Answered { reply: Reply, near_cache_ms: u64 },
    /// The command was executed, and its reply waits for the replicas' confirmations.
    AwaitsCopies,
    /// The command was not executed, and may be retried until this time.
    RetryUntil(Millis),
    /// The command was not executed, and waits for locks on these keys (rule X6, waiters).
    Locked(KeySet),
}

impl Execution {
    /// Converts a reply, where `None` means that it waits for replicas.
    pub(super) fn of(reply: Option<Reply>) -> Self {
        reply.map_or(Self::AwaitsCopies, |reply| Self::Answered { reply, near_cache_ms: 0 })
    }
}

/// The preconditions for executing a request.
#[derive(Clone, Copy)]
pub(super) struct Requirements<'a> {
    pub(super) access: Access,
    /// The request may store much more than its own size (rule M4, growth).
    pub(super) may_grow: bool,
    pub(super) args: &'a Args<'a>,
}

/// A command whose changes are applied, but possibly not replicated yet.
pub(super) struct Executed {
    pub(super) reply: Reply,
    /// Sequence of its last change, if it made any.
    pub(super) last_change: Option<u64>,
    /// Number of changes that it made.
    changes: usize,
    /// Bytes of the values that it stored.
    pub(super) written: usize,
}

impl Executed {
    fn unchanged(reply: Reply) -> Self {
        Self { reply, last_change: None, changes: 0, written: 0 }
    }
}

/// Whether this member may serve a partition now. This is never true for two members at once (rule T2, commits; rule
/// W7, leases).
pub(super) fn can_serve(replica: &mut Replica, now: Millis, shared: &Shared) -> bool {
    replica.begin_serving(now) == ServingState::Serving && (shared.view.has_lease(now) || mutant!("lease_is_ignored"))
}

/// Writes a key's value, or nil.
fn write_value(replica: &mut Replica, key: Key<'_>, now: Millis, writer: &mut ReplyWriter<'_>, shared: &Shared) {
    let found = commands::write_value(&mut replica.store, &shared.partitions.default_map, key, now, writer);
    if found != Lookup::Hit {
        writer.nil();
    }
    replica.counts.count_read(found != Lookup::Miss);
}

/// For such an entry, the command itself decides whether the stale value is served (rule R1, fills).
fn is_expired_but_stored(replica: &mut Replica, key: Key<'_>, now: Millis, shared: &Shared) -> bool {
    let map = &shared.partitions.default_map;
    replica.store.peek(map, key, now).is_none() && replica.store.get_including_expired(map, key).is_some()
}

impl Requests {
    /// Answers a client's `GET` directly from the store, if that needs no other member. Returns false if nothing was
    /// done. This is the fast path of [`Requests::execute`] for the most frequent command.
    #[allow(clippy::inline_always)] // the call would cost a pipelined `GET` one percent
    #[inline(always)]
    pub(super) fn try_local_get(
        routed: &RoutedCommand<'_>,
        now: Millis,
        writer: &mut ReplyWriter<'_>,
        shared: &Shared,
    ) -> bool {
        let ([_, key], true) = (routed.args, routed.command.is_get() && routed.database.is_default()) else {
            return false;
        };
        let mut replica = shared.partitions.lock(routed.partition);
        if !can_serve(&mut replica, now, shared)
            || !replica.can_read_locally() && !mutant!("fast_path_ignores_the_read_quorum")
            || replica.has_locks() && !reads_ignore_locks()
        {
            return false;
        }
        let rules = shared.partitions.protection.rules();
        let loaded = rules.loads().find(key);
        if rules.hide_keys() || loaded.is_some_and(|template| template.usable_until() <= now) {
            return false;
        }
        let map = &shared.partitions.default_map;
        let key = Key::at(key, routed.hint);
        let found = commands::write_value(&mut replica.store, map, key, now, writer);
        if found == Lookup::WrongKind || found == Lookup::Miss && loaded.is_some() {
            return false;
        }
        if found == Lookup::Miss {
            // An expired value may still be served stale (rule R1, fills).
            if rules.any_serves_stale() && replica.store.get_including_expired(map, key).is_some() {
                return false;
            }
            writer.nil();
        }
        replica.counts.count_read(found == Lookup::Hit);
        true
    }

    /// Reads these keys of the default map atomically, and writes the values directly to the client, if that needs no
    /// other member. Returns false if nothing was done. No other code locks more than one partition.
    pub(crate) fn try_local_mget(
        &self,
        batch: &mut BatchContext,
        keys: &[(Partition, &[u8])],
        part: ListPart,
        mut writer: ReplyWriter<'_>,
        shared: &Shared,
    ) -> bool {
        let now = batch.clock.now;
        let partitions = &shared.partitions;
        let rules = partitions.protection.rules();
        if rules.hide_keys() || !keys.iter().all(|(partition, _)| self.can_execute_locally(&batch.routing, *partition))
        {
            return false;
        }
        let mut sought: SmallVec<[(LookupHint, usize); 64]> =
            keys.iter().map(|(_, key)| (partitions.hint(key), 0)).collect();
        // Partitions are locked in ascending order, so that two such reads can't deadlock.
        let mut order: SmallVec<[(Partition, usize); 64]> =
            keys.iter().enumerate().map(|(at, (partition, _))| (*partition, at)).collect();
        order.sort_unstable();
        let mut replicas: Vec<MutexGuard<'_, Replica>> = Vec::with_capacity(keys.len());
        let mut last = None;
        for (partition, at) in order {
            if last.replace(partition) != Some(partition) {
                replicas.push(partitions.lock(partition));
            }
            sought[at].1 = replicas.len() - 1;
        }
        if !replicas.iter_mut().all(|replica| can_serve(replica, now, shared) && replica.can_read_locally())
            || replicas.iter().any(|replica| replica.has_locks())
        {
            return false;
        }
        for (hint, place) in &sought {
            replicas[*place].store.prefetch_bucket(*hint);
        }
        for (hint, place) in &mut sought {
            *hint = replicas[*place].store.prefetch_entry(*hint);
        }
        if rules.any_serves_stale()
            && keys.iter().zip(&sought).any(|((_, key), (hint, place))| {
                is_expired_but_stored(&mut replicas[*place], Key::at(key, *hint), now, shared)
            })
        {
            return false;
        }
        if !rules.loads().is_empty()
            && keys.iter().zip(&sought).any(|((_, key), (_, place))| {
                is_unusable_row(&replicas[*place].store, &partitions.default_map, key, now, rules.loads())
            })
        {
            return false;
        }
        if part == ListPart::Whole {
            writer.array(keys.len());
        }
        for ((_, key), (hint, place)) in keys.iter().zip(sought) {
            write_value(&mut replicas[place], Key::at(key, hint), now, &mut writer, shared);
        }
        true
    }

    /// Evicts entries if a write with these arguments would exceed the memory budget.
    #[inline]
    pub(super) fn evict_if_needed(args: &Args<'_>, cx: &mut CallContext<'_>) {
        if !cx.shared.partitions.has_memory_for(args) {
            cx.shared.partitions.evict_for_write(args, &mut cx.eviction_context());
        }
    }

    /// Locks the partition, if this member may execute such a request on it now.
    #[inline]
    pub(super) fn admit<'a>(
        partition: Partition,
        requirements: Requirements<'_>,
        deadline: Millis,
        cx: &mut CallContext<'a>,
    ) -> Result<MutexGuard<'a, Replica>, Execution> {
        let now = cx.now();
        let partitions = &cx.shared.partitions;
        let writes = requirements.access == Access::Write;
        if writes {
            Self::evict_if_needed(requirements.args, cx);
            if requirements.may_grow && partitions.is_growing_too_fast() {
                return Err(Execution::RetryUntil(deadline));
            }
        }
        let mut replica = partitions.lock(partition);
        if !can_serve(&mut replica, now, cx.shared) {
            return Err(Execution::RetryUntil(match replica.serving_state(now) {
                ServingState::Starting(at) if at <= now + MAX_QUEUE_WAIT => deadline.max(at),
                _ => deadline,
            }));
        }
        if writes && !replica.has_log_capacity(partitions.log_limit()) {
            return Err(Execution::RetryUntil(deadline));
        }
        let refusal = match requirements.access {
            Access::Write => {
                replica.write_quorum_error(now).or_else(|| too_large(requirements.args, partitions.budget()))
            }
            Access::Read => replica.read_quorum_error(),
        };
        match refusal {
            Some(refusal) => Err(Execution::Answered { reply: refusal, near_cache_ms: 0 }),
            None => Ok(replica),
        }
    }

    /// Executes a command if this member is its primary and may answer.
    pub(super) fn execute(
        &self,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        deadline: Millis,
        writer: Option<ReplyWriter<'_>>,
        cx: &mut CallContext<'_>,
    ) -> Execution {
        let RoutedCommand { command, partition, args, .. } = routed;
        if command.is_publish() {
            return Self::execute_publish(origin, routed, deadline, cx);
        }
        let requirements = Requirements { access: command.access, may_grow: command.cost == Cost::Large, args };
        let mut replica = match Self::admit(partition, requirements, deadline, cx) {
            Ok(replica) => replica,
            Err(execution) => return execution,
        };
        if replica.has_locks()
            && let Some(keys) = locked_keys(&replica, routed, cx.now())
        {
            return Execution::Locked(keys);
        }
        let wants_near_cache = matches!(origin, Origin::Peer { wants_near_cache: true, .. });
        let near_cache_ms = if wants_near_cache { self.near_cache.allow(&mut replica, routed, origin, cx) } else { 0 };
        let reply = self.execute_locked(&mut replica, origin, routed, writer, cx);
        reply.map_or(Execution::AwaitsCopies, |reply| Execution::Answered { reply, near_cache_ms })
    }

    /// Executes a queued command like [`Requests::execute`]. A value for another member is written to `encoded`.
    pub(super) fn execute_queued(
        &self,
        queued: &Queued,
        encoded: &mut OutputBuffer,
        cx: &mut CallContext<'_>,
    ) -> Execution {
        let Envelope { origin, partition, database, command, .. } = &queued.request;
        let args = queued.request.args();
        let args = &borrow_args(args);
        let Some(command) = command else {
            let error = command_table::lookup(args).err();
            return Execution::Answered {
                reply: error.unwrap_or_else(|| Reply::error("ERR unknown command")),
                near_cache_ms: 0,
            };
        };
        let hint = cx.shared.partitions.hint_for(command, *database, args);
        let routed = RoutedCommand {
            command,
            partition: *partition,
            database: *database,
            args,
            hint,
            may_use_near_cache: false,
        };
        let goes_back = command.access == Access::Read && matches!(origin, Origin::Peer { .. });
        let writer = goes_back.then_some(ReplyWriter { sink: encoded, protocol: Protocol::Resp3 });
        self.execute(origin, routed, queued.deadline, writer, cx)
    }

    /// Executes a command on a locked partition that this member may serve. Returns `None` if the reply waits for
    /// replicas.
    fn execute_locked(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        writer: Option<ReplyWriter<'_>>,
        cx: &mut CallContext<'_>,
    ) -> Option<Reply> {
        let command = routed.command;
        let clock = cx.clock;
        let before = replica.last().sequence;
        let Executed { reply, last_change, changes, .. } = self.execute_on_store(replica, origin, routed, writer, cx);
        if let Some(sequence) = last_change {
            // `SMOVE` removes and adds: a promoted replica must have both changes or neither (rule W11, batches).
            if changes > 1 && !mutant!("copy_gets_a_part_of_a_command") {
                replica.mark_atomic_since(before);
            }
            cx.schedule_replication(replica);
            if command.access == Access::Read && mutant!("miss_is_answered_before_a_copy_knows_of_it")
                || command.name == "del" && mutant!("deletion_is_answered_before_a_copy_knows_of_it")
            {
                return Some(reply);
            }
            return replica.answer_write(origin, reply, sequence, clock.now);
        }
        // A write that changes nothing still waits for the replicas. Otherwise an earlier, unreplicated removal could
        // be lost after this write has reported the key as missing.
        let reply = match command.access {
            Access::Write if mutant!("removal_of_nothing_is_not_replicated") => Some(reply),
            Access::Write => replica.answer_write(origin, reply, replica.last().sequence, clock.now),
            // A `wait` reply reveals nothing about the value, so it needs no confirmation.
            Access::Read if command.is_fetch() && commands::is_wait_reply(&reply) => Some(reply),
            Access::Read => replica.answer_read(origin, reply, clock.now),
        };
        if reply.is_none() {
            cx.schedule_replication(replica);
        } else {
            replica.release_events(cx.effects);
        }
        reply
    }

    /// Runs a command and applies its changes, without waiting for replicas.
    pub(super) fn execute_on_store(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        writer: Option<ReplyWriter<'_>>,
        cx: &mut CallContext<'_>,
    ) -> Executed {
        let RoutedCommand { command, args, hint, .. } = routed;
        let clock = cx.clock;
        let random = cx.random;
        let partitions = &cx.shared.partitions;
        let protection = &partitions.protection;
        let rules = protection.rules();
        // Writing directly would bypass the rules for stale values and hidden keys, and the wait for copies.
        let is_plain = !rules.any_serves_stale() && !rules.hide_keys();
        let writer = writer.filter(|_| is_plain && command.access == Access::Read && replica.can_read_locally());
        let can_change = command.access == Access::Write
            || replica.has_log_capacity(partitions.log_limit()) && replica.write_quorum_error(clock.now).is_none();
        let context = Context {
            clock,
            random,
            database: routed.database,
            default_map: &partitions.default_map,
            max_value: partitions.max_value(),
            hint,
            rules: &rules,
            reader: origin.request(cx.shared.config.identity.generation),
            fills: can_change.then_some(&protection.fills),
            samples: &protection.samples,
        };
        let mut outcome = CommandOutcome::default();
        replica.store.no_touch = self.no_touch.applies_to(origin) && command.name != "touch";
        let reply = commands::execute(command, args, &mut replica.store, &context, writer, &mut outcome);
        replica.store.no_touch = false;
        replica.counts.count(&outcome);
        protection.count(&rules, &outcome);
        cx.effects.work += outcome.work;
        let is_watched = partitions.events.watches_changes();
        if is_watched {
            replica.writer = origin.connection(cx.shared.config.identity.generation);
            replica.announce_command(command, args, &outcome.changes, &context);
        }
        if outcome.changes.is_empty() {
            return Executed::unchanged(reply);
        }
        let written = outcome.changes.iter().map(|change| change.value_len() + replica.copied_by(change)).sum();
        cx.effects.work += written / 4;
        if command.cost == Cost::Large && !replica.is_private() {
            partitions.count_growth(written);
        }
        let changes = outcome.changes.len();
        let sequence = partitions.apply_within_budget(replica, outcome.changes, random);
        if is_watched {
            replica.queue_command_messages();
        }
        if command.writes_all_keys() {
            replica.observe_all_keys();
        }
        Executed { reply, last_change: Some(sequence), changes, written }
    }
}

/// True only in a mutant.
fn reads_ignore_locks() -> bool {
    mutant!("reads_ignore_locks")
}

/// Returns the command's keys if any of them is locked.
#[cold]
fn locked_keys(replica: &Replica, routed: RoutedCommand<'_>, now: Millis) -> Option<KeySet> {
    let keys = KeySet::of(routed.command, routed.args);
    let ignores_locks = routed.command.access == Access::Read && reads_ignore_locks()
        || keys.is_everything && mutant!("flush_ignores_locks");
    (replica.is_locked(&keys, now) && !ignores_locks).then_some(keys)
}

/// Returns Redis' error if a command could never fit into the memory budget.
pub(super) fn too_large(args: &Args<'_>, budget: u64) -> Option<Reply> {
    let bytes: usize = args.iter().map(|arg| arg.len()).sum();
    (bytes as u64 > budget).then(|| Reply::Error("OOM command not allowed when used memory > 'maxmemory'.".to_owned()))
}

/// Looks up a request from another member in the command table. Returns `None` if this version doesn't know the
/// command.
pub(super) fn known_command(args: &[Bytes]) -> Option<&'static command_table::Command> {
    command_table::lookup(&borrow_args(args)).ok()
}
