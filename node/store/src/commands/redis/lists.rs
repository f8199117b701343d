//! Lists: `LPUSH`, `LRANGE` and the like. Blocking commands are not supported: a cache is not a queue.
//!
//! Each item has a numeric position, and the first item starts in the middle of the range. A push takes the next
//! position at its end. Only `LINSERT` has to shift items, on the shorter side.

use std::ops::Range;

use bytes::Bytes;
use either::Either;

use super::elements::{MultiPop, parse_count, parse_pop_count, parse_signed_count};
use crate::{
    commands::{
        call::{
            CollectionState, CommandCall, CommandResult, FoundCollection, MAX_ELEMENTS_AT_ONCE, check_elements_at_once,
            check_range_at_once,
        },
        errors,
    },
    entries::collection::{CollectionView, Edit, Element, Kind, Order, pack, push},
    resp::{Reply, Shape, integer},
};

/// The position of a new list's first item.
const MIDDLE: u64 = 1 << 63;
/// Most items that `LINSERT` moves. Each is a change that is replicated, and rewrites a page.
const MAX_MOVED: usize = 50_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    fn parse(arg: &[u8]) -> Result<Self, Reply> {
        match &arg.to_ascii_lowercase()[..] {
            b"left" => Ok(Self::Left),
            b"right" => Ok(Self::Right),
            _ => Err(errors::syntax()),
        }
    }

    /// Returns the position for an item that is pushed at this end.
    fn next_place(self, items: Option<CollectionView<'_>>) -> u64 {
        let Some(items) = items else { return MIDDLE };
        let length = items.len();
        let (at, step) = if self == Self::Left { (0, u64::MAX) } else { (length - 1, 1) };
        let last = items.range(at..at + 1).next().and_then(|item| item.rank);
        last.map_or(MIDDLE, |place| place.wrapping_add(step))
    }
}

fn item(place: u64, data: &[u8]) -> Element<'_> {
    Element { name: &[], rank: Some(place), data }
}

/// `LPUSHX` and `RPUSHX`: `key element [element ...]`
pub(crate) fn push_to_existing(call: &mut CommandCall<'_, '_>, end: ListEnd) -> CommandResult {
    let exists = call.collection_to_change(call.arg(1), Kind::List)?.is_some();
    if exists { push_items(call, end) } else { Ok(Reply::Integer(0)) }
}

/// `LPUSH` and `RPUSH`: `key element [element ...]`
pub(crate) fn push_items(call: &mut CommandCall<'_, '_>, end: ListEnd) -> CommandResult {
    let key = call.arg(1);
    let new = &call.args[2..];
    let found = call.collection_to_change(key, Kind::List)?;
    let length = found.as_ref().map_or(0, |found| found.elements.len());
    let first = end.next_place(found.as_ref().map(|found| found.elements));
    let state = found.map(|found| found.state);
    append(call, key, state, end, first, new)?;
    Ok(Reply::Integer((length + new.len()) as i64))
}

fn append<'a>(
    call: &mut CommandCall<'a, '_>,
    key: &'a [u8],
    state: Option<CollectionState>,
    end: ListEnd,
    first: u64,
    new: &[&[u8]],
) -> Result<(), Reply> {
    let place = |at: usize| {
        let at = at as u64;
        if end == ListEnd::Left { first.wrapping_sub(at) } else { first.wrapping_add(at) }
    };
    let edits = pack(new.iter().enumerate().map(|(at, data)| Edit::Put(item(place(at), data))));
    call.edit(key, Kind::List, state, edits)
}

/// `LPOP` and `RPOP`: `key [count]`
pub(crate) fn pop(call: &mut CommandCall<'_, '_>, end: ListEnd) -> CommandResult {
    let key = call.arg(1);
    if call.args.len() > 3 {
        return Err(errors::arity(call.name));
    }
    let count = parse_pop_count(call.args)?;
    let popped = take(call, key, end, count.unwrap_or(1))?;
    let Some(popped) = popped else { return Ok(if count.is_some() { Reply::NilArray } else { Reply::Nil }) };
    let mut items = popped.into_iter().map(Reply::Bulk);
    Ok(if count.is_some() { Reply::Array(items.collect()) } else { items.next().unwrap_or(Reply::Nil) })
}

/// `LMPOP numkeys key [key ...] LEFT | RIGHT [COUNT count]`
pub(crate) fn lmpop(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let MultiPop { keys, end, count } = MultiPop::parse(call.args, |end| ListEnd::parse(end).ok())?;
    for key in keys {
        if let Some(taken) = take(call, key, end, count)? {
            let items = taken.into_iter().map(Reply::Bulk).collect();
            return Ok(Reply::Array(vec![Reply::Bulk(Bytes::copy_from_slice(key)), Reply::Array(items)]));
        }
    }
    Ok(Reply::NilArray)
}

/// Removes up to `count` items from an end, and returns them. `None` if the key doesn't exist.
fn take<'a>(
    call: &mut CommandCall<'a, '_>,
    key: &'a [u8],
    end: ListEnd,
    count: usize,
) -> Result<Option<Vec<Bytes>>, Reply> {
    let Some(FoundCollection { elements, state }) = call.collection_to_change(key, Kind::List)? else {
        return Ok(None);
    };
    let length = elements.len();
    let count = count.min(length);
    check_elements_at_once(count)?;
    let places = if end == ListEnd::Left { 0..count } else { length - count..length };
    check_range_at_once(elements, places.clone())?;
    let mut items: Vec<Bytes> = elements.range(places.clone()).map(|item| elements.value_of(&item)).collect();
    if end == ListEnd::Right {
        items.reverse();
    }
    let edits = removals(elements.range(places));
    remove(call, key, state, length - count, edits)?;
    Ok(Some(items))
}

fn removals<'e>(items: impl IntoIterator<Item = Element<'e>>) -> Vec<u8> {
    pack(items.into_iter().map(|item| Edit::Remove(Element { data: &[], ..item })))
}

/// Removes items from a list, or the key if none is left.
fn remove<'a>(
    call: &mut CommandCall<'a, '_>,
    key: &'a [u8],
    state: CollectionState,
    left: usize,
    edits: Vec<u8>,
) -> Result<(), Reply> {
    if left == 0 {
        call.delete(key);
    } else if !edits.is_empty() {
        call.edit(key, Kind::List, Some(state), edits)?;
    }
    Ok(())
}

/// Resolves an index as Redis does: -1 is the last item. Returns `None` if it is out of range.
fn index_in(length: usize, index: i64) -> Option<usize> {
    let index = if index < 0 { index.checked_add(length as i64)? } else { index };
    usize::try_from(index).ok().filter(|index| *index < length)
}

/// `LINDEX key index`
pub(crate) fn lindex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let index = call.integer(2);
    let Some(items) = call.read_collection(call.arg(1), Kind::List)? else { return Ok(Reply::Nil) };
    let index = index?;
    let Some(index) = index_in(items.len(), index) else { return Ok(Reply::Nil) };
    Ok(items.range(index..index + 1).next().map_or(Reply::Nil, |item| Reply::Bulk(items.value_of(&item))))
}

/// Resolves the inclusive range `start` to `stop` for a collection of this length. Negative numbers count from the end.
pub(super) fn range_in(length: usize, start: i64, stop: i64) -> Range<usize> {
    let length = length as i64;
    let from_end = |index: i64| if index < 0 { index.saturating_add(length) } else { index };
    let start = from_end(start).max(0);
    let end = from_end(stop).saturating_add(1).min(length);
    if start >= end { 0..0 } else { start as usize..end as usize }
}

/// `LRANGE key start stop`
pub(crate) fn lrange(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let start = call.integer(2)?;
    let stop = call.integer(3)?;
    call.reply_elements(Kind::List, Shape::Values, |items| {
        items.excerpt(range_in(items.len(), start, stop), Order::Ascending)
    })
}

/// `LSET key index element`
pub(crate) fn lset(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let data = call.arg(3);
    let index = call.integer(2);
    let found = call.collection_to_change(key, Kind::List)?;
    let FoundCollection { elements, state } = found.ok_or_else(|| Reply::error("ERR no such key"))?;
    let index = index_in(elements.len(), index?).ok_or_else(|| Reply::error("ERR index out of range"))?;
    let edits = pack(elements.range(index..index + 1).map(|old| Edit::Put(Element { data, ..old })));
    call.edit(key, Kind::List, Some(state), edits)?;
    Ok(Reply::OK)
}

/// `LINSERT key BEFORE | AFTER pivot element`
pub(crate) fn linsert(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let after = match &call.arg(2).to_ascii_lowercase()[..] {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(errors::syntax()),
    };
    let pivot = call.arg(3);
    let new = call.arg(4);
    call.count_search_of(key);
    let Some(FoundCollection { elements, state }) = call.collection_to_change(key, Kind::List)? else {
        return Ok(Reply::Integer(0));
    };
    let Some(found) = elements.elements().position(|item| item.data == pivot) else { return Ok(Reply::Integer(-1)) };
    let length = elements.len() + 1;
    let edits = inserted(elements, found + after, new)?;
    call.edit(key, Kind::List, Some(state), edits)?;
    Ok(Reply::Integer(length as i64))
}

/// Returns the edits that insert an item before this index. Items on the shorter side shift by one, up to the next free
/// position.
fn inserted(items: CollectionView<'_>, index: usize, new: &[u8]) -> Result<Vec<u8>, Reply> {
    let length = items.len();
    let place = |item: &Element<'_>| item.rank.unwrap_or(MIDDLE);
    let place_at = |index: usize| items.range(index..index + 1).next().map_or(MIDDLE, |item| place(&item));
    let (free, step, neighbours) = if index < length - index {
        let before: Vec<_> = items.range(index.saturating_sub(MAX_MOVED + 1)..index).collect();
        (place_at(index).wrapping_sub(1), u64::MAX, Either::Left(before.into_iter().rev()))
    } else {
        (place_at(index - 1).wrapping_add(1), 1, Either::Right(items.range(index..length)))
    };
    let mut edits = Vec::new();
    let mut wanted = free;
    for (moved, old) in neighbours.enumerate() {
        if place(&old) != wanted {
            break;
        }
        if moved == MAX_MOVED {
            return Err(Reply::error(format!(
                "ERR LINSERT moves at most {MAX_MOVED} items; insert nearer to an end, or use a sorted set"
            )));
        }
        wanted = wanted.wrapping_add(step);
        push(Edit::Put(item(wanted, old.data)), &mut edits);
    }
    push(Edit::Put(item(free, new)), &mut edits);
    Ok(edits)
}

/// `LREM key count element`
pub(crate) fn lrem(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    call.count_search_of(key);
    let count = parse_signed_count(call.arg(2))?;
    let data = call.arg(3);
    let Some(FoundCollection { elements, state }) = call.collection_to_change(key, Kind::List)? else {
        return Ok(Reply::Integer(0));
    };
    let same = || elements.elements().filter(|item| item.data == data);
    let found = same().count();
    let removed =
        if count == 0 { found } else { found.min(usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX)) };
    let left = elements.len() - removed;
    if left == 0 {
        call.delete(key);
        return Ok(Reply::Integer(removed as i64));
    }
    check_elements_at_once(removed)?;
    let edits = removals(same().skip(if count < 0 { found - removed } else { 0 }).take(removed));
    remove(call, key, state, left, edits)?;
    Ok(Reply::Integer(removed as i64))
}

/// `LTRIM key start stop`
pub(crate) fn ltrim(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let start = call.integer(2)?;
    let stop = call.integer(3)?;
    let Some(FoundCollection { elements, state }) = call.collection_to_change(key, Kind::List)? else {
        return Ok(Reply::OK);
    };
    let length = elements.len();
    let kept = range_in(length, start, stop);
    if kept.is_empty() {
        call.delete(key);
        return Ok(Reply::OK);
    }
    check_elements_at_once(length - kept.len())?;
    let edits = removals(elements.range(0..kept.start).chain(elements.range(kept.end..length)));
    remove(call, key, state, kept.len(), edits)?;
    Ok(Reply::OK)
}

/// `LPOS key element [RANK rank] [COUNT matches] [MAXLEN length]`
pub(crate) fn lpos(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let data = call.arg(2);
    let mut rank = 1;
    let mut count = None;
    let mut most = 0;
    let mut options = call.args[3..].iter();
    while let Some(name) = options.next() {
        let name = name.to_ascii_lowercase();
        if ![&b"rank"[..], b"count", b"maxlen"].contains(&&name[..]) {
            return Err(errors::syntax());
        }
        let text = options.next().ok_or_else(errors::syntax)?;
        match &name[..] {
            b"rank" if integer::parse(text) == Some(0) => {
                return Err(Reply::error(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative \
                     to start from the end of the list",
                ));
            }
            b"rank" => rank = parse_signed_count(text)?,
            b"count" => count = Some(parse_count(text, 0, "ERR COUNT can't be negative")?),
            _ => most = parse_count(text, 0, "ERR MAXLEN can't be negative")?,
        }
    }
    call.count_search_of(call.arg(1));
    let items = call.read_collection(call.arg(1), Kind::List)?;
    let length = items.map_or(0, CollectionView::len);
    let examined = if most == 0 { length } else { most.min(length) };
    let places = if rank > 0 { 0..examined } else { length - examined..length };
    let skipped = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
    let wanted = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let equal = || {
        let numbered = places.clone().zip(items.into_iter().flat_map(|items| items.range(places.clone())));
        numbered.filter(|(_, item)| item.data == data).map(|(index, _)| Reply::Integer(index as i64))
    };
    // Matches are numbered from the head, because pages are read forwards only.
    let wanted = if rank > 0 {
        skipped..skipped.saturating_add(wanted)
    } else {
        let end = equal().count().saturating_sub(skipped);
        end.saturating_sub(wanted)..end
    };
    let mut matches: Vec<Reply> = equal().skip(wanted.start).take(wanted.len().min(MAX_ELEMENTS_AT_ONCE + 1)).collect();
    check_elements_at_once(matches.len())?;
    if rank < 0 {
        matches.reverse();
    }
    Ok(if count.is_some() { Reply::Array(matches) } else { matches.pop().unwrap_or(Reply::Nil) })
}

/// `LMOVE source destination LEFT | RIGHT LEFT | RIGHT`
pub(crate) fn lmove(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let from = ListEnd::parse(call.arg(3))?;
    let to = ListEnd::parse(call.arg(4))?;
    move_item(call, from, to)
}

/// `RPOPLPUSH source destination`
pub(crate) fn rpoplpush(call: &mut CommandCall<'_, '_>) -> CommandResult {
    move_item(call, ListEnd::Right, ListEnd::Left)
}

fn move_item(call: &mut CommandCall<'_, '_>, from: ListEnd, to: ListEnd) -> CommandResult {
    let source = call.arg(1);
    let destination = call.arg(2);
    if source == destination {
        return rotate(call, from, to);
    }
    if call.collection_to_change(source, Kind::List)?.is_none() {
        return Ok(Reply::Nil);
    }
    let target = call.collection_to_change(destination, Kind::List)?;
    let place = to.next_place(target.as_ref().map(|target| target.elements));
    let state = target.map(|target| target.state);
    let Some(moved) = take(call, source, from, 1)?.and_then(|mut moved| moved.pop()) else { return Ok(Reply::Nil) };
    append(call, destination, state, to, place, &[&moved])?;
    Ok(Reply::Bulk(moved))
}

/// Moves an item within a list.
fn rotate(call: &mut CommandCall<'_, '_>, from: ListEnd, to: ListEnd) -> CommandResult {
    let key = call.arg(1);
    let Some(FoundCollection { elements, state }) = call.collection_to_change(key, Kind::List)? else {
        return Ok(Reply::Nil);
    };
    let at = if from == ListEnd::Left { 0 } else { elements.len() - 1 };
    let Some(old) = elements.range(at..at + 1).next() else { return Ok(Reply::Nil) };
    let moved = elements.value_of(&old);
    if from != to && elements.len() > 1 {
        let place = to.next_place(Some(elements));
        let mut edits = removals([old]);
        push(Edit::Put(item(place, &moved)), &mut edits);
        call.edit(key, Kind::List, Some(state), edits)?;
    }
    Ok(Reply::Bulk(moved))
}
