//! Error replies. Clients compare some of these texts, so where Redis has an error for a case, it is the same
//! here.

mod advice;

use mizuya_wire::activity::{CLUSTER_COMMANDS, OTHER_COMMANDS};

use super::Args;
use crate::resp::Reply;

/// Maximum bytes of a request that an error quotes.
pub(super) const MAX_REPEATED: usize = 128;

const COLLECTION_TOO_LARGE: &str = "ERR a hash, set or list can have at most";
const VALUE_TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
/// Begins with Redis' text.
const PINNED_MEMORY_FULL: &str = "OOM command not allowed when used memory > 'maxmemory'. Keys with eviction: never \
                                  fill their share of a node or their quota, or leave no room for this write";
// Clients recognise these starts of errors, and fall back to other commands.
const UNKNOWN_COMMAND: &str = "ERR unknown command";
const UNKNOWN_SUBCOMMAND: &str = "ERR unknown subcommand";
const UNKNOWN_IN_SCRIPT: &str = "ERR Unknown Redis command called from script";
/// Clients that detect the mode, such as rueidis, recognise a single Redis by this text.
const CLUSTER_DISABLED: &str = "ERR This instance has cluster support disabled";

/// Whether an error reply refuses a value for its size.
pub fn is_size_error(error: &str) -> bool {
    [COLLECTION_TOO_LARGE, VALUE_TOO_LONG, "OOM "].iter().any(|start| error.starts_with(start))
        && error != PINNED_MEMORY_FULL
}

pub fn pinned_memory_full() -> Reply {
    Reply::limit(PINNED_MEMORY_FULL)
}

/// Returns the name under which to count an error reply, if it refuses a command that the cache lacks. A script can
/// forge the error, but the name always comes from a fixed list.
pub fn refused_command(error: &str) -> Option<&'static str> {
    if error == CLUSTER_DISABLED {
        return Some(CLUSTER_COMMANDS);
    }
    let starts = [UNKNOWN_COMMAND, UNKNOWN_SUBCOMMAND, UNKNOWN_IN_SCRIPT];
    let rest = starts.iter().find_map(|start| error.strip_prefix(start))?;
    let quoted = rest.split('\'').nth(1).filter(|name| name.len() <= MAX_REPEATED);
    Some(quoted.and_then(advice::find).map_or(OTHER_COMMANDS, |missing| missing.name))
}

/// Returns the [`refused_command`] of a reply, or of each item of an array.
pub fn refusals_in(reply: &Reply) -> impl Iterator<Item = &'static str> {
    let replies = if let Reply::Array(items) = reply { items } else { std::slice::from_ref(reply) };
    replies.iter().filter_map(Reply::command_error).filter_map(refused_command)
}

/// The reply of a single Redis to the commands of Redis Cluster.
pub fn cluster_disabled() -> Reply {
    Reply::error(CLUSTER_DISABLED)
}

pub(super) fn syntax() -> Reply {
    Reply::error("ERR syntax error")
}

pub(super) fn not_positive() -> Reply {
    Reply::error("ERR value is out of range, must be positive")
}

pub fn key_exists() -> Reply {
    Reply::error("BUSYKEY Target key name already exists.")
}

pub fn wrong_kind() -> Reply {
    Reply::error("WRONGTYPE Operation against a key holding the wrong kind of value")
}

pub(super) fn collection_too_large(limit: usize) -> Reply {
    Reply::limit(format!("{COLLECTION_TOO_LARGE} {limit} bytes; split it across several keys"))
}

pub(super) fn reply_too_long(limit: usize) -> Reply {
    Reply::error(format!("ERR the reply would have more than {limit} bytes; ask for fewer elements"))
}

pub(super) fn not_an_integer() -> Reply {
    Reply::error("ERR value is not an integer or out of range")
}

pub(super) fn not_negatable() -> Reply {
    Reply::error(format!("ERR value is out of range, value must between {} and {}", -i64::MAX, i64::MAX))
}

pub(super) fn not_a_float() -> Reply {
    Reply::error("ERR value is not a valid float")
}

pub(super) fn invalid_expire_time(command: &str) -> Reply {
    Reply::error(format!("ERR invalid expire time in '{command}' command"))
}

pub(super) fn arity(command: &str) -> Reply {
    Reply::error(format!("ERR wrong number of arguments for '{command}' command"))
}

pub(super) fn unknown_command(args: &Args<'_>) -> Reply {
    let mut arguments = String::new();
    for arg in args.iter().skip(1) {
        if arguments.len() >= MAX_REPEATED {
            break;
        }
        let shown = &arg[..arg.len().min(MAX_REPEATED - arguments.len())];
        arguments.extend(["'", &printable(shown), "' "]);
    }
    let name = args.first().map_or_default(|name| printable(&name[..name.len().min(MAX_REPEATED)]));
    with_advice(UNKNOWN_COMMAND, &name)
        .unwrap_or_else(|| Reply::error(format!("{UNKNOWN_COMMAND} '{name}', with args beginning with: {arguments}")))
}

pub(super) fn unknown_subcommand(command: &str, sub: &[u8]) -> Reply {
    let sub = printable(&sub[..sub.len().min(MAX_REPEATED)]);
    with_advice(UNKNOWN_SUBCOMMAND, &format!("{command}|{}", sub.to_ascii_lowercase())).unwrap_or_else(|| {
        Reply::error(format!("{UNKNOWN_SUBCOMMAND} '{sub}'. Try {} HELP.", command.to_ascii_uppercase()))
    })
}

/// Names a command that Redis has and the cache lacks, with an alternative. Returns `None` for other names.
fn with_advice(start: &str, name: &str) -> Option<Reply> {
    advice::find(name).map(|missing| Reply::error(format!("{start} '{name}': {}", missing.advice)))
}

/// Turns the error of [`lookup`](super::command_table::lookup) into the one that a script gets. Redis' text names no
/// command, which would leave the user of a library guessing, so the name is added if Redis has the command.
pub(super) fn in_script(error: &Reply) -> Reply {
    match error.command_error().and_then(refused_command) {
        Some(name) => with_advice(UNKNOWN_IN_SCRIPT, name).unwrap_or_else(|| Reply::error(UNKNOWN_IN_SCRIPT)),
        None => Reply::error("ERR Wrong number of args calling Redis command from script"),
    }
}

pub(super) fn key_too_long(limit: usize) -> Reply {
    Reply::error(format!("KEYTOOLARGE key is longer than {limit} bytes"))
}

pub(super) fn value_too_long() -> Reply {
    Reply::limit(VALUE_TOO_LONG)
}

pub(super) fn not_for_a_partition(command: &str) -> Reply {
    Reply::error(format!("ERR '{command}' cannot be executed on a single partition"))
}

/// Text for an error. Redis prints arguments as C strings, up to the first zero byte.
pub(super) fn printable(bytes: &[u8]) -> String {
    let end = memchr::memchr(0, bytes).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command_table;

    #[test]
    fn a_refusal_has_a_name_from_a_fixed_list_also_in_a_script() {
        for (line, name) in [
            ("BrPop list 0", Some("brpop")),
            ("CLIENT Pause 1", Some("client|pause")),
            ("JSON.GET key", Some("json.*")),
            ("secret xadd", Some("other")),
            ("CLIENT secret", Some("other")),
            ("GET", None),
        ] {
            let args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
            let error = command_table::lookup(&args).unwrap_err();
            for error in [in_script(&error), error] {
                assert_eq!(refused_command(error.command_error().unwrap()), name, "{error:?}");
            }
        }
    }
}
