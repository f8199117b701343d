//! Makes a cache load rows from its own database (`spec.postgres.loads`). Only keys are sent, never values.

use std::{fmt, path::Path};

use anyhow::{Context, Result, anyhow, bail};
use mizuya_api::CacheClusterSpec;
use mizuya_wire::settings::loads::RowKey;
use redis::cmd;
use serde::Serialize;

use super::{connection::Connection, progress::WarmProgress};

/// Batch size that fits into one query of a node.
const KEYS_AT_ONCE: usize = 200;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Loaded {
    /// Keys whose row is in the cache now.
    pub(super) rows: u64,
    pub(super) keys_without_row: u64,
}

impl fmt::Display for Loaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows are loaded, {} keys have no row", self.rows, self.keys_without_row)
    }
}

/// The key templates of a cache's `spec.postgres.loads`.
pub(super) struct LoadedKeys(Vec<RowKey>);

impl LoadedKeys {
    pub(super) fn of(spec: &CacheClusterSpec) -> Result<Self> {
        let rows = spec.loads().into_iter().flat_map(|loads| &loads.rows);
        Ok(Self(rows.map(|rows| rows.key.parse().map_err(|error| anyhow!("{error}"))).collect::<Result<_>>()?))
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|template| template.value_in(key).is_some())
    }

    /// Reads one key per line from a file, or from standard input for `-`. Fails if a key matches no template.
    pub(super) fn read(&self, file: &Path) -> Result<Vec<Vec<u8>>> {
        let text = if file == "-" { std::io::read_to_string(std::io::stdin()) } else { std::fs::read_to_string(file) };
        self.parse(&text.with_context(|| format!("cannot read {}", file.display()))?)
    }

    fn parse(&self, text: &str) -> Result<Vec<Vec<u8>>> {
        if self.0.is_empty() {
            bail!("the cache loads no rows: set spec.postgres.loads, or copy entries with --from");
        }
        let keys = text.lines().filter(|line| !line.is_empty());
        if let Some(key) = keys.clone().find(|key| !self.contains(key.as_bytes())) {
            let templates: Vec<String> = self.0.iter().map(ToString::to_string).collect();
            bail!("'{}' matches no key of spec.postgres.loads; it has: {}", key.escape_debug(), templates.join(", "));
        }
        Ok(keys.map(Into::into).collect())
    }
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
        let rows: u64 = cache.call_one(cmd("PREFETCH").arg(keys).clone()).await.context("cannot load rows")?;
        loaded.rows += rows;
        loaded.keys_without_row += (keys.len() as u64).saturating_sub(rows);
        progress.wait_after(keys.len()).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_with_a_key_that_is_not_loaded_is_refused_as_a_whole() {
        let keys = LoadedKeys(vec!["user:{id}".parse().unwrap()]);
        assert_eq!(keys.parse("user:1\r\n\nuser:2\n").unwrap(), [b"user:1", b"user:2"]);
        let error = keys.parse("user:1\nuser:1:cart").unwrap_err().to_string();
        assert_eq!(error, "'user:1:cart' matches no key of spec.postgres.loads; it has: user:{id}");
    }
}
