//! Read-through loading of rows from PostgreSQL.

use mizuya_settings::loads::DEFAULT_CONNECTIONS;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::duration::Duration;

/// The database connection, and the keys to load on a miss.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Loads {
    /// Name of the Secret with the URI of the PostgreSQL primary in the key `uri`, such as
    /// `postgresql://reader:password@host:5432/database`, and optionally a CA certificate in `ca.crt`. The nodes get
    /// this Secret, so use a user that may only SELECT. Loads fail unless it leads to the same database as
    /// `postgres.secretName`.
    pub secret_name: String,
    /// Maximum number of database connections of all nodes together, from 1 to 1000. Each node may open at least one;
    /// `status.loads` shows the effective limit.
    #[serde(default = "default_connections")]
    pub max_connections: i32,
    /// Upper bound on staleness, at least `1s`: a reply includes every change committed at least this long ago. While
    /// the change stream lags by more, all reads of loaded keys query the database. Needs a majority member quorum.
    /// With `0s`, cached rows are served until their `ttl` ends, even while the stream is down. The default is `30s`,
    /// or `0s` without such a quorum or if a rule for loaded keys has `serveStale`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<Duration>,
    /// Allows loads on a cache that accepts clients without a password. Anyone who can connect can then read the listed
    /// columns of all rows.
    #[serde(default)]
    pub allow_anonymous: bool,
    /// Name of a Secret with the addresses of other caches to keep warm, such as a cache in another region. Each value
    /// is an address such as `rediss://user:password@host:3320`; the optional key `ca.crt` has their CA certificates.
    /// This cache sends them the keys that it loads, and they load the rows from their own database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_caches_secret_name: Option<String>,
    /// The key templates to load, each from one table. `GET` returns a row as a JSON object, or nil if there is no such
    /// row.
    #[schemars(length(min = 1))]
    pub rows: Vec<LoadedRows>,
}

fn default_connections() -> i32 {
    DEFAULT_CONNECTIONS.cast_signed()
}

/// The rows of one table, each cached as a JSON object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LoadedRows {
    /// Key template with one column in braces, such as `user:{id}`. The column is an integer, a `uuid` or text. It must
    /// be the primary key, or unique and in the table's replica identity. Clients can't write these keys.
    #[schemars(length(max = 256))]
    pub key: String,
    /// Table name with its schema, such as `public.users`. Views, unlogged tables and tables with row-level security
    /// are rejected. Immutable, like `columns`.
    #[schemars(length(max = 127))]
    pub table: String,
    /// Columns that become the fields of the JSON object that `GET` returns. Immutable: to change them, use a new key,
    /// such as `v2:user:{id}`.
    #[schemars(length(min = 1, max = 256), inner(length(min = 1, max = 63)))]
    pub columns: Vec<String>,
    /// TTL of a cached row, such as `1h`. It bounds the staleness after changes that PostgreSQL does not stream, such
    /// as `REVOKE`.
    pub ttl: Duration,
}
