//! Olric's counters. Unlike in Redis, integers wrap around, and a value that is not an integer counts as 0.

use bytes::Bytes;

use super::arguments::{parse_float, select_key};
use crate::{
    commands::call::{CommandCall, CommandResult, StoredValue},
    resp::Reply,
};

/// `DM.INCR map key delta`, and `DM.DECR map key delta` with a `sign` of -1
pub(in crate::commands) fn add(call: &mut CommandCall<'_, '_>, sign: i64) -> CommandResult {
    let delta = call.integer(3)?.wrapping_mul(sign);
    let key = select_key(call)?;
    let old = call.lookup_write(key);
    let text = old.as_ref().map(StoredValue::string).transpose()?;
    let number = text.and_then(|text| str::from_utf8(text).ok()?.parse::<i64>().ok());
    let sum = number.unwrap_or(0).wrapping_add(delta);
    call.update(key, Bytes::from(sum.to_string()), old.as_ref());
    Ok(Reply::Integer(sum))
}

/// `DM.INCRBYFLOAT map key delta`. Drops the key's TTL, as Olric does.
pub(in crate::commands) fn incr_by_float(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    let delta = parse_float(call.arg(3))?;
    let number = call.lookup_write(key).map_or(Ok(0.0), |old| parse_float(old.string()?))?;
    let sum = number + delta;
    if !sum.is_finite() {
        return Err(Reply::error("ERR increment would produce NaN or Infinity"));
    }
    // Like Go's format: the shortest decimal, without an exponent.
    let text = Bytes::from(sum.to_string());
    call.set(key, text.clone(), None);
    Ok(Reply::Bulk(text))
}
