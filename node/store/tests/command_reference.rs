//! The tables in `docs/commands.md` are generated from the command table. `make generate` writes them.

#![allow(missing_docs, clippy::unwrap_used)]

use std::{env, fmt::Write, fs};

use mizuya_store::commands::command_table::{self, Command};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/commands.md");
const HEADER: &str = "| command | keys | ACL categories | notes |\n|---|---|---|---|\n";
const MISSING_HEADER: &str = "
## Missing commands

These commands of Redis 8.8 are not supported. Their error replies include the advice below.

| commands | advice |
|---|---|
";
const REDIS_COMMANDS: &str = include_str!("redis_commands.txt");

fn note(command: &Command) -> &'static str {
    match command.name {
        "delex" => "As in Redis 8, without the conditions on digests.",
        "asking" | "cluster" | "readonly" | "readwrite" => "Only with [`redisCluster`](clients.md#cluster-mode).",
        "role" => "Always `master`, without replicas.",
        "randomkey" => "Asks every partition.",
        "wait" => {
            "Waits for the connection's earlier commands, so it is a [barrier](#pipelines). An acknowledged write is on its replicas already."
        }
        "acl" => "Users are changed in the CacheCluster: see [security](security.md).",
        _ if command.names_map() => "For [Olric's clients](olric.md).",
        "cluster.members" | "cluster.routingtable" | "stats" => "For [Olric's clients](olric.md).",
        "dump" => "The format is not that of Redis: see [migration](migration.md#other-tools).",
        "restore" => "Takes only the format of this `DUMP`. `IDLETIME` and `FREQ` don't change the eviction order.",
        "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "script" => "See [scripts](#scripts).",
        "exec" | "multi" | "watch" => "See [transactions](#transactions).",
        "fetch" | "fill" | "fillrelease" | "fillrenew" => "Not in Redis: see [FETCH](fetch.md).",
        "hexpire" | "hexpireat" | "hexpiretime" | "hgetdel" | "hgetex" | "hpersist" | "hpexpire" | "hpexpireat"
        | "hpexpiretime" | "hpttl" | "hsetex" | "httl" => "As in Redis 8.",
        "hrandfield" | "srandmember" | "zrandmember" => "A negative count goes down to -10,000.",
        "activity" => "Not in Redis: see [activity](activity.md#all-of-it-as-json).",
        "client" | "hotkeys" | "info" | "latency" | "slowlog" => "About the [whole cache](activity.md).",
        "object" => "`IDLETIME` is refused, as in Redis under LFU. See [hot keys](activity.md#hot-keys).",
        "invalidate" | "invalidateprefix" | "invalidatetag" => {
            "Not in Redis: see [invalidation](invalidation.md). For all databases."
        }
        "keys" => "Replies with up to 32 MiB. Other clients get their turn meanwhile.",
        "memory" => {
            "`USAGE key ELEMENTS` counts a collection's elements. For `PLAIN`, see [compression](compression.md)."
        }
        "prefetch" => "Not in Redis: loads up to 1,000 rows, and replies how many exist. See [loads](loads.md).",
        _ if command.categories("").any(|category| category == "pubsub") => "See [pub/sub](pubsub.md).",
        _ if command.spans_slots_in_steps() => "See [several keys](#several-keys).",
        "select" => "0 to 15.",
        "set" => "Also takes `IFEQ`, `IFNE` and [`TAGS`](invalidation.md#keys-that-depend-on-several-things-tags).",
        _ => "",
    }
}

/// Lists the Redis commands that the command table lacks, with one row for each piece of advice.
fn missing_commands() -> String {
    let mut rows: Vec<(String, Vec<String>)> = Vec::new();
    for name in REDIS_COMMANDS.lines().filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace) {
        let words: Vec<&[u8]> = name.split('|').map(str::as_bytes).collect();
        // A missing command is listed once, without its subcommands.
        if words.len() > 1 && command_table::find(words[0]).is_none() {
            continue;
        }
        let Err(error) = command_table::lookup(&words) else { continue };
        let Some(text) = error.command_error().filter(|text| text.starts_with("ERR unknown")) else { continue };
        assert!(text.contains("': "), "the error for {name} has no advice: {text}");
        let (_, advice) = text.split_once("': ").unwrap();
        let cell = format!("`{}`", name.replace('|', " ").to_uppercase());
        match rows.iter_mut().find(|row| row.0 == advice) {
            Some((_, cells)) => cells.push(cell),
            None => rows.push((advice.to_owned(), vec![cell])),
        }
    }
    let mut table = MISSING_HEADER.to_owned();
    for (advice, cells) in rows {
        writeln!(table, "| {} | {advice} |", cells.join(", ")).unwrap();
    }
    table
}

#[test]
fn the_documentation_has_the_table_of_all_commands() {
    let page = fs::read_to_string(PAGE).unwrap();
    let mut generated = page.split(HEADER).next().unwrap().to_owned() + HEADER;
    for command in command_table::all() {
        let categories = command.categories("").collect::<Vec<_>>().join(", ");
        let subcommands: Vec<_> =
            command.subcommands.iter().map(|sub| format!("`{}`", sub.name.to_uppercase())).collect();
        let notes = if subcommands.is_empty() {
            note(command).to_owned()
        } else {
            format!("{}. {}", subcommands.join(", "), note(command))
        };
        writeln!(
            generated,
            "| `{}` | {} | {categories} | {} |",
            command.name.to_uppercase(),
            command.scope(),
            notes.trim_end()
        )
        .unwrap();
    }
    generated.push_str(&missing_commands());
    if env::var_os("GENERATE").is_some() {
        fs::write(PAGE, generated).unwrap();
    } else {
        assert!(page == generated, "docs/commands.md is outdated: run `make generate`");
    }
}
