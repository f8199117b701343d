//! Explains pods that Kubernetes can't create, start or stop, with the cause and the remedy.

use k8s_openapi::jiff::Timestamp;
use mizuya_wire::Reason;

use super::{
    capacity::{self, Layout},
    progress::Progress,
    refused_pods, surge,
};
use crate::logic::{
    children::pod_template::DATA_VOLUME,
    observed::{Observed, PodState, diagnosis::Subject, pod::SidecarState},
    quantity::human_readable,
};

/// A pod that does not run is reported as `Reconciling` for this long, and then as `Stalled`.
const START_LIMIT_SECONDS: i64 = 300;
/// After this time a pod that does not stop is reported. A node may take up to 4 minutes (`leaveTimeout`).
const STOP_LIMIT_SECONDS: i64 = 330;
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
    way_out: String,
    since: Option<Timestamp>,
}

/// Describes all pods that don't run, with remedies. Returns `None` if there are none.
pub fn pod_problem(observed: &Observed) -> Option<Progress> {
    let missing = (0..observed.kubernetes.current_replicas()).filter_map(|ordinal| problem(observed, ordinal));
    let removed = observed.kubernetes.removed_pods().filter(|(ordinal, pod)| !observed.is_left_behind(*ordinal, pod));
    let removed = removed.filter_map(|(_, pod)| on_lost_node(observed, pod).or_else(|| does_not_stop(observed, pod)));
    let problems: Vec<PodProblem> = missing.chain(removed).collect();
    let is_overdue = |problem: &&PodProblem| {
        problem.since.is_some_and(|since| observed.now.as_second() - since.as_second() > START_LIMIT_SECONDS)
    };
    let overdue = problems.iter().find(is_overdue);
    let reason = overdue.or(problems.first())?.reason;
    let text = describe(observed, &problems);
    Some(if overdue.is_some() { Progress::blocked(reason, text) } else { Progress::in_progress(reason, text) })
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
        sentences.push(format!("{}: {cause}; {}", pods.join(", "), problem.way_out));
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
    let serving = observed.kubernetes.pods.iter().filter(|(_, pod)| pod.is_serving());
    let layout = Layout::of(observed, &serving.map(|(ordinal, _)| *ordinal).collect::<Vec<_>>())?;
    let now = layout.capacity(observed);
    let before = capacity::last_ready_capacity(observed)?;
    (now < before && layout.is_full(observed)).then(|| {
        format!("the cache holds {} instead of {} and evicts entries", human_readable(now), human_readable(before))
    })
}

fn problem(observed: &Observed, ordinal: u32) -> Option<PodProblem> {
    let Some(pod) = observed.kubernetes.pods.get(&ordinal) else { return does_not_exist(observed, ordinal) };
    on_lost_node(observed, pod)
        .or_else(|| does_not_start(observed, ordinal, pod))
        .or_else(|| sidecar_is_not_ready(observed, pod))
        .or_else(|| does_not_stop(observed, pod))
}

/// Explains a missing pod from the `StatefulSet`'s last warning, such as an exceeded quota. An older warning may be
/// unrelated. But Kubernetes rate-limits repeated events, so it is used if the pod stays missing.
fn does_not_exist(observed: &Observed, ordinal: u32) -> Option<PodProblem> {
    let id = observed.id();
    let warning = observed.diagnosis.warnings.get(&Subject::stateful_set(&id.name))?;
    let since = observed.kubernetes.not_ready_since()?;
    let is_current = warning.at.as_second() + EVENT_TOLERANCE_SECONDS >= since.as_second()
        || observed.now.as_second() - since.as_second() > MISSING_SECONDS;
    is_current.then(|| PodProblem {
        pod: id.pod(ordinal),
        reason: Reason::PodNotCreated,
        cause: format!("Kubernetes does not create it: {}", warning.message),
        way_out: format!("{}{}", refused_pods::way_out(&warning.message), or_remove(observed, ordinal)),
        since: Some(since),
    })
}

/// Explains a pod on a lost Kubernetes node. Its process may still run, so Kubernetes starts no replacement (rule O11,
/// lost machines).
fn on_lost_node(observed: &Observed, pod: &PodState) -> Option<PodProblem> {
    let node = pod.kubernetes_node.as_ref().filter(|_| !pod.is_serving())?;
    let since = *observed.diagnosis.lost_nodes.get(node)?;
    let ordinal = observed.id().ordinal_of_pod(&pod.name)?;
    Some(PodProblem {
        pod: pod.name.clone(),
        reason: Reason::KubernetesNodeLost,
        cause: format!("its Kubernetes node {node} has not been ready since {since}"),
        way_out: format!(
            "if {node} is lost for good, switch it off and let the pod start elsewhere: kubectl taint node {node} \
             node.kubernetes.io/out-of-service=nodeshutdown:NoExecute, or kubectl delete node {node}{}",
            or_remove(observed, ordinal)
        ),
        since: Some(since),
    })
}

fn does_not_start(observed: &Observed, ordinal: u32, pod: &PodState) -> Option<PodProblem> {
    let (reason, message) = pod.waiting.as_ref()?;
    let name = &pod.name;
    let warning = observed.diagnosis.warnings.get(&Subject::pod(name));
    let (cause, way_out) = match reason.as_str() {
        "ContainerCreating" | "PodInitializing" => {
            (warning?.message.clone(), format!("see kubectl describe pod {name}"))
        }
        _ if pod.lacks_its_image() => (message.clone(), "correct spec.image, or make the image available".to_owned()),
        "CrashLoopBackOff" => (message.clone(), format!("see its log: kubectl logs {name} --previous")),
        "Unschedulable" if message.to_lowercase().contains("volume") => {
            let claim = format!("{DATA_VOLUME}-{name}");
            let way_out = format!(
                "kubectl describe pvc {claim} says what is wrong with its volume; if that is bound to a lost machine, the pod \
                 gets a new one as soon as all keys have copies elsewhere, or after kubectl delete pvc {claim}{}",
                or_remove(observed, ordinal)
            );
            (message.clone(), way_out)
        }
        "Unschedulable" => {
            let way_out = format!(
                "add Kubernetes nodes or free capacity, or change spec.placement or spec.resources{}",
                or_remove(observed, ordinal)
            );
            (message.clone(), way_out)
        }
        _ => (message.clone(), format!("see kubectl describe pod {name}")),
    };
    Some(PodProblem {
        pod: name.clone(),
        reason: waiting_reason(reason),
        cause: format!("{reason}: {cause}"),
        way_out,
        since: pod.ready_changed_at,
    })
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
        SidecarState::Ended { exit_code } => {
            (Reason::CrashLoopBackOff, format!("has ended with exit code {exit_code}"), log)
        }
        SidecarState::Runs if pod.seconds_since_ready_changed(observed.now) < SIDECAR_START_SECONDS => return None,
        SidecarState::Runs => (Reason::ContainerNotReady, "runs, but is not ready or has not finished".to_owned(), log),
    };
    Some(PodProblem {
        pod: pod.name.clone(),
        reason,
        cause: format!("its container {container} {cause}"),
        way_out: format!("see {command}, and correct spec.podTemplate or whatever adds this container"),
        since: pod.ready_changed_at,
    })
}

/// Suggests giving up the pod, if possible: only the highest ordinal can be removed, and only if the others don't need
/// it (rule O5, scale-down).
fn or_remove(observed: &Observed, ordinal: u32) -> String {
    if surge::is_surge_pod(observed, ordinal) {
        return format!("; or give up the keys that it was to take over: kubectl delete pod {}", observed.id().pod(0));
    }
    let is_last = ordinal > 0 && ordinal + 1 == observed.kubernetes.current_replicas();
    if is_last && observed.kubernetes.is_clustered() && observed.nodes.serve_every_key() {
        format!("; or lower replicas to {ordinal} to go on without this pod")
    } else {
        String::new()
    }
}

/// Explains a pod that is stuck terminating, probably on a lost Kubernetes node that the operator can't read (rule O11,
/// lost machines).
fn does_not_stop(observed: &Observed, pod: &PodState) -> Option<PodProblem> {
    let since = pod.terminating_since.filter(|_| pod.terminating)?;
    let is_stuck = observed.now.as_second() - since.as_second() > STOP_LIMIT_SECONDS;
    let node = pod.kubernetes_node.as_deref().unwrap_or("NODE");
    is_stuck.then(|| PodProblem {
        pod: pod.name.clone(),
        reason: Reason::PodStuckTerminating,
        cause: "it does not stop".to_owned(),
        way_out: format!(
            "if its Kubernetes node is lost for good, switch it off and let the pod start elsewhere: kubectl taint node {node} \
             node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
        ),
        since: Some(since),
    })
}
