//! Evaluates one user's ACL rules, as parsed by [`mizuya_settings::permissions`].

use std::cell::RefCell;

use mizuya_settings::permissions::{self, Commands, Rule};
use mizuya_store::{
    commands::{
        Args, CopyOptions, Database, asks_for_long_lease,
        command_table::{self, Command, CommandId, KeyAccess},
        glob, parse_database,
        readable_keys::acl_name,
    },
    resp::Reply,
};

#[derive(Debug)]
pub(crate) struct Permissions {
    /// The user's rules, without words that have no effect.
    pub(crate) text: String,
    rules: Vec<Rule>,
    /// Whether each command of the table is allowed. Commands with subcommands are looked up in the rules instead.
    commands: Vec<bool>,
    keys: Vec<KeyPattern>,
    /// Patterns of the channels that are allowed.
    channels: Vec<String>,
    /// Numbers of the allowed databases. `None` allows all.
    databases: Option<Vec<u8>>,
}

#[derive(Debug)]
struct KeyPattern {
    pattern: String,
    reads: bool,
    writes: bool,
}

/// Why a request is not allowed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    NotAuthenticated,
    /// Holds the command's name, including its subcommand, such as `client|list`.
    Command(String),
    Key(Vec<u8>),
    Channel(Vec<u8>),
    /// The reply could name keys that the user may not read.
    KeyNames,
    /// The request would empty the cache, although the user may not run `FLUSHALL`.
    AllKeys,
    /// Holds the database's number.
    Database(String),
}

impl Refusal {
    /// Returns Redis' error reply for this command.
    pub(crate) fn reply_to(&self, command: &str) -> Reply {
        match self {
            Self::NotAuthenticated if command == "hello" => Reply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
                 <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
            ),
            Self::NotAuthenticated => Reply::error("NOAUTH Authentication required."),
            Self::Command(name) => {
                Reply::error(format!("NOPERM this user has no permissions to run the '{name}' command"))
            }
            Self::Database(_) => Reply::error("NOPERM No permissions to access database"),
            Self::KeyNames => Reply::error(format!(
                "NOPERM '{command}' shows key names, so it needs a user who may read all keys of all databases (%R~*)"
            )),
            Self::AllKeys => Reply::error(format!(
                "NOPERM '{command}' with an empty argument affects all keys, so it needs a user who may run 'flushall'"
            )),
            Self::Channel(_) => {
                Reply::error("NOPERM this user has no permissions to access one of the channels used as arguments")
            }
            Self::Key(_) => {
                Reply::error("NOPERM this user has no permissions to access one of the keys used as arguments")
            }
        }
    }
}

impl Permissions {
    pub(super) fn parse(user: &str, text: &str) -> Result<Self, String> {
        let rules = permissions::parse(user, text)?;
        let mut keys = Vec::new();
        let mut channels = Vec::new();
        let mut databases = None;
        for rule in &rules {
            match rule {
                Rule::Keys { pattern, reads, writes } => {
                    if let Some(known) = keys.iter_mut().find(|known: &&mut KeyPattern| known.pattern == *pattern) {
                        known.reads |= reads;
                        known.writes |= writes;
                    } else {
                        keys.push(KeyPattern { pattern: pattern.clone(), reads: *reads, writes: *writes });
                    }
                }
                Rule::ResetKeys => keys.clear(),
                Rule::Databases(numbers) => databases.clone_from(numbers),
                Rule::Channels(pattern) => channels.push(pattern.clone()),
                Rule::ResetChannels => channels.clear(),
                Rule::Commands { .. } => {}
            }
        }
        let commands = command_table::all().iter().map(|command| allows(&rules, command, "")).collect();
        Ok(Self { text: permissions::to_text(&rules), rules, commands, keys, channels, databases })
    }

    /// Returns why the request is denied, or `None` if it is allowed.
    pub(crate) fn refuse(
        &self,
        command: &Command,
        args: &Args<'_>,
        database: Database,
        default_map: &[u8],
    ) -> Option<Refusal> {
        if command.subcommands.is_empty() {
            if !self.commands[command.index()] {
                return Some(Refusal::Command(command.name.to_owned()));
            }
        } else {
            let sub = args.get(1).map_or_default(|name| String::from_utf8_lossy(name).to_ascii_lowercase());
            if !allows(&self.rules, command, &sub) {
                let name = if sub.is_empty() { command.name.to_owned() } else { format!("{}|{sub}", command.name) };
                return Some(Refusal::Command(name));
            }
        }
        if let Some(allowed) = &self.databases
            && let Some(other) =
                databases_of(command, args, database).into_iter().find(|used| !allowed.contains(&used.number()))
        {
            return Some(Refusal::Database(other.number().to_string()));
        }
        let is_refused = |channel: &&&[u8]| !self.allows_channel(channel);
        let refused_channel = match command.id {
            CommandId::Publish | CommandId::Spublish => args[1..2].iter().find(is_refused),
            CommandId::Subscribe | CommandId::Ssubscribe => args[1..].iter().find(is_refused),
            CommandId::Psubscribe => args[1..].iter().find(|pattern| !self.allows_channel_pattern(pattern)),
            _ => None,
        };
        if let Some(channel) = refused_channel {
            return Some(Refusal::Channel(channel.to_vec()));
        }
        if reveals_keys(command, args) && !self.reads_all_keys() {
            return Some(Refusal::KeyNames);
        }
        // As in Redis, a single pattern must allow both the read and the write.
        let is_allowed = |key: &[u8], KeyAccess { reads, writes }| {
            let allows = |pattern: &&KeyPattern| (pattern.reads || !reads) && (pattern.writes || !writes);
            self.keys.iter().filter(allows).any(|pattern| glob::matches(pattern.pattern.as_bytes(), key))
        };
        if command.id == CommandId::Fetch && asks_for_long_lease(args) {
            let fill = self.refuse(CommandId::Fill.row(), &[b"fill", args[1], b"", b""], database, default_map);
            if fill.is_some() {
                return fill;
            }
        }
        let named_map = command.map_in(args).filter(|map| *map != default_map);
        let prefix = command.prefix_in(args).map(|prefix| acl_name(named_map, prefix));
        if let Some(prefix) = prefix.filter(|prefix| !self.allows_prefix(prefix)) {
            return Some(Refusal::Key(prefix));
        }
        // Every key has the empty prefix, and every tagged key has the empty tag.
        if matches!(command.id, CommandId::Invalidateprefix | CommandId::Invalidatetag)
            && args[1].is_empty()
            && !self.commands[CommandId::Flushall.row().index()]
        {
            return Some(Refusal::AllKeys);
        }
        let flushdb = CommandId::Flushdb.row();
        if command.id == CommandId::DmDestroy && args[1] == default_map && !self.commands[flushdb.index()] {
            return Some(Refusal::Command(flushdb.name.to_owned()));
        }
        command.key_accesses(args).find_map(|(key, access)| {
            let key = acl_name(named_map, key);
            (!is_allowed(&key, access)).then_some(Refusal::Key(key))
        })
    }

    pub(super) fn allows_channel(&self, channel: &[u8]) -> bool {
        self.channels.iter().any(|allowed| glob::matches(allowed.as_bytes(), channel))
    }

    /// Whether the user may subscribe to this pattern. As in Redis, it must equal an ACL pattern literally, unless the
    /// ACL has `&*`.
    pub(super) fn allows_channel_pattern(&self, pattern: &[u8]) -> bool {
        self.channels.iter().any(|allowed| allowed == "*" || allowed.as_bytes() == pattern)
    }

    pub(super) fn allows_reading(&self, database: Database, key: &[u8]) -> bool {
        self.databases.as_ref().is_none_or(|allowed| allowed.contains(&database.number()))
            && self.keys.iter().any(|allowed| allowed.reads && glob::matches(allowed.pattern.as_bytes(), key))
    }

    fn reads_all_keys(&self) -> bool {
        self.databases.is_none() && self.keys.iter().any(|key| key.reads && key.pattern == "*")
    }

    /// Whether a pattern allows writing to every key with this prefix.
    fn allows_prefix(&self, prefix: &[u8]) -> bool {
        let is_open = |pattern: &str| pattern.ends_with('*') && !pattern.ends_with("\\*");
        let allows =
            |key: &KeyPattern| key.writes && is_open(&key.pattern) && glob::matches(key.pattern.as_bytes(), prefix);
        self.keys.iter().any(allows)
    }
}

/// Whether the reply may contain the names or values of arbitrary keys.
fn reveals_keys(command: &Command, args: &Args<'_>) -> bool {
    let has_subcommand = |name: &[u8]| args.get(1).is_some_and(|given| given.eq_ignore_ascii_case(name));
    match command.id {
        // `STATS` lists the maps, and their names are part of their keys' names.
        CommandId::Activity | CommandId::Monitor | CommandId::Stats => true,
        CommandId::Hotkeys | CommandId::Slowlog => has_subcommand(b"get"),
        CommandId::Acl => has_subcommand(b"log"),
        _ => false,
    }
}

/// Returns the databases that a command reads, changes or selects. An invalid database number is skipped, because the
/// command fails anyway.
fn databases_of(command: &Command, args: &Args<'_>, selected: Database) -> Vec<Database> {
    let and_selected = |other: Option<Database>| other.into_iter().chain([selected]).collect();
    match command.id {
        CommandId::Select => parse_database(args[1]).into_iter().collect(),
        CommandId::Move => and_selected(parse_database(args[2]).ok()),
        CommandId::Copy => and_selected(CopyOptions::parse(&args[3..], selected).ok().map(|options| options.database)),
        CommandId::Flushall | CommandId::Invalidate | CommandId::Invalidateprefix | CommandId::Invalidatetag => {
            Database::all().collect()
        }
        CommandId::Publish | CommandId::Spublish => Vec::new(),
        // Named maps count as database 0.
        _ if command.names_map() => vec![Database::default()],
        CommandId::Watch | CommandId::Fetch => vec![selected],
        _ if command.is_for_scripts() => vec![selected],
        _ => Vec::new(),
    }
}

thread_local! {
    /// Caches the parsed permissions of the last script on this thread.
    static LAST: RefCell<Option<(Vec<u8>, Permissions)>> = const { RefCell::new(None) };
}

/// Authorizes a `redis.call` against the ACL rules of the script's user. Returns the error reply if it is denied.
pub fn authorize_script(
    permissions: &[u8],
    command: &Command,
    args: &Args<'_>,
    database: Database,
    default_map: &[u8],
) -> Option<Reply> {
    LAST.with_borrow_mut(|last| {
        if last.as_ref().is_none_or(|(text, _)| text != permissions) {
            let parsed = Permissions::parse("", &String::from_utf8_lossy(permissions));
            *last = parsed.ok().map(|parsed| (permissions.to_vec(), parsed));
        }
        let refusal = match last {
            Some((_, permissions)) => permissions.refuse(command, args, database, default_map)?,
            None => Refusal::Command(command.name.to_owned()),
        };
        Some(refusal.reply_to(command.name))
    })
}

/// Whether the rules allow a command. The last matching rule wins, and the default is to deny.
fn allows(rules: &[Rule], command: &Command, subcommand: &str) -> bool {
    let is_about = |which: &Commands| match which {
        Commands::All => true,
        Commands::Category(name) => command.categories(subcommand).any(|category| category == name),
        Commands::Command { name, subcommand: sub } => {
            *name == command.name && sub.as_ref().is_none_or(|sub| sub == subcommand)
        }
    };
    let decides = |rule: &Rule| match rule {
        Rule::Commands { allows, which } if is_about(which) => Some(*allows),
        _ => None,
    };
    rules.iter().rev().find_map(decides).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use mizuya_store::{commands::borrow_args, resp::inline};

    use super::*;

    /// The first word of the reply, or nothing if the request is allowed.
    fn refusal(rules: &str, request: &str) -> String {
        let args = inline::split(request.as_bytes()).unwrap();
        let args = borrow_args(&args);
        let command = command_table::lookup(&args).unwrap();
        match Permissions::parse("app", rules).unwrap().refuse(command, &args, Database::default(), b"default-map") {
            None => String::new(),
            Some(Refusal::Command(name)) => name,
            Some(refusal) => format!("{refusal:?}"),
        }
    }

    #[test]
    fn the_last_rule_about_a_command_decides() {
        for (rules, request, expected) in [
            ("~*", "GET a", "get"),
            ("~* +@read", "GET a", ""),
            ("~* +@read", "SET a 1", "set"),
            ("~* +@all -@dangerous", "FLUSHALL", "flushall"),
            ("~* +@all -@dangerous", "CLIENT LIST", "client|list"),
            ("~* +@all -@admin", "CLIENT KILL ID 1", "client|kill"),
            ("~* +@all -@dangerous", "CLIENT ID", ""),
            ("~* +@all -@dangerous", "CONFIG GET x", "config|get"),
            ("~* +@all -@dangerous", "ACL WHOAMI", ""),
            ("~* -@all +client|id", "CLIENT ID", ""),
            ("~* -@all +client|id", "CLIENT INFO", "client|info"),
            ("~* +@all -get +get", "GET a", ""),
        ] {
            assert_eq!(refusal(rules, request), expected, "{rules}: {request}");
        }
    }

    #[test]
    fn a_long_lease_needs_the_right_to_fill() {
        assert_eq!(refusal("~* +@read", "FETCH a LEASE 5000"), "");
        assert_eq!(refusal("~* +@read", "FETCH a LEASE 60000"), "fill");
        assert_eq!(refusal("%R~* +@all", "FETCH a LEASE 60000"), format!("{:?}", Refusal::Key(b"a".to_vec())));
        assert_eq!(refusal("~* +@all", "FETCH a LEASE 60000"), "");
    }

    #[test]
    fn every_database_of_a_request_must_be_allowed() {
        for (databases, request, refused) in [
            ("db=0", "GET a", None),
            ("db=0", "FLUSHDB", None),
            ("db=0", "SELECT 1", Some(1)),
            ("db=0", "MOVE a 2", Some(2)),
            ("db=0", "COPY a b DB 3", Some(3)),
            ("db=0,1", "FLUSHALL", Some(2)),
            ("db=0", "INVALIDATETAG t", Some(1)),
            ("db=1", "GET a", Some(0)),
            ("db=1", "DM.GET map a", Some(0)),
            ("db=1", "SELECT 1", None),
            ("resetdbs", "DBSIZE", Some(0)),
            ("db=1 alldbs", "FLUSHALL", None),
        ] {
            let expected = refused.map(|number: u8| format!("{:?}", Refusal::Database(number.to_string())));
            assert_eq!(
                refusal(&format!("~* +@all {databases}"), request),
                expected.unwrap_or_default(),
                "{databases}: {request}"
            );
        }
    }

    #[test]
    fn every_key_of_a_request_must_match_a_pattern() {
        let refused = |key: &str| format!("{:?}", Refusal::Key(key.as_bytes().to_vec()));
        for (rules, request, expected) in [
            ("+@all ~app:*", "MGET app:1 app:2", String::new()),
            ("+@all ~app:*", "MGET app:1 other", refused("other")),
            ("+@all ~app:*", "MSET app:1 other app:2 x", String::new()),
            ("+@all ~app:*", "DM.GET default-map app:1", String::new()),
            ("+@all ~app:*", "DM.GET sessions app:1", refused("sessions/app:1")),
            ("+@all ~sessions/*", "DM.PUT sessions app:1 x", String::new()),
            ("+@all %R~a", "GET a", String::new()),
            ("+@all %R~a", "SET a 1", refused("a")),
            ("+@all %W~a", "DEL a", String::new()),
            ("+@all %W~a", "GETDEL a", refused("a")),
            ("+@all %R~a %W~a", "INCR a", String::new()),
            ("+@all %R~a* %W~*", "INCR a", refused("a")),
            ("+@all %W~a", "SET a 1 EX 9", String::new()),
            ("+@all %W~a", "SET a 1 TAGS get", String::new()),
            ("+@all %W~a", "SET a 1 EX 9 get", refused("a")),
            ("+@all %W~a", "EXISTS a", String::new()),
            ("+@all %W~a", "WATCH a", String::new()),
            ("+@all %W~a", "WATCH a b", refused("b")),
            ("+@all %W~a", "TTL a", refused("a")),
            ("+@all %W~a", "STRLEN b", refused("b")),
            ("+@all ~* resetkeys ~b", "GET a", refused("a")),
            ("+@all ~*", "INVALIDATEPREFIX \"\"", String::new()),
            ("+@all -@dangerous ~*", "INVALIDATEPREFIX a", String::new()),
            ("+@all -@dangerous ~*", "INVALIDATEPREFIX \"\"", "AllKeys".to_owned()),
            ("+@all -flushdb ~*", "DM.DESTROY default-map", "flushdb".to_owned()),
            ("+@all -flushdb ~*", "DM.DESTROY carts", String::new()),
            ("+@all -flushall ~*", "INVALIDATETAG \"\"", "AllKeys".to_owned()),
            ("+@all ~app:*", "INVALIDATEPREFIX app:1", String::new()),
            ("+@all ~app:*", "INVALIDATEPREFIX ap", refused("ap")),
            ("+@all ~app:1 ~app:? ~app:\\*", "INVALIDATEPREFIX app:1", refused("app:1")),
        ] {
            assert_eq!(refusal(rules, request), expected, "{rules}: {request}");
        }
    }

    #[test]
    fn a_rule_can_name_each_command() {
        let names = mizuya_store::commands::command_table::all().iter().flat_map(|command| {
            let subcommands = command.subcommands.iter().map(|sub| format!("{}|{}", command.name, sub.name));
            subcommands.chain([command.name.to_owned()])
        });
        let unknown: Vec<_> = names.filter(|name| Permissions::parse("app", &format!("-{name}")).is_err()).collect();
        assert_eq!(unknown, [""; 0]);
    }
}
