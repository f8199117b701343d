//! An operation takes one pod down: [`super::scale_down`] removes it permanently, [`super::rolling_restart`] replaces
//! it. At most one operation runs at a time, and each reconcile derives its next steps from the observed state.

use mizuya_wire::admin::MemberSummary;

use super::{
    progress::ClusterProgress,
    step::{KubernetesWrite, NodeCall, Step},
};
use crate::logic::observed::{Intent, Observed};

/// The state of the running operation. `ordinal` identifies the pod that it works on.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Operation {
    /// No operation runs: none is needed, or the next one may not start yet. A removal is also suspended this way
    /// while another node is down and its pod is needed to hold replicas: its cordon or drain is cancelled, and it
    /// starts over later.
    #[default]
    Idle,
    /// Stop all pods together, without drains, for `replicas: 0`. With `closes`, the nodes end their writes first.
    StopAll { closes: bool },
    /// Remove the pod with the highest ordinal.
    Remove { ordinal: u32, stage: RemovalStage },
    /// Wait for a pod that was removed from the `StatefulSet` to stop.
    AwaitRemovedPod,
    /// Replace an outdated pod.
    Restart { ordinal: u32, stage: RestartStage },
    /// Evict all outdated pods that hold no data, in the same reconcile.
    EvictPodsWithoutData(Vec<KubernetesWrite>),
    /// Replace the arbiter. The eviction is `None` until the disruption budget of 0 has taken effect.
    ReplaceArbiter(Option<KubernetesWrite>),
    /// Wait until the nodes fit into a lower memory limit, in bytes, before their pods are resized.
    ReduceMemory { ordinal: u32, limit: u64 },
    /// Resize a pod in place. `write` is `None` while the kubelet applies the resize.
    Resize { ordinal: u32, write: Option<KubernetesWrite> },
}

/// The stages of [`Operation::Remove`], in their usual order.
#[derive(Clone, Debug, PartialEq)]
pub enum RemovalStage {
    /// Wait for the other pods to be healthy. A cordon stays, so that a briefly failing check cancels nothing.
    AwaitHealthyCluster,
    /// Wait for the disruption budget of 0 to take effect, or for the member to become active.
    Wait,
    /// Cancel a drain for a restart, because the intent of a running drain can't be changed.
    CancelRestart,
    Cordon,
    StartDrain(DrainProgress),
    AwaitDrain(DrainProgress),
    /// Lower the `StatefulSet`, now that all other members confirm the drain.
    RemoveDrained(DrainProgress),
    /// Lower the `StatefulSet` without a drain, because the node is not a cluster member.
    RemoveNonMember,
    /// Lower the `StatefulSet` without a drain, because the node is already down.
    RemoveDownNode,
}

/// The stages of [`Operation::Restart`], in their usual order.
#[derive(Clone, Debug, PartialEq)]
pub enum RestartStage {
    /// Wait for a safety check, for the disruption budget of 0, or for the pod to stop.
    Wait,
    /// The pod is ready, but its member is not active yet.
    AwaitActiveMember,
    /// Cancel a drain for a removal, because the intent of a running drain can't be changed.
    CancelRemoval,
    StartDrain,
    AwaitDrain(DrainProgress),
    EvictDrained(DrainProgress, KubernetesWrite),
    /// Evict the only pod, or a pod that stays unready.
    EvictWithoutDrain(KubernetesWrite),
    /// Evict an unclustered node. The eviction is `None` until all other pods serve.
    EvictUnclustered(Option<KubernetesWrite>),
}

/// An operation, and the progress that the status reports for it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlannedOperation {
    pub operation: Operation,
    pub progress: ClusterProgress,
}

impl Operation {
    pub(super) fn with_progress(self, progress: ClusterProgress) -> PlannedOperation {
        PlannedOperation { operation: self, progress }
    }

    /// Whether another operation can run instead of this one.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self, Self::Idle)
    }

    /// Returns the pod whose cordon or drain is kept. Those of all other pods are cancelled.
    pub(super) fn reserved_pod(&self) -> Option<u32> {
        match self {
            Self::Remove { ordinal, .. }
            | Self::Restart { ordinal, .. }
            | Self::ReduceMemory { ordinal, .. }
            | Self::Resize { ordinal, .. } => Some(*ordinal),
            Self::Idle
            | Self::StopAll { .. }
            | Self::AwaitRemovedPod
            | Self::EvictPodsWithoutData(_)
            | Self::ReplaceArbiter(_) => None,
        }
    }

    /// Whether the disruption budget must be 0, so that no other eviction, such as by `kubectl drain`, can succeed
    /// (rule O9, disruption budget).
    pub(super) fn blocks_evictions(&self) -> bool {
        match self {
            Self::Remove { stage, .. } => {
                !matches!(stage, RemovalStage::AwaitHealthyCluster | RemovalStage::RemoveDownNode)
            }
            Self::Restart { stage, .. } => !matches!(stage, RestartStage::EvictUnclustered(_)),
            Self::AwaitRemovedPod | Self::ReplaceArbiter(_) => true,
            Self::Idle
            | Self::StopAll { .. }
            | Self::EvictPodsWithoutData(_)
            | Self::ReduceMemory { .. }
            | Self::Resize { .. } => false,
        }
    }

    /// Returns the steps that are safe to take now, except for lowering the `StatefulSet`: see
    /// [`Self::lowers_replicas_to`].
    pub(super) fn steps(&self) -> Vec<Step> {
        match self {
            Self::Remove { ordinal, stage } => match stage {
                RemovalStage::CancelRestart => vec![NodeCall::Uncordon { member: *ordinal }.into()],
                RemovalStage::Cordon => vec![NodeCall::Cordon { member: *ordinal }.into()],
                RemovalStage::StartDrain(_) => {
                    vec![NodeCall::Drain { member: *ordinal, intent: Intent::Depart }.into()]
                }
                _ => Vec::new(),
            },
            Self::Restart { ordinal, stage } => match stage {
                RestartStage::CancelRemoval => vec![NodeCall::Uncordon { member: *ordinal }.into()],
                RestartStage::StartDrain => vec![NodeCall::Drain { member: *ordinal, intent: Intent::Restart }.into()],
                RestartStage::EvictDrained(_, eviction)
                | RestartStage::EvictWithoutDrain(eviction)
                | RestartStage::EvictUnclustered(Some(eviction)) => vec![eviction.clone().into()],
                _ => Vec::new(),
            },
            Self::EvictPodsWithoutData(evictions) => evictions.iter().cloned().map(Step::from).collect(),
            Self::Resize { write, .. } | Self::ReplaceArbiter(write) => write.iter().cloned().map(Step::from).collect(),
            Self::StopAll { closes: true } => vec![NodeCall::Close.into()],
            Self::Idle | Self::StopAll { .. } | Self::AwaitRemovedPod | Self::ReduceMemory { .. } => Vec::new(),
        }
    }

    /// Returns the number of pods to which the `StatefulSet` can be lowered now.
    pub(super) fn lowers_replicas_to(&self) -> Option<u32> {
        match self {
            Self::StopAll { .. } => Some(0),
            Self::Remove {
                ordinal,
                stage: RemovalStage::RemoveDrained(_) | RemovalStage::RemoveNonMember | RemovalStage::RemoveDownNode,
            } => Some(*ordinal),
            _ => None,
        }
    }

    /// Returns the ready pod that is being handed over and replaced. The next restart waits for its replacement.
    pub(super) fn restarting_pod(&self) -> Option<u32> {
        let Self::Restart { ordinal, stage } = self else { return None };
        match stage {
            RestartStage::AwaitActiveMember
            | RestartStage::CancelRemoval
            | RestartStage::StartDrain
            | RestartStage::AwaitDrain(_)
            | RestartStage::EvictDrained(..) => Some(*ordinal),
            RestartStage::Wait | RestartStage::EvictWithoutDrain(_) | RestartStage::EvictUnclustered(_) => None,
        }
    }

    /// Returns the drain to show in the status.
    pub(super) fn drain(&self) -> Option<&DrainProgress> {
        use RemovalStage::{AwaitDrain, RemoveDrained, StartDrain};
        match self {
            Self::Remove { stage: StartDrain(drain) | AwaitDrain(drain) | RemoveDrained(drain), .. }
            | Self::Restart { stage: RestartStage::AwaitDrain(drain) | RestartStage::EvictDrained(drain, _), .. } => {
                Some(drain)
            }
            _ => None,
        }
    }

    /// Returns the lower memory limit to write into the nodes' settings.
    pub(super) fn memory_limit(&self) -> Option<u64> {
        if let Self::ReduceMemory { limit, .. } = self { Some(*limit) } else { None }
    }
}

/// A member that is being drained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainProgress {
    /// The ordinal of the member's pod.
    pub member: u32,
    /// Whether the member will return.
    pub intent: Intent,
    /// Partitions that still have to move.
    pub partitions_left: u32,
}

impl DrainProgress {
    pub(super) fn new(ordinal: u32, intent: Intent, member: &MemberSummary) -> Self {
        Self { member: ordinal, intent, partitions_left: intent.partitions_left(member) }
    }

    /// Returns the text for the status, such as `drain of quickstart-2: 61 of 170 partitions left`. When none are left,
    /// `waiting_for` is why the drain is not complete.
    pub(super) fn describe(&self, observed: &Observed, waiting_for: &str) -> String {
        let pod = observed.id().pod(self.member);
        let left = self.partitions_left;
        if left == 0 {
            return format!("drain of {pod}: no partitions left; {waiting_for}");
        }
        let status = observed.kubernetes.internal_status().and_then(|status| status.drain.as_ref());
        let at_start = status.filter(|drain| drain.pod == pod).map_or(left, |drain| drain.partitions as u32);
        format!("drain of {pod}: {left} of {} partitions left", at_start.max(left))
    }
}
