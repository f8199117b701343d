//! Olric's locks. A lock is an ordinary entry with 16 random bytes as its value, and its token is that value in
//! hexadecimal.
//!
//! A partition tries to take a lock once. The client's node retries the request until [`lock_timeout`] has passed.

use std::time::Duration;

use bytes::Bytes;

use super::{
    arguments::{TimeUnit, WriteOptions, select_key},
    entries::{set_ttl, store},
};
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult, StoredValue},
    },
    entries::mix,
    resp::Reply,
};

const NOT_ACQUIRED: &str = "LOCKNOTACQUIRED lock not acquired";

/// Returns how long a `DM.LOCK` waits for a lock that another client holds, or `None` if it tries only once.
pub fn lock_timeout(args: &Args<'_>) -> Option<Duration> {
    let milliseconds = TimeUnit::Seconds.parse(args.get(3)?).ok()?;
    u64::try_from(milliseconds).ok().filter(|milliseconds| *milliseconds > 0).map(Duration::from_millis)
}

/// Whether a reply to `DM.LOCK` says that another client holds the lock.
pub fn is_lock_busy(reply: &Reply) -> bool {
    reply.starts_with(NOT_ACQUIRED)
}

fn token_of(value: &[u8]) -> Option<String> {
    Some(format!("{:032x}", u128::from_be_bytes(value.try_into().ok()?)))
}

/// `DM.LOCK map key timeout-s [EX s | PX ms]`
pub(in crate::commands) fn lock(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    TimeUnit::Seconds.parse(call.arg(3))?;
    let options = WriteOptions::parse(&call.args[4..], &["EX", "PX"], call.unix_now())?;
    if options.expires_at.is_some_and(|expires_at| expires_at <= call.unix_now()) {
        return Err(Reply::error("INVALIDARGUMENT the TTL of a lock must be positive"));
    }
    if call.lookup_write(key).is_some() {
        return Err(Reply::error(NOT_ACQUIRED));
    }
    let random = call.context.random;
    let value = [mix(random), mix(!random ^ call.context.reader)].map(u64::to_be_bytes).concat();
    let token = token_of(&value).unwrap_or_default();
    store(call, key, Bytes::from(value), options.expires_at)?;
    Ok(Reply::Status(token))
}

/// Finds the lock of `COMMAND map key token ...`, if it still has this token.
fn find_own_lock<'a>(call: &mut CommandCall<'a, '_>, key: &'a [u8]) -> Result<StoredValue, Reply> {
    let presented = call.arg(3);
    let has_token = |found: &StoredValue| {
        let token = found.string().ok().and_then(|value| token_of(value));
        token.is_some_and(|token| presented.eq_ignore_ascii_case(token.as_bytes()))
    };
    call.lookup_write(key).filter(has_token).ok_or_else(|| Reply::error("NOSUCHLOCK no such lock"))
}

/// `DM.UNLOCK map key token`
pub(in crate::commands) fn unlock(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = select_key(call)?;
    find_own_lock(call, key)?;
    call.delete(key);
    Ok(Reply::OK)
}

/// `DM.LOCKLEASE map key token seconds` and `DM.PLOCKLEASE map key token milliseconds`
pub(in crate::commands) fn lease(call: &mut CommandCall<'_, '_>, unit: TimeUnit) -> CommandResult {
    let key = select_key(call)?;
    let ttl = unit.parse(call.arg(4))?;
    let lock = find_own_lock(call, key)?;
    set_ttl(call, key, lock, ttl);
    Ok(Reply::OK)
}
