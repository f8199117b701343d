//! Findings about single pods. They need neither the operator nor a running node.

use mizuya_operator::{
    crd::Egress,
    logic::{
        names::CONTAINER,
        observed::{diagnosis::Warning, pod::SidecarState},
    },
};

use super::finding::{Finding, Severity};
use crate::{
    output::units,
    snapshot::{PodSnapshot, Snapshot},
};

/// A pod that starts or stops is a warning for this long, and an error afterwards.
const GRACE_SECONDS: i64 = 120;
/// Older restarts are not reported.
const RESTART_SECONDS: i64 = 3600;
/// The containers that Istio, Linkerd, Consul and Kuma inject.
const MESH_PROXIES: [&str; 4] = ["istio-proxy", "linkerd-proxy", "consul-dataplane", "kuma-sidecar"];

pub(super) fn findings(snapshot: &Snapshot) -> Vec<Finding> {
    let of_pod = |pod: &PodSnapshot| {
        let findings =
            [not_ready(snapshot, pod), restarted(snapshot, pod), unreadable(pod), cut_off_proxy(snapshot, pod)];
        findings.map(|finding| Some(finding?.about(&pod.state.name)))
    };
    snapshot.pods.iter().flat_map(of_pod).flatten().collect()
}

fn not_ready(snapshot: &Snapshot, pod: &PodSnapshot) -> Option<Finding> {
    let state = Some(&pod.state).filter(|state| !state.ready && !state.terminating)?;
    let scope = &snapshot.scope;
    let name = &state.name;
    let describe = format!("kubectl {scope} describe pod {name}");
    let is_late = state.seconds_since_ready_changed(snapshot.at) > GRACE_SECONDS;
    let starting = if is_late { Severity::Error } else { Severity::Warning };
    if let Some(sidecar) = &state.sidecar {
        let (severity, cause) = match &sidecar.state {
            SidecarState::Waits { reason, message } => (Severity::Error, format!("can't start: {reason}: {message}")),
            SidecarState::Ended { exit_code } => (Severity::Error, format!("exits with code {exit_code}")),
            SidecarState::Runs => (starting, "is not ready".to_owned()),
        };
        let finding = Finding::new(severity, "ContainerNotReady", format!("the container {} {cause}", sidecar.name));
        let additions = snapshot.cache.spec.pod_template.as_ref().and_then(|template| template.spec.as_ref());
        let lists = additions.into_iter().flat_map(|spec| [&spec["containers"], &spec["initContainers"]]);
        let is_own = lists.filter_map(|list| list.as_array()).flatten().any(|it| it["name"] == sidecar.name.as_str());
        let source = if is_own { "spec.podTemplate" } else { "the webhook that injects it" };
        return Some(finding.fix(format!("correct {source}; see kubectl {scope} logs {name} -c {}", sidecar.name)));
    }
    Some(match &state.waiting {
        Some((_, message)) if state.is_unschedulable() => unschedulable(snapshot, pod, message),
        Some((_, message)) if state.has_image_pull_error() => {
            Finding::new(Severity::Error, "ImagePullBackOff", message).fix(format!(
                "correct spec.image or spec.imagePullSecrets: kubectl {scope} edit cc/{}",
                snapshot.name()
            ))
        }
        Some((reason, _)) if reason == "CrashLoopBackOff" => {
            Finding::new(Severity::Error, reason, "the cache node keeps exiting")
                .fix(format!("see the log of its last run: kubectl {scope} logs {name} -c {CONTAINER} --previous"))
        }
        Some((reason, message)) if !state.waits_for_its_container() => {
            Finding::new(Severity::Error, "PodNotStarting", format!("{reason}: {message}")).fix(describe)
        }
        _ if state.running => {
            let reason = pod.stats().map(|stats| stats.not_ready_because.as_str()).filter(|reason| !reason.is_empty());
            Finding::new(starting, "PodNotReady", reason.unwrap_or("the readiness probe has not passed"))
        }
        _ => {
            let warnings = snapshot.events.iter().filter(|event| {
                let is_about_pod = event.regarding.as_ref().is_some_and(|object| object.name.as_ref() == Some(name));
                is_about_pod && event.type_.as_deref() == Some("Warning")
            });
            let cause = Warning::newest(warnings.cloned()).map(|warning| warning.message);
            let cause = cause.unwrap_or_else(|| "the container has not started yet".to_owned());
            Finding::new(starting, "PodNotStarting", cause).fix(format!("if this lasts: {describe}"))
        }
    })
}

fn cut_off_proxy(snapshot: &Snapshot, pod: &PodSnapshot) -> Option<Finding> {
    let network = &snapshot.cache.spec.network;
    let spec = pod.pod.spec.as_ref().filter(|_| network.policy && network.egress == Egress::default())?;
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let proxy = &containers.find(|container| MESH_PROXIES.contains(&container.name.as_str()))?.name;
    // Another policy may already allow the connection.
    let severity = if pod.state.ready { Severity::Note } else { Severity::Warning };
    let cause = format!("the cache's NetworkPolicy doesn't let the injected container {proxy} reach its control plane");
    let fix = "allow the mesh's namespace in spec.network.egress.rules, or set spec.network.egress.enabled to false";
    Some(Finding::new(severity, "MeshEgress", cause).fix(fix))
}

fn unschedulable(snapshot: &Snapshot, pod: &PodSnapshot, message: &str) -> Finding {
    // Drop the scheduler's further explanation of why preemption doesn't help.
    let message = message.split(". ").next().unwrap_or_default().trim_end_matches('.');
    let containers = pod.pod.spec.iter().flat_map(|spec| &spec.containers);
    let requests =
        containers.filter(|container| container.name == CONTAINER).find_map(|it| it.resources.clone()?.requests);
    let lacking = requests.iter().flatten().find(|(resource, _)| message.contains(&format!("Insufficient {resource}")));
    let edit = format!("kubectl {} edit cc/{}", snapshot.scope, snapshot.name());
    let fix = match lacking {
        Some((resource, amount)) => {
            let has_request =
                snapshot.cache.spec.resources.as_ref().is_some_and(|it| it.requests.contains_key(resource));
            let field = if has_request { "requests" } else { "limits" };
            format!(
                "each pod requests {} of {resource}. Add a Kubernetes node with that much free, or lower \
                 spec.resources.{field}.{resource}: {edit}",
                amount.0
            )
        }
        None if message.contains("olume") => {
            format!("check the volume claims and their storage class: kubectl {} describe pvc", snapshot.scope)
        }
        None => format!("add a Kubernetes node that fits, or correct spec.placement: {edit}"),
    };
    Finding::new(Severity::Error, "Unschedulable", message).fix(fix)
}

fn restarted(snapshot: &Snapshot, pod: &PodSnapshot) -> Option<Finding> {
    let ended = pod.container()?.last_state.as_ref()?.terminated.as_ref()?;
    let seconds = snapshot.at.as_second() - ended.finished_at.as_ref()?.0.as_second();
    if seconds > RESTART_SECONDS {
        return None;
    }
    let ago = units::age(seconds);
    if ended.reason.as_deref() == Some("OOMKilled") {
        let cause = format!("the cache node exceeded its memory limit and was killed {ago} ago");
        let finding = Finding::new(Severity::Warning, "OOMKilled", cause);
        return Some(finding.fix("raise spec.resources.limits.memory, or lower spec.memory.maxMemory"));
    }
    pod.state.ready.then(|| {
        let cause = format!("the cache node exited with code {} and was restarted {ago} ago", ended.exit_code);
        let logs = format!("kubectl {} logs {} -c {CONTAINER} --previous", snapshot.scope, pod.state.name);
        Finding::new(Severity::Note, "Restarted", cause).fix(format!("see the log of its last run: {logs}"))
    })
}

fn unreadable(pod: &PodSnapshot) -> Option<Finding> {
    let error = pod.stats.as_ref()?.as_ref().err().filter(|_| !pod.state.terminating)?;
    Some(Finding::new(Severity::Warning, "NoStatistics", format!("cannot read the pod's statistics: {error}")))
}
