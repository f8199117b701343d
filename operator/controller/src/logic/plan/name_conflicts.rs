//! An object that has the name of one of our children but belongs to another owner is never changed (rule O15, other
//! owners).

use mizuya_wire::Reason;

use super::{
    adoption::{is_orphan, metadata_of},
    progress::ClusterProgress,
    volume_changes::recreation,
};
use crate::{
    crd::KIND,
    logic::{names::Child, observed::KubernetesState},
};

/// Returns a conflict that stops all work, or `None`.
pub fn name_conflict(kubernetes: &KubernetesState) -> Option<ClusterProgress> {
    let claim = kubernetes.foreign_claim.as_ref().map(|name| {
        let message = format!(
            "PersistentVolumeClaim {name} already exists and does not belong to this CacheCluster. It was not \
             mounted: delete it, use another name for the CacheCluster, or hand it over with the labels {}",
            kubernetes.id().selector().replace(',', " ")
        );
        ClusterProgress::blocked(Reason::NameTaken, message)
    });
    claim.or_else(|| conflict_among(kubernetes, |child| child.is_needed_by_nodes() || !kubernetes.has_workload()))
}

/// Returns a conflict that keeps the operator only from writing the children that the nodes don't need (rule O39,
/// failed steps).
pub fn minor_conflict(kubernetes: &KubernetesState) -> Option<ClusterProgress> {
    conflict_among(kubernetes, |child| !child.is_needed_by_nodes())
}

/// A child of a deleted CacheCluster of the same name will be deleted soon, as will a child that has a deletion
/// timestamp. The operator waits for those. Any other owner is a conflict that the user must resolve.
fn conflict_among(kubernetes: &KubernetesState, is_included: impl Fn(Child) -> bool) -> Option<ClusterProgress> {
    let id = kubernetes.id();
    let mut waiting = None;
    for (child, live) in kubernetes.children.iter().filter(|(child, _)| is_included(**child)) {
        let metadata = metadata_of(live);
        let object = child.describe(&id.name);
        let is_ours = id.controls(&metadata) || is_orphan(&id, &metadata);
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
            let planned = recreation(kubernetes).filter(|_| *child == Child::StatefulSet);
            waiting = planned.or(Some(ClusterProgress::in_progress(Reason::WaitingForDeletion, text)));
        }
    }
    waiting
}
