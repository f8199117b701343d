//! Every command for keys gets bad arguments, with missing keys and with values of each type, and must reply as Redis 8
//! does.
//!
//! Redis describes each command's syntax in `COMMAND DOCS`. From that, the test builds a request for each option, and
//! then replaces, drops and repeats each argument. So a new command is covered without a list.

use std::collections::BTreeSet;

use mizuya_store::commands::command_table::{self, Command, CommandId};
use mizuya_testkit::{Client, Cluster, Redis, Reply, Words, parse};

const BAD_VALUES: [&str; 14] = [
    "x",
    "",
    "-1",
    "0",
    "2",
    "1.5",
    "nan",
    "inf",
    "(",
    "[a",
    "u8",
    "9223372036854775807",
    "-9223372036854775808",
    "99999999999999999999",
];
/// Options that Redis got after the version that the cache reports, and that the cache refuses.
const NEWER_OPTIONS: [(&str, &[&str]); 3] = [
    ("bitop", &["ANDOR", "DIFF", "DIFF1", "ONE"]),
    ("delex set", &["IFDEQ", "IFDNE"]),
    ("zinter zinterstore zunion zunionstore", &["COUNT"]),
];
/// These commands must fail when Redis does, but may name another of the faults. The errors of hash field expiry differ
/// between versions of Redis, the cache's payloads are its own, and Redis checks the length of a SHA-1 first.
const OWN_WORDING: &str = "hexpire hexpireat hpexpire hpexpireat hgetex hsetex restore evalsha evalsha_ro";
/// Commands that create a value of each type, with the arguments after the key. Hashes and sets have one element,
/// because their order is undefined.
const VALUES: [&str; 5] = ["SET 12345", "RPUSH 1 2 1", "HSET 1 1", "SADD 1", "ZADD 1 1 2 2 3 3"];
/// For an existing key, the replies of these commands depend on chance, on the clock or on the server's encoding.
const NOT_COMPARABLE: &str = "dump memory object zrandmember";

/// Looks up a name in a map of RESP2.
fn field<'a>(map: &'a Reply, name: &str) -> Option<&'a Reply> {
    map.items.chunks(2).find(|pair| pair[0].string() == name).map(|pair| &pair[1])
}

fn arguments(description: &Reply) -> &[Reply] {
    field(description, "arguments").map_or(&[], |arguments| &arguments.items)
}

/// Returns the ways to write one argument, the shortest first.
fn spellings(argument: &Reply) -> Vec<Words> {
    let text = |name| field(argument, name).map(|value| value.string().to_owned());
    let values = match text("type").as_deref() {
        Some("oneof") => arguments(argument).iter().flat_map(spellings).collect(),
        Some("block") => forms(arguments(argument)),
        Some("pure-token") => vec![Vec::new()],
        Some("key") => vec![Vec::from_iter(text("name"))],
        _ => vec![vec!["1".to_owned()]],
    };
    let is_optional = field(argument, "flags").is_some_and(|flags| flags.items.iter().any(|it| it.text == "+optional"));
    let written = values.into_iter().map(|value| text("token").into_iter().chain(value).collect());
    is_optional.then(Vec::new).into_iter().chain(written).collect()
}

/// Returns the shortest sequence of these arguments, one sequence for each other spelling, and one with all options.
fn forms(arguments: &[Reply]) -> Vec<Words> {
    let spellings: Vec<_> = arguments.iter().map(spellings).collect();
    let shortest: Vec<Words> = spellings.iter().map(|all| all[0].clone()).collect();
    let mut forms = vec![shortest.concat()];
    for (at, all) in spellings.iter().enumerate() {
        forms.extend(
            all[1..].iter().map(|other| [shortest[..at].concat(), other.clone(), shortest[at + 1..].concat()].concat()),
        );
    }
    forms.push(spellings.iter().flat_map(|all| all.last().unwrap().clone()).collect());
    forms
}

fn mutations(form: &[String]) -> Vec<Words> {
    let mut all = vec![form.to_vec()];
    for at in 0..=form.len() {
        let (before, rest) = form.split_at(at);
        let after = rest.get(1..).unwrap_or_default();
        all.extend([before.to_vec(), [before, after].concat(), [form, rest].concat()]);
        all.push([before, &rest[..rest.len().min(1)], rest].concat());
        all.extend(BAD_VALUES.map(|bad| [before, &[bad.to_owned()], after].concat()));
    }
    all
}

/// Builds the requests for a command, or for a subcommand such as `object|freq`. Empty if Redis doesn't have it.
fn requests(name: &str, redis: &mut Client) -> Vec<Words> {
    let docs = redis.pipeline(&parse(&format!("COMMAND DOCS {name}"))).remove(0);
    let Some(description) = docs.items.get(1) else { return Vec::new() };
    let newer = NEWER_OPTIONS.iter().find(|(names, _)| names.split(' ').any(|known| known == name));
    let is_known = |form: &Words| newer.is_none_or(|(_, options)| !form.iter().any(|word| options.contains(&&**word)));
    let forms = forms(arguments(description)).into_iter().filter(is_known);
    let distinct: BTreeSet<Words> = forms.flat_map(|form| mutations(&form)).collect();
    distinct.into_iter().map(|words| name.split('|').map(str::to_owned).chain(words).collect()).collect()
}

/// Sends the requests. Before each, creates its keys with one of [`VALUES`], and after each, deletes whatever key it
/// may have left.
fn replies(client: &mut Client, command: &Command, requests: &[Words], value: Option<&str>) -> Vec<Reply> {
    let mut pipeline = Vec::new();
    let mut positions = Vec::new();
    for request in requests {
        if let Some(value) = value {
            for key in command.keys_in(request) {
                let mut words = parse(value).remove(0);
                words.insert(1, key.clone());
                pipeline.push(words);
            }
        }
        positions.push(pipeline.len());
        pipeline.extend([request.clone(), [&["DEL".to_owned()], &request[..]].concat()]);
    }
    let replies = client.pipeline(&pipeline);
    positions.into_iter().map(|at| replies[at].clone()).collect()
}

fn is_among(names: &str, command: &Command) -> bool {
    names.split(' ').any(|name| name == command.name)
}

/// Whether our error for an existing key is right, although Redis replies otherwise.
fn is_expected_difference(request: &[String], ours: &Reply) -> bool {
    match request[0].as_str() {
        // Redis also lists the newer options.
        "delex" => ours.text == "-ERR Invalid condition. Use IFEQ or IFNE",
        // Redis cuts the index to 32 bits, and overwrites another item.
        "lset" => ours.text == "-ERR index out of range" && request[2].parse::<i32>().is_err(),
        _ => false,
    }
}

/// Sends the requests of each command to a node and to Redis, once for each of the values.
fn assert_same_replies(commands: impl Iterator<Item = &'static Command>, values: &[Option<&str>]) {
    let cluster = Cluster::new(1).started();
    let redis = Redis::version_8();
    let mut ours = cluster.client(1);
    let mut theirs = redis.client();
    let mut compared = 0;
    let mut different = Vec::new();
    for command in commands {
        let subcommands = command.subcommands.iter().filter(|sub| sub.name != "help");
        let names = subcommands.map(|sub| format!("{}|{}", command.name, sub.name));
        let names = names.chain(command.subcommands.is_empty().then(|| command.name.to_owned()));
        let requests: Vec<_> = names.flat_map(|name| requests(&name, &mut theirs)).collect();
        for value in values {
            let expected = replies(&mut theirs, command, &requests, *value);
            let pairs = replies(&mut ours, command, &requests, *value).into_iter().zip(expected);
            for (request, (ours, theirs)) in requests.iter().zip(pairs) {
                let both_fail = ours.text.starts_with('-') && theirs.text.starts_with('-');
                if ours != theirs
                    && !(is_among(OWN_WORDING, command) && both_fail)
                    && !(value.is_some() && is_expected_difference(request, &ours))
                {
                    different
                        .push(format!("{request:?} after {value:?}\n    ours:   {ours:?}\n    theirs: {theirs:?}"));
                }
            }
        }
        compared += requests.len();
    }
    assert!(different.is_empty(), "{} replies differ:\n{}", different.len(), different.join("\n"));
    assert!(compared > 20_000, "only {compared} requests");
}

fn commands_for_keys() -> impl Iterator<Item = &'static Command> {
    command_table::all().iter().filter(|command| command.scope() != "none" && command.id != CommandId::Watch)
}

mod with_redis_8 {
    use super::*;

    #[test]
    #[ignore = "needs Redis 8"]
    fn bad_arguments_for_missing_keys_are_answered_as_redis_does() {
        assert_same_replies(commands_for_keys(), &[None]);
    }

    #[test]
    #[ignore = "needs Redis 8"]
    fn bad_arguments_for_values_of_each_type_are_answered_as_redis_does() {
        let commands = commands_for_keys().filter(|command| !is_among(NOT_COMPARABLE, command));
        assert_same_replies(commands, &VALUES.map(Some));
    }
}
