//! Parses Redis ACL rules, such as `~app:* +@read +set -dbsize`.
//!
//! Rules apply in order, and a user starts with no permissions. Nodes evaluate the rules. The operator validates them,
//! and normalizes them ([`to_text`]), so that only a change of their meaning counts. Lines of `ACL LIST` can be copied
//! from Redis and Valkey: rules about features that this cache lacks have no effect, and rules whose meaning would
//! differ here are rejected.

use std::fmt;

use crate::credentials::hash_in_acl;

/// The categories of Redis 7. Some have no command here.
pub const CATEGORIES: &[&str] = &[
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// Categories of Redis modules, which have no commands here.
const MODULE_CATEGORIES: &[&str] = &["bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];
/// The commands and subcommands of this cache, and those in `COMMAND LIST` of Redis 8.8 and Valkey 9.1.
const COMMAND_NAMES: &str = include_str!("command_names.txt");
/// The number of databases, as in Redis by default.
const DATABASES: u8 = 16;
/// Rules of a user that may do nothing.
pub const NOTHING: &str = "-@all";
/// Rules of a user that may do everything.
pub(crate) const EVERYTHING: &str = "~* &* +@all";

/// One word of the rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// `+get`, `-@dangerous`, `allcommands`: allows or forbids commands.
    Commands {
        /// True for `+`, false for `-`.
        allows: bool,
        /// The commands that the rule applies to.
        which: Commands,
    },
    /// `~app:*`: allows the keys that match this pattern.
    Keys {
        /// A glob pattern, as in `SCAN … MATCH`.
        pattern: String,
        /// Allows reads; false for `%W~…`.
        reads: bool,
        /// Allows writes; false for `%R~…`.
        writes: bool,
    },
    /// `resetkeys`: forbids all keys.
    ResetKeys,
    /// `&news:*`: allows the pub/sub channels that match this pattern.
    Channels(String),
    /// `resetchannels`: forbids all channels.
    ResetChannels,
    /// `db=0,1`, `resetdbs`: allows only the listed databases. `None` stands for `alldbs`.
    Databases(Option<Vec<u8>>),
}

/// The commands that a rule is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Commands {
    /// Every command.
    All,
    /// A category, without its `@`.
    Category(String),
    /// One command, or one subcommand.
    Command {
        /// In lower case.
        name: String,
        /// In lower case. `None` stands for all subcommands.
        subcommand: Option<String>,
    },
}

/// One parsed word of an ACL line.
enum Word {
    Rule(Rule),
    /// `on`, `off`: enables or disables the user. The last occurrence wins.
    Enables(bool),
    /// The rule concerns a feature that this cache doesn't have, such as modules.
    WithoutEffect,
}

/// Parses the rules of one user. They may begin with `user` and its name, as in `ACL LIST`. The error says what to
/// write instead.
pub fn parse(user: &str, rules: &str) -> Result<Vec<Rule>, String> {
    let mut words = rules.split_whitespace().peekable();
    if words.next_if(|word| word.eq_ignore_ascii_case("user")).is_some() {
        let name = words.next().unwrap_or_default();
        if name != user {
            return Err(format!("these are the rules of user '{name}': write them under that name"));
        }
    }
    let mut parsed = Vec::new();
    let mut is_enabled = true;
    for word in words {
        match parse_word(word)? {
            Word::Rule(rule) => parsed.push(rule),
            Word::Enables(enables) => is_enabled = enables,
            Word::WithoutEffect => {}
        }
    }
    Ok(if is_enabled { parsed } else { Vec::new() })
}

/// Whether these rules disable their user, however invalid their other words are.
pub(crate) fn is_off(rules: &str) -> bool {
    let enables = |word| if let Ok(Word::Enables(enables)) = parse_word(word) { Some(enables) } else { None };
    rules.split_whitespace().rev().find_map(enables) == Some(false)
}

/// Whether some rule allows commands, and no later rule forbids all.
pub fn allow_any_command(rules: &[Rule]) -> bool {
    let forbids_all = Rule::Commands { allows: false, which: Commands::All };
    let mut effective = rules.iter().rev().take_while(|rule| **rule != forbids_all);
    effective.any(|rule| matches!(rule, Rule::Commands { allows: true, .. }))
}

/// Formats rules in the syntax that every node version understands.
pub fn to_text(rules: &[Rule]) -> String {
    if rules.is_empty() {
        return NOTHING.to_owned();
    }
    rules.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Commands { allows, which } => {
                f.write_str(if *allows { "+" } else { "-" })?;
                match which {
                    Commands::All => f.write_str("@all"),
                    Commands::Category(name) => write!(f, "@{name}"),
                    Commands::Command { name, subcommand: None } => f.write_str(name),
                    Commands::Command { name, subcommand: Some(sub) } => write!(f, "{name}|{sub}"),
                }
            }
            Self::Keys { pattern, reads: true, writes: false } => write!(f, "%R~{pattern}"),
            Self::Keys { pattern, reads: false, .. } => write!(f, "%W~{pattern}"),
            Self::Keys { pattern, .. } => write!(f, "~{pattern}"),
            Self::ResetKeys => f.write_str("resetkeys"),
            Self::Channels(pattern) => write!(f, "&{pattern}"),
            Self::ResetChannels => f.write_str("resetchannels"),
            Self::Databases(None) => f.write_str("alldbs"),
            Self::Databases(Some(numbers)) if numbers.is_empty() => f.write_str("resetdbs"),
            Self::Databases(Some(numbers)) => {
                write!(f, "db={}", numbers.iter().map(u8::to_string).collect::<Vec<_>>().join(","))
            }
        }
    }
}

fn parse_word(word: &str) -> Result<Word, String> {
    let keys = |pattern: &str, reads, writes| Ok(Word::Rule(Rule::Keys { pattern: pattern.to_owned(), reads, writes }));
    let commands = |allows, which| Ok(Word::Rule(Rule::Commands { allows, which }));
    let lower = word.to_ascii_lowercase();
    match lower.as_str() {
        "on" | "off" => return Ok(Word::Enables(lower == "on")),
        "allcommands" => return commands(true, Commands::All),
        "nocommands" => return commands(false, Commands::All),
        "allkeys" => return keys("*", true, true),
        "resetkeys" => return Ok(Word::Rule(Rule::ResetKeys)),
        "alldbs" => return Ok(Word::Rule(Rule::Databases(None))),
        "resetdbs" => return Ok(Word::Rule(Rule::Databases(Some(Vec::new())))),
        "allchannels" => return Ok(Word::Rule(Rule::Channels("*".to_owned()))),
        "resetchannels" => return Ok(Word::Rule(Rule::ResetChannels)),
        "clearselectors" | "sanitize-payload" | "skip-sanitize-payload" => return Ok(Word::WithoutEffect),
        "nopass" => {
            return Err(
                "'nopass' would let everybody log in as this user: remove the word and give the user a password. \
                        auth.allowAnonymous lets clients without a password be the user default"
                    .to_owned(),
            );
        }
        _ => {}
    }
    if let Some(databases) = lower.strip_prefix("db=") {
        let numbers = databases.split(',').map(|number| number.parse().ok().filter(|number| *number < DATABASES));
        let numbers = numbers
            .collect::<Option<_>>()
            .ok_or_else(|| format!("'{word}' must list numbers from 0 to 15, as in db=0,1"))?;
        return Ok(Word::Rule(Rule::Databases(Some(numbers))));
    }
    match word.as_bytes().first() {
        Some(b'~') => keys(&word[1..], true, true),
        Some(b'&') => Ok(Word::Rule(Rule::Channels(word[1..].to_owned()))),
        Some(b'%') => match word[1..].split_once('~') {
            Some((access, pattern)) if ["R", "W", "RW", "WR"].contains(&access.to_ascii_uppercase().as_str()) => {
                let access = access.to_ascii_uppercase();
                keys(pattern, access.contains('R'), access.contains('W'))
            }
            _ => Err(format!("'{word}' must begin with %R~, %W~ or %RW~")),
        },
        Some(sign @ (b'+' | b'-')) => match lower[1..].strip_prefix('@') {
            Some(category) if MODULE_CATEGORIES.contains(&category) => Ok(Word::WithoutEffect),
            _ => commands(*sign == b'+', parse_commands(&lower[1..], word)?),
        },
        // Ignore password hashes: passwords come only from the user's Secret or file.
        Some(b'#') if hash_in_acl(word.as_bytes()).is_some() => Ok(Word::WithoutEffect),
        Some(b'>' | b'<' | b'#' | b'!') => {
            Err("passwords belong in the Secret or file of the user, not in its rules".to_owned())
        }
        Some(b'(') => {
            Err(format!("'{word}' begins an ACL selector, which is not supported: use a second user for its rules"))
        }
        _ => Err(format!("'{word}' is not an ACL rule; use rules such as ~app:*, +@read, +set or -@dangerous")),
    }
}

/// Whether this cache, Redis or Valkey has the command, or the `command|subcommand`. Other names with a dot may be
/// those of modules.
fn is_known_command(name: &str) -> bool {
    let module = name.split_once('.').map(|(module, _)| module);
    COMMAND_NAMES.split_whitespace().any(|known| known == name)
        || module.is_some_and(|module| !["", "dm", "cluster"].contains(&module))
}

fn unknown_command(name: &str, word: &str) -> String {
    let close = COMMAND_NAMES.split_whitespace().filter(|known| strsim::osa_distance(name, known) == 1);
    let close: Vec<_> = close.map(|known| format!("{}{known}", &word[..1])).collect();
    let guess = if close.is_empty() { String::new() } else { format!("; did you mean {}?", close.join(" or ")) };
    format!("'{word}' is not a known command, so the rule would have no effect{guess}")
}

fn parse_commands(name: &str, word: &str) -> Result<Commands, String> {
    if let Some(category) = name.strip_prefix('@') {
        return match category {
            "all" => Ok(Commands::All),
            _ if CATEGORIES.contains(&category) => Ok(Commands::Category(category.to_owned())),
            _ => Err(format!("'{word}' is not an ACL category; the categories are {}", CATEGORIES.join(", "))),
        };
    }
    if !is_known_command(name) {
        return Err(unknown_command(name, word));
    }
    let (name, subcommand) = name.split_once('|').map_or((name, None), |(name, sub)| (name, Some(sub.to_owned())));
    Ok(Commands::Command { name: name.to_owned(), subcommand })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "#16367aacb67a4a017c8da8ab95682ccb390863780f7114dda0a0e0c55644c7c4";

    #[test]
    fn rules_are_those_of_redis() {
        let command = |name: &str, sub: Option<&str>| Commands::Command {
            name: name.to_owned(),
            subcommand: sub.map(str::to_owned),
        };
        let keys = |pattern: &str, reads, writes| Rule::Keys { pattern: pattern.to_owned(), reads, writes };
        let commands = |allows, which| Rule::Commands { allows, which };
        let text = "~App:* %R~b %rw~c %w~d resetkeys allkeys +@ALL -@write +GET -client|list nocommands &x allchannels";
        let parsed = parse("app", text).unwrap();
        assert_eq!(
            parsed,
            [
                keys("App:*", true, true),
                keys("b", true, false),
                keys("c", true, true),
                keys("d", false, true),
                Rule::ResetKeys,
                keys("*", true, true),
                commands(true, Commands::All),
                commands(false, Commands::Category("write".to_owned())),
                commands(true, command("get", None)),
                commands(false, command("client", Some("list"))),
                commands(false, Commands::All),
                Rule::Channels("x".to_owned()),
                Rule::Channels("*".to_owned()),
            ]
        );
        assert_eq!(to_text(&parsed), "~App:* %R~b ~c %W~d resetkeys ~* +@all -@write +get -client|list -@all &x &*");
        assert_eq!(parse("app", &to_text(&parsed)).unwrap(), parsed);
    }

    #[test]
    fn lines_of_acl_list_are_accepted() {
        for (line, rules) in [
            // Redis 6, 7 and 8, Valkey 8 and 9.
            (format!("user shop on {HASH} ~shop:* +@read"), "~shop:* +@read"),
            (
                format!("user shop on {HASH} ~shop:* %R~x resetchannels &news -@all +@read +config|get -keys"),
                "~shop:* %R~x resetchannels &news -@all +@read +config|get -keys",
            ),
            (format!("user shop on sanitize-payload {HASH} ~* &* +@all -@search -@json"), "~* &* +@all"),
            (format!("user shop on {HASH} {HASH} ~* &* alldbs +@all"), "~* &* alldbs +@all"),
            (format!("on {HASH} ~* db=0,1 +@all"), "~* db=0,1 +@all"),
            ("user shop off sanitize-payload resetchannels -@all".to_owned(), NOTHING),
            (format!("user shop off {HASH} ~* &* +@all"), NOTHING),
            ("off ~* +@all on".to_owned(), "~* +@all"),
        ] {
            assert_eq!(parse("shop", &line).map(|rules| to_text(&rules)).as_deref(), Ok(rules), "{line}");
        }
    }

    #[test]
    fn an_error_says_what_to_write() {
        for (rules, error) in [
            ("~* +@reads", "'+@reads' is not an ACL category; the categories are keyspace, read"),
            (
                "~* +@all -flushal",
                "'-flushal' is not a known command, so the rule would have no effect; did you mean -flushall?",
            ),
            ("~* +@all -hkeys -KYES", "'-KYES' is not a known command"),
            ("~* +@all -xadd -json.set -dell", "'-dell' is not a known command"),
            ("~* +@all -config|sett", "'-config|sett' is not a known command"),
            ("~* +@all -select|1", "'-select|1' is not a known command"),
            ("~* +dm.putt", "'+dm.putt' is not a known command"),
            (">secret", "passwords belong in the Secret"),
            ("#secret", "passwords belong in the Secret"),
            ("user default on ~* +@all", "these are the rules of user 'default'"),
            ("on nopass ~* &* +@all", "'nopass' would let everybody log in"),
            ("on ~* db=16 +@all", "'db=16' must list numbers from 0 to 15"),
            ("on -@all (~a resetchannels -@all +get)", "'(~a' begins an ACL selector"),
            ("reset", "'reset' is not an ACL rule; use rules such as"),
            ("%X~a", "'%X~a' must begin with %R~"),
            ("+", "'+' is not a known command"),
            ("+client|", "'+client|' is not a known command"),
        ] {
            let found = parse("app", rules).unwrap_err();
            assert!(found.starts_with(error) && !found.contains("secret"), "{rules}: {found}");
        }
    }
}
