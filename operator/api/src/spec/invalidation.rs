//! Invalidation of keys by changes in a database.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The database whose changes invalidate keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Invalidation {
    /// Streams committed changes from a PostgreSQL logical replication slot, in a separate pod. The pod creates the
    /// slot and the publication, and drops the slot when `invalidation` is removed. PostgreSQL needs
    /// `wal_level = logical` and a limit in `max_slot_wal_keep_size`.
    pub postgres: PostgresInvalidation,
}

/// The PostgreSQL connection and the tables to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PostgresInvalidation {
    /// Name of the Secret with the database URI in the key `uri`, such as
    /// `postgresql://user:password@host:5432/database`. The user needs the REPLICATION attribute. If the Secret has a
    /// CA certificate in `ca.crt`, the server's certificate is verified.
    pub secret_name: String,
    /// Name of the publication, and prefix of the replication slot's name: up to 50 lower-case letters, digits or `_`.
    /// The default is unique to this CacheCluster. A change invalidates all keys of the watched tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot_name: Option<String>,
    /// Tables to watch. Tables in `spec.loads` are watched without being listed here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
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
