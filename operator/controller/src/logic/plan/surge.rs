//! Adds a surge pod for a rolling restart that would otherwise lose keys (rule O35, surge): in a cache of one pod, or
//! if a restarting pod's copies must be rebuilt and don't fit on the others.
//!
//! This module only decides that the extra pod is needed. The nodes keep its memory free for the pod that restarts, and
//! an ordinary scale-down removes it.

use mizuya_wire::Reason;

use super::{
    capacity::{self, ClusterSize},
    in_place,
    newest_files::are_loaded,
    progress::ClusterProgress,
    step::{KubernetesWrite, Step},
    volume_changes,
};
use crate::logic::observed::{KubernetesState, Observed, PodState};

/// How long a surge pod waits for the nodes to load their settings. A node that refuses the newest settings needs the
/// rolling restart.
const ANNOUNCEMENT_SECONDS: i64 = 120;

/// Returns `replicas`, or one more while a surge pod is needed.
pub fn with_surge(observed: &Observed, replicas: u32) -> u32 {
    if is_needed(observed) { replicas + 1 } else { replicas }
}

/// As [`with_surge`], but only once the nodes know which pod is the surge pod. Otherwise they would move partitions to
/// it, and those might not fit back (rule U9, surge nodes).
pub fn with_announced_surge(observed: &Observed, replicas: u32) -> u32 {
    let kubernetes = &observed.kubernetes;
    let is_known = kubernetes.announced_surge_node() == Some(&observed.id().member(replicas)) && are_loaded(observed);
    let waited = kubernetes.not_ready_since().map_or(0, |since| observed.now.as_second() - since.as_second());
    if is_known || waited > ANNOUNCEMENT_SECONDS { with_surge(observed, replicas) } else { replicas }
}

/// Returns `replicas` from the moment a surge pod is needed until it is removed. A cache whose spec has no `replicas`
/// keeps its size, and would otherwise keep the surge pod.
pub fn surged_from(observed: &Observed, replicas: u32) -> Option<u32> {
    (is_needed(observed) || observed.kubernetes.surged_from() == Some(replicas)).then_some(replicas)
}

/// Labels the surge pod, and removes the label from a former surge pod that a scale-up has made permanent.
pub fn labels(kubernetes: &KubernetesState) -> impl Iterator<Item = Step> {
    kubernetes.pods.iter().filter_map(|(ordinal, pod)| {
        let is_surge_pod = kubernetes.surged_from() == Some(*ordinal);
        (pod.surge != is_surge_pod && !pod.terminating && *ordinal < kubernetes.current_replicas()).then(|| {
            KubernetesWrite::LabelSurgePod { pod: pod.name.clone(), uid: pod.uid.clone(), is_surge_pod }.into()
        })
    })
}

/// Whether a surge pod must be added before the next pod is replaced.
pub fn is_needed(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let has_its_size =
        kubernetes.current_replicas() == kubernetes.desired_replicas() && !kubernetes.cluster.spec.paused;
    replaces_the_only_pod(observed) || has_its_size && roll_needs_memory(observed)
}

/// Whether a pod is still to be replaced, and the other pods of the spec can't take its copies meanwhile. They have to
/// if every copy is needed for a write (rule L1, leaving).
pub fn roll_needs_memory(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let replicas = kubernetes.desired_replicas();
    if !restart_moves_copies(observed, replicas) {
        return false;
    }
    let outdated = kubernetes.outdated_pods().unwrap_or_default();
    let is_replaced = |(ordinal, pod): (&u32, &PodState)| {
        // The surge pod must exist before the claim templates do, or Kubernetes can't create it.
        let awaits_volume = kubernetes.cluster.spec.storage.is_some() && pod.claim.is_none();
        awaits_volume || outdated.contains(ordinal) && in_place::stage(observed, *ordinal, pod).is_none()
    };
    let size = ClusterSize::of(observed, 0..replicas);
    kubernetes.pods.range(..replicas).any(is_replaced)
        && size.is_some_and(|size| ClusterSize { nodes: replicas - 1, ..size }.is_full(observed))
}

/// Whether the other pods of a cache of this size must take the copies of a pod that restarts.
fn restart_moves_copies(observed: &Observed, replicas: u32) -> bool {
    let replication = observed.kubernetes.cluster.spec.effective_replication();
    observed.kubernetes.is_clustered()
        && replication.write_quorum >= replication.factor
        && replicas as i32 > replication.factor
}

/// Refuses a restart ahead of a scale-down, if the other pods can't take the pod's copies. Such a cache gets no surge
/// pod.
pub fn refused_restart(observed: &Observed) -> Option<ClusterProgress> {
    let kubernetes = &observed.kubernetes;
    let current = kubernetes.current_replicas();
    let is_scaling_down = (1..current).contains(&kubernetes.desired_replicas()) && kubernetes.surged_from().is_none();
    if !is_scaling_down || !restart_moves_copies(observed, current) {
        return None;
    }
    let size = ClusterSize::of(observed, 0..current)?;
    let shortfall = capacity::check_absence(observed, ClusterSize { nodes: current - 1, ..size }).err()?;
    let message = format!(
        "no pod can restart before the scale-down: {}. Apply the other changes with {current} replicas \
         first, or allow evictions with changes.allowEviction",
        shortfall.cause
    );
    Some(ClusterProgress::blocked(Reason::ScaleInBlocked, message))
}

/// Whether the only pod holds keys that its upcoming replacement would lose.
fn replaces_the_only_pod(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let spec = &kubernetes.cluster.spec;
    let is_alone =
        kubernetes.is_clustered() && kubernetes.current_replicas() == 1 && kubernetes.desired_replicas() == 1;
    let Some(pod) = kubernetes.pods.get(&0).filter(|pod| is_alone && pod.is_serving() && !spec.paused) else {
        return false;
    };
    let is_empty =
        matches!(observed.nodes.get(0), Some(Ok(reply)) if reply.totals.is_some_and(|totals| totals.keys == 0));
    let keeps_its_volume = pod.claim.is_some() && spec.storage.is_some();
    let is_outdated = kubernetes.outdated_pods().is_some_and(|outdated| outdated.contains(&0));
    let is_replaced =
        is_outdated && in_place::stage(observed, 0, pod).is_none() || volume_changes::adds_volumes(kubernetes);
    is_replaced && !is_empty && !keeps_its_volume
}

/// Whether this pod holds the keys while the only pod of the spec is replaced.
pub fn stands_in_for_the_only_pod(observed: &Observed, ordinal: u32) -> bool {
    let kubernetes = &observed.kubernetes;
    let is_outdated = kubernetes.outdated_pods().is_some_and(|outdated| outdated.contains(&0));
    ordinal == 1 && kubernetes.current_replicas() == 2 && kubernetes.desired_replicas() == 1 && is_outdated
}
