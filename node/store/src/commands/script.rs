//! Scripts: the arguments of `EVAL`, as clients and nodes send them, and which commands a script may give.

use bytes::Bytes;

use super::{
    Access, Args,
    command_table::{self, Command},
};
use crate::{
    clock::Clock,
    resp::{Reply, integer},
};

/// Before the text of a script whose user may not do everything. A line follows that says what they may do, and then the script.
const PERMISSIONS: &[u8] = b"#!permissions ";

/// A call of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    pub text: &'a [u8],
    pub keys: &'a Args<'a>,
    pub args: &'a Args<'a>,
    /// What its user may do. None: everything.
    pub permissions: Option<&'a [u8]>,
}

impl<'a> Request<'a> {
    /// `EVAL script numkeys [key ...] [arg ...]`
    pub fn parse(args: &'a Args<'a>) -> Result<Self, Reply> {
        let [_, text, count, rest @ ..] = args else { return Err(Reply::error("ERR syntax error")) };
        let count = integer::parse(count).ok_or_else(|| Reply::error("ERR value is not an integer or out of range"))?;
        let count = usize::try_from(count).map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
        let too_many = || Reply::error("ERR Number of keys can't be greater than number of args");
        let (keys, args) = rest.split_at_checked(count).ok_or_else(too_many)?;
        let restricted = text.strip_prefix(PERMISSIONS).and_then(|rest| {
            let end = memchr::memchr(b'\n', rest)?;
            Some((&rest[..end], &rest[end + 1..]))
        });
        Ok(match restricted {
            Some((permissions, text)) => Self { text, keys, args, permissions: Some(permissions) },
            None => Self { text, keys, args, permissions: None },
        })
    }
}

/// The text that a node sends for a user who may only do this.
pub fn restricted(text: &[u8], permissions: &str) -> Vec<u8> {
    [PERMISSIONS, permissions.as_bytes(), b"\n", text].concat()
}

/// The answer to a command that a user with these permissions may not give. None: it is allowed.
pub type Authorize = fn(permissions: &[u8], command: &Command, args: &Args<'_>) -> Option<Reply>;

/// The reply for a script that wants something of another partition. Nothing of it was done.
pub const ELSEWHERE: &str = "ELSEWHERE the script uses several partitions";

pub fn elsewhere() -> Reply {
    Reply::error(ELSEWHERE)
}

pub fn no_script() -> Reply {
    Reply::error("NOSCRIPT No matching script. Please use EVAL.")
}

pub fn is_elsewhere(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text == ELSEWHERE)
}

/// The command that a script gives, if it may. `runs`: `EVAL` or `EVAL_RO`.
pub fn command(
    permissions: Option<&[u8]>,
    runs: &Command,
    args: &Args<'_>,
    authorize: Option<&Authorize>,
) -> Result<&'static Command, Reply> {
    let command =
        command_table::lookup(args).map_err(|_| match args.first().map(|name| command_table::find(name)) {
            None => Reply::error("ERR Please specify at least one argument for this redis lib call"),
            Some(None) => Reply::error("ERR Unknown Redis command called from script"),
            Some(Some(_)) => Reply::error("ERR Wrong number of args calling Redis command from script"),
        })?;
    if !command.is_for_scripts() {
        return Err(Reply::error("ERR This Redis command is not allowed from script"));
    }
    if runs.access == Access::Read && command.access == Access::Write {
        return Err(Reply::error("ERR Write commands are not allowed from read-only scripts."));
    }
    let Some(permissions) = permissions else { return Ok(command) };
    let nobody = || Some(Reply::error("NOPERM this user can't run scripts here"));
    match authorize.map_or_else(nobody, |authorize| authorize(permissions, command, args)) {
        Some(refusal) => Err(refusal),
        None => Ok(command),
    }
}

/// The reply to a command that needs no entries: `TIME`, `PING`, `ECHO` and `PUBLISH`.
pub fn answer_at_once(args: &Args<'_>, clock: Clock) -> Option<Reply> {
    match args {
        [name] if name.eq_ignore_ascii_case(b"time") => Some(time(clock)),
        [name] if name.eq_ignore_ascii_case(b"ping") => Some(Reply::Simple("PONG")),
        [name, text] if name.eq_ignore_ascii_case(b"echo") => Some(Reply::Bulk(Bytes::copy_from_slice(text))),
        [name, _, _] if name.eq_ignore_ascii_case(b"publish") => Some(Reply::Integer(0)),
        _ => None,
    }
}

/// The reply to `TIME`: seconds, and microseconds of the present one.
pub fn time(clock: Clock) -> Reply {
    let text = |number: u64| Reply::text(itoa::Buffer::new().format(number));
    Reply::Array(vec![text(clock.wall / 1000), text(clock.wall % 1000 * 1000)])
}
