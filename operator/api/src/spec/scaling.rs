//! The number of nodes: autoscaling, sizing advice and scale-down.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DEFAULT_REPLICAS;

/// The limits of the built-in autoscaler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Autoscaling {
    /// Fewest nodes. At least `replication.factor`.
    #[serde(default = "default_replicas")]
    pub min_replicas: i32,
    /// Most nodes.
    pub max_replicas: i32,
}

fn default_replicas() -> i32 {
    DEFAULT_REPLICAS
}

/// Which size counts as large enough.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Sizing {
    /// Percentage by which misses may exceed those with `autoscaling.maxReplicas` nodes, or with four times the present
    /// nodes if that is less.
    pub extra_misses: i32,
    /// How long a smaller size must have sufficed before nodes are removed, such as `72h` to outlast a weekend. All
    /// other times scale with it: with `24h`, the cache grows after two windows of 5 minutes.
    pub shrink_after: String,
}

impl Default for Sizing {
    fn default() -> Self {
        Self { extra_misses: 10, shrink_after: "24h".to_owned() }
    }
}

/// When nodes may be removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ScaleDown {
    /// How long to wait after a cancelled scale-down before the next one starts, such as `5m`.
    pub stabilization: String,
    /// A full cache may lose nodes or memory if its entries with `evictLast` still fit, and misses would rise by at
    /// most this percentage, judged by the last hour.
    pub extra_misses: i32,
    /// Allow changes that leave too little memory, however many misses they cause: fewer nodes, less memory for each
    /// node, or a roll while a pod is lost.
    pub allow_eviction: bool,
    /// Report a drain as stalled if it takes longer, such as `30m`. The drain continues. If it is unset, there is no
    /// limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<String>,
}

impl Default for ScaleDown {
    fn default() -> Self {
        Self { stabilization: "5m".to_owned(), extra_misses: 25, allow_eviction: false, drain_timeout: None }
    }
}
