//! The preconditions for taking a pod down. Scale-downs and restarts wait for these checks.
//!
//! 1. [`others_are_healthy`]: every other pod is ready, all agree on the topology, and no partition lacks a copy.
//! 2. [`is_drained`]: every other member confirms that the leaving member has nothing left to hand over.
//!
//! Every member is polled, because a partitioned member may still have an older topology. Example: of the pods 0, 1 and
//! 2, pod 2 is to be removed. Pod 0 reports it as drained, but pod 1 does not reply, so pod 2 stays.
//!
//! A lost pod is ignored if the others suffice for all copies and for the quorum. Otherwise one machine that never
//! returns would block every change of a large cluster.

use std::cmp::Ordering;

use mizuya_settings::memory::is_same_budget;
use mizuya_wire::{
    admin::{MemberState, StatusReply},
    wording::counted,
};

use super::{
    arbiter,
    capacity::{self, ClusterSize},
};
use crate::logic::observed::{Intent, Observed, PodState, nodes::is_leaving};

/// A pod that has not been ready for this long is no longer expected back soon.
const LOST_AFTER_SECONDS: i64 = 60;

/// Why a check failed, as a clause for the status, such as `quickstart-1 is not ready`.
pub type WaitReason = String;

/// Checks that the cluster is healthy apart from the pod `except`.
pub fn others_are_healthy(observed: &Observed, except: u32) -> Result<(), WaitReason> {
    let id = observed.id();
    if let Some(ordinal) = observed.stopping_pod() {
        return Err(format!("{} has not stopped yet", id.pod(ordinal)));
    }
    let needed = needed_pods(observed, except);
    if let Some(ordinal) = needed.iter().find(|ordinal| !observed.kubernetes.is_serving(**ordinal)) {
        let why = if is_lost(observed, *ordinal) { ", and without it too few nodes would be left" } else { "" };
        return Err(format!("{} is not ready{why}", id.pod(*ordinal)));
    }
    let mut epoch = None;
    for ordinal in &needed {
        let pod = id.pod(*ordinal);
        let reply = match observed.nodes.get(*ordinal) {
            Some(Ok(reply)) => reply,
            Some(Err(error)) => return Err(format!("{pod} does not reply: {error}")),
            None => return Err(format!("{pod} has not been polled yet")),
        };
        // Copies that lack memory must not block the restart that adds it (rule U1, spare copies).
        let excused = if memory_change(observed, except).is_gt() { reply.partitions_lacking_memory } else { 0 };
        no_copy_is_missing(&pod, reply, excused)?;
        if *epoch.get_or_insert(reply.epoch) != reply.epoch {
            return Err("the nodes do not agree on the topology yet".to_owned());
        }
        members_are_active(observed, *ordinal, reply, &needed)?;
    }
    arbiter::lets_a_node_stop(observed)
}

/// Fails while the newest template has failed in some pod and serves in none. That pod soon counts as lost, so without
/// this check a bad image would take down one pod after another. A pod that waits for scheduling or a volume has not
/// tried the template.
pub fn newest_template_can_run(observed: &Observed) -> Result<(), WaitReason> {
    let kubernetes = &observed.kubernetes;
    let outdated = kubernetes.outdated_pods().unwrap_or_default();
    let mut updated = kubernetes.pods.iter().filter(|(ordinal, _)| !outdated.contains(ordinal)).map(|(_, pod)| pod);
    if updated.clone().any(PodState::is_serving) {
        return Ok(());
    }
    let has_tried = |pod: &&PodState| {
        pod.kubernetes_node.is_some() && !pod.waits_for_its_container() && !observed.is_on_lost_node(pod)
    };
    match updated.find(has_tried) {
        Some(pod) => Err(format!("{} is not ready with the new spec, so the other pods keep the old spec", pod.name)),
        None => Ok(()),
    }
}

/// While a pod is lost, checks that the entries fit even if `except` does not come back from its restart either.
pub fn enough_memory_is_left(observed: &Observed, except: u32) -> Result<(), WaitReason> {
    let others = (0..observed.kubernetes.current_replicas()).filter(|ordinal| *ordinal != except);
    let (lost, left): (Vec<u32>, Vec<u32>) = others.partition(|ordinal| is_lost(observed, *ordinal));
    let Some(lost) = lost.first() else { return Ok(()) };
    let Some(cluster_size) = ClusterSize::of(observed, left) else { return Ok(()) };
    let budget =
        observed.kubernetes.template_memory_budget().map_or(cluster_size.budget, |new| new.min(cluster_size.budget));
    capacity::check_absence(observed, ClusterSize { budget, ..cluster_size }).map_err(|shortfall| {
        format!(
            "{} is not ready, and taking down a second pod would leave too little memory: {}; set \
             changes.allowEviction to continue anyway",
            observed.id().pod(*lost),
            shortfall.cause
        )
    })
}

/// Fails while a pod is unschedulable for lack of memory, because the larger replacement of another pod would be
/// unschedulable too.
pub fn no_pod_lacks_memory(observed: &Observed) -> Result<(), WaitReason> {
    match observed.kubernetes.pods.values().find(|pod| pod.lacks_memory()) {
        Some(pod) => Err(format!(
            "no Kubernetes node has enough free memory for {}, so the other pods keep their size",
            pod.name
        )),
        None => Ok(()),
    }
}

/// Fails while partitions move, for example to nodes that were just added. The memory of those nodes is unused until
/// the moves finish. A move ends only when the former copy is dropped, because that takes memory until then.
pub fn no_partition_moves(observed: &Observed) -> Result<(), WaitReason> {
    let Some(reply) = observed.nodes.newest_reply() else { return Ok(()) };
    let factor = reply.settings.map_or(usize::MAX, |settings| settings.factor as usize);
    if reply.partitions_moving > 0 || reply.copy_sets.iter().any(|set| set.members.len() > factor) {
        return Err("partitions are still moving to other nodes".to_owned());
    }
    Ok(())
}

/// Compares the memory budget that the newest template gives a node with its current budget. `Greater` means that the
/// node grows. `Equal` if either budget is unknown.
pub fn memory_change(observed: &Observed, ordinal: u32) -> Ordering {
    match (observed.kubernetes.template_memory_budget(), observed.nodes.budget(ordinal)) {
        (Some(new), Some(old)) if !is_same_budget(new, old) => new.cmp(&old),
        _ => Ordering::Equal,
    }
}

/// Returns the pods that must be healthy before `except` goes down: all others, minus lost pods if the rest suffices.
fn needed_pods(observed: &Observed, except: u32) -> Vec<u32> {
    let others = || (0..observed.kubernetes.current_replicas()).filter(|ordinal| *ordinal != except);
    let left: Vec<u32> = others().filter(|ordinal| !is_lost(observed, *ordinal)).collect();
    let copies = observed.kubernetes.cluster.spec.replication.factor.max(1) as usize;
    let hold_all_copies = left.len() >= copies.min(others().count());
    let keep_the_quorum = observed.nodes.successful().all(|(_, reply)| {
        let is_heard =
            observed.nodes.member_in(reply, except).is_some_and(|member| member.reachable && member.has_vote);
        reply.voters_reachable >= reply.member_quorum + u32::from(is_heard)
    });
    if hold_all_copies && keep_the_quorum { left } else { others().collect() }
}

/// Whether a pod is missing or not expected back soon, its node has not replied, and every node that replied lists its
/// member as down or not at all. Does not check that its copies are rebuilt.
///
/// An unschedulable pod counts regardless of its age, which a rolling restart resets by replacing it first.
fn is_lost(observed: &Observed, ordinal: u32) -> bool {
    let is_away = |pod: &PodState| {
        !pod.is_serving()
            && (pod.is_unschedulable() || pod.seconds_since_ready_changed(observed.now) >= LOST_AFTER_SECONDS)
    };
    let replied = matches!(observed.nodes.get(ordinal), Some(Ok(_)));
    let is_down = |reply: &StatusReply| {
        observed.nodes.member_in(reply, ordinal).is_none_or(|member| member.state() == MemberState::Down)
    };
    observed.kubernetes.pods.get(&ordinal).is_none_or(is_away)
        && !replied
        && observed.nodes.successful().all(|(_, reply)| is_down(reply))
}

/// Checks that `reply`, from the node in `pod`, has a topology in which no partition of the whole cluster is
/// unavailable, and at most `excused` have too few copies.
fn no_copy_is_missing(pod: &str, reply: &StatusReply, excused: u32) -> Result<(), WaitReason> {
    if reply.epoch == 0 {
        return Err(format!("{pod} has no topology yet"));
    }
    if reply.partitions_unavailable > 0 {
        return Err(format!("{} unavailable", counted(reply.partitions_unavailable, "partition")));
    }
    if reply.partitions_under_replicated > excused {
        return Err(counted(reply.partitions_under_replicated, "under-replicated partition"));
    }
    Ok(())
}

/// Checks that `reply`, from the node `replying`, lists all `needed` pods as active members, and no removed pod.
fn members_are_active(
    observed: &Observed,
    replying: u32,
    reply: &StatusReply,
    needed: &[u32],
) -> Result<(), WaitReason> {
    let id = observed.id();
    let replicas = observed.kubernetes.current_replicas();
    for ordinal in needed {
        let state = match observed.nodes.member_in(reply, *ordinal) {
            Some(member) => member.state(),
            None if *ordinal == replying => reply.state(),
            None => return Err(format!("{} has not joined the cluster", id.pod(*ordinal))),
        };
        if state != MemberState::Active {
            return Err(format!("{} is {}", id.pod(*ordinal), describe(state)));
        }
    }
    let is_removed = |name: &str| id.ordinal_of_member(name).is_none_or(|ordinal| ordinal >= replicas);
    let removed = reply.members.iter().find(|member| is_removed(&member.name) && member.name != id.arbiter_member());
    removed.map_or(Ok(()), |member| Err(format!("{} is still in the topology", member.name)))
}

/// Checks that every other needed member confirms that `leaver` has handed over all that `intent` requires.
pub fn is_drained(observed: &Observed, leaver: u32, intent: Intent) -> Result<(), WaitReason> {
    let id = observed.id();
    let pod = id.pod(leaver);
    for ordinal in needed_pods(observed, leaver) {
        let other = id.pod(ordinal);
        let Some(Ok(reply)) = observed.nodes.get(ordinal) else {
            return Err(format!("{other} does not reply"));
        };
        let Some(member) = observed.nodes.member_in(reply, leaver) else {
            return Err(format!("{other} does not have {pod} in its topology"));
        };
        // A volume saves the primaries that fit on no other node (rule U5, handover).
        let may_keep = intent == Intent::Restart && observed.kubernetes.cluster.spec.storage.is_some();
        if !is_leaving(member, intent) || !member.drained || intent.partitions_left(member) > 0 && !may_keep {
            return Err(format!("{other} has not confirmed yet that {pod} is drained"));
        }
    }
    Ok(())
}

fn describe(state: MemberState) -> &'static str {
    match state {
        MemberState::Unspecified => "in an unknown state",
        MemberState::Joining => "joining",
        MemberState::Active => "active",
        MemberState::Cordoned => "cordoned",
        MemberState::Leaving => "leaving",
        MemberState::Away => "away for a restart",
        MemberState::Down => "down",
    }
}
