//! `DM.PUT`, `DM.GET` and `DM.DEL`: keys of named maps, compatible with Olric's clients (rule C1, commands of Olric).
//!
//! Two differences are on purpose. An option without its value is a syntax error, where Olric panics, and a time that
//! isn't a number is an error too.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    call::{CommandCall, CommandResult},
    errors,
};
use crate::{
    clock::Millis,
    entries::Database,
    resp::{Reply, integer},
    rules::Visibility,
};

/// Longest key. Olric's binary form of an entry has one byte for its length.
const MAX_KEY: usize = 255;

#[derive(Default)]
struct Options {
    nx: bool,
    xx: bool,
    /// EX, PX, EXAT and PXAT, as Unix times in milliseconds. If several are given, the first in this order counts.
    times: [Option<i64>; 4],
}

impl Options {
    /// Parses the arguments after the value. A time of zero counts as not given.
    fn parse(call: &CommandCall<'_, '_>) -> Result<Self, Reply> {
        let mut options = Self::default();
        let mut args = call.args[4..].iter();
        while let Some(arg) = args.next() {
            let (index, since) = match &arg.to_ascii_uppercase()[..] {
                b"NX" => {
                    options.nx = true;
                    continue;
                }
                b"XX" => {
                    options.xx = true;
                    continue;
                }
                b"EX" => (0, call.unix_now()),
                b"PX" => (1, call.unix_now()),
                b"EXAT" => (2, 0),
                b"PXAT" => (3, 0),
                _ => return Err(errors::syntax()),
            };
            let amount = args.next().ok_or_else(errors::syntax)?;
            let ms = if index % 2 == 0 { seconds(amount)? } else { milliseconds(amount)? };
            options.times[index] = (ms != 0).then(|| ms.saturating_add(since));
        }
        Ok(options)
    }
}

/// Parses seconds, which may have decimals, and returns milliseconds.
fn seconds(arg: &[u8]) -> Result<i64, Reply> {
    let seconds = std::str::from_utf8(arg).ok().and_then(|text| text.parse::<f64>().ok()).filter(|n| n.is_finite());
    Ok((seconds.ok_or_else(errors::not_a_float)? * 1000.0) as i64)
}

fn milliseconds(arg: &[u8]) -> Result<i64, Reply> {
    integer::parse(arg).ok_or_else(errors::not_an_integer)
}

/// Selects the map that a command names. Maps of the cache itself are hidden: their names begin with a zero byte.
fn select_map(call: &mut CommandCall<'_, '_>) -> Result<(), Reply> {
    let map = call.arg(1);
    if map.first() == Some(&0) {
        return Err(Reply::error("INVALIDARGUMENT the name of a map can't begin with a zero byte"));
    }
    // Permissions for databases would not hold otherwise.
    if Database::all().skip(1).any(|database| database.map(b"") == map) {
        return Err(Reply::error(
            "INVALIDARGUMENT the names db1 to db15 are those of databases; use SELECT, or another name",
        ));
    }
    call.select_map(map);
    Ok(())
}

fn key<'a>(call: &CommandCall<'a, '_>) -> Result<&'a [u8], Reply> {
    let key = call.arg(2);
    if key.len() > MAX_KEY { Err(Reply::error("KEYTOOLARGE key too large")) } else { Ok(key) }
}

/// `DM.PUT map key value [EX s | PX ms | EXAT unix-s | PXAT unix-ms] [NX | XX]`
pub(super) fn put(call: &mut CommandCall<'_, '_>) -> CommandResult {
    select_map(call)?;
    let key = key(call)?;
    let value = call.arg(3);
    if value.len() > call.context.max_value {
        return Err(Reply::error("ENTRYTOOLARGE entry too large for the configured table size"));
    }
    let options = Options::parse(call)?;
    let present = call.lookup_write(key).is_some();
    if options.nx && present {
        return Err(errors::key_found());
    }
    if options.xx && !options.nx && !present {
        return Err(errors::key_not_found());
    }
    match options.times.into_iter().flatten().next().map(|unix| call.deadline(key, unix)) {
        None => call.set(key, value, None),
        Some(Some(deadline)) => call.set(key, value, Some(deadline)),
        Some(None) if present => call.delete(key),
        Some(None) => {}
    }
    Ok(Reply::OK)
}

/// `DM.GET map key [RW]`
pub(super) fn get(call: &mut CommandCall<'_, '_>) -> CommandResult {
    select_map(call)?;
    let key = key(call)?;
    let raw = match call.args.get(3) {
        None => false,
        Some(arg) if *arg == b"RW" => true,
        Some(arg) => {
            return Err(Reply::error(format!("INVALIDARGUMENT invalid argument: {}", errors::printable(arg))));
        }
    };
    let found = if call.visibility(key) == Visibility::Visible { call.lookup_read(key) } else { None };
    let Some(found) = found else { return Ok(errors::key_not_found()) };
    let value = found.string()?;
    Ok(Reply::Bulk(if raw { encode_entry(call, key, value, found.expires) } else { value.clone() }))
}

/// Olric's binary form of an entry: key, expiry (Unix ms), times of the last write and access (Unix ns), value. The
/// store doesn't keep the two times, so they are 0.
fn encode_entry(call: &CommandCall<'_, '_>, key: &[u8], value: &[u8], expires: Option<Millis>) -> Bytes {
    let mut out = BytesMut::with_capacity(29 + key.len() + value.len());
    out.put_u8(key.len() as u8);
    out.put_slice(key);
    out.put_i64(expires.map_or(0, |at| call.context.clock.to_unix(at)));
    out.put_u64(0);
    out.put_u64(0);
    out.put_u32(value.len() as u32);
    out.put_slice(value);
    out.freeze()
}

/// `DM.DEL map key [key ...]`. Returns the number of keys in the request, as Olric does.
pub(super) fn del(call: &mut CommandCall<'_, '_>) -> CommandResult {
    select_map(call)?;
    let keys = &call.args[2..];
    call.delete_existing(keys);
    Ok(Reply::Integer(keys.len() as i64))
}
