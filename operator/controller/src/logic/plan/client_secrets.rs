//! Decides when the Secrets for clients are written (rule O40, Secrets for clients).

use mizuya_wire::Reason;

use super::{
    Plan,
    progress::ClusterProgress,
    step::{KubernetesWrite, Step},
};
use crate::logic::{names::Child, observed::Observed};

/// Returns the writes that are due. An existing connection Secret changes only when the nodes accept what it says, or,
/// if it loses TLS or its password, when the roll to the pods without them has begun.
pub fn steps(observed: &Observed, plan: &Plan) -> Vec<Step> {
    let kubernetes = &observed.kubernetes;
    let is_rolling = plan.restarting.is_some() && plan.invalid_spec.is_none() && !kubernetes.cluster.spec.paused;
    let is_complete = plan.progress == ClusterProgress::Complete;
    let is_served = is_complete && observed.credentials.are_confirmed(&kubernetes.cluster);
    let fingerprint = &observed.credentials.fingerprint;
    let has_loaded =
        |ordinal: &u32| matches!(observed.nodes.get(*ordinal), Some(Ok(reply)) if reply.credentials == *fingerprint);
    // New passwords and certificates reach the nodes even while the spec is refused or a roll is stuck.
    let running = kubernetes.running_nodes();
    let is_loaded = !fingerprint.is_empty() && !running.is_empty() && running.iter().all(has_loaded);
    let is_stopped = is_complete && kubernetes.pods.is_empty();
    let due = kubernetes.due_secrets.iter().filter(|(child, secret)| {
        let is_new = secret.resource_version.is_none();
        **child != Child::Connection || is_new || is_served || is_loaded || is_stopped || is_rolling && secret.asks_less
    });
    due.map(|(child, _)| KubernetesWrite::WriteClientSecret(*child).into()).collect()
}

/// Returns the progress while the nodes can't have their password or certificate, because the operator has yet to
/// generate it.
pub fn generating(observed: &Observed) -> Option<ClusterProgress> {
    let is_due = observed.kubernetes.due_secrets.keys().any(|child| *child != Child::Connection);
    let reason = if observed.kubernetes.has_run() { Reason::ApplyingSettings } else { Reason::Creating };
    (is_due && observed.credentials.problem.is_some())
        .then(|| ClusterProgress::in_progress(reason, "generating the password or certificate for clients"))
}
