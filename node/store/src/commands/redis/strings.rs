//! `GET`, `SET` and the other commands that read and write whole values.

use bytes::Bytes;

use super::{
    lists::range_in,
    set_options::{Condition, ExpireTime, Expiry, Options, OptionsOf, TimeForm},
};
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult, STEP_OF, Served, StoredData, StoredValue},
        errors,
    },
    entries::{DELETED, NewValue},
    resp::{Reply, integer},
};

fn value_or_nil(found: Option<&StoredValue>) -> CommandResult {
    found.map_or(Ok(Reply::Nil), StoredValue::to_reply)
}

/// `GET key`
pub(crate) fn get(call: &mut CommandCall<'_, '_>) -> CommandResult {
    match call.lookup_served(call.arg(1)) {
        Served::Value(value) => Ok(value),
        Served::Nothing => Ok(Reply::Nil),
        Served::WrongKind => Err(errors::wrong_kind()),
    }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value] [GET] [EX s | PX ms | EXAT unix-s | PXAT unix-ms | KEEPTTL]`,
/// optionally followed by `TAGS tag ...`
pub(crate) fn set(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let value = call.arg(2);
    let options = Options::parse(&call.args[3..], OptionsOf::Set)?;
    if options == Options::default() {
        call.set(key, value, None);
        return Ok(Reply::OK);
    }
    call.tags = options.tags.clone();
    let old = if options.get { call.lookup_read(key) } else { call.lookup_write(key) };
    let old_value = if options.get { value_or_nil(old.as_ref())? } else { Reply::Nil };
    let unix = match &options.expiry {
        Expiry::At(time) => Some(time.to_unix(call)?),
        _ => None,
    };
    let allowed = options.condition.map_or(Ok(true), |condition| condition.holds(old.as_ref()))?;
    if allowed {
        replace(call, [key, value], unix, old.filter(|_| options.expiry == Expiry::Keep));
    }
    Ok(match (options.get, allowed) {
        (true, _) => old_value,
        (false, true) => Reply::OK,
        (false, false) => Reply::Nil,
    })
}

/// Whether a `SET` tells its client something about the old value.
pub(crate) fn set_reads(args: &Args<'_>) -> bool {
    Options::parse(args.get(3..).unwrap_or_default(), OptionsOf::Set).is_ok_and(|options| {
        options.get || matches!(options.condition, Some(Condition::Equal(_) | Condition::Different(_)))
    })
}

/// Sets a value until a Unix time in milliseconds, or with the TTL of `kept`, or without one.
fn replace<'a>(
    call: &mut CommandCall<'a, '_>,
    [key, value]: [&'a [u8]; 2],
    unix: Option<i64>,
    kept: Option<StoredValue>,
) {
    match (unix, kept) {
        (Some(unix), _) => set_until(call, key, value, unix),
        (None, Some(kept)) => call.put(key, call.tags.clone(), value, kept.expires),
        (None, None) => call.set(key, value, None),
    }
}

/// `DELEX key [IFEQ value | IFNE value]`
pub(crate) fn delex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    match call.args[2..] {
        [] | [STEP_OF, _] => {}
        [name, value] => {
            let Some(found) = call.lookup_write(key) else { return Ok(Reply::Integer(0)) };
            let own = found
                .string()
                .map_err(|_| Reply::error("ERR Key should be of string type if conditions are specified"))?;
            let must_be_equal = match &name.to_ascii_uppercase()[..] {
                b"IFEQ" => true,
                b"IFNE" => false,
                _ => return Err(Reply::error("ERR Invalid condition. Use IFEQ or IFNE")),
            };
            if (own == value) != must_be_equal {
                return Ok(Reply::Integer(0));
            }
        }
        _ => return Err(errors::arity(call.name)),
    }
    Ok(Reply::Integer(call.delete_existing(&[key])))
}

/// Sets a value with a deadline in Unix time. If the deadline has passed, the key is deleted instead.
pub(crate) fn set_until<'a>(call: &mut CommandCall<'a, '_>, key: &'a [u8], value: impl Into<NewValue<'a>>, unix: i64) {
    match call.deadline(key, unix) {
        Some(deadline) => call.set(key, value, Some(deadline)),
        None if call.store.peek(call.map, key, call.now()).is_some() => call.delete(key),
        None => call.delete_expired(key),
    }
}

/// `SETNX key value`
pub(crate) fn setnx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let absent = call.lookup_write(key).is_none();
    if absent {
        call.set(key, call.arg(2), None);
    }
    Ok(Reply::Integer(absent.into()))
}

/// `SETEX key seconds value` and `PSETEX key milliseconds value`
pub(crate) fn setex(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
    let unix = ExpireTime { amount: call.arg(2), form }.to_unix(call)?;
    set_until(call, call.arg(1), call.arg(3), unix);
    Ok(Reply::OK)
}

/// `GETSET key value`
pub(crate) fn getset(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let old = call.lookup_read(call.arg(1));
    let value = value_or_nil(old.as_ref())?;
    call.set(call.arg(1), call.arg(2), None);
    Ok(value)
}

/// `GETDEL key`
pub(crate) fn getdel(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let old = call.lookup_read(call.arg(1));
    let value = value_or_nil(old.as_ref())?;
    call.begin_fill_window(call.arg(1), DELETED);
    match old {
        Some(_) => call.delete(call.arg(1)),
        None => call.delete_expired(call.arg(1)),
    }
    Ok(value)
}

/// `GETEX key [EX s | PX ms | EXAT unix-s | PXAT unix-ms | PERSIST]`
pub(crate) fn getex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let options = Options::parse(&call.args[2..], OptionsOf::GetEx)?;
    let Some(found) = call.lookup_read(key) else { return Ok(Reply::Nil) };
    let value = found.to_reply()?;
    match options.expiry {
        Expiry::At(time) => match call.deadline(key, time.to_unix(call)?) {
            Some(deadline) => call.renew(key, found, deadline)?,
            None => call.delete(key),
        },
        Expiry::Persist if found.expires.is_some() => call.set_deadline(key, found, None),
        _ => {}
    }
    Ok(value)
}

/// `MGET key [key ...]`
pub(crate) fn mget(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let values = call.args[1..].iter().map(|key| match call.lookup_served(key) {
        Served::Value(value) => value,
        Served::Nothing | Served::WrongKind => Reply::Nil,
    });
    Ok(Reply::Array(values.collect()))
}

/// `MSET key value [key value ...]`
pub(crate) fn mset(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let (pairs, []) = call.args[1..].as_chunks() else { return Err(errors::arity(call.name)) };
    for [key, value] in pairs {
        call.set(key, *value, None);
    }
    Ok(Reply::OK)
}

/// The arguments of `MSETNX key value [key value ...]` and of
/// `MSETEX count key value [key value ...] [NX | XX] [TTL option]`.
pub struct MultiSet<'a> {
    pub pairs: &'a [[&'a [u8]; 2]],
    /// `Some(true)`: all keys must exist. `Some(false)`: no key may exist. `None`: no condition.
    pub must_exist: Option<bool>,
    /// The TTL option, as `SET` takes it.
    pub expiry: Vec<&'a [u8]>,
}

impl<'a> MultiSet<'a> {
    pub fn of_msetnx(args: &'a Args<'a>) -> Result<Self, Reply> {
        let (pairs, []) = args[1..].as_chunks() else { return Err(errors::arity("msetnx")) };
        Ok(Self { pairs, must_exist: Some(false), expiry: Vec::new() })
    }

    pub fn of_msetex(args: &'a Args<'a>) -> Result<Self, Reply> {
        let count = integer::parse(args[1]).filter(|count| (1..=i32::MAX.into()).contains(count));
        let count = count.ok_or_else(|| Reply::error("ERR invalid numkeys value"))?;
        let too_few = || Reply::error("ERR wrong number of key-value pairs");
        let (pairs, options) = args[2..].split_at_checked(2 * count as usize).ok_or_else(too_few)?;
        let condition = Options::parse(options, OptionsOf::MSetEx)?.condition;
        let is_condition = |word: &&[u8]| word.eq_ignore_ascii_case(b"nx") || word.eq_ignore_ascii_case(b"xx");
        Ok(Self {
            pairs: pairs.as_chunks().0,
            must_exist: condition.map(|condition| condition == Condition::Present),
            expiry: options.iter().copied().filter(|word| !is_condition(word)).collect(),
        })
    }
}

/// `MSETNX`: see [`MultiSet`].
pub(crate) fn msetnx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    set_all(call, &MultiSet::of_msetnx(call.args)?)
}

/// `MSETEX`: see [`MultiSet`].
pub(crate) fn msetex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    set_all(call, &MultiSet::of_msetex(call.args)?)
}

fn set_all<'a>(call: &mut CommandCall<'a, '_>, &MultiSet { pairs, must_exist, .. }: &MultiSet<'a>) -> CommandResult {
    let options = call.args.get(2 + 2 * pairs.len()..).unwrap_or_default();
    let expiry = Options::parse(options, OptionsOf::MSetEx)?.expiry;
    let unix = if let Expiry::At(time) = &expiry { Some(time.to_unix(call)?) } else { None };
    if must_exist.is_some_and(|must_exist| pairs.iter().any(|[key, _]| call.lookup_write(key).is_some() != must_exist))
    {
        return Ok(Reply::Integer(0));
    }
    for pair in pairs {
        let kept = if expiry == Expiry::Keep { call.lookup_write(pair[0]) } else { None };
        replace(call, *pair, unix, kept);
    }
    Ok(Reply::Integer(1))
}

/// `GETRANGE key start end`
pub(crate) fn getrange(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let start = call.integer(2)?;
    let end = call.integer(3)?;
    let found = call.lookup_read(call.arg(1));
    let Some(value) = found.as_ref().map(StoredValue::string).transpose()? else { return Ok(Reply::text("")) };
    // As in Redis, an end before the first byte means the first byte, unless both are counted from the end and the
    // wrong way round.
    let is_empty = start < 0 && end < 0 && start > end;
    let end = if end < -(value.len() as i64) { 0 } else { end };
    let part = if is_empty { Bytes::new() } else { value.slice(range_in(value.len(), start, end)) };
    // A reply is charged with its own length, so a part must not keep a whole expanded value alive.
    let is_expanded = found.as_ref().is_some_and(|found| matches!(found.data, StoredData::Compressed(..)));
    Ok(Reply::Bulk(if is_expanded { Bytes::copy_from_slice(&part) } else { part }))
}

/// `SETRANGE key offset value`
pub(crate) fn setrange(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let offset = usize::try_from(call.integer(2)?).map_err(|_| Reply::error("ERR offset is out of range"))?;
    let part = call.arg(3);
    let found = call.lookup_write(key);
    let old = found.as_ref().map(StoredValue::string).transpose()?.map_or(&b""[..], |value| value);
    if part.is_empty() {
        return Ok(Reply::Integer(old.len() as i64));
    }
    let end = offset.saturating_add(part.len());
    if end > call.context.max_value {
        return Err(errors::value_too_long());
    }
    call.overwrite(key, found.as_ref(), offset, part);
    Ok(Reply::Integer(old.len().max(end) as i64))
}

/// `APPEND key value`
pub(crate) fn append(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let more = call.arg(2);
    let found = call.lookup_write(key);
    let old = found.as_ref().map(StoredValue::string).transpose()?.map_or(&b""[..], |value| value);
    if old.len() + more.len() > call.context.max_value && !mutant!("values_grow_without_a_limit") {
        return Err(errors::value_too_long());
    }
    call.overwrite(key, found.as_ref(), old.len(), more);
    Ok(Reply::Integer((old.len() + more.len()) as i64))
}

/// `STRLEN key`
pub(crate) fn strlen(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let found = call.lookup_read(call.arg(1));
    Ok(Reply::Integer(found.as_ref().map_or(Ok(0), StoredValue::string_len)? as i64))
}
