//! Explains pods that Kubernetes can't create, start or stop, with the cause and the remedy.

use k8s_openapi::jiff::Timestamp;
use mizuya_wire::Reason;

use super::{
    capacity::{self, ClusterSize},
    progress::ClusterProgress,
    refused_pods, surge,
};
use crate::logic::{
    children::{pod_size::grace_period, pod_template::DATA_VOLUME},
    observed::{Observed, PodState, diagnosis::Subject, pod::SidecarState},
    quantity::human_readable,
};

/// A pod that does not run is reported as `Reconciling` for this long, and then as `Stalled`.
pub(super) const START_LIMIT_SECONDS: i64 = 300;
/// A pod that does not stop is reported this long after its grace period.
const STOP_TOLERANCE_SECONDS: i64 = 30;
/// The first event about a missing pod may be a moment older than the condition `Ready`.
const EVENT_TOLERANCE_SECONDS: i64 = 5;
/// A deleted pod is normally recreated within this time.
const MISSING_SECONDS: i64 = 30;
/// How long a running sidecar or init container may stay unready before it is reported.
const SIDECAR_START_SECONDS: i64 = 30;
/// Maximum length of a cause. Kubernetes' messages can be long, such as a list of all Kubernetes nodes that don't fit.
const MAX_CAUSE: usize = 400;

/// Why one pod does not run.
struct PodProblem {
    pod: String,
    reason: Reason,
    cause: String,
    remedy: String,
    since: Option<Timestamp>,
}

impl PodProblem {
    /// Describes a problem that has lasted since the pod's readiness changed.
    fn of(pod: &PodState, reason: Reason, cause: String, remedy: String) -> Self {
        Self { pod: pod.name.clone(), reason, cause, remedy, since: pod.ready_changed_at }
    }

    fn is_overdue(&self, observed: &Observed) -> bool {
        self.since.is_some_and(|since| observed.now.as_second() - since.as_second() > START_LIMIT_SECONDS)
    }
}

/// Describes all pods that don't run, with remedies. Returns `None` if there are none.
pub fn pod_problem(observed: &Observed) -> Option<ClusterProgress> {
    let missing = (0..observed.kubernetes.current_replicas()).filter_map(|ordinal| problem(observed, ordinal));
    let removed = observed.kubernetes.removed_pods().filter(|(ordinal, pod)| !observed.is_left_behind(*ordinal, pod));
    let removed = removed.filter_map(|(_, pod)| on_lost_node(observed, pod).or_else(|| does_not_stop(observed, pod)));
    let problems: Vec<PodProblem> = missing.chain(removed).chain(of_arbiter(observed)).collect();
    let overdue = problems.iter().find(|problem| problem.is_overdue(observed));
    let reason = overdue.or(problems.first())?.reason;
    let text = describe(observed, &problems);
    Some(if overdue.is_some() {
        ClusterProgress::blocked(reason, text)
    } else {
        ClusterProgress::in_progress(reason, text)
    })
}

/// Builds the message, grouping pods that share a cause.
fn describe(observed: &Observed, problems: &[PodProblem]) -> String {
    let mut sentences = Vec::new();
    for (at, problem) in problems.iter().enumerate() {
        if problems[..at].iter().any(|earlier| earlier.cause == problem.cause) {
            continue;
        }
        let same = problems[at..].iter().filter(|other| other.cause == problem.cause);
        let pods: Vec<&str> = same.map(|other| other.pod.as_str()).collect();
        let cause: String = problem.cause.chars().take(MAX_CAUSE).collect();
        sentences.push(format!("{}: {cause}; {}", pods.join(", "), problem.remedy));
    }
    if observed.nodes.serve_every_key() {
        let budget = observed.kubernetes.disruption_budget.as_ref().and_then(|budget| budget.status.as_ref());
        let is_blocked = budget.is_some_and(|status| status.disruptions_allowed == 0);
        let drain = if is_blocked { "; kubectl drain can't evict other pods of this cache" } else { "" };
        let state = evictions(observed).unwrap_or_else(|| "every key is served".to_owned());
        sentences.push(format!("Meanwhile {state}{drain}"));
    }
    sentences.join(". ")
}

/// Returns a note if the cache is evicting entries because pods are missing.
fn evictions(observed: &Observed) -> Option<String> {
    let cluster_size = ClusterSize::of(observed, observed.kubernetes.serving_pods())?;
    let now = cluster_size.capacity(observed);
    let before = capacity::last_ready_capacity(observed)?;
    (now < before && cluster_size.is_full(observed)).then(|| {
        format!("the cache holds {} instead of {} and evicts entries", human_readable(now), human_readable(before))
    })
}

fn problem(observed: &Observed, ordinal: u32) -> Option<PodProblem> {
    let Some(pod) = observed.kubernetes.pods.get(&ordinal) else { return does_not_exist(observed, ordinal) };
    on_lost_node(observed, pod)
        .or_else(|| does_not_start(observed, Some(ordinal), pod))
        .or_else(|| cannot_join(observed, &observed.id().member(ordinal), pod))
        .or_else(|| sidecar_is_not_ready(observed, pod))
        .or_else(|| does_not_stop(observed, pod))
}

/// An arbiter without room is left to [`super::arbiter`], which names the way to do without it.
fn of_arbiter(observed: &Observed) -> Option<PodProblem> {
    let arbiter = &observed.kubernetes.arbiter;
    let pod = arbiter.pod.as_ref().filter(|pod| arbiter.stateful_set.is_some() && !pod.is_unschedulable())?;
    on_lost_node(observed, pod)
        .or_else(|| does_not_start(observed, None, pod))
        .or_else(|| cannot_join(observed, &observed.id().arbiter_member(), pod))
}

/// Explains a missing pod from the `StatefulSet`'s last warning, such as an exceeded quota. An older warning may be
/// unrelated. But Kubernetes rate-limits repeated events, so it is used if the pod stays missing.
fn does_not_exist(observed: &Observed, ordinal: u32) -> Option<PodProblem> {
    let id = observed.id();
    let warning = observed.diagnosis.warnings.get(&Subject::stateful_set(&id.name))?;
    let since = observed.kubernetes.not_ready_since()?;
    let cause = if warning.at.as_second() + EVENT_TOLERANCE_SECONDS >= since.as_second() {
        format!("Kubernetes can't create the pod: {}", warning.message)
    } else if observed.now.as_second() - since.as_second() > MISSING_SECONDS {
        format!(
            "Kubernetes has not created the pod, perhaps for the reason it gave at {}: {}",
            warning.at, warning.message
        )
    } else {
        return None;
    };
    Some(PodProblem {
        pod: id.pod(ordinal),
        reason: Reason::PodNotCreated,
        cause,
        remedy: format!("{}{}", refused_pods::remedy(&warning.message), removal_hint(observed, ordinal)),
        since: Some(since),
    })
}

/// Whether a quota refuses this pod, and has not yet done so for long.
pub(super) fn has_just_exceeded_quota(observed: &Observed, ordinal: u32) -> bool {
    problem(observed, ordinal)
        .is_some_and(|it| it.cause.contains(refused_pods::QUOTA_EXCEEDED) && !it.is_overdue(observed))
}

/// Explains a pod on a lost Kubernetes node. Its process may still run, so Kubernetes starts no replacement (rule O11,
/// lost machines).
fn on_lost_node(observed: &Observed, pod: &PodState) -> Option<PodProblem> {
    let node = pod.kubernetes_node.as_ref().filter(|_| !pod.is_serving())?;
    let since = *observed.diagnosis.lost_nodes.get(node)?;
    let id = observed.id();
    let hint = if pod.name == id.arbiter_pod() {
        String::new()
    } else {
        removal_hint(observed, id.ordinal_of_pod(&pod.name)?)
    };
    Some(PodProblem {
        pod: pod.name.clone(),
        reason: Reason::KubernetesNodeLost,
        cause: format!("its Kubernetes node {node} has not been ready since {since}"),
        remedy: format!(
            "if {node} is permanently lost, power it off and let the pod be rescheduled: kubectl taint node {node} \
             node.kubernetes.io/out-of-service=nodeshutdown:NoExecute, or kubectl delete node {node}{hint}"
        ),
        since: Some(since),
    })
}

/// The arbiter has no `ordinal`.
fn does_not_start(observed: &Observed, ordinal: Option<u32>, pod: &PodState) -> Option<PodProblem> {
    let (reason, message) = pod.waiting.as_ref()?;
    let name = &pod.name;
    let warning = observed.diagnosis.warnings.get(&Subject::pod(name));
    let (cause, remedy) = match reason.as_str() {
        "ContainerCreating" | "PodInitializing" => {
            (warning?.message.clone(), format!("see kubectl describe pod {name}"))
        }
        _ if pod.has_image_pull_error() => {
            (message.clone(), "correct spec.image, or make the image available".to_owned())
        }
        "CrashLoopBackOff" => (message.clone(), format!("see its log: kubectl logs {name} --previous")),
        "Unschedulable" if message.to_lowercase().contains("volume") => {
            let claim = format!("{DATA_VOLUME}-{name}");
            let remedy = format!(
                "see kubectl describe pvc {claim}; if the volume is bound to a lost Kubernetes node, the pod gets a \
                 new volume as soon as all keys have copies elsewhere, or after kubectl delete pvc {claim}{}",
                removal_hint(observed, ordinal?)
            );
            (message.clone(), remedy)
        }
        "Unschedulable" => {
            let ordinal = ordinal?;
            let remedy = format!(
                "add Kubernetes nodes or free capacity, or change spec.placement or spec.resources{}",
                displacement_hint(observed, ordinal).unwrap_or_else(|| removal_hint(observed, ordinal))
            );
            (message.clone(), remedy)
        }
        _ => (message.clone(), format!("see kubectl describe pod {name}")),
    };
    Some(PodProblem::of(pod, waiting_reason(reason), format!("{reason}: {cause}"), remedy))
}

/// Explains a pod whose release shares no peer protocol with the nodes that serve (rule T12, protocol versions).
fn cannot_join(observed: &Observed, member: &str, pod: &PodState) -> Option<PodProblem> {
    let mut problems = observed.nodes.successful().filter(|(_, reply)| reply.ready).flat_map(|(_, it)| &it.problems);
    let refusal = problems.find(|it| it.subject == member && it.code == Reason::ProtocolMismatch.as_str())?;
    let remedy = "set spec.image back, and see 'Upgrading' in the changelog".to_owned();
    (!pod.ready).then(|| PodProblem::of(pod, Reason::ProtocolMismatch, refusal.message.clone(), remedy))
}

/// Maps a container's waiting reason to ours. Unknown reasons become `PodNotStarting`, and appear in the message.
fn waiting_reason(of_kubernetes: &str) -> Reason {
    of_kubernetes.parse().unwrap_or(Reason::PodNotStarting)
}

fn sidecar_is_not_ready(observed: &Observed, pod: &PodState) -> Option<PodProblem> {
    let sidecar = pod.sidecar.as_ref().filter(|_| !pod.terminating)?;
    let container = &sidecar.name;
    let log = format!("kubectl logs {} -c {container}", pod.name);
    let (reason, cause, command) = match &sidecar.state {
        SidecarState::Waits { reason, message } => (
            waiting_reason(reason),
            format!("can't start: {reason}: {message}"),
            format!("kubectl describe pod {}", pod.name),
        ),
        SidecarState::Ended { exit_code } => (Reason::CrashLoopBackOff, format!("exited with code {exit_code}"), log),
        SidecarState::Runs if pod.seconds_since_ready_changed(observed.now) < SIDECAR_START_SECONDS => return None,
        SidecarState::Runs => {
            (Reason::ContainerNotReady, "is running, but is not ready or has not finished".to_owned(), log)
        }
    };
    let remedy = format!("see {command}, and correct spec.podTemplate or whatever adds this container");
    Some(PodProblem::of(pod, reason, format!("its container {container} {cause}"), remedy))
}

/// Returns a clause that suggests removing the pod, or an empty string: only the highest ordinal can be removed, and
/// only if the other nodes serve every key without it (rule O5, scale-down).
fn removal_hint(observed: &Observed, ordinal: u32) -> String {
    if surge::stands_in_for_the_only_pod(observed, ordinal) && observed.kubernetes.is_serving(0) {
        return format!("; or skip the handover and lose the keys: kubectl delete pod {}", observed.id().pod(0));
    }
    if observed.kubernetes.surged_from() == Some(ordinal) {
        return "; the rolling restart has added this pod, to hold the keys of each pod that restarts".to_owned();
    }
    let is_last = ordinal > 0 && ordinal + 1 == observed.kubernetes.current_replicas();
    if is_last && observed.kubernetes.is_clustered() && observed.nodes.serve_every_key() {
        let field =
            if observed.kubernetes.autoscaled_replicas().is_some() { "autoscaling.maxReplicas" } else { "replicas" };
        format!("; or lower {field} to {ordinal} to continue without this pod")
    } else {
        String::new()
    }
}

/// Returns a clause that suggests taking the place of the last pod, if that one is to be removed. Its removal waits for
/// the pod without a place.
fn displacement_hint(observed: &Observed, ordinal: u32) -> Option<String> {
    let kubernetes = &observed.kubernetes;
    let last = kubernetes.current_replicas().checked_sub(1)?;
    let pod = kubernetes.pods.get(&last).filter(|pod| pod.kubernetes_node.is_some())?;
    let desired = kubernetes.desired_replicas();
    (ordinal < desired && desired <= last).then(|| {
        format!("; or free a place, and lose the keys that have no other copy: kubectl delete pod {}", pod.name)
    })
}

/// Explains a pod that is stuck terminating, probably on a lost Kubernetes node that the operator can't read (rule O11,
/// lost machines).
fn does_not_stop(observed: &Observed, pod: &PodState) -> Option<PodProblem> {
    let node = pod.kubernetes_node.as_deref().unwrap_or("NODE");
    is_stuck_terminating(observed, pod).then(|| PodProblem {
        pod: pod.name.clone(),
        reason: Reason::PodStuckTerminating,
        cause: "stuck terminating".to_owned(),
        remedy: format!(
            "if its Kubernetes node is permanently lost, power that off and let the pod be rescheduled: kubectl taint \
             node {node} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
        ),
        since: pod.terminating_since,
    })
}

/// Whether the pod still exists well after its grace period.
pub fn is_stuck_terminating(observed: &Observed, pod: &PodState) -> bool {
    let limit = grace_period(&observed.kubernetes.cluster.spec).as_secs() as i64 + STOP_TOLERANCE_SECONDS;
    pod.terminating && pod.terminating_since.is_some_and(|since| observed.now.as_second() - since.as_second() > limit)
}
