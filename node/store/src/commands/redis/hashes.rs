//! Hashes: `HSET`, `HGET` and the like.

use super::{
    elements::{bulk, distinct, reply_random, scan},
    long_double::LongDouble,
};
use crate::{
    commands::{
        call::{CommandCall, CommandResult},
        errors,
    },
    entries::collection::{CollectionView, Edit, Element, Kind, pack},
    resp::{Reply, integer},
};

fn field<'a>(name: &'a [u8], data: &'a [u8]) -> Element<'a> {
    Element { name, rank: None, data }
}

/// `HSET key field value [field value ...]`
pub(crate) fn hset(call: &mut CommandCall<'_, '_>) -> CommandResult {
    set_fields(call).map(Reply::Integer)
}

/// `HMSET key field value [field value ...]`
pub(crate) fn hmset(call: &mut CommandCall<'_, '_>) -> CommandResult {
    set_fields(call).map(|_| Reply::OK)
}

/// Returns how many fields are new.
fn set_fields(call: &mut CommandCall<'_, '_>) -> Result<i64, Reply> {
    let key = call.arg(1);
    let (pairs, []) = call.args[2..].as_chunks() else { return Err(errors::arity(call.name)) };
    let edits = pack(pairs.iter().map(|[name, value]| Edit::Put(field(name, value))));
    let fields = distinct(pairs.iter().map(|[name, _]| *name));
    let found = call.collection_to_change(key, Kind::Hash)?;
    let is_new = |name: &&&[u8]| found.as_ref().is_none_or(|found| found.elements.get(name).is_none());
    let added = fields.iter().filter(is_new).count();
    let state = found.map(|found| found.state);
    call.edit(key, Kind::Hash, state, edits)?;
    Ok(added as i64)
}

/// `HSETNX key field value`
pub(crate) fn hsetnx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let name = call.arg(2);
    let found = call.collection_to_change(key, Kind::Hash)?;
    if found.as_ref().is_some_and(|found| found.elements.get(name).is_some()) {
        return Ok(Reply::Integer(0));
    }
    let state = found.map(|found| found.state);
    call.edit(key, Kind::Hash, state, pack([Edit::Put(field(name, call.arg(3)))]))?;
    Ok(Reply::Integer(1))
}

/// `HGET key field`
pub(crate) fn hget(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let name = call.arg(2);
    let found = call.read_collection(call.arg(1), Kind::Hash)?;
    Ok(value_of(found, name))
}

fn value_of(fields: Option<CollectionView<'_>>, name: &[u8]) -> Reply {
    fields.and_then(|fields| Some(fields.value_of(&fields.get(name)?))).map_or(Reply::Nil, Reply::Bulk)
}

/// `HMGET key field [field ...]`
pub(crate) fn hmget(call: &mut CommandCall<'_, '_>) -> CommandResult {
    values_of(call, &call.args[2..]).map(Reply::Array)
}

pub(super) fn values_of(call: &mut CommandCall<'_, '_>, names: &[&[u8]]) -> Result<Vec<Reply>, Reply> {
    let limit = call.context.max_value;
    let fields = call.read_collection(call.arg(1), Kind::Hash)?;
    let mut bytes = 0;
    let mut values = Vec::with_capacity(names.len());
    for name in names {
        let value = value_of(fields, name);
        if let Reply::Bulk(value) = &value {
            bytes += value.len();
        }
        if bytes > limit {
            return Err(errors::reply_too_long(limit));
        }
        values.push(value);
    }
    Ok(values)
}

/// `HSTRLEN key field`
pub(crate) fn hstrlen(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let name = call.arg(2);
    let found = call.read_collection(call.arg(1), Kind::Hash)?;
    let field = found.and_then(|fields| fields.get(name));
    Ok(Reply::Integer(field.map_or(0, |field| field.data.len() as i64)))
}

/// The change that gives a field a new number. Unlike `HSET`, it keeps the field's deadline.
fn incremented(name: &[u8], old: Option<Element<'_>>, data: &[u8]) -> Vec<u8> {
    pack([Edit::Put(Element { name, rank: old.and_then(|old| old.rank), data })])
}

/// `HINCRBY key field increment`
pub(crate) fn hincrby(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let name = call.arg(2);
    let by = call.integer(3)?;
    let found = call.collection_to_change(key, Kind::Hash)?;
    let old = found.as_ref().and_then(|found| found.elements.get(name));
    let not_an_integer = || Reply::error("ERR hash value is not an integer");
    let number = old.map_or(Some(0), |field| integer::parse(field.data)).ok_or_else(not_an_integer)?;
    let sum = number.checked_add(by).ok_or_else(|| Reply::error("ERR increment or decrement would overflow"))?;
    let state = found.map(|found| found.state);
    let edits = incremented(name, old, itoa::Buffer::new().format(sum).as_bytes());
    call.edit(key, Kind::Hash, state, edits)?;
    Ok(Reply::Integer(sum))
}

/// `HINCRBYFLOAT key field increment`
pub(crate) fn hincrbyfloat(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let name = call.arg(2);
    let by = LongDouble::parse(call.arg(3)).ok_or_else(errors::not_a_float)?;
    if matches!(by, LongDouble::Infinite { .. }) {
        return Err(Reply::error("ERR value is NaN or Infinity"));
    }
    let found = call.collection_to_change(key, Kind::Hash)?;
    let old = found.as_ref().and_then(|found| found.elements.get(name));
    let not_a_float = || Reply::error("ERR hash value is not a float");
    let number = LongDouble::parse(old.map_or(b"0", |field| field.data)).ok_or_else(not_a_float)?;
    let sum = number.add(by).ok_or_else(|| Reply::error("ERR increment would produce NaN or Infinity"))?;
    let text = sum.to_string();
    let state = found.map(|found| found.state);
    let edits = incremented(name, old, text.as_bytes());
    call.edit(key, Kind::Hash, state, edits)?;
    Ok(Reply::text(&text))
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
pub(crate) fn hscan(call: &mut CommandCall<'_, '_>) -> CommandResult {
    scan(call, Kind::Hash, Some(b"NOVALUES"), |field, options, out| {
        out.push(bulk(field.name));
        if !options.names_only {
            out.push(bulk(field.data));
        }
    })
}

/// `HRANDFIELD key [count [WITHVALUES]]`
pub(crate) fn hrandfield(call: &mut CommandCall<'_, '_>) -> CommandResult {
    reply_random(call, Kind::Hash, b"withvalues", |field| bulk(field.data))
}
