//! Memory limits and eviction.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::field_schemas;

/// Memory limit and eviction policy of each node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Memory {
    /// Memory for the entries of each node, including replicas, such as `180Mi`; must be below the memory limit. The
    /// default is 70 % of that limit up to 1Gi, and rises to 85 % from 2Gi on. A small pod keeps 96Mi free, but at most
    /// two thirds. A higher setting is capped at 85 % of the limit minus 32Mi, or at the default. A key's value can
    /// take at most an eighth of this memory: a string at most 64Mi, and a hash, set or list at most 1Gi.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::size")]
    pub max_memory: Option<Quantity>,
    /// Eviction policy: `lru` (least recently used), `lfu` (least frequently used), or `auto` for whichever currently
    /// has the better hit ratio. `volatile-lru` is `lru`, but evicts keys without a TTL last.
    pub eviction: Eviction,
}

/// Eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Eviction {
    /// The policy with the better hit ratio at the moment.
    #[default]
    Auto,
    /// Least recently used.
    Lru,
    /// Least frequently used.
    Lfu,
    /// Least recently used, with keys that have no TTL evicted last.
    #[serde(rename = "volatile-lru")]
    VolatileLru,
}

impl From<Eviction> for mizuya_settings::Eviction {
    fn from(eviction: Eviction) -> Self {
        match eviction {
            Eviction::Auto => Self::Auto,
            Eviction::Lru => Self::Lru,
            Eviction::Lfu => Self::Lfu,
            Eviction::VolatileLru => Self::VolatileLru,
        }
    }
}
