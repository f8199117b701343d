//! Cleans up after an operation that is no longer wanted.
//!
//! Example: `replicas` goes from 3 to 2, pod 2 is being drained, and the user sets `replicas` to 3 again. No operation
//! targets pod 2 any more, but its member is still leaving. So its drain is cancelled, and it takes its partitions
//! back. If its pod already had the label that excludes it from the disruption budget, the label is removed.
//!
//! Nodes also leave on their own: at SIGTERM a node drains itself for a restart, and Kubernetes may show its pod as
//! terminating only a moment later. That drain must not be cancelled. So a drain for a restart is first written to the
//! status, and is only cancelled if the pod still serves `SELF_DRAIN_SECONDS` later.

use mizuya_wire::admin::{MemberState, MemberSummary};

use super::{
    operation::{DrainProgress, Operation},
    step::{KubernetesWrite, Step},
};
use crate::logic::observed::{Intent, Observed, nodes::is_leaving};

/// Grace period before a restart drain counts as cancelled, because a node that gets SIGTERM drains itself.
const SELF_DRAIN_SECONDS: i64 = 15;

/// A member that is cordoned or leaving although no operation needs that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CancelledDrain {
    /// The ordinal of the member's pod.
    pub member: u32,
    /// Whether the drain was for a removal rather than a restart. The next removal then waits for a cooldown.
    pub was_removal: bool,
}

/// Returns the cordons and drains to cancel. `current_pod` is exempt, because the running operation needs its drain.
pub fn cancelled_drains(observed: &Observed, current_pod: Option<u32>) -> Vec<CancelledDrain> {
    if observed.kubernetes.outdated_pods().is_none() {
        // Until Kubernetes has processed the newest template, it is unknown whether a restart is still needed.
        return Vec::new();
    }
    let cancelled = serving_members(observed, current_pod).filter_map(|(ordinal, member)| {
        let was_removal = member.state() == MemberState::Cordoned || is_leaving(member, Intent::Depart);
        let is_cancelled_restart =
            is_leaving(member, Intent::Restart) && drain_outlasted_grace_period(observed, ordinal);
        (was_removal || is_cancelled_restart).then_some(CancelledDrain { member: ordinal, was_removal })
    });
    cancelled.collect()
}

/// Restores the disruption budget's protection for pods whose eviction was cancelled.
pub fn cancelled_evictions(observed: &Observed, operation: &Operation) -> Vec<Step> {
    let kubernetes = &observed.kubernetes;
    let nodes = kubernetes.pods.iter().filter(|(ordinal, _)| Some(**ordinal) != operation.reserved_pod());
    let arbiter = kubernetes.arbiter.pod.iter().filter(|_| !matches!(operation, Operation::ReplaceArbiter(_)));
    let staying = nodes.map(|(_, pod)| pod).chain(arbiter).filter(|pod| pod.handed_over && !pod.terminating);
    let writes =
        staying.map(|pod| KubernetesWrite::RemoveHandedOverLabel { pod: pod.name.clone(), uid: pod.uid.clone() });
    writes.map(Step::from).collect()
}

/// Returns a restart drain that no operation started. Reporting it in the status records when it was first seen.
pub fn unplanned_restart_drain(observed: &Observed, current_pod: Option<u32>) -> Option<DrainProgress> {
    let mut members = serving_members(observed, current_pod);
    let (ordinal, member) = members.find(|(_, member)| is_leaving(member, Intent::Restart))?;
    Some(DrainProgress::new(ordinal, Intent::Restart, member))
}

/// Members whose pods serve and are not stopping.
fn serving_members(observed: &Observed, except: Option<u32>) -> impl Iterator<Item = (u32, &MemberSummary)> {
    let pods = observed.kubernetes.pods.iter();
    let serving = pods.filter(move |(ordinal, pod)| Some(**ordinal) != except && pod.is_serving() && pod.running);
    serving.filter_map(|(ordinal, _)| Some((*ordinal, observed.nodes.member(*ordinal)?)))
}

/// Whether the status has shown a restart drain of this pod for more than [`SELF_DRAIN_SECONDS`].
fn drain_outlasted_grace_period(observed: &Observed, ordinal: u32) -> bool {
    let status = observed.kubernetes.internal_status();
    let Some(drain) = status.and_then(|status| status.drain.as_ref()) else { return false };
    drain.pod == observed.id().pod(ordinal)
        && drain.intent == Intent::Restart.as_str()
        && observed.now.as_second() - drain.since.0.as_second() > SELF_DRAIN_SECONDS
}
