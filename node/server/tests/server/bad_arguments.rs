//! Every command for keys gets bad arguments while its keys are missing, and must reply as Redis 8 does.
//!
//! Redis describes each command's syntax in `COMMAND DOCS`. From that, the test builds a request for each option, and
//! then replaces, drops and repeats each argument. So a new command is covered without a list.

use std::collections::BTreeSet;

use mizuya_store::commands::command_table::{self, CommandId};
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

/// Sends the requests, and after each deletes whatever key it may have created.
fn replies(client: &mut Client, requests: &[Words]) -> Vec<Reply> {
    let with_cleanup = |request: &Words| [request.clone(), [&["DEL".to_owned()], &request[..]].concat()];
    client.pipeline(&requests.iter().flat_map(with_cleanup).collect::<Vec<_>>()).into_iter().step_by(2).collect()
}

mod with_redis_8 {
    use super::*;

    #[test]
    #[ignore = "needs Redis 8"]
    fn bad_arguments_for_missing_keys_are_answered_as_redis_does() {
        let cluster = Cluster::new(1).started();
        let redis = Redis::version_8();
        let mut ours = cluster.client(1);
        let mut theirs = redis.client();
        let mut compared = 0;
        let mut different = Vec::new();
        let is_for_keys =
            |command: &&command_table::Command| command.scope() != "none" && command.id != CommandId::Watch;
        for command in command_table::all().iter().filter(is_for_keys) {
            let subcommands = command.subcommands.iter().filter(|sub| sub.name != "help");
            let names = subcommands.map(|sub| format!("{}|{}", command.name, sub.name));
            let names = names.chain(command.subcommands.is_empty().then(|| command.name.to_owned()));
            let requests: Vec<_> = names.flat_map(|name| requests(&name, &mut theirs)).collect();
            let has_own_wording = OWN_WORDING.split(' ').any(|name| name == command.name);
            let pairs = replies(&mut ours, &requests).into_iter().zip(replies(&mut theirs, &requests));
            for (request, (ours, theirs)) in requests.iter().zip(pairs) {
                let both_fail = ours.text.starts_with('-') && theirs.text.starts_with('-');
                if ours != theirs && !(has_own_wording && both_fail) {
                    different.push(format!("{request:?}\n    ours:   {ours:?}\n    theirs: {theirs:?}"));
                }
            }
            compared += requests.len();
        }
        assert!(different.is_empty(), "{} of {compared} differ:\n{}", different.len(), different.join("\n"));
        assert!(compared > 20_000, "only {compared} requests");
    }
}
