//! `ACL`: shows users, permissions and denials. Users are changed only in the settings, so that all nodes agree.

use bytes::Bytes;
use mizuya_settings::permissions::CATEGORIES;
use mizuya_store::{
    commands::{borrow_args, command_table},
    resp::{Reply, integer},
};

use super::{CommandContext, help, subcommand};
use crate::access::{Refusal, User};

const LOG_ENTRIES: usize = 10;
const USERS_ARE_READ_ONLY: &str =
    "ERR users are managed in spec.auth of the CacheCluster, or in the folder auth.dir of a standalone node";

const HELP: &[&str] = &[
    "CAT [<category>]",
    "    List all commands that belong to <category>, or all command categories",
    "    when no category is specified.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Returns whether the user can execute the given command without executing the command.",
    "GETUSER <username>",
    "    Get the user's details.",
    "LIST",
    "    Show users details in config file format.",
    "LOG [<count> | RESET]",
    "    Show the ACL log entries.",
    "USERS",
    "    List all the registered usernames.",
    "WHOAMI",
    "    Return the current connection username.",
];

/// ACL subcommand [argument ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let users = context.access.users();
    let line = |user: &User| Reply::text(&format!("user {} on {}", user.name, rules(user)));
    match &subcommand(args)[..] {
        "cat" => categories(&args[2..]),
        "deluser" | "setuser" => Reply::error(USERS_ARE_READ_ONLY),
        "dryrun" => match users.find(&args[2]) {
            None => Reply::error(format!("ERR User '{}' not found", String::from_utf8_lossy(&args[2]))),
            Some(user) => dry_run(user, &args[3..], context),
        },
        "getuser" => users.find(&args[2]).map_or(Reply::Nil, |user| details(user)),
        "list" => Reply::Array(users.iter().map(line).collect()),
        "log" => log(&args[2..], context),
        "users" => Reply::Array(users.iter().map(|user| Reply::text(&user.name)).collect()),
        "whoami" => Reply::text(context.login.user_name()),
        _ => help("ACL", HELP),
    }
}

/// ACL CAT [category]
fn categories(args: &[Bytes]) -> Reply {
    let Some(wanted) = args.first() else {
        return Reply::Array(CATEGORIES.iter().map(|category| Reply::text(category)).collect());
    };
    let Some(wanted) = CATEGORIES.iter().find(|category| wanted.eq_ignore_ascii_case(category.as_bytes())) else {
        return Reply::error(format!("ERR Unknown category '{}'", String::from_utf8_lossy(wanted)));
    };
    let mut names = Vec::new();
    for command in command_table::all() {
        let has = |sub: &str| command.categories(sub).any(|category| category == *wanted);
        if command.subcommands.is_empty() {
            names.extend(has("").then(|| Reply::text(command.name)));
        }
        let subcommands = command.subcommands.iter().filter(|sub| has(sub.name));
        names.extend(subcommands.map(|sub| Reply::text(&format!("{}|{}", command.name, sub.name))));
    }
    Reply::Array(names)
}

/// The commands and keys that a user may use, as rules.
fn rules(user: &User) -> &str {
    user.permissions.as_ref().map_or("~* &* +@all", |permissions| &permissions.text)
}

/// Builds the reply to `ACL GETUSER`. Passwords are not shown, not even as hashes.
fn details(user: &User) -> Reply {
    let (channels, others): (Vec<_>, Vec<_>) =
        rules(user).split(' ').partition(|word| word.starts_with('&') || *word == "resetchannels");
    let channels = channels.rsplit(|word| *word == "resetchannels").next().unwrap_or_default();
    let (keys, commands): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|word| word.starts_with(['~', '%']) || word.ends_with("keys"));
    let text = |text: &str| Reply::text(text);
    let commands =
        if user.permissions.is_some() { format!("-@all {}", commands.join(" ")) } else { commands.join(" ") };
    Reply::Map(vec![
        (text("flags"), Reply::Set(vec![text("on")])),
        (text("passwords"), Reply::Array(Vec::new())),
        (text("commands"), text(commands.trim_end())),
        (text("keys"), text(&keys.join(" "))),
        (text("channels"), text(&channels.join(" "))),
        (text("selectors"), Reply::Array(Vec::new())),
    ])
}

fn dry_run(user: &User, request: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let args = borrow_args(request);
    let command = match command_table::lookup(&args) {
        Ok(command) => command,
        Err(error) => return error,
    };
    let map = context.backend.settings().dmap_name.as_bytes();
    let permissions = user.permissions.as_ref().filter(|_| !command.is_for_login());
    let action = match permissions.and_then(|permissions| permissions.refuse(command, &args, context.database, map)) {
        None => return Reply::OK,
        Some(refusal @ Refusal::NotAuthenticated) => return refusal.reply_to(command.name),
        Some(Refusal::Key(key)) => format!("access the '{}' key", String::from_utf8_lossy(&key)),
        Some(Refusal::Channel(channel)) => format!("access the '{}' channel", String::from_utf8_lossy(&channel)),
        Some(Refusal::AllKeys) => "invalidate all keys".to_owned(),
        Some(Refusal::KeyNames) => "read all keys".to_owned(),
        Some(Refusal::Database(number)) => format!("access database {number}"),
        Some(Refusal::Command(name)) => format!("run the '{name}' command"),
    };
    Reply::text(&format!("This user has no permissions to {action}"))
}

/// ACL LOG [count | RESET]
fn log(args: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let clock = context.backend.clock();
    let count = match args.first() {
        Some(reset) if reset.eq_ignore_ascii_case(b"reset") => {
            context.access.denials.clear();
            return Reply::OK;
        }
        Some(count) => integer::parse(count).and_then(|count| usize::try_from(count).ok()),
        None => Some(LOG_ENTRIES),
    };
    count.map_or_else(
        || Reply::error("ERR value is out of range, must be positive"),
        |count| context.access.denials.list(count, clock.now, clock.wall),
    )
}
