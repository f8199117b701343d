//! Volumes and snapshots.

use mizuya_wire::settings;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Persistent volumes and snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Storage {
    /// Size of each volume, such as `12Gi`. If it is unset, a new cache gets three times the memory limit of a node, and at least
    /// `1Gi`: two snapshots must fit. A larger value enlarges the volumes without a restart, if their storage class allows
    /// it, and a value below `status.volumeSize` is refused. The volumes keep their size when you change the memory; the condition
    /// `VolumesLargeEnough` says if that is too small.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// Storage class of the volumes. The default is that of the Kubernetes cluster. To change it, remove `storage`
    /// and add it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
    /// Time between two snapshots, such as `5m`. With `0s` a node writes a snapshot only when it stops.
    pub snapshot_interval: String,
    /// What is restored after all nodes were down. `strict`: only snapshots that nodes wrote when they stopped.
    /// `lossy`: if there is none, the newest periodic snapshot, which lacks later writes and has keys that were deleted
    /// later.
    pub restore: Restore,
    /// Whether volumes are deleted when they are no longer used.
    pub retention: Retention,
    /// Secret whose key `key` encrypts the snapshots: a random text of at least 16 characters. To change it, write the new text
    /// above the old one. If it is unset, they are not encrypted. It can be added, but not changed or removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption_secret_name: Option<String>,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: None,
            storage_class_name: None,
            snapshot_interval: "5m".to_owned(),
            restore: Restore::default(),
            retention: Retention::default(),
            encryption_secret_name: None,
        }
    }
}

/// Which snapshots are restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Restore {
    /// Only those that a node wrote when it stopped.
    #[default]
    Strict,
    /// If there is none, the newest periodic one.
    Lossy,
}

impl From<Restore> for settings::Restore {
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
    /// `Delete` or `Retain` the volumes of removed nodes. Their data has been moved to other nodes. `replicas: 0`
    /// always keeps the volumes.
    pub when_scaled: Keep,
    /// `Delete` or `Retain` the volumes of a deleted CacheCluster.
    pub when_deleted: Keep,
}

/// What happens to an unused volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Keep {
    /// It is deleted.
    #[default]
    Delete,
    /// It is kept, and a later node of the same name uses it again.
    Retain,
}
