//! Creates, renews, repairs and rotates the certificates and keys of the nodes (rule O20, certificates).
//!
//! A rotation replaces the CA `A` and the gossip key `a` in three steps. Each waits until every node that serves has
//! reported the files of the step before, so any two nodes accept each other at any time:
//!
//! | stage | trusted | used |
//! |---|---|---|
//! | `Steady` | `A`, `a` | `A`, `a` |
//! | `Trusting` | both | `A`, `a` |
//! | `Switched` | both | `B`, `b` |
//! | `Steady` | `B`, `b` | `B`, `b` |
//!
//! The stage is derived from the operator's Secret, so a rotation survives an operator restart. A pod that is down is
//! not waited for: it mounts the newest files when it starts.

use k8s_openapi::jiff::Timestamp;
use mizuya_wire::Reason;

use super::{
    arbiter,
    progress::ClusterProgress,
    step::{KubernetesWrite, SecretChange, Step},
};
use crate::logic::{
    children::secrets::RENEW_BEFORE_SECONDS,
    names::{Child, ROTATED_AT_ANNOTATION},
    observed::{
        Observed, PodState,
        secrets::{OwnSecret, Stage},
    },
};

/// How long before its expiry a CA is rotated.
const ROTATE_BEFORE_SECONDS: i64 = 365 * 24 * 3600;

/// The writes of Secrets that are due.
pub fn steps(observed: &Observed) -> Vec<Step> {
    let write = |change: SecretChange| {
        let existing = observed.kubernetes.secrets.get(&change.target());
        KubernetesWrite::WriteSecret { change, resource_version: existing.map(|it| it.resource_version.clone()) }.into()
    };
    changes(observed).into_iter().map(write).collect()
}

fn changes(observed: &Observed) -> Vec<SecretChange> {
    use SecretChange::{Derive, Generate, Recover, Renew};
    let nodes = usable(observed, Child::SecuritySecret);
    let nodes_have_a_certificate = nodes.is_some_and(|nodes| nodes.validity.is_some());
    let operator = usable(observed, Child::OperatorSecret).filter(|it| it.can_issue || nodes_have_a_certificate);
    let Some(operator) = operator else {
        return if nodes_have_a_certificate { vec![Recover] } else { vec![Generate, Derive] };
    };
    let is_due = |secret: &OwnSecret| operator.can_issue && expires_within(observed, secret, RENEW_BEFORE_SECONDS);
    let lacks_name = |secret: &OwnSecret| operator.can_issue && !secret.names_arbiter && arbiter::is_needed(observed);
    if nodes.is_none_or(|nodes| nodes.trust != operator.trust || is_due(nodes) || lacks_name(nodes)) {
        vec![Derive]
    } else if is_due(operator) {
        vec![Renew]
    } else {
        next_stage(observed, operator).map_or_else(Vec::new, |change| vec![change, Derive])
    }
}

fn next_stage(observed: &Observed, operator: &OwnSecret) -> Option<SecretChange> {
    let spec = &observed.kubernetes.cluster.spec;
    let is_old = operator.authority_expires_at.is_some_and(|at| at - observed.now.as_second() < ROTATE_BEFORE_SECONDS);
    let is_requested = request(observed).is_some_and(|request| Some(request) != operator.rotated_at.as_ref());
    // With an expired certificate the operator can't poll the nodes, and would wait forever.
    let may_go_on = nodes_behind(observed).is_empty() || expires_within(observed, operator, 0);
    match operator.stage {
        _ if spec.paused && operator.can_issue && !is_old => None,
        Stage::Trusting => may_go_on.then_some(SecretChange::Switch),
        Stage::Switched if operator.can_issue => may_go_on.then_some(SecretChange::Retire),
        _ => (is_requested || is_old || !operator.can_issue).then_some(SecretChange::Trust),
    }
}

/// The value of the annotation that asks for a rotation.
pub fn request(observed: &Observed) -> Option<&String> {
    observed.kubernetes.cluster.metadata.annotations.as_ref()?.get(ROTATED_AT_ANNOTATION)
}

/// Returns the progress of a rotation, or `None` once its last step has reached all nodes.
pub fn progress(observed: &Observed) -> Option<ClusterProgress> {
    let operator = usable(observed, Child::OperatorSecret)?;
    let status = observed.kubernetes.cluster.status.as_ref();
    let completed = status.and_then(|status| status.certificates.as_ref()?.rotated_at.as_ref());
    let behind = nodes_behind(observed);
    let is_derived = usable(observed, Child::SecuritySecret).is_some_and(|nodes| nodes.trust == operator.trust);
    let text = match operator.stage {
        Stage::Trusting => "step 1 of 3, nodes add the new CA to their trusted CAs",
        Stage::Switched => "step 2 of 3, nodes switch to the new CA",
        Stage::Steady if next_stage(observed, operator).is_some() => "starting",
        Stage::Steady if completed != operator.rotated_at.as_ref() && !(behind.is_empty() && is_derived) => {
            "step 3 of 3, nodes drop the old CA"
        }
        Stage::Steady => return None,
    };
    let waiting = if behind.is_empty() { String::new() } else { format!("; waiting for {}", behind.join(", ")) };
    Some(ClusterProgress::in_progress(Reason::RotatingCertificates, format!("certificate rotation: {text}{waiting}")))
}

/// Returns the names of the pods whose nodes report outdated files, or that serve but have not reported.
fn nodes_behind(observed: &Observed) -> Vec<&str> {
    let Some(secret) = usable(observed, Child::SecuritySecret) else { return Vec::new() };
    let behind = observed.member_pods().filter(|(pod, reply)| match reply {
        Some(Ok(reply)) => reply.secrets != secret.fingerprint,
        _ => pod.is_serving(),
    });
    behind.map(|(pod, _)| pod.name.as_str()).collect()
}

/// Returns the pods whose files are known or likely to be outdated. A node that missed a new CA can't even reply, so
/// failed polls count if the Secret is newer than the pod's last readiness change.
pub fn pods_with_old_files(observed: &Observed) -> impl Iterator<Item = &PodState> {
    let secret = usable(observed, Child::SecuritySecret);
    let issued_at = secret.and_then(|secret| Some(secret.validity?.issued_at));
    let behind = observed.member_pods().filter(move |(pod, reply)| match reply {
        Some(Ok(reply)) => secret.is_some_and(|secret| reply.secrets != secret.fingerprint),
        Some(Err(_)) => issued_at > pod.ready_changed_at.map(Timestamp::as_second),
        None => false,
    });
    behind.map(|(pod, _)| pod)
}

/// Returns the Secret if it exists and has usable CAs and gossip keys. Its leaf certificate may still be unusable.
fn usable(observed: &Observed, secret: Child) -> Option<&OwnSecret> {
    observed.kubernetes.secrets.get(&secret).filter(|secret| secret.authority_expires_at.is_some())
}

/// Whether the leaf certificate expires within `seconds`. Also true if it is unusable.
fn expires_within(observed: &Observed, secret: &OwnSecret, seconds: i64) -> bool {
    secret.validity.is_none_or(|validity| validity.expires_at - observed.now.as_second() < seconds)
}
