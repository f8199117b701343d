//! Reads, writes and deletes single entries, and changes their TTL.

use bytes::{BufMut, Bytes, BytesMut};

use super::arguments::{TimeUnit, WriteOptions, invalid_argument, select_key, select_map};
use crate::{
    clock::Millis,
    commands::{
        Args,
        call::{CommandCall, CommandResult, Served, StoredValue},
        errors,
        redis::strings::set_until,
    },
    entries::NewValue,
    resp::Reply,
};

/// Bytes of an encoded entry besides its key and value.
const ENTRY_HEADER_BYTES: usize = 29;

/// How a reply shows a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Value,
    /// The option `RW`, which Olric's Go client always sends: see [`encode_entry`].
    Entry,
}

impl Format {
    fn parse(options: &Args<'_>) -> Result<Self, Reply> {
        match options.iter().find(|option| **option != b"RW") {
            Some(unknown) => Err(invalid_argument(unknown)),
            None if options.is_empty() => Ok(Self::Value),
            None => Ok(Self::Entry),
        }
    }

    fn miss(self) -> Reply {
        match self {
            Self::Value => key_not_found(),
            // Olric sends its error here, too. But in a process that runs no Olric server, the Go client only turns nil
            // into `ErrKeyNotFound`.
            Self::Entry => Reply::Nil,
        }
    }

    fn reply(self, call: &CommandCall<'_, '_>, key: &[u8], value: &Bytes, expires: Option<Millis>) -> Reply {
        Reply::Bulk(match self {
            Self::Value => value.clone(),
            Self::Entry => encode_entry(key, value, expires.map_or(0, |at| call.context.clock.to_unix(at))),
        })
    }
}

/// Olric's binary form of an entry: key, expiry (Unix ms), times of the last write and access (Unix ns), value. The
/// store doesn't keep the two times, so they are 0.
fn encode_entry(key: &[u8], value: &[u8], expires_at: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(ENTRY_HEADER_BYTES + key.len() + value.len());
    out.put_u8(key.len() as u8);
    out.put_slice(key);
    out.put_i64(expires_at);
    out.put_u64(0);
    out.put_u64(0);
    out.put_u32(value.len() as u32);
    out.put_slice(value);
    out.freeze()
}

fn key_not_found() -> Reply {
    Reply::error("KEYNOTFOUND key not found")
}

/// Replaces the value and the TTL of a key. `expires_at` is a Unix time in milliseconds.
pub(super) fn store<'a>(
    call: &mut CommandCall<'a, '_>,
    key: &'a [u8],
    value: impl Into<NewValue<'a>>,
    expires_at: Option<i64>,
) -> Result<(), Reply> {
    let value = value.into();
    if value.len() > call.context.max_value {
        return Err(Reply::error("ENTRYTOOLARGE entry too large for the configured table size"));
    }
    match expires_at {
        Some(unix) => set_until(call, key, value, unix),
        None => call.set(key, value, None),
    }
    Ok(())
}

/// `DM.PUT map key value [EX s | PX ms | EXAT unix-s | PXAT unix-ms] [NX | XX]`
pub(in crate::commands) fn put(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    let options = WriteOptions::parse(&call.args[4..], &["EX", "PX", "EXAT", "PXAT", "NX", "XX"], call.unix_now())?;
    if options.only_if_absent && call.lookup_write(key).is_some() {
        return Err(Reply::error("KEYFOUND key found"));
    }
    if options.only_if_present && call.lookup_write(key).is_none() {
        return Err(key_not_found());
    }
    store(call, key, call.arg(3), options.expires_at)?;
    Ok(Reply::OK)
}

/// `DM.GET map key [RW]`
pub(in crate::commands) fn get(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    let format = Format::parse(&call.args[3..])?;
    match call.lookup_served(key) {
        Served::Value(value) => {
            // A stale value has no live entry, and its TTL is over.
            let live = call.store.peek(call.map, key, call.now());
            let expires = live.map_or(Some(call.now()), |entry| entry.expires());
            match value.expanded() {
                Reply::Bulk(value) => Ok(format.reply(call, key, &value, expires)),
                damaged => Err(damaged),
            }
        }
        // Not `Err`, which would discard the counted miss.
        Served::Nothing => Ok(format.miss()),
        Served::WrongKind => Err(errors::wrong_kind()),
    }
}

/// Returns the reply to a `DM.GET` whose row the node has just loaded. The row may not be stored, so the entry has no
/// expiry.
pub(in crate::commands) fn loaded_reply(args: &Args<'_>, row: Option<Bytes>) -> CommandResult {
    Ok(match (Format::parse(&args[3..])?, row) {
        (format, None) => format.miss(),
        (Format::Value, Some(row)) => Reply::Bulk(row),
        (Format::Entry, Some(row)) => Reply::Bulk(encode_entry(args[2], &row, 0)),
    })
}

/// `DM.GETPUT map key value [RW]`
pub(in crate::commands) fn get_put(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    let format = Format::parse(&call.args[4..])?;
    let reply = match call.lookup_read(key) {
        Some(old) => format.reply(call, key, old.string()?, old.expires),
        None => Reply::Nil,
    };
    store(call, key, call.arg(3), None)?;
    Ok(reply)
}

/// `DM.CAS map key expected new [EX s | PX ms | EXAT unix-s | PXAT unix-ms]`. An empty `expected` means that the key
/// must be absent. Replies with 1 and nil, or with 0 and the entry that is there instead.
pub(in crate::commands) fn compare_and_swap(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    let options = WriteOptions::parse(&call.args[5..], &["EX", "PX", "EXAT", "PXAT"], call.unix_now())?;
    let expected = Some(call.arg(3)).filter(|expected| !expected.is_empty());
    let found = call.lookup_write(key);
    let value = found.as_ref().map(StoredValue::string).transpose()?;
    if value.map(|value| &value[..]) == expected {
        store(call, key, call.arg(4), options.expires_at)?;
        return Ok(Reply::Array(vec![Reply::Integer(1), Reply::Nil]));
    }
    let expires = found.as_ref().and_then(|found| found.expires);
    let entry = value.map_or(Reply::Nil, |value| Format::Entry.reply(call, key, value, expires));
    Ok(Reply::Array(vec![Reply::Integer(0), entry]))
}

/// `DM.DEL map key [key ...]`. Returns the number of keys in the request, as Olric does.
pub(in crate::commands) fn del(call: &mut CommandCall<'_, '_>) -> CommandResult {
    select_map(call, call.arg(1))?;
    let keys = &call.args[2..];
    call.delete_existing(keys);
    Ok(Reply::Integer(keys.len() as i64))
}

/// `DM.EXPIRE map key seconds` and `DM.PEXPIRE map key milliseconds`
pub(in crate::commands) fn expire(call: &mut CommandCall<'_, '_>, unit: TimeUnit) -> CommandResult {
    let key = select_key(call)?;
    let ttl = unit.parse(call.arg(3))?;
    let found = call.lookup_write(key).ok_or_else(key_not_found)?;
    set_ttl(call, key, found, ttl);
    Ok(Reply::OK)
}

/// A `ttl` of 0 ms removes the TTL, and a negative one deletes the key.
pub(super) fn set_ttl<'a>(call: &mut CommandCall<'a, '_>, key: &'a [u8], found: StoredValue, ttl: i64) {
    if ttl == 0 {
        return call.set_deadline(key, found, None);
    }
    match call.deadline(key, call.unix_now().saturating_add(ttl)) {
        Some(deadline) => call.set_deadline(key, found, Some(deadline)),
        None => call.delete(key),
    }
}
