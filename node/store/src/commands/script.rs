//! Scripts: the arguments of `EVAL`, the flags in a script's first line, and which commands a script may call.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Access, Args, Database,
    command_table::{self, Command, CommandId},
    errors, http_keys, parse_database,
    request::Script,
};
use crate::{
    resp::{Reply, integer},
    rules::Rules,
};

/// `KEYS` and `ARGV` of a script.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'a> {
    pub keys: &'a Args<'a>,
    pub args: &'a Args<'a>,
}

impl<'a> Arguments<'a> {
    /// Parses `EVAL script numkeys [key ...] [arg ...]`.
    pub fn parse(args: &'a Args<'a>) -> Result<Self, Reply> {
        let [_, _, count, rest @ ..] = args else { return Err(Reply::error("ERR syntax error")) };
        let count = integer::parse(count).ok_or_else(|| Reply::error("ERR value is not an integer or out of range"))?;
        let count = usize::try_from(count).map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
        let too_many = || Reply::error("ERR Number of keys can't be greater than number of args");
        let (keys, args) = rest.split_at_checked(count).ok_or_else(too_many)?;
        Ok(Self { keys, args })
    }
}

/// Parses a first line such as `#!lua flags=no-writes`. Returns whether the script declares that it writes, or `None`
/// without such a line.
pub fn declared_access(source: &[u8]) -> Result<Option<Access>, Reply> {
    /// Maximum bytes of a word that an error quotes.
    const SHOWN: usize = 128;
    if !source.starts_with(b"#!") {
        return Ok(None);
    }
    let error = |what: &str, word: &[u8]| {
        Reply::error(format!("ERR {what}: {}", String::from_utf8_lossy(&word[..word.len().min(SHOWN)])))
    };
    let end = memchr::memchr(b'\n', source).ok_or_else(|| Reply::error("ERR Invalid script shebang"))?;
    let mut words = source[..end].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    if let Some(engine) = words.next().filter(|engine| *engine != b"#!lua") {
        return Err(error("Unexpected engine in script shebang", engine));
    }
    let mut access = Access::Write;
    for option in words {
        let flags = option.strip_prefix(b"flags=").ok_or_else(|| error("Unknown lua shebang option", option))?;
        for flag in flags.split(|byte| *byte == b',').filter(|_| !flags.is_empty()) {
            match flag {
                b"no-writes" => access = Access::Read,
                // `allows_oom` reads the first flag. The others change nothing: a cache acts as one server.
                b"allow-oom" | b"allow-stale" | b"no-cluster" | b"allow-cross-slot-keys" => {}
                _ => return Err(error("Unexpected flag in script shebang", flag)),
            }
        }
    }
    Ok(Some(access))
}

/// Whether a script with a valid first line declares the flag `allow-oom`.
pub fn allows_oom(source: &[u8]) -> bool {
    let first_line = || source.split(|byte| *byte == b'\n').next().unwrap_or_default();
    source.starts_with(b"#!") && memchr::memmem::find(first_line(), b"allow-oom").is_some()
}

/// Returns whether a script may write when `command` calls it.
pub fn access_of(source: &[u8], command: &Command) -> Result<Access, Reply> {
    let declared = declared_access(source)?;
    if command.access == Access::Read && declared == Some(Access::Write) {
        return Err(Reply::error("ERR Can not execute a script with write flag using *_ro command."));
    }
    Ok(declared.unwrap_or(command.access))
}

/// Restricts the commands of one run of a script.
#[derive(Clone, Copy, Debug)]
pub struct Rights<'a> {
    pub access: Access,
    /// The caller's ACL rules. None: everything is allowed.
    pub permissions: Option<&'a [u8]>,
}

impl<'a> From<&'a Script> for Rights<'a> {
    fn from(script: &'a Script) -> Self {
        Self { access: script.access, permissions: script.permissions.as_deref() }
    }
}

/// Checks a command against ACL rules. Returns the error for the client if the command is not allowed.
pub type Authorize =
    fn(permissions: &[u8], command: &Command, args: &Args<'_>, database: Database, default_map: &[u8]) -> Option<Reply>;

pub fn no_script() -> Reply {
    Reply::error("NOSCRIPT No matching script. Please use EVAL.")
}

/// Resolves and authorizes each `redis.call` of one run of a script.
pub struct Calls<'a, C> {
    rights: Rights<'a>,
    /// The ACL check. If `None`, every call of a script with restricted permissions is refused.
    authorize: Option<Authorize>,
    default_map: &'a [u8],
    /// Reads the Unix time in microseconds.
    clock: C,
    /// As in Redis, `TIME` is frozen within a script.
    time: Option<u64>,
    /// The selected database. A script's `SELECT` changes it until the script ends.
    pub database: Database,
    /// Counts the calls of commands that the cache lacks, by name.
    refused: BTreeMap<&'static str, u64>,
}

impl<'a, C: Fn() -> u64> Calls<'a, C> {
    pub fn new(
        rights: Rights<'a>,
        database: Database,
        authorize: Option<Authorize>,
        default_map: &'a [u8],
        clock: C,
    ) -> Self {
        Self { rights, authorize, default_map, clock, time: None, database, refused: BTreeMap::new() }
    }

    /// Resolves and authorizes one call. Returns the command for the caller to execute on entries.
    ///
    /// # Errors
    /// The reply for the script: an error if the call is refused, or the result of `ECHO`, `PING`, `SELECT` or `TIME`.
    pub fn resolve(&mut self, args: &Args<'_>, rules: &Rules) -> Result<&'static Command, Reply> {
        if args.is_empty() {
            return Err(Reply::error("ERR Please specify at least one argument for this redis lib call"));
        }
        let resolved = self.resolve_command(args, rules);
        if let Some(name) = resolved.as_ref().err().and_then(Reply::command_error).and_then(errors::refused_command) {
            *self.refused.entry(name).or_default() += 1;
        }
        resolved
    }

    /// Counts the refused commands whose errors the script has caught. The client's connection counts those in `reply`.
    pub fn caught_refusals(mut self, reply: &Reply) -> BTreeMap<&'static str, u64> {
        if !self.refused.is_empty() {
            for name in errors::refusals_in(reply) {
                self.refused.entry(name).and_modify(|count| *count = count.saturating_sub(1));
            }
            self.refused.retain(|_, count| *count > 0);
        }
        self.refused
    }

    fn resolve_command(&mut self, args: &Args<'_>, rules: &Rules) -> Result<&'static Command, Reply> {
        let command = command_table::lookup(args).map_err(|error| errors::in_script(&error))?;
        let needs_no_entries =
            matches!(command.id, CommandId::Echo | CommandId::Ping | CommandId::Select | CommandId::Time);
        if !command.is_for_scripts() && !needs_no_entries {
            // Redis allows the commands without this flag, so their refusal is unexpected, and needs the name.
            let name = if command.flags.contains(&"noscript") { String::new() } else { format!(" '{}'", command.name) };
            return Err(Reply::error(format!("ERR This Redis command is not allowed from script{name}")));
        }
        if self.rights.access == Access::Read && command.access == Access::Write {
            return Err(Reply::error("ERR Write commands are not allowed from read-only scripts."));
        }
        if let Some(permissions) = self.rights.permissions {
            let authorize = self.authorize.ok_or_else(|| Reply::error("NOPERM this user can't run scripts here"))?;
            authorize(permissions, command, args, self.database, self.default_map).map_or(Ok(()), Err)?;
        }
        http_keys::check_client_command(command, args, rules)?;
        if needs_no_entries { Err(self.answer(command, args)) } else { Ok(command) }
    }

    fn answer(&mut self, command: &Command, args: &Args<'_>) -> Reply {
        match (command.id, args) {
            (CommandId::Time, _) => time(*self.time.get_or_insert_with(&self.clock)),
            (CommandId::Select, [_, number]) => match parse_database(number) {
                Ok(database) => {
                    self.database = database;
                    Reply::OK
                }
                Err(error) => error,
            },
            (_, [_]) => Reply::Simple("PONG"),
            (_, [_, text]) => Reply::Bulk(Bytes::copy_from_slice(text)),
            _ => Reply::error("ERR wrong number of arguments for 'ping' command"),
        }
    }
}

/// The reply to `TIME` for a Unix time in microseconds: seconds, and microseconds of the present one.
pub fn time(micros: u64) -> Reply {
    let text = |number: u64| Reply::text(itoa::Buffer::new().format(number));
    Reply::Array(vec![text(micros / 1_000_000), text(micros % 1_000_000)])
}
