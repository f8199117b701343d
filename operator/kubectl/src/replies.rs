//! Redis commands and reply parsing that `warm`, `migrate` and `cli` share.

use redis::{Cmd, ServerError, Value, cmd};

/// Error codes of failures that pass by themselves, on a cache or on Redis.
const TRANSIENT: [&str; 11] = [
    "BUSY",
    "CLUSTERQUORUM",
    "LOADFAILED",
    "LOADING",
    "MASTERDOWN",
    "OUTCOMEUNKNOWN",
    "OVERLOADED",
    "READQUORUM",
    "TRYAGAIN",
    "UNAVAILABLE",
    "WRITEQUORUM",
];

/// The cursor that starts and ends a scan.
pub(crate) const FIRST_CURSOR: &str = "0";
pub(crate) const KEYS_PER_PAGE: usize = 500;

pub(crate) fn errors(replies: &[Value]) -> impl Iterator<Item = &ServerError> {
    replies.iter().filter_map(|reply| if let Value::ServerError(error) = reply { Some(error) } else { None })
}

pub(crate) fn is_transient(error: &ServerError) -> bool {
    TRANSIENT.contains(&error.code())
}

/// Returns the error as the server has sent it.
pub(crate) fn error_text(error: &ServerError) -> String {
    format!("{} {}", error.code(), error.details().unwrap_or_default())
}

/// Builds the `SCAN` for one page of the keys with `prefix`.
pub(crate) fn scan(cursor: &str, prefix: &str) -> Cmd {
    let special = |letter: char| if "*?[]\\".contains(letter) { format!("\\{letter}") } else { letter.to_string() };
    let pattern: String = prefix.chars().map(special).collect();
    cmd("SCAN").arg(cursor).arg("MATCH").arg(pattern + "*").arg("COUNT").arg(KEYS_PER_PAGE).clone()
}
