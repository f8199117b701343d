//! Estimates what a command copies of long values, so that the memory can be claimed first (rule M7, room).

use mizuya_limits::Claim;
use mizuya_store::{
    clock::Millis,
    commands::{
        Access, MAX_VALUE_BYTES,
        command_table::CommandId,
        request::{overhead_of_args, size_of_args},
    },
    entries::{Change, Value},
    resp::Reply,
};

use super::map_of;
use crate::{call::CallContext, replica::PartitionCopy, requests::RoutedCommand};

/// A command has had no effect, because its copies of a long value don't fit into the process now (rule M7, room).
pub(crate) struct NoRoom;

/// Returns the key and the value of `SET` or a relative.
#[inline]
pub(super) fn string_set_by(routed: RoutedCommand<'_>) -> Option<[&[u8]; 2]> {
    match (routed.command.id, routed.args) {
        (CommandId::Set | CommandId::Getset, [_, key, value, ..])
        | (CommandId::Mset, [_, key, value])
        | (CommandId::Setex | CommandId::Psetex, [_, key, _, value]) => Some([key, value]),
        _ => None,
    }
}

/// Estimates the bytes that a command copies into its changes or its reply.
#[inline]
pub(super) fn copied_by_command(routed: RoutedCommand<'_>, copy: &PartitionCopy, cx: &CallContext<'_>) -> usize {
    let RoutedCommand { command, args, .. } = routed;
    if command.id == CommandId::Dump {
        return match copy.store.peek(map_of(routed, cx.shared), args[1], cx.now()).map(|entry| entry.value()) {
            Some(Value::Shared(value)) => value.len(),
            // The elements are packed first. A larger collection is refused.
            Some(Value::Collection(elements)) if elements.size() <= MAX_VALUE_BYTES => 2 * elements.size(),
            _ => 0,
        };
    }
    let copies_args = command.access == Access::Write && string_set_by(routed).is_none();
    // The request has taken the other half.
    overhead_of_args(args.len()) / 2 + if copies_args { size_of_args(args) } else { 0 }
}

/// Lets a long value keep its buffer if it can, and claims the memory for all else that the changes copy. A reply that
/// keeps the former value counts too, or no frame of a peer might fit until the client has read it.
#[cold]
pub(super) fn claim_for_changes(
    changes: &mut [Change<'_>],
    reply: &Reply,
    routed: RoutedCommand<'_>,
    copy: &PartitionCopy,
    cx: &CallContext<'_>,
) -> Result<Claim, NoRoom> {
    if let (Some(owner), [Change::Put { value, .. }]) = (routed.long_argument, &mut *changes) {
        value.adopt(owner, size_of_args(routed.args));
    }
    let copied: usize = changes.iter().map(|change| change.copied_len() + copy.also_written_by(change)).sum();
    cx.shared.partitions.claim(copied + copied_by(changes, copy, cx.now()) + reply.size_hint()).ok_or(NoRoom)
}

/// Returns the length of the string that a patch has to copy, because a reply or the log still shares it.
pub(super) fn copied_by(changes: &[Change<'_>], copy: &PartitionCopy, now: Millis) -> usize {
    let [Change::Patch { map, key, .. }, ..] = changes else { return 0 };
    match copy.store.peek(map, *key, now).map(|entry| entry.value()) {
        Some(Value::Shared(value)) if !value.is_unique() => value.len(),
        _ => 0,
    }
}
