//! What a plan can ask for: writes to Kubernetes, and calls to the cache nodes.
//!
//! They are two types because two pieces of code carry them out ([`crate::io::apply`]). [`Step`] joins them in one list
//! because their order matters. Example: a pod's label is removed before its node's drain is cancelled.

use mizuya_wire::admin::LiveSettings;
use serde_json::Value;

use crate::logic::{
    names::Child,
    observed::{Intent, Run, resize::ContainerResources},
};

/// One thing to do.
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
    /// Whether it is only taken after the objects were read from the API server: it changes or removes something, and the stores of
    /// the watches may be behind (rule O7, leader and live reads).
    pub fn needs_newest_objects(&self) -> bool {
        match self {
            Self::Kubernetes(write) => match write {
                KubernetesWrite::WriteSecret { .. }
                | KubernetesWrite::PatchClaim { .. }
                | KubernetesWrite::ApplyChild { changed_field: None, .. }
                | KubernetesWrite::AnnotateZone { .. }
                | KubernetesWrite::RefreshFiles { .. } => false,
                KubernetesWrite::ApplyChild { .. }
                | KubernetesWrite::AdoptChild { .. }
                | KubernetesWrite::DeleteChild { .. }
                | KubernetesWrite::DeleteClaim { .. }
                | KubernetesWrite::LowerReplicas { .. }
                | KubernetesWrite::CorrectScale { .. }
                | KubernetesWrite::EvictPod { .. }
                | KubernetesWrite::ResizePod { .. }
                | KubernetesWrite::FinishResize { .. }
                | KubernetesWrite::RemoveHandedOverLabel { .. } => true,
            },
            // What it reports was read from the API server (rule O28, ended processes).
            Self::Node(NodeCall::ReportEnded(_)) => false,
            Self::Node(_) => true,
        }
    }

    /// The child that it creates or changes.
    pub fn applied_child(&self) -> Option<Child> {
        if let Self::Kubernetes(KubernetesWrite::ApplyChild { child, .. }) = self { Some(*child) } else { None }
    }

    /// Value of the label `step` in the metric `mizuya_operator_steps_total`.
    pub fn metric_label(&self) -> &'static str {
        match self {
            Self::Kubernetes(write) => match write {
                KubernetesWrite::WriteSecret { .. } => "write_secret",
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
                KubernetesWrite::RemoveHandedOverLabel { .. } => "remove_handed_over_label",
                KubernetesWrite::RefreshFiles { .. } => "refresh_files",
            },
            Self::Node(call) => call.name(),
        }
    }
}

/// A write to Kubernetes. Where another write could come first, it names the UID or version that was observed, and
/// fails if the object has changed.
#[derive(Clone, Debug, PartialEq)]
pub enum KubernetesWrite {
    /// Create or change one of the two Secrets.
    WriteSecret {
        change: SecretChange,
        /// Resource version that was observed. None if the Secret does not exist.
        resource_version: Option<String>,
    },
    /// Change a volume claim by a strategic merge patch.
    PatchClaim {
        /// Name of the claim.
        claim: String,
        patch: Value,
    },
    /// Delete a volume claim, and with it the volume.
    DeleteClaim {
        /// Name of the claim.
        claim: String,
        /// UID that was observed.
        uid: String,
    },
    /// Create or correct a child by server-side apply.
    ApplyChild {
        child: Child,
        /// All rendered fields.
        manifest: Value,
        /// Path of the first field that differs. None if the child does not exist.
        changed_field: Option<String>,
    },
    /// Become the owner of an object that a deleted CacheCluster of the same name left (rule O15, other owners).
    AdoptChild {
        child: Child,
        /// UID that was observed.
        uid: String,
    },
    /// Delete a child that must no longer exist. The pods of a `StatefulSet` stay, for its successor.
    DeleteChild {
        child: Child,
        /// UID that was observed.
        uid: String,
    },
    /// Remove the pod with the highest ordinal, or all pods for a stop, by lowering `spec.replicas` of the
    /// `StatefulSet` (rule O7, leader and live reads).
    LowerReplicas {
        /// Number of pods that remain.
        to: u32,
        /// The `StatefulSet` with the resource version that was observed.
        manifest: Value,
    },
    /// Set a `spec.replicas` that nobody owns to the true size, through `/scale` (rule O4, number of nodes).
    CorrectScale {
        /// Number of pods.
        replicas: u32,
    },
    /// Exclude a pod from the disruption budget, then evict it. Its node must have been drained.
    EvictPod {
        /// Name of the pod.
        pod: String,
        /// UID that was observed.
        uid: String,
        /// Resource version that was observed.
        resource_version: String,
    },
    /// Ask for new resources in place (rule O12). The attempt is recorded on the pod even if it is refused.
    ResizePod {
        /// Name of the pod.
        pod: String,
        /// UID that was observed.
        uid: String,
        resources: ContainerResources,
        /// Value of the annotation that records the attempt.
        annotation: String,
    },
    /// Mark a resized pod as up to date, and remove the record of the attempt.
    FinishResize {
        /// Name of the pod.
        pod: String,
        /// UID that was observed.
        uid: String,
        /// Name of the revision that the pod matches now.
        revision: String,
    },
    /// Write the zone of a pod's Kubernetes node to the pod, where the cache node reads it (rule O13, zones).
    AnnotateZone {
        /// Name of the pod.
        pod: String,
        /// UID that was observed.
        uid: String,
        /// Value of the annotation.
        zone: String,
    },
    /// Change an annotation of a pod, so that the kubelet updates its mounted files at once.
    RefreshFiles {
        /// Name of the pod.
        pod: String,
        /// UID that was observed.
        uid: String,
        /// Value of the annotation.
        value: String,
    },
    /// Make the disruption budget protect a pod again: its eviction was cancelled.
    RemoveHandedOverLabel {
        /// Name of the pod.
        pod: String,
        /// UID that was observed.
        uid: String,
    },
}

impl KubernetesWrite {
    /// Whether it writes or deletes the `StatefulSet` or `DaemonSet` to follow the spec.
    pub fn changes_workload(&self) -> bool {
        matches!(self, Self::ApplyChild { child, .. } | Self::DeleteChild { child, .. } if child.is_workload())
    }
}

/// How a Secret changes. All but `Derive` are about the operator's Secret. See [`super::rotation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretChange {
    /// Start anew, with one CA and one gossip key.
    Generate,
    /// Take the files of the nodes' Secret, which has no CA key.
    Recover,
    /// Issue a new certificate for the operator.
    Renew,
    /// Add a new CA and gossip key, which are only trusted.
    Trust,
    /// Use the new ones.
    Switch,
    /// Drop the old ones.
    Retire,
    /// Give the nodes' Secret the operator's CAs and gossip keys, and a new certificate.
    Derive,
}

impl SecretChange {
    /// The Secret that is written.
    pub fn target(self) -> Child {
        if self == Self::Derive { Child::SecuritySecret } else { Child::OperatorSecret }
    }

    /// Whether it makes a new CA, so that the Secret records the annotation that asks for a rotation.
    pub fn answers_a_request(self) -> bool {
        matches!(self, Self::Generate | Self::Trust)
    }
}

/// A call to the admin service. Members are named by the ordinal of their pod.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NodeCall {
    /// The member gets no new partitions.
    Cordon {
        /// Ordinal.
        member: u32,
    },
    /// Cancel a cordon or a drain.
    Uncordon {
        /// Ordinal.
        member: u32,
    },
    /// Move partitions away from the member.
    Drain {
        /// Ordinal.
        member: u32,
        /// Decides which copies have to move.
        intent: Intent,
    },
    /// Remove a member that is down for good from the topology.
    Forget {
        /// Ordinal.
        member: u32,
    },
    /// Change settings without a restart (rule O1, live settings).
    ApplySettings(LiveSettings),
    /// Tell every node that a process has certainly ended (rule O28, ended processes). Nothing depends on it, so it never fails.
    ReportEnded(Run),
}

impl NodeCall {
    /// For metrics and error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Cordon { .. } => "cordon",
            Self::Uncordon { .. } => "uncordon",
            Self::Drain { .. } => "drain",
            Self::Forget { .. } => "forget",
            Self::ApplySettings(_) => "apply_settings",
            Self::ReportEnded(_) => "report_ended",
        }
    }

    /// The member that the call is about, if it is about one.
    pub fn member(&self) -> Option<u32> {
        match self {
            Self::Cordon { member }
            | Self::Uncordon { member }
            | Self::Drain { member, .. }
            | Self::Forget { member } => Some(*member),
            Self::ReportEnded(run) => Some(run.member),
            Self::ApplySettings(_) => None,
        }
    }
}
