//! Adopts the orphans of a deleted CacheCluster of the same name, or objects restored from a backup (rule O15, other
//! owners; rule O34, restores).
//!
//! `kubectl delete cc NAME --cascade=orphan` keeps the nodes with all keys, and the next CacheCluster of that name
//! continues with them. The first reconcile only sets their owner reference; after that they are ordinary children.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use mizuya_settings::Settings;
use mizuya_wire::Reason;
use serde_json::{Value, json};

use super::{
    progress::ClusterProgress,
    step::{KubernetesWrite, Step},
};
use crate::{
    crd::CacheClusterSpec,
    logic::{
        children::config_map,
        names::{Child, Identity},
        observed::KubernetesState,
    },
};

/// The adoption steps, or the reason why adoption is blocked.
#[derive(Clone, Debug, PartialEq)]
pub struct Adoption {
    pub steps: Vec<Step>,
    pub progress: ClusterProgress,
}

/// Plans the adoption. Returns `None` if there are no orphans.
pub fn adoption(kubernetes: &KubernetesState) -> Option<Adoption> {
    let id = kubernetes.id();
    let orphans: Vec<(Child, &Value)> = kubernetes
        .children
        .iter()
        .filter(|(_, live)| is_orphan(&id, live))
        .map(|(child, live)| (*child, live))
        .collect();
    let stateful_set = orphans.iter().find(|(child, _)| *child == Child::StatefulSet);
    let spec = &kubernetes.cluster.spec;
    if let Some(difference) = stateful_set.and_then(|_| difference(kubernetes, spec)) {
        let set = Child::StatefulSet.describe(&id.name);
        let message = format!(
            "the orphaned pods of a deleted CacheCluster of this name have {difference}, which can't be changed. To \
             keep their keys, recreate the CacheCluster with that value. Otherwise delete {set}"
        );
        return Some(Adoption { steps: Vec::new(), progress: ClusterProgress::blocked(Reason::NameTaken, message) });
    }
    let step = |(child, live): (Child, &Value)| {
        let uid = live.pointer("/metadata/uid").and_then(Value::as_str).unwrap_or_default().to_owned();
        let write = match child {
            // The replication slot belongs to the old CacheCluster. Deleting the account makes the pod drop it
            // (rule O19, deletion).
            Child::InvalidationAccount | Child::Invalidation => KubernetesWrite::DeleteChild { child, uid },
            _ => KubernetesWrite::AdoptChild { child, uid },
        };
        Step::from(write)
    };
    let steps: Vec<Step> = orphans.into_iter().map(step).collect();
    let progress = ClusterProgress::in_progress(
        Reason::Adopting,
        "adopting the orphaned pods of a deleted CacheCluster of this name",
    );
    (!steps.is_empty()).then_some(Adoption { steps, progress })
}

/// Whether the object has no owner, is not being deleted, and has the labels of a CacheCluster of this name.
pub fn is_orphan(id: &Identity, live: &Value) -> bool {
    let metadata = live.get("metadata").cloned().unwrap_or_default();
    let metadata: ObjectMeta = serde_json::from_value(metadata).unwrap_or_default();
    let labels = metadata.labels.unwrap_or_default();
    metadata.owner_references.unwrap_or_default().is_empty()
        && metadata.deletion_timestamp.is_none()
        && id.labels().iter().all(|(name, value)| labels.get(name) == Some(value))
}

/// Returns an immutable setting in which the orphaned nodes differ from the spec, such as `partitions: 512`. The CRD's
/// validation only prevents such a change within one CacheCluster.
fn difference(kubernetes: &KubernetesState, spec: &CacheClusterSpec) -> Option<String> {
    let files = kubernetes.children.get(&Child::Settings)?.get("data")?;
    let theirs = Settings::load(files.get(config_map::FILE)?.as_str()?).ok()?.settings;
    let default_map = spec.olric.default_map.clone().unwrap_or_else(|| Settings::default().dmap_name);
    let mode =
        if spec.is_clustered() && theirs.is_clustered() { theirs.mode } else { mizuya_settings::Mode::from(spec.mode) };
    let fields = [
        ("mode", json!(theirs.mode), json!(mode)),
        ("partitions", json!(theirs.partitions), json!(spec.partitions)),
        ("ports.client", json!(theirs.client_address().port()), json!(spec.ports.client)),
        ("ports.http", json!(theirs.http_addr.port()), json!(spec.ports.http)),
        ("olric.defaultMap", json!(theirs.dmap_name), json!(default_map)),
    ];
    let differs = fields.into_iter().find(|(_, theirs, ours)| theirs != ours);
    differs.map(|(name, theirs, _)| {
        format!("{name}: {}", theirs.as_str().map_or_else(|| theirs.to_string(), str::to_owned))
    })
}
