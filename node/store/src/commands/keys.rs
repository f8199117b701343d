//! Commands about keys of any kind: whether they exist, how many there are, and deleting them.

use super::{
    call::{CommandCall, CommandResult, StoredData},
    errors,
};
use crate::{
    entries::SCRIPTS,
    resp::{Reply, integer},
    version,
};

/// `DEL key [key ...]` and `UNLINK key [key ...]`
pub(super) fn del(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let keys = &call.args[1..];
    Ok(Reply::Integer(call.delete_existing(keys)))
}

/// `EXISTS key [key ...]`. A key that is named twice counts twice.
pub(super) fn exists(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(call.args[1..].iter().filter(|key| call.lookup_no_touch(key).is_some()).count() as i64))
}

/// `TOUCH key [key ...]`
pub(super) fn touch(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(call.args[1..].iter().filter(|key| call.lookup_read(key).is_some()).count() as i64))
}

/// `TYPE key`
pub(super) fn r#type(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Simple(match call.lookup_no_touch(call.arg(1)).map(|found| found.data) {
        None => "none",
        Some(StoredData::String(_)) => "string",
        Some(StoredData::Collection { kind, .. }) => kind.name(),
    }))
}

/// `RENAME key newkey`
pub(super) fn rename(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let source = call.arg(1);
    let target = call.arg(2);
    let found = call.lookup_write(source).ok_or_else(|| Reply::error("ERR no such key"))?;
    if source != target {
        call.copy(source, found, target)?;
        call.delete(source);
    }
    Ok(Reply::OK)
}

/// `RENAMENX key newkey`
pub(super) fn rename_nx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let source = call.arg(1);
    let target = call.arg(2);
    let found = call.lookup_write(source).ok_or_else(|| Reply::error("ERR no such key"))?;
    if source == target || call.lookup_write(target).is_some() {
        return Ok(Reply::Integer(0));
    }
    call.copy(source, found, target)?;
    call.delete(source);
    Ok(Reply::Integer(1))
}

/// `COPY source destination [DB number] [REPLACE]`, within one database.
pub(super) fn copy(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let source = call.arg(1);
    let target = call.arg(2);
    let mut replaces = false;
    let mut options = call.args[3..].iter();
    while let Some(option) = options.next() {
        if option.eq_ignore_ascii_case(b"replace") {
            replaces = true;
        } else if option.eq_ignore_ascii_case(b"db") {
            let database = options.next().ok_or_else(errors::syntax)?;
            if integer::parse(database) != Some(call.context.database.number().into()) {
                return Err(Reply::error("ERR COPY works within one database; use DUMP and RESTORE"));
            }
        } else {
            return Err(errors::syntax());
        }
    }
    if source == target {
        return Err(Reply::error("ERR source and destination objects are the same"));
    }
    let Some(found) = call.lookup_write(source) else { return Ok(Reply::Integer(0)) };
    if !replaces && call.lookup_write(target).is_some() {
        return Ok(Reply::Integer(0));
    }
    call.copy(source, found, target)?;
    Ok(Reply::Integer(1))
}

/// `WATCH key [key ...]`: the version of each. The connection keeps them until `EXEC`.
pub(super) fn watch(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let version = |key: &&[u8]| {
        let entry = call.store.peek(call.map, *key, call.now());
        Reply::Bulk(version::watched(entry.map(|entry| entry.version())))
    };
    Ok(Reply::Array(call.args[1..].iter().map(version).collect()))
}

/// `DBSIZE`
pub(super) fn db_size(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(call.store.map_len(call.map) as i64))
}

/// `FLUSHDB [ASYNC | SYNC]`.
pub(super) fn flush_db(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_flush(call)?;
    let map = call.map;
    if map != SCRIPTS && call.store.map_len(map) == call.store.visible_len() && !call.store.has_deletions() {
        // There is nothing else to keep, and to clear everything takes no time.
        if !call.store.is_empty() {
            call.clear(None);
        }
    } else {
        if call.store.map_len(map) > 0 {
            call.clear(Some(map));
        }
        if call.has_refills() {
            call.clear(Some(call.database.refills()));
        }
    }
    call.begin_fill_window_of_all(map);
    Ok(Reply::OK)
}

/// `FLUSHALL [ASYNC | SYNC]`. Clears all maps, as Redis clears all databases.
pub(super) fn flush_all(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_flush(call)?;
    if !call.store.is_empty() {
        call.clear(None);
    }
    call.begin_fill_window_of_all(b"");
    Ok(Reply::OK)
}

fn check_flush(call: &CommandCall<'_, '_>) -> Result<(), Reply> {
    match call.args {
        [_] => Ok(()),
        [_, how] if how.eq_ignore_ascii_case(b"sync") || how.eq_ignore_ascii_case(b"async") => Ok(()),
        _ => Err(errors::syntax()),
    }
}
