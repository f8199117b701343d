//! Events for `kubectl describe` and `kubectl get events`: what the operator did, and what changed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use mizuya_wire::{Reason, wording::counted};

use super::{Reconciled, text_limits};
use crate::{
    crd::{CacheClusterStatus, ProblemStatus},
    logic::{
        names::{Child, Identity},
        observed::Observed,
        plan::{
            pending_pods,
            step::{KubernetesWrite, NodeCall, SecretChange, Step},
        },
        validation,
    },
};

/// An event about the CacheCluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the event's type is `Warning` rather than `Normal`.
    pub is_warning: bool,
    /// One word in `CamelCase`.
    pub reason: String,
    /// One sentence.
    pub message: String,
}

impl Event {
    fn normal(reason: &str, message: impl AsRef<str>) -> Self {
        Self { is_warning: false, reason: reason.to_owned(), message: text_limits::message(message.as_ref()) }
    }

    fn warning(reason: &str, message: impl AsRef<str>) -> Self {
        Self { is_warning: true, ..Self::normal(reason, message) }
    }
}

/// Returns an event for each successful step that is of interest to users.
pub(super) fn of_steps(reconciled: &Reconciled<'_>) -> Vec<Event> {
    let id = reconciled.observed.id();
    let event = |step: &Step| match step {
        Step::Kubernetes(write) => of_write(reconciled, &id, write),
        Step::Node(call) => of_call(&id, call),
    };
    reconciled.outcome.done.iter().filter_map(event).collect()
}

fn of_write(reconciled: &Reconciled<'_>, id: &Identity, write: &KubernetesWrite) -> Option<Event> {
    let current = reconciled.observed.kubernetes.current_replicas();
    let replicas = reconciled.plan.replicas;
    let is_limited = || pending_pods::size_limit(reconciled.observed).is_some();
    match write {
        // The `StatefulSet` is only recreated; its pods keep running.
        KubernetesWrite::ApplyChild { child: Child::StatefulSet, changed_field: None, .. } if current > 0 => None,
        KubernetesWrite::ApplyChild { child: Child::DaemonSet, changed_field: None, .. } => Some(Event::normal(
            "Created",
            format!("a cache on each Kubernetes node, with image {}", reconciled.plan.image),
        )),
        KubernetesWrite::DeleteClaim { claim, .. } => {
            Some(Event::normal("VolumeDeleted", format!("{claim} is no longer needed")))
        }
        KubernetesWrite::WriteSecret { change, .. } => of_secret(*change, current),
        KubernetesWrite::ApplyChild { child: Child::StatefulSet, changed_field: None, .. } => Some(Event::normal(
            "Created",
            format!("{} with image {}", counted(replicas, "node"), reconciled.plan.image),
        )),
        KubernetesWrite::ApplyChild { child: Child::StatefulSet, .. } if current == 0 && replicas > 0 => {
            Some(Event::normal("Started", "replicas was raised from 0"))
        }
        KubernetesWrite::ApplyChild { child: Child::StatefulSet, .. } if current < replicas && !is_limited() => {
            Some(Event::normal("ScaledUp", format!("scaled up from {current} to {}", counted(replicas, "node"))))
        }
        // The budget and the settings file change with every operation.
        KubernetesWrite::ApplyChild { child: Child::DisruptionBudget | Child::Settings, .. } => None,
        KubernetesWrite::ApplyChild { child, changed_field: Some(path), .. } => {
            Some(Event::normal("Corrected", format!("updated {path} of {}", child.describe(&id.name))))
        }
        KubernetesWrite::AdoptChild { child: Child::StatefulSet, .. } => {
            Some(Event::normal("Adopted", "adopted the pods of a deleted CacheCluster of this name, with their keys"))
        }
        KubernetesWrite::LowerReplicas { to: to @ 1.., .. } if current > replicas => {
            let text = format!("{} was removed; {} left", id.pod(*to), counted(*to, "node"));
            Some(Event::normal("NodeRemoved", text))
        }
        KubernetesWrite::FinishResize { pod, .. } => {
            Some(Event::normal("PodResized", format!("{pod} was resized in place, without a restart")))
        }
        KubernetesWrite::OutdateForZone { pod, .. } => {
            Some(Event::warning("ZoneWasLate", format!("{pod} started without its zone, and will be replaced")))
        }
        KubernetesWrite::EvictPod { pod, .. } => {
            Some(Event::normal("PodRestarted", format!("{pod} restarts{}", keys_meanwhile(reconciled.observed, pod))))
        }
        _ => None,
    }
}

fn of_secret(change: SecretChange, pods: u32) -> Option<Event> {
    match change {
        SecretChange::Generate | SecretChange::Recover if pods > 0 => Some(Event::warning(
            "SecretsReplaced",
            "the cache's own Secrets were missing, corrupt or copied from another cache; the nodes get a new CA",
        )),
        SecretChange::Retire => Some(Event::normal("CertificatesRotated", "the nodes have a new CA and gossip key")),
        _ => None,
    }
}

/// Returns a clause on what happens to a pod's keys during its restart.
fn keys_meanwhile(observed: &Observed, pod: &str) -> &'static str {
    let kubernetes = &observed.kubernetes;
    let state = kubernetes.pods.values().find(|known| known.name == pod);
    match state {
        Some(state) if !state.running => ": it was not running",
        Some(state) if !state.ready => ": it was not ready",
        None => "",
        _ if !kubernetes.is_clustered() => "",
        _ if kubernetes.current_replicas() > 1 => "; the other nodes serve its keys meanwhile",
        _ if kubernetes.cluster.spec.storage.is_some() => "; its keys are restored from its volume",
        _ => "; it is the only node, so the cache is empty afterwards",
    }
}

/// Returns the event for a node call. A drain has none, because the removal or eviction that follows has its own.
fn of_call(id: &Identity, call: &NodeCall) -> Option<Event> {
    match call {
        NodeCall::Uncordon { member } => {
            let text = format!("{} stays, and takes its share of the keys again", id.pod(*member));
            Some(Event::normal("DrainCancelled", text))
        }
        NodeCall::ApplySettings(settings) => {
            let copies = counted(settings.factor, "copy");
            let nearest = if settings.reads_from_nearest { "; replicas answer hits" } else { "" };
            let text = format!(
                "{copies} of each key; read quorum {}, write quorum {}{nearest}",
                settings.read_quorum, settings.write_quorum
            );
            Some(Event::normal("SettingsApplied", text))
        }
        _ => None,
    }
}

/// Warns about an ignored `replicas`, once for each change of the spec.
pub(super) fn of_spec(reconciled: &Reconciled<'_>) -> Option<Event> {
    let kubernetes = &reconciled.observed.kubernetes;
    let is_new = reconciled.previous.observed_generation != kubernetes.cluster.metadata.generation;
    let warning = validation::ignored_replicas(kubernetes).filter(|_| is_new)?;
    Some(Event::warning(Reason::ReplicasIgnored.as_str(), warning))
}

/// Events for what differs between two statuses.
pub(super) fn of_changes(previous: &CacheClusterStatus, status: &CacheClusterStatus) -> Vec<Event> {
    let mut events = of_conditions(previous, status);
    let is_known = |problem: &ProblemStatus| {
        // Each new message of this problem counts, because it names the users that a change locks out.
        if problem.code == Reason::UsersDiffer.as_str() {
            return previous.problems.contains(problem);
        }
        previous.problems.iter().any(|old| old.code == problem.code && old.subject == problem.subject)
    };
    for problem in status.problems.iter().filter(|problem| !is_known(problem)) {
        let subject = if problem.subject.is_empty() { String::new() } else { format!("{}: ", problem.subject) };
        events.push(Event::warning(&problem.code, format!("{subject}{}", problem.message)));
    }
    if let Some((old, new)) = previous.internal.sizing.as_ref().zip(status.internal.sizing.as_ref())
        && new.recommended_replicas != old.recommended_replicas
        && new.recommended_replicas != new.observed_replicas
    {
        events.push(Event::normal("SizeRecommended", &new.message));
    }
    let rejected = status.rejected_callers.unwrap_or_default() - previous.rejected_callers.unwrap_or_default();
    if rejected > 0 {
        let message = "nodes rejected connections to their peer port that had no certificate of this cache; \
                       status.rejectedCallers counts them, and the nodes' logs have the addresses";
        events.push(Event::warning("CallerRejected", message));
    }
    events
}

fn of_conditions(previous: &CacheClusterStatus, status: &CacheClusterStatus) -> Vec<Event> {
    let event = |now: &Condition| {
        let old = previous.conditions.iter().find(|old| old.type_ == now.type_);
        let has_turned = old.is_none_or(|old| old.status != now.status);
        let has_new_reason = old.is_some_and(|old| old.reason != now.reason);
        let reason: Option<Reason> = now.reason.parse().ok();
        let warning = || Event::warning(&now.reason, &now.message);
        match (now.type_.as_str(), now.status.as_str()) {
            ("Available", "False") if reason == Some(Reason::Stopped) && (has_turned || has_new_reason) => {
                Some(Event::normal(&now.reason, &now.message))
            }
            _ if reason == Some(Reason::Stopped) => None,
            ("Ready", "True") => has_turned.then(|| Event::normal("Ready", &now.message)),
            ("Stalled", "True") => (has_turned || has_new_reason).then(warning),
            ("Available", "False") if has_turned && old.is_some() => Some(Event::warning("Unavailable", &now.message)),
            // No warning for a single node or copy, which is a deliberate choice.
            ("Resilient", "False") => {
                (has_turned && !matches!(reason, Some(Reason::SingleNode | Reason::SingleCopy))).then(warning)
            }
            ("Reconciling", "True") => (has_new_reason && reason.is_some_and(is_problem)).then(warning),
            _ => None,
        }
    };
    status.conditions.iter().filter_map(event).collect()
}

/// Whether this `Reconciling` reason indicates a fault rather than normal progress.
fn is_problem(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::ImagePullBackOff
            | Reason::CrashLoopBackOff
            | Reason::PodNotStarting
            | Reason::ContainerNotReady
            | Reason::Unschedulable
            | Reason::PodNotCreated
            | Reason::PodStuckTerminating
            | Reason::KubernetesNodeLost
            | Reason::NodesUnreachable
            | Reason::StepFailed
    )
}
