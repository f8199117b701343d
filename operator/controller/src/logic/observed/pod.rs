//! A summary of a pod: whether its process runs, whether it is ready or terminating, and what keeps it from starting.

use k8s_openapi::{
    api::core::v1::{ContainerState, ContainerStatus, Pod, PodStatus, Volume},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
    jiff::Timestamp,
};

use super::resize::{ContainerResources, Resize};
use crate::logic::children::pod_template::DATA_VOLUME;
use crate::logic::names::{
    CONTAINER, HANDED_OVER_LABEL, REFRESHED_ANNOTATION, REVISION_LABEL, SURGE_LABEL, ZONE_ANNOTATION,
};

/// Waiting reasons that mean that the image can't be pulled.
const IMAGE_ERRORS: [&str; 4] = ["ImagePullBackOff", "ErrImagePull", "InvalidImageName", "ErrImageNeverPull"];
/// The waiting reason while Kubernetes prepares a pod.
const CREATING: &str = "ContainerCreating";
/// The waiting reason while Kubernetes prepares a pod with init containers, and while those run.
const INITIALIZING: &str = "PodInitializing";

/// One pod of the cluster, reduced to what decisions need.
#[allow(clippy::struct_excessive_bools)] // independent facts, each as Kubernetes has it
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodState {
    pub name: String,
    /// Distinguishes the pod from an earlier pod of the same name.
    pub uid: String,
    /// Used as an eviction's precondition, so that the eviction fails if the pod has changed.
    pub resource_version: String,
    /// IP address, once it has one.
    pub address: Option<String>,
    /// Condition `Ready`.
    pub ready: bool,
    /// When `ready` last changed, or else when the pod was created.
    pub ready_changed_at: Option<Timestamp>,
    /// The pod was deleted or evicted, and is shutting down.
    pub terminating: bool,
    /// When termination began.
    pub terminating_since: Option<Timestamp>,
    /// The cache process runs. Without it the pod holds no entries.
    pub running: bool,
    /// The cache process runs or ran before.
    pub ever_ran: bool,
    /// All of its containers have ended, and none will be started again (phase `Failed` or `Succeeded`).
    pub finished: bool,
    /// The pod has `HANDED_OVER_LABEL`, which excludes it from the disruption budget.
    pub handed_over: bool,
    /// The pod has `SURGE_LABEL`.
    pub surge: bool,
    /// Revision of the template that the pod was created from, or resized to.
    pub revision: String,
    /// In bytes. A policy or an autoscaler may have made it differ from the revision's.
    pub memory_limit: Option<u64>,
    /// An unfinished in-place resize.
    pub resize: Option<Resize>,
    /// Why the pod does not start: reason and message, as Kubernetes reports them.
    pub waiting: Option<(String, String)>,
    /// Another container that is not ready.
    pub sidecar: Option<Sidecar>,
    /// The Kubernetes node that the pod is scheduled on.
    pub kubernetes_node: Option<String>,
    /// Name of the pod's volume claim. `None` if the pod has no volume for snapshots.
    pub claim: Option<String>,
    /// The zone in the pod's annotation, written by the operator.
    pub zone: Option<String>,
    /// The value of `REFRESHED_ANNOTATION`, which identifies the files last pushed to the pod.
    pub refreshed: Option<String>,
}

impl PodState {
    pub fn of(pod: &Pod) -> Self {
        let meta = &pod.metadata;
        let status = pod.status.clone().unwrap_or_default();
        let container = container_status(&status);
        let ready_condition = status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready");
        let ready = ready_condition.is_some_and(|condition| condition.status == "True");
        let state = container.and_then(|container| container.state.as_ref());
        let running = state.is_some_and(|state| state.running.is_some());
        let ended = state.is_some_and(|state| state.terminated.is_some());
        let restarted = container.is_some_and(|container| {
            container.restart_count > 0 || container.last_state.as_ref().is_some_and(|last| last.terminated.is_some())
        });
        let label = |name: &str| meta.labels.as_ref()?.get(name);
        let annotation = |name: &str| meta.annotations.as_ref()?.get(name).cloned();
        let changed_at = ready_condition.and_then(|condition| condition.last_transition_time.as_ref());
        Self {
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            resource_version: meta.resource_version.clone().unwrap_or_default(),
            address: status.pod_ip.clone().filter(|address| !address.is_empty()),
            ready,
            ready_changed_at: changed_at.or(meta.creation_timestamp.as_ref()).map(|time| time.0),
            terminating: meta.deletion_timestamp.is_some(),
            terminating_since: terminating_since(meta),
            running,
            ever_ran: running || restarted || ended,
            finished: matches!(status.phase.as_deref(), Some("Failed" | "Succeeded")),
            handed_over: label(HANDED_OVER_LABEL).is_some(),
            surge: label(SURGE_LABEL).is_some(),
            revision: label(REVISION_LABEL).cloned().unwrap_or_default(),
            memory_limit: ContainerResources::of_pod(pod).and_then(|resources| resources.memory_limit()),
            resize: Resize::of(pod),
            waiting: if ready { None } else { waiting(&status) },
            sidecar: if ready { None } else { Sidecar::unready(&status) },
            kubernetes_node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).filter(|name| !name.is_empty()),
            claim: data_volume(pod)
                .and_then(|volume| Some(volume.persistent_volume_claim.as_ref()?.claim_name.clone())),
            zone: annotation(ZONE_ANNOTATION),
            refreshed: annotation(REFRESHED_ANNOTATION),
        }
    }

    /// Whether Kubernetes is still creating the node's container.
    pub fn waits_for_its_container(&self) -> bool {
        let is_prepared = |reason: &str| reason == CREATING || (reason == INITIALIZING && self.sidecar.is_none());
        self.waiting.as_ref().is_some_and(|(reason, _)| is_prepared(reason))
    }

    /// Whether the scheduler has found no Kubernetes node for the pod.
    pub fn is_unschedulable(&self) -> bool {
        self.waiting.as_ref().is_some_and(|(reason, _)| reason == "Unschedulable")
    }

    /// Whether the pod is unschedulable because of its volume's node affinity.
    pub fn has_volume_affinity_conflict(&self) -> bool {
        let names_it =
            |text: &str| text.contains("volume node affinity") || text.contains("PersistentVolume's node affinity");
        self.is_unschedulable() && self.waiting.as_ref().is_some_and(|(_, text)| names_it(text))
    }

    /// Whether the pod is unschedulable for lack of memory.
    pub fn lacks_memory(&self) -> bool {
        self.is_unschedulable() && self.waiting.as_ref().is_some_and(|(_, text)| text.contains("Insufficient memory"))
    }

    /// Whether Kubernetes can't pull the pod's image.
    pub fn has_image_pull_error(&self) -> bool {
        self.waiting.as_ref().is_some_and(|(reason, _)| IMAGE_ERRORS.contains(&reason.as_str()))
    }

    /// Whether the pod is ready and not terminating.
    pub fn is_serving(&self) -> bool {
        self.ready && !self.terminating
    }

    /// How long the pod has been ready, or not ready.
    pub fn seconds_since_ready_changed(&self, now: Timestamp) -> i64 {
        self.ready_changed_at.map_or(0, |changed_at| now.as_second() - changed_at.as_second())
    }
}

/// A sidecar or init container that keeps its pod from being ready. It comes from `spec.podTemplate` or from a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sidecar {
    pub name: String,
    pub state: SidecarState,
}

/// Why a sidecar is not ready. Stable across Kubernetes' retries, so that the status does not flap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SidecarState {
    /// The container can't start, for example because its image is missing.
    Waits { reason: String, message: String },
    /// The container has exited, and is being restarted.
    Ended { exit_code: i32 },
    /// An init container has not finished, or the probe of a sidecar fails.
    Runs,
}

impl Sidecar {
    /// Returns the first unready sidecar or init container. An init container is ready when it has finished.
    fn unready(status: &PodStatus) -> Option<Self> {
        let all = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
        let mut unready = all.filter(|container| container.name != CONTAINER && !container.ready);
        unready.find_map(|container| Some(Self { name: container.name.clone(), state: sidecar_state(container)? }))
    }
}

/// Returns `None` while the container still waits for its turn to start.
fn sidecar_state(container: &ContainerStatus) -> Option<SidecarState> {
    let now = container.state.as_ref()?;
    let exit_code = |state: &ContainerState| state.terminated.as_ref().map(|ended| ended.exit_code);
    let ended = exit_code(now).or_else(|| exit_code(container.last_state.as_ref()?));
    let waiting = now.waiting.clone().unwrap_or_default();
    match waiting.reason.as_deref() {
        Some(reason) if [CREATING, INITIALIZING].contains(&reason) => None,
        None | Some("CrashLoopBackOff") => {
            Some(ended.map_or(SidecarState::Runs, |exit_code| SidecarState::Ended { exit_code }))
        }
        Some(reason) => {
            let (reason, message) = normalize_waiting_reason(reason, &waiting.message.unwrap_or_default());
            Some(SidecarState::Waits { reason, message })
        }
    }
}

/// The volume for snapshots.
pub fn data_volume(pod: &Pod) -> Option<&Volume> {
    pod.spec.as_ref()?.volumes.as_ref()?.iter().find(|volume| volume.name == DATA_VOLUME)
}

/// Computes when termination began. The deletion timestamp is the end of the grace period.
fn terminating_since(meta: &ObjectMeta) -> Option<Timestamp> {
    let ends = meta.deletion_timestamp.as_ref()?.0.as_second();
    Timestamp::from_second(ends - meta.deletion_grace_period_seconds.unwrap_or_default()).ok()
}

fn container_status(status: &PodStatus) -> Option<&ContainerStatus> {
    status.container_statuses.as_ref()?.iter().find(|container| container.name == CONTAINER)
}

fn waiting(status: &PodStatus) -> Option<(String, String)> {
    let scheduled = status.conditions.iter().flatten().find(|c| c.type_ == "PodScheduled" && c.status == "False");
    if let Some(condition) = scheduled {
        let reason = condition.reason.clone().unwrap_or_else(|| "Unschedulable".to_owned());
        return Some((reason, condition.message.clone().unwrap_or_default()));
    }
    let waiting = container_status(status)?.state.as_ref()?.waiting.as_ref()?;
    Some(normalize_waiting_reason(waiting.reason.as_ref()?, waiting.message.as_deref().unwrap_or_default()))
}

/// Normalizes a waiting reason. Kubernetes alternates between the last failed attempt and the backoff; mapping both to
/// one reason keeps the status from flapping.
fn normalize_waiting_reason(reason: &str, message: &str) -> (String, String) {
    let message = match (reason, message.strip_prefix("back-off ")) {
        ("ImagePullBackOff", _) => message.split_once("ErrImagePull: ").map_or(message, |(_, cause)| cause),
        ("CrashLoopBackOff", Some(pause)) => pause.split_once(' ').map_or(message, |(_, text)| text),
        _ => message,
    };
    let reason = if reason == "ErrImagePull" { "ImagePullBackOff" } else { reason };
    (reason.to_owned(), message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_and_the_pauses_between_them_are_one_reason() {
        let error = "rpc error: connection refused";
        for (attempt, pause) in [
            (
                ("ErrImagePull", error),
                ("ImagePullBackOff", "Back-off pulling image \"a:1\": ErrImagePull: rpc error: connection refused"),
            ),
            (
                ("CrashLoopBackOff", "back-off 20s restarting failed container=node pod=a-0"),
                ("CrashLoopBackOff", "back-off 5m0s restarting failed container=node pod=a-0"),
            ),
        ] {
            assert_eq!(normalize_waiting_reason(attempt.0, attempt.1), normalize_waiting_reason(pause.0, pause.1));
        }
        let other = ("CreateContainerConfigError", "secret \"a\" not found");
        assert_eq!(normalize_waiting_reason(other.0, other.1), (other.0.to_owned(), other.1.to_owned()));
    }
}
