//! Error replies. Clients compare some of these texts, so where Redis has an error for a case, it is the same
//! here.

use super::{Args, advice};
use crate::resp::Reply;

/// Maximum bytes of a request that an error quotes.
pub(super) const MAX_REPEATED: usize = 128;

const COLLECTION_TOO_LARGE: &str = "ERR a hash, set or list can have at most";
const VALUE_TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// Whether an error reply refuses a value for its size.
pub fn is_size_error(error: &str) -> bool {
    [COLLECTION_TOO_LARGE, VALUE_TOO_LONG, "OOM "].iter().any(|start| error.starts_with(start))
}

pub(super) fn syntax() -> Reply {
    Reply::error("ERR syntax error")
}

pub(super) fn not_positive() -> Reply {
    Reply::error("ERR value is out of range, must be positive")
}

pub(super) fn wrong_kind() -> Reply {
    Reply::error("WRONGTYPE Operation against a key holding the wrong kind of value")
}

pub(super) fn collection_too_large(limit: usize) -> Reply {
    Reply::error(format!("{COLLECTION_TOO_LARGE} {limit} bytes; split it across several keys"))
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
    let name = args.first().map(|name| printable(&name[..name.len().min(MAX_REPEATED)])).unwrap_or_default();
    // Clients recognise the start of this error, and fall back to other commands.
    if let Some(advice) = advice::for_command(&name.to_ascii_lowercase()) {
        return Reply::error(format!("ERR unknown command '{name}': {advice}"));
    }
    Reply::error(format!("ERR unknown command '{name}', with args beginning with: {arguments}"))
}

pub(super) fn unknown_subcommand(command: &str, sub: &[u8]) -> Reply {
    let sub = printable(&sub[..sub.len().min(MAX_REPEATED)]);
    if let Some(advice) = advice::for_command(&format!("{command}|{}", sub.to_ascii_lowercase())) {
        return Reply::error(format!("ERR unknown subcommand '{sub}': {advice}"));
    }
    Reply::error(format!("ERR unknown subcommand '{sub}'. Try {} HELP.", command.to_ascii_uppercase()))
}

pub(super) fn key_too_long(limit: usize) -> Reply {
    Reply::error(format!("KEYTOOLARGE key is longer than {limit} bytes"))
}

pub(super) fn value_too_long() -> Reply {
    Reply::error(VALUE_TOO_LONG)
}

pub(super) fn not_for_a_partition(command: &str) -> Reply {
    Reply::error(format!("ERR '{command}' cannot be executed on a single partition"))
}

/// Text for an error. Redis prints arguments as C strings, up to the first zero byte.
pub(super) fn printable(bytes: &[u8]) -> String {
    let end = memchr::memchr(0, bytes).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}
