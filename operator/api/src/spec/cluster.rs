//! How the nodes work together: mode, replication and consistency.

use mizuya_settings::quorum::MemberQuorum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{duration::Duration, field_schemas};

/// The topology of a cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// A single node.
    Single,
    /// A replicated cluster.
    #[default]
    Ha,
    /// Nothing is stored, and every read misses.
    Disabled,
}

impl From<Mode> for mizuya_settings::Mode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Single => Self::Single,
            Mode::Ha => Self::Ha,
            Mode::Disabled => Self::Disabled,
        }
    }
}

/// Network distance between the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Environment {
    /// All on one host.
    Local,
    /// All in one data center.
    #[default]
    Lan,
    /// In several data centers.
    Wan,
}

impl From<Environment> for mizuya_settings::Environment {
    fn from(environment: Environment) -> Self {
        match environment {
            Environment::Local => Self::Local,
            Environment::Lan => Self::Lan,
            Environment::Wan => Self::Wan,
        }
    }
}

/// Replication factor, quorums, and which copies answer reads. Changes take effect without a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Replication {
    /// Number of copies of each key, including the primary, from 1 to 16. Each copy is on a different node. Omit it
    /// with `placement.perNode`, which keeps one copy.
    pub factor: i32,
    /// Number of copies that must confirm a read, from 1 to `factor`.
    pub read_quorum: i32,
    /// Which copies answer reads. With `nearest`, the node that a client is connected to answers hits from its own
    /// replica. That saves a hop, and the value is as fresh as on the primary. Misses still go to the primary. Needs
    /// a majority quorum, a `factor` above 1, a `readQuorum` of 1, and no `hotKeys.nearCacheTtl`.
    pub read_from: ReadFrom,
    /// Minimum number of in-sync copies, including the primary, from 1 to `factor`; with fewer, writes are refused.
    /// Replication is synchronous even with `1`: a write waits for every in-sync copy.
    pub write_quorum: i32,
    /// Number of nodes that must reach each other to serve requests, or `auto` for a majority. With more than five
    /// nodes, only five vote, and `auto` means three of those. With `auto`, three of four nodes vote, and two nodes get
    /// an arbiter: a small third pod that only votes.
    #[schemars(schema_with = "field_schemas::member_quorum")]
    pub member_count_quorum: MemberQuorum,
    /// How long a pod may be missing before ordinary entries are evicted to rebuild its copies, such as `10m`. Until
    /// then, copies are rebuilt only into free memory, so a full cache keeps its keys but has fewer copies. Entries
    /// with `eviction: last` or `never` aren't evicted for a rebuild. The copies that `writeQuorum` needs don't wait. A
    /// full cache waits as long before it evicts entries to spread its copies over zones again.
    pub repair_after: Duration,
}

impl Default for Replication {
    fn default() -> Self {
        Self {
            factor: 2,
            read_quorum: 1,
            read_from: ReadFrom::Primary,
            write_quorum: 1,
            member_count_quorum: MemberQuorum::Auto,
            repair_after: Duration::from_mins(10),
        }
    }
}

/// Which copies of a key answer reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReadFrom {
    /// Only the primary.
    #[default]
    Primary,
    /// Also an in-sync replica on the client's node.
    Nearest,
}

impl From<ReadFrom> for mizuya_settings::ReadFrom {
    fn from(read_from: ReadFrom) -> Self {
        match read_from {
            ReadFrom::Primary => Self::Primary,
            ReadFrom::Nearest => Self::Nearest,
        }
    }
}

/// Near caching of hot keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HotKeys {
    /// How long a node may serve a hot key that another node owns from its near cache, from `1ms` to `100ms`. A `GET`
    /// can then return a value that is this stale, but never older than what the client wrote or read through the same
    /// node. Ignored if `readQuorum` is above 1. If unset, there is no near cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub near_cache_ttl: Option<Duration>,
}

/// Selects which cross-partition commands are atomic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// Commands within the size limits are atomic, except for `MULTI` without `WATCH`.
    #[default]
    Auto,
    /// `MULTI` without `WATCH` is atomic too. Commands above the size limits are rejected.
    Transactions,
    /// `MGET`, `MSET` and `DEL` are atomic too, and pipelines run in the order in which they were sent.
    Strict,
}

impl From<Isolation> for mizuya_settings::Isolation {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::Auto => Self::Auto,
            Isolation::Transactions => Self::Transactions,
            Isolation::Strict => Self::Strict,
        }
    }
}
