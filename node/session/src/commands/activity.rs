//! `SLOWLOG`, `HOTKEYS`, `LATENCY` and `ACTIVITY`: client activity across all nodes.

use std::collections::BTreeSet;

use bytes::Bytes;
use mizuya_store::{
    commands::command_table,
    resp::{Reply, integer},
};
use mizuya_wire::{
    activity::LISTED_KEYS,
    admin::{ActivityRequest, CommandStatistics, HotKey, SlowCommand},
};

use super::{Answer, help, subcommand};

const SLOWLOG_HELP: &[&str] = &[
    "GET [<count>]",
    "    Return the newest <count> entries of all nodes (default: 10, -1 means all).",
    "LEN",
    "    Return the length of the slowlog.",
    "RESET",
    "    Reset the slowlog of all nodes.",
];
const HOTKEYS_HELP: &[&str] = &["GET", "    Return the most used keys of all nodes. Tracking is always on."];
const LATENCY_HELP: &[&str] = &[
    "HISTOGRAM [<command> ...]",
    "    Return the cumulative distribution of latencies for these commands, or for all.",
    "LATEST",
    "    Return the latest and the highest latency in the slowlog, as the event 'command'.",
];
/// `HOTKEYS GET` reports totals, but nodes measure rates. The rates are converted to totals over this period.
const HOTKEYS_SECONDS: f64 = 10.0;

fn number(value: u64) -> Reply {
    Reply::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

/// ACTIVITY
pub(super) fn activity() -> Answer {
    let request = ActivityRequest { keys: true, slow_log: true, clients: true, ..ActivityRequest::default() };
    Answer::of_reachable_nodes(request, |activity| match serde_json::to_vec(&activity) {
        Ok(json) => Reply::Bulk(json.into()),
        Err(error) => Reply::error(format!("ERR {error}")),
    })
}

/// SLOWLOG GET [count] | LEN | RESET
pub(super) fn slow_log(args: &[Bytes]) -> Answer {
    let request = ActivityRequest { slow_log: true, ..ActivityRequest::default() };
    match &subcommand(args)[..] {
        "get" => {
            let count = match &args[2..] {
                [] => 10,
                [count] => match integer::parse(count) {
                    Some(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
                    _ => return Reply::error("ERR count should be greater than or equal to -1").into(),
                },
                _ => return Reply::error("ERR wrong number of arguments for 'slowlog|get' command").into(),
            };
            Answer::of_all_nodes(request, move |cache| {
                Reply::Array(cache.slow_log.iter().take(count).map(slow_command).collect())
            })
        }
        "len" => Answer::of_all_nodes(request, |cache| number(cache.slow_log.len() as u64)),
        "reset" => {
            Answer::of_all_nodes(ActivityRequest { reset_slow_log: true, ..ActivityRequest::default() }, |_| Reply::OK)
        }
        _ => help("SLOWLOG", SLOWLOG_HELP).into(),
    }
}

fn slow_command(command: &SlowCommand) -> Reply {
    Reply::Array(vec![
        number(command.id),
        number(command.unix_time_ms / 1000),
        number(command.duration_us),
        Reply::Array(command.args.iter().map(|arg| Reply::text(arg)).collect()),
        Reply::text(&command.client_address),
        Reply::text(&command.client_name),
    ])
}

/// HOTKEYS GET
pub(super) fn hot_keys(args: &[Bytes], unix_time_ms: u64) -> Answer {
    match &subcommand(args)[..] {
        "get" => {}
        "help" => return help("HOTKEYS", HOTKEYS_HELP).into(),
        _ => return Reply::error("ERR hotkey tracking is always on and needs no session; use HOTKEYS GET").into(),
    }
    Answer::of_all_nodes(ActivityRequest { keys: true, ..ActivityRequest::default() }, move |cache| {
        let keys = cache.keys.unwrap_or_default().hot_keys;
        let duration_ms = HOTKEYS_SECONDS as u64 * 1000;
        let fields = [
            ("tracking-active", number(1)),
            ("collection-start-time-unix-ms", number(unix_time_ms.saturating_sub(duration_ms))),
            ("collection-duration-ms", number(duration_ms)),
            ("by-commands", ranking(&keys, |key| key.commands_per_second)),
            ("by-net-bytes", ranking(&keys, |key| key.bytes_per_second)),
        ];
        Reply::Array(vec![Reply::Map(fields.map(|(name, value)| (Reply::text(name), value)).into())])
    })
}

/// Returns a flat list of key names and totals, highest first. A key outside database 0 is named like `db1/key`.
fn ranking(keys: &[HotKey], rate: fn(&HotKey) -> f64) -> Reply {
    let mut keys: Vec<&HotKey> = keys.iter().collect();
    keys.sort_by(|one, other| rate(other).total_cmp(&rate(one)));
    keys.truncate(LISTED_KEYS);
    let name =
        |key: &HotKey| if key.database == "db0" { key.key.clone() } else { format!("{}/{}", key.database, key.key) };
    Reply::Array(
        keys.iter().flat_map(|key| [Reply::text(&name(key)), number((rate(key) * HOTKEYS_SECONDS) as u64)]).collect(),
    )
}

/// LATENCY HISTOGRAM [command ...] | LATEST
pub(super) fn latency(args: &[Bytes]) -> Answer {
    match &subcommand(args)[..] {
        "histogram" => {
            let wants_all = args.len() == 2;
            let names: BTreeSet<&str> =
                args[2..].iter().filter_map(|name| Some(command_table::find(name)?.name)).collect();
            Answer::of_all_nodes(ActivityRequest::default(), move |cache| {
                let is_wanted = |command: &&CommandStatistics| wants_all || names.contains(&command.name[..]);
                Reply::Map(cache.traffic().commands.iter().filter(is_wanted).filter_map(histogram).collect())
            })
        }
        "latest" => Answer::of_all_nodes(ActivityRequest { slow_log: true, ..ActivityRequest::default() }, |cache| {
            let highest = cache.slow_log.iter().map(|command| command.duration_us).max().unwrap_or(0);
            let event = |latest: &SlowCommand| {
                let numbers = [latest.unix_time_ms, latest.duration_us, highest].map(|value| number(value / 1000));
                Reply::Array([Reply::text("command")].into_iter().chain(numbers).collect())
            };
            Reply::Array(cache.slow_log.first().map(event).into_iter().collect())
        }),
        _ => help("LATENCY", LATENCY_HELP).into(),
    }
}

/// Builds a command's entry of `LATENCY HISTOGRAM`, or `None` if no call was timed. The samples are scaled so that the
/// last cumulative bucket counts all calls, as in Redis.
fn histogram(command: &CommandStatistics) -> Option<(Reply, Reply)> {
    let latency = command.latency();
    let timed = u128::from(Some(latency.count()).filter(|count| *count > 0)?);
    let mut cumulative = 0;
    let mut buckets = Vec::new();
    for (bucket, count) in latency.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
        cumulative += u128::from(*count);
        buckets.push((number(1 << bucket), number((cumulative * u128::from(command.calls) / timed) as u64)));
    }
    let fields =
        vec![(Reply::text("calls"), number(command.calls)), (Reply::text("histogram_usec"), Reply::Map(buckets))];
    Some((Reply::text(&command.name), Reply::Map(fields)))
}
