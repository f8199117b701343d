//! The fields of the status, except for its conditions.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use mizuya_wire::quorum::Posture;

use super::{Reconciled, problems, sizing, statistics, text_limits};
use crate::{
    crd::{CacheClusterStatus, DrainStatus, FirewallPort, Ports, QuorumStatus, ReplicasFrom},
    logic::{
        observed::Observed,
        plan::{
            capacity::Layout,
            progress::Progress,
            step::{KubernetesWrite, Step},
        },
        validation,
    },
};

/// Fields about the nodes keep their previous value while no node replies.
pub(super) fn status(reconciled: &Reconciled<'_>) -> CacheClusterStatus {
    let Reconciled { observed, plan, previous, .. } = *reconciled;
    let kubernetes = &observed.kubernetes;
    let id = observed.id();
    let ports = kubernetes.cluster.spec.ports;
    let pods = kubernetes.pods.len();
    let ready = kubernetes.pods.values().filter(|pod| pod.is_serving()).count();
    let outdated = kubernetes.outdated_pods().map_or(pods, |outdated| outdated.len());
    let cluster_id = observed.nodes.newest().map(|reply| reply.cluster_id.clone()).filter(|id| !id.is_empty());
    let is_applied = plan.invalid_spec.is_none() && !kubernetes.cluster.spec.paused;
    let image = if is_applied {
        Some(plan.image.clone())
    } else {
        previous.image.clone().or_else(|| kubernetes.current_image())
    };
    let is_complete = plan.progress == Progress::Complete && reconciled.outcome.failure.is_none();
    let ready_image = Some(plan.image.clone()).filter(|_| is_applied && is_complete && !plan.is_stopped());
    let ready_capacity = capacity(observed, plan.replicas).filter(|_| is_complete);
    let cancelled_now = plan.cancels_removal.then_some(Time(observed.now));
    CacheClusterStatus {
        observed_generation: kubernetes.cluster.metadata.generation,
        replicas: pods as i32,
        replicas_from: kubernetes.replicas_from(),
        corrected_replicas: corrected_replicas(reconciled),
        selector: id.selector(),
        ready: format!("{ready}/{}", plan.replicas),
        ready_replicas: ready as i32,
        updated_replicas: pods.saturating_sub(outdated) as i32,
        image: image.filter(|image| !image.is_empty()),
        last_ready_image: ready_image.or_else(|| previous.last_ready_image.clone()),
        last_ready_capacity: ready_capacity.or(previous.last_ready_capacity),
        endpoint: Some(format!("{}.{}.svc:{}", id.name, id.namespace, ports.client)),
        ports: firewall_ports(ports),
        cluster_id: cluster_id.or_else(|| previous.cluster_id.clone()),
        quorum: Some(quorum(observed, plan.replicas)),
        statistics: statistics::statistics(reconciled),
        sizing: sizing::sizing(reconciled),
        unmatched_rules: sizing::unmatched_rules(reconciled),
        progress: progress(reconciled),
        drain: drain(reconciled),
        restarting_pod: plan.restarting.map(|ordinal| id.pod(ordinal)),
        removal_cancelled_at: cancelled_now.or_else(|| previous.removal_cancelled_at.clone()),
        problems: problems::problems(reconciled),
        rejected_callers: statistics::rejected_callers(observed).or(previous.rejected_callers),
        conditions: Vec::new(),
    }
}

fn corrected_replicas(reconciled: &Reconciled<'_>) -> Option<i32> {
    let written = reconciled.outcome.done.iter().find_map(|step| match step {
        Step::Kubernetes(KubernetesWrite::CorrectScale { replicas }) => Some(*replicas as i32),
        _ => None,
    });
    let is_unmanaged = reconciled.observed.kubernetes.replicas_from() == ReplicasFrom::Default;
    written.or(reconciled.previous.corrected_replicas).filter(|_| is_unmanaged)
}

fn capacity(observed: &Observed, replicas: u32) -> Option<i64> {
    let ordinals: Vec<u32> = (0..replicas).collect();
    Layout::of(observed, &ordinals)?.capacity(observed).try_into().ok()
}

fn firewall_ports(ports: Ports) -> Vec<FirewallPort> {
    let port = |port: i32, protocol: &str, purpose: &str| FirewallPort {
        port,
        protocol: protocol.to_owned(),
        purpose: purpose.to_owned(),
    };
    vec![
        port(ports.client, "TCP", "clients"),
        port(ports.gossip_port(), "TCP", "replication between nodes, and admin calls from the operator"),
        port(ports.gossip_port(), "UDP", "gossip between nodes"),
        port(ports.http, "TCP", "health and metrics"),
    ]
}

fn quorum(observed: &Observed, replicas: u32) -> QuorumStatus {
    let quorums = validation::quorums(&observed.kubernetes.cluster, replicas);
    QuorumStatus {
        members: quorums.member_count.resolve(replicas) as i32,
        copies: quorums.factor.min(replicas) as i32,
        posture: Posture::of(quorums.factor, quorums.read, quorums.write).as_str().to_owned(),
    }
}

fn progress(reconciled: &Reconciled<'_>) -> Option<String> {
    let message = match (&reconciled.outcome.failure, &reconciled.plan.progress) {
        (Some(failure), _) => &failure.message,
        (None, Progress::InProgress { message, .. } | Progress::Blocked { message, .. }) => message,
        (None, Progress::Complete) => return None,
    };
    Some(text_limits::message(message))
}

/// A drain keeps its start time and the number of partitions that it began with.
fn drain(reconciled: &Reconciled<'_>) -> Option<DrainStatus> {
    let drain = reconciled.plan.drain.as_ref()?;
    let pod = reconciled.observed.id().pod(drain.member);
    let intent = drain.intent.as_str();
    let known = reconciled.previous.drain.clone().filter(|known| known.pod == pod && known.intent == intent);
    Some(known.unwrap_or_else(|| DrainStatus {
        pod,
        intent: intent.to_owned(),
        since: Time(reconciled.observed.now),
        partitions: drain.partitions_left as i32,
    }))
}
