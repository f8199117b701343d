//! Stops a cache for `replicas: 0`, and starts it again (rule O32, stopping).
//!
//! Unlike a scale-down, a stop drains nothing. All pods terminate together, and each node writes a final snapshot to
//! its volume. The keys are then spread over all of these volumes, so the cache starts with the number of pods that it
//! had. Example for 3 → 0 → 2: three pods start, and when they serve every key, an ordinary scale-down removes the
//! third.

use mizuya_wire::{Reason, wording::counted};

use super::{
    capacity,
    operation::{Operation, PlannedOperation},
    progress::ClusterProgress,
    rolling_restart,
};
use crate::logic::observed::{Observed, PodState};

/// Plans a stop or a start from volumes. Returns `None` if the cache is running normally.
pub fn next(observed: &Observed) -> Option<PlannedOperation> {
    let current = observed.kubernetes.current_replicas();
    if observed.kubernetes.desired_replicas() == 0 {
        let progress = ClusterProgress::in_progress(Reason::Stopping, format!("stopping {}", counted(current, "node")));
        let has_volumes = observed.kubernetes.cluster.spec.storage.is_some();
        if let Some(refusal) = failed_volumes(observed).filter(|_| has_volumes && current > 0) {
            return Some(Operation::Idle.with_progress(refusal));
        }
        let closes = has_volumes && current > 1 && observed.nodes.newest_ready_reply().is_some();
        let stop = Operation::StopAll { closes }.with_progress(progress);
        return Some(if current > 0 { stop } else { PlannedOperation::default() });
    }
    let replicas = restoring_replicas(observed)?;
    let text = format!("restoring the keys from the volumes of {}", counted(replicas, "node"));
    // A corrected spec must reach pods that can't start.
    Some(rolling_restart::next(observed).operation.with_progress(ClusterProgress::in_progress(Reason::Starting, text)))
}

/// Refuses a stop while all copies of some key may be on nodes that can't write their volumes.
fn failed_volumes(observed: &Observed) -> Option<ClusterProgress> {
    let kubernetes = &observed.kubernetes;
    let code = Reason::VolumeFailed.to_string();
    let failing = observed.nodes.successful().filter(|(_, reply)| reply.problems.iter().any(|it| it.code == code));
    let pods: Vec<String> = failing.map(|(ordinal, _)| kubernetes.pod_name(ordinal)).collect();
    let copies = capacity::copies(observed, kubernetes.current_replicas());
    let message = format!(
        "the cache is not stopped, because these pods can't write their volumes: {}. Repair the volumes, or remove \
         spec.storage to give up the keys",
        pods.join(", ")
    );
    (pods.len() as u32 >= copies).then(|| ClusterProgress::blocked(Reason::VolumeFailed, message))
}

/// Returns the number of pods before the stop, while a cache is starting from its volumes and does not serve every key
/// yet.
pub fn restoring_replicas(observed: &Observed) -> Option<u32> {
    let kubernetes = &observed.kubernetes;
    let replicas = kubernetes.stopped_replicas()?;
    let serves = if kubernetes.is_clustered() {
        observed.nodes.serve_every_key()
    } else {
        kubernetes.pods.values().any(PodState::is_serving)
    };
    // Pods from before the stop still serve for a moment.
    let has_started =
        serves && kubernetes.current_replicas() > 0 && kubernetes.pods.values().all(|pod| !pod.terminating);
    (kubernetes.cluster.spec.storage.is_some() && kubernetes.desired_replicas() > 0 && !has_started).then_some(replicas)
}
