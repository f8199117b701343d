//! Findings from the operator's conditions and the nodes' problems.

use std::collections::BTreeSet;

use mizuya_api::{Mode, ProblemSeverity, Reason};
use mizuya_operator::logic::report::ranking::rank;

use super::finding::{Finding, Severity};
use crate::snapshot::{Snapshot, pod_of_member};

/// The condition statuses that count as findings, causes before their consequences.
const ABNORMAL: [(&str, &str, Severity); 7] = [
    ("Stalled", "True", Severity::Error),
    ("Available", "False", Severity::Error),
    ("InvalidationReady", "False", Severity::Error),
    ("LoadsReady", "False", Severity::Error),
    ("Reconciling", "True", Severity::Warning),
    ("Resilient", "False", Severity::Warning),
    ("ZoneResilient", "False", Severity::Note),
];

/// Appended to fixes, because the operator doesn't watch user-provided Secrets and notices a repair late.
const DELAY: &str = "# takes effect within a minute";

pub(super) fn findings(snapshot: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::from_iter(silent_operator(snapshot));
    for (kind, status, severity) in ABNORMAL {
        let Some(condition) = snapshot.condition(kind).filter(|condition| condition.status == status) else { continue };
        let severity = match condition.reason.parse() {
            Ok(Reason::NoZonesYet | Reason::NodesWithoutZone) => continue,
            Ok(Reason::WaitingForNodes) if kind == "LoadsReady" => Severity::Warning,
            // `problems` reports all other causes.
            Ok(reason) if kind == "LoadsReady" && reason != Reason::NotReading => continue,
            Ok(Reason::Stopped) if kind == "Resilient" => continue,
            Ok(Reason::SingleCopy) if kind == "ZoneResilient" => continue,
            Ok(Reason::SingleNode | Reason::SingleCopy | Reason::Stopped) => Severity::Note,
            Ok(Reason::QuorumWarning) if snapshot.cache.spec.replicas == 1 => Severity::Note,
            _ => severity,
        };
        let fix = fix(snapshot, &condition.reason, &condition.message);
        findings.push(Finding::new(severity, &condition.reason, &condition.message).fix(fix));
    }
    let paused = Reason::Paused.as_str();
    if snapshot.cache.spec.paused && findings.iter().all(|known| known.code != paused) {
        let finding = Finding::new(Severity::Note, paused, "the operator applies no change while spec.paused is set");
        findings.push(finding.fix(fix(snapshot, paused, "")));
    }
    let Some(status) = snapshot.status() else { return findings };
    if let Some(image) = &status.available_image {
        let finding = Finding::new(Severity::Note, "NewerImage", format!("the nodes can be updated to {image}"));
        findings.push(finding.fix("set spec.image to it, or set spec.update.automatic to true"));
    }
    if snapshot.condition("Available").is_some_and(|condition| condition.reason == Reason::NodesUnreachable.as_str()) {
        let port = snapshot.cache.spec.ports.gossip_port();
        let finding =
            Finding::new(Severity::Warning, "NodesUnreachable", "the pods are ready, but don't answer the operator");
        findings.push(finding.fix(format!("allow {port}/tcp from the operator to the pods")));
    }
    for prefix in &status.unmatched_rules {
        let finding = Finding::new(Severity::Note, "UnmatchedRule", "no key has the prefix of this rule");
        findings.push(finding.about(prefix).fix("compare spec.rules with the prefixes in `kubectl mizuya top`"));
    }
    findings
}

fn silent_operator(snapshot: &Snapshot) -> Option<Finding> {
    let observed = snapshot.status().and_then(|status| status.observed_generation);
    (observed < snapshot.cache.metadata.generation).then(|| {
        Finding::new(Severity::Warning, "SpecNotObserved", "the operator has not seen the current spec yet").fix(
            "if this lasts, check that the operator runs and watches this namespace: \
             kubectl get pods -A -l app.kubernetes.io/name=mizuya-operator",
        )
    })
}

/// Collects the nodes' problems, preferring their live reports. The status is the fallback if no port can be forwarded.
pub(super) fn problems(snapshot: &Snapshot) -> Vec<Finding> {
    let of_nodes = snapshot.stats().flat_map(|stats| &stats.problems).map(|it| (&it.code, &it.subject, &it.message));
    let in_status = snapshot.status().into_iter().flat_map(|status| &status.problems);
    let mut seen = BTreeSet::new();
    let problems = of_nodes.chain(in_status.map(|it| (&it.code, &it.subject, &it.message)));
    let mut problems: Vec<_> = problems.filter(|(code, subject, _)| seen.insert((*code, *subject))).collect();
    problems.sort_by_cached_key(|(code, ..)| rank(code));
    let findings = problems.into_iter().map(|(code, subject, message)| {
        let severity = if rank(code).0 == ProblemSeverity::Warning { Severity::Warning } else { Severity::Error };
        Finding::new(severity, code, message).about(pod_of_member(subject)).fix(fix(snapshot, code, message))
    });
    findings.collect()
}

/// Returns the command or advice that fixes a problem. Empty if none is known, or the message already includes it.
fn fix(snapshot: &Snapshot, reason: &str, message: &str) -> String {
    let name = snapshot.name();
    let scope = &snapshot.scope;
    let spec = &snapshot.cache.spec;
    let patch = |spec: &str| format!("kubectl {scope} patch cc/{name} --type merge -p '{{\"spec\":{spec}}}'");
    let has_peers = spec.mode == Mode::Ha && spec.replicas > 1;
    let Ok(reason) = reason.parse() else { return String::new() };
    match reason {
        Reason::ConfigRefused => match (message.split_once(':'), &spec.auth, &spec.tls) {
            (Some(("auth.secretName", cause)), Some(auth), _) if cause.contains("does not exist") => format!(
                "kubectl {scope} create secret generic {} --from-literal=default=\"$(openssl rand -hex 16)\" {DELAY}",
                auth.secret_name.as_deref().unwrap_or_default()
            ),
            (Some(("tls.secretName", cause)), _, Some(tls)) if cause.contains("does not exist") => {
                format!(
                    "kubectl {scope} create secret tls {} --cert=FILE --key=FILE {DELAY}",
                    tls.secret_name.as_deref().unwrap_or_default()
                )
            }
            (Some(("postgres.loads.secretName", cause)), ..) if cause.contains("does not exist") => format!(
                "kubectl {scope} create secret generic {} --from-literal=uri=postgresql://USER:PASSWORD@HOST/DATABASE \
                 {DELAY}",
                spec.loads().map_or("NAME", |loads| &loads.secret_name)
            ),
            _ => String::new(),
        },
        Reason::MaxAgeExceeded | Reason::NotReading => format!("kubectl {scope} logs deployment/{name}-invalidation"),
        Reason::PeerPortUnreachable
        | Reason::ClientPortUnreachable
        | Reason::GossipUnreachable
        | Reason::CopiesStalled => {
            format!(
                "look for a policy that blocks the port (kubectl {scope} get networkpolicies). \
                 For host firewall rules, run: kubectl mizuya firewall {name} {scope}"
            )
        }
        Reason::PeerUnresponsive => {
            format!("look at the pod's limits and events, and at its Kubernetes node: kubectl {scope} describe pod POD")
        }
        Reason::PeerUnresolved => format!(
            "check that this pod exists, that DNS runs (kubectl get pods -A -l k8s-app=kube-dns), and that no policy \
             blocks port 53 (kubectl {scope} get networkpolicies)"
        ),
        Reason::PeerPortIsClientPort
        | Reason::PeerPortDiffers
        | Reason::PortMismatch
        | Reason::EnvironmentMismatch
        | Reason::DefaultMapMismatch
        | Reason::ClusterNameMismatch
        | Reason::PartitionsMismatch
        | Reason::FactorMismatch => {
            format!(
                "delete the pod whose settings differ, so that it starts with the current ones: kubectl {scope} delete \
                 pod POD"
            )
        }
        Reason::TooFewMembers | Reason::WaitingForQuorum | Reason::PartitionsUnavailable => format!(
            "fix the pod and network errors first. To log membership changes: {}",
            patch(r#"{"logging":{"level":"debug"}}"#)
        ),
        Reason::PartitionsLost if spec.replication.factor == 1 && has_peers => patch(r#"{"replication":{"factor":2}}"#),
        Reason::Paused => patch(r#"{"paused":false}"#),
        Reason::Stopped => {
            let replicas = if spec.mode == Mode::Ha { spec.replication.factor.max(3) } else { 1 };
            format!("kubectl {scope} scale cc/{name} --replicas {replicas}")
        }
        _ => String::new(),
    }
}
