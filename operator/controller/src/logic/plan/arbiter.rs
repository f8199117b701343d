//! Gives a cache with two nodes a third voter, so that one of them can go on alone, but never both (rule O42, arbiter).
//!
//! The arbiter comes before the cache has two nodes, and goes after it has ceased to. It counts as a pod that may be
//! down: it stops only while the nodes have a quorum without it, and no node stops while it is missing.
//! [`super::arbiter_changes`] plans the steps.

use mizuya_settings::quorum::{MemberQuorum, Quorums};
use mizuya_wire::{
    ARBITERS_SINCE_PROTOCOL, Reason,
    admin::{MemberState, MemberSummary, StatusReply},
};

use super::name_conflicts::minor_conflict;
use crate::logic::{
    names::Child,
    observed::{Observed, PodState},
};

const WAY_OUT: &str = "to do without it, and let both nodes accept writes in a network split, set \
                       replication.memberCountQuorum to 1";

/// Whether the cache should have an arbiter.
pub fn is_needed(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    if !kubernetes.cluster.spec.pair_needs_arbiter() {
        return false;
    }
    let desired = kubernetes.desired_replicas();
    let becomes_pair = desired == 2 || desired == 1 && kubernetes.current_replicas() > 2;
    if kubernetes.arbiter.stateful_set.is_none() {
        return becomes_pair && nodes_know_arbiters(observed);
    }
    becomes_pair || kubernetes.current_replicas() == 2 || is_pair(observed) != Some(false)
}

/// Whether the topology has two nodes. `None` if no node has replied.
fn is_pair(observed: &Observed) -> Option<bool> {
    let members = observed.nodes.newest_reply()?.members.iter();
    Some(members.filter(|member| observed.nodes.ordinal(member).is_some() && has_joined(member)).count() == 2)
}

fn has_joined(member: &MemberSummary) -> bool {
    member.state() != MemberState::Joining
}

/// Before any node runs, only the operator's own image is known to be new enough.
fn nodes_know_arbiters(observed: &Observed) -> bool {
    match observed.nodes.newest_reply() {
        Some(reply) => reply.peer_protocol >= ARBITERS_SINCE_PROTOCOL,
        None => observed.kubernetes.pods.is_empty() && observed.desired_image() == observed.operator.node_image,
    }
}

/// Whether two nodes are the only members. A crash of either stops the other (rule T17, pairs).
pub fn lacks_third_voter(observed: &Observed) -> bool {
    observed.kubernetes.cluster.spec.pair_needs_arbiter()
        && nodes_know_arbiters(observed)
        && is_pair(observed) == Some(true)
        && !observed.nodes.arbiter().is_some_and(has_joined)
}

/// Returns the quorums of the cache with `replicas` nodes. Either of two nodes that know no arbiters goes on alone.
pub fn quorums(observed: &Observed, replicas: u32) -> Quorums {
    let of_spec = observed.kubernetes.cluster.spec.quorums(replicas);
    match (of_spec.has_arbiter, is_needed(observed)) {
        (false, _) | (true, true) => of_spec,
        _ if nodes_know_arbiters(observed) => Quorums { has_arbiter: false, ..of_spec },
        _ => Quorums { has_arbiter: false, member_count: MemberQuorum::Fixed(1), ..of_spec },
    }
}

/// Whether the running cluster has no arbiter, and Kubernetes has no place for its pod.
pub(super) fn is_kept_out(observed: &Observed) -> bool {
    has_no_place(observed) && observed.nodes.arbiter().is_none()
}

fn has_no_place(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let was_asked_for = kubernetes.arbiter.stateful_set.is_some() || minor_conflict(kubernetes).is_some();
    was_asked_for
        && kubernetes.arbiter.pod.as_ref().is_none_or(PodState::is_unschedulable)
        && observed.nodes.newest_reply().is_some()
}

/// Whether the nodes count on a third vote that they don't get.
pub fn is_missed(observed: &Observed) -> bool {
    observed.kubernetes.desired_replicas() >= 2 && lacks_third_voter(observed)
        || is_needed(observed) && observed.nodes.arbiter().is_some() && !is_active(observed)
}

/// Whether the nodes keep their quorum if the arbiter stops now.
pub(super) fn can_be_spared(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    let keeps_quorum = |(_, reply): (u32, &StatusReply)| {
        let votes = observed.nodes.arbiter_in(reply).is_some_and(|it| it.reachable && it.has_vote);
        reply.voters_reachable >= reply.member_quorum + u32::from(votes)
    };
    let is_leaving = |member: &MemberSummary| matches!(member.state(), MemberState::Cordoned | MemberState::Leaving);
    let is_calm = !kubernetes.pods.values().any(|pod| pod.terminating && !observed.is_on_lost_node(pod))
        && !observed.nodes.all_members().any(is_leaving);
    let runs = kubernetes.arbiter.pod.as_ref().is_some_and(|pod| pod.running);
    !runs
        || observed.kubernetes.running_nodes().is_empty()
        || is_calm && observed.nodes.newest_reply().is_some() && observed.nodes.successful().all(keeps_quorum)
}

/// A pod on a lost Kubernetes node may never be deleted, so it counts as gone.
pub(super) fn has_pod(observed: &Observed) -> bool {
    observed.kubernetes.arbiter.pod.as_ref().is_some_and(|pod| !observed.is_on_lost_node(pod))
}

/// Checks that the arbiter lets a node stop. One that has no place doesn't hold a scale-down back, which may free
/// its place.
pub fn lets_a_node_stop(observed: &Observed) -> Result<(), String> {
    // A drain that has begun keeps the arbiter from being removed or replaced, and so must not wait for that.
    let has_begun = is_active(observed) && !can_be_spared(observed);
    let has_no_vote = observed.nodes.arbiter().is_none_or(|arbiter| !arbiter.has_vote);
    let shrinks = observed.kubernetes.current_replicas() > observed.kubernetes.desired_replicas();
    if has_begun || shrinks && has_no_place(observed) && has_no_vote {
        return Ok(());
    }
    unfinished(observed).map_or(Ok(()), |(_, text)| Err(text))
}

/// Whether the arbiter serves, and is an active member.
fn is_active(observed: &Observed) -> bool {
    observed.kubernetes.arbiter.pod.as_ref().is_some_and(PodState::is_serving)
        && observed.nodes.arbiter().is_some_and(|it| it.reachable && it.state() == MemberState::Active)
}

/// Returns how the arbiter differs from what is needed.
pub(super) fn unfinished(observed: &Observed) -> Option<(Reason, String)> {
    let arbiter = &observed.kubernetes.arbiter;
    let name = observed.id().arbiter_pod();
    let member = observed.nodes.arbiter();
    if !is_needed(observed) || observed.kubernetes.desired_replicas() == 0 {
        return (has_pod(observed) || member.is_some())
            .then(|| (Reason::WaitingForNodes, format!("{name} is stopping")));
    }
    let cause = match &arbiter.pod {
        Some(_) if is_active(observed) => {
            return (arbiter.is_outdated() != Some(false)).then(|| (Reason::RollingOut, format!("{name} is outdated")));
        }
        Some(pod) if pod.has_volume_affinity_conflict() => {
            format!("its volume is on another machine: kubectl delete pvc/data-{name} pod/{name}")
        }
        Some(PodState { waiting: Some((reason, message)), .. }) => format!("{reason}: {message}"),
        Some(_) => format!("it is not ready: kubectl describe pod {name}"),
        None => format!("it has no pod: kubectl describe statefulset {}", Child::Arbiter.name(&observed.id().name)),
    };
    Some((Reason::ArbiterMissing, format!("waiting for the arbiter {name} ({cause}); {WAY_OUT}")))
}
