//! `CONFIG GET`: settings under the names that they have in Redis. `CONFIG SET` can only change
//! `notify-keyspace-events`.

use bytes::Bytes;
use mizuya_cluster::events::Events;
use mizuya_settings::{Eviction, keyspace_flags::KeyspaceFlags};
use mizuya_store::{
    commands::{Args, Database, glob},
    resp::Reply,
};
use mizuya_wire::{
    activity::{SLOW_LOG_LENGTH, printable},
    admin::{ActivityRequest, NodeActivity},
};

use super::{Answer, CommandContext, MAX_PATTERN_BYTES, help, patterns_too_long, subcommand};
use crate::activity::slow_log::SLOWER_THAN;

const HELP: &[&str] = &[
    "GET <pattern>",
    "    Return parameters matching the glob-like <pattern> and their values.",
    "SET notify-keyspace-events <flags>",
    "    Choose the keyspace events that all nodes publish.",
];
const KEYSPACE_EVENTS: &str = "notify-keyspace-events";

/// CONFIG subcommand [argument ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Answer {
    match &subcommand(args)[..] {
        "get" => get(&args[2..], context),
        _ => help("CONFIG", HELP).into(),
    }
}

/// CONFIG GET pattern [pattern ...]
///
/// A pattern that is a whole name is returned in the caller's upper and lower case.
fn get(patterns: &[Bytes], context: &CommandContext<'_>) -> Answer {
    if patterns.iter().map(|pattern| 1 + pattern.len()).sum::<usize>() > MAX_PATTERN_BYTES {
        return patterns_too_long().into();
    }
    let wanted = |name: &'static str| {
        let matches = |pattern: &&Bytes| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes());
        let pattern = patterns.iter().find(matches)?;
        let is_name = pattern.eq_ignore_ascii_case(name.as_bytes());
        Some(if is_name { Reply::Bulk(pattern.clone()) } else { Reply::text(name) })
    };
    let pairs = parameters(context).into_iter().filter_map(|(name, value)| Some((wanted(name)?, value)));
    let pairs: Vec<_> = pairs.collect();
    let needs_nodes = pairs.iter().any(|(_, value)| matches!(value, Value::Sum(_)));
    let reply = |nodes: &[NodeActivity]| {
        Reply::Map(pairs.into_iter().map(|(name, value)| (name, Reply::text(&value.text(nodes)))).collect())
    };
    if needs_nodes {
        Answer::of_reachable_nodes(ActivityRequest::default(), |cache| reply(&cache.nodes))
    } else {
        reply(&[]).into()
    }
}

enum Value {
    Text(String),
    /// A limit of the whole cache, as in `INFO`.
    Sum(fn(&NodeActivity) -> u64),
}

impl Value {
    fn text(self, nodes: &[NodeActivity]) -> String {
        match self {
            Self::Text(text) => text,
            Self::Sum(of_node) => nodes.iter().map(of_node).sum::<u64>().to_string(),
        }
    }
}

/// CONFIG SET parameter value
pub(crate) fn parse_set(pairs: &Args<'_>, events: &Events) -> Result<KeyspaceFlags, Reply> {
    const MAX_SHOWN: usize = 64;
    let failed = |name: &str, why: &str| {
        Reply::error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
    };
    if let Some(other) = pairs.iter().step_by(2).find(|name| !name.eq_ignore_ascii_case(KEYSPACE_EVENTS.as_bytes())) {
        let why = format!("only {KEYSPACE_EVENTS} can be set; use the CacheCluster, or the settings file");
        return Err(failed(&printable(other, MAX_SHOWN), &why));
    }
    let [_, letters] = pairs else { return Err(Reply::error("ERR syntax error")) };
    let flags = String::from_utf8_lossy(letters).parse::<KeyspaceFlags>();
    let flags = flags.map_err(|error| failed(KEYSPACE_EVENTS, &error.to_string()))?;
    let configured = KeyspaceFlags(events.configured_flags());
    if !flags.contains(configured) {
        let why = format!(
            "spec.keyspaceEvents (clients.keyspace_events) has '{configured}'; include these flags, or change that \
             setting"
        );
        return Err(failed(KEYSPACE_EVENTS, &why));
    }
    Ok(flags)
}

/// Returns Redis' name for the eviction policy. Redis has no [`Eviction::Auto`], so that is reported as `allkeys-lru`.
pub(super) fn policy(eviction: Eviction) -> &'static str {
    match eviction {
        Eviction::Auto | Eviction::Lru => "allkeys-lru",
        Eviction::Lfu => "allkeys-lfu",
        Eviction::VolatileLru => "volatile-lru",
    }
}

/// Names and values, sorted by name.
fn parameters(context: &CommandContext<'_>) -> Vec<(&'static str, Value)> {
    let backend = context.backend;
    let connections = &context.access.connections;
    let settings = backend.settings();
    let text = |value: &str| Value::Text(value.to_owned());
    vec![
        ("appendonly", text("no")),
        ("bind", Value::Text(settings.client_address().ip().to_string())),
        ("cluster-enabled", text(if context.is_redis_cluster() { "yes" } else { "no" })),
        ("databases", Value::Text(Database::COUNT.to_string())),
        ("maxclients", Value::Sum(|node| node.max_clients)),
        ("maxmemory", Value::Sum(|node| node.totals.map_or(0, |totals| totals.max_bytes))),
        ("maxmemory-policy", text(policy(settings.eviction))),
        ("maxmemory-samples", text("10")),
        (KEYSPACE_EVENTS, Value::Text(KeyspaceFlags(backend.node().events().keyspace_flags()).to_string())),
        ("port", Value::Text(settings.client_address().port().to_string())),
        ("proto-max-bulk-len", Value::Text(backend.node().max_value().to_string())),
        ("replica-read-only", text("yes")),
        ("requirepass", text("")),
        ("save", text("")),
        ("slave-read-only", text("yes")),
        ("slowlog-log-slower-than", Value::Text(SLOWER_THAN.as_micros().to_string())),
        ("slowlog-max-len", Value::Text(SLOW_LOG_LENGTH.to_string())),
        ("tcp-keepalive", text("300")),
        ("timeout", Value::Text(connections.idle_timeout().unwrap_or_default().as_secs().to_string())),
    ]
}
