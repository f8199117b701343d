//! The recommended size, and the state from which the autoscaler continues.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The recommended size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SizingStatus {
    /// Recommended number of nodes. With `spec.autoscaling` the cache follows it; otherwise it is only advice.
    pub recommended_replicas: i32,
    /// Machine-readable reason for the recommendation, such as `RightSized` or `TooManyMisses`. `message` explains it.
    pub reason: SizingReason,
    /// Human-readable explanation of the recommendation.
    pub message: String,
    /// The size that would reach an 80 % hit ratio, and the size above which more nodes would not help.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub advice: String,
}

/// The autoscaler's entire state. `status.sizing` publishes its recommendation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SizingState {
    /// As in `status.sizing`.
    pub recommended_replicas: i32,
    /// As in `status.sizing`.
    pub reason: SizingReason,
    /// As in `status.sizing`.
    pub message: String,
    /// As in `status.sizing`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub advice: String,
    /// When `message` was last updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Time>,
    /// Number of nodes when the recommendation was made.
    pub observed_replicas: i32,
    /// Number of nodes that the cache needs when it is full. It runs fewer while the memory would stay unused.
    pub needed_replicas: i32,
    /// Start of the period in which fewer nodes would have met the miss target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oversized_since: Option<Time>,
    /// Smallest number of nodes that would have met the miss target ever since `oversizedSince`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sufficient_replicas: Option<i32>,
    /// Start of the period in which the entries would have fit comfortably with one node fewer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub underused_since: Option<Time>,
    /// Time of the last scale-down. While the cache refills after it, the threshold for growing is higher.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shrunk_at: Option<Time>,
    /// Smallest capacity in bytes, not counting replicas, that `changes.maxMissIncreasePercent` allows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acceptable_capacity: Option<i64>,
}

impl From<SizingState> for SizingStatus {
    fn from(SizingState { recommended_replicas, reason, message, advice, .. }: SizingState) -> Self {
        Self { recommended_replicas, reason, message, advice }
    }
}

/// Why a size is recommended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum SizingReason {
    /// There are too few reads for an estimate.
    #[default]
    TooFewReads,
    /// More nodes would hardly help, and fewer would cost too many misses.
    RightSized,
    /// More nodes would help once the current nodes are full.
    WarmingUp,
    /// Some nodes are full and others are not, so more nodes would not help.
    Uneven,
    /// More nodes would avoid many misses.
    TooManyMisses,
    /// Protected entries need more nodes, or memory is filling up again after unused nodes were removed.
    MemoryFilling,
    /// The nodes use more than 70 % of the CPU in `resources`.
    CpuBusy,
    /// More nodes than `maxReplicas` would help.
    AtMaximum,
    /// Fewer nodes would suffice, but `shrinkAfter` has not elapsed yet.
    ShrinkPending,
    /// Fewer nodes have sufficed for `shrinkAfter`.
    Oversized,
    /// The entries would fit comfortably with one node fewer.
    Underused,
}
