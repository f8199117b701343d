//! Setting, reading and removing the deadlines of existing keys.
//!
//! Entries keep a deadline on the node's monotonic clock (rule W9, time left). Commands give and return durations or
//! Unix times, which are converted when the command runs.

use std::cmp::Ordering;

use super::set_options::TimeForm;
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult, StoredValue},
        errors,
    },
    resp::Reply,
};

/// Options that make `EXPIRE` depend on the present deadline.
#[derive(Default)]
pub(super) struct Conditions {
    /// Whether there must be a deadline. NX: false, XX: true.
    present: Option<bool>,
    /// How the new deadline must compare to the old one. GT: greater, LT: less.
    order: Option<Ordering>,
}

/// `EXPIRE key seconds [NX | XX | GT | LT]`
pub(crate) fn expire(call: &mut CommandCall<'_, '_>) -> CommandResult {
    expire_at_time(call, TimeForm::Seconds)
}

/// `PEXPIRE key milliseconds [NX | XX | GT | LT]`
pub(crate) fn pexpire(call: &mut CommandCall<'_, '_>) -> CommandResult {
    expire_at_time(call, TimeForm::Milliseconds)
}

/// `EXPIREAT key unix-seconds [NX | XX | GT | LT]`
pub(crate) fn expireat(call: &mut CommandCall<'_, '_>) -> CommandResult {
    expire_at_time(call, TimeForm::UnixSeconds)
}

/// `PEXPIREAT key unix-milliseconds [NX | XX | GT | LT]`
pub(crate) fn pexpireat(call: &mut CommandCall<'_, '_>) -> CommandResult {
    expire_at_time(call, TimeForm::UnixMilliseconds)
}

fn expire_at_time(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
    let conditions = Conditions::parse(&call.args[3..])?;
    let unix = form.to_unix(call.integer(2)?, call)?;
    let key = call.arg(1);
    let Some(found) = call.lookup_write(key) else { return Ok(Reply::Integer(0)) };
    if !conditions.allow(found.expires.map(|at| call.context.clock.to_unix(at)), unix) {
        return Ok(Reply::Integer(0));
    }
    match call.deadline(key, unix) {
        Some(deadline) => call.set_deadline(key, found, Some(deadline)),
        None => call.delete(key),
    }
    Ok(Reply::Integer(1))
}

impl Conditions {
    pub(crate) fn parse(args: &Args<'_>) -> Result<Self, Reply> {
        let options: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_ascii_uppercase()).collect();
        let known = |option: &&Vec<u8>| [b"NX", b"XX", b"GT", b"LT"].iter().any(|name| name[..] == option[..]);
        if let Some(unknown) = options.iter().position(|option| !known(&option)) {
            return Err(Reply::error(format!("ERR Unsupported option {}", errors::printable(args[unknown]))));
        }
        let has = |name: &[u8]| options.iter().any(|option| *option == name);
        if has(b"NX") && (has(b"XX") || has(b"GT") || has(b"LT")) {
            return Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if has(b"GT") && has(b"LT") {
            return Err(Reply::error("ERR GT and LT options at the same time are not compatible"));
        }
        let present = if has(b"NX") { Some(false) } else { has(b"XX").then_some(true) };
        let order = if has(b"GT") { Some(Ordering::Greater) } else { has(b"LT").then_some(Ordering::Less) };
        Ok(Self { present, order })
    }

    /// For GT and LT, a key without a deadline has an infinite one.
    pub(crate) fn allow(&self, old: Option<i64>, new: i64) -> bool {
        self.present.is_none_or(|present| present == old.is_some())
            && self.order.is_none_or(|order| old.map_or(Ordering::Less, |old| new.cmp(&old)) == order)
    }
}

/// `TTL key`
pub(crate) fn ttl(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(reply_deadline(call, |call, found| found.expires.map(|at| seconds(at.since(call.now()) as i64))))
}

/// `PTTL key`
pub(crate) fn pttl(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(reply_deadline(call, |call, found| found.expires.map(|at| at.since(call.now()) as i64)))
}

/// `EXPIRETIME key`
pub(crate) fn expiretime(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(reply_deadline(call, |call, found| found.expires.map(|at| seconds(call.context.clock.to_unix(at)))))
}

/// `PEXPIRETIME key`
pub(crate) fn pexpiretime(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(reply_deadline(call, |call, found| found.expires.map(|at| call.context.clock.to_unix(at))))
}

/// Replies with a property of the key's deadline, -1 if it has none, or -2 if there is no such key.
fn reply_deadline(
    call: &mut CommandCall<'_, '_>,
    property: impl Fn(&CommandCall<'_, '_>, &StoredValue) -> Option<i64>,
) -> Reply {
    let found = call.lookup_no_touch(call.arg(1));
    Reply::Integer(found.map_or(-2, |found| property(call, &found).unwrap_or(-1)))
}

/// Rounds to the nearest second, as Redis does.
fn seconds(ms: i64) -> i64 {
    ms.saturating_add(500) / 1000
}

/// `PERSIST key`
pub(crate) fn persist(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let found = call.lookup_write(key).filter(|found| found.expires.is_some());
    let had_deadline = found.is_some();
    if let Some(found) = found {
        call.set_deadline(key, found, None);
    }
    Ok(Reply::Integer(had_deadline.into()))
}
