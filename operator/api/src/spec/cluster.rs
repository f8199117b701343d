//! How the nodes work together: mode, replication and consistency.

use mizuya_wire::{quorum::MemberQuorum, settings};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::field_schemas;

/// What the nodes form together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// A local cache of one node.
    Single,
    /// Nodes form one cluster.
    #[default]
    Ha,
    /// Nothing is stored, and every key is absent.
    Disabled,
}

impl From<Mode> for settings::Mode {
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

impl From<Environment> for settings::Environment {
    fn from(environment: Environment) -> Self {
        match environment {
            Environment::Local => Self::Local,
            Environment::Lan => Self::Lan,
            Environment::Wan => Self::Wan,
        }
    }
}

/// Number of copies, and quorums. Changes take effect without a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Replication {
    /// Copies of each key. A node has at most one of them. Leave it out with `placement.perNode`, which keeps one copy.
    pub factor: i32,
    /// Copies that must confirm a read.
    pub read_quorum: i32,
    /// Copies that must have a write before it is acknowledged.
    pub write_quorum: i32,
    /// Nodes that must reach each other for reads and writes: a number, or `auto` for a majority (1 if there are fewer
    /// than three nodes). With more than five nodes, five vote for all, and `auto` means a majority of those five.
    #[schemars(schema_with = "field_schemas::member_quorum")]
    pub member_count_quorum: MemberQuorum,
}

impl Default for Replication {
    fn default() -> Self {
        Self { factor: 2, read_quorum: 1, write_quorum: 1, member_count_quorum: MemberQuorum::Auto }
    }
}

/// Optimization for keys that are read much more often than others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HotKeys {
    /// How long a node may cache the value of a hot key that another node owns, at most `100ms`. A `GET` can then
    /// return a value that is this old, but never one older than what the client wrote or read through the same node.
    /// It has no effect if `readQuorum` is above 1. If it is unset, nodes do not cache such values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub near_cache_ttl: Option<String>,
}

/// Which commands with keys in several partitions are isolated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// All that fit the limits, except a `MULTI` that is only a batch.
    #[default]
    Auto,
    /// All. Those beyond the limits are refused.
    Strict,
}

impl From<Isolation> for settings::Isolation {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::Auto => Self::Auto,
            Isolation::Strict => Self::Strict,
        }
    }
}
