//! `GET`, `SET` and the other commands that read and write whole values.

use bytes::{Bytes, BytesMut};

use super::{
    call::{CommandCall, CommandResult, StoredValue},
    errors,
    lists::range_in,
    set_options::{Condition, ExpireTime, Expiry, Options, OptionsOf, TimeForm},
};
use crate::{
    entries::{DELETED, NewValue},
    resp::Reply,
};

fn value_or_nil(found: Option<&StoredValue>) -> CommandResult {
    Ok(match found {
        Some(found) => Reply::Bulk(found.string()?.clone()),
        None => Reply::Nil,
    })
}

/// `GET key`
pub(super) fn get(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(call.reply_value(call.arg(1)))
}

/// `SET key value [NX | XX] [GET] [EX s | PX ms | EXAT unix-s | PXAT unix-ms | KEEPTTL]`
pub(super) fn set(call: &mut CommandCall<'_, '_>) -> CommandResult {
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
    let present = old.is_some();
    let allowed = options.condition.is_none_or(|condition| present == (condition == Condition::Present));
    if allowed {
        match unix {
            Some(unix) => set_until(call, key, value, unix),
            None if options.expiry == Expiry::Keep && present => {
                call.put(key, options.tags, value, old.as_ref().and_then(|old| old.expires));
            }
            None => call.set(key, value, None),
        }
    }
    Ok(match (options.get, allowed) {
        (true, _) => old_value,
        (false, true) => Reply::OK,
        (false, false) => Reply::Nil,
    })
}

/// Sets a value with a deadline in Unix time. If the deadline has passed, the key is deleted instead.
pub(super) fn set_until<'a>(call: &mut CommandCall<'a, '_>, key: &'a [u8], value: impl Into<NewValue<'a>>, unix: i64) {
    match call.deadline(key, unix) {
        Some(deadline) => call.set(key, value, Some(deadline)),
        None if call.store.peek(call.map, key, call.now()).is_some() => call.delete(key),
        None => call.delete_expired(key),
    }
}

/// `SETNX key value`
pub(super) fn set_nx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let absent = call.lookup_write(key).is_none();
    if absent {
        call.set(key, call.arg(2), None);
    }
    Ok(Reply::Integer(absent.into()))
}

/// `SETEX key seconds value`
pub(super) fn set_ex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    set_with_ttl(call, TimeForm::Seconds)
}

/// `PSETEX key milliseconds value`
pub(super) fn p_set_ex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    set_with_ttl(call, TimeForm::Milliseconds)
}

fn set_with_ttl(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
    let unix = ExpireTime { amount: call.arg(2), form }.to_unix(call)?;
    set_until(call, call.arg(1), call.arg(3), unix);
    Ok(Reply::OK)
}

/// `GETSET key value`
pub(super) fn get_set(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let old = call.lookup_read(call.arg(1));
    let value = value_or_nil(old.as_ref())?;
    call.set(call.arg(1), call.arg(2), None);
    Ok(value)
}

/// `GETDEL key`
pub(super) fn get_del(call: &mut CommandCall<'_, '_>) -> CommandResult {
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
pub(super) fn get_ex(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let options = Options::parse(&call.args[2..], OptionsOf::GetEx)?;
    let Some(found) = call.lookup_read(key) else { return Ok(Reply::Nil) };
    let value = found.string()?.clone();
    match options.expiry {
        Expiry::At(time) => {
            call.tags = found.tags;
            set_until(call, key, value.clone(), time.to_unix(call)?);
        }
        Expiry::Persist if found.expires.is_some() => call.put(key, found.tags, value.clone(), None),
        _ => {}
    }
    Ok(Reply::Bulk(value))
}

/// `MGET key [key ...]`
pub(super) fn m_get(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(call.reply_values(&call.args[1..]))
}

/// `MSET key value [key value ...]`
pub(super) fn m_set(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let (pairs, rest) = call.args[1..].as_chunks();
    if !rest.is_empty() {
        return Err(errors::arity(call.name));
    }
    for [key, value] in pairs {
        call.set(key, *value, None);
    }
    Ok(Reply::OK)
}

/// `MSETNX key value [key value ...]`
pub(super) fn m_set_nx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let (pairs, rest) = call.args[1..].as_chunks();
    if !rest.is_empty() {
        return Err(errors::arity(call.name));
    }
    if pairs.iter().any(|[key, _]| call.lookup_write(key).is_some()) {
        return Ok(Reply::Integer(0));
    }
    for [key, value] in pairs {
        call.set(key, *value, None);
    }
    Ok(Reply::Integer(1))
}

/// `GETRANGE key start end`
pub(super) fn get_range(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let start = call.integer(2)?;
    let end = call.integer(3)?;
    let found = call.lookup_read(call.arg(1));
    let Some(value) = found.as_ref().map(StoredValue::string).transpose()? else { return Ok(Reply::text("")) };
    // As in Redis, an end before the first byte means the first byte, unless both are counted from the end and the wrong way round.
    let is_empty = start < 0 && end < 0 && start > end;
    let end = if end < -(value.len() as i64) || end + (value.len() as i64) < 0 { 0 } else { end };
    Ok(Reply::Bulk(if is_empty { Bytes::new() } else { value.slice(range_in(value.len(), start, end)) }))
}

/// `SETRANGE key offset value`
pub(super) fn set_range(call: &mut CommandCall<'_, '_>) -> CommandResult {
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
    let mut value = BytesMut::from(old);
    value.resize(old.len().max(end), 0);
    value[offset..end].copy_from_slice(part);
    let length = value.len();
    call.update(key, value.freeze(), found.as_ref());
    Ok(Reply::Integer(length as i64))
}

/// `APPEND key value`
pub(super) fn append(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let more = call.arg(2);
    let found = call.lookup_write(key);
    let old = found.as_ref().map(StoredValue::string).transpose()?.map_or(&b""[..], |value| value);
    if old.len() + more.len() > call.context.max_value && !mutant!("values_grow_without_a_limit") {
        return Err(errors::value_too_long());
    }
    let mut value = BytesMut::with_capacity(old.len() + more.len());
    value.extend_from_slice(old);
    value.extend_from_slice(more);
    let length = value.len();
    call.update(key, value.freeze(), found.as_ref());
    Ok(Reply::Integer(length as i64))
}

/// `STRLEN key`
pub(super) fn str_len(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let found = call.lookup_read(call.arg(1));
    let value = found.as_ref().map(StoredValue::string).transpose()?;
    Ok(Reply::Integer(value.map_or(0, |value| value.len() as i64)))
}
