//! `PUBSUB`, about the subscribers of all nodes (rule P3, counts).

use bytes::Bytes;
use mizuya_cluster::protocol::event::{Interest, InterestKind};
use mizuya_store::{
    commands::{glob::Matcher, redis::pubsub::check_name},
    resp::Reply,
};

use super::{CommandContext, help, subcommand};

const HELP: &[&str] = &[
    "CHANNELS [<pattern>]",
    "    List the channels that have a subscriber on any node.",
    "NUMPAT",
    "    Count the different patterns of all subscribers.",
    "NUMSUB [<channel> ...]",
    "    Count the subscribers of each channel on all nodes, without those of patterns.",
    "SHARDCHANNELS [<pattern>]",
    "    List the shard channels that have a subscriber on any node.",
    "SHARDNUMSUB [<channel> ...]",
    "    Count the subscribers of each shard channel on all nodes.",
];

/// Limit on channels per request: each is looked up in every member's subscriptions.
const MAX_COUNTED_CHANNELS: usize = 1 << 14;

/// PUBSUB subcommand [argument ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Result<Reply, Reply> {
    let events = context.backend.node().events();
    let name = subcommand(args);
    let kind = if name.starts_with("shard") { InterestKind::ShardChannel } else { InterestKind::Channel };
    Ok(match (name.trim_start_matches("shard"), &args[2..]) {
        // Olric's client sends an empty pattern for all channels.
        ("channels", [pattern]) if !pattern.is_empty() => channels(kind, pattern, context)?,
        ("channels", [] | [_]) => channels(kind, b"*", context)?,
        ("channels", _) => Reply::error(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try PUBSUB HELP.",
            String::from_utf8_lossy(&args[1])
        )),
        ("numpat", _) => Reply::Integer(events.names(InterestKind::Pattern).len() as i64),
        ("numsub", names) if names.len() > MAX_COUNTED_CHANNELS => Reply::error(format!(
            "ERR too many channels: the limit is {MAX_COUNTED_CHANNELS} per command; split the command"
        )),
        ("numsub", names) => {
            let pair = |name: &Bytes| [Reply::Bulk(name.clone()), Reply::Integer(events.count(kind, name) as i64)];
            Reply::Array(names.iter().flat_map(pair).collect())
        }
        _ => help("PUBSUB", HELP),
    })
}

/// Lists the channels that match `pattern`. Omits those that the user's ACL denies, as `SCAN` does with keys.
fn channels(kind: InterestKind, pattern: &[u8], context: &CommandContext<'_>) -> Result<Reply, Reply> {
    check_name(pattern)?;
    let mut matcher = Matcher::new(pattern);
    let is_shown =
        |name: &Bytes| matcher.matches(name) && context.login.may_subscribe(&Interest { kind, name: name.clone() });
    let names = context.backend.node().events().names(kind).into_iter().filter(is_shown).map(Reply::Bulk).collect();
    matcher.work().map(|_| Reply::Array(names))
}
