//! A hash, a set, a sorted set and a counter with one hash tag, and their expected contents.
//!
//! Each element is added once and removed at most once, and no change is sent twice. So a change without a reply leaves
//! only its own element in doubt, however late it arrives. A script or transaction changes an element in all three
//! collections and counts it: in doubt or not, that element is in all of them or in none, and the counter agrees.

use crate::load::connection::{Command, Reply, args};
use anyhow::{Context, Result, bail, ensure};
use std::collections::{BTreeSet, VecDeque};

const ADD: &str = "redis.call('HSET', KEYS[1], ARGV[1], ARGV[1]) redis.call('SADD', KEYS[2], ARGV[1]) \
    redis.call('ZADD', KEYS[3], ARGV[1], ARGV[1]) return redis.call('INCR', KEYS[4])";
const REMOVE: &str = "redis.call('HDEL', KEYS[1], ARGV[1]) redis.call('SREM', KEYS[2], ARGV[1]) \
    redis.call('ZREM', KEYS[3], ARGV[1]) return redis.call('DECR', KEYS[4])";
const READ: &str = "return {redis.call('HGETALL', KEYS[1]), redis.call('SMEMBERS', KEYS[2]), \
    redis.call('ZRANGE', KEYS[3], 0, -1, 'WITHSCORES'), tonumber(redis.call('GET', KEYS[4]) or 0)}";

/// A number that is both a field and its value in the hash, and both a member and its score in the sorted set.
type Element = u64;

/// How the changes of an element are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Commands,
    Script,
    Transaction,
}

impl Method {
    fn of(element: Element) -> Self {
        match element % 3 {
            0 => Self::Commands,
            1 => Self::Script,
            _ => Self::Transaction,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ElementChange {
    Add(Element),
    Remove(Element),
}

#[derive(Debug)]
pub(super) struct Group {
    /// The keys of the hash, the set, the sorted set and the counter.
    keys: [String; 4],
    /// At this size, the oldest element is removed before another is added.
    size: usize,
    newest: Element,
    present: VecDeque<Element>,
    in_doubt: BTreeSet<Element>,
}

/// The group's contents in the cache at one moment.
#[derive(Debug)]
struct Snapshot {
    collections: [BTreeSet<Element>; 3],
    counter: i64,
}

impl Group {
    pub(super) fn new(tag: &str, size: usize) -> Self {
        let keys = ["hash", "set", "sorted-set", "counter"].map(|name| format!("{{{tag}}}:{name}"));
        Self { keys, size, newest: 0, present: VecDeque::new(), in_doubt: BTreeSet::new() }
    }

    /// The element of the change is in doubt until the change is acknowledged.
    pub(super) fn next_change(&mut self) -> ElementChange {
        if self.present.len() >= self.size
            && let Some(oldest) = self.present.pop_front()
        {
            self.in_doubt.insert(oldest);
            return ElementChange::Remove(oldest);
        }
        self.newest += 1;
        self.in_doubt.insert(self.newest);
        ElementChange::Add(self.newest)
    }

    pub(super) fn acknowledge(&mut self, change: ElementChange) {
        let (ElementChange::Add(element) | ElementChange::Remove(element)) = change;
        self.in_doubt.remove(&element);
        if matches!(change, ElementChange::Add(_)) {
            self.present.push_back(element);
        }
    }

    pub(super) fn changes_in_doubt(&self) -> usize {
        self.in_doubt.len()
    }

    pub(super) fn commands(&self, change: ElementChange) -> Vec<Command> {
        let [hash, set, sorted, counter] = &self.keys;
        let (ElementChange::Add(element) | ElementChange::Remove(element)) = change;
        let text = &element.to_string();
        let (script, count, commands) = match change {
            ElementChange::Add(_) => (
                ADD,
                "INCR",
                vec![args(["HSET", hash, text, text]), args(["SADD", set, text]), args(["ZADD", sorted, text, text])],
            ),
            ElementChange::Remove(_) => (
                REMOVE,
                "DECR",
                vec![args(["HDEL", hash, text]), args(["SREM", set, text]), args(["ZREM", sorted, text])],
            ),
        };
        match Method::of(element) {
            Method::Commands => commands,
            Method::Script => vec![args(["EVAL", script, "4", hash, set, sorted, counter, text])],
            Method::Transaction => {
                [vec![args(["MULTI"])], commands, vec![args([count, counter]), args(["EXEC"])]].concat()
            }
        }
    }

    /// Returns the command that reads the group for [`Self::check`].
    pub(super) fn read(&self) -> [&str; 7] {
        let [hash, set, sorted, counter] = &self.keys;
        ["EVAL", READ, "4", hash, set, sorted, counter]
    }

    pub(super) fn check(&self, reply: &Reply) -> Result<()> {
        self.compare(&Snapshot::parse(reply).with_context(|| format!("can't read {}", self.keys.join(", ")))?)
    }

    fn compare(&self, snapshot: &Snapshot) -> Result<()> {
        let present: BTreeSet<Element> = self.present.iter().copied().collect();
        for (key, found) in self.keys.iter().zip(&snapshot.collections) {
            if let Some(lost) = present.difference(found).next() {
                bail!("{key} has lost {lost}");
            }
            if let Some(removed) = found.difference(&present).find(|element| !self.in_doubt.contains(element)) {
                bail!("{key} has {removed}, which was removed");
            }
        }
        let is_atomic = |element: &&Element| Method::of(**element) != Method::Commands;
        let [hash, ..] = &snapshot.collections;
        for (key, found) in self.keys.iter().zip(&snapshot.collections).skip(1) {
            if let Some(half) = hash.symmetric_difference(found).find(is_atomic) {
                bail!("{key} and the hash differ in {half}: a {:?} was half applied", Method::of(*half));
            }
        }
        let counted = hash.iter().filter(is_atomic).count();
        ensure!(
            usize::try_from(snapshot.counter) == Ok(counted),
            "{} is {} instead of {counted}: a script or transaction was half applied, or twice",
            self.keys[3],
            snapshot.counter
        );
        Ok(())
    }
}

impl Snapshot {
    fn parse(reply: &Reply) -> Result<Self> {
        let Reply::Array(parts) = reply else { bail!("the reply is {reply:?}") };
        let [Reply::Array(hash), Reply::Array(set), Reply::Array(sorted), Reply::Integer(counter)] = parts.as_slice()
        else {
            bail!("the reply is {reply:?}");
        };
        Ok(Self { collections: [elements(hash, 2)?, elements(set, 1)?, elements(sorted, 2)?], counter: *counter })
    }
}

/// Parses a flat reply in which each element has `width` strings, such as a field and its value. An element's strings
/// must be equal.
fn elements(strings: &[Reply], width: usize) -> Result<BTreeSet<Element>> {
    let element = |strings: &[Reply]| match strings {
        [first @ Reply::BulkString(text), rest @ ..] if rest.iter().all(|other| other == first) => {
            Ok(str::from_utf8(text)?.parse()?)
        }
        _ => bail!("nobody wrote {strings:?}"),
    };
    strings.chunks(width).map(element).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks these contents against a history in which element 1 was removed, 2 is present, and the commands that add
    /// 3 and the script that adds 4 got no reply.
    fn verdict(collections: [&[Element]; 3], counter: i64) -> String {
        let mut group = Group::new("g", 2);
        for _ in 0..3 {
            let change = group.next_change();
            group.acknowledge(change);
        }
        group.next_change();
        group.next_change();
        let collections = collections.map(|elements| elements.iter().copied().collect());
        group.compare(&Snapshot { collections, counter }).map_or_else(|error| error.to_string(), |()| "ok".to_owned())
    }

    #[test]
    fn changes_without_a_reply_may_be_there_or_not() {
        assert_eq!(verdict([&[2], &[2], &[2]], 1), "ok");
        assert_eq!(verdict([&[2, 3, 4], &[2, 4], &[2, 4]], 2), "ok");
    }

    #[test]
    fn lost_changes_are_found() {
        assert_eq!(verdict([&[2], &[], &[2]], 1), "{g}:set has lost 2");
        assert_eq!(verdict([&[1, 2], &[1, 2], &[1, 2]], 2), "{g}:hash has 1, which was removed");
    }

    #[test]
    fn half_of_a_script_is_found() {
        assert!(verdict([&[2, 4], &[2, 4], &[2]], 2).contains("differ in 4"));
        assert!(verdict([&[2, 4], &[2, 4], &[2, 4]], 1).contains("is 1 instead of 2"));
    }
}
