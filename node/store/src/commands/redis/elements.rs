//! Shared logic of the collection commands: counting, finding and removing elements, scanning inside a value, and
//! picking random elements.

use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::{
    commands::{
        Args, Context, MAX_WORK,
        call::{
            CommandCall, CommandResult, FoundCollection, WORK_OF_ELEMENT, check_bytes_at_once, check_elements_at_once,
        },
        errors,
        glob::Matcher,
    },
    entries::{
        collection::{CollectionView, Edit, Element, Kind, pack},
        mix,
    },
    resp::{Reply, integer},
};

/// Redis' default for `COUNT`.
const DEFAULT_COUNT: usize = 10;
/// Maximum elements that one command examines or picks, whatever its count: the partition is locked meanwhile.
const MAX_COUNT: usize = 10_000;
/// A step of a scan ends once its reply has this many bytes, whatever its count.
const MAX_SCANNED_BYTES: usize = 4 << 20;

impl<'a> CommandCall<'a, '_> {
    /// Removes the elements with these names, and the key if none is left. Returns how many there were.
    pub(super) fn remove_elements(&mut self, key: &'a [u8], kind: Kind, names: &[&[u8]]) -> Result<i64, Reply> {
        let Some(FoundCollection { elements, state }) = self.collection_to_change(key, kind)? else { return Ok(0) };
        let removed = distinct(names.iter().copied().filter(|name| elements.get(name).is_some()));
        let is_last = removed.len() == elements.len();
        if is_last {
            self.delete(key);
        } else if !removed.is_empty() {
            let edits = pack(removed.iter().map(|name| Edit::Remove(Element { name, rank: None, data: &[] })));
            self.edit(key, kind, Some(state), edits)?;
        }
        Ok(removed.len() as i64)
    }

    /// Replaces the key's value by a collection of the `count` elements in `edits`, or deletes the key if there are
    /// none. Replies with the count.
    pub(super) fn store_elements(&mut self, key: &'a [u8], kind: Kind, count: usize, edits: Vec<u8>) -> CommandResult {
        if count == 0 {
            self.delete_existing(&[key]);
        } else {
            self.edit(key, kind, None, edits)?;
        }
        Ok(Reply::Integer(count as i64))
    }

    /// Counts the work of a scan's pattern, and fails if the matcher gave up.
    pub(super) fn count_matching(&mut self, matcher: &Matcher<'_>) -> Result<(), Reply> {
        let work = matcher.work();
        self.outcome.work += *work.as_ref().unwrap_or(&MAX_WORK);
        work.map(drop)
    }
}

/// `HLEN`, `LLEN`, `SCARD` and `ZCARD`: `key`
pub(crate) fn length(call: &mut CommandCall<'_, '_>, kind: Kind) -> CommandResult {
    let found = call.read_collection(call.arg(1), kind)?;
    Ok(Reply::Integer(found.map_or(0, CollectionView::len) as i64))
}

/// `HEXISTS key field` and `SISMEMBER key member`
pub(crate) fn contains(call: &mut CommandCall<'_, '_>, kind: Kind) -> CommandResult {
    let name = call.arg(2);
    let found = call.read_collection(call.arg(1), kind)?;
    Ok(Reply::Integer(found.is_some_and(|elements| elements.get(name).is_some()).into()))
}

/// `HDEL`, `SREM` and `ZREM`: `key name [name ...]`
pub(crate) fn remove(call: &mut CommandCall<'_, '_>, kind: Kind) -> CommandResult {
    call.remove_elements(call.arg(1), kind, &call.args[2..]).map(Reply::Integer)
}

pub(super) fn bulk(bytes: &[u8]) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(bytes))
}

/// Removes duplicate names and keeps their order.
pub(super) fn distinct<'n>(names: impl Iterator<Item = &'n [u8]>) -> SmallVec<&'n [u8], 4> {
    let mut names: SmallVec<_, _> = names.collect();
    if names.len() > 1 {
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(*name));
    }
    names
}

pub(super) fn parse_cursor(arg: &[u8]) -> Option<u64> {
    std::str::from_utf8(arg).ok()?.parse().ok()
}

/// The options of `HSCAN`, `SSCAN` and `ZSCAN`.
pub(crate) struct ScanOptions<'a> {
    count: usize,
    pattern: Option<&'a [u8]>,
    pub(super) names_only: bool,
}

impl<'a> ScanOptions<'a> {
    /// `names_only` is the name of the command's option that omits values, if it has one.
    fn parse(args: &Args<'a>, names_only: Option<&[u8]>) -> Result<Self, Reply> {
        let mut options = Self { count: DEFAULT_COUNT, pattern: None, names_only: false };
        let mut rest = args.iter();
        while let Some(name) = rest.next() {
            if names_only.is_some_and(|option| name.eq_ignore_ascii_case(option)) {
                options.names_only = true;
                continue;
            }
            let value = rest.next().ok_or_else(errors::syntax)?;
            if name.eq_ignore_ascii_case(b"count") {
                let count = integer::parse(value).ok_or_else(errors::not_an_integer)?;
                let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or_else(errors::syntax)?;
                options.count = count.min(MAX_COUNT);
            } else if name.eq_ignore_ascii_case(b"match") {
                options.pattern = Some(value);
            } else {
                return Err(errors::syntax());
            }
        }
        Ok(options)
    }
}

/// Scans a key's collection of this kind. `shown` appends the reply items for one element.
pub(crate) fn scan(
    call: &mut CommandCall<'_, '_>,
    kind: Kind,
    names_only: Option<&[u8]>,
    shown: impl Fn(&Element<'_>, &ScanOptions<'_>, &mut Vec<Reply>),
) -> CommandResult {
    let args = call.args;
    let cursor = parse_cursor(args[2]).ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let found = call.read_collection(args[1], kind)?;
    let mut items = Vec::new();
    let mut next = None;
    if let Some(elements) = found {
        let options = ScanOptions::parse(&args[3..], names_only)?;
        let mut examined = 0;
        let mut bytes = 0;
        let mut matcher = Matcher::new(options.pattern.unwrap_or(b"*"));
        next = elements.scan(cursor, |element| {
            if matcher.matches(element.name) {
                shown(&element, &options, &mut items);
                bytes += element.size();
            }
            examined += 1;
            examined < options.count && bytes < MAX_SCANNED_BYTES && !matcher.has_done_enough()
        });
        call.count_matching(&matcher)?;
        call.outcome.work += examined * WORK_OF_ELEMENT;
    }
    Ok(Reply::Array(vec![Reply::text(itoa::Buffer::new().format(next.unwrap_or(0))), Reply::Array(items)]))
}

/// The arguments of `LMPOP` and `ZMPOP`: `numkeys key [key ...] end [COUNT count]`.
pub(super) struct MultiPop<'a, E> {
    /// Elements are popped from the first non-empty key.
    pub(crate) keys: &'a [&'a [u8]],
    pub(crate) end: E,
    pub(crate) count: usize,
}

impl<'a, E> MultiPop<'a, E> {
    /// `end_of` parses the `end` argument, which it receives in lower case.
    pub(crate) fn parse(args: &'a Args<'a>, end_of: impl Fn(&[u8]) -> Option<E>) -> Result<Self, Reply> {
        let keys = parse_count(args[1], 1, "ERR numkeys should be greater than 0")?;
        let (keys, rest) = args[2..].split_at_checked(keys).ok_or_else(errors::syntax)?;
        let (end, options) = rest.split_first().ok_or_else(errors::syntax)?;
        let end = end_of(&end.to_ascii_lowercase()).ok_or_else(errors::syntax)?;
        let (count, rest) = match options {
            [name, count, rest @ ..] if name.eq_ignore_ascii_case(b"count") => {
                (parse_count(count, 1, "ERR count should be greater than 0")?, rest)
            }
            rest => (1, rest),
        };
        if rest.is_empty() { Ok(Self { keys, end, count }) } else { Err(errors::syntax()) }
    }
}

/// Parses a count of at least `min`. Commands differ in their `error` for anything else.
pub(super) fn parse_count(arg: &[u8], min: usize, error: &str) -> Result<usize, Reply> {
    let count = integer::parse(arg).and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count >= min).ok_or_else(|| Reply::error(error))
}

/// Parses the count in the arguments of a pop: `key [count]`.
pub(super) fn parse_pop_count(args: &Args<'_>) -> Result<Option<usize>, Reply> {
    let count = match args {
        [_, _] => return Ok(None),
        [_, _, count] => integer::parse(count).and_then(|count| usize::try_from(count).ok()),
        _ => return Err(errors::syntax()),
    };
    count.map(Some).ok_or_else(errors::not_positive)
}

/// Parses a count or rank whose sign is a direction, so that its absolute value must be an integer too.
pub(super) fn parse_signed_count(arg: &[u8]) -> Result<i64, Reply> {
    match integer::parse(arg).ok_or_else(errors::not_an_integer)? {
        i64::MIN => Err(errors::not_negatable()),
        count => Ok(count),
    }
}

/// `HRANDFIELD` and `ZRANDMEMBER`: `key [count [WITHVALUES | WITHSCORES]]`. With `pairs_option`, each name is followed
/// by its element's `value`.
pub(super) fn reply_random(
    call: &mut CommandCall<'_, '_>,
    kind: Kind,
    pairs_option: &[u8],
    value: impl Fn(&Element<'_>) -> Reply,
) -> CommandResult {
    let count = call.args.get(2).copied().map(parse_signed_count).transpose()?;
    let wants_pairs = match call.args.get(3..).unwrap_or_default() {
        [] => false,
        [option] if option.eq_ignore_ascii_case(pairs_option) => true,
        _ => return Err(errors::syntax()),
    };
    if wants_pairs && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err(Reply::error("ERR value is out of range"));
    }
    let context = call.context;
    let elements = call.read_collection(call.arg(1), kind)?;
    let chosen = random_elements(elements, count.unwrap_or(1), context)?;
    Ok(match count {
        None => chosen.first().map_or(Reply::Nil, |it| bulk(it.name)),
        Some(_) if wants_pairs => Reply::Pairs(chosen.iter().map(|it| (bulk(it.name), value(it))).collect()),
        Some(_) => Reply::Array(chosen.iter().map(|it| bulk(it.name)).collect()),
    })
}

/// Picks random elements: distinct ones, or with repetition if `count` is negative.
pub(super) fn random_elements<'s>(
    elements: Option<CollectionView<'s>>,
    count: i64,
    context: &Context<'_>,
) -> Result<Vec<Element<'s>>, Reply> {
    let Some(elements) = elements else { return Ok(Vec::new()) };
    let length = elements.len();
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let mut random = context.random;
    let mut below = |end: usize| {
        random = mix(random);
        (random % end as u64) as usize
    };
    // Indexes also count expired fields, so those must be filtered out first.
    let live: Option<Vec<_>> = elements.hides_fields().then(|| elements.elements().collect());
    let at = |place: usize| {
        live.as_ref().map_or_else(|| elements.elements_from(place).next(), |live| live.get(place).copied())
    };
    if count < 0 {
        if wanted > MAX_COUNT {
            return Err(Reply::error(format!("ERR value is out of range; ask for at most {MAX_COUNT} elements")));
        }
        let chosen: Vec<_> = (0..wanted).filter_map(|_| at(below(length))).collect();
        let is_long = chosen.iter().map(Element::size).sum::<usize>() > context.max_value;
        return if is_long { Err(errors::reply_too_long(context.max_value)) } else { Ok(chosen) };
    }
    check_elements_at_once(wanted.min(length))?;
    // Floyd's algorithm: each index has the same probability.
    let mut places = BTreeSet::new();
    for last in length - wanted.min(length)..length {
        if !places.insert(below(last + 1)) {
            places.insert(last);
        }
    }
    let chosen: Vec<_> = if wanted > length / 16 {
        let all = elements.elements().enumerate();
        all.filter_map(|(place, element)| places.contains(&place).then_some(element)).collect()
    } else {
        places.into_iter().filter_map(at).collect()
    };
    check_bytes_at_once(chosen.iter().map(Element::size).sum())?;
    Ok(chosen)
}
