//! Counters: `INCR`, `DECR` and their variants. The value stays a string of decimal digits, and the deadline stays.

use bytes::Bytes;

use super::long_double::LongDouble;
use crate::{
    commands::{
        call::{CommandCall, CommandResult, StoredValue},
        errors,
    },
    resp::{Reply, integer},
};

/// `INCRBY key increment`
pub(crate) fn incrby(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let by = call.integer(2)?;
    add(call, by)
}

/// `DECRBY key decrement`
pub(crate) fn decrby(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let by = call.integer(2)?.checked_neg().ok_or_else(|| Reply::error("ERR decrement would overflow"))?;
    add(call, by)
}

/// `INCR key` and `DECR key`
pub(crate) fn add(call: &mut CommandCall<'_, '_>, by: i64) -> CommandResult {
    let key = call.arg(1);
    let old = call.lookup_write(key);
    let text = old.as_ref().map(StoredValue::string).transpose()?;
    let number = text.map_or(Some(0), |text| integer::parse(text)).ok_or_else(errors::not_an_integer)?;
    let sum = number.checked_add(by).ok_or_else(|| Reply::error("ERR increment or decrement would overflow"))?;
    call.update(key, Bytes::copy_from_slice(itoa::Buffer::new().format(sum).as_bytes()), old.as_ref());
    Ok(Reply::Integer(sum))
}

/// `INCRBYFLOAT key increment`
pub(crate) fn incrbyfloat(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let old = call.lookup_write(key);
    let text = old.as_ref().map(StoredValue::string).transpose()?;
    let number = LongDouble::parse(text.map_or(b"0", |text| text)).ok_or_else(errors::not_a_float)?;
    let by = LongDouble::parse(call.arg(2)).ok_or_else(errors::not_a_float)?;
    let sum = number.add(by).ok_or_else(|| Reply::error("ERR increment would produce NaN or Infinity"))?;
    let text = Bytes::from(sum.to_string());
    call.update(key, text.clone(), old.as_ref());
    Ok(Reply::Bulk(text))
}

/// A double as Redis' `strtod` reads it.
pub(super) fn parse_double(text: &[u8]) -> Result<f64, Reply> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    number.filter(|number| !number.is_nan()).ok_or_else(errors::not_a_float)
}
