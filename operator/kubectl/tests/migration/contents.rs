//! Reads and compares all keys of a server, with other commands than the plugin uses.

use std::{collections::BTreeMap, net::SocketAddr};

use mizuya_testkit::{Client, Reply, Words, parse, wait_until};

/// A node converts deadlines between two clocks, which it can't read at the same moment.
const TOLERANCE_MILLIS: u64 = 2000;

#[derive(Debug)]
pub struct Stored {
    kind: String,
    elements: Vec<String>,
    deadline: i64,
}

/// By database and key.
pub type Contents = BTreeMap<(u32, String), Stored>;

/// Sends one command from each line. None may fail.
#[track_caller]
pub fn run(client: &mut Client, lines: &str) {
    for commands in parse(lines).chunks(500) {
        for (command, reply) in commands.iter().zip(client.pipeline(commands)) {
            assert!(!reply.text.starts_with('-'), "{}: {reply:?}", command[0]);
        }
    }
}

/// Sends the lines for each number below `count`.
#[track_caller]
pub fn repeat(client: &mut Client, count: usize, lines: impl Fn(usize) -> String) {
    run(client, &(0..count).map(lines).collect::<Vec<_>>().join("\n"));
}

pub fn contents(address: SocketAddr) -> Contents {
    let mut client = Client::connect(address);
    let mut contents = Contents::new();
    for database in 0..16 {
        // A Redis Cluster has only one database.
        if client.ask_text(&format!("SELECT {database}")) != "+OK" {
            break;
        }
        for keys in client.ask_strings("KEYS *").chunks(200) {
            let for_each = |name: &str| keys.iter().map(|key| vec![name.to_owned(), key.clone()]).collect::<Vec<_>>();
            let kinds = client.pipeline(&for_each("TYPE"));
            let deadlines = client.pipeline(&for_each("PEXPIRETIME"));
            let reads: Vec<Words> = keys.iter().zip(&kinds).map(|(key, kind)| read(key, &kind.text)).collect();
            for (index, value) in client.pipeline(&reads).iter().enumerate() {
                let kind = kinds[index].text.clone();
                let deadline = deadlines[index].text[1..].parse().unwrap_or(i64::MIN);
                let stored = Stored { elements: elements(&kind, value), kind, deadline };
                contents.insert((database, keys[index].clone()), stored);
            }
        }
    }
    contents
}

fn read(key: &str, kind: &str) -> Words {
    let words: &[&str] = match kind {
        "+hash" => &["HGETALL", key],
        "+set" => &["SMEMBERS", key],
        "+zset" => &["ZRANGE", key, "0", "-1", "WITHSCORES"],
        "+list" => &["LRANGE", key, "0", "-1"],
        _ => &["GET", key],
    };
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn elements(kind: &str, value: &Reply) -> Vec<String> {
    let score = |pair: &[Reply]| format!("{} {:?}", pair[0].text, pair[1].string().parse::<f64>().unwrap());
    let mut elements: Vec<String> = match kind {
        "+hash" => value.items.chunks(2).map(|pair| format!("{} {}", pair[0].text, pair[1].text)).collect(),
        "+zset" => value.items.chunks(2).map(score).collect(),
        "+set" | "+list" => value.items.iter().map(|item| item.text.clone()).collect(),
        _ => vec![value.text.clone()],
    };
    if matches!(kind, "+hash" | "+set") {
        elements.sort();
    }
    elements
}

/// Describes the first difference.
pub fn difference(source: &Contents, target: &Contents) -> Option<String> {
    let is_equal = |source: &Stored, target: &Stored| {
        source.kind == target.kind
            && source.elements == target.elements
            && source.deadline.abs_diff(target.deadline) <= TOLERANCE_MILLIS
    };
    source.keys().chain(target.keys()).find_map(|key| match (source.get(key), target.get(key)) {
        (Some(source), Some(target)) if is_equal(source, target) => None,
        pair => Some(format!("{key:?}: {:.400}", format!("{pair:?}"))),
    })
}

#[track_caller]
pub fn assert_equal(source: SocketAddr, target: SocketAddr) {
    assert_eq!(difference(&contents(source), &contents(target)), None);
}

#[track_caller]
pub fn until_equal(source: SocketAddr, target: SocketAddr) {
    wait_until("the target equals the source", || difference(&contents(source), &contents(target)), Option::is_none);
}
