//! Reads entries in pieces, so that no command delays the server's other clients.
//!
//! An entry that changes between two pieces is read wrongly. That is harmless: the change also queues its key again.

use anyhow::Result;
use redis::{Cmd, Value, cmd, from_redis_value};

use super::{
    entry::{Content, Element, Elements, Entry, UnixMillis},
    fault::Fault,
    side::{self, Request, Side},
};
use crate::replies::{self, FIRST_CURSOR};

/// An entry is held in memory as a whole.
const MAX_ENTRY_BYTES: u64 = 512 << 20;
/// The memory of an element besides its bytes.
const ELEMENT_BYTES: usize = 64;
const PIECE_BYTES: usize = 1 << 20;
const PIECE_ELEMENTS: usize = 1000;
/// Assumed for each key if the server refuses `MEMORY USAGE`.
const UNKNOWN_BYTES: u64 = 64 << 10;
/// The replies of `PTTL` and its relatives.
const NO_DEADLINE: i64 = -1;
const NO_KEY: i64 = -2;

/// An empty value of a key's type and the key's approximate size, or `None` if the key is missing.
pub(super) type Shape = Result<Option<(Content, u64)>, Fault>;
pub(super) type Found = Result<Option<Entry>, Fault>;

pub(super) async fn shapes(side: &mut Side, keys: &[Vec<u8>]) -> Result<Vec<Shape>> {
    let request = |key| {
        let plain = side.abilities.plain_usage.then_some("PLAIN");
        let size = side.abilities.memory_usage.then(|| cmd("MEMORY").arg("USAGE").arg(key).arg(plain).clone());
        [cmd("TYPE").arg(key).clone()].into_iter().chain(size).collect()
    };
    let requests = keys.iter().map(|key| Request { key, commands: request(key) }).collect();
    let replies = side.call(requests).await?;
    let shape = |replies: &Vec<Value>| {
        check(side, &replies[..1])?;
        let name: String = parse(replies[0].clone())?;
        let bytes = if let Some(Value::Int(bytes)) = replies.get(1) { *bytes as u64 } else { UNKNOWN_BYTES };
        match Content::empty(&name) {
            None if name == "none" => Ok(None),
            None => Err(Fault::Type(name)),
            Some(_) if bytes > MAX_ENTRY_BYTES => Err(Fault::TooLarge { limit: MAX_ENTRY_BYTES }),
            Some(empty) => Ok(Some((empty, bytes))),
        }
    };
    Ok(replies.iter().map(shape).collect())
}

pub(super) async fn entries(side: &mut Side, keys: &[Vec<u8>], shapes: &[Shape]) -> Result<Vec<Found>> {
    let mut found: Vec<Found> = shapes.iter().map(|shape| shape.clone().map(|_| None)).collect();
    let start = |(index, shape): (usize, &Shape)| {
        let (empty, bytes) = shape.clone().ok()??;
        Some((index, PartialEntry::new(empty, bytes)))
    };
    let mut unfinished: Vec<_> = shapes.iter().enumerate().filter_map(start).collect();
    while !unfinished.is_empty() {
        let deadline = if side.abilities.absolute_deadlines { "PEXPIRETIME" } else { "PTTL" };
        // The deadline comes last, and so also tells whether the key still existed when the piece was read.
        let requests = unfinished.iter().map(|(index, partial)| {
            let key = &keys[*index];
            Request { key, commands: vec![partial.next_piece(key), cmd(deadline).arg(key).clone()] }
        });
        let replies = side.call(requests.collect()).await?;
        for ((index, mut partial), replies) in std::mem::take(&mut unfinished).into_iter().zip(replies) {
            match partial.add(side, replies) {
                Ok(ReadState::Unfinished) => unfinished.push((index, partial)),
                Ok(ReadState::Finished) => found[index] = Ok(Some(partial.entry)),
                Ok(ReadState::Gone) => {}
                Err(fault) => found[index] = Err(fault),
            }
        }
    }
    if side.abilities.field_deadlines {
        add_field_deadlines(side, keys, &mut found).await?;
    }
    Ok(found)
}

async fn add_field_deadlines(side: &mut Side, keys: &[Vec<u8>], found: &mut [Found]) -> Result<()> {
    let requests = keys.iter().zip(found.iter_mut()).map(|(key, found)| {
        let names: Vec<&Vec<u8>> = fields(found).map_or_default(|fields| fields.keys().collect());
        let ask = |names: &[&Vec<u8>]| cmd("HPEXPIRETIME").arg(key).arg("FIELDS").arg(names.len()).arg(names).clone();
        Request { key, commands: names.chunks(PIECE_ELEMENTS).map(ask).collect() }
    });
    let replies = side.call(requests.collect()).await?;
    for (found, replies) in found.iter_mut().zip(replies) {
        let Some(fields) = fields(found) else { continue };
        match check(side, &replies).and_then(|()| parse::<Vec<Vec<i64>>>(Value::Array(replies))) {
            Ok(deadlines) => {
                for (field, deadline) in fields.values_mut().zip(deadlines.concat()) {
                    field.deadline = match deadline {
                        NO_DEADLINE => None,
                        // The field has disappeared since it was read.
                        NO_KEY => Some(side::now()),
                        at => Some(side.clock.to_local(at)),
                    };
                }
            }
            Err(fault) => *found = Err(fault),
        }
    }
    Ok(())
}

fn fields(found: &mut Found) -> Option<&mut Elements> {
    if let Ok(Some(Entry { content: Content::Hash(fields), .. })) = found { Some(fields) } else { None }
}

enum ReadState {
    Unfinished,
    Finished,
    Gone,
}

struct PartialEntry {
    entry: Entry,
    cursor: String,
    /// The number of elements to ask for next.
    count: usize,
    bytes: u64,
}

impl PartialEntry {
    fn new(empty: Content, bytes: u64) -> Self {
        // A large collection may consist of a few large elements.
        let count = if bytes > PIECE_BYTES as u64 { 1 } else { PIECE_ELEMENTS };
        Self { entry: Entry { content: empty, deadline: None }, cursor: FIRST_CURSOR.to_owned(), count, bytes: 0 }
    }

    fn next_piece(&self, key: &[u8]) -> Cmd {
        let range = |name, first: usize, count| cmd(name).arg(key).arg(first).arg(first + count - 1).clone();
        let scan = |name| cmd(name).arg(key).arg(&self.cursor).arg("COUNT").arg(self.count).clone();
        match &self.entry.content {
            // Unlike `GET`, this sees no stale value and takes no fill lease in a cache with rules.
            Content::String(value) => range("GETRANGE", value.len(), PIECE_BYTES),
            Content::List(items) => range("LRANGE", items.len(), self.count),
            Content::Hash(_) => scan("HSCAN"),
            Content::Set(_) => scan("SSCAN"),
            Content::SortedSet(_) => scan("ZSCAN"),
        }
    }

    /// Takes the replies to [`Self::next_piece`] and to the question for the deadline.
    fn add(&mut self, side: &Side, replies: Vec<Value>) -> Result<ReadState, Fault> {
        check(side, &replies)?;
        let [piece, deadline] = replies.try_into().map_err(|_| Fault::Unreadable)?;
        self.entry.deadline = match parse(deadline)? {
            NO_KEY => return Ok(ReadState::Gone),
            NO_DEADLINE => None,
            at if side.abilities.absolute_deadlines => Some(side.clock.to_local(at)),
            ttl => Some(UnixMillis(side::now().0.saturating_add(ttl))),
        };
        let has_more = self.add_piece(piece)?;
        match &self.entry.content {
            _ if self.bytes > MAX_ENTRY_BYTES => Err(Fault::TooLarge { limit: MAX_ENTRY_BYTES }),
            _ if has_more => Ok(ReadState::Unfinished),
            Content::String(_) => Ok(ReadState::Finished),
            _ if self.bytes == 0 && side.is_mizuya => Err(Fault::Unreadable),
            // Redis keeps a hash for a while after its last field has expired.
            _ if self.bytes == 0 => Ok(ReadState::Gone),
            _ => Ok(ReadState::Finished),
        }
    }

    /// Returns whether another piece follows.
    fn add_piece(&mut self, piece: Value) -> Result<bool, Fault> {
        if let Content::String(value) = &mut self.entry.content {
            let piece: Vec<u8> = parse(piece)?;
            value.extend(&piece);
            self.bytes = value.len() as u64;
            return Ok(piece.len() == PIECE_BYTES);
        }
        let (words, has_more): (Vec<Vec<u8>>, bool) = if let Content::List(_) = self.entry.content {
            let items: Vec<Vec<u8>> = parse(piece)?;
            let is_full = items.len() == self.count;
            (items, is_full)
        } else {
            let (cursor, words) = parse(piece)?;
            self.cursor = cursor;
            (words, self.cursor != FIRST_CURSOR)
        };
        let bytes: usize = words.iter().map(|word| word.len() + ELEMENT_BYTES).sum();
        self.bytes += bytes as u64;
        // The count grows slowly, because the first elements say little about the others.
        let fitting = (PIECE_BYTES * words.len()).checked_div(bytes).unwrap_or(self.count);
        self.count = fitting.min(self.count * 4).clamp(1, PIECE_ELEMENTS);
        let mut words = words.into_iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(Fault::Unreadable);
            match &mut self.entry.content {
                Content::String(_) => {}
                Content::List(items) => items.push(word),
                Content::Set(members) => drop(members.insert(word, Element::default())),
                Content::Hash(fields) => drop(fields.insert(word, Element { value: value()?, deadline: None })),
                Content::SortedSet(members) => {
                    members.insert(word, Element { value: canonical_score(&value()?)?, deadline: None });
                }
            }
        }
        Ok(has_more)
    }
}

/// Versions of Redis write the same score differently, such as `0.1` and `0.10000000000000001`.
fn canonical_score(text: &[u8]) -> Result<Vec<u8>, Fault> {
    let score: f64 = str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(Fault::Unreadable)?;
    // The sum turns -0 into 0, as some encodings of Redis do.
    Ok(format!("{:?}", score + 0.0).into_bytes())
}

fn parse<T: redis::FromRedisValue>(reply: Value) -> Result<T, Fault> {
    from_redis_value(reply).map_err(|_| Fault::Unreadable)
}

/// Turns the first error among one key's replies into a fault.
pub(super) fn check(side: &Side, replies: &[Value]) -> Result<(), Fault> {
    match replies::errors(replies).next() {
        None => Ok(()),
        Some(error) if error.code() == "WRONGTYPE" => Err(Fault::Unreadable),
        Some(error) => {
            let text = replies::error_text(error);
            // Redis goes on to quote the arguments.
            let text = text.split(", with args beginning").next().unwrap_or_default();
            Err(Fault::Rejected(format!("{} replies {text}", side.role)))
        }
    }
}
