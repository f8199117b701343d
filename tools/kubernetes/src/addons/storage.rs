//! Dynamic volumes: the controllers create a folder on this machine for each claim.
//!
//! Such a volume can be used from every node. Only root and the user in our images can write to it.

use crate::kubectl::Kubectl;
use anyhow::Result;
use serde_json::json;

/// Applies the default storage class.
pub(crate) fn apply(kubectl: &Kubectl<'_>) -> Result<()> {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {
            "name": "standard",
            "annotations": { "storageclass.kubernetes.io/is-default-class": "true" },
        },
        "provisioner": "kubernetes.io/host-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "reclaimPolicy": "Delete",
    });
    kubectl.apply(&class)
}
