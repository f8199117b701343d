//! The steps of a plan: writes to Kubernetes, and calls to the cache nodes.
//!
//! They are two types because different code executes them ([`crate::io::apply`]). [`Step`] joins them in one list
//! because their order matters. Example: a pod's label is removed before its node's drain is cancelled.

use mizuya_wire::admin::LiveSettings;
use serde_json::Value;

use crate::logic::{
    names::Child,
    observed::{Incarnation, Intent, resize::ContainerResources},
};

/// One action of a plan.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Through the API server.
    Kubernetes(KubernetesWrite),
    /// Through the admin service of the cache nodes.
    Node(NodeCall),
}

impl From<KubernetesWrite> for Step {
    fn from(write: KubernetesWrite) -> Self {
        Self::Kubernetes(write)
    }
}

impl From<NodeCall> for Step {
    fn from(call: NodeCall) -> Self {
        Self::Node(call)
    }
}

impl Step {
    /// Whether the step must be planned from live reads, because it changes or removes something and the watch caches
    /// may be stale (rule O7, leader and live reads).
    pub fn needs_live_reads(&self) -> bool {
        match self {
            Self::Kubernetes(write) => !matches!(
                write,
                KubernetesWrite::WriteSecret { .. }
                    | KubernetesWrite::WriteClientSecret(_)
                    | KubernetesWrite::PatchClaim { .. }
                    | KubernetesWrite::ApplyChild { changed_field: None, .. }
                    | KubernetesWrite::AnnotateZone { .. }
                    | KubernetesWrite::LabelSurgePod { .. }
                    | KubernetesWrite::RefreshFiles { .. }
            ),
            // The report is already based on a live read (rule O28, ended processes).
            Self::Node(call) => !matches!(call, NodeCall::ReportEnded(_)),
        }
    }

    /// Whether later steps may rely on this one (rule O39, failed steps). A roll needs its budget and its settings, but
    /// no Service for clients.
    pub fn is_prerequisite(&self) -> bool {
        match self {
            Self::Kubernetes(
                KubernetesWrite::WriteClientSecret(_)
                | KubernetesWrite::AnnotateZone { .. }
                | KubernetesWrite::LabelSurgePod { .. }
                | KubernetesWrite::CorrectScale { .. },
            ) => false,
            _ => self.written_child().is_none_or(Child::is_needed_by_nodes),
        }
    }

    /// Whether the step is skipped after a prerequisite has failed.
    pub fn needs_earlier_steps(&self) -> bool {
        self.is_prerequisite() && self.applied_child().is_none()
    }

    /// Returns the policy whose failure skips this step, because the step would start pods that nothing protects.
    pub fn needed_policy(&self) -> Option<Child> {
        match self {
            Self::Kubernetes(KubernetesWrite::ApplyChild { child, changed_field: None, .. }) => match child {
                Child::StatefulSet | Child::DaemonSet | Child::Arbiter => Some(Child::NetworkPolicy),
                Child::Invalidation => Some(Child::InvalidationPolicy),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns the child that the step creates, changes or deletes.
    pub fn written_child(&self) -> Option<Child> {
        match self {
            Self::Kubernetes(KubernetesWrite::DeleteChild { child, .. }) => Some(*child),
            _ => self.applied_child(),
        }
    }

    /// Returns the child that the step creates or changes.
    pub fn applied_child(&self) -> Option<Child> {
        if let Self::Kubernetes(KubernetesWrite::ApplyChild { child, .. }) = self { Some(*child) } else { None }
    }

    /// Value of the label `step` in the metric `mizuya_operator_steps_total`.
    pub fn metric_label(&self) -> &'static str {
        match self {
            Self::Kubernetes(write) => match write {
                KubernetesWrite::WriteSecret { .. } | KubernetesWrite::WriteClientSecret(_) => "write_secret",
                KubernetesWrite::PatchClaim { .. } => "patch_claim",
                KubernetesWrite::DeleteClaim { .. } => "delete_claim",
                KubernetesWrite::ApplyChild { .. } => "apply_child",
                KubernetesWrite::AdoptChild { .. } => "adopt_child",
                KubernetesWrite::DeleteChild { .. } => "delete_child",
                KubernetesWrite::LowerReplicas { .. } => "lower_replicas",
                KubernetesWrite::CorrectScale { .. } => "correct_scale",
                KubernetesWrite::EvictPod { .. } => "evict_pod",
                KubernetesWrite::ResizePod { .. } => "resize_pod",
                KubernetesWrite::FinishResize { .. } => "finish_resize",
                KubernetesWrite::AnnotateZone { .. } => "annotate_zone",
                KubernetesWrite::LabelSurgePod { .. } => "label_surge_pod",
                KubernetesWrite::OutdateForZone { .. } => "outdate_for_zone",
                KubernetesWrite::RemoveHandedOverLabel { .. } => "remove_handed_over_label",
                KubernetesWrite::RefreshFiles { .. } => "refresh_files",
            },
            Self::Node(call) => call.name(),
        }
    }
}

/// A write to Kubernetes. `pod` and `claim` are object names. `uid` and `resource_version` are the observed values,
/// sent as preconditions so that the write fails if the object has changed.
#[derive(Clone, Debug, PartialEq)]
pub enum KubernetesWrite {
    /// Create or change one of the two Secrets.
    WriteSecret {
        change: SecretChange,
        /// `None` if the Secret does not exist.
        resource_version: Option<String>,
    },
    /// Create or change one of the observed [due Secrets](crate::logic::observed::KubernetesState::due_secrets).
    WriteClientSecret(Child),
    /// Change a volume claim by a strategic merge patch.
    PatchClaim { claim: String, patch: Value },
    /// Delete a volume claim, and with it the volume.
    DeleteClaim { claim: String, uid: String },
    /// Create or correct a child by server-side apply.
    ApplyChild {
        child: Child,
        /// All rendered fields.
        manifest: Value,
        /// Path of the first field that differs. `None` if the child does not exist.
        changed_field: Option<String>,
    },
    /// Become the owner of an object that a deleted CacheCluster of the same name left (rule O15, other owners).
    AdoptChild { child: Child, uid: String },
    /// Delete a child that is no longer wanted. The pods of a `StatefulSet` are orphaned, for its successor to adopt.
    DeleteChild { child: Child, uid: String },
    /// Remove the pod with the highest ordinal, or all pods for a stop, by lowering `spec.replicas` of the
    /// `StatefulSet` (rule O7, leader and live reads).
    LowerReplicas {
        /// Number of pods that remain.
        to: u32,
        /// The `StatefulSet` with the resource version that was observed.
        manifest: Value,
    },
    /// Set the `CacheCluster`'s `spec.replicas`, which no field manager owns, to the actual size, through `/scale`
    /// (rule O4, number of nodes).
    CorrectScale { replicas: u32 },
    /// Exclude a pod from the disruption budget, then evict it. The planner drains its node first where that is
    /// possible and needed.
    EvictPod { pod: String, uid: String, resource_version: String },
    /// Request an in-place resize (rule O12). The attempt is recorded on the pod even if it is refused.
    ResizePod {
        pod: String,
        uid: String,
        resources: ContainerResources,
        /// Value of the annotation that records the attempt.
        annotation: String,
    },
    /// Mark a resized pod as up to date, and remove the record of the attempt.
    FinishResize {
        pod: String,
        uid: String,
        /// Name of the revision that the pod matches now.
        revision: String,
    },
    /// Write the zone of a pod's Kubernetes node to the pod, where the cache node reads it (rule O13, zones).
    AnnotateZone { pod: String, uid: String, zone: String },
    /// Set or remove the label that keeps a pod out of the spread constraints (rule O35, surge).
    LabelSurgePod { pod: String, uid: String, is_surge_pod: bool },
    /// Make a roll replace a pod whose node started before its zone was written (rule O13, zones).
    OutdateForZone { pod: String, uid: String },
    /// Change an annotation of a pod, so that the kubelet updates its mounted files immediately.
    RefreshFiles { pod: String, uid: String, value: String },
    /// Make the disruption budget protect a pod again: its eviction was cancelled.
    RemoveHandedOverLabel { pod: String, uid: String },
}

/// A change of a Secret. All variants except `Derive` target the operator's Secret. See [`super::rotation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretChange {
    /// Generate a new CA and gossip key from scratch.
    Generate,
    /// Recover from the nodes' Secret, which has everything but the CA key.
    Recover,
    /// Issue a new certificate for the operator.
    Renew,
    /// Add a new CA and gossip key as trusted, but don't use them yet.
    Trust,
    /// Start using the new CA and gossip key.
    Switch,
    /// Remove the old CA and gossip key.
    Retire,
    /// Give the nodes' Secret the operator's CAs and gossip keys, and a new certificate.
    Derive,
}

impl SecretChange {
    /// The Secret that is written.
    pub fn target(self) -> Child {
        if self == Self::Derive { Child::SecuritySecret } else { Child::OperatorSecret }
    }

    /// Whether the change creates a new CA, and so fulfills a rotation request, which the Secret then records.
    pub fn fulfills_rotation_request(self) -> bool {
        matches!(self, Self::Generate | Self::Trust)
    }
}

/// A call to the admin service. `member` is the ordinal of the member's pod.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NodeCall {
    /// Stop assigning partitions to the member.
    Cordon { member: u32 },
    /// Cancel a cordon or a drain.
    Uncordon { member: u32 },
    /// Move partitions away from the member.
    Drain {
        member: u32,
        /// Decides which copies have to move.
        intent: Intent,
    },
    /// Remove a permanently stopped member from the topology.
    Forget { member: u32 },
    /// As `Forget`, for the arbiter.
    ForgetArbiter,
    /// End writes before all pods stop, so that each volume gets a complete snapshot (rule O32, stopping). Best effort,
    /// so it never fails.
    Close,
    /// Change settings without a restart (rule O1, live settings).
    ApplySettings(LiveSettings),
    /// Tell every node that a process has certainly exited (rule O28, ended processes). Best effort, so it never fails.
    ReportEnded(Incarnation),
}

impl NodeCall {
    /// For metrics and error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Cordon { .. } => "cordon",
            Self::Uncordon { .. } => "uncordon",
            Self::Drain { .. } => "drain",
            Self::Forget { .. } | Self::ForgetArbiter => "forget",
            Self::Close => "close",
            Self::ApplySettings(_) => "apply_settings",
            Self::ReportEnded(_) => "report_ended",
        }
    }

    /// Returns the ordinal of the member that the call concerns, if any.
    pub fn member(&self) -> Option<u32> {
        match self {
            Self::Cordon { member }
            | Self::Uncordon { member }
            | Self::Drain { member, .. }
            | Self::Forget { member } => Some(*member),
            Self::ReportEnded(incarnation) => Some(incarnation.member),
            Self::ForgetArbiter | Self::Close | Self::ApplySettings(_) => None,
        }
    }
}
