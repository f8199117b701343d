//! The PostgreSQL database behind a cache, and the keys that its changes invalidate.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::loads::Loads;

/// The connection to the database, and what the cache does with its tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Postgres {
    /// Name of the Secret with the URI of the primary in the key `uri`, such as
    /// `postgresql://user:password@host:5432/database`. The user needs the REPLICATION attribute, and only the
    /// invalidation pod gets this Secret. If it has a CA certificate in `ca.crt`, the server's certificate is verified.
    pub secret_name: String,
    /// Name of the publication, and prefix of the replication slot's name: up to 50 lower-case letters, digits or `_`.
    /// By default, the publication is `mizuya_` and the cache's name, and the slot is unique to this CacheCluster. A
    /// change invalidates all keys of the watched tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot_name: Option<String>,
    /// Invalidates the keys that clients have written when the rows that they depend on change. A change needs no
    /// restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invalidation: Option<Invalidation>,
    /// Read-through caching: on a miss, the cache loads the row, with single-flight across all nodes, and a change of
    /// the row invalidates its key. Adding or removing it, or naming another Secret, causes a rolling restart; other
    /// changes need no restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loads: Option<Loads>,
}

impl Postgres {
    /// Returns `invalidation.tables`, which is empty without `invalidation`.
    pub fn invalidated_tables(&self) -> &[InvalidatedTable] {
        self.invalidation.as_ref().map_or(&[], |invalidation| &invalidation.tables)
    }
}

/// The tables whose changes invalidate keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Invalidation {
    /// Tables to watch. The tables of `loads` are watched without being listed here.
    #[schemars(length(min = 1))]
    pub tables: Vec<InvalidatedTable>,
}

/// A table, and the keys and tags that depend on its rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InvalidatedTable {
    /// Table name, with the schema unless that is in the user's search path, such as `public.users`.
    pub name: String,
    /// Keys to invalidate when a row changes, with column names in braces: `user:{id}`. A trailing `*` invalidates a
    /// whole prefix, which is more expensive: use it for tables that rarely change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Tags to invalidate when a row changes, such as `category:{id}`. Clients tag a key when they write it:
    /// `SET key value TAGS category:7`. As expensive as a key with `*`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
}
