//! The keys whose rows a cache loads from its own database.

use anyhow::{Result, anyhow, bail};
use mizuya_api::CacheClusterSpec;
use mizuya_settings::loads::RowKey;

/// The key templates of a cache's `spec.postgres.loads`. They apply to database 0.
#[derive(Default)]
pub(crate) struct LoadedKeys(Vec<RowKey>);

impl LoadedKeys {
    pub(crate) fn of(spec: &CacheClusterSpec) -> Result<Self> {
        let rows = spec.loads().into_iter().flat_map(|loads| &loads.rows);
        Ok(Self(rows.map(|rows| rows.key.parse().map_err(|error| anyhow!("{error}"))).collect::<Result<_>>()?))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|template| template.value_in(key).is_some())
    }

    /// Fails if a key matches no template.
    pub(crate) fn check(&self, keys: &[String]) -> Result<()> {
        if let Some(key) = keys.iter().find(|key| !self.contains(key.as_bytes())) {
            let templates: Vec<String> = self.0.iter().map(ToString::to_string).collect();
            bail!("'{}' matches no key of spec.postgres.loads; it has: {}", key.escape_debug(), templates.join(", "));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_with_a_key_that_is_not_loaded_is_refused_as_a_whole() {
        let keys = LoadedKeys(vec!["user:{id}".parse().unwrap()]);
        keys.check(&["user:1".to_owned(), "user:2".to_owned()]).unwrap();
        let error = keys.check(&["user:1".to_owned(), "user:1:cart".to_owned()]).unwrap_err().to_string();
        assert_eq!(error, "'user:1:cart' matches no key of spec.postgres.loads; it has: user:{id}");
    }
}
