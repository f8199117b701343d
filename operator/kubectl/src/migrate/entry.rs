//! A key's value and deadlines: how two of them compare, and which commands write one.

use std::{collections::BTreeMap, time::Duration};

use redis::{Cmd, cmd};

use super::fault::Fault;

/// Limits of one command that adds elements.
const CHUNK_ELEMENTS: usize = 500;
const CHUNK_BYTES: usize = 256 << 10;

/// Unix time in milliseconds, on the clock of this machine. Each side converts it from and to its own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnixMillis(pub(super) i64);

/// How far a server's clock is ahead of this machine's, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ClockOffset(pub(super) i64);

impl ClockOffset {
    pub(super) fn to_local(self, server_time: i64) -> UnixMillis {
        UnixMillis(server_time.saturating_sub(self.0))
    }

    fn to_server(self, time: UnixMillis) -> i64 {
        time.0.saturating_add(self.0)
    }
}

/// The value of a hash's field, or the score of a sorted set's member. Empty in a set.
#[derive(Clone, Debug, Default)]
pub(super) struct Element {
    pub(super) value: Vec<u8>,
    pub(super) deadline: Option<UnixMillis>,
}

pub(super) type Elements = BTreeMap<Vec<u8>, Element>;

#[derive(Clone, Debug)]
pub(super) enum Content {
    String(Vec<u8>),
    List(Vec<Vec<u8>>),
    Hash(Elements),
    Set(Elements),
    SortedSet(Elements),
}

impl Content {
    /// Returns an empty value of the type in a reply to `TYPE`.
    pub(super) fn empty(type_name: &str) -> Option<Self> {
        match type_name {
            "string" => Some(Self::String(Vec::new())),
            "list" => Some(Self::List(Vec::new())),
            "hash" => Some(Self::Hash(Elements::new())),
            "set" => Some(Self::Set(Elements::new())),
            "zset" => Some(Self::SortedSet(Elements::new())),
            _ => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) content: Content,
    pub(super) deadline: Option<UnixMillis>,
}

impl Entry {
    /// Returns when the key disappears, which a hash also does with its last field.
    fn end(&self) -> Option<UnixMillis> {
        let Content::Hash(fields) = &self.content else { return self.deadline };
        let last_field = fields.values().try_fold(UnixMillis(0), |last, field| Some(last.max(field.deadline?)));
        self.deadline.into_iter().chain(last_field).min()
    }

    /// Returns the length of the longest argument that [`Self::write`] needs besides the key.
    pub(super) fn longest_argument(&self) -> usize {
        match &self.content {
            Content::String(value) => value.len(),
            Content::List(items) => items.iter().map(Vec::len).max().unwrap_or(0),
            Content::Hash(elements) | Content::Set(elements) | Content::SortedSet(elements) => {
                elements.iter().map(|(name, element)| name.len().max(element.value.len())).max().unwrap_or(0)
            }
        }
    }

    /// Returns the commands that replace whatever `key` holds, so they can be repeated as a whole.
    pub(super) fn write(&self, key: &[u8], clock: ClockOffset) -> Vec<Cmd> {
        let mut commands = match &self.content {
            Content::String(value) => vec![cmd("SET").arg(key).arg(value).clone()],
            Content::List(items) => rebuild("RPUSH", key, items.iter().map(|item| [&item[..]])),
            Content::Set(members) => rebuild("SADD", key, members.keys().map(|member| [&member[..]])),
            Content::Hash(fields) => {
                rebuild("HSET", key, fields.iter().map(|(name, field)| [&name[..], &field.value[..]]))
            }
            Content::SortedSet(members) => {
                rebuild("ZADD", key, members.iter().map(|(name, score)| [&score.value[..], &name[..]]))
            }
        };
        commands.push(match self.deadline {
            Some(deadline) => cmd("PEXPIREAT").arg(key).arg(clock.to_server(deadline)).clone(),
            // A cache with `defaultTtl` has given the key a TTL.
            None => cmd("PERSIST").arg(key).clone(),
        });
        if let Content::Hash(fields) = &self.content {
            commands.extend(fields.iter().filter_map(|(name, field)| {
                let deadline = clock.to_server(field.deadline?);
                Some(cmd("HPEXPIREAT").arg(key).arg(deadline).arg("FIELDS").arg(1).arg(name).clone())
            }));
        }
        commands
    }
}

/// Deletes a collection, and adds its elements in chunks.
fn rebuild<'a, const N: usize>(add: &str, key: &[u8], elements: impl Iterator<Item = [&'a [u8]; N]>) -> Vec<Cmd> {
    let mut commands = vec![cmd("DEL").arg(key).clone()];
    let mut elements = elements.peekable();
    while elements.peek().is_some() {
        let mut command = cmd(add);
        command.arg(key);
        let mut bytes = 0;
        for _ in 0..CHUNK_ELEMENTS {
            let length = |element: &[&[u8]; N]| element.iter().map(|part| part.len()).sum::<usize>();
            let fits = |element: &[&[u8]; N]| bytes == 0 || bytes + length(element) <= CHUNK_BYTES;
            let Some(element) = elements.next_if(fits) else { break };
            bytes += length(&element);
            command.arg(&element[..]);
        }
        commands.push(command);
    }
    commands
}

/// How a rule of the target may shorten the TTL of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shortening {
    pub(super) jitter_percent: i64,
    /// `None` if the value is no negative entry.
    pub(super) negative_ttl: Option<Duration>,
}

impl Shortening {
    /// Returns the earliest deadline that the rule can give a copy that was written at `written` or later.
    fn earliest(self, original: Option<UnixMillis>, written: UnixMillis) -> Option<UnixMillis> {
        let jitter = |deadline: UnixMillis| {
            (deadline.0.saturating_sub(written.0).max(0) / 100).saturating_mul(self.jitter_percent)
        };
        let jittered = original.map(|deadline| UnixMillis(deadline.0.saturating_sub(jitter(deadline))));
        let negative = self.negative_ttl.map(|ttl| UnixMillis(written.0 + ttl.as_millis() as i64));
        jittered.into_iter().chain(negative).min()
    }
}

/// The differences that a comparison accepts, because the servers' read times and clocks differ.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    /// A time after both entries were read.
    pub(super) now: UnixMillis,
    /// Deadlines may differ by this much, and what expires within this time may be missing on one side.
    pub(super) millis: i64,
    pub(super) shortening: Shortening,
    /// When the migration started. A copy from before is written again if a rule has shortened it further.
    pub(super) started: UnixMillis,
}

impl Tolerance {
    /// Whether a rule can have ended the copy. Otherwise a missing copy was evicted.
    pub(super) fn may_have_ended(self, original: &Entry) -> bool {
        original.deadline.is_some() && self.is_due(self.shortening.earliest(original.deadline, self.started))
    }

    pub(super) fn difference(self, source: Option<&Entry>, target: Option<&Entry>) -> Option<Fault> {
        let (source, target) = match (source, target) {
            (None, None) => return None,
            (Some(source), None) => return (!self.is_due(source.end())).then_some(Fault::Missing),
            (None, Some(target)) => return (!self.is_due(target.end())).then_some(Fault::Extra),
            (Some(source), Some(target)) => (source, target),
        };
        let of_content = match (&source.content, &target.content) {
            (Content::String(source), Content::String(target)) => (source != target).then_some(Fault::Value),
            (Content::List(source), Content::List(target)) => (source != target).then_some(Fault::Value),
            (Content::Hash(source), Content::Hash(target))
            | (Content::Set(source), Content::Set(target))
            | (Content::SortedSet(source), Content::SortedSet(target)) => self.of_elements(source, target),
            _ => Some(Fault::Value),
        };
        of_content.or_else(|| self.of_deadlines(source.deadline, target.deadline))
    }

    fn of_elements(self, source: &Elements, target: &Elements) -> Option<Fault> {
        if target.iter().any(|(name, element)| !source.contains_key(name) && !self.is_due(element.deadline)) {
            return Some(Fault::Value);
        }
        source.iter().find_map(|(name, element)| match target.get(name) {
            Some(copy) if copy.value == element.value => self.of_deadlines(element.deadline, copy.deadline),
            None if self.is_due(element.deadline) => None,
            _ => Some(Fault::Value),
        })
    }

    fn of_deadlines(self, source: Option<UnixMillis>, target: Option<UnixMillis>) -> Option<Fault> {
        let is_accepted = match (source, target) {
            (None, None) => true,
            (Some(source), Some(target)) if source.0.abs_diff(target.0) <= self.millis as u64 => true,
            (_, Some(target)) => {
                let earliest = self.shortening.earliest(source, self.started);
                earliest.is_some_and(|earliest| earliest.0.saturating_sub(self.millis) <= target.0)
                    && source.is_none_or(|source| target < source)
            }
            (Some(_), None) => false,
        };
        (!is_accepted).then_some(Fault::Ttl)
    }

    fn is_due(self, deadline: Option<UnixMillis>) -> bool {
        deadline.is_some_and(|deadline| deadline.0 <= self.now.0 + self.millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: Tolerance = Tolerance {
        now: UnixMillis(100),
        millis: 10,
        shortening: Shortening { jitter_percent: 0, negative_ttl: None },
        started: UnixMillis(0),
    };

    fn string(value: &str, deadline: Option<i64>) -> Entry {
        Entry { content: Content::String(value.into()), deadline: deadline.map(UnixMillis) }
    }

    fn hash(fields: &[(&str, Option<i64>)]) -> Entry {
        let field = |deadline: Option<i64>| Element { value: b"v".into(), deadline: deadline.map(UnixMillis) };
        let fields = fields.iter().map(|(name, deadline)| (name.as_bytes().to_vec(), field(*deadline)));
        Entry { content: Content::Hash(fields.collect()), deadline: None }
    }

    #[test]
    fn only_what_is_about_to_expire_may_differ() {
        for (source, target, expected) in [
            (Some(string("a", Some(500))), Some(string("a", Some(510))), None),
            (Some(string("a", Some(500))), Some(string("a", Some(489))), Some(Fault::Ttl)),
            (Some(string("a", Some(500))), Some(string("a", None)), Some(Fault::Ttl)),
            (Some(string("a", None)), Some(string("a", Some(500))), Some(Fault::Ttl)),
            (Some(string("a", None)), Some(string("b", None)), Some(Fault::Value)),
            (Some(string("a", None)), Some(hash(&[("a", None)])), Some(Fault::Value)),
            (Some(string("a", Some(110))), None, None),
            (Some(string("a", Some(111))), None, Some(Fault::Missing)),
            (None, Some(string("a", Some(90))), None),
            (None, Some(string("", None)), Some(Fault::Extra)),
            (Some(hash(&[("a", None), ("b", Some(105))])), Some(hash(&[("a", None), ("c", Some(105))])), None),
            (Some(hash(&[("a", None)])), Some(hash(&[("a", None), ("b", None)])), Some(Fault::Value)),
            (Some(hash(&[("a", None), ("b", None)])), Some(hash(&[("a", None)])), Some(Fault::Value)),
            (Some(hash(&[("a", Some(500))])), Some(hash(&[("a", None)])), Some(Fault::Ttl)),
            (Some(hash(&[("a", Some(105))])), None, None),
            (Some(hash(&[("a", Some(105)), ("b", None)])), None, Some(Fault::Missing)),
        ] {
            assert_eq!(TOLERANCE.difference(source.as_ref(), target.as_ref()), expected, "{source:?} {target:?}");
        }
    }

    #[test]
    fn a_ttl_may_be_only_as_much_shorter_as_a_rule_explains() {
        let jitter = Shortening { jitter_percent: 50, negative_ttl: None };
        let negative = Shortening { jitter_percent: 0, negative_ttl: Some(Duration::from_millis(200)) };
        for (shortening, source, target, is_accepted) in [
            (jitter, Some(500), Some(250), true),
            (jitter, Some(500), Some(200), false),
            (jitter, Some(500), Some(600), false),
            (jitter, Some(500), None, false),
            (jitter, None, Some(500), false),
            (negative, None, Some(200), true),
            (negative, Some(500), Some(150), false),
        ] {
            let tolerance = Tolerance { shortening, ..TOLERANCE };
            let difference = tolerance.difference(Some(&string("a", source)), Some(&string("a", target)));
            assert_eq!(difference.is_none(), is_accepted, "{shortening:?} {source:?} {target:?}");
        }
    }

    #[test]
    fn jitter_excuses_only_a_missing_key_that_it_can_have_ended() {
        let tolerance = Tolerance { shortening: Shortening { jitter_percent: 90, negative_ttl: None }, ..TOLERANCE };
        let is_excused = |deadline| tolerance.may_have_ended(&string("a", deadline));
        assert_eq!([Some(1000), Some(1200), None].map(is_excused), [true, false, false]);
    }

    #[test]
    fn a_deadline_is_written_by_the_clock_of_the_target() {
        let deadline = ClockOffset(-7000).to_local(3000);
        let commands = string("a", Some(deadline.0)).write(b"k", ClockOffset(500));
        assert_eq!(commands[1].get_packed_command(), cmd("PEXPIREAT").arg("k").arg(10_500).get_packed_command());
    }

    #[test]
    fn a_command_is_limited_in_elements_and_in_bytes() {
        let arguments = |items| {
            let commands = Entry { content: Content::List(items), deadline: None }.write(b"k", ClockOffset(0));
            commands.iter().map(|command| command.args_iter().len() - 2).collect::<Vec<_>>()
        };
        assert_eq!(arguments(vec![vec![0]; CHUNK_ELEMENTS + 1]), [0, CHUNK_ELEMENTS, 1, 0]);
        assert_eq!(arguments(vec![vec![0], vec![0; CHUNK_BYTES + 1], vec![0], vec![0]]), [0, 1, 1, 2, 0]);
    }
}
