//! Executes commands on partitions whose primary is this member (rules W2, W4 and W7, writes and replication; rule Q1,
//! confirmed reads).
//!
//! 1. [`Requests::execute`] makes room for a write, locks the partition, and checks that this member may answer.
//! 2. [`Requests::execute_locked`] refuses what the quorums don't allow, and keeps the reply until enough copies have confirmed.
//! 3. [`Requests::execute_on_store`] runs the command with the rules of [`protection`](crate::protection), and makes its changes.
//!
//! Most commands only read a value. [`Requests::read_at_once`] and [`Requests::read_all`] do that in one step where no rule and no quorum
//! is in the way.

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{
        self, Access, Args, Context, Lookup, Outcome, borrow_args,
        command_table::{self, Cost},
    },
    entries::{Change, Key, LookupHint},
    partition::Partition,
    resp::{OutputBuffer, Protocol, Reply, ReplyWriter},
};
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use super::{BatchContext, ListPart, Request, Requests, RoutedCommand};
use crate::{
    call::{CallContext, Shared},
    membership::member::ProtocolRange,
    origin::Origin,
    replica::{MAX_QUEUE_WAIT, Replica, ServingState},
};

/// What became of a command that was to be executed here.
pub(super) enum Execution {
    /// With the milliseconds for which the member that asked may mirror the value.
    Answered(Reply, u64),
    /// It was executed, and its reply waits until copies have confirmed it.
    AwaitsCopies,
    /// It was not executed, and may wait until this time.
    RetryUntil(Millis),
}

/// A command has made its changes, and copies may not have them yet.
pub(super) struct Done {
    pub(super) reply: Reply,
    /// Sequence of its last change, if it made any.
    pub(super) last_change: Option<u64>,
    changes: usize,
    /// Bytes of the values that it stored.
    pub(super) written: usize,
}

impl Done {
    fn unchanged(reply: Reply) -> Self {
        Self { reply, last_change: None, changes: 0, written: 0 }
    }
}

/// Whether this member may answer for a partition now. At no time two members may (rule T2, commits; rule W7, leases).
fn answers(replica: &mut Replica, now: Millis, shared: &Shared) -> bool {
    replica.begin_serving(now) == ServingState::Serving && (shared.view.has_lease(now) || mutant!("lease_is_ignored"))
}

/// Writes a key's value, or nil.
fn write_value(replica: &mut Replica, key: Key<'_>, now: Millis, writer: &mut ReplyWriter<'_>, shared: &Shared) {
    let found = commands::write_value(&mut replica.store, &shared.partitions.default_map, key, now, writer);
    if found != Lookup::Hit {
        writer.nil();
    }
    replica.served.count_read(found != Lookup::Miss);
}

/// Then the command itself decides whether the value is served (rule R1, refills).
fn is_expired_but_stored(replica: &mut Replica, key: Key<'_>, now: Millis, shared: &Shared) -> bool {
    let map = &shared.partitions.default_map;
    replica.store.peek(map, key, now).is_none() && replica.store.get_including_expired(map, key).is_some()
}

impl Requests {
    /// Answers a client's `GET` directly from where the value is stored, if that needs no other member; false: nothing was
    /// done. It does what [`Requests::execute`] would do in fewer steps, because this is what caches are asked most.
    pub(super) fn read_at_once(
        routed: &RoutedCommand<'_>,
        now: Millis,
        writer: &mut ReplyWriter<'_>,
        shared: &Shared,
    ) -> bool {
        let ([_, key], true) = (routed.args, routed.command.is_get() && routed.database.is_default()) else {
            return false;
        };
        let mut replica = shared.partitions.lock(routed.partition);
        if !answers(&mut replica, now, shared)
            || !replica.answers_reads_at_once() && !mutant!("fast_path_ignores_the_read_quorum")
        {
            return false;
        }
        let rules = shared.partitions.protection.rules();
        if rules.hide_keys() {
            return false;
        }
        let map = &shared.partitions.default_map;
        let key = Key::at(key, routed.hint);
        let found = commands::write_value(&mut replica.store, map, key, now, writer);
        if found == Lookup::WrongKind {
            return false;
        }
        if found == Lookup::Miss {
            // Its value may have ended and still be served (rule R1, refills).
            if rules.any_serves_stale() && replica.store.get_including_expired(map, key).is_some() {
                return false;
            }
            writer.nil();
        }
        replica.served.count_read(found == Lookup::Hit);
        true
    }

    /// Reads these keys of the default map at one moment, as a list that goes directly to the client, if that needs no other
    /// member; false: nothing was done. Nothing else locks more than one partition.
    pub(crate) fn read_all(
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
        if rules.hide_keys() || !keys.iter().all(|(partition, _)| self.is_here(&batch.routing, *partition)) {
            return false;
        }
        let mut sought: SmallVec<[(LookupHint, usize); 64]> =
            keys.iter().map(|(_, key)| (partitions.hint(key), 0)).collect();
        // Partitions are locked in their order, so that two such reads can't wait for each other.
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
        if !replicas.iter_mut().all(|replica| answers(replica, now, shared) && replica.answers_reads_at_once()) {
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
        if part == ListPart::Whole {
            writer.array(keys.len());
        }
        for ((_, key), (hint, place)) in keys.iter().zip(sought) {
            write_value(&mut replicas[place], Key::at(key, hint), now, &mut writer, shared);
        }
        true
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
        let now = cx.now();
        if routed.command.access == Access::Write && !cx.shared.partitions.has_room_for(routed.args) {
            cx.shared.partitions.evict_for_write(routed.args, &mut cx.room());
        }
        let may_grow = routed.command.cost == Cost::Large && routed.command.access == Access::Write;
        if may_grow && cx.shared.partitions.is_growing_too_fast() {
            return Execution::RetryUntil(deadline);
        }
        let mut replica = cx.shared.partitions.lock(routed.partition);
        if !answers(&mut replica, now, cx.shared) {
            return Execution::RetryUntil(match replica.serving_state(now) {
                ServingState::Starting(at) if at <= now + MAX_QUEUE_WAIT => deadline.max(at),
                _ => deadline,
            });
        }
        if routed.command.access == Access::Write && !replica.has_log_room(cx.shared.partitions.log_limit()) {
            return Execution::RetryUntil(deadline);
        }
        let may_mirror = matches!(origin, Origin::Peer { mirrors: true, .. });
        let mirror = if may_mirror { self.mirrors.allow(&replica, routed, origin, cx) } else { 0 };
        let reply = self.execute_locked(&mut replica, origin, routed, writer, cx);
        reply.map_or(Execution::AwaitsCopies, |reply| Execution::Answered(reply, mirror))
    }

    /// As [`Requests::execute`], for a request that was queued. A value for another member is `encoded` as it travels.
    pub(super) fn execute_queued(
        &self,
        request: &Request,
        deadline: Millis,
        encoded: &mut OutputBuffer,
        cx: &mut CallContext<'_>,
    ) -> Execution {
        let Request { origin, partition, database, command, args, .. } = request;
        let args = &borrow_args(args);
        let Some(command) = command else {
            let error = command_table::lookup(args).err();
            return Execution::Answered(error.unwrap_or_else(|| Reply::error("ERR unknown command")), 0);
        };
        let hint = cx.shared.partitions.hint_for(command, *database, args);
        let routed =
            RoutedCommand { command, partition: *partition, database: *database, args, hint, may_use_mirror: false };
        let goes_back = command.access == Access::Read && matches!(origin, Origin::Peer { .. });
        let writer = goes_back.then_some(ReplyWriter { sink: encoded, protocol: Protocol::Resp3 });
        self.execute(origin, routed, deadline, writer, cx)
    }

    /// The partition is locked, and this member may answer. None: the reply waits until enough copies have confirmed.
    fn execute_locked(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        writer: Option<ReplyWriter<'_>>,
        cx: &mut CallContext<'_>,
    ) -> Option<Reply> {
        let RoutedCommand { command, args, .. } = routed;
        let clock = cx.clock;
        let partitions = &cx.shared.partitions;
        let refusal = match command.access {
            Access::Write => replica.refuses_write(clock.now).or_else(|| too_large(args, partitions.budget())),
            Access::Read => replica.refuses_read(),
        };
        if refusal.is_some() {
            return refusal;
        }
        if command.is_exec() {
            return self.execute_transaction(replica, origin, routed, cx);
        }
        if command.is_script() {
            return self.execute_script(replica, origin, routed, cx);
        }
        let before = replica.last().sequence;
        let Done { reply, last_change, changes, .. } = self.execute_on_store(replica, origin, routed, writer, cx);
        if let Some(sequence) = last_change {
            // `SMOVE` removes and adds: a copy must not take over with one of the two (rule W11, batches).
            if changes > 1 && !mutant!("copy_gets_a_part_of_a_command") {
                replica.mark_atomic_since(before);
            }
            cx.shared.outboxes.schedule_replication(replica, cx.effects);
            if command.access == Access::Read && mutant!("miss_is_answered_before_a_copy_knows_of_it")
                || command.name == "del" && mutant!("deletion_is_answered_before_a_copy_knows_of_it")
            {
                return Some(reply);
            }
            return replica.answer_write(origin, reply, sequence, clock.now);
        }
        // A write that finds nothing to change still promises what it found: a removal that is still on its way to
        // the copies must not come undone after this one was acknowledged too.
        let reply = match command.access {
            Access::Write if mutant!("removal_of_nothing_is_not_replicated") => Some(reply),
            Access::Write => replica.answer_write(origin, reply, replica.last().sequence, clock.now),
            // It says nothing about the value, and its client may wait for a better one.
            Access::Read if command.is_fetch() && commands::is_wait_reply(&reply) => Some(reply),
            Access::Read => replica.answer_read(origin, reply, clock.now),
        };
        if reply.is_none() {
            cx.shared.outboxes.schedule_replication(replica, cx.effects);
        }
        reply
    }

    /// Runs a command, and makes the changes that it wants. Copies are not waited for.
    pub(super) fn execute_on_store(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        writer: Option<ReplyWriter<'_>>,
        cx: &mut CallContext<'_>,
    ) -> Done {
        let RoutedCommand { command, args, hint, .. } = routed;
        let clock = cx.clock;
        let random = cx.random;
        let partitions = &cx.shared.partitions;
        let protection = &partitions.protection;
        let rules = protection.rules();
        // Writing directly would bypass the rules for stale values and hidden keys, and the wait for copies.
        let is_plain = !rules.any_serves_stale() && !rules.hide_keys();
        let writer = writer.filter(|_| is_plain && command.access == Access::Read && replica.answers_reads_at_once());
        let can_change = command.access == Access::Write
            || replica.has_log_room(partitions.log_limit()) && replica.refuses_write(clock.now).is_none();
        let context = Context {
            clock,
            random,
            database: routed.database,
            default_map: &partitions.default_map,
            max_value: partitions.max_value,
            hint,
            rules: &rules,
            reader: origin.request(cx.shared.config.identity.generation),
            fills: can_change.then_some(&protection.fills),
            samples: &protection.samples,
        };
        let mut done = Outcome::default();
        let reply = commands::execute(command, args, &mut replica.store, &context, writer, &mut done);
        replica.served.count(&done);
        protection.count(&rules, &done);
        cx.effects.work += done.work;
        if done.changes.is_empty() {
            return Done::unchanged(reply);
        }
        if let Some(reply) = done.changes.iter().find_map(|change| too_new(change, cx.shared)) {
            return Done::unchanged(reply);
        }
        let written = done.changes.iter().map(Change::value_len).sum();
        cx.effects.work += written / 4;
        if command.cost == Cost::Large {
            partitions.count_growth(written);
        }
        let changes = done.changes.len();
        let sequence = partitions.apply_within_budget(replica, done.changes, random);
        self.mirrors.tell_of_change(routed, cx);
        Done { reply, last_change: Some(sequence), changes, written }
    }
}

/// The error for a change that some member wouldn't understand (rule T12, protocol versions).
#[inline]
fn too_new(change: &Change<'_>, shared: &Shared) -> Option<Reply> {
    let Change::Edit { edit, .. } = change else { return None };
    if shared.view.all_speak(ProtocolRange::FIELD_EXPIRY) {
        return None;
    }
    let (version, what) = if edit.has_deadlines() {
        (ProtocolRange::FIELD_EXPIRY, "fields with a time to live")
    } else {
        (ProtocolRange::COLLECTIONS, "hashes, sets and lists")
    };
    (!shared.view.all_speak(version))
        .then(|| Reply::error(format!("ERR {what} can be written once all nodes have the new release")))
}

/// Redis' answer when a command could never fit.
fn too_large(args: &Args<'_>, budget: u64) -> Option<Reply> {
    let bytes: usize = args.iter().map(|arg| arg.len()).sum();
    (bytes as u64 > budget).then(|| Reply::Error("OOM command not allowed when used memory > 'maxmemory'.".to_owned()))
}

/// The command table's entry for a request that another member sent. None: this program doesn't know the command.
pub(super) fn known_command(args: &[Bytes]) -> Option<&'static command_table::Command> {
    command_table::lookup(&borrow_args(args)).ok()
}
