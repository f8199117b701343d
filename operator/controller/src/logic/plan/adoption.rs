//! Adopts the orphans of a deleted CacheCluster of the same name, or objects restored from a backup (rule O15, other
//! owners; rule O34, restores).
//!
//! `kubectl delete cc NAME --cascade=orphan` keeps the nodes with all keys, and the next CacheCluster of that name
//! continues with them. The first reconcile only sets their owner reference; after that they are ordinary children.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use mizuya_settings::Settings;
use mizuya_wire::Reason;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Plan,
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

/// Adds the adoption's steps and progress to `plan`, or the reason why adoption is blocked. Returns `None` if there are
/// no orphans.
pub fn adoption(kubernetes: &KubernetesState, plan: &Plan) -> Option<Plan> {
    let id = kubernetes.id();
    let children = kubernetes.children.iter().map(|(child, live)| (*child, metadata_of(live)));
    let orphans: Vec<_> = children.filter(|(_, metadata)| is_orphan(&id, metadata)).collect();
    let stateful_set = orphans.iter().find(|(child, _)| *child == Child::StatefulSet);
    let spec = &kubernetes.cluster.spec;
    if let Some(difference) = stateful_set.and_then(|_| difference(kubernetes, spec)) {
        let set = Child::StatefulSet.describe(&id.name);
        let message = format!(
            "the orphaned pods of a deleted CacheCluster of this name have {difference}, which can't be changed. To \
             keep their keys, recreate the CacheCluster with that value. Otherwise delete {set}"
        );
        return Some(Plan { progress: ClusterProgress::blocked(Reason::NameTaken, message), ..plan.clone() });
    }
    let step = |(child, metadata): (Child, ObjectMeta)| {
        let uid = metadata.uid.unwrap_or_default();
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
    (!steps.is_empty()).then(|| Plan { steps, progress, ..plan.clone() })
}

pub fn metadata_of(live: &Value) -> ObjectMeta {
    ObjectMeta::deserialize(&live["metadata"]).unwrap_or_default()
}

/// Whether the object has no owner, is not being deleted, and has the labels of a CacheCluster of this name.
pub fn is_orphan(id: &Identity, metadata: &ObjectMeta) -> bool {
    let has_owner = metadata.owner_references.as_ref().is_some_and(|owners| !owners.is_empty());
    !has_owner && metadata.deletion_timestamp.is_none() && id.has_labelled(metadata)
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
