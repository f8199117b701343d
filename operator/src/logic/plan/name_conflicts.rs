//! An object that has the name of one of our children but belongs to another owner is never changed (rule O15, other
//! owners).

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use mizuya_wire::Reason;

use super::{adoption::is_orphan, progress::ClusterProgress};
use crate::{crd::KIND, logic::observed::KubernetesState};

/// Returns the conflict, or `None` if all names are free or taken by our own children.
///
/// A child of a deleted CacheCluster of the same name will be deleted soon, as will a child that has a deletion
/// timestamp. The operator waits for those. Any other owner is a conflict that the user must resolve.
pub fn name_conflict(kubernetes: &KubernetesState) -> Option<ClusterProgress> {
    let id = kubernetes.id();
    let mut waiting = None;
    for (child, live) in &kubernetes.children {
        let metadata = live.get("metadata").cloned().unwrap_or_default();
        let metadata: ObjectMeta = serde_json::from_value(metadata).unwrap_or_default();
        let object = child.describe(&id.name);
        let is_ours = id.controls(&metadata) || is_orphan(&id, live);
        let mut owners = metadata.owner_references.iter().flatten();
        let is_of_predecessor = owners.any(|owner| owner.kind == KIND && owner.name == id.name);
        if !is_ours && !is_of_predecessor {
            return Some(ClusterProgress::blocked(
                Reason::NameTaken,
                format!(
                    "{object} already exists and does not belong to this CacheCluster. It was not changed: delete or \
                     rename it, or use another name for the CacheCluster"
                ),
            ));
        }
        if !is_ours || metadata.deletion_timestamp.is_some() {
            let text = format!("{object} is being deleted and will be recreated");
            waiting = Some(ClusterProgress::in_progress(Reason::WaitingForDeletion, text));
        }
    }
    waiting
}
