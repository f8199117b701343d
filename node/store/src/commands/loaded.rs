//! Commands on keys whose rows the nodes load themselves (rules G7 to G11, loads).
//!
//! A read of such a key that misses is declined with [`Declined::NeedsLoad`]. The client's node then loads the row, and
//! its loader sends [`LoaderStep`]s and `FILL`. Transactions and scripts get the error `NOTLOADED` instead.

use bytes::Bytes;

pub use super::fill::loader_steps::{LoaderReply, LoaderStep, MAX_SMALL_ROW};
use super::{
    Args,
    call::{CommandCall, CommandResult, Handler},
    command_table::{Command, CommandId},
    errors,
    fill::loader_steps::{LOADER, check_prefetch, served_fetch_reply},
    olric,
};
use crate::{
    clock::Millis,
    entries::{Change, Database, Store},
    loaded_keys::LoadedKeys,
    resp::{Declined, Reply},
};

/// Returns the reply to a command of [`loads_rows`], from the row of each of its keys.
pub fn reply_with_rows(command: &Command, args: &Args<'_>, mut rows: impl Iterator<Item = Option<Bytes>>) -> Reply {
    let value = |row: Option<Bytes>| row.map_or(Reply::Nil, Reply::Bulk);
    match command.id {
        CommandId::Mget => Reply::Array(rows.map(value).collect()),
        CommandId::Prefetch => Reply::Integer(rows.flatten().count() as i64),
        CommandId::Fetch => served_fetch_reply(rows.next().flatten().map(Reply::Bulk)),
        CommandId::DmGet => olric::entries::loaded_reply(args, rows.next().flatten()).unwrap_or_else(|error| error),
        _ => value(rows.next().flatten()),
    }
}

fn not_writable() -> Reply {
    Reply::error(
        "LOADEDKEY the cache loads this key from the database (see 'loads'); update the row in the database, or delete \
         the key",
    )
}

fn loader_step<'a>(command: &Command, args: &'a Args<'a>) -> Option<&'a Args<'a>> {
    (command.id == CommandId::Fetch && args.get(2).is_some_and(|option| *option == LOADER)).then(|| &args[3..])
}

/// Whether a miss of this command loads the row.
#[inline]
pub fn loads_rows(command: &Command) -> bool {
    matches!(command.id, CommandId::Get | CommandId::Mget | CommandId::Fetch | CommandId::Prefetch | CommandId::DmGet)
}

/// Returns the error for a client's command that must be refused, before any part of it runs. [`execute`] refuses all
/// writes too, but only partition by partition.
pub fn check_client_command(
    command: &Command,
    args: &Args<'_>,
    database: Database,
    loads: &LoadedKeys,
) -> Option<Reply> {
    if loader_step(command, args).is_some() {
        return Some(errors::syntax());
    }
    if command.id == CommandId::Prefetch {
        return check_prefetch(&args[1..], |key| database.is_default() && loads.contains(key)).err();
    }
    let stores = command.needs_memory();
    // `COPY … DB` may write to another database.
    let is_here = database.is_default() && !command.names_map() && command.id != CommandId::Copy;
    let is_refused =
        stores && is_here && command.key_accesses(args).any(|(key, access)| access.writes && loads.contains(key));
    is_refused.then(not_writable)
}

/// Whether a key of the default map matches a template of `loads`, and its row is not cached or may be too old.
#[inline]
pub fn is_unusable_row(store: &Store, map: &[u8], key: &[u8], now: Millis, loads: &LoadedKeys) -> bool {
    let is_cached = || store.peek(map, key, now).is_some_and(|entry| entry.string_len().is_some());
    loads.find(key).is_some_and(|template| template.usable_until() <= now || !is_cached())
}

/// Runs a command on a node that has `loads` configured. Fails if a row must be loaded first, or if the command would
/// write a loaded key.
pub(super) fn execute(command: &Command, handler: Handler, call: &mut CommandCall<'_, '_>) -> CommandResult {
    let args = call.args;
    let loads = call.context.rules.loads();
    let default_map = &call.context.default_map[..];
    if let Some(step) = loader_step(command, args) {
        return call.loader_step(LoaderStep::parse(step)?);
    }
    let map = command.map_in(args).unwrap_or(call.map);
    for (key, access) in command.key_accesses(args).filter(|_| map == default_map) {
        let Some(template) = loads.find(key) else { continue };
        let is_too_old = access.reads && template.usable_until() <= call.now();
        if is_too_old || loads_rows(command) && !call.has_answer(key) {
            return Err(Declined::NeedsLoad.reply());
        }
        if command.id == CommandId::Fetch {
            let row = call.lookup_read(key).map(|found| found.to_reply()).transpose()?;
            return Ok(served_fetch_reply(row));
        }
    }
    let reply = handler(call)?;
    let stores_row = |change: &Change<'_>| {
        !matches!(change, Change::Remove { .. })
            && change.entry().is_some_and(|(map, key)| *map == default_map && loads.contains(key))
    };
    // `FILL` needs a token, which only loaders get. `INVALIDATE` rewrites a row as expired.
    if !matches!(command.id, CommandId::Fill | CommandId::Invalidate) && call.outcome.changes.iter().any(stores_row) {
        return Err(not_writable());
    }
    Ok(reply)
}
