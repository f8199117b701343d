//! `COMMAND`: the commands that this server has.

use bytes::Bytes;
use mizuya_store::{
    commands::{
        borrow_args,
        command_table::{self, Command, Subcommand},
        glob,
    },
    resp::Reply,
};

use super::{MAX_PATTERN_BYTES, help, patterns_too_long, subcommand};

const HELP: &[&str] = &[
    "(no subcommand)",
    "    Return details about all commands.",
    "COUNT",
    "    Return the total number of commands in this server.",
    "LIST",
    "    Return a list of all commands in this server.",
    "INFO [<command-name> ...]",
    "    Return details about multiple commands.",
    "DOCS [<command-name> ...]",
    "    Return documentation details about multiple commands; there are none.",
    "GETKEYS <full-command>",
    "    Return the keys from a full command.",
];

/// Maximum number of names in one `COMMAND INFO`, whose reply is much longer than the request.
const MAX_NAMES: usize = 1000;

/// COMMAND [subcommand [argument ...]]
pub(super) fn answer(args: &[Bytes]) -> Reply {
    match &subcommand(args)[..] {
        "" => Reply::Array(command_table::all().iter().map(details).collect()),
        "count" => Reply::Integer(command_table::all().len() as i64),
        "docs" => Reply::Map(Vec::new()),
        "getkeys" => keys(&args[2..]),
        "info" if args.len() == 2 => Reply::Array(command_table::all().iter().map(details).collect()),
        "info" if args.len() > 2 + MAX_NAMES => {
            Reply::error(format!("ERR too many command names: the limit is {MAX_NAMES}"))
        }
        "info" => {
            let one = |name: &Bytes| command_table::find(name).map_or(Reply::Nil, details);
            Reply::Array(args[2..].iter().map(one).collect())
        }
        "list" => list(&args[2..]),
        _ => help("COMMAND", HELP),
    }
}

fn names_of(which: impl Fn(&Command) -> bool) -> Reply {
    Reply::Array(
        command_table::all().iter().filter(|command| which(command)).map(|command| Reply::text(command.name)).collect(),
    )
}

/// COMMAND LIST [FILTERBY (MODULE name | ACLCAT category | PATTERN pattern)]
fn list(options: &[Bytes]) -> Reply {
    let (kind, value) = match options {
        [] => return names_of(|_| true),
        [by, kind, value] if by.eq_ignore_ascii_case(b"filterby") => (kind, value),
        _ => return Reply::error("ERR syntax error"),
    };
    match &kind.to_ascii_lowercase()[..] {
        b"module" => names_of(|_| false),
        b"pattern" if value.len() > MAX_PATTERN_BYTES => patterns_too_long(),
        b"pattern" => names_of(|command| glob::matches(&value.to_ascii_lowercase(), command.name.as_bytes())),
        b"aclcat" => {
            names_of(|command| command.categories("").any(|category| value.eq_ignore_ascii_case(category.as_bytes())))
        }
        _ => Reply::error("ERR syntax error"),
    }
}

/// COMMAND GETKEYS command [argument ...]
fn keys(args: &[Bytes]) -> Reply {
    let Some(found) = command_table::find(&args[0]) else { return Reply::error("ERR Invalid command specified") };
    if command_table::lookup(&borrow_args(args)).is_err() {
        return Reply::error("ERR Invalid number of arguments specified for command");
    }
    if found.keys.first == 0 {
        return Reply::error("ERR The command has no key arguments");
    }
    Reply::Array(found.keys_in(args).cloned().map(Reply::Bulk).collect())
}

/// In the format of Redis 7: name, arity, flags, first key, last key, step, access categories, tips, key specifications
/// and subcommands. Tips and key specifications are empty.
fn entry(name: &str, arity: i64, flags: &[&str], keys: [i64; 3], categories: &[&str], subs: Vec<Reply>) -> Reply {
    let [first, last, step] = keys.map(Reply::Integer);
    Reply::Array(vec![
        Reply::text(name),
        Reply::Integer(arity),
        Reply::Set(flags.iter().map(|flag| Reply::Status((*flag).to_owned())).collect()),
        first,
        last,
        step,
        Reply::Set(categories.iter().map(|category| Reply::Status(format!("@{category}"))).collect()),
        Reply::Set(Vec::new()),
        Reply::Set(Vec::new()),
        Reply::Set(subs),
    ])
}

fn details(command: &Command) -> Reply {
    // As in Redis, the details belong to the subcommands. `COMMAND` is an exception, because it also works without one.
    let is_parent = !command.subcommands.is_empty() && command.arity < -1;
    let flags = if is_parent { &[] } else { command.flags };
    let categories = if is_parent { vec!["slow"] } else { command.categories("").collect() };
    let of_subcommand = |sub: &Subcommand| {
        let categories: Vec<_> = command.categories(sub.name).collect();
        entry(&format!("{}|{}", command.name, sub.name), sub.arity.into(), &[], [0; 3], &categories, Vec::new())
    };
    let subcommands = command.subcommands.iter().map(of_subcommand).collect();
    entry(command.name, command.arity.into(), flags, command.keys_in_redis(), &categories, subcommands)
}
