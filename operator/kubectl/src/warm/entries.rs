//! Copies the entries of one database with their TTLs.

use std::{fmt, time::Duration};

use anyhow::{Result, bail};
use redis::{Cmd, Value, cmd, from_redis_value};
use serde::Serialize;

use super::{
    collections::{Collection, Kind},
    connection::Connection,
    progress::WarmProgress,
    rows::{self, Loaded, LoadedKeys},
};
use crate::output::{printable, units};

/// Maximum total size of the values in one read batch.
const BYTES_AT_ONCE: u64 = 4 << 20;
const KEYS_AT_ONCE: usize = 200;
/// Assumed for each key if the source refuses `MEMORY USAGE`.
const UNKNOWN_BYTES: u64 = 64 << 10;
/// A key is skipped without being read if its `MEMORY USAGE` in the source exceeds this multiple of the target's
/// maximum value size.
const MAX_SOURCE_OVERHEAD: u64 = 8;

pub(super) struct Options<'a> {
    pub(super) prefix: &'a str,
    pub(super) skipped_prefixes: Vec<String>,
    /// Keys in database 0 that the target loads itself, and that clients can't write.
    pub(super) loaded_keys: LoadedKeys,
    pub(super) max_ttl: Option<Duration>,
    /// The target's default TTL. The target applies it to strings, but not to renamed collections.
    pub(super) default_ttl: Option<Duration>,
    /// The target's maximum value size. A larger value would make the target close the connection.
    pub(super) max_value_bytes: u64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CopyOutcome {
    copied: u64,
    already_present: u64,
    loaded: Loaded,
    /// Number of skipped streams and module types.
    unsupported_types: u64,
    pub(super) refused: u64,
    first_refusal: Option<String>,
}

impl CopyOutcome {
    pub(super) fn refuse(&mut self, keys: u64, reason: String) {
        self.refused += keys;
        self.first_refusal.get_or_insert(reason);
    }
}

impl fmt::Display for CopyOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "copied {} entries, {} were already cached", self.copied, self.already_present)?;
        if self.loaded.rows + self.loaded.keys_without_row > 0 {
            write!(f, ", {}", self.loaded)?;
        }
        if self.unsupported_types > 0 {
            write!(f, ", {} have an unsupported type", self.unsupported_types)?;
        }
        if let Some(reason) = &self.first_refusal {
            write!(f, ", {} were refused: {}", self.refused, printable(reason))?;
        }
        Ok(())
    }
}

struct SourceKey<'a> {
    key: &'a [u8],
    /// `None` for a string.
    kind: Option<Kind>,
    bytes: u64,
    ttl_ms: Option<u64>,
}

pub(super) struct Copier<'a> {
    pub(super) source: Connection,
    pub(super) target: Connection,
    pub(super) options: Options<'a>,
    pub(super) result: CopyOutcome,
    /// A random ID that keeps the staging keys of concurrent runs apart.
    pub(super) run: u64,
}

impl Copier<'_> {
    pub(super) async fn copy_database(&mut self, database: u32, progress: &mut WarmProgress) -> Result<()> {
        self.source.select(database).await?;
        self.target.select(database).await?;
        let mut cursor = "0".to_owned();
        loop {
            let (next, mut keys) = self.source.scan(&cursor, self.options.prefix).await?;
            keys.retain(|key| !self.options.skipped_prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())));
            let loaded: Vec<_> =
                keys.extract_if(.., |key| database == 0 && self.options.loaded_keys.contains(key)).collect();
            rows::load(&mut self.target, &loaded, progress, &mut self.result.loaded).await?;
            for keys in keys.chunks(KEYS_AT_ONCE) {
                let entries = self.inspect(keys).await?;
                for batch in batches(&entries) {
                    self.copy_batch(batch).await?;
                }
                progress.wait_after(keys.len()).await;
            }
            if next == "0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Reads the type, TTL and size of each key. Omits keys that have expired, and counts and omits keys that can't be
    /// copied.
    async fn inspect<'k>(&mut self, keys: &'k [Vec<u8>]) -> Result<Vec<SourceKey<'k>>> {
        let ask = |key| {
            [cmd("TYPE").arg(key).clone(), cmd("PTTL").arg(key).clone(), cmd("MEMORY").arg("USAGE").arg(key).clone()]
        };
        let replies = self.source.call(&keys.iter().flat_map(ask).collect::<Vec<Cmd>>()).await?;
        let max_ttl_ms = self.options.max_ttl.map(|ttl| ttl.as_millis() as u64);
        let mut entries = Vec::with_capacity(keys.len());
        for (key, replies) in keys.iter().zip(replies.as_chunks::<3>().0) {
            if let Some(error) = first_error(&replies[..2]) {
                self.result.refuse(1, error);
                continue;
            }
            let [Value::SimpleString(kind), Value::Int(ttl), size] = replies else {
                bail!("the source gives unexpected replies to TYPE and PTTL: {replies:?}");
            };
            let bytes = if let Value::Int(bytes) = size { *bytes as u64 } else { UNKNOWN_BYTES };
            match (kind.as_str(), Kind::parse(kind)) {
                _ if kind == "none" || *ttl == -2 => {}
                (name, None) if name != "string" => self.result.unsupported_types += 1,
                _ if bytes > self.options.max_value_bytes * MAX_SOURCE_OVERHEAD => self.refuse_size(key),
                (_, kind) => {
                    let ttl_ms = u64::try_from(*ttl).ok().into_iter().chain(max_ttl_ms).min().map(|ttl| ttl.max(1));
                    entries.push(SourceKey { key, kind, bytes, ttl_ms });
                }
            }
        }
        Ok(entries)
    }

    fn refuse_size(&mut self, key: &[u8]) {
        let limit = units::bytes(self.options.max_value_bytes);
        self.result.refuse(1, format!("{} is larger than {limit}: raise resources.limits.memory", key.escape_ascii()));
    }

    async fn copy_batch(&mut self, entries: &[SourceKey<'_>]) -> Result<()> {
        let read = |entry: &SourceKey<'_>| {
            entry.kind.map_or_else(|| cmd("GET").arg(entry.key).clone(), |kind| kind.read(entry.key))
        };
        let values = self.source.call(&entries.iter().map(read).collect::<Vec<Cmd>>()).await?;
        let mut strings = Vec::new();
        let mut collections = Vec::new();
        for (entry, value) in entries.iter().zip(values) {
            if let Some(error) = first_error(std::slice::from_ref(&value)) {
                self.result.refuse(1, error);
                continue;
            }
            let items: Vec<Vec<u8>> = match value {
                Value::BulkString(value) => vec![value],
                value => from_redis_value(value)?,
            };
            match entry.kind {
                // The key has expired or was deleted meanwhile.
                _ if items.is_empty() => {}
                _ if items.iter().map(Vec::len).sum::<usize>() as u64 > self.options.max_value_bytes => {
                    self.refuse_size(entry.key)
                }
                // NX, because a value that is already in the cache is newer.
                None => strings.push(
                    cmd("SET").arg(entry.key).arg(items).arg("NX").arg(entry.ttl_ms.map(|ttl| ("PX", ttl))).clone(),
                ),
                Some(kind) => {
                    let ttl_ms = entry.ttl_ms.or(self.options.default_ttl.map(|ttl| ttl.as_millis() as u64));
                    collections.push(Collection { kind, key: entry.key, ttl_ms, items, field_ttls: Vec::new() });
                }
            }
        }
        for reply in self.target.call(&strings).await? {
            self.count(&reply);
        }
        self.read_field_ttls(&mut collections).await?;
        self.write_collections(&collections).await
    }

    async fn read_field_ttls(&mut self, collections: &mut [Collection<'_>]) -> Result<()> {
        let ask = |collection: &Collection<'_>| {
            let command = |fields: Vec<&Vec<u8>>| {
                cmd("HPTTL").arg(collection.key).arg("FIELDS").arg(fields.len()).arg(fields).clone()
            };
            collection.field_chunks().map(command).collect()
        };
        let replies = self.source.call_groups(collections.iter().map(ask).collect()).await?;
        for (collection, replies) in collections.iter_mut().zip(replies) {
            match first_error(&replies) {
                // Before Redis 7.4, fields have no TTLs.
                Some(error) if error.starts_with("ERR unknown command") => continue,
                Some(error) => bail!("cannot read the TTLs of hash fields: {error}"),
                None => {}
            }
            let ttls = from_redis_value::<Vec<Vec<i64>>>(Value::Array(replies))?.concat();
            let expiring = collection.field_chunks().flatten().zip(ttls).filter(|(_, ttl)| *ttl != -1);
            // `HPTTL` returns -2 for a field that has expired since it was read. Such a field gets a TTL of 1 ms.
            collection.field_ttls = expiring.map(|(field, ttl)| (field.clone(), ttl.max(1) as u64)).collect();
        }
        Ok(())
    }

    async fn write_collections(&mut self, collections: &[Collection<'_>]) -> Result<()> {
        let run = self.run;
        let stage = |collection: &Collection<'_>| [collection.stage(run), collection.expire(run)];
        let staged = self.target.call_groups(collections.iter().flat_map(stage).collect()).await?;
        let mut complete = Vec::new();
        for (collection, [built, expired]) in collections.iter().zip(staged.as_chunks().0) {
            match first_error(built).or_else(|| first_error(expired)) {
                Some(error) => self.result.refuse(1, error),
                None if built.last() == Some(&Value::Int(collection.len() as i64)) => {
                    complete.push(collection.publish(run))
                }
                None => self.result.refuse(1, "evicted while it was copied: raise resources.limits.memory".to_owned()),
            }
        }
        for reply in self.target.call(&complete).await? {
            // A missing staging key means that the collection has expired, or that an earlier attempt has renamed it.
            if first_error(std::slice::from_ref(&reply)).is_none_or(|error| error != "ERR no such key") {
                self.count(&reply);
            }
        }
        self.target.call(&collections.iter().map(|collection| collection.discard(run)).collect::<Vec<Cmd>>()).await?;
        Ok(())
    }

    /// Counts a reply to `SET NX` or `RENAMENX`.
    fn count(&mut self, reply: &Value) {
        match first_error(std::slice::from_ref(reply)) {
            Some(error) => self.result.refuse(1, error),
            None if matches!(reply, Value::Nil | Value::Int(0)) => self.result.already_present += 1,
            None => self.result.copied += 1,
        }
    }
}

fn first_error(replies: &[Value]) -> Option<String> {
    replies.iter().find_map(|reply| match reply {
        Value::ServerError(error) => Some(format!("{} {}", error.code(), error.details().unwrap_or_default())),
        _ => None,
    })
}

/// Splits entries into batches of at most `BYTES_AT_ONCE`, each with at least one entry.
fn batches<'a, 'b>(entries: &'b [SourceKey<'a>]) -> impl Iterator<Item = &'b [SourceKey<'a>]> {
    let mut rest = entries;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |entry: &&SourceKey<'_>| {
            bytes += entry.bytes;
            bytes <= BYTES_AT_ONCE
        };
        let count = rest.iter().take_while(fits).count().max(1);
        let (batch, others) = rest.split_at_checked(count)?;
        rest = others;
        Some(batch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_together_as_far_as_they_fit() {
        let entries = [1, 2, 9, 1, 1].map(|parts| SourceKey {
            key: b"a",
            kind: None,
            bytes: BYTES_AT_ONCE / 4 * parts,
            ttl_ms: None,
        });
        let sizes: Vec<usize> = batches(&entries).map(<[SourceKey<'_>]>::len).collect();
        assert_eq!(sizes, [2, 1, 2]);
    }
}
