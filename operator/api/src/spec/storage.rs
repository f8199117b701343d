//! Volumes and snapshots.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{duration::Duration, field_schemas};

/// Persistent volumes and snapshots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Storage {
    /// Size of each volume, such as `12Gi`. If unset, a new cache gets three times the memory limit and at least `1Gi`,
    /// because two snapshots must fit. Raising it expands the volumes without a restart, if the storage class allows
    /// that; a value below `status.volumeSize` is rejected. Volumes do not grow with the memory limit:
    /// `status.problems` reports when they have become too small.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "field_schemas::size")]
    pub size: Option<Quantity>,
    /// Storage class of the volumes. If unset, the default class is used. To change it once a volume is bound,
    /// remove `storage` and add it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
    /// Interval between periodic snapshots, which restore a crashed cache only with `restore: lossy`. With `0s`, a node
    /// writes a snapshot only at shutdown. A change causes a rolling restart.
    pub snapshot_interval: Duration,
    /// Which snapshots are restored after all copies of a key were down. `strict`: only snapshots written at shutdown.
    /// `lossy`: falls back to the newest periodic snapshot, which loses later writes and brings back keys deleted
    /// since. A change causes a rolling restart.
    pub restore: Restore,
    /// How long partitions wait for a stopped pod whose volume has their only current copy, not counting the time that
    /// the pod writes or loads its snapshot. Their keys are unavailable meanwhile, and lost afterwards. A change
    /// restarts no pod, and also applies to a wait that has begun.
    pub restore_timeout: Duration,
    /// Whether volumes are deleted when they are no longer used.
    pub retention: Retention,
    /// Name of the Secret whose entry `key` encrypts snapshots: a random string of at least 16 characters. To rotate
    /// it, put the new string on a line above the old one. If unset, snapshots are not encrypted. The field can be
    /// added, but not changed or removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption_secret_name: Option<String>,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: None,
            storage_class_name: None,
            snapshot_interval: Duration::from_mins(5),
            restore: Restore::default(),
            restore_timeout: Duration::from_mins(5),
            retention: Retention::default(),
            encryption_secret_name: None,
        }
    }
}

/// Which snapshots are restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Restore {
    /// Only snapshots written at shutdown.
    #[default]
    Strict,
    /// Falls back to the newest periodic snapshot.
    Lossy,
}

impl From<Restore> for mizuya_settings::Restore {
    fn from(restore: Restore) -> Self {
        match restore {
            Restore::Strict => Self::Strict,
            Restore::Lossy => Self::Lossy,
        }
    }
}

/// Whether volumes are deleted when they are no longer used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Retention {
    /// `Delete` or `Retain` the volumes of nodes removed by a scale-down, whose data has moved to other nodes.
    /// `replicas: 0` always keeps the volumes.
    pub when_scaled: RetentionPolicy,
    /// `Delete` or `Retain` the volumes of a deleted CacheCluster.
    pub when_deleted: RetentionPolicy,
}

/// The retention policy for an unused volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RetentionPolicy {
    /// The volume is deleted.
    #[default]
    Delete,
    /// The volume is kept, and a later pod of the same name reuses it.
    Retain,
}
