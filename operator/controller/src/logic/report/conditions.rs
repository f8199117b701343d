//! The conditions of a CacheCluster (rule O21, conditions).
//!
//! | condition | true if |
//! |---|---|
//! | `Available` | every key is served |
//! | `Ready` | the cluster matches its spec |
//! | `Reconciling` | the operator is still working toward the spec |
//! | `Stalled` | a user has to fix something first |
//! | `Degraded` | `status.problems` is not empty |
//! | `Resilient` | the cluster survives the loss of a node |
//! | `ZoneResilient` | the cluster survives the loss of a zone; only if copies are placed by zone |
//! | `CredentialsInSync` | every node uses the newest passwords and certificates; only if it has any |
//! | `InvalidationReady` | changes in the database are read and invalidate keys; only with `postgres` |
//! | `LoadsReady` | nodes load missing rows, and the change stream keeps them up to date; only with `postgres.loads` |
//!
//! Exactly one of `Ready`, `Reconciling` and `Stalled` is true. Tools such as Argo CD and Flux read them by the kstatus
//! rules.
//!
//! A condition is a state that somebody would wait for. Other findings are problems, events or fields of the status.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use mizuya_wire::{
    Reason,
    admin::{MemberSummary, StatusReply},
    wording::counted,
};

use super::{Failure, FailureKind, Reconciled, failure_domains, text_limits};
use crate::{
    crd::{Mode, ProblemStatus, Zones},
    logic::{
        names::{Child, INVALIDATION, NO_ZONE, ZONE_LABEL},
        observed::{Observed, PodState, credentials, nodes::is_stopped},
        plan::{arbiter, pod_problems::pod_problem, progress::ClusterProgress, quorum_wait::quorum_wait},
        validation,
    },
};

/// How long a 403 is treated as transient. A freshly started API server or a new quota may briefly forbid valid writes.
const FORBIDDEN_SECONDS: i64 = 10;
/// Time within which autoscaled nodes must join, or the cache stops being `Ready`.
const GROWTH_SECONDS: i64 = 600;

/// A condition without its times.
struct ConditionValue {
    kind: &'static str,
    is_true: bool,
    reason: Reason,
    message: String,
}

impl ConditionValue {
    /// With the status `True`.
    fn yes(kind: &'static str, reason: Reason, message: impl Into<String>) -> Self {
        Self { kind, is_true: true, reason, message: message.into() }
    }

    /// With the status `False`.
    fn no(kind: &'static str, reason: Reason, message: impl Into<String>) -> Self {
        Self { is_true: false, ..Self::yes(kind, reason, message) }
    }

    /// Builds the condition, keeping `lastTransitionTime` if the status is unchanged.
    fn into_condition(self, reconciled: &Reconciled<'_>) -> Condition {
        let status = if self.is_true { "True" } else { "False" };
        let mut previous = reconciled.previous.conditions.iter();
        let unchanged = previous.find(|old| old.type_ == self.kind && old.status == status);
        Condition {
            type_: self.kind.to_owned(),
            status: status.to_owned(),
            reason: self.reason.to_string(),
            message: text_limits::message(&self.message),
            observed_generation: reconciled.generation(),
            last_transition_time: unchanged
                .map_or(Time(reconciled.observed.now), |old| old.last_transition_time.clone()),
        }
    }
}

/// All conditions, in the order in which `kubectl describe` shows them.
pub(super) fn conditions(reconciled: &Reconciled<'_>, problems: &[ProblemStatus]) -> Vec<Condition> {
    let observed = reconciled.observed;
    let mut values = vec![available(reconciled)];
    values.extend(ready_reconciling_stalled(reconciled));
    values.extend([degraded(problems), resilient(reconciled)]);
    let spec = &observed.kubernetes.cluster.spec;
    let uses_zones = spec.mode == Mode::Ha && spec.placement.zones != Zones::Disabled;
    values.extend(uses_zones.then(|| zone_resilient(reconciled)));
    values.extend(credentials_in_sync(observed).filter(|_| reconciled.plan.replicas > 0));
    values.extend(invalidation_is_ready(reconciled, problems));
    values.extend(loads_ready(reconciled, problems));
    values.into_iter().map(|value| value.into_condition(reconciled)).collect()
}

/// Whether an invalidation pod of the current spec is ready. Returns `None` without its Deployment.
fn streams_changes(reconciled: &Reconciled<'_>) -> Option<bool> {
    let is_outdated = reconciled.plan.steps.iter().any(|step| step.written_child() == Some(Child::Invalidation));
    Some(reconciled.observed.kubernetes.invalidation_is_ready()? && !is_outdated)
}

fn invalidation_is_ready(reconciled: &Reconciled<'_>, problems: &[ProblemStatus]) -> Option<ConditionValue> {
    const KIND: &str = "InvalidationReady";
    let observed = reconciled.observed;
    if streams_changes(reconciled)? {
        // The pod stays ready while single tables are not streamed.
        let is_stale = |problem: &&ProblemStatus| {
            matches!(problem.code.parse(), Ok(Reason::InvalidationStopped | Reason::CommitsWaitForCache))
        };
        if let Some(problem) = problems.iter().find(is_stale) {
            return Some(ConditionValue::no(KIND, Reason::NotReading, &problem.message));
        }
        return Some(ConditionValue::yes(KIND, Reason::Reading, "changes in the database invalidate their keys"));
    }
    if let Some(name) = &observed.diagnosis.missing_database_secret {
        let message = credentials::missing("postgres.secretName", name, "the database's address in uri");
        return Some(ConditionValue::no(KIND, Reason::SecretMissing, message));
    }
    let cluster = observed.id().name;
    let pod = Child::Invalidation.name(&cluster);
    if let Some(refusal) = observed.kubernetes.invalidation_pod_refusal() {
        let message = format!(
            "Kubernetes can't create the pod of Deployment {pod}: {refusal}; change the quota or policy that rejects \
             the pod"
        );
        return Some(ConditionValue::no(KIND, Reason::PodNotCreated, message));
    }
    let message = format!(
        "the pod of Deployment {pod} is not ready; status.problems or its log says why: kubectl logs deploy/{pod}. If \
         it has not started: kubectl describe pod -l \
         app.kubernetes.io/instance={cluster},app.kubernetes.io/component={INVALIDATION}"
    );
    Some(ConditionValue::no(KIND, Reason::NotReading, message))
}

/// Computes `LoadsReady`. Returns `None` without `spec.postgres.loads`, and while the cache is stopped.
fn loads_ready(reconciled: &Reconciled<'_>, problems: &[ProblemStatus]) -> Option<ConditionValue> {
    const KIND: &str = "LoadsReady";
    let observed = reconciled.observed;
    let loads = observed.kubernetes.cluster.spec.loads().filter(|_| reconciled.plan.replicas > 0)?;
    let reported = |reason: Reason| {
        let problem = problems.iter().find(|problem| problem.code == reason.as_str())?;
        Some(ConditionValue::no(KIND, reason, &problem.message))
    };
    let not_reading = (streams_changes(reconciled) != Some(true)).then(|| {
        let consequence = match loads.max_age {
            Some(_) => "all reads of loaded keys go to the database",
            None => "cached rows may be stale until their TTL ends",
        };
        let message =
            format!("the database's change stream is down, so {consequence}; see the condition InvalidationReady");
        ConditionValue::no(KIND, Reason::NotReading, message)
    });
    let has_loads = |(_, reply): (u32, &StatusReply)| reply.loads.is_some();
    let not_everywhere = (observed.nodes.none_replied() || !observed.nodes.successful().all(has_loads)).then(|| {
        let message =
            "not every node loads rows yet; if this lasts, check that their image supports spec.postgres.loads";
        ConditionValue::no(KIND, Reason::WaitingForNodes, message)
    });
    // Causes come before their consequences.
    let failure = reported(Reason::LoadRefused)
        .or_else(|| reported(Reason::LoadsFailing))
        .or(not_reading)
        .or_else(|| reported(Reason::MaxAgeExceeded))
        .or(not_everywhere);
    let age = loads.max_age.as_ref().map(|age| format!(", with a staleness of at most {age}"));
    let message = format!("missing rows are loaded from the database{}", age.unwrap_or_default());
    Some(failure.unwrap_or_else(|| ConditionValue::yes(KIND, Reason::LoadingRows, message)))
}

/// Computes `CredentialsInSync`. Returns `None` if the cache has no credentials.
fn credentials_in_sync(observed: &Observed) -> Option<ConditionValue> {
    let credentials = &observed.credentials;
    if credentials.fingerprint.is_empty() {
        return None;
    }
    let running = observed.kubernetes.running_nodes();
    let nodes = running.len();
    let uses_it = |reply: &StatusReply| reply.credentials == credentials.fingerprint;
    let are_up_to_date = observed.nodes.successful().filter(|(_, reply)| uses_it(reply)).count();
    let is_confirmed = credentials.are_confirmed(&observed.kubernetes.cluster);
    let differs = observed.nodes.successful().any(|(_, reply)| !uses_it(reply));
    if !differs && nodes > 0 && (is_confirmed || are_up_to_date == nodes) {
        let message = format!("every node uses these Secret versions: {}", credentials.versions);
        return Some(ConditionValue::yes(credentials::CONDITION, Reason::InSync, message));
    }
    let is_behind = |ordinal: &u32| !matches!(observed.nodes.get(*ordinal), Some(Ok(reply)) if uses_it(reply));
    let behind: Vec<String> =
        running.into_iter().filter(is_behind).map(|ordinal| observed.kubernetes.pod_name(ordinal)).collect();
    let message = match (&credentials.problem, behind.is_empty()) {
        (Some(problem), _) => problem.clone(),
        (None, true) => "no node is running".to_owned(),
        (None, false) => {
            format!("waiting for these pods to load the newest passwords and certificates: {}", behind.join(", "))
        }
    };
    Some(ConditionValue::no(credentials::CONDITION, Reason::WaitingForNodes, message))
}

fn available(reconciled: &Reconciled<'_>) -> ConditionValue {
    const KIND: &str = "Available";
    let observed = reconciled.observed;
    if reconciled.plan.replicas == 0 && observed.kubernetes.current_replicas() == 0 {
        return ConditionValue::no(KIND, Reason::Stopped, stopped(observed));
    }
    let is_serving = observed.kubernetes.pods.values().any(PodState::is_serving);
    if !observed.kubernetes.is_clustered() {
        return if is_serving {
            ConditionValue::yes(KIND, Reason::Serving, "the node is ready")
        } else {
            ConditionValue::no(KIND, Reason::NoNodeReady, "no node is ready")
        };
    }
    let is_unavailable = |old: &&Condition| old.type_ == KIND && old.status == "False";
    let since = reconciled.previous.conditions.iter().find(is_unavailable).map(|old| old.last_transition_time.0);
    if let Some(message) = quorum_wait(observed, since.unwrap_or(observed.now)) {
        return ConditionValue::no(KIND, Reason::WaitingForQuorum, message);
    }
    if let Some((_, reply)) = observed.nodes.newest_ready_reply() {
        return match reply.partitions_unavailable {
            0 => ConditionValue::yes(KIND, Reason::Serving, "every key is served"),
            n => {
                let message = format!("{n} of {} unavailable", counted(reply.partitions, "partition"));
                ConditionValue::no(KIND, Reason::PartitionsUnavailable, message)
            }
        };
    }
    let was_available = reconciled.previous.conditions.iter().any(|old| old.type_ == KIND && old.status == "True");
    let mut pods = observed.kubernetes.pods.iter();
    if was_available
        && pods.any(|(ordinal, pod)| pod.is_serving() && matches!(observed.nodes.get(*ordinal), Some(Err(_))))
    {
        let message = "pods are ready, but their nodes don't reply to the operator; this is the last known state";
        return ConditionValue::yes(KIND, Reason::NodesUnreachable, message);
    }
    if let Some((ordinal, reply)) = observed.nodes.successful().next() {
        let message = format!("{}: {}", observed.id().pod(ordinal), reply.not_ready_because);
        return ConditionValue::no(KIND, Reason::NoNodeReady, message);
    }
    ConditionValue::no(KIND, Reason::NoNodeReady, "no node is ready")
}

fn ready_reconciling_stalled(reconciled: &Reconciled<'_>) -> [ConditionValue; 3] {
    let (condition, reason, message) = match (&reconciled.outcome.failure, &reconciled.plan.progress) {
        (Some(failure), _) => match stalls(reconciled, failure) {
            Some(Reason::Forbidden) => (
                "Stalled",
                Reason::Forbidden,
                format!("{}; change the quota, policy or role that forbids it", failure.message),
            ),
            Some(reason) => ("Stalled", reason, failure.message.clone()),
            None => ("Reconciling", Reason::StepFailed, failure.message.clone()),
        },
        (None, ClusterProgress::Complete) if reconciled.plan.is_stopped() => {
            ("Ready", Reason::Stopped, stopped(reconciled.observed).to_owned())
        }
        (None, ClusterProgress::Complete) => ("Ready", Reason::Ready, complete(reconciled.observed)),
        (None, ClusterProgress::InProgress { message, .. }) if is_autoscaling(reconciled) => {
            ("Ready", Reason::Autoscaling, message.clone())
        }
        (None, ClusterProgress::InProgress { reason, message }) => ("Reconciling", *reason, message.clone()),
        (None, ClusterProgress::Blocked { reason, message }) => ("Stalled", *reason, message.clone()),
    };
    let unless_true = |kind, false_reason: Reason, otherwise: &str| {
        if condition == kind {
            ConditionValue::yes(kind, reason, &message)
        } else {
            ConditionValue::no(kind, false_reason, otherwise)
        }
    };
    let idle = if condition == "Stalled" {
        "user action is needed: see the condition Stalled"
    } else {
        "nothing is left to do"
    };
    let not_stalled = if reason == Reason::Paused {
        "nothing is wrong: changes wait until spec.paused is false"
    } else {
        "no user action is needed"
    };
    [
        // `Ready` always carries the reason, because `kubectl get` shows it and `kubectl wait` waits for it.
        unless_true("Ready", reason, &message),
        unless_true("Reconciling", Reason::NothingToDo, idle),
        unless_true("Stalled", Reason::NotStalled, not_stalled),
    ]
}

/// Whether the only remaining work is an autoscaling decision. The cache then stays `Ready`; otherwise every sync of a
/// GitOps tool would wait for it (rule Z8, who sets the size).
fn is_autoscaling(reconciled: &Reconciled<'_>) -> bool {
    let observed = reconciled.observed;
    let kubernetes = &observed.kubernetes;
    let Some(decision) = kubernetes.autoscaling_decision() else { return false };
    let was_ready = reconciled.previous.conditions.iter().any(|old| {
        old.type_ == "Ready"
            && old.status == "True"
            && old.observed_generation == kubernetes.cluster.metadata.generation
    });
    let staying = decision.observed_replicas.min(decision.recommended_replicas) as u32;
    let age = decision.at.as_ref().map_or(0, |at| observed.now.as_second() - at.0.as_second());
    was_ready
        && (0..staying).all(|ordinal| kubernetes.pods.get(&ordinal).is_some_and(PodState::is_serving))
        && (decision.recommended_replicas < decision.observed_replicas || age < GROWTH_SECONDS)
        && kubernetes.outdated_pods().is_none_or(|outdated| outdated.is_empty())
        && pod_problem(observed).is_none()
}

/// Returns the `Stalled` reason for a failed step, or `None` if the failure may be transient. A rejection counts once
/// the previous reconcile was rejected too, and the cluster has not been ready for a while.
fn stalls(reconciled: &Reconciled<'_>, failure: &Failure) -> Option<Reason> {
    let Reconciled { observed, previous, .. } = *reconciled;
    let reason = match failure.kind {
        FailureKind::Invalid => return Some(Reason::ConfigRefused),
        FailureKind::Persistent => return Some(Reason::WriteRefused),
        FailureKind::Other => return None,
        FailureKind::Forbidden => Reason::Forbidden,
        FailureKind::EvictionRefused => Reason::EvictionRefused,
    };
    let is_repeated = previous.progress == Some(text_limits::message(&failure.message))
        || previous.conditions.iter().any(|old| old.reason == reason.as_str());
    let since = observed.kubernetes.not_ready_since();
    let has_lasted = since.is_some_and(|since| observed.now.as_second() - since.as_second() >= FORBIDDEN_SECONDS);
    (is_repeated && has_lasted).then_some(reason)
}

fn stopped(observed: &Observed) -> &'static str {
    if observed.kubernetes.cluster.spec.storage.is_some() {
        "replicas is 0. The keys are kept on the volumes, and return when replicas is raised"
    } else {
        "replicas is 0. The keys are gone, because the cache has no volumes (spec.storage)"
    }
}

/// Returns the `Ready` message of a cluster that matches its spec, with hints about an ignored `replicas`, and about
/// removed pods that are stuck on a lost Kubernetes node.
fn complete(observed: &Observed) -> String {
    let left_behind = observed.left_behind().filter_map(|pod| Some((&pod.name, pod.kubernetes_node.as_ref()?)));
    let texts = left_behind.map(|(pod, node)| {
        format!(
            "; the removed pod {pod} stays in Terminating until its lost Kubernetes node {node} is back or deleted: \
             kubectl delete node {node}"
        )
    });
    let ignored = validation::ignored_replicas(&observed.kubernetes).map(|hint| format!("; {hint}"));
    std::iter::once("the cluster matches its spec".to_owned()).chain(ignored).chain(texts).collect()
}

fn degraded(problems: &[ProblemStatus]) -> ConditionValue {
    let Some(first) = problems.first() else {
        return ConditionValue::no("Degraded", Reason::NoProblems, "no problem is known");
    };
    let describe = |problem: &ProblemStatus| {
        if problem.subject.is_empty() {
            format!("{}: {}", problem.code, problem.message)
        } else {
            format!("{} ({}): {}", problem.code, problem.subject, problem.message)
        }
    };
    let all: Vec<String> = problems.iter().map(describe).collect();
    ConditionValue::yes("Degraded", first.code.parse().unwrap_or(Reason::UnknownProblem), all.join("; "))
}

fn resilient(reconciled: &Reconciled<'_>) -> ConditionValue {
    const KIND: &str = "Resilient";
    let observed = reconciled.observed;
    if observed.kubernetes.cluster.spec.mode != Mode::Ha {
        return ConditionValue::no(KIND, Reason::SingleNode, "in this mode no other node has a copy of the keys");
    }
    if reconciled.plan.replicas == 0 {
        return ConditionValue::no(KIND, Reason::Stopped, "replicas is 0");
    }
    let warnings = arbiter::quorums(observed, reconciled.plan.replicas).warnings();
    if !warnings.is_empty() {
        return ConditionValue::no(KIND, Reason::QuorumWarning, warnings.join("; "));
    }
    if reconciled.plan.replicas == 2 && arbiter::lacks_third_voter(observed) {
        let message = "until the arbiter has joined, the crash of one node can stop the cache";
        return ConditionValue::no(KIND, Reason::QuorumWarning, message);
    }
    if observed.kubernetes.cluster.spec.replication.factor == 1 {
        let message = "each key has one copy: planned changes hand the keys over, but those of a pod that crashes miss";
        return ConditionValue::no(KIND, Reason::SingleCopy, message);
    }
    let machine = |member| failure_domains::machine_of(observed, member);
    let survives = |message: &str| ConditionValue::yes(KIND, Reason::SurvivesNodeLoss, message);
    let value = if let Some(at_risk) = failure_domains::partitions_at_risk(observed, machine) {
        let message = format!("{at_risk}: spread the pods with placement.affinity");
        ConditionValue::no(KIND, Reason::CopiesOnOneMachine, message)
    } else if let Some(machine) = failure_domains::domain_with_quorum(observed, machine) {
        let message =
            format!("without {machine}, too few nodes would be left for a quorum: use three Kubernetes nodes or more");
        ConditionValue::no(KIND, Reason::QuorumOnOneMachine, message)
    } else {
        survives("every key survives the loss of one pod or one Kubernetes node")
    };
    once_settled(reconciled, value, survives("every key survives the loss of one pod"))
}

/// Debounces a finding about copy placement, which is in flux during every change. Until the cache has settled, the
/// previous finding stays, or `default` is used if the condition had another cause.
fn once_settled(reconciled: &Reconciled<'_>, value: ConditionValue, default: ConditionValue) -> ConditionValue {
    let Reconciled { observed, plan, .. } = *reconciled;
    // While a vote moves, one more node has one, which raises the quorum.
    let quorum = arbiter::quorums(observed, plan.replicas).member_quorum();
    let rests = observed.nodes.newest_reply().is_some_and(|it| it.partitions_moving == 0 && it.member_quorum <= quorum);
    if plan.progress == ClusterProgress::Complete && rests {
        return value;
    }
    let about_places = [
        Reason::CopiesOnOneMachine,
        Reason::QuorumOnOneMachine,
        Reason::CopiesInOneZone,
        Reason::QuorumInOneZone,
        default.reason,
    ];
    let previous = reconciled.previous.conditions.iter().find(|old| old.type_ == value.kind).and_then(|old| {
        let reason = old.reason.parse().ok().filter(|reason| about_places.contains(reason))?;
        Some(ConditionValue { kind: value.kind, is_true: old.status == "True", reason, message: old.message.clone() })
    });
    previous.unwrap_or(default)
}

/// Computes `ZoneResilient` for pods that are in several zones.
fn zone_spread(reconciled: &Reconciled<'_>, zones: &str) -> ConditionValue {
    const KIND: &str = "ZoneResilient";
    let observed = reconciled.observed;
    let message = format!("the copies of a key are spread over the zones {zones}");
    let spread = || ConditionValue::yes(KIND, Reason::SurvivesZoneLoss, &message);
    let value = if let Some(at_risk) = failure_domains::partitions_at_risk(observed, failure_domains::zone_of) {
        let message = format!("{at_risk}: run the same number of pods in each zone");
        ConditionValue::no(KIND, Reason::CopiesInOneZone, message)
    } else if let Some(zone) = failure_domains::domain_with_quorum(observed, failure_domains::zone_of) {
        let message = format!(
            "every partition has copies in several zones, but without the zone {zone} too few nodes would be left \
             for a quorum: use three zones, and keep fewer than half of the pods in each"
        );
        ConditionValue::no(KIND, Reason::QuorumInOneZone, message)
    } else {
        spread()
    };
    once_settled(reconciled, value, spread())
}

fn zone_resilient(reconciled: &Reconciled<'_>) -> ConditionValue {
    const KIND: &str = "ZoneResilient";
    let observed = reconciled.observed;
    let kubernetes = &observed.kubernetes;
    let placement = &kubernetes.cluster.spec.placement;
    let assigned = |zones: BTreeSet<&str>| {
        let names = zones.iter().copied().collect::<Vec<_>>().join(", ");
        match zones.len() {
            0 => ConditionValue::no(KIND, Reason::NoZonesYet, "no pod has a zone yet"),
            1 => {
                let message = format!(
                    "all pods are in the zone {names}, so no key survives its loss: run pods in another zone too"
                );
                ConditionValue::no(KIND, Reason::SingleZone, message)
            }
            _ if kubernetes.cluster.spec.replication.factor == 1 => ConditionValue::no(
                KIND,
                Reason::SingleCopy,
                "each key has one copy, so the keys of a zone that fails miss",
            ),
            _ => zone_spread(reconciled, &names),
        }
    };
    if let Some(label) = &placement.zone_label {
        let lacks_zone = |member: &MemberSummary| member.zone.is_empty() && !is_stopped(member);
        if observed.nodes.all_members().any(lacks_zone) {
            let message = format!(
                "a pod had no label {label} when it started, so it counts as a zone of its own: see docs/pods.md for \
                 how to set the label"
            );
            return ConditionValue::no(KIND, Reason::PodsWithoutZone, message);
        }
        return assigned(observed.nodes.all_members().filter_map(failure_domains::zone_of).collect());
    }
    if !observed.operator.reads_nodes {
        let message = "the operator is installed for one namespace and cannot read Kubernetes nodes: set \
                       placement.zoneLabel to a pod label that holds the zone, or set placement.zones to disabled";
        return ConditionValue::no(KIND, Reason::NodesNotReadable, message);
    }
    if kubernetes.pods.values().any(|pod| pod.zone.as_deref() == Some(NO_ZONE)) {
        let message =
            format!("a Kubernetes node has no label {ZONE_LABEL}, so each of its pods counts as a zone: add the label");
        return ConditionValue::no(KIND, Reason::NodesWithoutZone, message);
    }
    assigned(kubernetes.pods.values().filter_map(|pod| pod.zone.as_deref()).collect())
}
