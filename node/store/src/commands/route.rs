//! Which partitions a command runs on.
//!
//! Most commands have one key and run on its partition. Commands with several keys are split into one request for each
//! partition, and commands without a key run on all partitions. Redis Cluster documents this as the command tip
//! `request_policy`; unlike there, the node does it, so that plain clients need to know nothing about slots.

use std::{collections::BTreeMap, ops::Range};

use smallvec::SmallVec;

use super::{
    Args, MAX_VALUE_BYTES,
    command_table::{BY_COUNT, Command, CommandId, CrossSlot, RequestPolicy},
    errors,
    merge::{ReplyMerge, ResponsePolicy},
    olric,
    redis::{
        pubsub,
        scan::{AllKeys, ClusterScan},
    },
    request::{LONG_REQUEST, MAX_KEYS_AT_ONCE, footprint, size_of_args},
};
use crate::{
    partition::{Partition, partition_of},
    resp::Reply,
};

/// Longest key. Redis allows 512 MB.
pub const MAX_KEY_BYTES: usize = 65_535;
/// Maximum bytes of a part with several keys. Other members reject longer messages.
const MAX_BYTES_AT_ONCE: usize = MAX_VALUE_BYTES;
/// Most bytes of the arguments that each part of a request repeats.
const MAX_REPEATED_BYTES: usize = 2 << 10;

/// Where a request is executed.
#[derive(Clone, Debug, PartialEq)]
pub enum Route<'a> {
    /// On the client's node, because the command concerns the connection or the server.
    Connection,
    /// In one partition, unchanged.
    Partition(Partition),
    /// In several partitions, each with its own arguments.
    Split(Split<'a>),
    /// As several commands about one key each.
    CrossSlot(CrossSlot),
    /// In all partitions, unchanged.
    AllPartitions(ReplyMerge),
    /// In one partition after the other.
    Scan(ClusterScan),
    /// In all partitions, in as many steps as each needs.
    AllKeys(AllKeys),
    /// A script, whose keys are known only at run time.
    Script,
}

/// A command whose parts run in one round.
#[derive(Clone, Debug, PartialEq)]
pub struct Split<'a> {
    /// The arguments of all parts.
    args: Vec<&'a [u8]>,
    parts: Vec<(Partition, Range<usize>)>,
    pub merge: ReplyMerge,
}

impl<'a> Split<'a> {
    /// Sends a command unchanged to each of the `partitions`.
    pub fn to_all(args: &Args<'a>, partitions: u16, merge: ReplyMerge) -> Self {
        let parts = (0..partitions).map(|number| (Partition(number), 0..args.len())).collect();
        Self { args: args.to_vec(), parts, merge }
    }

    /// The partition and the arguments of each part. A partition with many keys or long values appears several times.
    pub fn parts(&self) -> impl ExactSizeIterator<Item = (Partition, &Args<'a>)> {
        self.parts.iter().map(|(partition, range)| (*partition, &self.args[range.clone()]))
    }
}

/// Routes a request in a cluster of `partitions`. `args` must have passed [`command_table::lookup`].
pub fn route<'a>(command: &Command, args: &Args<'a>, partitions: u16) -> Result<Route<'a>, Reply> {
    match command.request_policy {
        RequestPolicy::Connection => Ok(Route::Connection),
        RequestPolicy::SingleKey(_) => Ok(Route::Partition(partition(args[command.keys.first], partitions)?)),
        RequestPolicy::OnePartition(_, cross_slot) => together(command, cross_slot, args, partitions),
        RequestPolicy::Script => Ok(Route::Script),
        RequestPolicy::Channel => {
            pubsub::check_publish(args).map(|()| Route::Partition(partition_of(args[1], partitions)))
        }
        RequestPolicy::EachKey(..) => {
            let is_short = args.len() <= MAX_KEYS_AT_ONCE && !is_long(args);
            if let Some(partition) = only_partition(command, args, partitions).filter(|_| is_short) {
                return Ok(Route::Partition(partition));
            }
            let split = split(command, args, partitions, |_| false)?;
            Ok(if let [(partition, _)] = split.parts[..] { Route::Partition(partition) } else { Route::Split(split) })
        }
        // Each partition gets a copy.
        RequestPolicy::AllPartitions(..) if is_long(args) => Err(errors::syntax()),
        RequestPolicy::AllPartitions(_, policy) => Ok(Route::AllPartitions(policy.into())),
        RequestPolicy::Scan(_) if command.id == CommandId::Scan => {
            ClusterScan::begin(args, partitions).map(Route::Scan)
        }
        RequestPolicy::Scan(_) if command.names_map() => olric::maps::begin_scan(args, partitions).map(Route::Scan),
        RequestPolicy::Scan(_) => AllKeys::begin(args[1], partitions).map(Route::AllKeys),
    }
}

fn together<'a>(
    command: &Command,
    cross_slot: CrossSlot,
    args: &Args<'_>,
    partitions: u16,
) -> Result<Route<'a>, Reply> {
    let mut first = None;
    let mut is_one_partition = true;
    for key in command.keys_in(args) {
        let of_key = partition(key, partitions)?;
        is_one_partition &= *first.get_or_insert(of_key) == of_key;
    }
    // A command without keys is malformed, and any partition can return its error.
    Ok(if is_one_partition { Route::Partition(first.unwrap_or(Partition(0))) } else { Route::CrossSlot(cross_slot) })
}

/// Whether these arguments are too long for a copy in each partition.
fn is_long(args: &Args<'_>) -> bool {
    size_of_args(args) > MAX_REPEATED_BYTES
}

/// The partition of the key, if the command takes exactly one and that is not too long. [`route`] handles all other
/// commands.
#[inline]
pub fn partition_of_only_key(command: &Command, args: &Args<'_>, partitions: u16) -> Option<Partition> {
    let RequestPolicy::SingleKey(_) = command.request_policy else { return None };
    partition(args[command.keys.first], partitions).ok()
}

/// The partition of a command's keys, if all are in one and the command needs no others.
pub fn only_partition(command: &Command, args: &Args<'_>, partitions: u16) -> Option<Partition> {
    let mut of_keys = command.keys_in(args).map(|key| partition(key, partitions).ok());
    let first = of_keys.next()?;
    let is_complete =
        command.keys.last == BY_COUNT || (args.len() - command.keys.first).is_multiple_of(command.keys.step);
    if is_complete && of_keys.all(|other| other == first) { first } else { None }
}

/// The partition of a key, or an error for the client if the key is too long.
#[inline]
pub fn partition(key: &[u8], partitions: u16) -> Result<Partition, Reply> {
    if key.len() > MAX_KEY_BYTES {
        return Err(errors::key_too_long(MAX_KEY_BYTES));
    }
    Ok(partition_of(key, partitions))
}

/// Groups the keys of `MGET`, `MSET`, `DEL` or a relative by partition, each with the arguments that belong to it. Keys
/// that are `is_apart` share no part with the others.
pub fn split<'a>(
    command: &Command,
    args: &Args<'a>,
    partitions: u16,
    is_apart: impl Fn(&[u8]) -> bool,
) -> Result<Split<'a>, Reply> {
    let RequestPolicy::EachKey(_, policy) = command.request_policy else { return Err(errors::syntax()) };
    let (common, keyed) = args.split_at(command.keys.first);
    let groups = keyed.chunks_exact(command.keys.step);
    if is_long(common) {
        return Err(errors::syntax());
    }
    if !groups.remainder().is_empty() {
        return Err(errors::arity(command.name));
    }
    // One number for each key, which sorts fastest: its partition, whether it is apart, and its position in 32 bits.
    let mut placed = SmallVec::<u64, 64>::with_capacity(groups.len());
    for (group, position) in groups.zip(0..) {
        let place = u64::from(partition(group[0], partitions)?.0) << 1 | u64::from(is_apart(group[0]));
        placed.push(place << 32 | position);
    }
    if command.keys.step > 1 && footprint(args) >= LONG_REQUEST {
        // A long part may be repeated after the next one (rule M7, room). So only the last value of a key is kept.
        let last: BTreeMap<_, _> = keyed.iter().step_by(command.keys.step).zip(0_u32..).collect();
        placed.retain(|key| last[&keyed[*key as u32 as usize * command.keys.step]] == *key as u32);
    }
    placed.sort_unstable();
    let most_parts = placed.len().min(partitions.into());
    let mut args = Vec::with_capacity(most_parts * common.len() + keyed.len());
    let mut parts: Vec<(Partition, Range<usize>)> = Vec::with_capacity(most_parts);
    let mut order = vec![0; if policy == ResponsePolicy::InOrder { placed.len() } else { 0 }];
    let (mut last_place, mut keys, mut bytes) = (None, 0, 0);
    for (place, position) in placed.iter().map(|key| (key >> 32, *key as u32 as usize)) {
        let group = &keyed[position * command.keys.step..][..command.keys.step];
        let size = size_of_args(group);
        if last_place.replace(place) != Some(place) || keys == MAX_KEYS_AT_ONCE || bytes + size > MAX_BYTES_AT_ONCE {
            parts.push((Partition((place >> 1) as u16), args.len()..args.len()));
            args.extend(common);
            (keys, bytes) = (0, 0);
        }
        args.extend(group);
        (keys, bytes) = (keys + 1, bytes + size);
        let part = parts.len() - 1;
        parts[part].1.end = args.len();
        order.get_mut(position).into_iter().for_each(|owner| *owner = part);
    }
    Ok(Split { args, parts, merge: ReplyMerge { policy, order } })
}
