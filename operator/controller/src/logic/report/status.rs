//! The fields of the status, except for its conditions.

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use mizuya_settings::quorum::Consistency;

use super::{Reconciled, problems, sizing, statistics, text_limits};
use crate::{
    crd::{
        Binding, CacheClusterSpec, CacheClusterStatus, CertificateStatus, DrainStatus, FirewallPort, InternalStatus,
        LoadsStatus, PlannedChange, QuorumStatus, ReplicasFrom, SizingStatus,
    },
    logic::{
        children,
        names::Child,
        observed::Observed,
        plan::{arbiter, capacity::ClusterSize, progress::ClusterProgress, rotation},
        preview::preview,
        quantity, volumes,
    },
};

/// How long the status reports that the cache has started empty. Nodes report lost partitions equally long.
const LOSS_SECONDS: i64 = 3600;

/// Builds the status. Fields about the nodes keep their previous value while no node replies.
pub(super) fn status(reconciled: &Reconciled<'_>) -> CacheClusterStatus {
    let Reconciled { observed, plan, previous, .. } = *reconciled;
    let kubernetes = &observed.kubernetes;
    let id = observed.id();
    let pods = kubernetes.pods.len();
    let ready = kubernetes.pods.values().filter(|pod| pod.is_serving()).count();
    let outdated = kubernetes.outdated_pods().map_or(pods, |outdated| outdated.len());
    let cluster_id = cluster_id(reconciled);
    let internal = internal(reconciled, cluster_id.as_deref());
    let image = if is_applied(reconciled) {
        Some(plan.image.clone())
    } else {
        previous.image.clone().or_else(|| kubernetes.current_image())
    };
    CacheClusterStatus {
        observed_generation: reconciled.generation(),
        replicas: pods as i32,
        replicas_from: kubernetes.replicas_from(),
        selector: id.selector(),
        ready: format!("{ready}/{}", plan.replicas),
        ready_replicas: ready as i32,
        updated_replicas: pods.saturating_sub(outdated) as i32,
        image: image.filter(|image| !image.is_empty()),
        available_image: available_image(reconciled),
        volume_size: kubernetes
            .current_volume_size()
            .and(volumes::smallest(&kubernetes.volume_claims))
            .map(|size| size.0.clone()),
        last_snapshot_at: last_snapshot_at(reconciled),
        endpoint: Some(id.endpoint(&kubernetes.cluster.spec)),
        binding: Some(Binding { name: Child::Connection.name(&id.name) }),
        origins: id.origin_urls(&kubernetes.cluster.spec),
        ports: firewall_ports(&kubernetes.cluster.spec),
        cluster_id,
        quorum: Some(quorum(observed, plan.replicas)),
        statistics: statistics::statistics(reconciled),
        sizing: internal.sizing.clone().map(SizingStatus::from),
        loads: loads(reconciled),
        unmatched_rules: sizing::unmatched_rules(reconciled),
        progress: progress(reconciled),
        plan: if kubernetes.cluster.spec.paused { planned_changes(reconciled) } else { Vec::new() },
        certificates: certificates(reconciled).or_else(|| previous.certificates.clone()),
        transfer: reconciled.observed.nodes.newest_reply().and_then(|reply| reply.transfer).map(quantity::progress),
        problems: problems::problems(reconciled, internal.started_empty_at.as_ref()),
        rejected_callers: statistics::rejected_callers(observed).or(previous.rejected_callers),
        conditions: Vec::new(),
        internal,
    }
}

fn internal(reconciled: &Reconciled<'_>, cluster_id: Option<&str>) -> InternalStatus {
    let Reconciled { observed, plan, .. } = *reconciled;
    let previous = &reconciled.previous.internal;
    let is_complete = plan.progress == ClusterProgress::Complete && reconciled.outcome.failure.is_none();
    let ready_image = (is_applied(reconciled) && is_complete && !plan.is_stopped()).then(|| plan.image.clone());
    let ready_size = ClusterSize::of(observed, 0..plan.replicas).filter(|_| is_complete);
    let ready_capacity = ready_size.and_then(|size| i64::try_from(size.capacity(observed)).ok());
    let cancelled_now = plan.cancels_removal.then_some(Time(observed.now));
    InternalStatus {
        corrected_replicas: corrected_replicas(reconciled),
        last_ready_image: ready_image.or_else(|| previous.last_ready_image.clone()),
        last_ready_capacity: ready_capacity.or(previous.last_ready_capacity),
        started_empty_at: started_empty_at(reconciled, cluster_id),
        operator: Some(observed.operator.clone()),
        drain: drain(reconciled),
        restarting_pod: plan.restarting.map(|ordinal| observed.id().pod(ordinal)),
        scale_down_cancelled_at: cancelled_now.or_else(|| previous.scale_down_cancelled_at.clone()),
        cancels_removal: plan.cancels_removal,
        has_default_password: observed.kubernetes.has_default_password,
        sizing: sizing::sizing(reconciled),
    }
}

/// Whether the children follow the spec.
fn is_applied(reconciled: &Reconciled<'_>) -> bool {
    reconciled.plan.invalid_spec.is_none() && !reconciled.observed.kubernetes.cluster.spec.paused
}

/// Keeps the previous time while a node doesn't reply, or has written no snapshot since its start.
fn last_snapshot_at(reconciled: &Reconciled<'_>) -> Option<Time> {
    let Reconciled { observed, previous, .. } = *reconciled;
    observed.kubernetes.cluster.spec.storage.as_ref()?;
    let reply = |ordinal| observed.nodes.get(ordinal)?.as_ref().ok();
    let times = (0..observed.kubernetes.current_replicas()).map(|ordinal| Some(reply(ordinal)?.snapshot_unix_ms));
    let oldest = times.min().flatten().filter(|ms| *ms > 0);
    let oldest = oldest.and_then(|ms| Timestamp::from_second((ms / 1000) as i64).ok());
    oldest.map(Time).or_else(|| previous.last_snapshot_at.clone())
}

fn available_image(reconciled: &Reconciled<'_>) -> Option<String> {
    let newest = &reconciled.observed.operator.node_image;
    let uses_default_image = reconciled.observed.kubernetes.cluster.spec.image.is_none();
    (uses_default_image && reconciled.plan.image != *newest).then(|| newest.clone())
}

/// Returns the ID that the nodes report, or the previous ID while any node still has it. So neither two clusters that
/// are about to merge, nor unclustered nodes, which each have their own ID, look like a restart.
fn cluster_id(reconciled: &Reconciled<'_>) -> Option<String> {
    let Reconciled { observed, previous, .. } = *reconciled;
    let is_kept = |id: &String| {
        !observed.kubernetes.is_clustered() || observed.nodes.successful().any(|(_, reply)| reply.cluster_id == *id)
    };
    let reported = observed.nodes.newest_reply().map(|reply| &reply.cluster_id).filter(|id| !id.is_empty());
    let previous = previous.cluster_id.as_ref();
    previous.filter(|id| is_kept(id)).or(reported).or(previous).cloned()
}

/// Returns when the nodes started a new cluster, which none of them can know to be a loss (rule U8, reported losses).
fn started_empty_at(reconciled: &Reconciled<'_>, cluster_id: Option<&str>) -> Option<Time> {
    let Reconciled { observed, previous, .. } = *reconciled;
    // A cache has no statistics if it was stopped without volumes, or its only pod was replaced while empty.
    let with_keys = previous.cluster_id.as_deref().filter(|_| previous.statistics.is_some());
    let restored = observed.kubernetes.stored_cluster_id().filter(|_| previous.cluster_id.is_none());
    if with_keys.or(restored).zip(cluster_id).is_some_and(|(expected, id)| expected != id) {
        return Some(Time(observed.now));
    }
    previous.internal.started_empty_at.clone().filter(|at| observed.now.as_second() - at.0.as_second() < LOSS_SECONDS)
}

/// Computes `status.plan`. The amounts in its messages change constantly, so they are only refreshed along with the
/// statistics.
fn planned_changes(reconciled: &Reconciled<'_>) -> Vec<PlannedChange> {
    let Reconciled { observed, previous, .. } = *reconciled;
    let mut changes = preview(observed);
    for change in &mut changes {
        change.message = text_limits::message(&change.message);
    }
    let is_same = previous.observed_generation == observed.kubernetes.cluster.metadata.generation
        && previous.plan.iter().map(|change| change.kind).eq(changes.iter().map(|change| change.kind))
        && previous.statistics == statistics::statistics(reconciled);
    if is_same { previous.plan.clone() } else { changes }
}

fn certificates(reconciled: &Reconciled<'_>) -> Option<CertificateStatus> {
    let secrets = &reconciled.observed.kubernetes.secrets;
    let nodes = secrets.get(&Child::SecuritySecret)?;
    let time = |seconds| Timestamp::from_second(seconds).ok().map(Time);
    let rotated_at = match rotation::progress(reconciled.observed) {
        Some(_) => reconciled.previous.certificates.as_ref().and_then(|previous| previous.rotated_at.clone()),
        None => secrets.get(&Child::OperatorSecret)?.rotated_at.clone(),
    };
    Some(CertificateStatus {
        expires_at: time(nodes.validity?.expires_at)?,
        ca_expires_at: time(nodes.authority_expires_at?)?,
        rotated_at,
    })
}

/// Computes `status.loads`. The total is not rounded down to a multiple of the nodes, because the others take over the
/// share of a node that is down.
fn loads(reconciled: &Reconciled<'_>) -> Option<LoadsStatus> {
    let kubernetes = &reconciled.observed.kubernetes;
    let loads = children::loads::settings(&kubernetes.cluster.spec).ok()??;
    let nodes = kubernetes.pods.len().max(reconciled.plan.replicas as usize);
    Some(LoadsStatus {
        max_connections: nodes.max(loads.max_connections as usize) as i32,
        connections_per_node: loads.connections_per_node(nodes) as i32,
    })
}

/// Returns the size that the operator last wrote to `spec.replicas`, as long as no user or autoscaler sets that field.
fn corrected_replicas(reconciled: &Reconciled<'_>) -> Option<i32> {
    let written = reconciled.corrected_spec_replicas().map(|replicas| replicas as i32);
    let is_unmanaged = reconciled.observed.kubernetes.replicas_from() == ReplicasFrom::Default;
    written.or(reconciled.previous.internal.corrected_replicas).filter(|_| is_unmanaged)
}

fn firewall_ports(spec: &CacheClusterSpec) -> Vec<FirewallPort> {
    let ports = spec.ports;
    let port = |port: i32, protocol: &str, purpose: &str| FirewallPort {
        port,
        protocol: protocol.to_owned(),
        purpose: purpose.to_owned(),
    };
    let mut all = vec![
        port(ports.client, "TCP", "clients"),
        port(ports.gossip_port(), "TCP", "replication between nodes, and admin calls from the operator"),
        port(ports.gossip_port(), "UDP", "gossip between nodes"),
        port(ports.http, "TCP", "health and metrics"),
    ];
    all.extend(spec.origins.iter().map(|origin| port(origin.port, "TCP", "HTTP clients")));
    all
}

fn quorum(observed: &Observed, replicas: u32) -> QuorumStatus {
    let cluster = &observed.kubernetes.cluster;
    let replicas = if cluster.spec.is_clustered() { replicas } else { replicas.min(1) };
    let quorums = arbiter::quorums(observed, replicas);
    let near_cache_ttl = cluster.spec.hot_keys.near_cache_ttl.unwrap_or_default().into();
    // Clients on different Kubernetes nodes don't see each other's writes.
    let consistency = if cluster.spec.placement.per_node {
        Consistency::BestEffort
    } else {
        Consistency::of(quorums, near_cache_ttl)
    };
    QuorumStatus {
        members: quorums.member_quorum() as i32,
        copies: quorums.factor.min(replicas) as i32,
        consistency: if replicas == 0 { "none".to_owned() } else { consistency.to_string() },
    }
}

fn progress(reconciled: &Reconciled<'_>) -> Option<String> {
    let message = match (&reconciled.outcome.failure, &reconciled.plan.progress) {
        (Some(failure), _) => &failure.message,
        (None, ClusterProgress::InProgress { message, .. } | ClusterProgress::Blocked { message, .. }) => message,
        (None, ClusterProgress::Complete) => return None,
    };
    Some(text_limits::message(message))
}

/// Computes `status.internal.drain`. A running drain keeps its start time and initial number of partitions.
fn drain(reconciled: &Reconciled<'_>) -> Option<DrainStatus> {
    let drain = reconciled.plan.drain.as_ref()?;
    let pod = reconciled.observed.id().pod(drain.member);
    let intent = drain.intent.as_str();
    let known = reconciled.previous.internal.drain.clone().filter(|known| known.pod == pod && known.intent == intent);
    let (now, left) = (Time(reconciled.observed.now), drain.partitions_left as i32);
    Some(match known {
        Some(known) if left >= known.partitions_left => known,
        Some(known) => DrainStatus { partitions_left: left, progressed_at: now, ..known },
        None => DrainStatus {
            pod,
            intent: intent.to_owned(),
            since: now.clone(),
            partitions: left,
            partitions_left: left,
            progressed_at: now,
        },
    })
}
