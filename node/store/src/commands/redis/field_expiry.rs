//! Deadlines of single fields of a hash: `HEXPIRE`, `HTTL`, `HGETEX` and the like, as in Redis 8 (rule C11, field
//! expiry).
//!
//! A field's deadline is its rank. All of these commands end with `FIELDS count field [field ...]`.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    elements::parse_count,
    expiry::Conditions,
    hashes::values_of,
    set_options::{Condition, TimeForm},
};
use crate::{
    clock::Millis,
    commands::{
        Args,
        call::{CommandCall, CommandResult, FoundCollection},
        errors,
    },
    entries::collection::{Edit, Element, Kind, pack},
    resp::{Reply, integer},
};

/// Redis' latest deadline of a field, as Unix time in milliseconds.
const MAX_DEADLINE: i64 = (1 << 46) - 1;

// Per-field reply codes.
const NO_FIELD: i64 = -2;
const NO_DEADLINE: i64 = -1;
const UNCHANGED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

/// How long a field lives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Life {
    Forever,
    Until(Millis),
    Over,
}

impl Life {
    fn of(field: Option<Element<'_>>) -> Self {
        field.map_or(Self::Over, |field| field.rank.map_or(Self::Forever, |deadline| Self::Until(Millis(deadline))))
    }

    fn until(unix: i64, call: &CommandCall<'_, '_>) -> Self {
        call.deadline(call.arg(1), unix).map_or(Self::Over, Self::Until)
    }

    /// Returns the edit that gives a field this lifetime.
    fn edit<'e>(self, name: &'e [u8], data: &'e [u8]) -> Edit<'e> {
        match self {
            Self::Forever => Edit::Put(Element { name, rank: None, data }),
            Self::Until(deadline) => Edit::Put(Element { name, rank: Some(deadline.0), data }),
            Self::Over => Edit::Remove(Element { name, rank: None, data: &[] }),
        }
    }
}

/// `HEXPIRE`, `HPEXPIRE`, `HEXPIREAT` and `HPEXPIREAT`: `key time [NX | XX | GT | LT] FIELDS ...`
pub(crate) fn expire(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
    check_kind(call)?;
    let unix = parse_time(call.arg(2), form, call)?;
    let conditions = Conditions::parse(&call.args[3..4]).ok();
    // The condition may be repeated.
    let is_condition = |arg: &&&[u8]| conditions.is_some() && arg.eq_ignore_ascii_case(call.arg(3));
    let rest = &call.args[3 + call.args[3..].iter().take_while(is_condition).count()..];
    let names = parse_fields(rest, "ERR Parameter `numFields` should be greater than 0")?;
    let conditions = conditions.unwrap_or_default();
    let new = Life::until(unix, call);
    let clock = call.context.clock;
    change_lives(call, names, |life| {
        let old = if let Life::Until(deadline) = *life { Some(clock.to_unix(deadline)) } else { None };
        if !conditions.allow(old, unix) {
            return UNCHANGED;
        }
        *life = new;
        if new == Life::Over { DELETED } else { CHANGED }
    })
}

/// `HPERSIST key FIELDS ...`
pub(crate) fn hpersist(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_kind(call)?;
    let names = parse_fields(&call.args[2..], NOT_POSITIVE)?;
    change_lives(call, names, |life| {
        if std::mem::replace(life, Life::Forever) == Life::Forever { NO_DEADLINE } else { CHANGED }
    })
}

/// Calls `change` with the lifetime of each named field that exists, and applies the results. Replies with the codes
/// that `change` returns.
fn change_lives(call: &mut CommandCall<'_, '_>, names: &Args<'_>, change: impl Fn(&mut Life) -> i64) -> CommandResult {
    let key = call.arg(1);
    let Some(FoundCollection { elements, state }) = call.collection_to_change(key, Kind::Hash)? else {
        return Ok(Reply::Array(vec![Reply::Integer(NO_FIELD); names.len()]));
    };
    // A field may be named twice.
    let mut lives = BTreeMap::new();
    let mut replies = Vec::with_capacity(names.len());
    for name in names {
        let life = lives.entry(*name).or_insert_with(|| Life::of(elements.get(name)));
        replies.push(Reply::Integer(if *life == Life::Over { NO_FIELD } else { change(life) }));
    }
    lives.retain(|name, life| *life != Life::of(elements.get(name)));
    if lives.values().filter(|life| **life == Life::Over).count() == elements.len() {
        call.delete(key);
    } else if !lives.is_empty() {
        let edits = pack(lives.iter().filter_map(|(name, life)| Some(life.edit(name, elements.get(name)?.data))));
        call.edit(key, Kind::Hash, Some(state), edits)?;
    }
    Ok(Reply::Array(replies))
}

/// `HTTL`, `HPTTL`, `HEXPIRETIME` and `HPEXPIRETIME`: `key FIELDS ...`
pub(crate) fn ttl(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
    let clock = call.context.clock;
    let args = call.args;
    let fields = call.read_collection(args[1], Kind::Hash)?;
    // Unlike `TTL`, these round up.
    let time_of = |name: &&[u8]| match (Life::of(fields.and_then(|fields| fields.get(name))), form) {
        (Life::Over, _) => NO_FIELD,
        (Life::Forever, _) => NO_DEADLINE,
        (Life::Until(at), TimeForm::Seconds) => at.since(clock.now).div_ceil(1000) as i64,
        (Life::Until(at), TimeForm::Milliseconds) => at.since(clock.now) as i64,
        (Life::Until(at), TimeForm::UnixSeconds) => (clock.to_unix(at) as u64).div_ceil(1000) as i64,
        (Life::Until(at), TimeForm::UnixMilliseconds) => clock.to_unix(at),
    };
    Ok(Reply::Array(parse_fields(&args[2..], NOT_POSITIVE)?.iter().map(time_of).map(Reply::Integer).collect()))
}

/// `HGETDEL key FIELDS ...`
pub(crate) fn hgetdel(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_kind(call)?;
    read_and_change(call, &call.args[2..], Some(Life::Over))
}

/// `HGETEX key [EX s | PX ms | EXAT unix-s | PXAT unix-ms | PERSIST] FIELDS ...`
pub(crate) fn hgetex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_kind(call)?;
    let option = call.arg(2).to_ascii_uppercase();
    match TimeForm::of_option(&option) {
        Some(form) => {
            let life = Life::until(parse_time(call.arg(3), form, call)?, call);
            read_and_change(call, &call.args[4..], Some(life))
        }
        None if option == b"PERSIST" => read_and_change(call, &call.args[3..], Some(Life::Forever)),
        None => read_and_change(call, &call.args[2..], None),
    }
}

fn read_and_change(call: &mut CommandCall<'_, '_>, args: &Args<'_>, new: Option<Life>) -> CommandResult {
    let names = parse_fields(args, NOT_POSITIVE)?;
    let mut values = values_of(call, names)?;
    if let Some(new) = new {
        change_lives(call, names, |life| {
            *life = new;
            CHANGED
        })?;
    }
    if new == Some(Life::Over) {
        // A field that is named twice is gone the second time.
        let mut seen = BTreeSet::new();
        for (_, value) in names.iter().zip(&mut values).filter(|(name, _)| !seen.insert(*name)) {
            *value = Reply::Nil;
        }
    }
    Ok(Reply::Array(values))
}

/// `HSETEX key [FNX | FXX] [EX s | PX ms | EXAT unix-s | PXAT unix-ms | KEEPTTL] FIELDS count field value [field value
/// ...]`
pub(crate) fn hsetex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let SetFields { condition, life, pairs } = SetFields::parse(call)?;
    let found = call.collection_to_change(key, Kind::Hash)?;
    let old = |name| found.as_ref().and_then(|found| found.elements.get(name));
    let holds = |condition| pairs.iter().all(|[name, _]| old(name).is_some() == (condition == Condition::Present));
    if !condition.is_none_or(holds) {
        return Ok(Reply::Integer(UNCHANGED));
    }
    if life == Some(Life::Over) {
        let names: Vec<_> = pairs.iter().map(|[name, _]| *name).collect();
        call.remove_elements(key, Kind::Hash, &names)?;
    } else {
        let kept = |name, data| Edit::Put(Element { name, rank: old(name).and_then(|old| old.rank), data });
        let edits =
            pack(pairs.iter().map(|[name, data]| life.map_or_else(|| kept(name, data), |life| life.edit(name, data))));
        let state = found.map(|found| found.state);
        call.edit(key, Kind::Hash, state, edits)?;
    }
    Ok(Reply::Integer(CHANGED))
}

/// The arguments of `HSETEX`.
struct SetFields<'a> {
    condition: Option<Condition<'static>>,
    /// `None` for `KEEPTTL`: fields keep their deadlines.
    life: Option<Life>,
    pairs: &'a [[&'a [u8]; 2]],
}

impl<'a> SetFields<'a> {
    fn parse(call: &CommandCall<'a, '_>) -> Result<Self, Reply> {
        let only_one = |of| Reply::error(format!("ERR Only one of {of} arguments can be specified"));
        let mut condition = None;
        let mut life = Some(Life::Forever);
        let mut args = call.args[2..].iter();
        while let Some(arg) = args.next() {
            let name = arg.to_ascii_uppercase();
            match (&name[..], TimeForm::of_option(&name)) {
                (b"FNX" | b"FXX", _) if condition.is_some() => return Err(only_one("FXX or FNX")),
                (b"FNX", _) => condition = Some(Condition::Absent),
                (b"FXX", _) => condition = Some(Condition::Present),
                (b"KEEPTTL", _) | (_, Some(_)) if life != Some(Life::Forever) => {
                    return Err(only_one("EX, PX, EXAT, PXAT or KEEPTTL"));
                }
                (b"KEEPTTL", _) => life = None,
                (_, Some(form)) => {
                    let time = args.next().ok_or_else(|| Reply::error("ERR missing expire time"))?;
                    life = Some(Life::until(parse_time(time, form, call)?, call));
                }
                (b"FIELDS", _) if args.len() < 3 => break,
                (b"FIELDS", _) => {
                    let count =
                        parse_count(args.next().copied().unwrap_or_default(), 1, "ERR invalid number of fields")?;
                    match args.as_slice().as_chunks() {
                        (pairs, []) if pairs.len() == count => return Ok(Self { condition, life, pairs }),
                        _ => break,
                    }
                }
                _ => return Err(Reply::error(format!("ERR unknown argument: {}", errors::printable(arg)))),
            }
        }
        Err(errors::arity(call.name))
    }
}

/// Redis reports a key of another kind before wrong arguments.
fn check_kind(call: &mut CommandCall<'_, '_>) -> Result<(), Reply> {
    call.collection_to_change(call.arg(1), Kind::Hash).map(drop)
}

/// Parses a deadline, and returns it as Unix time in milliseconds.
fn parse_time(arg: &[u8], form: TimeForm, call: &CommandCall<'_, '_>) -> Result<i64, Reply> {
    let amount = integer::parse(arg).ok_or_else(errors::not_an_integer)?;
    if amount < 0 {
        return Err(Reply::error("ERR invalid expire time, must be >= 0"));
    }
    let unix = form.to_unix(amount, call)?;
    if unix > MAX_DEADLINE { Err(errors::invalid_expire_time(call.name)) } else { Ok(unix) }
}

const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";

/// `FIELDS count field [field ...]`. Commands differ in their error for a wrong count.
fn parse_fields<'r, 'a>(args: &'r Args<'a>, wrong_count: &str) -> Result<&'r Args<'a>, Reply> {
    if !args.first().is_some_and(|word| word.eq_ignore_ascii_case(b"fields")) {
        return Err(Reply::error("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if parse_count(args.get(1).copied().unwrap_or_default(), 1, wrong_count)? != args.len() - 2 {
        return Err(Reply::error("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(&args[2..])
}
