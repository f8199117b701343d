//! Makes a cache load rows from its own database (`spec.postgres.loads`). Only keys are sent, never values.

use std::{fmt, path::Path};

use anyhow::{Context, Result};
use redis::cmd;
use serde::Serialize;
use tokio::time::sleep_until;

use super::{connection::Connection, progress::WarmProgress};
use crate::{input, loaded_keys::LoadedKeys, replies::FIRST_CURSOR};

/// Batch size that fits into one query of a node.
const KEYS_AT_ONCE: usize = 200;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Loaded {
    /// Keys whose row is in the cache now.
    rows: u64,
    keys_without_row: u64,
}

impl fmt::Display for Loaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows are loaded, {} keys have no row", self.rows, self.keys_without_row)
    }
}

/// Reads one key per line from a file, or from standard input for `-`.
pub(super) fn keys_in_file(file: &Path, templates: &LoadedKeys) -> Result<Vec<Vec<u8>>> {
    let keys = input::read_list(file)?;
    templates.check(&keys).with_context(|| input::name(file))?;
    Ok(keys.into_iter().map(String::into_bytes).collect())
}

/// Loads the rows that the cache lacks. One batch runs at a time, so it takes only one of the cache's database
/// connections.
pub(super) async fn load(
    cache: &mut Connection,
    keys: &[Vec<u8>],
    progress: &mut WarmProgress,
    loaded: &mut Loaded,
) -> Result<()> {
    for keys in keys.chunks(KEYS_AT_ONCE) {
        let rows: u64 = cache.call(cmd("PREFETCH").arg(keys)).await.context("cannot load rows")?;
        loaded.rows += rows;
        loaded.keys_without_row += (keys.len() as u64).saturating_sub(rows);
        sleep_until(progress.add(keys.len())).await;
    }
    Ok(())
}

/// Loads the rows whose keys `source` has cached.
pub(super) async fn load_keys_of(
    source: &mut Connection,
    prefix: &str,
    templates: &LoadedKeys,
    cache: &mut Connection,
    mut progress: WarmProgress,
) -> Result<Loaded> {
    let mut loaded = Loaded::default();
    let mut cursor = FIRST_CURSOR.to_owned();
    loop {
        let (next, mut keys) = source.scan(&cursor, prefix).await.context("--from")?;
        keys.retain(|key| templates.contains(key));
        load(cache, &keys, &mut progress, &mut loaded).await?;
        if next == FIRST_CURSOR {
            return Ok(loaded);
        }
        cursor = next;
    }
}
