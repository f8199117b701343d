//! Adds, expands and deletes volumes (rule O16, volumes).
//!
//! The claim templates of a `StatefulSet` are immutable. So the `StatefulSet` is deleted without its pods, and created
//! again. Pods whose volumes no longer match are then outdated, and get a rolling restart.
//!
//! The `StatefulSet` owns no claim, so deleting it deletes no volume. For `retention.whenDeleted: Delete` the
//! CacheCluster is the owner, and for `whenScaled: Delete` the operator deletes the claim.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use mizuya_wire::{
    Reason,
    admin::{MemberState, StatusReply},
};
use serde_json::json;

use super::{
    progress::ClusterProgress,
    step::{KubernetesWrite, Step},
};
use crate::{
    crd::{CacheClusterSpec, RetentionPolicy},
    logic::{
        children::pod_template::DATA_VOLUME,
        observed::{KubernetesState, Observed},
        quantity,
        volumes::{self, Claim},
    },
};

/// How long a pod may be unschedulable because of its volume's node affinity before it gets a new volume.
const LOST_VOLUME_SECONDS: i64 = 60;
/// Each costs a request. The claims that another `StatefulSet` has left have the lowest ordinals.
const CHECKED_CLAIMS: usize = 16;

/// Whether the `StatefulSet` has to be recreated, because this spec adds, removes or changes its volumes.
pub fn claim_templates_differ(kubernetes: &KubernetesState, spec: &CacheClusterSpec) -> bool {
    match (kubernetes.current_volume_size(), &spec.storage) {
        (Some(size), Some(storage)) => {
            let class = kubernetes.claim_template().and_then(|claim| claim.storage_class_name.as_ref());
            // An expansion that no claim has accepted can be taken back.
            let new_size = quantity::bytes(&volumes::size_of_new_claims(spec, &kubernetes.volume_claims));
            let is_lowered = storage.size.is_some() && new_size < quantity::bytes(size);
            let differs = wanted_bytes(spec) > quantity::bytes(size) || is_lowered;
            // A stopped `StatefulSet` is replaced only if it must be: its annotation records the former number of pods.
            kubernetes.current_replicas() > 0 && differs || class != storage.storage_class_name.as_ref()
        }
        (size, storage) => kubernetes.stateful_set.is_some() && size.is_some() != storage.is_some(),
    }
}

/// Returns the progress while the `StatefulSet` is deleted and created again for its volumes, and `None` otherwise.
pub fn recreation(kubernetes: &KubernetesState) -> Option<ClusterProgress> {
    let spec = &kubernetes.cluster.spec;
    let has_volumes = spec.storage.is_some() || !kubernetes.volume_claims.is_empty();
    let is_gone = has_volumes && !kubernetes.has_workload() && kubernetes.serving_pods().next().is_some();
    let text = "recreating the StatefulSet for spec.storage; its pods keep running";
    (is_gone || claim_templates_differ(kubernetes, spec))
        .then(|| ClusterProgress::in_progress(Reason::ChangingVolumes, text))
}

fn wanted_bytes(spec: &CacheClusterSpec) -> Option<u64> {
    quantity::bytes(spec.storage.as_ref()?.size.as_ref()?)
}

/// Whether the spec has volumes, and the `StatefulSet` has none yet.
pub fn adds_volumes(kubernetes: &KubernetesState) -> bool {
    kubernetes.current_volume_size().is_none() && claim_templates_differ(kubernetes, &kubernetes.cluster.spec)
}

/// Whether the nodes must still load snapshots without encryption: until all have reported once that they have none.
/// The settings remember that, because whoever can plant a snapshot could also remove a mark from the volume.
pub fn adds_encryption(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let all_exist = kubernetes.current_replicas() > 0 && kubernetes.pods.len() as u32 >= kubernetes.current_replicas();
    let has_encrypted = |(_, reply)| matches!(reply, Some(&Ok(StatusReply { volume_is_encrypted: true, .. })));
    kubernetes.accepts_unencrypted() != Some(false) && !(all_exist && observed.member_pods().all(has_encrypted))
}

/// Returns the names of the claims that the desired pods need, and that neither a pod nor the cache has yet. Kubernetes
/// would use any claim with such a name.
pub fn claims_to_create(kubernetes: &KubernetesState) -> Vec<String> {
    let id = kubernetes.id();
    let ordinals = (0..kubernetes.desired_replicas()).filter(|_| kubernetes.cluster.spec.storage.is_some());
    let lacking = ordinals.filter(|ordinal| kubernetes.pods.get(ordinal).is_none_or(|pod| pod.claim.is_none()));
    let names = lacking.map(|ordinal| format!("{DATA_VOLUME}-{}", id.pod(ordinal)));
    names.filter(|name| kubernetes.volume_claims.iter().all(|claim| claim.name != *name)).take(CHECKED_CLAIMS).collect()
}

/// Whether the `StatefulSet` has claims that some pod does not use. The `StatefulSet` controller then fails on that
/// pod, and neither creates nor removes a pod with a higher ordinal.
pub fn pods_lack_volumes(kubernetes: &KubernetesState) -> bool {
    kubernetes.current_volume_size().is_some() && kubernetes.pods.values().any(|pod| pod.claim.is_none())
}

/// Whether Kubernetes would not remove the last pod, because a lower one lacks its volume: see [`pods_lack_volumes`].
/// The last pod needs none to be removed.
pub fn blocks_removal(kubernetes: &KubernetesState) -> bool {
    let last = kubernetes.current_replicas().saturating_sub(1);
    kubernetes.current_volume_size().is_some() && kubernetes.pods.range(..last).any(|(_, pod)| pod.claim.is_none())
}

/// Whether the `StatefulSet` must stay without claims for now, so that Kubernetes can create a missing pod: see
/// [`pods_lack_volumes`]. The claims are added once all `replicas` pods serve.
pub fn waits_for_pods(kubernetes: &KubernetesState, replicas: u32) -> bool {
    let Some((&first, _)) = kubernetes.pods.iter().find(|(_, pod)| pod.claim.is_none()) else { return false };
    if kubernetes.current_volume_size().is_some() {
        (first..replicas).any(|ordinal| !kubernetes.pods.contains_key(&ordinal))
    } else {
        !(0..replicas).all(|ordinal| kubernetes.is_serving(ordinal))
    }
}

/// Plans patches and deletions of claims. `progress` is the cache's progress apart from these steps.
pub fn steps(observed: &Observed, progress: &ClusterProgress) -> Vec<Step> {
    let step = |claim: &Claim| {
        let is_unused = is_unused(observed, claim) && *progress == ClusterProgress::Complete;
        if is_unused || is_lost(observed, claim) || is_of_former_template(&observed.kubernetes, claim) {
            return Some(KubernetesWrite::DeleteClaim { claim: claim.name.clone(), uid: claim.uid.clone() });
        }
        patch(&observed.kubernetes, claim)
    };
    observed
        .kubernetes
        .volume_claims
        .iter()
        .filter(|claim| !claim.terminating)
        .filter_map(step)
        .map(Step::from)
        .collect()
}

fn patch(kubernetes: &KubernetesState, claim: &Claim) -> Option<KubernetesWrite> {
    let id = kubernetes.id();
    let spec = &kubernetes.cluster.spec;
    let storage = spec.storage.as_ref()?;
    let with_owner = |owner| json!({ "metadata": { "uid": claim.uid, "ownerReferences": [owner] } });
    let patch = match (storage.retention.when_deleted, claim.owners.contains(&id.uid)) {
        (RetentionPolicy::Delete, false) => {
            with_owner(json!(OwnerReference { controller: None, block_owner_deletion: None, ..id.owner() }))
        }
        (RetentionPolicy::Retain, true) => with_owner(json!({ "$patch": "delete", "uid": id.uid })),
        // Kubernetes expands only bound claims.
        _ if claim.capacity.is_some() && wanted_bytes(spec) > claim.requested.as_ref().and_then(quantity::bytes) => {
            let resources = json!({ "requests": { "storage": storage.size } });
            json!({ "metadata": { "uid": claim.uid }, "spec": { "resources": resources } })
        }
        _ => return None,
    };
    Some(KubernetesWrite::PatchClaim { claim: claim.name.clone(), patch })
}

/// Whether no pod will use the claim again, and `retention` does not keep it.
fn is_unused(observed: &Observed, claim: &Claim) -> bool {
    let kubernetes = &observed.kubernetes;
    let id = kubernetes.id();
    let replicas = kubernetes.current_replicas();
    let has_pod = kubernetes.pods.values().any(|pod| pod.claim.as_ref() == Some(&claim.name));
    !has_pod
        && match &kubernetes.cluster.spec.storage {
            None => claim.owners.contains(&id.uid),
            Some(storage) => {
                let is_removed = replicas > 0 && claim.ordinal(&id).is_some_and(|ordinal| ordinal >= replicas);
                is_removed && storage.retention.when_scaled == RetentionPolicy::Delete
            }
        }
}

/// Whether a blank claim may ask for a class or size that was corrected since. Kubernetes creates it again.
fn is_of_former_template(kubernetes: &KubernetesState, claim: &Claim) -> bool {
    let set = kubernetes.stateful_set.as_ref().filter(|_| kubernetes.claim_template().is_some());
    let created = set.and_then(|set| set.metadata.creation_timestamp.as_ref());
    claim.blank_since.zip(created).is_some_and(|(claim, set)| claim < set.0)
}

/// Whether the claim keeps its pod from running, and the other nodes have every key without it.
fn is_lost(observed: &Observed, claim: &Claim) -> bool {
    let kubernetes = &observed.kubernetes;
    let Some(ordinal) = claim.ordinal(&kubernetes.id()) else { return false };
    let is_stuck = kubernetes.pods.get(&ordinal).is_some_and(|pod| {
        pod.has_volume_affinity_conflict() && pod.seconds_since_ready_changed(observed.now) >= LOST_VOLUME_SECONDS
    });
    let is_down = observed.nodes.member(ordinal).is_none_or(|member| member.state() == MemberState::Down);
    let has_copies = kubernetes.cluster.spec.effective_replication().factor > 1;
    // Copies that fit on no other node wait for this very pod (rule U1, spare copies).
    let are_rebuilt = observed.nodes.successful().all(|(_, reply)| {
        reply.partitions_unavailable == 0 && reply.partitions_under_replicated <= reply.partitions_lacking_memory
    });
    is_stuck && claim.capacity.is_some() && is_down && has_copies && observed.nodes.serve_every_key() && are_rebuilt
}
