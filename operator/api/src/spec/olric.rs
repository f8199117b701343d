//! The maps of Olric's clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::duration::Duration;

/// Olric's maps, which are namespaces of keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Olric {
    /// Name of the map that Redis commands read and write. The default is `cc-relay`. Can only change while the cache
    /// is stopped and has no volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_map: Option<String>,
    /// Default TTLs of the other maps (key namespaces). For their other policies, use `rules[].map`. A change takes
    /// effect within seconds, without a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub maps: Vec<NamedMap>,
}

/// The default TTL of one map of Olric clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NamedMap {
    /// Name of the map.
    #[schemars(length(max = 256))]
    pub name: String,
    /// TTL of keys that are written without one, such as `1h`. If unset, such keys never expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_ttl: Option<Duration>,
}
