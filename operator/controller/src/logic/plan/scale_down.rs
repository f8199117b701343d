//! Removes pods when `replicas` is lowered, one at a time, highest ordinal first (rule O5, scale-down).
//!
//! For 3 → 2 pods, each line is one or more reconciles:
//!
//! 1. Is enough memory and quorum left without pod 2? If not, the scale-down is `Blocked`.
//! 2. Was a removal cancelled in the last 30 seconds? Then it waits.
//! 3. Are all other pods healthy ([`safety_checks`])? Then the disruption budget is set to 0.
//! 4. Cordon pod 2: it gets no new partitions.
//! 5. Drain pod 2: its partitions move to the others.
//! 6. When every other member confirms that pod 2 is drained, lower the `StatefulSet` by one.
//! 7. When the pod has stopped, remove its member from the topology.
//!
//! `status.progress` and the condition `Reconciling` or `Stalled` tell the user which of these it waits for. Nothing is
//! remembered between reconciles, so a new operator continues where the old one stopped. Raising `replicas` before step
//! 6 cancels the removal (see [`super::cancelled_operations`]).
//!
//! # When a node is lost
//!
//! If pod 2 is lost, there is nothing to drain: it is removed immediately, whatever the state of the others. If pod 1
//! is lost, pod 2 is needed until pod 1 is back, because Kubernetes can only remove the pod with the highest ordinal. A
//! drain that has begun is cancelled, so that pod 2 gets copies of the keys that were on pod 1. With enough other nodes
//! for all copies, the removal goes on.

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use mizuya_settings::quorum::MemberQuorum;
use mizuya_wire::{
    Reason,
    admin::{MemberState, MemberSummary, StatusReply},
    wording::counted,
};

use super::{
    capacity::{self, ClusterSize},
    disruption_budget, missing_copies,
    operation::{DrainProgress, Operation, PlannedOperation, RemovalStage},
    progress::ClusterProgress,
    safety_checks,
};
use crate::{
    crd::{DrainStatus, RetentionPolicy},
    logic::observed::{
        Intent, Observed, exited_processes,
        nodes::{is_leaving, is_stopped},
    },
};

const REASON: Reason = Reason::ScalingDown;
/// The wait after a cancelled removal, so that a flapping autoscaler doesn't move the same partitions back and forth.
const COOLDOWN_SECONDS: i64 = 30;
/// A drain counts as stalled when no partition has moved for this long. The largest ones take a few minutes.
const STALLED_MINUTES: i64 = 10;

/// Plans the next step of a scale-down. `replicas` must be lower than the current number of pods.
pub fn next(observed: &Observed, replicas: u32) -> PlannedOperation {
    let ordinal = observed.kubernetes.current_replicas() - 1;
    let removal = Removal { observed, ordinal, pod: observed.id().pod(ordinal) };
    removal.next(replicas)
}

/// Whether the pod with the highest ordinal can be removed without a drain.
pub fn last_pod_needs_no_drain(observed: &Observed) -> bool {
    let Some(ordinal) = observed.kubernetes.current_replicas().checked_sub(1) else { return false };
    Removal { observed, ordinal, pod: observed.id().pod(ordinal) }.reason_to_skip_drain().is_some()
}

/// Returns the members that are down and will not get a pod again. The last step of a scale-down removes them from the
/// topology. A pod on a lost Kubernetes node may never be deleted, so it counts as gone. `replicas` is the number of
/// members to keep: only ordinals at or above both it and the `StatefulSet`'s size are returned.
pub fn members_without_pod(observed: &Observed, replicas: u32) -> BTreeSet<u32> {
    let replicas = observed.kubernetes.current_replicas().max(replicas);
    let stopped = observed.nodes.all_members().filter(|member| is_stopped(member));
    let has_no_pod =
        |ordinal: &u32| observed.kubernetes.pods.get(ordinal).is_none_or(|pod| observed.is_on_lost_node(pod));
    let removed = stopped.filter_map(|member| observed.nodes.ordinal(member)).filter(|ordinal| *ordinal >= replicas);
    removed.filter(has_no_pod).collect()
}

struct Removal<'a> {
    observed: &'a Observed,
    ordinal: u32,
    pod: String,
}

impl Removal<'_> {
    /// Plans the next stage of the removal, or reports why it waits. `replicas` is the final size of the scale-down,
    /// and is only used in a progress message.
    fn next(&self, replicas: u32) -> PlannedOperation {
        let observed = self.observed;
        let pod = &self.pod;
        if !observed.kubernetes.is_clustered() {
            return self.at(RemovalStage::RemoveNonMember, format!("removing {pod}"));
        }
        if let Some(ordinal) = observed.stopping_pod() {
            let text =
                format!("{} is stopping; the target is {}", observed.id().pod(ordinal), counted(replicas, "pod"));
            return Operation::AwaitRemovedPod.with_progress(in_progress(text));
        }
        if let Some(why) = self.reason_to_skip_drain().filter(|_| self.check_remaining_quorum().is_ok()) {
            // Removing a pod that is already down endangers no data.
            return self.at(RemovalStage::RemoveDownNode, format!("removing {pod}, {why}"));
        }
        if let Some(member) = self.member().filter(|member| is_leaving(member, Intent::Depart)) {
            return self.continue_drain(member);
        }
        if let Err(problem) = self.check_remaining_quorum().and_then(|()| self.check_remaining_memory()) {
            return Operation::Idle.with_progress(ClusterProgress::blocked(Reason::ScaleInBlocked, problem));
        }
        let remaining = ClusterSize::of(observed, self.remaining_nodes());
        let may_evict = remaining.is_some_and(|size| size.is_full(observed));
        if let Some(waiting) = capacity::awaited_rules(observed, &format!("remove {pod}")).filter(|_| may_evict) {
            return Operation::Idle.with_progress(waiting);
        }
        if let Some(until) = self.cooldown_end() {
            let text = format!("a scale-down was cancelled; the next one starts at {until}");
            return Operation::Idle.with_progress(in_progress(text));
        }
        if let Err(reason) = safety_checks::others_are_healthy(observed, self.ordinal) {
            let text = format!("waiting to remove {pod}: {reason}{}", self.remedy());
            if !self.others_can_hold_all_copies() {
                return Operation::Idle.with_progress(in_progress(text));
            }
            let waiting = self.at(RemovalStage::AwaitHealthyCluster, text);
            let blocked = missing_copies::blocked_wait(observed, self.ordinal, "removed");
            return waiting.operation.with_progress(blocked.unwrap_or(waiting.progress));
        }
        self.start()
    }

    /// Returns why the pod can be removed without a drain: its process does not run, and it holds no needed data.
    fn reason_to_skip_drain(&self) -> Option<&'static str> {
        // The copies of a restarting node are not rebuilt elsewhere, so its removal needs memory like any other.
        let restarts =
            |member: &MemberSummary| member.state() == MemberState::Away || is_leaving(member, Intent::Restart);
        if self.never_joined() {
            Some("which holds no data")
        } else if self.member().is_some_and(restarts) && self.check_remaining_memory().is_err() {
            None
        } else if self.has_exited() {
            Some("whose process has exited")
        } else {
            self.has_failed_over().then_some("which is down; the other nodes serve every key")
        }
    }

    /// Whether the process has certainly exited, and removing the pod deletes no volume with data. The pod then holds
    /// nothing that the other nodes could be waiting for.
    fn has_exited(&self) -> bool {
        let kubernetes = &self.observed.kubernetes;
        // For a missing pod, the exit is only certain if the nodes reported its generation first.
        let cannot_run =
            kubernetes.pods.get(&self.ordinal).is_some_and(|pod| exited_processes::cannot_have_a_process(Some(pod)));
        let has_exited =
            cannot_run || self.observed.exited.iter().any(|incarnation| incarnation.member == self.ordinal);
        let storage = kubernetes.cluster.spec.storage.as_ref();
        let loses_its_volume = storage.is_some_and(|storage| storage.retention.when_scaled == RetentionPolicy::Delete);
        has_exited && (!loses_its_volume || kubernetes.never_had_a_volume(&self.pod))
    }

    /// Whether all other nodes report the member as stopped, and serve every key without it.
    fn has_failed_over(&self) -> bool {
        let nodes = &self.observed.nodes;
        let mut others = nodes.successful().filter(|(ordinal, _)| *ordinal != self.ordinal);
        let has_stopped = |reply: &StatusReply| {
            nodes.member_in(reply, self.ordinal).is_some_and(|member| is_stopped(member) && member.primaries == 0)
        };
        let is_ready = matches!(nodes.get(self.ordinal), Some(Ok(reply)) if reply.ready);
        !is_ready && nodes.serve_every_key() && others.all(|(_, reply)| has_stopped(reply))
    }

    /// Returns the remedy to append to a message if another pod is down and too few nodes are left without it.
    /// Otherwise returns an empty string.
    fn remedy(&self) -> String {
        let away = (0..self.ordinal).find(|ordinal| !self.observed.kubernetes.is_serving(*ordinal));
        let away = away.filter(|_| self.ordinal - 1 < capacity::copies(self.observed, self.ordinal));
        let Some(away) = away.map(|ordinal| self.observed.id().pod(ordinal)) else { return String::new() };
        let cause =
            format!(". Kubernetes can only remove the pod with the highest ordinal, so {away} has to come back first");
        if self.observed.kubernetes.surged_from().is_some() {
            return cause;
        }
        let is_autoscaled = self.observed.kubernetes.autoscaled_replicas().is_some();
        let field = if is_autoscaled { "autoscaling.minReplicas" } else { "replicas" };
        format!("{cause}. To keep the running nodes, set {field} to {} again", self.ordinal + 1)
    }

    /// Returns this pod's member, as the other nodes see it.
    fn member(&self) -> Option<&MemberSummary> {
        self.observed.nodes.member(self.ordinal)
    }

    /// Plans this stage of the removal, with `text` as its progress message.
    fn at(&self, stage: RemovalStage, text: String) -> PlannedOperation {
        Operation::Remove { ordinal: self.ordinal, stage }.with_progress(in_progress(text))
    }

    /// Plans the next stage before the drain: waits for the disruption budget of 0, cordons the member, then starts its
    /// drain. A drain for a restart is cancelled first. A pod that is not in the topology is removed immediately.
    fn start(&self) -> PlannedOperation {
        let ordinal = self.ordinal;
        let pod = &self.pod;
        let Some(member) = self.member() else {
            return self.at(RemovalStage::RemoveNonMember, format!("removing {pod}, which is not in the topology"));
        };
        if !disruption_budget::is_zero_and_enforced(self.observed) {
            let text = format!("waiting to remove {pod}: the disruption budget does not protect the other pods yet");
            return self.at(RemovalStage::Wait, text);
        }
        match member.state() {
            MemberState::Active => self.at(RemovalStage::Cordon, format!("cordoning {pod}")),
            MemberState::Cordoned => {
                let drain = DrainProgress::new(ordinal, Intent::Depart, member);
                let text = drain.describe(self.observed, "starting its removal");
                self.at(RemovalStage::StartDrain(drain), text)
            }
            MemberState::Leaving => {
                self.at(RemovalStage::CancelRestart, format!("cancelling the restart of {pod}, which will be removed"))
            }
            _ => self.at(RemovalStage::Wait, format!("waiting to remove {pod}: it is neither active nor down")),
        }
    }

    /// Plans the next stage for a member that is already being drained: waits, removes the pod once the drain is
    /// confirmed, or suspends the removal if the other nodes can't hold all copies.
    fn continue_drain(&self, member: &MemberSummary) -> PlannedOperation {
        let observed = self.observed;
        let pod = &self.pod;
        if !self.others_can_hold_all_copies() {
            let text = format!(
                "{pod} stays for now: another node is down, so this pod is needed for the replicas{}",
                self.remedy()
            );
            return Operation::Idle.with_progress(in_progress(text));
        }
        let drain = DrainProgress::new(self.ordinal, Intent::Depart, member);
        let drained = safety_checks::is_drained(observed, self.ordinal, Intent::Depart)
            .and_then(|()| safety_checks::others_are_healthy(observed, self.ordinal));
        let waiting_for = match drained {
            // Every drain is in the status for at least one reconcile, so that users can see and cancel it.
            Ok(()) if self.drain_status().is_none_or(|drain| drain.intent != Intent::Depart.as_str()) => {
                "the pod is removed next".to_owned()
            }
            Ok(()) => return self.at(RemovalStage::RemoveDrained(drain), format!("removing {pod}, which is drained")),
            Err(reason) => reason,
        };
        let text = drain.describe(observed, &waiting_for);
        let progress = if self.is_stalled(&drain) {
            let advice = "It continues; to cancel it, raise replicas";
            let message = format!("{text}. The drain has made no progress for {STALLED_MINUTES} minutes. {advice}");
            ClusterProgress::blocked(Reason::DrainStalled, message)
        } else {
            in_progress(text)
        };
        Operation::Remove { ordinal: self.ordinal, stage: RemovalStage::AwaitDrain(drain) }.with_progress(progress)
    }

    /// Whether enough nodes remain for the replication factor.
    fn others_can_hold_all_copies(&self) -> bool {
        self.remaining_nodes().len() as u32 >= capacity::copies(self.observed, self.ordinal)
    }

    /// Returns the ordinals below this pod, except those whose member is down.
    fn remaining_nodes(&self) -> Vec<u32> {
        let is_down = |ordinal: &u32| {
            self.observed.nodes.member(*ordinal).is_some_and(|member| member.state() == MemberState::Down)
        };
        (0..self.ordinal).filter(|ordinal| !is_down(ordinal)).collect()
    }

    /// The drain of this pod as the last reconcile reported it.
    fn drain_status(&self) -> Option<&DrainStatus> {
        self.observed.kubernetes.internal_status()?.drain.as_ref().filter(|drain| drain.pod == self.pod)
    }

    fn is_stalled(&self, drain: &DrainProgress) -> bool {
        self.drain_status().is_some_and(|known| {
            drain.partitions_left as i32 >= known.partitions_left
                && self.observed.now.as_second() > known.progressed_at.0.as_second() + 60 * STALLED_MINUTES
        })
    }

    /// Whether no member knows the process, and it holds no data. If no node has a topology, that is only certain if
    /// the pod has no volume, or if no process of the cluster has ever run.
    fn never_joined(&self) -> bool {
        let Observed { kubernetes, nodes, .. } = self.observed;
        let is_stopped = kubernetes.pods.get(&self.ordinal).is_none_or(|pod| !pod.running);
        if nodes.newest_reply().is_some() {
            return is_stopped && nodes.successful().all(|(_, reply)| nodes.member_in(reply, self.ordinal).is_none());
        }
        let is_empty = if is_stopped { !nodes.none_replied() } else { matches!(nodes.get(self.ordinal), Some(Ok(_))) };
        // Check the status too: recreated pods show no trace of earlier pods that used the same volumes.
        let nothing_ever_ran = !kubernetes.has_run() && kubernetes.pods.values().all(|pod| !pod.ever_ran);
        is_empty && kubernetes.claim_of(&self.pod).is_none() || is_stopped && nothing_ever_ran
    }

    /// Returns the end of the cooldown after a cancelled removal, or `None` if no cooldown is running.
    fn cooldown_end(&self) -> Option<Timestamp> {
        let cancelled_at = self.observed.kubernetes.internal_status()?.scale_down_cancelled_at.as_ref()?;
        let until = Timestamp::from_second(cancelled_at.0.as_second() + COOLDOWN_SECONDS).ok()?;
        (until > self.observed.now).then_some(until)
    }

    /// Checks that the configured number of pods without this one still reaches the quorum, whatever their health.
    /// `auto` only falls while the nodes have a quorum. The error is a message for the status.
    fn check_remaining_quorum(&self) -> Result<(), String> {
        let pod = &self.pod;
        let left = self.ordinal;
        let nodes = &self.observed.nodes;
        let is_awaited = !matches!(nodes.get(self.ordinal), Some(Ok(_)))
            && nodes.newest_reply().is_some_and(|reply| reply.voters_reachable.max(left) < reply.member_quorum);
        match self.observed.kubernetes.cluster.spec.effective_replication().member_count_quorum {
            MemberQuorum::Fixed(quorum) if left < quorum => Err(format!(
                "without {pod} only {} would be left, but replication.memberCountQuorum is {quorum}: set it to auto, \
                 lower it, or raise replicas",
                counted(left, "node")
            )),
            MemberQuorum::Auto if is_awaited => {
                Err(format!("{pod} has to come back first, because the other nodes have no quorum without it"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the other nodes have enough memory for all entries (rule O6, preflight). Passes if their budgets are
    /// unknown. The error is a message for the status.
    fn check_remaining_memory(&self) -> Result<(), String> {
        let Some(cluster_size) = ClusterSize::of(self.observed, self.remaining_nodes()) else { return Ok(()) };
        capacity::check(self.observed, cluster_size)
            .map_err(|shortfall| format!("{} cannot be removed: {shortfall}", self.pod))
    }
}

fn in_progress(text: String) -> ClusterProgress {
    ClusterProgress::in_progress(REASON, text)
}
