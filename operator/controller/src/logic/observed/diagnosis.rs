//! Explanations for pods that don't run, beyond the pods' own status. Only read while a pod is not serving.
//!
//! | problem | source |
//! |---|---|
//! | the pod's Kubernetes node is lost | that Kubernetes node's condition `Ready` |
//! | the pod can't be created, for example because of a quota | events of the `StatefulSet` |
//! | its container can't be created, for example because a volume is still attached elsewhere | events of the pod |
//! | the invalidation pod lacks its Secret | the API server |

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::{
    api::{core::v1::Node, events::v1::Event},
    jiff::Timestamp,
};

use super::{kubernetes::KubernetesState, node_sizes::Size, pod::PodState};
use crate::logic::names::Child;

/// A container that has not been created after this time needs an explanation.
const CREATION_SECONDS: i64 = 30;
/// Identifies warnings about write conflicts. Kubernetes retries those, so they explain nothing.
const CONFLICT: &str = "the object has been modified";
/// The reason of warnings about a pod that exists. A `StatefulSet` that has gained volumes repeats one until the roll
/// has replaced the pod.
const FAILED_UPDATE: &str = "FailedUpdate";

/// The collected explanations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// Kubernetes nodes that are not ready, and since when.
    pub lost_nodes: BTreeMap<String, Timestamp>,
    /// The last warning about each object.
    pub warnings: BTreeMap<Subject, Warning>,
    /// Name of the Secret with the database's address, if it does not exist.
    pub missing_database_secret: Option<String>,
    /// Sizes of the Kubernetes nodes that match `placement.nodeSelector`. Only read while the spec asks for larger
    /// pods; empty if they are unknown.
    pub node_sizes: BTreeSet<Size>,
}

/// An object that events are about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub kind: &'static str,
    pub name: String,
}

/// A warning event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// When the event last occurred.
    pub at: Timestamp,
    pub message: String,
}

impl Subject {
    pub fn stateful_set(cluster: &str) -> Self {
        Self { kind: "StatefulSet", name: Child::StatefulSet.name(cluster) }
    }

    pub fn pod(name: &str) -> Self {
        Self { kind: "Pod", name: name.to_owned() }
    }
}

impl Warning {
    /// Returns the newest of these events, ignoring write conflicts and failed updates.
    pub fn newest(events: impl IntoIterator<Item = Event>) -> Option<Self> {
        let warnings = events.into_iter().filter_map(|event| {
            if event.reason.as_deref() == Some(FAILED_UPDATE) {
                return None;
            }
            let repeated = event.series.as_ref().map(|series| series.last_observed_time.0);
            // Kubernetes' own controllers still write the older fields.
            let older = || event.deprecated_last_timestamp.as_ref().map(|at| at.0);
            let at = repeated.or_else(older).or_else(|| event.event_time.as_ref().map(|at| at.0))?;
            Some(Self { at, message: event.note.unwrap_or_default() })
        });
        warnings.filter(|warning| !warning.message.contains(CONFLICT)).max_by_key(|warning| warning.at)
    }
}

/// Returns the Kubernetes nodes of pods that are not serving.
pub fn suspected_nodes(kubernetes: &KubernetesState) -> BTreeSet<&String> {
    let pods = kubernetes.pods.values().chain(&kubernetes.arbiter.pod).filter(|pod| !pod.is_serving());
    pods.filter_map(|pod| pod.kubernetes_node.as_ref()).collect()
}

/// Objects whose events say why a pod or its container was not created, or why a terminating pod may not be recreated.
pub fn unexplained(kubernetes: &KubernetesState, now: Timestamp) -> Vec<Subject> {
    let is_missing = |ordinal| kubernetes.pods.get(&ordinal).is_none_or(|pod| pod.terminating);
    let lacks_pods = kubernetes.stateful_set.is_some() && (0..kubernetes.current_replicas()).any(is_missing);
    let stateful_set = lacks_pods.then(|| Subject::stateful_set(&kubernetes.id().name));
    let waits =
        |pod: &&PodState| pod.waits_for_its_container() && pod.seconds_since_ready_changed(now) > CREATION_SECONDS;
    let pods = kubernetes.pods.values().filter(waits).map(|pod| Subject::pod(&pod.name));
    stateful_set.into_iter().chain(pods).collect()
}

/// Returns when a Kubernetes node stopped being ready, or `None` if it is ready.
pub fn lost_since(node: &Node) -> Option<Timestamp> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let ready = conditions.find(|condition| condition.type_ == "Ready" && condition.status != "True")?;
    ready.last_transition_time.as_ref().map(|at| at.0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_conflict_between_controllers_does_not_hide_the_reason() {
        let event = |at: &str, note: &str| -> Event {
            serde_json::from_value(json!({ "metadata": {}, "deprecatedLastTimestamp": at, "note": note })).unwrap()
        };
        let quota = event("2026-01-01T00:00:00Z", "exceeded quota");
        let conflict = event("2026-01-01T00:00:01Z", "data-a-0: the object has been modified; please try again");
        assert_eq!(Warning::newest([quota, conflict]).unwrap().message, "exceeded quota");
    }

    #[test]
    fn a_pod_that_lacks_its_new_volume_is_no_reason_for_another_to_be_missing() {
        let event = |reason: &str| {
            let event = json!({ "metadata": {}, "deprecatedLastTimestamp": "2026-01-01T00:00:00Z", "reason": reason });
            crate::logic::kept_fields::of_event(serde_json::from_value(event).unwrap())
        };
        assert_eq!(Warning::newest([event("FailedUpdate")]), None);
        assert!(Warning::newest([event("FailedCreate")]).is_some());
    }
}
