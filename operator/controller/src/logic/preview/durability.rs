//! Risks of changes to what survives a failure and what a read returns: copies, quorums, volumes and placement.

use k8s_openapi::api::core::v1::{Affinity, PodSpec};
use mizuya_settings::{
    Eviction, Isolation, Mode, Restore, Settings,
    quorum::{Consistency, MemberQuorum, Quorums},
};

use super::risks::{Diff, Risks, time_limit};
use crate::{
    crd::{
        self,
        ChangeKind::{Live, Roll},
        RetentionPolicy, Zones,
    },
    logic::{children::pod_template::ZONE_FILE_VARIABLE, names::Identity, observed::KubernetesState, volumes::Claim},
};

pub(super) fn of_settings(risks: &mut Risks, settings: Diff<&Settings>) {
    let mut roll = risks.of(Roll);
    roll.breaks(settings.rises(|it| it.mode == Mode::Disabled), "nothing is stored, and every read misses");
    roll.weakens(
        settings.new.mode == Mode::Single && settings.rises(|it| it.mode == Mode::Single && !it.is_clustered()),
        "each Kubernetes node has its own keys, so a write or deletion reaches only one of them",
    );
    let is_volatile = |it: &Settings| it.eviction == Eviction::VolatileLru;
    roll.weakens(settings.falls(is_volatile), "keys without a TTL are no longer evicted last");
    roll.weakens(settings.rises(|it| it.near_cache_ttl), "reads of hot keys can be as stale as the new nearCacheTtl");
    roll.weakens(settings.falls(|it| it.leave_timeout), "a stopping node gives up the handover of its keys sooner");
    let suspicion = |it: &Settings| it.environments().timing().suspicion;
    roll.weakens(settings.rises(suspicion), "the failure of a node is noticed later");
    if settings.old.data_dir.is_some() && settings.new.data_dir.is_some() {
        let is_lossy = |it: &Settings| it.restore == Restore::Lossy;
        roll.weakens(settings.rises(is_lossy), "a restore after a crash can bring back old values and deleted keys");
        roll.weakens(settings.falls(is_lossy), "the cache starts empty after all nodes have crashed");
        let is_rarer = is_lossy(settings.new) && settings.rises(|it| time_limit(it.snapshot_interval));
        roll.weakens(is_rarer, "snapshots are rarer, so a crash of all nodes loses more writes");
        let is_shorter = settings.falls(|it| it.restore_timeout);
        risks.of(Live).weakens(is_shorter, "keys whose only copy is on a stopped pod's volume are given up sooner");
    }

    let mut live = risks.of(Live);
    let level =
        |it: &Settings| [Isolation::Transactions, Isolation::Strict].iter().position(|level| *level == it.isolation);
    let is_strict = |it: &Settings| it.isolation == Isolation::Strict;
    live.weakens(settings.falls(is_strict), "MGET, MSET and DEL are no longer atomic, and pipelines can be reordered");
    live.weakens(settings.falls(|it| level(it).is_some()), "MULTI without WATCH is atomic only within each hash slot");
    live.breaks(settings.rises(|it| level(it).is_some()), "commands that are too large to be isolated are rejected");
    live.weakens(settings.rises(|it| it.repair_after), "a full cache waits longer before it rebuilds missing copies");
    live.weakens(
        settings.rises(|it| it.allow_eviction),
        "changes.allowEviction lets scale-downs and repairs evict keys, even those with eviction: last",
    );
}

/// Compares the quorums of a cluster, with the given numbers of members.
pub(super) fn of_quorums(risks: &mut Risks, id: &Identity, settings: Diff<&Settings>, members: Diff<u32>) {
    let of = |settings: &Settings, members| {
        let has_arbiter = members == 2 && settings.peers.iter().any(|peer| peer.starts_with(&id.arbiter_member()));
        Quorums { members, has_arbiter, ..settings.quorums() }
    };
    let (old, new) = (of(settings.old, members.old), of(settings.new, members.new));
    let quorums = Diff { old, new };
    let mut risks = risks.of(Live);
    let copies = quorums.map(|it| it.factor.min(it.members));
    risks.weakens(copies.new < copies.old, &format!("the copies of each key go from {} to {}", copies.old, copies.new));
    risks.weakens(quorums.falls(|it| it.write), "writes are acknowledged with fewer copies in sync");
    let is_less_available = quorums.rises(|it| it.read.max(it.write))
        && quorums.falls(|it| it.factor.saturating_sub(it.read.max(it.write)));
    risks.weakens(is_less_available, "commands fail after fewer lost copies, because of the higher quorum");
    let needs_more = quorums.changes(|it| it.member_count)
        && quorums.falls(|it| {
            let has_arbiter = members.new == 2 && it.member_count == MemberQuorum::Auto;
            Quorums { members: members.new, has_arbiter, ..it }.spare_voters()
        });
    risks.weakens(needs_more, "the cache stops serving after fewer lost nodes, because of the higher member quorum");
    let consistency = Diff {
        old: Consistency::of(old, settings.old.near_cache_ttl),
        new: Consistency::of(new, settings.new.near_cache_ttl),
    };
    let strength = |consistency| match consistency {
        Consistency::BestEffort => 0,
        Consistency::BoundedStaleness => 1,
        Consistency::ReadAfterWrite => 2,
        Consistency::Linearizable => 3,
    };
    let text = format!("consistency goes from {} to {}", consistency.old, consistency.new);
    risks.weakens(consistency.falls(strength), &text);
    risks.weakens(old.factor > 1 && new.factor == 1, "one copy loses the keys of every member that crashes");
    let known = old.warnings();
    for warning in new.warnings() {
        risks.weakens(!known.contains(&warning), &warning);
    }
}

/// Finds the volumes that the operator will delete, which is mostly after the first reconcile. `replicas` is the number
/// of pods after the change.
pub(super) fn of_volumes(risks: &mut Risks, kubernetes: &KubernetesState, replicas: u32) {
    let id = kubernetes.id();
    let storage = kubernetes.cluster.spec.storage.as_ref();
    let loses_storage = storage.is_none() && kubernetes.current_volume_size().is_some();
    risks.of(Roll).weakens(loses_storage, "without volumes, all keys are lost when all pods stop");
    let is_stopped = kubernetes.current_replicas() == 0;
    risks.of(Live).deletes(loses_storage && is_stopped, "the keys of the stopped cache are not loaded again");
    for claim in kubernetes.volume_claims.iter().filter(|claim| !claim.terminating) {
        let is_owned = claim.owners.contains(&id.uid);
        let Some(storage) = storage else {
            risks.of(Roll).about(&claim.name).deletes(is_owned, "volumes are deleted with their snapshots");
            continue;
        };
        let is_removed = |claim: &Claim| replicas > 0 && claim.ordinal(&id).is_some_and(|ordinal| ordinal >= replicas);
        let mut risks = risks.of(Live).about(&claim.name);
        risks.deletes(
            is_removed(claim) && storage.retention.when_scaled == RetentionPolicy::Delete,
            "the volumes of removed pods are deleted, after their keys have moved",
        );
        risks.weakens(
            !is_owned && storage.retention.when_deleted == RetentionPolicy::Delete,
            "volumes will be deleted with the CacheCluster",
        );
    }
}

/// Compares the running pod template with the spec. The plan has no new template while the `StatefulSet` is replaced.
pub(super) fn of_placement(risks: &mut Risks, pod: &PodSpec, spec: &crd::CacheClusterSpec) {
    let mut variables = pod.containers.iter().flat_map(|container| container.env.iter().flatten());
    let has_zones = variables.any(|variable| variable.name == ZONE_FILE_VARIABLE);
    let mut risks = risks.of(Roll);
    risks.weakens(has_zones && spec.placement.zones == Zones::Disabled, "all copies of a key can be in one zone");
    let required = |affinity: Option<&Affinity>| {
        let terms = affinity.and_then(|it| it.pod_anti_affinity.as_ref());
        let terms = terms.and_then(|it| it.required_during_scheduling_ignored_during_execution.as_ref());
        terms.into_iter().flatten().map(|term| term.topology_key.clone()).collect()
    };
    let affinity = Diff { old: pod.affinity.as_ref(), new: spec.placement.affinity.as_ref() };
    risks.weakens(affinity.loses(required), "anti-affinity no longer keeps the pods apart");
}
