//! Sorted sets: `ZADD`, `ZRANGE` and the like.

use std::{collections::BTreeMap, ops::Range};

use super::{
    elements::{MultiPop, bulk, parse_pop_count, reply_random, scan},
    lists::range_in,
    numbers::parse_double,
};
use crate::{
    commands::{
        call::{CommandCall, CommandResult, FoundCollection, check_elements_at_once, check_range_at_once},
        errors,
    },
    entries::collection::{CollectionView, Edit, Element, Kind, Order, pack},
    resp::{Reply, Shape, integer},
};

pub(super) fn member(name: &[u8], score: f64) -> Element<'_> {
    Element { name, rank: Some(Element::rank_of(score)), data: &[] }
}

fn read<'s>(call: &'s mut CommandCall<'_, '_>) -> Result<Option<CollectionView<'s>>, Reply> {
    call.read_collection(call.arg(1), Kind::SortedSet)
}

/// Which members `ZADD` changes.
#[derive(Default)]
#[allow(clippy::struct_excessive_bools)] // the words that a client sends, any of them
struct AddOptions {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
    /// `CH`: the reply also counts members whose score changes.
    counts_changes: bool,
    /// `INCR`: adds to the score of one member, and replies with the sum.
    increments: bool,
}

impl AddOptions {
    /// Parses the options at the start of `args`, which pairs must follow. Also returns the number of options.
    fn parse(args: &[&[u8]]) -> Result<(Self, usize), Reply> {
        let mut options = Self::default();
        let mut count = 0;
        for arg in args {
            match &arg.to_ascii_lowercase()[..] {
                b"nx" => options.only_new = true,
                b"xx" => options.only_existing = true,
                b"gt" => options.only_greater = true,
                b"lt" => options.only_less = true,
                b"ch" => options.counts_changes = true,
                b"incr" => options.increments = true,
                _ => break,
            }
            count += 1;
        }
        if count == args.len() || !(args.len() - count).is_multiple_of(2) {
            return Err(errors::syntax());
        }
        if options.only_new && options.only_existing {
            return Err(Reply::error("ERR XX and NX options at the same time are not compatible"));
        }
        if options.only_greater && (options.only_less || options.only_new) || options.only_less && options.only_new {
            return Err(Reply::error("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        Ok((options, count))
    }

    fn allow(&self, old: Option<f64>, new: f64) -> bool {
        match old {
            None => !self.only_existing,
            Some(old) => !(self.only_new || self.only_greater && new <= old || self.only_less && new >= old),
        }
    }
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
pub(crate) fn zadd(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let (options, count) = AddOptions::parse(&call.args[2..])?;
    let (pairs, _) = call.args[2 + count..].as_chunks();
    if options.increments && pairs.len() > 1 {
        return Err(Reply::error("ERR INCR option supports a single increment-element pair"));
    }
    let scores: Result<Vec<(f64, &[u8])>, Reply> =
        pairs.iter().map(|[score, name]| Ok((parse_double(score)?, *name))).collect();
    add(call, &options, &scores?)
}

/// `ZINCRBY key increment member`
pub(crate) fn zincrby(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let by = parse_double(call.arg(2))?;
    let name = call.arg(3);
    add(call, &AddOptions { increments: true, ..AddOptions::default() }, &[(by, name)])
}

fn add(call: &mut CommandCall<'_, '_>, options: &AddOptions, scores: &[(f64, &[u8])]) -> CommandResult {
    let key = call.arg(1);
    let found = call.collection_to_change(key, Kind::SortedSet)?;
    let old = |name: &[u8]| Some(found.as_ref()?.elements.get(name)?.score());
    let mut changed: BTreeMap<&[u8], f64> = BTreeMap::new();
    let mut added = 0;
    let mut updated = 0;
    let mut sum = None;
    for (score, name) in scores {
        let before = changed.get(name).copied().or_else(|| old(name));
        let new = if options.increments { before.unwrap_or(0.0) + score } else { *score };
        if new.is_nan() {
            return Err(Reply::error("ERR resulting score is not a number (NaN)"));
        }
        if !options.allow(before, new) {
            continue;
        }
        sum = Some(new);
        added += i64::from(before.is_none());
        if before != Some(new) {
            updated += i64::from(before.is_some());
            changed.insert(name, new);
        }
    }
    let state = found.map(|found| found.state);
    if !changed.is_empty() {
        let edits = pack(changed.iter().map(|(name, score)| Edit::Put(member(name, *score))));
        call.edit(key, Kind::SortedSet, state, edits)?;
    }
    Ok(if options.increments {
        sum.map_or(Reply::Nil, Reply::Double)
    } else {
        Reply::Integer(added + if options.counts_changes { updated } else { 0 })
    })
}

/// `ZSCORE key member`
pub(crate) fn zscore(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let name = call.arg(2);
    let found = read(call)?.and_then(|members| members.get(name));
    Ok(found.map_or(Reply::Nil, |member| Reply::Double(member.score())))
}

/// `ZMSCORE key member [member ...]`
pub(crate) fn zmscore(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let names = &call.args[2..];
    let members = read(call)?;
    let score = |name: &&[u8]| {
        let found = members.and_then(|members| members.get(name));
        found.map_or(Reply::Nil, |member| Reply::Double(member.score()))
    };
    Ok(Reply::Array(names.iter().map(score).collect()))
}

/// `ZRANK` and `ZREVRANK`: `key member [WITHSCORE]`
pub(crate) fn rank(call: &mut CommandCall<'_, '_>, order: Order) -> CommandResult {
    let with_score = match call.args.get(3..).unwrap_or_default() {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        [_] => return Err(errors::syntax()),
        _ => return Err(errors::arity(call.name)),
    };
    let wanted = call.arg(2);
    let missing = if with_score { Reply::NilArray } else { Reply::Nil };
    let Some(members) = read(call)? else { return Ok(missing) };
    let Some(found) = members.get(wanted) else { return Ok(missing) };
    let before = members.count(|other| (other.rank, other.name) < (found.rank, found.name));
    let position = if order == Order::Descending { members.len() - 1 - before } else { before };
    let position = Reply::Integer(position as i64);
    Ok(if with_score { Reply::Array(vec![position, Reply::Double(found.score())]) } else { position })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Min,
    Max,
}

/// One end of a range.
#[derive(Clone, Copy)]
enum Bound<'a> {
    First,
    Last,
    Score { score: f64, exclusive: bool },
    Name { name: &'a [u8], exclusive: bool },
}

impl<'a> Bound<'a> {
    /// `5`, `(5`, `-inf`, `+inf`
    fn of_score(arg: &[u8]) -> Result<Self, Reply> {
        let error = || Reply::error("ERR min or max is not a float");
        let (text, exclusive) = arg.strip_prefix(b"(").map_or((arg, false), |text| (text, true));
        // As in Redis, an empty string parses as 0.
        let score = if text.is_empty() { 0.0 } else { parse_double(text).map_err(|_| error())? };
        Ok(Self::Score { score, exclusive })
    }

    /// `[name`, `(name`, `-`, `+`
    fn of_name(arg: &'a [u8]) -> Result<Self, Reply> {
        match arg {
            b"-" => Ok(Self::First),
            b"+" => Ok(Self::Last),
            [b'[', name @ ..] => Ok(Self::Name { name, exclusive: false }),
            [b'(', name @ ..] => Ok(Self::Name { name, exclusive: true }),
            _ => Err(Reply::error("ERR min or max not valid string range item")),
        }
    }

    /// Returns the bound's index: the number of members before a start bound, or up to and including an end bound.
    fn place(self, members: CollectionView<'_>, side: Side) -> usize {
        let is_end = side == Side::Max;
        match self {
            Self::First => 0,
            Self::Last => members.len(),
            Self::Score { score, exclusive } => {
                let rank = Some(Element::rank_of(score));
                members.count(|member| member.rank < rank || member.rank == rank && exclusive != is_end)
            }
            Self::Name { name, exclusive } => {
                members.count(|member| member.name < name || member.name == name && exclusive != is_end)
            }
        }
    }
}

/// The kind of values that limit a range.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RangeBy {
    #[default]
    Rank,
    Score,
    Name,
}

/// The members of a range.
enum Selection<'a> {
    Places { start: i64, stop: i64 },
    Bounds { min: Bound<'a>, max: Bound<'a> },
}

impl<'a> Selection<'a> {
    fn parse(first: &'a [u8], second: &'a [u8], by: RangeBy, order: Order) -> Result<Self, Reply> {
        let place = |arg| integer::parse(arg).ok_or_else(errors::not_an_integer);
        // With REV the highest comes first.
        let (min, max) = if order == Order::Descending { (second, first) } else { (first, second) };
        Ok(match by {
            RangeBy::Rank => Self::Places { start: place(first)?, stop: place(second)? },
            RangeBy::Score => Self::Bounds { min: Bound::of_score(min)?, max: Bound::of_score(max)? },
            RangeBy::Name => Self::Bounds { min: Bound::of_name(min)?, max: Bound::of_name(max)? },
        })
    }

    /// Returns the selected indexes, which count from the lowest score whatever the `order`.
    fn range(&self, members: CollectionView<'_>, order: Order) -> Range<usize> {
        let length = members.len();
        match *self {
            Self::Places { start, stop } => {
                let range = range_in(length, start, stop);
                if order == Order::Descending { length - range.end..length - range.start } else { range }
            }
            Self::Bounds { min, max } => {
                let start = min.place(members, Side::Min);
                let end = max.place(members, Side::Max);
                start.min(end)..end
            }
        }
    }
}

/// The parsed arguments of `ZRANGE`.
struct RangeQuery<'a> {
    selection: Selection<'a>,
    order: Order,
    /// The offset and count of `LIMIT`.
    limit: Option<(usize, usize)>,
    with_scores: bool,
}

impl<'a> RangeQuery<'a> {
    /// The arguments of `ZRANGE` behind its key.
    fn parse(args: &[&'a [u8]]) -> Result<Self, Reply> {
        let [first, second, options @ ..] = args else { return Err(errors::syntax()) };
        let RangeOptions { by, order, limit, written_count, with_scores } = RangeOptions::parse(options)?;
        // Redis takes the count -1 for no `LIMIT`, and ignores the offset in a range of positions.
        let limit = limit.filter(|_| by != RangeBy::Rank || written_count != -1);
        if limit.is_some() && by == RangeBy::Rank {
            return Err(Reply::error(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == RangeBy::Name {
            return Err(Reply::error("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        let selection = Selection::parse(first, second, by, order)?;
        Ok(Self { selection, order, limit, with_scores })
    }

    fn places(&self, members: CollectionView<'_>) -> Range<usize> {
        let mut range = self.selection.range(members, self.order);
        if let Some((skipped, most)) = self.limit {
            let skipped = skipped.min(range.len());
            let kept = most.min(range.len() - skipped);
            range = if self.order == Order::Descending {
                range.end - skipped - kept..range.end - skipped
            } else {
                range.start + skipped..range.start + skipped + kept
            };
        }
        range
    }

    fn reply(&self, call: &mut CommandCall<'_, '_>) -> CommandResult {
        let shape = if self.with_scores { Shape::Scores } else { Shape::Names };
        call.reply_elements(Kind::SortedSet, shape, |members| members.excerpt(self.places(members), self.order))
    }
}

/// The options after a range.
#[derive(Default)]
struct RangeOptions {
    by: RangeBy,
    order: Order,
    limit: Option<(usize, usize)>,
    /// The count of `LIMIT` as in the request, where `limit` doesn't tell negative counts apart.
    written_count: i64,
    with_scores: bool,
}

impl RangeOptions {
    fn parse(args: &[&[u8]]) -> Result<Self, Reply> {
        let mut options = Self::default();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            match &arg.to_ascii_lowercase()[..] {
                b"byscore" | b"bylex" if options.by != RangeBy::Rank => return Err(errors::syntax()),
                b"byscore" => options.by = RangeBy::Score,
                b"bylex" => options.by = RangeBy::Name,
                b"rev" if options.order == Order::Descending => return Err(errors::syntax()),
                b"rev" => options.order = Order::Descending,
                b"withscores" => options.with_scores = true,
                b"limit" => {
                    let mut number = || {
                        let arg = rest.next().ok_or_else(errors::syntax)?;
                        integer::parse(arg).ok_or_else(errors::not_an_integer)
                    };
                    let skipped = number()?;
                    let most = number()?;
                    options.written_count = most;
                    // As in Redis, a negative offset finds nothing and a negative count means all.
                    let limit =
                        usize::try_from(skipped).map(|skipped| (skipped, usize::try_from(most).unwrap_or(usize::MAX)));
                    options.limit = Some(limit.unwrap_or((0, 0)));
                }
                _ => return Err(errors::syntax()),
            }
        }
        Ok(options)
    }
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
pub(crate) fn zrange(call: &mut CommandCall<'_, '_>) -> CommandResult {
    RangeQuery::parse(&call.args[2..])?.reply(call)
}

/// `ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`
pub(crate) fn zrangestore(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let destination = call.arg(1);
    let source = call.arg(2);
    let query = RangeQuery::parse(&call.args[3..])?;
    if query.with_scores {
        return Err(errors::syntax());
    }
    let found = call.read_collection(source, Kind::SortedSet)?;
    let places = found.map_or(0..0, |members| query.places(members));
    let count = places.len();
    check_elements_at_once(count)?;
    found.map_or(Ok(()), |members| check_range_at_once(members, places.clone()))?;
    let edits = found.map_or_else(Vec::new, |members| pack(members.range(places).map(Edit::Put)));
    call.store_elements(destination, Kind::SortedSet, count, edits)
}

/// `ZREVRANGE key start stop [WITHSCORES]`
pub(crate) fn zrevrange(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let options = &call.args[4..];
    if !options.iter().all(|option| option.eq_ignore_ascii_case(b"withscores")) {
        return Err(errors::syntax());
    }
    let with_scores = !options.is_empty();
    let selection = Selection::parse(call.arg(2), call.arg(3), RangeBy::Rank, Order::Descending)?;
    RangeQuery { selection, order: Order::Descending, limit: None, with_scores }.reply(call)
}

/// `ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]` and `ZRANGEBYLEX key min max [LIMIT offset count]`.
/// `ZREVRANGEBYSCORE` and `ZREVRANGEBYLEX` take `max` before `min`.
pub(crate) fn range(call: &mut CommandCall<'_, '_>, by: RangeBy, order: Order) -> CommandResult {
    let options = RangeOptions::parse(&call.args[4..])?;
    if options.by != RangeBy::Rank || options.order == Order::Descending || options.with_scores && by == RangeBy::Name {
        return Err(errors::syntax());
    }
    let RangeOptions { limit, with_scores, .. } = options;
    let selection = Selection::parse(call.arg(2), call.arg(3), by, order)?;
    RangeQuery { selection, order, limit, with_scores }.reply(call)
}

/// `ZCOUNT` and `ZLEXCOUNT`: `key min max`
pub(crate) fn count(call: &mut CommandCall<'_, '_>, by: RangeBy) -> CommandResult {
    let selection = Selection::parse(call.arg(2), call.arg(3), by, Order::Ascending)?;
    Ok(Reply::Integer(read(call)?.map_or(0, |members| selection.range(members, Order::Ascending).len() as i64)))
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE key min max` and `ZREMRANGEBYLEX key min max`
pub(crate) fn remove(call: &mut CommandCall<'_, '_>, by: RangeBy) -> CommandResult {
    let selection = Selection::parse(call.arg(2), call.arg(3), by, Order::Ascending)?;
    remove_range(call, call.arg(1), |members| selection.range(members, Order::Ascending)).map(Reply::Integer)
}

/// Removes the members at these indexes, and the key if none is left. Returns the number of removed members.
fn remove_range<'a>(
    call: &mut CommandCall<'a, '_>,
    key: &'a [u8],
    range: impl FnOnce(CollectionView<'_>) -> Range<usize>,
) -> Result<i64, Reply> {
    let found = call.collection_to_change(key, Kind::SortedSet)?;
    let Some(FoundCollection { elements, state }) = found else { return Ok(0) };
    let range = range(elements);
    let count = range.len();
    if count == elements.len() {
        call.delete(key);
    } else if count > 0 {
        check_elements_at_once(count)?;
        check_range_at_once(elements, range.clone())?;
        let edits = pack(elements.range(range).map(|member| Edit::Remove(Element { rank: None, ..member })));
        call.edit(key, Kind::SortedSet, Some(state), edits)?;
    }
    Ok(count as i64)
}

/// `ZPOPMIN` and `ZPOPMAX`: `key [count]`
pub(crate) fn pop(call: &mut CommandCall<'_, '_>, order: Order) -> CommandResult {
    let count = parse_pop_count(call.args)?;
    let popped = take(call, call.arg(1), order, count.unwrap_or(1))?;
    if count.is_some() {
        return Ok(Reply::Pairs(popped));
    }
    // Without a count it is one flat list, in RESP3 too.
    Ok(Reply::Array(popped.into_iter().flat_map(|(name, score)| [name, score]).collect()))
}

/// Removes members from an end, and returns them with their scores.
fn take<'a>(
    call: &mut CommandCall<'a, '_>,
    key: &'a [u8],
    order: Order,
    most: usize,
) -> Result<Vec<(Reply, Reply)>, Reply> {
    let Some(FoundCollection { elements, .. }) = call.collection_to_change(key, Kind::SortedSet)? else {
        return Ok(Vec::new());
    };
    let length = elements.len();
    let most = most.min(length);
    let places = if order == Order::Descending { length - most..length } else { 0..most };
    check_elements_at_once(most)?;
    check_range_at_once(elements, places.clone())?;
    let with_score = |member: Element<'_>| (bulk(member.name), Reply::Double(member.score()));
    let mut taken: Vec<_> = elements.range(places.clone()).map(with_score).collect();
    remove_range(call, key, |_| places)?;
    if order == Order::Descending {
        taken.reverse();
    }
    Ok(taken)
}

/// `ZMPOP numkeys key [key ...] MIN | MAX [COUNT count]`
pub(crate) fn zmpop(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let MultiPop { keys, end: order, count } = MultiPop::parse(call.args, |end| match end {
        b"min" => Some(Order::Ascending),
        b"max" => Some(Order::Descending),
        _ => None,
    })?;
    for key in keys {
        let taken = take(call, key, order, count)?;
        if !taken.is_empty() {
            let members = taken.into_iter().map(|(name, score)| Reply::Array(vec![name, score])).collect();
            return Ok(Reply::Array(vec![bulk(key), Reply::Array(members)]));
        }
    }
    Ok(Reply::NilArray)
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
pub(crate) fn zrandmember(call: &mut CommandCall<'_, '_>) -> CommandResult {
    reply_random(call, Kind::SortedSet, b"withscores", |member| Reply::Double(member.score()))
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
pub(crate) fn zscan(call: &mut CommandCall<'_, '_>) -> CommandResult {
    // Scores are strings here, in RESP3 too.
    scan(call, Kind::SortedSet, None, |member, _, out| {
        out.push(bulk(member.name));
        out.push(Reply::text(&crate::resp::double(member.score())));
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranks_sort_like_scores(a: f64, b: f64) {
            prop_assert_eq!(Element::rank_of(a).cmp(&Element::rank_of(b)), (a + 0.0).partial_cmp(&(b + 0.0)).unwrap());
            prop_assert_eq!(Element::score(&member(b"", a)).to_bits(), (a + 0.0).to_bits());
        }
    }
}
