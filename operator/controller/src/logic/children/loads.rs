//! Converts `spec.postgres.loads` to the settings that the nodes and the invalidation pod share.

use mizuya_settings::loads::{Loads, Rows};

use super::RenderError;
use crate::crd::{self, CacheClusterSpec};

/// Folder of the Secret with the database's address in a node's container.
pub const DATABASE_FOLDER: &str = "/etc/mizuya-loads";
/// Folder of the Secret with the addresses of other caches.
pub const WARM_CACHES_FOLDER: &str = "/etc/mizuya-warm-caches";

/// Converts `spec.postgres.loads`. Invalid values are rejected later, by the settings' validation.
pub fn settings(spec: &CacheClusterSpec) -> Result<Option<Loads>, RenderError> {
    let Some(loads) = spec.loads() else { return Ok(None) };
    Ok(Some(Loads {
        database_dir: DATABASE_FOLDER.to_owned(),
        max_connections: u32::try_from(loads.max_connections).unwrap_or_default(),
        max_age: loads.max_age.unwrap_or_default().into(),
        public: loads.allow_anonymous,
        warm_caches_dir: loads.warm_caches_secret_name.as_ref().map(|_| WARM_CACHES_FOLDER.to_owned()),
        rows: loads.rows.iter().map(rows).collect::<Result<_, _>>()?,
    }))
}

fn rows(spec: &crd::LoadedRows) -> Result<Rows, RenderError> {
    Ok(Rows {
        key: spec.key.parse().map_err(|error| RenderError(format!("loads.rows: {error}")))?,
        table: spec.table.clone(),
        columns: spec.columns.clone(),
        ttl: spec.ttl.into(),
    })
}
