//! Redis commands, and Olric's `DM.*` commands for named maps.
//!
//! A command passes three steps, all without IO:
//!
//! 1. [`command_table::lookup`] finds the command by name and checks the number of its arguments.
//! 2. [`route()`] finds the partition that has its key. `MGET`, `DEL` and the like may need several partitions, and
//!    [`ReplyMerge`] combines their replies. `SUNION` may need [`scratch`]. Commands about the connection or the server
//!    (`PING`, `HELLO`, `INFO`) are only listed in the command table; the server implements them.
//! 3. [`execute`] runs it on one partition.
//!
//! A command doesn't change the partition. It returns its reply and the changes that it wants: `INCR n`, where `n` is
//! 4, returns the reply 5 and the change "put `n` = 5". The caller gives each change a version, applies it and
//! replicates it, so replicas store results and never run a command themselves.
//!
//! The implementations are in [`redis`], in `fill` for single-flight and invalidation, and in [`olric`]. To add a
//! command, write a function there and add a row to the command table. Variants such as `LPOP` and `RPOP` share a
//! function, and their rows pass what differs.

// All commands have one signature, including those that can't fail.
#![allow(clippy::unnecessary_wraps)]

mod call;
pub mod command_table;
mod errors;
mod fill;
pub mod glob;
pub mod http_keys;
pub mod keyspace_events;
pub mod loaded;
mod merge;
pub mod olric;
pub mod readable_keys;
pub mod redis;
pub mod request;
pub mod route;
pub mod scratch;
pub mod script;
pub mod transaction;

use bytes::Bytes;
pub use mizuya_settings::memory::MAX_VALUE_BYTES;
use smallvec::SmallVec;

use self::{
    call::CommandCall,
    command_table::{Command, RequestPolicy},
};
pub use self::{
    errors::{
        cluster_disabled, is_size_error, key_exists, pinned_memory_full, refusals_in, refused_command, wrong_kind,
    },
    fill::{
        asks_for_long_lease,
        budget::{Fill, FillBudget},
        decode_fetched, fetch_wait_time, is_wait_reply,
        samples::Samples,
        wait_reply, was_lease_valid,
    },
    merge::{ReplyMerge, ResponsePolicy},
    redis::{
        keys::{CopyOptions, parse_database},
        strings::MultiSet,
    },
    request::MAX_KEYS_AT_ONCE,
    route::{MAX_KEY_BYTES, Route, Split, only_partition, partition, partition_of_only_key, route, split},
};
pub use crate::entries::Database;
use crate::{
    clock::{Clock, Millis},
    compression::expansion_work,
    entries::{Change, CompressedView, Key, LookupHint, MIN_SHARED_VALUE, Store, Tags, Value},
    resp::{Reply, ValueWriter},
    rules::Rules,
};

/// Maximum [`work`](CommandOutcome::work) of a transaction, or of one command that repeats a step: about 50 ms.
pub const MAX_WORK: usize = 50_000_000;

/// A command's inputs besides its arguments and the partition.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// Time of this execution.
    pub clock: Clock,
    /// A random number, fresh for each execution.
    pub random: u64,
    /// The database that the command is for.
    pub database: Database,
    /// Name of the map of database 0.
    pub default_map: &'a Bytes,
    /// Longest value that a command may build.
    pub max_value: usize,
    /// Size to which a collection may grow over several commands. At least `max_value`.
    pub max_collection: usize,
    /// Where to find the first argument in the default map, if it is a key and was hashed already.
    pub hint: Option<LookupHint>,
    /// Per-prefix policies, such as default TTLs and stampede protection.
    pub rules: &'a Rules,
    /// False stores values plain, whatever their rules say.
    pub may_compress: bool,
    /// Cluster-wide id of the client's request, for writes too. Unchanged when the command is retried.
    pub reader: u64,
    /// `None`: reads must not return changes, so no fill lease is granted. See `fill`.
    pub fills: Option<&'a FillBudget>,
    /// Staleness statistics: comparisons of sampled cached values with the database (rule R5, samples).
    pub samples: &'a Samples,
}

/// Whether a command can change the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Returns no changes, unless the reader is granted a fill lease: see `fill`.
    Read,
    /// May return changes.
    Write,
}

/// A command's arguments, starting with its name, as slices of the buffer that they were read into.
pub type Args<'a> = [&'a [u8]];

/// The changes that one command requests. Most commands request one, which needs no allocation.
pub type Changes<'a> = SmallVec<Change<'a>, 1>;

/// Slices of owned arguments, as [`execute`] takes them.
#[inline]
pub fn borrow_args<W: AsRef<[u8]>>(owned: &[W]) -> SmallVec<&[u8], 8> {
    owned.iter().map(AsRef::as_ref).collect()
}

/// Owned copies of arguments, for commands that outlive their read buffer.
pub fn copy_args(args: &Args<'_>) -> Vec<Bytes> {
    if args.len() > MAX_KEYS_AT_ONCE {
        return copy_many(args);
    }
    args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()
}

/// As [`copy_args`], for a request that is queued or forwarded. The command's name is static, so it isn't copied.
pub fn copy_request(command: &Command, args: &Args<'_>) -> Vec<Bytes> {
    if args.len() > MAX_KEYS_AT_ONCE {
        return copy_many(args);
    }
    let name = Bytes::from_static(command.name.as_bytes());
    std::iter::once(name).chain(args.iter().skip(1).map(|arg| Bytes::copy_from_slice(arg))).collect()
}

/// Copies the short arguments into one buffer, because an allocation for each would take many times their size.
#[cold]
fn copy_many(args: &Args<'_>) -> Vec<Bytes> {
    let is_short = |arg: &[u8]| arg.len() < crate::entries::MIN_SHARED_VALUE;
    let mut short = Vec::with_capacity(args.iter().filter(|arg| is_short(arg)).map(|arg| arg.len()).sum());
    args.iter().filter(|arg| is_short(arg)).for_each(|arg| short.extend_from_slice(arg));
    let mut short = Bytes::from(short);
    args.iter().map(|arg| if is_short(arg) { short.split_to(arg.len()) } else { Bytes::copy_from_slice(arg) }).collect()
}

/// The changes and statistics that a command returns besides its reply.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CommandOutcome<'a> {
    /// Changes for the caller to make, in this order.
    pub changes: Changes<'a>,
    /// Keys that were read and exist, for `keyspace_hits`.
    pub hits: u32,
    /// Keys that were read and don't exist, for `keyspace_misses`.
    pub misses: u32,
    /// Hits that returned a stale value.
    pub stale: u32,
    /// Reads of keys in shadow mode that would have been hits.
    pub shadow_hits: u32,
    /// Reads of keys in shadow mode that would have been misses anyway.
    pub shadow_misses: u32,
    /// Reads that missed only because of a drill.
    pub drilled: u32,
    /// Fills delayed by `maxConcurrentFills`.
    pub delayed_fills: u32,
    /// Estimated nanoseconds spent on large values. Callers use the estimate to yield to other clients without reading
    /// a clock.
    pub work: usize,
    /// Estimated nanoseconds spent on compressing values. They are not part of `work`, which limits what a client may
    /// do, because a value can be stored plain instead.
    pub compression_work: usize,
}

/// Runs a command on one partition and returns its reply. `args` must have passed [`command_table::lookup`].
///
/// The store stays as it is, except for the use counts of entries that were read. The caller makes the changes in
/// `outcome`, which is empty after an error.
pub fn execute<'a>(
    command: &Command,
    args: &'a Args<'a>,
    store: &mut Store,
    context: &'a Context<'a>,
    outcome: &mut CommandOutcome<'a>,
) -> Reply {
    use RequestPolicy::{AllPartitions, Channel, Connection, EachKey, OnePartition, Scan, Script, SingleKey};
    let handler = match command.request_policy {
        SingleKey(handler)
        | OnePartition(handler, _)
        | EachKey(handler, _)
        | AllPartitions(handler, _)
        | Scan(handler) => handler,
        Channel => redis::pubsub::publish,
        Connection | Script => return errors::not_for_a_partition(command.name),
    };
    let map = context.database.map(context.default_map);
    let mut call = CommandCall {
        name: command.name,
        args,
        hint: context.hint,
        context,
        store,
        map,
        database: context.database,
        outcome,
        is_up_to_date: false,
        tags: Tags::default(),
    };
    let has_loads = !context.rules.loads().is_empty();
    let work_before = expansion_work();
    let result = if has_loads { loaded::execute(command, handler, &mut call) } else { handler(&mut call) };
    call.outcome.work += expansion_work().wrapping_sub(work_before);
    if command.access == Access::Write && command.keys.first > 0 && call.outcome.hits + call.outcome.misses == 0 {
        call.sample_write(command.keys.first);
    }
    result.unwrap_or_else(|error| {
        *outcome = CommandOutcome { work: outcome.work, ..CommandOutcome::default() };
        error
    })
}

/// The result of [`write_value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Hit,
    Miss,
    /// The key has a hash, set or list.
    WrongKind,
}

/// Writes a key's value from the entry to `writer` without a [`Reply`] in between, and counts as a use of the entry.
/// Writes nothing unless it is a hit.
#[inline]
pub fn write_value(store: &mut Store, map: &[u8], key: Key<'_>, now: Millis, writer: &mut impl ValueWriter) -> Lookup {
    match store.read(map, key, now).map(|entry| entry.value()) {
        Some(Value::Embedded(value)) => writer.bulk(value),
        Some(Value::Shared(value)) => writer.shared_bulk(value),
        Some(Value::Compressed(value)) => write_compressed(value, writer),
        Some(Value::Collection(_)) => return Lookup::WrongKind,
        None => return Lookup::Miss,
    }
    Lookup::Hit
}

/// Expands a value at once only if it would have been copied anyway.
#[inline(never)]
fn write_compressed(value: CompressedView<'_>, writer: &mut impl ValueWriter) {
    match (value.plain_length() < MIN_SHARED_VALUE).then(|| value.expand()).flatten() {
        Some(plain) => writer.bulk(&plain),
        None => writer.compressed(value.to_owned()),
    }
}

#[cfg(test)]
mod tests;
