//! Setting, reading and removing the deadlines of existing keys.
//!
//! Entries keep a deadline on the node's monotonic clock (rule W9, time left). Commands give and return durations or
//! Unix times, which are converted when the command runs.

use std::cmp::Ordering;

use super::set_options::TimeForm;
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult},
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

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`: `key time [NX | XX | GT | LT]`
pub(crate) fn expire(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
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

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`: `key`. Replies with the key's deadline, -1 if it has none, or -2 if
/// there is no such key.
pub(crate) fn ttl(call: &mut CommandCall<'_, '_>, form: TimeForm) -> CommandResult {
    let Some(found) = call.lookup_no_touch(call.arg(1)) else { return Ok(Reply::Integer(-2)) };
    let Some(at) = found.expires else { return Ok(Reply::Integer(-1)) };
    Ok(Reply::Integer(match form {
        TimeForm::Seconds => seconds(at.since(call.now()) as i64),
        TimeForm::Milliseconds => at.since(call.now()) as i64,
        TimeForm::UnixSeconds => seconds(call.context.clock.to_unix(at)),
        TimeForm::UnixMilliseconds => call.context.clock.to_unix(at),
    }))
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
