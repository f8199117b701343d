//! The number of nodes: autoscaling, sizing advice and scale-down.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DEFAULT_REPLICAS, duration::Duration};

/// The limits of the built-in autoscaler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Autoscaling {
    /// Minimum number of nodes. At least `replication.factor`.
    #[serde(default = "default_replicas")]
    pub min_replicas: i32,
    /// Maximum number of nodes. At most 256, and at most `partitions`.
    pub max_replicas: i32,
}

fn default_replicas() -> i32 {
    DEFAULT_REPLICAS
}

/// The target of the autoscaler and of the sizing recommendation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Sizing {
    /// By how many percent (1 to 1000) the misses may exceed those of the best size: `autoscaling.maxReplicas` nodes,
    /// or four times the current nodes if that is fewer.
    pub max_misses_above_best_percent: i32,
    /// How long a smaller size must have been sufficient before nodes are removed, such as `3d` to outlast a weekend.
    /// All other autoscaler periods scale with it: with `24h`, the cache grows after two 5-minute windows.
    pub shrink_after: Duration,
}

impl Default for Sizing {
    fn default() -> Self {
        Self {
            max_misses_above_best_percent: mizuya_wire::sizing::verdict::DEFAULT_EXTRA_MISSES as i32,
            shrink_after: Duration::from_mins(24 * 60),
        }
    }
}

/// What a change of the spec may cost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Changes {
    /// Allows a full cache to lose nodes or memory if misses would rise by at most this percentage (0 to 1000),
    /// estimated from the last hour, and its entries with `eviction: last` or `never` still fit. Otherwise the change
    /// is blocked, unless `allowEviction` is set.
    pub max_miss_increase_percent: i32,
    /// Allows changes that evict entries, however many misses that causes: fewer nodes, less memory per node, a higher
    /// `replication.factor`, or a rolling restart while a pod is lost. Entries with `eviction: last` are then evicted
    /// too if the copies of a removed pod, or of the higher factor, need their memory. A change is still blocked if the
    /// entries with `eviction: never` would not fit.
    pub allow_eviction: bool,
}

impl Default for Changes {
    fn default() -> Self {
        Self { max_miss_increase_percent: 25, allow_eviction: false }
    }
}
