//! Commands about keys of any kind: whether they exist, how many there are, and deleting them.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::{
    commands::{
        Args, Database,
        call::{CommandCall, CommandResult, StoredData, WORK_OF_ELEMENT},
        errors,
    },
    entries::{HASH_BITS, Listed, MIN_SHARED_VALUE, SCRIPTS, Value, collection::Kind, mix},
    resp::{Reply, integer},
    version,
};

/// `DEL key [key ...]` and `UNLINK key [key ...]`
pub(crate) fn del(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let keys = &call.args[1..];
    Ok(Reply::Integer(call.delete_existing(keys)))
}

/// `EXISTS key [key ...]`. A key that is named twice counts twice.
pub(crate) fn exists(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(call.args[1..].iter().filter(|key| call.lookup_no_touch(key).is_some()).count() as i64))
}

/// `TOUCH key [key ...]`
pub(crate) fn touch(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(call.args[1..].iter().filter(|key| call.lookup_read(key).is_some()).count() as i64))
}

/// `TYPE key`
pub(crate) fn r#type(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Simple(match call.lookup_no_touch(call.arg(1)).map(|found| found.data) {
        None => "none",
        Some(StoredData::String(_) | StoredData::Compressed(..)) => "string",
        Some(StoredData::Collection { kind, .. }) => kind.name(),
    }))
}

/// `RENAME key newkey`
pub(crate) fn rename(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let source = call.arg(1);
    let target = call.arg(2);
    let found = call.lookup_write(source).ok_or_else(|| Reply::error("ERR no such key"))?;
    if source != target {
        call.copy(source, found, call.database, target)?;
        call.delete(source);
    }
    Ok(Reply::OK)
}

/// `RENAMENX key newkey`
pub(crate) fn renamenx(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let source = call.arg(1);
    let target = call.arg(2);
    let found = call.lookup_write(source).ok_or_else(|| Reply::error("ERR no such key"))?;
    if source == target || call.lookup_write(target).is_some() {
        return Ok(Reply::Integer(0));
    }
    call.copy(source, found, call.database, target)?;
    call.delete(source);
    Ok(Reply::Integer(1))
}

/// The number of a database, as `SELECT`, `MOVE` and `COPY` take it.
pub fn parse_database(arg: &[u8]) -> Result<Database, Reply> {
    let number = integer::parse(arg).ok_or_else(errors::not_an_integer)?;
    if i32::try_from(number).is_err() {
        return Err(Reply::error(format!(
            "ERR value is out of range, value must between {} and {}",
            i32::MIN,
            i32::MAX
        )));
    }
    u8::try_from(number).ok().and_then(Database::new).ok_or_else(|| Reply::error("ERR DB index is out of range"))
}

/// The options of `COPY`.
#[derive(Clone, Copy, Debug)]
pub struct CopyOptions {
    /// The destination's database.
    pub database: Database,
    pub replaces: bool,
}

impl CopyOptions {
    pub fn parse(args: &Args<'_>, selected: Database) -> Result<Self, Reply> {
        let mut options = Self { database: selected, replaces: false };
        let mut args = args.iter();
        while let Some(option) = args.next() {
            match &option.to_ascii_lowercase()[..] {
                b"replace" => options.replaces = true,
                b"db" => options.database = parse_database(args.next().ok_or_else(errors::syntax)?)?,
                _ => return Err(errors::syntax()),
            }
        }
        Ok(options)
    }
}

/// `COPY source destination [DB number] [REPLACE]`
pub(crate) fn copy(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let options = CopyOptions::parse(&call.args[3..], call.database)?;
    copy_to(call, call.arg(2), options).map(|is_copied| Reply::Integer(is_copied.into()))
}

/// `MOVE key database`. A key is in the same partition in all databases, so this is atomic.
pub(crate) fn r#move(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let options = CopyOptions { database: parse_database(call.arg(2))?, replaces: false };
    let is_copied = copy_to(call, key, options)?;
    if is_copied {
        call.delete(key);
    }
    Ok(Reply::Integer(is_copied.into()))
}

/// Copies the first argument's value. Returns false if the source is missing, or if the target exists and must not be
/// replaced.
fn copy_to<'a>(call: &mut CommandCall<'a, '_>, target: &'a [u8], options: CopyOptions) -> Result<bool, Reply> {
    let source = call.arg(1);
    if source == target && options.database == call.database {
        return Err(Reply::error("ERR source and destination objects are the same"));
    }
    let Some(found) = call.lookup_write(source) else { return Ok(false) };
    if !options.replaces && call.in_database(options.database, |call| call.lookup_write(target)).is_some() {
        return Ok(false);
    }
    call.copy(source, found, options.database, target)?;
    Ok(true)
}

/// `MEMORY USAGE key [SAMPLES count | PLAIN | ELEMENTS]` and `MEMORY HELP`. Sizes are known exactly, so nothing is
/// sampled. With `PLAIN`, a compressed value counts with the length that a reader gets. `ELEMENTS` counts a
/// collection's elements instead of its bytes, and none for a string.
pub(crate) fn memory(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let Some(options) = call.args.get(3..) else {
        let lines = ["MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:", "USAGE <key>", "HELP"];
        return Ok(Reply::Array(lines.map(Reply::Simple).into()));
    };
    let has = |name: &[u8]| matches!(options, [option] if option.eq_ignore_ascii_case(name));
    for option in options.chunks(2).filter(|_| !has(b"plain") && !has(b"elements")) {
        let [name, count] = option else { return Err(errors::syntax()) };
        if !name.eq_ignore_ascii_case(b"samples") || integer::parse(count).ok_or_else(errors::not_an_integer)? < 0 {
            return Err(errors::syntax());
        }
    }
    let entry = call.store.peek(call.map, call.arg(2), call.now());
    let Some(entry) = entry else { return Ok(Reply::Nil) };
    Ok(Reply::Integer(match entry.value() {
        Value::Collection(collection) if has(b"elements") => collection.len() as i64,
        _ if has(b"elements") => 0,
        _ => entry.bytes().max(entry.string_len().filter(|_| has(b"plain")).unwrap_or(0) as u64) as i64,
    }))
}

/// `OBJECT ENCODING|FREQ|IDLETIME|REFCOUNT key` and `OBJECT HELP`. None of them counts as a use of the key.
pub(crate) fn object(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let [_, subcommand, key] = call.args else {
        let lines = [
            "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
            "ENCODING <key>",
            "FREQ <key>",
            "REFCOUNT <key>",
            "HELP",
        ];
        return Ok(Reply::Array(lines.map(Reply::Simple).into()));
    };
    let Some(entry) = call.store.peek(call.map, *key, call.now()) else { return Ok(Reply::Nil) };
    match &subcommand.to_ascii_lowercase()[..] {
        b"encoding" => Ok(Reply::text(match entry.value() {
            Value::Embedded(_) => "embstr",
            Value::Compressed(value) if value.plain_length() < MIN_SHARED_VALUE => "embstr",
            Value::Shared(_) | Value::Compressed(_) => "raw",
            Value::Collection(_) if !entry.is_large_collection() => "listpack",
            Value::Collection(elements) => match elements.kind() {
                Kind::Hash | Kind::Set => "hashtable",
                Kind::SortedSet => "skiplist",
                Kind::List => "quicklist",
            },
        })),
        b"freq" => Ok(Reply::Integer(call.store.frequency(call.map, key).unwrap_or(0).into())),
        b"refcount" => Ok(Reply::Integer(1)),
        // Redis refuses this too, under an LFU policy.
        _ => Err(Reply::error("ERR entries have no access time, so idle time is not tracked; use OBJECT FREQ")),
    }
}

/// `WATCH key [key ...]`: replies with each key's version. The connection keeps the versions until `EXEC`.
pub(crate) fn watch(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let version = |key: &&[u8]| {
        let entry = call.store.peek(call.map, *key, call.now());
        Reply::Bulk(version::watched(entry.map(|entry| entry.version())))
    };
    Ok(Reply::Array(call.args[1..].iter().map(version).collect()))
}

/// `DBSIZE`
pub(crate) fn dbsize(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(call.store.map_len(call.map) as i64))
}

/// `RANDOMKEY` in one partition: replies with a random draw and a key, or nil.
///
/// The draw is exponentially distributed, with the number of keys as its rate. So a partition's chance of the lowest
/// draw is proportional to its key count (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
pub(crate) fn randomkey(call: &mut CommandCall<'_, '_>) -> CommandResult {
    /// The key is picked from this many neighbours in hash order, because uneven gaps would bias a single pick.
    const CANDIDATES: usize = 8;
    let keys = call.store.map_len(call.map);
    let random = mix(call.context.random);
    let mut found = Vec::new();
    for position in [random >> (u64::BITS - HASH_BITS), 0] {
        if found.len() < keys.min(CANDIDATES) {
            let (_, examined) =
                call.store.scan(call.map, position, usize::MAX, Listed::LiveAt(call.now()), |key, _| {
                    if !found.iter().any(|known: &Bytes| known == key) {
                        found.push(Bytes::copy_from_slice(key));
                    }
                    if found.len() < CANDIDATES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                });
            call.outcome.work += examined * WORK_OF_ELEMENT;
        }
    }
    let Some(key) = found.get(random as usize % found.len().max(1)) else { return Ok(Reply::Nil) };
    let uniform = (f64::from(mix(random) as u32) + 1.0) / (f64::from(u32::MAX) + 2.0);
    Ok(Reply::Array(vec![Reply::Double(-uniform.ln() / keys as f64), Reply::Bulk(key.clone())]))
}

/// `FLUSHDB [ASYNC | SYNC]`.
pub(crate) fn flushdb(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_flush(call)?;
    clear_database(call);
    Ok(Reply::OK)
}

/// Deletes all keys of the selected database, and revokes its fill leases.
pub(crate) fn clear_database(call: &mut CommandCall<'_, '_>) {
    let map = call.map;
    if map != SCRIPTS && call.store.map_len(map) == call.store.visible_len() && !call.store.has_deletions() {
        // No other map has entries to keep, and clearing the whole store takes constant time.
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
}

/// `FLUSHALL [ASYNC | SYNC]`. Clears all maps, as Redis clears all databases.
pub(crate) fn flushall(call: &mut CommandCall<'_, '_>) -> CommandResult {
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
